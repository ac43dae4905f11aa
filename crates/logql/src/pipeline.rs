//! LogQL pipeline execution: line filters, parsers, label filters and formatting stages.
//!
//! A [`Pipeline`] is compiled once per query and shared between tasks. Each task runs it through its own
//! [`PipelineTask`], which holds the mutable buffers and caches. Parsers extract only the labels that later
//! stages or the result require (projection pushdown), and evaluate simple label filters while parsing
//! (predicate pushdown).

mod columnar;
mod compile;
mod entry_filter;
mod extract;
mod field_reader;
mod filter;
mod ip;
mod json_paths;
mod json_scan;
mod keys;
pub(crate) mod labels;
pub(crate) mod line;
mod logfmt_scan;
mod parsers;
mod path;
pub(crate) mod pattern;
mod prefilter;

use std::sync::Arc;

use bytes::Bytes;
use skald_gotext::{Budget, BudgetExceeded, Meter, Template};
use skald_model::{
    Cancellation, EntryLabels, Error, LabelProjection, Labels, LabelsRef, LineFilter, Matcher, QueryBounds,
    Timestamp,
};
use skald_regex::{Mode, Regex, RegexBudget};

use columnar::RowFields;
pub use columnar::{ColumnFilter, Unsupported};
pub(crate) use columnar::{ColumnPlan, NeedsLine, RowClasses, unsupported_stage};
pub use compile::ANSI_ESCAPE_PATTERN;
pub(crate) use compile::{RequiredLabels, may_change_label, unwrap_labels};
pub(crate) use entry_filter::EntryFilter;
pub use entry_filter::is_field_condition;
pub use field_reader::field_readers;
pub(crate) use filter::Filter;
pub(crate) use json_paths::json_paths;
pub(crate) use labels::{Category, DUPLICATE_SUFFIX, EntryState, NameId, pack, sanitize};
pub use labels::{ERROR, ERROR_DETAILS};
use parsers::{Parser, ParserCache};
use prefilter::Prefilter;

use crate::template::{TemplateEntry, execute};

/// The value of `__error__` when a template fails.
const TEMPLATE_ERROR: &str = "TemplateFormatErr";

/// A compiled pipeline.
#[derive(Debug)]
pub struct Pipeline {
    /// Evaluated before `stages`.
    entry_filters: Vec<EntryFilter>,
    stages: Vec<Op>,
    /// The label names that the stages reference, indexed by [`NameId`].
    names: Vec<String>,
    parser_count: usize,
    decolorize: Option<Regex>,
    /// Whether any stage can drop entries.
    has_filters: bool,
    /// The input labels that the stages or the result read; `None` means all.
    input_labels: RequiredLabels,
    /// Whether any stage reads or rewrites the line, or reads the timestamp.
    reads_line: bool,
}

/// A compiled stage.
#[derive(Debug)]
enum Op {
    Line(LineFilter),
    Parse(ParserStage),
    Filter(Filter),
    LineFormat(Template),
    LabelFormat(Vec<(NameId, Assignment)>),
    Decolorize,
    Drop(Vec<NamedMatcher>),
    Keep(Vec<NamedMatcher>),
}

impl Op {
    /// Returns `true` if the stage reads or rewrites the line, or reads the timestamp.
    fn reads_line(&self) -> bool {
        match self {
            Op::Line(_) | Op::Parse(_) | Op::LineFormat(_) | Op::Decolorize => true,
            Op::LabelFormat(formats) => formats.iter().any(|(_, a)| matches!(a, Assignment::Template(_))),
            Op::Filter(_) | Op::Drop(_) | Op::Keep(_) => false,
        }
    }
}

/// A parser, with the projection and filters pushed down from later stages.
#[derive(Debug)]
struct ParserStage {
    parser: Parser,
    hints: ParserHints,
    probe: Option<Probe>,
    /// Label filters that search the raw line, and reject it without parsing if it cannot pass.
    prefilters: Vec<Prefilter>,
}

/// The right-hand side of a `label_format` assignment.
#[derive(Debug)]
enum Assignment {
    Rename(NameId),
    Template(Template),
}

/// An operand of `drop` or `keep`: a label name and an optional condition on its value.
#[derive(Debug)]
struct NamedMatcher {
    id: NameId,
    matcher: Option<Matcher>,
}

