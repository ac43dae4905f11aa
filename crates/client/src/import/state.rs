//! The state file that checkpoints an import.
//!
//! The file is append-only JSON Lines: a header with the job (the arguments that identify the import) and its
//! time range, then one record per completed slice of that range. A record torn by a crash is ignored, so its
//! slice is copied again. After a torn header, the import starts over.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use skald_model::time::TimeRange;
use xxhash_rust::xxh3::xxh3_64;

use super::copy::CopyReport;

/// Distinguishes a torn header from an unrelated file, which must not be overwritten.
const HEADER_START: &str = r#"{"job":"#;

/// An open state file and the slices that previous runs completed.
#[derive(Debug)]
pub(super) struct StateFile {
    pub(super) path: PathBuf,
    /// The time range that the first run resolved.
    pub(super) range: TimeRange,
    done: HashSet<(i64, i64)>,
    file: Mutex<File>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Header {
    job: String,
    start: i64,
    end: i64,
}

#[derive(Debug, Serialize, Deserialize)]
struct SliceRecord {
    start: i64,
    end: i64,
    lines: u64,
    bytes: u64,
}

impl StateFile {
    /// Opens the state file of `job`, or creates it with the range from `resolve_range`. The default path is
    /// derived from a hash of `job`.
    pub(super) async fn open<F: Future<Output = Result<TimeRange>>>(
        path: Option<&Path>,
        job: &[String],
        resolve_range: impl FnOnce() -> F,
    ) -> Result<Self> {
        let job = job.join("\n");
        let default_path =
            || PathBuf::from(format!("skald-import-{:08x}.state", xxh3_64(job.as_bytes()) as u32));
        let path = path.map_or_else(default_path, Path::to_owned);
        let contents = match std::fs::read(&path) {
            // A torn write can end within a character.
            Ok(contents) => String::from_utf8_lossy(&contents).into_owned(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error).with_context(|| format!("failed to read {}", path.display())),
        };
        let mut lines = contents.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let (header, is_new) = match lines.next().map(serde_json::from_str::<Header>) {
            Some(header) => {
                (header.with_context(|| format!("invalid import state file {}", path.display()))?, false)
            }
            None => {
                // A power failure can leave NUL bytes in place of the data.
                let torn = contents.trim_end_matches('\0');
                ensure!(
                    torn.starts_with(HEADER_START) || HEADER_START.starts_with(torn),
                    "invalid import state file {}",
                    path.display()
                );
                let TimeRange { start, end } = resolve_range().await?;
                (Header { job: job.clone(), start, end }, true)
            }
        };
        ensure!(
            header.job == job,
            "{} belongs to another import; delete it or choose a different file with --state",
            path.display()
        );
        let records = lines.filter_map(|line| serde_json::from_str::<SliceRecord>(line).ok());
        let done = records.map(|record| (record.start, record.end)).collect();
        let open = || {
            let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
            if is_new {
                file.set_len(0)?;
                file.write_all(format!("{}\n", serde_json::to_string(&header)?).as_bytes())?;
                // Records are useless without the header, so it must reach the disk first.
                file.sync_all()?;
            } else if !contents.ends_with('\n') {
                writeln!(file)?;
            }
            anyhow::Ok(file)
        };
        let file = open().with_context(|| format!("failed to write {}", path.display()))?;
        Ok(Self { range: TimeRange::new(header.start, header.end), path, done, file: Mutex::new(file) })
    }

    /// Returns the number of slices that previous runs completed.
    pub(super) fn done_count(&self) -> usize {
        self.done.len()
    }

    pub(super) fn is_done(&self, slice: TimeRange) -> bool {
        self.done.contains(&(slice.start, slice.end))
    }

    /// Records that `slice` was copied and verified.
    pub(super) fn mark_done(&self, slice: TimeRange, report: &CopyReport) -> Result<()> {
        let record =
            SliceRecord { start: slice.start, end: slice.end, lines: report.lines, bytes: report.bytes };
        let line = format!("{}\n", serde_json::to_string(&record)?);
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        file.write_all(line.as_bytes()).with_context(|| format!("failed to write {}", self.path.display()))
    }

    /// Deletes the file after a successful import.
    pub(super) fn remove(&self) {
        // A leftover file is harmless: the next run finds that all slices are done.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn open(path: &Path, job: &str, range: TimeRange) -> Result<StateFile> {
        StateFile::open(Some(path), &[job.to_owned()], || async move { Ok(range) }).await
    }

    #[tokio::test]
    async fn starts_over_after_torn_header() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let range = TimeRange::new(0, 9);
        open(&path, "é", range).await.unwrap();
        let header = std::fs::read(&path).unwrap();
        for torn in (0..header.len()).map(|length| &header[..length]).chain([&[0; 30][..]]) {
            std::fs::write(&path, torn).unwrap();
            open(&path, "é", range).await.unwrap().mark_done(range, &CopyReport::default()).unwrap();
            assert!(open(&path, "é", range).await.unwrap().is_done(range), "{torn:?}");
        }
        std::fs::write(&path, "notes").unwrap();
        assert!(open(&path, "é", range).await.is_err());
    }

    #[tokio::test]
    async fn resumes_after_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let first = TimeRange::new(0, 5);
        let second = TimeRange::new(5, 9);
        let state = open(&path, "a", TimeRange::new(0, 9)).await.unwrap();
        state.mark_done(first, &CopyReport::default()).unwrap();
        // Simulate a crash in the middle of a write.
        std::fs::OpenOptions::new().append(true).open(&path).unwrap().write_all(b"{\"start\":5,").unwrap();

        let resumed = open(&path, "a", TimeRange::new(0, 100)).await.unwrap();
        assert_eq!(resumed.range, TimeRange::new(0, 9), "the stored range should take precedence");
        assert!(resumed.is_done(first) && !resumed.is_done(second));
        resumed.mark_done(second, &CopyReport::default()).unwrap();
        assert_eq!(open(&path, "a", first).await.unwrap().done_count(), 2);
        let error = open(&path, "b", first).await.unwrap_err().to_string();
        assert!(error.contains("another import"), "{error}");
        resumed.remove();
        assert!(!path.exists());
    }
}
