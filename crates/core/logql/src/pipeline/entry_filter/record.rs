//! Conditions on the parts of an entry's [record](skald_records), which have reserved names.
//!
//! As names, the parts take every condition of a field: `=`, a comparison, or `regex(name, …)`. An operand for each part would need all three forms again.

use memchr::memmem::Finder;
use skald_model::line_template::{Match, TemplateColumn, WordSearch};
use skald_records::Record;
use skald_records::access::{self, Request};
use skald_records::envelope::EXCEPTION_ATTRIBUTES;

use super::{Condition, Entry, Field, Quantity};

/// The name of the exception in an entry's attributes. `=` tests whether it contains a text.
pub const EXCEPTION_FIELD: &str = "__exception";
/// The name of the message, and of the types and messages of its exceptions. `=` tests whether it contains a text.
pub const MESSAGE_FIELD: &str = "__message";
/// The name of the [`fingerprint`] of the signature.
const SIGNATURE_FIELD: &str = "__signature";
/// What precedes the name of a field of an access log.
pub const ACCESS_PREFIX: &str = "__access.";

#[derive(Clone, Debug)]
pub(super) struct RecordTest {
    part: Part,
    pub(super) field: Field,
    /// Lowercase text that the stored entry must have. Only such entries are read as records.
    pub(super) required: Finder<'static>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Exception,
    Message,
    Signature,
    Access(&'static str),
}

/// Returns the condition of `field()` that holds for the entries with this `signature`.
pub fn signature_condition(signature: &str) -> String {
    format!("{SIGNATURE_FIELD}={}", fingerprint(signature))
}

/// Returns a short form of a signature that needs no quotes.
fn fingerprint(signature: &str) -> String {
    format!("{:08x}", xxhash_rust::xxh3::xxh3_64(signature.as_bytes()) as u32)
}

impl RecordTest {
    /// Returns `None` unless `field` has a reserved name.
    pub(super) fn new(field: &Field) -> Option<Self> {
        let part = match str::from_utf8(&field.name).ok()? {
            EXCEPTION_FIELD => Part::Exception,
            MESSAGE_FIELD => Part::Message,
            SIGNATURE_FIELD => Part::Signature,
            name => Part::Access(access::field_name(name.strip_prefix(ACCESS_PREFIX)?)?),
        };
        let required = match &field.condition {
            _ if part == Part::Signature => &[][..],
            // An envelope may escape anything but letters and digits.
            Condition::Equals(text) if part == Part::Message => {
                text.split(|byte| !byte.is_ascii_alphanumeric()).max_by_key(|word| word.len())?
            }
            Condition::Equals(text) => text,
            Condition::Compares { .. } | Condition::Matches(_) => &[],
        };

        // nginx writes seconds without a unit.
        let mut field = field.clone();
        if matches!(part, Part::Access("request_time" | "upstream_response_time"))
            && let Condition::Compares { quantity: quantity @ Quantity::Duration, .. } = &mut field.condition
        {
            *quantity = Quantity::Number;
        }
        Some(Self { part, field, required: Finder::new(required).into_owned() })
    }

    /// Returns `true` if the part is a substring of the line or of structured metadata.
    pub(super) fn is_verbatim(&self) -> bool {
        !matches!(self.part, Part::Message | Part::Signature)
    }

    /// Returns the structured metadata that it reads.
    pub(super) fn attributes(&self) -> &'static [&'static str] {
        if matches!(self.part, Part::Exception | Part::Signature) { &EXCEPTION_ATTRIBUTES } else { &[] }
    }

    #[inline]
    pub(super) fn finds(&self, entry: &Entry<'_>) -> bool {
        let text = if self.part == Part::Exception { entry.lowercase_labels } else { entry.lowercase_line };
        if self.part != Part::Signature && (text.is_empty() || self.required.find(text).is_none()) {
            return false;
        }

        match self.part {
            Part::Exception => EXCEPTION_ATTRIBUTES
                .iter()
                .filter_map(|name| entry.metadata.get(name))
                .any(|text| self.is_in(text)),
            Part::Message => {
                let record =
                    Record::read(&String::from_utf8_lossy(entry.line), skald_model::LabelsRef::EMPTY);
                let mut exceptions = record.exceptions.iter();
                self.is_in(&record.message)
                    || exceptions
                        .any(|exception| self.is_in(&exception.kind) || self.is_in(&exception.message))
            }
            Part::Signature => {
                let record = Record::read(&String::from_utf8_lossy(entry.line), entry.metadata);
                self.field.accepts(fingerprint(&record.signature()).as_bytes())
            }
            Part::Access(name) => Request::parse(entry.line)
                .and_then(|request| request.get(name))
                .is_some_and(|value| self.field.accepts(value)),
        }
    }

    fn is_in(&self, text: &str) -> bool {
        match &self.field.condition {
            Condition::Equals(part) => {
                memchr::memmem::find(text.to_ascii_lowercase().as_bytes(), part).is_some()
            }
            _ => self.field.accepts(text.as_bytes()),
        }
    }

    /// Returns for each of `templates` whether its lines may have what this looks for.
    pub(super) fn match_templates(&self, templates: &TemplateColumn) -> Vec<Match> {
        let candidates = WordSearch::for_lowercase(self.required.needle());
        match self.part {
            Part::Exception => vec![Match::Never; templates.code_count()],
            Part::Signature => vec![Match::Maybe; templates.code_count()],
            Part::Message => templates.map(&candidates, Match::Never, |_| Match::Maybe),
            Part::Access(_) => templates.map(&candidates, Match::Never, |template| {
                if access::may_be_request(template) { Match::Maybe } else { Match::Never }
            }),
        }
    }
}
