//! The paths of a table: its blocks, and the files of its log.

use chrono::{Datelike, NaiveDate};
use object_store::path::Path;

/// The folder of the table's log, below the table's own.
pub(super) const LOG_FOLDER: &str = "_delta_log";

/// See [`head_path`].
pub(super) const HEAD_FILE: &str = "_skald/head.json";

/// Days from the first day of the common era to the Unix epoch.
const UNIX_EPOCH_DAYS: i32 = 719_163;

/// The path of a block of `date` (days since the Unix epoch, UTC) below the tenant's folder.
///
/// `name` must be made from the block's content (for example its writer, log records and part), so that one
/// name never stands for two contents; only `0-9A-Za-z._-` are allowed in it.
pub fn block_path(date: i32, name: &str) -> String {
    format!("date={}/{name}.parquet", date_text(date))
}

/// A day (days since the Unix epoch) as `YYYY-MM-DD`, as it stands in paths.
pub fn date_text(date: i32) -> String {
    NaiveDate::from_num_days_from_ce_opt(date + UNIX_EPOCH_DAYS).unwrap_or_default().to_string()
}

/// The day that `text` names, if it is one.
pub(super) fn date_of_text(text: &str) -> Option<i32> {
    text.parse::<NaiveDate>().ok().map(|d| d.num_days_from_ce() - UNIX_EPOCH_DAYS)
}

/// Returns the day of a path of the form `date=YYYY-MM-DD/<name>.parquet`; `None` for any other path.
pub fn date_of_path(path: &str) -> Option<i32> {
    let (date, name) = path.strip_prefix("date=")?.split_once('/')?;
    date_of_text(date).filter(|_| name.ends_with(".parquet") && !name.contains('/'))
}

/// A file of the log that matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogFile {
    /// `N.json`
    Commit { version: i64 },
    /// `N.checkpoint.parquet`, or part `part` (from 1) of `parts`.
    Checkpoint { version: i64, part: u32, parts: u32 },
    /// A checkpoint of a kind that tables of Skald's protocol don't have.
    UnknownCheckpoint { version: i64 },
}

impl LogFile {
    /// The version of the table that it belongs to.
    pub(super) fn version(&self) -> i64 {
        match self {
            Self::Commit { version }
            | Self::Checkpoint { version, .. }
            | Self::UnknownCheckpoint { version } => *version,
        }
    }

    /// Reads a file name of the log's folder.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let version = version_of_name(name)?;
        match &name[21..] {
            "json" => Some(Self::Commit { version }),
            "checkpoint.parquet" => Some(Self::Checkpoint { version, part: 1, parts: 1 }),
            rest => {
                let numbers = rest.strip_prefix("checkpoint.")?;
                let parts = numbers.strip_suffix(".parquet").and_then(|n| n.split_once('.'));
                let parts = parts.and_then(|(part, parts)| Some((part.parse().ok()?, parts.parse().ok()?)));
                Some(match parts {
                    Some((part, parts)) => Self::Checkpoint { version, part, parts },
                    None => Self::UnknownCheckpoint { version },
                })
            }
        }
    }
}

/// The version that a file of the log belongs to, whatever its kind. All but `_last_checkpoint` begin with it.
fn version_of_name(name: &str) -> Option<i64> {
    let (digits, _) = name.split_once('.')?;
    (digits.len() == 20).then(|| digits.parse().ok()).flatten()
}

/// The path of commit `version` of the table at `table`.
pub(super) fn commit_path(table: &Path, version: i64) -> Path {
    table.clone().join(LOG_FOLDER).join(format!("{version:020}.json"))
}

/// The path of a checkpoint's part (from 1) of `parts`.
pub(super) fn checkpoint_path(table: &Path, version: i64, part: u32, parts: u32) -> Path {
    let name = match parts {
        1 => format!("{version:020}.checkpoint.parquet"),
        _ => format!("{version:020}.checkpoint.{part:010}.{parts:010}.parquet"),
    };
    table.clone().join(LOG_FOLDER).join(name)
}

/// The path of the file that names the newest checkpoint.
pub(super) fn last_checkpoint_path(table: &Path) -> Path {
    table.clone().join(LOG_FOLDER).join("_last_checkpoint")
}

/// The path of the file that records the newest committed version. It lies outside the log, so it reveals lost commits.
pub(super) fn head_path(table: &Path) -> Path {
    HEAD_FILE.split('/').fold(table.clone(), Path::join)
}

/// A whole checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CheckpointFiles {
    pub(super) version: i64,
    pub(super) parts: u32,
}

/// The newest checkpoint up to version `up_to` of which all parts are there.
pub(super) fn newest_checkpoint(files: &[LogFile], up_to: i64) -> Option<CheckpointFiles> {
    let mut parts: Vec<(i64, u32, u32)> = files
        .iter()
        .filter_map(|f| match *f {
            LogFile::Checkpoint { version, part, parts } if version <= up_to => Some((version, parts, part)),
            _ => None,
        })
        .collect();
    parts.sort_unstable();
    parts.dedup();
    let mut whole = parts.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1)).filter(|c| c.len() == c[0].1 as usize);
    whole.next_back().map(|c| CheckpointFiles { version: c[0].0, parts: c[0].1 })
}

/// The versions of the commits that follow on version `base`, in order. The error is the first that is missing before the
/// newest.
pub(super) fn commits_after(files: &[LogFile], base: i64) -> Result<Vec<i64>, i64> {
    let mut versions: Vec<i64> = files
        .iter()
        .filter_map(|f| match f {
            LogFile::Commit { version } if *version > base => Some(*version),
            _ => None,
        })
        .collect();
    versions.sort_unstable();
    match versions.iter().zip(base + 1..).find(|(version, expected)| *version != expected) {
        Some((_, missing)) => Err(missing),
        None => Ok(versions),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_log_files() {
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
        assert_eq!(version_of_name("00000000000000000010.crc"), Some(10));
        assert_eq!(version_of_name("_last_checkpoint"), None);
    }

    #[test]
    fn dates_and_paths() {
        assert_eq!(block_path(0, "x"), "date=1970-01-01/x.parquet");
        assert_eq!(block_path(20_484, "x"), "date=2026-01-31/x.parquet");
        assert_eq!(date_of_text("2026-01-31"), Some(20_484));
        assert_eq!(date_of_text("1969-12-31"), Some(-1));
    }

    #[test]
    fn only_whole_checkpoints_and_unbroken_commits_count() {
        let commit = |version| LogFile::Commit { version };
        let part = |version, part| LogFile::Checkpoint { version, part, parts: 2 };
        let files = [commit(5), commit(4), part(3, 2), part(3, 1), part(4, 1), commit(7)];
        assert_eq!(newest_checkpoint(&files, 9), Some(CheckpointFiles { version: 3, parts: 2 }));
        assert_eq!(newest_checkpoint(&files, 2), None);
        assert_eq!(commits_after(&files, 3), Err(6));
        assert_eq!(commits_after(&files[..5], 3), Ok(vec![4, 5]));
    }
}
