//! What a block records about the arrival of its entries: which timestamps were received when, and whether they were imported.
//!
//! A block has a few *spans* of each [`ArrivalKind`]. Every entry is in a span of its kind, whose receive times include its own.
//! Joining two spans keeps that true, but makes a reader of recent arrivals read more. The cheapest joins are made first.

use std::cmp::Ordering;
use std::hash::Hash;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp};

/// The most spans of one kind, unless imports lie between them.
const MAX_SPANS: usize = 8;
/// The most live spans in any case.
const MAX_SEPARATED_SPANS: usize = 16;
/// A join that costs no more than this many seconds of timestamps is always made.
const NEGLIGIBLE_COST: f64 = 60.0;
/// Readers mostly ask for recent arrivals. Those that are this many seconds old are taken to be read half as often as the latest.
const HALF_WEIGHT_AGE: f64 = 300.0;

/// How entries came to be in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArrivalKind {
    /// An ordinary push.
    Live,
    /// A push that its sender has marked as [old logs](skald_model::Push::is_history).
    Import,
    /// They are [events](skald_model::events). One about an imported run has a timestamp among the imported lines.
    Event,
}

/// The timestamps and the receive times of some entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedSpan", into = "EncodedSpan")]
pub struct ArrivalSpan {
    /// What the entries are.
    pub kind: ArrivalKind,
    /// Covers their timestamps.
    pub times: TimeRange,
    /// When the first of them was received, in Unix seconds.
    pub min_received: i64,
    /// When the last of them was received, in Unix seconds.
    pub max_received: i64,
}

/// An [`ArrivalSpan`] as a JSON array, which keeps the Delta log small.
#[derive(Serialize, Deserialize)]
struct EncodedSpan(ArrivalKind, Timestamp, Timestamp, i64, i64);

/// Two spans that could become one.
struct Join {
    first: usize,
    second: usize,
    /// Whether an import lies between two live spans, and would count as live.
    covers_import: bool,
    cost: f64,
}

impl ArrivalSpan {
    /// Returns the span of one entry, which was `received` in that Unix second.
    #[inline]
    pub fn for_entry(kind: ArrivalKind, timestamp: Timestamp, received: i64) -> Self {
        let times = TimeRange::inclusive(timestamp, timestamp);
        Self { kind, times, min_received: received, max_received: received }
    }

    /// Returns the spans of a block from those of its single `entries`, which are within one day.
    pub fn summarize(entries: impl Iterator<Item = Self> + Clone) -> Vec<Self> {
        let second = |span: &Self| span.times.start.div_euclid(SECOND);
        let is_import = |span: &Self| span.kind == ArrivalKind::Import;
        let imports = group(entries.clone().filter(is_import), second);

        // Live entries before and after an import stay apart, even within one second.
        let side = |span: &Self| match imports.get(&second(span)) {
            Some(import) if span.times.end <= import.times.start => Ordering::Less,
            Some(import) if span.times.start >= import.times.end => Ordering::Greater,
            _ => Ordering::Equal,
        };
        let others =
            group(entries.filter(|span| !is_import(span)), |span| (span.kind, second(span), side(span)));
        Self::reduce(imports.into_values().chain(others.into_values()).collect())
    }

    /// Joins `spans` until they are few enough for one block.
    pub(crate) fn reduce(mut spans: Vec<Self>) -> Vec<Self> {
        spans.sort_by_key(|span| (span.kind, span.times.start));
        let imports = spans.iter().filter(|span| span.kind == ArrivalKind::Import);
        let imports = TimeRange::merge(imports.map(|span| span.times).collect());
        let latest = spans.iter().map(|span| span.max_received).max().unwrap_or_default();

        let mut reduced = Vec::new();
        for of_one_kind in spans.chunk_by(|a, b| a.kind == b.kind) {
            let mut kept = Vec::new();
            for span in of_one_kind {
                kept.push(*span);
                while let Some(join) = Join::cheapest(&kept, &imports, latest)
                    && join.is_due(kept.len())
                {
                    let second = kept.remove(join.second);
                    kept[join.first] = kept[join.first].hull(&second);
                }
            }
            reduced.extend(kept);
        }
        reduced.shrink_to_fit();
        reduced
    }

    /// Returns the part of the span that is within `times`.
    pub(crate) fn within(self, times: TimeRange) -> Option<Self> {
        let times = self.times.intersect(&times);
        (!times.is_empty()).then_some(Self { times, ..self })
    }

    #[inline]
    fn hull(&self, other: &Self) -> Self {
        Self {
            kind: self.kind,
            times: self.times.hull(&other.times),
            min_received: self.min_received.min(other.min_received),
            max_received: self.max_received.max(other.max_received),
        }
    }

    /// Returns its length in seconds, weighted by how often it is read. The block's `latest` entry was received in that Unix second.
    fn reading_cost(&self, latest: i64) -> f64 {
        let seconds = self.times.end.abs_diff(self.times.start) as f64 / SECOND as f64;
        let age = latest.abs_diff(self.max_received) as f64;
        seconds * HALF_WEIGHT_AGE / (HALF_WEIGHT_AGE + age)
    }
}

