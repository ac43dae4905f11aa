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
//! Columns are dictionary-encoded: a *code* is an index into the dictionary, and code 0 means that the row has
//! no value. The *consumer* is the code that receives the pipeline's output, such as a range aggregation.
//!
//! For example, `| json | status >= 500`, grouped by `level`, runs three times for these four rows:
//!
//! ```text
//! status  level   class
//! 200     info    A
//! 204     info    A      the filter rejects both 200 and 204
//! 500     info    B
//! 503     warn    C
//! ```

use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::columns::retain_rows;
use skald_model::line_template::Match;
use skald_model::{
    Cancellation, ColumnBatch, ColumnProjection, ColumnSource, DictionaryColumn, FieldLookup, FieldRef,
    LabelProjection, Labels, LabelsRef, LineFormat, QueryBounds,
};

use super::keys::json_path_field;
use super::line_tests::LineTest;
use super::parsers::Parser;
use super::path::Step;
use super::{
    Assignment, ERROR, ERROR_DETAILS, Filter, NameId, Op, ParserStage, Pipeline, PipelineTask, source_names,
};
use crate::ast::{LabelFilter, LabelFormat, LabelFormatValue, Stage};

/// Maximum number of a query's filters that are evaluated on columns.
const MAX_COLUMN_FILTERS: usize = 16;
/// Maximum number of labels that a pipeline may read to be evaluated on columns. Planning is quadratic in it.
const MAX_INPUT_LABELS: usize = 64;
/// Maximum number of operands of entry filters. Each takes a pass over the line templates.
const MAX_ENTRY_OPERANDS: usize = 32;
/// Combined classes are indexes into a table while there are at most this many, and hash keys beyond that.
const MAX_DENSE_CLASSES: usize = 1 << 17;
/// If one row in this many is selected, a pass over all rows is faster than following the selection vector.
const MAX_SEQUENTIAL_SPARSITY: usize = 3;
/// Marks a code that no selected row has.
const UNSET: u32 = u32::MAX;
/// Longer values of a key column go through the pipeline, which enforces the size limits.
const MAX_KEY_VALUE_BYTES: usize = 512;

/// Why a pipeline cannot be evaluated on columns, for EXPLAIN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(pub(crate) &'static str);

const REWRITES_LINE: &str = "a stage rewrites the line";

/// The columns that a pipeline reads, and how.
#[derive(Debug)]
pub(crate) struct ColumnPlan {
    pub(crate) projection: ColumnProjection,
    /// Indexed like `projection.fields`, which continues with the fields of `line_tests`.
    fields: Vec<FieldInput>,
    /// The operands of the entry filters in order, and then the test for `decolorize`.
    line_tests: Vec<LineTest>,
    /// How the query uses each label, by name.
    usages: FxHashMap<String, Usage>,
}

/// A field that a parser reads.
#[derive(Debug, PartialEq)]
struct FieldInput {
    /// The label that the parser sets, before any suffix for a collision.
    label: String,
    origin: FieldOrigin,
}

/// The parser that reads a field, and its parameter.
#[derive(Debug, PartialEq)]
pub(super) enum FieldOrigin {
    /// Plain `json` or `logfmt`.
    Name,
    /// `json label="a.b"`.
    JsonPath(Vec<Step>),
    /// `logfmt label="key"`.
    LogfmtKey(String),
}

/// What a query can observe of a label's value, apart from whether it has one.
#[derive(Clone, Debug, Default)]
struct Usage {
    /// Any two distinct values may lead to different results.
    is_exact: bool,
    /// The value is copied to a grouping label of the same name.
    is_output: bool,
    /// The query sees whether the value passes each of these single-label filters.
    filters: Vec<Filter>,
    /// `unwrap` converts the value to a sample, which does not affect the series.
    is_sample: bool,
}

/// The usage of a column of which every value matters.
static EXACT: Usage = Usage { is_exact: true, is_output: false, filters: Vec::new(), is_sample: false };
/// The usage of a column of which only the presence of a value matters.
static PRESENCE: Usage = Usage { is_exact: false, is_output: false, filters: Vec::new(), is_sample: false };

