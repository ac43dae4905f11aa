//! Counts the values of labels, structured metadata and fields on both sides.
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
use skald_patterns::{Mined, SampledEntry, Shaper};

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
/// The times of two ranges always differ.
const IGNORED_FIELDS: [&str; 6] = ["ts", "time", "timestamp", "_timestamp", "date", "asctime"];
/// A field with more values than this is an ID or a measurement.
const MAX_CATEGORIES: usize = 50;
const MAX_ORIGIN_LABELS: usize = 5;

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
    /// What the sampled entries of some patterns have, by side and pattern.
    patterns: FxHashMap<(usize, usize), PatternSample>,
    /// The names on which only one side has some condition.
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
    /// The values with their lines on each side.
    pub(super) values: Vec<(Arc<str>, [Estimate; 2])>,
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

#[derive(Default)]
struct PatternSample {
    entries: usize,
    /// The number of entries by index of field and value.
    values: FxHashMap<(usize, usize), usize>,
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
                for (stream, lines) in summary.sample.streams() {
                    for (name, value) in stream.iter().filter(|(name, _)| !name.starts_with("__")) {
                        let new = || Field { name: name.to_owned(), is_label: true, ..Field::default() };
                        census.labels.entry(name.to_owned()).or_insert_with(new).add(
                            value,
                            index,
                            lines as f64,
                            1.0,
                        );
                    }
                }
                let entries = summary.sample.entries();
                let weight = summary.extent.lines as f64 / entries.len().max(1) as f64;
                census.totals[index].add(entries.len().max(1) as f64, weight);
                for entry in entries {
                    cancellation.check()?;
                    let Some(extracted) = extractor.extract(entry) else { continue };
                    let age = entry.timestamp.abs_diff(start) as f64;
                    let values = census.add(&extracted, index, weight, age);
                    let pattern = mined.classify(&mut shaper, &extracted.line);
                    if let Some(pattern) = pattern.filter(|pattern| tracked.contains(pattern)) {
                        let sample = census.patterns.entry((index, pattern)).or_default();
                        sample.entries += 1;
                        values.into_iter().for_each(|value| *sample.values.entry(value).or_default() += 1);
                    }
                }
                reserve(std::mem::take(&mut census.unreserved_bytes))?;
            }
        }
        Ok(census)
    }

    /// Counts an entry, and returns the indexes of its fields and their values.
    fn add(&mut self, entry: &Extracted, side: usize, weight: f64, age: f64) -> Vec<(usize, usize)> {
        let EntryLabels { stream, structured_metadata, parsed } = &*entry.with_logfmt;
        let mut counted = Vec::new();
        for (position, (name, value)) in
            stream.iter().chain(structured_metadata.iter()).chain(parsed.iter()).enumerate()
        {
            if name.starts_with("__")
                || name.len().max(value.len()) > MAX_TEXT_BYTES
                || IGNORED_FIELDS.contains(&name)
            {
                continue;
            }
            let known = self.sampled_by_name.get(name).copied();
            // Known values are still counted. Otherwise the baseline, which comes last, would seem to lack them.
            let is_full = match known {
                Some(index) => {
                    self.value_count >= MAX_VALUES && !self.sampled[index].by_value.contains_key(value)
                }
                None => self.value_count >= MAX_VALUES || self.sampled.len() >= MAX_FIELDS,
            };
            if is_full {
                self.is_truncated = true;
                continue;
            }
            let index = known.unwrap_or_else(|| {
                self.sampled_by_name.insert(name.to_owned(), self.sampled.len());
                self.sampled.push(Field { name: name.to_owned(), ..Field::default() });
                self.sampled.len() - 1
            });
            let field = &mut self.sampled[index];
            if position >= stream.len() {
                field.is_per_entry = true;
                let has = |labels: &EntryLabels| labels.parsed.get(name).is_some();
                let needs_parser = structured_metadata.get(name).is_none() && !has(&entry.own);
                field.needs_json |= needs_parser && has(&entry.with_json);
                field.needs_logfmt |= needs_parser && !has(&entry.with_json);
                if side == BASELINE
                    && let Ok(number) = value.parse()
                {
                    field.trend.add(age, number);
                }
            }
            let known_values = field.values.len();
            counted.push((index, field.add(value, side, 1.0, weight)));
            if field.values.len() > known_values {
                self.value_count += 1;
                self.unreserved_bytes += VALUE_OVERHEAD_BYTES + value.len();
            }
        }
        counted
    }

    /// Returns each name once, with exact counts if possible. Labels that Skald derives come last.
    pub(super) fn fields(&self) -> Vec<&Field> {
        let mut fields: BTreeMap<_, _> = self.labels.values().map(|field| (&field.name, field)).collect();
        fields
            .extend(self.sampled.iter().filter(|field| field.is_per_entry).map(|field| (&field.name, field)));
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
    /// The pattern has so many `lines` on `side`, and values in its `text` are not repeated.
    pub(super) fn origin(&self, side: usize, pattern: usize, lines: f64, text: &str) -> Vec<LabelValue> {
        let Some(sample) = self.patterns.get(&(side, pattern)) else { return Vec::new() };
        // A message is that of one program, so a few lines tell the service. They may share other values by chance.
        let is_large = sample.entries as f64 >= lines.min(10.0);
        let mut found = Vec::new();
        for (&(field, value), &count) in &sample.values {
            let field = &self.sampled[field];
            let (value, lines) = &field.values[value];
            let [a, b] = [SELECTION, BASELINE].map(|side| lines[side].lines / self.totals[side].lines);
            let is_informative = !field.is_per_entry
                || (field.values.len() <= MAX_CATEGORIES && sample.entries > 1 && !text.contains(&**value));
            let is_redundant = matches!(&*field.name, "level" | LEVEL | "msg" | "message" | "filename");
            let is_certain = if field.name == "service_name" {
                count * 2 > sample.entries
            } else {
                is_large && count * 5 >= sample.entries * 4
            };
            if a.min(b) < 0.9 && is_certain && is_informative && !is_redundant && !self.is_defining(field) {
                found.push((field.precedence(), &field.name, value, a + b));
            }
        }
        // Of labels with the same value and lines, such as `app` and `service_name`, one is enough.
        found.sort_by(|a, b| a.3.total_cmp(&b.3).then_with(|| (a.2, a.0, a.1).cmp(&(b.2, b.0, b.1))));
        found.dedup_by(|a, b| a.2 == b.2 && a.3 == b.3);
        // A stream can have more labels than fit, so the service and its version come first.
        let services = self.labels.get("service_name");
        found.sort_by_key(|(precedence, name, value, _)| {
            let is_service = services.is_some_and(|field| field.by_value.contains_key(&***value));
            (!is_service, !name.contains("version"), precedence.0)
        });
        let labels = found.into_iter().take(MAX_ORIGIN_LABELS);
        labels
            .map(|(_, name, value, _)| LabelValue { name: name.clone(), value: value.to_string() })
            .collect()
    }
}

