//! Marks beside the log: for each tenant the record up to which the table has everything, and the version of the table that
//! proves it.
//!
//! A file of the log is deleted only as a whole, so the table may have most of what a replay finds in the last one. An
//! ingester alone learns that from the table. One of several replicas can't always: it knows from the lists in blocks
//! what the others have written, and compaction drops the lists. Without marks it would write all of that once more.
//!
//! The file also tells how much of the newest log file was on disk. So a file that was shortened later is not taken for one
//! whose end a crash has torn.
//!
//! The table counts, not the marks: a table that is older than a mark says has lost commits, and what they had is replayed.
//! If the file is missing or damaged, more records are replayed than necessary.

use std::path::{Path, PathBuf};

use rustc_hash::FxHashMap;
use skald_model::TenantId;

use super::Lsn;
use super::error::{Error, Result};

const NAME: &str = "covered";

/// The part of a tenant's records that its table has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The table has all records up to this one.
    pub lsn: Lsn,
    /// A version of the table that has them.
    pub version: i64,
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    pub(crate) covered: FxHashMap<TenantId, Mark>,
    pub(crate) end: Option<LogEnd>,
}

/// The end of the log at some moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogEnd {
    /// The number of the newest file.
    pub(crate) sequence: u64,
    /// The bytes of it that were on disk.
    pub(crate) synced: u64,
}

/// The begin of the line about the end of the log. No tenant can have this name.
const END: &str = "/end";

/// Reads the marks in the log's directory. Returns no marks if the file is missing or damaged.
pub(crate) fn read(dir: &Path) -> Marks {
    let path = path(dir);
    match std::fs::read_to_string(&path) {
        Ok(text) => decode(&text).unwrap_or_else(|| {
            tracing::warn!(path = %path.display(), "ignored damaged marks of what the table has; more is replayed");
            Marks::default()
        }),
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "failed to read what the table has; more is replayed");
            }
            Marks::default()
        }
    }
}

/// Writes the marks to the log's directory, in place of the old ones. Blocks on the file system.
pub(crate) fn write(dir: &Path, marks: &Marks) -> Result<()> {
    let path = path(dir);
    skald_runtime::replace_file(&path, encode(marks).as_bytes()).map_err(|e| Error::io("writing", &path, e))
}

fn path(dir: &Path) -> PathBuf {
    dir.join(NAME)
}

/// Writes a line for each tenant, and one with the checksum of all before.
fn encode(marks: &Marks) -> String {
    let line = |(tenant, mark): (&TenantId, &Mark)| format!("{tenant} {} {}\n", mark.lsn, mark.version);
    let mut lines: Vec<String> = marks.covered.iter().map(line).collect();
    lines.extend(marks.end.map(|end| format!("{END} {} {}\n", end.sequence, end.synced)));
    lines.sort_unstable();
    let text = lines.concat();
    format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes()))
}

fn decode(text: &str) -> Option<Marks> {
    let at = text.trim_end().rfind('\n').map_or(0, |at| at + 1);
    let (lines, sum) = text.split_at(at);
    let sum = u32::from_str_radix(sum.trim_end().strip_prefix("crc32 ")?, 16).ok()?;
    if sum != crc32fast::hash(lines.as_bytes()) {
        return None;
    }
    let mut marks = Marks::default();
    for line in lines.lines() {
        let (name, numbers) = line.split_once(' ')?;
        // Earlier builds did not write the version. No table proves such a mark.
        let (first, second) = numbers.split_once(' ').map_or((numbers, None), |(a, b)| (a, Some(b)));
        if name == END {
            marks.end = Some(LogEnd { sequence: first.parse().ok()?, synced: second?.parse().ok()? });
        } else {
            let version = second.map_or(Some(i64::MAX), |version| version.parse().ok())?;
            marks.covered.insert(TenantId::new(name).ok()?, Mark { lsn: first.parse().ok()?, version });
        }
    }
    Some(marks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_marks_are_none() {
        let covered = [("a", 7), ("b-2", u64::MAX)]
            .map(|(t, lsn)| (TenantId::new(t).unwrap(), Mark { lsn, version: 3 }))
            .into_iter()
            .collect();
        let marks = Marks { covered, end: Some(LogEnd { sequence: 4, synced: 1000 }) };
        let text = encode(&marks);
        assert_eq!(decode(&text), Some(marks));
        assert_eq!(decode(&encode(&Marks::default())), Some(Marks::default()));
        for end in 0..text.len() - 1 {
            assert_eq!(decode(&text[..end]), None, "{end}");
        }
        assert_eq!(decode(&text.replace('7', "8")), None);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), Marks::default());
        std::fs::write(path(dir.path()), [0xff]).unwrap();
        assert_eq!(read(dir.path()), Marks::default());
    }
}
