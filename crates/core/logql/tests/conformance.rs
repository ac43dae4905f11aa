//! Runs the query cases of the conformance corpus (`crates/testing/system-tests/conformance/server`) in memory, without a server. Each
//! case is an HTTP request to Loki's API with the expected response. Cases that depend on HTTP parameter
//! handling, headers or other endpoints are skipped.
//!
//! `ONLY=text` runs only the cases whose ID contains `text`, and prints their responses.

#![expect(clippy::unwrap_used, reason = "a malformed corpus should fail the test")]
#![expect(clippy::disallowed_methods, reason = "the test reads its case filter from the environment")]

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use skald_logql::units::format_float;
use skald_logql::*;
use skald_model::limits::Behavior;
use skald_model::result::QueryData;
use skald_model::{Direction, EntryLabels, Error, Kind, Labels, Limits, TenantId};
use skald_regex::RegexBudget;

/// Categories that test other endpoints or the HTTP layer.
const SKIPPED_CATEGORIES: &[&str] = &[
    "detected_fields",
    "detected_labels",
    "headers",
    "index_stats",
    "ingest_encoding",
    "ingest_json",
    "ingest_labels",
    "ingest_limits",
    "ingest_otlp",
    "ingest_protobuf",
    "labels",
    "patterns",
    "series",
    "status",
    "volume",
    "volume_range",
];

/// An entry of the dataset.
struct Row {
    timestamp: i64,
    line: Bytes,
    metadata: Labels,
}

/// All entries by stream, sorted by timestamp and then by arrival order.
struct Dataset {
    streams: Vec<(Labels, Vec<Row>)>,
}

impl Dataset {
    fn load(path: &std::path::Path) -> Self {
        let file = std::fs::File::open(path.join("dataset.jsonl.gz")).unwrap();
        let mut text = String::new();
        flate2::read::GzDecoder::new(file).read_to_string(&mut text).unwrap();
        let mut streams: BTreeMap<Labels, Vec<Row>> = BTreeMap::new();
        let names = Limits::default().discover_service_name;
        for line in text.lines().filter(|l| !l.is_empty()) {
            let row: Value = serde_json::from_str(line).unwrap();
            let mut labels = string_map(&row["labels"]);
            if !labels.contains_key("service_name") {
                let found = names.iter().find_map(|n| labels.get(n).cloned());
                labels.insert("service_name".into(), found.unwrap_or("unknown_service".into()));
            }
            let labels = Labels::from_pairs(labels.iter().map(|(k, v)| (k.as_str(), v.as_str())));
            // Ingestion sanitizes structured metadata keys into label names.
            let sanitize = |k: String| k.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            let metadata: BTreeMap<_, _> =
                string_map(&row["metadata"]).into_iter().map(|(k, v)| (sanitize(k), v)).collect();
            let rows = streams.entry(labels).or_default();
            let entry = Row {
                timestamp: row["ts"].as_str().unwrap().parse().unwrap(),
                line: Bytes::from(row["line"].as_str().unwrap().to_owned()),
                metadata: Labels::from_pairs(metadata.iter().map(|(k, v)| (k.as_str(), v.as_str()))),
            };
            // Ingestion deduplicates entries with equal timestamp, line and metadata.
            let is_duplicate = |r: &Row| {
                r.timestamp == entry.timestamp && r.line == entry.line && r.metadata == entry.metadata
            };
            if !rows.iter().rev().any(is_duplicate) {
                rows.push(entry);
            }
        }
        for rows in streams.values_mut() {
            rows.sort_by_key(|r| r.timestamp);
        }
        Self { streams: streams.into_iter().collect() }
    }
}

fn string_map(value: &Value) -> BTreeMap<String, String> {
    let Some(map) = value.as_object() else { return BTreeMap::new() };
    map.iter().map(|(k, v)| (k.clone(), v.as_str().unwrap().to_owned())).collect()
}

/// Returns the request parameters of a case. Form values take precedence over URL parameters, and the first
/// value wins.
fn parameters(case: &Value) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    for part in ["form", "params"] {
        for pair in case[part].as_array().into_iter().flatten() {
            let k = pair[0].as_str().unwrap();
            let v = pair[1].as_str().unwrap();
            out.entry(k.to_owned()).or_insert(v.to_owned());
        }
    }
    out
}

/// Parses a timestamp parameter into nanoseconds. Returns `None` for inputs that are left to the HTTP layer.
fn parse_timestamp(text: &str) -> Option<i64> {
    match text.parse::<i64>() {
        Ok(n) if text.len() <= 10 => Some(n * 1_000_000_000),
        Ok(n) => Some(n),
        Err(_) => match text.parse::<f64>() {
            Ok(f) => Some((f * 1000.0).round() as i64 * 1_000_000),
            Err(_) => chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_nanos_opt(),
        },
    }
}

