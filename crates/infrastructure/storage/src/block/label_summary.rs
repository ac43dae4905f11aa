//! A size-limited summary of the labels of a block's streams. It is stored in the Delta log, so that a query can
//! skip the block without opening it.
//!
//! ```text
//! {"app": ["api", "web"],    every stream has one of these values
//!  "env": ["", "prod"],      some streams lack the label
//!  "pod": null,              the values did not fit
//!  "": null}                 further names did not fit
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use skald_model::LabelsRef;

/// The size budget of a summary, as JSON.
const BUDGET_BYTES: usize = 4 << 10;
/// The part of the budget that names may use.
const NAME_BUDGET_BYTES: usize = 3 << 10;
/// The JSON syntax that follows a name, such as `:null`.
const NAME_SYNTAX_BYTES: usize = 5;
/// Stands for the names that exceed the budget. No label has this name.
const OTHER_NAMES: &str = "";

/// The JSON form: the distinct values of each label, or `None` if they are not listed.
type LabelMap = BTreeMap<String, Option<BTreeSet<String>>>;

/// The label names of a block, and the values of the labels with the shortest lists. At most 4 KiB.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "LabelMap", into = "LabelMap")]
pub struct LabelSummary {
    /// All strings, concatenated, because a query holds the summaries of thousands of blocks.
    text: Box<str>,
    /// Sorted by name.
    labels: Box<[Label]>,
    /// The position of each value in `text`.
    values: Box<[Range<u16>]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Label {
    /// The position in `text`.
    name: Range<u16>,
    /// The position in `values`; `None` if the values are not listed.
    values: Option<Range<u16>>,
}

fn widen(range: &Range<u16>) -> Range<usize> {
    usize::from(range.start)..usize::from(range.end)
}

impl LabelSummary {
    /// Returns the distinct values of a label in ascending order, or `None` if they are not listed. The empty
    /// string stands for the streams without the label.
    pub fn values(&self, name: &str) -> Option<impl Iterator<Item = &str> + use<'_>> {
        const ONLY_EMPTY: &[Range<u16>] = &[Range { start: 0, end: 0 }];

        let values = match self.label(name) {
            Some(label) => &self.values[widen(label.values.as_ref()?)],
            None if self.has_all_names() => ONLY_EMPTY,
            None => return None,
        };
        Some(values.iter().map(|value| &self.text[widen(value)]))
    }

    /// Returns the listed names in ascending order; see [`Self::has_all_names`].
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.labels.iter().map(|label| &self.text[widen(&label.name)]).filter(|name| *name != OTHER_NAMES)
    }

    /// Returns `true` unless names were omitted to meet the budget.
    pub fn has_all_names(&self) -> bool {
        self.label(OTHER_NAMES).is_none()
    }

    /// Returns `true` if both summaries can describe the same streams.
    pub(crate) fn is_consistent_with(&self, other: &Self) -> bool {
        let has_all_names = self.has_all_names() && other.has_all_names();
        if has_all_names && self.names().ne(other.names()) {
            return false;
        }

        self.names().all(|name| match (self.values(name), other.values(name)) {
            (Some(own), Some(other)) => own.eq(other),
            _ => true,
        })
    }

    /// Returns the size of the heap allocations in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.text.len() + size_of_val(&*self.labels) + size_of_val(&*self.values)
    }

    fn label(&self, name: &str) -> Option<&Label> {
        let index = self.labels.binary_search_by(|label| self.text[widen(&label.name)].cmp(name)).ok()?;
        Some(&self.labels[index])
    }
}

impl From<LabelMap> for LabelSummary {
    /// Omits whatever exceeds the budget.
    fn from(mut map: LabelMap) -> Self {
        fit_to_budget(&mut map);

        let mut text = String::new();
        let mut labels = Vec::with_capacity(map.len());
        let mut values = Vec::new();
        for (name, listed) in &map {
            let name = append(&mut text, name);
            let first = values.len() as u16;
            values.extend(listed.iter().flatten().map(|value| append(&mut text, value)));
            labels.push(Label { name, values: listed.is_some().then_some(first..values.len() as u16) });
        }
        Self { text: text.into(), labels: labels.into(), values: values.into() }
    }
}

impl From<LabelSummary> for LabelMap {
    fn from(summary: LabelSummary) -> Self {
        let mut map = Self::new();
        for label in &summary.labels {
            let name = &summary.text[widen(&label.name)];
            let values = summary.values(name).map(|values| values.map(str::to_owned).collect());
            map.insert(name.to_owned(), values);
        }
        map
    }
}

