//! Access path selection: chooses the source from which a block's result is computed. These functions are
//! pure, and give the reason whenever they reject a path.
//!
//! From cheapest to most expensive, a block is served by the results cache, its rollup (counts pre-aggregated
//! by minute), its columns or its lines. Line indexes, which prune pages by search string, and column
//! filters, which evaluate label filters without lines, narrow the rows that the last two read.

use skald_logql::{RangeLeaf, Steps, Unsupported};
use skald_model::ColumnProjection;
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_storage::block::format::ROLLUP;
use skald_storage::block::{IndexKind, IndexLocation, Rollup, RowGroupColumns, Section, SectionDirectory};

use crate::removals::entry_source;

/// An index is loaded if it is at most this many times as large as the pages that it could prune. It is cached, so
/// it also serves later queries.
const MAX_INDEX_TO_PAGES_RATIO: u64 = 8;

/// The optimizations that a querier may use. None of them changes a result, which tests verify by disabling them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct Optimizations {
    /// Aggregate rollups instead of rows.
    pub rollup: bool,
    /// Prune pages with line indexes.
    pub line_indexes: bool,
    /// Prune rows by evaluating label filters on columns.
    pub column_filters: bool,
    /// Aggregate columns instead of lines.
    pub columns: bool,
}

impl Default for Optimizations {
    fn default() -> Self {
        Self { rollup: true, line_indexes: true, column_filters: true, columns: true }
    }
}

/// A chosen access path, or the reason why it was rejected.
pub(crate) type Decision<T = ()> = Result<T, Unusable>;

/// The reason why an access path cannot be used. EXPLAIN shows the message after the name of the path.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("disabled")]
    Disabled,
    #[error("the query reads lines or unwraps a label")]
    ReadsLines,
    #[error("a delete request or retention applies to the block")]
    RemovalsApply,
    #[error("windows are not aligned to minutes (five minutes for bytes)")]
    UnalignedWindows,
    #[error("the block has none")]
    MissingSection,
    #[error("the rollup is corrupt")]
    CorruptRollup,
    #[error("it does not have the label {0}")]
    MissingLabel(String),
    #[error("the selected pages are cheaper to read")]
    IndexTooLarge,
    #[error("field {0} has no column")]
    MissingFieldColumn(String),
    #[error("structured metadata {0} has no column")]
    MissingMetadataColumn(String),
    #[error("the block was written without field columns")]
    NoFieldColumns,
    /// The query's pipeline cannot run on columns, for the reason that its compiler gives.
    #[error("{0}")]
    Pipeline(Unsupported),
}

fn require(condition: bool, otherwise: Unusable) -> Decision {
    if condition { Ok(()) } else { Err(otherwise) }
}

impl Optimizations {
    /// Locates the rollup of a block, if it may serve `leaf`, one of the query's range aggregations. Once the
    /// rollup is loaded, the caller must also call [`check_rollup_labels`].
    pub(crate) fn plan_rollup(
        self,
        leaf: &RangeLeaf,
        steps: Steps,
        block: &BlockRef,
        rules: &RemovalRules,
    ) -> Decision<Section> {
        require(self.rollup, Unusable::Disabled)?;
        require(leaf.predicate.is_trivial() && leaf.is_line_independent(), Unusable::ReadsLines)?;
        let is_affected = rules.may_affect(&entry_source(block), block.min_ts, block.max_ts);
        require(!is_affected, Unusable::RemovalsApply)?;

        // A pre-aggregated count cannot be split between two windows, so every window edge within the block
        // must be a multiple of the rollup's time unit. `granularity` is `None` if there is no such edge.
        let granularity = leaf.window_granularity(steps, block.min_ts, block.max_ts);
        let is_aligned = granularity.is_none_or(|nanos| nanos % Rollup::unit(leaf.needs_line_length()) == 0);
        require(is_aligned, Unusable::UnalignedWindows)?;

        SectionDirectory::from(block.sections.clone()).get(ROLLUP).ok_or(Unusable::MissingSection)
    }

    /// Locates a line index of a block. `block.sections` lists the positions of the indexes and the rollup.
    pub(crate) fn plan_index(self, kind: &'static IndexKind, block: &BlockRef) -> Decision<IndexLocation> {
        require(self.line_indexes, Unusable::Disabled)?;
        kind.locate(&block.sections.clone().into()).ok_or(Unusable::MissingSection)
    }

    /// Checks that a row group has all columns that a filter reads.
    pub(crate) fn plan_column_filter(
        self,
        projection: &ColumnProjection,
        columns: &RowGroupColumns,
    ) -> Decision {
        require(self.column_filters, Unusable::Disabled)?;
        check_columns(projection, columns)?;
        check_fields(projection, columns)
    }

    /// Returns the columns that serve an aggregation in a row group. Some rows may still need their lines.
    pub(crate) fn plan_columns<'l>(
        self,
        leaf: &'l RangeLeaf,
        columns: &RowGroupColumns,
    ) -> Decision<&'l ColumnProjection> {
        require(self.columns, Unusable::Disabled)?;
        let projection = leaf.columns().map_err(Unusable::Pipeline)?;
        check_columns(projection, columns)?;
        Ok(projection)
    }
}

/// Checks that a rollup distinguishes all labels that the aggregation reads.
pub(crate) fn check_rollup_labels(leaf: &RangeLeaf, rollup: &Rollup) -> Decision {
    for name in rollup.excluded_names() {
        if leaf.labels().includes(name) || leaf.selector.reads(name) {
            return Err(Unusable::MissingLabel(name.clone()));
        }
    }
    Ok(())
}

/// Checks that an index is worth loading to prune pages with `page_bytes` of compressed lines.
pub(crate) fn check_index_cost(index: &IndexLocation, page_bytes: u64) -> Decision {
    require(index.header_bytes() <= MAX_INDEX_TO_PAGES_RATIO * page_bytes, Unusable::IndexTooLarge)
}

/// Checks that each `json` or `logfmt` field that `projection` reads has a column.
pub(crate) fn check_fields(projection: &ColumnProjection, columns: &RowGroupColumns) -> Decision {
    match columns.unavailable_fields(projection).next() {
        Some(field) => Err(Unusable::MissingFieldColumn(field.name.to_string())),
        None => Ok(()),
    }
}

fn check_columns(projection: &ColumnProjection, columns: &RowGroupColumns) -> Decision {
    if let Some(name) = columns.unavailable_metadata(projection) {
        return Err(Unusable::MissingMetadataColumn(name.to_string()));
    }
    if projection.fields.is_some() && !columns.has_fields() {
        return Err(Unusable::NoFieldColumns);
    }
    Ok(())
}
