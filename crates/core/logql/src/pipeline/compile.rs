//! Compiles AST stages into a [`Pipeline`], and pushes projections and filters down into its parsers.
//!
//! For `| json | level="error"`, the `json` parser can receive:
//!
//! - *Hints*: the labels that later stages read, so that it skips other keys, and the filter, so that it stops as soon
//!   as `level` fails.
//! - A [prefilter](super::stages), which rejects most lines before parsing.
//! - A [probe](super::stages), which extracts only `level`. Only lines that pass are parsed in full.
//!
//! *Entry filters* (`anywhere()` and `field()`) test the stored entry, so they are kept apart from the other stages.

use std::sync::Arc;

use skald_gotext::Template;
use skald_regex::RegexBudget;

use super::filter::Filter;
use super::parsers::Parser;
use super::path::{parse_json_path, parse_logfmt_key};
use super::pattern::Pattern;
use super::prefilter::Prefilter;
use super::{
    Assignment, ERROR, EntryFilter, NameId, NamedMatcher, Op, ParserHints, ParserStage, Pipeline, Probe,
    StageError, check_regexp, line, sanitize, source_names,
};
use crate::ast::{Extraction, LabelFormat, LabelFormatValue, NameOrMatcher, Stage, Unwrap};
use crate::error::ParseError;
use crate::template;

/// The labels that a pipeline's consumer reads; `None` means all.
pub(crate) type RequiredLabels = Option<Vec<String>>;

/// Maximum parsers per pipeline. Each copies the filters after it, so memory grows with parsers × filters.
const MAX_PARSERS: usize = 64;
/// Maximum filters pushed down into one parser.
const MAX_PUSHDOWN_FILTERS: usize = 256;
/// A probe pays off only if the full parse extracts more than this many further labels.
const PROBE_BREAK_EVEN_LABELS: usize = 4;

#[derive(Default)]
struct Compiler {
    names: Vec<String>,
    parser_count: usize,
    entry_filters: Vec<EntryFilter>,
}

impl Pipeline {
    /// Compiles `stages`. An invalid stage yields the error that Loki reports lazily, at its first entry.
    pub(crate) fn compile(stages: &[Stage], required: &RequiredLabels) -> Result<Arc<Self>, ParseError> {
        Self::compile_with(stages, &[], required)
    }

    /// Returns a pipeline without stages.
    pub(crate) fn empty(required: &RequiredLabels) -> Arc<Self> {
        Self::compile(&[], required).expect("only stages can be invalid")
    }

    /// Like [`Pipeline::compile`], but interns `names` first, so that the caller can look them up by ID.
    pub(crate) fn compile_with(
        stages: &[Stage],
        names: &[&str],
        required: &RequiredLabels,
    ) -> Result<Arc<Self>, ParseError> {
        let mut compiler = Compiler::default();
        for name in names {
            compiler.intern(name);
        }

        let mut ops = Vec::with_capacity(stages.len());
        // The stage that each of `ops` was compiled from.
        let mut sources = Vec::with_capacity(stages.len());
        for stage in stages {
            compiler
                .compile_stage(stage, &mut ops)
                .map_err(|reason| ParseError::invalid_stage(stage, reason))?;
            sources.resize(ops.len(), stage);
        }
        let input_labels = compiler.push_down(&mut ops, &sources, required);

        let Compiler { names, parser_count, entry_filters, .. } = compiler;
        let reads_entry = !entry_filters.is_empty();
        let has_filters = reads_entry || ops.iter().any(|op| matches!(op, Op::Line(_) | Op::Filter(_)));
        let reads_line = reads_entry || ops.iter().any(Op::reads_line);
        let input_labels = input_labels.map(|ids| ids.iter().map(|id| names[*id as usize].clone()).collect());

        Ok(Arc::new(Pipeline {
            entry_filters,
            stages: ops,
            names,
            parser_count,
            has_filters,
            input_labels,
            reads_line,
        }))
    }
}

