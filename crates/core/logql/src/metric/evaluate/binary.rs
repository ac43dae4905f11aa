//! Binary operations on vectors, with PromQL's vector matching.
//!
//! Two series match if they have the same *signature*: the labels listed in `on (…)`, or all labels except those in
//! `ignoring (…)`. In a join, the "one" side may have only one sample per signature and step. It is the left operand
//! under `group_right`, and the right operand otherwise. The other operand is the "many" side.
//!
//! Each of the `rows` is a series with one optional value, or *slot*, per step.

use rustc_hash::FxHashMap;
use skald_model::labels::pack_pair;
use skald_model::{Error, Labels};

use super::vector::{Group, Members, group_by};
use super::{DenseSeries, NodeValue, merge_duplicate_series};
use crate::ast::{BinaryOp, Cardinality, VectorMatching};
use crate::pipeline::pack;

/// A join may produce this many series per input series, plus [`JOIN_SERIES_SLACK`]. A series on the "many" side
/// usually yields one, but the included labels can change from step to step.
const JOIN_SERIES_FACTOR: usize = 4;
const JOIN_SERIES_SLACK: usize = 1000;

/// An operator with its modifiers.
pub(super) struct Operation<'a> {
    pub op: BinaryOp,
    pub returns_bool: bool,
    pub matching: &'a VectorMatching,
    /// The number of slots in each series.
    pub steps: usize,
}

#[derive(Clone, Copy)]
enum Side {
    Left,
    Right,
}

/// The samples that a set operator retains, by whether the other operand has a matching one.
#[derive(Clone, Copy)]
enum Retain {
    Matched,
    Unmatched,
}

impl Operation<'_> {
    pub(super) fn apply(&self, left: NodeValue, right: NodeValue) -> Result<NodeValue, Error> {
        use NodeValue::{Scalar, Series};

        Ok(match (left, right) {
            (Scalar(left), Scalar(right)) => Scalar(self.op.apply(left, right)),
            (Scalar(scalar), Series(rows)) => Series(self.with_scalar(rows, scalar, Side::Left)),
            (Series(rows), Scalar(scalar)) => Series(self.with_scalar(rows, scalar, Side::Right)),
            (Series(left), Series(right)) => Series(self.on_series(left, right)?),
        })
    }

    fn with_scalar(&self, mut rows: Vec<DenseSeries>, scalar: f64, scalar_side: Side) -> Vec<DenseSeries> {
        for slot in rows.iter_mut().flat_map(|row| &mut row.values) {
            let Some(value) = *slot else { continue };
            let result = match scalar_side {
                Side::Left => self.on_samples(scalar, value),
                Side::Right => self.on_samples(value, scalar),
            };
            // A filter keeps the vector's value, even if the vector is the right operand.
            if !self.is_filter() || result.is_none() {
                *slot = result;
            }
        }
        rows
    }

    fn on_series(
        &self,
        mut left: Vec<DenseSeries>,
        mut right: Vec<DenseSeries>,
    ) -> Result<Vec<DenseSeries>, Error> {
        match self.op {
            BinaryOp::And => self.retain(&mut left, &right, Retain::Matched),
            BinaryOp::Unless => self.retain(&mut left, &right, Retain::Unmatched),
            BinaryOp::Or => {
                self.retain(&mut right, &left, Retain::Unmatched);
                left.extend(right);
                return Ok(merge_duplicate_series(left));
            }
            _ if self.matching.cardinality == Cardinality::OneToMany => {
                return self.join(&right, &left, Side::Left);
            }
            _ => return self.join(&left, &right, Side::Right),
        }
        Ok(left)
    }

    /// Clears the samples of `rows` that `retain` does not select, judged by their matches in `other`.
    fn retain(&self, rows: &mut [DenseSeries], other: &[DenseSeries], retain: Retain) {
        let presence = self.presence(other);
        for row in rows {
            let other_steps = presence.get(&self.signature(&row.labels));
            for (step, value) in row.values.iter_mut().enumerate() {
                let is_matched = other_steps.is_some_and(|is_present| is_present[step]);
                let is_retained = match retain {
                    Retain::Matched => is_matched,
                    Retain::Unmatched => !is_matched,
                };
                if !is_retained {
                    *value = None;
                }
            }
        }
    }

    /// Maps each signature to the steps at which `rows` have a sample.
    fn presence(&self, rows: &[DenseSeries]) -> FxHashMap<Labels, Vec<bool>> {
        let mut presence = FxHashMap::default();
        for row in rows {
            let steps =
                presence.entry(self.signature(&row.labels)).or_insert_with(|| vec![false; self.steps]);
            for (is_present, value) in steps.iter_mut().zip(&row.values) {
                *is_present |= value.is_some();
            }
        }
        presence
    }

    /// Applies an arithmetic or comparison operator with a hash join, which builds on `one` and probes with `many`.
    fn join(
        &self,
        many: &[DenseSeries],
        one: &[DenseSeries],
        one_side: Side,
    ) -> Result<Vec<DenseSeries>, Error> {
        let one_groups = self.index_unique_side(one, one_side)?;
        let mut output = JoinOutput::new(many.len() + one.len(), self.steps);

        for group in self.group_by_signature(many) {
            let Some(partners) = one_groups.get(&group.labels) else { continue };
            for step in 0..self.steps {
                let Some((one_labels, one_value)) = samples_at(one, partners, step).next() else { continue };
                for (index, (many_labels, many_value)) in samples_at(many, &group.members, step).enumerate() {
                    if index > 0 && self.matching.cardinality == Cardinality::OneToOne {
                        return Err(Error::internal(IMPLICIT_MANY_TO_ONE));
                    }

                    let value = match one_side {
                        Side::Left => self.on_samples(one_value, many_value),
                        Side::Right => self.on_samples(many_value, one_value),
                    };
                    output.set(self.result_labels(many_labels, one_labels), step, value)?;
                }
            }
        }
        Ok(output.rows)
    }

    /// Indexes the "one" side by signature. Fails if a signature has two samples at the same step.
    fn index_unique_side(
        &self,
        rows: &[DenseSeries],
        side: Side,
    ) -> Result<FxHashMap<Labels, Members>, Error> {
        let groups = self.group_by_signature(rows);
        for group in &groups {
            if (0..self.steps).any(|step| samples_at(rows, &group.members, step).count() > 1) {
                return Err(many_to_many_error(side));
            }
        }
        Ok(groups.into_iter().map(|group| (group.labels, group.members)).collect())
    }

    fn group_by_signature(&self, rows: &[DenseSeries]) -> Vec<Group> {
        group_by(rows, |labels, key| key.extend(self.signature(labels).packed()))
    }

    /// Returns the join key of a series.
    fn signature(&self, labels: &Labels) -> Labels {
        let mut packed = vec![];
        for (name, value) in labels.iter() {
            if is_listed(name, &self.matching.labels) == self.matching.on && !value.is_empty() {
                pack_pair(&mut packed, name, value);
            }
        }
        Labels::from_packed(&packed).unwrap_or_else(Labels::empty)
    }

    /// Returns the labels of an output series. One-to-one matching keeps the labels selected by `on` or
    /// `ignoring`. Otherwise the labels come from the "many" side, plus those that the group modifier copies from
    /// the "one" side.
    fn result_labels(&self, many: &Labels, one: &Labels) -> Labels {
        let VectorMatching { cardinality, explicit, include, .. } = self.matching;
        if *cardinality == Cardinality::OneToOne {
            return if *explicit { self.signature(many) } else { many.clone() };
        }
        if include.is_empty() {
            return many.clone();
        }

        let kept = many.iter().filter(|(name, _)| !is_listed(name, include));
        let copied = one.iter().filter(|(name, value)| is_listed(name, include) && !value.is_empty());
        pack(kept.chain(copied).collect())
    }

    /// Applies the operator to two samples. A filtering comparison returns `left` if it is true, and `None` otherwise.
    fn on_samples(&self, left: f64, right: f64) -> Option<f64> {
        let value = self.op.apply(left, right);
        if self.is_filter() { (value == 1.0).then_some(left) } else { Some(value) }
    }

    /// Returns `true` for a comparison without `bool`.
    fn is_filter(&self) -> bool {
        self.op.is_comparison() && !self.returns_bool
    }
}

