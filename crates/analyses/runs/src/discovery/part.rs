//! Splits a selection that has too many streams for the memory of a query.
//!
//! Even the values of one label may be too many to list. A *part* is therefore split by one character of a label, which a sample
//! of its entries suggests. Each entry belongs to exactly one of the smaller parts, whatever the sample has missed.

use std::collections::{BTreeMap, BTreeSet};

use skald_analysis::Selection;
use skald_diagnosis::identity::{self, Identity};
use skald_logql::syntax::quote;
use skald_model::Labels;

use crate::candidate::add_matcher;

/// A split makes at most this many parts from the characters in the sample, and one for all others.
const FAN_OUT: usize = 8;
/// How many characters at the end of a value are considered. Names tend to share their beginning.
const MAX_OFFSET: usize = 64;

/// Some of the entries of a selection. The default is all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Part {
    matchers: Vec<String>,
    /// The conditions on structured metadata.
    filters: Vec<String>,
}

/// The labels of a stream, and those of one of its substreams.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Example {
    pub(super) stream: Labels,
    pub(super) labels: Labels,
}

/// A way to split a part. The best one sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cut<'a> {
    /// Whether the streams of one run may end up in several parts.
    divides_runs: bool,
    /// The largest number of examples that it does not tell apart.
    largest_share: usize,
    is_metadata: bool,
    /// The number of characters after the one that decides.
    offset: usize,
    name: &'a str,
    characters: Vec<char>,
}

impl Part {
    /// Returns the streams of `selection` that have entries in this part.
    pub(super) fn streams(&self, selection: &Selection) -> Selection {
        let query =
            self.matchers.iter().fold(selection.query.clone(), |query, matcher| add_matcher(&query, matcher));
        Selection { query, range: selection.range }
    }

    /// Returns the entries of `selection` that are in this part.
    pub(super) fn entries(&self, selection: &Selection) -> Selection {
        let stages = self.filters.iter().map(|filter| format!("| {filter}"));
        stages.fold(self.streams(selection), |selection, stage| selection.with_stages(&stage))
    }

    /// Returns `true` if it may have only some entries of a stream.
    pub(super) fn divides_streams(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Returns smaller parts that add up to this one, or `None` if `sample` suggests none.
    pub(super) fn split(&self, sample: &BTreeSet<Example>) -> Option<Vec<Self>> {
        let Some(Cut { name, offset, characters, is_metadata, .. }) = best_cut(sample) else {
            return self.isolate(&sample.first()?.stream);
        };

        let condition = |op: &str, class: &[char]| {
            let class = String::from_iter(class.iter().map(|c| format!(r"\x{{{:x}}}", u32::from(*c))));
            format!("{name}{op}{}", quote(&format!("(?s).*[{class}].{{{offset}}}")))
        };
        let classes = characters.chunks(characters.len().div_ceil(FAN_OUT));
        let conditions = classes.map(|class| condition("=~", class)).chain([condition("!~", &characters)]);
        Some(conditions.map(|condition| self.with(condition, is_metadata)).collect())
    }

    /// Sets apart a `stream` that has crowded all others out of the sample.
    fn isolate(&self, stream: &Labels) -> Option<Vec<Self>> {
        let conditions =
            stream.iter().map(|(name, value)| ["=", "!="].map(|op| format!("{name}{op}{}", quote(value))));
        let new = conditions.filter(|[equal, _]| !self.matchers.contains(equal));
        let longest = new.max_by_key(|[equal, _]| equal.len())?;
        Some(longest.map(|condition| self.with(condition, false)).into())
    }

    fn with(&self, condition: String, is_metadata: bool) -> Self {
        let mut part = self.clone();
        if is_metadata { &mut part.filters } else { &mut part.matchers }.push(condition);
        part
    }
}

impl Example {
    fn get(&self, name: &str, is_metadata: bool) -> Option<&str> {
        if is_metadata { &self.labels } else { &self.stream }.get(name)
    }
}

fn best_cut(sample: &BTreeSet<Example>) -> Option<Cut<'_>> {
    let mut dividing = BTreeSet::new();
    let mut names = BTreeSet::new();
    for Example { stream, labels } in sample {
        let identity = Identity::new(labels, identity::run_file(labels).as_ref(), &[]);
        for (name, _) in labels.iter() {
            names.insert((name, stream.get(name).is_none()));
            if identity.as_ref().is_some_and(|own| own.matchers.iter().all(|matcher| *matcher.name != *name))
            {
                dividing.insert(name);
            }
        }
    }

    let mut cuts = Vec::new();
    for (name, is_metadata) in names {
        let values = sample.iter().map(|example| example.get(name, is_metadata).unwrap_or_default());
        let mut values = Vec::from_iter(values.map(|value| value.chars().rev()));
        for offset in 0..MAX_OFFSET {
            let mut counts = BTreeMap::<_, usize>::new();
            for value in &mut values {
                *counts.entry(value.next()).or_default() += 1;
            }
            if counts.len() > 1 {
                cuts.push(Cut {
                    divides_runs: dividing.contains(name),
                    largest_share: counts.values().copied().max().unwrap_or_default(),
                    is_metadata,
                    offset,
                    name,
                    characters: counts.into_keys().flatten().collect(),
                });
            }
        }
    }
    cuts.into_iter().min()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::TimeRange;

    use super::*;
    use crate::substreams::stream_selector;

    fn sample<'a>(streams: impl IntoIterator<Item = &'a Labels>) -> BTreeSet<Example> {
        streams.into_iter().map(|stream| Example { stream: stream.clone(), labels: stream.clone() }).collect()
    }

    /// Returns the `streams` of each part that `sample` suggests.
    fn split(streams: &BTreeSet<Labels>, sample: &BTreeSet<Example>) -> Vec<Vec<Labels>> {
        let all = Selection { query: r#"{app=~".+"}"#.to_owned(), range: TimeRange::new(0, 1) };
        let members = |part: &Part| {
            let selector = stream_selector(&part.streams(&all).query).unwrap();
            streams.iter().filter(|stream| selector.matches(stream.as_ref())).cloned().collect()
        };
        Part::default().split(sample).unwrap().iter().map(members).collect()
    }

    proptest! {
        #[test]
        fn each_stream_is_in_one_part_whatever_the_sample(
            pods in prop::collection::btree_set(r#"[a-l\]^"é\n\\-]{0,3}"#, 2..40),
            sampled in 1..40_usize,
        ) {
            let stream = |pod: &String| {
                Labels::from_pairs([("app", "a"), ("pod", pod)].into_iter().filter(|(_, value)| !value.is_empty()))
            };
            let streams = BTreeSet::from_iter(pods.iter().map(stream));
            let parts = split(&streams, &sample(streams.iter().take(sampled)));

            prop_assert!(sampled == 1 || parts.iter().all(|part| part.len() < streams.len()));
            let mut all = parts.concat();
            all.sort();
            prop_assert_eq!(all, Vec::from_iter(streams));
        }
    }

    #[test]
    fn keeps_the_pods_of_a_job_together() {
        let stream = |index: u32| {
            let job = format!("fit-{}", index / 10);
            Labels::from_pairs([("app", "a"), ("job_name", &job), ("pod", &format!("{job}-{index}"))])
        };
        let streams = BTreeSet::from_iter((0..20).map(stream));
        let jobs = |part: &Vec<Labels>| BTreeSet::from_iter(part.iter().map(|own| own.get("job_name"))).len();
        assert_eq!(Vec::from_iter(split(&streams, &sample(&streams)).iter().map(jobs)), [1, 1, 0]);
    }
}
