//! Verifies with external Delta readers that a checkpoint is equivalent to the commits that it replaces.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use skald_harness::python::{self, Reader, Row};

/// Reads the table twice at the version of its latest checkpoint: from the commits alone, and from the
/// checkpoint alone. Returns `true` if every reader gets the same rows both times.
pub(super) fn run(table: &Path) -> Result<bool> {
    let log = log_files(table)?;
    let checkpoints = log.iter().filter_map(|name| name.strip_suffix(".checkpoint.parquet"));
    let Some(latest) = checkpoints.max() else { bail!("no checkpoint was written for {}", table.display()) };

    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let from_commits = directory.path().join("commits");
    let from_checkpoint = directory.path().join("checkpoint");
    let last_commit = format!("{latest}.json");
    copy_table(table, &from_commits, &log, |name| name.ends_with(".json") && name <= last_commit.as_str())?;
    copy_table(table, &from_checkpoint, &log, |name| name.starts_with(latest) || name == "_last_checkpoint")?;

    let mut passed = true;
    for reader in [Reader::DuckdbDelta, Reader::Deltalake] {
        let Some(expected) = python::table_rows(reader, &from_commits, "true")? else {
            println!("skip checkpoint {latest} ({} is not installed)", reader.name());
            continue;
        };
        let found = python::table_rows(reader, &from_checkpoint, "true")?.unwrap_or_default();

        let is_equal = comparable(&expected) == comparable(&found);
        println!(
            "{} {:13} {} rows from checkpoint {latest}, {} from the commits",
            if is_equal { "ok  " } else { "FAIL" },
            reader.name(),
            found.len(),
            expected.len()
        );
        passed &= is_equal;
    }
    Ok(passed)
}

/// Returns the rows in a form that does not depend on their order.
fn comparable(rows: &[Row]) -> Vec<String> {
    let mut rows: Vec<String> = rows.iter().map(|row| format!("{row:?}")).collect();
    rows.sort();
    rows
}

/// Lists the file names in the table's Delta log.
fn log_files(table: &Path) -> Result<Vec<String>> {
    let log = table.join("_delta_log");
    let files = fs::read_dir(&log).with_context(|| format!("failed to list {}", log.display()))?;
    let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
    names.collect::<std::io::Result<_>>().with_context(|| format!("failed to list {}", log.display()))
}

/// Copies a table's data files, and those Delta log files for which `should_copy` returns `true`.
fn copy_table(table: &Path, to: &Path, log: &[String], should_copy: impl Fn(&str) -> bool) -> Result<()> {
    copy_files(table, to, log, should_copy)
        .with_context(|| format!("failed to copy {} to {}", table.display(), to.display()))
}

fn copy_files(
    table: &Path,
    to: &Path,
    log: &[String],
    should_copy: impl Fn(&str) -> bool,
) -> std::io::Result<()> {
    fs::create_dir_all(to.join("_delta_log"))?;
    for name in log.iter().filter(|name| should_copy(name)) {
        fs::copy(table.join("_delta_log").join(name), to.join("_delta_log").join(name))?;
    }

    for partition in fs::read_dir(table)? {
        let partition = partition?;
        if !partition.file_name().to_string_lossy().starts_with("date=") {
            continue;
        }
        fs::create_dir(to.join(partition.file_name()))?;
        for file in fs::read_dir(partition.path())? {
            let file = file?;
            fs::copy(file.path(), to.join(partition.file_name()).join(file.file_name()))?;
        }
    }
    Ok(())
}