/// Returns the labels on which only one side has some condition.
fn defining_names(sides: &[Side; 2]) -> BTreeSet<String> {
    let [a, b] = sides.each_ref().map(|side| {
        let mut pending: Vec<_> =
            side.log.selector.matchers.iter().cloned().map(LabelFilter::Matcher).collect();
        for stage in &side.log.stages {
            if let Stage::LabelFilter(filter) = stage {
                pending.push(filter.clone());
            }
        }
        let mut conditions = BTreeSet::new();
        while let Some(filter) = pending.pop() {
            let name = match &filter {
                LabelFilter::And(a, b) | LabelFilter::Or(a, b) => {
                    pending.extend([(**a).clone(), (**b).clone()]);
                    continue;
                }
                LabelFilter::Matcher(matcher) => matcher.name.to_string(),
                LabelFilter::Number(name, ..)
                | LabelFilter::Duration(name, ..)
                | LabelFilter::Bytes(name, ..)
                | LabelFilter::Ip { name, .. } => name.clone(),
            };
            conditions.insert((name, Stage::LabelFilter(filter).to_string()));
        }
        conditions
    });
    a.symmetric_difference(&b).map(|(name, _)| name.clone()).collect()
}

impl Field {
    /// Returns the index of `value`.
    fn add(&mut self, value: &str, side: usize, count: f64, weight: f64) -> usize {
        let index = self.by_value.get(value).copied().unwrap_or_else(|| {
            let value = Arc::<str>::from(value);
            self.by_value.insert(value.clone(), self.values.len());
            self.values.push((value, Default::default()));
            self.values.len() - 1
        });
        self.values[index].1[side].add(count, weight);
        index
    }

