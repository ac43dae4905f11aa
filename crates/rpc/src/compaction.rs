//! The state of tables as their compactor sees it, for status pages. Each process shows its own tables; nothing of this
//! crosses the wire.

use skald_model::Timestamp;

/// A tenant's table, as its compactor sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableStatus {
    /// The tenant that the table belongs to.
    pub tenant: String,
    /// The table's newest version.
    pub version: i64,
    /// Number of blocks.
    pub blocks: u64,
    /// Number of blocks that no compaction has merged yet.
    pub blocks_flushed: u64,
    /// Bytes of all blocks.
    pub bytes: u64,
    /// Bytes of all lines.
    pub raw_bytes: u64,
    /// Rows.
    pub rows: u64,
    /// Time of the oldest entry, nanoseconds; absent without any.
    pub oldest_entry: Option<Timestamp>,
    /// Number of merges that are due.
    pub pending_merges: u64,
    /// Bytes that these merges will read.
    pub pending_bytes: u64,
    /// Number of blocks that hold entries to be removed. They will be rewritten, or dropped as a whole.
    pub pending_removals: u64,
    /// Number of delete requests that are not carried out yet.
    pub open_requests: u64,
    /// Time at which the oldest of these requests was accepted, nanoseconds.
    pub oldest_request: Option<Timestamp>,
    /// Number of files that no version of the table names and that vacuum will delete.
    pub files_waiting: u64,
    /// Unreferenced blocks that vacuum keeps, because they may hold entries that the table lacks.
    pub files_quarantined: u64,
    /// Time since which the first of these files waits, nanoseconds.
    pub waiting_since: Option<Timestamp>,
    /// Time at which the compactor last looked at the table, nanoseconds.
    pub last_run: Option<Timestamp>,
    /// The error of that run, if it failed.
    pub last_error: Option<String>,
    /// Bytes that rewrites have read since the start of the process.
    pub rewritten_bytes_read: u64,
    /// Bytes that rewrites have written since the start of the process.
    pub rewritten_bytes_written: u64,
    /// Rows that rewrites have removed since the start of the process.
    pub rows_removed: u64,
    /// Files that vacuum has deleted since the start of the process.
    pub files_removed: u64,
}

/// The compactor of this process.
pub trait Compaction: Send + Sync + 'static {
    /// Returns the tables that this compactor owns, sorted by tenant.
    fn tables(&self) -> Vec<TableStatus>;
}
