//! Reads the level from named fields: labels, structured metadata, and the keys of JSON and logfmt lines.
//!
//! A field states its level by name (`"level":"warn"`) or by number (`"levelno":30`). Libraries disagree on the
//! numbers, so each field has a [`Scale`] that interprets them, and a name takes precedence over a number. A
//! field without a scale accepts only names. A field that holds no level is skipped.

use rustc_hash::FxHashMap;
use skald_model::{LabelsRef, Limits};

use super::Level;
use super::names::{self, Scale};
use super::search::{Field, FieldFinder};

/// Level fields of common libraries, which apply in addition to `log_level_fields`.
const BUILT_IN_FIELDS: [(&str, Option<Scale>); 15] = [
    ("levelname", None),
    ("level_name", None),
    ("levelName", None),
    ("log_level", None),
    ("loglevel", None),
    ("logLevel", None),
    ("LogLevel", None),
    ("severityText", None),
    ("@level", None),
    ("@l", None),
    ("severity_number", Some(Scale::OpenTelemetry)),
    ("severityNumber", Some(Scale::OpenTelemetry)),
    ("SeverityNumber", Some(Scale::OpenTelemetry)),
    ("levelno", Some(Scale::Python)),
    ("PRIORITY", Some(Scale::Syslog)),
];

/// Fields that hold the text of a wrapped line, as in Docker's `json-file` format.
const MESSAGE_FIELDS: [&str; 5] = ["log", "_entry", "message", "msg", "MESSAGE"];

/// The nesting depth of the keys of the outermost JSON object.
const TOP_LEVEL: usize = 1;

/// A tenant's level fields.
#[derive(Debug)]
pub(super) struct LevelFields {
    /// The scale of each field's numeric values, in order of precedence.
    scales: Vec<Option<Scale>>,
    /// Maps a field's label name to its index in `scales`.
    labels: FxHashMap<Box<[u8]>, usize>,
    level_finder: FieldFinder,
    /// Finds the name in a level that is an object, such as loguru's `"level":{"name":"INFO","no":20}`.
    name_finder: FieldFinder,
    message_finder: FieldFinder,
    /// Finds the text in a record of Airflow 3.
    event_finder: FieldFinder,
}

/// How a field states its level, in order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Notation {
    Name,
    Number,
}

/// The level in one of several fields.
struct Candidate {
    level: Level,
    notation: Notation,
    /// An index into [`LevelFields::scales`].
    field: usize,
}

impl LevelFields {
    pub(super) fn new(limits: &Limits) -> Self {
        // Numbers in a configured field follow Bunyan and pino, unless the field is known to use another scale.
        let configured = limits.log_level_fields.iter().filter(|name| !name.is_empty());
        let (names, scales): (Vec<&str>, Vec<_>) = configured
            .map(|name| (name.as_str(), built_in_scale(name).or(Some(Scale::Bunyan))))
            .chain(BUILT_IN_FIELDS)
            .unzip();

        let mut labels = FxHashMap::default();
        for (index, name) in names.iter().enumerate() {
            labels.entry(label_name(name).into_bytes().into_boxed_slice()).or_insert(index);
        }

        Self {
            scales,
            labels,
            level_finder: FieldFinder::new(&names, limits.log_level_from_json_max_depth),
            name_finder: FieldFinder::new(&["name"], TOP_LEVEL),
            message_finder: FieldFinder::new(&MESSAGE_FIELDS, TOP_LEVEL),
            event_finder: FieldFinder::new(&["event"], TOP_LEVEL),
        }
    }

    /// Returns the level in structured metadata. OpenTelemetry's severity takes precedence, because the other
    /// fields are then attributes, which can mean anything.
    pub(super) fn find_in_metadata(&self, metadata: LabelsRef<'_>) -> Option<Level> {
        self.level_field(metadata, "severity_text")
            .and_then(names::parse_value)
            .or_else(|| Scale::OpenTelemetry.parse(self.level_field(metadata, "severity_number")?))
            .or_else(|| self.find_in_labels(metadata))
    }

