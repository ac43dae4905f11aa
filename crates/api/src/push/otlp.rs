//! Logs of OpenTelemetry, `POST /otlp/v1/logs`, turned into a push as Loki turns them.
//!
//! Some attributes of the resource become labels, all others of resource, scope and record become structured metadata,
//! unless the tenant's `otlp_config` says otherwise. The body of a record becomes the line. Refusals are
//! `google.rpc.Status` messages; if another try may help, they have a status code that makes exporters try again.

pub mod message;
mod rules;
mod value;
mod weight;

use std::collections::HashMap;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use prost::Message as _;
use skald_model::batch::Entries;
use skald_model::label_text::is_label_name;
use skald_model::limits::OtlpAction;
use skald_model::{EntryRef, Error, Kind, Labels, Push, PushLabels, PushStream, Timestamp};

use self::message::{InstrumentationScope, KeyValue, LogRecord, LogsRequest, ResourceLogs};
pub use self::rules::OtlpRules;
pub(crate) use self::rules::RuleCache;
use super::allowance::{Allowance, NoRoom, Stop};
use super::encoding::{self, Compression};
use super::metadata::Packer;
use super::{PushState, no_streams};
use crate::error::ApiError;
use crate::tenant::tenant;

/// `POST /otlp/v1/logs`
pub(crate) async fn push_otlp(State(state): State<PushState>, request: Request) -> Response {
    match push(&state, request).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(e) => refusal(e),
    }
}

async fn push(state: &PushState, request: Request) -> Result<(), Error> {
    let (parts, body) = request.into_parts();
    let tenant = tenant(&parts.headers, &state.config)?;
    let (body, mut memory) = state.read(&parts.headers, body).await?;
    let (format, compression) = format_of(&parts.headers)?;
    let message = state.inflate(&mut memory, body, compression).await?;
    let limits = state.limits.of(&tenant);
    let (rules, allowance, now) = (state.otlp_rules.of(&limits), Allowance::of(&limits), state.clock.now());
    let usual = usual_bytes(message.len());
    let work = move |allowance| decode(format, &message, now, &rules, allowance);
    let push = super::decode(&mut memory, usual, allowance, work).await?;
    memory.set_to(super::memory_bytes(&push)).await?;
    if push.entries.refs.is_empty() {
        // All records are empty.
        return Ok(());
    }
    state.distributor.push(&tenant, push).await
}

/// Returns a refusal in the form of the protocol. Exporters try again after 429 and 503, and take 500 for final.
fn refusal(e: Error) -> Response {
    let mut error = ApiError::from(e);
    if error.status == StatusCode::INTERNAL_SERVER_ERROR {
        error.status = StatusCode::SERVICE_UNAVAILABLE;
    }
    let message = std::mem::take(&mut error.message);
    let status = message::Status { code: i32::from(error.status.as_u16()), message };
    let mut response = error.into_response();
    *response.body_mut() = Body::from(status.encode_to_vec());
    let kind = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// The encodings of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// JSON, as text.
    Json,
    /// Protobuf.
    Protobuf,
}

fn format_of(headers: &HeaderMap) -> Result<(Format, Compression), Error> {
    let media_type = encoding::media_type(headers)?;
    let compression = match headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |v| v.as_bytes()) {
        b"" => Compression::None,
        b"gzip" => Compression::Gzip,
        b"zstd" => Compression::Zstd,
        b"lz4" => Compression::Lz4,
        other => {
            let other = String::from_utf8_lossy(other);
            return Err(Error::invalid(format!("Content-Encoding \"{other}\" not supported")));
        }
    };
    let format = match media_type.as_str() {
        "application/json" => Format::Json,
        "application/x-protobuf" => Format::Protobuf,
        other => {
            let text = format!(
                "content type: {other} is not supported, expected application/json or application/x-protobuf"
            );
            return Err(Error::invalid(text));
        }
    };
    Ok((format, compression))
}

/// Returns the memory that decoding a request of so many bytes usually takes.
fn usual_bytes(message: usize) -> usize {
    8 * message + 4096
}

/// Decodes a request. Records without a time get the timestamp `now`.
///
/// # Errors
/// `InvalidArgument` if the request is malformed, `Unprocessable` if it has no record.
pub fn decode(
    format: Format,
    message: &Bytes,
    now: Timestamp,
    rules: &OtlpRules,
    mut allowance: Allowance,
) -> Result<Push, Stop> {
    let request = match format {
        Format::Json => from_json(message, &mut allowance)?,
        Format::Protobuf => {
            allowance.take(weight::of_protobuf(message)?)?;
            LogsRequest::decode(message.clone())
                .map_err(|e| Error::invalid(format!("failed to decode the OTLP request: {e}")))?
        }
    };
    convert(request, now, rules, allowance)
}

