//! Push endpoints for non-Loki formats: Elasticsearch `_bulk`, newline-delimited JSON, and plain text lines.
//!
//! Each document is stored verbatim as the line of an entry, so `| json` can extract all of its fields.
//! Request parameters select the fields that supply the timestamp and labels. Decoding is zero-copy: entries
//! point into the request body.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::ops::Range;

use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::{Map, Value, json};
use skald_model::batch::Entries;
use skald_model::label_text::{is_label_name, parse_label_set};
use skald_model::rfc3339;
use skald_model::{
    EntryRef, Error, Labels, LabelsBuilder, Limits, Push, PushLabels, PushStream, TenantId, Timestamp,
};

use super::decode_budget::{BudgetExceeded, DecodeBudget, DecodeError};
use super::encoding::Compression;
use super::json::reader::{Reader, SyntaxError};
use super::{PushState, memory_bytes, no_content, no_streams_error};
use crate::body::budget::BodyReservation;
use crate::error::{ApiError, HandlerResult, http_status};
use crate::query::params::Params;
use crate::status::with_content_type;
use crate::tenant::request_tenant;

/// Maps documents to entries. Built from the URL parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FieldMapping {
    /// The field that holds the timestamp. Dots separate the names of nested fields.
    time_field: String,
    /// Fields that become labels.
    label_fields: Vec<String>,
    /// Static labels added to every entry.
    labels: Labels,
}

impl FieldMapping {
    /// Parses `time_field`, `label_fields` (comma-separated) and `labels` (`{a="b"}`). The first two also
    /// accept their VictoriaLogs names.
    fn from_params(params: &Params, limits: &Limits) -> Result<Self, Error> {
        let first_non_empty = |names: [&str; 2]| {
            names.iter().map(|n| params.first(n)).find(|v| !v.is_empty()).unwrap_or_default().to_owned()
        };
        let fields = first_non_empty(["label_fields", "_stream_fields"]);
        let time_field = first_non_empty(["time_field", "_time_field"]);
        let labels = parse_label_set(params.first("labels"))
            .map_err(|e| Error::invalid(format!("couldn't parse labels: {e}")))?;
        let label_fields: Vec<_> =
            fields.split(',').map(str::trim).filter(|f| !f.is_empty()).map(str::to_owned).collect();
        // These labels apply to every entry, so reject the request before decoding it.
        let label_count = labels.len() + label_fields.len();
        let limit = limits.max_label_names_per_series;
        if label_count > limit {
            return Err(Error::invalid(format!(
                "request assigns {label_count} labels to each entry; limit {limit} (see \
                 limits_config.max_label_names_per_series)"
            )));
        }
        let time_field = if time_field.is_empty() { "@timestamp".to_owned() } else { time_field };
        Ok(Self { time_field, label_fields, labels })
    }
}

/// `POST /elasticsearch/_bulk` and `/_bulk`. Each entry gets an `index` label.
pub(crate) async fn bulk(state: State<PushState>, request: Request) -> HandlerResult {
    let (tenant, (push, items), reservation) = read_and_decode(&state, request, decode_bulk).await?;
    let result = if items.is_empty() {
        Ok(())
    } else {
        state.distributor.push(&tenant, push).await.and_then(skald_rpc::Rejections::into_result)
    };
    let (status, error) = match &result {
        Ok(()) => (StatusCode::CREATED, None),
        // Overload fails the whole request, so that shippers back off and retry.
        Err(e) if http_status(e.kind).is_server_error() || e.retry_after.is_some() => {
            return Err(e.clone().into());
        }
        Err(e) => (http_status(e.kind), Some(&e.message)),
    };
    let body = bulk_response(&items, status, error);
    drop(reservation);
    Ok(elasticsearch_response(body))
}

fn elasticsearch_response(body: String) -> Response {
    let mut response = with_content_type(body, "application/json");
    // Elasticsearch clients reject responses without this header.
    response.headers_mut().insert("x-elastic-product", HeaderValue::from_static("Elasticsearch"));
    response
}