/// The fields of one row, which a parser takes instead of the line.
pub(crate) struct RowFields<'a> {
    pub(super) format: LineFormat,
    plan: &'a ColumnPlan,
    /// Indexed like [`ColumnPlan::fields`].
    columns: &'a [FieldColumn<'a>],
    row: u32,
    /// The answers to [`ColumnPlan::line_tests`] for each row.
    line_tests: &'a [Vec<Match>],
}

/// The column of a field: `Ok(None)` if no row has the field, and an error if it is only available from lines.
pub(super) type FieldColumn<'a> = Result<Option<&'a DictionaryColumn>, NeedsLine>;

/// A row's value of a field; see [`FieldColumn`].
type FieldValue<'a> = Result<Option<&'a [u8]>, NeedsLine>;

/// The columns are not sufficient to evaluate a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NeedsLine;

/// The selected rows of a batch, grouped into classes.
pub(crate) struct RowClasses<'a> {
    pub(crate) batch: &'a ColumnBatch,
    plan: &'a ColumnPlan,
    /// The class of each selected row, below `count`.
    pub(crate) classes: Vec<u32>,
    pub(crate) count: usize,
    pub(crate) samples: Vec<SampleColumn<'a>>,
    pub(crate) key: Option<KeyColumn<'a>>,
    formats: Option<&'a DictionaryColumn>,
    fields: Vec<FieldColumn<'a>>,
    line_tests: Vec<Vec<Match>>,
    /// The stream labels of the row evaluated last.
    stream: Labels,
    scratch: Vec<u8>,
}

/// A column whose values are samples.
pub(crate) struct SampleColumn<'a> {
    pub(crate) source: ColumnSource,
    pub(crate) column: &'a DictionaryColumn,
    /// The sample value of each code.
    pub(crate) values: Vec<f64>,
}

/// The column of the grouping label with the most values, among those that the pipeline only filters and passes on.
///
/// Rows of one base class differ at most in their value of this column, and the pipeline treats them alike.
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
struct Input<'a> {
    label: &'a str,
    source: ColumnSource,
    column: &'a DictionaryColumn,
    usage: &'a Usage,
    is_key: bool,
}

impl KeyColumn<'_> {
    pub(crate) fn base_class(&self, row: u32) -> usize {
        self.base_classes.get(row as usize).map_or(0, |class| *class as usize)
    }
}

/// Returns why a stage cannot be evaluated on columns, if it cannot.
pub(crate) fn unsupported_stage(stage: &Stage) -> Option<Unsupported> {
    match stage {
        Stage::Json(_) | Stage::LabelFilter(_) | Stage::Drop(_) | Stage::Keep(_) => None,
        Stage::Logfmt { strict: false, keep_empty, extractions }
            if !keep_empty || !extractions.is_empty() =>
        {
            None
        }
        Stage::Logfmt { .. } => Some(Unsupported("logfmt has flags")),
        Stage::Regexp(_) | Stage::Pattern(_) | Stage::Unpack => {
            Some(Unsupported("regexp, pattern and unpack need the line"))
        }
        Stage::Field(_) => Some(Unsupported("field needs the line")),
        Stage::Decolorize => None,
        Stage::LineFilter(filter) if filter.is_entry_filter() => None,
        Stage::LineFilter(_) | Stage::LineFormat(_) => Some(Unsupported(REWRITES_LINE)),
        Stage::LabelFormat(formats) if formats.iter().any(is_row_dependent) => {
            Some(Unsupported("a template reads the line, the time or the error"))
        }
        Stage::LabelFormat(_) => None,
    }
}

