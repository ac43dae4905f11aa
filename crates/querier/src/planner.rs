//! Access path selection: chooses the source from which a block's result is computed. These functions are
//! pure, and give the reason whenever they reject a path.
//!
//! From cheapest to most expensive, a block is served by the results cache, its rollup (counts pre-aggregated
//! by minute), its columns or its lines. Line indexes, which prune pages by search string, and column
//! filters, which evaluate label filters without lines, narrow the rows that the last two read.

use skald_logql::{RangeLeaf, Steps};
use skald_model::ColumnProjection;
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_storage::block::format::ROLLUP;
use skald_storage::block::{IndexKind, IndexLocation, Rollup, RowGroupColumns, Section, SectionDirectory};

use crate::removals::entry_source;

/// An index is loaded if it is at most this many times as large as the pages that it could prune. It is cached, so
/// it also serves later queries.
const MAX_INDEX_TO_PAGES_RATIO: u64 = 8;
const DISABLED: &str = "disabled";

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
pub(crate) type Decision<T = ()> = Result<T, String>;

fn require(condition: bool, reason: &str) -> Decision {
    if condition { Ok(()) } else { Err(reason.to_owned()) }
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
        require(self.rollup, DISABLED)?;
        require(
            leaf.predicate.is_trivial() && leaf.is_line_independent(),
            "the query reads lines or unwraps a label",
        )?;
        let is_affected = rules.may_affect(&entry_source(block), block.min_ts, block.max_ts);
        require(!is_affected, "a delete request or retention applies to the block")?;
        // A pre-aggregated count cannot be split between two windows, so every window edge within the block
        // must be a multiple of the rollup's time unit. `granularity` is `None` if there is no such edge.
        let granularity = leaf.window_granularity(steps, block.min_ts, block.max_ts);
        let is_aligned = granularity.is_none_or(|nanos| nanos % Rollup::unit(leaf.needs_line_length()) == 0);
        require(is_aligned, "windows are not aligned to minutes (five minutes for bytes)")?;
        SectionDirectory::from(block.sections.clone())
            .get(ROLLUP)
            .ok_or_else(|| "the block has none".to_owned())
    }

    /// Locates a line index of a block. Indexes and the rollup are *sections*, parts that Skald adds to the
    /// Parquet file, and `block.sections` lists their positions.
    pub(crate) fn plan_index(self, kind: &'static IndexKind, block: &BlockRef) -> Decision<IndexLocation> {
        require(self.line_indexes, DISABLED)?;
        kind.locate(&block.sections.clone().into()).ok_or_else(|| "the block has none".to_owned())
    }

    /// Checks that a row group has all columns that a filter reads.
    pub(crate) fn plan_column_filter(
        self,
        projection: &ColumnProjection,
        columns: &RowGroupColumns,
    ) -> Decision {
        require(self.column_filters, DISABLED)?;
        check_columns(projection, columns)?;
        check_fields(projection, columns)
    }

    /// Returns the columns that serve an aggregation in a row group. Some rows may still need their lines.
    pub(crate) fn plan_columns<'l>(
        self,
        leaf: &'l RangeLeaf,
        columns: &RowGroupColumns,
    ) -> Decision<&'l ColumnProjection> {
        require(self.columns, DISABLED)?;
        let projection = leaf.columns()?;
        check_columns(projection, columns).map(|()| projection)
    }
}

/// Checks that a rollup distinguishes all labels that the aggregation reads.
pub(crate) fn check_rollup_labels(leaf: &RangeLeaf, rollup: &Rollup) -> Decision {
    let is_read = |name: &&String| leaf.labels().includes(name) || leaf.selector.reads(name);
    rollup
        .excluded_names()
        .iter()
        .find(is_read)
        .map_or(Ok(()), |name| Err(format!("it does not have the label {name}")))
}

/// Checks that an index is worth loading to prune pages with `page_bytes` of compressed lines.
pub(crate) fn check_index_cost(index: &IndexLocation, page_bytes: u64) -> Decision {
    require(
        index.header_bytes() <= MAX_INDEX_TO_PAGES_RATIO * page_bytes,
        "the selected pages are cheaper to read",
    )
}

/// Checks that each `json` or `logfmt` field that `projection` reads has a column.
pub(crate) fn check_fields(projection: &ColumnProjection, columns: &RowGroupColumns) -> Decision {
    columns
        .unavailable_fields(projection)
        .next()
        .map_or(Ok(()), |field| Err(format!("field {} has no column", field.name)))
}

fn check_columns(projection: &ColumnProjection, columns: &RowGroupColumns) -> Decision {
    if let Some(name) = columns.unavailable_metadata(projection) {
        return Err(format!("structured metadata {name} has no column"));
    }
    if projection.fields.is_some() && !columns.has_fields() {
        return Err("the block was written without field columns".to_owned());
    }
    Ok(())
}
