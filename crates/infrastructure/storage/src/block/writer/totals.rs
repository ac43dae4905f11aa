//! Per-stream row statistics for the stream index.

use skald_model::volume::metadata_text_bytes;
use skald_model::{Digest, EntryHash, LabelsRef, Timestamp};

/// Statistics over the rows of one stream.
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
    #[inline]
    pub(crate) fn add_row(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        metadata: LabelsRef<'_>,
        hash: EntryHash,
    ) {
        self.rows += 1;
        self.min_ts = self.min_ts.min(timestamp);
        self.max_ts = self.max_ts.max(timestamp);
        self.bytes += line.len() as u64;
        self.metadata_bytes += metadata_text_bytes(metadata);
        self.digest.add(hash);
    }
}
