//! Partitions streams into disjoint selectors. A single catch-all selector is not possible, because servers
//! reject selectors that match the empty label set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skald_model::{MatchOp, Matcher, Selector};

use crate::response::LabelMap;

/// Limits the alternation of label values in one matcher, to keep request URLs short.
const MAX_REGEX_BYTES: usize = 3000;

/// A list of matchers and the streams that they select.
pub(super) type Group<'a> = (Vec<Matcher>, Vec<&'a Arc<LabelMap>>);

/// Partitions `streams` by greedily picking the most common label name. Usually all streams share a label,
/// which yields a single group.
pub(super) fn partition(streams: &[Arc<LabelMap>]) -> Vec<Group<'_>> {
    let mut remaining: Vec<&Arc<LabelMap>> = streams.iter().filter(|stream| !stream.is_empty()).collect();
    // `absent` requires the names picked so far to be missing, which keeps the selectors disjoint.
    let mut groups = Vec::new();
    let mut absent = Vec::new();
    while !remaining.is_empty() {
        let mut name_counts: BTreeMap<&str, usize> = BTreeMap::new();
        for name in remaining.iter().flat_map(|stream| stream.keys()) {
            *name_counts.entry(name).or_default() += 1;
        }
        let Some((name, _)) = name_counts.into_iter().max_by_key(|(_, streams)| *streams) else { break };
        let mut matchers: Vec<Matcher> = absent.clone();
        matchers.push(matcher(name, MatchOp::Match, ".+"));
        absent.push(matcher(name, MatchOp::Equal, ""));
        let (with, without) = remaining.into_iter().partition(|stream| stream.contains_key(name));
        groups.push((matchers, with));
        remaining = without;
    }
    groups
}

/// Splits a group on its highest-cardinality label into groups that weigh at most `max_weight`. A group is
/// left intact if no label shared by all of its streams has more than one value.
///
/// `weight` returns the cost of one stream, such as its estimated number of lines.
pub(super) fn split_by_weight<'a>(
    streams: Vec<&'a Arc<LabelMap>>,
    matchers: Vec<Matcher>,
    weight: &dyn Fn(&Arc<LabelMap>) -> u64,
    max_weight: u64,
) -> Vec<Group<'a>> {
    // A label that is missing from any stream counts as cardinality 0.
    let cardinality = |name: &String| {
        let values: Option<BTreeSet<_>> = streams.iter().map(|stream| stream.get(name)).collect();
        values.map_or(0, |values| values.len())
    };
    let exceeds_weight =
        |streams: &[&Arc<LabelMap>]| streams.iter().map(|s| weight(s)).sum::<u64>() > max_weight;
    let names =
        streams.first().filter(|_| exceeds_weight(&streams)).into_iter().flat_map(|stream| stream.keys());
    let Some((_, name)) =
        names.map(|name| (cardinality(name), name)).max().filter(|(cardinality, _)| *cardinality > 1)
    else {
        return vec![(matchers, streams)];
    };
    let mut by_value: BTreeMap<&str, Vec<&'a Arc<LabelMap>>> = BTreeMap::new();
    for stream in &streams {
        by_value.entry(&stream[name]).or_default().push(stream);
    }
    let with_matcher =
        |op, value: &str| matchers.iter().cloned().chain([matcher(name, op, value)]).collect::<Vec<_>>();
    let mut groups = Vec::new();
    // Pack values into `name=~"a|b|…"` groups. A value that is too heavy by itself is split on another label.
    let mut group = Vec::new();
    let mut regex = String::new();
    for (value, value_streams) in by_value {
        if exceeds_weight(&value_streams) {
            let matchers = with_matcher(MatchOp::Equal, value);
            groups.extend(split_by_weight(value_streams, matchers, weight, max_weight));
            continue;
        }
        let combined = [&group[..], &value_streams].concat();
        if exceeds_weight(&combined) || regex.len() + value.len() > MAX_REGEX_BYTES {
            if !group.is_empty() {
                groups.push((with_matcher(MatchOp::Match, &regex), std::mem::take(&mut group)));
            }
            regex.clear();
        }
        if !group.is_empty() {
            regex.push('|');
        }
        escape_regex(value, &mut regex);
        group.extend(value_streams);
    }
    if !group.is_empty() {
        groups.push((with_matcher(MatchOp::Match, &regex), group));
    }
    groups
}

