//! Checkpoint storage: persists how far each file and each other source has been acknowledged.
//!
//! There are two files, and either can stand in for the other if that is corrupt:
//! - The positions file uses Promtail's YAML format, so either shipper can take over from the other. It
//!   identifies files only by path.
//! - The [sidecar](super::sidecar) holds the full [`Record`]s. It takes precedence unless another program has
//!   changed the positions file.
//!
//! A record is *dormant* while no job tracks its file: after a restart, or after its target was removed. A
//! *cursor* is the position of a source other than a file.
//!
//! A *bare* record comes from the positions file, and so has only a path and a position. A record's *owner*
//! is the job and target that last tracked its file.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use skald_config::units::Period;
use skald_config::yaml;
use skald_model::Timestamp;
use skald_runtime::{Clock as _, SystemClock};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::descriptors::DescriptorBudget;
use super::record::{Key, Record, SharedRecord};
use super::sidecar::{Commit, Cursors, LoadedSidecar, Saved, Sidecar, push_line, write_atomically};
use crate::dirty::DirtyKeys;

/// Number of positions above which saves are throttled. The positions file can only be rewritten entirely,
/// which takes about 1 µs per position.
const THROTTLE_THRESHOLD: usize = 1_000;

/// Additional delay between saves for each position above [`THROTTLE_THRESHOLD`].
const SAVE_DELAY_PER_POSITION: Duration = Duration::from_millis(10);

const MAX_SAVE_DELAY: Duration = Duration::from_secs(300);

/// Jobs are assumed to discover their targets within this time. It is also the interval between cleanups.
pub(super) const STARTUP_PERIOD: Duration = Duration::from_secs(60);

/// Minimum interval between warnings about failed saves.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

skald_config::with_defaults! {
    /// Settings for the positions file, which stores the read offset of each file.
    #[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct PositionsConfig {
        /// The interval between saves.
        pub sync_period: Period = Period::seconds(10),
        /// The path of the file.
        pub filename: String = "/var/log/positions.yaml".into(),
        /// Whether an invalid file counts as empty. Otherwise loading fails, unless a sidecar can stand in.
        pub ignore_invalid_yaml: bool = false,
    }
}

/// What is wrong with the content of a positions file.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    /// The typical state of a file that was not synced before a power failure.
    #[error("the file is empty or contains NUL bytes")]
    Zeroed,
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    #[error("invalid position for {path}: expected an integer, got {position:?}")]
    InvalidPosition { path: Arc<str>, position: String },
}

/// The checkpoint store, shared by all jobs.
pub struct Positions {
    /// When the previous run last saved, or the start of this run if it is the first. A file without a record
    /// that was written later has never been read.
    pub(super) unread_since: Timestamp,
    pub(super) descriptors: Arc<DescriptorBudget>,
    started: Instant,
    /// Read-locked while a job changes several records, and write-locked to collect them for a save.
    update_lock: RwLock<()>,
    changed: DirtyKeys,
    state: Mutex<State>,
    /// `None` if nothing is persisted. Disk I/O holds only this lock.
    writer: Option<Mutex<Writer>>,
}

#[derive(Default)]
struct State {
    cursors: Cursors,
    has_new_cursor: bool,
    tracked: FxHashMap<Key, Arc<SharedRecord>>,
    dormant: BTreeMap<Key, Record>,
    /// Formerly dormant records. Until the next cleanup, other new targets can start from them, too.
    claimed: Vec<Record>,
    next_key: Key,
    cleaned_at: Option<Instant>,
}

struct Writer {
    path: PathBuf,
    sidecar: Sidecar,
    /// The records that have changed since the last successful save.
    unsaved: BTreeSet<Key>,
    /// Whether the positions file may be out of date.
    is_stale: bool,
    has_unsaved_cursor: bool,
    /// The hash of the positions file, or 0 if there is none.
    written_hash: u64,
    written_at: Option<Instant>,
    warned_at: Option<Instant>,
}

/// Whether a save writes the positions file in addition to the sidecar.
#[derive(Clone, Copy, PartialEq, Eq)]
enum YamlWrite {
    Never,
    Throttled,
    Always,
}

