//! Partial phase of a range aggregation: accumulates entries into a [`PartialAggregate`].
//!
//! A [`RangeLeaf`] is one range aggregation of a query. Its observer runs each entry through the pipeline, and
//! adds the sample to the entry's series and [bucket](super::window).
//!
//! Two caches avoid repeated work:
//!
//! - If an entry's labels alone determine its series, `stream_cache` skips the pipeline for labels seen before.
//! - If the query has no `by` clause, `keys` maps the pipeline's unsorted output labels to their series.
//!
//! A summary can keep example lines and count [shapes](skald_patterns).

mod batch;
mod sorted_series;

use std::iter::Peekable;
use std::sync::Arc;

use skald_model::labels::{pack_pair, pack_pair_bytes};
use skald_model::{
    Cancellation, Error, LabelProjection, Labels, LabelsRef, QueryBounds, StringInterner, Timestamp,
};
use skald_patterns::Shaper;

use self::sorted_series::SortedSeries;
use super::aggregate::{PartialAggregate, PipelineFailure, SERIES_OVERHEAD_BYTES};
use super::plan::RangeLeaf;
use super::window::{BucketSpan, Steps, Windows};
use crate::ast::{Conversion, Grouping, Unwrap};
use crate::functions::{AccumulatorKind, SampleSource};
use crate::pipeline::labels::NameInterner;
use crate::pipeline::{ERROR, ERROR_DETAILS, EntryState, Filter, LineState, NameId, PipelineTask, pack};
use crate::units;

/// The value of `__error__` if `unwrap` fails to convert a label.
const SAMPLE_ERROR: &str = "SampleExtractionErr";
/// The cache of series keys is cleared when it reaches this size.
const MAX_CACHED_KEY_BYTES: usize = 8 << 20;
/// The labels in a pipeline error message are truncated to this length.
const MAX_ERROR_LABEL_BYTES: usize = 4096;

/// Accumulates the entries of one task for one range aggregation.
#[derive(Debug)]
pub struct RangeObserver {
    leaf: Arc<RangeLeaf>,
    windows: Windows,
    /// The bucket of the previous entry, cached because the next entry is likely to fall into it.
    current_span: BucketSpan,
    accumulator: AccumulatorKind,
    task: PipelineTask,
    partial: PartialAggregate,
    /// Memory used by `partial`, tracked incrementally.
    partial_bytes: isize,
    unwrap: Option<CompiledUnwrap>,
    series_labels: SeriesLabels,
    /// Without `by`, finding an entry's series requires sorting all its labels. To avoid that, the observer
    /// caches the unsorted label sets of recent entries here, each encoded as a *key*.
    keys: StringInterner,
    /// The series index of each key, indexed by the key's ID in `keys`.
    key_series: Vec<u32>,
    /// The buffer for the key of the current entry.
    key: Vec<u8>,
    /// Series of the current stream, for aggregations that do not read lines.
    stream_cache: StreamSeriesCache,
    /// Speeds up series lookups for column batches.
    sorted_series: SortedSeries,
    /// The projected structured metadata of the current entry.
    metadata: Vec<u8>,
    /// Whether the pipeline rewrote the line of the current entry.
    line_state: LineState,
    /// Computes the shapes of lines for a summary.
    shaper: Shaper,
    /// The size limit of each summary's table of shapes.
    shape_table_bytes: usize,
}

