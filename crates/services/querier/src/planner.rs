//! Access path selection: chooses the source from which a block's result is computed. These functions are
//! pure, and give the reason whenever they reject a path.
//!
//! From cheapest to most expensive, a block is served by its rollup (counts pre-aggregated
//! by minute), its columns or its lines. Line indexes, which prune pages by search string, and column
//! filters, which evaluate label filters without lines, narrow the rows that the last two read.

use std::ops::Range;

use skald_logql::{RangeLeaf, Steps, Unsupported};
use skald_model::{ColumnProjection, FieldLookup, FieldRef, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_storage::block::format::{FIELD_ROLLUPS, ROLLUP};
use skald_storage::block::{
    BlockMeta, DerivedColumns, IndexKind, IndexLocation, ROLLUP_FIELDS, Rollup, RowGroupColumns,
    RowSelection, Section, SectionDirectory, SectionKind,
};

use crate::removals::entry_source;

/// An index is loaded if it is at most this many times as large as the pages that it could prune. It is cached, so
/// it also serves later queries.
const MAX_INDEX_TO_PAGES_RATIO: u64 = 8;

/// A template column is read if the selected line pages are at least this many times as large, or if it is tiny.
const MIN_PAGES_TO_TEMPLATES_RATIO: u64 = 2;
const TINY_TEMPLATES_BYTES: u64 = 4096;

skald_config::with_defaults! {
    /// The optimizations that a querier may use. None of them changes a result, which tests verify by disabling them.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Optimizations {
        /// Aggregate rollups instead of rows.
        pub rollup: bool = true,
        /// Prune pages with line indexes.
        pub line_indexes: bool = true,
        /// Prune rows by evaluating label filters on columns.
        pub column_filters: bool = true,
        /// Aggregate columns instead of lines.
        pub columns: bool = true,
        /// Evaluate line filters and entry filters on template columns.
        pub templates: bool = true,
        /// Read time columns instead of timestamps.
        pub time_columns: bool = true,
    }
}

/// What a row group offers to a query that has selected some of its rows.
#[derive(Clone, Copy)]
pub(crate) struct RowGroupInput<'a> {
    pub(crate) columns: &'a RowGroupColumns,
    pub(crate) derived: &'a DerivedColumns,
    pub(crate) meta: &'a BlockMeta,
    pub(crate) rows: &'a RowSelection,
}

impl RowGroupInput<'_> {
    /// Returns the byte ranges of the columns that `projection` reads.
    pub(crate) fn byte_ranges(self, projection: &ColumnProjection) -> Vec<Range<u64>> {
        let templates = if projection.templates { self.derived.template_range() } else { None };
        self.columns.byte_ranges(projection).chain(templates).collect()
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
    #[error("the query does not count by the field level, status or method")]
    OtherFields,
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
    #[error("field {0} has no column, or a line may repeat it; try logfmt without names")]
    AmbiguousKey(String),
    #[error("structured metadata {0} has no column")]
    MissingMetadataColumn(String),
    #[error("the block was written without field columns")]
    NoFieldColumns,
    #[error("some lines have no templates")]
    NoTemplates,
    #[error("no line filter has a word that templates keep")]
    NoVerbatimText,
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
        let kind = rollup_kind(leaf)?;
        let is_affected = rules.may_affect(&entry_source(block), block.min_ts, block.max_ts);
        require(!is_affected, Unusable::RemovalsApply)?;

        // A pre-aggregated count cannot be split between two windows, so every window edge within the block
        // must be a multiple of the rollup's time unit. `granularity` is `None` if there is no such edge.
        let granularity = leaf.window_granularity(steps, block.min_ts, block.max_ts);
        let is_aligned = granularity.is_none_or(|nanos| nanos % Rollup::unit(leaf.needs_line_length()) == 0);
        require(is_aligned, Unusable::UnalignedWindows)?;

        SectionDirectory::from(block.sections.clone()).get(kind).ok_or(Unusable::MissingSection)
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
        input: RowGroupInput<'_>,
    ) -> Decision {
        require(self.column_filters, Unusable::Disabled)?;
        self.check_columns(projection, input)?;
        check_fields(projection, input.columns)
    }

    /// Locates the template column of a row group, if it is worth reading.
    pub(crate) fn plan_templates(self, input: RowGroupInput<'_>) -> Decision<Range<u64>> {
        require(self.templates, Unusable::Disabled)?;
        let range = input.derived.template_range().ok_or(Unusable::NoTemplates)?;
        let page_bytes: u64 = input.rows.line_ranges(input.meta).map(|page| page.end - page.start).sum();
        let max_bytes = TINY_TEMPLATES_BYTES.max(page_bytes / MIN_PAGES_TO_TEMPLATES_RATIO);
        require(range.end - range.start <= max_bytes, Unusable::IndexTooLarge)?;
        Ok(range)
    }

    /// Returns how precisely `leaf` must know the times of a block's rows in `range`.
    pub(crate) fn plan_times(
        self,
        leaf: &RangeLeaf,
        steps: Steps,
        range: TimeRange,
        meta: &BlockMeta,
    ) -> Precision {
        let totals = meta.streams().totals();
        // Like a window, the range is `(start - 1, end - 1]`. Retention may have moved its ends off the windows' edges.
        let range_edges = [range.start, range.end].map(|bound| bound.saturating_sub(1));
        let mut multiples: Vec<_> =
            range_edges.into_iter().filter(|edge| (totals.min_ts..totals.max_ts).contains(edge)).collect();
        multiples.extend(leaf.window_granularity(steps, totals.min_ts, totals.max_ts));

        if leaf.needs_timestamps() {
            Precision::Exact
        } else if multiples.is_empty() {
            Precision::Any
        } else if self.time_columns {
            Precision::DivisorOf(multiples)
        } else {
            Precision::Exact
        }
    }

    /// Returns the columns that serve an aggregation in a row group. Some rows may still need their lines.
    pub(crate) fn plan_columns<'l>(
        self,
        leaf: &'l RangeLeaf,
        input: RowGroupInput<'_>,
    ) -> Decision<&'l ColumnProjection> {
        require(self.columns, Unusable::Disabled)?;
        let projection = leaf.columns().map_err(Unusable::Pipeline)?;
        self.check_columns(projection, input)?;
        Ok(projection)
    }

    fn check_columns(self, projection: &ColumnProjection, input: RowGroupInput<'_>) -> Decision {
        if let Some(name) = input.columns.unavailable_metadata(projection) {
            return Err(Unusable::MissingMetadataColumn(name.to_string()));
        }
        if projection.templates {
            self.plan_templates(input)?;
        }
        require(projection.fields.is_none() || input.columns.has_fields(), Unusable::NoFieldColumns)
    }
}