/// What one save writes. It is encoded under the locks, and written without them.
struct PendingSave {
    /// The sidecar lines that hold the changes, if there are any.
    changed_lines: Option<Vec<u8>>,
    /// The entire sidecar, if a rewrite is due.
    all_lines: Option<Vec<u8>>,
    /// The positions file, if it is due.
    yaml: Option<String>,
    /// The hash of the positions file after this save.
    hash: u64,
    unread_since: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PositionsFile {
    positions: BTreeMap<Arc<str>, String>,
}

impl Positions {
    /// Loads the positions file and its sidecar. If `is_read_only` is set, neither is ever written.
    ///
    /// # Errors
    /// Fails if the positions file is unreadable or invalid, and there is no sidecar to recover from.
    pub fn load(config: &PositionsConfig, is_read_only: bool) -> Result<Arc<Self>> {
        let path = PathBuf::from(&config.filename);
        let filename = &config.filename;
        let LoadedSidecar { sidecar, saved } = Sidecar::load(&path);
        let is_first_run = saved.is_none();

        let bytes = match fs::read(&path) {
            Ok(bytes) => Some(bytes),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
            Err(error) => bail!("failed to read positions file {filename}: {error}"),
        };
        let entries = match &bytes {
            Some(bytes) => parse_positions(bytes),
            None => Ok(BTreeMap::new()),
        };
        let written_hash = bytes.map_or(0, |bytes| xxh3_64(&bytes));

        let mut saved =
            saved.unwrap_or_else(|| Saved { unread_since: SystemClock.now(), ..Saved::default() });
        let mut unsaved = BTreeSet::new();
        match entries {
            // The sidecar knows this positions file, so no other program has changed it.
            Ok(_) if !is_first_run && saved.hashes.contains(&written_hash) => {}
            Ok(entries) => {
                // Take the keys before and after, so that both removed and added records are saved.
                unsaved.extend(saved.records.keys());
                apply_entries(&mut saved, entries);
                unsaved.extend(saved.records.keys());
            }
            Err(error)
                if !is_first_run || matches!(error, ParseError::Zeroed) || config.ignore_invalid_yaml =>
            {
                let records = saved.records.len();
                tracing::warn!(
                    path = filename,
                    %error,
                    records,
                    "invalid positions file, using the sidecar's records"
                );
            }
            Err(error) => bail!("invalid yaml positions file [{filename}]: {error}"),
        }

        let last_key = saved.records.keys().chain(&unsaved).max();
        let state = State {
            next_key: last_key.map_or(0, |key| key + 1),
            cursors: saved.cursors,
            has_new_cursor: true,
            dormant: saved.records,
            ..State::default()
        };
        let writer =
            if is_read_only { None } else { Some(Writer::new(path, sidecar, unsaved, written_hash)) };
        let positions = Self::new(saved.unread_since, state, writer);

        if is_first_run {
            // Persist `unread_since` now, so the next run finds rotated files even if this one exits at once.
            positions.save();
        }
        Ok(positions)
    }

    /// Creates an empty store that is never persisted.
    pub fn in_memory() -> Arc<Self> {
        Self::new(SystemClock.now(), State::default(), None)
    }

    fn new(unread_since: Timestamp, state: State, writer: Option<Writer>) -> Arc<Self> {
        Arc::new(Self {
            unread_since,
            descriptors: DescriptorBudget::for_process(),
            started: Instant::now(),
            update_lock: RwLock::default(),
            changed: DirtyKeys::default(),
            state: Mutex::new(state),
            writer: writer.map(Mutex::new),
        })
    }

    /// Blocks saves until the guard is dropped, so that changes to several records are saved atomically.
    pub(super) fn begin_update(&self) -> RwLockReadGuard<'_, ()> {
        self.update_lock.read()
    }

