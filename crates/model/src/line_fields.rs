//! Fields extracted from structured lines, and the projection that lets queries read them instead of lines.

use std::fmt;
use std::sync::Arc;

use crate::LabelCondition;

/// The format of a line, which determines whether its extracted fields can replace it in a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LineFormat {
    /// A JSON object.
    Json = 0,
    /// logfmt pairs.
    Logfmt = 1,
    /// Not a JSON object. It may or may not contain logfmt pairs.
    Text = 2,
    /// Not classified, so the line itself must be read.
    Unknown = 3,
}

impl LineFormat {
    /// Returns the format with this discriminant, if any.
    pub fn from_u8(value: u8) -> Option<Self> {
        [Self::Json, Self::Logfmt, Self::Text, Self::Unknown].get(usize::from(value)).copied()
    }
}

/// Extracts fields from lines with the same semantics as the LogQL parser stages.
pub trait FieldReader: Send {
    /// Calls `visit` with the name and value of each field, and returns the line's format.
    ///
    /// The value is `None` if it cannot be stored in a field column. `visit` returns `false` to skip all
    /// future fields with that name. Unless the format is [`LineFormat::Json`] or [`LineFormat::Logfmt`], the
    /// caller must discard the visited fields.
    fn read(&mut self, line: &[u8], visit: &mut dyn FnMut(&str, Option<&str>) -> bool) -> LineFormat;

    /// Returns `true` if the reader's name table is full. The caller must then continue with a new reader.
    fn is_full(&self) -> bool {
        false
    }
}

/// Creates [`FieldReader`]s.
#[derive(Clone, Copy)]
pub struct FieldReaderFactory(pub fn() -> Box<dyn FieldReader>);

impl fmt::Debug for FieldReaderFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FieldReaderFactory")
    }
}

/// The fields that a query reads, when it needs nothing else from the line.
#[derive(Clone, Debug)]
pub struct FieldProjection {
    /// The format that the query's parser expects: JSON or logfmt.
    pub format: LineFormat,
    /// The projected fields.
    pub names: Arc<[ProjectedField]>,
    /// A projected field that is used only as the sample value, such as the argument of `unwrap`. It usually
    /// has high cardinality, so it gets its own column and is excluded from the field sets.
    pub sample: Option<String>,
    /// Conditions on field values. If a value violates one, the result depends on the order of the fields in
    /// the line. Field columns do not store that order, so the line must be read.
    pub order_guards: Arc<[LabelCondition]>,
}

impl FieldProjection {
    /// Returns `true` if field order affects the result for lines in which the field `name` has this value.
    pub fn is_order_sensitive(&self, name: &str, value: &str) -> bool {
        self.order_guards.iter().any(|condition| condition.name() == name && !condition.matches(value))
    }

    /// Returns `true` if extracted fields suffice for the query on lines of this [`LineFormat`] discriminant.
    pub fn covers_format(&self, format: u8) -> bool {
        match LineFormat::from_u8(format) {
            Some(LineFormat::Unknown) | None => false,
            // The `json` parser extracts no fields from any line that is not a JSON object.
            Some(format) => format == self.format || self.format == LineFormat::Json,
        }
    }
}

/// A field in a [`FieldProjection`].
#[derive(Clone, Debug)]
pub struct ProjectedField {
    /// The name of the field.
    pub name: String,
    /// Whether the query reads the field even if a stream label with the same name shadows it.
    pub read_if_shadowed: bool,
    /// A pushed-down filter on the value. The query drops entries that fail it, unless a stream label or
    /// structured metadata shadows the field. Entries without the field are unaffected.
    pub condition: Option<LabelCondition>,
}

/// A line's format and projected fields, available without reading the line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtractedFields {
    /// The format of the line.
    pub format: LineFormat,
    /// Names and values of the projected fields, if the query's parser accepts the format. Unlike label
    /// values, field values may be empty.
    pub fields: Vec<(String, String)>,
}

/// A dictionary of field sets, indexed by ID.
pub trait FieldSets: fmt::Debug {
    /// Returns the set with this ID.
    fn get(&self, id: u16) -> ExtractedFields;
}

impl FieldSets for Vec<ExtractedFields> {
    fn get(&self, id: u16) -> ExtractedFields {
        self[usize::from(id)].clone()
    }
}

impl ExtractedFields {
    /// Adds a field.
    pub fn add(&mut self, name: &str, value: &str) {
        self.fields.push((name.to_owned(), value.to_owned()));
    }
}

/// A dictionary of one field's values. IDs start at 1.
pub trait FieldValues: fmt::Debug {
    /// Returns the number of distinct values.
    fn count(&self) -> usize;

    /// Returns the value with this ID, or `None` for ID 0 (null).
    fn get(&self, id: u16) -> Option<&str>;
}

impl FieldValues for Vec<String> {
    fn count(&self) -> usize {
        self.len()
    }

    fn get(&self, id: u16) -> Option<&str> {
        self[..].get(usize::from(id.checked_sub(1)?)).map(String::as_str)
    }
}

/// The dictionary-encoded column of the [sample field](FieldProjection::sample).
#[derive(Clone, Copy, Debug)]
pub struct SampleColumn<'a> {
    /// The distinct values.
    pub values: &'a dyn FieldValues,
    /// Each row's value ID, or 0 if the row has no value.
    pub ids: &'a [u16],
}

/// The dictionary-encoded fields of a run of rows.
#[derive(Clone, Copy, Debug)]
pub struct FieldColumns<'a> {
    /// The distinct field sets.
    pub sets: &'a dyn FieldSets,
    /// Each row's set ID.
    pub ids: &'a [u16],
    /// The set ID assigned to all rows that fail a field's [condition](ProjectedField::condition).
    pub rejected_set: Option<u16>,
    /// The column of [`FieldProjection::sample`], if any row has that field.
    pub sample: Option<SampleColumn<'a>>,
    /// Dictionary version. Changes whenever the sets or values change.
    pub epoch: u64,
}
