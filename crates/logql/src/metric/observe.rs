//! Partial phase of a range aggregation: accumulates entries into a [`PartialAggregate`].

use std::ops::Range;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::{
    Cancellation, Error, FieldColumns, Labels, LabelsRef, MetadataProjection, QueryBounds, RowColumns,
    SampleColumn, Timestamp,
};

use super::aggregate::{AccumulatorKind, PartialAggregate, SERIES_OVERHEAD_BYTES};
use super::plan::RangeLeaf;
use super::window::{BucketSpan, Steps, Windows};
use crate::ast::{Conversion, Unwrap};
use crate::functions::SampleSource;
use crate::pipeline::{
    ERROR, ERROR_DETAILS, EntryState, Filter, NameId, Pipeline, PipelineTask, pack, write_synthetic_line,
};
use crate::units;

/// The value of `__error__` if `unwrap` fails to convert a label.
const SAMPLE_ERROR: &str = "SampleExtractionErr";
/// Maximum series per aggregation and task. More would not fit in the result of any query that Grafana sends.
const MAX_SERIES: usize = 200_000;
/// The series cache is cleared when it reaches this many keys.
const MAX_CACHED_KEYS: usize = 65_536;
/// The series cache is also cleared when it reaches this size.
const MAX_CACHED_KEY_BYTES: usize = 8 << 20;
/// Estimated memory overhead per series cache entry.
const KEY_OVERHEAD_BYTES: usize = 64;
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
    /// Memory used by `series_cache`.
    series_cache_bytes: usize,
    unwrap: Option<CompiledUnwrap>,
    /// The `by` labels with their interned IDs. `None` groups by all labels except those in `without`.
    by: Option<Vec<(String, NameId)>>,
    without: Vec<NameId>,
    /// Series indexes, keyed by the values of the `by` labels or, without `by`, all labels.
    series_cache: FxHashMap<Box<[u8]>, u32>,
    key: Vec<u8>,
    /// Series of the current stream, for aggregations that do not read lines.
    stream_cache: StreamSeriesCache,
    /// Scratch: row count and sample sum per metadata set in the current bucket. Zero between buckets.
    set_sums: Vec<(u32, u64)>,
    sample_cache: SampleCache,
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
        let pipeline = match &self.pipeline {
            Some(p) => p.clone(),
            None => Pipeline::compile(&[], &None)?,
        };
        let mut task = pipeline.task();
        let names = &mut task.state.names;
        let unwrap =
            self.unwrap.as_ref().map(|u| CompiledUnwrap::new(u, &mut |n| names.intern(n))).transpose()?;
        let (mut by, mut without) = (None, vec![]);
        match &self.grouping {
            Some(g) if !g.without => {
                let mut labels: Vec<_> = g.labels.iter().map(|l| (l.clone(), names.intern(l))).collect();
                labels.sort();
                labels.dedup();
                by = Some(labels);
            }
            Some(g) => without = g.labels.iter().map(|l| names.intern(l)).collect(),
            None => {}
        }
        if by.is_none() {
            without.extend(unwrap.as_ref().map(|u| u.label));
        }
        let windows = Windows::new(steps, self.interval, self.offset);
        Ok(RangeObserver {
            current_span: windows.span(steps.start()),
            windows,
            accumulator: self.function.accumulator,
            partial: PartialAggregate::new(self.function.accumulator),
            partial_bytes: 0,
            series_cache_bytes: 0,
            leaf: self.clone(),
            task,
            unwrap,
            by,
            without,
            series_cache: FxHashMap::default(),
            key: vec![],
            stream_cache: StreamSeriesCache::default(),
            set_sums: Vec::new(),
            sample_cache: SampleCache::default(),
        })
    }
}

impl CompiledUnwrap {
    fn new(unwrap: &Unwrap, intern: &mut dyn FnMut(&str) -> NameId) -> Result<Self, Error> {
        let filters = unwrap.filters.iter().map(|f| Filter::compile(f, &mut |name| intern(name)));
        let filters =
            filters.collect::<Result<_, _>>().map_err(|e| Error::invalid(format!("parse error : {e}")))?;
        Ok(Self { label: intern(&unwrap.label), conversion: unwrap.conversion, filters })
    }

