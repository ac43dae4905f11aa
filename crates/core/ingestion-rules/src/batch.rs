//! Applies rules to a batch.
//!
//! The lines of a batch are offsets into the request, so a changed batch gets new buffers.

use std::collections::hash_map;

use rustc_hash::FxHashMap;
use skald_model::batch::Entries;
use skald_model::{Batch, BatchStream, EntryRef, Error, Kind, Result, StreamId, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::credentials::AnchorMap;
use crate::evaluate::{Count, Entry, Evaluator, Outcome};
use crate::rules::RuleSet;

/// What [`RuleSet::apply`] has done.
#[derive(Debug, Default)]
pub struct Applied {
    /// The count of each rule, in the order of [`RuleSet::rules`].
    pub counts: Vec<Count>,
    /// The former indexes of the discarded entries, ascending.
    pub dropped: Vec<usize>,
}

/// An entry that is not stored as it is.
struct Change {
    index: usize,
    outcome: Outcome,
}

impl RuleSet {
    /// Masks, drops and samples the entries of `batch`. Keeps their order, and removes the streams that lose all entries.
    ///
    /// # Errors
    /// `Kind::TooLarge` if the masked batch exceeds 4 GiB.
    pub fn apply(&self, batch: &mut Batch) -> Result<Applied> {
        if self.rules().is_empty() {
            return Ok(Applied::default());
        }

        let mut evaluator = Evaluator::new(self);
        let changes = self.find_changes(batch, &mut evaluator);
        if !changes.is_empty() {
            *batch = rebuild(batch, &changes)?;
        }

        let dropped = changes.iter().filter(|change| change.outcome == Outcome::Drop);
        Ok(Applied {
            counts: evaluator.counts().to_vec(),
            dropped: dropped.map(|change| change.index).collect(),
        })
    }

    fn find_changes(&self, batch: &Batch, evaluator: &mut Evaluator<'_>) -> Vec<Change> {
        let entries = &batch.entries;
        let anchors = |buffer: &[u8]| {
            if self.masks_credentials() { AnchorMap::new(buffer) } else { AnchorMap::default() }
        };
        let line_anchors = anchors(&entries.body);
        let metadata_anchors = anchors(&entries.metadata);

        let mut changes = Vec::new();
        for stream in &batch.streams {
            evaluator.start_stream(&stream.labels);
            for (index, entry) in (stream.entries.start as usize..).zip(batch.stream_entries(stream)) {
                let metadata =
                    entry.metadata_start as usize..(entry.metadata_start + entry.metadata_len) as usize;
                let outcome = evaluator.evaluate_entry(&Entry {
                    timestamp: entry.timestamp,
                    line: entries.line(entry),
                    metadata: entries.metadata(entry),
                    line_anchors: &line_anchors,
                    line_offset: entry.line_start as usize,
                    metadata_has_anchor: metadata_anchors.first_in(metadata).is_some(),
                });
                if !matches!(outcome, Outcome::Keep) {
                    changes.push(Change { index, outcome });
                }
            }
        }
        changes
    }
}

/// Copies the entries of `batch`, with `changes`, into new buffers.
fn rebuild(batch: &Batch, changes: &[Change]) -> Result<Batch> {
    let old = &batch.entries;
    let mut changes = changes.iter().peekable();
    let mut builder = Builder::new(old);
    let mut ties = MaskedTies::default();
    let mut streams = Vec::with_capacity(batch.streams.len());

    for stream in &batch.streams {
        let first = builder.refs.len() as u32;
        for (index, entry) in (stream.entries.start as usize..).zip(batch.stream_entries(stream)) {
            match changes.next_if(|change| change.index == index).map(|change| &change.outcome) {
                None | Some(Outcome::Keep) => builder.copy(old, entry),
                Some(Outcome::Drop) => {}
                Some(Outcome::Mask { line, metadata }) => {
                    let original = content_hash(old.line(entry), old.metadata(entry).packed());
                    let timestamp =
                        ties.assign(stream.id, entry.timestamp, content_hash(line, metadata), original);
                    builder.add(timestamp, line, metadata);
                }
            }
        }

        let entries = first..builder.refs.len() as u32;
        if !entries.is_empty() {
            streams.push(BatchStream { entries, ..stream.clone() });
        }
    }
    Ok(Batch { streams, entries: builder.finish()? })
}

/// The new buffers of a batch.
struct Builder {
    body: Vec<u8>,
    metadata: Vec<u8>,
    refs: Vec<EntryRef>,
    /// The new offset of metadata by its old one. Entries that share metadata keep sharing it.
    copied_metadata: FxHashMap<u32, u32>,
}

impl Builder {
    fn new(old: &Entries) -> Self {
        Self {
            body: Vec::with_capacity(old.refs.iter().map(|entry| entry.line_len as usize).sum()),
            metadata: Vec::with_capacity(old.metadata.len()),
            refs: Vec::with_capacity(old.refs.len()),
            copied_metadata: FxHashMap::default(),
        }
    }

    fn copy(&mut self, old: &Entries, entry: &EntryRef) {
        let mut copy = EntryRef { line_start: self.body.len() as u32, metadata_start: 0, ..*entry };
        self.body.extend_from_slice(old.line(entry));

        if entry.metadata_len > 0 {
            copy.metadata_start = *self.copied_metadata.entry(entry.metadata_start).or_insert_with(|| {
                let start = self.metadata.len() as u32;
                self.metadata.extend_from_slice(old.metadata(entry).packed());
                start
            });
        }
        self.refs.push(copy);
    }

    fn add(&mut self, timestamp: Timestamp, line: &[u8], metadata: &[u8]) {
        self.refs.push(EntryRef {
            timestamp,
            line_start: self.body.len() as u32,
            line_len: line.len() as u32,
            metadata_start: self.metadata.len() as u32,
            metadata_len: metadata.len() as u32,
        });
        self.body.extend_from_slice(line);
        self.metadata.extend_from_slice(metadata);
    }

    fn finish(mut self) -> Result<Entries> {
        if self.body.len().max(self.metadata.len()) > u32::MAX as usize {
            return Err(Error::new(Kind::TooLarge, "the masked push exceeds 4 GiB; send smaller pushes"));
        }

        // An ingester keeps the buffers until it flushes, and accounts for their length.
        self.body.shrink_to_fit();
        self.metadata.shrink_to_fit();
        Ok(Entries { body: self.body.into(), metadata: self.metadata.into(), refs: self.refs })
    }
}

fn content_hash(line: &[u8], metadata: &[u8]) -> u64 {
    xxh3_64_with_seed(line, xxh3_64(metadata))
}

/// Keeps apart the entries that differed only in their masked text, which the ingester would take for duplicates.
#[derive(Default)]
struct MaskedTies(FxHashMap<Slot, Occupant>);

/// What deduplication compares.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Slot {
    stream: StreamId,
    timestamp: Timestamp,
    content: u64,
}

struct Occupant {
    /// The hash of its content before masking.
    original: u64,
    /// Where to continue the search for a free slot.
    next: Timestamp,
}

impl MaskedTies {
    /// Returns the first timestamp from `timestamp` on at which no other entry has the content `masked`.
    fn assign(&mut self, stream: StreamId, timestamp: Timestamp, masked: u64, original: u64) -> Timestamp {
        let wanted = Slot { stream, timestamp, content: masked };
        let mut slot = wanted;
        while slot.timestamp < Timestamp::MAX {
            match self.0.entry(slot) {
                hash_map::Entry::Occupied(taken) if slot == wanted && taken.get().original == original => {
                    return timestamp;
                }
                hash_map::Entry::Occupied(taken) => slot.timestamp = taken.get().next,
                hash_map::Entry::Vacant(free) => {
                    free.insert(Occupant { original, next: slot.timestamp + 1 });
                    break;
                }
            }
        }

        self.0.entry(wanted).and_modify(|first| first.next = slot.timestamp.saturating_add(1));
        slot.timestamp
    }
}
