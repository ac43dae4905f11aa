//! Counts the values of labels, structured metadata and fields on both sides of a comparison.
//!
//! An array `[T; 2]` holds a value for each [side](super). Stream labels are counted exactly. All else is
//! counted in a sample, in which an entry's *weight* is the number of lines that it stands for. The *origin* of
//! a pattern is the values that are typical of its lines, such as `app="checkout"`.
//!
//! Sampled entries run through their side's query with `| json | logfmt` appended. The names and values are
//! therefore those that a label filter at the end of that query sees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use skald_logql::ast::{LabelFilter, Stage};
use skald_logql::{LogExpr, LogQuery, PipelineTask, PlainLabels, ProcessedEntry};
use skald_model::{Cancellation, EntryLabels, QueryBounds, Result};
use skald_patterns::{Mined, SampledEntry, Shaper, Summary};

use super::statistics::Estimate;
use super::{BASELINE, LabelValue, SELECTION, Side};
use crate::patterns::LEVEL;

const MAX_FIELDS: usize = 500;
/// The budget for the distinct values of all fields.
const MAX_VALUES: usize = 500_000;
/// The estimated memory of a value in [`Field`] and [`PatternSample`], in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 128;
/// Longer names and values are ignored.
const MAX_TEXT_BYTES: usize = 200;
/// Timestamp fields are ignored, because they always differ between two time ranges.
const IGNORED_FIELDS: [&str; 6] = ["ts", "time", "timestamp", "_timestamp", "date", "asctime"];
/// A field with more values than this is an ID or a measurement.
const MAX_CATEGORIES: usize = 50;
/// A field is also an ID if more than this many values are new in the selection and cover most of its lines.
const MAX_NEW_VALUES: usize = 3;
const MAX_ORIGIN_LABELS: usize = 5;
/// The number of sampled lines of a pattern that are unlikely to share a value by chance.
const MIN_ORIGIN_LINES: f64 = 10.0;
/// A value that this fraction of all lines has on both sides says nothing about a pattern.
const MAX_ORIGIN_FRACTION: f64 = 0.9;
/// A field whose values correlate more strongly with time is a counter.
const MIN_COUNTER_CORRELATION: f64 = 0.9;
const MIN_CORRELATED_PAIRS: f64 = 5.0;

/// The values of all fields.
#[derive(Default)]
pub(super) struct Census {
    /// Stream labels, counted exactly.
    labels: BTreeMap<String, Field>,
    /// Everything that sampled entries have, including their stream labels.
    sampled: Vec<Field>,
    sampled_by_name: FxHashMap<String, usize>,
    value_count: usize,
    /// The memory of the sampled values that is not yet reserved.
    unreserved_bytes: usize,
    /// For each side, what the sampled entries of some patterns have, by pattern.
    patterns: [FxHashMap<usize, PatternSample>; 2],
    /// The labels that define the sides: one query has a condition on them that the other query lacks.
    defining: BTreeSet<String>,
    /// All lines of each side.
    pub(super) totals: [Estimate; 2],
    /// Whether a budget was exhausted.
    pub(super) is_truncated: bool,
}

/// A label, structured metadata key or field.
#[derive(Default)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) values: Vec<Value>,
    by_value: FxHashMap<Arc<str>, usize>,
    /// Whether it is counted from stored stream labels, instead of the sample.
    pub(super) is_label: bool,
    /// Whether it is anything other than a stream label in some entry.
    is_per_entry: bool,
    /// Whether it takes an additional `| json` to extract it from some entry.
    pub(super) needs_json: bool,
    /// The same for `| logfmt`.
    pub(super) needs_logfmt: bool,
    /// Relates the baseline's numeric values to their timestamps.
    trend: Correlation,
}

/// A value of a [`Field`].
pub(super) struct Value {
    pub(super) text: Arc<str>,
    /// Its lines on each side.
    pub(super) hits: [Estimate; 2],
}

/// The index of a sampled field, and that of one of its values.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ValueId {
    field: usize,
    value: usize,
}

