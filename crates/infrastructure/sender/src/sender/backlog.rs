//! The unsent batches of one destination, in memory and in the spool.
//!
//! Each batch is an [`Item`] in a [`Lane`]. An item's body is either in memory or a *record* in the disk spool;
//! *spilling* moves it there. The spool frees space only in whole segments.
//!
//! A body in memory holds a reference to its [`Origin`], from which it could be recovered after a crash. The
//! parts of a split batch share that reference, and the last part to be sent, dropped or spilled releases the
//! origin.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skald_model::varint::{put_varint, take_varint};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Destination, DropReason, Dropped, Event, SendSettings, Unsent};
use crate::response::Scope;
use crate::{EncodedBatch, Push, RecordId, Spool};

/// The memory that a batch is assumed to need in addition to its body, including a lane of its own.
const ITEM_OVERHEAD_BYTES: u64 = 1024;

/// Above this number of lanes, spilling stops. Memory then fills up, and backpressure prevents further lanes.
const MAX_LANES: usize = 20_000;

/// Delay before the spool is written to again after an error.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Capacity reserved for the fields that precede the body in a spool record.
const RECORD_PREFIX_CAPACITY: usize = 128;

/// The request ID of an item that is not in flight.
pub(super) const NO_REQUEST: u32 = 0;

/// The lanes of one destination.
pub(super) struct Backlog {
    pub(super) destination: Arc<dyn Destination>,
    pub(super) settings: SendSettings,
    /// Every lane has at least one item.
    pub(super) lanes: BTreeMap<LaneKey, Lane>,
    spool: Option<Spool>,
    write_failed_at: Option<Instant>,
    has_reported_full: bool,
    memory_bytes: u64,
    pub(super) entries: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneKey {
    pub(super) producer: Arc<str>,
    pub(super) tenant: Arc<str>,
    /// The hash of a throttled stream's labels, or `None` for the lane of all other streams.
    pub(super) stream: Option<u64>,
}

impl LaneKey {
    /// Returns the key of a throttled stream of the same producer and tenant.
    pub(super) fn with_stream(&self, hash: u64) -> Self {
        Self { stream: Some(hash), ..self.clone() }
    }
}

/// A FIFO queue of batches that retries independently of the others.
pub(super) struct Lane {
    /// Ordered by sequence number.
    pub(super) items: VecDeque<Item>,
    pub(super) memory_bytes: u64,
    /// The number of consecutive failed requests, and the scope of the last.
    pub(super) failures: u32,
    pub(super) scope: Scope,
    pub(super) requests_in_flight: usize,
    /// The earliest time of the next request.
    pub(super) ready_at: Instant,
    /// When the lane was created or last finished a batch.
    pub(super) progress_at: Instant,
}

/// A batch in a lane.
pub(super) struct Item {
    /// The number of the submission. The parts of a split batch share it.
    pub(super) sequence: u64,
    pub(super) entries: u64,
    pub(super) bytes: u64,
    pub(super) failed_attempts: u32,
    /// The ID of the request in flight, or [`NO_REQUEST`].
    pub(super) request: u32,
    body: Body,
}

enum Body {
    Memory(Box<MemoryBody>),
    Spooled(RecordId),
}

struct MemoryBody {
    compressed: Bytes,
    submitted_at: Instant,
    origin: Arc<Origin>,
}

/// The durable copy of batches in memory. It is released when none of them needs it any more.
pub(super) enum Origin {
    /// The producer's input. Releasing it completes the receipt.
    Producer(oneshot::Sender<()>),
    /// The record that the batches were split from.
    Record(RecordId),
}

/// The position of an item in a backlog.
pub(super) struct Position<'k> {
    pub(super) key: &'k LaneKey,
    pub(super) index: usize,
}

/// The record of an item whose body stays in memory until the spool is synced.
struct UnsyncedRecord<'k> {
    position: Position<'k>,
    id: RecordId,
}

/// Allows the eviction of a lane's older batches.
pub(super) struct EvictionLimit {
    pub(super) lane: LaneKey,
    /// The first sequence number to keep.
    pub(super) keep_from: u64,
}

/// How much [`Backlog::spill`] may write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SpillMode {
    /// Stop when the spool is full. Batches that were split from a spooled record are still written, because
    /// that releases the record.
    WithinBudget,
    /// Write everything, because the sender is stopping and the batches would otherwise be lost.
    Final,
}