/// The projection and filters pushed down into a parser.
#[derive(Debug, Default)]
pub(crate) struct ParserHints {
    /// The labels that later stages or the result read; `None` means all.
    required: Option<Vec<NameId>>,
    /// Single-label filters from later stages that see the value that this parser extracts. The parser drops
    /// the line as soon as a value fails one. It never sets their errors.
    filters: Vec<(NameId, Filter)>,
}

/// A cheap first parsing pass that extracts only the labels of pushed-down filters. Lines that pass are
/// parsed again in full, so probing pays off only with selective filters.
#[derive(Debug)]
pub(crate) struct Probe {
    labels: Vec<NameId>,
    hints: ParserHints,
}

/// Tracks a probe's selectivity. Suspends the probe if it drops fewer than 7/8 of the lines in a window.
#[derive(Debug, Default)]
struct ProbeStats {
    attempts: u32,
    dropped: u32,
    /// Lines to skip before probing resumes.
    backoff_lines: u32,
}

impl ProbeStats {
    const WINDOW_LINES: u32 = 256;
    const BACKOFF_LINES: u32 = 16 * 1024;

    fn should_probe(&mut self) -> bool {
        if self.backoff_lines > 0 {
            self.backoff_lines -= 1;
            return false;
        }
        if self.attempts == Self::WINDOW_LINES {
            if self.dropped < Self::WINDOW_LINES / 8 * 7 {
                self.backoff_lines = Self::BACKOFF_LINES;
            }
            (self.attempts, self.dropped) = (0, 0);
        }
        self.backoff_lines == 0
    }
}

/// An entry that has passed through the pipeline.
#[derive(Clone, Debug)]
pub struct ProcessedEntry {
    /// The line after all stages.
    pub line: Bytes,
    /// The resulting labels. Entries with equal label sets usually share one allocation.
    pub labels: Arc<EntryLabels>,
}

/// The per-task execution state of a [`Pipeline`]: its buffers and caches.
#[derive(Debug)]
pub struct PipelineTask {
    pipeline: Arc<Pipeline>,
    pub(crate) state: EntryState,
    /// The probe's cache and the full parse's cache, per parser stage.
    caches: Vec<(ParserCache, ParserCache)>,
    probe_stats: Vec<ProbeStats>,
    /// The rewritten line. Valid only after a stage has changed the line.
    line: Vec<u8>,
    scratch: Vec<u8>,
    bounds: QueryBounds,
    cancellation: Cancellation,
    /// The error that aborted the last entry.
    failure: Option<Error>,
    /// Whether the last entry was aborted because the stored columns lacked a field that a parser needs.
    needs_line: bool,
}

impl Pipeline {
    /// Returns the stream labels and structured metadata that the stages or the result read.
    pub(crate) fn label_projection(&self) -> LabelProjection {
        label_projection(&self.input_labels)
    }

    /// Returns `true` if any stage reads or rewrites the line, or reads the timestamp. Otherwise the result
    /// depends only on an entry's labels.
    pub(crate) fn reads_line(&self) -> bool {
        self.reads_line
    }

    /// Returns `true` if a stage may drop an entry.
    pub fn has_filters(&self) -> bool {
        self.has_filters
    }

    /// Creates a task for this pipeline. [`PipelineTask::set_bounds`] sets its limits and cancellation.
    pub fn task(self: &Arc<Self>) -> PipelineTask {
        let mut task = PipelineTask {
            pipeline: self.clone(),
            state: EntryState::default(),
            caches: vec![],
            probe_stats: vec![],
            line: vec![],
            scratch: vec![],
            bounds: QueryBounds::default(),
            cancellation: Cancellation::default(),
            failure: None,
            needs_line: false,
        };
        task.reset();
        task
    }
}

/// Returns the stored names that `label` may derive from: itself, then each name left by stripping one more
/// `_extracted` suffix.
pub(crate) fn source_names(label: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(label), |name| name.strip_suffix(DUPLICATE_SUFFIX))
}

/// Returns the stored names needed to compute `labels`. Metadata whose name collides with a stream
/// label gets a suffix, so the projection includes the unsuffixed names.
fn label_projection(labels: &RequiredLabels) -> LabelProjection {
    let Some(labels) = labels else { return LabelProjection::All };
    let mut names: Vec<String> =
        labels.iter().flat_map(|label| source_names(label)).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    LabelProjection::Names(names.into())
}

