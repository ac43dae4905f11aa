//! Checkpoint storage: persists the position up to which each file has been acknowledged.
//!
//! There are two files:
//! - The positions file uses Promtail's YAML format, so either shipper can take over from the other. It
//!   identifies files only by path.
//! - The sidecar file, `<positions file>.files`, is a log of JSON lines. Its [`FileRecord`]s hold the inodes
//!   and fingerprints needed to find rotated files, and the read times that give resent lines their original
//!   timestamps.
//!
//! A *run* is one lifetime of the collector process. A *cursor* is the position of a source other than a
//! file, stored as a string in the positions file. A *target* is a glob pattern with labels, and is
//! identified by its hash. Several targets may tail the same path, and each has its own records.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::dir_cache::DirCache;
use super::record::{FileDetails, FileId, FileRecord, RecordKey, TrackedFile};
use super::rotation::list_rotated;
use crate::config::PositionsConfig;
use crate::dirty::{DirtyFlag, DirtyPaths};
use crate::feed::{Checkpoint, FeedState};
use crate::yaml::Node;

/// The checkpoint store, shared by all jobs.
pub(crate) struct Positions {
    /// The path of the positions file, or `None` if nothing is persisted.
    path: Option<PathBuf>,
    /// When the previous run last saved its positions, or the start of this run if it is the first. Data
    /// written after this time to a path without a position has never been read.
    pub(crate) unread_since: SystemTime,
    started: Instant,
    /// Whether the positions file is as the previous run wrote it, so that the sidecar is authoritative.
    is_own_file: bool,
    /// Read-locked while a tailer updates its files and write-locked to save, so no partial update is saved.
    update_lock: RwLock<()>,
    /// Paths whose sidecar records are out of date.
    changed: DirtyPaths,
    state: Mutex<State>,
}

/// Number of positions above which saves are throttled. The positions file can only be rewritten entirely,
/// which takes about 1 µs per position.
const THROTTLE_THRESHOLD: usize = 1_000;

/// Additional delay between saves for each position above [`THROTTLE_THRESHOLD`].
const SAVE_DELAY_PER_POSITION: Duration = Duration::from_millis(10);

const MAX_SAVE_DELAY: Duration = Duration::from_secs(300);

/// Interval between checks for deleted paths above [`THROTTLE_THRESHOLD`]. Below it, every save checks.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// A run is assumed to have opened all its files within this time.
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

type RecordsByPath = BTreeMap<Arc<str>, Vec<FileRecord>>;

#[derive(Default)]
struct State {
    /// The entries of the positions file.
    entries: BTreeMap<Arc<str>, String>,
    /// Records of files that are not being read, from this run or the previous one.
    records: RecordsByPath,
    /// The files that are being read, oldest first for each path.
    tracked: FxHashMap<Arc<str>, Vec<TrackedEntry>>,
    /// Paths whose `entries` may be out of date.
    dirty_paths: FxHashSet<Arc<str>>,
    /// When deleted paths were last removed.
    cleaned_at: Option<Instant>,
    /// Hash of the positions file as last written.
    written_hash: u64,
    /// When this run last wrote the positions file.
    written_at: Option<Instant>,
    /// Whether a position may have changed since `written_at`.
    is_dirty: bool,
    /// Whether a cursor changed since `written_at`. Only the positions file stores cursors, so the next save
    /// must write that file even if saves are throttled.
    has_new_cursor: bool,
    sidecar: Sidecar,
}

/// Write state of the sidecar. Changed records are appended until it has doubled; then it is rewritten.
#[derive(Default)]
struct Sidecar {
    /// Whether the file contains obsolete records or may end with a partial line.
    needs_rewrite: bool,
    /// Size after the last rewrite.
    base_bytes: usize,
    appended_bytes: usize,
}

/// This many bytes may be appended before a rewrite, however small the sidecar is.
const MIN_APPENDED_BYTES: usize = 64 << 10;