/// Builds the bulk response, with one item per document. All items have the same status. Only the first
/// `MAX_REASONS` carry the error message, to bound the response size.
fn bulk_response(items: &BulkItems, status: StatusCode, error: Option<&String>) -> String {
    const MAX_REASONS: usize = 10;
    let mut out = format!(r#"{{"took":0,"errors":{},"items":["#, error.is_some());
    for (i, (action, index)) in items.iter().enumerate() {
        out.push_str(if i > 0 { "," } else { "" });
        // Writing to a string cannot fail.
        let (action, index) = (action.name(), Value::from(&**index));
        let _ = write!(out, r#"{{"{action}":{{"_index":{index},"status":{}"#, status.as_u16());
        if let Some(reason) = error {
            let reason = if i < MAX_REASONS { reason } else { "see the first items" };
            let _ = write!(out, r#","error":{{"type":"rejected","reason":{}}}"#, Value::from(reason));
        }
        out.push_str("}}");
    }
    out.push_str("]}");
    out
}

/// `GET /elasticsearch`. Shippers probe this endpoint before they send.
pub(crate) async fn cluster_info() -> Response {
    let body = json!({
        "cluster_name": "skald",
        "version": { "number": "8.9.0", "build_flavor": "default" },
        "tagline": "You Know, for Search",
    });
    elasticsearch_response(body.to_string())
}

/// `POST /insert/jsonline`: one JSON object per line.
pub(crate) async fn json_lines(state: State<PushState>, request: Request) -> HandlerResult {
    ingest(state, request, |body, mapping, now, budget| decode_lines(body, mapping, now, true, budget)).await
}

/// `POST /insert/lines`: plain text lines, timestamped on arrival. The `labels` parameter sets their stream.
pub(crate) async fn plain_lines(state: State<PushState>, request: Request) -> HandlerResult {
    ingest(state, request, |body, mapping, now, budget| decode_lines(body, mapping, now, false, budget)).await
}

async fn ingest(state: State<PushState>, request: Request, decode: DecodeFn<Push>) -> HandlerResult {
    let (tenant, push, _reservation) = read_and_decode(&state, request, decode).await?;
    if push.streams.is_empty() {
        return Err(no_streams_error().into());
    }
    state.distributor.push(&tenant, push).await?.into_result()?;
    Ok(no_content())
}

/// Decodes a body. The timestamp is the default for entries that have none.
type DecodeFn<T> = fn(Bytes, &FieldMapping, Timestamp, DecodeBudget) -> Result<T, DecodeError>;

/// Reads and decodes a request body. Returns the tenant, the decoded body and its memory reservation.
async fn read_and_decode<T: Decoded>(
    state: &PushState,
    request: Request,
    decode: DecodeFn<T>,
) -> Result<(TenantId, T, BodyReservation), ApiError> {
    let (parts, body) = request.into_parts();
    let tenant = request_tenant(&parts.headers, &state.config)?;
    let limits = state.limits.for_tenant(&tenant);
    // Parameters come from the URL only. The body is never a form, regardless of `Content-Type`.
    let mapping = FieldMapping::from_params(&Params::from_uri(&parts.uri)?, &limits)?;
    let (body, mut reservation) = state.read_body(&parts.headers, body).await?;
    let body = state.decompress(&mut reservation, body, parse_content_encoding(&parts.headers)?).await?;
    let now = state.arrival.reserve(1);
    // A first guess at the memory for entry offsets and labels. Decoding is retried if it is too low.
    let estimate = body.len() + 4096;
    let work = move |budget| decode(body.clone(), &mapping, now, budget);
    let budget = DecodeBudget::from_limits(&limits);
    let decoded = super::decode_with_budget(&mut reservation, estimate, budget, work).await?;
    reservation.resize(decoded.memory_bytes()).await?;
    Ok((tenant, decoded, reservation))
}

/// A decoded body.
trait Decoded: Send + 'static {
    /// Returns the memory usage, in bytes.
    fn memory_bytes(&self) -> usize;
}

impl Decoded for Push {
    fn memory_bytes(&self) -> usize {
        memory_bytes(self)
    }
}

impl Decoded for (Push, BulkItems) {
    fn memory_bytes(&self) -> usize {
        memory_bytes(&self.0) + self.1.iter().map(|(_, index)| bulk_item_bytes(index)).sum::<usize>()
    }
}

fn parse_content_encoding(headers: &HeaderMap) -> Result<Compression, Error> {
    match headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |v| v.as_bytes()) {
        b"" | b"identity" => Ok(Compression::None),
        b"gzip" => Ok(Compression::Gzip),
        b"deflate" => Ok(Compression::Deflate),
        b"zstd" => Ok(Compression::Zstd),
        other => {
            let other = String::from_utf8_lossy(other);
            Err(Error::invalid(format!("Content-Encoding \"{other}\" not supported")))
        }
    }
}

/// The action and index name of each document in a bulk request.
type BulkItems = Vec<(Action, Box<str>)>;

/// A supported bulk action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    Index,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Action::Create => "create",
            Action::Index => "index",
        }
    }
}