impl Compiler {
    /// Appends the operations of `stage` to `ops`. A line filter may have none or several.
    fn compile_stage(&mut self, stage: &Stage, ops: &mut Vec<Op>) -> Result<(), StageError> {
        let op = match stage {
            Stage::LineFilter(filter) if filter.is_entry_filter() => {
                self.entry_filters.push(EntryFilter::new(filter)?);
                return Ok(());
            }
            Stage::LineFilter(filter) => {
                ops.extend(line::lower(filter)?.into_iter().map(Op::Line));
                return Ok(());
            }
            Stage::Json(extractions) if extractions.is_empty() => self.parser_op(Parser::Json)?,
            Stage::Json(extractions) => self.json_paths_op(extractions)?,
            Stage::Logfmt { strict, keep_empty, extractions } if extractions.is_empty() => {
                self.parser_op(Parser::Logfmt { strict: *strict, keep_empty: *keep_empty })?
            }
            Stage::Logfmt { strict, extractions, .. } => {
                let keys = self.logfmt_keys(extractions)?;
                self.parser_op(Parser::LogfmtKeys { strict: *strict, keys })?
            }
            Stage::Regexp(expression) => self.regexp_op(expression)?,
            Stage::Pattern(expression) => {
                let pattern = Pattern::for_parser(expression)?;
                let names = pattern.names().iter().map(|n| self.intern(n)).collect();
                self.parser_op(Parser::Pattern(pattern, names))?
            }
            Stage::Field(name) => {
                let label = self.intern(&sanitize(name));
                self.parser_op(Parser::Field(name.clone(), label))?
            }
            Stage::Unpack => self.parser_op(Parser::Unpack)?,
            Stage::LabelFilter(filter) => Op::Filter(Filter::compile(filter, &mut |name| self.intern(name))?),
            Stage::LineFormat(text) => {
                let template = template::parse("line", text)
                    .map_err(|error| StageError(format!("invalid line template: {error}")))?;
                Op::LineFormat(template)
            }
            Stage::LabelFormat(formats) => self.label_format_op(formats)?,
            Stage::Decolorize => Op::Decolorize,
            Stage::Drop(targets) => Op::Drop(self.named_matchers(targets)),
            Stage::Keep(targets) => Op::Keep(self.named_matchers(targets)),
        };

        ops.push(op);
        Ok(())
    }

    fn json_paths_op(&mut self, extractions: &[Extraction]) -> Result<Op, StageError> {
        let mut paths = vec![];
        for Extraction { name, expression } in extractions {
            paths.push((self.intern(name), parse_json_path(expression)?));
        }
        self.parser_op(Parser::JsonPaths(paths))
    }

    fn logfmt_keys(&mut self, extractions: &[Extraction]) -> Result<Vec<(NameId, String)>, StageError> {
        let mut keys = vec![];
        for Extraction { name, expression } in extractions {
            let key = parse_logfmt_key(expression)?;
            keys.push((self.intern(name), sanitize(&key)));
        }
        Ok(keys)
    }

    fn regexp_op(&mut self, expression: &str) -> Result<Op, StageError> {
        // Query parsing already charged this regex to the query's budget.
        let regex = check_regexp(expression, &mut RegexBudget::standalone())?;
        let mut groups = vec![];
        for (name, group) in regex.groups().iter().zip(1..) {
            if let Some(name) = name {
                groups.push((group, self.intern(&sanitize(name))));
            }
        }
        self.parser_op(Parser::Regexp(regex, groups))
    }

    fn parser_op(&mut self, parser: Parser) -> Result<Op, StageError> {
        let index = self.parser_count;
        if index == MAX_PARSERS {
            return Err(StageError(format!("too many parsers in one pipeline (limit {MAX_PARSERS})")));
        }
        self.parser_count += 1;
        Ok(Op::Parse(ParserStage {
            index,
            parser,
            hints: ParserHints::default(),
            probe: None,
            prefilters: vec![],
        }))
    }

