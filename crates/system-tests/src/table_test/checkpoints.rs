//! Checkpoints, as readers use them that know nothing of Skald: a log that begins with a checkpoint says the same as all
//! commits.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use skald_harness::python::{self, Reader};

/// Reads the table twice at the version of its newest checkpoint: by the commits up to it, and by the checkpoint alone. True
/// when both give the same rows to every reader.
pub(super) fn run(table: &Path) -> Result<bool> {
    let log = log_files(table)?;
    let checkpoints = log.iter().filter_map(|name| name.strip_suffix(".checkpoint.parquet"));
    let Some(newest) = checkpoints.max() else { bail!("no checkpoint was written of {}", table.display()) };
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let (by_commits, by_checkpoint) = (directory.path().join("commits"), directory.path().join("checkpoint"));
    let last_commit = format!("{newest}.json");
    copy(table, &by_commits, &log, |name| name.ends_with(".json") && name <= last_commit.as_str())?;
    copy(table, &by_checkpoint, &log, |name| name.starts_with(newest) || name == "_last_checkpoint")?;
    let mut passed = true;
    for reader in [Reader::DuckdbDelta, Reader::Deltalake] {
        let Some(expected) = python::table_rows(reader, &by_commits, "true")? else {
            println!("skip checkpoint {newest} ({} is not installed)", reader.name());
            continue;
        };
        let found = python::table_rows(reader, &by_checkpoint, "true")?.unwrap_or_default();
        let [expected, found] = [expected, found].map(|rows| {
            let mut rows: Vec<String> = rows.iter().map(|row| format!("{row:?}")).collect();
            rows.sort();
            rows
        });
        let is_same = expected == found;
        println!(
            "{} {:13} {} rows by checkpoint {newest}, {} by the commits",
            if is_same { "ok  " } else { "FAIL" },
            reader.name(),
            found.len(),
            expected.len()
        );
        passed &= is_same;
    }
    Ok(passed)
}

/// The names of the files in the table's log.
fn log_files(table: &Path) -> Result<Vec<String>> {
    let log = table.join("_delta_log");
    let files = fs::read_dir(&log).with_context(|| format!("failed to list {}", log.display()))?;
    let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
    names.collect::<std::io::Result<_>>().with_context(|| format!("failed to list {}", log.display()))
}

/// Copies a table with those files of its log for which `is_kept` returns true.
fn copy(table: &Path, to: &Path, log: &[String], is_kept: impl Fn(&str) -> bool) -> Result<()> {
    let copy = || -> std::io::Result<()> {
        fs::create_dir_all(to.join("_delta_log"))?;
        for name in log.iter().filter(|name| is_kept(name)) {
            fs::copy(table.join("_delta_log").join(name), to.join("_delta_log").join(name))?;
        }
        for day in fs::read_dir(table)? {
            let day = day?;
            if !day.file_name().to_string_lossy().starts_with("date=") {
                continue;
            }
            fs::create_dir(to.join(day.file_name()))?;
            for file in fs::read_dir(day.path())? {
                let file = file?;
                fs::copy(file.path(), to.join(day.file_name()).join(file.file_name()))?;
            }
        }
        Ok(())
    };
    copy().with_context(|| format!("failed to copy {} to {}", table.display(), to.display()))
}
