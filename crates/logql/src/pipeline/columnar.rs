//! Vectorized evaluation of a pipeline on column batches.
//!
//! There is no second implementation of the stages. Rows are grouped into *classes* that the pipeline cannot tell
//! apart, and the pipeline runs on one row of each class:
//!
//! 1. Each dictionary value gets a class. If only filters and `unwrap` read a label, values with the same outcome
//!    share one. Otherwise each value has its own.
//! 2. The classes of a row's values are combined into the class of the row.
//! 3. The first row of a class goes through the stages. A parser takes the row's fields instead of its line.
//!
//! If a parser needs something that the columns lack, the caller runs the pipeline on the lines of that class.
//!
//! A *field* is a value that `json` or `logfmt` extracted when the line was stored. Columns are
//! dictionary-encoded: a *code* is an index into the dictionary.

use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::{
    Cancellation, ColumnBatch, ColumnProjection, ColumnSource, DictionaryColumn, FieldRef, LabelProjection,
    Labels, LabelsRef, LineFormat, QueryBounds,
};

use super::keys::json_path_field;
use super::parsers::Parser;
use super::path::Step;
use super::{Assignment, ERROR, ERROR_DETAILS, Filter, NameId, Op, Pipeline, PipelineTask, source_names};
use crate::ast::{LabelFilter, LabelFormatValue, Stage};

/// Maximum number of a query's filters that are evaluated on columns.
const MAX_COLUMN_FILTERS: usize = 16;
/// Maximum number of labels that a pipeline may read to be evaluated on columns. Planning is quadratic in it.
const MAX_INPUT_LABELS: usize = 64;
/// Combined classes are indexes into a table while there are at most this many, and hash keys beyond that.
const MAX_DENSE_CLASSES: usize = 1 << 17;
/// With this many selected rows per dictionary value, classifying all values is cheaper than finding the used ones.
const MIN_ROWS_PER_CODE: usize = 8;
/// Marks a code that no selected row has.
const UNSET: u32 = u32::MAX;
/// Longer values of a key column go through the pipeline, which enforces the size limits.
const MAX_KEY_VALUE_BYTES: usize = 512;

/// Why a pipeline cannot be evaluated on columns, for EXPLAIN.
pub type Unsupported = &'static str;

/// The columns that a pipeline reads, and how.
#[derive(Debug)]
pub(crate) struct ColumnPlan {
    pub(crate) projection: ColumnProjection,
    /// Indexed like `projection.fields`.
    fields: Vec<FieldInput>,
    /// By label name.
    usages: FxHashMap<String, Usage>,
}

/// A field that a parser reads.
#[derive(Debug)]
struct FieldInput {
    /// The label that the parser sets, before any suffix for a collision.
    label: String,
    /// The path, for `json label="a.b"`.
    path: Option<Vec<Step>>,
}

/// What a query can observe of a label's value, apart from whether it has one.
#[derive(Clone, Debug, Default)]
struct Usage {
    /// The value itself.
    is_exact: bool,
    /// The value as a grouping label of the same name.
    is_output: bool,
    /// The outcome of these single-label filters.
    filters: Vec<Filter>,
    /// The value as a sample, which does not affect the series.
    is_sample: bool,
}

/// The fields of one row, which a parser takes instead of the line.
pub(crate) struct RowFields<'a> {
    pub(super) format: LineFormat,
    plan: &'a ColumnPlan,
    /// Indexed like [`ColumnPlan::fields`].
    columns: &'a [FieldColumn<'a>],
    row: u32,
}

/// The column of a field: `Ok(None)` if no row has the field, and an error if it is only available from lines.
pub(super) type FieldColumn<'a> = Result<Option<&'a DictionaryColumn>, NeedsLine>;

/// The columns are not sufficient to evaluate a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NeedsLine;

/// The selected rows of a batch, grouped into classes.
pub(crate) struct RowClasses<'a> {
    pub(crate) batch: &'a ColumnBatch,
    plan: &'a ColumnPlan,
    /// The class of each row, below `count`.
    pub(crate) classes: Vec<u32>,
    pub(crate) count: usize,
    /// The columns whose values are samples, each with the sample value of every code.
    pub(crate) samples: Vec<(ColumnSource, &'a DictionaryColumn, Vec<f64>)>,
    pub(crate) key: Option<KeyColumn<'a>>,
    formats: Option<&'a DictionaryColumn>,
    fields: Vec<FieldColumn<'a>>,
    /// The stream labels of the row evaluated last.
    stream: Labels,
    scratch: Vec<u8>,
}

