//! The entries of one tenant in memory: pushed batches by reference, and for each stream its rows in order of time.
//!
//! A segment holds the entries of consecutive records of the log. Lines are never copied: a row tells which entry of
//! which batch it is. Rows of a stream are sorted by time when they are inserted, and entries of one time keep the
//! order in which they arrived. An entry that is in the segment already (same time, line and metadata) gets no second row.
//! But the row knows which push brought the entry last: a delete request is only about what came before it, and nobody needs
//! to know of a request that came between two copies.

mod rows;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use rustc_hash::FxHashMap;
use skald_model::time::{DAY, day_of};
use skald_model::volume::metadata_text_bytes;
use skald_model::{
    Batch, BatchStream, Digest, EntryHash, EntryRef, Labels, LabelsRef, PushId, PushStamp, StreamId,
    TimeRange, Timestamp,
};

use crate::wal::Lsn;
pub use rows::Row;
use skald_runtime::memory::Reservation;

/// A logged batch with its share of the memory budget, which is given back when the last reference to the batch is
/// dropped.
#[derive(Debug)]
pub struct HeldBatch {
    /// The entries.
    pub batch: Batch,
    /// The number of its record in the log.
    pub lsn: Lsn,
    /// The stamp of its push.
    pub stamp: PushStamp,
    /// `None` if only the stamp is kept.
    reservation: Option<Reservation>,
    /// For each entry one more than the number of the last batch that brought it again; 0 if none did. Made when the first
    /// one does.
    repeated_by: OnceLock<Box<[AtomicU32]>>,
}

/// The batches of a segment. Rows are places in them.
#[derive(Clone, Debug, Default)]
pub struct Batches(Vec<Arc<HeldBatch>>);

/// The entries of one stream in a segment.
#[derive(Clone, Debug)]
pub struct StreamRows {
    /// The identity of the stream.
    pub id: StreamId,
    /// The labels of the stream.
    pub labels: Labels,
    /// The entries, the oldest first. Readers share them; an append copies them only while somebody reads.
    pub rows: Arc<Vec<Row>>,
    /// The bytes of the lines.
    pub bytes: u64,
    /// Bytes of names and values of structured metadata.
    pub metadata_bytes: u64,
    /// The digest of the entries; empty unless the segment keeps digests.
    pub digest: Digest,
    /// The index of the next stream with the same id and other labels.
    collision: Option<u32>,
    newest: rows::NewestHashes,
}

/// The entries of one tenant from one record of the log to another.
#[derive(Debug, Default)]
pub struct Segment {
    batches: Arc<Batches>,
    streams: Vec<StreamRows>,
    by_id: FxHashMap<StreamId, u32>,
    lsns: Option<(Lsn, Lsn)>,
    seconds: Option<(i64, i64)>,
    memory_bytes: usize,
    /// Bytes for pushes of which only the stamp is kept, and which hold nothing of the budget.
    stamps_bytes: usize,
    entries: u64,
    /// Streams have digests, which costs a hash for each entry.
    digests: bool,
    /// Pushes whose entries were all in the segment already, with their streams. Kept only with digests.
    repeated: Vec<(PushId, Vec<StreamId>)>,
}

/// The outcome of an insertion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inserted {
    /// The number of new entries.
    pub entries: u64,
    /// The bytes of their lines.
    pub bytes: u64,
    /// The number of entries that were in the segment already.
    pub duplicates: u64,
    /// The number of streams that are new in the segment.
    pub new_streams: usize,
}

/// The rows of one stream on one day.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DayRows {
    /// Index of the stream in [`Segment::streams`].
    pub stream: usize,
    /// The range of its rows.
    pub rows: Range<usize>,
}

/// Some batches of one stream in a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamSelection {
    /// The index of the stream in [`Segment::streams`].
    pub stream: u32,
    /// The numbers of the batches, sorted. An entry belongs to the batch that brought it last.
    pub batches: Vec<u32>,
    /// These are all batches that have entries of the stream.
    pub is_whole: bool,
}