/// Estimates the memory that a bulk item needs for its index name and its part of the response, in bytes.
fn bulk_item_bytes(index: &str) -> usize {
    3 * index.len() + 200
}

/// Maximum length of a bulk action line, in bytes.
const MAX_ACTION_BYTES: usize = 16 << 10;

fn decode_bulk(
    body: Bytes,
    mapping: &FieldMapping,
    now: Timestamp,
    budget: DecodeBudget,
) -> Result<(Push, BulkItems), DecodeError> {
    let mut builder = PushBuilder::new(mapping, now, budget);
    let mut items = Vec::new();
    let mut lines = non_empty_lines(&body);
    while let Some((line_number, range)) = lines.next() {
        let invalid =
            |message: String| Error::invalid(format!("line {line_number} of the bulk request: {message}"));
        if range.len() > MAX_ACTION_BYTES {
            return Err(invalid(format!("action exceeds {MAX_ACTION_BYTES} bytes")).into());
        }
        let action: Map<String, Value> =
            serde_json::from_slice(&body[range]).map_err(|e| invalid(format!("invalid action: {e}")))?;
        let Some((name, metadata)) = action.into_iter().next() else {
            return Err(invalid("empty action".into()).into());
        };
        let action = match name.as_str() {
            "create" => Action::Create,
            "index" => Action::Index,
            _ => {
                let message =
                    format!("action {name} is not supported: logs are append-only, use index or create");
                return Err(invalid(message).into());
            }
        };
        let (line_number, range) = lines.next().ok_or_else(|| invalid("document is missing".into()))?;
        let index = metadata.get("_index").and_then(Value::as_str).unwrap_or("default");
        builder.add_document(&body, range, line_number, Some(("index", index)))?;
        builder.budget.try_reserve(bulk_item_bytes(index))?;
        items.push((action, index.into()));
        builder.check_overhead(body.len())?;
    }
    drop(lines);
    Ok((builder.finish(body), items))
}

fn decode_lines(
    body: Bytes,
    mapping: &FieldMapping,
    now: Timestamp,
    is_json: bool,
    budget: DecodeBudget,
) -> Result<Push, DecodeError> {
    let mut builder = PushBuilder::new(mapping, now, budget);
    for (line_number, range) in non_empty_lines(&body) {
        if is_json {
            builder.add_document(&body, range, line_number, None)?;
        } else {
            if std::str::from_utf8(&body[range.clone()]).is_err() {
                return Err(Error::invalid(format!("line {line_number}: invalid UTF-8")).into());
            }
            builder.add_entry(&mapping.labels, now, range)?;
        }
        builder.check_overhead(body.len())?;
    }
    Ok(builder.finish(body))
}

