//! Columnar batches of entries, and the projections that queries read them with.
//!
//! Blocks store some [fields](crate::line_fields) as columns, so that a query can filter and aggregate on them
//! without decompressing lines.

use std::sync::Arc;

use crate::labels::{LabelsRef, pack_pair_bytes};
use crate::line_fields::is_same_name;
use crate::line_template::TemplateColumn;
use crate::time::Timestamp;

/// The size of a value's length in Parquet's `PLAIN` encoding.
const LENGTH_BYTES: usize = 4;
/// The size of a typical value with its length, for preallocation.
const TYPICAL_VALUE_BYTES: usize = 10;
/// With this many selected rows per dictionary value, examining all values is cheaper than finding the used ones.
const MIN_ROWS_PER_CODE: usize = 8;

/// What the values of a column are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ColumnSource {
    /// The packed labels of the entry's stream. The column has an empty name.
    Stream,
    /// One stream label.
    Label,
    /// One structured metadata value.
    Metadata,
    /// The [`LineFormat`](crate::LineFormat) of the line, as one byte. The column has an empty name.
    Format,
    /// One field of the line.
    Field,
}

/// A dictionary-encoded column of nullable byte strings.
///
/// The rows `"ab"`, null, `"c"`, `"ab"` are stored as follows, where `....` is room for a length:
///
/// ```text
/// values      ....ab....c
/// value_ends  6, 11
/// codes       1, 0, 2, 1
/// ```
#[derive(Clone, Debug, Default)]
pub struct DictionaryColumn {
    /// Each value follows [`LENGTH_BYTES`] ignored bytes. That is the layout of a Parquet dictionary page, which can
    /// therefore be used without a copy.
    values: Vec<u8>,
    value_ends: Vec<u32>,
    /// The code of each row: 0 for null, otherwise one plus the index of its value.
    pub codes: Vec<u32>,
}

impl DictionaryColumn {
    /// Creates a column without rows from `values`, each of which follows its length as a little-endian `u32`.
    /// Returns `None` if they are truncated.
    pub fn from_plain(values: Vec<u8>) -> Option<Self> {
        let mut value_ends = Vec::with_capacity(values.len() / TYPICAL_VALUE_BYTES);
        let mut end = 0;
        while end < values.len() {
            let len = u32::from_le_bytes(*values[end..].first_chunk()?);
            end += LENGTH_BYTES + len as usize;
            value_ends.push(end as u32);
        }

        if end != values.len() {
            return None;
        }
        Some(Self { values, value_ends, codes: Vec::new() })
    }

    /// Appends the concatenation of `parts` to the dictionary and returns its code. Values need not be distinct.
    pub fn push_value<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) -> u32 {
        self.values.extend_from_slice(&[0; LENGTH_BYTES]);
        for part in parts {
            self.values.extend_from_slice(part);
        }
        self.value_ends.push(self.values.len() as u32);
        self.value_ends.len() as u32
    }

    /// Returns the number of codes, including the one for null.
    pub fn code_count(&self) -> usize {
        self.value_ends.len() + 1
    }

    /// Returns `true` only if every value consists of 1 to 127 ASCII bytes.
    pub fn has_only_short_ascii(&self) -> bool {
        // A length prefix below 128 also consists of ASCII bytes, so the whole buffer can be checked at once.
        self.values.is_ascii()
            && self.value_ends.first().is_none_or(|end| is_short(*end))
            && self.value_ends.windows(2).all(|ends| is_short(ends[1] - ends[0]))
    }

    /// Returns the value of `code`, or `None` for null.
    #[inline]
    pub fn value(&self, code: u32) -> Option<&[u8]> {
        let index = code.checked_sub(1)? as usize;
        let start = index.checked_sub(1).map_or(0, |previous| self.value_ends[previous]);
        Some(&self.values[start as usize + LENGTH_BYTES..self.value_ends[index] as usize])
    }

    /// Returns a table, indexed by code, with the result of `map` for each value that may occur in `rows`, and with `unused`
    /// for the others.
    pub fn map_values<T: Copy>(
        &self,
        rows: &[u32],
        unused: T,
        mut map: impl FnMut(Option<&[u8]>) -> T,
    ) -> Vec<T> {
        let is_dense = rows.len() >= self.codes.len().min(MIN_ROWS_PER_CODE * self.code_count());
        let mut is_used = vec![is_dense; self.code_count()];
        if is_dense {
            is_used[0] = self.codes.contains(&0);
        } else {
            for row in rows {
                is_used[self.codes[*row as usize] as usize] = true;
            }
        }

        std::iter::zip(is_used, 0..)
            .map(|(is_used, code)| if is_used { map(self.value(code)) } else { unused })
            .collect()
    }

    /// Returns the value of `row`, or `None` for null.
    #[inline]
    pub fn get(&self, row: u32) -> Option<&[u8]> {
        self.value(self.codes[row as usize])
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.values.capacity() + size_of::<u32>() * (self.value_ends.capacity() + self.codes.capacity())
    }
}

/// Returns `true` if a value has 1 to 127 bytes. `encoded_bytes` includes its length prefix.
#[inline]
fn is_short(encoded_bytes: u32) -> bool {
    (1..128).contains(&(encoded_bytes - LENGTH_BYTES as u32))
}

/// A column of a [`ColumnBatch`].
#[derive(Clone, Debug)]
pub struct NamedColumn {
    /// What the values are.
    pub source: ColumnSource,
    /// The name of the label, metadata or field.
    pub name: String,
    /// The values.
    pub column: DictionaryColumn,
}

