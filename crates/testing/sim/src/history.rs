//! The history of pushes and delete requests. It is the model that determines which entries a query must, may
//! and must not return.
//!
//! A delete request applies only to the entries that the cluster received before it, whatever the clocks
//! say. A deleted entry that is pushed again is therefore
//! visible again, and if a push races with a delete request, the model allows either outcome.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use skald_model::{EntryRef, Labels, Push, PushLabels, PushStream, TimeRange, Timestamp};

/// Values of the `app` label, one per stream.
pub const APPS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// A log entry. Its line contains its ID, so that query results can be checked entry by entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Unique within a run, and the index into [`History::entries`].
    pub id: u64,
    /// Index of the entry's stream in [`APPS`].
    pub app: usize,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
}

impl Entry {
    /// Returns the log line.
    pub fn line(&self) -> String {
        format!("entry {} of many", self.id)
    }

    /// Returns the structured metadata, which only every third entry has.
    fn metadata(&self) -> Labels {
        if self.id.is_multiple_of(3) {
            Labels::from_pairs([("number", self.id.to_string().as_str())])
        } else {
            Labels::empty()
        }
    }
}

/// Extracts the entry ID from a log line.
pub fn parse_entry_id(line: &[u8]) -> Option<u64> {
    str::from_utf8(line).ok()?.strip_circumfix("entry ", " of many")?.parse().ok()
}

/// Builds a push request for `entries`. Every third entry gets structured metadata.
pub fn build_push(entries: &[Entry]) -> Push {
    let mut body = Vec::new();
    let mut metadata = Vec::new();
    let mut push = Push::default();

    for (app, name) in APPS.iter().enumerate() {
        let start = push.entries.refs.len() as u32;
        for entry in entries.iter().filter(|e| e.app == app) {
            let line = entry.line();
            let pairs = entry.metadata();
            push.entries.refs.push(EntryRef {
                timestamp: entry.timestamp,
                line_start: body.len() as u32,
                line_len: line.len() as u32,
                metadata_start: metadata.len() as u32,
                metadata_len: pairs.packed().len() as u32,
            });
            body.extend_from_slice(line.as_bytes());
            metadata.extend_from_slice(pairs.packed());
        }

        let end = push.entries.refs.len() as u32;
        if end > start {
            let labels = PushLabels::Text(Bytes::from(format!("{{app=\"{name}\"}}")));
            push.streams.push(PushStream { labels, entries: start..end });
        }
    }

    push.entries.body = body.into();
    push.entries.metadata = metadata.into();
    push
}

/// The pushes and delete requests of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: Vec<EntryRecord>,
    /// Indexed like [`APPS`].
    deletes: [DeleteState; APPS.len()],
    /// Whether distributor clocks, which determine an entry's receive time, may be skewed.
    clock_skew: bool,
}

/// Summary of the delete requests for one stream.
#[derive(Clone, Copy, Debug, Default)]
struct DeleteState {
    /// Number of requests started so far.
    started: u32,
    /// Number of requests awaiting a response.
    in_flight: u32,
    /// Failed requests may still affect entries that are pushed before this time.
    uncertain_until: Timestamp,
}

/// An in-flight push. It remembers which of its entries an earlier delete request may have removed. These
/// become live again once the push is acknowledged, unless another delete request has started since.
#[derive(Clone, Debug, Default)]
pub struct PendingPush {
    /// Entry IDs, each with its stream's [`DeleteState::started`] at the start of the push.
    repushed: Vec<(u64, u32)>,
}

/// The history of one entry.
#[derive(Clone, Copy, Debug)]
pub struct EntryRecord {
    /// The entry.
    pub entry: Entry,
    /// Whether any push of the entry was acknowledged.
    pub acknowledged: bool,
    /// Number of started pushes that contain the entry.
    pub push_count: u32,
    /// The effect of delete requests on the entry.
    pub status: EntryStatus,
}

/// The effect of delete requests on an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryStatus {
    /// No delete request affects the entry. Once it is acknowledged, queries must return it.
    Live,
    /// The entry raced with a delete request, the request's outcome is unknown, or it may be lost. Queries may return it.
    Indeterminate,
    /// The entry was received before an accepted delete request. Later queries must not return it.
    Deleted,
}

/// The entries that a query must and must not return, as of its start.
#[derive(Clone, Debug)]
pub struct ExpectedIds {
    /// Sorted IDs of the entries that were acknowledged and not affected by a delete request.
    pub visible: Vec<u64>,
    /// Sorted IDs of the entries that were deleted.
    pub deleted: Vec<u64>,
}

impl ExpectedIds {
    fn was_visible(&self, id: u64) -> bool {
        self.visible.binary_search(&id).is_ok()
    }

    pub(crate) fn was_deleted(&self, id: u64) -> bool {
        self.deleted.binary_search(&id).is_ok()
    }
}

/// The valid results of counting a stream's entries.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountBounds {
    /// Number of entries that must be counted.
    pub min: u64,
    /// Number of entries that may be counted.
    pub max: u64,
}

const SECOND: i64 = 1_000_000_000;
/// Upper bound on the injected clock skew, in nanoseconds.
const MAX_CLOCK_SKEW: i64 = 30 * SECOND;

impl History {
    /// Registers a new entry that has not been pushed yet.
    pub fn new_entry(&mut self, app: usize, timestamp: Timestamp) -> Entry {
        let entry = Entry { id: self.entries.len() as u64, app, timestamp };
        self.entries.push(EntryRecord {
            entry,
            acknowledged: false,
            push_count: 0,
            status: EntryStatus::Live,
        });
        entry
    }