/// A file that is being read, and the values in its last saved record.
struct TrackedEntry {
    file: Weak<TrackedFile>,
    target: u64,
    id: FileId,
    position: u64,
    is_rotated: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PositionsFile {
    positions: BTreeMap<Arc<str>, String>,
}

/// A sidecar line that commits the records before it. Records after the last marker are ignored.
#[derive(Default, Serialize, Deserialize)]
struct CommitMarker {
    /// Hashes of the positions file before and after this save. The next run uses them to detect edits by
    /// other programs. It accepts both, because a crash after the sidecar write leaves the old file in place.
    positions: [u64; 2],
    /// The [`Positions::unread_since`] for the next run. During [`STARTUP_PERIOD`], this run may not have
    /// opened all files yet, so it passes on its own value. After that it stores `None`, and the next run
    /// uses the sidecar's mtime.
    #[serde(rename = "since")]
    unread_since: Option<SystemTime>,
    /// Tombstones for earlier records.
    #[serde(rename = "gone", default, skip_serializing_if = "Vec::is_empty")]
    removed: Vec<RecordKey>,
}

/// The saved state from which tailing of a path resumes.
#[derive(Debug, Default)]
pub(crate) struct ResumeState {
    /// The position from the positions file.
    pub(crate) position: u64,
    /// Records of the files read at this path, oldest first. They take precedence over `position`.
    pub(crate) records: Vec<FileRecord>,
    /// Whether the path has a saved position or any records.
    pub(crate) has_position: bool,
}

impl Positions {
    /// Loads the positions file and its sidecar. If `is_read_only` is set, neither is ever written.
    pub(crate) fn load(config: &PositionsConfig, is_read_only: bool) -> Result<Arc<Self>, String> {
        let path = PathBuf::from(&config.filename);
        let text = match fs::read_to_string(&path) {
            Ok(text) => Some(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                return Err(format!("failed to read positions file {}: {error}", config.filename));
            }
        };
        let entries = match text.as_deref().map_or_else(|| Ok(BTreeMap::new()), parse_positions) {
            Ok(positions) => positions,
            Err(error) if config.ignore_invalid_yaml => {
                tracing::warn!(path = config.filename, error, "ignoring invalid positions file");
                BTreeMap::new()
            }
            Err(error) => return Err(format!("invalid yaml positions file [{}]: {error}", config.filename)),
        };
        let sidecar = fs::read_to_string(sidecar_path(&path)).ok().and_then(|text| parse_sidecar(&text));
        let is_new = sidecar.is_none();
        let (marker, mut records) = sidecar.unwrap_or_default();
        let mut dir_cache = DirCache::default();
        // Keep the records of a missing path while it has rotated files, because it may reappear.
        records.retain(|path, _| {
            let path = Path::new(&**path);
            path.exists() || !list_rotated(path, &mut dir_cache).is_empty()
        });
        let sidecar_mtime =
            || fs::metadata(sidecar_path(&path)).and_then(|metadata| metadata.modified()).ok();
        let unread_since = marker.unread_since.or_else(sidecar_mtime).unwrap_or_else(system_now);
        let hash = text.map(|text| xxh3_64(text.as_bytes()));
        let sidecar = Sidecar { needs_rewrite: true, ..Sidecar::default() };
        let written_hash = hash.unwrap_or(0);
        let state = State { entries, records, written_hash, is_dirty: true, sidecar, ..State::default() };
        let positions = Self {
            path: (!is_read_only).then_some(path),
            unread_since,
            started: Instant::now(),
            // A hash of 0 means that the file does not exist.
            is_own_file: marker.positions.contains(&hash.unwrap_or(0)),
            update_lock: RwLock::default(),
            changed: DirtyPaths::default(),
            state: Mutex::new(state),
        };
        if is_new {
            // Persist `unread_since` now, so the next run finds rotated files even if this one exits at once.
            positions.save();
        }
        Ok(Arc::new(positions))
    }

    /// Creates an empty store that is never persisted.
    pub(crate) fn in_memory() -> Arc<Self> {
        Arc::new(Self {
            path: None,
            unread_since: system_now(),
            started: Instant::now(),
            is_own_file: false,
            update_lock: RwLock::default(),
            changed: DirtyPaths::default(),
            state: Mutex::default(),
        })
    }