    /// Returns the value of `name`, provided that it is one of the tenant's level fields.
    #[inline]
    fn level_field<'a>(&self, metadata: LabelsRef<'a>, name: &str) -> Option<&'a [u8]> {
        let value = metadata.get(name)?;
        self.labels.contains_key(name.as_bytes()).then_some(value.as_bytes())
    }

    /// Returns the level in stream labels or structured metadata.
    pub(super) fn find_in_labels(&self, labels: LabelsRef<'_>) -> Option<Level> {
        let candidates = labels.iter_bytes().filter_map(|(name, value)| self.candidate(name, value));
        let best = candidates.min_by_key(|candidate| (candidate.notation, candidate.field))?;
        Some(best.level)
    }

    #[inline]
    fn candidate(&self, name: &[u8], value: &[u8]) -> Option<Candidate> {
        let field = *self.labels.get(name)?;
        if let Some(level) = names::parse_value(value) {
            return Some(Candidate { level, notation: Notation::Name, field });
        }

        let level = self.scales[field]?.parse(value)?;
        Some(Candidate { level, notation: Notation::Number, field })
    }

    /// Returns the level of a JSON object. A nested field may describe something other than the entry, so it
    /// counts only if the top level has none, and only if it holds a name.
    pub(super) fn find_in_json(&self, object: &[u8]) -> Option<Level> {
        let mut from_number = None;
        let mut from_nested = None;
        for field in self.level_finder.json_fields(object) {
            let from_name = self.json_level_name(&field).and_then(names::parse_value);
            if field.depth > TOP_LEVEL {
                from_nested = from_nested.or(from_name);
            } else if from_name == Some(Level::Error) {
                return self.relayed_level(object).or(from_name);
            } else if from_name.is_some() {
                return from_name;
            } else {
                from_number = from_number.or_else(|| self.json_level_number(&field, object));
            }
        }
        from_number.or(from_nested)
    }

    /// Airflow 3 makes an error of all that a task writes to its standard error. Returns the level that such a line states itself.
    fn relayed_level(&self, object: &[u8]) -> Option<Level> {
        memchr::memmem::find(object, b"\"task.stderr\"")?;
        let text = self.event_finder.json_fields(object).find_map(|field| field.rest.strip_prefix(b"\""))?;
        super::header::find_in_string(text, self)
    }

    fn json_level_number(&self, field: &Field<'_>, object: &[u8]) -> Option<Level> {
        let scale = self.scales[field.name]?;
        let level = scale.parse(field.scalar())?;

        // The journal gives this priority to all that a service prints.
        let is_default = matches!((scale, level), (Scale::Syslog, Level::Info));
        let message = if is_default { self.json_message(object) } else { None };
        message.and_then(|message| super::header::find_in_string(message, self)).or(Some(level))
    }

    fn json_level_name<'a>(&self, field: &Field<'a>) -> Option<&'a [u8]> {
        if !field.rest.starts_with(b"{") {
            return Some(field.scalar());
        }
        let object = &field.rest[..memchr::memchr(b'}', field.rest)?];
        Some(self.name_finder.json_fields(object).next()?.scalar())
    }

    /// Returns the level in a sequence of `name=value` pairs.
    pub(super) fn find_in_logfmt(&self, pairs: &[u8]) -> Option<Level> {
        self.level_finder.logfmt_fields(pairs).find_map(|field| names::parse_value(field.scalar()))
    }

    /// Like [`Self::json_message`], for a sequence of `name=value` pairs.
    pub(super) fn logfmt_message<'a>(&self, pairs: &'a [u8]) -> Option<&'a [u8]> {
        memchr::memchr(b'"', pairs)?;
        // `msg` is that of a logger, which would have stated its level.
        let mut fields =
            self.message_finder.logfmt_fields(pairs).filter(|field| MESSAGE_FIELDS[field.name] != "msg");
        fields.find_map(|field| field.rest.strip_prefix(b"\""))
    }

    /// Returns the rest of a JSON object from the start of its message, which is still escaped.
    pub(super) fn json_message<'a>(&self, object: &'a [u8]) -> Option<&'a [u8]> {
        self.message_finder.json_fields(object).find_map(|field| field.rest.strip_prefix(b"\""))
    }
}

fn built_in_scale(name: &str) -> Option<Scale> {
    let (_, scale) = BUILT_IN_FIELDS.iter().find(|(built_in, _)| *built_in == name)?;
    *scale
}

/// Returns the name that a field has as a label.
pub(super) fn label_name(field: &str) -> String {
    field.replace(['.', '-'], "_")
}