/// Yields the 1-based line number and byte range of each non-blank line.
fn non_empty_lines(body: &[u8]) -> impl Iterator<Item = (usize, Range<usize>)> {
    let ends = memchr::memchr_iter(b'\n', body).chain(std::iter::once(body.len()));
    let mut start = 0;
    ends.enumerate().filter_map(move |(index, newline)| {
        let end = if newline > start && body[newline - 1] == b'\r' { newline - 1 } else { newline };
        let range = start..end.max(start);
        start = newline + 1;
        (!body[range.clone()].trim_ascii().is_empty()).then_some((index + 1, range))
    })
}

struct PushBuilder<'a> {
    budget: DecodeBudget,
    mapping: &'a FieldMapping,
    now: Timestamp,
    streams: Vec<(Labels, Vec<EntryRef>)>,
    by_labels: HashMap<Labels, usize>,
    entry_count: usize,
}

impl<'a> PushBuilder<'a> {
    fn new(mapping: &'a FieldMapping, now: Timestamp, budget: DecodeBudget) -> Self {
        Self { budget, mapping, now, streams: Vec::new(), by_labels: HashMap::new(), entry_count: 0 }
    }

    fn add_document(
        &mut self,
        body: &[u8],
        range: Range<usize>,
        line_number: usize,
        label: Option<(&str, &str)>,
    ) -> Result<(), DecodeError> {
        let invalid = |message: String| Error::invalid(format!("line {line_number}: {message}"));
        let not_json = |e: SyntaxError| invalid(format!("not a JSON object: {e}"));
        let document = &body[range.clone()];
        if simdutf8::basic::from_utf8(document).is_err() {
            return Err(invalid("invalid UTF-8".to_owned()).into());
        }
        let timestamp = match find_field(document, &self.mapping.time_field).map_err(not_json)? {
            None => self.now,
            Some(raw) => match parse_value(raw) {
                Value::Null => self.now,
                value => parse_timestamp(&value).ok_or_else(|| {
                    invalid(format!(
                        "invalid {}: expected RFC 3339 or a number of s, ms, us or ns, got {value}",
                        self.mapping.time_field
                    ))
                })?,
            },
        };
        if label.is_none() && self.mapping.label_fields.is_empty() {
            return Ok(self.add_entry(&self.mapping.labels, timestamp, range)?);
        }
        let mut labels = LabelsBuilder::from_labels(&self.mapping.labels);
        if let Some((name, value)) = label {
            labels.set(name, value);
        }
        for name in &self.mapping.label_fields {
            let value = match find_field(document, name).map_err(not_json)?.map(parse_value) {
                Some(Value::String(text)) => text,
                Some(Value::Null) | None => continue,
                Some(other) => other.to_string(),
            };
            let label = name.replace(['.', '-', '@'], "_");
            if !is_label_name(&label) {
                return Err(invalid(format!("field {name} is not a valid label name")).into());
            }
            labels.set(&label, &value);
        }
        Ok(self.add_entry(&labels.build(), timestamp, range)?)
    }

    fn add_entry(
        &mut self,
        labels: &Labels,
        timestamp: Timestamp,
        range: Range<usize>,
    ) -> Result<(), BudgetExceeded> {
        self.entry_count += 1;
        let index = match self.by_labels.get(labels) {
            Some(index) => *index,
            None => {
                // Covers the labels, the stream, and its slot in a map that grows by doubling.
                self.budget.try_reserve(labels.packed().len() + 3 * size_of::<PushStream>() + 200)?;
                self.by_labels.insert(labels.clone(), self.streams.len());
                self.streams.push((labels.clone(), Vec::new()));
                self.streams.len() - 1
            }
        };
        let entries = &mut self.streams[index].1;
        if entries.len() == entries.capacity() {
            // Covers doubling this vector, and the copy that `finish` makes.
            self.budget.try_reserve(3 * entries.len().max(4) * size_of::<EntryRef>())?;
        }
        entries.push(EntryRef {
            timestamp,
            line_start: range.start as u32,
            line_len: range.len() as u32,
            metadata_start: 0,
            metadata_len: 0,
        });
        Ok(())
    }

