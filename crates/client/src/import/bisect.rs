//! Divides the entries of one timestamp, which pagination by time cannot do, with a pair of LogQL filters.

use std::collections::BTreeSet;

use skald_model::MatchOp;
use skald_model::labels::write_go_quoted;

use super::selectors::{escape_regex, matcher};
use crate::response::{Entry, LabelMap};

/// The number of entries on which the filters are tried.
const SAMPLE_ENTRIES: usize = 32;
/// The number of bytes that a substring includes before and after a difference.
const CONTEXT_BYTES: [(usize, usize); 5] = [(0, 0), (1, 0), (3, 0), (8, 8), (128, 128)];

/// Returns two complementary pipeline stages that each select a part of `entries`, as evenly as possible.
///
/// Prefers stream labels, because that preserves the order within each stream, and then the line.
pub(super) fn filters(entries: &[Entry]) -> Option<[String; 2]> {
    let label_filters = |name: &str, substring: String| {
        let mut regex = "(?s).*".to_owned();
        escape_regex(&substring, &mut regex);
        regex += ".*";
        [MatchOp::Match, MatchOp::NotMatch].map(|op| format!("| {}", matcher(name, op, &regex)))
    };
    let by_label = |labels: fn(&Entry) -> &LabelMap| {
        let names: BTreeSet<_> = entries.iter().flat_map(|entry| labels(entry).keys()).collect();
        // Reserved labels such as `__stream_shard__` need not be visible to filters.
        names.into_iter().filter(|name| !name.starts_with("__")).find_map(|name| {
            let values = entries.iter().map(|entry| labels(entry).get(name).map_or("", String::as_str));
            Some(label_filters(name, dividing_substring(values)?))
        })
    };
    let by_line = || {
        let mut quoted = String::new();
        write_go_quoted(&mut quoted, &dividing_substring(entries.iter().map(|entry| &*entry.line))?).ok()?;
        Some([format!("|= {quoted}"), format!("!= {quoted}")])
    };
    by_label(|entry| &entry.labels).or_else(by_line).or_else(|| by_label(|entry| &entry.metadata))
}

/// Returns a substring that about half of the distinct `values` contain, and at least one does not.
fn dividing_substring<'a>(values: impl Iterator<Item = &'a str>) -> Option<String> {
    let values: BTreeSet<_> = values.collect();
    let sample: Vec<_> = values.iter().step_by(values.len().div_ceil(SAMPLE_ENTRIES).max(1)).collect();
    // The candidates surround the first byte in which two adjacent values differ.
    let candidates = sample.windows(2).flat_map(|pair| {
        let at = pair[0].bytes().zip(pair[1].bytes()).take_while(|(a, b)| a == b).count();
        pair.iter().flat_map(move |value| {
            CONTEXT_BYTES.map(|(before, after)| {
                &value[value.floor_char_boundary(at.saturating_sub(before))
                    ..value.ceil_char_boundary(at + 1 + after)]
            })
        })
    });
    // The server may hold invalid UTF-8 in place of a replacement character.
    let candidates: BTreeSet<_> = candidates.filter(|candidate| !candidate.contains('\u{fffd}')).collect();
    let scored = candidates.into_iter().map(|candidate| {
        let matches = sample.iter().filter(|value| value.contains(candidate)).count();
        (matches.min(sample.len() - matches), std::cmp::Reverse(candidate.len()), candidate)
    });
    scored.max().filter(|(smaller_part, ..)| *smaller_part > 0).map(|(.., candidate)| candidate.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::response::tests::{entry, label_map, stream};

    #[test]
    fn divides_by_label_then_line_then_metadata() {
        let base = entry(1, "a");
        let filters = |other: Entry| filters(&[base.clone(), other]).map(|pair| pair.join(" "));
        let labeled = Entry { labels: stream(&[("pod", ".")]), ..entry(1, "b") };
        assert_eq!(filters(labeled).unwrap(), r#"| pod=~"(?s).*\\..*" | pod!~"(?s).*\\..*""#);
        assert_eq!(filters(entry(1, "a\"")).unwrap(), r#"|= "\"" != "\"""#);
        assert!(
            filters(Entry { metadata: label_map(&[("id", "1")]), ..base.clone() })
                .unwrap()
                .starts_with("| id")
        );
        assert_eq!(filters(base.clone()), None);
    }

    #[test]
    fn divides_numbered_lines_about_evenly() {
        let lines: Vec<_> = (0..2000).map(|n| format!("request {n} done")).collect();
        let substring = dividing_substring(lines.iter().map(String::as_str)).unwrap();
        assert!((400..1600).contains(&lines.iter().filter(|line| line.contains(&substring)).count()));
    }

    proptest! {
        #[test]
        fn divides_any_distinct_values(values in prop::collection::btree_set("[aéè ]{0,8}", 2..50)) {
            let substring = dividing_substring(values.iter().map(String::as_str)).unwrap();
            prop_assert!((1..values.len()).contains(&values.iter().filter(|value| value.contains(&substring)).count()));
        }
    }
}
