//! LogQL pipeline execution: line filters, parsers, label filters and formatting stages.
//!
//! A [`Pipeline`] is compiled once per query and shared between tasks. Each task runs it through its own
//! [`PipelineTask`], which holds the mutable buffers and caches. Parsers extract only the labels that later
//! stages or the result require (projection pushdown), and evaluate simple label filters while parsing
//! (predicate pushdown).

mod columnar;
mod compile;
mod entry_filter;
mod error;
mod extract;
mod field_reader;
mod filter;
mod ip;
mod json_paths;
mod json_scan;
mod keys;
pub(crate) mod labels;
pub(crate) mod line;
mod line_tests;
mod logfmt_scan;
mod parsers;
mod path;
pub(crate) mod pattern;
mod prefilter;
mod stages;
mod stored_fields;

use std::sync::Arc;

use bytes::Bytes;
use skald_gotext::{Meter, Template};
use skald_model::line_template::Match;
use skald_model::{
    Cancellation, EntryLabels, Error, LabelProjection, Labels, LabelsRef, LineFilter, Matcher, QueryBounds,
    Timestamp,
};
use skald_regex::{Mode, Regex, RegexBudget};

use columnar::RowFields;
pub use columnar::{ColumnFilter, Unsupported};
pub(crate) use columnar::{ColumnPlan, NeedsLine, RowClasses, SampleColumn, unsupported_stage};
pub(crate) use compile::{RequiredLabels, may_change_label, unwrap_labels};
pub use entry_filter::own::OWN_PREFIX;
pub use entry_filter::record::{ACCESS_PREFIX, EXCEPTION_FIELD, MESSAGE_FIELD, signature_condition};
pub use entry_filter::{ENTRY_HASHES, HASH_FIELD, is_field_condition};
pub(crate) use entry_filter::{EntryFilter, is_field_name};
pub(crate) use error::StageError;
pub use field_reader::field_readers;
pub(crate) use filter::Filter;
pub(crate) use json_paths::json_paths;
pub(crate) use labels::{Category, DUPLICATE_SUFFIX, EntryState, NameId, pack, sanitize};
pub use labels::{ERROR, ERROR_DETAILS};
use parsers::Parser;
use prefilter::Prefilter;
pub(crate) use stages::LineState;
use stages::{EntryEvaluation, Halt, Line, ParserState, template_error};

/// A compiled pipeline.
#[derive(Debug)]
pub struct Pipeline {
    /// The `anywhere()` and `field()` filters. They test the entry as it is stored, so they run before `stages`.
    entry_filters: Vec<EntryFilter>,
    stages: Vec<Op>,
    /// The label names that the stages reference, indexed by [`NameId`].
    names: Vec<String>,
    parser_count: usize,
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
    /// The position among the pipeline's parsers.
    index: usize,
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
    /// Indexed by [`ParserStage::index`].
    parsers: Vec<ParserState>,
    /// The rewritten line. Valid only after a stage has changed the line.
    line: Vec<u8>,
    scratch: Vec<u8>,
    bounds: QueryBounds,
    cancellation: Cancellation,
    /// The error that aborted the last entry.
    failure: Option<Error>,
    requires_certainty: bool,
}

impl Pipeline {
    /// Returns the stream labels and structured metadata that the stages or the result read.
    pub(crate) fn label_projection(&self) -> LabelProjection {
        // An entry filter searches every label.
        if self.entry_filters.is_empty() {
            label_projection(&self.input_labels)
        } else {
            LabelProjection::All
        }
    }

    /// Returns the names of the labels that can affect the result, in [one of their spellings](skald_model::line_fields::is_same_name),
    /// or `None` if any label can.
    pub(crate) fn relevant_names(&self) -> Option<Vec<String>> {
        let LabelProjection::Names(names) = label_projection(&self.input_labels) else { return None };
        let operands = self.entry_filters.iter().flat_map(EntryFilter::operands);
        let read: Option<Vec<_>> = operands.map(entry_filter::Operand::label_names).collect();
        Some(read?.into_iter().flatten().chain(names.iter().cloned()).collect())
    }

    /// Returns `true` if any stage reads or rewrites the line, or reads the timestamp. Otherwise the result
    /// depends only on an entry's labels.
    pub(crate) fn reads_line(&self) -> bool {
        self.reads_line
    }

    /// Returns `true` if the result has every label that a parser finds.
    pub(crate) fn keeps_all_parsed_labels(&self) -> bool {
        self.stages.iter().any(|op| matches!(op, Op::Parse(stage) if stage.hints.required.is_none()))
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
            parsers: vec![],
            line: vec![],
            scratch: vec![],
            bounds: QueryBounds::default(),
            cancellation: Cancellation::default(),
            failure: None,
            requires_certainty: false,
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
        self.parsers = (0..self.pipeline.parser_count).map(|_| ParserState::default()).collect();
    }

    /// Sets the per-entry resource limits and the cancellation token. A new task uses
    /// [`QueryBounds::default`] and cannot be cancelled.
    pub fn set_bounds(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        self.bounds = bounds;
        self.cancellation = cancellation.clone();
    }