    /// Orders fields by preference: stream labels first, and derived labels after their sources.
    fn precedence(&self) -> (bool, bool) {
        (self.is_per_entry, self.is_derived())
    }

    /// Returns `true` if Skald copies the label from another label or a field.
    pub(super) fn is_derived(&self) -> bool {
        matches!(&*self.name, "service_name" | LEVEL)
    }

    /// Returns `true` if the field counts up even in the baseline, as a timestamp, step or sequence number does.
    pub(super) fn is_counter(&self) -> bool {
        self.trend.coefficient() > 0.9
    }

    /// Returns `true` if the field has very many values, or if it normally gets new ones, as a request ID does.
    pub(super) fn is_identifier(&self) -> bool {
        let new = || self.values.iter().filter(|(_, lines)| lines[BASELINE].lines == 0.0);
        let new_lines: f64 = new().map(|(_, lines)| lines[SELECTION].lines).sum();
        self.values.len() > MAX_CATEGORIES || (new().count() > 3 && new_lines > self.lines()[SELECTION] / 2.0)
    }

    /// Returns the number of lines that have the field.
    pub(super) fn lines(&self) -> [f64; 2] {
        [SELECTION, BASELINE].map(|side| self.values.iter().map(|(_, lines)| lines[side].lines).sum())
    }
}

/// The running moments of pairs of numbers (Welford's algorithm).
#[derive(Default)]
struct Correlation {
    count: f64,
    means: [f64; 2],
    squares: [f64; 2],
    products: f64,
}

impl Correlation {
    fn add(&mut self, x: f64, y: f64) {
        if !y.is_finite() {
            return;
        }
        self.count += 1.0;
        let dx = x - self.means[0];
        let dy = y - self.means[1];
        self.means = [self.means[0] + dx / self.count, self.means[1] + dy / self.count];
        self.squares[0] += dx * (x - self.means[0]);
        self.squares[1] += dy * (y - self.means[1]);
        self.products += dx * (y - self.means[1]);
    }

    /// Returns Pearson's coefficient, or 0 without enough variation.
    fn coefficient(&self) -> f64 {
        let spread = (self.squares[0] * self.squares[1]).sqrt();
        if self.count >= 5.0 && spread > 0.0 { self.products / spread } else { 0.0 }
    }
}

/// Runs a query as it is, with `| json`, and with `| json | logfmt`.
struct Extractor {
    tasks: [Option<PipelineTask>; 3],
    plain: PlainLabels,
}

/// The result of an [`Extractor`].
struct Extracted {
    line: Bytes,
    own: Arc<EntryLabels>,
    with_json: Arc<EntryLabels>,
    with_logfmt: Arc<EntryLabels>,
}

impl Extractor {
    fn new(log: &LogExpr, cancellation: &Cancellation) -> Self {
        let logfmt = Stage::Logfmt { strict: false, keep_empty: false, extractions: Vec::new() };
        let parsers = [Stage::Json(Vec::new()), logfmt];
        let tasks = [0, 1, 2].map(|count| {
            let mut log = log.clone();
            log.stages.extend_from_slice(&parsers[..count]);
            let mut task = LogQuery::compile(&log).pipeline?.task();
            task.set_bounds(QueryBounds::default(), cancellation);
            Some(task)
        });
        Self { tasks, plain: PlainLabels::default() }
    }

    /// Returns `None` if the entry exceeds a limit of the pipeline.
    fn extract(&mut self, entry: &SampledEntry) -> Option<Extracted> {
        let stored = Bytes::copy_from_slice(&entry.line);
        let metadata = entry.metadata.as_ref();
        let mut run = |index: usize| match &mut self.tasks[index] {
            Some(task) => task.process(entry.timestamp, &stored, &entry.stream, metadata).ok()?,
            None => Some(ProcessedEntry {
                line: stored.clone(),
                labels: self.plain.labels(&entry.stream, metadata),
            }),
        };
        let ProcessedEntry { line, labels: own } = run(0)?;
        let with_json = if line.trim_ascii_start().starts_with(b"{") { run(1)?.labels } else { own.clone() };
        let with_logfmt = if line.contains(&b'=') { run(2)?.labels } else { with_json.clone() };
        Some(Extracted { line, own, with_json, with_logfmt })
    }
}
