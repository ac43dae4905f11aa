//! OpenTelemetry (OTLP/HTTP) log ingestion, `POST /otlp/v1/logs`, with Loki's mapping of records to entries.
//!
//! By default, selected resource attributes become labels, and all other resource, scope and record
//! attributes become structured metadata. The tenant's `otlp_config` can override this. The body of a record
//! becomes the line. Errors are returned as `google.rpc.Status` messages; transient ones use a status code
//! that exporters retry.

mod decoded_size;
pub mod message;
mod rules;
mod value;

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
use super::decode_budget::{BudgetExceeded, DecodeBudget, DecodeError};
use super::encoding::{self, Compression};
use super::metadata::MetadataPacker;
use super::{PushState, no_streams_error};
use crate::error::ApiError;
use crate::tenant::request_tenant;

/// `POST /otlp/v1/logs`
pub(crate) async fn push_otlp(State(state): State<PushState>, request: Request) -> Response {
    match push(&state, request).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(e) => error_response(e),
    }
}

async fn push(state: &PushState, request: Request) -> Result<(), Error> {
    let (parts, body) = request.into_parts();
    let tenant = request_tenant(&parts.headers, &state.config)?;
    let (body, mut reservation) = state.read_body(&parts.headers, body).await?;
    let (format, compression) = parse_headers(&parts.headers)?;
    let message = state.decompress(&mut reservation, body, compression).await?;
    let limits = state.limits.for_tenant(&tenant);
    let rules = state.otlp_rules.get_or_compile(&limits);
    let budget = DecodeBudget::from_limits(&limits);
    let now = state.arrival.reserve(1);
    let estimate = estimate_decode_bytes(message.len());
    let work = move |budget| decode(format, &message, now, &rules, budget);
    let push = super::decode_with_budget(&mut reservation, estimate, budget, work).await?;
    reservation.resize(super::memory_bytes(&push)).await?;
    if push.entries.refs.is_empty() {
        // All records are empty.
        return Ok(());
    }
    state.store(&tenant, push).await?.map_or(Ok(()), |partial| Err(Error::invalid(partial.message)))
}

/// Maps 500 to 503, because exporters retry 429 and 503 but treat 500 as permanent.
fn error_response(e: Error) -> Response {
    let mut error = ApiError::from(e);
    if error.status == StatusCode::INTERNAL_SERVER_ERROR {
        error.status = StatusCode::SERVICE_UNAVAILABLE;
    }
    let message = std::mem::take(&mut error.message);
    let status = message::Status { code: i32::from(error.status.as_u16()), message };
    let mut response = error.into_response();
    *response.body_mut() = Body::from(status.encode_to_vec());
    let content_type = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// The encoding of an OTLP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// JSON.
    Json,
    /// Protobuf.
    Protobuf,
}

fn parse_headers(headers: &HeaderMap) -> Result<(Format, Compression), Error> {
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
            let message = format!(
                "content type: {other} is not supported, expected application/json or application/x-protobuf"
            );
            return Err(Error::invalid(message));
        }
    };
    Ok((format, compression))
}

/// Estimates the memory needed to decode a typical request of `message_len` bytes.
fn estimate_decode_bytes(message_len: usize) -> usize {
    8 * message_len + 4096
}

/// Decodes an OTLP request into a push. Records without a timestamp get `now`.
///
/// # Errors
/// `InvalidArgument` if the request is malformed, `TooLarge` if it would expand excessively in memory, and
/// the errors of [`convert`].
pub fn decode(
    format: Format,
    message: &Bytes,
    now: Timestamp,
    rules: &OtlpRules,
    mut budget: DecodeBudget,
) -> Result<Push, DecodeError> {
    let request = match format {
        Format::Json => from_json(message, &mut budget)?,
        Format::Protobuf => {
            budget.try_reserve(decoded_size::estimate_protobuf(message)?)?;
            LogsRequest::decode(message.clone())
                .map_err(|e| Error::invalid(format!("failed to decode OTLP request: {e}")))?
        }
    };
    convert(request, now, rules, budget)
}

fn from_json(message: &[u8], budget: &mut DecodeBudget) -> Result<LogsRequest, DecodeError> {
    let invalid = |e: String| Error::invalid(format!("failed to decode OTLP JSON request: {e}"));
    // The derived `Deserialize` would also accept an array of positional fields.
    if message.trim_ascii_start().first() != Some(&b'{') {
        return Err(invalid("expected an object".to_owned()).into());
    }
    budget.try_reserve(decoded_size::estimate_json(message)?)?;
    serde_json::from_slice(message).map_err(|e| invalid(e.to_string()).into())
}

