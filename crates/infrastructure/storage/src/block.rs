//! Blocks: Parquet files of log entries, with additional indexes for pruning.
//!
//! This module defines the [file format](mod@format) and implements the writer, the indexes and the decoders. Any
//! Parquet reader can read a block.
//!
//! The module is sans-I/O: it uses no object store, clock or async runtime. Writers turn rows into bytes.
//! Readers return the byte ranges they need, and the caller fetches them.
//!
//! To read a block:
//!
//! 1. Parse the file tail (indexes and Parquet footer) with [`BlockMeta::parse`], and cache the result.
//! 2. Select streams with [`StreamIndex::select`], and their rows with [`RowSelection::for_streams`].
//! 3. Prune the selection with the [`LINE_INDEXES`], and fetch its byte ranges.
//! 4. Decode columns or rows with a [`BlockDecoder`].

pub(crate) mod codec;
mod columns;
mod decode;
mod delta;
mod derived;
mod error;
mod fetched;
mod field_rollups;
mod footer;
pub mod format;
mod hybrid;
mod label_summary;
mod line_index;
pub mod merge;
mod meta;
pub(crate) mod outdated;
pub(crate) mod page;
mod predicate;
mod pushes;
mod rollup;
mod row_group_parts;
mod row_groups;
mod scan;
mod sections;
mod selection;
mod stream_index;
mod stream_sizes;
mod summary;
#[cfg(test)]
pub(crate) mod tests;
mod thrift;
mod writer;

pub(crate) use columns::{
    ColumnVerifier, FIELD_PREFIX, METADATA_SLOTS, SLOT_NAMES_COLUMN, field_column_name, slot_column_name,
};
pub use columns::{DEFAULT_COLUMN_BUDGET_PERCENT, FieldOptions, RowGroupColumns};
pub use decode::ScanBuffers;
pub(crate) use derived::DerivedVerifier;
pub use derived::{Derive, DerivedColumns};
pub(crate) use error::corrupt;
pub use error::{Error, Result};
pub use fetched::FetchedBytes;
pub(crate) use fetched::{coalesce, sort_and_dedup};
pub use field_rollups::{FieldRollups, ROLLUP_FIELDS};
pub use label_summary::LabelSummary;
pub(crate) use line_index::{
    BlockFilter, Dictionaries, DictionariesBuilder, FilterMatrices, FilterShape, MAX_INDEX_PARTS, Matrix,
    Overflow, PerClass,
};
pub use line_index::{
    EntriesFilter, IdSearch, IndexKind, IndexLocation, LINE_INDEXES, LineIndexKeys, LineSearch, LoadedIndex,
    PageProbe, PageSet,
};
pub use meta::{BlockMeta, TAIL_SIZE_HINT};
pub use predicate::PreparedPredicate;
pub use pushes::PushList;
pub(crate) use rollup::LEVEL_NAMES;
pub use rollup::{Rollup, RowClass};
pub(crate) use scan::select_all;
pub use scan::{BlockDecoder, Row, scan_all};
pub use sections::{Section, SectionDirectory, SectionEntry, SectionKind};
pub use selection::{RowRange, RowSelection};
pub(crate) use stream_index::StreamReader;
pub use stream_index::{BlockTotals, StreamIndex, StreamInfo};
pub use stream_sizes::StreamSizes;
pub use summary::BlockSummary;
pub(crate) use summary::is_zero;
pub use writer::{BlockOptions, BlockWriter, Compression, FinishedBlock};
