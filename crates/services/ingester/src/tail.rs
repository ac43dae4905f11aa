//! Live tailing: fans out each ingested batch, by reference, to the tails of its tenant.
//!
//! A push costs one atomic load if there are no tails, and otherwise one `Arc` clone per tail of its tenant.
//! A task per tail evaluates the selector, line filters and pipeline. Tails never apply backpressure to
//! pushes: when an inbox or output buffer is full, entries are dropped and reported to the client.
//!
//! A push checks for tails under the tenant's lock, before its entries become visible. A client that
//! subscribes and then queries therefore sees every entry in the tail or in the query result.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use skald_logql::LogQuery;
use skald_model::{
    Batch, BatchStream, EntryHash, EntryRef, Error, LineFilter, LogEntry, QueryBounds, Result, TenantId,
};
use skald_rpc::tail::{DroppedEntries, DroppedEntry, TailWriter};
use skald_runtime::CancellationToken;
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::pool::WorkPool;
use tokio::sync::mpsc;

use crate::memtable::BufferedBatch;
use crate::metrics::Metrics;
use crate::query::Stages;

/// Maximum number of batches queued for one tail.
const MAX_INBOX_BATCHES: usize = 256;
/// A tail emits its matches and yields to the runtime after scanning this many entries.
const MAX_CHUNK_ENTRIES: usize = 512;
/// A chunk also ends after this many output bytes, because a pipeline can expand short lines.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// The active tails of all tenants.
#[derive(Debug, Default)]
pub(crate) struct TailRegistry {
    /// Total number of tails. Lets a push skip the lock when there are none.
    count: AtomicUsize,
    next_id: AtomicU64,
    closed: AtomicBool,
    by_tenant: RwLock<FxHashMap<TenantId, Vec<Arc<Inbox>>>>,
}

/// The sending half of a tail's input queue.
#[derive(Debug)]
struct Inbox {
    id: u64,
    sender: mpsc::Sender<QueuedBatch>,
    memory: MemoryBudget,
    dropped: Arc<Mutex<DroppedEntries>>,
}

/// A batch in a tail's inbox.
#[derive(Debug)]
struct QueuedBatch {
    buffered: Arc<BufferedBatch>,
    _reservation: Reservation,
}

/// The receiving half of a tail's input queue.
pub(crate) struct InboxReceiver {
    receiver: mpsc::Receiver<QueuedBatch>,
    /// Entries dropped because the inbox was full.
    dropped: Arc<Mutex<DroppedEntries>>,
}

/// A tail's registration. Unsubscribes on drop.
pub(crate) struct Subscription {
    tails: Arc<TailRegistry>,
    tenant: TenantId,
    id: u64,
    metrics: Metrics,
}

impl TailRegistry {
    /// Registers a tail whose inbox holds at most `max_bytes`. Fails if the tenant already has `max_tails`
    /// tails or the registry is closed.
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        tenant: &TenantId,
        max_tails: usize,
        max_bytes: usize,
        metrics: &Metrics,
    ) -> Result<(Subscription, InboxReceiver)> {
        let (sender, receiver) = mpsc::channel(MAX_INBOX_BATCHES);
        let dropped = Arc::<Mutex<DroppedEntries>>::default();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);

        let mut by_tenant = self.by_tenant.write();
        if self.closed.load(Ordering::Relaxed) {
            return Err(Error::unavailable("ingester is shutting down"));
        }
        let tail_count = by_tenant.get(tenant).map_or(0, Vec::len);
        if tail_count >= max_tails {
            return Err(Error::invalid(format!(
                "max concurrent tail requests limit exceeded, count > limit ({} > {max_tails})",
                tail_count + 1
            )));
        }

        let inbox = Inbox { id, sender, memory: MemoryBudget::new(max_bytes), dropped: dropped.clone() };
        by_tenant.entry(tenant.clone()).or_default().push(Arc::new(inbox));
        // Increment under the lock, so that the counter is never below the number of tails in the map.
        self.count.fetch_add(1, Ordering::SeqCst);
        metrics.tails.inc();

        let subscription =
            Subscription { tails: self.clone(), tenant: tenant.clone(), id, metrics: metrics.clone() };
        Ok((subscription, InboxReceiver { receiver, dropped }))
    }

    /// Returns `true` if the tenant has at least one tail.
    pub(crate) fn has_tail(&self, tenant: &TenantId) -> bool {
        self.count.load(Ordering::SeqCst) > 0 && self.by_tenant.read().contains_key(tenant)
    }

    /// Sends a batch to all tails of the tenant.
    pub(crate) fn publish(&self, tenant: &TenantId, buffered: &Arc<BufferedBatch>) {
        for inbox in self.by_tenant.read().get(tenant).into_iter().flatten() {
            inbox.send_or_drop(buffered);
        }
    }

    /// Closes all tails and rejects new subscriptions.
    pub(crate) fn close(&self) {
        let mut by_tenant = self.by_tenant.write();
        self.closed.store(true, Ordering::Relaxed);
        let inboxes = std::mem::take(&mut *by_tenant);
        let closed_count = inboxes.values().map(Vec::len).sum::<usize>();
        self.count.fetch_sub(closed_count, Ordering::SeqCst);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_tenant.read().values().map(Vec::len).sum()
    }
}