    /// Blocks saves until the guard is dropped, so that changes to a path's files are saved atomically.
    pub(crate) fn begin_update(&self) -> RwLockReadGuard<'_, ()> {
        self.update_lock.read()
    }

    /// Returns the saved state for a path and target, and removes the returned records from the store.
    pub(crate) fn resume(&self, path: &str, target: u64) -> ResumeState {
        let mut state = self.state.lock();
        let position: Option<u64> = state.entries.get(path).and_then(|text| text.parse().ok());
        let stored = state.records.remove(path).unwrap_or_default();
        state.sidecar.needs_rewrite |= !stored.is_empty();
        // A target whose labels changed has a new hash. It resumes from the records of the one it replaces.
        let previous_target =
            stored.iter().find(|record| record.is_from_this_run).map(|record| record.target);
        let owner =
            if stored.iter().any(|record| record.target == target) { Some(target) } else { previous_target };
        let (mut records, others): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|record| Some(record.target) == owner);
        if !others.is_empty() {
            state.records.insert(path.into(), others);
        }
        // If another program changed the positions file, its entry overrides the records. A missing entry
        // means that a user wants the file read again, and a position beyond the record's means that Promtail
        // has read further. A lower position proves nothing, because the collector itself stores the minimum
        // over all targets of the path. Records from this run are newer than any such change and are kept.
        let last = records.iter().rfind(|record| !record.is_rotated);
        let is_ahead = last.is_some_and(|last| position.is_some_and(|position| last.position >= position));
        if !is_ahead && !self.is_own_file && (owner.is_none() || owner != previous_target) {
            records.clear();
        }
        let has_position = position.is_some() || !records.is_empty();
        ResumeState { position: position.unwrap_or(0), records, has_position }
    }

    /// Tracks a file's position until the returned handle is dropped.
    pub(crate) fn track(
        &self,
        key: RecordKey,
        position: u64,
        feed_state: FeedState,
        details: FileDetails,
    ) -> Arc<TrackedFile> {
        let checkpoint =
            Checkpoint::restore(position, feed_state, Some(self.changed.new_flag(key.path.clone())));
        self.add(TrackedFile::new(key, checkpoint, details))
    }

    /// Tracks a `copytruncate` copy of `file`. The copy shares the original's checkpoint.
    pub(crate) fn track_copy(&self, file: &TrackedFile, id: FileId) -> Arc<TrackedFile> {
        let key = RecordKey { path: file.path.clone(), target: file.target, id };
        let details = FileDetails { is_rotated: true, predecessor: None, ..file.details() };
        self.add(TrackedFile::new(key, file.checkpoint.clone(), details))
    }

    fn add(&self, file: TrackedFile) -> Arc<TrackedFile> {
        let file = Arc::new(file);
        if self.path.is_some() {
            let mut state = self.state.lock();
            state.tracked.entry(file.path.clone()).or_default().push(TrackedEntry::new(&file));
        }
        file.checkpoint.flag().into_iter().for_each(DirtyFlag::set);
        file
    }

    /// Retains the record of a file that is no longer being read, so that reading can resume later.
    pub(crate) fn retain(&self, file: &TrackedFile) {
        let record = file.to_record();
        let mut state = self.state.lock();
        if !record.is_rotated {
            state.entries.insert(record.path.clone(), record.position.to_string());
            state.dirty_paths.insert(record.path.clone());
        }
        state.records.entry(record.path.clone()).or_default().push(record);
        (state.is_dirty, state.sidecar.needs_rewrite) = (true, true);
    }

    /// Returns the cursor of a source other than a file. `key` starts with `cursor-`.
    pub(crate) fn cursor(&self, key: &str) -> Option<String> {
        self.state.lock().entries.get(key).cloned()
    }

    /// Sets the cursor of a source other than a file.
    pub(crate) fn set_cursor(&self, key: &str, cursor: &str) {
        let mut state = self.state.lock();
        if state.entries.get(key).is_none_or(|current| current != cursor) {
            state.entries.insert(key.into(), cursor.to_owned());
            (state.is_dirty, state.has_new_cursor) = (true, true);
        }
    }

    /// Removes the position and all retained records of a path.
    pub(crate) fn remove(&self, path: &str) {
        let mut state = self.state.lock();
        state.entries.remove(path);
        state.records.remove(path);
        (state.is_dirty, state.sidecar.needs_rewrite) = (true, true);
    }

    /// Saves changes to the sidecar and, unless throttled, the positions file. Returns `false` on failure.
    pub(crate) fn save(&self) -> bool {
        self.write(State::is_save_due)
    }

    /// Like [`Positions::save`], but never throttled. Called at shutdown.
    pub(crate) fn save_final(&self) -> bool {
        self.write(|state| state.is_dirty)
    }

    /// Saves only the sidecar. Call this before sending lines with generated timestamps, so that they get the
    /// same timestamps if they are resent. Returns `false` if the write fails.
    pub(crate) fn save_read_times(&self) -> bool {
        self.write(|_| false)
    }

    /// Writes the changed records to the sidecar, and then the positions file if `should_write_positions`
    /// returns `true`. Returns `false` on failure.
    fn write(&self, should_write_positions: impl FnOnce(&State) -> bool) -> bool {
        let update_guard = self.update_lock.write();
        let changed = self.changed.take();
        let Some(path) = &self.path else { return true };
        let mut state = self.state.lock();
        let (mut records, mut removed) = state.collect_changes(&changed);
        state.dirty_paths.extend(changed);
        let is_rewrite = state.sidecar.should_rewrite(records.len());
        if is_rewrite {
            (records, removed) = (state.encode_all_records(), vec![]);
        }
        drop(update_guard);
        let positions = should_write_positions(&state).then(|| {
            state.update_entries();
            if state.entries.len() <= THROTTLE_THRESHOLD
                || state.cleaned_at.is_none_or(|time| time.elapsed() > CLEANUP_INTERVAL)
            {
                state.remove_deleted_paths();
            }
            state.to_yaml()
        });
        let hash = positions.as_ref().map_or(state.written_hash, |text| xxh3_64(text.as_bytes()));
        if is_rewrite || !records.is_empty() || !removed.is_empty() || hash != state.written_hash {
            let unread_since = (self.started.elapsed() < STARTUP_PERIOD).then_some(self.unread_since);
            let marker = CommitMarker { positions: [state.written_hash, hash], unread_since, removed };
            let result =
                state.sidecar.write(&sidecar_path(path), is_rewrite, &(records + &to_json_line(&marker)));
            if !log_if_failed(path, result) {
                return false;
            }
        }
        // The sidecar is written first, so that the positions file is never ahead of it after a failure.
        let Some(text) = positions else { return true };
        if hash != state.written_hash && !log_if_failed(path, write_atomically(path, text.as_bytes())) {
            return false;
        }
        (state.written_hash, state.written_at) = (hash, Some(Instant::now()));
        (state.is_dirty, state.has_new_cursor) = (false, false);
        true
    }
}