    fn label_format_op(&mut self, formats: &[LabelFormat]) -> Result<Op, StageError> {
        for (i, format) in formats.iter().enumerate() {
            if format.name == ERROR {
                return Err(StageError(format!("{ERROR} cannot be formatted")));
            }
            if formats[..i].iter().any(|earlier| earlier.name == format.name) {
                return Err(StageError(format!(
                    "multiple label name '{}' not allowed in a single format operation",
                    format.name
                )));
            }
        }

        let mut assignments = vec![];
        for LabelFormat { name, value } in formats {
            let assignment = match value {
                LabelFormatValue::Rename(source) => Assignment::Rename(self.intern(source)),
                LabelFormatValue::Template(text) => template::parse("label", text)
                    .map(Assignment::Template)
                    .map_err(|reason| StageError(format!("invalid template for label '{name}': {reason}")))?,
            };
            assignments.push((self.intern(name), assignment));
        }
        Ok(Op::LabelFormat(assignments))
    }

    fn named_matchers(&mut self, targets: &[NameOrMatcher]) -> Vec<NamedMatcher> {
        targets
            .iter()
            .map(|target| match target {
                NameOrMatcher::Name(name) => NamedMatcher { id: self.intern(name), matcher: None },
                NameOrMatcher::Matcher(m) => {
                    NamedMatcher { id: self.intern(&m.name), matcher: Some(m.clone()) }
                }
            })
            .collect()
    }

    /// Walks the stages backward to compute the projection and filters of each parser. Returns the labels
    /// that are required as input to the first stage; `None` means all.
    fn push_down(
        &mut self,
        ops: &mut [Op],
        sources: &[&Stage],
        required: &RequiredLabels,
    ) -> Option<Vec<NameId>> {
        let mut required: Option<Vec<NameId>> =
            required.as_ref().map(|names| names.iter().map(|n| self.intern(n)).collect());
        // The single-label filters after the current stage whose labels reach them unchanged. The nearest is last.
        let mut filters: Vec<(NameId, Filter)> = vec![];
        // The `filters` that can become prefilters, which test the raw line before parsing: no label-changing
        // stage separates them from the parser.
        let mut adjacent: Vec<Filter> = vec![];

        for (op, stage) in ops.iter_mut().zip(sources).rev() {
            if !matches!(op, Op::Line(_) | Op::Filter(_)) {
                // Keep only the nearest filters, and of those only the ones that can move before this stage.
                filters.drain(..filters.len().saturating_sub(MAX_PUSHDOWN_FILTERS));
                filters.retain(|(id, _)| !may_change_label(stage, &self.names[*id as usize]));
            }
            if !matches!(op, Op::Line(_) | Op::Filter(_) | Op::Parse(_)) {
                adjacent.clear();
            }

            match op {
                Op::Parse(parse) => {
                    parse.prefilters = adjacent
                        .drain(..)
                        .rev()
                        .filter_map(|filter| self.prefilter(&parse.parser, &filter))
                        .collect();
                    parse.hints = ParserHints {
                        required: required.clone().map(sorted_unique),
                        filters: filters.iter().rev().cloned().collect(),
                    };
                    parse.probe = plan_probe(&parse.parser, &parse.hints);
                }
                Op::Filter(filter) => {
                    if let Some(id) = filter.single_label() {
                        filters.push((id, filter.clone()));
                        adjacent.push(filter.clone());
                    }
                }
                _ => {}
            }
            required = self.required_before(op, required);
        }
        required
    }

    fn prefilter(&self, parser: &Parser, filter: &Filter) -> Option<Prefilter> {
        let label = filter.single_label()?;
        Prefilter::new(parser, filter, self.names.get(label as usize)?)
    }

