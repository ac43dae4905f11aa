//! Compiles AST stages into a [`Pipeline`], and pushes projections and filters down into its parsers.

use std::sync::Arc;

use super::filter::Filter;
use super::parsers::Parser;
use super::path::{parse_json_path, parse_logfmt_key};
use super::prefilter::Prefilter;
use super::{
    Assignment, ERROR, EntryFilter, NameId, NamedMatcher, Op, ParserHints, ParserStage, Pipeline, Probe,
    check_pattern, check_regexp, line, sanitize, source_names,
};
use crate::ast::{Extraction, LabelFormatValue, NameOrMatcher, Stage, Unwrap};
use crate::error::ParseError;
use crate::template;
use skald_regex::RegexBudget;

/// The labels that a pipeline's consumer reads; `None` means all.
pub(crate) type RequiredLabels = Option<Vec<String>>;

/// Maximum parsers per pipeline. Each copies the filters after it, so memory grows with parsers × filters.
const MAX_PARSERS: usize = 64;
/// Maximum filters pushed down into one parser.
const MAX_PUSHDOWN_FILTERS: usize = 256;

/// Matches ANSI color escape sequences.
pub const ANSI_ESCAPE_PATTERN: &str = concat!(
    "[\u{1b}\u{9b}][[\\]()#;?]*",
    "(?:(?:(?:[a-zA-Z\\d]*(?:;[a-zA-Z\\d]*)*)?\u{7})",
    "|(?:(?:\\d{1,4}(?:;\\d{0,4})*)?[\\dA-PRZcf-ntqry=><~]))"
);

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
        let decolorize = ops.iter().any(|op| matches!(op, Op::Decolorize)).then(|| {
            skald_regex::Regex::new(ANSI_ESCAPE_PATTERN, skald_regex::Mode::Search)
                .expect("ANSI escape pattern is valid")
        });
        let Compiler { names, parser_count, entry_filters } = compiler;
        let reads_entry = !entry_filters.is_empty();
        let has_filters = reads_entry || ops.iter().any(|op| matches!(op, Op::Line(_) | Op::Filter(_)));
        let reads_line = reads_entry || ops.iter().any(Op::reads_line);
        let input_labels = input_labels
            .filter(|_| !reads_entry)
            .map(|ids| ids.iter().map(|id| names[*id as usize].clone()).collect());
        Ok(Arc::new(Pipeline {
            entry_filters,
            stages: ops,
            names,
            parser_count,
            decolorize,
            has_filters,
            input_labels,
            reads_line,
        }))
    }
}

impl Compiler {
    fn intern(&mut self, name: &str) -> NameId {
        let found = self.names.iter().position(|n| n == name);
        found.unwrap_or_else(|| {
            self.names.push(name.to_owned());
            self.names.len() - 1
        }) as NameId
    }

    fn parser_op(&mut self, parser: Parser) -> Result<Op, String> {
        if self.parser_count == MAX_PARSERS {
            return Err(format!("too many parsers in one pipeline (limit {MAX_PARSERS})"));
        }
        self.parser_count += 1;
        Ok(Op::Parse(ParserStage { parser, hints: ParserHints::default(), probe: None, prefilters: vec![] }))
    }

