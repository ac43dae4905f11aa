//! The memtable: one tenant's pushed batches, indexed by stream and timestamp.
//!
//! A memtable holds the entries of consecutive WAL records. Lines are never copied: a [`Row`] refers to an
//! entry in a batch. Each stream's rows are sorted by timestamp on insertion, with ties in arrival order.
//!
//! With replication, several ingesters hold the same push. The one that flushes it lists the ID of the push
//! in the block that it writes, which tells the others that they need not flush their copies.
//!
//! # Deduplication
//! An entry with the same timestamp, line and metadata as an existing one gets no second row. Instead, the
//! memtable records the latest push that contained it. A delete request applies only to entries received
//! before it, so an entry that is pushed again after the request survives, and insertion need not consult
//! delete requests.
//!
//! # Layout
//! ```text
//! batches   0: [a@10, b@12]   1: [a@9, a@11]        entries as pushed (stream@timestamp)
//! streams   a: (1,0) (0,0) (1,1)   b: (0,1)         rows as (batch, entry), sorted by timestamp
//! ```
//!
//! A `read_lsn` argument hides the WAL records after that log sequence number (LSN). `Lsn::MAX` hides none.

mod arrivals;
mod rows;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use rustc_hash::FxHashMap;
use skald_model::batch::BatchSize;
use skald_model::time::{DAY, epoch_day};
use skald_model::volume::metadata_text_bytes;
use skald_model::{
    Batch, BatchStream, Digest, EntryHash, EntryRef, Labels, LabelsRef, PushId, PushStamp, StreamId,
    TimeRange, Timestamp,
};
use skald_runtime::memory::Reservation;
use skald_storage::block::{EntriesFilter, IdSearch};

use crate::wal::Lsn;
pub use rows::Row;

/// If a query hides this many times more rows of a stream than it reads, it is cheaper to hash those that it reads.
const MAX_HIDDEN_RATIO: usize = 32;

/// The least and the greatest of some values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds<T> {
    /// The least value.
    pub min: T,
    /// The greatest value.
    pub max: T,
}

/// A logged batch and its memory reservation, which is released when the last reference is dropped.
#[derive(Debug)]
pub struct BufferedBatch {
    /// The entries.
    pub batch: Batch,
    /// LSN of the batch's WAL record.
    pub lsn: Lsn,
    /// The ID and receive time that the distributor assigned to the push.
    pub stamp: PushStamp,
    /// `None` if all entries were duplicates or are flushed, and the batch remains only to provide its `stamp`.
    reservation: Option<Reservation>,
    /// For each entry, 1 + the index of the latest batch that contained a duplicate of it, or 0 if there is
    /// none. Allocated on the first duplicate.
    latest_duplicate: OnceLock<Box<[AtomicU32]>>,
    /// For each stream, the oldest table version that is known to have its entries, or `i64::MAX`. Allocated on the
    /// first mark.
    flushed_at: OnceLock<Box<[AtomicI64]>>,
    /// Set by [`Self::index`].
    ids: OnceLock<EntriesFilter>,
}

/// The batches of a memtable, which [`Row`]s index into.
#[derive(Clone, Debug, Default)]
pub struct Batches(Vec<Arc<BufferedBatch>>);

/// The entries of one stream in a memtable.
#[derive(Clone, Debug)]
pub struct StreamRows {
    /// The stream's ID.
    pub id: StreamId,
    /// The stream's labels.
    pub labels: Labels,
    /// The entries, oldest first. Copy-on-write: an append clones them only while a reader holds a reference.
    pub rows: Arc<Vec<Row>>,
    /// Total size of the lines in bytes.
    pub bytes: u64,
    /// Total size of structured metadata names and values in bytes.
    pub metadata_bytes: u64,
    /// Order-independent checksum of the entries, for comparing replicas. Empty unless the memtable computes
    /// digests.
    pub digest: Digest,
    /// Index of the next stream with the same ID but different labels (hash collision chain).
    next_collision: Option<u32>,
    newest_hashes: rows::NewestHashes,
    hidden_totals: rows::CachedTotals,
}