fn is_row_dependent(format: &LabelFormat) -> bool {
    let LabelFormatValue::Template(text) = &format.value else { return false };
    // A template has to spell out the name of a function or label that it uses, so a substring search finds every use.
    ["__line__", "__timestamp__", "now", "__error"].iter().any(|name| text.contains(name))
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
        if pipeline.names.len() > MAX_INPUT_LABELS {
            return Err(Unsupported("the query uses too many labels"));
        }
        let mut plan = Self {
            projection: ColumnProjection::for_labels(pipeline.label_projection()),
            line_tests: Vec::new(),
            fields: Vec::new(),
            usages: FxHashMap::default(),
        };

        plan.add_outputs(pipeline, outputs, sample);
        for (label, filter) in filters {
            plan.observe_filter(label, filter);
        }
        for op in &pipeline.stages {
            plan.add_stage(pipeline, op)?;
        }
        if let Some(sample) = sample {
            plan.add_sample(pipeline, sample);
        }
        plan.add_line_tests(pipeline)?;
        Ok(plan)
    }

    fn add_line_tests(&mut self, pipeline: &Pipeline) -> Result<(), Unsupported> {
        for operand in pipeline.entry_filters.iter().flat_map(|filter| filter.operands()) {
            if !operand.uses_templates() || self.line_tests.len() == MAX_ENTRY_OPERANDS {
                return Err(Unsupported(
                    "an entry filter searches for a number, an ID, a regex or too many texts",
                ));
            }
            self.line_tests.push(LineTest::Operand(Box::new(operand.clone())));
        }
        if pipeline.stages.iter().any(|op| matches!(op, Op::Decolorize)) {
            self.line_tests.push(LineTest::IsPlain);
        }

        self.projection.templates = !self.line_tests.is_empty();
        if !pipeline.entry_filters.is_empty() {
            self.projection.metadata_names = pipeline.relevant_names();
        }
        for field in self.line_tests.iter().filter_map(LineTest::field) {
            self.projection.fields.get_or_insert_default().push(field);
        }
        Ok(())
    }

    /// Returns `true` if the plan reads the field `name`, and asks templates at most how they mention it.
    pub(crate) fn centers_on_field(&self, name: &str) -> bool {
        self.projection.fields.iter().flatten().any(|field| field.name == name)
            && self.line_tests.iter().all(|test| test.field().is_some_and(|field| field.name == name))
    }

    /// Records that the query observes the value of every output label.
    fn add_outputs(&mut self, pipeline: &Pipeline, outputs: Option<&[String]>, sample: Option<&str>) {
        let Some(outputs) = outputs else {
            // A `keep` stage may still limit the result to labels that the pipeline names, so all of those count as
            // outputs. The exception is the sample label, which `unwrap` removes from the series.
            for label in pipeline.names.iter().filter(|label| Some(label.as_str()) != sample) {
                self.observe_exact(label);
            }
            return;
        };

        for label in outputs {
            // A label such as `a_extracted` may come from a column of another name, and stages set labels such as
            // `__error__`.
            let is_passed_on = source_names(label).count() == 1 && !label.starts_with("__");
            if is_passed_on {
                self.observe(label, |usage| usage.is_output = true);
            } else {
                self.observe_exact(label);
            }
        }
    }

    fn add_stage(&mut self, pipeline: &Pipeline, op: &Op) -> Result<(), Unsupported> {
        match op {
            Op::Parse(stage) => self.add_parser(pipeline, stage)?,
            Op::Filter(filter) => {
                for (id, leaf) in filter.leaves() {
                    self.observe_filter(pipeline.name(id), leaf);
                }
            }
            Op::Drop(targets) | Op::Keep(targets) => {
                for target in targets.iter().filter(|target| target.matcher.is_some()) {
                    self.observe_exact(pipeline.name(target.id));
                }
            }
            Op::LabelFormat(formats) => {
                for (target, assignment) in formats {
                    self.add_assignment(pipeline, *target, assignment)?;
                }
            }
            Op::Decolorize => {}
            Op::Line(_) | Op::LineFormat(_) => return Err(Unsupported(REWRITES_LINE)),
        }
        Ok(())
    }

    fn add_parser(&mut self, pipeline: &Pipeline, stage: &ParserStage) -> Result<(), Unsupported> {
        let Some(required) = &stage.hints.required else {
            return Err(Unsupported("the result has all parsed labels; add by (…)"));
        };
        let labels: Vec<&str> = required.iter().flat_map(|id| source_names(pipeline.name(*id))).collect();
        // A parser needs the format of each line, even if it needs none of the fields.
        self.projection.fields.get_or_insert_default();

        match &stage.parser {
            Parser::JsonPaths(paths) => {
                for (id, path) in paths.iter().filter(|(id, _)| labels.contains(&pipeline.name(*id))) {
                    let field = json_path_field(path)
                        .ok_or(Unsupported("a JSON path has an index or an empty key"))?;
                    self.add_field(field, pipeline.name(*id), FieldOrigin::JsonPath(path.clone()));
                }
            }
            Parser::LogfmtKeys { keys, .. } => {
                for (id, key) in keys.iter().filter(|(id, _)| labels.contains(&pipeline.name(*id))) {
                    self.add_logfmt_key(pipeline.name(*id), key)?;
                }
            }
            _ => {
                for label in labels.into_iter().filter(|label| ![ERROR, ERROR_DETAILS].contains(label)) {
                    let field = FieldRef { name: label.to_owned(), lookup: FieldLookup::First };
                    self.add_field(field, label, FieldOrigin::Name);
                }
            }
        }
        Ok(())
    }

    fn add_logfmt_key(&mut self, label: &str, key: &str) -> Result<(), Unsupported> {
        // Another key could set the same label after a collision, and the columns do not tell which one is last.
        if source_names(label).count() > 1 {
            return Err(Unsupported("a logfmt parameter ends in _extracted"));
        }

        // A key named like the label also sets it.
        for name in [key, label] {
            let field = FieldRef { name: name.to_owned(), lookup: FieldLookup::LastPair };
            self.add_field(field, label, FieldOrigin::LogfmtKey(name.to_owned()));
        }
        Ok(())
    }

    fn add_field(&mut self, field: FieldRef, label: &str, origin: FieldOrigin) {
        let input = FieldInput { label: label.to_owned(), origin };
        if !self.fields.contains(&input) {
            self.projection.fields.get_or_insert_default().push(field);
            self.fields.push(input);
        }
    }

    fn add_assignment(
        &mut self,
        pipeline: &Pipeline,
        target: NameId,
        assignment: &Assignment,
    ) -> Result<(), Unsupported> {
        // An output label that is assigned no longer passes through unchanged.
        self.observe(pipeline.name(target), |usage| usage.is_exact |= usage.is_output);
        match assignment {
            Assignment::Rename(source) => self.observe_exact(pipeline.name(*source)),
            Assignment::Template(template) => {
                for label in template.fields().ok_or(Unsupported("a template reads all labels"))? {
                    self.observe_exact(label);
                }
            }
        }
        Ok(())
    }

    fn add_sample(&mut self, pipeline: &Pipeline, label: &str) {
        // The consumer finds the column with a row's sample from the label's origin: stream label, metadata or field.
        // That fails if `label_format` assigns the label, or if several names or fields can yield it. Each value
        // then gets its own class, so that the pipeline computes the sample.
        if pipeline.assigns(label) || source_names(label).count() > 1 || self.has_several_fields(label) {
            self.observe_exact(label);
        } else {
            self.observe(label, |usage| usage.is_sample = true);
        }
    }

    fn observe_exact(&mut self, label: &str) {
        self.observe(label, |usage| usage.is_exact = true);
    }

    fn observe_filter(&mut self, label: &str, filter: &Filter) {
        self.observe(label, |usage| usage.filters.push(filter.clone()));
    }

    /// Updates the usage of every name from which `label` may derive.
    fn observe(&mut self, label: &str, update: impl Fn(&mut Usage)) {
        for name in source_names(label) {
            update(self.usages.entry(name.to_owned()).or_default());
        }
    }

    /// Groups `rows` of a batch that has the plan's projection. `to_sample` converts a value of the sample label.
    pub(crate) fn classify<'a>(
        &'a self,
        batch: &'a ColumnBatch,
        rows: &[u32],
        to_sample: &dyn Fn(&str) -> Option<f64>,
    ) -> RowClasses<'a> {
        let field_refs = self.projection.fields.as_deref().unwrap_or_default();
        let mut result = RowClasses {
            batch,
            plan: self,
            classes: vec![0; rows.last().map_or(0, |last| *last as usize + 1)],
            count: 1,
            samples: Vec::new(),
            key: None,
            formats: batch.column(ColumnSource::Format, ""),
            fields: field_refs.iter().map(|field| field_column(batch, field)).collect(),
            line_tests: Vec::new(),
            stream: Labels::empty(),
            scratch: Vec::new(),
        };

        for test in &self.line_tests {
            let answers = test.evaluate(batch, rows);
            result.split(rows, Match::Always as u32 + 1, &answers, |answer| answer as u32);
            result.line_tests.push(answers);
        }

        let mut inputs = self.inputs(batch, &result.fields);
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

    /// Returns the columns of `batch` that the pipeline reads.
    fn inputs<'a>(&'a self, batch: &'a ColumnBatch, fields: &[FieldColumn<'a>]) -> Vec<Input<'a>> {
        let labels = &self.projection.labels;
        let mut inputs = Vec::new();

        for named in &batch.columns {
            let label = &*named.name;
            let usage = match named.source {
                ColumnSource::Stream | ColumnSource::Metadata if *labels == LabelProjection::All => &EXACT,
                ColumnSource::Label | ColumnSource::Metadata if labels.includes(label) => self.usage(label),
                ColumnSource::Format if self.projection.fields.is_some() => &EXACT,
                _ => continue,
            };
            inputs.push(Input { label, source: named.source, column: &named.column, usage, is_key: false });
        }

        for (FieldInput { label, .. }, column) in self.fields.iter().zip(fields) {
            if let Ok(Some(column)) = *column {
                let usage = self.usage(label);
                inputs.push(Input { label, source: ColumnSource::Field, column, usage, is_key: false });
            }
        }
        inputs
    }

    fn usage(&self, label: &str) -> &Usage {
        self.usages.get(label).unwrap_or(&PRESENCE)
    }

    fn may_be_key(&self, input: &Input<'_>) -> bool {
        let Usage { is_output, is_exact, is_sample, .. } = *input.usage;
        // The consumer recognizes the key by its source, which does not tell two fields apart.
        is_output && !is_exact && !is_sample && !self.has_several_fields(input.label)
    }

    fn has_several_fields(&self, label: &str) -> bool {
        self.fields.iter().filter(|field| field.label == label).count() > 1
    }
}