#[derive(Default)]
struct PatternSample {
    entries: usize,
    /// The number of entries with each value.
    values: FxHashMap<ValueId, usize>,
}

/// A value that tells where the lines of a pattern come from.
struct OriginLabel<'a> {
    field: &'a Field,
    value: &'a str,
    /// The fraction of all lines that have the value, summed over the sides.
    prevalence: f64,
}

impl Census {
    /// Counts the fields of `sides`, and separately those of the `tracked` patterns of `mined`. Calls `reserve`
    /// with the bytes that each sample has added.
    pub(super) fn new(
        sides: &[Side; 2],
        mined: &Mined,
        tracked: &BTreeSet<usize>,
        cancellation: &Cancellation,
        reserve: &mut dyn FnMut(usize) -> Result<()>,
    ) -> Result<Self> {
        let mut census = Self { defining: defining_names(sides), ..Self::default() };
        let mut shaper = Shaper::default();

        for (index, side) in sides.iter().enumerate() {
            let mut extractor = Extractor::new(&side.log, cancellation);
            let start = side.extent().first;
            for summary in side.summaries() {
                census.count_stream_labels(summary, index);

                let entries = summary.sample.entries();
                let weight = summary.extent.lines as f64 / entries.len().max(1) as f64;
                census.totals[index].add(entries.len().max(1) as f64, weight);

                for entry in entries {
                    cancellation.check()?;
                    let Some(extracted) = extractor.extract(entry) else { continue };
                    let age = entry.timestamp.abs_diff(start) as f64;
                    let values = census.add(&extracted, index, weight, age);
                    if let Some(pattern) = mined.classify(&mut shaper, &extracted.line)
                        && tracked.contains(&pattern)
                    {
                        census.patterns[index].entry(pattern).or_default().add(values);
                    }
                }
                reserve(std::mem::take(&mut census.unreserved_bytes))?;
            }
        }
        Ok(census)
    }

    fn count_stream_labels(&mut self, summary: &Summary, side: usize) {
        for (stream, lines) in summary.sample.streams() {
            for (name, value) in stream.iter().filter(|(name, _)| !name.starts_with("__")) {
                let field = self.labels.entry(name.to_owned()).or_insert_with(|| Field::new(name));
                field.is_label = true;
                field.add(value, side, lines as f64, 1.0);
            }
        }
    }

    /// Counts an entry, and returns its values. `age` is the nanoseconds from the side's first entry to this one.
    fn add(&mut self, entry: &Extracted, side: usize, weight: f64, age: f64) -> Vec<ValueId> {
        let EntryLabels { stream, structured_metadata, parsed } = &*entry.with_logfmt;
        let pairs = stream.iter().chain(structured_metadata.iter()).chain(parsed.iter());

        let mut counted = Vec::new();
        for (position, (name, value)) in pairs.enumerate() {
            if is_ignored(name, value) {
                continue;
            }
            let Some(index) = self.admit(name, value) else {
                self.is_truncated = true;
                continue;
            };

            let field = &mut self.sampled[index];
            // The pairs after the stream labels are structured metadata and parsed fields.
            if position >= stream.len() {
                field.is_per_entry = true;
                field.record_parser(entry);
                if side == BASELINE
                    && let Ok(number) = value.parse()
                {
                    field.trend.add(age, number);
                }
            }

            let known_values = field.values.len();
            counted.push(ValueId { field: index, value: field.add(value, side, 1.0, weight) });
            if field.values.len() > known_values {
                self.value_count += 1;
                self.unreserved_bytes += VALUE_OVERHEAD_BYTES + value.len();
            }
        }
        counted
    }

    /// Returns the index of the field `name`, or `None` if counting `value` would exceed a budget.
    #[inline]
    fn admit(&mut self, name: &str, value: &str) -> Option<usize> {
        let is_full = self.value_count >= MAX_VALUES;
        if let Some(&index) = self.sampled_by_name.get(name) {
            // Known values are still counted. Otherwise the baseline, which comes last, would seem to lack them.
            let fits = !is_full || self.sampled[index].by_value.contains_key(value);
            return fits.then_some(index);
        }
        if is_full || self.sampled.len() >= MAX_FIELDS {
            return None;
        }

        let index = self.sampled.len();
        self.sampled_by_name.insert(name.to_owned(), index);
        self.sampled.push(Field::new(name));
        Some(index)
    }