fn from_json(message: &[u8], allowance: &mut Allowance) -> Result<LogsRequest, Stop> {
    let fail = |e: String| Error::invalid(format!("failed to decode the OTLP request from JSON: {e}"));
    // The derived decoder also accepts an array with the fields in order.
    if message.trim_ascii_start().first() != Some(&b'{') {
        return Err(fail("expected an object".to_owned()).into());
    }
    allowance.take(weight::of_json(message)?)?;
    serde_json::from_slice(message).map_err(|e| fail(e.to_string()).into())
}

/// Turns a request into a push. Records without a time get the timestamp `now`.
///
/// # Errors
/// `Unprocessable` when there is no record.
pub fn convert(
    request: LogsRequest,
    now: Timestamp,
    rules: &OtlpRules,
    allowance: Allowance,
) -> Result<Push, Stop> {
    let mut builder = Builder {
        allowance,
        now,
        rules,
        lines: Vec::new(),
        refs: Vec::new(),
        streams: Vec::new(),
        metadata: Packer::default(),
    };
    let mut records = 0;
    for resource in request.resource_logs {
        records += builder.resource(resource)?;
    }
    if records == 0 {
        return Err(no_streams().into());
    }
    if builder.lines.len().max(builder.metadata.len()) > u32::MAX as usize {
        return Err(Error::new(Kind::TooLarge, "the records of the request take more than 4 GiB").into());
    }
    Ok(Push {
        streams: builder.streams,
        entries: Entries {
            body: Bytes::from(builder.lines),
            compressed: None,
            metadata: Bytes::from(builder.metadata.into_packed()),
            refs: builder.refs,
        },
        imported: false,
    })
}

struct Builder<'a> {
    allowance: Allowance,
    now: Timestamp,
    rules: &'a OtlpRules,
    lines: Vec<u8>,
    refs: Vec<EntryRef>,
    streams: Vec<PushStream>,
    metadata: Packer,
}

/// Names and values of attributes, as labels or as metadata.
type Pairs = Vec<(String, String)>;

