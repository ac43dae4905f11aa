//! Reorder buffer for `delay_for`: delays entries so that late arrivals can be sent in timestamp order.

use std::collections::VecDeque;
use std::time::Duration;

use skald_model::LogEntry;
use skald_rpc::tail::{DroppedEntries, TailBatch, entry_bytes};
use tokio::time::Instant;

/// Delayed batches in arrival order, each with the time at which it is due.
#[derive(Debug)]
pub(super) struct ReorderBuffer {
    delay: Duration,
    max_bytes: usize,
    batches: VecDeque<(Instant, Vec<LogEntry>)>,
    bytes: usize,
    dropped: DroppedEntries,
}

impl ReorderBuffer {
    pub(super) fn new(delay: Duration, max_bytes: usize) -> Self {
        Self { delay, max_bytes, batches: VecDeque::new(), bytes: 0, dropped: DroppedEntries::default() }
    }

    /// Adds a batch that arrived at `now`.
    pub(super) fn add(&mut self, batch: TailBatch, now: Instant) {
        self.bytes += batch.entries.iter().map(entry_bytes).sum::<usize>();
        self.dropped.merge(batch.dropped);
        self.batches.push_back((now + self.delay, batch.entries));
    }

    /// Returns the time at which the first batch is due.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.batches.front().map(|b| b.0)
    }

    /// Removes and returns the due entries, oldest first. A batch is due after the delay, or earlier if the
    /// buffer exceeds `max_bytes`. Entries of later batches are included if they are not newer than the
    /// newest due entry.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<TailBatch> {
        let mut entries = Vec::new();
        while self.due_at().is_some_and(|at| at <= now || self.bytes > self.max_bytes) {
            let Some((_, due)) = self.batches.pop_front() else { break };
            self.bytes -= due.iter().map(entry_bytes).sum::<usize>();
            entries.extend(due);
        }
        let newest = entries.iter().map(|e| e.timestamp).max();
        if let Some(newest) = newest {
            for (_, batch) in &mut self.batches {
                let early = batch.extract_if(.., |e| e.timestamp <= newest);
                let before = entries.len();
                entries.extend(early);
                self.bytes -= entries[before..].iter().map(entry_bytes).sum::<usize>();
            }
            self.batches.retain(|(_, batch)| !batch.is_empty());
        }
        if entries.is_empty() && self.dropped.is_empty() {
            return None;
        }
        entries.sort_by_key(|e| e.timestamp);
        Some(TailBatch { entries, dropped: std::mem::take(&mut self.dropped) })
    }
}