/// One tenant's entries from a contiguous range of the WAL.
#[derive(Debug, Default)]
pub struct Memtable {
    batches: Arc<Batches>,
    streams: Vec<StreamRows>,
    by_id: FxHashMap<StreamId, u32>,
    lsn_range: Option<Bounds<Lsn>>,
    received_range: Option<Bounds<i64>>,
    memory_bytes: usize,
    /// Bytes used by duplicate pushes, of which only stamps are retained. Not charged to the memory budget.
    unreserved_bytes: usize,
    entries: u64,
    /// Whether to compute stream digests, at the cost of one hash per entry.
    has_digests: bool,
    /// Pushes that contained only duplicates, with their streams. They add no rows here, but another replica
    /// may have missed the originals and hold rows for them, so the flushed block must still list them. They
    /// are tracked only with replication, which is when `has_digests` is set.
    duplicate_pushes: Vec<DuplicatePush>,
}

/// A push that contained only duplicates.
#[derive(Clone, Debug)]
pub(crate) struct DuplicatePush {
    pub(crate) id: PushId,
    pub(crate) streams: Vec<StreamId>,
}

/// Statistics from [`Memtable::insert`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InsertStats {
    /// Number of new entries.
    pub entries: u64,
    /// Total size of the new entries' lines in bytes.
    pub bytes: u64,
    /// Number of streams added to the memtable.
    pub new_streams: usize,
}

/// The rows of one stream within one UTC day.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DayRows {
    /// Index of the stream in [`Memtable::streams`].
    pub stream: usize,
    /// Range of indexes into [`StreamRows::rows`].
    pub rows: Range<usize>,
}

/// Selects one stream's entries from a subset of a memtable's batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamSelection {
    /// Index of the stream in [`Memtable::streams`].
    pub stream: u32,
    /// Sorted batch indexes. A duplicated entry belongs to the latest batch that contained it.
    pub batches: Vec<u32>,
    /// Whether `batches` includes every batch with entries of the stream.
    pub is_complete: bool,
}

impl BufferedBatch {
    /// Wraps `batch`.
    pub fn new(batch: Batch, lsn: Lsn, stamp: PushStamp, reservation: Reservation) -> Self {
        Self {
            batch,
            lsn,
            stamp,
            reservation: Some(reservation),
            latest_duplicate: OnceLock::new(),
            flushed_at: OnceLock::new(),
            ids: OnceLock::new(),
        }
    }

    /// Indexes the IDs in its entries. This reads all of them, so no lock should be held.
    pub(crate) fn index(&self) {
        self.ids.get_or_init(|| EntriesFilter::new(&self.batch.entries));
    }

    /// Returns `false` if its index shows that no entry has the IDs of `search`.
    pub(crate) fn may_have(&self, search: &IdSearch) -> bool {
        self.ids.get().is_none_or(|ids| ids.may_match(search))
    }

    /// Returns a copy with the LSN, stamp and stream IDs, but no entries.
    fn without_entries(&self) -> Self {
        let streams = self.batch.streams.iter().filter(|stream| !stream.entries.is_empty());
        // The entry range is a placeholder: it only has to be non-empty for the stream to count as pushed.
        let streams =
            streams.map(|stream| BatchStream { id: stream.id, labels: Labels::empty(), entries: 0..1 });
        let batch = Batch { streams: streams.collect(), ..Batch::default() };
        Self {
            batch,
            lsn: self.lsn,
            stamp: self.stamp,
            reservation: None,
            latest_duplicate: OnceLock::new(),
            flushed_at: OnceLock::new(),
            ids: OnceLock::new(),
        }
    }

    /// Returns the index of the latest batch that contained a duplicate of `entry`.
    #[inline]
    fn latest_duplicate(&self, entry: u32) -> Option<u32> {
        let slots = self.latest_duplicate.get()?;
        slots[entry as usize].load(Ordering::Relaxed).checked_sub(1)
    }

