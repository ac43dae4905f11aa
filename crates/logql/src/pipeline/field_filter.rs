//! Predicate and projection pushdown to field columns, which lets a query skip reading lines.
//!
//! A query must return the same result from field columns as from the original line. To guarantee this, the
//! same stages run on a synthetic line that contains only the extracted fields. Storage also extracts the
//! fields with the same parsers.

use std::sync::Arc;

use skald_model::{
    Cancellation, Error, ExtractedFields, FieldProjection, LabelCondition, Labels, LabelsRef, LineFormat,
    MetadataProjection, ProjectedField, QueryBounds,
};

use super::parsers::Parser;
use super::{Op, ParserStage, Pipeline, PipelineTask, source_names};
use crate::ast::Stage;

/// Writes a synthetic line with the `extracted` fields to `line`.
pub(crate) fn write_synthetic_line(
    extracted: &ExtractedFields,
    parser_format: LineFormat,
    line: &mut Vec<u8>,
) {
    line.clear();
    if extracted.format != parser_format {
        // Like the original line, this is not a JSON object.
        return line.push(b'-');
    }
    let [open, separator, before_name, before_value, close]: [&[u8]; 5] = match parser_format {
        LineFormat::Json => [b"{", b",", b"\"", b"\":\"", b"}"],
        _ => [b"", b" ", b"", b"=\"", b""],
    };
    line.extend_from_slice(open);
    for (index, (name, value)) in extracted.fields.iter().enumerate() {
        line.extend_from_slice(if index > 0 { separator } else { b"" });
        line.extend_from_slice(before_name);
        line.extend_from_slice(name.as_bytes());
        line.extend_from_slice(before_value);
        line.extend_from_slice(value.as_bytes());
        line.push(b'"');
    }
    line.extend_from_slice(close);
}

/// The leading label filters of a query that can be evaluated on field columns.
#[derive(Clone, Debug)]
pub struct FieldFilter {
    pipeline: Arc<Pipeline>,
    projection: FieldProjection,
    is_exact: bool,
}

impl FieldFilter {
    /// Extracts the leading filters from `stages`. Returns `None` if there are none, or if field columns are
    /// not enough to evaluate them.
    pub(crate) fn new(stages: &[Stage]) -> Option<Self> {
        let is_supported = |stage: &Stage| match stage {
            Stage::Json(paths) => paths.is_empty(),
            Stage::Logfmt { strict, keep_empty, extractions } => {
                !strict && !keep_empty && extractions.is_empty()
            }
            Stage::LabelFilter(_) | Stage::Drop(_) | Stage::Keep(_) => true,
            _ => false,
        };
        let prefix_len = stages.iter().take_while(|stage| is_supported(stage)).count();
        let is_filter = |stage: &Stage| matches!(stage, Stage::LabelFilter(_));
        let last_filter = stages[..prefix_len].iter().rposition(is_filter)?;
        let is_exact = !stages[last_filter + 1..]
            .iter()
            .any(|s| matches!(s, Stage::LabelFilter(_) | Stage::LineFilter(_)));
        let pipeline = Pipeline::compile(&stages[..=last_filter], &Some(Vec::new())).ok()?;
        Some(Self { projection: pipeline.field_projection()?, pipeline, is_exact })
    }

    /// Returns `true` if the pushdown is exact: no later stage of the query drops entries.
    pub fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Returns the fields that the filters read.
    pub fn projection(&self) -> &FieldProjection {
        &self.projection
    }

    /// Returns the structured metadata that the filters read.
    pub fn required_metadata(&self) -> MetadataProjection {
        self.pipeline.required_metadata()
    }

    /// Creates a task that evaluates the filters.
    pub fn task(&self) -> FieldFilterTask {
        FieldFilterTask { task: self.pipeline.task(), projection: self.projection.clone(), line: Vec::new() }
    }
}

/// The per-task execution state of a [`FieldFilter`].
#[derive(Debug)]
pub struct FieldFilterTask {
    task: PipelineTask,
    projection: FieldProjection,
    line: Vec<u8>,
}

impl FieldFilterTask {
    /// See [`PipelineTask::set_bounds`].
    pub fn set_bounds(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        self.task.set_bounds(bounds, cancellation);
    }

    /// Returns whether entries of `stream` with this metadata and these fields pass the filters, or `None` if
    /// the result depends on the order of the fields in the line.
    ///
    /// # Errors
    /// See [`PipelineTask::accepts`].
    pub fn evaluate(
        &mut self,
        stream: &Labels,
        metadata: LabelsRef<'_>,
        extracted: &ExtractedFields,
    ) -> Result<Option<bool>, Error> {
        if extracted.fields.iter().any(|(name, value)| self.projection.is_order_sensitive(name, value)) {
            return Ok(None);
        }
        write_synthetic_line(extracted, self.projection.format, &mut self.line);
        self.task.accepts(0, &self.line, stream, metadata).map(Some)
    }
}

