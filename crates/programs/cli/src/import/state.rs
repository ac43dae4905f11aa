//! The state file that checkpoints an import.
//!
//! The file is append-only JSON Lines: a header with the job (the arguments that identify the import) and its
//! time range, then one record per completed slice of that range. A record torn by a crash is ignored, so its
//! slice is copied again. After a torn header, the import starts over.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::TimeRange;
use xxhash_rust::xxh3::xxh3_64;

/// Distinguishes a torn header from an unrelated file, which must not be overwritten.
const HEADER_START: &str = r#"{"job":"#;

/// An open state file and the slices that previous runs completed.
#[derive(Debug)]
pub(super) struct StateFile {
    pub(super) path: PathBuf,
    /// The time range that the first run resolved.
    pub(super) range: TimeRange,
    done: HashSet<TimeRange>,
    file: Mutex<File>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Header {
    job: String,
    start: Timestamp,
    end: Timestamp,
}

#[derive(Debug, Serialize, Deserialize)]
struct SliceRecord {
    start: Timestamp,
    end: Timestamp,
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
        let path = path.map_or_else(|| default_path(&job), Path::to_owned);
        let contents = read_if_exists(&path)?;

        if let Some(header_end) = contents.find('\n') {
            let (header, records) = contents.split_at(header_end + 1);
            return Self::resume(path, &job, header, records);
        }
        ensure!(is_torn_header(&contents), "invalid import state file {}", path.display());
        Self::create(path, job, resolve_range().await?)
    }

    fn create(path: PathBuf, job: String, range: TimeRange) -> Result<Self> {
        let header = Header { job, start: range.start, end: range.end };
        let file = write_header(&path, &header).with_context(|| write_failed(&path))?;
        Ok(Self { path, range, done: HashSet::new(), file: Mutex::new(file) })
    }

    /// Continues a file whose complete first line is `header`.
    fn resume(path: PathBuf, job: &str, header: &str, records: &str) -> Result<Self> {
        let header: Header = serde_json::from_str(header)
            .with_context(|| format!("invalid import state file {}", path.display()))?;
        ensure!(
            header.job == job,
            "{} belongs to another import; delete it or choose a different file with --state",
            path.display()
        );

        let mut file = open_for_append(&path).with_context(|| write_failed(&path))?;
        let mut done = HashSet::new();
        for line in records.split_inclusive('\n') {
            if !line.ends_with('\n') {
                // End the torn record, so that it does not corrupt the next one.
                writeln!(file).with_context(|| write_failed(&path))?;
            } else if let Ok(SliceRecord { start, end, .. }) = serde_json::from_str(line) {
                done.insert(TimeRange::new(start, end));
            }
        }

        Ok(Self { path, range: TimeRange::new(header.start, header.end), done, file: Mutex::new(file) })
    }

    /// Returns the number of slices that previous runs completed.
    pub(super) fn done_count(&self) -> usize {
        self.done.len()
    }

    pub(super) fn is_done(&self, slice: TimeRange) -> bool {
        self.done.contains(&slice)
    }

    /// Records that `slice` was copied and verified.
    pub(super) fn mark_done(&self, slice: TimeRange) -> Result<()> {
        let record = SliceRecord { start: slice.start, end: slice.end };
        let line = format!("{}\n", serde_json::to_string(&record)?);

        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        file.write_all(line.as_bytes()).with_context(|| write_failed(&self.path))
    }

    /// Deletes the file after a successful import.
    pub(super) fn remove(&self) {
        // A leftover file is harmless: the next run finds that all slices are done.
        let _ = std::fs::remove_file(&self.path);
    }
}

fn default_path(job: &str) -> PathBuf {
    format!("skald-import-{:08x}.state", xxh3_64(job.as_bytes()) as u32).into()
}

fn read_if_exists(path: &Path) -> Result<String> {
    match std::fs::read(path) {
        // A torn write can end within a character.
        Ok(contents) => Ok(String::from_utf8_lossy_owned(contents)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error).with_context(|| format!("failed to read {}", path.display())),
    }
}

/// Returns `true` if `contents` is empty or the start of a header.
fn is_torn_header(contents: &str) -> bool {
    // A power failure can leave NUL bytes in place of the data.
    let written = contents.trim_end_matches('\0');
    written.starts_with(HEADER_START) || HEADER_START.starts_with(written)
}

/// Replaces the contents of the file with `header`.
fn write_header(path: &Path, header: &Header) -> Result<File> {
    let mut file = open_for_append(path)?;
    file.set_len(0)?;
    file.write_all(format!("{}\n", serde_json::to_string(header)?).as_bytes())?;
    // Records are useless without the header, so it must reach the disk first.
    file.sync_all()?;
    Ok(file)
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

fn write_failed(path: &Path) -> String {
    format!("failed to write {}", path.display())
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
            open(&path, "é", range).await.unwrap().mark_done(range).unwrap();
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
        state.mark_done(first).unwrap();
        // Simulate a crash in the middle of a write.
        std::fs::OpenOptions::new().append(true).open(&path).unwrap().write_all(b"{\"start\":5,").unwrap();

        let resumed = open(&path, "a", TimeRange::new(0, 100)).await.unwrap();
        assert_eq!(resumed.range, TimeRange::new(0, 9), "the stored range should take precedence");
        assert!(resumed.is_done(first) && !resumed.is_done(second));
        resumed.mark_done(second).unwrap();
        assert_eq!(open(&path, "a", first).await.unwrap().done_count(), 2);
        let error = open(&path, "b", first).await.unwrap_err().to_string();
        assert!(error.contains("another import"), "{error}");
        resumed.remove();
        assert!(!path.exists());
    }
}