/// The column of the grouping label with the most values, among those that the pipeline only filters and passes on.
///
/// Rows of one *base class* differ at most in their value of this column, and the pipeline treats them alike.
pub(crate) struct KeyColumn<'a> {
    pub(crate) label: &'a str,
    pub(crate) source: ColumnSource,
    pub(crate) column: &'a DictionaryColumn,
    pub(crate) base_count: usize,
    /// Whether the class of a row is its base class times the number of codes, plus its code.
    pub(crate) is_dense: bool,
    /// The base class of each row. Empty if there is only one.
    base_classes: Vec<u32>,
}

/// A column that the pipeline reads.
struct Input<'a, 'u> {
    label: &'a str,
    source: ColumnSource,
    column: &'a DictionaryColumn,
    usage: &'u Usage,
    is_key: bool,
}

impl KeyColumn<'_> {
    pub(crate) fn base_class(&self, row: u32) -> usize {
        self.base_classes.get(row as usize).map_or(0, |class| *class as usize)
    }
}

/// Returns why a stage cannot be evaluated on columns, if it cannot.
pub(crate) fn unsupported_stage(stage: &Stage) -> Option<Unsupported> {
    // A template has to spell out the name of a function or label that it uses, so a substring search finds
    // every use.
    let is_row_dependent =
        |text: &str| ["__line__", "__timestamp__", "now", "__error"].iter().any(|n| text.contains(n));
    match stage {
        Stage::Json(_) | Stage::LabelFilter(_) | Stage::Drop(_) | Stage::Keep(_) => None,
        Stage::Logfmt { strict: false, keep_empty: false, extractions } if extractions.is_empty() => None,
        Stage::Logfmt { .. } => Some("logfmt has flags or parameters"),
        Stage::Regexp(_) | Stage::Pattern(_) | Stage::Unpack => {
            Some("regexp, pattern and unpack need the line")
        }
        Stage::LineFilter(filter) if filter.is_entry_filter() => Some("anywhere() and field() need the line"),
        Stage::LineFilter(_) | Stage::LineFormat(_) | Stage::Decolorize => Some("a stage rewrites the line"),
        Stage::LabelFormat(formats) => formats
            .iter()
            .any(|format| matches!(&format.value, LabelFormatValue::Template(text) if is_row_dependent(text)))
            .then_some("a template reads the line, the time or the error"),
    }
}

