//! The sidecar, `<positions file>.files`: a log of JSON lines that holds the [`Record`]s of all files.
//!
//! Each save appends the changed records and a [`Commit`]. The file is rewritten when it has doubled.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;

use super::glob::or_current_dir;
use super::identity::Stat;
use super::record::{Key, Record};

/// This many bytes may be appended before a rewrite, however small the sidecar is.
const MIN_APPENDED_BYTES: usize = 256 << 10;

/// The positions of sources other than files, by key.
pub(super) type Cursors = BTreeMap<Arc<str>, String>;

/// A line that commits the records before it. Records after the last one are ignored.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Commit {
    /// Hashes of the positions file before and after this save, which expose edits by other programs. Both are
    /// valid, because a crash may leave the old file in place. A missing file has the hash 0.
    pub(super) hashes: [u64; 2],
    /// Since when new files may have gone unnoticed. `None` stands for the sidecar's mtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unread_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) removed: Vec<Key>,
    /// A copy of the cursors in the positions file, if they have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cursors: Option<Cursors>,
}

/// The committed content of a sidecar.
#[derive(Default)]
pub(super) struct Saved {
    pub(super) records: BTreeMap<Key, Record>,
    pub(super) cursors: Cursors,
    pub(super) hashes: [u64; 2],
    pub(super) unread_since: Timestamp,
}

impl Saved {
    /// Applies a commit of a sidecar whose mtime is `modified`.
    fn apply(&mut self, commit: Commit, modified: Timestamp) {
        for key in commit.removed {
            self.records.remove(&key);
        }
        if let Some(cursors) = commit.cursors {
            self.cursors = cursors;
        }
        self.hashes = commit.hashes;
        self.unread_since = commit.unread_since.unwrap_or(modified);
    }
}

/// The result of [`Sidecar::load`].
pub(super) struct LoadedSidecar {
    pub(super) sidecar: Sidecar,
    /// `None` if the file has no commit.
    pub(super) saved: Option<Saved>,
}

/// Writes the sidecar.
pub(super) struct Sidecar {
    path: PathBuf,
    /// Whether the file ends with a commit.
    can_append: bool,
    /// The size after the last rewrite.
    base_bytes: usize,
    appended_bytes: usize,
    /// Whether appended lines may still be in the page cache only.
    is_unsynced: bool,
}

impl Sidecar {
    /// Reads the sidecar of a positions file up to the first corrupt line.
    pub(super) fn load(positions_path: &Path) -> LoadedSidecar {
        let path = with_suffix(positions_path, ".files");
        let bytes = fs::read(&path).unwrap_or_default();
        let modified = fs::metadata(&path).map_or(0, |metadata| Stat::from_metadata(&metadata).modified);

        let mut saved = None::<Saved>;
        let mut uncommitted = vec![];
        let mut can_append = false;
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            can_append = false;
            if let Ok(record) = serde_json::from_slice::<Record>(line) {
                uncommitted.push((record.key, record));
                continue;
            }

            let Ok(commit) = serde_json::from_slice::<Commit>(line) else { break };
            let saved = saved.get_or_insert_default();
            saved.records.extend(uncommitted.drain(..));
            saved.apply(commit, modified);
            can_append = line.ends_with(b"\n");
        }

        let sidecar =
            Self { path, can_append, base_bytes: 0, appended_bytes: bytes.len(), is_unsynced: false };
        LoadedSidecar { sidecar, saved }
    }

    /// Returns `true` if the next save should rewrite the file.
    pub(super) fn is_rewrite_due(&self) -> bool {
        !self.can_append || self.appended_bytes > self.base_bytes.max(MIN_APPENDED_BYTES)
    }

    pub(super) fn rewrite(&mut self, lines: &[u8]) -> io::Result<()> {
        write_atomically(&self.path, lines)?;

        self.can_append = true;
        self.base_bytes = lines.len();
        self.appended_bytes = 0;
        self.is_unsynced = false;
        Ok(())
    }

    /// Returns `true` if the file ends with a commit. Lines appended after a torn one would never be loaded.
    pub(super) fn can_append(&self) -> bool {
        self.can_append
    }

    /// Appends to the file. Call this only if [`Sidecar::can_append`] is `true`, or no rewrite is due.
    pub(super) fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let result = File::options().append(true).open(&self.path).and_then(|mut file| file.write_all(lines));
        self.can_append = result.is_ok();
        self.is_unsynced = result.is_ok();
        self.appended_bytes += lines.len();
        result
    }

    /// Makes the appended lines survive a power failure.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_unsynced) {
            File::open(&self.path)
                .and_then(|file| file.sync_data())
                .inspect_err(|_| self.can_append = false)?;
        }
        Ok(())
    }
}

/// Appends `value` as one JSON line. Serialization cannot fail for records and commits.
pub(super) fn push_line(lines: &mut Vec<u8>, value: &impl Serialize) {
    let _ = serde_json::to_writer(&mut *lines, value);
    lines.push(b'\n');
}

/// Replaces the file at `path`, so that it is intact after a crash or a power failure. Creates its directory.
pub(super) fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = or_current_dir(path.parent().unwrap_or(path));
    let temp_path = with_suffix(path, "-new");
    skald_runtime::create_dir_durably(dir)?;

    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
    file.write_all(bytes)?;
    file.sync_data()?;

    fs::rename(&temp_path, path)?;
    skald_runtime::sync_dir(dir)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}