/// Logs the error, if any. Returns `true` on success.
fn log_if_failed(path: &Path, result: io::Result<()>) -> bool {
    result
        .inspect_err(|error| tracing::error!(%error, path = %path.display(), "failed to write positions"))
        .is_ok()
}

#[expect(clippy::disallowed_methods, reason = "compared with file system timestamps")]
fn system_now() -> SystemTime {
    SystemTime::now()
}

impl TrackedEntry {
    fn new(file: &Arc<TrackedFile>) -> Self {
        let (target, id, position) = (file.target, file.id, file.checkpoint.position());
        Self { file: Arc::downgrade(file), target, id, position, is_rotated: file.details().is_rotated }
    }

    /// Updates the entry and returns the file's record as a JSON line, or `None` if the file was dropped.
    fn refresh(&mut self) -> Option<String> {
        let record = self.file.upgrade()?.to_record();
        (self.position, self.is_rotated) = (record.position, record.is_rotated);
        Some(to_json_line(&record))
    }
}

impl Sidecar {
    /// Returns `true` if the file should be rewritten instead of appending `bytes` more bytes.
    fn should_rewrite(&self, bytes: usize) -> bool {
        self.needs_rewrite || self.appended_bytes + bytes > self.base_bytes.max(MIN_APPENDED_BYTES)
    }

