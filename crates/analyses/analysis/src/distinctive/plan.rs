//! Plans the queries for the entries that set a selection apart, so that few other entries reach the API server.
//!
//! The result has two sorts of lines. Those of a *target* share a known word, so a line filter finds them. *Context*
//! lines, such as stack frames, can have any text, so the time *windows* that contain them are read unfiltered.

use std::collections::BTreeSet;

use skald_logql::syntax::quote;
use skald_model::{Direction, TimeRange};

use super::grades::Target;

/// The maximum number of words in the line filter. With more, the reads have no filter.
const MAX_FILTER_WORDS: usize = 256;

/// Where the entries of the result are.
#[derive(Debug)]
pub(super) struct Plan {
    /// The time ranges that have entries of the result. Sorted and disjoint.
    spans: Vec<TimeRange>,
    /// The parts of `spans` that have context lines, which `filter` would drop. Sorted and disjoint.
    windows: Vec<TimeRange>,
    /// A LogQL line filter that passes all entries of the result outside `windows`, or nothing.
    filter: String,
}

/// A query for entries that may be in the result.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Read<'a> {
    pub(super) range: TimeRange,
    /// The stages to append to the selection's query.
    pub(super) stages: &'a str,
}

impl Plan {
    pub(super) fn new(targets: &[Target], windows: Vec<TimeRange>) -> Self {
        let windows = TimeRange::merge(windows);
        let mut spans = windows.clone();
        let mut words = BTreeSet::new();

        for Target { extent, word, .. } in targets {
            if windows.iter().any(|window| window.covers(extent.first, extent.last)) {
                continue;
            }
            if extent.lines <= 2 {
                // The only lines are the first and the last, so nothing between them is needed.
                spans.push(TimeRange::new(extent.first, extent.first + 1));
                spans.push(TimeRange::new(extent.last, extent.last + 1));
            } else {
                spans.push(TimeRange::new(extent.first, extent.last + 1));
            }
            words.insert(word.as_deref());
        }

        Self { spans: TimeRange::merge(spans), windows, filter: line_filter(words).unwrap_or_default() }
    }

    /// Returns the first part of `range` in `direction` that may have entries of the result.
    pub(super) fn next_read(&self, range: TimeRange, direction: Direction) -> Option<Read<'_>> {
        let spans = overlapping(&self.spans, range);
        let range = range.intersect(&spans.first()?.hull(spans.last()?));

        let windows = overlapping(&self.windows, range);
        let next_window = match direction {
            Direction::Forward => windows.first(),
            Direction::Backward => windows.last(),
        };
        let Some(window) = next_window else { return Some(Read { range, stages: &self.filter }) };

        let before_window = match direction {
            Direction::Forward => TimeRange::new(range.start, window.start),
            Direction::Backward => TimeRange::new(window.end, range.end),
        };
        if before_window.is_empty() {
            Some(Read { range: range.intersect(window), stages: "" })
        } else {
            Some(Read { range: before_window, stages: &self.filter })
        }
    }
}

/// Returns a filter for any of the targets' `words`, or `None` if a target has none or they are too many.
fn line_filter(words: BTreeSet<Option<&str>>) -> Option<String> {
    if words.is_empty() || words.len() > MAX_FILTER_WORDS {
        return None;
    }
    let quoted: Vec<_> = words.into_iter().map(|word| word.map(quote)).collect::<Option<_>>()?;
    Some(format!("|= {}", quoted.join(" or ")))
}

/// Returns those of the sorted, disjoint `ranges` that overlap `range`.
fn overlapping(ranges: &[TimeRange], range: TimeRange) -> &[TimeRange] {
    if range.is_empty() {
        return &[];
    }
    let start = ranges.partition_point(|other| other.end <= range.start);
    let end = ranges.partition_point(|other| other.start < range.end);
    &ranges[start..end]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_patterns::Extent;

    use super::*;

    fn target(first: i64, last: i64, lines: u64, word: Option<&str>) -> Target {
        Target { extent: Extent { lines, first, last }, is_failure: false, word: word.map(str::to_owned) }
    }

    #[test]
    fn reads_only_the_times_and_words_of_the_targets() {
        let plan = Plan::new(&[target(10, 90, 2, Some("a")), target(20, 30, 9, Some("b"))], vec![]);
        let read = |start| plan.next_read(TimeRange::new(start, 100), Direction::Forward);
        assert_eq!(read(0), Some(Read { range: TimeRange::new(10, 91), stages: r#"|= "a" or "b""# }));
        assert_eq!(read(31).unwrap().range, TimeRange::new(90, 91));
        assert_eq!(read(91), None);
        assert_eq!(Plan::new(&[target(1, 1, 1, Some("a")), target(2, 2, 1, None)], vec![]).filter, "");
    }

    proptest! {
        #[test]
        fn reads_cover_targets_once_and_windows_without_the_filter(
            targets in prop::collection::vec((0i64..50, 0i64..9), 0..5),
            windows in prop::collection::vec((0i64..50, 1i64..9), 0..5),
            direction in prop::sample::select(vec![Direction::Forward, Direction::Backward]),
        ) {
            let targets: Vec<_> = targets.iter().map(|(first, length)| target(*first, first + length, 3, Some("a"))).collect();
            let windows: Vec<_> = windows.iter().map(|(start, length)| TimeRange::new(*start, start + length)).collect();
            let (plan, mut range, mut reads) = (Plan::new(&targets, windows.clone()), TimeRange::new(5, 45), vec![]);
            while let Some(Read { range: part, stages }) = plan.next_read(range, direction) {
                prop_assert!(!part.is_empty());
                reads.push((part, stages));
                if direction == Direction::Forward { range.start = part.end } else { range.end = part.start }
            }
            for t in 5..45 {
                let stages: Vec<_> = reads.iter().filter(|(part, _)| part.contains(t)).map(|read| read.1).collect();
                if windows.iter().any(|window| window.contains(t)) {
                    prop_assert_eq!(stages, [""]);
                } else if targets.iter().any(|target| (target.extent.first..=target.extent.last).contains(&t)) {
                    prop_assert_eq!(stages.len(), 1);
                }
            }
        }
    }
}