impl ColumnPlan {
    /// Plans a pipeline without [unsupported stages](unsupported_stage). Its consumer reads the labels `outputs`
    /// (`None` for all), takes samples from the label `sample`, and applies `filters`.
    pub(crate) fn new(
        pipeline: &Pipeline,
        outputs: Option<&[String]>,
        sample: Option<&str>,
        filters: &[(&str, &Filter)],
    ) -> Result<Self, Unsupported> {
        let name = |id: NameId| pipeline.names[id as usize].as_str();
        let mut plan = Self {
            projection: ColumnProjection { labels: pipeline.label_projection(), fields: None },
            fields: Vec::new(),
            usages: FxHashMap::default(),
        };
        if pipeline.names.len() > MAX_INPUT_LABELS {
            return Err("the query uses too many labels");
        }
        // The query observes the exact value of every output label. If `outputs` is `None`, a `keep` stage
        // may still limit the result to labels that the pipeline names, so all of those count as outputs. The
        // exception is the sample label, which `unwrap` removes from the series.
        let is_output = |label: &&String| outputs.is_some() || Some(label.as_str()) != sample;
        for label in outputs.unwrap_or(&pipeline.names).iter().filter(is_output) {
            let is_passed_on =
                outputs.is_some() && source_names(label).count() == 1 && !label.starts_with("__");
            plan.observe(
                label,
                |usage| if is_passed_on { usage.is_output = true } else { usage.is_exact = true },
            );
        }
        filters
            .iter()
            .for_each(|(label, filter)| plan.observe(label, |usage| usage.filters.push((*filter).clone())));
        let mut is_sample_assigned = false;
        for op in &pipeline.stages {
            match op {
                Op::Parse(stage) => {
                    let required = stage
                        .hints
                        .required
                        .as_ref()
                        .ok_or("the result has all parsed labels; add by (…)")?;
                    plan.add_parser(
                        &stage.parser,
                        &required.iter().map(|id| name(*id)).collect::<Vec<_>>(),
                        name,
                    )?;
                }
                Op::Filter(filter) => {
                    for (id, leaf) in filter.leaves() {
                        plan.observe(name(id), |usage| usage.filters.push(leaf.clone()));
                    }
                }
                Op::Drop(targets) | Op::Keep(targets) => {
                    for target in targets.iter().filter(|target| target.matcher.is_some()) {
                        plan.observe(name(target.id), |usage| usage.is_exact = true);
                    }
                }
                Op::LabelFormat(formats) => {
                    for (target, assignment) in formats {
                        is_sample_assigned |= sample == Some(name(*target));
                        plan.observe(name(*target), |usage| usage.is_exact |= usage.is_output);
                        match assignment {
                            Assignment::Rename(source) => {
                                plan.observe(name(*source), |usage| usage.is_exact = true)
                            }
                            Assignment::Template(template) => {
                                let labels = template.fields().ok_or("a template reads all labels")?;
                                labels
                                    .iter()
                                    .for_each(|label| plan.observe(label, |usage| usage.is_exact = true));
                            }
                        }
                    }
                }
                Op::Line(_) | Op::LineFormat(_) | Op::Decolorize => return Err("a stage rewrites the line"),
            }
        }
        if let Some(sample) = sample {
            // The consumer finds the column with a row's sample from the label's origin: stream label,
            // metadata or field. That fails if `label_format` assigns the label, or if several names or
            // fields can yield it. Each value then gets its own class, so that the pipeline computes the
            // sample.
            let is_ambiguous = is_sample_assigned
                || source_names(sample).count() > 1
                || plan.fields.iter().filter(|field| field.label == sample).count() > 1;
            plan.observe(
                sample,
                |usage| if is_ambiguous { usage.is_exact = true } else { usage.is_sample = true },
            );
        }
        Ok(plan)
    }

    /// Updates the usage of every name from which `label` may derive.
    fn observe(&mut self, label: &str, update: impl Fn(&mut Usage)) {
        source_names(label).for_each(|name| update(self.usages.entry(name.to_owned()).or_default()));
    }

