//! Reorder buffer for `delay_for`: delays entries so that late arrivals can be sent in timestamp order.

use std::collections::VecDeque;
use std::time::Duration;

use skald_model::{LogEntry, Timestamp};
use skald_rpc::tail::{DroppedEntries, TailBatch, entry_bytes};
use tokio::time::Instant;

/// Delayed batches in arrival order, each with the time at which it is due.
#[derive(Debug)]
pub(super) struct ReorderBuffer {
    delay: Duration,
    max_bytes: usize,
    batches: VecDeque<DelayedBatch>,
    bytes: usize,
    dropped: DroppedEntries,
}

#[derive(Debug)]
struct DelayedBatch {
    due_at: Instant,
    entries: Vec<LogEntry>,
}

impl ReorderBuffer {
    pub(super) fn new(delay: Duration, max_bytes: usize) -> Self {
        Self { delay, max_bytes, batches: VecDeque::new(), bytes: 0, dropped: DroppedEntries::default() }
    }

    /// Adds a batch that arrived at `now`.
    pub(super) fn add(&mut self, batch: TailBatch, now: Instant) {
        self.bytes += total_bytes(&batch.entries);
        self.dropped.merge(batch.dropped);
        self.batches.push_back(DelayedBatch { due_at: now + self.delay, entries: batch.entries });
    }

    /// Returns the time at which the first batch is due.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.batches.front().map(|batch| batch.due_at)
    }

    /// Removes and returns the due entries, oldest first. A batch is due after the delay, or earlier if the
    /// buffer exceeds `max_bytes`. Entries of later batches are included if they are not newer than the
    /// newest due entry.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<TailBatch> {
        let mut entries = Vec::new();
        while let Some(batch) =
            self.batches.pop_front_if(|batch| batch.due_at <= now || self.bytes > self.max_bytes)
        {
            self.bytes -= total_bytes(&batch.entries);
            entries.extend(batch.entries);
        }
        if let Some(newest) = entries.iter().map(|entry| entry.timestamp).max() {
            self.take_until(newest, &mut entries);
        }

        if entries.is_empty() && self.dropped.is_empty() {
            return None;
        }
        entries.sort_by_key(|e| e.timestamp);
        Some(TailBatch { entries, dropped: std::mem::take(&mut self.dropped) })
    }

    /// Moves the entries up to the timestamp `newest` to `taken`, whether or not they are due.
    fn take_until(&mut self, newest: Timestamp, taken: &mut Vec<LogEntry>) {
        for batch in &mut self.batches {
            for entry in batch.entries.extract_if(.., |entry| entry.timestamp <= newest) {
                self.bytes -= entry_bytes(&entry);
                taken.push(entry);
            }
        }
        self.batches.retain(|batch| !batch.entries.is_empty());
    }
}

fn total_bytes(entries: &[LogEntry]) -> usize {
    entries.iter().map(entry_bytes).sum()
}