    /// Returns each name once, with exact counts if possible. Labels that Skald derives come last.
    pub(super) fn fields(&self) -> Vec<&Field> {
        let mut fields: BTreeMap<_, _> = self.labels.values().map(|field| (&field.name, field)).collect();
        for field in self.sampled.iter().filter(|field| field.is_per_entry) {
            fields.insert(&field.name, field);
        }

        let mut fields: Vec<_> = fields.into_values().collect();
        fields.sort_by_key(|field| field.precedence());
        fields
    }

    /// Returns `true` if the two queries differ in `field`, or in the label whose name it collides with.
    pub(super) fn is_defining(&self, field: &Field) -> bool {
        self.defining.contains(&field.name)
            || self.defining.contains(field.name.trim_end_matches("_extracted"))
    }

    /// Returns the values that most lines of a tracked pattern have, but not all lines.
    /// `lines` is the pattern's line count on `side`. Field values that appear in the pattern's `text` are omitted.
    pub(super) fn origin(&self, side: usize, pattern: usize, lines: f64, text: &str) -> Vec<LabelValue> {
        let Some(sample) = self.patterns[side].get(&pattern) else { return Vec::new() };
        let mut found = self.origin_candidates(sample, lines, text);

        // Of labels with the same value and lines, such as `app` and `service_name`, one is enough.
        // The sorts are stable, so such labels end up adjacent, with the preferred one first.
        found.sort_by_key(|label| (label.value, label.field.precedence(), &label.field.name));
        found.sort_by(|a, b| a.prevalence.total_cmp(&b.prevalence));
        found.dedup_by(|a, b| a.value == b.value && a.prevalence == b.prevalence);

        // A stream can have more labels than fit, so the service and its version come first.
        let services = self.labels.get("service_name");
        found.sort_by_key(|label| {
            let is_service = services.is_some_and(|field| field.by_value.contains_key(label.value));
            (!is_service, !label.field.name.contains("version"), label.field.is_per_entry)
        });
        found
            .into_iter()
            .take(MAX_ORIGIN_LABELS)
            .map(|label| LabelValue { name: label.field.name.clone(), value: label.value.to_owned() })
            .collect()
    }

    fn origin_candidates(&self, sample: &PatternSample, lines: f64, text: &str) -> Vec<OriginLabel<'_>> {
        let mut found = Vec::new();
        for (id, &count) in &sample.values {
            let field = &self.sampled[id.field];
            let is_redundant = matches!(&*field.name, "level" | LEVEL | "msg" | "message" | "filename");
            if is_redundant || self.is_defining(field) || !sample.is_typical(field, count, lines) {
                continue;
            }

            let Value { text: value, hits } = &field.values[id.value];
            let is_informative = !field.is_per_entry
                || (field.values.len() <= MAX_CATEGORIES && sample.entries > 1 && !text.contains(&**value));
            let in_selection = hits[SELECTION].lines / self.totals[SELECTION].lines;
            let in_baseline = hits[BASELINE].lines / self.totals[BASELINE].lines;
            if is_informative && in_selection.min(in_baseline) < MAX_ORIGIN_FRACTION {
                found.push(OriginLabel { field, value, prevalence: in_selection + in_baseline });
            }
        }
        found
    }
}

impl PatternSample {
    fn add(&mut self, values: Vec<ValueId>) {
        self.entries += 1;
        for value in values {
            *self.values.entry(value).or_default() += 1;
        }
    }