    /// Rejects a body of many tiny entries, which would expand to many times its size in memory.
    fn check_overhead(&self, body_bytes: usize) -> Result<(), Error> {
        if super::overhead_bytes(self.entry_count, self.streams.len()) > super::max_overhead_bytes(body_bytes)
        {
            return Err(Error::invalid("too many entries or streams for the size of the push"));
        }
        Ok(())
    }

    fn finish(self, body: Bytes) -> Push {
        let mut push = Push { entries: Entries { body, ..Entries::default() }, ..Push::default() };
        for (labels, entries) in self.streams {
            let first = push.entries.refs.len() as u32;
            push.entries.refs.extend(entries);
            let entries = first..push.entries.refs.len() as u32;
            push.streams.push(PushStream { labels: PushLabels::Set(labels), entries });
        }
        push
    }
}

/// Returns the raw JSON value of a field. `name` may be a dot-separated path into nested objects.
fn find_field<'a>(document: &'a [u8], name: &str) -> Result<Option<&'a [u8]>, SyntaxError> {
    let path = name.split_once('.');
    // A key that equals the whole name, dots included, takes precedence over a nested field.
    let (mut found, mut inner) = (None, None);
    let mut reader = Reader::new(document);
    let mut key = Vec::new();
    let mut first = true;
    reader.expect_byte(b'{', "an object")?;
    while reader.next_element(b'}', &mut first)? {
        key.clear();
        reader.read_string(&mut key, "a key")?;
        reader.expect_colon()?;
        let value = reader.read_raw()?;
        if key == name.as_bytes() {
            found = Some(value);
        } else if path.is_some_and(|(object, _)| key == object.as_bytes()) {
            inner = Some(value);
        }
    }
    reader.expect_end()?;
    match (found, inner, path) {
        (None, Some(object), Some((_, rest))) if object.first() == Some(&b'{') => find_field(object, rest),
        _ => Ok(found),
    }
}

/// Parses a validated JSON value. One too long for a timestamp or label is returned as a raw string.
fn parse_value(raw: &[u8]) -> Value {
    const MAX_VALUE_BYTES: usize = 16 << 10;
    let parsed = (raw.len() <= MAX_VALUE_BYTES).then(|| serde_json::from_slice(raw).ok()).flatten();
    parsed.unwrap_or_else(|| Value::String(String::from_utf8_lossy(raw).into_owned()))
}