/// Converts a parsed OTLP request into a push. Records without a timestamp get `now`.
///
/// # Errors
/// `Unprocessable` if there are no records, `TooLarge` if lines or metadata exceed 4 GiB, and
/// [`DecodeError::BudgetExceeded`] if `budget` is too small.
pub fn convert(
    request: LogsRequest,
    now: Timestamp,
    rules: &OtlpRules,
    budget: DecodeBudget,
) -> Result<Push, DecodeError> {
    let mut builder = PushBuilder {
        budget,
        now,
        rules,
        lines: Vec::new(),
        refs: Vec::new(),
        streams: Vec::new(),
        metadata: MetadataPacker::default(),
    };
    let mut records = 0;
    for resource in request.resource_logs {
        records += builder.add_resource(resource)?;
    }
    if records == 0 {
        return Err(no_streams_error().into());
    }
    if builder.lines.len().max(builder.metadata.len()) > u32::MAX as usize {
        return Err(Error::new(Kind::TooLarge, "decoded log records exceed 4 GiB").into());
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

struct PushBuilder<'a> {
    budget: DecodeBudget,
    now: Timestamp,
    rules: &'a OtlpRules,
    lines: Vec<u8>,
    refs: Vec<EntryRef>,
    streams: Vec<PushStream>,
    metadata: MetadataPacker,
}

/// Flattened attributes as name-value pairs, for use as labels or metadata.
type Pairs = Vec<(String, String)>;

impl PushBuilder<'_> {
    /// Adds the records of a resource and returns their count.
    fn add_resource(&mut self, logs: ResourceLogs) -> Result<usize, DecodeError> {
        // `shared` is the metadata that every record inherits: the resource's, then the current scope's.
        let (mut labels, mut shared) = (Pairs::new(), Pairs::new());
        let resource = logs.resource.unwrap_or_default();
        self.split_attributes(&resource.attributes, OtlpRules::resource_action, &mut labels, &mut shared)?;
        let dropped = resource.dropped_attributes_count;
        add_dropped_count(&mut shared, "resource_dropped_attributes_count", dropped);
        self.budget.check_label_names(labels.len())?;
        let resource_metadata_len = shared.len();
        let mut streams = StreamGroups::default();
        let mut records = 0;
        for scope in logs.scope_logs {
            let mut scope_labels = Pairs::new();
            self.split_scope(scope.scope.unwrap_or_default(), &mut scope_labels, &mut shared)?;
            records += scope.log_records.len();
            for record in &scope.log_records {
                for (name, value) in &shared {
                    self.metadata.add(name.as_bytes(), value.as_bytes());
                }
                self.metadata.reserve_growth(&mut self.budget)?;
                let mut extra_labels = scope_labels.clone();
                if let Some(entry) = self.add_record(record, &mut extra_labels)? {
                    // Covers a vector that grows by doubling, and the copy into `self.refs`.
                    self.budget.try_reserve(3 * size_of::<EntryRef>())?;
                    streams.add(extra_labels, entry);
                }
            }
            shared.truncate(resource_metadata_len);
        }
        for (extra_labels, entries) in streams.streams {
            let first = self.refs.len() as u32;
            self.refs.extend(entries);
            self.budget.check_label_names(labels.len() + extra_labels.len())?;
            let pairs = labels.iter().chain(&extra_labels);
            let labels = Labels::from_pairs(pairs.map(|(name, value)| (name.as_str(), value.as_str())));
            self.budget.try_reserve(labels.packed().len() + 3 * size_of::<PushStream>())?;
            let labels = PushLabels::Set(labels);
            self.streams.push(PushStream { labels, entries: first..self.refs.len() as u32 });
        }
        Ok(records)
    }

    /// Appends a record's line and metadata, and adds its label attributes to `labels`. Returns `None` if the
    /// record has neither a line nor metadata.
    fn add_record(
        &mut self,
        record: &LogRecord,
        labels: &mut Pairs,
    ) -> Result<Option<EntryRef>, BudgetExceeded> {
        let timestamp = match (record.time_unix_nano, record.observed_time_unix_nano) {
            (0, 0) => self.now,
            (0, observed) => observed as Timestamp,
            (timestamp, _) => timestamp as Timestamp,
        };
        let (start, old_capacity) = (self.lines.len(), self.lines.capacity());
        // The line may take only half of the remaining budget, because the code below deducts two bytes from
        // the budget for each byte by which the buffer grows.
        let max_len = start.saturating_add(self.budget.remaining_bytes / 2);
        value::write_value(&mut self.lines, record.body.as_ref(), max_len)?;
        // During reallocation, the old and the new buffer coexist.
        self.budget.try_reserve((self.lines.capacity() - old_capacity) * 2)?;
        self.add_record_metadata(record, labels)?;
        let (metadata_start, metadata_len) = self.metadata.finish_entry();
        self.metadata.reserve_growth(&mut self.budget)?;
        let has_content = self.lines.len() > start || metadata_len > 0;
        Ok(has_content.then(|| EntryRef {
            timestamp,
            line_start: start as u32,
            line_len: (self.lines.len() - start) as u32,
            metadata_start,
            metadata_len,
        }))
    }

    fn add_record_metadata(&mut self, record: &LogRecord, labels: &mut Pairs) -> Result<(), BudgetExceeded> {
        let Self { rules, metadata, budget, .. } = self;
        for attribute in &record.attributes {
            let (single, max_bytes) = (std::slice::from_ref(attribute), budget.remaining_bytes);
            match rules.record_action(&attribute.key) {
                OtlpAction::Drop => {}
                OtlpAction::IndexLabel => {
                    value::flatten(single, max_bytes, &mut |k, v| add_label(labels, k, v, budget))?;
                }
                OtlpAction::StructuredMetadata => {
                    value::flatten(single, max_bytes, &mut |name, text| {
                        metadata.add(name.as_bytes(), text.as_bytes());
                        metadata.reserve_growth(budget)
                    })?;
                }
            }
        }
        let mut add = |name: &str, value: &str| metadata.add(name.as_bytes(), value.as_bytes());
        let format_nonzero = |n: u64| if n == 0 { String::new() } else { n.to_string() };
        // Without an event timestamp, the observed timestamp is already the entry's timestamp.
        if record.time_unix_nano != 0 {
            add("observed_timestamp", &format_nonzero(record.observed_time_unix_nano));
        }
        add("severity_number", &format_nonzero(u64::from(record.severity_number.unsigned_abs())));
        if !rules.severity_text_as_label {
            add("severity_text", &record.severity_text);
        }
        add("dropped_attributes_count", &format_nonzero(u64::from(record.dropped_attributes_count)));
        add("flags", &format_nonzero(u64::from(record.flags)));
        add("trace_id", &value::format_id(&record.trace_id));
        add("span_id", &value::format_id(&record.span_id));
        add("event_name", &record.event_name);
        if rules.severity_text_as_label {
            add_label(labels, "severity_text", &record.severity_text, budget)?;
        }
        Ok(())
    }

    /// Partitions attributes into labels and metadata according to `action`.
    fn split_attributes(
        &mut self,
        attributes: &[KeyValue],
        action: impl Fn(&OtlpRules, &str) -> OtlpAction,
        labels: &mut Pairs,
        metadata: &mut Pairs,
    ) -> Result<(), BudgetExceeded> {
        let budget = &mut self.budget;
        for attribute in attributes {
            let (single, max_bytes) = (std::slice::from_ref(attribute), budget.remaining_bytes);
            match action(self.rules, &attribute.key) {
                OtlpAction::Drop => {}
                OtlpAction::IndexLabel => {
                    value::flatten(single, max_bytes, &mut |k, v| add_label(labels, k, v, budget))?;
                }
                OtlpAction::StructuredMetadata => {
                    value::flatten(single, max_bytes, &mut |name, text| {
                        budget.try_reserve(pair_bytes(name, text))?;
                        metadata.push((name.to_owned(), text.to_owned()));
                        Ok(())
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Partitions the attributes of a scope into labels and metadata.
    fn split_scope(
        &mut self,
        scope: InstrumentationScope,
        labels: &mut Pairs,
        shared: &mut Pairs,
    ) -> Result<(), BudgetExceeded> {
        self.split_attributes(&scope.attributes, OtlpRules::scope_action, labels, shared)?;
        shared.push(("scope_name".to_owned(), scope.name));
        shared.push(("scope_version".to_owned(), scope.version));
        add_dropped_count(shared, "scope_dropped_attributes_count", scope.dropped_attributes_count);
        Ok(())
    }
}

/// Records how many attributes the sender dropped, if any.
fn add_dropped_count(metadata: &mut Pairs, name: &str, count: u32) {
    if count > 0 {
        metadata.push((name.to_owned(), count.to_string()));
    }
}

/// The entries of a resource, grouped by their scope and record labels. Usually there are no such labels.
#[derive(Default)]
struct StreamGroups {
    streams: Vec<(Pairs, Vec<EntryRef>)>,
    by_labels: HashMap<Pairs, usize>,
}

impl StreamGroups {
    fn add(&mut self, mut labels: Pairs, entry: EntryRef) {
        if !labels.is_empty() {
            labels.sort();
        }
        let index = match self.streams.last() {
            // Fast path: consecutive entries usually have the same labels.
            Some((last, _)) if *last == labels => self.streams.len() - 1,
            _ => *self.by_labels.entry(labels).or_insert_with_key(|labels| {
                self.streams.push((labels.clone(), Vec::new()));
                self.streams.len() - 1
            }),
        };
        self.streams[index].1.push(entry);
    }
}

/// Adds a label, unless the value is empty or the sanitized name is invalid.
fn add_label(
    labels: &mut Pairs,
    name: &str,
    value: &str,
    budget: &mut DecodeBudget,
) -> Result<(), BudgetExceeded> {
    let name = name.replace(['.', '-'], "_");
    if is_label_name(&name) && !value.is_empty() {
        budget.try_reserve(pair_bytes(&name, value))?;
        labels.push((name, value.to_owned()));
    }
    Ok(())
}

/// Returns the memory usage of a pair in a vector that grows by doubling, in bytes.
fn pair_bytes(name: &str, value: &str) -> usize {
    name.len() + value.len() + 2 * size_of::<(String, String)>()
}

#[cfg(test)]
mod tests;
