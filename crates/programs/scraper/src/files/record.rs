//! The persistent state of a tracked file.
//!
//! A file's lines pass two offsets. The ranges in between are kept as [`Chunk`]s:
//!
//! ```text
//! | acknowledged by the clients | chunk | chunk | unread
//!                               ^ position      ^ fingerprint.offset
//! ```

use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_relabel::TargetLabels;

use super::identity::{Fingerprint, Presence, Stat};
use super::targets::FileTarget;
use crate::dirty::DirtyFlag;
use crate::feed::{Checkpoint, FeedState};

/// Identifies a tracked file and its record. Keys increase, also across restarts.
pub(super) type Key = u64;

/// Everything that is needed to find a file after a restart and to send its lines again unchanged.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) key: Key,
    /// The job name and the target hash, if known.
    pub(super) owner: Option<(Arc<str>, u64)>,
    /// The path at which the file was discovered, which is its `filename` label.
    pub(super) path: Arc<str>,
    /// What `path` resolved to, if it was a symlink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) link_target: Option<Arc<str>>,
    /// Where the file was last seen, if that is not `path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) moved_to: Option<Arc<str>>,
    pub(super) presence: Presence,
    /// Whether the target selects the file's location.
    pub(super) is_selected: bool,
    pub(super) stat: Stat,
    /// The mtime after the last observed write. Unlike `stat`, it ignores copying and compression.
    pub(super) written_at: Timestamp,
    /// Checksums that identify the content. The fingerprint's offset is the end of the last line that was
    /// read.
    pub(super) fingerprint: Fingerprint,
    /// A fingerprint at the end of the file, taken while reading lagged behind. It identifies the file better
    /// than `fingerprint`, which may so far cover only a banner that many files share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lookahead: Option<Fingerprint>,
    /// Whether the file is compressed and has been read to its end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_complete: bool,
    /// The offset up to which lines have been acknowledged.
    pub(super) position: u64,
    /// What the pipeline needs to resume at `position`.
    #[serde(default, skip_serializing_if = "FeedState::is_empty")]
    pub(super) feed_state: FeedState,
    /// The number of acknowledged lines, in a `decompression` job. Promtail counts lines there, not bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lines: Option<u64>,
    /// The target's labels. Saved only along with `chunks`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) labels: Option<Arc<TargetLabels>>,
    /// What has been read but not acknowledged, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) chunks: Vec<Chunk>,
}

/// A byte range that was read at once. Reading it again yields the same entries, so that the server
/// deduplicates them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) start: u64,
    /// A line ends here, even if it has no newline.
    pub(super) end: u64,
    /// The timestamp of the first line. The others get one more nanosecond per byte of their offset.
    pub(super) time: Timestamp,
    pub(super) lines: u64,
    /// The labels with which the chunk was sent, if the target's labels have changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) labels: Option<Arc<TargetLabels>>,
}

impl Record {
    /// Creates a record from an entry of the positions file.
    pub(super) fn bare(key: Key, path: Arc<str>, position: u64) -> Self {
        let mut record = Self { key, path, is_selected: true, ..Self::default() };
        record.fingerprint.offset = position;
        record
    }

    /// Returns `true` if the record consists of only a path and a position.
    pub(super) fn is_bare(&self) -> bool {
        self.stat == Stat::default()
    }

    pub(super) fn location(&self) -> &Arc<str> {
        self.moved_to.as_ref().unwrap_or(&self.path)
    }

    /// Hands the file over to a target. Lines that have been read keep their labels.
    pub(super) fn assign(&mut self, job: &Arc<str>, target: &FileTarget) {
        self.owner = Some((job.clone(), target.hash));
        self.is_selected = target.selects(Path::new(&**self.location()));

        let former = self.labels.replace(target.labels.clone()).filter(|labels| *labels != target.labels);
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.labels.is_none()) {
            chunk.labels.clone_from(&former);
        }
    }

    /// Returns the offset from which reading resumes after a restart.
    pub(super) fn resume_offset(&self) -> u64 {
        if self.chunks.is_empty() { self.fingerprint.offset } else { self.position }
    }

    /// Returns the file's entry in the positions file, if Promtail would have one.
    pub(super) fn promtail_position(&self) -> Option<u64> {
        if !self.is_selected || self.presence != Presence::Present {
            return None;
        }
        Some(self.lines.unwrap_or_else(|| self.resume_offset()))
    }
}

/// The record of a file that is being tracked. Its job updates it, and `Positions` saves it.
#[derive(Debug)]
pub(super) struct SharedRecord {
    pub(super) checkpoint: Arc<Checkpoint>,
    record: Mutex<Record>,
}

impl SharedRecord {
    pub(super) fn new(mut record: Record, flag: DirtyFlag) -> Self {
        flag.set();
        let feed_state = std::mem::take(&mut record.feed_state);
        let position = record.resume_offset();
        Self { checkpoint: Checkpoint::restore(position, feed_state, Some(flag)), record: Mutex::new(record) }
    }

    /// Locks the record for reading, and applies the acknowledgments since the last call.
    pub(super) fn get(&self) -> MutexGuard<'_, Record> {
        let mut record = self.record.lock();
        let position = self.checkpoint.position();
        let acknowledged = record.chunks.partition_point(|chunk| chunk.end <= position);
        if acknowledged > 0 {
            let lines: u64 = record.chunks.drain(..acknowledged).map(|chunk| chunk.lines).sum();
            record.lines = record.lines.map(|before| before + lines);
        }
        record.position = position;
        record
    }

    /// Changes the record and schedules it for the next save.
    pub(super) fn update<T>(&self, update: impl FnOnce(&mut Record) -> T) -> T {
        let result = update(&mut self.get());
        if let Some(flag) = self.checkpoint.flag() {
            flag.set();
        }
        result
    }

    /// Returns the record as it is saved. Only later changes schedule it for another save.
    pub(super) fn snapshot(&self) -> Record {
        if let Some(flag) = self.checkpoint.flag() {
            flag.clear();
        }

        let mut record = self.get().clone();
        let checkpoint = self.checkpoint.snapshot();
        record.position = checkpoint.position;
        record.feed_state = checkpoint.state;

        if record.chunks.is_empty() {
            record.labels = None;
        }
        record.lookahead = record.lookahead.filter(|ahead| ahead.offset > record.fingerprint.offset);
        record
    }
}