/// Returns the hull of the `spans` of each `key`.
fn group<K: Eq + Hash>(
    spans: impl Iterator<Item = ArrivalSpan>,
    key: impl Fn(&ArrivalSpan) -> K,
) -> FxHashMap<K, ArrivalSpan> {
    let mut groups = FxHashMap::<K, ArrivalSpan>::default();
    for span in spans {
        groups.entry(key(&span)).and_modify(|group| *group = group.hull(&span)).or_insert(span);
    }
    groups
}

impl Join {
    /// Returns the best join among `spans`, which are sorted by their start. `imports` are sorted and disjoint.
    fn cheapest(spans: &[ArrivalSpan], imports: &[TimeRange], latest: i64) -> Option<Self> {
        let pairs = (0..spans.len()).flat_map(|second| (0..second).map(move |first| (first, second)));
        let joins = pairs.map(|(first, second)| {
            let [a, b] = [&spans[first], &spans[second]];
            let gap = TimeRange::new(a.times.end, b.times.start);
            let next_import = imports.get(imports.partition_point(|import| import.end <= gap.start));
            let has_import = next_import.is_some_and(|import| !import.intersect(&gap).is_empty());
            let cost = a.hull(b).reading_cost(latest) - a.reading_cost(latest) - b.reading_cost(latest);
            Self { first, second, covers_import: has_import && a.kind == ArrivalKind::Live, cost }
        });
        joins.min_by(|a, b| a.covers_import.cmp(&b.covers_import).then(a.cost.total_cmp(&b.cost)))
    }

    fn is_due(&self, spans: usize) -> bool {
        if self.covers_import {
            spans > MAX_SEPARATED_SPANS
        } else {
            spans > MAX_SPANS || self.cost <= NEGLIGIBLE_COST
        }
    }
}

impl From<EncodedSpan> for ArrivalSpan {
    fn from(EncodedSpan(kind, start, end, min_received, max_received): EncodedSpan) -> Self {
        Self { kind, times: TimeRange::new(start, end), min_received, max_received }
    }
}

impl From<ArrivalSpan> for EncodedSpan {
    fn from(span: ArrivalSpan) -> Self {
        Self(span.kind, span.times.start, span.times.end, span.min_received, span.max_received)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ArrivalKind::{Event, Import, Live};
    use super::*;

    const HOUR: i64 = 3600;

    /// Returns an entry whose timestamp and receive time are these seconds.
    fn entry(kind: ArrivalKind, second: i64, received: i64) -> ArrivalSpan {
        ArrivalSpan::for_entry(kind, second * SECOND, received)
    }

    #[test]
    fn live_spans_leave_out_the_imports_between_them() {
        for step in [1, HOUR * SECOND] {
            let entries = [(Live, 0), (Live, 2 * step), (Import, step), (Event, step)];
            let entries = entries.map(|(kind, timestamp)| ArrivalSpan::for_entry(kind, timestamp, 9));
            assert_eq!(ArrivalSpan::summarize(entries.into_iter()), entries);
        }
    }

    #[test]
    fn a_steady_minute_is_one_span() {
        let spans = ArrivalSpan::summarize((0..60).map(|second| entry(Live, second, second)));
        assert_eq!(spans, [entry(Live, 0, 0).hull(&entry(Live, 59, 59))]);
    }

    #[test]
    fn merging_a_day_keeps_its_old_entries_old() {
        let now = 24 * HOUR;
        let flushes =
            (0..now).step_by(600).map(|at| entry(Live, at, at).hull(&entry(Live, at + 599, at + 599)));
        let late = entry(Live, 3 * HOUR, now);
        let spans = ArrivalSpan::reduce(flushes.chain([late]).collect());

        let recent = spans.iter().filter(|span| span.max_received >= now - 300);
        let seconds: i64 = recent.map(|span| (span.times.end - span.times.start) / SECOND).sum();
        assert!(seconds <= HOUR, "{spans:?}");
    }

    proptest! {
        #[test]
        fn every_entry_stays_in_a_span_of_its_kind(
            entries in prop::collection::vec((prop::sample::select(&[Live, Import, Event][..]), 0..24 * HOUR, 0..HOUR), 1..200),
        ) {
            let entries = Vec::from_iter(entries.into_iter().map(|(kind, second, received)| entry(kind, second, received)));
            let flushed = entries.chunks(70).flat_map(|flush| ArrivalSpan::summarize(flush.iter().copied()));
            let spans = ArrivalSpan::reduce(flushed.collect());

            prop_assert!(spans.len() <= MAX_SEPARATED_SPANS + 2 * MAX_SPANS);
            for entry in entries {
                prop_assert!(spans.iter().any(|span| span.kind == entry.kind && span.hull(&entry) == *span));
            }
        }
    }
}