    fn write(&mut self, path: &Path, is_rewrite: bool, text: &str) -> io::Result<()> {
        // If this write fails, the next one must be a rewrite.
        self.needs_rewrite = true;
        if is_rewrite {
            write_atomically(path, text.as_bytes())?;
            *self = Self { needs_rewrite: false, base_bytes: text.len(), appended_bytes: 0 };
        } else {
            fs::OpenOptions::new().append(true).open(path)?.write_all(text.as_bytes())?;
            (self.needs_rewrite, self.appended_bytes) = (false, self.appended_bytes + text.len());
        }
        Ok(())
    }
}

impl State {
    /// Returns `true` if the positions file should be written now.
    fn is_save_due(&self) -> bool {
        let excess = u32::try_from(self.entries.len().saturating_sub(THROTTLE_THRESHOLD)).unwrap_or(u32::MAX);
        let delay = SAVE_DELAY_PER_POSITION.saturating_mul(excess).min(MAX_SAVE_DELAY);
        let is_throttled = self.written_at.is_some_and(|time| time.elapsed() < delay);
        self.is_dirty && (self.has_new_cursor || !is_throttled)
    }

    /// Collects the changes at the given paths. Returns the updated records as JSON lines, and the keys of
    /// removed records.
    fn collect_changes(&mut self, changed: &[Arc<str>]) -> (String, Vec<RecordKey>) {
        let (mut text, mut removed) = (String::new(), vec![]);
        for path in changed {
            let Some(files) = self.tracked.get_mut(path) else { continue };
            let before = removed.len();
            files.retain(|TrackedEntry { file, target, id, .. }| {
                let is_alive = file.strong_count() > 0;
                if !is_alive {
                    removed.push(RecordKey { path: path.clone(), target: *target, id: *id });
                }
                is_alive
            });
            for entry in &mut *files {
                // If the same file was reopened, its record must be written again to override the tombstone.
                let is_reopened =
                    removed[before..].iter().any(|key| (key.target, key.id) == (entry.target, entry.id));
                let has_changed = entry
                    .file
                    .upgrade()
                    .is_some_and(|file| file.checkpoint.flag().is_some_and(DirtyFlag::clear));
                if is_reopened || has_changed {
                    text.extend(entry.refresh());
                }
            }
            // A tombstone would also delete a retained record with the same key. A rewrite preserves it.
            let mut stored = self.records.get(path).into_iter().flatten();
            self.sidecar.needs_rewrite |=
                stored.any(|record| removed[before..].iter().any(|key| record.has_key(key)));
            if files.is_empty() {
                self.tracked.remove(path);
            }
        }
        self.is_dirty |= !text.is_empty() || !removed.is_empty();
        (text, removed)
    }

    /// Returns all records as JSON lines.
    fn encode_all_records(&mut self) -> String {
        let mut text: String = self.records.values().flatten().map(to_json_line).collect();
        text.extend(self.tracked.values_mut().flatten().filter_map(TrackedEntry::refresh));
        text
    }

    /// Updates `entries` for all dirty paths.
    fn update_entries(&mut self) {
        let Self { entries, records, tracked, dirty_paths, .. } = self;
        for path in dirty_paths.drain() {
            let active = tracked.get(&path).into_iter().flatten().filter(|entry| !entry.is_rotated);
            let is_retained = |record: &&FileRecord| record.is_from_this_run && !record.is_rotated;
            let stored = records.get(&path).into_iter().flatten().filter(is_retained);
            // If several targets tail the path, store the lowest position.
            let positions = active.map(|entry| entry.position).chain(stored.map(|record| record.position));
            match positions.min() {
                Some(position) => drop(entries.insert(path, position.to_string())),
                // The file was renamed and has not been recreated yet.
                None if !Path::new(&*path).exists() => drop(entries.remove(&path)),
                None => {}
            }
        }
    }