    fn convert(&self, text: &str) -> Result<f64, String> {
        match self.conversion {
            Conversion::Number => units::parse_go_float(text),
            Conversion::Duration | Conversion::DurationSeconds => {
                units::parse_go_duration(text).map(units::duration_seconds)
            }
            Conversion::Bytes => units::parse_bytes(text).map(|b| b as f64),
            Conversion::Hash => Ok(super::distinct::hash_sample(text)),
        }
    }

    /// Returns the current entry's sample value, or `None` if the label is missing or a filter drops it.
    fn value(&self, state: &mut EntryState) -> Option<f64> {
        let text = state.get(self.label).filter(|t| !t.is_empty())?;
        let value = self.convert(text).unwrap_or_else(|reason| {
            state.set_error(SAMPLE_ERROR, Some(&reason));
            0.0
        });
        self.filters.iter().all(|f| f.matches(state)).then_some(value)
    }
}

impl RangeObserver {
    /// Sets the per-entry resource limits and the cancellation flag of the pipeline; see [`PipelineTask`].
    pub fn set_bounds(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        self.task.set_bounds(bounds, cancellation);
    }

    /// Adds an entry that matches the leaf's selector and predicate. Entries outside all windows are ignored.
    ///
    /// # Errors
    /// Fails if the query is cancelled, or if a per-entry limit or the series limit is exceeded.
    pub fn observe(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<(), Error> {
        let Some(bucket) = self.bucket(timestamp) else { return Ok(()) };
        if self.leaf.is_line_independent() {
            if let SeriesLookup::Series(series) = self.series_for_metadata(stream, metadata)? {
                self.add(series, bucket, timestamp, self.line_value(line.len()));
            }
            return Ok(());
        }
        if let Some((series, value)) = self.extract_sample(timestamp, line, stream, metadata)? {
            self.add(series, bucket, timestamp, value);
        }
        Ok(())
    }

    /// Runs the pipeline and returns the entry's series index and sample value, or `None` if it is dropped.
    fn extract_sample(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<Option<(u32, f64)>, Error> {
        let Some(line_changed) = self.task.run(timestamp, line, stream, metadata) else {
            return self.task.take_failure().map(|()| None);
        };
        let value = match &self.unwrap {
            Some(unwrap) => match unwrap.value(&mut self.task.state) {
                Some(v) => v,
                None => return Ok(None),
            },
            None => self.line_value(if line_changed { self.task.line().len() } else { line.len() }),
        };
        if self.task.state.has_error() && !self.leaf.keeps_errors {
            self.record_error();
            return Ok(None);
        }
        self.resolve_series().map(|series| Some((series, value)))
    }

    fn add(&mut self, series: u32, bucket: i64, timestamp: Timestamp, value: f64) {
        self.partial_bytes +=
            self.partial.buckets[series as usize].add(self.accumulator, bucket, timestamp, value);
    }

    /// Adds rows of one stream from columnar data, without their lines.
    ///
    /// Either the leaf must be [independent of line content](RangeLeaf::is_line_independent), or `rows` must
    /// contain the [required fields](RangeLeaf::required_fields). `rows` must also contain the required
    /// metadata and, [if needed](RangeLeaf::needs_line_length), the line lengths.
    ///
    /// # Errors
    /// See [`Self::observe`].
    pub fn observe_columns(&mut self, rows: &RowColumns<'_>, stream: &Labels) -> Result<(), Error> {
        let row_range = self.windows.time_range().index_range(rows.times);
        if let Some(fields) = &rows.fields {
            return self.observe_fields(rows, fields, row_range, stream);
        }
        debug_assert!(self.leaf.is_line_independent() && self.accumulator == AccumulatorKind::Sum);
        debug_assert!(rows.times.is_sorted());
        let sets = rows.sets.get(row_range.clone()).unwrap_or_default();
        match sets.split_first() {
            Some((first, others)) if others.iter().any(|set| set != first) => {
                self.observe_mixed_sets(rows, row_range, stream)
            }
            first => self.observe_single_set(rows, row_range, stream, first.map_or(0, |(set, _)| *set)),
        }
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
        let SeriesLookup::Series(series) = self.series_for_metadata(stream, metadata)? else { return Ok(()) };
        while let Some((timestamp, mut sum)) = sums.next() {
            let bucket = self.bucket(timestamp);
            while let Some((_, next_sum)) = sums.next_if(|(t, _)| self.current_span.contains(*t)) {
                sum += next_sum;
            }
            if let Some(bucket) = bucket {
                self.add(series, bucket, timestamp, sum as f64);
            }
        }
        Ok(())
    }

    /// Adds rows that all share one metadata set.
    fn observe_single_set(
        &mut self,
        rows: &RowColumns<'_>,
        row_range: Range<usize>,
        stream: &Labels,
        set: u8,
    ) -> Result<(), Error> {
        if row_range.is_empty() {
            return Ok(());
        }
        let metadata = rows.metadata[usize::from(set)].as_ref();
        let SeriesLookup::Series(series) = self.series_for_metadata(stream, metadata)? else {
            return Ok(());
        };
        let needs_lengths = self.leaf.needs_line_length();
        self.for_each_bucket(rows, row_range, |observer, bucket, run| {
            let sum = if needs_lengths {
                rows.lengths[run.clone()].iter().map(|l| u64::from(*l)).sum::<u64>() as f64
            } else {
                run.len() as f64
            };
            observer.add(series, bucket, rows.times[run.start], sum);
            Ok(())
        })
    }

    /// Adds rows with differing metadata sets.
    fn observe_mixed_sets(
        &mut self,
        rows: &RowColumns<'_>,
        row_range: Range<usize>,
        stream: &Labels,
    ) -> Result<(), Error> {
        // Each set's series is resolved on first use.
        let mut series_by_set = [SeriesLookup::Unresolved; MAX_METADATA_SETS];
        let (mut sums, mut seen_sets) = (std::mem::take(&mut self.set_sums), Vec::new());
        sums.resize(MAX_METADATA_SETS, (0, 0));
        let needs_lengths = self.leaf.needs_line_length();
        let result = self.for_each_bucket(rows, row_range, |observer, bucket, run| {
            let timestamp = rows.times[run.start];
            for row in run {
                let (count, sum) = &mut sums[usize::from(rows.sets[row])];
                if *count == 0 {
                    seen_sets.push(rows.sets[row]);
                }
                *count += 1;
                *sum += if needs_lengths { u64::from(rows.lengths[row]) } else { 1 };
            }
            for set in seen_sets.drain(..).map(usize::from) {
                let (_, sum) = std::mem::take(&mut sums[set]);
                if series_by_set[set] == SeriesLookup::Unresolved {
                    series_by_set[set] = observer.series_for_metadata(stream, rows.metadata[set].as_ref())?;
                }
                if let SeriesLookup::Series(series) = series_by_set[set] {
                    observer.add(series, bucket, timestamp, sum as f64);
                }
            }
            Ok(())
        });
        self.set_sums = sums;
        result
    }

    /// Adds rows from field columns. Rows with equal fields and metadata map to the same series, so the
    /// pipeline runs once per distinct combination, on a synthetic line. They also share the sample value,
    /// unless it comes from the sample column.
    fn observe_fields(
        &mut self,
        rows: &RowColumns<'_>,
        fields: &FieldColumns<'_>,
        row_range: Range<usize>,
        stream: &Labels,
    ) -> Result<(), Error> {
        let leaf = self.leaf.clone();
        let required = leaf.required_fields();
        let required = required.ok_or_else(|| Error::internal("unexpected field columns for this query"))?;
        let needs_lengths = leaf.needs_line_length();
        let mut cache = std::mem::take(&mut self.sample_cache);
        cache.invalidate_if_stale(stream, leaf.required_metadata(), fields.epoch);
        // A stream label or metadata key with the same name shadows the field.
        let name = required.sample.as_deref().unwrap_or_default();
        let shadows_field = |metadata: &Labels| metadata.get(name).is_some();
        let column =
            fields.sample.filter(|_| !shadows_field(stream) && !rows.metadata.iter().any(shadows_field));
        if let (Some(column), Some(unwrap)) = (&column, &self.unwrap) {
            cache.unwrap_dictionary(column, unwrap);
        }
        let rejected_set = fields.rejected_set.map_or(u32::MAX, u32::from);
        // Integer sums are exact in any order, so consecutive rows of a series can be pre-aggregated.
        let is_integer_sum = self.accumulator == AccumulatorKind::Sum && self.unwrap.is_none();
        let result = self.for_each_bucket(rows, row_range, |observer, bucket, run| {
            let (timestamp, mut pending_sum) = (rows.times[run.start], None);
            for (field_set, row) in fields.ids[run.clone()].iter().zip(run) {
                if u32::from(*field_set) == rejected_set {
                    continue;
                }
                let value_id = column.map_or(0, |column| column.ids[row]);
                let row_value = cache.values.get(usize::from(value_id)).copied().flatten();
                let key = SampleKey {
                    metadata: rows.sets.get(row).copied().unwrap_or(0),
                    fields: *field_set,
                    value: if row_value.is_some() { ANY_VALUE } else { value_id },
                };
                let sample = match cache.get(key) {
                    CachedSample::Miss => {
                        let mut row_fields = fields.sets.get(key.fields);
                        if let Some(text) = column.and_then(|column| column.values.get(value_id)) {
                            row_fields.add(name, text);
                        }
                        write_synthetic_line(&row_fields, required.format, &mut cache.synthetic_line);
                        let metadata = rows.metadata[usize::from(key.metadata)].as_ref();
                        let sample = observer.extract_sample(0, &cache.synthetic_line, stream, metadata)?;
                        let sample = sample.map_or(CachedSample::Dropped, |(series, value)| {
                            CachedSample::Sample(series, value)
                        });
                        cache.insert(key, sample);
                        sample
                    }
                    cached => cached,
                };
                if let CachedSample::Sample(series, value) = sample {
                    let value =
                        if needs_lengths { f64::from(rows.lengths[row]) } else { row_value.unwrap_or(value) };
                    match &mut pending_sum {
                        Some((pending_series, sum)) if *pending_series == series => *sum += value,
                        _ if is_integer_sum => {
                            if let Some((series, sum)) = pending_sum.replace((series, value)) {
                                observer.add(series, bucket, timestamp, sum);
                            }
                        }
                        _ => observer.add(series, bucket, rows.times[row], value),
                    }
                }
            }
            if let Some((series, sum)) = pending_sum {
                observer.add(series, bucket, timestamp, sum);
            }
            Ok(())
        });
        self.sample_cache = cache;
        result
    }

    /// Splits `row_range` into runs of rows in one bucket, and calls `visit` with each bucket index and run.
    fn for_each_bucket(
        &mut self,
        rows: &RowColumns<'_>,
        mut row_range: Range<usize>,
        mut visit: impl FnMut(&mut Self, i64, Range<usize>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while !row_range.is_empty() {
            let bucket = self.bucket(rows.times[row_range.start]);
            let end = row_range.start + run_len(&rows.times[row_range.clone()], self.current_span.end);
            if let Some(bucket) = bucket {
                visit(self, bucket, row_range.start..end)?;
            }
            row_range.start = end;
        }
        Ok(())
    }

    /// Returns the series for a stream and metadata set, for aggregations that do not read lines.
    fn series_for_metadata(
        &mut self,
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<SeriesLookup, Error> {
        let required = self.leaf.required_metadata();
        let is_relevant = !required.is_empty() && metadata.iter().any(|(name, _)| required.includes(name));
        let metadata = if is_relevant { metadata } else { LabelsRef::EMPTY };
        if let Some(series) = self.stream_cache.get(stream, metadata) {
            return Ok(series);
        }
        let series = self.compute_series(stream, metadata)?;
        self.stream_cache.insert(metadata, series);
        Ok(series)
    }

    fn compute_series(&mut self, stream: &Labels, metadata: LabelsRef<'_>) -> Result<SeriesLookup, Error> {
        if !self.leaf.has_stages
            && metadata.is_empty()
            && let Some(series) = self.cached_series_for_stream(stream)
        {
            return Ok(SeriesLookup::Series(series));
        }
        if self.task.run(0, b"", stream, metadata).is_none() {
            return self.task.take_failure().map(|()| SeriesLookup::Dropped);
        }
        if self.task.state.has_error() && !self.leaf.keeps_errors {
            self.record_error();
            return Ok(SeriesLookup::Dropped);
        }
        self.resolve_series().map(SeriesLookup::Series)
    }

    /// Looks up the series by stream labels alone. This hits if another stream had the same `by` values.
    fn cached_series_for_stream(&mut self, stream: &Labels) -> Option<u32> {
        self.key.clear();
        for (name, _) in self.by.as_ref()? {
            push_key_value(&mut self.key, stream.get(name).filter(|value| !value.is_empty()));
        }
        self.series_cache.get(&self.key[..]).copied()
    }

    fn bucket(&mut self, t: Timestamp) -> Option<i64> {
        if !self.current_span.contains(t) {
            self.current_span = self.windows.span(t);
        }
        self.current_span.bucket
    }

    /// Returns the estimated memory usage in O(1), for accounting against the query's budget.
    pub fn memory_bytes(&self) -> usize {
        self.partial_bytes.max(0) as usize + self.series_cache_bytes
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
    fn resolve_series(&mut self) -> Result<u32, Error> {
        self.key.clear();
        let state = &self.task.state;
        match &self.by {
            Some(by) => {
                for (name, id) in by {
                    push_key_value(&mut self.key, grouping_value(state, name, *id));
                }
            }
            None => state.append_cache_key(&mut self.key),
        }
        if let Some(series) = self.series_cache.get(&self.key[..]) {
            return Ok(*series);
        }
        if self.partial.labels.len() >= MAX_SERIES {
            return Err(Error::invalid(format!(
                "maximum number of series ({MAX_SERIES}) reached for one range aggregation; consider reducing query \
                 cardinality by adding more specific stream selectors or aggregating with sum by()"
            )));
        }
        let labels = match &self.by {
            Some(by) => {
                let pairs =
                    by.iter().filter_map(|(name, id)| Some((&**name, grouping_value(state, name, *id)?)));
                pack(pairs.collect())
            }
            None => {
                let is_excluded = |name: &str| self.without.iter().any(|id| state.names.name(*id) == name);
                pack(state.pairs().filter(|(name, _)| !is_excluded(name)).collect())
            }
        };
        let (series_count, bytes) = (self.partial.series_count(), labels.packed().len());
        let series = self.partial.get_or_insert_series(labels);
        if self.partial.series_count() > series_count {
            self.partial_bytes += (bytes + SERIES_OVERHEAD_BYTES) as isize;
        }
        if self.series_cache.len() >= MAX_CACHED_KEYS || self.series_cache_bytes >= MAX_CACHED_KEY_BYTES {
            self.series_cache = FxHashMap::default();
            self.series_cache_bytes = 0;
        }
        self.series_cache_bytes += self.key.len() + KEY_OVERHEAD_BYTES;
        self.series_cache.insert(self.key.clone().into_boxed_slice(), series);
        Ok(series)
    }

    /// Records the first pipeline error. It fails the query during evaluation.
    fn record_error(&mut self) {
        if self.partial.error.is_none() {
            let state = &self.task.state;
            let mut labels = pack(state.pairs().collect()).to_string();
            labels.truncate(labels.floor_char_boundary(MAX_ERROR_LABEL_BYTES));
            self.partial.error = Some((state.error().to_owned(), labels));
        }
    }
}

/// Maximum number of distinct metadata sets in one batch of rows. Set indexes are `u8`.
const MAX_METADATA_SETS: usize = 256;

/// The series that entries with a given metadata set map to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SeriesLookup {
    Unresolved,
    /// A filter drops the entries.
    Dropped,
    Series(u32),
}

/// Caches the series of one stream, keyed by the metadata that the query references.
#[derive(Debug, Default)]
struct StreamSeriesCache {
    stream: Option<Labels>,
    by_metadata: Vec<(Box<[u8]>, SeriesLookup)>,
}

impl StreamSeriesCache {
    /// Maximum number of cached metadata sets.
    const CAPACITY: usize = 16;

    /// Returns the cached series for `metadata`. Clears the cache if the stream has changed.
    fn get(&mut self, stream: &Labels, metadata: LabelsRef<'_>) -> Option<SeriesLookup> {
        let is_same = |s: &Labels| std::ptr::eq(s.packed(), stream.packed()) || s == stream;
        if !self.stream.as_ref().is_some_and(is_same) {
            self.stream = Some(stream.clone());
            self.by_metadata.clear();
            return None;
        }
        self.by_metadata.iter().find(|(packed, _)| **packed == *metadata.packed()).map(|(_, series)| *series)
    }

    fn insert(&mut self, metadata: LabelsRef<'_>, series: SeriesLookup) {
        if self.by_metadata.len() < Self::CAPACITY {
            self.by_metadata.push((metadata.packed().into(), series));
        }
    }
}

/// The dictionary IDs that determine the sample of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SampleKey {
    metadata: u8,
    fields: u16,
    /// The ID of the value in the sample column, or [`ANY_VALUE`].
    value: u16,
}

/// Represents every value that unwraps successfully, since they all map to the same series.
const ANY_VALUE: u16 = u16::MAX;

impl SampleKey {
    /// Returns the index into [`SampleCache::dense`] for the common keys, and `None` for all others.
    fn dense_index(self) -> Option<usize> {
        let is_common = self.metadata == 0 && matches!(self.value, 0 | ANY_VALUE);
        is_common.then(|| usize::from(self.fields) * 2 + usize::from(self.value != 0))
    }
}

#[derive(Clone, Copy, Debug, Default)]
enum CachedSample {
    #[default]
    Miss,
    /// The pipeline drops these rows.
    Dropped,
    /// The series index and sample value.
    Sample(u32, f64),
}

/// Memoizes pipeline results by metadata set and field set. It is shared by consecutive streams that agree on
/// all labels that the query references.
#[derive(Debug, Default)]
struct SampleCache {
    stream: Option<Labels>,
    epoch: u64,
    /// Results for rows with the first metadata set, indexed by [`SampleKey::dense_index`].
    dense: Vec<CachedSample>,
    /// Results for all other keys.
    sparse: FxHashMap<SampleKey, CachedSample>,
    /// The unwrapped values of the sample column, by value ID. `None` if missing or not convertible.
    values: Vec<Option<f64>>,
    /// Buffer for the line that is generated from a row's fields and fed to the pipeline.
    synthetic_line: Vec<u8>,
}

impl SampleCache {
    /// Clears cached results if the dictionaries (`epoch`) or a referenced stream label have changed.
    fn invalidate_if_stale(&mut self, stream: &Labels, required: &MetadataProjection, epoch: u64) {
        if self.epoch != epoch {
            self.values.clear();
        }
        let is_equivalent = |last: &Labels| match required {
            MetadataProjection::All => last == stream,
            MetadataProjection::Names(names) => names.iter().all(|name| last.get(name) == stream.get(name)),
        };
        if self.epoch != epoch || !self.stream.as_ref().is_some_and(is_equivalent) {
            self.dense.clear();
            self.sparse.clear();
        }
        self.epoch = epoch;
        self.stream = Some(stream.clone());
    }

    /// Converts all distinct values of the sample column, once per epoch.
    fn unwrap_dictionary(&mut self, column: &SampleColumn<'_>, unwrap: &CompiledUnwrap) {
        if self.values.is_empty() {
            let value = |value_id| {
                let text = column.values.get(value_id).filter(|text| !text.is_empty())?;
                unwrap.convert(text).ok()
            };
            self.values = (0..=column.values.count()).map(|value_id| value(value_id as u16)).collect();
        }
    }

    fn get(&self, key: SampleKey) -> CachedSample {
        match key.dense_index() {
            Some(index) => self.dense.get(index).copied().unwrap_or_default(),
            None => self.sparse.get(&key).copied().unwrap_or_default(),
        }
    }

    fn insert(&mut self, key: SampleKey, sample: CachedSample) {
        let Some(index) = key.dense_index() else {
            self.sparse.insert(key, sample);
            return;
        };
        if self.dense.len() <= index {
            self.dense.resize(index + 1, CachedSample::Miss);
        }
        self.dense[index] = sample;
    }
}

/// Returns the length, at least 1, of the prefix of the sorted `times` that is `<= to`. Uses galloping search
/// because most runs are short relative to the slice.
fn run_len(times: &[Timestamp], to: Timestamp) -> usize {
    let (mut len, mut step) = (1, 8);
    while len < times.len() {
        let next = (len + step).min(times.len());
        if times[next - 1] > to {
            return len + times[len..next].partition_point(|t| *t <= to);
        }
        (len, step) = (next, step * 2);
    }
    len
}

/// Appends a length-prefixed label value to a series cache key.
fn push_key_value(key: &mut Vec<u8>, value: Option<&str>) {
    match value {
        Some(value) => {
            key.extend_from_slice(&(value.len() as u32).to_le_bytes());
            key.extend_from_slice(value.as_bytes());
        }
        None => key.extend_from_slice(&u32::MAX.to_le_bytes()),
    }
}

/// Returns the value of a grouping label. An empty value counts as missing.
fn grouping_value<'s>(state: &'s EntryState, name: &str, id: NameId) -> Option<&'s str> {
    match name {
        ERROR => Some(state.error()),
        ERROR_DETAILS => Some(state.error_details()),
        _ => state.get(id),
    }
    .filter(|v| !v.is_empty())
}
