//! Divides the entries of one timestamp with a pair of complementary LogQL filters.
//!
//! Pagination by time gets stuck if more entries share a timestamp than fit in a response. This module looks in
//! such a response for a substring that about half of the entries contain. For the lines `job 10`, `job 11`,
//! `job 20` and `job 21`, the filters `|= "2"` and `!= "2"` give two queries with two entries each.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use skald_model::MatchOp;
use skald_model::labels::write_go_quoted;

use super::selectors::{escape_regex, matcher};
use crate::response::{Entry, LabelMap};

/// The number of entries on which the filters are tried.
const SAMPLE_ENTRIES: usize = 32;
/// The sizes of the candidate substrings: how many bytes each includes before and after the first byte in which
/// two values differ.
const CONTEXT_BYTES: [(usize, usize); 5] = [(0, 0), (1, 0), (3, 0), (8, 8), (128, 128)];

/// Returns two complementary pipeline stages that each select a part of `entries`, as evenly as possible.
///
/// Prefers stream labels, because that preserves the order within each stream, and then the line.
pub(super) fn filters(entries: &[Entry]) -> Option<[String; 2]> {
    label_filters(entries, |entry| &entry.labels)
        .or_else(|| line_filters(entries))
        .or_else(|| label_filters(entries, |entry| &entry.metadata))
}

/// Returns filters on the first of `labels` whose values can be divided.
fn label_filters(entries: &[Entry], labels: fn(&Entry) -> &LabelMap) -> Option<[String; 2]> {
    let mut names: BTreeSet<_> = entries.iter().flat_map(|entry| labels(entry).keys()).collect();
    // Reserved labels such as `__stream_shard__` need not be visible to filters.
    names.retain(|name| !name.starts_with("__"));

    names.into_iter().find_map(|name| {
        let values = entries.iter().map(|entry| labels(entry).get(name).map_or("", String::as_str));
        let regex = regex_containing(&dividing_substring(values)?);
        Some([MatchOp::Match, MatchOp::NotMatch].map(|op| format!("| {}", matcher(name, op, &regex))))
    })
}

fn regex_containing(substring: &str) -> String {
    let mut regex = "(?s).*".to_owned();
    escape_regex(substring, &mut regex);
    regex + ".*"
}

fn line_filters(entries: &[Entry]) -> Option<[String; 2]> {
    let substring = dividing_substring(entries.iter().map(|entry| entry.line.as_str()))?;

    let mut quoted = String::new();
    write_go_quoted(&mut quoted, &substring).ok()?;
    Some([format!("|= {quoted}"), format!("!= {quoted}")])
}

/// Returns a substring that about half of the distinct `values` contain, and at least one does not.
fn dividing_substring<'a>(values: impl Iterator<Item = &'a str>) -> Option<String> {
    let values: BTreeSet<_> = values.collect();
    let stride = values.len().div_ceil(SAMPLE_ENTRIES).max(1);
    let sample: Vec<_> = values.into_iter().step_by(stride).collect();

    // Prefer the most even division, and then the shortest substring.
    let best = candidates(&sample)
        .into_iter()
        .max_by_key(|candidate| (smaller_part(&sample, candidate), Reverse(candidate.len())))?;
    (smaller_part(&sample, best) > 0).then(|| best.to_owned())
}

/// Returns the substrings around the first byte in which two adjacent values differ.
fn candidates<'a>(sample: &[&'a str]) -> BTreeSet<&'a str> {
    let mut candidates = BTreeSet::new();
    for pair in sample.windows(2) {
        let difference = pair[0].bytes().zip(pair[1].bytes()).take_while(|(a, b)| a == b).count();
        for value in pair {
            for (before, after) in CONTEXT_BYTES {
                let start = value.floor_char_boundary(difference.saturating_sub(before));
                let end = value.ceil_char_boundary(difference + 1 + after);
                candidates.insert(&value[start..end]);
            }
        }
    }

    // A replacement character may stand for invalid UTF-8 on the server, which a filter would then not match.
    candidates.retain(|candidate| !candidate.contains(char::REPLACEMENT_CHARACTER));
    candidates
}

/// Returns the size of the smaller of the two parts into which `substring` divides `sample`.
fn smaller_part(sample: &[&str], substring: &str) -> usize {
    let matches = sample.iter().filter(|value| value.contains(substring)).count();
    matches.min(sample.len() - matches)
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