    fn add_parser<'n>(
        &mut self,
        parser: &Parser,
        required: &[&str],
        name: impl Fn(NameId) -> &'n str,
    ) -> Result<(), Unsupported> {
        let labels = || required.iter().flat_map(|label| source_names(label));
        let mut inputs = Vec::new();
        if let Parser::JsonPaths(paths) = parser {
            for (id, path) in paths.iter().filter(|(id, _)| labels().any(|label| label == name(*id))) {
                let field = json_path_field(path).ok_or("a JSON path has an index or an empty key")?;
                inputs.push((field, FieldInput { label: name(*id).to_owned(), path: Some(path.clone()) }));
            }
        } else {
            for label in labels().filter(|label| ![ERROR, ERROR_DETAILS].contains(label)) {
                let field = FieldRef { name: label.to_owned(), json_path: None };
                inputs.push((field, FieldInput { label: label.to_owned(), path: None }));
            }
        }
        let fields = self.projection.fields.get_or_insert_default();
        for (field, input) in inputs {
            if !self.fields.iter().any(|known| (&known.label, &known.path) == (&input.label, &input.path)) {
                fields.push(field);
                self.fields.push(input);
            }
        }
        Ok(())
    }

    /// Groups `rows` of a batch that has the plan's projection. `to_sample` converts a value of the sample label.
    pub(crate) fn classify<'a>(
        &'a self,
        batch: &'a ColumnBatch,
        rows: &[u32],
        to_sample: &dyn Fn(&str) -> Option<f64>,
    ) -> RowClasses<'a> {
        let field_refs = self.projection.fields.as_deref().unwrap_or_default();
        let field_column = |field: &FieldRef| match batch.column(ColumnSource::Field, &field.name) {
            _ if batch.unavailable_fields.contains(field) => Err(NeedsLine),
            column => Ok(column),
        };
        let mut result = RowClasses {
            batch,
            plan: self,
            classes: vec![0; rows.last().map_or(0, |last| *last as usize + 1)],
            count: 1,
            samples: Vec::new(),
            key: None,
            formats: batch.column(ColumnSource::Format, ""),
            fields: field_refs.iter().map(field_column).collect(),
            stream: Labels::empty(),
            scratch: Vec::new(),
        };

        let exact = Usage { is_exact: true, ..Usage::default() };
        let presence = Usage::default();
        let usage = |label: &str| self.usages.get(label).unwrap_or(&presence);
        let reads_all = self.projection.labels == LabelProjection::All;
        let mut inputs = Vec::new();
        for named in &batch.columns {
            let usage = match named.source {
                ColumnSource::Stream | ColumnSource::Metadata if reads_all => &exact,
                ColumnSource::Label | ColumnSource::Metadata
                    if self.projection.labels.includes(&named.name) =>
                {
                    usage(&named.name)
                }
                ColumnSource::Format if self.projection.fields.is_some() => &exact,
                _ => continue,
            };
            inputs.push(Input {
                label: &named.name,
                source: named.source,
                column: &named.column,
                usage,
                is_key: false,
            });
        }
        for (FieldInput { label, .. }, column) in self.fields.iter().zip(&result.fields) {
            if let Ok(Some(column)) = *column {
                inputs.push(Input {
                    label,
                    source: ColumnSource::Field,
                    column,
                    usage: usage(label),
                    is_key: false,
                });
            }
        }

        let key = inputs
            .iter_mut()
            .filter(|input| self.may_be_key(input))
            .max_by_key(|input| input.column.code_count());
        if let Some(key) = key {
            key.is_key = true;
        }
        for input in &inputs {
            result.refine(input, rows, to_sample);
        }
        if let Some(key) = inputs.iter().find(|input| input.is_key) {
            result.split_by_key(key, rows);
        }
        result
    }

    fn may_be_key(&self, input: &Input<'_, '_>) -> bool {
        let Usage { is_output, is_exact, is_sample, .. } = *input.usage;
        // The consumer recognizes the key by its source, which does not tell two fields apart.
        let is_ambiguous = self.fields.iter().filter(|field| field.label == input.label).count() > 1;
        is_output && !is_exact && !is_sample && !is_ambiguous
    }
}

impl Input<'_, '_> {
    /// Returns a key that is equal for values that the query cannot tell apart, or `None` if this one is unique.
    /// An unparsable value is unique, because it appears in the error message.
    fn class_key(
        &self,
        value: &[u8],
        sample: Option<&mut f64>,
        to_sample: &dyn Fn(&str) -> Option<f64>,
    ) -> Option<u64> {
        let usage = self.usage;
        // The key has one bit per filter.
        if usage.is_exact || usage.filters.len() > 64 {
            return None;
        }
        // No stage changes or drops a short ASCII value that it passes on.
        if usage.is_output
            && !(self.is_key && (1..=MAX_KEY_VALUE_BYTES).contains(&value.len()) && value.is_ascii())
        {
            return None;
        }

        if let Some(sample) = sample {
            *sample = to_sample(std::str::from_utf8(value).ok()?)?;
        }
        usage.filters.iter().try_fold(0, |key, filter| Some(key << 1 | u64::from(filter.test_value(value)?)))
    }
}