impl Item {
    pub(super) fn new(push: Push, sequence: u64, origin: Arc<Origin>, submitted_at: Instant) -> Self {
        let body = Body::Memory(Box::new(MemoryBody { compressed: push.batch.body, submitted_at, origin }));
        Self {
            sequence,
            entries: push.batch.entries,
            bytes: push.bytes,
            failed_attempts: 0,
            request: NO_REQUEST,
            body,
        }
    }

    /// Returns when the batch was submitted, or `None` if it is spooled.
    pub(super) fn submitted_at(&self) -> Option<Instant> {
        match &self.body {
            Body::Memory(body) => Some(body.submitted_at),
            Body::Spooled(_) => None,
        }
    }

    /// Returns `true` if the spool has neither the batch nor a record that it was split from.
    fn is_only_in_memory(&self) -> bool {
        match &self.body {
            Body::Memory(body) => matches!(*body.origin, Origin::Producer(_)),
            Body::Spooled(_) => false,
        }
    }

    fn memory_bytes(&self) -> u64 {
        match &self.body {
            Body::Memory(body) => body.compressed.len() as u64 + ITEM_OVERHEAD_BYTES,
            Body::Spooled(_) => 0,
        }
    }
}

impl Backlog {
    /// Recovers the spooled batches. They return to the main lanes, whether or not they were throttled.
    pub(super) fn open(destination: Arc<dyn Destination>, settings: SendSettings, now: Instant) -> Self {
        let mut backlog = Self {
            destination,
            settings,
            lanes: BTreeMap::new(),
            spool: None,
            write_failed_at: None,
            has_reported_full: false,
            memory_bytes: 0,
            entries: 0,
        };

        if let Some(dir) = backlog.settings.spool_dir.clone() {
            backlog.recover(&dir, now);
        }
        backlog
    }

    fn recover(&mut self, dir: &Path, now: Instant) {
        let opened = Spool::open(dir, self.settings.max_spool_bytes, |id, record| {
            if let Some(Record { key, item, .. }) = decode_record(id, record) {
                self.append(key, item, now);
            }
        });
        let spool = match opened {
            Ok(spool) => spool,
            Err(error) => {
                self.report(&error);
                self.lanes.clear();
                self.entries = 0;
                return;
            }
        };

        if spool.corrupt_bytes() > 0 {
            let message = format!("skipped {} bytes of torn or corrupt records", spool.corrupt_bytes());
            self.report(&io::Error::other(message));
        }
        self.spool = Some(spool);

        for lane in self.lanes.values_mut() {
            lane.items.make_contiguous().sort_by_key(|item| item.sequence);
        }
    }

    /// Returns `true` if any stream of the producer and tenant of `key` has a lane of its own.
    pub(super) fn has_throttled_streams(&self, key: &LaneKey) -> bool {
        self.lanes.range(key.with_stream(0)..=key.with_stream(u64::MAX)).next().is_some()
    }

    pub(super) fn throttled_memory_bytes(&self) -> u64 {
        self.lanes.iter().filter(|(key, _)| key.stream.is_some()).map(|(_, lane)| lane.memory_bytes).sum()
    }

    pub(super) fn is_memory_full(&self) -> bool {
        self.memory_bytes >= self.settings.max_memory_bytes
    }

    pub(super) fn is_spool_full(&self) -> bool {
        self.spool.as_ref().is_some_and(Spool::is_full)
    }

    pub(super) fn spool_bytes(&self) -> u64 {
        self.spool.as_ref().map_or(0, Spool::bytes)
    }

    /// Adds an item to the end of a lane, which is created if necessary.
    pub(super) fn append(&mut self, key: LaneKey, item: Item, now: Instant) {
        self.insert(key, usize::MAX, item, now);
    }

    /// Adds an item at `index`, or at the end if the lane is shorter.
    fn insert(&mut self, key: LaneKey, index: usize, item: Item, now: Instant) {
        let lane = self.lanes.entry(key).or_insert_with(|| Lane {
            items: VecDeque::new(),
            memory_bytes: 0,
            failures: 0,
            scope: Scope::Server,
            requests_in_flight: 0,
            ready_at: now,
            progress_at: now,
        });

        self.entries += item.entries;
        self.memory_bytes += item.memory_bytes();
        lane.memory_bytes += item.memory_bytes();
        lane.items.insert(index.min(lane.items.len()), item);
    }

