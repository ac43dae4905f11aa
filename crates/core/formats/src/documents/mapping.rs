//! Extracts the timestamp and the labels of a JSON document.

use std::borrow::Cow;

use skald_model::label_text::{parse_pushed_labels, sanitized_name};
use skald_model::{Error, Labels, LabelsBuilder, Limits, Timestamp};
use skald_records::line_time;

use crate::json::{Reader, SyntaxError};

/// Maps documents to entries. Built from the URL parameters.
pub struct FieldMapping {
    /// The field that holds the timestamp. Dots separate the names of nested fields.
    time_field: String,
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
        let time_field =
            first_non_empty(&param, ["time_field", "_time_field"]).unwrap_or("@timestamp").to_owned();

        // The parser would skip leading text as a metric name.
        let labels = param("labels").trim();
        if !labels.is_empty() && !labels.starts_with('{') {
            return Err(Error::invalid(r#"couldn't parse labels: expected a set such as {job="backup"}"#));
        }
        let labels = parse_pushed_labels(labels, usize::MAX)
            .map_err(|e| Error::invalid(format!("couldn't parse labels: {e}")))?;

        let fields = first_non_empty(&param, ["label_fields", "_stream_fields"]).unwrap_or_default();
        let fields = fields.split(',').map(str::trim).filter(|field| !field.is_empty());
        let label_fields: Vec<_> = fields
            .map(|field| LabelField { field: field.to_owned(), label: sanitized_name(field) })
            .collect();

        // These labels apply to every entry, so reject the request before decoding it.
        let label_count = labels.len() + label_fields.len();
        let limit = limits.max_label_names_per_series;
        if label_count > limit {
            return Err(Error::invalid(format!(
                "request assigns {label_count} labels to each entry; limit {limit} (see \
                 limits_config.max_label_names_per_series)"
            )));
        }
        Ok(Self { time_field, label_fields, labels })
    }

    /// Returns the document's own timestamp, or `None` if it is missing or unreadable.
    ///
    /// # Errors
    /// Fails if `document` is not a JSON object.
    pub(super) fn timestamp(&self, document: &[u8]) -> Result<Option<Timestamp>, SyntaxError> {
        let value = find_field(document, &self.time_field)?;
        Ok(value.and_then(field_text).and_then(|text| line_time::parse(text.as_bytes())))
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