impl Inbox {
    fn send_or_drop(&self, buffered: &Arc<BufferedBatch>) {
        // Cap the reservation, so that an oversized batch still fits into an empty inbox.
        let bytes = buffered.reserved_bytes().min(self.memory.total());
        if let Some(reservation) = self.memory.try_reserve(bytes) {
            let queued = QueuedBatch { buffered: buffered.clone(), _reservation: reservation };
            if self.sender.try_send(queued).is_ok() {
                return;
            }
        }

        let mut dropped = self.dropped.lock();
        for stream in &buffered.batch.streams {
            let Some(first) = buffered.batch.stream_entries(stream).first() else { continue };
            // `add` counts the first entry and may keep it as a sample. The others are only counted.
            dropped.add(first.timestamp, &stream.labels);
            dropped.count += stream.entries.len() as u64 - 1;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.metrics.tails.dec();
        let mut by_tenant = self.tails.by_tenant.write();
        let Some(inboxes) = by_tenant.get_mut(&self.tenant) else { return };
        let Some(index) = inboxes.iter().position(|inbox| inbox.id == self.id) else { return };

        inboxes.swap_remove(index);
        if inboxes.is_empty() {
            by_tenant.remove(&self.tenant);
        }
        self.tails.count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Evaluates a tail's query: inline if it is cheap, and otherwise on the query thread pool.
pub(crate) struct TailExecutor {
    pub(crate) pool: Arc<WorkPool>,
    pub(crate) tenant: TenantId,
    pub(crate) bounds: QueryBounds,
}

/// The matches of one chunk, and the state with which the tail continues.
struct ProcessedChunk {
    entries: Vec<LogEntry>,
    evaluator: TailEvaluator,
    position: BatchPosition,
}

impl TailExecutor {
    /// Runs [`TailEvaluator::next_chunk`]. Also fails if the thread pool does, for example at shutdown.
    ///
    /// The evaluator is moved in and returned in the result, because the work may run on another thread.
    async fn process_chunk(
        &self,
        mut evaluator: TailEvaluator,
        buffered: Arc<BufferedBatch>,
        mut position: BatchPosition,
    ) -> Result<ProcessedChunk> {
        let is_cheap = evaluator.is_cheap();
        let bounds = self.bounds;

        let process = self.pool.run_inline_if(is_cheap, &self.tenant, move |cancellation| {
            evaluator.stages.set_bounds(bounds, cancellation);
            let entries = evaluator.next_chunk(&buffered.batch, &mut position)?;
            Ok(ProcessedChunk { entries, evaluator, position })
        });

        process.await
    }
}

/// Runs one tail: reads batches from the inbox and writes the matching entries to `writer`. Ends when the
/// client disconnects, the registry is closed, or the query fails.
pub(crate) async fn run(
    mut inbox: InboxReceiver,
    query: LogQuery,
    writer: TailWriter,
    metrics: Metrics,
    executor: TailExecutor,
    token: CancellationToken,
) {
    let mut evaluator = TailEvaluator::new(query);
    loop {
        let received = tokio::select! {
            biased;
            () = token.cancelled() => None,
            received = inbox.receiver.recv() => received,
        };
        let Some(queued) = received else { return };

        let mut position = BatchPosition { stream: 0, entry: 0 };
        while position.stream < queued.buffered.batch.streams.len() && writer.has_reader() {
            let result = tokio::select! {
                biased;
                () = token.cancelled() => return,
                result = executor.process_chunk(evaluator, queued.buffered.clone(), position) => result,
            };
            let chunk = match result {
                Ok(chunk) => chunk,
                Err(error) => return writer.fail(error),
            };
            evaluator = chunk.evaluator;
            position = chunk.position;

            if !chunk.entries.is_empty() {
                metrics.tail_dropped_entries.inc_by(writer.write(chunk.entries));
            }
            tokio::task::yield_now().await;
        }
        drop(queued);

        let dropped = std::mem::take(&mut *inbox.dropped.lock());
        let dropped = evaluator.filter_dropped(dropped);
        if !dropped.is_empty() {
            metrics.tail_dropped_entries.inc_by(dropped.count);
            writer.add_dropped(dropped);
        }
    }
}

/// The next entry to scan in a batch.
#[derive(Clone, Copy)]
struct BatchPosition {
    stream: usize,
    entry: usize,
}

/// A tail's query and its pipeline state.
struct TailEvaluator {
    query: LogQuery,
    stages: Stages,
}

/// The matching entries of one chunk.
#[derive(Default)]
struct Matches {
    /// Copies of their lines. Otherwise a single line waiting for a slow client would keep the whole push body
    /// in memory.
    lines: Vec<u8>,
    /// Each entry, still without its line, and the range of that in `lines`.
    entries: Vec<(LogEntry, std::ops::Range<usize>)>,
}

impl Matches {
    fn into_entries(self) -> Vec<LogEntry> {
        let lines = Bytes::from(self.lines);
        self.entries
            .into_iter()
            .map(|(entry, range)| LogEntry { line: lines.slice(range), ..entry })
            .collect()
    }
}

impl TailEvaluator {
    fn new(query: LogQuery) -> Self {
        let stages = Stages::new(&query);
        Self { query, stages }
    }

    /// Returns `true` if the query has no pipeline and only substring filters.
    fn is_cheap(&self) -> bool {
        let mut filters = self.query.predicate.all.iter();
        self.query.pipeline.is_none()
            && filters.all(|filter| matches!(filter, LineFilter::Contains(_) | LineFilter::NotContains(_)))
    }

    /// Scans the next chunk of `batch` and returns the matching entries.
    fn next_chunk(&mut self, batch: &Batch, position: &mut BatchPosition) -> Result<Vec<LogEntry>> {
        let mut matches = Matches::default();
        // Each stream also counts as one entry, so that a batch of many unmatched streams is chunked too.
        let mut remaining = MAX_CHUNK_ENTRIES;

        while remaining > 0
            && let Some(stream) = batch.streams.get(position.stream)
        {
            let entries = &batch.stream_entries(stream)[position.entry..];
            if position.entry == 0 && !self.query.selector.matches(stream.labels.as_ref()) {
                position.stream += 1;
                remaining -= 1;
                continue;
            }
            // Like Loki, a query reports an invalid pipeline stage only once a stream matches its selector.
            if let Some(error) = &self.query.deferred_error {
                return Err(error.clone().into());
            }

            for entry in entries {
                if remaining == 0 || matches.lines.len() >= MAX_CHUNK_BYTES {
                    return Ok(matches.into_entries());
                }
                self.evaluate_entry(batch, stream, entry, &mut matches)?;
                position.entry += 1;
                remaining -= 1;
            }

            position.stream += 1;
            position.entry = 0;
            remaining = remaining.saturating_sub(1);
        }
        Ok(matches.into_entries())
    }

    /// Adds `entry` to `matches` if it passes the line filters and the pipeline.
    #[inline]
    fn evaluate_entry(
        &mut self,
        batch: &Batch,
        stream: &BatchStream,
        entry: &EntryRef,
        matches: &mut Matches,
    ) -> Result<()> {
        let line = batch.entries.line(entry);
        let metadata = batch.entries.metadata(entry);
        if !self.query.predicate.matches(line) {
            return Ok(());
        }

        let start = entry.line_start as usize;
        let shared = batch.entries.body.slice(start..start + line.len());
        let processed = self.stages.process(entry.timestamp, &shared, &stream.labels, metadata)?;
        let Some(processed) = processed else { return Ok(()) };

        let line_start = matches.lines.len();
        matches.lines.extend_from_slice(&processed.line);
        let matched = LogEntry {
            timestamp: entry.timestamp,
            line: Bytes::new(),
            labels: processed.labels,
            stream: stream.id,
            identity: EntryHash::new(entry.timestamp, line, metadata),
            // Marks the entry as unflushed.
            sequence: u32::MAX,
        };
        matches.entries.push((matched, line_start..matches.lines.len()));
        Ok(())
    }

    /// Restricts a report of dropped entries to the streams that match the selector.
    ///
    /// The report holds a total count, and the labels of a few dropped entries as samples. It has no lines,
    /// so line filters cannot be applied. The count is therefore an estimate: it stays unchanged if any
    /// sample matches, and becomes 0 otherwise. If an access policy restricts the client to some streams, only
    /// the matching samples are counted, because the total would reveal the volume of the other streams.
    fn filter_dropped(&self, dropped: DroppedEntries) -> DroppedEntries {
        let listed: Vec<DroppedEntry> = dropped
            .samples
            .into_iter()
            .filter(|sample| self.query.selector.matches(sample.labels.as_ref()))
            .collect();
        let uses_total = !listed.is_empty() && self.query.selector.policy.is_unrestricted();
        DroppedEntries {
            count: if uses_total { dropped.count } else { listed.len() as u64 },
            samples: listed,
        }
    }
}