    fn set_latest_duplicate(&self, entry: u32, batch: u32) {
        let entries = &self.batch.entries.refs;
        let slots = self.latest_duplicate.get_or_init(|| entries.iter().map(|_| AtomicU32::new(0)).collect());
        slots[entry as usize].store(batch + 1, Ordering::Relaxed);
    }

    /// Records that table `version` has the entries of the streams for which `is_flushed` returns `true`.
    pub(crate) fn mark_flushed(&self, version: i64, is_flushed: impl Fn(StreamId) -> bool) {
        let streams = &self.batch.streams;
        let unmarked = || streams.iter().map(|_| AtomicI64::new(i64::MAX)).collect();
        for (index, stream) in streams.iter().enumerate() {
            if is_flushed(stream.id) {
                self.flushed_at.get_or_init(unmarked)[index].fetch_min(version, Ordering::Relaxed);
            }
        }
    }

    /// Returns the streams that are marked as flushed at table `version` or before.
    pub(crate) fn flushed_streams(&self, version: i64) -> impl Iterator<Item = StreamId> {
        let marks = self.flushed_at.get().into_iter().flatten().zip(&self.batch.streams);
        marks.filter(move |(at, _)| at.load(Ordering::Relaxed) <= version).map(|(_, stream)| stream.id)
    }

    /// Returns the bytes reserved from the memory budget.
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

    /// Returns the line of `row` as a zero-copy slice of the pushed body.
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

    /// Returns the hash that identifies `row` within its stream.
    pub fn identity(&self, row: &Row) -> EntryHash {
        EntryHash::new(row.timestamp, self.line(row), self.metadata(row))
    }

    /// Returns the line length of `row` in bytes.
    pub fn line_len(&self, row: &Row) -> u64 {
        let (_, entry) = self.entry(row);
        u64::from(entry.line_len)
    }

    /// Returns the size of the structured metadata names and values of `row` in bytes.
    pub fn metadata_text_len(&self, row: &Row) -> u64 {
        metadata_text_bytes(self.metadata(row))
    }

    /// Returns the index of the batch that most recently contained `row`'s entry. Falls back to the row's own
    /// batch if that duplicate was logged after `read_lsn`.
    pub fn latest_batch(&self, row: &Row, read_lsn: Lsn) -> u32 {
        let Some(latest) = self.get(row.batch).latest_duplicate(row.entry) else { return row.batch };

        // `self` may be a reader's view that predates the duplicate's batch.
        let is_visible = self.0.get(latest as usize).is_some_and(|batch| batch.lsn <= read_lsn);
        if is_visible { latest } else { row.batch }
    }

    /// Returns the Unix second at which `row`'s entry was last received; see [`Self::latest_batch`].
    pub fn received_second(&self, row: &Row, read_lsn: Lsn) -> i64 {
        self.get(self.latest_batch(row, read_lsn)).stamp.second
    }

    /// Returns the stamp of the push with which `row`'s entry has arrived. An entry that was also pushed as a live one is no import.
    fn arrival_stamp(&self, row: &Row) -> &PushStamp {
        let first = &self.get(row.batch).stamp;
        if first.is_history { &self.get(self.latest_batch(row, Lsn::MAX)).stamp } else { first }
    }

    /// Records that `batch` contains a duplicate of `row`'s entry. Returns `true` if this advances the
    /// entry's receive time; otherwise nothing changes.
    fn record_duplicate(&self, row: &Row, batch: u32) -> bool {
        let is_later = self.get(batch).stamp.second > self.received_second(row, Lsn::MAX);
        if is_later {
            self.get(row.batch).set_latest_duplicate(row.entry, batch);
        }
        is_later
    }