    /// Records the start of a push of `entries`.
    pub fn begin_push(&mut self, entries: &[Entry], now: Timestamp) -> PendingPush {
        let mut push = PendingPush::default();
        for entry in entries {
            let record = &mut self.entries[entry.id as usize];
            let deletes = &self.deletes[entry.app];
            record.push_count += 1;
            if deletes.in_flight > 0 || deletes.uncertain_until > now {
                record.status = EntryStatus::Indeterminate;
            } else if record.status != EntryStatus::Live {
                record.status = EntryStatus::Indeterminate;
                push.repushed.push((entry.id, deletes.started));
            }
        }
        push
    }

    /// Widens the uncertainty window after a failed delete request to account for skewed clocks.
    pub fn allow_clock_skew(&mut self) {
        self.clock_skew = true;
    }

    /// Records the start of a delete request for `app`. Returns the IDs of the entries that it definitely
    /// deletes if it is accepted.
    pub fn begin_delete(&mut self, app: usize) -> Vec<u64> {
        self.deletes[app].started += 1;
        self.deletes[app].in_flight += 1;

        let mut affected = Vec::new();
        for record in self.entries.iter_mut().filter(|r| r.entry.app == app && r.push_count > 0) {
            // If the entry was pushed more than once, a delayed duplicate may arrive after the request.
            if record.acknowledged && record.push_count == 1 && record.status != EntryStatus::Indeterminate {
                affected.push(record.entry.id);
            }
            if record.status == EntryStatus::Live {
                record.status = EntryStatus::Indeterminate;
            }
        }
        affected
    }

    /// Records that a delete request failed. It may be in effect without the ingesters knowing, and then also
    /// applies to later pushes, until the clock of every distributor has passed it.
    pub fn fail_delete(&mut self, app: usize, now: Timestamp) {
        let deletes = &mut self.deletes[app];
        deletes.in_flight -= 1;
        deletes.uncertain_until = now + if self.clock_skew { 2 * MAX_CLOCK_SKEW } else { 2 * SECOND };
    }

    /// Records the success of a delete request that definitely deleted the entries in `deleted`.
    pub fn end_delete(&mut self, app: usize, deleted: &[u64]) {
        self.deletes[app].in_flight -= 1;
        for id in deleted {
            let record = &mut self.entries[*id as usize];
            if record.push_count == 1 {
                record.status = EntryStatus::Deleted;
            }
        }
    }

    /// Allows the entries in `period` to be missing from now on.
    pub(crate) fn allow_loss(&mut self, period: TimeRange) {
        for record in &mut self.entries {
            if record.status == EntryStatus::Live && period.contains(record.entry.timestamp) {
                record.status = EntryStatus::Indeterminate;
            }
        }
    }

    /// Returns the sorted IDs of the entries that queries must not return.
    pub fn deleted(&self) -> Vec<u64> {
        self.ids_where(|r| r.status == EntryStatus::Deleted)
    }

    /// Returns `true` if no delete request affects the entry.
    pub fn is_live(&self, id: u64) -> bool {
        self.entries[id as usize].status == EntryStatus::Live
    }

    fn ids_where(&self, predicate: impl Fn(&EntryRecord) -> bool) -> Vec<u64> {
        self.entries.iter().filter(|r| predicate(r)).map(|r| r.entry.id).collect()
    }

    /// Records that a push of `entries` was acknowledged.
    pub fn acknowledge(&mut self, entries: &[Entry], push: &PendingPush) {
        for entry in entries {
            self.entries[entry.id as usize].acknowledged = true;
        }

        for (id, deletes_started) in &push.repushed {
            let record = &mut self.entries[*id as usize];
            if self.deletes[record.entry.app].started == *deletes_started {
                record.status = EntryStatus::Live;
            }
        }
    }

    /// Returns the records of all entries, indexed by ID.
    pub fn entries(&self) -> &[EntryRecord] {
        &self.entries
    }

    /// Returns the sorted IDs of the acknowledged entries.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.ids_where(|r| r.acknowledged)
    }

    /// Returns the sorted IDs of the entries that queries must return.
    pub fn visible(&self) -> Vec<u64> {
        self.ids_where(|r| r.acknowledged && r.status == EntryStatus::Live)
    }

    /// Returns `true` if an entry with this ID, timestamp and stream was pushed.
    pub fn was_pushed(&self, entry: &Entry) -> bool {
        self.entries.get(entry.id as usize).is_some_and(|r| r.push_count > 0 && r.entry == *entry)
    }

    /// Returns the entries that a query starting now must and must not return.
    pub fn expected_ids(&self) -> ExpectedIds {
        ExpectedIds { visible: self.visible(), deleted: self.deleted() }
    }

    /// Returns the valid entry counts per stream in `range`. `expected` is the result of
    /// [`Self::expected_ids`] at the start of the query.
    pub fn count_bounds(
        &self,
        expected: &ExpectedIds,
        range: &RangeInclusive<Timestamp>,
    ) -> BTreeMap<&'static str, CountBounds> {
        let mut bounds = BTreeMap::from(APPS.map(|app| (app, CountBounds::default())));
        for &EntryRecord { entry, push_count, status, .. } in &self.entries {
            if push_count == 0 || !range.contains(&entry.timestamp) {
                continue;
            }

            let is_required = status == EntryStatus::Live && expected.was_visible(entry.id);
            let is_forbidden = status == EntryStatus::Deleted && expected.was_deleted(entry.id);
            let stream_bounds = bounds.entry(APPS[entry.app]).or_default();
            if is_required {
                stream_bounds.min += 1;
            }
            if !is_forbidden {
                stream_bounds.max += 1;
            }
        }
        bounds
    }
}
