//! Field detection for Loki's `detected_fields` and `detected_field/{name}/values` endpoints.
//!
//! A field is a structured metadata pair, a label produced by the query's pipeline, or a label that `json`
//! extracts from the line. Lines that are not JSON fall back to `logfmt`. Unless the dialect is Loki's, [`text_fields`] adds what a
//! search finds in the text, and alone decides about a line that does not begin with a pair. Fields are named as
//! those parsers would name them. Cardinality is counted with 64-bit hashes, so it is exact except for hash collisions.
//! Detection stops early once the [current](Cancellation::current) work is cancelled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rustc_hash::FxHashSet;
use skald_model::limits::Dialect;
use skald_model::result::DetectedField;
use skald_model::{Cancellation, EntryLabels, LabelsRef, LogEntry};
use skald_records::text_fields;
use xxhash_rust::xxh3::xxh3_64;

use crate::ast::Stage;
use crate::pipeline::{DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, Pipeline, PipelineTask, json_paths, sanitize};
use crate::units;

/// Maximum total size of the names of the fields, and of the values returned for one field.
const MAX_VALUES_BYTES: usize = 4 << 20;

/// Infers the type of `value`, and returns its name in Loki's API.
fn infer_kind(value: &str) -> &'static str {
    const BOOLEANS: [&str; 10] = ["t", "T", "TRUE", "true", "True", "f", "F", "FALSE", "false", "False"];
    let digits = value.trim_prefix(['+', '-']);
    let is_int = digits.bytes().all(|b| b.is_ascii_digit()) && value.parse::<i64>().is_ok();

    if is_int {
        "int"
    } else if units::parse_go_float(value).is_ok() {
        "float"
    } else if BOOLEANS.contains(&value) {
        "boolean"
    } else if units::parse_go_duration(value).is_ok() {
        "duration"
    } else if units::parse_bytes(value).is_ok() {
        "bytes"
    } else {
        "string"
    }
}

/// Returns the first `limit` fields detected in `entries`, sorted by name. Stops at 4 MiB of names.
pub fn detect(entries: &[LogEntry], limit: usize, dialect: Dialect) -> Vec<DetectedField> {
    let mut detector = Detector { fields: BTreeMap::new(), limit, name_bytes: 0, missing_paths: Vec::new() };
    let mut extractor = FieldExtractor::new(dialect);
    let cancellation = Cancellation::current();

    for entry in sort_by_stream(entries) {
        if cancellation.is_cancelled() {
            break;
        }
        extractor.for_each_field(entry, |name, value, parser| detector.record(name, value, parser));
        detector.resolve_paths(entry);
    }
    detector.fields.into_iter().map(|(name, stats)| stats.finish(name)).collect()
}

/// Returns the first `limit` distinct values of field `name` in `entries`, sorted. Stops at 4 MiB.
pub fn values(entries: &[LogEntry], name: &str, limit: usize, dialect: Dialect) -> Vec<String> {
    let mut extractor = FieldExtractor::new(dialect);
    let mut values = BTreeSet::new();
    let mut bytes = 0;
    let cancellation = Cancellation::current();

    for entry in entries {
        if cancellation.is_cancelled() {
            break;
        }
        extractor.for_each_field(entry, |field, value, _| {
            let has_capacity = values.len() < limit && bytes < MAX_VALUES_BYTES;
            if field == name && has_capacity && !values.contains(value) {
                bytes += value.len();
                values.insert(value.to_owned());
            }
        });
    }
    values.into_iter().collect()
}

const JSON: &str = "json";
const LOGFMT: &str = "logfmt";
const FIELD: &str = "field";

/// The fields detected so far.
struct Detector {
    fields: BTreeMap<String, FieldStats>,
    limit: usize,
    name_bytes: usize,
    /// The JSON fields of the current entry that have no path yet.
    missing_paths: Vec<String>,
}