impl Pipeline {
    /// Returns the fields that the stages read, or `None` if they need anything else from the line.
    pub(crate) fn field_projection(&self) -> Option<FieldProjection> {
        // The parser must be the only stage that reads the line.
        let mut readers = self.stages.iter().filter(|stage| stage.reads_line());
        let (Some(Op::Parse(ParserStage { parser, hints, .. })), None) = (readers.next(), readers.next())
        else {
            return None;
        };
        let format = match parser {
            Parser::Json => LineFormat::Json,
            Parser::Logfmt { strict: false, keep_empty: false } => LineFormat::Logfmt,
            _ => return None,
        };
        let mut names: Vec<ProjectedField> = Vec::new();
        for id in hints.required.as_ref()? {
            for (suffix_count, name) in source_names(self.names.get(*id as usize)?).enumerate() {
                let read_if_shadowed = suffix_count > 0;
                match names.iter_mut().find(|field| field.name == name) {
                    Some(existing) => existing.read_if_shadowed |= read_if_shadowed,
                    None => {
                        let filter = hints.filters.iter().find(|(label, _)| label == id && !read_if_shadowed);
                        let condition = filter.map(|(_, filter)| {
                            let filter = filter.clone();
                            LabelCondition::new(name, move |value| !filter.rejects_value(value))
                        });
                        names.push(ProjectedField { name: name.to_owned(), read_if_shadowed, condition });
                    }
                }
            }
        }
        Some(FieldProjection { format, names: names.into(), sample: None, order_guards: [].into() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::{FieldColumns, RowColumns, SampleColumn};

    use super::super::field_readers;
    use super::*;
    use crate::ast::Expr;
    use crate::metric::{MetricQuery, PartialAggregate, RangeObserver, Steps};

    const SECOND: i64 = 1_000_000_000;

    /// Runs the query's single range aggregation over `streams`, each of which contains `lines`. With
    /// `use_columns`, it passes field columns instead of lines wherever possible.
    fn observe(query: &str, lines: &[String], streams: &[Labels], use_columns: bool) -> PartialAggregate {
        let Expr::Metric(metric) = crate::parse(query).unwrap() else { panic!("expected a metric query") };
        let leaf = MetricQuery::compile(&metric).unwrap().leaves()[0].clone();
        let projection = leaf.required_fields().expect("query reads only fields").clone();
        let metadata = [Labels::from_pairs([("m", "1")])];
        let mut observer = leaf.observer(Steps::range(0, 100 * SECOND, 100 * SECOND)).unwrap();
        let mut reader = (field_readers().0)();
        // Buffer columnar rows until the next line that must be parsed.
        let mut rows = ColumnBuffer::default();
        let all = streams.iter().flat_map(|stream| lines.iter().enumerate().map(move |line| (stream, line)));
        for (stream, (index, line)) in all {
            if index == 0 && stream != &streams[0] {
                rows.flush(&mut observer, &streams[0], &metadata);
            }
            let time = index as i64 * SECOND;
            let mut fields = Vec::new();
            let mut is_complete = true;
            let format = reader.read(line.as_bytes(), &mut |name, value| {
                if projection.names.iter().any(|field| field.name == name) {
                    is_complete &= value.is_some();
                    fields.push((name.to_owned(), value.unwrap_or_default().to_owned()));
                }
                true
            });
            if !use_columns || !is_complete || !projection.covers_format(format as u8) {
                rows.flush(&mut observer, stream, &metadata);
                observer.observe(time, line.as_bytes(), stream, metadata[0].as_ref()).unwrap();
                continue;
            }
            let mut fields = if format == projection.format { fields } else { Vec::new() };
            let is_label = |name: &str| stream.get(name).or_else(|| metadata[0].get(name)).is_some();
            let fails = |field: &ProjectedField| {
                let value = fields.iter().find(|(name, _)| *name == field.name && !is_label(name));
                let condition = field.condition.as_ref();
                value.zip(condition).is_some_and(|((_, value), condition)| !condition.matches(value))
            };
            let is_rejected = projection.names.iter().any(fails);
            let sample = fields.iter().position(|(name, _)| projection.sample.as_ref() == Some(name));
            let sample = sample.map(|position| fields.remove(position).1);
            rows.values.extend(sample.clone());
            rows.value_ids.push(if sample.is_some() { rows.values.len() as u16 } else { 0 });
            let set = ExtractedFields { format, fields };
            let position = rows.sets.iter().position(|existing| *existing == set).unwrap_or(rows.sets.len());
            if position == rows.sets.len() {
                rows.sets.push(set);
            }
            rows.set_ids.push(if is_rejected { REJECTED } else { position as u16 });
            rows.times.push(time);
        }
        rows.flush(&mut observer, &streams[streams.len() - 1], &metadata);
        observer.finish()
    }

    const REJECTED: u16 = u16::MAX;

    #[derive(Default)]
    struct ColumnBuffer {
        times: Vec<i64>,
        sets: Vec<ExtractedFields>,
        set_ids: Vec<u16>,
        values: Vec<String>,
        value_ids: Vec<u16>,
    }

    impl ColumnBuffer {
        fn flush(&mut self, observer: &mut RangeObserver, stream: &Labels, metadata: &[Labels]) {
            let Self { times, sets, set_ids, values, value_ids } = std::mem::take(self);
            let Some(epoch) = times.last().map(|time| *time as u64 + 1) else { return };
            let sample = Some(SampleColumn { values: &values, ids: &value_ids });
            let fields = Some(FieldColumns {
                sets: &sets,
                ids: &set_ids,
                rejected_set: Some(REJECTED),
                sample,
                epoch,
            });
            let rows = RowColumns { times: &times, lengths: &[], metadata, sets: &[], fields };
            observer.observe_columns(&rows, stream).unwrap();
        }
    }

    fn arb_line() -> impl Strategy<Value = String> {
        let key = "(status|status|status|level|level|x|ms|x_ms|x-ms|d|a\\.status|status_extracted|m|app|st\\\\u0061tus|_|é)";
        let json = prop_oneof![
            "[0-9]",
            "[0-9]{1,2}(ms|s|kb)?",
            "(true|null|1e3|-5)",
            "\"[0-9a-z =]{0,6}(status\\\\\"|error|\\\\n|\u{fffd})?\"",
            "\\{\"(status|ms|x)\":(5|\"error\")\\}",
            "\\[[0-9]\\]",
        ];
        let object =
            (prop::collection::vec((key, json), 0..5), "(\\}|x|\\} rest|)").prop_map(|(pairs, end)| {
                let pairs: Vec<_> = pairs.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
                format!("{{{}{end}", pairs.join(","))
            });
        let pair = (key, "([0-9]|[0-9]{1,2}(ms)?|error|\"a b\"|\"a\\\\\"b\"|\"|)")
            .prop_map(|(key, value)| format!("{key}={value}"));
        let logfmt = prop::collection::vec(pair, 1..5).prop_map(|pairs| pairs.join(" "));
        prop_oneof![4 => object, 4 => logfmt, 1 => "[a-z \"{=]{0,12}"]
    }

    proptest! {
        #[test]
        fn aggregates_match_between_columns_and_lines(
            query in prop::sample::select(vec![
                r#"sum by (level) (count_over_time({a="b"} | json [10s]))"#,
                r#"sum by (app, m) (count_over_time({a="b"} | json | level="error" [10s]))"#,
                r#"sum by (status) (count_over_time({a="b"} | json | status >= 5 | level!="error" [10s]))"#,
                r#"sum by (status_extracted, __error__) (count_over_time({a="b"} | json | x="5" [10s]))"#,
                r#"sum by (x_ms) (count_over_time({a="b"} | json | drop level | __error__="" [10s]))"#,
                r#"max by (level) (max_over_time({a="b"} | json | unwrap status | __error__="" [10s]))"#,
                r#"quantile_over_time(0.9, {a="b"} | json | status >= 5 | unwrap duration(d) [10s]) by (x)"#,
                r#"sum by (level) (count_over_time({a="b"} | logfmt | status >= 5 [10s]))"#,
                r#"sum by (level, status) (count_over_time({a="b"} | logfmt | label_format level=x [10s]))"#,
                r#"avg_over_time({a="b"} | logfmt | unwrap d [10s]) by (level)"#,
                r#"sum by (app, __error__) (sum_over_time({a="b"} | json | level="error" | unwrap bytes(x) | __error__="" [10s]))"#,
                r#"max_over_time({a="b"} | json | x > 1 | unwrap m [10s]) by (app)"#,
                r#"max_over_time({a="b"} | logfmt | unwrap ms | ms > 5 [10s]) by (level)"#,
                r#"sum by (x) (count_over_time({a="b"} | json | status >= 5 | status < 8 | level="error" [10s]))"#,
                r#"sum by (x) (count_over_time({a="b"} | m > 5ms | json | status >= 5 [10s]))"#,
                r#"sum by (x) (count_over_time({a="b"} | json | label_format status=x | status >= 5 [10s]))"#,
                r#"sum by (x) (count_over_time({a="b"} | logfmt | d > 5ms | level!="" | x=~"5|e.*" [10s]))"#,
                r#"max_over_time({a="b"} | json | drop d | unwrap d | x="5" [10s]) by (x_ms)"#,
            ]),
            lines in prop::collection::vec(arb_line(), 1..12),
            stream_label in prop::sample::select(vec!["pod", "status", "level", "x"]),
        ) {
            let streams = ["6", "5"].map(|value| Labels::from_pairs([("app", "a"), (stream_label, value)]));
            let [by_fields, by_lines] = [true, false].map(|use_columns| observe(query, &lines, &streams, use_columns));
            prop_assert_eq!(format!("{by_fields:?}"), format!("{by_lines:?}"));
        }
    }

    /// Evaluates the filters on extracted fields, as storage does. Returns `None` if the line must be read.
    fn evaluate_on_fields(
        filter: &FieldFilter,
        line: &str,
        stream: &Labels,
        metadata: &Labels,
    ) -> Option<bool> {
        let projection = filter.projection();
        let mut extracted = ExtractedFields { format: LineFormat::Unknown, fields: Vec::new() };
        let mut is_complete = true;
        extracted.format = (field_readers().0)().read(line.as_bytes(), &mut |name, value| {
            if projection.names.iter().any(|field| field.name == name) {
                is_complete &= value.is_some();
                extracted.add(name, value.unwrap_or_default());
            }
            true
        });
        if !is_complete || !projection.covers_format(extracted.format as u8) {
            return None;
        }
        if extracted.format != projection.format {
            extracted.fields.clear();
        }
        let is_label = |name: &str| stream.get(name).or_else(|| metadata.get(name)).is_some();
        let fails = |(name, value): &(String, String)| {
            let field = projection.names.iter().find(|field| field.name == *name && !is_label(name));
            field
                .and_then(|field| field.condition.as_ref())
                .is_some_and(|condition| !condition.matches(value))
        };
        let may_drop =
            !extracted.fields.iter().any(|(name, value)| projection.is_order_sensitive(name, value));
        if may_drop && extracted.fields.iter().any(fails) {
            return Some(false);
        }
        filter.task().evaluate(stream, metadata.as_ref(), &extracted).unwrap()
    }

    proptest! {
        #[test]
        fn filter_results_match_between_columns_and_lines(
            query in prop::sample::select(vec![
                r#"{a="b"} | json | status >= 5"#,
                r#"{a="b"} | json | status >= 5 | level > 2"#,
                r#"{a="b"} | json | status >= 5 | level > 2 | x="5""#,
                r#"{a="b"} | json | status_extracted >= 5 | status > 2 | drop x | level < 5"#,
                r#"{a="b"} | logfmt | d > 5ms | status < 5"#,
                r#"{a="b"} | m > 5ms | json | status >= 5 | x < 3"#,
                r#"{a="b"} | json | status >= 5 or level > 2 | x!="5""#,
                r#"{a="b"} | json | status >= 5 | __error__="""#,
            ]),
            lines in prop::collection::vec(arb_line(), 10),
            stream_label in prop::sample::select(vec!["pod", "status", "level"]),
        ) {
            let Expr::Log(log) = crate::parse(query).unwrap() else { panic!("expected a log query") };
            let compiled = crate::plan::LogQuery::compile(&log);
            let filter = compiled.field_filter.expect("query has a field filter");
            prop_assert!(filter.is_exact());
            let (stream, metadata) = (Labels::from_pairs([("app", "a"), (stream_label, "6")]), Labels::from_pairs([("m", "1")]));
            let mut task = compiled.pipeline.unwrap().task();
            for line in lines {
                let by_line = task.accepts(0, line.as_bytes(), &stream, metadata.as_ref()).unwrap();
                let by_fields = evaluate_on_fields(&filter, &line, &stream, &metadata);
                prop_assert_eq!(by_fields.unwrap_or(by_line), by_line, "{}", line);
            }
        }
    }

    #[test]
    fn unsupported_stages_have_no_field_projection() {
        for stages in [
            "| json | line_format \"x\"",
            "|= `x` | json",
            "| json | json",
            "| logfmt --strict",
            "| json | label_format a=`{{__line__}}`",
            "| json x=\"y\"",
        ] {
            let query = format!("sum by (a) (count_over_time({{a=\"b\"}} {stages} [10s]))");
            let Expr::Metric(metric) = crate::parse(&query).unwrap() else {
                panic!("expected a metric query")
            };
            assert!(
                MetricQuery::compile(&metric).unwrap().leaves()[0].required_fields().is_none(),
                "{stages}"
            );
        }
        let Expr::Metric(all) = crate::parse("count_over_time({a=\"b\"} | json [10s])").unwrap() else {
            panic!("expected a metric query")
        };
        assert!(
            MetricQuery::compile(&all).unwrap().leaves()[0].required_fields().is_none(),
            "query requires all labels"
        );
    }
}
