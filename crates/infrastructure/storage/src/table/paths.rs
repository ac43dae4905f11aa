//! Table directory layout: the paths of data files and Delta log files.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{Datelike, NaiveDate};
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::layout::Content;

/// The Delta log directory, relative to the table root.
pub(super) const LOG_DIR: &str = Content::DeltaLog.path();

/// See [`head_path`].
pub(super) const HEAD_FILE: &str = Content::Head.path();

/// Days from the first day of the common era to the Unix epoch.
const UNIX_EPOCH_DAYS: i32 = 719_163;

/// The name of every log file except `_last_checkpoint` starts with a version of this many digits.
const VERSION_DIGITS: usize = 20;

/// Returns a block's path in partition `date` (days since the Unix epoch, UTC), relative to the table root.
///
/// `name` must be derived from the block's content (for example its writer, LSN range and part), so that the
/// same name always implies the same content. It may contain only `0-9A-Za-z._-`.
pub fn block_path(date: i32, name: &str) -> String {
    format!("date={}/{name}.parquet", format_date(date))
}

/// Formats a date (days since the Unix epoch) as the partition value `YYYY-MM-DD`.
pub fn format_date(date: i32) -> String {
    NaiveDate::from_num_days_from_ce_opt(date + UNIX_EPOCH_DAYS).unwrap_or_default().to_string()
}

/// Parses `YYYY-MM-DD` to days since the Unix epoch.
pub(crate) fn parse_date(date: &str) -> Option<i32> {
    date.parse::<NaiveDate>().ok().map(|d| d.num_days_from_ce() - UNIX_EPOCH_DAYS)
}

/// Returns the date (days since the Unix epoch) of a path of the form `date=YYYY-MM-DD/<name>.parquet`;
/// `None` for any other path.
pub fn partition_date(path: &str) -> Option<i32> {
    let (date, name) = path.strip_prefix(Content::Blocks.path())?.split_once('/')?;
    if !name.ends_with(".parquet") || name.contains('/') {
        return None;
    }
    parse_date(date)
}

/// A commit or checkpoint file in the Delta log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogFile {
    /// `N.json`
    Commit { version: i64 },
    /// `N.checkpoint.parquet`, or part `part` (1-based) of a multi-part checkpoint.
    Checkpoint { version: i64, part: u32, parts: u32 },
    /// An unsupported checkpoint type, such as a UUID-named V2 checkpoint.
    UnknownCheckpoint { version: i64 },
}

impl LogFile {
    /// Returns the table version that the file belongs to.
    pub(super) fn version(&self) -> i64 {
        match self {
            Self::Commit { version }
            | Self::Checkpoint { version, .. }
            | Self::UnknownCheckpoint { version } => *version,
        }
    }

    /// Parses a file name in the Delta log directory. Returns `None` for other file types.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let version = parse_version(name)?;
        let (_, suffix) = name.split_once('.')?;

        match suffix {
            "json" => Some(Self::Commit { version }),
            "checkpoint.parquet" => Some(Self::Checkpoint { version, part: 1, parts: 1 }),
            _ => {
                let rest = suffix.strip_prefix("checkpoint.")?;
                Some(Self::parse_multipart(version, rest).unwrap_or(Self::UnknownCheckpoint { version }))
            }
        }
    }

    /// Parses the `<part>.<parts>.parquet` of a multi-part checkpoint.
    fn parse_multipart(version: i64, suffix: &str) -> Option<Self> {
        let (part, parts) = suffix.strip_suffix(".parquet")?.split_once('.')?;
        Some(Self::Checkpoint { version, part: part.parse().ok()?, parts: parts.parse().ok()? })
    }

    /// Like [`Self::parse`], for a listed object.
    pub(super) fn from_object(object: &ObjectMeta) -> Option<Self> {
        Self::parse(object.location.filename()?)
    }
}

/// Parses the version prefix of a log file name.
fn parse_version(name: &str) -> Option<i64> {
    let (digits, _) = name.split_once('.')?;
    if digits.len() != VERSION_DIGITS {
        return None;
    }
    digits.parse().ok()
}

/// Returns the path of the commit file for `version`.
pub(super) fn commit_path(table: &Path, version: i64) -> Path {
    table.clone().join(LOG_DIR).join(format!("{version:020}.json"))
}