    /// Returns the dormant records from which a new target resumes, oldest first.
    ///
    /// For each path, these are the target's own records, or else those of the path's most recent owner. A
    /// target whose job, labels or pattern have changed thus continues where its predecessor stopped.
    pub(super) fn claim(
        &self,
        job: &Arc<str>,
        target: u64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Vec<Record> {
        let mut state = self.state.lock();
        let State { dormant, claimed, .. } = &mut *state;
        let mut records: Vec<&Record> =
            dormant.values().chain(&*claimed).filter(|record| is_wanted(record)).collect();

        let own = Some((job.clone(), target));
        // Sort the preferred owner last: this target, or else the owner of the newest record. Collecting into
        // a map then keeps that owner for each path.
        records.sort_by_key(|record| (record.owner == own, record.key));
        let owned = records.iter().filter(|record| record.owner.is_some());
        let owners: FxHashMap<_, _> = owned.map(|record| (&record.path, &record.owner)).collect();
        records.retain(|record| record.owner.is_none() || owners.get(&record.path) == Some(&&record.owner));

        let records: Vec<Record> = records.into_iter().cloned().collect();
        for record in &records {
            claimed.extend(dormant.remove(&record.key));
            self.changed.push(record.key);
        }
        records
    }

    /// Assigns a key to a record, and saves its changes from now on.
    pub(super) fn track(&self, mut record: Record) -> Arc<SharedRecord> {
        let mut state = self.state.lock();
        let key = state.next_key;
        state.next_key += 1;

        record.key = key;
        let record = Arc::new(SharedRecord::new(record, self.changed.new_flag(key)));
        state.tracked.insert(key, record.clone());
        record
    }

    /// Makes a record dormant, so that a later target can resume from it.
    pub(super) fn release(&self, key: Key) {
        let mut state = self.state.lock();
        let Some(record) = state.tracked.remove(&key).map(|record| record.snapshot()) else { return };
        state.claimed.retain(|stale| stale.path != record.path);
        state.dormant.insert(key, record);
        self.changed.push(key);
    }

    pub(super) fn remove(&self, key: Key) {
        self.state.lock().tracked.remove(&key);
        self.changed.push(key);
    }

    /// Returns the cursor of a source other than a file. `key` starts with `cursor-`.
    pub fn cursor(&self, key: &str) -> Option<String> {
        self.state.lock().cursors.get(key).cloned()
    }

    /// Sets the cursor of a source other than a file.
    pub fn set_cursor(&self, key: &str, cursor: &str) {
        let mut state = self.state.lock();
        if state.cursors.get(key).is_none_or(|current| current != cursor) {
            state.cursors.insert(key.into(), cursor.to_owned());
            state.has_new_cursor = true;
        }
    }

    /// Returns `true` if the record of a file has changed since the last save.
    pub(crate) fn has_changed_records(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Saves changes to the sidecar and, unless throttled, the positions file. Returns `false` on failure.
    pub fn save(&self) -> bool {
        self.write(YamlWrite::Throttled)
    }

    /// Like [`Positions::save`], but never throttled. Called at shutdown.
    pub fn save_final(&self) -> bool {
        self.write(YamlWrite::Always)
    }

    /// Saves only the sidecar, without syncing it. Call this before sending lines, so that they get the same
    /// labels and timestamps if they are resent. Returns `false` if the write fails.
    pub(crate) fn save_read_times(&self) -> bool {
        self.write(YamlWrite::Never)
    }

    fn write(&self, yaml_write: YamlWrite) -> bool {
        if yaml_write != YamlWrite::Never {
            self.clean_up();
        }

        let Some(mut writer) = self.writer.as_ref().map(Mutex::lock) else {
            self.changed.take();
            return true;
        };

        let Err(error) = self.try_write(&mut writer, yaml_write) else { return true };
        if writer.warned_at.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            writer.warned_at = Some(Instant::now());
            let path = writer.path.display();
            tracing::warn!(%error, %path, "failed to write positions, a restart may send lines twice");
        }
        false
    }

    fn try_write(&self, writer: &mut Writer, yaml_write: YamlWrite) -> io::Result<()> {
        let save = self.prepare_save(writer, yaml_write);

        // The sidecar is written first, so that it knows the hash of every positions file that can exist.
        writer.write_sidecar(&save)?;
        if yaml_write != YamlWrite::Never {
            writer.sidecar.sync()?;
        }
        writer.write_positions_file(&save)
    }

    fn prepare_save(&self, writer: &mut Writer, yaml_write: YamlWrite) -> PendingSave {
        let _update_guard = self.update_lock.write();
        let mut state = self.state.lock();

        writer.unsaved.extend(self.changed.take());
        writer.has_unsaved_cursor |= std::mem::take(&mut state.has_new_cursor);
        let has_changes = !writer.unsaved.is_empty() || writer.has_unsaved_cursor;
        writer.is_stale |= has_changes;

        let is_due = match yaml_write {
            YamlWrite::Never => false,
            YamlWrite::Throttled => writer.written_at.is_none_or(|time| time.elapsed() >= state.save_delay()),
            YamlWrite::Always => true,
        };
        let yaml = (is_due && writer.is_stale).then(|| state.to_yaml());
        let hash = yaml.as_ref().map_or(writer.written_hash, |yaml| xxh3_64(yaml.as_bytes()));
        // This run may not have seen all files yet, so the next one must look as far back.
        let unread_since = (self.started.elapsed() < STARTUP_PERIOD).then_some(self.unread_since);

        let mut save = PendingSave { changed_lines: None, all_lines: None, yaml, hash, unread_since };
        if !has_changes && hash == writer.written_hash {
            return save;
        }

        let hashes = [writer.written_hash, hash];
        let cursors = writer.has_unsaved_cursor.then(|| state.cursors.clone());
        let commit = Commit { hashes, unread_since, cursors, removed: vec![] };
        save.changed_lines = Some(state.encode(&writer.unsaved, commit));

        if writer.sidecar.is_rewrite_due() {
            let keys = state.tracked.keys().chain(state.dormant.keys());
            let commit =
                Commit { hashes, unread_since, cursors: Some(state.cursors.clone()), removed: vec![] };
            save.all_lines = Some(state.encode(keys, commit));
        }
        save
    }

    /// Removes the dormant records of deleted files.
    fn clean_up(&self) {
        let mut state = self.state.lock();
        if state.cleaned_at.is_some_and(|time| time.elapsed() < STARTUP_PERIOD) {
            return;
        }

        // The first cleanup removes only bare records. The file of a full record may have been renamed during
        // the downtime, and its job has yet to search for it.
        let is_startup = state.cleaned_at.replace(Instant::now()).is_none();
        if !is_startup {
            state.claimed = vec![];
        }

        let records = state.dormant.values().filter(|record| !is_startup || record.is_bare());
        let locations: Vec<_> = records.map(|record| (record.key, record.location().clone())).collect();
        drop(state);

        for (key, _) in locations.into_iter().filter(|(_, location)| !Path::new(&**location).exists()) {
            self.state.lock().dormant.remove(&key);
            self.changed.push(key);
        }
    }
}

impl Writer {
    fn new(path: PathBuf, sidecar: Sidecar, unsaved: BTreeSet<Key>, written_hash: u64) -> Self {
        Self {
            path,
            sidecar,
            unsaved,
            is_stale: true,
            has_unsaved_cursor: false,
            written_hash,
            written_at: None,
            warned_at: None,
        }
    }

