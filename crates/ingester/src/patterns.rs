//! Log pattern mining at ingestion time, for Grafana Logs Drilldown.
//!
//! Acknowledged batches are passed by reference through a bounded queue to a single mining task, so pushes
//! never block on it. The task samples lines down to a maximum rate and weights the counts to compensate.
//! Templates and counts share a memory budget.
//!
//! The state is saved periodically to a file in the WAL directory, together with the last mined LSN. After a
//! restart, WAL replay mines only the later records.

#[doc(hidden)]
pub mod bench;
mod counts;
mod drain;
mod file;
mod miner;
mod sampler;
#[cfg(test)]
mod tests;
mod tokenizer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{Batch, Result, Selector, StreamId, TenantId, TimeRange, Timestamp};
use skald_rpc::patterns::PatternSeries;
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::{CancellationToken, Clock};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use crate::metrics::PatternMetrics;
use crate::segment::BufferedBatch;
use crate::table::Table;
use crate::wal::Lsn;
pub(crate) use miner::{Miner, MiningStats};

/// The `pattern_ingester` configuration section. Settings with a Loki equivalent use Loki's name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Whether pattern mining is enabled.
    pub enabled: bool,
    /// Maximum number of patterns per service. Beyond it, the least recently used pattern is evicted.
    pub max_clusters: usize,
    /// How long counts are retained.
    #[serde(with = "skald_runtime::units::duration")]
    pub retain_for: Duration,
    /// Memory budget for the patterns and counts of all tenants. Near the limit, counts are downsampled
    /// first, and then the least frequent series are evicted.
    #[serde(with = "skald_runtime::units::bytes")]
    pub max_bytes: u64,
    /// Maximum number of lines mined per second across all tenants. Higher values use more CPU (about 2 µs
    /// per line) and give more accurate counts for high-volume services.
    pub max_lines_per_second: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: true,
            max_clusters: 300,
            retain_for: Duration::from_secs(3 * 3600),
            max_bytes: 32 << 20,
            max_lines_per_second: 5_000,
        }
    }
}

/// Capacity of the mining queue. Batches that do not fit are skipped; the next batch's weight compensates.
const MAX_QUEUED_BATCHES: usize = 512;
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// Interval at which counts are compacted and saved. A crash loses the counts of entries that were both mined
/// and flushed since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// Entries further in the future than this are not counted.
const MAX_FUTURE_NANOS: i64 = 600 * SECOND;
/// The mining task yields to the runtime after this many lines.
const LINES_PER_YIELD: u64 = 256;
/// Upper bound on the weight that compensates for skipped batches.
const MAX_BATCH_WEIGHT: u64 = 1000;

/// An ingester's pattern miner, with its input queue and its persistence.
#[derive(Debug)]
pub(crate) struct Patterns {
    miner: Mutex<Miner>,
    queue: mpsc::Sender<QueuedBatch>,
    queue_memory: MemoryBudget,
    /// Lines of skipped batches that no later batch has compensated for yet.
    skipped_lines: AtomicU64,
    /// The last LSN included in the state that was loaded at startup.
    saved_lsn: Lsn,
    file: Option<PathBuf>,
    /// Serializes writes to `file`.
    save_lock: Mutex<()>,
    /// Set if `file` may contain patterns from deleted lines.
    needs_rewrite: AtomicBool,
    metrics: PatternMetrics,
}

/// The receiving end of the mining queue.
pub(crate) type MiningQueue = mpsc::Receiver<QueuedBatch>;

/// A batch in the mining queue.
#[derive(Debug)]
pub(crate) struct QueuedBatch {
    tenant: TenantId,
    buffered: Arc<BufferedBatch>,
    _reservation: Reservation,
}

impl Patterns {
    /// Loads the state saved in `dir`, if any. If `dir` is `None`, patterns are not persisted.
    pub(crate) fn open(
        config: &Config,
        dir: Option<&Path>,
        metrics: &PatternMetrics,
    ) -> (Arc<Self>, MiningQueue) {
        let file = dir.map(file::path);
        let saved = file.as_ref().and_then(|file| load(file, config));
        let miner = saved.unwrap_or_else(|| Miner::new(config.clone()));
        let (queue, receiver) = mpsc::channel(MAX_QUEUED_BATCHES);
        let patterns = Self {
            saved_lsn: miner.lsn,
            miner: Mutex::new(miner),
            queue,
            queue_memory: MemoryBudget::new(MAX_QUEUED_BYTES),
            skipped_lines: AtomicU64::new(0),
            save_lock: Mutex::default(),
            needs_rewrite: AtomicBool::new(false),
            file,
            metrics: metrics.clone(),
        };
        (Arc::new(patterns), receiver)
    }

    /// Queues a batch for mining without blocking. Skips the batch if the queue is full.
    pub(crate) fn enqueue(&self, tenant: &TenantId, buffered: &Arc<BufferedBatch>) {
        let wrap =
            |_reservation| QueuedBatch { tenant: tenant.clone(), buffered: buffered.clone(), _reservation };
        // Without the cap, a client that sends only large batches would get no patterns.
        let bytes = buffered.reserved_bytes().min(MAX_QUEUED_BYTES);
        let queued = self.queue_memory.try_reserve(bytes).map(wrap);
        if queued.is_none_or(|queued| self.queue.try_send(queued).is_err()) {
            let lines = buffered.batch.entries.refs.len() as u64;
            self.skipped_lines.fetch_add(lines, Ordering::Relaxed);
            self.metrics.skipped_batches.inc();
        }
    }

