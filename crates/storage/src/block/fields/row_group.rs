//! Decodes the field columns of one row group for one query.
//!
//! Rows with equal values in all needed fields share a *field set*, so the query is evaluated once per set.
//! Set IDs are assigned by joining one column at a time. This costs a few nanoseconds per row and is limited
//! to the plan's row range. All rows that a single-field filter rejects share one set.

use std::ops::Range;

use rustc_hash::FxHashMap;
use skald_model::{
    ExtractedFields, FieldColumns, FieldProjection, FieldSets, FieldValues as _, LabelCondition, LineFormat,
    ProjectedField, SampleColumn,
};

use super::column::ColumnValues;
use super::plan::page_row_group;
use super::{MAX_ROWS, corrupt_index};
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::meta::BlockMeta;
use crate::block::page::Decompressor;
use crate::block::plan::ScanPlan;

/// Initial set ID of rejected rows. The other rows start with their line format as the ID.
const REJECTED: u16 = LineFormat::Unknown as u16 + 1;

/// The field sets of a contiguous range of rows in a row group.
#[derive(Debug, Default)]
pub(crate) struct RowGroupFields {
    group: Option<usize>,
    first_row: u32,
    /// Incremented whenever a row group is loaded.
    epoch: u64,
    set_ids: Vec<u16>,
    /// ID of the set of rejected rows, if any.
    rejected_set: Option<u16>,
    formats: Vec<u8>,
    /// Scratch table that maps a link to its set ID during a join.
    link_table: Vec<u32>,
    sets: JoinedSets,
    /// The field that provides sample values, as for `unwrap`. It is not part of the sets.
    sample: Option<ColumnValues>,
}

/// The field sets of a row group. They are materialized on demand, because numeric columns produce many sets.
#[derive(Debug, Default)]
struct JoinedSets {
    format: Option<LineFormat>,
    columns: Vec<JoinedColumn>,
}

#[derive(Debug)]
struct JoinedColumn {
    name: String,
    values: ColumnValues,
    /// Indexed by the set ID after joining this column.
    links: Vec<Link>,
}

/// A field set, as its set ID before the join and its dictionary code in the joined column.
type Link = (u16, u16);

impl FieldSets for JoinedSets {
    fn get(&self, mut set_id: u16) -> ExtractedFields {
        let mut extracted = ExtractedFields { format: LineFormat::Unknown, fields: Vec::new() };
        for column in self.columns.iter().rev() {
            let (parent, value) = column.links.get(usize::from(set_id)).copied().unwrap_or_default();
            if let Some(value) = column.values.get(value) {
                extracted.add(&column.name, value);
            }
            set_id = parent;
        }
        extracted.format =
            u8::try_from(set_id).ok().and_then(LineFormat::from_u8).unwrap_or(LineFormat::Unknown);
        if Some(extracted.format) != self.format {
            extracted.fields.clear();
        }
        extracted
    }
}

impl RowGroupFields {
    /// Invalidates the cached row group, which may belong to another block.
    pub(crate) fn reset(&mut self) {
        self.group = None;
    }

    /// Loads the planned rows of the row group that contains `plan.pages[page]`. Until [`Self::reset`], all
    /// calls must pass the same `plan` and `projection`.
    pub(crate) fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        plan: &ScanPlan,
        page: usize,
        projection: &FieldProjection,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let group = page_row_group(meta, &plan.pages[page]);
        if self.group == Some(group) {
            return Ok(());
        }
        self.group = None;
        let index = meta.field_index().ok_or_else(|| corrupt_index("missing section"))?;
        let header = index.header(group)?.ok_or_else(|| corrupt_index("row group is not indexed"))?;
        let (rows, planned) = (meta.row_group_rows(group), plan.rows_in_row_group(meta, page));
        let selection = (planned.start - rows.start) as usize..(planned.end - rows.start) as usize;
        index.read_formats(group, rows.len(), decompressor, &mut self.formats)?;
        // Start with one set per line format.
        let formats = &self.formats[selection.clone()];
        self.set_ids.clear();
        self.set_ids.extend(formats.iter().map(|format| u16::from(*format)));
        let mut columns = Vec::new();
        for field in projection.names.iter() {
            let Some(column) = header.column(&field.name) else { continue };
            let bytes = fetched.get(index.column_range(group, column))?;
            let values = ColumnValues::read(
                bytes,
                column.dictionary_len,
                rows.len(),
                selection.clone(),
                decompressor,
            )?;
            columns.push((field, values));
        }
        if !columns.iter().any(|(field, values)| has_order_sensitive_value(projection, field, values)) {
            for (field, values) in &columns {
                if let Some(condition) = &field.condition
                    && !plan.may_have_label(meta, page, &field.name, decompressor)?
                {
                    reject_rows(&mut self.set_ids, values, formats, projection.format, condition);
                }
            }
        }
        self.join_columns(columns, projection)?;
        self.first_row = planned.start;
        self.epoch += 1;
        self.group = Some(group);
        Ok(())
    }

    /// Assigns each row its set ID by joining `columns`.
    fn join_columns(
        &mut self,
        columns: Vec<(&ProjectedField, ColumnValues)>,
        projection: &FieldProjection,
    ) -> Result<()> {
        self.sets = JoinedSets { format: Some(projection.format), columns: Vec::new() };
        (self.sample, self.rejected_set) = (None, Some(REJECTED));
        for (field, mut values) in columns {
            if projection.sample.as_ref() == Some(&field.name) {
                self.sample = Some(values);
                continue;
            }
            let codes = std::mem::take(&mut values.codes);
            let links = join(&mut self.set_ids, &mut self.link_table, &codes, self.rejected_set);
            let links = links.ok_or_else(|| corrupt_index("column row count mismatch"))?;
            let is_rejected = |link: &Link| Some(link.0) == self.rejected_set;
            self.rejected_set = links.iter().position(is_rejected).map(|set_id| set_id as u16);
            self.sets.columns.push(JoinedColumn { name: field.name.clone(), values, links });
        }
        Ok(())
    }

    /// Returns the field sets of `rows`, which must be within the loaded range.
    pub(crate) fn slice(&self, rows: &Range<u32>) -> FieldColumns<'_> {
        let range = (rows.start - self.first_row) as usize..(rows.end - self.first_row) as usize;
        let sample = self.sample.as_ref();
        let sample = sample.map(|values| SampleColumn { values, ids: &values.codes[range.clone()] });
        let (set_ids, rejected_set) = (&self.set_ids[range], self.rejected_set);
        FieldColumns { sets: &self.sets, ids: set_ids, rejected_set, sample, epoch: self.epoch }
    }
}