    /// Returns the batch at index `batch` (see [`Row::batch`]).
    pub fn get(&self, batch: u32) -> &BufferedBatch {
        &self.0[batch as usize]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &BufferedBatch> {
        self.0.iter().map(Arc::as_ref)
    }

    /// Returns the number of batches.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no batches.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if two rows have the same line and metadata. The caller compares timestamps.
    fn is_same_entry(&self, a: &Row, b: &Row) -> bool {
        let (a_batch, a) = self.entry(a);
        let (b_batch, b) = self.entry(b);
        a.line_len == b.line_len
            && a.metadata_len == b.metadata_len
            && a_batch.entries.line(a) == b_batch.entries.line(b)
            && a_batch.entries.metadata(a) == b_batch.entries.metadata(b)
    }
}

impl StreamRows {
    fn new(id: StreamId, labels: &Labels) -> Self {
        Self {
            id,
            labels: labels.clone(),
            rows: Arc::default(),
            bytes: 0,
            metadata_bytes: 0,
            digest: Digest::default(),
            next_collision: None,
            hidden_totals: rows::CachedTotals::default(),
            newest_hashes: rows::NewestHashes::default(),
        }
    }

    fn read_view(&self) -> Self {
        Self {
            labels: self.labels.clone(),
            rows: self.rows.clone(),
            hidden_totals: self.hidden_totals.clone(),
            newest_hashes: rows::NewestHashes::default(),
            ..*self
        }
    }

    /// Returns the indexes of the rows whose timestamps are in `range`.
    pub fn row_range(&self, range: &TimeRange) -> Range<usize> {
        let start = self.rows.partition_point(|row| row.timestamp < range.start);
        let end = self.rows.partition_point(|row| row.timestamp < range.end);
        start..end.max(start)
    }

    /// Returns the minimum and maximum timestamp, or `None` if there are no rows.
    pub fn time_bounds(&self) -> Option<Bounds<Timestamp>> {
        Some(Bounds { min: self.rows.first()?.timestamp, max: self.rows.last()?.timestamp })
    }
}

impl Memtable {
    /// Creates an empty memtable. If `has_digests` is set, it computes a digest for each stream.
    pub fn new(has_digests: bool) -> Self {
        Self { has_digests, ..Self::default() }
    }

    /// Inserts a batch and deduplicates its entries. Its LSN must exceed those of all earlier batches.
    pub fn insert(&mut self, buffered: impl Into<Arc<BufferedBatch>>) -> InsertStats {
        let buffered = buffered.into();
        let lsn = buffered.lsn;
        let first_lsn = self.lsn_range.map_or(lsn, |lsns| lsns.min);
        self.lsn_range = Some(Bounds { min: first_lsn, max: lsn });
        self.extend_received_range(buffered.stamp.second);

        let index = self.batches.len() as u32;
        Arc::make_mut(&mut self.batches).0.push(buffered.clone());

        let streams_before = self.streams.len();
        let mut inserted = InsertStats::default();
        // Counts the duplicates that advance the receive time of an existing entry.
        let mut refreshed = 0;
        for pushed in buffered.batch.streams.iter().filter(|stream| !stream.entries.is_empty()) {
            let position = self.get_or_insert_stream(pushed.id, &pushed.labels);
            let stream = &mut self.streams[position];
            let rows = pushed.entries.clone().map(|entry| Row {
                timestamp: buffered.batch.entries.refs[entry as usize].timestamp,
                batch: index,
                entry,
            });
            let added = rows::insert(
                Arc::make_mut(&mut stream.rows),
                &mut stream.newest_hashes,
                rows,
                &self.batches,
                self.has_digests,
            );

            stream.bytes += added.bytes;
            stream.metadata_bytes += added.metadata_bytes;
            stream.digest.merge(&added.digest.unwrap_or_default());
            inserted.entries += added.entries;
            inserted.bytes += added.bytes;
            refreshed += added.refreshed;
        }
        inserted.new_streams = self.streams.len() - streams_before;

        self.entries += inserted.entries;
        if inserted.entries > 0 {
            self.memory_bytes += buffered.reserved_bytes();
        } else {
            self.remove_duplicate_batch(&buffered, refreshed);
        }
        inserted
    }

