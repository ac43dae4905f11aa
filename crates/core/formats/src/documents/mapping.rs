//! Extracts the timestamp and the labels of a JSON document.

use std::borrow::Cow;

use skald_model::label_text::sanitized_name;
use skald_model::{Error, Labels, LabelsBuilder, Limits, Timestamp};
use skald_records::line_time;

use crate::arrival::ArrivalClock;
use crate::json::{Reader, SyntaxError};
use crate::text::{check_label_count, parse_labels};

/// The names of the parameter for the field with the timestamp: ours, and that of VictoriaLogs.
const TIME_FIELD: [&str; 2] = ["time_field", "_time_field"];
/// The names of the parameter for the fields that become labels.
const LABEL_FIELDS: [&str; 2] = ["label_fields", "_stream_fields"];
/// The field in which Elastic's shippers send the time.
const DEFAULT_TIME_FIELD: &str = "@timestamp";
/// The field in which the default template of rsyslog's `omelasticsearch` has the time.
const RSYSLOG_TIME_FIELD: &str = "timereported";

/// Maps documents to entries. Built from the URL parameters.
pub struct FieldMapping {
    /// The field that holds the timestamp, if the request names one. Dots separate the names of nested fields.
    time_field: Option<String>,
    label_fields: Vec<LabelField>,
    /// Static labels added to every entry.
    pub(super) labels: Labels,
}

/// A field that becomes a label.
struct LabelField {
    field: String,
    label: String,
}

impl FieldMapping {
    /// Parses `time_field`, `label_fields` (comma-separated) and `labels` (`{a="b"}`). The first two also
    /// accept their VictoriaLogs names. `param` returns the value of a parameter, which is empty if it is missing.
    ///
    /// # Errors
    /// `InvalidArgument` if the labels are malformed or too many.
    pub fn from_params<'a>(param: impl Fn(&str) -> &'a str, limits: &Limits) -> Result<Self, Error> {
        let time_field = first_non_empty(&param, TIME_FIELD).map(str::to_owned);
        let labels = parse_labels(param("labels"), limits)?;

        let fields = first_non_empty(&param, LABEL_FIELDS).unwrap_or_default();
        let fields = fields.split(',').map(str::trim).filter(|field| !field.is_empty());
        let label_fields: Vec<_> = fields
            .map(|field| LabelField { field: field.to_owned(), label: sanitized_name(field) })
            .collect();

        check_label_count(labels.len() + label_fields.len(), limits)?;
        Ok(Self { time_field, label_fields, labels })
    }

    /// Returns the name of a parameter that is set and selects fields, if there is one.
    pub fn field_param<'a>(param: impl Fn(&str) -> &'a str) -> Option<&'static str> {
        TIME_FIELD.into_iter().chain(LABEL_FIELDS).find(|name| !param(name).is_empty())
    }

    /// Returns the document's own timestamp, or `None` if it is missing or unreadable.
    ///
    /// # Errors
    /// Fails if `document` is not a JSON object.
    pub(super) fn timestamp(
        &self,
        document: &[u8],
        arrival: &ArrivalClock,
    ) -> Result<Option<Timestamp>, SyntaxError> {
        let time = read_time(document, self.time_field.as_deref().unwrap_or(DEFAULT_TIME_FIELD))?;
        if time.is_some() || self.time_field.is_some() {
            return Ok(time);
        }

        // rsyslog gives one time to all lines that it receives at once, and by default sends each in its own request.
        Ok(read_time(document, RSYSLOG_TIME_FIELD)?.map(|time| arrival.make_distinct(time)))
    }

    /// Returns `base` extended by the document's label fields.
    pub(super) fn labels<'a>(&self, document: &[u8], base: &'a Labels) -> Cow<'a, Labels> {
        if self.label_fields.is_empty() {
            return Cow::Borrowed(base);
        }

        let mut labels = LabelsBuilder::from_labels(base);
        for LabelField { field, label } in &self.label_fields {
            if let Ok(Some(raw)) = find_field(document, field)
                && let Some(value) = field_text(raw)
            {
                labels.set(label, &value);
            }
        }
        Cow::Owned(labels.build())
    }
}

fn read_time(document: &[u8], field: &str) -> Result<Option<Timestamp>, SyntaxError> {
    let text = find_field(document, field)?.and_then(field_text);
    Ok(text.and_then(|text| line_time::parse(text.as_bytes())))
}

/// Returns the value of a parameter that has two names.
fn first_non_empty<'a>(param: impl Fn(&str) -> &'a str, names: [&str; 2]) -> Option<&'a str> {
    names.into_iter().map(param).find(|value| !value.is_empty())
}

/// Validates an object and returns the raw JSON value of a field. `name` may be a dot-separated path into nested
/// objects.
pub(super) fn find_field<'a>(object: &'a [u8], name: &str) -> Result<Option<&'a [u8]>, SyntaxError> {
    // A key that equals the whole name, dots included, takes precedence over a nested field.
    let mut found = None;
    let mut nested = None;

    let mut reader = Reader::lenient(object);
    let mut key = Vec::new();
    let mut first = true;
    reader.expect_byte(b'{', "an object")?;
    while reader.next_element(b'}', &mut first)? {
        key.clear();
        reader.read_string(&mut key, "a key")?;
        reader.expect_colon()?;
        let value = reader.read_raw()?;

        match name.as_bytes().strip_prefix(&key[..]) {
            Some([]) => found = Some(value),
            Some([b'.', ..]) if value.starts_with(b"{") => {
                nested = find_field(value, &name[key.len() + 1..])?.or(nested);
            }
            _ => {}
        }
    }

    reader.expect_end()?;
    Ok(found.or(nested))
}

/// Converts a validated JSON value to text: a string is unescaped, `null` is `None`, and others are verbatim.
pub(super) fn field_text(raw: &[u8]) -> Option<Cow<'_, str>> {
    match raw {
        b"null" => None,
        [b'"', content @ .., b'"'] if !content.contains(&b'\\') => Some(String::from_utf8_lossy(content)),
        [b'"', ..] => {
            let mut text = Vec::new();
            Reader::lenient(raw).read_string(&mut text, "a string").ok()?;
            String::from_utf8(text).ok().map(Cow::Owned)
        }
        _ => Some(String::from_utf8_lossy(raw)),
    }
}
