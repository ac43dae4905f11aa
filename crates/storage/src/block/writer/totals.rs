//! Per-stream row statistics for the stream index.

use skald_model::volume::metadata_text_bytes;
use skald_model::{Digest, EntryHash, LabelsRef, Timestamp};

use crate::block::stream_index::StreamInfo;

/// Statistics over some or all rows of one stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowTotals {
    pub(crate) rows: u32,
    pub(crate) min_ts: Timestamp,
    pub(crate) max_ts: Timestamp,
    /// Total length of the lines.
    pub(crate) bytes: u64,
    /// Total length of the structured metadata names and values.
    pub(crate) metadata_bytes: u64,
    /// The count and hash sum of the rows.
    pub(crate) digest: Digest,
}

impl Default for RowTotals {
    /// Returns the totals of zero rows.
    fn default() -> Self {
        Self {
            rows: 0,
            min_ts: Timestamp::MAX,
            max_ts: Timestamp::MIN,
            bytes: 0,
            metadata_bytes: 0,
            digest: Digest::default(),
        }
    }
}

impl RowTotals {
    /// Returns the totals of a whole stream.
    pub(crate) fn from_stream(info: &StreamInfo) -> Self {
        Self {
            rows: info.rows.len() as u32,
            min_ts: info.min_ts,
            max_ts: info.max_ts,
            bytes: info.bytes,
            metadata_bytes: info.metadata_bytes,
            digest: info.digest,
        }
    }

    /// Returns totals that contain only a row count.
    pub(crate) fn with_row_count(rows: u32) -> Self {
        Self { rows, ..Self::default() }
    }

    #[inline]
    pub(crate) fn add_row(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        metadata: LabelsRef<'_>,
        hash: EntryHash,
    ) {
        self.rows += 1;
        self.add_timestamp(timestamp);
        self.bytes += line.len() as u64;
        self.metadata_bytes += metadata_text_bytes(metadata);
        self.digest.add(hash);
    }

    /// Extends the time range without counting a row.
    #[inline]
    pub(crate) fn add_timestamp(&mut self, timestamp: Timestamp) {
        self.min_ts = self.min_ts.min(timestamp);
        self.max_ts = self.max_ts.max(timestamp);
    }

    /// Subtracts `removed`. The time range cannot be subtracted, so it is taken from `remaining`.
    pub(crate) fn without(mut self, removed: &Self, remaining: &Self) -> Self {
        self.rows = self.rows.saturating_sub(removed.rows);
        self.bytes = self.bytes.saturating_sub(removed.bytes);
        self.metadata_bytes = self.metadata_bytes.saturating_sub(removed.metadata_bytes);
        self.digest.subtract(&removed.digest);
        Self { min_ts: remaining.min_ts, max_ts: remaining.max_ts, ..self }
    }

    /// Adds the totals of a disjoint set of rows.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.rows += other.rows;
        self.min_ts = self.min_ts.min(other.min_ts);
        self.max_ts = self.max_ts.max(other.max_ts);
        self.bytes += other.bytes;
        self.metadata_bytes += other.metadata_bytes;
        self.digest.merge(&other.digest);
    }
}