    /// Removes `buffered`, the newest batch, whose entries were all duplicates, so that no row refers to it.
    /// `refreshed` of them advanced the receive time of an existing entry.
    fn remove_duplicate_batch(&mut self, buffered: &BufferedBatch, refreshed: u64) {
        let batches = &mut Arc::make_mut(&mut self.batches).0;
        batches.pop();

        // If the push advanced an entry's receive time, `latest_duplicate` holds the index of this batch, so
        // a copy without entries takes its place and provides the time. Otherwise the memtable keeps at most
        // the ID of the push. It omits a partial push, of which this ingester rejected some entries, because
        // another replica may have accepted those entries and must still flush them.
        if refreshed > 0 {
            let buffered = buffered.without_entries();
            self.unreserved_bytes += size_of::<BufferedBatch>() + size_of_val(&*buffered.batch.streams);
            batches.push(Arc::new(buffered));
        } else if self.has_digests
            && !buffered.stamp.partial
            && let Some(id) = buffered.stamp.push_id()
        {
            let streams: Vec<StreamId> = buffered.batch.streams.iter().map(|stream| stream.id).collect();
            self.unreserved_bytes += size_of::<DuplicatePush>() + size_of_val(&*streams);
            self.duplicate_pushes.push(DuplicatePush { id, streams });
        }
    }

    #[inline]
    fn extend_received_range(&mut self, second: i64) {
        let range = self.received_range.get_or_insert(Bounds { min: second, max: second });
        range.min = range.min.min(second);
        range.max = range.max.max(second);
    }

    /// Returns the index of the stream in `streams`, adding the stream if it is new.
    fn get_or_insert_stream(&mut self, id: StreamId, labels: &Labels) -> usize {
        // Walk the chain of streams with this ID. If none has these labels, the missing link at the end of the
        // chain is set to `new_position`, which also ends the loop.
        let new_position = self.streams.len() as u32;
        let mut position = *self.by_id.entry(id).or_insert(new_position);
        while position != new_position {
            let stream = &mut self.streams[position as usize];
            if stream.labels == *labels {
                return position as usize;
            }
            position = *stream.next_collision.get_or_insert(new_position);
        }

        self.streams.push(StreamRows::new(id, labels));
        new_position as usize
    }

    /// Returns an immutable view for readers, which shares batches and rows with this memtable.
    pub fn read_view(&self) -> Memtable {
        Memtable {
            batches: self.batches.clone(),
            streams: self.streams.iter().map(StreamRows::read_view).collect(),
            by_id: FxHashMap::default(),
            duplicate_pushes: Vec::new(),
            ..*self
        }
    }

    /// Returns a memtable with only the selected rows. Lines are not copied.
    pub fn select(&self, selection: &[StreamSelection]) -> Memtable {
        let mut subset = Memtable { memory_bytes: 0, ..self.without_streams() };
        for StreamSelection { stream, batches, is_complete } in selection {
            let stream = &self.streams[*stream as usize];
            if *is_complete {
                subset.add_stream(stream);
            } else {
                let rows = stream.rows.iter().filter(|row| {
                    let batch = self.batches.latest_batch(row, Lsn::MAX);
                    batches.binary_search(&batch).is_ok()
                });
                subset.add_rows(stream, rows.copied().collect());
            }
        }
        subset
    }

    /// Like [`Self::select`], but lets go of the batches that no selected row needs. Streams and batches keep their indexes,
    /// so some are empty. Each item of `selection` must select at least one row.
    pub(crate) fn shrink_to(&self, selection: &[StreamSelection]) -> Memtable {
        let mut shrunk = self.select(selection);

        let mut streams: Vec<_> =
            self.streams.iter().map(|stream| StreamRows::new(stream.id, &stream.labels)).collect();
        let mut is_needed = vec![false; self.batches.len()];
        for (selected, stream) in selection.iter().zip(shrunk.streams) {
            for row in stream.rows.iter() {
                is_needed[row.batch as usize] = true;
                is_needed[self.batches.latest_batch(row, Lsn::MAX) as usize] = true;
            }
            streams[selected.stream as usize] = stream;
        }
        shrunk.streams = streams;
        shrunk.by_id.clear();

        for (batch, is_needed) in Arc::make_mut(&mut shrunk.batches).0.iter_mut().zip(is_needed) {
            if !is_needed && batch.reservation.is_some() {
                *batch = Arc::new(batch.without_entries());
            }
        }
        shrunk.memory_bytes = shrunk.batches.iter().map(BufferedBatch::reserved_bytes).sum();
        shrunk.duplicate_pushes.clone_from(&self.duplicate_pushes);
        shrunk
    }