impl Pipeline {
    fn name(&self, id: NameId) -> &str {
        &self.names[id as usize]
    }

    /// Returns `true` if a `label_format` stage assigns `label`.
    fn assigns(&self, label: &str) -> bool {
        self.stages.iter().any(|op| match op {
            Op::LabelFormat(formats) => formats.iter().any(|(target, _)| self.name(*target) == label),
            _ => false,
        })
    }
}

fn field_column<'a>(batch: &'a ColumnBatch, field: &FieldRef) -> FieldColumn<'a> {
    if batch.unavailable_fields.contains(field) {
        return Err(NeedsLine);
    }
    Ok(batch.column(ColumnSource::Field, &field.name))
}

impl Input<'_> {
    /// Returns a *signature* that is equal for values that the query cannot tell apart, or `None` if `value`
    /// needs a class of its own. An unparsable value does, because it appears in the error message.
    ///
    /// If `sample` is given, it receives the converted value whenever a signature is returned.
    fn signature(
        &self,
        value: &[u8],
        sample: Option<&mut f64>,
        to_sample: &dyn Fn(&str) -> Option<f64>,
    ) -> Option<u64> {
        let usage = self.usage;
        // The signature has one bit per filter.
        if usage.is_exact || usage.filters.len() > u64::BITS as usize {
            return None;
        }
        // Each value of an output label needs its own class, except in the key column, which is split later. That
        // exception covers only short ASCII values, which no stage changes or drops.
        if usage.is_output
            && !(self.is_key && (1..=MAX_KEY_VALUE_BYTES).contains(&value.len()) && value.is_ascii())
        {
            return None;
        }

        if let Some(sample) = sample {
            *sample = to_sample(str::from_utf8(value).ok()?)?;
        }

        let mut signature = 0;
        for filter in &usage.filters {
            signature = signature << 1 | u64::from(filter.test_value(value)?);
        }
        Some(signature)
    }
}