/// The labels that identify a series.
#[derive(Debug)]
enum SeriesLabels {
    /// These labels, sorted by name.
    By(Vec<GroupingLabel>),
    /// All labels except these.
    Without(Vec<NameId>),
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupingLabel {
    name: String,
    id: NameId,
}

#[derive(Debug)]
struct CompiledUnwrap {
    label: NameId,
    conversion: Conversion,
    filters: Vec<Filter>,
}

impl RangeLeaf {
    /// Creates an observer for one task.
    ///
    /// # Errors
    /// Fails if a stage is invalid. Loki reports that only if a stream matches, so call this after a match.
    pub fn observer(self: &Arc<Self>, steps: Steps) -> Result<RangeObserver, Error> {
        if let Some(e) = &self.deferred_error {
            return Err(e.clone().into());
        }

        let mut task = self.pipeline.task();
        let names = &mut task.state.names;
        let unwrap = self.unwrap.as_ref().map(|unwrap| CompiledUnwrap::new(unwrap, names)).transpose()?;
        let series_labels = SeriesLabels::new(self.grouping.as_ref(), unwrap.as_ref(), names);
        let windows = self.windows(steps);

        Ok(RangeObserver {
            current_span: windows.span(steps.start()),
            windows,
            accumulator: self.function.accumulator,
            partial: PartialAggregate::new(self.function.accumulator),
            partial_bytes: 0,
            leaf: self.clone(),
            task,
            unwrap,
            series_labels,
            keys: StringInterner::default(),
            key_series: Vec::new(),
            key: vec![],
            stream_cache: StreamSeriesCache::default(),
            sorted_series: SortedSeries::default(),
            metadata: Vec::new(),
            line_state: LineState::Original,
            shaper: Shaper::default(),
            shape_table_bytes: usize::MAX,
        })
    }
}

impl SeriesLabels {
    fn new(grouping: Option<&Grouping>, unwrap: Option<&CompiledUnwrap>, names: &mut NameInterner) -> Self {
        if let Some(by) = grouping.and_then(Grouping::by_labels) {
            let mut labels: Vec<_> =
                by.iter().map(|name| GroupingLabel { name: name.clone(), id: names.intern(name) }).collect();
            labels.sort();
            labels.dedup();
            return Self::By(labels);
        }

        let without = grouping.iter().flat_map(|grouping| &grouping.labels).map(|name| names.intern(name));
        let unwrapped = unwrap.map(|unwrap| unwrap.label);
        Self::Without(without.chain(unwrapped).collect())
    }
}

impl GroupingLabel {
    /// Returns the current entry's value. An empty value counts as missing.
    #[inline]
    fn value<'s>(&self, state: &'s EntryState) -> Option<&'s str> {
        let value = match self.name.as_str() {
            ERROR => state.error(),
            ERROR_DETAILS => state.error_details(),
            _ => state.get(self.id)?,
        };
        if value.is_empty() { None } else { Some(value) }
    }
}

/// Appends the current entry's values of `labels` in packed form.
#[inline]
fn pack_grouping_labels(labels: &[GroupingLabel], state: &EntryState, out: &mut Vec<u8>) {
    for label in labels {
        if let Some(value) = label.value(state) {
            pack_pair(out, &label.name, value);
        }
    }
}

impl CompiledUnwrap {
    fn new(unwrap: &Unwrap, names: &mut NameInterner) -> Result<Self, Error> {
        let filters = unwrap
            .filters
            .iter()
            .map(|filter| Filter::compile(filter, &mut |name| names.intern(name)))
            .collect::<Result<_, _>>()
            .map_err(|error| Error::invalid(format!("parse error : {error}")))?;
        Ok(Self { label: names.intern(&unwrap.label), conversion: unwrap.conversion, filters })
    }

    /// Returns the current entry's sample value, or `None` if the label is missing or a filter drops it.
    fn value(&self, state: &mut EntryState) -> Option<f64> {
        let text = state.get(self.label).filter(|t| !t.is_empty())?;
        let value = convert(self.conversion, text).unwrap_or_else(|reason| {
            state.set_error(SAMPLE_ERROR, Some(&reason.to_string()));
            0.0
        });
        self.filters.iter().all(|f| f.matches(state)).then_some(value)
    }
}

fn convert(conversion: Conversion, text: &str) -> Result<f64, units::ParseUnitError> {
    match conversion {
        Conversion::Number => units::parse_go_float(text),
        Conversion::Duration | Conversion::DurationSeconds => {
            units::parse_go_duration(text).map(units::duration_seconds)
        }
        Conversion::Bytes => units::parse_bytes(text).map(|b| b as f64),
        Conversion::Hash => Ok(super::distinct::hash_sample(text)),
    }
}