    /// Replaces an item with `parts` of it, which may be none. Parts for the same lane take the item's place,
    /// and parts for other lanes are appended to them.
    pub(super) fn replace(&mut self, key: &LaneKey, index: usize, parts: Vec<(LaneKey, Push)>, now: Instant) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let Some(item) = lane.items.remove(index) else { return };
        self.entries -= item.entries;
        self.memory_bytes -= item.memory_bytes();
        lane.memory_bytes -= item.memory_bytes();

        let (origin, submitted_at) = match item.body {
            Body::Memory(body) => (body.origin, body.submitted_at),
            Body::Spooled(id) => (Arc::new(Origin::Record(id)), now),
        };
        let mut next_index = index;
        for (part_key, push) in parts {
            let mut part = Item::new(push, item.sequence, origin.clone(), submitted_at);
            part.failed_attempts = item.failed_attempts;
            if part_key == *key {
                self.insert(part_key, next_index, part, now);
                next_index += 1;
            } else {
                self.append(part_key, part, now);
            }
        }

        self.release(origin);
        if self.lanes.get(key).is_some_and(|lane| lane.items.is_empty()) {
            self.lanes.remove(key);
        }
    }

    /// Removes an item and reports its entries as dropped.
    pub(super) fn discard(
        &mut self,
        key: &LaneKey,
        index: usize,
        reason: DropReason,
        message: &str,
        now: Instant,
    ) {
        let Item { entries, bytes, .. } = self.lanes[key].items[index];
        let dropped = Dropped { tenant: &key.tenant, reason, entries, bytes, is_exact: true, message };
        self.destination.observe(Event::Dropped(dropped));
        self.replace(key, index, vec![], now);
    }

    /// Gives up one reference to `origin`, and releases it if that was the last.
    pub(super) fn release(&mut self, origin: Arc<Origin>) {
        match Arc::into_inner(origin) {
            Some(Origin::Producer(receipt)) => {
                // The producer may have stopped waiting.
                let _ = receipt.send(());
            }
            Some(Origin::Record(id)) => {
                if let Some(spool) = &mut self.spool {
                    spool.release(id);
                }
            }
            None => {}
        }
    }

    /// Returns an item as a push, reading it from the spool if necessary.
    pub(super) fn load(&mut self, key: &LaneKey, index: usize) -> io::Result<Push> {
        let item = &self.lanes[key].items[index];
        let body = match &item.body {
            Body::Memory(body) => body.compressed.clone(),
            Body::Spooled(id) => {
                let spool = self.spool.as_mut().expect("spooled items have a spool");
                let record = Bytes::from(spool.read(*id)?);
                let decoded = decode_record(*id, &record).ok_or(io::ErrorKind::InvalidData)?;
                record.slice_ref(decoded.body)
            }
        };

        let batch = EncodedBatch { entries: item.entries, body };
        Ok(Push { tenant: key.tenant.to_string(), batch, bytes: item.bytes })
    }

    /// Moves the batches of the given lanes from memory to the spool, as far as it has capacity.
    pub(super) fn spill(&mut self, keys: &[LaneKey], mode: SpillMode, now: Instant) {
        if keys.is_empty() || !self.can_write(mode, now) {
            return;
        }

        match self.compact().and_then(|()| self.write_and_sync(keys, mode)) {
            Ok(()) => self.write_failed_at = None,
            Err(error) => {
                if self.write_failed_at.is_none() {
                    self.report(&error);
                }
                self.write_failed_at = Some(now);
            }
        }
        self.report_if_full();
    }

    fn can_write(&self, mode: SpillMode, now: Instant) -> bool {
        if self.settings.max_spool_bytes == 0 {
            return false;
        }
        let is_paused = self.write_failed_at.is_some_and(|time| now < time + WRITE_RETRY_DELAY);
        mode == SpillMode::Final || (!is_paused && self.lanes.len() <= MAX_LANES)
    }

    /// Reports a full spool once, and again only after it has been half empty.
    fn report_if_full(&mut self) {
        if self.is_spool_full() && !self.has_reported_full {
            self.has_reported_full = true;
            let message = format!("spool has reached its limit of {} bytes", self.settings.max_spool_bytes);
            self.report(&io::Error::new(io::ErrorKind::StorageFull, message));
        }
        if self.spool_bytes() <= self.settings.max_spool_bytes / 2 {
            self.has_reported_full = false;
        }
    }

    /// Moves batches to the spool. They stay in memory if the sync fails, because the kernel may then have
    /// dropped the written pages.
    fn write_and_sync(&mut self, keys: &[LaneKey], mode: SpillMode) -> io::Result<()> {
        let mut records = vec![];
        let written = self.write_lanes(keys, mode, &mut records);

        if let Some(spool) = &mut self.spool
            && let Err(error) = spool.sync()
        {
            // When the sender stops, a record that may survive is better than none.
            if mode != SpillMode::Final {
                for record in records {
                    spool.release(record.id);
                }
            }
            return written.and(Err(error));
        }

        for UnsyncedRecord { position, id } in records {
            self.mark_spooled(&position, id);
        }
        written
    }

    /// Replaces an item's body with the synced record `id`.
    fn mark_spooled(&mut self, position: &Position<'_>, id: RecordId) {
        let Some(lane) = self.lanes.get_mut(position.key) else { return };
        let item = &mut lane.items[position.index];
        self.memory_bytes -= item.memory_bytes();
        lane.memory_bytes -= item.memory_bytes();

        if let Body::Memory(body) = std::mem::replace(&mut item.body, Body::Spooled(id)) {
            self.release(body.origin);
        }
    }

    /// Copies batches to the spool, and adds each copy to `records`.
    fn write_lanes<'k>(
        &mut self,
        keys: &'k [LaneKey],
        mode: SpillMode,
        records: &mut Vec<UnsyncedRecord<'k>>,
    ) -> io::Result<()> {
        let Some(spool) = &mut self.spool else { return Ok(()) };
        for key in keys {
            let Some(lane) = self.lanes.get(key) else { continue };
            for (index, item) in lane.items.iter().enumerate() {
                let Body::Memory(body) = &item.body else { continue };
                if spool.is_full() && mode == SpillMode::WithinBudget && item.is_only_in_memory() {
                    continue;
                }

                let id = spool.append(&encode_record(key, item, &body.compressed))?;
                records.push(UnsyncedRecord { position: Position { key, index }, id });
            }
        }
        Ok(())
    }

    /// Frees the space of a full spool that long-lived records pin, by moving them out of sparse segments.
    fn compact(&mut self) -> io::Result<()> {
        let Some(spool) = self.spool.as_mut().filter(|spool| spool.is_full()) else { return Ok(()) };
        let sparse = spool.sparse_segments();
        if sparse.is_empty() {
            return Ok(());
        }

        let mut copies = vec![];
        let mut items = self.lanes.values_mut().flat_map(|lane| &mut lane.items);
        let copied = items.try_for_each(|item| {
            // An unreadable record stays where it is, and is reported when it is due to be sent.
            if let Body::Spooled(id) = &mut item.body
                && sparse.contains(&id.segment)
                && let Ok(record) = spool.read(*id)
            {
                copies.push((id, spool.append(&record)?));
            }
            Ok(())
        });

        // Only a synced copy replaces its original. That includes the copies made before a write error.
        let synced = spool.sync();
        for (id, copy) in copies {
            let unused = if synced.is_ok() { std::mem::replace(id, copy) } else { copy };
            spool.release(unused);
        }
        copied.and(synced)
    }

    /// Evicts the oldest batches that free some capacity: one segment of a full spool, or else one batch if
    /// memory is full. Returns `false` if nothing was evicted.
    pub(super) fn evict(&mut self, limits: &[EvictionLimit], now: Instant) -> bool {
        let Some(victims) = self.choose_victims(limits) else { return false };

        let message = "server is not accepting entries and the spool is full";
        // Removing from the back keeps the other indices valid.
        for Position { key, index } in victims.into_iter().rev() {
            self.discard(key, index, DropReason::SpoolFull, message, now);
        }
        true
    }

    fn choose_victims<'k>(&self, limits: &'k [EvictionLimit]) -> Option<Vec<Position<'k>>> {
        let mut in_memory = vec![];
        let mut by_segment: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for EvictionLimit { lane: key, keep_from } in limits {
            let Some(lane) = self.lanes.get(key) else { continue };
            for (index, item) in lane.items.iter().enumerate() {
                if item.sequence >= *keep_from || item.request != NO_REQUEST {
                    continue;
                }
                let position = Position { key, index };
                match &item.body {
                    Body::Memory(_) => in_memory.push(position),
                    Body::Spooled(id) => by_segment.entry(id.segment).or_default().push(position),
                }
            }
        }

        if let Some(spool) = &self.spool
            && spool.is_full()
            && self.settings.max_spool_bytes > 0
        {
            // A segment is freed only if all its records are evicted.
            for (segment, candidates) in by_segment {
                if spool.live_records(segment) == candidates.len() as u64 {
                    return Some(candidates);
                }
            }
        }

        if !self.is_memory_full() {
            return None;
        }
        let oldest = in_memory.into_iter().min_by_key(|at| self.lanes[at.key].items[at.index].sequence)?;
        Some(vec![oldest])
    }

    /// Counts the unsent entries by where they are.
    pub(super) fn unsent(&self) -> Unsent {
        let items = self.lanes.values().flat_map(|lane| &lane.items);
        let discarded = items.filter(|item| item.is_only_in_memory()).map(|item| item.entries).sum();
        Unsent { spooled: self.entries - discarded, discarded }
    }

    fn report(&self, error: &io::Error) {
        if let Some(dir) = &self.settings.spool_dir {
            self.destination.observe(Event::SpoolFailed { dir, error });
        }
    }
}