impl Detector {
    fn record(&mut self, name: &str, value: &str, parser: Option<&'static str>) {
        let has_capacity = self.fields.len() < self.limit && self.name_bytes < MAX_VALUES_BYTES;
        if has_capacity && !self.fields.contains_key(name) {
            self.name_bytes += name.len();
            self.fields.insert(name.to_owned(), FieldStats::default());
        }

        let Some(field) = self.fields.get_mut(name) else { return };
        field.last_value = value.to_owned();
        field.value_hashes.insert(xxh3_64(value.as_bytes()));

        let Some(parser) = parser else { return };
        if !field.parsers.contains(&parser) {
            field.parsers.push(parser);
        }
        if parser == JSON && field.json_path.is_empty() {
            self.missing_paths.push(name.to_owned());
        }
    }

    /// Parses the line a second time if one of its JSON fields has no path yet.
    fn resolve_paths(&mut self, entry: &LogEntry) {
        if self.missing_paths.is_empty() {
            return;
        }

        let paths = json_paths(&entry.line);
        for name in self.missing_paths.drain(..) {
            let path = paths.get(&name).or_else(|| paths.get(colliding_label(&name, &entry.labels)?));
            if let Some(path) = path
                && let Some(field) = self.fields.get_mut(&name)
            {
                field.json_path.clone_from(path);
            }
        }
    }
}

/// Returns the stream label or structured metadata because of which a parser has suffixed `name`, if any.
fn colliding_label<'n>(name: &'n str, labels: &EntryLabels) -> Option<&'n str> {
    let base = name.strip_suffix(DUPLICATE_SUFFIX)?;
    let exists = labels.stream.get(base).is_some() || labels.structured_metadata.get(base).is_some();
    exists.then_some(base)
}

#[derive(Default)]
struct FieldStats {
    value_hashes: FxHashSet<u64>,
    last_value: String,
    parsers: Vec<&'static str>,
    json_path: Vec<String>,
}

impl FieldStats {
    fn finish(self, name: String) -> DetectedField {
        let Self { value_hashes, last_value, parsers, json_path } = self;
        DetectedField {
            name,
            kind: infer_kind(&last_value).to_owned(),
            cardinality: value_hashes.len() as u64,
            parsers: parsers.into_iter().map(String::from).collect(),
            json_path,
        }
    }
}

/// Stably sorts entries by stream labels. Loki uses this order, and it matters because the last value
/// determines the field type.
fn sort_by_stream(entries: &[LogEntry]) -> Vec<&LogEntry> {
    let mut sorted: Vec<&LogEntry> = entries.iter().collect();
    sorted.sort_by(|a, b| {
        if Arc::ptr_eq(&a.labels, &b.labels) {
            std::cmp::Ordering::Equal
        } else {
            a.labels.stream.cmp(&b.labels.stream)
        }
    });
    sorted
}

/// Extracts fields from entries, reusing the parser state.
struct FieldExtractor {
    json: PipelineTask,
    logfmt: PipelineTask,
    dialect: Dialect,
}

impl FieldExtractor {
    fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            json: parser_task(Stage::Json(Vec::new())),
            logfmt: parser_task(Stage::Logfmt { strict: false, keep_empty: false, extractions: Vec::new() }),
        }
    }

    /// Calls `visit` with the name, value and parser of each field.
    fn for_each_field(&mut self, entry: &LogEntry, mut visit: impl FnMut(&str, &str, Option<&'static str>)) {
        let EntryLabels { stream, structured_metadata, parsed } = &*entry.labels;
        for (name, value) in structured_metadata.iter() {
            visit(name, value, None);
        }

        let from_json = run_parser(&mut self.json, entry);
        let parser = if from_json.is_some() { JSON } else { LOGFMT };
        let from_line = from_json.or_else(|| run_parser(&mut self.logfmt, entry));
        let line_labels = from_line.as_ref().map_or(LabelsRef::EMPTY, |labels| labels.parsed.as_ref());

        let is_field =
            |(name, value): &(&str, &str)| !value.is_empty() && ![ERROR, ERROR_DETAILS].contains(name);
        for (name, value) in parsed.iter().filter(is_field) {
            visit(name, value, Some(parser));
        }

        // In other lines, `logfmt` also takes scraps of URLs and prose for keys.
        let is_structured = self.dialect == Dialect::Loki || parser == JSON || begins_with_pair(&entry.line);
        for (name, value) in line_labels.iter().filter(is_field) {
            if is_structured && stream.get(name).is_none() {
                visit(name, value, Some(parser));
            }
        }
        if self.dialect == Dialect::Loki {
            return;
        }

        let mut seen = FxHashSet::default();
        for (key, value) in text_fields::read(&entry.line) {
            let name = sanitize(key);
            let value = String::from_utf8_lossy(value);
            let extracted = line_labels.get(&name);
            let is_known = stream.get(&name).is_some() || (is_structured && extracted.is_some());
            if !is_known && seen.insert(name.to_ascii_lowercase()) {
                // `logfmt` is preferred where it agrees, because it can read field columns, and Grafana knows it.
                visit(&name, &value, Some(if extracted == Some(&value) { LOGFMT } else { FIELD }));
            }
        }
    }
}