impl<'a> RowClasses<'a> {
    /// Splits the classes of `rows` by what the query observes of their values in `input`.
    fn refine(&mut self, input: &Input<'a, '_>, rows: &[u32], to_sample: &dyn Fn(&str) -> Option<f64>) {
        let Input { source, column, usage, .. } = *input;
        if input.is_key && usage.filters.is_empty() && column.has_only_short_ascii() {
            // All values would get the same class key, so only null differs.
            if column.codes.contains(&0) {
                self.split(rows, 2, |row| u32::from(column.codes[row as usize] != 0));
            }
            return;
        }

        // The sample value of each code. It stays NaN if the code gets a class of its own, in which case the
        // pipeline computes the sample.
        let mut samples = vec![f64::NAN; if usage.is_sample { column.code_count() } else { 0 }];
        let mut class_by_code = vec![UNSET; column.code_count()];
        let mut class_by_key = FxHashMap::default();
        // Mark the codes that may occur in `rows` with 0. The loop below assigns a class only to those. Code
        // 0 stands for null.
        if rows.len() >= column.codes.len().min(MIN_ROWS_PER_CODE * column.code_count()) {
            class_by_code[1..].fill(0);
            class_by_code[0] = if column.codes.contains(&0) { 0 } else { UNSET };
        } else {
            rows.iter().for_each(|row| class_by_code[column.codes[*row as usize] as usize] = 0);
        }
        // Successive values mostly have the same key, so the last lookup is cached.
        let mut count = 0;
        let mut last = None;
        for (code, class) in class_by_code.iter_mut().enumerate().filter(|(_, class)| **class != UNSET) {
            let value = column.value(code as u32);
            let key = value.and_then(|value| input.class_key(value, samples.get_mut(code), to_sample));
            *class = match (key, last) {
                (None, _) => count,
                (Some(key), Some((last_key, last_class))) if key == last_key => last_class,
                (Some(key), _) => last.insert((key, *class_by_key.entry(key).or_insert(count))).1,
            };
            count += u32::from(*class == count);
        }
        if usage.is_sample {
            self.samples.push((source, column, samples));
        }

        if count > 1 {
            self.split(rows, count, |row| class_by_code[column.codes[row as usize] as usize]);
        }
    }

    /// Makes the classes so far the base classes, and splits them by the codes of the key column.
    fn split_by_key(&mut self, input: &Input<'a, '_>, rows: &[u32]) {
        let Input { label, source, column, .. } = *input;
        let base_classes = if self.count > 1 { self.classes.clone() } else { Vec::new() };
        let is_dense = self.count * column.code_count() <= MAX_DENSE_CLASSES;
        self.key = Some(KeyColumn { label, source, column, base_count: self.count, is_dense, base_classes });

        self.split(rows, column.code_count() as u32, |row| column.codes[row as usize]);
    }

    /// Splits the classes of `rows` by `value_class`, which is below `count`.
    fn split(&mut self, rows: &[u32], count: u32, value_class: impl Fn(u32) -> u32) {
        // Combine the classes as digits of a mixed-radix number while the product is small. Beyond that,
        // number only the pairs that occur.
        if self.count * count as usize <= MAX_DENSE_CLASSES {
            let classes = &mut self.classes[..];
            for row in rows {
                let class = &mut classes[*row as usize];
                *class = *class * count + value_class(*row);
            }
            self.count *= count as usize;
        } else {
            let mut combined: FxHashMap<(u32, u32), u32> = FxHashMap::default();
            for row in rows {
                let class = &mut self.classes[*row as usize];
                let next = combined.len() as u32;
                *class = *combined.entry((*class, value_class(*row))).or_insert(next);
            }
            self.count = combined.len();
        }
    }

    /// Runs the pipeline on a row and leaves its labels in `task`. Returns `false` if a filter drops it. A row that
    /// exceeds a limit needs its line, so that the caller reports the error.
    pub(crate) fn evaluate(&mut self, task: &mut PipelineTask, row: u32) -> Result<bool, NeedsLine> {
        let stream = match &self.plan.projection.labels {
            LabelProjection::All => self
                .batch
                .column(ColumnSource::Stream, "")
                .and_then(|column| column.get(row))
                .unwrap_or_default(),
            LabelProjection::Names(_) => {
                self.batch.pack_labels(ColumnSource::Label, row, &mut self.scratch).packed()
            }
        };
        if self.stream.packed() != stream {
            self.stream = LabelsRef::from_trusted(stream).to_owned();
        }
        let metadata = self.batch.pack_labels(ColumnSource::Metadata, row, &mut self.scratch);
        let format = LineFormat::from_value(self.formats.and_then(|column| column.get(row)));
        let fields = RowFields { format, plan: self.plan, columns: &self.fields, row };
        task.run_on_fields(&self.stream, metadata, &fields)
    }
}