    fn write_sidecar(&mut self, save: &PendingSave) -> io::Result<()> {
        let Some(changed_lines) = &save.changed_lines else { return Ok(()) };

        if let Some(all_lines) = &save.all_lines {
            // If a rewrite fails, as on a nearly full disk, appending may still work.
            if let Err(rewrite_error) = self.sidecar.rewrite(all_lines) {
                if !self.sidecar.can_append() {
                    return Err(rewrite_error);
                }
                self.sidecar.append(changed_lines)?;
            }
        } else {
            self.sidecar.append(changed_lines)?;
        }

        self.unsaved.clear();
        self.has_unsaved_cursor = false;
        Ok(())
    }

    fn write_positions_file(&mut self, save: &PendingSave) -> io::Result<()> {
        let Some(yaml) = &save.yaml else { return Ok(()) };

        if save.hash != self.written_hash {
            write_atomically(&self.path, yaml.as_bytes())?;

            // Remove the old hash from the sidecar. If the old content reappears, another program has
            // restored it.
            let commit =
                Commit { hashes: [save.hash; 2], unread_since: save.unread_since, ..Commit::default() };
            let mut line = vec![];
            push_line(&mut line, &commit);
            if self.sidecar.can_append() {
                // A failure is tolerable, because the previous commit already lists the new hash.
                let _ = self.sidecar.append(&line);
            }
        }

        self.written_hash = save.hash;
        self.written_at = Some(Instant::now());
        self.is_stale = false;
        Ok(())
    }
}

impl State {
    /// Returns the minimum interval between throttled saves.
    fn save_delay(&self) -> Duration {
        let excess = (self.tracked.len() + self.dormant.len()).saturating_sub(THROTTLE_THRESHOLD);
        SAVE_DELAY_PER_POSITION.saturating_mul(excess as u32).min(MAX_SAVE_DELAY)
    }

