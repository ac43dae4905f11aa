//! The durable end of the WAL, kept in the file `synced` in the WAL directory, so that a segment file that was cut is not
//! mistaken for a torn tail.
//!
//! ```text
//! u64 sequence · u64 synced length · u32 crc32 of the preceding 16 bytes
//! ```
//!
//! The writer overwrites the file after each sync of a segment file, and before it acknowledges the records. It does not wait
//! for that write to reach the disk. The write survives a killed process in the page cache. A power failure leaves an earlier
//! end or an invalid checksum, so the file never claims more than is durable.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::error::{Error, Operation, Result};

const FILE_NAME: &str = "synced";

/// The position up to which the WAL is durable. Later positions are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WalEnd {
    /// Sequence number of the newest segment file with synced records.
    pub(crate) sequence: u64,
    /// Synced length of that file in bytes.
    pub(crate) synced: u64,
}

/// The file `synced`, open for writing.
pub(super) struct EndFile(File);

impl WalEnd {
    /// Reads the end of the WAL in `dir`. Returns `None` if the file is missing or invalid.
    pub(super) fn read(dir: &Path) -> Option<Self> {
        let bytes = std::fs::read(dir.join(FILE_NAME)).ok()?;
        let (sequence, rest) = bytes.split_first_chunk()?;
        let end = Self {
            sequence: u64::from_le_bytes(*sequence),
            synced: u64::from_le_bytes(*rest.first_chunk()?),
        };
        bytes.starts_with(&end.encode()).then_some(end)
    }

    fn encode(self) -> [u8; 20] {
        let mut out = [0; 20];
        out[..8].copy_from_slice(&self.sequence.to_le_bytes());
        out[8..16].copy_from_slice(&self.synced.to_le_bytes());
        let checksum = crc32fast::hash(&out[..16]);
        out[16..].copy_from_slice(&checksum.to_le_bytes());
        out
    }
}

impl EndFile {
    /// Opens or creates the file in `dir`. An earlier process's end stays until this one has synced a record, so a start that
    /// is refused keeps the evidence for the next.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE_NAME);
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        file.map(Self).map_err(|e| Error::io(Operation::Create, &path, e))
    }

    /// Records `end`, which must be durable. A failure is no reason to reject records that are.
    pub(super) fn write(&self, end: WalEnd) {
        if let Err(error) = self.0.write_all_at(&end.encode(), 0) {
            tracing::debug!(%error, "failed to record the end of the WAL");
        }
    }

    pub(super) fn sync(&self) -> std::io::Result<()> {
        self.0.sync_data()
    }
}