impl<'a> RowFields<'a> {
    /// Iterates over the fields that plain `json` and `logfmt` may need, with their values.
    pub(super) fn named(&self) -> impl Iterator<Item = (&'a str, Result<Option<&'a [u8]>, NeedsLine>)> {
        self.inputs().filter(|(input, _)| input.path.is_none()).map(|(input, value)| (&*input.label, value))
    }

    /// Returns the value that `json label="path"` extracts, or `None` if the query does not need the label.
    pub(super) fn at_path(&self, label: &str, path: &[Step]) -> Option<Result<Option<&'a [u8]>, NeedsLine>> {
        self.inputs()
            .find(|(input, _)| input.label == label && input.path.as_deref() == Some(path))
            .map(|(_, value)| value)
    }

    fn inputs(&self) -> impl Iterator<Item = (&'a FieldInput, Result<Option<&'a [u8]>, NeedsLine>)> {
        let values = self.columns.iter().map(|column| column.map(|column| column?.get(self.row)));
        self.plan.fields.iter().zip(values)
    }
}

/// One of a query's label filters, evaluated on columns. It only prunes: the rows that remain still go through the
/// query's pipeline.
#[derive(Debug)]
pub struct ColumnFilter {
    /// The filter, preceded by the stages that produce its input.
    pipeline: Arc<Pipeline>,
    plan: ColumnPlan,
}

impl ColumnFilter {
    /// Returns a column filter for each conjunct of the label filters that precede all unsupported stages.
    pub(crate) fn for_stages(stages: &[Stage]) -> Vec<Self> {
        let is_entry_filter = |stage: &Stage| matches!(stage, Stage::LineFilter(f) if f.is_entry_filter());
        let stages = stages.iter().filter(|stage| !is_entry_filter(stage));
        let supported: Vec<Stage> =
            stages.take_while(|stage| unsupported_stage(stage).is_none()).cloned().collect();
        let filters = supported.iter().enumerate().flat_map(|(index, stage)| match stage {
            Stage::LabelFilter(filter) => {
                filter.conjuncts().into_iter().map(|part| (index, filter, part)).collect()
            }
            _ => Vec::new(),
        });
        let compile = |(index, whole, conjunct): (usize, &LabelFilter, &LabelFilter)| {
            // Other filters affect this conjunct only through the errors that they set, so they are left out
            // unless it reads an error label.
            let reads_error = conjunct.label_names().iter().any(|name| [ERROR, ERROR_DETAILS].contains(name));
            let earlier =
                supported[..index].iter().filter(|s| reads_error || !matches!(s, Stage::LabelFilter(_)));
            let filter = Stage::LabelFilter(if reads_error { whole } else { conjunct }.clone());
            let pipeline =
                Pipeline::compile(&earlier.cloned().chain([filter]).collect::<Vec<_>>(), &Some(Vec::new()))
                    .ok()?;
            Some(Self { plan: ColumnPlan::new(&pipeline, Some(&[]), None, &[]).ok()?, pipeline })
        };
        filters.take(MAX_COLUMN_FILTERS).filter_map(compile).collect()
    }

    /// Returns the columns that the filter reads.
    pub fn projection(&self) -> &ColumnProjection {
        &self.plan.projection
    }

    /// Removes from `rows` those that certainly fail the filter. `batch` must have the filter's projection.
    pub fn apply(
        &self,
        batch: &ColumnBatch,
        rows: &mut Vec<u32>,
        bounds: QueryBounds,
        cancellation: &Cancellation,
    ) {
        let mut task = self.pipeline.task();
        let mut classes = self.plan.classify(batch, rows, &|_| None);
        task.set_bounds(bounds, cancellation);
        // Often no value of a row group passes, or all do.
        if let (1, Some(first)) = (classes.count, rows.first()) {
            if matches!(classes.evaluate(&mut task, *first), Ok(false)) {
                rows.clear();
            }
            return;
        }

        let mut may_pass: Vec<Option<bool>> = vec![None; classes.count];
        let row_classes = std::mem::take(&mut classes.classes);
        rows.retain(|row| {
            let class = row_classes[*row as usize] as usize;
            *may_pass[class].get_or_insert_with(|| classes.evaluate(&mut task, *row).unwrap_or(true))
        });
    }
}