    /// Returns `true` if `count` entries with a value of `field` show that most of the pattern's `lines` have it.
    fn is_typical(&self, field: &Field, count: usize, lines: f64) -> bool {
        // A pattern usually comes from one program, so a majority of even a few lines identifies the service.
        if field.name == "service_name" {
            return count * 2 > self.entries;
        }

        // Lines can share other values by chance, so those need a large sample in which four in five lines agree.
        let is_large = self.entries as f64 >= lines.min(MIN_ORIGIN_LINES);
        is_large && count * 5 >= self.entries * 4
    }
}

#[inline]
fn is_ignored(name: &str, value: &str) -> bool {
    name.starts_with("__") || name.len().max(value.len()) > MAX_TEXT_BYTES || IGNORED_FIELDS.contains(&name)
}

/// A matcher or a label filter of a query.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Condition {
    label: String,
    text: String,
}

/// Returns the labels on which only one side has some condition.
fn defining_names(sides: &[Side; 2]) -> BTreeSet<String> {
    let selection = conditions(&sides[SELECTION].log);
    let baseline = conditions(&sides[BASELINE].log);
    selection.symmetric_difference(&baseline).map(|condition| condition.label.clone()).collect()
}

fn conditions(log: &LogExpr) -> BTreeSet<Condition> {
    let mut pending: Vec<_> = log.selector.matchers.iter().cloned().map(LabelFilter::Matcher).collect();
    for stage in &log.stages {
        if let Stage::LabelFilter(filter) = stage {
            pending.push(filter.clone());
        }
    }

    let mut conditions = BTreeSet::new();
    while let Some(filter) = pending.pop() {
        let label = match &filter {
            LabelFilter::And(left, right) | LabelFilter::Or(left, right) => {
                pending.extend([(**left).clone(), (**right).clone()]);
                continue;
            }
            LabelFilter::Matcher(matcher) => matcher.name.to_string(),
            LabelFilter::Compare(name, ..) | LabelFilter::Ip { name, .. } => name.clone(),
        };
        conditions.insert(Condition { label, text: Stage::LabelFilter(filter).to_string() });
    }
    conditions
}

/// Orders fields by preference: stream labels first, and derived labels after their sources.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    is_per_entry: bool,
    is_derived: bool,
}

impl Field {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Returns the index of `value`.
    fn add(&mut self, value: &str, side: usize, count: f64, weight: f64) -> usize {
        let index = self.by_value.get(value).copied().unwrap_or_else(|| {
            let text = Arc::<str>::from(value);
            self.by_value.insert(text.clone(), self.values.len());
            self.values.push(Value { text, hits: Default::default() });
            self.values.len() - 1
        });
        self.values[index].hits[side].add(count, weight);
        index
    }

    /// Records which additional parser it takes to extract the field from `entry`, if any.
    fn record_parser(&mut self, entry: &Extracted) {
        let is_metadata = entry.with_logfmt.structured_metadata.get(&self.name).is_some();
        if is_metadata || entry.own.parsed.get(&self.name).is_some() {
            return;
        }

        if entry.with_json.parsed.get(&self.name).is_some() {
            self.needs_json = true;
        } else {
            self.needs_logfmt = true;
        }
    }

    fn precedence(&self) -> Precedence {
        Precedence { is_per_entry: self.is_per_entry, is_derived: self.is_derived() }
    }

    /// Returns `true` if Skald copies the label from another label or a field.
    pub(super) fn is_derived(&self) -> bool {
        matches!(&*self.name, "service_name" | LEVEL)
    }

    /// Returns `true` if the field counts up even in the baseline, as a timestamp, step or sequence number does.
    pub(super) fn is_counter(&self) -> bool {
        self.trend.coefficient() > MIN_COUNTER_CORRELATION
    }

    /// Returns `true` if the field has very many values, or if it normally gets new ones, as a request ID does.
    pub(super) fn is_identifier(&self) -> bool {
        if self.values.len() > MAX_CATEGORIES {
            return true;
        }

        let new_values = self.values.iter().filter(|value| value.hits[BASELINE].lines == 0.0);
        let new_lines: f64 = new_values.clone().map(|value| value.hits[SELECTION].lines).sum();
        new_values.count() > MAX_NEW_VALUES && new_lines > self.lines()[SELECTION] / 2.0
    }

