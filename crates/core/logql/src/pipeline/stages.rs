//! Runs the stages of a pipeline on one entry.
//!
//! A parser stage tries two shortcuts to reject a line before it parses the line in full. A *prefilter* searches
//! the raw bytes for a value that could pass a later label filter. A *probe* parses only the labels that such
//! filters read.

use std::collections::BTreeMap;

use skald_gotext::{Budget, BudgetExceeded, Meter, Record, Template, TemplateError, Value};
use skald_model::{Cancellation, Error, QueryBounds, Timestamp, ansi};
use smallvec::SmallVec;

use super::columnar::{NeedsLine, RowFields};
use super::parsers::{Outcome, ParserCache};
use super::{
    Assignment, Category, ERROR, ERROR_DETAILS, EntryState, NameId, NamedMatcher, Op, ParserStage, Probe,
};
use crate::template::{TemplateEntry, execute};

/// The value of `__error__` when a template fails.
const TEMPLATE_ERROR: &str = "TemplateFormatErr";
/// Templates may produce this many copies of the line on top of the per-entry byte limit.
const TEMPLATE_LINE_COPIES: usize = 8;

/// Whether a stage has replaced the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineState {
    Original,
    Rewritten,
}

/// Why an entry does not reach the end of the pipeline.
#[derive(Clone, Copy, Debug)]
pub(super) enum Halt {
    /// A filter rejected it.
    Dropped,
    /// The task is cancelled or a limit is exceeded. The task's `failure` has the error.
    Failed,
    /// The stored columns lack a field that a parser needs.
    NeedsLine,
}

/// One entry on its way through the stages, with the parts of the task that they use.
pub(super) struct EntryEvaluation<'a> {
    pub timestamp: Timestamp,
    pub line: Line<'a>,
    /// If set, parsers read these instead of the line.
    pub fields: Option<&'a RowFields<'a>>,
    pub state: &'a mut EntryState,
    pub parsers: &'a mut [ParserState],
    pub scratch: &'a mut Vec<u8>,
    pub bounds: &'a QueryBounds,
    pub cancellation: &'a Cancellation,
    /// The budget that all templates of this entry share. It is created when the first template runs.
    pub meter: Option<Meter>,
    /// See [`PipelineTask::requiring_certainty`](super::PipelineTask::requiring_certainty).
    pub requires_certainty: bool,
}

/// The line as the next stage sees it.
pub(super) struct Line<'a> {
    original: &'a [u8],
    rewritten: &'a mut Vec<u8>,
    pub state: LineState,
}

/// What a task keeps between entries for one parser stage.
#[derive(Debug, Default)]
pub(super) struct ParserState {
    cache: ParserCache,
    probe_cache: ParserCache,
    probe_stats: ProbeStats,
}

