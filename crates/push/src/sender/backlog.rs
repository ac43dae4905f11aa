//! The unsent batches of one destination, in memory and in the spool.

use std::collections::{BTreeMap, VecDeque};
use std::io;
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

/// With more lanes, nothing is spooled, so that the memory budget bounds their number.
const MAX_LANES: usize = 20_000;

/// Delay before the spool is written to again after an error.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(5);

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
    /// The ID of the request in flight, or 0.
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

impl Item {
    pub(super) fn new(push: Push, sequence: u64, origin: Arc<Origin>, submitted_at: Instant) -> Self {
        let body = Body::Memory(Box::new(MemoryBody { compressed: push.batch.body, submitted_at, origin }));
        Self {
            sequence,
            entries: push.batch.entries,
            bytes: push.bytes,
            failed_attempts: 0,
            request: 0,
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

    fn segment(&self) -> Option<u32> {
        match &self.body {
            Body::Memory(_) => None,
            Body::Spooled(id) => Some(id.segment),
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
        let dir = settings.spool_dir.clone();
        let max_bytes = settings.max_spool_bytes;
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
        let Some(dir) = dir else { return backlog };
        let opened = Spool::open(&dir, max_bytes, |id, record| {
            if let Some((key, item, _)) = decode_record(id, record) {
                backlog.append(key, item, now);
            }
        });
        match opened {
            Ok(spool) => {
                if let bytes @ 1.. = spool.corrupt_bytes() {
                    backlog.report(&io::Error::other(format!(
                        "skipped {bytes} bytes of torn or corrupt records"
                    )));
                }
                backlog.spool = Some(spool);
            }
            Err(error) => {
                backlog.report(&error);
                (backlog.lanes, backlog.entries) = (BTreeMap::new(), 0);
            }
        }
        for lane in backlog.lanes.values_mut() {
            lane.items.make_contiguous().sort_by_key(|item| item.sequence);
        }
        backlog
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
    pub(super) fn append(&mut self, key: LaneKey, item: Item, now: Instant) -> &mut Lane {
        self.insert(key, usize::MAX, item, now)
    }

    /// Adds an item at `index`, or at the end if the lane is shorter.
    pub(super) fn insert(&mut self, key: LaneKey, index: usize, item: Item, now: Instant) -> &mut Lane {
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
        lane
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
        let mut next_index = index..;
        for (part_key, push) in parts {
            let part = Item::new(push, item.sequence, origin.clone(), submitted_at);
            let index = if part_key == *key { next_index.next() } else { None };
            let part = Item { failed_attempts: item.failed_attempts, ..part };
            self.insert(part_key, index.unwrap_or(usize::MAX), part, now);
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
            Some(Origin::Producer(receipt)) => drop(receipt.send(())),
            Some(Origin::Record(id)) => self.spool.iter_mut().for_each(|spool| spool.release(id)),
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
                let (.., body) = decode_record(*id, &record).ok_or(io::ErrorKind::InvalidData)?;
                record.slice_ref(body)
            }
        };
        let batch = EncodedBatch { entries: item.entries, body };
        Ok(Push { tenant: key.tenant.to_string(), batch, bytes: item.bytes })
    }

    /// Moves the batches of the given lanes from memory to the spool, as far as it has capacity.
    ///
    /// Parts of a record may exceed the budget, because writing them frees the record. So may all batches
    /// if `is_final` is set, because they would be lost otherwise.
    pub(super) fn spill(&mut self, keys: &[LaneKey], is_final: bool, now: Instant) {
        let is_paused = self.write_failed_at.is_some_and(|time| now < time + WRITE_RETRY_DELAY);
        let can_write = is_final || !is_paused && self.lanes.len() <= MAX_LANES;
        if keys.is_empty() || !can_write || self.settings.max_spool_bytes == 0 {
            return;
        }
        let mut origins = vec![];
        let written = self.compact().and_then(|()| self.write_lanes(keys, is_final, &mut origins));
        let result = written.and(self.spool.as_mut().map_or(Ok(()), Spool::sync));
        if let (Err(error), None) = (&result, self.write_failed_at) {
            self.report(error);
        }
        self.write_failed_at = result.err().map(|_| now);
        origins.into_iter().for_each(|origin| self.release(origin));
        if self.is_spool_full() && !std::mem::replace(&mut self.has_reported_full, true) {
            let message = format!("spool has reached its limit of {} bytes", self.settings.max_spool_bytes);
            self.report(&io::Error::new(io::ErrorKind::StorageFull, message));
        }
        self.has_reported_full &= self.spool_bytes() > self.settings.max_spool_bytes / 2;
    }

    /// Writes batches to the spool. The caller must sync it before it releases `origins`.
    fn write_lanes(
        &mut self,
        keys: &[LaneKey],
        is_final: bool,
        origins: &mut Vec<Arc<Origin>>,
    ) -> io::Result<()> {
        let Some(spool) = &mut self.spool else { return Ok(()) };
        for key in keys {
            let Some(lane) = self.lanes.get_mut(key) else { continue };
            for item in &mut lane.items {
                let Body::Memory(body) = &item.body else { continue };
                if spool.is_full() && !is_final && matches!(*body.origin, Origin::Producer(_)) {
                    continue;
                }
                let id = spool.append(&encode_record(key, item, &body.compressed))?;
                origins.push(body.origin.clone());
                self.memory_bytes -= item.memory_bytes();
                lane.memory_bytes -= item.memory_bytes();
                item.body = Body::Spooled(id);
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
        let mut moved = vec![];
        let mut items = self.lanes.values_mut().flat_map(|lane| &mut lane.items);
        let copied = items.try_for_each(|item| {
            // An unreadable record stays where it is, and is reported when it is due to be sent.
            if let Body::Spooled(id) = &mut item.body
                && sparse.contains(&id.segment)
                && let Ok(record) = spool.read(*id)
            {
                moved.push(std::mem::replace(id, spool.append(&record)?));
            }
            Ok(())
        });
        let result = copied.and(spool.sync());
        moved.into_iter().for_each(|id| spool.release(id));
        result
    }

    /// Evicts the oldest batches that free some capacity: one segment of a full spool, or else one batch if
    /// memory is full. `limits` has the lanes to evict from, each with the first sequence number to keep.
    /// Returns `false` if nothing was evicted.
    pub(super) fn evict(&mut self, limits: &[(LaneKey, u64)], now: Instant) -> bool {
        // The key and index of each candidate, grouped by segment. Batches in memory are under `None`.
        let mut candidates: BTreeMap<Option<u32>, Vec<(&LaneKey, usize)>> = BTreeMap::new();
        for (key, limit) in limits {
            let items = self.lanes.get(key).into_iter().flat_map(|lane| lane.items.iter().enumerate());
            for (index, item) in items.filter(|(_, item)| item.sequence < *limit && item.request == 0) {
                candidates.entry(item.segment()).or_default().push((key, index));
            }
        }
        let in_memory = candidates.remove(&None).filter(|_| self.is_memory_full()).into_iter().flatten();
        let oldest = in_memory.min_by_key(|(key, index)| self.lanes[*key].items[*index].sequence);
        let spool = self.spool.as_ref().filter(|spool| spool.is_full() && self.settings.max_spool_bytes > 0);
        let segment = candidates.into_iter().find_map(|(segment, items)| {
            (spool?.live_records(segment?) == items.len() as u64).then_some(items)
        });
        let Some(victims) = segment.or(oldest.map(|victim| vec![victim])) else { return false };
        for (key, index) in victims.into_iter().rev() {
            self.discard(
                key,
                index,
                DropReason::SpoolFull,
                "server is not accepting entries and the spool is full",
                now,
            );
        }
        true
    }

    /// Counts the unsent entries by where they are.
    pub(super) fn unsent(&self) -> Unsent {
        let items = self.lanes.values().flat_map(|lane| &lane.items);
        let is_lost = |item: &&Item| matches!(&item.body, Body::Memory(body) if matches!(*body.origin, Origin::Producer(_)));
        let discarded = items.filter(is_lost).map(|item| item.entries).sum();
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
    let mut record = Vec::with_capacity(body.len() + 128);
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

fn decode_record(id: RecordId, mut record: &[u8]) -> Option<(LaneKey, Item, &[u8])> {
    let rest = &mut record;
    let sequence = take_varint(rest)?;
    let entries = take_varint(rest)?;
    let bytes = take_varint(rest)?;
    let mut take_text = || {
        let length = usize::try_from(take_varint(rest)?).ok()?;
        std::str::from_utf8(rest.split_off(..length)?).ok().map(Arc::from)
    };
    let key = LaneKey { producer: take_text()?, tenant: take_text()?, stream: None };
    Some((
        key,
        Item { sequence, entries, bytes, failed_attempts: 0, request: 0, body: Body::Spooled(id) },
        record,
    ))
}