impl Builder<'_> {
    /// Adds the records of a resource and returns their number.
    fn resource(&mut self, logs: ResourceLogs) -> Result<usize, Stop> {
        let (mut labels, mut common) = (Pairs::new(), Pairs::new());
        let resource = logs.resource.unwrap_or_default();
        self.split(&resource.attributes, |rules, key| rules.of_resource(key), &mut labels, &mut common)?;
        add_count(&mut common, "resource_dropped_attributes_count", resource.dropped_attributes_count);
        self.allowance.check_label_names(labels.len())?;
        let of_resource = common.len();
        let mut streams = Streams::default();
        let mut records = 0;
        for scope in logs.scope_logs {
            let mut scope_labels = Pairs::new();
            self.split_scope(scope.scope.unwrap_or_default(), &mut scope_labels, &mut common)?;
            records += scope.log_records.len();
            for record in &scope.log_records {
                for (name, value) in &common {
                    self.metadata.add(name.as_bytes(), value.as_bytes());
                }
                self.metadata.settle(&mut self.allowance)?;
                let mut extra = scope_labels.clone();
                if let Some(entry) = self.record(record, &mut extra)? {
                    self.allowance.take(3 * size_of::<EntryRef>())?;
                    streams.add(extra, entry);
                }
            }
            common.truncate(of_resource);
        }
        for (extra, entries) in streams.streams {
            let first = self.refs.len() as u32;
            self.refs.extend(entries);
            self.allowance.check_label_names(labels.len() + extra.len())?;
            let pairs = labels.iter().chain(&extra);
            let labels = Labels::from_pairs(pairs.map(|(name, value)| (name.as_str(), value.as_str())));
            self.allowance.take(labels.packed().len() + 3 * size_of::<PushStream>())?;
            let labels = PushLabels::Set(labels);
            self.streams.push(PushStream { labels, entries: first..self.refs.len() as u32 });
        }
        Ok(records)
    }

    /// Adds the line and the metadata of a record, and its attributes that become labels to `labels`. Returns `None` if
    /// the record is empty.
    fn record(&mut self, record: &LogRecord, labels: &mut Pairs) -> Result<Option<EntryRef>, NoRoom> {
        let time = match (record.time_unix_nano, record.observed_time_unix_nano) {
            (0, 0) => self.now,
            (0, observed) => observed as Timestamp,
            (time, _) => time as Timestamp,
        };
        let (start, buffer) = (self.lines.len(), self.lines.capacity());
        value::write_text(
            &mut self.lines,
            record.body.as_ref(),
            start.saturating_add(self.allowance.bytes / 2),
        )?;
        // While the buffer grows, the old one is still there.
        self.allowance.take((self.lines.capacity() - buffer) * 2)?;
        self.record_metadata(record, labels)?;
        let (metadata_start, metadata_len) = self.metadata.finish();
        self.metadata.settle(&mut self.allowance)?;
        let shows = self.lines.len() > start || metadata_len > 0;
        Ok(shows.then(|| EntryRef {
            timestamp: time,
            line_start: start as u32,
            line_len: (self.lines.len() - start) as u32,
            metadata_start,
            metadata_len,
        }))
    }

    fn record_metadata(&mut self, record: &LogRecord, labels: &mut Pairs) -> Result<(), NoRoom> {
        let Self { rules, metadata, allowance, .. } = self;
        for attribute in &record.attributes {
            let (one, most) = (std::slice::from_ref(attribute), allowance.bytes);
            match rules.of_record(&attribute.key) {
                OtlpAction::Drop => {}
                OtlpAction::IndexLabel => {
                    value::flatten(one, most, &mut |name, text| add_label(labels, name, text, allowance))?;
                }
                OtlpAction::StructuredMetadata => {
                    value::flatten(one, most, &mut |name, text| {
                        metadata.add(name.as_bytes(), text.as_bytes());
                        metadata.settle(allowance)
                    })?;
                }
            }
        }
        let mut add = |name: &str, value: &str| metadata.add(name.as_bytes(), value.as_bytes());
        let number = |n: u64| if n == 0 { String::new() } else { n.to_string() };
        // Where it is the entry's time, it says nothing more.
        if record.time_unix_nano != 0 {
            add("observed_timestamp", &number(record.observed_time_unix_nano));
        }
        add("severity_number", &number(u64::from(record.severity_number.unsigned_abs())));
        if !rules.severity_text_as_label {
            add("severity_text", &record.severity_text);
        }
        add("dropped_attributes_count", &number(u64::from(record.dropped_attributes_count)));
        add("flags", &number(u64::from(record.flags)));
        add("trace_id", &value::hex(&record.trace_id));
        add("span_id", &value::hex(&record.span_id));
        add("event_name", &record.event_name);
        if rules.severity_text_as_label {
            add_label(labels, "severity_text", &record.severity_text, allowance)?;
        }
        Ok(())
    }

    /// Divides attributes among labels and metadata.
    fn split(
        &mut self,
        attributes: &[KeyValue],
        action: impl Fn(&OtlpRules, &str) -> OtlpAction,
        labels: &mut Pairs,
        metadata: &mut Pairs,
    ) -> Result<(), NoRoom> {
        let allowance = &mut self.allowance;
        for attribute in attributes {
            let (one, most) = (std::slice::from_ref(attribute), allowance.bytes);
            match action(self.rules, &attribute.key) {
                OtlpAction::Drop => {}
                OtlpAction::IndexLabel => {
                    value::flatten(one, most, &mut |name, text| add_label(labels, name, text, allowance))?;
                }
                OtlpAction::StructuredMetadata => {
                    value::flatten(one, most, &mut |name, text| {
                        allowance.take(pair_bytes(name, text))?;
                        metadata.push((name.to_owned(), text.to_owned()));
                        Ok(())
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Divides the attributes of a scope among labels and metadata.
    fn split_scope(
        &mut self,
        scope: InstrumentationScope,
        labels: &mut Pairs,
        common: &mut Pairs,
    ) -> Result<(), NoRoom> {
        self.split(&scope.attributes, |rules, key| rules.of_scope(key), labels, common)?;
        common.push(("scope_name".to_owned(), scope.name));
        common.push(("scope_version".to_owned(), scope.version));
        add_count(common, "scope_dropped_attributes_count", scope.dropped_attributes_count);
        Ok(())
    }
}

/// Adds the number of attributes that the sender has left out, if there are any.
fn add_count(metadata: &mut Pairs, name: &str, count: u32) {
    if count > 0 {
        metadata.push((name.to_owned(), count.to_string()));
    }
}

/// The entries of a resource, grouped by the labels that they have besides those of the resource; mostly there are
/// none.
#[derive(Default)]
struct Streams {
    streams: Vec<(Pairs, Vec<EntryRef>)>,
    by_labels: HashMap<Pairs, usize>,
}

impl Streams {
    fn add(&mut self, mut labels: Pairs, entry: EntryRef) {
        if !labels.is_empty() {
            labels.sort();
        }
        let at = match self.streams.last() {
            // Entries with the same labels tend to follow each other.
            Some((last, _)) if *last == labels => self.streams.len() - 1,
            _ => *self.by_labels.entry(labels).or_insert_with_key(|labels| {
                self.streams.push((labels.clone(), Vec::new()));
                self.streams.len() - 1
            }),
        };
        self.streams[at].1.push(entry);
    }
}

/// Adds a label if `name` can be turned into a label name.
fn add_label(labels: &mut Pairs, name: &str, text: &str, allowance: &mut Allowance) -> Result<(), NoRoom> {
    let name = name.replace(['.', '-'], "_");
    if is_label_name(&name) && !text.is_empty() {
        allowance.take(pair_bytes(&name, text))?;
        labels.push((name, text.to_owned()));
    }
    Ok(())
}

/// Returns the memory of a pair in a list that doubles, in bytes.
fn pair_bytes(name: &str, text: &str) -> usize {
    name.len() + text.len() + 2 * size_of::<(String, String)>()
}

#[cfg(test)]
mod tests;