/// Returns the path of part `part` (1-based) of a checkpoint with `parts` files.
pub(super) fn checkpoint_path(table: &Path, version: i64, part: u32, parts: u32) -> Path {
    let name = match parts {
        1 => format!("{version:020}.checkpoint.parquet"),
        _ => format!("{version:020}.checkpoint.{part:010}.{parts:010}.parquet"),
    };
    table.clone().join(LOG_DIR).join(name)
}

/// Returns the path of `_last_checkpoint`.
pub(super) fn last_checkpoint_path(table: &Path) -> Path {
    table.clone().join(LOG_DIR).join("_last_checkpoint")
}

/// Returns the path of the head file, which records the latest committed version. It is stored outside the
/// Delta log, so that lost commits can be detected.
pub(super) fn head_path(table: &Path) -> Path {
    HEAD_FILE.split('/').fold(table.clone(), Path::join)
}

/// A complete checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckpointFiles {
    pub(super) version: i64,
    pub(super) parts: u32,
}

/// Returns the latest checkpoint at or before `max_version` for which all parts are present.
pub(super) fn latest_checkpoint(files: &[LogFile], max_version: i64) -> Option<CheckpointFiles> {
    let mut found_parts: BTreeMap<CheckpointFiles, BTreeSet<u32>> = BTreeMap::new();
    for file in files {
        if let LogFile::Checkpoint { version, part, parts } = *file
            && version <= max_version
        {
            found_parts.entry(CheckpointFiles { version, parts }).or_default().insert(part);
        }
    }

    let (latest, _) =
        found_parts.into_iter().rfind(|(checkpoint, found)| found.len() == checkpoint.parts as usize)?;
    Some(latest)
}

/// Returns the commit versions after `base` in ascending order. If they have a gap, the error is the first
/// missing version.
pub(super) fn commits_after(files: &[LogFile], base: i64) -> Result<Vec<i64>, i64> {
    let mut versions = Vec::new();
    for file in files {
        if let LogFile::Commit { version } = *file
            && version > base
        {
            versions.push(version);
        }
    }
    versions.sort_unstable();

    for (version, expected) in versions.iter().zip(base + 1..) {
        if *version != expected {
            return Err(expected);
        }
    }
    Ok(versions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_log_file_names() {
        let check = |name, expected| assert_eq!(LogFile::parse(name), expected, "{name}");
        check("00000000000000000007.json", Some(LogFile::Commit { version: 7 }));
        check(
            "00000000000000000010.checkpoint.parquet",
            Some(LogFile::Checkpoint { version: 10, part: 1, parts: 1 }),
        );
        check(
            "00000000000000000010.checkpoint.0000000002.0000000003.parquet",
            Some(LogFile::Checkpoint { version: 10, part: 2, parts: 3 }),
        );
        check(
            "00000000000000000010.checkpoint.80a083e8-7026-4e79-81be-64bd76c43a11.json",
            Some(LogFile::UnknownCheckpoint { version: 10 }),
        );
        check("_last_checkpoint", None);
        check("_commit_x.json.tmp", None);
        check("00000000000000000010.crc", None);
        check("7.json", None);
        assert_eq!(parse_version("00000000000000000010.crc"), Some(10));
        assert_eq!(parse_version("_last_checkpoint"), None);
    }

    #[test]
    fn formats_and_parses_dates() {
        assert_eq!(block_path(0, "x"), "date=1970-01-01/x.parquet");
        assert_eq!(block_path(20_484, "x"), "date=2026-01-31/x.parquet");
        assert_eq!(parse_date("2026-01-31"), Some(20_484));
        assert_eq!(parse_date("1969-12-31"), Some(-1));
    }

    #[test]
    fn requires_complete_checkpoints_and_contiguous_commits() {
        let commit = |version| LogFile::Commit { version };
        let part = |version, part| LogFile::Checkpoint { version, part, parts: 2 };
        let files = [commit(5), commit(4), part(3, 2), part(3, 1), part(4, 1), commit(7)];
        assert_eq!(latest_checkpoint(&files, 9), Some(CheckpointFiles { version: 3, parts: 2 }));
        assert_eq!(latest_checkpoint(&files, 2), None);
        assert_eq!(commits_after(&files, 3), Err(6));
        assert_eq!(commits_after(&files[..5], 3), Ok(vec![4, 5]));
    }
}
