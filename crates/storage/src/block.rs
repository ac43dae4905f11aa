//! Blocks: Parquet files of log entries, with additional indexes for pruning.
//!
//! This module defines the [file format](mod@format) and implements the writer, scan planning and scans. Any
//! Parquet reader can read a block. [`convert_foreign`] converts a file that another engine has rewritten
//! back into a block.
//!
//! The module is sans-I/O: it uses no object store, clock or async runtime. Writers turn rows into bytes.
//! Readers return the byte ranges they need, and the caller fetches them.
//!
//! To read a block:
//!
//! 1. Parse the file tail (indexes and Parquet footer) with [`BlockMeta::parse`], and cache the result.
//! 2. Select streams with [`StreamIndex::select`].
//! 3. Prune pages with [`plan_scan`], and fetch the plan's byte ranges.
//! 4. Read the rows with [`scan_pages`], [`scan_columns`] or [`TopRows`].

mod codec;
mod columns;
mod convert;
mod count_index;
mod delta;
mod error;
mod fetched;
mod fields;
mod footer;
pub mod format;
mod hybrid;
mod inspect;
mod line_index;
pub mod merge;
mod meta;
mod metadata_sets;
mod minutes;
mod page;
mod plan;
mod predicate;
mod pushes;
mod row_group_parts;
mod row_groups;
mod scan;
mod stream_index;
mod summary;
#[cfg(test)]
mod tests;
mod thrift;
mod top_k;
mod writer;

pub use columns::ScanBuffers;
pub use convert::convert_foreign;
pub use count_index::{CountIndex, RowClass};
pub use error::{Error, Result};
pub use fetched::FetchedBytes;
pub(crate) use fetched::{coalesce, sort_and_dedup};
pub(crate) use fields::FieldVerifier;
pub use fields::{FieldOptions, FieldPredicate};
pub(crate) use footer::{FIELD_PREFIX, field_column_name};
pub use inspect::inspect;
pub use line_index::{
    BuiltIdFilter, IdFilter, IdFilterBuilder, IdFilterLocation, LineIndexKeys, PageMasks, PageProbe,
    WordIndex, WordIndexBuilder,
};
pub use meta::{BlockMeta, TAIL_SIZE_HINT};
pub(crate) use plan::plan_all;
pub use plan::{ColumnSources, ScanPlan, ScanRequest, plan_scan};
pub use predicate::PreparedPredicate;
pub use pushes::{PushList, PushListLocation};
pub use scan::{Row, ScanPart, ScanStats, scan_all, scan_columns, scan_pages};
pub use stream_index::{BlockTotals, StreamIndex, StreamInfo};
pub(crate) use stream_index::{BuiltStream, StreamIndexBuilder};
pub(crate) use summary::is_zero;
pub use summary::{BlockSummary, MAX_LOW_CARDINALITY_VALUES};
pub use top_k::{TopRow, TopRows, TopStep};
pub use writer::{BlockOptions, BlockWriter, FinishedBlock};