    /// Queues a replayed batch, unless the saved state already includes it.
    pub(crate) fn enqueue_replayed(&self, tenant: &TenantId, buffered: &Arc<BufferedBatch>) {
        if buffered.lsn > self.saved_lsn {
            self.enqueue(tenant, buffered);
        }
    }

    /// Mines queued batches, and periodically compacts and saves the counts. On cancellation, drains the
    /// queue and saves once more.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut queue: MiningQueue,
        clock: Arc<dyn Clock>,
        token: CancellationToken,
    ) {
        let mut ticker = interval(SAVE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = token.cancelled() => break,
                _ = ticker.tick() => self.clone().compact_and_save(clock.now()).await,
                Some(queued) = queue.recv() => self.mine_batch(&queued, clock.now()).await,
            }
        }
        while let Ok(queued) = queue.try_recv() {
            self.mine_batch(&queued, clock.now()).await;
        }
        self.compact_and_save(clock.now()).await;
    }

    /// Drops the tenant's patterns that may contain text from deleted lines.
    pub(crate) async fn apply_deletes(&self, tenant: &TenantId, table: &dyn Table) -> Result<()> {
        let deletes = table.delete_requests(tenant).await?;
        if !deletes.is_empty() && self.miner.lock().apply_deletes(tenant, &deletes) {
            self.needs_rewrite.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Applies all tenants' delete requests every `period`, and rewrites the file if any pattern was dropped.
    pub(crate) async fn run_delete_loop(
        self: Arc<Self>,
        table: Arc<dyn Table>,
        clock: Arc<dyn Clock>,
        period: Duration,
    ) {
        loop {
            tokio::time::sleep(period).await;
            let tenants: Vec<_> = self.miner.lock().tenants.keys().cloned().collect();
            for tenant in tenants {
                if let Err(error) = self.apply_deletes(&tenant, &*table).await {
                    tracing::debug!(%tenant, %error, "failed to apply delete requests to patterns");
                }
            }
            if self.needs_rewrite.swap(false, Ordering::Relaxed) {
                self.clone().compact_and_save(clock.now()).await;
            }
        }
    }

    async fn mine_batch(&self, queued: &QueuedBatch, now: Timestamp) {
        let QueuedBatch { tenant, buffered, .. } = queued;
        let mut total = MiningStats::default();
        let weight = self.batch_weight(&buffered.batch);
        let received = buffered.stamp.second;
        let mut lines_since_yield = 0;
        for stream in &buffered.batch.streams {
            let mined = self.miner.lock().mine(tenant, &buffered.batch, stream, received, now, weight);
            total.lines += mined.lines;
            total.sampled_out += mined.sampled_out;
            total.dropped += mined.dropped;
            lines_since_yield += mined.lines;
            if lines_since_yield >= LINES_PER_YIELD {
                lines_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        let bytes = {
            let mut miner = self.miner.lock();
            miner.lsn = miner.lsn.max(buffered.lsn);
            miner.memory_bytes()
        };
        self.metrics.lines.with_label_values(&["mined"]).inc_by(total.lines);
        self.metrics.lines.with_label_values(&["sampled_out"]).inc_by(total.sampled_out);
        self.metrics.lines.with_label_values(&["refused"]).inc_by(total.dropped);
        self.metrics.bytes.set(bytes as i64);
    }

    /// Returns the weight of each line in `batch`, which compensates for batches skipped since the last call.
    fn batch_weight(&self, batch: &Batch) -> u64 {
        let skipped = self.skipped_lines.swap(0, Ordering::Relaxed);
        let lines = (batch.entries.refs.len() as u64).max(1);
        (1 + skipped / lines).min(MAX_BATCH_WEIGHT)
    }

    async fn compact_and_save(self: Arc<Self>, now: Timestamp) {
        let save_task = skald_runtime::blocking(move || {
            let _guard = self.save_lock.lock();
            let encoded = {
                let mut miner = self.miner.lock();
                miner.compact(now);
                self.metrics.bytes.set(miner.memory_bytes() as i64);
                self.file.as_ref().map(|file| (file, file::encode(&miner)))
            };
            if let Some((file, encoded)) = encoded
                && let Err(error) = skald_runtime::replace_file(file, &encoded)
            {
                tracing::warn!(%error, file = %file.display(), "failed to save patterns");
            }
        });
        if save_task.await.is_err() {
            tracing::error!("pattern save task panicked");
        }
    }

    /// Returns the streams that match `selector`, with their line counts in `range`.
    pub(crate) fn streams(
        &self,
        tenant: &TenantId,
        selector: &Selector,
        range: TimeRange,
    ) -> Vec<(StreamId, u64)> {
        self.miner.lock().streams(tenant, selector, range)
    }

    /// Returns the patterns of the streams that match `selector`. See [`Miner::patterns`].
    pub(crate) fn patterns(
        &self,
        tenant: &TenantId,
        selector: &Selector,
        range: TimeRange,
        step: i64,
        exclude: &[StreamId],
    ) -> Vec<PatternSeries> {
        self.miner.lock().patterns(tenant, selector, range, step, exclude)
    }
}

/// Loads the saved state. Returns `None` if the file is missing, unreadable or corrupt.
fn load(file: &Path, config: &Config) -> Option<Miner> {
    let bytes = std::fs::read(file).ok()?;
    let miner = file::decode(&bytes, config);
    if miner.is_none() {
        tracing::warn!(file = %file.display(), "failed to decode patterns file, starting from scratch");
    }
    miner
}
