//! Persistent per-file state: the checkpointed position, and the inode and fingerprint that identify a file
//! after rotation.
//!
//! A [`TrackedFile`] holds this state while the file is being read. `Positions` saves it as a [`FileRecord`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use xxhash_rust::xxh3::xxh3_64;

use super::rotation::FileIdentity;
use crate::dirty::DirtyFlag;
use crate::feed::{Checkpoint, FeedState};

/// The device and inode number of a file, which do not change when it is renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(crate) fn from_metadata(metadata: &fs::Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// A hash of a file's first bytes. It detects inode reuse, and identifies a copied or compressed file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    /// Number of bytes hashed.
    pub(crate) bytes: usize,
    hash: u64,
}

/// Maximum number of bytes that a [`Fingerprint`] covers.
pub(crate) const MAX_FINGERPRINT_BYTES: usize = 1024;

impl Fingerprint {
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self { bytes: bytes.len(), hash: xxh3_64(bytes) }
    }

    /// Returns `true` if `file` starts with the fingerprinted bytes. An empty fingerprint matches any file.
    pub(crate) fn matches(self, file: &File) -> bool {
        self.bytes == 0 || Self::read(file, self.bytes).is_ok_and(|actual| actual == self)
    }

    /// Fingerprints up to `max_bytes` bytes from the start of `file`.
    pub(crate) fn read(file: &File, max_bytes: usize) -> io::Result<Self> {
        let mut buffer = vec![0; max_bytes.min(MAX_FINGERPRINT_BYTES)];
        let mut len = 0;
        while len < buffer.len() {
            match file.read_at(&mut buffer[len..], len as u64)? {
                0 => break,
                read => len += read,
            }
        }
        Ok(Self::from_bytes(&buffer[..len]))
    }
}

/// The time at which the byte range `start..end` of a file was first read.
///
/// A line without its own timestamp gets `time` plus one nanosecond per byte of its offset from `start`. This
/// keeps lines in order and makes their timestamps reproducible after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadTime {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) time: Timestamp,
}

/// The persisted state of one file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileRecord {
    pub(crate) path: Arc<str>,
    /// The target's hash. Several targets may tail the same file.
    pub(crate) target: u64,
    pub(crate) id: FileId,
    #[serde(rename = "head")]
    pub(crate) fingerprint: Fingerprint,
    pub(crate) position: u64,
    #[serde(default, skip_serializing_if = "FeedState::is_empty")]
    pub(crate) feed_state: FeedState,
    /// Whether the file has been rotated away from `path`.
    pub(crate) is_rotated: bool,
    pub(crate) read_times: Vec<ReadTime>,
    /// The newest file that had already been rotated when reading of this file started.
    #[serde(rename = "after")]
    pub(crate) predecessor: Option<FileIdentity>,
    /// Whether this process created the record, as opposed to loading it from disk.
    #[serde(skip)]
    pub(crate) is_from_this_run: bool,
}

/// Uniquely identifies a [`FileRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordKey {
    pub(crate) path: Arc<str>,
    pub(crate) target: u64,
    pub(crate) id: FileId,
}

impl FileRecord {
    pub(crate) fn has_key(&self, key: &RecordKey) -> bool {
        (self.target, self.id) == (key.target, key.id) && self.path == key.path
    }
}

/// The live state of a file that is being read. Updating or dropping it sets its checkpoint's [`DirtyFlag`].
#[derive(Debug)]
pub(crate) struct TrackedFile {
    pub(crate) path: Arc<str>,
    pub(crate) target: u64,
    pub(crate) id: FileId,
    pub(crate) checkpoint: Arc<Checkpoint>,
    details: Mutex<FileDetails>,
}

/// The mutable state of a [`TrackedFile`], apart from its position.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileDetails {
    /// Covers the bytes read so far, whether acknowledged or not.
    pub(crate) fingerprint: Fingerprint,
    pub(crate) is_rotated: bool,
    pub(crate) read_times: Vec<ReadTime>,
    /// The newest file that was already rotated when reading of this one began. All newer ones must be read.
    pub(crate) predecessor: Option<FileIdentity>,
}

impl TrackedFile {
    pub(crate) fn new(key: RecordKey, checkpoint: Arc<Checkpoint>, details: FileDetails) -> Self {
        let RecordKey { path, target, id } = key;
        Self { path, target, id, checkpoint, details: Mutex::new(details) }
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.details.lock().fingerprint
    }

    pub(crate) fn predecessor(&self) -> Option<FileIdentity> {
        self.details.lock().predecessor
    }

    pub(crate) fn details(&self) -> FileDetails {
        self.details.lock().clone()
    }

    pub(crate) fn update<T>(&self, update: impl FnOnce(&mut FileDetails) -> T) -> T {
        let result = update(&mut self.details.lock());
        self.checkpoint.flag().into_iter().for_each(DirtyFlag::set);
        result
    }

    pub(crate) fn to_record(&self) -> FileRecord {
        let (position, feed_state) = self.checkpoint.snapshot();
        let mut details = self.details.lock();
        details.read_times.retain(|range| range.end > position);
        FileRecord {
            path: self.path.clone(),
            target: self.target,
            id: self.id,
            fingerprint: details.fingerprint,
            position,
            feed_state,
            is_rotated: details.is_rotated,
            read_times: details.read_times.clone(),
            predecessor: details.predecessor,
            is_from_this_run: true,
        }
    }
}

impl Drop for TrackedFile {
    fn drop(&mut self) {
        self.checkpoint.flag().into_iter().for_each(DirtyFlag::set);
    }
}
