//! Partitions streams into disjoint selectors. A single catch-all selector is not possible, because servers
//! reject selectors that match the empty label set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skald_model::{MatchOp, Matcher, Selector};

use crate::response::LabelMap;

/// Limits the alternation of label values in one matcher, to keep request URLs short.
const MAX_REGEX_BYTES: usize = 3000;

/// A list of matchers and the streams that they select.
pub(super) struct Group<'a> {
    pub(super) matchers: Vec<Matcher>,
    pub(super) streams: Vec<&'a Arc<LabelMap>>,
}

impl<'a> Group<'a> {
    pub(super) fn selector(&self) -> Selector {
        Selector::new(self.matchers.clone())
    }

    /// Returns the subgroup of `streams`, which the additional `matcher` selects.
    fn narrow(&self, matcher: Matcher, streams: Vec<&'a Arc<LabelMap>>) -> Self {
        let mut matchers = self.matchers.clone();
        matchers.push(matcher);
        Self { matchers, streams }
    }

    /// Among the labels that all streams have, returns the one with the most distinct values, unless it has only one.
    fn most_diverse_label(&self) -> Option<&'a str> {
        let names = self.streams.first()?.keys();
        let (cardinality, name) = names.filter_map(|name| Some((self.values(name)?.len(), name))).max()?;
        (cardinality > 1).then_some(name.as_str())
    }

    /// Returns the distinct values of a label, or `None` if any stream lacks it.
    fn values(&self, name: &str) -> Option<BTreeSet<&'a String>> {
        self.streams.iter().map(|stream| stream.get(name)).collect()
    }
}

/// Returns the cost of one stream, such as its estimated number of lines.
type Weigher<'w> = &'w dyn Fn(&LabelMap) -> u64;

/// Partitions `streams` by greedily picking the most common label name. Usually all streams share a label,
/// which yields a single group.
///
/// For example, `{app="a"}`, `{app="b"}` and `{job="c"}` yield `{app=~".+"}` and `{app="", job=~".+"}`.
pub(super) fn partition(streams: &[Arc<LabelMap>]) -> Vec<Group<'_>> {
    let mut remaining: Vec<&Arc<LabelMap>> = streams.iter().filter(|stream| !stream.is_empty()).collect();
    let mut groups = Vec::new();
    // Requires the names picked so far to be missing, which keeps the selectors disjoint.
    let mut absent = Vec::new();

    while let Some(name) = most_common_name(&remaining) {
        let mut matchers: Vec<Matcher> = absent.clone();
        matchers.push(matcher(name, MatchOp::Match, ".+"));
        absent.push(matcher(name, MatchOp::Equal, ""));

        let (with, without) = remaining.into_iter().partition(|stream| stream.contains_key(name));
        groups.push(Group { matchers, streams: with });
        remaining = without;
    }
    groups
}

fn most_common_name<'a>(streams: &[&'a Arc<LabelMap>]) -> Option<&'a str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for name in streams.iter().flat_map(|stream| stream.keys()) {
        *counts.entry(name).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name)
}

/// Splits a group on its highest-cardinality label into groups that weigh at most `max_weight`. A group is
/// left intact if no label shared by all of its streams has more than one value.
pub(super) fn split_by_weight<'a>(group: Group<'a>, weigh: Weigher<'_>, max_weight: u64) -> Vec<Group<'a>> {
    if total_weight(&group.streams, weigh) <= max_weight {
        return vec![group];
    }
    let Some(name) = group.most_diverse_label() else { return vec![group] };

    let mut by_value: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for &stream in &group.streams {
        by_value.entry(&stream[name]).or_default().push(stream);
    }

    // Pack values into `name=~"a|b|…"` groups. A value that is too heavy by itself is split on another label.
    let mut parts = Vec::new();
    let mut packed = PackedValues::default();
    for (value, streams) in by_value {
        let weight = total_weight(&streams, weigh);
        if weight > max_weight {
            let heavy = group.narrow(matcher(name, MatchOp::Equal, value), streams);
            parts.extend(split_by_weight(heavy, weigh, max_weight));
            continue;
        }

        if packed.weight + weight > max_weight || packed.regex.len() + value.len() > MAX_REGEX_BYTES {
            parts.extend(std::mem::take(&mut packed).into_subgroup(&group, name));
        }
        packed.add(value, streams, weight);
    }
    parts.extend(packed.into_subgroup(&group, name));
    parts
}

fn total_weight(streams: &[&Arc<LabelMap>], weigh: Weigher<'_>) -> u64 {
    streams.iter().map(|stream| weigh(stream)).sum()
}

/// Values of one label that share a matcher, and their streams.
#[derive(Default)]
struct PackedValues<'a> {
    regex: String,
    streams: Vec<&'a Arc<LabelMap>>,
    weight: u64,
}

impl<'a> PackedValues<'a> {
    fn add(&mut self, value: &str, streams: Vec<&'a Arc<LabelMap>>, weight: u64) {
        if !self.streams.is_empty() {
            self.regex.push('|');
        }
        escape_regex(value, &mut self.regex);
        self.streams.extend(streams);
        self.weight += weight;
    }

    fn into_subgroup(self, parent: &Group<'a>, name: &str) -> Option<Group<'a>> {
        if self.streams.is_empty() {
            return None;
        }
        Some(parent.narrow(matcher(name, MatchOp::Match, &self.regex), self.streams))
    }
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

/// Returns selectors that together match all of `streams`, even if a server has added labels to them. The
/// selectors are narrow, but may match other streams too.
pub(super) fn covering_selectors(streams: &[Arc<LabelMap>]) -> Vec<Selector> {
    partition(streams).iter().map(covering_selector).collect()
}

/// Lists the values of each label that all streams have, as long as they fit in [`MAX_REGEX_BYTES`].
fn covering_selector(group: &Group<'_>) -> Selector {
    let mut remaining_bytes = MAX_REGEX_BYTES;
    let mut matchers = Vec::new();
    for name in group.streams[0].keys() {
        let Some(values) = group.values(name) else { continue };
        let mut regex = String::new();
        for value in values {
            escape_regex(value, &mut regex);
            regex.push('|');
        }
        regex.pop();

        if regex.len() <= remaining_bytes {
            remaining_bytes -= regex.len();
            matchers.push(matcher(name, MatchOp::Match, &regex));
        } else {
            matchers.push(matcher(name, MatchOp::Match, ".+"));
        }
    }
    Selector::new(matchers)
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
            let matches = |group: &&Group<'_>| group.selector().matches(labels.as_ref());
            let matching: Vec<_> = groups.iter().filter(matches).collect();
            assert!(matching.len() == 1 && matching[0].streams.contains(&stream), "{labels}");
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
        assert_eq!(groups[0].selector().to_string(), r#"{app=~".+"}"#);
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
        let all = partition(&streams).remove(0);
        // Each stream weighs 10 and a group may weigh 70, so a group holds at most seven streams.
        let groups = split_by_weight(all, &|_| 10, 70);
        assert_disjoint(&groups, &streams);
        assert!(groups.iter().all(|group| group.streams.len() <= 7));
        let single = split_by_weight(Group { matchers: vec![], streams: vec![&streams[0]] }, &|_| 10, 1);
        assert_eq!(single.len(), 1, "a single stream cannot be split");
    }
}