impl PipelineTask {
    /// Discards all interned names and caches, and interns the pipeline's own names again.
    fn reset(&mut self) {
        self.state = self.state.next_epoch();
        for name in &self.pipeline.names {
            self.state.names.intern(name);
        }
        self.caches = (0..self.pipeline.parser_count).map(|_| Default::default()).collect();
        self.probe_stats = (0..self.pipeline.parser_count).map(|_| ProbeStats::default()).collect();
    }

    /// Sets the per-entry resource limits and the cancellation token. A new task uses
    /// [`QueryBounds::default`] and cannot be cancelled.
    pub fn set_bounds(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        self.bounds = bounds;
        self.cancellation = cancellation.clone();
    }

    /// Returns `true` if the entry passes all filters.
    ///
    /// # Errors
    /// Fails if the task is cancelled or the entry exceeds the per-entry limits. A pipeline without filters
    /// is not run, so it never exceeds them.
    pub fn accepts(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<bool, Error> {
        if !self.pipeline.has_filters {
            self.cancellation.check()?;
            return Ok(true);
        }
        match self.run(timestamp, line, stream, metadata) {
            Some(_) => Ok(true),
            None => self.take_failure().map(|()| false),
        }
    }

    /// Runs an entry through the pipeline. Returns `None` if a filter drops it.
    ///
    /// # Errors
    /// Fails if the task is cancelled or the entry exceeds the per-entry limits.
    pub fn process(
        &mut self,
        timestamp: Timestamp,
        line: &Bytes,
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<Option<ProcessedEntry>, Error> {
        let Some(changed) = self.run(timestamp, line, stream, metadata) else {
            return self.take_failure().map(|()| None);
        };
        let line = if changed { Bytes::copy_from_slice(&self.line) } else { line.clone() };
        Ok(Some(ProcessedEntry { line, labels: self.state.finish() }))
    }

    /// Takes the error that aborted the last [`PipelineTask::run`]. `Ok` means a filter dropped the entry.
    pub(crate) fn take_failure(&mut self) -> Result<(), Error> {
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Processes an entry, leaves its labels in `state`, and returns whether the line changed.
    ///
    /// Returns `None` if the entry was filtered out or aborted; [`Self::take_failure`] tells which.
    pub(crate) fn run(
        &mut self,
        timestamp: Timestamp,
        input: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Option<bool> {
        self.run_stages(timestamp, input, None, stream, metadata)
    }

    /// Like [`Self::run`], for a pipeline with a [`ColumnPlan`]. Returns `false` if a filter drops the entry.
    /// Parsers read `fields`, the values extracted when the line was stored, instead of the line.
    fn run_on_fields(
        &mut self,
        stream: &Labels,
        metadata: LabelsRef<'_>,
        fields: &RowFields<'_>,
    ) -> Result<bool, NeedsLine> {
        let passes = self.run_stages(0, b"", Some(fields), stream, metadata).is_some();
        if std::mem::take(&mut self.needs_line) | self.failure.take().is_some() {
            Err(NeedsLine)
        } else {
            Ok(passes)
        }
    }

    fn run_stages(
        &mut self,
        timestamp: Timestamp,
        input: &[u8],
        fields: Option<&RowFields<'_>>,
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Option<bool> {
        if self.state.should_reset() {
            self.reset();
        }
        if let Err(cancelled) = self.cancellation.check() {
            self.failure = Some(cancelled.into());
            return None;
        }
        let Self {
            pipeline,
            state,
            caches,
            probe_stats,
            line: rewritten,
            scratch,
            bounds,
            cancellation,
            failure,
            needs_line,
        } = self;
        if !pipeline.entry_filters.is_empty()
            && !EntryFilter::all_match(&pipeline.entry_filters, input, stream.as_ref(), metadata, scratch)
        {
            return None;
        }
        state.start_entry(stream, metadata);
        // A long line may legitimately yield long labels, so the budget grows with it.
        state.set_value_budget(bounds.entry_bytes.saturating_add(2 * input.len()));
        // All templates in the pipeline share one per-entry budget.
        let mut meter = None;
        let mut changed = false;
        let mut parser_index = 0;
        for stage in &pipeline.stages {
            let line: &[u8] = if changed { rewritten } else { input };
            match stage {
                Op::Line(filter) => {
                    if !filter.matches(line) {
                        return None;
                    }
                }
                Op::Parse(ParserStage { parser, hints, probe, prefilters }) => {
                    if let Some(fields) = fields {
                        let outcome = parser.run_on_fields(fields, state, hints);
                        *needs_line = outcome.is_err();
                        let Ok(parsers::Outcome::Done) = outcome else { return None };
                        continue;
                    }
                    let (probe_cache, cache) = &mut caches[parser_index];
                    let stats = &mut probe_stats[parser_index];
                    parser_index += 1;
                    let is_unset = |label| !state.is_touched(label) && !state.has_stream_label(label);
                    if prefilters.iter().any(|p| is_unset(p.label) && p.rejects(line)) {
                        return None;
                    }
                    // If the line passes the probe, `rollback` undoes the probe by unsetting its labels and
                    // clearing the error. It cannot restore earlier values, so the probe runs only if the
                    // entry has no error and neither metadata nor an earlier stage has changed those labels.
                    if let Some(probe) = probe
                        && !state.has_error()
                        && state.error_details().is_empty()
                        && !probe.labels.iter().any(|id| state.is_touched(*id))
                        && stats.should_probe()
                    {
                        stats.attempts += 1;
                        let savepoint = state.savepoint();
                        if let parsers::Outcome::Drop =
                            parser.run(line, state, probe_cache, &probe.hints, scratch)
                        {
                            stats.dropped += 1;
                            return None;
                        }
                        state.rollback(savepoint);
                    }
                    scratch.clear();
                    match parser.run(line, state, cache, hints, scratch) {
                        parsers::Outcome::Done => {}
                        parsers::Outcome::Drop => return None,
                        parsers::Outcome::LineReplaced => {
                            std::mem::swap(rewritten, scratch);
                            changed = true;
                        }
                    }
                }
                Op::Filter(filter) => {
                    if !filter.matches(state) {
                        return None;
                    }
                }
                Op::LineFormat(template) => {
                    scratch.clear();
                    let meter = meter.get_or_insert_with(|| template_meter(bounds, input));
                    match execute(
                        template,
                        state,
                        TemplateEntry { line, timestamp, cancellation },
                        meter,
                        scratch,
                    ) {
                        Ok(()) => {
                            std::mem::swap(rewritten, scratch);
                            changed = true;
                        }
                        Err(e) => state.set_error(TEMPLATE_ERROR, Some(e.message())),
                    }
                }
                Op::LabelFormat(formats) => {
                    let meter = meter.get_or_insert_with(|| template_meter(bounds, input));
                    label_format(
                        state,
                        formats,
                        TemplateEntry { line, timestamp, cancellation },
                        meter,
                        scratch,
                    );
                }
                Op::Decolorize => {
                    // An escape sequence starts with ESC or with U+009B, whose first UTF-8 byte is 0xc2.
                    if let Some(regex) = &pipeline.decolorize
                        && memchr::memchr2(0x1b, 0xc2, line).is_some()
                    {
                        scratch.clear();
                        let mut end = 0;
                        for found in regex.engine().find_iter(line) {
                            scratch.extend_from_slice(&line[end..found.start()]);
                            end = found.end();
                        }
                        scratch.extend_from_slice(&line[end..]);
                        std::mem::swap(rewritten, scratch);
                        changed = true;
                    }
                }
                Op::Drop(targets) => drop_labels(state, targets),
                Op::Keep(targets) => keep_labels(state, targets),
            }
            if let Some(exceeded) = meter.as_ref().and_then(Meter::exceeded) {
                *failure = Some(template_error(bounds, exceeded));
                return None;
            }
        }
        if state.is_over_budget() {
            *failure = Some(bounds.entry_bytes_error());
            return None;
        }
        Some(changed)
    }

    /// Returns the rewritten line. Valid only if the last [`PipelineTask::run`] returned `Some(true)`.
    pub(crate) fn line(&self) -> &[u8] {
        &self.line
    }
}

/// Creates the meter for one entry's templates. The byte budget allows several extra copies of the line.
fn template_meter(bounds: &QueryBounds, line: &[u8]) -> Meter {
    let bytes = bounds.entry_bytes.saturating_add(8 * line.len());
    Meter::new(Budget { steps: bounds.entry_steps, depth: Budget::MAX_DEPTH, bytes })
}

fn template_error(bounds: &QueryBounds, exceeded: BudgetExceeded) -> Error {
    match exceeded {
        BudgetExceeded::Steps(_) => bounds.entry_steps_error(),
        BudgetExceeded::Bytes(_) => bounds.entry_bytes_error(),
        BudgetExceeded::Depth(_) => Error::invalid(format!("failed to execute query template: {exceeded}")),
    }
}

fn label_format(
    state: &mut EntryState,
    formats: &[(NameId, Assignment)],
    entry: TemplateEntry<'_>,
    meter: &mut Meter,
    scratch: &mut Vec<u8>,
) {
    // Buffer the results, so that a template does not see the output of earlier templates in this stage.
    let mut results: smallvec::SmallVec<[(NameId, Vec<u8>); 2]> = Default::default();
    let mut error = None;
    for (id, assignment) in formats {
        match assignment {
            Assignment::Rename(source) => {
                for (id, value) in results.drain(..) {
                    state.set(Category::Parsed, id, &value);
                }
                state.rename(*source, *id);
            }
            Assignment::Template(template) => {
                scratch.clear();
                match execute(template, state, entry, meter, scratch) {
                    Ok(()) if formats.len() == 1 => state.set(Category::Parsed, *id, scratch),
                    Ok(()) => results.push((*id, scratch.clone())),
                    Err(e) => error = Some(e),
                }
            }
        }
    }
    for (id, value) in results {
        state.set(Category::Parsed, id, &value);
    }
    if let Some(e) = error {
        state.set_error(TEMPLATE_ERROR, Some(e.message()));
    }
}

fn drop_labels(state: &mut EntryState, targets: &[NamedMatcher]) {
    for target in targets {
        let is_match = |value: &str| target.matcher.as_ref().is_none_or(|m| m.matches(value));
        match state.names.name(target.id) {
            ERROR => {
                if is_match(state.error()) {
                    state.clear_error();
                }
            }
            ERROR_DETAILS => {
                if is_match(state.error_details()) {
                    state.clear_error_details();
                }
            }
            _ => {
                if state.get(target.id).is_some_and(is_match) {
                    state.remove(target.id);
                }
            }
        }
    }
}

fn keep_labels(state: &mut EntryState, targets: &[NamedMatcher]) {
    let should_keep = |id: NameId| {
        targets.iter().any(|target| {
            target.id == id
                && target.matcher.as_ref().is_none_or(|m| m.matches(state.get(id).unwrap_or_default()))
        })
    };
    let removed: smallvec::SmallVec<[NameId; 32]> =
        state.label_ids().filter(|id| !should_keep(*id)).collect();
    for id in removed {
        state.remove(id);
    }
}

/// Builds entry labels for queries without a pipeline by combining stream labels and structured metadata. As
/// in Loki, metadata whose name collides with a stream label gets the suffix `_extracted`.
#[derive(Debug, Default)]
pub struct PlainLabels {
    state: EntryState,
}

impl PlainLabels {
    /// Returns the labels of an entry of `stream` with `metadata`. Equal label sets are cached and shared.
    pub fn labels(&mut self, stream: &Labels, metadata: LabelsRef<'_>) -> Arc<EntryLabels> {
        if self.state.should_reset() {
            self.state = EntryState::default();
        }
        self.state.start_entry(stream, metadata);
        self.state.finish()
    }
}

/// Compiles and validates the expression of a `regexp` stage. Error messages match Loki's.
pub(crate) fn check_regexp(expression: &str, budget: &mut RegexBudget) -> Result<Regex, String> {
    let regex = budget.compile(expression, Mode::Search).map_err(|e| e.to_string())?;
    let mut names = std::collections::BTreeSet::new();
    for name in regex.groups().iter().flatten() {
        if !names.insert(name) {
            return Err(format!("duplicate extracted label name '{name}'"));
        }
    }
    if names.is_empty() {
        return Err("at least one named capture must be supplied".into());
    }
    Ok(regex)
}

/// Compiles and validates the expression of a `pattern` stage. Error messages match Loki's.
pub(crate) fn check_pattern(expression: &str) -> Result<pattern::Pattern, String> {
    pattern::Pattern::for_parser(expression)
}

#[cfg(test)]
mod tests;