    /// Removes paths that no longer exist and are not being read. Records are kept while the path has rotated
    /// files, because it may reappear.
    fn remove_deleted_paths(&mut self) {
        let Self { entries, records, tracked, .. } = self;
        let is_deleted = |path: &Arc<str>| !tracked.contains_key(path) && !Path::new(&**path).exists();
        entries.retain(|path, _| is_cursor(path) || !is_deleted(path));
        let (mut dir_cache, before) = (DirCache::default(), records.len());
        records.retain(|path, _| {
            !is_deleted(path) || !list_rotated(Path::new(&**path), &mut dir_cache).is_empty()
        });
        self.sidecar.needs_rewrite |= records.len() != before;
        self.cleaned_at = Some(Instant::now());
    }

    fn to_yaml(&self) -> String {
        if self.entries.is_empty() {
            return "positions: {}\n".into();
        }
        let mut text = "positions:\n".to_owned();
        for (path, position) in &self.entries {
            text.extend(["  ", &*yaml_key(path), ": \"", position, "\"\n"]);
        }
        text
    }
}

/// Serializes `value` as one JSON line. This cannot fail for the types in this module.
fn to_json_line(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default() + "\n"
}

/// Replays the sidecar file. Returns the last commit marker and the committed records.
fn parse_sidecar(text: &str) -> Option<(CommitMarker, RecordsByPath)> {
    let (mut marker, mut records, mut uncommitted) = (None::<CommitMarker>, RecordsByPath::new(), vec![]);
    for line in text.lines() {
        if let Ok(record) = serde_json::from_str::<FileRecord>(line) {
            uncommitted.push(record);
            continue;
        }
        // A crash may have left a partial last line.
        let Ok(found) = serde_json::from_str(line) else { break };
        // The records before the first marker are a full snapshot. Later ones were appended, and replace
        // earlier ones with the same key.
        let is_appended = marker.is_some();
        let CommitMarker { removed, .. } = marker.insert(found);
        for key in removed.drain(..) {
            let path_records = records.get_mut(&key.path).filter(|_| is_appended);
            path_records.into_iter().for_each(|records| records.retain(|record| !record.has_key(&key)));
        }
        for record in uncommitted.drain(..) {
            let path_records = records.entry(record.path.clone()).or_default();
            let is_same = |old: &&mut FileRecord| (old.target, old.id) == (record.target, record.id);
            match path_records.iter_mut().rfind(is_same).filter(|_| is_appended) {
                Some(old) => *old = record,
                None => path_records.push(record),
            }
        }
    }
    Some((marker?, records))
}

/// Returns `true` if a key of the positions file holds a cursor rather than a file position.
fn is_cursor(key: &str) -> bool {
    key.starts_with("cursor-") || key.starts_with("journal-")
}

fn sidecar_path(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".files");
    path.with_file_name(name)
}

fn parse_positions(text: &str) -> Result<BTreeMap<Arc<str>, String>, String> {
    let node = Node::parse(text).map_err(|e| e.to_string())?;
    let file = PositionsFile::deserialize(&node).map_err(|e| e.to_string())?;
    let is_position =
        |(path, position): (&Arc<str>, &String)| is_cursor(path) || position.parse::<u64>().is_ok();
    match file.positions.iter().find(|entry| !is_position(*entry)) {
        Some((path, position)) => {
            Err(format!("invalid position for {path}: expected an integer, got {position:?}"))
        }
        None => Ok(file.positions),
    }
}

/// Formats a path as a YAML key, quoting it if necessary.
fn yaml_key(path: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=@%".contains(c);
    if path.starts_with('/') && path.chars().all(is_plain) {
        path.into()
    } else {
        serde_json::to_string(path).unwrap_or_default().into()
    }
}