impl HeldBatch {
    /// Keeps `batch` without its compressed form, which only the log needs.
    pub fn new(mut batch: Batch, lsn: Lsn, stamp: PushStamp, reservation: Reservation) -> Self {
        batch.entries.compressed = None;
        Self { batch, lsn, stamp, reservation: Some(reservation), repeated_by: OnceLock::new() }
    }

    /// Returns the same push without its entries. It still tells which streams it has.
    fn without_entries(&self) -> Self {
        let streams = self.batch.streams.iter().filter(|s| !s.entries.is_empty());
        let streams = streams.map(|s| BatchStream { id: s.id, labels: Labels::empty(), entries: 0..1 });
        let batch = Batch { streams: streams.collect(), ..Batch::default() };
        Self { batch, lsn: self.lsn, stamp: self.stamp, reservation: None, repeated_by: OnceLock::new() }
    }

    /// Returns the bytes that the batch holds of the memory budget.
    pub fn reserved_bytes(&self) -> usize {
        self.reservation.as_ref().map_or(0, Reservation::bytes)
    }
}

impl Batches {
    fn entry(&self, row: &Row) -> (&Batch, &EntryRef) {
        let batch = &self.0[row.batch as usize].batch;
        (batch, &batch.entries.refs[row.entry as usize])
    }

    /// Returns the line of `row`.
    pub fn line(&self, row: &Row) -> &[u8] {
        let (batch, entry) = self.entry(row);
        batch.entries.line(entry)
    }

    /// Returns the line of `row` as a part of the pushed body, without a copy.
    pub fn line_bytes(&self, row: &Row) -> bytes::Bytes {
        let (batch, entry) = self.entry(row);
        let start = entry.line_start as usize;
        batch.entries.body.slice(start..start + entry.line_len as usize)
    }

    /// Returns the structured metadata of `row`.
    pub fn metadata(&self, row: &Row) -> LabelsRef<'_> {
        let (batch, entry) = self.entry(row);
        batch.entries.metadata(entry)
    }

    /// Returns the identity of `row` inside its stream.
    pub fn identity(&self, row: &Row) -> EntryHash {
        EntryHash::of(row.timestamp, self.line(row), self.metadata(row))
    }

    /// Returns the bytes of the line of `row`.
    pub fn line_len(&self, row: &Row) -> u64 {
        u64::from(self.entry(row).1.line_len)
    }

    /// Returns the bytes of names and values of the structured metadata of `row`.
    pub fn metadata_text_len(&self, row: &Row) -> u64 {
        metadata_text_bytes(self.metadata(row))
    }

    /// Returns the number of the batch that brought the entry of `row` last, among those up to the log record `cut`.
    pub fn last_with(&self, row: &Row, cut: Lsn) -> u32 {
        let held = &self.0[row.batch as usize];
        let repeated_by = held.repeated_by.get().map(|of| of[row.entry as usize].load(Ordering::Relaxed));
        let last = repeated_by.and_then(|number| number.checked_sub(1));
        // These may be the batches as a reader knows them, from before the entry came again.
        last.filter(|n| self.0.get(*n as usize).is_some_and(|b| b.lsn <= cut)).unwrap_or(row.batch)
    }

    /// Returns the second in which the entry of `row` was received last, up to the log record `cut`.
    pub fn received(&self, row: &Row, cut: Lsn) -> i64 {
        self.get(self.last_with(row, cut)).stamp.second
    }

    /// Notes that `batch` brought the entry of `row` again. Returns false if the entry was received in the same second or
    /// later, so that it makes no difference.
    fn renew(&self, row: &Row, batch: u32) -> bool {
        let is_later = self.get(batch).stamp.second > self.received(row, Lsn::MAX);
        if is_later {
            let held = self.get(row.batch);
            let none = || held.batch.entries.refs.iter().map(|_| AtomicU32::new(0)).collect();
            held.repeated_by.get_or_init(none)[row.entry as usize].store(batch + 1, Ordering::Relaxed);
        }
        is_later
    }

    /// Returns the batch with the number that rows give.
    pub fn get(&self, batch: u32) -> &HeldBatch {
        &self.0[batch as usize]
    }

    /// Returns the number of batches.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there are no batches.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if two rows of one time are the same entry.
    fn same(&self, a: &Row, b: &Row) -> bool {
        let ((x, e), (y, f)) = (self.entry(a), self.entry(b));
        e.line_len == f.line_len
            && e.metadata_len == f.metadata_len
            && x.entries.line(e) == y.entries.line(f)
            && x.entries.metadata(e) == y.entries.metadata(f)
    }
}

