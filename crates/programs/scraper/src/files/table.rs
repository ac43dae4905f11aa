//! The tracked files of a job, with their indexes and their progress metrics.
//!
//! A target is identified by its hash. A *stream* is one path of one target, and its *generations* are the
//! files that rotation has put at that path over time. A file is *drained* while all its lines are read and
//! acknowledged.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::Timestamp;
use smallvec::SmallVec;

use super::content::stat_file;
use super::identity::Presence;
use super::reader::{ReadContext, new_label_set};
use super::record::Key;
use super::targets::{FileProgress, TargetRegistry};
use super::tracked::{Admission, TrackedFile};
use crate::metrics::{FileCounters, FileMetrics};
use crate::pipeline::LabelSet;

/// What files can be looked up by, within one target.
#[derive(Clone, Copy, Hash)]
pub(super) enum Term<'a> {
    /// The file that is present at a path.
    Location(&'a Path),
    Inode(u64),
    /// Present and admitted files, by the hash of their first line.
    Admitted(u64),
    /// Likewise, files that are present but not admitted.
    Held(u64),
    /// Likewise, files that are not present.
    Lost(u64),
}

impl Term<'_> {
    fn hash_for(self, target: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        (target, self).hash(&mut hasher);
        hasher.finish()
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct StreamKey {
    /// The hash of the target.
    pub(super) target: u64,
    /// The `filename` label.
    pub(super) path: Arc<str>,
}

/// Sorts the generations of a stream, oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GenerationOrder {
    is_current: bool,
    key: Key,
}

/// The files that one target has discovered at one path. They are generations of the same log.
#[derive(Default)]
struct Stream {
    keys: SmallVec<Key, 2>,
    labels: Option<Arc<LabelSet>>,
    /// `Some` while the stream is listed in the metrics and on the status pages.
    counters: Option<Arc<FileCounters>>,
}

struct Row {
    file: TrackedFile,
    /// The hashes under which the file is indexed: by location, by inode and by first line.
    terms: [Option<u64>; 3],
}

pub(super) struct Table {
    rows: FxHashMap<Key, Box<Row>>,
    /// The files that are polled. The others are parked.
    pub(super) active: BTreeSet<Key>,
    /// A multimap from the hash of a target and a [`Term`] to the keys of the matching files.
    index: BTreeSet<(u64, Key)>,
    streams: FxHashMap<StreamKey, Stream>,
    registry: Arc<TargetRegistry>,
    metrics: FileMetrics,
}

impl Table {
    pub(super) fn new(registry: Arc<TargetRegistry>, metrics: FileMetrics) -> Self {
        Self {
            rows: FxHashMap::default(),
            active: BTreeSet::new(),
            index: BTreeSet::new(),
            streams: FxHashMap::default(),
            registry,
            metrics,
        }
    }

    pub(super) fn get(&self, key: Key) -> Option<&TrackedFile> {
        self.rows.get(&key).map(|row| &row.file)
    }