fn begins_with_pair(line: &[u8]) -> bool {
    line.iter().find(|byte| byte.is_ascii_whitespace() || b"=:?\"[".contains(byte)) == Some(&b'=')
}

fn parser_task(stage: Stage) -> PipelineTask {
    Pipeline::compile(&[stage], &None).expect("a parser without parameters is valid").task()
}

/// Returns the labels that a parser stage extracts from `entry`, or `None` if parsing fails.
fn run_parser(task: &mut PipelineTask, entry: &LogEntry) -> Option<Arc<EntryLabels>> {
    // Omit the metadata, so that a metadata key and a line field with the same name are one field, as in Loki. An
    // entry that exceeds the parser's limits has no fields.
    task.run(entry.timestamp, &entry.line, &entry.labels.stream, LabelsRef::EMPTY)?;
    if task.state.has_error() { None } else { Some(task.state.finish()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ast::Expr;
    use crate::plan::LogQuery;
    use bytes::Bytes;
    use skald_model::{EntryHash, Labels, StreamId};

    /// Pod, metadata, line.
    type StoredEntry<'a> = (&'a str, &'a [(&'a str, &'a str)], &'a str);

    /// Runs `query` over `stored` and returns the resulting entries in input order.
    fn run_query(query: &str, stored: &[StoredEntry<'_>]) -> Vec<LogEntry> {
        let Expr::Log(log) = crate::parse(query).unwrap() else { panic!("expected a log query") };
        let query = LogQuery::compile(&log);
        let mut plain = crate::PlainLabels::default();
        let mut task = query.pipeline.as_ref().map(|p| p.task());
        let entry = |(pod, metadata, line): &StoredEntry<'_>| {
            let stream = Labels::from_pairs([("app", "a"), ("pod", pod)]);
            let metadata = Labels::from_pairs(metadata.iter().copied());
            let line = Bytes::from((*line).to_owned());
            let (line, labels) = match &mut task {
                None => (line, plain.labels(&stream, metadata.as_ref())),
                Some(task) => {
                    let p = task.process(0, &line, &stream, metadata.as_ref()).unwrap()?;
                    (p.line, p.labels)
                }
            };
            let identity = EntryHash::new(0, &line, metadata.as_ref());
            Some(LogEntry { timestamp: 0, line, labels, stream: StreamId(1), identity, sequence: 0 })
        };
        stored.iter().filter_map(entry).collect()
    }

    fn format_fields(fields: &[DetectedField]) -> Vec<String> {
        let format_field = |f: &DetectedField| {
            let parsers = f.parsers.join("+");
            let path = f.json_path.join("/");
            format!("{} {} {} [{parsers}] {path}", f.name, f.kind, f.cardinality)
        };
        fields.iter().map(format_field).collect()
    }

    const SELECTOR: &str = r#"{app="a"}"#;

    #[test]
    fn infers_field_kinds() {
        for (value, kind) in [
            ("-5", "int"),
            ("12345678901234567890", "float"),
            ("1e5", "float"),
            ("true", "boolean"),
            ("1m30s", "duration"),
            ("16GiB", "bytes"),
            ("1.2.3.4", "string"),
            ("", "string"),
        ] {
            assert_eq!(infer_kind(value), kind, "{value}");
        }
    }

    #[test]
    fn falls_back_from_json_to_logfmt() {
        let stored: [StoredEntry<'_>; 3] = [
            (
                "p",
                &[("trace", "t1"), ("pod", "q")],
                r#"{"level":"info","req":{"t y":"5ms"},"app":"x","trace":"t3"}"#,
            ),
            ("p", &[("trace", "t2")], "level=warn n=1 empty= bare"),
            ("p", &[], "just words"),
        ];
        let expected = [
            "app_extracted string 1 [json] app",
            "level string 2 [json+logfmt] level",
            "n int 1 [logfmt] ",
            "pod_extracted string 1 [] ",
            "req_t_y duration 1 [json] req/t y",
            "trace string 3 [json] trace",
        ];
        assert_eq!(
            format_fields(&detect(
                &run_query(SELECTOR, &stored),
                1000,
                skald_model::Limits::default().behavior.dialect
            )),
            expected
        );
    }

    #[test]
    fn adds_the_fields_in_the_text_unless_the_dialect_is_lokis() {
        let stored: [StoredEntry<'_>; 2] =
            [("p", &[], "GET /a?b=c took: 5ms n=1"), ("p", &[], r#"{"log":"user=eve"}"#)];
        let entries = run_query(SELECTOR, &stored);
        let dialect = skald_model::Limits::default().behavior.dialect;
        assert_eq!(
            format_fields(&detect(&entries, 9, dialect)),
            [
                "log string 1 [json] log",
                "n int 1 [logfmt] ",
                "took duration 1 [field] ",
                "user string 1 [field] "
            ]
        );
        assert!(
            detect(&entries, 9, Dialect::Loki).iter().all(|field| !field.parsers.contains(&FIELD.to_owned()))
        );
    }

    #[test]
    fn the_stage_extracts_one_field() {
        let entries = run_query(r#"{app="a"} | field("a.b") != "x""#, &[("p", &[], "n=1 A-B: 2, a_b=3")]);
        assert_eq!(entries[0].labels.parsed, Labels::from_pairs([("a_b", "2")]));
        for stage in [r#"field("a=1")"#, r#"field("")"#, r#"line("a")"#] {
            assert!(crate::parse(&format!("{SELECTOR} | {stage}")).is_err(), "{stage}");
        }
    }

    #[test]
    fn pipeline_errors_are_not_fields() {
        let entries = run_query(r#"{app="a"} | json"#, &[("p", &[], "n=1")]);
        assert_eq!(
            format_fields(&detect(&entries, 1000, skald_model::Limits::default().behavior.dialect)),
            ["n int 1 [logfmt] "]
        );
    }

    #[test]
    fn attributes_pipeline_labels_to_line_parser() {
        let stored: [StoredEntry<'_>; 1] = [("p", &[], "10.0.0.1 GET b=2")];
        let query = r#"{app="a"} | pattern "<ip> <method> <_>""#;
        assert_eq!(
            format_fields(&detect(
                &run_query(query, &stored),
                1000,
                skald_model::Limits::default().behavior.dialect
            )),
            ["b int 1 [logfmt] ", "ip string 1 [logfmt] ", "method string 1 [logfmt] "]
        );
    }

    #[test]
    fn infers_kind_from_last_value_in_stream_order() {
        let stored: [StoredEntry<'_>; 3] = [("p2", &[], "v=1"), ("p1", &[], "v=x"), ("p2", &[], "v=2.5")];
        assert_eq!(
            format_fields(&detect(
                &run_query(SELECTOR, &stored),
                1000,
                skald_model::Limits::default().behavior.dialect
            )),
            ["v float 3 [logfmt] "]
        );
    }

    #[test]
    fn limits_keep_first_fields_and_values() {
        let stored: [StoredEntry<'_>; 3] =
            [("p", &[], "v=3 a=1"), ("p", &[], "v=1 b=1"), ("p", &[], "v=2 c=1")];
        let entries = run_query(SELECTOR, &stored);
        let names: Vec<String> = detect(&entries, 2, skald_model::Limits::default().behavior.dialect)
            .into_iter()
            .map(|f| f.name)
            .collect();
        assert_eq!(names, ["a", "v"]);
        assert_eq!(values(&entries, "v", 2, skald_model::Limits::default().behavior.dialect), ["1", "3"]);
        assert_eq!(
            values(&entries, "v", 100, skald_model::Limits::default().behavior.dialect),
            ["1", "2", "3"]
        );
        assert!(
            values(&entries, "app", 100, skald_model::Limits::default().behavior.dialect).is_empty(),
            "stream labels are not fields"
        );
    }
}