impl StreamRows {
    fn frozen(&self) -> Self {
        Self {
            id: self.id,
            labels: self.labels.clone(),
            rows: self.rows.clone(),
            bytes: self.bytes,
            metadata_bytes: self.metadata_bytes,
            digest: self.digest,
            collision: self.collision,
            newest: rows::NewestHashes::default(),
        }
    }

    /// Returns the indexes of the rows inside `range`.
    pub fn range(&self, range: &TimeRange) -> Range<usize> {
        let start = self.rows.partition_point(|r| r.timestamp < range.start);
        let end = self.rows.partition_point(|r| r.timestamp < range.end);
        start..end.max(start)
    }

    /// Returns the times of the oldest and the newest entry.
    pub fn bounds(&self) -> Option<(Timestamp, Timestamp)> {
        Some((self.rows.first()?.timestamp, self.rows.last()?.timestamp))
    }
}

impl Segment {
    /// Returns an empty segment. With `digests` its streams have digests.
    pub fn new(digests: bool) -> Self {
        Self { digests, ..Self::default() }
    }

    /// Adds a batch. Its LSN must be above those of all earlier ones.
    pub fn insert(&mut self, held: impl Into<Arc<HeldBatch>>) -> Inserted {
        let held = held.into();
        let (lsn, second) = (held.lsn, held.stamp.second);
        self.lsns = Some((self.lsns.map_or(lsn, |l| l.0), lsn));
        self.seconds = Some(self.seconds.map_or((second, second), |e| (e.0.min(second), e.1.max(second))));
        let number = self.batches.len() as u32;
        Arc::make_mut(&mut self.batches).0.push(held.clone());
        let (mut inserted, mut renewed) = (Inserted::default(), 0);
        for pushed in held.batch.streams.iter().filter(|s| !s.entries.is_empty()) {
            let (at, new) = self.stream(pushed.id, &pushed.labels);
            let stream = &mut self.streams[at];
            let rows = pushed.entries.clone().map(|entry| Row {
                timestamp: held.batch.entries.refs[entry as usize].timestamp,
                batch: number,
                entry,
            });
            let added = rows::insert(
                Arc::make_mut(&mut stream.rows),
                &mut stream.newest,
                rows,
                &self.batches,
                self.digests,
            );
            stream.bytes += added.bytes;
            stream.metadata_bytes += added.metadata_bytes;
            stream.digest.merge(&added.digest.unwrap_or_default());
            inserted.entries += added.entries;
            inserted.bytes += added.bytes;
            inserted.duplicates += pushed.entries.len() as u64 - added.entries;
            inserted.new_streams += usize::from(new);
            renewed += added.renewed;
        }
        self.entries += inserted.entries;
        if inserted.entries > 0 {
            self.memory_bytes += held.reserved_bytes();
            return inserted;
        }
        // No row points to the batch.
        let batches = &mut Arc::make_mut(&mut self.batches).0;
        batches.pop();
        if renewed > 0 {
            let held = held.without_entries();
            self.stamps_bytes += size_of::<HeldBatch>() + size_of_val(&*held.batch.streams);
            batches.push(Arc::new(held));
        } else if self.digests
            && let Some(push) = held.stamp.push().filter(|_| !held.stamp.partial)
        {
            let streams: Vec<StreamId> = held.batch.streams.iter().map(|s| s.id).collect();
            self.stamps_bytes += size_of::<(PushId, Vec<StreamId>)>() + size_of_val(&*streams);
            self.repeated.push((push, streams));
        }
        inserted
    }

