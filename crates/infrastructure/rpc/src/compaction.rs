//! Compaction status for status pages. Each process reports only the tables that it owns, so there is no gRPC
//! transport.
//!
//! A table is a tenant's Delta Lake table, and a block is one of its Parquet files. A rewrite replaces blocks
//! with new ones, to merge them or to drop deleted and expired entries.

use skald_model::Timestamp;

/// The compaction status of one tenant's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableStatus {
    /// The tenant that the table belongs to.
    pub tenant: String,
    /// The latest table version.
    pub version: i64,
    /// Number of blocks.
    pub blocks: u64,
    /// Number of flushed blocks that have not been compacted yet.
    pub blocks_flushed: u64,
    /// Total size of the blocks, in bytes.
    pub bytes: u64,
    /// Total uncompressed size of the lines, in bytes.
    pub raw_bytes: u64,
    /// Number of rows.
    pub rows: u64,
    /// Timestamp of the oldest entry, in nanoseconds; `None` if the table is empty.
    pub oldest_entry: Option<Timestamp>,
    /// Number of merges that are due.
    pub pending_merges: u64,
    /// Bytes that these merges will read.
    pub pending_bytes: u64,
    /// Number of blocks with deleted or expired entries. They will be rewritten or dropped.
    pub pending_removals: u64,
    /// Number of delete requests that have not been fully applied.
    pub pending_delete_requests: u64,
    /// When the oldest pending delete request was accepted, in nanoseconds.
    pub oldest_delete_request: Option<Timestamp>,
    /// Number of unreferenced files that vacuum will delete.
    pub files_pending_vacuum: u64,
    /// Number of unreferenced blocks that vacuum retains, because they may hold entries that are missing from
    /// the table.
    pub files_quarantined: u64,
    /// When the oldest file pending vacuum became pending, in nanoseconds.
    pub vacuum_pending_since: Option<Timestamp>,
    /// When the compactor last processed the table, in nanoseconds.
    pub last_run: Option<Timestamp>,
    /// The error of that run, if it failed.
    pub last_error: Option<String>,
    /// When the first of the runs that have failed in a row ended, in nanoseconds.
    pub failing_since: Option<Timestamp>,
    /// Bytes read by rewrites since process start.
    pub rewritten_bytes_read: u64,
    /// Bytes written by rewrites since process start.
    pub rewritten_bytes_written: u64,
    /// Rows removed by rewrites since process start.
    pub rows_removed: u64,
    /// Files deleted by vacuum since process start.
    pub files_removed: u64,
}

/// Reports the status of this process's compactor.
pub trait Compaction: Send + Sync + 'static {
    /// Returns the tables that this compactor owns, sorted by tenant.
    fn tables(&self) -> Vec<TableStatus>;
}