    fn compile_stage(&mut self, stage: &Stage, ops: &mut Vec<Op>) -> Result<(), String> {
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
            Stage::Json(extractions) => {
                let paths = extractions
                    .iter()
                    .map(|e| Ok((self.intern(&e.name), parse_json_path(&e.expression)?)))
                    .collect::<Result<_, String>>()?;
                self.parser_op(Parser::JsonPaths(paths))?
            }
            Stage::Logfmt { strict, keep_empty, extractions } if extractions.is_empty() => {
                self.parser_op(Parser::Logfmt { strict: *strict, keep_empty: *keep_empty })?
            }
            Stage::Logfmt { strict, extractions, .. } => {
                let keys = self.logfmt_keys(extractions)?;
                self.parser_op(Parser::LogfmtKeys { strict: *strict, keys })?
            }
            Stage::Regexp(expression) => {
                // Query parsing already charged this regex to the query's budget.
                let regex = check_regexp(expression, &mut RegexBudget::standalone())?;
                let groups = regex
                    .groups()
                    .iter()
                    .enumerate()
                    .filter_map(|(i, name)| Some((i + 1, self.intern(&sanitize(name.as_deref()?, true)))))
                    .collect();
                self.parser_op(Parser::Regexp(regex, groups))?
            }
            Stage::Pattern(expression) => {
                let pattern = check_pattern(expression)?;
                let names = pattern.names().iter().map(|n| self.intern(n)).collect();
                self.parser_op(Parser::Pattern(pattern, names))?
            }
            Stage::Unpack => self.parser_op(Parser::Unpack)?,
            Stage::LabelFilter(filter) => Op::Filter(Filter::compile(filter, &mut |name| self.intern(name))?),
            Stage::LineFormat(text) => {
                let template = template::parse("line", text);
                Op::LineFormat(template.map_err(|e| format!("invalid line template: {e}"))?)
            }
            Stage::LabelFormat(formats) => {
                let mut out = vec![];
                for (i, format) in formats.iter().enumerate() {
                    if format.name == ERROR {
                        return Err(format!("{ERROR} cannot be formatted"));
                    }
                    if formats[..i].iter().any(|f| f.name == format.name) {
                        return Err(format!(
                            "multiple label name '{}' not allowed in a single format operation",
                            format.name
                        ));
                    }
                }
                for format in formats {
                    let assignment = match &format.value {
                        LabelFormatValue::Rename(source) => Assignment::Rename(self.intern(source)),
                        LabelFormatValue::Template(text) => Assignment::Template(
                            template::parse("label", text)
                                .map_err(|e| format!("invalid template for label '{}': {e}", format.name))?,
                        ),
                    };
                    out.push((self.intern(&format.name), assignment));
                }
                Op::LabelFormat(out)
            }
            Stage::Decolorize => Op::Decolorize,
            Stage::Drop(targets) => Op::Drop(self.named_matchers(targets)),
            Stage::Keep(targets) => Op::Keep(self.named_matchers(targets)),
        };
        ops.push(op);
        Ok(())
    }

    fn logfmt_keys(&mut self, extractions: &[Extraction]) -> Result<Vec<(NameId, String)>, String> {
        extractions
            .iter()
            .map(|e| Ok((self.intern(&e.name), sanitize(&parse_logfmt_key(&e.expression)?, true))))
            .collect()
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

    fn prefilter(&self, parser: &Parser, filter: &Filter) -> Option<Prefilter> {
        let label = filter.single_label()?;
        Prefilter::new(parser, filter, self.names.get(label as usize)?)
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
        let mut filters: Vec<(NameId, Filter)> = vec![];
        // The `filters` that can become prefilters, which test the raw line before parsing: no label-changing
        // stage separates them from the parser.
        let mut adjacent: Vec<Filter> = vec![];
        for (op, stage) in ops.iter_mut().zip(sources).rev() {
            if !matches!(op, Op::Line(_) | Op::Filter(_)) {
                filters.drain(..filters.len().saturating_sub(MAX_PUSHDOWN_FILTERS));
                filters.retain(|(id, _)| !may_change_label(stage, &self.names[*id as usize]));
            }
            if !matches!(op, Op::Line(_) | Op::Filter(_) | Op::Parse(_)) {
                adjacent.clear();
            }
            let mut require = |ids: &mut dyn Iterator<Item = NameId>| {
                if let Some(required) = &mut required {
                    required.extend(ids.filter(|id| !required.contains(id)).collect::<Vec<_>>());
                }
            };
            match op {
                Op::Line(_) | Op::Decolorize => {}
                Op::Parse(ParserStage { parser, hints, probe, prefilters }) => {
                    *prefilters =
                        adjacent.drain(..).rev().filter_map(|f| self.prefilter(parser, &f)).collect();
                    let mut projection = required.clone();
                    if let Some(projection) = &mut projection {
                        projection.sort_unstable();
                        projection.dedup();
                    }
                    let filters: Vec<_> = filters.iter().rev().cloned().collect();
                    let mut labels: Vec<NameId> = filters.iter().map(|(id, _)| *id).collect();
                    labels.sort_unstable();
                    labels.dedup();
                    // A probe is a first pass that extracts only the filtered labels. It pays off only if the
                    // full parse extracts several more.
                    let is_worth_probing =
                        projection.as_ref().is_none_or(|projected| projected.len() > labels.len() + 4);
                    if !labels.is_empty()
                        && is_worth_probing
                        && matches!(parser, Parser::Json | Parser::Logfmt { .. })
                    {
                        let hints = ParserHints { required: Some(labels.clone()), filters: filters.clone() };
                        *probe = Some(Probe { labels, hints });
                    }
                    *hints = ParserHints { required: projection, filters };
                }
                Op::Filter(filter) => {
                    let mut ids = vec![];
                    filter.collect_labels(&mut ids);
                    require(&mut ids.into_iter());
                    if let Some(id) = filter.single_label() {
                        filters.push((id, filter.clone()));
                        adjacent.push(filter.clone());
                    }
                }
                Op::LineFormat(template) => match template.fields() {
                    Some(fields) => {
                        let ids: Vec<NameId> = fields.iter().map(|f| self.intern(f)).collect();
                        require(&mut ids.into_iter());
                    }
                    None => required = None,
                },
                Op::LabelFormat(formats) => {
                    for (_, assignment) in formats.iter() {
                        match assignment {
                            Assignment::Rename(source) => {
                                if let Some(required) = &mut required {
                                    required.push(*source);
                                }
                            }
                            Assignment::Template(template) => match (template.fields(), &mut required) {
                                (Some(fields), Some(required)) => {
                                    required
                                        .extend(fields.iter().map(|f| self.intern(f)).collect::<Vec<_>>());
                                }
                                _ => required = None,
                            },
                        }
                    }
                }
                Op::Drop(targets) => require(
                    &mut targets.iter().filter(|target| target.matcher.is_some()).map(|target| target.id),
                ),
                Op::Keep(targets) => {
                    let kept = targets.iter().map(|target| target.id);
                    match &mut required {
                        // `keep` does not remove the error, so parsers must still look for one.
                        None => required = Some(kept.chain([self.intern(ERROR)]).collect()),
                        Some(required) => required.extend(
                            targets
                                .iter()
                                .filter(|target| target.matcher.is_some())
                                .map(|target| target.id)
                                .collect::<Vec<_>>(),
                        ),
                    }
                }
            }
        }
        required
    }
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
        Stage::Regexp(_) | Stage::Pattern(_) | Stage::Unpack => false,
        Stage::LineFilter(_) | Stage::LabelFilter(_) | Stage::LineFormat(_) | Stage::Decolorize => false,
    }
}

/// Returns the labels that `unwrap` and its post-filters read.
pub(crate) fn unwrap_labels(unwrap: &Unwrap) -> Vec<String> {
    let filters = unwrap.filters.iter().flat_map(|filter| filter.label_names());
    std::iter::once(&*unwrap.label).chain(filters).map(str::to_owned).collect()
}
