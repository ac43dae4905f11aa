//! Aggregates column batches, without reading lines.
//!
//! The pipeline runs on the first row of each [class](crate::pipeline::columnar), and its outcome applies to
//! the others.
//!
//! A grouping label with many values, such as a user or a pod, would make nearly every row a class. If the pipeline
//! leaves such a label unchanged, its column becomes the batch's *key column*. Classes that differ only in that
//! column share a *base class*. The pipeline runs once per base class and yields a [`Template`]: the labels of a
//! series with a blank for the key's value. For `sum by (level, user)` with the key column `user`:
//!
//! ```text
//! level  user   class  base class  series found by
//! info   ann    0      0           running the pipeline, which yields {level="info", user=_}
//! info   bob    1      0           filling in that template
//! info   ann    0      0           reusing the outcome of class 0
//! warn   ann    2      1           running the pipeline
//! ```
//!
//! Consecutive rows whose timestamps fall into the same time bucket are processed together. Series are normally
//! found by hashing their labels. With very many classes, they are instead found by a merge join
//! between the key column's sorted dictionary and the values of earlier batches.

use std::ops::Range;

use skald_model::labels::pack_pair_bytes;
use skald_model::{ColumnBatch, ColumnSource, Error, PREFETCH_BATCH, Timestamp};

use super::{RangeObserver, Sample, SeriesLabels, pack_grouping_labels};
use crate::functions::AccumulatorKind;
use crate::metric::aggregate::Point;
use crate::metric::plan::RangeLeaf;
use crate::pipeline::{Category, NameId, NeedsLine, RowClasses, SampleColumn};

/// The templates of one batch take at most this much memory.
const MAX_TEMPLATE_BYTES: usize = 256 << 10;
/// Longer label sets get no template.
const MAX_TEMPLATE_LABEL_BYTES: usize = 2 << 10;

/// With fewer classes than this, the series fit in the CPU cache, so a merge join is no faster than hash lookups.
const MIN_JOINED_CLASSES: usize = 1024;
/// A merge join visits every class of the batch, so the rows of a bucket must contain at least one in this many.
const MAX_JOIN_SPARSITY: usize = 8;
/// A join reserves the memory of its new series only when it ends, so their labels must be short.
const MAX_JOINED_LABEL_BYTES: usize = 64;

/// Receives the observer's size in bytes whenever it may have grown.
type Reserve<'a> = &'a mut dyn FnMut(usize) -> Result<(), Error>;

/// What the pipeline does with the rows of a class.
#[derive(Clone, Copy)]
enum Outcome {
    /// The class has not been evaluated yet.
    Unknown,
    Dropped,
    /// The columns are not sufficient, so the caller must evaluate the lines.
    NeedsLine,
    /// The rows contribute to the series with this index.
    Series(u32, SampleValue),
}

/// Where to find the sample value of a class's rows. The struct is packed so that an [`Outcome`] takes 16 bytes.
#[derive(Clone, Copy)]
#[repr(C, packed)]
struct SampleValue {
    /// Indexes [`RowClasses::samples`], which holds the converted values of the unwrapped label.
    column: Option<u8>,
    /// What the pipeline computed for the first row of the class. It applies if the column is missing or has NaN.
    first: f64,
}

impl SampleValue {
    #[inline]
    fn of_row(self, row: u32, classes: &RowClasses<'_>) -> f64 {
        let Some(index) = self.column else { return self.first };
        let SampleColumn { column, values, .. } = &classes.samples[usize::from(index)];
        let sample = values[column.codes[row as usize] as usize];
        if sample.is_nan() { self.first } else { sample }
    }
}

/// What the pipeline does with the rows of a base class, whatever their value in the key column.
#[derive(Clone)]
enum Template {
    Unknown,
    Dropped,
    Series { labels: TemplateLabels, value: SampleValue },
}

/// The packed labels on either side of the key label, as ranges of [`BatchObserver::template_labels`].
#[derive(Clone)]
struct TemplateLabels {
    before: Range<usize>,
    after: Range<usize>,
}

impl TemplateLabels {
    /// Appends the packed labels of the series whose key label `name` has `value`.
    #[inline]
    fn pack(&self, buffer: &[u8], name: &str, value: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(&buffer[self.before.clone()]);
        pack_pair_bytes(out, name.as_bytes(), value);
        out.extend_from_slice(&buffer[self.after.clone()]);
    }
}

