//! Field rollups: a [rollup](super::rollup) for each of a few fields, such as `status`, that dashboards count by.
//!
//! In place of log levels, the classes of such a rollup distinguish the format of the line, its [`Mention`] of the name, and the
//! value of the field. It has no line bytes.
//!
//! ```text
//! per field: varint length, name · varint length, rollup
//! ```
//!
//! The metadata of a class is one pair called [`VALUE_NAME`], or none if the value is unknown:
//!
//! ```text
//! u8 format · u8 mention · u8 with a bit for each of the `field_refs` that finds the value · `:` and the value, unless null
//! ```

mod build;

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::line_fields::PATH_TERMINATOR;
use skald_model::line_template::{Mention, TemplateColumn};
use skald_model::varint::take_length_prefixed;
use skald_model::{ColumnBatch, ColumnSource, DictionaryColumn, FieldLookup, FieldRef};

pub(crate) use build::FieldRollupsBuilder;

use super::codec::take_string;
use super::error::{Result, corrupt};
use super::rollup::{Rollup, RowClass};

/// The fields that get a rollup. With a fixed list, a query on another field need not read the section to find that out.
pub const ROLLUP_FIELDS: [&str; 6] = ["level", "levelname", "severity", "status", "status_code", "method"];
/// No label can have this name.
pub(super) const VALUE_NAME: &str = "=";

/// The field rollups of a block.
#[derive(Debug)]
pub struct FieldRollups(BTreeMap<String, Arc<Rollup>>);

/// Returns the ways in which parsers read a top-level field.
fn field_refs(name: &str) -> [FieldRef; 3] {
    let lookups = [
        FieldLookup::First,
        FieldLookup::JsonPath(format!("{name}{PATH_TERMINATOR}")),
        FieldLookup::LastPair,
    ];
    lookups.map(|lookup| FieldRef { name: name.to_owned(), lookup })
}

impl FieldRollups {
    /// Decodes a checksum-verified section.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`](super::Error::Corrupt) if the section is malformed.
    pub fn read(mut section: &[u8]) -> Result<Self> {
        let truncated = || corrupt("field rollups", "truncated");
        let mut rollups = BTreeMap::new();
        while !section.is_empty() {
            let name = take_string(&mut section).ok_or_else(truncated)?;
            let rollup = Rollup::read(take_length_prefixed(&mut section).ok_or_else(truncated)?)?;

            rollups.insert(name, Arc::new(rollup));
        }
        Ok(Self(rollups))
    }

    /// Returns the rollup of the field `name`. [`RowClass::field_batch`] reads its classes.
    pub fn get(&self, name: &str) -> Option<Arc<Rollup>> {
        self.0.get(name).cloned()
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.0.values().map(|rollup| rollup.memory_bytes()).sum()
    }
}

impl RowClass {
    /// Returns one row that stands for this class of the rollup of the field `name`, or `None` if its value is unknown. The other
    /// `projected` fields are unavailable, and the row's template has nothing but the mention of the name.
    pub fn field_batch(&self, name: &str, projected: &[FieldRef]) -> Option<ColumnBatch> {
        let [format, mention, lookups, value @ ..] = self.metadata.get(VALUE_NAME)?.as_bytes() else {
            return None;
        };

        let served = field_refs(name);
        let is_served = |field: &FieldRef| {
            served.iter().position(|known| known == field).is_some_and(|bit| lookups >> bit & 1 == 1)
        };
        let template = [(Mention::None, String::new()), (Mention::Key, format!("{name}="))]
            .into_iter()
            .find(|(known, _)| *known as u8 == *mention);
        let mut batch = ColumnBatch {
            templates: template.and_then(|(_, template)| {
                TemplateColumn::new(TemplateColumn::encode_dictionary(&[template.as_bytes()]), vec![0])
            }),
            unavailable_fields: projected.iter().filter(|field| !is_served(field)).cloned().collect(),
            ..ColumnBatch::default()
        };

        batch.insert(ColumnSource::Format, "", one_row(&[*format]));
        if let [b':', value @ ..] = value {
            batch.insert(ColumnSource::Field, name, one_row(value));
        }
        batch.insert(ColumnSource::Stream, "", one_row(self.labels.packed()));
        for (label, value) in self.labels.iter() {
            batch.insert(ColumnSource::Label, label, one_row(value.as_bytes()));
        }
        Some(batch)
    }
}

fn one_row(value: &[u8]) -> DictionaryColumn {
    let mut column = DictionaryColumn::default();
    column.codes = vec![column.push_value([value])];
    column
}