    /// Makes the filters reject the entries that they cannot evaluate, for a caller that removes what passes.
    ///
    /// In a query, `| json | status > 500` also passes `{"status": "ok"}`, with an error that the reader sees. This has no
    /// effect on a pipeline that asks for such entries, as with `| __error__!=""`.
    #[must_use]
    pub fn requiring_certainty(self) -> Self {
        let selects_errors =
            self.pipeline.stages.iter().any(|op| matches!(op, Op::Filter(filter) if filter.selects_errors()));
        Self { requires_certainty: !selects_errors, ..self }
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
        let Some(line_state) = self.run(timestamp, line, stream, metadata) else {
            return self.take_failure().map(|()| None);
        };
        let line = match line_state {
            LineState::Original => line.clone(),
            LineState::Rewritten => Bytes::copy_from_slice(&self.line),
        };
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
    ) -> Option<LineState> {
        self.run_stages(timestamp, input, None, stream, metadata).ok()
    }

    /// Like [`Self::run`], for a pipeline with a [`ColumnPlan`]. Returns `false` if a filter drops the entry.
    /// Parsers read `fields`, the values extracted when the line was stored, instead of the line.
    fn run_on_fields(
        &mut self,
        stream: &Labels,
        metadata: LabelsRef<'_>,
        fields: &RowFields<'_>,
    ) -> Result<bool, NeedsLine> {
        // A pipeline with a column plan reads neither the timestamp nor the line, so placeholders suffice.
        let result = self.run_stages(0, b"", Some(fields), stream, metadata);
        // Discard any error. The caller runs the entry again with its line, and reports the error then.
        if self.failure.take().is_some() {
            return Err(NeedsLine);
        }
        match result {
            Ok(_) => Ok(true),
            Err(Halt::Dropped) => Ok(false),
            Err(Halt::NeedsLine | Halt::Failed) => Err(NeedsLine),
        }
    }

    fn run_stages(
        &mut self,
        timestamp: Timestamp,
        input: &[u8],
        fields: Option<&RowFields<'_>>,
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<LineState, Halt> {
        if self.state.should_reset() {
            self.reset();
        }
        if let Err(cancelled) = self.cancellation.check() {
            self.failure = Some(cancelled.into());
            return Err(Halt::Failed);
        }

        match self.match_entry_filters(input, fields, stream.as_ref(), metadata) {
            Match::Never => return Err(Halt::Dropped),
            Match::Maybe => return Err(Halt::NeedsLine),
            Match::Always => {}
        }

        self.state.start_entry(stream, metadata);
        // A long line may legitimately yield long labels, so the budget grows with it.
        self.state.set_value_budget(self.bounds.entry_bytes.saturating_add(2 * input.len()));

        let mut evaluation = EntryEvaluation {
            timestamp,
            line: Line::new(input, &mut self.line),
            fields,
            state: &mut self.state,
            parsers: &mut self.parsers,
            scratch: &mut self.scratch,
            bounds: &self.bounds,
            cancellation: &self.cancellation,
            meter: None,
            requires_certainty: self.requires_certainty,
        };
        for stage in &self.pipeline.stages {
            evaluation.apply(stage)?;
            if let Some(exceeded) = evaluation.meter.as_ref().and_then(Meter::exceeded) {
                self.failure = Some(template_error(&self.bounds, exceeded));
                return Err(Halt::Failed);
            }
        }

        if evaluation.state.is_over_budget() {
            self.failure = Some(self.bounds.entry_bytes_error());
            return Err(Halt::Failed);
        }
        Ok(evaluation.line.state)
    }

    #[inline]
    fn match_entry_filters(
        &mut self,
        line: &[u8],
        fields: Option<&RowFields<'_>>,
        stream: LabelsRef<'_>,
        metadata: LabelsRef<'_>,
    ) -> Match {
        let filters = &self.pipeline.entry_filters;
        match fields {
            _ if filters.is_empty() => Match::Always,
            Some(fields) => {
                EntryFilter::match_all(filters, fields.line_tests(), stream, metadata, &mut self.scratch)
            }
            None => EntryFilter::all_match(filters, line, stream, metadata, &mut self.scratch).into(),
        }
    }

    /// Returns the rewritten line. Valid only if the last [`PipelineTask::run`] returned [`LineState::Rewritten`].
    pub(crate) fn line(&self) -> &[u8] {
        &self.line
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
pub(crate) fn check_regexp(expression: &str, budget: &mut RegexBudget) -> Result<Regex, StageError> {
    let regex = budget.compile(expression, Mode::Search)?;

    let mut names = std::collections::BTreeSet::new();
    for name in regex.groups().iter().flatten() {
        if !names.insert(name) {
            return Err(StageError(format!("duplicate extracted label name '{name}'")));
        }
    }
    if names.is_empty() {
        return Err(StageError("at least one named capture must be supplied".to_owned()));
    }
    Ok(regex)
}

#[cfg(test)]
mod tests;
