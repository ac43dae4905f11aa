//! Pipelines: the stages that an entry runs through between the store and the answer.
//!
//! A [`Pipeline`] is compiled once per query and shared; each task runs it through a [`PipelineTask`] of its own, which
//! holds the buffers and caches. Parsers extract only the labels that later stages or the answer name.

mod compile;
mod extract;
mod field_reader;
mod filter;
mod ip;
mod json_paths;
mod json_scan;
mod keys;
mod known_fields;
pub(crate) mod labels;
pub(crate) mod line;
mod logfmt_scan;
mod parsers;
mod path;
pub(crate) mod pattern;
mod reduce;
mod skim;

use std::sync::Arc;

use bytes::Bytes;
use skald_gotext::{Budget, BudgetExceeded, Meter, Template};
use skald_model::regex::{Mode, Regex, RegexBudget};
use skald_model::{
    Cancellation, EntryLabels, Error, Labels, LabelsRef, LineFilter, Matcher, MetadataNeeds, QueryBounds,
    Timestamp,
};

pub(crate) use compile::{Needs, unwrap_labels};
pub use field_reader::field_readers;
pub(crate) use filter::Filter;
pub(crate) use json_paths::json_paths;
pub(crate) use known_fields::write_stand_in;
pub use known_fields::{FieldFilter, FieldFilterTask};
pub(crate) use labels::{Category, DUPLICATE_SUFFIX, EntryState, NameId, pack, sanitize};
pub use labels::{ERROR, ERROR_DETAILS};
use parsers::{Parser, ParserCache};
use skim::Skim;

use crate::template::{TemplateEntry, execute};

/// The value of `__error__` if a template fails.
const TEMPLATE_ERROR: &str = "TemplateFormatErr";

/// A compiled pipeline.
#[derive(Debug)]
pub struct Pipeline {
    stages: Vec<Op>,
    /// Names that stages know by number.
    names: Vec<String>,
    parsers: usize,
    decolorize: Option<Regex>,
    /// A stage may drop entries.
    has_filters: bool,
    /// The labels that the stages and the answer read of an entry before any stage has run; `None` for all.
    reads: Needs,
    /// A stage reads or changes the line, or reads the time.
    reads_line: bool,
    /// A filter looks at `__error__`. Only then do templates see the error of an entry without labels of its own.
    filters_errors: bool,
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
    Drop(Vec<Pick>),
    Keep(Vec<Pick>),
}

impl Op {
    /// Returns true if the stage reads or changes the line, or reads the time.
    fn reads_line(&self) -> bool {
        match self {
            Op::Line(_) | Op::Parse(_) | Op::LineFormat(_) | Op::Decolorize => true,
            Op::LabelFormat(formats) => formats.iter().any(|(_, a)| matches!(a, Assignment::Template(_))),
            Op::Filter(_) | Op::Drop(_) | Op::Keep(_) => false,
        }
    }
}

/// A parser with what is known of the stages after it.
#[derive(Debug)]
struct ParserStage {
    parser: Parser,
    hints: Hints,
    probe: Option<Probe>,
    skims: Vec<Skim>,
}

#[derive(Debug)]
enum Assignment {
    Rename(NameId),
    Template(Template),
}

#[derive(Debug)]
struct Pick {
    id: NameId,
    matcher: Option<Matcher>,
}

/// The labels that a parser may leave out, and filters that it applies itself.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    /// The labels that later stages or the answer read; `None` for all.
    needs: Option<Vec<NameId>>,
    /// Simple filters on single labels that come later: when one fails on a fresh label, the line is done for.
    filters: Vec<(NameId, Filter)>,
}

/// A first run of a parser for nothing but the labels of simple filters, where most lines are expected to fail one:
/// those that pass are parsed again for everything.
#[derive(Debug)]
pub(crate) struct Probe {
    labels: Vec<NameId>,
    hints: Hints,
}

/// Counts probes, to stop those that do not pay.
#[derive(Debug, Default)]
struct ProbeCounts {
    tried: u32,
    dropped: u32,
    /// Lines not to be probed, because too many passed.
    paused: u32,
}

impl ProbeCounts {
    const ROUND: u32 = 256;
    const PAUSE: u32 = 16 * 1024;