impl EntryEvaluation<'_> {
    /// Runs one stage.
    #[inline]
    pub(super) fn apply(&mut self, stage: &Op) -> Result<(), Halt> {
        match stage {
            Op::Line(filter) => {
                let is_doubtful = self.requires_certainty
                    && self.line.state == LineState::Rewritten
                    && self.state.has_error();
                if is_doubtful || !filter.matches(self.line.bytes()) {
                    return Err(Halt::Dropped);
                }
            }
            Op::Filter(filter) if self.requires_certainty => {
                if !filter.certainly_matches(self.state) {
                    return Err(Halt::Dropped);
                }
            }
            Op::Filter(filter) => {
                if !filter.matches(self.state) {
                    return Err(Halt::Dropped);
                }
            }
            Op::Parse(stage) => match self.fields {
                Some(fields) => self.parse_fields(stage, fields)?,
                None => self.parse_line(stage)?,
            },
            Op::LineFormat(template) => self.format_line(template),
            Op::LabelFormat(formats) => self.format_labels(formats),
            Op::Decolorize if self.fields.is_some_and(|fields| !fields.is_plain_line()) => {
                return Err(Halt::NeedsLine);
            }
            Op::Decolorize => self.decolorize(),
            Op::Drop(targets) => self.drop_labels(targets),
            Op::Keep(targets) => keep_labels(self.state, targets),
        }
        Ok(())
    }

    fn drop_labels(&mut self, targets: &[NamedMatcher]) {
        let error = self.state.error();
        drop_labels(self.state, targets);
        // Dropping `__error__` does not bring the labels that the failed stage has missed.
        if self.requires_certainty && !error.is_empty() {
            self.state.set_error(error, None);
        }
    }

    #[inline]
    fn parse_fields(&mut self, stage: &ParserStage, fields: &RowFields<'_>) -> Result<(), Halt> {
        match stage.parser.run_on_fields(fields, self.state, &stage.hints) {
            Ok(Outcome::Done) => Ok(()),
            Ok(Outcome::Drop | Outcome::LineReplaced) => Err(Halt::Dropped),
            Err(NeedsLine) => Err(Halt::NeedsLine),
        }
    }

    /// Tries the cheap ways to reject the line, and then parses it in full.
    #[inline]
    fn parse_line(&mut self, stage: &ParserStage) -> Result<(), Halt> {
        for prefilter in &stage.prefilters {
            // A prefilter sees only the line, so it does not apply if the label may have a value from elsewhere.
            let is_set =
                self.state.is_touched(prefilter.label) || self.state.has_stream_label(prefilter.label);
            if !is_set && prefilter.rejects(self.line.bytes()) {
                return Err(Halt::Dropped);
            }
        }
        if let Some(probe) = &stage.probe {
            self.probe(stage, probe)?;
        }

        self.scratch.clear();
        let cache = &mut self.parsers[stage.index].cache;
        match stage.parser.run(self.line.bytes(), self.state, cache, &stage.hints, self.scratch) {
            Outcome::Done => {}
            Outcome::Drop => return Err(Halt::Dropped),
            Outcome::LineReplaced => self.line.replace(self.scratch),
        }
        Ok(())
    }

    #[inline]
    fn probe(&mut self, stage: &ParserStage, probe: &Probe) -> Result<(), Halt> {
        let ParserState { probe_cache, probe_stats, .. } = &mut self.parsers[stage.index];
        // If the line passes the probe, `rollback` undoes the probe by unsetting its labels and clearing the error.
        // It cannot restore earlier values, so the probe runs only if the entry has no error and neither metadata
        // nor an earlier stage has changed those labels.
        let can_roll_back = !self.state.has_error()
            && self.state.error_details().is_empty()
            && !probe.labels.iter().any(|id| self.state.is_touched(*id));
        if !can_roll_back || !probe_stats.should_probe() {
            return Ok(());
        }

        probe_stats.attempts += 1;
        let savepoint = self.state.savepoint();
        let outcome =
            stage.parser.run(self.line.bytes(), self.state, probe_cache, &probe.hints, self.scratch);
        if let Outcome::Drop = outcome {
            probe_stats.dropped += 1;
            return Err(Halt::Dropped);
        }
        self.state.rollback(savepoint);
        Ok(())
    }

    fn format_line(&mut self, template: &Template) {
        match self.render(template) {
            Ok(()) => self.line.replace(self.scratch),
            Err(error) => self.state.set_error(TEMPLATE_ERROR, Some(error.message())),
        }
    }

    fn format_labels(&mut self, formats: &[(NameId, Assignment)]) {
        // Buffer the results, so that a template does not see the output of earlier templates in this stage.
        let mut results: SmallVec<(NameId, Vec<u8>), 2> = SmallVec::new();
        let mut last_error = None;

        for (id, assignment) in formats {
            match assignment {
                Assignment::Rename(source) => {
                    // A rename does see earlier results, so apply those first.
                    for (id, value) in results.drain(..) {
                        self.state.set(Category::Parsed, id, &value);
                    }
                    self.state.rename(*source, *id);
                }
                Assignment::Template(template) => match self.render(template) {
                    Ok(()) if formats.len() == 1 => self.state.set(Category::Parsed, *id, self.scratch),
                    Ok(()) => results.push((*id, self.scratch.clone())),
                    Err(error) => last_error = Some(error),
                },
            }
        }

        for (id, value) in results {
            self.state.set(Category::Parsed, id, &value);
        }
        if let Some(error) = last_error {
            self.state.set_error(TEMPLATE_ERROR, Some(error.message()));
        }
    }

    /// Renders `template` into `scratch`.
    fn render(&mut self, template: &Template) -> Result<(), TemplateError> {
        let meter = self.meter.get_or_insert_with(|| template_meter(self.bounds, self.line.original));
        let entry = TemplateEntry {
            line: self.line.bytes(),
            timestamp: self.timestamp,
            cancellation: self.cancellation,
        };
        self.scratch.clear();
        execute(template, self.state, entry, meter, self.scratch)
    }

    fn decolorize(&mut self) {
        if ansi::has_escape(self.line.bytes()) {
            self.scratch.clear();
            ansi::strip(self.line.bytes(), self.scratch);
            self.line.replace(self.scratch);
        }
    }
}