fn parse_duration(text: &str) -> Option<i64> {
    match text.parse::<f64>() {
        Ok(seconds) => Some((seconds * 1e9) as i64),
        Err(_) => units::parse_prometheus_duration(text).ok(),
    }
}

/// Loki's default `max_query_length`.
const MAX_RANGE: i64 = 721 * 3600 * 1_000_000_000;

enum Response {
    Body(Value),
    Error(u16, String),
    /// The case needs the HTTP layer.
    Skip,
}

fn error_response(e: &Error) -> Response {
    Response::Error(if e.kind == Kind::InvalidArgument { 400 } else { 500 }, e.message.clone())
}

fn run_case(case: &Value, dataset: &Dataset, strict: bool) -> Response {
    let path = case["path"].as_str().unwrap();
    let params = parameters(case);
    let query = params.get("query").map_or("", String::as_str);
    let expr = match parse_with(query, Behavior::from(strict).dialect) {
        Ok(expr) => expr,
        Err(e) if path.ends_with("format_query") => {
            return Response::Body(json!({"status": "invalid-query", "error": e.to_string()}));
        }
        Err(e) => return Response::Error(400, e.to_string()),
    };
    if path.ends_with("/format_query") {
        return Response::Body(json!({"status": "success", "data": format_query(&expr)}));
    }
    let expr = if strict { emulate_loki_bugs(expr, &mut RegexBudget::standalone()).unwrap() } else { expr };
    if let Err(e) = limits::check(&expr, &Limits { behavior: strict.into(), ..Limits::default() }) {
        return error_response(&e);
    }
    // In production, the frontend sends the canonical text of a query to the queriers, which parse it again.
    let expr = parse(&canonical(&expr)).unwrap();
    let categorize = case["headers"].as_object().is_some_and(|h| {
        h.iter().any(|(k, v)| {
            k.eq_ignore_ascii_case("X-Loki-Response-Encoding-Flags") && v == "categorize-labels"
        })
    });
    let is_invalid = |name: &str, ok: &dyn Fn(&str) -> bool| params.get(name).is_some_and(|v| !ok(v));
    if is_invalid("step", &|v| parse_duration(v).is_some_and(|s| s > 0 && s < i64::MAX))
        || is_invalid("limit", &|v| v.parse().is_ok_and(|l: u32| l > 0))
    {
        return Response::Skip;
    }
    let has_unsupported_params = ["since", "interval", "regexp", "shards", "direction"].iter().any(|n| {
        params.get(*n).is_some_and(|v| {
            *n != "direction" || !matches!(v.to_lowercase().as_str(), "forward" | "backward")
        })
    });
    let has_unsupported_headers = case["headers"].as_object().is_some_and(|h| !h.is_empty()) && !categorize;
    if has_unsupported_params || has_unsupported_headers {
        return Response::Skip;
    }
    if path.ends_with("/query") {
        let Some(at) = params.get("time").and_then(|t| parse_timestamp(t)) else { return Response::Skip };
        return match &expr {
            Expr::Log(_) => Response::Error(
                400,
                "log queries are not supported as an instant query type, please change your query to a range query type"
                    .into(),
            ),
            Expr::Metric(m) => run_metric_query(m, Steps::instant(at), dataset),
        };
    }
    let bounds = params
        .get("start")
        .and_then(|t| parse_timestamp(t))
        .zip(params.get("end").and_then(|t| parse_timestamp(t)));
    let Some((start, end)) = bounds else { return Response::Skip };
    match &expr {
        Expr::Metric(m) => {
            // As in Loki, the default step yields about 250 points, and a query may have at most 11,000.
            let step = match params.get("step") {
                Some(s) => parse_duration(s),
                None => Some(((end - start) / 1_000_000_000 / 250).max(1) * 1_000_000_000),
            };
            match step.filter(|s| *s > 0) {
                Some(step) if (end - start) / step <= 11_000 && end >= start && end - start <= MAX_RANGE => {
                    run_metric_query(m, Steps::aligned(start, end, step), dataset)
                }
                _ => Response::Skip,
            }
        }
        Expr::Log(log) => {
            let limit = params.get("limit").map_or(Some(100), |l| l.parse::<usize>().ok());
            let Some(limit) = limit.filter(|l| (1..=5000).contains(l)) else { return Response::Skip };
            let forward = params.get("direction").is_some_and(|d| d.eq_ignore_ascii_case("forward"));
            if end < start || end - start > MAX_RANGE {
                return Response::Skip;
            }
            run_log_query(
                log,
                start..end,
                limit,
                if forward { Direction::Forward } else { Direction::Backward },
                categorize,
                dataset,
            )
        }
    }
}

