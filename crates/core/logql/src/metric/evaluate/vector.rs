//! Vector aggregations, such as `sum by (app)` and `topk`.
//!
//! Each of the `rows` is a series with one optional value per step. An instant query has a single step.

use std::cmp::Ordering;

use skald_model::labels::pack_pair_bytes;
use skald_model::{Labels, LabelsRef, StringInterner};
use smallvec::SmallVec;

use super::DenseSeries;
use crate::ast::{Grouping, VectorAggregation};
use crate::functions::{Order, Statistic, VectorKind};
use crate::metric::finalize::GroupStats;
use crate::metric::plan::SINGLE_GROUP;

/// The indexes of the series in a group.
pub(super) type Members = SmallVec<usize, 2>;

/// The series that share a key.
pub(super) struct Group {
    pub labels: Labels,
    pub members: Members,
}

/// Applies a vector aggregation.
pub(super) fn aggregate(vector: &VectorAggregation, rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    let parameter = vector.parameter.unwrap_or(0).max(0) as usize;
    let grouping = vector.grouping.as_ref().unwrap_or(&SINGLE_GROUP);
    match vector.function.kind {
        VectorKind::Reduce(statistic) => reduce_groups(statistic, grouping, rows),
        VectorKind::Sort { order } => sort_by_value(order, rows),
        VectorKind::TopK { order, approximate: _ } => top_k(order, parameter, grouping, rows),
    }
}

fn reduce_groups(statistic: Statistic, grouping: &Grouping, mut rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    // The range aggregation has usually grouped by the same labels already, which leaves one series per group.
    if rows.iter().all(|row| is_own_group(&row.labels, grouping)) {
        for value in rows.iter_mut().flat_map(|row| &mut row.values) {
            *value = GroupStats::from_values(value.iter().copied()).map(|stats| stats.get(statistic));
        }
        return rows;
    }

    let steps = step_count(&rows);
    let groups = group_by(&rows, |labels, key| pack_group_key(labels, grouping, key));
    let mut reduced = Vec::with_capacity(groups.len());
    for Group { labels, members } in groups {
        let values = (0..steps).map(|step| {
            let stats = GroupStats::from_values(members.iter().filter_map(|row| rows[*row].values[step]))?;
            Some(stats.get(statistic))
        });
        reduced.push(DenseSeries { labels, values: values.collect() });
    }
    reduced
}

/// Sorts the series of an instant query by value. Range queries are left unsorted.
fn sort_by_value(order: Order, mut rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    if step_count(&rows) == 1 {
        rows.sort_by(|a, b| {
            let by_value =
                compare_values(a.values[0].unwrap_or(f64::NAN), b.values[0].unwrap_or(f64::NAN), order);
            by_value.then_with(|| a.labels.cmp(&b.labels))
        });
    }
    rows
}

/// Keeps the first `k` values of each group at each step. With a single step, also sorts each group.
fn top_k(order: Order, k: usize, grouping: &Grouping, mut rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    let steps = step_count(&rows);
    let is_instant = steps == 1;
    let mut groups = group_by(&rows, |labels, key| pack_group_key(labels, grouping, key));
    // The input order depends on how partial results were merged, so sort the groups to make the output deterministic.
    groups.sort_by_cached_key(|group| group.members.iter().map(|row| &rows[*row].labels).min());

    let mut candidates = vec![];
    let mut ranked_winners = vec![];
    for group in groups {
        for step in 0..steps {
            candidates.clear();
            for &row in &group.members {
                if let Some(value) = rows[row].values[step] {
                    candidates.push(Candidate { value, row });
                }
            }

            if k < candidates.len() {
                candidates.select_nth_unstable_by(k, |a, b| a.compare(b, order, &rows));
                for loser in candidates.drain(k..) {
                    rows[loser.row].values[step] = None;
                }
            }
            if is_instant {
                candidates.sort_unstable_by(|a, b| a.compare(b, order, &rows));
                ranked_winners.extend(candidates.iter().map(|winner| rows[winner.row].clone()));
            }
        }
    }

    if is_instant { ranked_winners } else { rows }
}

/// A sample that competes in [`top_k`].
struct Candidate {
    value: f64,
    row: usize,
}

impl Candidate {
    /// Ties are broken by labels, because the order of the series depends on how partials were merged.
    #[inline]
    fn compare(&self, other: &Self, order: Order, rows: &[DenseSeries]) -> Ordering {
        compare_values(self.value, other.value, order)
            .then_with(|| rows[self.row].labels.cmp(&rows[other.row].labels))
    }
}

/// Orders NaN last in both directions.
fn compare_values(a: f64, b: f64, order: Order) -> Ordering {
    match a.partial_cmp(&b) {
        Some(ordering) if order == Order::Descending => ordering.reverse(),
        Some(ordering) => ordering,
        None => a.is_nan().cmp(&b.is_nan()),
    }
}

fn step_count(rows: &[DenseSeries]) -> usize {
    rows.first().map_or(0, |row| row.values.len())
}

/// Groups series by the labels that `pack_key` writes. Returns the groups in order of first occurrence.
pub(super) fn group_by(rows: &[DenseSeries], pack_key: impl Fn(&Labels, &mut Vec<u8>)) -> Vec<Group> {
    let mut index = StringInterner::default();
    let mut groups = Vec::new();
    let mut key = Vec::new();

    for (row, DenseSeries { labels, .. }) in rows.iter().enumerate() {
        key.clear();
        pack_key(labels, &mut key);
        let group = index.intern(&key) as usize;
        if group == groups.len() {
            // If the key has all labels of the series, sharing them saves an allocation. This is common,
            // because the planner makes a range aggregation group by the outer labels where it can.
            let labels = if key == labels.packed() {
                labels.clone()
            } else {
                LabelsRef::from_trusted(&key).to_owned()
            };
            groups.push(Group { labels, members: Members::new() });
        }
        groups[group].members.push(row);
    }
    groups
}

/// Returns `true` if the grouping key of a series has all of its labels.
fn is_own_group(labels: &Labels, grouping: &Grouping) -> bool {
    labels.as_ref().iter_bytes().all(|(name, value)| is_grouping_pair(grouping, name, value))
}

/// Appends the packed grouping key of a series to `key`.
fn pack_group_key(labels: &Labels, grouping: &Grouping, key: &mut Vec<u8>) {
    for (name, value) in labels.as_ref().iter_bytes() {
        if is_grouping_pair(grouping, name, value) {
            pack_pair_bytes(key, name, value);
        }
    }
}

/// Returns `true` if a label is part of the grouping key: it has a value, and `by` lists it or `without` does not.
fn is_grouping_pair(grouping: &Grouping, name: &[u8], value: &[u8]) -> bool {
    let is_listed = grouping.labels.iter().any(|label| label.as_bytes() == name);
    is_listed != grouping.without && !value.is_empty()
}