/// The state of aggregating one batch.
struct BatchObserver<'a> {
    observer: &'a mut RangeObserver,
    reserve: Reserve<'a>,
    classes: RowClasses<'a>,
    /// Indexed by class.
    outcomes: Vec<Outcome>,
    /// Indexed by base class.
    templates: Vec<Template>,
    template_labels: Vec<u8>,
    /// The classes whose labels are known from a template, but whose series have not been looked up yet.
    pending: Vec<PendingSeries>,
    /// The buffer that [`PendingSeries::labels`] indexes.
    pending_labels: Vec<u8>,
    /// The row count or byte count of each class in the current bucket, plus one. The offset distinguishes a class
    /// whose lines are empty (1) from a class without rows (0).
    totals: Vec<u64>,
    /// The first row of each class in the current bucket, in order of appearance. It has one spare element, because
    /// [`Self::sum_by_class`] stores each row before it knows whether the class is new.
    first_rows: Vec<u32>,
    /// The rows that the caller must evaluate from their lines.
    deferred_rows: Vec<u32>,
}

struct PendingSeries {
    class: usize,
    labels: Range<usize>,
    value: SampleValue,
}

impl RangeObserver {
    /// Adds the `rows` of `batch`, which match the leaf's selector and predicate. The batch must have the leaf's
    /// [columns](RangeLeaf::columns), the timestamps and, [if needed](RangeLeaf::needs_line_length), the line lengths.
    ///
    /// Returns the rows that the caller must pass to [`Self::observe`] instead.
    ///
    /// `reserve` receives the observer's size in bytes whenever series may have been added.
    ///
    /// # Errors
    /// Fails if `reserve` fails.
    pub fn observe_batch(
        &mut self,
        batch: &ColumnBatch,
        rows: &[u32],
        reserve: &mut dyn FnMut(usize) -> Result<(), Error>,
    ) -> Result<Vec<u32>, Error> {
        let leaf = self.leaf.clone();
        let Ok(plan) = &leaf.column_plan else { return Ok(rows.to_vec()) };
        let classes = plan.classify(batch, rows, &|text| leaf.parse_sample(text));

        let batch_observer = BatchObserver {
            observer: self,
            reserve,
            outcomes: vec![Outcome::Unknown; classes.count],
            templates: vec![Template::Unknown; classes.key.as_ref().map_or(0, |key| key.base_count)],
            template_labels: Vec::new(),
            pending: Vec::new(),
            pending_labels: Vec::new(),
            totals: vec![0; classes.count],
            first_rows: vec![0; rows.len().min(classes.count) + 1],
            deferred_rows: Vec::new(),
            classes,
        };
        batch_observer.observe(rows)
    }

    /// Adds pre-aggregated `counts`, in ascending timestamp order, of entries that are all like the one row of `batch`. The leaf
    /// must [count by a field](RangeLeaf::counts_by_field).
    ///
    /// Returns `false` if the entries must be aggregated from their lines instead.
    pub fn observe_counts(
        &mut self,
        batch: &ColumnBatch,
        counts: impl Iterator<Item = (Timestamp, u64)>,
    ) -> bool {
        let time_range = self.windows.time_range();
        let mut counts = counts.filter(|(timestamp, _)| time_range.contains(*timestamp)).peekable();
        if counts.peek().is_none() {
            return true;
        }

        let leaf = self.leaf.clone();
        let Ok(plan) = &leaf.column_plan else { return false };
        match self.sample_row(&mut plan.classify(batch, &[0], &|_| None), 0) {
            Sample::Value { series, .. } => self.add_sums(series, counts),
            Sample::Dropped => {}
            Sample::Failed => return false,
        }
        true
    }

    /// Runs the pipeline on a row. Callers add up line lengths themselves.
    fn sample_row(&mut self, classes: &mut RowClasses<'_>, row: u32) -> Sample {
        match classes.evaluate(&mut self.task, row) {
            Ok(true) => self.take_sample(0),
            Ok(false) => Sample::Dropped,
            Err(NeedsLine) => Sample::Failed,
        }
    }

    /// Returns the kind of column from which the current entry has the label `id`.
    fn label_source(&self, id: NameId) -> Option<ColumnSource> {
        self.task.state.category(id).map(|category| match category {
            Category::Stream => ColumnSource::Label,
            Category::Metadata => ColumnSource::Metadata,
            Category::Parsed => ColumnSource::Field,
        })
    }
}

