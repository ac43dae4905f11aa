//! Keeps a [state report](skald_formats::state_report) valid when it is masked.

use std::ops::Range;

use skald_formats::state_report::strings;

/// Returns what to mask in the report `line`: what `spans` cover of its strings, and what `find` finds in the text of each. A link keeps its scheme.
pub(crate) fn spans_in_strings(
    line: &[u8],
    mut spans: Vec<Range<usize>>,
    mut find: impl FnMut(&[u8]) -> Vec<Range<usize>>,
) -> Vec<Range<usize>> {
    // Once the spans are disjoint, each string needs to look only at those that overlap it.
    merge(&mut spans);

    let mut confined = Vec::new();
    for string in strings(line) {
        let range = string.range();
        let first = spans.partition_point(|span| span.end <= range.start);
        let overlapping = spans[first..].iter().take_while(|span| span.start < range.end);

        let scheme =
            ["https://", "http://"].into_iter().find(|scheme| string.text.starts_with(scheme.as_bytes()));
        for part in overlapping.map(|span| string.part_at(span)).chain(find(&string.text)) {
            let part = part.start.max(scheme.map_or(0, str::len))..part.end;
            if !part.is_empty() {
                confined.push(string.range_in_line(part));
            }
        }
    }
    merge(&mut confined);
    confined
}

/// Sorts `spans`, and joins those that overlap or touch.
fn merge(spans: &mut Vec<Range<usize>>) {
    spans.sort_unstable_by_key(|span| span.start);
    spans.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            previous.end = previous.end.max(next.end);
        }
        touches
    });
}