/// The precision of time that suffices to assign the rows of a block to their windows.
pub(crate) enum Precision {
    /// All rows are in the same windows.
    Any,
    /// Any unit that divides all of these nanoseconds.
    DivisorOf(Vec<i64>),
    Exact,
}

/// Where an aggregation takes the times of a row group's rows from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeSource {
    /// Any timestamp of the block stands in for all.
    Block,
    TimeColumn,
    Timestamps,
}

impl Precision {
    pub(crate) fn source(&self, derived: &DerivedColumns) -> TimeSource {
        match (self, derived.time_unit()) {
            (Self::Any, _) => TimeSource::Block,
            (Self::DivisorOf(multiples), Some(unit)) if multiples.iter().all(|nanos| nanos % unit == 0) => {
                TimeSource::TimeColumn
            }
            _ => TimeSource::Timestamps,
        }
    }
}

/// Returns the kind of section whose counts may serve `leaf`.
pub(crate) fn rollup_kind(leaf: &RangeLeaf) -> Decision<SectionKind> {
    require(leaf.predicate.is_trivial(), Unusable::ReadsLines)?;
    if leaf.is_line_independent() {
        return Ok(ROLLUP);
    }

    require(leaf.columns().is_ok(), Unusable::ReadsLines)?;
    RollupField::new(leaf).map(|_| FIELD_ROLLUPS).ok_or(Unusable::OtherFields)
}

/// The field whose rollup may serve a leaf.
#[derive(Clone, Copy)]
pub(crate) struct RollupField<'l> {
    pub(crate) name: &'static str,
    /// All fields that the leaf may read. It needs none that a stream has a label for, as with `app` in `sum by (app)`.
    pub(crate) projected: &'l [FieldRef],
}

impl<'l> RollupField<'l> {
    pub(crate) fn new(leaf: &'l RangeLeaf) -> Option<Self> {
        // The levels come first in the list, and are the most likely to be stream labels.
        let name = ROLLUP_FIELDS.into_iter().rfind(|name| leaf.counts_by_field(name))?;
        Some(Self { name, projected: leaf.columns().ok()?.fields.as_deref()? })
    }
}

/// Checks that a rollup distinguishes all labels that the aggregation reads.
pub(crate) fn check_rollup_labels(leaf: &RangeLeaf, rollup: &Rollup) -> Decision {
    for name in rollup.excluded_names() {
        if leaf.reads_label(name) {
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
        Some(field) if field.lookup == FieldLookup::LastPair => {
            Err(Unusable::AmbiguousKey(field.name.clone()))
        }
        Some(field) => Err(Unusable::MissingFieldColumn(field.name.to_string())),
        None => Ok(()),
    }
}