impl<'a> RowClasses<'a> {
    /// Splits the classes of `rows` by what the query observes of their values in `input`.
    fn refine(&mut self, input: &Input<'a>, rows: &[u32], to_sample: &dyn Fn(&str) -> Option<f64>) {
        let Input { source, column, usage, .. } = *input;
        if input.is_key && usage.filters.is_empty() && column.has_only_short_ascii() {
            // All values would get the same signature, which leaves two classes: rows with a value and rows without.
            if column.codes.contains(&0) {
                self.split(rows, 2, &column.codes, |code| u32::from(code != 0));
            }
            return;
        }

        // The sample value of each code. It stays NaN if the code gets a class of its own, in which case the
        // pipeline computes the sample.
        let mut samples = vec![f64::NAN; if usage.is_sample { column.code_count() } else { 0 }];
        let mut class_by_code = column.map_values(rows, UNSET, |_| 0);
        let mut class_by_signature = FxHashMap::default();
        let mut count = 0;
        // Successive values mostly have the same signature, so the last lookup is cached.
        let mut last = None;

        for (code, class) in class_by_code.iter_mut().enumerate().filter(|(_, class)| **class != UNSET) {
            let value = column.value(code as u32);
            let signature = value.and_then(|value| input.signature(value, samples.get_mut(code), to_sample));
            // `count` is also the number of the next new class.
            *class = match (signature, last) {
                (None, _) => count,
                (Some(signature), Some((last_signature, last_class))) if signature == last_signature => {
                    last_class
                }
                (Some(signature), _) => {
                    let shared_class = *class_by_signature.entry(signature).or_insert(count);
                    last = Some((signature, shared_class));
                    shared_class
                }
            };
            if *class == count {
                count += 1;
            }
        }

        if usage.is_sample {
            self.samples.push(SampleColumn { source, column, values: samples });
        }
        if count > 1 {
            self.split(rows, count, &column.codes, |code| class_by_code[code as usize]);
        }
    }