    /// Returns the index of the stream, which is added if it is new, and true if it is.
    fn stream(&mut self, id: StreamId, labels: &Labels) -> (usize, bool) {
        let next = self.streams.len() as u32;
        let mut at = *self.by_id.entry(id).or_insert(next);
        while at != next {
            let stream = &mut self.streams[at as usize];
            if stream.labels == *labels {
                return (at as usize, false);
            }
            at = *stream.collision.get_or_insert(next);
        }
        self.streams.push(StreamRows {
            id,
            labels: labels.clone(),
            rows: Arc::default(),
            bytes: 0,
            metadata_bytes: 0,
            digest: Digest::default(),
            collision: None,
            newest: rows::NewestHashes::default(),
        });
        (next as usize, true)
    }

    /// Returns a copy of the segment for readers. It shares batches and rows with this one.
    pub fn frozen(&self) -> Segment {
        Segment {
            batches: self.batches.clone(),
            streams: self.streams.iter().map(StreamRows::frozen).collect(),
            by_id: FxHashMap::default(),
            lsns: self.lsns,
            seconds: self.seconds,
            memory_bytes: self.memory_bytes,
            stamps_bytes: self.stamps_bytes,
            entries: self.entries,
            digests: self.digests,
            repeated: Vec::new(),
        }
    }

    /// Returns the selected rows as a segment. Nothing of the lines is copied.
    pub fn only(&self, selection: &[StreamSelection]) -> Segment {
        let mut part = Segment::new(self.digests);
        part.batches = self.batches.clone();
        (part.lsns, part.seconds) = (self.lsns, self.seconds);
        for StreamSelection { stream, batches, is_whole } in selection {
            let stream = &self.streams[*stream as usize];
            if *is_whole {
                part.entries += stream.rows.len() as u64;
                part.streams.push(stream.frozen());
            } else {
                let is_selected =
                    |row: &&Row| batches.binary_search(&self.batches.last_with(row, Lsn::MAX)).is_ok();
                let rows: Vec<Row> = stream.rows.iter().filter(is_selected).copied().collect();
                part.add_rows(stream, rows);
            }
        }
        part
    }

    /// Returns a segment of the streams with these indexes.
    pub fn with_streams(&self, numbers: impl IntoIterator<Item = u32>) -> Segment {
        let mut part = Segment { memory_bytes: self.memory_bytes, ..Segment::new(self.digests) };
        part.batches = self.batches.clone();
        (part.lsns, part.seconds) = (self.lsns, self.seconds);
        for number in numbers {
            let stream = &self.streams[number as usize];
            part.entries += stream.rows.len() as u64;
            part.streams.push(stream.frozen());
        }
        part
    }

    /// Adds some rows of `stream`, a stream of another segment with the same batches. Does nothing for no rows.
    fn add_rows(&mut self, stream: &StreamRows, rows: Vec<Row>) {
        if rows.is_empty() {
            return;
        }
        let (at, _) = self.stream(stream.id, &stream.labels);
        let to = &mut self.streams[at];
        if rows.len() == stream.rows.len() {
            *to = StreamRows { collision: to.collision, ..stream.frozen() };
        } else {
            to.bytes = rows.iter().map(|r| self.batches.line_len(r)).sum();
            to.metadata_bytes = rows.iter().map(|r| self.batches.metadata_text_len(r)).sum();
            if self.digests {
                rows.iter().for_each(|r| to.digest.add(self.batches.identity(r)));
            }
            to.rows = Arc::new(rows);
        }
        self.entries += to.rows.len() as u64;
    }

    /// Returns a segment of the rows that `stays` accepts. It gets the index of the stream and the row.
    pub(crate) fn retained(&self, mut stays: impl FnMut(usize, &Row) -> bool) -> Segment {
        let mut part = Segment::new(self.digests);
        part.batches = self.batches.clone();
        (part.lsns, part.memory_bytes) = (self.lsns, self.memory_bytes);
        for (number, stream) in self.streams.iter().enumerate() {
            let rows: Vec<Row> = stream.rows.iter().filter(|r| stays(number, r)).copied().collect();
            for second in rows.iter().map(|r| self.batches.received(r, Lsn::MAX)) {
                let known = part.seconds.unwrap_or((second, second));
                part.seconds = Some((known.0.min(second), known.1.max(second)));
            }
            part.add_rows(stream, rows);
        }
        part
    }

