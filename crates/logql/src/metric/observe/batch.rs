//! Aggregates column batches, without reading lines.
//!
//! Rows that the pipeline cannot tell apart form a *class*. The pipeline runs on the first row of each class,
//! and its outcome applies to the others.

use skald_model::{ColumnBatch, ColumnSource, Error};

use super::{RangeObserver, Sample};
use crate::metric::aggregate::AccumulatorKind;
use crate::metric::plan::RangeLeaf;
use crate::pipeline::{Category, NeedsLine, RowClasses};

/// The rows of a batch, grouped for one range aggregation. Created by [`RangeLeaf::group_rows`].
pub struct RowGroups<'a> {
    classes: RowClasses<'a>,
    /// Indexed by class.
    outcomes: Vec<Outcome>,
    /// Whether all remaining rows must be evaluated on their lines. The caller evaluates such rows only after
    /// the others, which would reorder the samples. An order-sensitive aggregation, such as
    /// `first_over_time`, therefore stops using columns at the first row that needs its line.
    is_suspended: bool,
}

/// What the pipeline does with the rows of a class.
#[derive(Clone, Copy)]
enum Outcome {
    Unknown,
    Dropped,
    NeedsLine,
    /// Each row adds 1, or its length, to the series. `pending` is the sum for the current bucket.
    Count {
        series: u32,
        pending: u64,
    },
    /// Each row adds its own sample to the series. `column` indexes [`RowClasses::samples`], which holds the
    /// converted values of the unwrapped label. If there is no such column, or it has NaN for the row, the
    /// sample is `value`, which the pipeline computed for the first row of the class.
    Sample {
        series: u32,
        column: Option<u8>,
        value: f64,
    },
}

impl RangeLeaf {
    /// Groups `rows` of a batch that has the [columns](Self::columns) of the aggregation. Returns `None` if the
    /// aggregation does not support columns.
    pub fn group_rows<'a>(&'a self, batch: &'a ColumnBatch, rows: &[u32]) -> Option<RowGroups<'a>> {
        let to_sample = |text: &str| {
            super::convert(self.unwrap.as_ref()?.conversion, text)
                .ok()
                .filter(|v| !v.is_nan() && !text.is_empty())
        };
        let classes = self.column_plan.as_ref().ok()?.classify(batch, rows, &to_sample);
        Some(RowGroups { outcomes: vec![Outcome::Unknown; classes.count], classes, is_suspended: false })
    }
}

impl RangeObserver {
    /// Adds `rows`, a subset of the grouped rows that match the leaf's selector and predicate. The batch must have
    /// their timestamps and, [if needed](RangeLeaf::needs_line_length), their line lengths.
    ///
    /// Returns the rows that the caller must pass to [`Self::observe`] instead.
    ///
    /// `reserve` receives the observer's size in bytes whenever a series may have been added.
    ///
    /// # Errors
    /// Fails if `reserve` fails.
    pub fn observe_batch(
        &mut self,
        groups: &mut RowGroups<'_>,
        rows: &[u32],
        reserve: &mut dyn FnMut(usize) -> Result<(), Error>,
    ) -> Result<Vec<u32>, Error> {
        if groups.is_suspended {
            return Ok(rows.to_vec());
        }
        let (batch, needs_lengths) = (groups.classes.batch, self.leaf.needs_line_length());
        let (mut needs_line, mut counted, mut rest) = (Vec::new(), Vec::new(), rows);
        while let Some(first) = rest.first() {
            let first_timestamp = batch.timestamps[*first as usize];
            let (bucket, span) = (self.bucket(first_timestamp), self.current_span);
            // `run` holds the leading rows that fall between the same two window edges, and so into the same
            // bucket. The loop sums their counts per class and adds each sum once at the end. `counted` lists
            // the classes that have a pending sum.
            let (run, after) = rest.split_at(
                rest[1..].iter().take_while(|row| span.contains(batch.timestamps[**row as usize])).count()
                    + 1,
            );
            let Some(bucket) = bucket else {
                rest = after;
                continue;
            };
            // If rows are only counted and all have one class, the first stands for the others.
            let class_at = |row: &u32| groups.classes.classes[*row as usize];
            let is_uniform = !needs_lengths
                && matches!(groups.outcomes[class_at(first) as usize], Outcome::Count { .. })
                && run.iter().all(|row| class_at(row) == class_at(first));
            let (run, weight) = if is_uniform { (&run[..1], run.len() as u64) } else { (run, 1) };
            for (position, row) in run.iter().map(|row| *row as usize).enumerate() {
                let class = groups.classes.classes[row] as usize;
                if let Outcome::Unknown = groups.outcomes[class] {
                    groups.outcomes[class] = self.evaluate_class(&mut groups.classes, row as u32);
                    reserve(self.memory_bytes())?;
                }
                match &mut groups.outcomes[class] {
                    Outcome::Unknown | Outcome::Dropped => {}
                    Outcome::NeedsLine if self.accumulator.is_order_sensitive() => {
                        groups.is_suspended = true;
                        return Ok(rest[position..].to_vec());
                    }
                    Outcome::NeedsLine => needs_line.push(row as u32),
                    Outcome::Count { pending, .. } => {
                        if *pending == 0 {
                            counted.push(class);
                        }
                        *pending += if needs_lengths { batch.line_lengths[row].into() } else { weight };
                    }
                    Outcome::Sample { series, column, value } => {
                        let stored = column.map(|index| {
                            let (_, column, samples) = &groups.classes.samples[usize::from(index)];
                            samples[column.codes[row] as usize]
                        });
                        self.add(
                            *series,
                            bucket,
                            batch.timestamps[row],
                            stored.filter(|v| !v.is_nan()).unwrap_or(*value),
                        );
                    }
                }
            }
            for class in counted.drain(..) {
                if let Outcome::Count { series, pending } = &mut groups.outcomes[class] {
                    self.add(*series, bucket, first_timestamp, std::mem::take(pending) as f64);
                }
            }
            rest = after;
        }
        reserve(self.memory_bytes())?;
        Ok(needs_line)
    }

    #[inline(never)]
    fn evaluate_class(&mut self, classes: &mut RowClasses<'_>, row: u32) -> Outcome {
        let sample = match classes.evaluate(&mut self.task, row) {
            Ok(true) => self.take_sample(0),
            Ok(false) => Sample::Dropped,
            Err(NeedsLine) => Sample::Failed,
        };
        match sample {
            Sample::Dropped => Outcome::Dropped,
            // The error message lists all labels of the entry, and the batch holds only some of them.
            Sample::Failed => Outcome::NeedsLine,
            Sample::Value(series, _) if self.unwrap.is_none() && self.accumulator == AccumulatorKind::Sum => {
                Outcome::Count { series, pending: 0 }
            }
            Sample::Value(series, value) => {
                let origin = self.unwrap.as_ref().and_then(|unwrap| self.task.state.category(unwrap.label));
                let source = origin.map(|category| match category {
                    Category::Stream => ColumnSource::Label,
                    Category::Metadata => ColumnSource::Metadata,
                    Category::Parsed => ColumnSource::Field,
                });
                let column = classes.samples.iter().position(|(found, ..)| Some(*found) == source);
                Outcome::Sample { series, column: column.map(|index| index as u8), value }
            }
        }
    }
}