    /// Returns the sidecar lines that save the records with these keys.
    fn encode<'a>(&self, keys: impl IntoIterator<Item = &'a Key>, mut commit: Commit) -> Vec<u8> {
        let mut lines = vec![];
        for key in keys {
            match (self.tracked.get(key), self.dormant.get(key)) {
                (Some(record), _) => push_line(&mut lines, &record.snapshot()),
                (None, Some(record)) => push_line(&mut lines, record),
                (None, None) => commit.removed.push(*key),
            }
        }

        push_line(&mut lines, &commit);
        lines
    }

    fn to_yaml(&self) -> String {
        let entry = |record: &Record| Some((record.location().clone(), record.promtail_position()?));
        let mut tracked: Vec<_> = self.tracked.values().filter_map(|record| entry(&record.get())).collect();
        // Later entries replace earlier ones. If several targets read a file, the lowest position wins.
        tracked.sort_by_key(|(_, position)| std::cmp::Reverse(*position));
        let positions = self.dormant.values().filter_map(entry).chain(tracked);

        let mut entries = self.cursors.clone();
        entries.extend(positions.map(|(path, position)| (path, position.to_string())));
        if entries.is_empty() {
            return "positions: {}\n".into();
        }

        let mut text = "positions:\n".to_owned();
        for (path, position) in &entries {
            // A cursor can have quotes of its own.
            let quoted = serde_json::to_string(position).unwrap_or_default();
            text.extend(["  ", &*yaml_key(path), ": ", &quoted, "\n"]);
        }
        text
    }
}

/// Applies a positions file that another program has written.
///
/// A missing entry means that a user wants the file read again, and a greater position means that Promtail has
/// read further. A lower one proves nothing, because it is the minimum over all targets of the path.
fn apply_entries(saved: &mut Saved, entries: BTreeMap<Arc<str>, String>) {
    let (cursors, entries): (Cursors, _) = entries.into_iter().partition(|(key, _)| is_cursor(key));
    saved.cursors = cursors;

    let first_key = saved.records.last_key_value().map_or(0, |(key, _)| key + 1);
    let mut known = FxHashSet::default();
    saved.records.retain(|key, record| {
        let Some(saved_position) = record.promtail_position() else { return true };
        let Some(position) = entries.get(record.location()).and_then(|text| text.parse().ok()) else {
            return false;
        };
        known.insert(record.location().clone());

        // A `decompression` job counts its position in lines, and other jobs in bytes.
        let read_until = if record.lines.is_some() { saved_position } else { record.fingerprint.offset };
        if position > read_until {
            *record = Record {
                owner: record.owner.take(),
                ..Record::bare(*key, record.location().clone(), position)
            };
        }
        true
    });

    for (key, (path, position)) in (first_key..).zip(entries) {
        if !known.contains(&path) {
            saved.records.insert(key, Record::bare(key, path, position.parse().unwrap_or(0)));
        }
    }
}

/// Returns `true` if a key of the positions file holds a cursor rather than a file position.
fn is_cursor(key: &str) -> bool {
    key.starts_with("cursor-") || key.starts_with("journal-")
}

fn parse_positions(bytes: &[u8]) -> Result<BTreeMap<Arc<str>, String>, ParseError> {
    if bytes.is_empty() || bytes.contains(&0) {
        return Err(ParseError::Zeroed);
    }

    let file: PositionsFile = yaml::from_str(&String::from_utf8_lossy(bytes))?;
    for (path, position) in &file.positions {
        if !is_cursor(path) && position.parse::<u64>().is_err() {
            return Err(ParseError::InvalidPosition { path: path.clone(), position: position.clone() });
        }
    }
    Ok(file.positions)
}

/// Formats a path as a YAML key, quoting it if necessary.
fn yaml_key(path: &str) -> Cow<'_, str> {
    let is_plain = path.chars().all(|c| c.is_alphanumeric() || "/._-+=@%".contains(c));
    if path.starts_with('/') && is_plain {
        path.into()
    } else {
        serde_json::to_string(path).unwrap_or_default().into()
    }
}

#[cfg(test)]
mod tests;