/// Consecutive entries without their lines.
///
/// A batch is used together with a *selection vector*: the ascending indexes of the rows that are still
/// candidates. The values of all other rows are unspecified.
#[derive(Clone, Debug, Default)]
pub struct ColumnBatch {
    /// The loaded columns, sorted by source and name. A projected column that is absent is entirely null.
    pub columns: Vec<NamedColumn>,
    /// Projected fields that may occur in the lines but are not available as columns.
    pub unavailable_fields: Vec<FieldRef>,
    /// The [template](crate::line_template) of each line, if it was loaded.
    pub templates: Option<TemplateColumn>,
    /// The timestamp of each row, or another time in the same windows of the query.
    pub timestamps: Vec<Timestamp>,
    /// The length of each line in bytes, if it was loaded.
    pub line_lengths: Vec<u32>,
}

impl ColumnBatch {
    /// Returns a column, if it is loaded.
    pub fn column(&self, source: ColumnSource, name: &str) -> Option<&DictionaryColumn> {
        self.search(source, name).ok().map(|index| &self.columns[index].column)
    }

    /// Adds a column, unless the batch has it already.
    pub fn insert(&mut self, source: ColumnSource, name: &str, column: DictionaryColumn) {
        if let Err(index) = self.search(source, name) {
            self.columns.insert(index, NamedColumn { source, name: name.to_owned(), column });
        }
    }

    /// Returns the values of `row` in the loaded columns of `source` as a label set, which is stored in `buffer`.
    #[inline]
    pub fn pack_labels<'b>(&self, source: ColumnSource, row: u32, buffer: &'b mut Vec<u8>) -> LabelsRef<'b> {
        buffer.clear();
        for named in self.columns.iter().filter(|named| named.source == source) {
            if let Some(value) = named.column.get(row) {
                pack_pair_bytes(buffer, named.name.as_bytes(), value);
            }
        }
        LabelsRef::from_trusted(buffer)
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        let columns: usize = self.columns.iter().map(|named| named.column.memory_bytes()).sum();
        columns
            + self.templates.as_ref().map_or(0, TemplateColumn::memory_bytes)
            + size_of::<Timestamp>() * self.timestamps.capacity()
            + size_of::<u32>() * self.line_lengths.capacity()
    }

    fn search(&self, source: ColumnSource, name: &str) -> Result<usize, usize> {
        self.columns.binary_search_by_key(&(source, name), |named| (named.source, &named.name))
    }
}

/// Like [`Vec::retain`] for a selection vector, but without a branch on `keep`, which is often unpredictable.
#[inline]
pub fn retain_rows(rows: &mut Vec<u32>, mut keep: impl FnMut(u32) -> bool) {
    let slice = &mut rows[..];
    let mut len = 0;

    // The verdicts are collected first, so that their loads need not wait for stores whose addresses depend on them.
    for start in (0..slice.len()).step_by(u64::BITS as usize) {
        let chunk = start..slice.len().min(start + u64::BITS as usize);
        let verdicts = slice[chunk.clone()].iter().fold(0, |bits, row| bits << 1 | u64::from(keep(*row)));
        let mut kept = verdicts.reverse_bits() >> (u64::BITS as usize - chunk.len());

        if kept == u64::MAX {
            slice.copy_within(chunk.clone(), len);
            len += chunk.len();
            continue;
        }
        while kept != 0 {
            slice[len] = slice[start + kept.trailing_zeros() as usize];
            len += 1;
            kept &= kept - 1;
        }
    }
    rows.truncate(len);
}

/// The columns that a query reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnProjection {
    /// The stream labels and structured metadata.
    pub labels: LabelProjection,
    /// If set, only the structured metadata with [one of these names](is_same_name) is read.
    pub metadata_names: Option<Vec<String>>,
    /// The fields, or `None` if the query does not parse lines. Parsing also reads the format column.
    pub fields: Option<Vec<FieldRef>>,
    /// Whether the query reads the [line templates](crate::line_template).
    pub templates: bool,
}

impl ColumnProjection {
    /// Returns a projection that reads nothing of the lines.
    pub fn for_labels(labels: LabelProjection) -> Self {
        Self { labels, metadata_names: None, fields: None, templates: false }
    }

    /// Returns `true` if the query reads the structured metadata called `name`.
    pub fn includes_metadata(&self, name: &str) -> bool {
        let is_listed =
            |names: &Vec<String>| names.iter().any(|other| is_same_name(other.as_bytes(), name.as_bytes()));
        self.labels.includes(name) && self.metadata_names.as_ref().is_none_or(is_listed)
    }
}

/// A field that a query reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRef {
    /// The label name that the `json` and `logfmt` stages give the field.
    pub name: String,
    /// Which of a line's values the query takes.
    pub lookup: FieldLookup,
}

/// How a parser stage finds a field in a line. A column has the first value, so it serves the other lookups only in
/// row groups where they agree with that one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldLookup {
    /// The first value, as plain `json` and `logfmt` extract it.
    First,
    /// The value at this [path](crate::line_fields::Field::json_path), for `json label="a.b"`.
    JsonPath(String),
    /// The last logfmt pair with the name, even if its value is empty, for `logfmt label`.
    LastPair,
}

/// The stream labels and structured metadata that a query reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LabelProjection {
    /// All of them.
    All,
    /// Only those with these names, which are sorted.
    Names(Arc<[String]>),
}

impl LabelProjection {
    /// Returns `true` if the query reads the label or metadata called `name`.
    pub fn includes(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Names(names) => names.iter().any(|n| n == name),
        }
    }
}