fn append(text: &mut String, part: &str) -> Range<u16> {
    let start = text.len() as u16;
    text.push_str(part);
    start..text.len() as u16
}

/// Omits the names beyond their budget, and then the longest lists of values.
fn fit_to_budget(map: &mut LabelMap) {
    let mut has_other_names = map.remove(OTHER_NAMES).is_some();
    let mut used = 0;
    map.retain(|name, _| {
        let bytes = json_bytes(name) + NAME_SYNTAX_BYTES;
        if used + bytes > NAME_BUDGET_BYTES {
            has_other_names = true;
            return false;
        }
        used += bytes;
        true
    });

    let mut lists = Vec::with_capacity(map.len());
    for list in map.values_mut() {
        let bytes: usize = list.iter().flatten().map(|value| json_bytes(value)).sum();
        lists.push((bytes, list));
    }
    lists.sort_by_key(|(bytes, _)| *bytes);
    for (bytes, list) in lists {
        used += bytes;
        if used > BUDGET_BYTES {
            *list = None;
        }
    }

    if has_other_names {
        map.insert(OTHER_NAMES.to_owned(), None);
    }
}

/// Returns an upper bound on the size of `text` as a JSON string, followed by a comma.
fn json_bytes(text: &str) -> usize {
    /// The longest escape, `\u0000`, replaces one byte with six.
    const ESCAPE_BYTES: usize = 5;
    const QUOTES_AND_COMMA_BYTES: usize = 3;

    let escaped = text.bytes().filter(|byte| matches!(byte, ..0x20 | b'"' | b'\\')).count();
    text.len() + ESCAPE_BYTES * escaped + QUOTES_AND_COMMA_BYTES
}

/// Collects the labels of a block's streams, in bounded memory.
#[derive(Debug, Default)]
pub(crate) struct LabelSummaryBuilder {
    labels: BTreeMap<String, CollectedLabel>,
    name_bytes: usize,
    streams: u32,
}

#[derive(Debug, Default)]
struct CollectedLabel {
    /// Incomplete once `value_bytes` exceeds the budget.
    values: BTreeSet<String>,
    value_bytes: usize,
    /// The number of streams that have the label.
    streams: u32,
}

impl LabelSummaryBuilder {
    /// Adds a stream's labels.
    pub(crate) fn add(&mut self, labels: LabelsRef<'_>) {
        self.streams += 1;
        for (name, value) in labels.iter() {
            // One name beyond the budget suffices to mark the summary as incomplete.
            if !self.labels.contains_key(name) && self.name_bytes <= NAME_BUDGET_BYTES {
                self.name_bytes += json_bytes(name);
                self.labels.insert(name.to_owned(), CollectedLabel::default());
            }
            let Some(label) = self.labels.get_mut(name) else { continue };

            label.streams += 1;
            // Likewise, one value beyond the budget suffices for `fit_to_budget` to omit the list.
            if label.value_bytes <= BUDGET_BYTES && !label.values.contains(value) {
                label.value_bytes += json_bytes(value);
                label.values.insert(value.to_owned());
            }
        }
    }

    pub(crate) fn finish(self) -> LabelSummary {
        let mut map = LabelMap::new();
        for (name, mut label) in self.labels {
            if label.streams < self.streams {
                label.values.insert(String::new());
            }
            map.insert(name, Some(label.values));
        }
        map.into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::Labels;

    use super::*;

    proptest! {
        #[test]
        fn fits_budget_and_lists_only_complete_values(
            pairs in prop::collection::vec((0..40usize, 0..50usize), 1..120),
            name_len in prop::sample::select(vec![1usize, 200]),
            filler in prop::sample::select(vec![String::new(), "\u{1}".repeat(90), "v".repeat(70_000)]),
        ) {
            let name = |n: usize| format!("l{n:0name_len$}");
            let streams: Vec<Labels> = pairs.iter().map(|(n, v)| Labels::from_pairs([(&*name(*n), &*format!("{v}{filler}"))])).collect();
            let mut builder = LabelSummaryBuilder::default();
            for labels in streams.iter() { builder.add(labels.as_ref()); }
            let summary = builder.finish();

            let json = serde_json::to_string(&summary).unwrap();
            prop_assert!(json.len() <= BUDGET_BYTES + 16);
            prop_assert_eq!(&serde_json::from_str::<LabelSummary>(&json).unwrap(), &summary);
            for name in (0..41).map(name) {
                let actual: BTreeSet<&str> = streams.iter().map(|labels| labels.get(&name).unwrap_or("")).collect();
                prop_assert!(summary.values(&name).is_none_or(|listed| listed.eq(actual)));
            }
        }
    }
}