    /// Call [`Table::reindex`] after changing the file's location, presence, admission or first line.
    pub(super) fn get_mut(&mut self, key: Key) -> Option<&mut TrackedFile> {
        self.rows.get_mut(&key).map(|row| &mut row.file)
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &TrackedFile> {
        self.rows.values().map(|row| &row.file)
    }

    pub(super) fn active_files(&self) -> impl Iterator<Item = &TrackedFile> {
        self.active.iter().filter_map(|key| self.get(*key))
    }

    pub(super) fn undrained_files(&self) -> impl Iterator<Item = &TrackedFile> {
        self.active_files().filter(|file| !file.is_drained())
    }

    pub(super) fn find(&self, target: u64, term: Term<'_>) -> impl Iterator<Item = &TrackedFile> + use<'_> {
        let hash = term.hash_for(target);
        self.index.range((hash, 0)..=(hash, Key::MAX)).filter_map(|(_, key)| self.get(*key))
    }

    pub(super) fn find_keys(&self, target: u64, term: Term<'_>) -> Vec<Key> {
        self.find(target, term).map(|file| file.key).collect()
    }

    pub(super) fn stream_keys(&self) -> impl Iterator<Item = &StreamKey> {
        self.streams.keys()
    }

    pub(super) fn generations(&self, stream: &StreamKey) -> impl Iterator<Item = &TrackedFile> + use<'_> {
        self.streams.get(stream).into_iter().flat_map(|stream| &stream.keys).filter_map(|key| self.get(*key))
    }

    pub(super) fn generation_keys(
        &self,
        stream: &StreamKey,
        is_wanted: impl Fn(&TrackedFile) -> bool,
    ) -> Vec<Key> {
        self.generations(stream).filter(|file| is_wanted(file)).map(|file| file.key).collect()
    }

    pub(super) fn has_stream(&self, stream: &StreamKey) -> bool {
        self.generations(stream).next().is_some()
    }

    pub(super) fn insert(&mut self, file: TrackedFile) {
        let key = file.key;
        let stream = file.stream();
        self.rows.insert(key, Box::new(Row { file, terms: [None; 3] }));
        self.streams.entry(stream.clone()).or_default().keys.push(key);
        self.active.insert(key);
        self.reindex(key);
        self.publish(&stream);
    }

    pub(super) fn remove(&mut self, key: Key) -> Option<TrackedFile> {
        let Row { file, terms } = *self.rows.remove(&key)?;
        self.active.remove(&key);
        for term in terms.into_iter().flatten() {
            self.index.remove(&(term, key));
        }

        let stream = file.stream();
        self.streams.get_mut(&stream)?.keys.retain(|other| *other != key);
        self.publish(&stream);
        if !self.has_stream(&stream) {
            self.streams.remove(&stream);
        }
        Some(file)
    }

    pub(super) fn reindex(&mut self, key: Key) {
        let Some(Row { file, terms }) = self.rows.get_mut(&key).map(Box::as_mut) else { return };
        let record = file.record.get();
        let by_first_line = match (record.presence, file.admission) {
            (Presence::Present, Admission::Admitted) => Term::Admitted,
            (Presence::Present, _) => Term::Held,
            _ => Term::Lost,
        };
        let current = [
            (record.presence == Presence::Present).then_some(Term::Location(&file.location)),
            (record.presence != Presence::Truncated).then_some(Term::Inode(record.stat.id.inode())),
            record.fingerprint.first_line.map(by_first_line),
        ];

        for (indexed, term) in terms.iter_mut().zip(current) {
            let term = term.map(|term| term.hash_for(file.target.hash));
            if let Some(stale) = std::mem::replace(indexed, term) {
                self.index.remove(&(stale, key));
            }
            if let Some(term) = term {
                self.index.insert((term, key));
            }
        }
    }

    /// Makes a file active, and its next check immediate and thorough.
    pub(super) fn wake(&mut self, key: Key) {
        if let Some(file) = self.get_mut(key) {
            file.request_check();
            self.active.insert(key);
        }
    }

    /// Wakes a file if `stat` shows a change at its location, and returns whether it did.
    pub(super) fn wake_if_changed(&mut self, key: Key) -> bool {
        let is_changed = self.get(key).is_some_and(|file| stat_file(&file.location) != Some(file.stat()));
        if is_changed {
            self.wake(key);
        }
        is_changed
    }

    /// Returns `true` if an older generation has unread lines. They go first, to keep the stream in order.
    pub(super) fn is_behind_older(&self, file: &TrackedFile) -> bool {
        self.generations(&file.stream()).any(|other| {
            let is_unread = other.reader.has_more && other.admission != Admission::Pending;
            other.key != file.key && is_unread && other.order() < file.order()
        })
    }

    /// Reads one chunk of a file. Returns the number of lines.
    pub(super) fn read(&mut self, key: Key, ctx: &mut ReadContext<'_>) -> u64 {
        let Some(Row { file, .. }) = self.rows.get_mut(&key).map(Box::as_mut) else { return 0 };
        let Some(stream) = self.streams.get_mut(&file.stream()) else { return 0 };
        let labels =
            stream.labels.get_or_insert_with(|| new_label_set(&file.target.labels, &file.path, ctx.feed));

        let lines = file.read(labels, ctx);
        if let Some(counters) = &stream.counters {
            counters.add_lines(lines);
        }
        lines
    }

    /// Publishes the progress of a stream's newest file to the status pages and the metrics.
    pub(super) fn publish(&mut self, stream_key: &StreamKey) {
        let StreamKey { target, path } = stream_key;
        let progress = self.progress(stream_key);
        let Some(stream) = self.streams.get_mut(stream_key) else { return };

        if let Some(progress) = progress {
            let counters = stream.counters.get_or_insert_with(|| self.metrics.for_path(path));
            counters.set_bytes(progress.position, progress.size);
            self.registry.update_file(*target, path, progress, &self.metrics.active);
        } else if let Some(_counters) = stream.counters.take() {
            // `_counters` stays alive during `remove`, which counts the references to detect other readers.
            self.metrics.remove(path);
            self.registry.remove_file(*target, path, &self.metrics.active);
        }
    }

    /// Returns `None` if the stream has no file to list: all are drained, and none has a position.
    fn progress(&self, stream: &StreamKey) -> Option<FileProgress> {
        let newest = self
            .generations(stream)
            .filter(|file| !file.is_drained() || file.record.get().promtail_position().is_some())
            .max_by_key(|file| file.order())?;

        let size = newest.stat().size;
        let position = if newest.is_compressed && newest.is_drained() {
            size
        } else {
            newest.record.get().resume_offset().min(size)
        };
        let unacknowledged_since =
            self.generations(stream).filter_map(TrackedFile::unacknowledged_since).min();
        Some(FileProgress { position, size, unacknowledged_since })
    }
}

impl TrackedFile {
    pub(super) fn stream(&self) -> StreamKey {
        StreamKey { target: self.target.hash, path: self.path.clone() }
    }

    pub(super) fn order(&self) -> GenerationOrder {
        GenerationOrder { is_current: self.is_current(), key: self.key }
    }

    /// Returns when the oldest unacknowledged line was first observed.
    pub(super) fn unacknowledged_since(&self) -> Option<Timestamp> {
        let read_at = self.record.get().chunks.first().map(|chunk| chunk.time);
        if read_at.is_none() || self.is_drained() {
            return self.unread_since;
        }
        read_at.into_iter().chain(self.unread_since).min()
    }
}