/// What an entry contributes to the aggregation.
#[derive(Clone, Copy, Debug)]
enum Sample {
    /// A filter drops the entry, or it lacks the unwrapped label.
    Dropped,
    /// The entry has a pipeline error that fails the query.
    Failed,
    /// The entry adds `value` to the series with this index.
    Value { series: u32, value: f64 },
}

impl RangeObserver {
    /// Sets the resource limits and the cancellation flag of the pipeline; see [`PipelineTask`].
    pub fn set_bounds(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        self.task.set_bounds(bounds, cancellation);
        self.shape_table_bytes = bounds.shape_table_bytes;
    }

    /// Adds an entry that matches the leaf's selector and predicate. Entries outside all windows are ignored.
    ///
    /// # Errors
    /// Fails if the query is cancelled, or if a per-entry limit is exceeded.
    pub fn observe(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<(), Error> {
        let Some(bucket) = self.bucket(timestamp) else { return Ok(()) };
        let Sample::Value { series, value } = self.sample(timestamp, line, stream, metadata)? else {
            return Ok(());
        };
        self.add(series, bucket, timestamp, value);

        if let Some(spec) = &self.leaf.line_summary
            && let Some(summary) = self.partial.buckets[series as usize].summary()
        {
            self.partial_bytes -= summary.memory_bytes() as isize;
            if spec.shapes {
                let line = match self.line_state {
                    LineState::Original => line,
                    LineState::Rewritten => self.task.line(),
                };
                summary.shapes.lower_limit(self.shape_table_bytes);
                summary.shapes.add(&mut self.shaper, timestamp, line, spec.step);
            }
            if spec.sample {
                summary.sample.add(timestamp, line, stream, metadata);
            }
            self.partial_bytes += summary.memory_bytes() as isize;
        }
        Ok(())
    }

    /// Returns what the entry contributes, and records the first pipeline error.
    fn sample(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<Sample, Error> {
        let is_cacheable = self.leaf.has_series_per_labels();
        if is_cacheable && let Some(previous) = self.stream_cache.previous(stream, metadata) {
            return Ok(self.for_line(previous, line));
        }

        // Metadata that the query does not read would only slow down the pipeline and defeat the cache.
        let mut buffer = std::mem::take(&mut self.metadata);
        let projected = project(metadata, &self.leaf.pipeline_labels, &mut buffer);
        let sample = match self.stream_cache.get(projected) {
            Some(cached) => self.for_line(cached, line),
            None => {
                let sample = self.run_pipeline(timestamp, line, stream, projected)?;
                if is_cacheable {
                    self.stream_cache.insert(projected, sample);
                }
                sample
            }
        };
        self.metadata = buffer;
        if is_cacheable {
            self.stream_cache.set_previous(metadata, sample);
        }

        if matches!(sample, Sample::Failed) && self.partial.error.is_none() {
            // The error message lists all labels of the entry, but the run above saw only the projected
            // metadata. Run the entry again with all of its metadata.
            self.task.run(timestamp, line, stream, metadata);
            self.task.take_failure()?;
            // This repeats any `unwrap` error. The sample is discarded, so the line length does not matter.
            self.take_sample(0);
            self.record_error();
        }
        Ok(sample)
    }

    /// Only the series carries over from a `cached` sample, because the value may depend on the length of the `line`.
    #[inline]
    fn for_line(&self, cached: Sample, line: &[u8]) -> Sample {
        match cached {
            Sample::Value { series, .. } => Sample::Value { series, value: self.line_value(line.len()) },
            Sample::Dropped | Sample::Failed => cached,
        }
    }

    #[inline]
    fn run_pipeline(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<Sample, Error> {
        let outcome = self.task.run(timestamp, line, stream, metadata);
        self.line_state = outcome.unwrap_or(LineState::Original);
        match outcome {
            Some(LineState::Rewritten) => Ok(self.take_sample(self.task.line().len())),
            Some(LineState::Original) => Ok(self.take_sample(line.len())),
            None => self.task.take_failure().map(|()| Sample::Dropped),
        }
    }

    /// Computes the sample of the entry that has just passed the pipeline.
    fn take_sample(&mut self, line_len: usize) -> Sample {
        let value = match &self.unwrap {
            Some(unwrap) => unwrap.value(&mut self.task.state),
            None => Some(self.line_value(line_len)),
        };
        match value {
            None => Sample::Dropped,
            Some(_) if self.task.state.has_error() && !self.leaf.keeps_errors => Sample::Failed,
            Some(value) => Sample::Value { series: self.resolve_series(), value },
        }
    }

    fn add(&mut self, series: u32, bucket: i64, timestamp: Timestamp, value: f64) {
        self.partial_bytes +=
            self.partial.buckets[series as usize].add(self.accumulator, bucket, timestamp, value);
    }

    /// Adds pre-aggregated sums, in ascending timestamp order, for entries with the same stream and metadata.
    /// The leaf must be [independent of line content](RangeLeaf::is_line_independent).
    ///
    /// # Errors
    /// See [`Self::observe`].
    pub fn observe_sums(
        &mut self,
        stream: &Labels,
        metadata: LabelsRef<'_>,
        sums: impl Iterator<Item = (Timestamp, u64)>,
    ) -> Result<(), Error> {
        debug_assert!(self.leaf.is_line_independent() && self.accumulator == AccumulatorKind::Sum);
        let time_range = self.windows.time_range();
        let mut sums = sums.filter(|(timestamp, _)| time_range.contains(*timestamp)).peekable();
        if sums.peek().is_none() {
            return Ok(());
        }

        // Only the labels determine the series, so an empty line at time 0 stands in for the entries.
        if let Sample::Value { series, .. } = self.sample(0, b"", stream, metadata)? {
            self.add_sums(series, sums);
        }
        Ok(())
    }

    fn add_sums(&mut self, series: u32, mut sums: Peekable<impl Iterator<Item = (Timestamp, u64)>>) {
        while let Some((timestamp, mut sum)) = sums.next() {
            let bucket = self.bucket(timestamp);
            while let Some((_, next_sum)) = sums.next_if(|(t, _)| self.current_span.contains(*t)) {
                sum += next_sum;
            }
            if let Some(bucket) = bucket {
                self.add(series, bucket, timestamp, sum as f64);
            }
        }
    }

    fn bucket(&mut self, timestamp: Timestamp) -> Option<i64> {
        if !self.current_span.contains(timestamp) {
            self.current_span = self.windows.span(timestamp);
        }
        self.current_span.bucket
    }

    /// Returns the estimated memory usage in O(1), for accounting against the query's budget.
    pub fn memory_bytes(&self) -> usize {
        self.partial_bytes.max(0) as usize + self.keys.memory_bytes() + self.sorted_series.memory_bytes()
    }

    /// Returns the accumulated partial aggregate.
    pub fn finish(self) -> PartialAggregate {
        self.partial
    }

    fn line_value(&self, len: usize) -> f64 {
        match self.leaf.function.sample_source {
            SampleSource::LineLengths => len as f64,
            _ => 1.0,
        }
    }

    /// Returns the series index of the current entry, creating the series if necessary.
    fn resolve_series(&mut self) -> u32 {
        self.key.clear();
        let state = &self.task.state;
        let series_count = self.partial.series_count();

        let series = match &self.series_labels {
            SeriesLabels::By(labels) => {
                pack_grouping_labels(labels, state, &mut self.key);
                self.partial.get_or_insert_series(&self.key)
            }
            SeriesLabels::Without(excluded) => {
                state.append_cache_key(&mut self.key);
                if let Some(id) = self.keys.find(&self.key) {
                    return self.key_series[id as usize];
                }
                let series = self.partial.get_or_insert_series(labels_without(state, excluded).packed());
                self.cache_series(series);
                series
            }
        };

        self.charge_series_from(series_count);
        series
    }

    /// Caches `series` under the current entry's key.
    fn cache_series(&mut self, series: u32) {
        if self.keys.memory_bytes() >= MAX_CACHED_KEY_BYTES {
            self.keys = StringInterner::default();
            self.key_series = Vec::new();
        }
        self.keys.intern(&self.key);
        self.key_series.push(series);
    }

    /// Adds the memory of the series from index `first_new` on to `partial_bytes`.
    fn charge_series_from(&mut self, first_new: usize) {
        for series in first_new..self.partial.series_count() {
            self.partial_bytes +=
                (self.partial.labels.get(series as u32).len() + SERIES_OVERHEAD_BYTES) as isize;
        }
    }

    /// Records the current entry's error, which fails the query during evaluation.
    fn record_error(&mut self) {
        let state = &self.task.state;
        let mut labels = pack(state.pairs().collect()).to_string();
        labels.truncate(labels.floor_char_boundary(MAX_ERROR_LABEL_BYTES));
        self.partial.error = Some(PipelineFailure { kind: state.error().to_owned(), series: labels });
    }
}

/// Returns the current entry's labels, except those in `excluded`.
fn labels_without(state: &EntryState, excluded: &[NameId]) -> Labels {
    let pairs = state.pairs().filter(|(name, _)| excluded.iter().all(|id| state.names.name(*id) != *name));
    pack(pairs.collect())
}

/// Returns the part of `metadata` that `projection` reads, which may be stored in `buffer`.
fn project<'a>(
    metadata: LabelsRef<'a>,
    projection: &LabelProjection,
    buffer: &'a mut Vec<u8>,
) -> LabelsRef<'a> {
    let LabelProjection::Names(names) = projection else { return metadata };
    buffer.clear();
    for (name, value) in metadata.iter_bytes() {
        if names.iter().any(|wanted| wanted.as_bytes() == name) {
            pack_pair_bytes(buffer, name, value);
        }
    }
    LabelsRef::from_trusted(buffer)
}

/// Caches the series of one stream, keyed by the metadata that the query references.
#[derive(Debug, Default)]
struct StreamSeriesCache {
    stream: Option<Labels>,
    by_metadata: Vec<(Box<[u8]>, Sample)>,
    /// The sample of the previous entry, and all of its metadata. Most entries repeat that, which spares its projection.
    previous: Option<Sample>,
    previous_metadata: Vec<u8>,
}

impl StreamSeriesCache {
    /// Maximum number of cached metadata sets.
    const CAPACITY: usize = 16;