/// Encodes a spool record: varints for the sequence number, entry count and payload size, the producer and
/// the tenant with varint lengths, and the request body.
fn encode_record(key: &LaneKey, item: &Item, body: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(body.len() + RECORD_PREFIX_CAPACITY);
    for number in [item.sequence, item.entries, item.bytes] {
        put_varint(&mut record, number);
    }
    for text in [&key.producer, &key.tenant] {
        put_varint(&mut record, text.len() as u64);
        record.extend_from_slice(text.as_bytes());
    }
    record.extend_from_slice(body);
    record
}

/// A decoded spool record.
struct Record<'r> {
    key: LaneKey,
    item: Item,
    body: &'r [u8],
}

fn decode_record(id: RecordId, mut rest: &[u8]) -> Option<Record<'_>> {
    let sequence = take_varint(&mut rest)?;
    let entries = take_varint(&mut rest)?;
    let bytes = take_varint(&mut rest)?;
    let producer = take_text(&mut rest)?;
    let tenant = take_text(&mut rest)?;

    let key = LaneKey { producer, tenant, stream: None };
    let item =
        Item { sequence, entries, bytes, failed_attempts: 0, request: NO_REQUEST, body: Body::Spooled(id) };
    Some(Record { key, item, body: rest })
}

fn take_text(rest: &mut &[u8]) -> Option<Arc<str>> {
    let length = usize::try_from(take_varint(rest)?).ok()?;
    let bytes = rest.split_off(..length)?;
    str::from_utf8(bytes).ok().map(Arc::from)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::sender::tests::{Server, spooling};
    use crate::split::tests::push;

    #[test]
    fn acknowledges_spilled_batch_only_after_successful_sync() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("spool");
        let now = Instant::now();
        let mut backlog = Backlog::open(Arc::new(Server::default()), spooling(&dir, 1 << 20), now);

        let keys = [LaneKey { producer: "job".into(), tenant: "".into(), stream: None }];
        let (sender, mut receipt) = oneshot::channel();
        let item = Item::new(push("", &[("a", "line")]), 1, Arc::new(Origin::Producer(sender)), now);
        backlog.append(keys[0].clone(), item, now);

        // Appending uses the open segment and succeeds. Syncing opens it by name and fails.
        backlog.spool.as_mut().unwrap().append(b"opens a segment").unwrap();
        let moved = root.path().join("moved");
        std::fs::rename(&dir, &moved).unwrap();
        backlog.spill(&keys, SpillMode::WithinBudget, now);
        assert_eq!(receipt.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(backlog.unsent().spooled, 0);

        std::fs::rename(&moved, &dir).unwrap();
        backlog.spill(&keys, SpillMode::WithinBudget, now + WRITE_RETRY_DELAY);
        assert_eq!(receipt.try_recv(), Ok(()));
        assert_eq!(backlog.memory_bytes, 0);
    }
}