    /// Returns the pushes whose entries were all in the segment already, with their streams.
    pub(crate) fn repeated(&self) -> &[(PushId, Vec<StreamId>)] {
        &self.repeated
    }

    /// Returns a segment without the entries that came last with log records up to `lsn`.
    pub fn without(&self, lsn: Lsn) -> Segment {
        let mut rest = Segment::new(self.digests);
        let kept = |row: &&Row| self.batches.get(self.batches.last_with(row, Lsn::MAX)).lsn > lsn;
        rest.batches = self.batches.clone();
        rest.memory_bytes = self.memory_bytes;
        rest.seconds = self.seconds;
        rest.lsns = self.lsns.filter(|l| l.1 > lsn).map(|l| (l.0.max(lsn + 1), l.1));
        for stream in &self.streams {
            let rows: Vec<Row> = stream.rows.iter().filter(kept).copied().collect();
            rest.add_rows(stream, rows);
        }
        rest
    }

    /// Returns the streams in no order.
    pub fn streams(&self) -> &[StreamRows] {
        &self.streams
    }

    /// Returns the batches.
    pub fn batches(&self) -> &Arc<Batches> {
        &self.batches
    }

    /// Returns the first and the last LSN of the batches, those included that brought nothing new.
    pub fn lsns(&self) -> Option<(Lsn, Lsn)> {
        self.lsns
    }

    /// Returns the lowest and the highest second of the stamps.
    pub fn seconds(&self) -> Option<(i64, i64)> {
        self.seconds
    }

    /// Returns the bytes that the segment holds of the memory budget.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the bytes that the segment takes, those included that hold nothing of the budget.
    pub(crate) fn all_bytes(&self) -> usize {
        self.memory_bytes + self.stamps_bytes
    }

    /// Returns the number of entries.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Returns true if no batch was ever inserted.
    pub fn is_empty(&self) -> bool {
        self.lsns.is_none()
    }

    /// Returns the rows of each UTC day, with streams in the order of blocks: by labels, then id.
    pub fn days(&self) -> BTreeMap<i32, Vec<DayRows>> {
        let mut order: Vec<usize> = (0..self.streams.len()).collect();
        order.sort_unstable_by(|a, b| {
            let (a, b) = (&self.streams[*a], &self.streams[*b]);
            a.labels.cmp(&b.labels).then(a.id.cmp(&b.id))
        });
        let mut days: BTreeMap<i32, Vec<DayRows>> = BTreeMap::new();
        for stream in order {
            let rows = &self.streams[stream].rows;
            let mut start = 0;
            while let Some(first) = rows.get(start) {
                let day = day_of(first.timestamp);
                let day_end = (i64::from(day) + 1).saturating_mul(DAY);
                let len = rows[start..].partition_point(|r| r.timestamp < day_end).max(1);
                days.entry(day).or_default().push(DayRows { stream, rows: start..start + len });
                start += len;
            }
        }
        days
    }
}

/// Returns roughly the bytes of memory that a batch takes in a segment: its buffers, its rows with room to grow, notes of
/// entries that come again, its streams, and the rounding of the allocator.
pub fn memory_cost(batch: &Batch) -> usize {
    const STREAM_BYTES: usize = 256;
    let compressed = batch.entries.compressed.as_ref().map_or(0, bytes::Bytes::len);
    let rows = batch.entries.refs.len() * (size_of::<Row>() * 3 / 2 + size_of::<AtomicU32>());
    let streams: usize = batch.streams.iter().map(|s| STREAM_BYTES + s.labels.packed().len()).sum();
    let bytes = batch.entries.memory_bytes() - compressed + rows + streams + size_of::<HeldBatch>();
    bytes + bytes / 16
}