/// Returns `true` if any dictionary value makes the result depend on the order of fields in the line.
fn has_order_sensitive_value(
    projection: &FieldProjection,
    field: &ProjectedField,
    values: &ColumnValues,
) -> bool {
    let mut distinct = (1..=values.count()).filter_map(|code| values.get(code as u16));
    !projection.order_guards.is_empty()
        && distinct.any(|value| projection.is_order_sensitive(&field.name, value))
}

/// Assigns [`REJECTED`] to the rows of line format `format` whose value fails `condition`.
fn reject_rows(
    set_ids: &mut [u16],
    values: &ColumnValues,
    formats: &[u8],
    format: LineFormat,
    condition: &LabelCondition,
) {
    // The dictionary may be much larger than the selection, so evaluate only the values that occur.
    let mut masks = vec![0; values.count() + 1];
    values.codes.iter().for_each(|code| masks[usize::from(*code)] = u16::MAX);
    for (code, mask) in masks.iter_mut().enumerate().filter(|(_, mask)| **mask != 0) {
        if values.get(code as u16).is_none_or(|value| condition.matches(value)) {
            *mask = 0;
        }
    }
    // Branchless, because the outcome is unpredictable.
    for ((set_id, code), row_format) in set_ids.iter_mut().zip(&values.codes).zip(formats) {
        let mask = masks[usize::from(*code)] & to_mask(*row_format == format as u8);
        *set_id = *set_id & !mask | REJECTED & mask;
    }
}

/// Returns all ones for `true` and zero for `false`.
fn to_mask(condition: bool) -> u16 {
    u16::from(condition).wrapping_neg()
}

/// Replaces each row's set ID with the ID of its `(set ID, code)` pair. Rejected rows stay in one set.
/// Returns the link of each new set, or `None` if the row count is invalid.
fn join(
    set_ids: &mut [u16],
    link_table: &mut Vec<u32>,
    codes: &[u16],
    rejected_set: Option<u16>,
) -> Option<Vec<Link>> {
    if codes.len() != set_ids.len() || set_ids.len() > MAX_ROWS {
        return None;
    }
    let max = |ids: &[u16]| usize::from(ids.iter().copied().fold(0, u16::max));
    let (sets, width) = (max(set_ids) + 1, max(codes) + 1);
    let rejected_set = rejected_set.map_or(u32::MAX, u32::from);
    Some(if sets * width <= MAX_LINK_TABLE_LEN {
        link_table.clear();
        link_table.resize(sets * width, VACANT);
        join_with(set_ids, codes, rejected_set, |(set, code), new| {
            let joined = &mut link_table[usize::from(set) * width + usize::from(code)];
            // Most links already exist. An unconditional store would stall the load for the next row.
            if *joined == VACANT {
                *joined = new;
            }
            *joined
        })
    } else {
        let mut map: FxHashMap<Link, u32> = FxHashMap::default();
        let mut new_rejected_set = None;
        join_with(set_ids, codes, rejected_set, |link, new| {
            if u32::from(link.0) == rejected_set {
                *new_rejected_set.get_or_insert(new)
            } else {
                *map.entry(link).or_insert(new)
            }
        })
    })
}

/// Joins with more possible links than this use a hash map instead of a direct-indexed table.
const MAX_LINK_TABLE_LEN: usize = 1 << 16;
const VACANT: u32 = u32::MAX;

/// Inner loop of [`join`]. `intern(link, new)` returns the set ID of `link`, assigning `new` if it has none.
fn join_with(
    set_ids: &mut [u16],
    codes: &[u16],
    rejected_set: u32,
    mut intern: impl FnMut(Link, u32) -> u32,
) -> Vec<Link> {
    let mut links: Vec<Link> = Vec::new();
    for (set_id, code) in set_ids.iter_mut().zip(codes) {
        // All rejected rows share one link, regardless of their values.
        let link = (*set_id, *code & to_mask(u32::from(*set_id) != rejected_set));
        let joined = intern(link, links.len() as u32);
        if joined as usize == links.len() {
            links.push(link);
        }
        *set_id = joined as u16;
    }
    links
}