    fn is_due(&mut self) -> bool {
        if self.paused > 0 {
            self.paused -= 1;
            return false;
        }
        if self.tried == Self::ROUND {
            if self.dropped < Self::ROUND / 8 * 7 {
                self.paused = Self::PAUSE;
            }
            (self.tried, self.dropped) = (0, 0);
        }
        self.paused == 0
    }
}

/// An entry behind the pipeline.
#[derive(Clone, Debug)]
pub struct ProcessedEntry {
    /// The line as the stages left it.
    pub line: Bytes,
    /// Its labels; entries with equal sets share them.
    pub labels: Arc<EntryLabels>,
}

/// A pipeline at work in one task, with its buffers and caches.
#[derive(Debug)]
pub struct PipelineTask {
    pipeline: Arc<Pipeline>,
    pub(crate) state: EntryState,
    /// Two for each parser: for its probe, and for itself.
    caches: Vec<(ParserCache, ParserCache)>,
    probes: Vec<ProbeCounts>,
    /// The line, once a stage has changed it.
    line: Vec<u8>,
    spare: Vec<u8>,
    bounds: QueryBounds,
    cancellation: Cancellation,
    /// The reason why the last entry was not run to its end.
    failure: Option<Error>,
}

impl Pipeline {
    /// Returns the structured metadata that the stages and the answer look at.
    pub(crate) fn metadata_needs(&self) -> MetadataNeeds {
        metadata_needs(&self.reads)
    }

    /// Returns true if a stage reads or changes the line, or reads the time. If not, entries with the same labels fare alike.
    pub(crate) fn reads_line(&self) -> bool {
        self.reads_line
    }

    /// Returns true if any stage is left to run.
    pub(crate) fn has_stages(&self) -> bool {
        !self.stages.is_empty()
    }

    /// Returns a task that runs this pipeline. [`PipelineTask::hold_to`] says how long.
    pub fn task(self: &Arc<Self>) -> PipelineTask {
        let mut task = PipelineTask {
            pipeline: self.clone(),
            state: EntryState::default(),
            caches: vec![],
            probes: vec![],
            line: vec![],
            spare: vec![],
            bounds: QueryBounds::default(),
            cancellation: Cancellation::default(),
            failure: None,
        };
        task.reset();
        task
    }
}

/// Returns the names under which a label may be stored: its own, and those without the suffix that it gets beside another label.
pub(crate) fn origins(label: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(label), |name| name.strip_suffix(DUPLICATE_SUFFIX))
}

/// Returns the structured metadata that labels with these names may come from. A label that would hide one of the stream gets
/// another name.
pub(crate) fn metadata_needs(labels: &Needs) -> MetadataNeeds {
    let Some(labels) = labels else { return MetadataNeeds::All };
    let mut names: Vec<String> = labels.iter().flat_map(|label| origins(label)).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    MetadataNeeds::Names(names.into())
}

impl PipelineTask {
    fn reset(&mut self) {
        self.state = self.state.successor();
        self.state.shows_errors = self.pipeline.filters_errors;
        for name in &self.pipeline.names {
            self.state.names.id(name);
        }
        self.caches = (0..self.pipeline.parsers).map(|_| Default::default()).collect();
        self.probes = (0..self.pipeline.parsers).map(|_| ProbeCounts::default()).collect();
    }

    /// Sets the bounds of what the stages may make of an entry, and the sign that ends the task. Without it the bounds are
    /// those of [`QueryBounds::default`], and nothing ends the task.
    pub fn hold_to(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        self.bounds = bounds;
        self.cancellation = cancellation.clone();
    }

