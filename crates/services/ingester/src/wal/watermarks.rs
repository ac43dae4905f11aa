//! Flush watermarks, persisted in the file `covered` in the WAL directory: each tenant's flushed LSN and a
//! table version that contains it.
//!
//! Segment files are deleted only as a whole, so most records in the remaining ones may already be flushed.
//! Without replication, replay gets the flushed LSN from the table. A replica cannot always do so: it learns
//! of other replicas' flushes from the lists of push IDs in their blocks, and compaction drops those lists.
//! Without watermarks it would flush those records again.
//!
//! The table is the source of truth. If it is older than a watermark's version, it has lost commits, and
//! their records are replayed. If the file is missing or corrupt, replay merely includes extra records.

use std::path::{Path, PathBuf};

use rustc_hash::FxHashMap;
use skald_model::TenantId;

use super::Lsn;
use super::end::WalEnd;
use super::error::{Error, Operation, Result};

const FILE_NAME: &str = "covered";

/// How far a tenant's WAL records have been flushed to its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalWatermark {
    /// All records up to this LSN are flushed.
    pub lsn: Lsn,
    /// A table version that contains those records.
    pub version: i64,
}

/// The contents of the watermark file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Watermarks {
    pub(crate) flushed: FxHashMap<TenantId, WalWatermark>,
    /// Only earlier releases wrote it to this file.
    pub(crate) end: Option<WalEnd>,
}

/// Key of the line that stores the [`WalEnd`]. Not a valid tenant ID.
const END_KEY: &str = "/end";

/// Reads the watermarks in the WAL directory. Returns an empty set if the file is missing or corrupt.
pub(crate) fn read(dir: &Path) -> Watermarks {
    let path = path(dir);
    match std::fs::read_to_string(&path) {
        Ok(contents) => decode(&contents).unwrap_or_else(|| {
            tracing::warn!(
                path = %path.display(),
                "ignoring corrupt WAL watermark file, flushed records may be replayed"
            );
            Watermarks::default()
        }),
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "failed to read WAL watermark file, flushed records may be replayed"
                );
            }
            Watermarks::default()
        }
    }
}

/// Atomically replaces the watermark file. Performs blocking I/O.
pub(crate) fn write(dir: &Path, watermarks: &Watermarks) -> Result<()> {
    let path = path(dir);
    skald_runtime::replace_file(&path, encode(watermarks).as_bytes())
        .map_err(|e| Error::io(Operation::Write, &path, e))
}

fn path(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Encodes one line per tenant, followed by a line with their CRC-32.
fn encode(watermarks: &Watermarks) -> String {
    let mut lines = Vec::new();
    for (tenant, WalWatermark { lsn, version }) in &watermarks.flushed {
        lines.push(format!("{tenant} {lsn} {version}\n"));
    }
    lines.sort_unstable();

    let contents = lines.concat();
    format!("{contents}crc32 {:08x}\n", crc32fast::hash(contents.as_bytes()))
}

fn decode(contents: &str) -> Option<Watermarks> {
    let offset = contents.trim_end().rfind('\n').map_or(0, |offset| offset + 1);
    let (lines, checksum) = contents.split_at(offset);
    let checksum = u32::from_str_radix(checksum.trim_end().strip_prefix("crc32 ")?, 16).ok()?;
    if checksum != crc32fast::hash(lines.as_bytes()) {
        return None;
    }

    let mut watermarks = Watermarks::default();
    for line in lines.lines() {
        let (name, numbers) = line.split_once(' ')?;
        let (first, second) = numbers.split_once(' ')?;
        if name == END_KEY {
            watermarks.end = Some(WalEnd { sequence: first.parse().ok()?, synced: second.parse().ok()? });
        } else {
            let watermark = WalWatermark { lsn: first.parse().ok()?, version: second.parse().ok()? };
            watermarks.flushed.insert(TenantId::new(name).ok()?, watermark);
        }
    }
    Some(watermarks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_end_that_an_earlier_release_wrote() {
        let line = "/end 4 1000\n";
        let contents = format!("{line}crc32 {:08x}\n", crc32fast::hash(line.as_bytes()));
        assert_eq!(decode(&contents).unwrap().end, Some(WalEnd { sequence: 4, synced: 1000 }));
    }

    #[test]
    fn ignores_corrupt_file() {
        let flushed = [("a", 7), ("b-2", u64::MAX)]
            .map(|(t, lsn)| (TenantId::new(t).unwrap(), WalWatermark { lsn, version: 3 }))
            .into_iter()
            .collect();
        let watermarks = Watermarks { flushed, end: None };
        let contents = encode(&watermarks);
        assert_eq!(decode(&contents), Some(watermarks));
        assert_eq!(decode(&encode(&Watermarks::default())), Some(Watermarks::default()));
        for end in 0..contents.len() - 1 {
            assert_eq!(decode(&contents[..end]), None, "{end}");
        }
        assert_eq!(decode(&contents.replace('7', "8")), None);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), Watermarks::default());
        std::fs::write(path(dir.path()), [0xff]).unwrap();
        assert_eq!(read(dir.path()), Watermarks::default());
    }
}