/// Parses an RFC 3339 timestamp or a Unix time. The unit (s, ms, µs or ns) is inferred from the magnitude.
fn parse_timestamp(value: &Value) -> Option<Timestamp> {
    let number = match value {
        Value::String(text) => match text.parse::<i64>() {
            Ok(number) => number,
            Err(_) => return rfc3339::parse_saturating(text),
        },
        Value::Number(number) => match number.as_i64() {
            Some(number) => number,
            // Fractional seconds.
            None => return number.as_f64().map(|s| (s * 1e9) as i64),
        },
        _ => return None,
    };
    // The thresholds are March 1973 in the finer unit and the year 5138 in the coarser one.
    Some(match number.unsigned_abs() {
        0..100_000_000_000 => number.saturating_mul(1_000_000_000),
        100_000_000_000..100_000_000_000_000 => number.saturating_mul(1_000_000),
        100_000_000_000_000..100_000_000_000_000_000 => number.saturating_mul(1_000),
        _ => number,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 77;

    fn format_entries(push: &Push) -> Vec<String> {
        let mut out = Vec::new();
        for s in &push.streams {
            let PushLabels::Set(labels) = &s.labels else { panic!("expected parsed labels") };
            for r in &push.entries.refs[s.entries.start as usize..s.entries.end as usize] {
                let line = String::from_utf8_lossy(push.entries.line(r)).into_owned();
                out.push(format!("{labels} {} {line}", r.timestamp));
            }
        }
        out
    }

    fn mapping(fields: &[&str]) -> FieldMapping {
        let label_fields = fields.iter().map(|f| (*f).to_owned()).collect();
        FieldMapping { time_field: "@timestamp".into(), label_fields, labels: Labels::empty() }
    }

    #[test]
    fn decodes_bulk_request() {
        let body = "{\"create\":{\"_index\":\"web\"}}\n{\"@timestamp\":\"1970-01-01T00:00:01Z\",\"host\":{\"name\":\"h\"}}\r\n\n\
                    {\"index\":{}}\n{\"message\":\"x\",\"host.name\":\"i\"}";
        let budget = DecodeBudget::default();
        let (push, items) = decode_bulk(Bytes::from(body), &mapping(&["host.name"]), NOW, budget).unwrap();
        assert_eq!(items, [(Action::Create, "web".into()), (Action::Index, "default".into())]);
        assert_eq!(
            bulk_response(&items, StatusCode::BAD_REQUEST, Some(&"no \"x\"".to_owned())),
            r#"{"took":0,"errors":true,"items":[{"create":{"_index":"web","status":400,"error":{"type":"rejected","reason":"no \"x\""}}},{"index":{"_index":"default","status":400,"error":{"type":"rejected","reason":"no \"x\""}}}]}"#
        );
        assert_eq!(
            format_entries(&push),
            [
                r#"{host_name="h", index="web"} 1000000000 {"@timestamp":"1970-01-01T00:00:01Z","host":{"name":"h"}}"#,
                r#"{host_name="i", index="default"} 77 {"message":"x","host.name":"i"}"#,
            ]
        );
        for (body, fragment) in [
            ("{\"delete\":{}}\n", "delete is not supported"),
            ("{\"index\":{}}\n", "document is missing"),
            ("x\n", "line 1"),
            ("{\"index\":{}}\n[1]", "line 2: not a JSON object"),
            (
                "{\"index\":{}}\n{\"@timestamp\":true}",
                "invalid @timestamp: expected RFC 3339 or a number of s, ms, us or ns, got true",
            ),
        ] {
            let error = Error::from(decode_bulk(Bytes::from(body), &mapping(&[]), NOW, budget).unwrap_err());
            assert!(error.message.contains(fragment), "{error}");
        }
    }

    #[test]
    fn decodes_plain_and_json_lines() {
        let mut labeled = mapping(&[]);
        labeled.labels = Labels::from_pairs([("app", "x")]);
        let decode_lines = |body: Bytes, mapping: &FieldMapping, is_json| {
            decode_lines(body, mapping, NOW, is_json, DecodeBudget::default())
        };
        let push = decode_lines(Bytes::from("a\n\nb b\r\n"), &labeled, false).unwrap();
        assert_eq!(format_entries(&push), [r#"{app="x"} 77 a"#, r#"{app="x"} 77 b b"#]);
        let push = decode_lines(Bytes::from("{\"a\":1}\n{\"a\":2}"), &mapping(&["a"]), true).unwrap();
        assert_eq!(format_entries(&push), [r#"{a="1"} 77 {"a":1}"#, r#"{a="2"} 77 {"a":2}"#]);
        assert!(decode_lines(Bytes::from_static(b"\xff"), &labeled, false).is_err());
        assert!(decode_lines(Bytes::new(), &labeled, false).unwrap().streams.is_empty());
    }

    #[test]
    fn infers_timestamp_unit_from_magnitude() {
        for (value, expected) in [
            (json!(1_768_608_000), 1_768_608_000_000_000_000),
            (json!(1_768_608_000_123i64), 1_768_608_000_123_000_000),
            (json!("1768608000123456"), 1_768_608_000_123_456_000),
            (json!(1_768_608_000_123_456_789i64), 1_768_608_000_123_456_789),
            (json!(1.5), 1_500_000_000),
        ] {
            assert_eq!(parse_timestamp(&value), Some(expected), "{value}");
        }
        assert_eq!(parse_timestamp(&json!("soon")), None);
    }
}