    /// Returns true if no filter of the pipeline drops the entry.
    ///
    /// # Errors
    /// Fails if the entry takes more than the bounds allow (unless there is no filter), and once the task is cancelled.
    pub fn accepts(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<bool, Error> {
        if !self.pipeline.has_filters {
            return self.cancellation.check().map(|()| true);
        }
        match self.run(timestamp, line, stream, metadata) {
            Some(_) => Ok(true),
            None => self.dropped().map(|()| false),
        }
    }

    /// Runs an entry through the pipeline; `None` if a filter dropped it.
    ///
    /// # Errors
    /// Fails as [`PipelineTask::accepts`] does.
    pub fn process(
        &mut self,
        timestamp: Timestamp,
        line: &Bytes,
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<Option<ProcessedEntry>, Error> {
        let Some(changed) = self.run(timestamp, line, stream, metadata) else {
            return self.dropped().map(|()| None);
        };
        let line = if changed { Bytes::copy_from_slice(&self.line) } else { line.clone() };
        Ok(Some(ProcessedEntry { line, labels: self.state.finish() }))
    }

    /// Returns an error if it was no filter that dropped the last entry.
    pub(crate) fn dropped(&mut self) -> Result<(), Error> {
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Runs an entry through the pipeline and leaves its labels in `state`. Returns true if a stage has changed the
    /// line, and `None` if a filter dropped the entry or [`PipelineTask::dropped`] knows why.
    pub(crate) fn run(
        &mut self,
        timestamp: Timestamp,
        input: &[u8],
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Option<bool> {
        if self.state.is_overgrown() {
            self.reset();
        }
        if let Err(cancelled) = self.cancellation.check() {
            self.failure = Some(cancelled);
            return None;
        }
        let Self { pipeline, state, caches, probes, line: own_line, spare, bounds, cancellation, failure } =
            self;
        state.begin(stream, metadata);
        state.make_room(bounds.entry_bytes.saturating_add(2 * input.len()));
        // All templates of the pipeline share the entry's budget.
        let mut meter = None;
        let mut changed = false;
        let mut parser = 0;
        for stage in &pipeline.stages {
            let line: &[u8] = if changed { own_line } else { input };
            match stage {
                Op::Line(filter) => {
                    if !filter.matches(line) {
                        return None;
                    }
                }
                Op::Parse(ParserStage { parser: p, hints, probe, skims }) => {
                    let (probe_cache, cache) = &mut caches[parser];
                    let counts = &mut probes[parser];
                    parser += 1;
                    let fresh = |s: &Skim| !state.is_touched(s.label) && !state.base_has(s.label);
                    if !skims.is_empty()
                        && !state.has_error()
                        && state.details().is_empty()
                        && skims.iter().any(|s| fresh(s) && s.rejects(line))
                    {
                        return None;
                    }
                    if let Some(probe) = probe
                        && !state.has_error()
                        && state.details().is_empty()
                        && !probe.labels.iter().any(|id| state.is_touched(*id))
                        && counts.is_due()
                    {
                        counts.tried += 1;
                        let mark = state.mark();
                        if let parsers::Outcome::Drop = p.run(line, state, probe_cache, &probe.hints, spare) {
                            counts.dropped += 1;
                            return None;
                        }
                        state.roll_back(mark);
                    }
                    spare.clear();
                    match p.run(line, state, cache, hints, spare) {
                        parsers::Outcome::Done => {}
                        parsers::Outcome::Drop => return None,
                        parsers::Outcome::NewLine => {
                            std::mem::swap(own_line, spare);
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
                    spare.clear();
                    let meter = meter.get_or_insert_with(|| meter_of(bounds, input));
                    match execute(
                        template,
                        state,
                        TemplateEntry { line, timestamp, cancellation },
                        meter,
                        spare,
                    ) {
                        Ok(()) => {
                            std::mem::swap(own_line, spare);
                            changed = true;
                        }
                        Err(e) => state.fail(TEMPLATE_ERROR, Some(&e)),
                    }
                }
                Op::LabelFormat(formats) => {
                    let meter = meter.get_or_insert_with(|| meter_of(bounds, input));
                    label_format(
                        state,
                        formats,
                        TemplateEntry { line, timestamp, cancellation },
                        meter,
                        spare,
                    );
                }
                Op::Decolorize => {
                    if let Some(regex) = &pipeline.decolorize
                        && memchr::memchr2(0x1b, 0xc2, line).is_some()
                    {
                        spare.clear();
                        let mut end = 0;
                        for found in regex.engine().find_iter(line) {
                            spare.extend_from_slice(&line[end..found.start()]);
                            end = found.end();
                        }
                        spare.extend_from_slice(&line[end..]);
                        std::mem::swap(own_line, spare);
                        changed = true;
                    }
                }
                Op::Drop(picks) => drop_labels(state, picks),
                Op::Keep(picks) => keep_labels(state, picks),
            }
            if let Some(exceeded) = meter.as_ref().and_then(Meter::exceeded) {
                *failure = Some(template_error(bounds, exceeded));
                return None;
            }
        }
        if state.is_full() {
            *failure = Some(bounds.entry_error());
            return None;
        }
        Some(changed)
    }

    /// Returns the line as the last [`PipelineTask::run`] left it, if it said that it changed it.
    pub(crate) fn line(&self) -> &[u8] {
        &self.line
    }
}

/// Returns a meter for the templates that run over one entry. They may copy a long line several times.
fn meter_of(bounds: &QueryBounds, line: &[u8]) -> Meter {
    let bytes = bounds.entry_bytes.saturating_add(8 * line.len());
    Meter::new(Budget { steps: bounds.entry_steps, depth: Budget::DEPTH_MAX, bytes })
}

fn template_error(bounds: &QueryBounds, exceeded: BudgetExceeded) -> Error {
    match exceeded {
        BudgetExceeded::Steps(_) => bounds.steps_error(),
        BudgetExceeded::Bytes(_) => bounds.entry_error(),
        BudgetExceeded::Depth(_) => Error::invalid(format!("a template of the query fails: {exceeded}")),
    }
}

fn label_format(
    state: &mut EntryState,
    formats: &[(NameId, Assignment)],
    entry: TemplateEntry<'_>,
    meter: &mut Meter,
    spare: &mut Vec<u8>,
) {
    // Templates see the labels as they were before the stage set any.
    let mut results: smallvec::SmallVec<[(NameId, Vec<u8>); 2]> = Default::default();
    let mut failed = None;
    for (id, assign) in formats {
        match assign {
            Assignment::Rename(source) => {
                for (id, value) in results.drain(..) {
                    state.set(Category::Parsed, id, &value);
                }
                state.rename(*source, *id);
            }
            Assignment::Template(template) => {
                spare.clear();
                match execute(template, state, entry, meter, spare) {
                    Ok(()) if formats.len() == 1 => state.set(Category::Parsed, *id, spare),
                    Ok(()) => results.push((*id, spare.clone())),
                    Err(e) => failed = Some(e),
                }
            }
        }
    }
    for (id, value) in results {
        state.set(Category::Parsed, id, &value);
    }
    if let Some(e) = failed {
        state.fail(TEMPLATE_ERROR, Some(&e));
    }
}

fn drop_labels(state: &mut EntryState, picks: &[Pick]) {
    for pick in picks {
        let passes = |value: &str| pick.matcher.as_ref().is_none_or(|m| m.matches(value));
        match state.names.name(pick.id) {
            ERROR => {
                if passes(state.error()) {
                    state.clear_error();
                }
            }
            ERROR_DETAILS => {
                if passes(state.details()) {
                    state.clear_details();
                }
            }
            _ => {
                if state.get(pick.id).is_some_and(passes) {
                    state.remove(pick.id);
                }
            }
        }
    }
}

fn keep_labels(state: &mut EntryState, picks: &[Pick]) {
    let keeps = |id: NameId| {
        picks.iter().any(|p| {
            p.id == id && p.matcher.as_ref().is_none_or(|m| m.matches(state.get(id).unwrap_or_default()))
        })
    };
    let gone: smallvec::SmallVec<[NameId; 32]> = state.ids().filter(|id| !keeps(*id)).collect();
    for id in gone {
        state.remove(id);
    }
}

/// The labels of entries that no stage touches: the stream's and the metadata's, where a name that both have gets a
/// suffix, as Loki does.
#[derive(Debug, Default)]
pub struct PlainLabels {
    state: EntryState,
}

impl PlainLabels {
    /// Returns the labels of an entry of `stream` with `metadata`; equal sets are shared.
    pub fn labels(&mut self, stream: &Labels, metadata: LabelsRef<'_>) -> Arc<EntryLabels> {
        if self.state.is_overgrown() {
            self.state = EntryState::default();
        }
        self.state.begin(stream, metadata);
        self.state.finish()
    }
}

/// Checks the expression of a `regexp` stage; the error has Loki's words.
pub(crate) fn check_regexp(expression: &str, budget: &mut RegexBudget) -> Result<Regex, String> {
    let regex = budget.compile(expression, Mode::Search)?;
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

/// Checks the expression of a `pattern` stage; the error has Loki's words.
pub(crate) fn check_pattern(expression: &str) -> Result<pattern::Pattern, String> {
    pattern::Pattern::parser(expression)
}

#[cfg(test)]
mod tests;