impl<'a> Line<'a> {
    /// Starts with the `original` line. Any replacement ends up in `rewritten`.
    #[inline]
    pub(super) fn new(original: &'a [u8], rewritten: &'a mut Vec<u8>) -> Self {
        Self { original, rewritten, state: LineState::Original }
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        match self.state {
            LineState::Original => self.original,
            LineState::Rewritten => self.rewritten,
        }
    }

    /// Takes the contents of `buffer` as the line, and leaves a spare buffer in its place.
    #[inline]
    fn replace(&mut self, buffer: &mut Vec<u8>) {
        std::mem::swap(self.rewritten, buffer);
        self.state = LineState::Rewritten;
    }
}

fn template_meter(bounds: &QueryBounds, line: &[u8]) -> Meter {
    let bytes = bounds.entry_bytes.saturating_add(TEMPLATE_LINE_COPIES * line.len());
    Meter::new(Budget { steps: bounds.entry_steps, depth: Budget::MAX_DEPTH, bytes })
}

/// Returns the error that fails a query whose templates have exceeded their budget.
pub(super) fn template_error(bounds: &QueryBounds, exceeded: BudgetExceeded) -> Error {
    match exceeded {
        BudgetExceeded::Steps(_) => bounds.entry_steps_error(),
        BudgetExceeded::Bytes(_) => bounds.entry_bytes_error(),
        BudgetExceeded::Depth(_) => Error::invalid(format!("failed to execute query template: {exceeded}")),
    }
}

/// A template sees the labels of the entry as a map.
impl Record for EntryState {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(Value::text(match name {
            ERROR => self.error(),
            ERROR_DETAILS => self.error_details(),
            _ => self.get_by_name(name).unwrap_or_default(),
        }))
    }

    fn fields(&self) -> BTreeMap<String, Value<'_>> {
        self.template_pairs().map(|(name, value)| (name.to_owned(), Value::text(value))).collect()
    }

    fn is_empty(&self) -> bool {
        self.template_pairs().next().is_none()
    }

    fn type_name(&self) -> &'static str {
        "map[string]string"
    }
}

fn drop_labels(state: &mut EntryState, targets: &[NamedMatcher]) {
    for target in targets {
        match state.names.name(target.id) {
            ERROR => {
                if target.accepts(state.error()) {
                    state.clear_error();
                }
            }
            ERROR_DETAILS => {
                if target.accepts(state.error_details()) {
                    state.clear_error_details();
                }
            }
            _ => {
                if state.get(target.id).is_some_and(|value| target.accepts(value)) {
                    state.remove(target.id);
                }
            }
        }
    }
}

fn keep_labels(state: &mut EntryState, targets: &[NamedMatcher]) {
    let removed: SmallVec<NameId, 32> =
        state.label_ids().filter(|id| !targets.iter().any(|target| target.keeps(state, *id))).collect();
    for id in removed {
        state.remove(id);
    }
}

impl NamedMatcher {
    #[inline]
    fn accepts(&self, value: &str) -> bool {
        self.matcher.as_ref().is_none_or(|matcher| matcher.matches(value))
    }

    /// Returns `true` if this operand of `keep` retains the label `id`.
    #[inline]
    fn keeps(&self, state: &EntryState, id: NameId) -> bool {
        self.id == id && (self.matcher.is_none() || self.accepts(state.get(id).unwrap_or_default()))
    }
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

    #[inline]
    fn should_probe(&mut self) -> bool {
        if self.backoff_lines > 0 {
            self.backoff_lines -= 1;
            return false;
        }
        if self.attempts == Self::WINDOW_LINES {
            if self.dropped < Self::WINDOW_LINES / 8 * 7 {
                self.backoff_lines = Self::BACKOFF_LINES;
            }
            self.attempts = 0;
            self.dropped = 0;
        }
        self.backoff_lines == 0
    }
}