    /// Returns the sample of the previous entry if that had the same `stream` and `metadata`. Another stream clears the cache.
    #[inline]
    fn previous(&mut self, stream: &Labels, metadata: LabelsRef<'_>) -> Option<Sample> {
        let is_same_stream = self
            .stream
            .as_ref()
            .is_some_and(|cached| std::ptr::eq(cached.packed(), stream.packed()) || cached == stream);
        if !is_same_stream {
            self.stream = Some(stream.clone());
            self.by_metadata.clear();
            self.previous = None;
        }
        if self.previous_metadata == metadata.packed() { self.previous } else { None }
    }

    fn set_previous(&mut self, metadata: LabelsRef<'_>, sample: Sample) {
        self.previous = Some(sample);
        metadata.packed().clone_into(&mut self.previous_metadata);
    }

    /// Returns the cached series for the projected `metadata`.
    fn get(&self, metadata: LabelsRef<'_>) -> Option<Sample> {
        self.by_metadata.iter().find(|(packed, _)| **packed == *metadata.packed()).map(|(_, sample)| *sample)
    }

    fn insert(&mut self, metadata: LabelsRef<'_>, sample: Sample) {
        if self.by_metadata.len() < Self::CAPACITY {
            self.by_metadata.push((metadata.packed().into(), sample));
        }
    }
}