    /// Returns a memtable with only the streams at `indexes`.
    pub fn with_streams(&self, indexes: impl IntoIterator<Item = u32>) -> Memtable {
        let mut subset = self.without_streams();
        for index in indexes {
            subset.add_stream(&self.streams[index as usize]);
        }
        subset
    }

    /// Returns a memtable with the same batches and ranges, to which a subset of the rows can be added.
    pub(crate) fn without_streams(&self) -> Memtable {
        Memtable {
            batches: self.batches.clone(),
            lsn_range: self.lsn_range,
            received_range: self.received_range,
            memory_bytes: self.memory_bytes,
            ..Memtable::new(self.has_digests)
        }
    }

    /// Adds all rows of `stream`, which belongs to another memtable with the same batches.
    pub(crate) fn add_stream(&mut self, stream: &StreamRows) {
        self.entries += stream.rows.len() as u64;
        self.streams.push(stream.read_view());
    }

    /// Adds a subset of the rows of `stream`, which belongs to another memtable with the same batches. Does
    /// nothing if `rows` is empty.
    pub(crate) fn add_rows(&mut self, stream: &StreamRows, rows: Vec<Row>) {
        if rows.is_empty() {
            return;
        }

        let position = self.get_or_insert_stream(stream.id, &stream.labels);
        let target = &mut self.streams[position];
        if rows.len() == stream.rows.len() {
            *target = StreamRows { next_collision: target.next_collision, ..stream.read_view() };
        } else {
            target.bytes = rows.iter().map(|row| self.batches.line_len(row)).sum();
            target.metadata_bytes = rows.iter().map(|row| self.batches.metadata_text_len(row)).sum();
            if self.has_digests {
                for row in &rows {
                    target.digest.add(self.batches.identity(row));
                }
            }
            target.rows = Arc::new(rows);
        }
        self.entries += target.rows.len() as u64;
    }

    /// Like [`Self::add_rows`], where `hidden` has the other rows of `stream`. Queries hide the same rows until the next
    /// flush, while the others change with each push. So this subtracts the totals of `hidden`, and hashes those only once.
    pub(crate) fn add_remaining_rows(&mut self, stream: &StreamRows, rows: Vec<Row>, hidden: &[Row]) {
        if rows.len() <= hidden.len() / MAX_HIDDEN_RATIO {
            return self.add_rows(stream, rows);
        }

        let totals = stream.hidden_totals.get(hidden, &self.batches, self.has_digests);
        let mut remaining = StreamRows { rows: Arc::new(rows), ..stream.read_view() };
        remaining.bytes -= totals.bytes;
        remaining.metadata_bytes -= totals.metadata_bytes;
        remaining.digest.subtract(&totals.digest.unwrap_or_default());
        self.add_stream(&remaining);
    }

    /// Returns a memtable with the rows for which `predicate(stream index, row)` is true.
    pub(crate) fn filter(&self, mut predicate: impl FnMut(usize, &Row) -> bool) -> Memtable {
        let mut subset = Memtable { received_range: None, ..self.without_streams() };
        for (index, stream) in self.streams.iter().enumerate() {
            let rows: Vec<Row> = stream.rows.iter().filter(|row| predicate(index, row)).copied().collect();
            for row in &rows {
                subset.extend_received_range(self.batches.received_second(row, Lsn::MAX));
            }
            subset.add_rows(stream, rows);
        }
        subset
    }