/// Replaces `path` by writing a temporary file and renaming it, so that it is never partially written.
fn write_atomically(path: &Path, text: &[u8]) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push("-new");
    let temp_path = path.with_file_name(name);
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
    file.write_all(text)?;
    fs::rename(&temp_path, path)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::super::record::{Fingerprint, ReadTime};
    use super::*;

    /// Tracks `path` at `position` for the target with hash 1, with read times for bytes `0..4` and `4..9`.
    fn track(positions: &Positions, path: &Path, position: u64) -> Arc<TrackedFile> {
        let file = File::open(path).unwrap();
        let id = FileId::from_metadata(&file.metadata().unwrap());
        let key = RecordKey { path: path.to_str().unwrap().into(), target: 1, id };
        let read_times = vec![ReadTime { start: 0, end: 4, time: 1 }, ReadTime { start: 4, end: 9, time: 2 }];
        let fingerprint = Fingerprint::read(&file, position as usize).unwrap();
        positions.track(
            key,
            position,
            FeedState::default(),
            FileDetails { fingerprint, read_times, ..FileDetails::default() },
        )
    }

    #[test]
    fn round_trips_promtail_file_and_sidecar() {
        let dir = tempfile::tempdir().unwrap();
        let (log, filename) = (dir.path().join("a.log"), dir.path().join("positions.yaml"));
        fs::write(&log, "12345\n78\n").unwrap();
        let old = "positions:\n  cursor-x: abc\n  /nowhere/gone.log: \"7\"\n";
        fs::write(&filename, old).unwrap();
        let config =
            PositionsConfig { filename: filename.to_str().unwrap().into(), ..PositionsConfig::default() };

        let positions = Positions::load(&config, false).unwrap();
        let _file = track(&positions, &log, 6);
        positions.save();
        let text = fs::read_to_string(&filename).unwrap();
        assert_eq!(text, format!("positions:\n  {}: \"6\"\n  \"cursor-x\": \"abc\"\n", log.display()));

        let resumed = Positions::load(&config, false).unwrap().resume(log.to_str().unwrap(), 1);
        assert_eq!((resumed.position, resumed.records.len()), (6, 1));
        assert_eq!(resumed.records[0].fingerprint, Fingerprint::from_bytes(b"12345\n"));
        assert_eq!(resumed.records[0].read_times, [ReadTime { start: 4, end: 9, time: 2 }]);
    }

    #[test]
    fn appends_only_changes_and_removals() {
        let dir = tempfile::tempdir().unwrap();
        let filename = dir.path().join("positions.yaml");
        let config =
            PositionsConfig { filename: filename.to_str().unwrap().into(), ..PositionsConfig::default() };
        let positions = Positions::load(&config, false).unwrap();
        let paths = ["a", "b", "c"].map(|name| dir.path().join(name));
        let [a, b, c] = paths.each_ref().map(|path| {
            fs::write(path, "12345\n78\n").unwrap();
            track(&positions, path, 6)
        });
        positions.save();
        let read_sidecar = || fs::read_to_string(sidecar_path(&filename)).unwrap();
        let first = read_sidecar();
        assert!(positions.save());
        assert_eq!(read_sidecar(), first);

        b.update(|details| details.is_rotated = true);
        drop(c);
        // Reopen the same file before the old handle is dropped.
        let _reopened = track(&positions, &paths[0], 9);
        drop(a);
        positions.save();
        let appended = read_sidecar().strip_prefix(&first).unwrap().to_owned();
        let records = appended.lines().filter_map(|line| serde_json::from_str::<FileRecord>(line).ok());
        let names = records.map(|record| record.path.rsplit('/').next().unwrap().to_owned());
        let mut names: Vec<_> = names.collect();
        names.sort();
        assert_eq!(names, ["a", "b"]);
        let (_, records) = parse_sidecar(&read_sidecar()).unwrap();
        let restored = paths.map(|path| {
            let records = records.get(path.to_str().unwrap()).into_iter().flatten();
            records.map(|record| (record.position, record.is_rotated)).collect::<Vec<_>>()
        });
        assert_eq!(restored, [vec![(9, false)], vec![(6, true)], vec![]]);
    }

    #[test]
    fn rejects_corrupt_file_unless_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let filename = dir.path().join("positions.yaml");
        fs::write(&filename, ": : broken\n\t-").unwrap();
        let mut config =
            PositionsConfig { filename: filename.to_str().unwrap().into(), ..PositionsConfig::default() };
        assert!(Positions::load(&config, false).err().unwrap().contains("positions"));
        config.ignore_invalid_yaml = true;
        assert_eq!(Positions::load(&config, false).unwrap().resume("x", 1).position, 0);
    }
}