    /// Returns the labels that are required before `op`, given those required after it. `None` means all.
    fn required_before(&mut self, op: &Op, after: Option<Vec<NameId>>) -> Option<Vec<NameId>> {
        let mut read = vec![];
        match op {
            Op::Line(_) | Op::Decolorize | Op::Parse(_) => {}
            Op::Filter(filter) => filter.collect_labels(&mut read),
            Op::LineFormat(template) => read = self.template_labels(template)?,
            Op::LabelFormat(_) if after.is_none() => return None,
            Op::LabelFormat(formats) => {
                for (_, assignment) in formats {
                    match assignment {
                        Assignment::Rename(source) => read.push(*source),
                        Assignment::Template(template) => read.extend(self.template_labels(template)?),
                    }
                }
            }
            Op::Keep(targets) if after.is_none() => {
                // `keep` does not remove the error, so parsers must still look for one.
                let kept = targets.iter().map(|target| target.id);
                return Some(kept.chain([self.intern(ERROR)]).collect());
            }
            Op::Drop(targets) | Op::Keep(targets) => {
                read.extend(targets.iter().filter(|target| target.matcher.is_some()).map(|target| target.id));
            }
        }

        let mut required = after?;
        read.retain(|id| !required.contains(id));
        required.extend(read);
        Some(required)
    }

    /// Returns the labels that `template` reads, or `None` if it may read any.
    fn template_labels(&mut self, template: &Template) -> Option<Vec<NameId>> {
        Some(template.fields()?.iter().map(|field| self.intern(field)).collect())
    }

    fn intern(&mut self, name: &str) -> NameId {
        if let Some(index) = self.names.iter().position(|known| known == name) {
            return index as NameId;
        }
        self.names.push(name.to_owned());
        self.names.len() as NameId - 1
    }
}

/// Returns a first pass that extracts only the filtered labels, if that is likely to pay off.
fn plan_probe(parser: &Parser, hints: &ParserHints) -> Option<Probe> {
    if hints.filters.is_empty() || !matches!(parser, Parser::Json | Parser::Logfmt { .. }) {
        return None;
    }

    let labels = sorted_unique(hints.filters.iter().map(|(id, _)| *id).collect());
    if let Some(required) = &hints.required
        && required.len() <= labels.len() + PROBE_BREAK_EVEN_LABELS
    {
        return None;
    }

    let hints = ParserHints { required: Some(labels.clone()), filters: hints.filters.clone() };
    Some(Probe { labels, hints })
}

fn sorted_unique(mut ids: Vec<NameId>) -> Vec<NameId> {
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// Returns `true` if `stage` may overwrite or remove the label `name` once a parser has extracted it.
pub(crate) fn may_change_label(stage: &Stage, name: &str) -> bool {
    match stage {
        Stage::LabelFormat(formats) => formats.iter().any(|format| {
            format.name == name || matches!(&format.value, LabelFormatValue::Rename(source) if source == name)
        }),
        Stage::Drop(targets) => targets.iter().any(|target| match target {
            NameOrMatcher::Name(dropped) => dropped == name,
            NameOrMatcher::Matcher(matcher) => &*matcher.name == name,
        }),
        Stage::Keep(targets) => {
            !targets.iter().any(|target| matches!(target, NameOrMatcher::Name(kept) if kept == name))
        }
        // Explicit extractions overwrite their labels. All other parsers keep the first extracted value.
        Stage::Json(extractions) | Stage::Logfmt { extractions, .. } => {
            extractions.iter().any(|e| source_names(name).any(|source| source == e.name))
        }
        Stage::Regexp(_) | Stage::Pattern(_) | Stage::Field(_) | Stage::Unpack => false,
        Stage::LineFilter(_) | Stage::LabelFilter(_) | Stage::LineFormat(_) | Stage::Decolorize => false,
    }
}

/// Returns the labels that `unwrap` and its post-filters read.
pub(crate) fn unwrap_labels(unwrap: &Unwrap) -> Vec<String> {
    let filters = unwrap.filters.iter().flat_map(|filter| filter.label_names());
    std::iter::once(&*unwrap.label).chain(filters).map(str::to_owned).collect()
}
