//! What the copy of a slice has read and found.

use std::collections::HashMap;
use std::sync::Arc;

use crate::response::{Entry, LabelMap};

/// The approximate size of the timestamp and the syntax of an entry in a response.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// The result of copying one slice.
#[derive(Debug, Default)]
pub(super) struct CopyReport {
    /// Lines that the target already had.
    pub(super) present: u64,
    /// Lines that verification did not find in the target, whether or not it accepted them.
    pub(super) missing: u64,
    /// The target's error message, if it rejected any entries.
    pub(super) rejection: Option<String>,
    /// One warning for each selector and timestamp whose entries could not all be read.
    pub(super) truncated: Vec<String>,
    pub(super) volumes: Volumes,
}

impl CopyReport {
    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0 && self.rejection.is_none() && self.truncated.is_empty()
    }
}

pub(super) type Volumes = HashMap<Arc<LabelMap>, Volume>;

/// The entries of one stream in one slice.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Volume {
    pub(super) lines: u64,
    /// The approximate size of the entries in query responses.
    pub(super) bytes: u64,
}

impl Volume {
    pub(super) fn add(&mut self, entry: &Entry, count: u64) {
        self.lines += count;
        self.bytes += count * response_bytes(entry);
    }
}

pub(super) fn response_bytes(entry: &Entry) -> u64 {
    let metadata: usize = entry.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
    (entry.line.len() + metadata) as u64 + ENTRY_OVERHEAD_BYTES
}
