//! Blocks: Parquet files that carry Skald's own index.
//!
//! This module owns the format: the encoding of rows, the places of all parts in the file, and the ways in which a
//! query finds and reads rows. Any Parquet reader can read a block. If such a tool has rewritten a block,
//! [`convert_foreign`] makes a block of it again. The module is pure: it never touches an object store, a clock or a
//! task. Writers get rows and give bytes; readers say which bytes they need, and the caller hands them in.
//!
//! Reading goes in steps: [`BlockMeta::parse`] the tail (cache it), [`StreamIndex::select`] the streams,
//! [`plan_scan`], fetch the plan's byte ranges, then [`scan_pages`], [`scan_columns`] or [`TopRows`].

mod columns;
mod convert;
mod count_index;
mod delta;
mod error;
mod fetched;
mod fields;
mod footer;
pub mod format;
mod group_parts;
mod groups;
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
mod scan;
mod stream_index;
mod summary;
#[cfg(test)]
mod tests;
mod texts;
mod thrift;
mod top;
mod writer;

pub use columns::ScanBuffers;
pub use convert::convert_foreign;
pub use count_index::{CountIndex, RowClass};
pub use error::{Error, Result};
pub use fetched::FetchedBytes;
pub(crate) use fetched::{coalesce, distinct};
pub(crate) use fields::FieldCheck;
pub use fields::{FieldOptions, FieldTest};
pub(crate) use footer::{FIELD_PREFIX, field_column};
pub use inspect::inspect;
pub use line_index::{
    BuiltIdFilter, IdFilter, IdFilterBuilder, IdFilterPlace, LineIndexKeys, PageMasks, PageProbe, WordIndex,
    WordIndexBuilder,
};
pub use meta::{BlockMeta, TAIL_GUESS};
pub(crate) use plan::plan_all;
pub use plan::{ColumnSources, ScanPlan, ScanRequest, plan_scan};
pub use predicate::PreparedPredicate;
pub use pushes::{PushList, PushesPlace};
pub use scan::{Row, ScanPart, ScanStats, scan_all, scan_columns, scan_pages};
pub use stream_index::{BlockTotals, StreamIndex, StreamInfo};
pub(crate) use stream_index::{BuiltStream, StreamIndexBuilder};
pub(crate) use summary::is_zero;
pub use summary::{BlockSummary, LABEL_VALUES};
pub use top::{TopRow, TopRows, TopStep};
pub use writer::{BlockOptions, BlockWriter, FinishedBlock};