impl RangeLeaf {
    fn parse_sample(&self, text: &str) -> Option<f64> {
        let value = super::convert(self.unwrap.as_ref()?.conversion, text).ok()?;
        (!value.is_nan() && !text.is_empty()).then_some(value)
    }
}

impl BatchObserver<'_> {
    /// Aggregates `rows` one bucket at a time. Returns the rows that the caller must evaluate from their lines.
    fn observe(mut self, rows: &[u32]) -> Result<Vec<u32>, Error> {
        let timestamps = &self.classes.batch.timestamps;
        let only_counts = self.observer.unwrap.is_none() && self.observer.accumulator == AccumulatorKind::Sum;

        let mut rest = rows;
        while let Some(first) = rest.first() {
            let bucket = self.observer.bucket(timestamps[*first as usize]);
            let span = self.observer.current_span;
            let len =
                1 + rest[1..].iter().take_while(|row| span.contains(timestamps[**row as usize])).count();

            match bucket {
                None => {}
                Some(bucket) if only_counts => self.count_bucket(&rest[..len], bucket)?,
                Some(bucket) => self.sample_bucket(&rest[..len], bucket)?,
            }
            rest = &rest[len..];
        }

        (self.reserve)(self.observer.memory_bytes())?;
        Ok(self.deferred_rows)
    }

    /// Sums the rows or bytes of a bucket by class, and adds each sum to its series.
    fn count_bucket(&mut self, bucket_rows: &[u32], bucket: i64) -> Result<(), Error> {
        let mut class_count = self.sum_by_class(bucket_rows);
        let timestamp = self.classes.batch.timestamps[bucket_rows[0] as usize];

        let mut has_deferred_class = false;
        let mut first_rows = std::mem::take(&mut self.first_rows);
        if class_count >= MIN_JOINED_CLASSES.max(self.classes.count / MAX_JOIN_SPARSITY) {
            // The join needs templates. Evaluating a few rows first is likely to produce the most common ones.
            self.resolve(&first_rows[..PREFETCH_BATCH])?;
            let joined = self.add_joined_totals(bucket, timestamp)?;
            self.keep_unfinished(&mut first_rows[..class_count], class_count - joined);
            class_count -= joined;
        }

        for rows in first_rows[..class_count].chunks(PREFETCH_BATCH) {
            self.resolve(rows)?;
            for row in rows {
                let class = self.class(*row);
                let total = std::mem::take(&mut self.totals[class]) - 1;
                match self.outcomes[class] {
                    Outcome::Series(series, _) => self.observer.add(series, bucket, timestamp, total as f64),
                    Outcome::NeedsLine => has_deferred_class = true,
                    Outcome::Unknown | Outcome::Dropped => {}
                }
            }
        }
        self.first_rows = first_rows;

        if has_deferred_class {
            for row in bucket_rows {
                if matches!(self.outcomes[self.class(*row)], Outcome::NeedsLine) {
                    self.deferred_rows.push(*row);
                }
            }
        }
        Ok(())
    }

    /// Adds and clears the totals of the classes whose series a merge join finds. Returns their number.
    fn add_joined_totals(&mut self, bucket: i64, timestamp: Timestamp) -> Result<usize, Error> {
        let Some(key) = self.classes.key.as_ref().filter(|key| key.is_dense) else { return Ok(0) };
        let observer = &mut *self.observer;
        let mut packed = Vec::new();
        let mut joined = 0;

        // With dense numbering, each base class owns one chunk of `totals`, indexed by the key's dictionary code.
        for (template, totals) in self.templates.iter().zip(self.totals.chunks_mut(key.column.code_count())) {
            let Template::Series { labels, .. } = template else { continue };
            if labels.before.len() + key.label.len() + labels.after.len() > MAX_JOINED_LABEL_BYTES {
                continue;
            }

            // The labels with an empty key value identify the template across batches.
            packed.clear();
            labels.pack(&self.template_labels, key.label, b"", &mut packed);
            let Some(mut join) = observer.sorted_series.join(&packed) else { continue };

            let series_count = observer.partial.series_count();
            for (total, code) in totals.iter_mut().zip(0..).filter(|(total, _)| **total > 0) {
                let value = key.column.value(code).unwrap_or_default();
                let series = join.series(value, || {
                    packed.clear();
                    labels.pack(&self.template_labels, key.label, value, &mut packed);
                    observer.partial.get_or_insert_series(&packed)
                });
                let Some(series) = series else { continue };

                let sum = (std::mem::take(total) - 1) as f64;
                let buckets = &mut observer.partial.buckets[series as usize];
                observer.partial_bytes += buckets.add(AccumulatorKind::Sum, bucket, timestamp, sum);
                joined += 1;
            }

            drop(join);
            observer.charge_series_from(series_count);
            (self.reserve)(observer.memory_bytes())?;
        }
        Ok(joined)
    }

    /// Moves the `count` rows whose classes still have a total to the start of `first_rows`.
    fn keep_unfinished(&self, first_rows: &mut [u32], count: usize) {
        let unfinished = first_rows.iter().filter(|row| self.totals[self.class(**row)] > 0);
        let unfinished: Vec<u32> = unfinished.take(count).copied().collect();
        first_rows[..count].copy_from_slice(&unfinished);
    }

    /// Fills `totals` and `first_rows`. Returns the number of classes in `bucket_rows`.
    fn sum_by_class(&mut self, bucket_rows: &[u32]) -> usize {
        let needs_lengths = self.observer.leaf.needs_line_length();
        let first_class = self.class(bucket_rows[0]);
        if !needs_lengths && bucket_rows.iter().all(|row| self.class(*row) == first_class) {
            self.totals[first_class] = 1 + bucket_rows.len() as u64;
            self.first_rows[0] = bucket_rows[0];
            return 1;
        }

        // Branchless, because it is unpredictable whether a class is new.
        let totals = &mut self.totals[..];
        let first_rows = &mut self.first_rows[..];
        let classes = &self.classes.classes[..];
        let mut count = 0;
        for row in bucket_rows {
            let weight = if needs_lengths { self.classes.batch.line_lengths[*row as usize] } else { 1 };
            let total = &mut totals[classes[*row as usize] as usize];
            first_rows[count] = *row;
            count += usize::from(*total == 0);
            *total = (*total).max(1) + u64::from(weight);
        }
        count
    }

    /// Adds the sample of each row of a bucket to its series.
    fn sample_bucket(&mut self, bucket_rows: &[u32], bucket: i64) -> Result<(), Error> {
        // The caller evaluates lines only after all columns, which would reorder the samples. An aggregation such as
        // `first_over_time` therefore stops using columns at the first row that needs its line.
        let is_order_sensitive = self.observer.accumulator.is_order_sensitive();

        if !is_order_sensitive && self.sample_one_class(bucket_rows, bucket)? {
            return Ok(());
        }

        for rows in bucket_rows.chunks(PREFETCH_BATCH) {
            self.resolve(rows)?;
            for row in rows {
                let is_suspended = is_order_sensitive && !self.deferred_rows.is_empty();
                match self.outcomes[self.class(*row)] {
                    Outcome::Series(series, value) if !is_suspended => {
                        let timestamp = self.classes.batch.timestamps[*row as usize];
                        let sample = value.of_row(*row, &self.classes);
                        self.observer.add(series, bucket, timestamp, sample);
                    }
                    Outcome::Series(..) | Outcome::NeedsLine => self.deferred_rows.push(*row),
                    Outcome::Unknown | Outcome::Dropped => {}
                }
            }
        }
        Ok(())
    }

    /// Adds the samples in one pass if they belong to one class and series, as they do unless the query groups by a field.
    fn sample_one_class(&mut self, bucket_rows: &[u32], bucket: i64) -> Result<bool, Error> {
        let class = self.class(bucket_rows[0]);
        if bucket_rows.iter().any(|row| self.class(*row) != class) {
            return Ok(false);
        }
        self.resolve(&bucket_rows[..1])?;
        let Outcome::Series(series, value) = self.outcomes[class] else { return Ok(false) };

        let Self { observer, classes, .. } = self;
        let samples = bucket_rows.iter().map(|row| Point {
            timestamp: classes.batch.timestamps[*row as usize],
            value: value.of_row(*row, classes),
        });
        observer.partial_bytes +=
            observer.partial.buckets[series as usize].add_all(observer.accumulator, bucket, samples);
        Ok(true)
    }

    fn class(&self, row: u32) -> usize {
        self.classes.classes[row as usize] as usize
    }

    /// Determines the outcome for the classes of up to [`PREFETCH_BATCH`] `rows`.
    #[inline]
    fn resolve(&mut self, rows: &[u32]) -> Result<(), Error> {
        for row in rows {
            let class = self.class(*row);
            if matches!(self.outcomes[class], Outcome::Unknown) && !self.apply_template(*row, class) {
                self.outcomes[class] = self.evaluate(*row);
                self.learn_template(*row, self.outcomes[class]);
                (self.reserve)(self.observer.memory_bytes())?;
            }
        }
        if self.pending.is_empty() { Ok(()) } else { self.look_up_pending() }
    }

    /// Drops `class` or queues the lookup of its series, as the template of the row's base class dictates. Returns
    /// `false` if there is no such template.
    fn apply_template(&mut self, row: u32, class: usize) -> bool {
        let Some(key) = &self.classes.key else { return false };
        match &self.templates[key.base_class(row)] {
            Template::Unknown => return false,
            Template::Dropped => self.outcomes[class] = Outcome::Dropped,
            Template::Series { labels, value } => {
                let start = self.pending_labels.len();
                let key_value = key.column.get(row).unwrap_or_default();
                labels.pack(&self.template_labels, key.label, key_value, &mut self.pending_labels);
                self.pending.push(PendingSeries {
                    class,
                    labels: start..self.pending_labels.len(),
                    value: *value,
                });
            }
        }
        true
    }

    /// Finds or creates the pending series together, so that their CPU cache misses overlap.
    fn look_up_pending(&mut self) -> Result<(), Error> {
        let partial = &mut self.observer.partial;
        let series_count = partial.series_count();

        partial
            .labels
            .prefetch(self.pending.iter().map(|series| &self.pending_labels[series.labels.clone()]));
        for PendingSeries { class, labels, value } in self.pending.drain(..) {
            self.outcomes[class] =
                Outcome::Series(partial.get_or_insert_series(&self.pending_labels[labels]), value);
        }
        self.pending_labels.clear();

        self.observer.charge_series_from(series_count);
        (self.reserve)(self.observer.memory_bytes())
    }

    /// Runs the pipeline on a row.
    #[inline(never)]
    fn evaluate(&mut self, row: u32) -> Outcome {
        let observer = &mut *self.observer;
        match observer.sample_row(&mut self.classes, row) {
            Sample::Dropped => Outcome::Dropped,
            // The error message lists all labels of the entry, and the batch holds only some of them.
            Sample::Failed => Outcome::NeedsLine,
            Sample::Value { series, value: first } => {
                let source = observer.unwrap.as_ref().and_then(|unwrap| observer.label_source(unwrap.label));
                let column = self.classes.samples.iter().position(|column| Some(column.source) == source);
                Outcome::Series(series, SampleValue { column: column.map(|index| index as u8), first })
            }
        }
    }

    /// Generalizes the `outcome` of the row that was evaluated last to its base class.
    fn learn_template(&mut self, row: u32, outcome: Outcome) {
        let Some(base_class) = self.classes.key.as_ref().map(|key| key.base_class(row)) else { return };
        self.templates[base_class] = match outcome {
            Outcome::Series(series, value) => {
                self.series_template(row, series, value).unwrap_or(Template::Unknown)
            }
            Outcome::Dropped => Template::Dropped,
            Outcome::Unknown | Outcome::NeedsLine => Template::Unknown,
        };
    }

    /// Returns `None` if the key label of the series is not from the key column, or if a budget is exceeded.
    fn series_template(&mut self, row: u32, series: u32, value: SampleValue) -> Option<Template> {
        let key = self.classes.key.as_ref()?;
        let state = &self.observer.task.state;
        let SeriesLabels::By(by) = &self.observer.series_labels else { return None };
        let position = by.iter().position(|label| label.name == key.label)?;
        let key_label = &by[position];

        let is_from_key = self.observer.label_source(key_label.id) == Some(key.source)
            && key_label.value(state)?.as_bytes() == key.column.get(row)?;
        let fits = self.template_labels.len() < MAX_TEMPLATE_BYTES
            && self.observer.partial.labels.get(series).len() <= MAX_TEMPLATE_LABEL_BYTES;
        if !is_from_key || !fits {
            return None;
        }

        let buffer = &mut self.template_labels;
        let start = buffer.len();
        pack_grouping_labels(&by[..position], state, buffer);
        let middle = buffer.len();
        pack_grouping_labels(&by[position + 1..], state, buffer);

        let labels = TemplateLabels { before: start..middle, after: middle..buffer.len() };
        Some(Template::Series { labels, value })
    }
}