/// Appends a regular expression that matches `value` literally.
pub(super) fn escape_regex(value: &str, out: &mut String) {
    for c in value.chars() {
        if c.is_ascii_punctuation() && c != '_' {
            out.push('\\');
        }
        out.push(c);
    }
}

/// Returns a few selectors that together match `streams`, with any additional labels, and few others.
pub(super) fn covering_selectors(streams: &[Arc<LabelMap>]) -> Vec<Selector> {
    let cover = |(_, streams): Group<'_>| {
        let mut remaining_bytes = MAX_REGEX_BYTES;
        let matchers = streams[0].keys().filter_map(|name| {
            let values: BTreeSet<_> = streams.iter().map(|stream| stream.get(name)).collect::<Option<_>>()?;
            let mut regex = String::new();
            for value in values {
                escape_regex(value, &mut regex);
                regex.push('|');
            }
            regex.pop();
            let Some(rest) = remaining_bytes.checked_sub(regex.len()) else {
                return Some(matcher(name, MatchOp::Match, ".+"));
            };
            remaining_bytes = rest;
            Some(matcher(name, MatchOp::Match, &regex))
        });
        Selector::new(matchers.collect())
    };
    partition(streams).into_iter().map(cover).collect()
}

/// Builds a matcher. Panics if `op` takes a regular expression and `value` is not a valid one.
pub(super) fn matcher(name: &str, op: MatchOp, value: &str) -> Matcher {
    Matcher::new(name, op, value).expect("regex should be valid because its values are escaped")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::stream;

    /// Asserts that each stream matches its own group and no other.
    fn assert_disjoint(groups: &[Group<'_>], streams: &[Arc<LabelMap>]) {
        for stream in streams {
            let labels =
                skald_model::Labels::from_pairs(stream.iter().map(|(n, v)| (n.as_str(), v.as_str())));
            let matches =
                |(matchers, _): &&Group<'_>| Selector::new(matchers.clone()).matches(labels.as_ref());
            let matching: Vec<_> = groups.iter().filter(matches).collect();
            assert!(matching.len() == 1 && matching[0].1.contains(&stream), "{labels}");
        }
    }

    #[test]
    fn each_stream_matches_exactly_one_group() {
        let streams = [
            stream(&[("app", "x"), ("job", "1")]),
            stream(&[("app", "y")]),
            stream(&[("job", "2"), ("host", "a")]),
            stream(&[("host", "b")]),
        ];
        assert_disjoint(&partition(&streams), &streams);
        let groups = partition(&streams[..2]);
        assert_eq!(groups.len(), 1);
        assert_eq!(Selector::new(groups[0].0.clone()).to_string(), r#"{app=~".+"}"#);
        assert!(partition(&[]).is_empty());
    }

    #[test]
    fn covers_streams_by_their_shared_labels() {
        let long = "x".repeat(MAX_REGEX_BYTES);
        let streams = [
            stream(&[("app", "a.b"), ("pod", &long), ("zone", "z")]),
            stream(&[("app", "c"), ("pod", "1")]),
            stream(&[("job", "j")]),
        ];
        let selectors: Vec<_> = covering_selectors(&streams).iter().map(Selector::to_string).collect();
        assert_eq!(selectors, [r#"{app=~"a\\.b|c", pod=~".+"}"#, r#"{job=~"j"}"#]);
    }

    #[test]
    fn splits_groups_over_max_weight() {
        let streams: Vec<_> = (0..100)
            .map(|n| {
                stream(&[("app", if n < 60 { "a.b|c" } else { "d" }), ("pod", &format!("p|{}", n % 50))])
            })
            .chain([stream(&[("pod", "p|1")])])
            .collect();
        let (matchers, all) = partition(&streams).remove(0);
        // Each stream weighs 10 and a group may weigh 70, so a group holds at most seven streams.
        let groups = split_by_weight(all, matchers, &|_| 10, 70);
        assert_disjoint(&groups, &streams);
        assert!(groups.iter().all(|(_, streams)| streams.len() <= 7));
        let single = split_by_weight(vec![&streams[0]], vec![], &|_| 10, 1);
        assert_eq!(single.len(), 1, "a single stream cannot be split");
    }
}