    /// Returns the pushes that contained only duplicates, with their streams.
    pub(crate) fn duplicate_pushes(&self) -> &[DuplicatePush] {
        &self.duplicate_pushes
    }

    /// Returns a memtable with only the entries whose latest copy was logged after `lsn`.
    pub fn after_lsn(&self, lsn: Lsn) -> Memtable {
        let lsn_range = match self.lsn_range {
            Some(Bounds { min, max }) if max > lsn => Some(Bounds { min: min.max(lsn + 1), max }),
            _ => None,
        };

        let mut rest = Memtable { lsn_range, ..self.without_streams() };
        for stream in &self.streams {
            let rows = stream.rows.iter().filter(|row| {
                let batch = self.batches.latest_batch(row, Lsn::MAX);
                self.batches.get(batch).lsn > lsn
            });
            rest.add_rows(stream, rows.copied().collect());
        }
        rest
    }

    /// Returns the streams, unsorted.
    pub fn streams(&self) -> &[StreamRows] {
        &self.streams
    }

    /// Returns the batches.
    pub fn batches(&self) -> &Arc<Batches> {
        &self.batches
    }

    /// Returns the first and last LSN, including batches that contained only duplicates.
    pub fn lsn_range(&self) -> Option<Bounds<Lsn>> {
        self.lsn_range
    }

    /// Returns the earliest and latest receive time, in Unix seconds.
    pub fn received_range(&self) -> Option<Bounds<i64>> {
        self.received_range
    }

    /// Returns the bytes reserved from the memory budget.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the memtable's size in bytes, including memory that is not charged to the budget.
    pub(crate) fn total_bytes(&self) -> usize {
        self.memory_bytes + self.unreserved_bytes
    }

    /// Returns the number of entries.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Returns `true` if the memtable spans no WAL records.
    pub fn is_empty(&self) -> bool {
        self.lsn_range.is_none()
    }

    /// Partitions the rows by UTC day (days since the Unix epoch). Streams are sorted as in blocks: by
    /// labels, then ID.
    pub fn rows_by_day(&self) -> BTreeMap<i32, Vec<DayRows>> {
        let mut order: Vec<usize> = (0..self.streams.len()).collect();
        order.sort_unstable_by(|a, b| {
            let a = &self.streams[*a];
            let b = &self.streams[*b];
            a.labels.cmp(&b.labels).then(a.id.cmp(&b.id))
        });

        let mut days: BTreeMap<i32, Vec<DayRows>> = BTreeMap::new();
        for stream in order {
            let rows = &self.streams[stream].rows;
            let mut start = 0;
            while let Some(first) = rows.get(start) {
                let day = epoch_day(first.timestamp);
                let day_end = (i64::from(day) + 1).saturating_mul(DAY);
                // Take at least one row, so that the loop also ends if `day_end` has saturated.
                let len = rows[start..].partition_point(|row| row.timestamp < day_end).max(1);
                days.entry(day).or_default().push(DayRows { stream, rows: start..start + len });
                start += len;
            }
        }
        days
    }
}

/// Estimates the memory that a batch uses in a memtable, in bytes: buffers, rows with spare capacity,
/// duplicate tracking, the ID filter, streams and allocator overhead.
pub fn memory_cost(size: BatchSize) -> usize {
    const STREAM_OVERHEAD_BYTES: usize = 256;

    let row_with_spare_capacity = size_of::<Row>() * 3 / 2;
    let duplicate_slot = size_of::<AtomicU32>();
    let rows = size.entries * (size_of::<EntryRef>() + row_with_spare_capacity + duplicate_slot);
    let bytes = size.bytes
        + EntriesFilter::memory_bytes(size.bytes)
        + rows
        + size.streams * STREAM_OVERHEAD_BYTES
        + size_of::<BufferedBatch>();

    let allocator_overhead = bytes / 16;
    bytes + allocator_overhead
}