    /// Makes the classes so far the base classes, and splits them by the codes of the key column.
    fn split_by_key(&mut self, input: &Input<'a>, rows: &[u32]) {
        let Input { label, source, column, .. } = *input;
        let base_classes = if self.count > 1 { self.classes.clone() } else { Vec::new() };
        let is_dense = self.count * column.code_count() <= MAX_DENSE_CLASSES;
        self.key = Some(KeyColumn { label, source, column, base_count: self.count, is_dense, base_classes });

        self.split(rows, column.code_count() as u32, &column.codes, |code| code);
    }

    /// Splits the classes of `rows` by the `value_class` of their `values`, which is below `count`.
    fn split<T: Copy>(&mut self, rows: &[u32], count: u32, values: &[T], value_class: impl Fn(T) -> u32) {
        let classes = &mut self.classes[..];

        // If there are many pairs of classes, number only those that occur.
        if self.count * count as usize > MAX_DENSE_CLASSES {
            let mut combined: FxHashMap<(u32, u32), u32> = FxHashMap::default();
            for row in rows.iter().map(|row| *row as usize) {
                let next = combined.len() as u32;
                classes[row] = *combined.entry((classes[row], value_class(values[row]))).or_insert(next);
            }
            self.count = combined.len();
            return;
        }

        // The classes are the digits of a mixed-radix number. Only those of rows that are not selected can wrap.
        let combine =
            |class: &mut u32, value: T| *class = class.wrapping_mul(count).wrapping_add(value_class(value));
        if rows.len() * MAX_SEQUENTIAL_SPARSITY >= classes.len() {
            for (class, value) in classes.iter_mut().zip(values) {
                combine(class, *value);
            }
        } else {
            for row in rows.iter().map(|row| *row as usize) {
                combine(&mut classes[row], values[row]);
            }
        }
        self.count *= count as usize;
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
        let fields =
            RowFields { format, plan: self.plan, columns: &self.fields, row, line_tests: &self.line_tests };
        task.run_on_fields(&self.stream, metadata, &fields)
    }
}

impl<'a> RowFields<'a> {
    /// Iterates over the answers to the plan's line tests.
    pub(super) fn line_tests(&self) -> impl Iterator<Item = Match> {
        self.line_tests.iter().map(|answers| answers[self.row as usize])
    }

    /// Returns `true` if the plan's `decolorize` stage leaves the line unchanged.
    pub(super) fn is_plain_line(&self) -> bool {
        self.line_tests().last() == Some(Match::Always)
    }