fn run_log_query(
    log: &LogExpr,
    range: std::ops::Range<i64>,
    limit: usize,
    direction: Direction,
    categorize: bool,
    dataset: &Dataset,
) -> Response {
    let forward = direction == Direction::Forward;
    let query = LogQuery::compile(log);
    let start = log.range.map_or(range.start, |r| range.start.max(range.end - skald_model::time::nanos(r)));
    // An empty range still includes its start timestamp.
    let end = range.end.max(start + 1);
    let mut task = query.pipeline.as_ref().map(|p| p.task());
    let mut plain = PlainLabels::default();
    // Timestamp, stream index and row index, which together are the sort key, and the entry.
    let mut entries: Vec<(i64, usize, usize, ProcessedEntry)> = vec![];
    for (s, (stream, rows)) in dataset.streams.iter().enumerate() {
        if !query.selector.matches(stream.as_ref()) {
            continue;
        }
        for (i, row) in rows.iter().enumerate() {
            if row.timestamp < start || row.timestamp >= end {
                continue;
            }
            if let Some(e) = &query.deferred_error {
                return Response::Error(400, e.to_string());
            }
            if !query.predicate.matches(&row.line) {
                continue;
            }
            let processed = match &mut task {
                Some(task) => match task.process(row.timestamp, &row.line, stream, row.metadata.as_ref()) {
                    Ok(processed) => processed,
                    Err(e) => return Response::Error(400, e.to_string()),
                },
                None => Some(ProcessedEntry {
                    line: row.line.clone(),
                    labels: plain.labels(stream, row.metadata.as_ref()),
                }),
            };
            entries.extend(processed.map(|p| (row.timestamp, s, i, p)));
        }
    }
    entries.sort_by_key(|(t, s, i, _)| (*t, *s, *i));
    if !forward {
        entries.reverse();
    }
    entries.truncate(limit);
    let mut streams: Vec<(Value, Vec<Value>)> = vec![];
    for (t, _, _, p) in entries {
        let EntryLabels { stream, structured_metadata, parsed } = &*p.labels;
        let map =
            |l: &Labels| l.iter().map(|(k, v)| (k.to_owned(), json!(v))).collect::<serde_json::Map<_, _>>();
        let line = String::from_utf8_lossy(&p.line).into_owned();
        let (key, value) = if categorize {
            let mut groups = serde_json::Map::new();
            for (name, labels) in [("structuredMetadata", structured_metadata), ("parsed", parsed)] {
                if !labels.is_empty() {
                    groups.insert(name.into(), Value::Object(map(labels)));
                }
            }
            (map(stream), json!([t.to_string(), line, groups]))
        } else {
            let mut all = map(stream);
            all.extend(map(structured_metadata));
            all.extend(map(parsed));
            (all, json!([t.to_string(), line]))
        };
        let key = Value::Object(key);
        match streams.iter_mut().find(|(k, _)| *k == key) {
            Some((_, values)) => values.push(value),
            None => streams.push((key, vec![value])),
        }
    }
    let result: Vec<Value> = streams.into_iter().map(|(s, v)| json!({"stream": s, "values": v})).collect();
    let mut body = json!({"resultType": "streams", "result": result});
    if categorize {
        body["encodingFlags"] = json!(["categorize-labels"]);
    }
    Response::Body(json!({"status": "success", "data": body}))
}