/// The series that a join has produced so far.
struct JoinOutput {
    rows: Vec<DenseSeries>,
    row_by_labels: FxHashMap<Labels, usize>,
    max_series: usize,
    steps: usize,
}

impl JoinOutput {
    fn new(input_series: usize, steps: usize) -> Self {
        let max_series = JOIN_SERIES_FACTOR * input_series + JOIN_SERIES_SLACK;
        Self { rows: vec![], row_by_labels: FxHashMap::default(), max_series, steps }
    }

    /// Sets a sample. Fails if it is already set, or if there are too many series.
    fn set(&mut self, labels: Labels, step: usize, value: Option<f64>) -> Result<(), Error> {
        let row = *self.row_by_labels.entry(labels).or_insert_with_key(|labels| {
            self.rows.push(DenseSeries {
                labels: labels.clone(),
                values: std::iter::repeat_n(None, self.steps).collect(),
            });
            self.rows.len() - 1
        });
        if self.rows.len() > self.max_series {
            return Err(too_many_series_error(self.max_series));
        }

        let slot = &mut self.rows[row].values[step];
        if slot.is_some() {
            return Err(Error::internal(AMBIGUOUS_GROUPING));
        }
        *slot = value;
        Ok(())
    }
}

/// Returns the labels and value of each of `members` that has a sample at `step`.
fn samples_at<'r>(
    rows: &'r [DenseSeries],
    members: &[usize],
    step: usize,
) -> impl Iterator<Item = (&'r Labels, f64)> {
    members.iter().filter_map(move |row| Some((&rows[*row].labels, rows[*row].values[step]?)))
}

fn is_listed(name: &str, labels: &[String]) -> bool {
    labels.iter().any(|label| label == name)
}

const IMPLICIT_MANY_TO_ONE: &str =
    "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)";
const AMBIGUOUS_GROUPING: &str = "multiple matches for labels: grouping labels must ensure unique matches";

fn many_to_many_error(side: Side) -> Error {
    let side = match side {
        Side::Left => "left",
        Side::Right => "right",
    };
    Error::internal(format!(
        "found duplicate series on the {side} hand-side;many-to-many matching not allowed: matching labels \
         must be unique on one side"
    ))
}

fn too_many_series_error(max_series: usize) -> Error {
    Error::over_limit(
        "binary operation series",
        format!(
            "binary operation exceeds the limit of {max_series} series; include fewer labels in group_left or \
         group_right"
        ),
    )
}