    /// Iterates over the fields that plain `json` and `logfmt` may need, with their values.
    pub(super) fn named(&self) -> impl Iterator<Item = (&'a str, FieldValue<'a>)> {
        self.inputs()
            .filter(|(input, _)| input.origin == FieldOrigin::Name)
            .map(|(input, value)| (&*input.label, value))
    }

    /// Iterates over the fields from which parsers take `label`. There are none if the query does not need it.
    pub(super) fn for_label(&self, label: &str) -> impl Iterator<Item = (&'a FieldOrigin, FieldValue<'a>)> {
        self.inputs()
            .filter(move |(input, _)| input.label == label)
            .map(|(input, value)| (&input.origin, value))
    }

    fn inputs(&self) -> impl Iterator<Item = (&'a FieldInput, FieldValue<'a>)> {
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
    /// Returns a column filter for each conjunct of the label filters that precede all unsupported stages, and
    /// for each entry filter.
    pub(crate) fn for_stages(stages: &[Stage]) -> Vec<Self> {
        let supported: Vec<&Stage> = stages
            .iter()
            .filter(|stage| !matches!(stage, Stage::LineFilter(filter) if filter.is_entry_filter()))
            .take_while(|stage| unsupported_stage(stage).is_none())
            .collect();

        let mut attempts = Vec::new();
        for (index, stage) in supported.iter().enumerate() {
            let Stage::LabelFilter(filter) = stage else { continue };
            for conjunct in filter.conjuncts().into_iter().take(MAX_COLUMN_FILTERS - attempts.len()) {
                attempts.push(Self::compile(&supported[..index], filter, conjunct));
            }
        }
        attempts.into_iter().flatten().chain(Self::for_entry_filters(stages)).collect()
    }

    /// Returns a column filter for each entry filter.
    fn for_entry_filters(stages: &[Stage]) -> Vec<Self> {
        let filters = stages
            .iter()
            .filter(|stage| matches!(stage, Stage::LineFilter(filter) if filter.is_entry_filter()));
        filters.take(MAX_COLUMN_FILTERS).filter_map(|stage| Self::new(std::slice::from_ref(stage))).collect()
    }

    /// Compiles one `conjunct` of the filter `whole`, which follows the stages `earlier`.
    fn compile(earlier: &[&Stage], whole: &LabelFilter, conjunct: &LabelFilter) -> Option<Self> {
        // Other filters affect this conjunct only through the errors that they set, so they are skipped unless it
        // reads an error label.
        let reads_error = conjunct.label_names().iter().any(|name| [ERROR, ERROR_DETAILS].contains(name));
        let mut stages: Vec<Stage> = earlier
            .iter()
            .copied()
            .filter(|stage| reads_error || !matches!(stage, Stage::LabelFilter(_)))
            .cloned()
            .collect();
        let filter = if reads_error { whole } else { conjunct };
        stages.push(Stage::LabelFilter(filter.clone()));

        Self::new(&stages)
    }

    fn new(stages: &[Stage]) -> Option<Self> {
        // Only the filter's verdict matters, so the pipeline has no output labels.
        let pipeline = Pipeline::compile(stages, &Some(Vec::new())).ok()?;
        let plan = ColumnPlan::new(&pipeline, Some(&[]), None, &[]).ok()?;
        Some(Self { pipeline, plan })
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

        // Often all rows share one class, so that a single evaluation decides for the whole batch.
        if classes.count == 1
            && let Some(first) = rows.first()
        {
            if matches!(classes.evaluate(&mut task, *first), Ok(false)) {
                rows.clear();
            }
            return;
        }

        // The verdict for each class, once it is evaluated. A class that needs its lines is kept.
        let mut may_pass: Vec<Option<bool>> = vec![None; classes.count];
        let row_classes = std::mem::take(&mut classes.classes);
        let row_classes = &row_classes[..];
        let may_pass = &mut may_pass[..];
        retain_rows(rows, move |row| {
            let class = row_classes[row as usize] as usize;
            *may_pass[class].get_or_insert_with(|| classes.evaluate(&mut task, row).unwrap_or(true))
        });
    }
}