fn run_metric_query(expr: &MetricExpr, steps: Steps, dataset: &Dataset) -> Response {
    let query = MetricQuery::compile(expr);
    let mut partials = vec![];
    for leaf in query.leaves() {
        let times = leaf.time_range(steps);
        let mut observer = None;
        for (stream, rows) in &dataset.streams {
            if !leaf.selector.matches(stream.as_ref()) {
                continue;
            }
            for row in rows.iter().filter(|r| times.contains(r.timestamp)) {
                if observer.is_none() {
                    match leaf.observer(steps) {
                        Ok(o) => observer = Some(o),
                        Err(e) => return error_response(&e),
                    }
                }
                let Some(observer) = &mut observer else { continue };
                if leaf.predicate.matches(&row.line) {
                    observer.observe(row.timestamp, &row.line, stream, row.metadata.as_ref()).unwrap();
                }
            }
        }
        partials.push(observer.map_or_else(|| leaf.empty_aggregate(), RangeObserver::finish));
    }
    let value = match query.evaluate(&partials, steps, 500) {
        Ok(value) => value,
        Err(e) => return error_response(&e),
    };
    let labels = |l: &Labels| {
        Value::Object(l.iter().map(|(k, v)| (k.to_owned(), json!(v))).collect::<serde_json::Map<_, _>>())
    };
    let seconds = |t: i64| {
        if t % 1_000_000_000 == 0 { json!(t / 1_000_000_000) } else { json!((t / 1_000_000) as f64 / 1e3) }
    };
    let point = |t: i64, v: f64| json!([seconds(t), format_float(v)]);
    let (kind, result) = match value {
        QueryData::Streams(_) => unreachable!("a metric query returns samples"),
        QueryData::Scalar(t, v) => ("scalar", json!([t / 1_000_000, format_float(v)])),
        QueryData::Vector(v) => (
            "vector",
            v.iter()
                .map(|s| json!({"metric": labels(&s.labels), "value": point(s.samples[0].0, s.samples[0].1)}))
                .collect(),
        ),
        QueryData::Matrix(m) => (
            "matrix",
            m.iter()
                .map(|s| {
                    let points: Vec<Value> = s.samples.iter().map(|(t, v)| point(*t, *v)).collect();
                    json!({"metric": labels(&s.labels), "values": points})
                })
                .collect(),
        ),
    };
    Response::Body(json!({"status": "success", "data": {"resultType": kind, "result": result}}))
}

/// Normalizes a response body for comparison. Drops the statistics, and sorts what has no defined order:
/// entries with equal timestamps and, unless the case is `ordered`, the streams or series.
fn normalize(body: &mut Value, case: &Value) {
    let ordered = case["ordered"] == true;
    let Some(data) = body.get_mut("data").and_then(Value::as_object_mut) else { return };
    data.remove("stats");
    let kind = data.get("resultType").and_then(Value::as_str).unwrap_or_default().to_owned();
    if data.get("result").is_some_and(Value::is_null) {
        data.insert("result".into(), json!([]));
    }
    let Some(result) = data.get_mut("result").and_then(Value::as_array_mut) else { return };
    if kind == "streams" {
        for stream in result.iter_mut() {
            let Some(values) = stream["values"].as_array_mut() else { continue };
            let mut i = 0;
            while i < values.len() {
                let run_len = values[i..].iter().take_while(|v| v[0] == values[i][0]).count();
                values[i..i + run_len].sort_by_key(Value::to_string);
                i += run_len;
            }
        }
    }
    if !ordered && kind != "scalar" {
        result.sort_by_key(|r| r.get("stream").or(r.get("metric")).map(Value::to_string));
    }
}

fn parse_number(v: &Value) -> Option<f64> {
    match v {
        Value::Number(n) => n.as_f64(),
        Value::String(s) => match s.as_str() {
            "NaN" => Some(f64::NAN),
            "+Inf" => Some(f64::INFINITY),
            "-Inf" => Some(f64::NEG_INFINITY),
            s => s.parse().ok(),
        },
        _ => None,
    }
}

/// Describes the first difference between two JSON values, if any.
fn first_difference(
    expected: &Value,
    actual: &Value,
    tolerance: f64,
    in_samples: bool,
    path: &str,
) -> Option<String> {
    let mismatch = || Some(format!("{path}: got {actual}, expected {expected}"));
    match (expected, actual) {
        (Value::Object(a), Value::Object(b)) => {
            if let Some(k) = a.keys().find(|k| !b.contains_key(*k)) {
                return Some(format!("{path}: missing {k}"));
            }
            if let Some(k) = b.keys().find(|k| !a.contains_key(*k)) {
                return Some(format!("{path}: unexpected {k}={}", b[k]));
            }
            let has_samples = in_samples
                || matches!(
                    a.get("resultType").and_then(Value::as_str),
                    Some("matrix" | "vector" | "scalar")
                );
            a.iter().find_map(|(k, v)| {
                let child_in_samples = has_samples && k != "metric" && k != "stream";
                first_difference(v, &b[k], tolerance, child_in_samples, &format!("{path}.{k}"))
            })
        }
        (Value::Array(a), Value::Array(b)) => {
            let first = a.iter().zip(b).enumerate().find_map(|(i, (x, y))| {
                first_difference(x, y, tolerance, in_samples, &format!("{path}[{i}]"))
            });
            first.or_else(|| {
                (a.len() != b.len()).then(|| format!("{path}: {} items, expected {}", b.len(), a.len()))
            })
        }
        _ if expected == actual => None,
        _ => match (parse_number(expected), parse_number(actual)) {
            (Some(a), Some(b)) if in_samples || (expected.is_number() && actual.is_number()) => {
                let close = a == b
                    || (a.is_nan() && b.is_nan())
                    || (a - b).abs() <= tolerance * a.abs().max(b.abs())
                    || (a - b).abs() < 1e-15;
                if close { None } else { mismatch() }
            }
            _ => mismatch(),
        },
    }
}