    /// Returns the number of lines that have the field.
    pub(super) fn lines(&self) -> [f64; 2] {
        [SELECTION, BASELINE].map(|side| self.values.iter().map(|value| value.hits[side].lines).sum())
    }
}

/// The running moments of pairs of numbers (Welford's algorithm).
#[derive(Default)]
struct Correlation {
    count: f64,
    mean_x: f64,
    mean_y: f64,
    squares_x: f64,
    squares_y: f64,
    products: f64,
}

impl Correlation {
    fn add(&mut self, x: f64, y: f64) {
        if !y.is_finite() {
            return;
        }

        self.count += 1.0;
        let dx = x - self.mean_x;
        let dy = y - self.mean_y;
        self.mean_x += dx / self.count;
        self.mean_y += dy / self.count;

        self.squares_x += dx * (x - self.mean_x);
        self.squares_y += dy * (y - self.mean_y);
        self.products += dx * (y - self.mean_y);
    }

    /// Returns Pearson's coefficient, or 0 without enough variation.
    fn coefficient(&self) -> f64 {
        let spread = (self.squares_x * self.squares_y).sqrt();
        if self.count >= MIN_CORRELATED_PAIRS && spread > 0.0 { self.products / spread } else { 0.0 }
    }
}

/// Runs a query as it is, with `| json`, and with `| json | logfmt`.
struct Extractor {
    own: Runner,
    with_json: Runner,
    with_logfmt: Runner,
}

/// A processed line, and its labels after each of the three pipelines of an [`Extractor`].
struct Extracted {
    line: Bytes,
    own: Arc<EntryLabels>,
    with_json: Arc<EntryLabels>,
    with_logfmt: Arc<EntryLabels>,
}

impl Extractor {
    fn new(log: &LogExpr, cancellation: &Cancellation) -> Self {
        let json = Stage::Json(Vec::new());
        let logfmt = Stage::Logfmt { strict: false, keep_empty: false, extractions: Vec::new() };
        Self {
            own: Runner::new(log, Vec::new(), cancellation),
            with_json: Runner::new(log, vec![json.clone()], cancellation),
            with_logfmt: Runner::new(log, vec![json, logfmt], cancellation),
        }
    }

    /// Returns `None` if the entry exceeds a limit of the pipeline.
    fn extract(&mut self, entry: &SampledEntry) -> Option<Extracted> {
        let stored = Bytes::copy_from_slice(&entry.line);
        let ProcessedEntry { line, labels: own } = self.own.run(entry, &stored)?;

        let may_be_json = line.trim_ascii_start().starts_with(b"{");
        let with_json = if may_be_json { self.with_json.run(entry, &stored)?.labels } else { own.clone() };
        let with_logfmt = if line.contains(&b'=') {
            self.with_logfmt.run(entry, &stored)?.labels
        } else {
            with_json.clone()
        };
        Some(Extracted { line, own, with_json, with_logfmt })
    }
}

/// Runs the pipeline of one query, if it has any.
pub(super) struct Runner {
    task: Option<PipelineTask>,
    plain: PlainLabels,
}

impl Runner {
    pub(super) fn new(log: &LogExpr, parsers: Vec<Stage>, cancellation: &Cancellation) -> Self {
        let mut log = log.clone();
        log.stages.extend(parsers);
        let mut task = LogQuery::compile(&log).pipeline.map(|pipeline| pipeline.task());
        if let Some(task) = &mut task {
            task.set_bounds(QueryBounds::default(), cancellation);
        }
        Self { task, plain: PlainLabels::default() }
    }

    pub(super) fn run(&mut self, entry: &SampledEntry, line: &Bytes) -> Option<ProcessedEntry> {
        let metadata = entry.metadata.as_ref();
        match &mut self.task {
            Some(task) => task.process(entry.timestamp, line, &entry.stream, metadata).ok()?,
            None => Some(ProcessedEntry {
                line: line.clone(),
                labels: self.plain.labels(&entry.stream, metadata),
            }),
        }
    }
}