/// Compares a response with the case's expectations. Returns `Ok(false)` if the case is skipped.
fn check(case: &Value, response: Response) -> Result<bool, String> {
    let expect = &case["expect"];
    let expected_status = expect["status"].as_u64().unwrap_or(200) as u16;
    let (status, body, text) = match response {
        Response::Skip => return Ok(false),
        Response::Error(status, text) => (status, Value::Null, text),
        Response::Body(body) => {
            let status = if body["status"] == "invalid-query" { 400 } else { 200 };
            let text = body.to_string();
            (status, body, text)
        }
    };
    if status != expected_status {
        return Err(format!("status {status}, expected {expected_status}: {}", &text[..text.len().min(300)]));
    }
    if let Some(expected) = expect["text"].as_str()
        && expected.trim() != text.trim()
    {
        return Err(format!("text {text}\n   expected {expected}"));
    }
    for expected in expect["contains"].as_array().into_iter().flatten() {
        if !text.contains(expected.as_str().unwrap()) {
            return Err(format!("{text}\n   does not contain {expected}"));
        }
    }
    if let Some(expected) = expect.get("body") {
        let mut expected = expected.clone();
        let mut actual = body;
        normalize(&mut expected, case);
        normalize(&mut actual, case);
        if case["compare"] == "shape" {
            return Ok(true);
        }
        let tolerance = case["tol"].as_f64().unwrap_or(if case["compare"] == "approx" { 1e-6 } else { 1e-9 });
        if let Some(difference) = first_difference(&expected, &actual, tolerance, false, "") {
            return Err(difference);
        }
    }
    Ok(true)
}

#[test]
fn responses_match_conformance_corpus() {
    let path =
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../testing/system-tests/conformance/server");
    let _ = TenantId::new("fake");
    let dataset = Arc::new(Dataset::load(&path));
    // Each file with whether its cases run in strict mode, which imitates Loki and rejects Skald's
    // extensions.
    let mut files: Vec<(PathBuf, bool)> =
        std::fs::read_dir(path.join("cases")).unwrap().map(|f| (f.unwrap().path(), true)).collect();
    files.push((path.join("cases_extensions.jsonl"), false));
    files.sort();
    let only = std::env::var("ONLY").ok();
    let mut failures = vec![];
    // The numbers of passed and skipped cases.
    let mut by_category: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for (file, strict) in files {
        for line in std::fs::read_to_string(&file).unwrap().lines().filter(|l| !l.is_empty()) {
            let case: Value = serde_json::from_str(line).unwrap();
            let id = case["id"].as_str().unwrap();
            let category = case["category"].as_str().unwrap().to_owned();
            let endpoint = case["path"].as_str().unwrap();
            let is_query = ["query", "query_range", "format_query"]
                .iter()
                .any(|e| endpoint == format!("/loki/api/v1/{e}"));
            if SKIPPED_CATEGORIES.contains(&category.as_str())
                || !is_query
                || only.as_ref().is_some_and(|o| !id.contains(o.as_str()))
            {
                by_category.entry(category).or_default().1 += 1;
                continue;
            }
            let response = run_case(&case, &dataset, strict);
            if let (Some(_), Response::Body(body)) = (&only, &response) {
                println!("{id}: {body:#}");
            }
            let result = check(&case, response);
            let counts = by_category.entry(category).or_default();
            match result {
                Ok(true) => counts.0 += 1,
                Ok(false) => counts.1 += 1,
                Err(e) => {
                    let query = parameters(&case).remove("query").unwrap_or_default();
                    failures.push(format!(
                        "{id}: {}\n   {}",
                        &query[..query.len().min(300)],
                        e.chars().take(700).collect::<String>()
                    ));
                }
            }
        }
    }
    for (category, (passed, skipped)) in &by_category {
        println!("{category:24} {passed:4} passed {skipped:4} skipped");
    }
    let passed: usize = by_category.values().map(|c| c.0).sum();
    println!("{passed} passed, {} failed", failures.len());
    assert!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n"));
}
