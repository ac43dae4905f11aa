//! Patterns of lines, found while entries come in, for Grafana's Logs Drilldown.
//!
//! Acknowledged batches go by reference through a bounded queue to one task. Pushes never wait for it. The task looks
//! at a bounded number of lines a second, each of which stands for those that were left out. Templates and counts have
//! a budget of bytes. A file beside the log keeps them over restarts. It tells the last log record that was counted, so
//! that a replay counts the rest.

#[doc(hidden)]
pub mod bench;
mod counts;
mod file;
mod miner;
mod sample;
#[cfg(test)]
mod tests;
mod tokens;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{Batch, Selector, StreamId, TenantId, TimeRange, Timestamp};
use skald_rpc::patterns::PatternSeries;
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::{CancellationToken, Clock};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use crate::metrics::PatternMetrics;
use crate::segment::HeldBatch;
use crate::table::Table;
use crate::wal::Lsn;
pub(crate) use miner::{MinedLines, Miner};

/// Settings of pattern mining (`pattern_ingester`). Names are Loki's where the thing is the same.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Switches pattern mining on.
    pub enabled: bool,
    /// Most patterns of one service; beyond it the one that was not seen for the longest time goes.
    pub max_clusters: usize,
    /// The time for which counts are kept.
    #[serde(with = "skald_runtime::units::duration")]
    pub retain_for: Duration,
    /// Memory for patterns and counts of all tenants. Over it counts become coarser, then the rarer ones are forgotten.
    #[serde(with = "skald_runtime::units::bytes")]
    pub max_bytes: u64,
    /// Most lines a second that are looked at, of all tenants. More takes more CPU (about two microseconds each) and
    /// makes counts of loud services more exact.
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

/// The most batches and bytes that wait to be looked at. Others are left out, and the next batch stands for them.
const QUEUE_BATCHES: usize = 512;
const QUEUE_BYTES: usize = 8 << 20;
/// The interval at which counts are aged and written to disk. A crash loses the counts of entries that were flushed
/// since.
const PERIOD: Duration = Duration::from_secs(60);
/// The most that an entry may lie in the future to be counted.
const FUTURE_MAX: i64 = 600 * SECOND;
/// The number of lines after which other tasks get their turn on the thread.
const TURN_LINES: u64 = 256;
/// The most lines that one line stands for, because they found no room in the queue.
const SHARE_MAX: u64 = 1000;

/// The patterns of one ingester.
#[derive(Debug)]
pub(crate) struct Patterns {
    miner: Mutex<Miner>,
    queue: mpsc::Sender<QueuedBatch>,
    queue_memory: MemoryBudget,
    /// The number of lines that found no room in the queue and that no other line has stood for yet.
    missed_lines: AtomicU64,
    /// An earlier process has counted the log records up to this one.
    counted: Lsn,
    file: Option<PathBuf>,
    /// Held while the file is written.
    saving: Mutex<()>,
    /// The file may have patterns of deleted lines.
    needs_erasure: AtomicBool,
    metrics: PatternMetrics,
}

/// The batches that wait to be looked at.
pub(crate) type Queue = mpsc::Receiver<QueuedBatch>;

/// A batch that waits to be looked at.
#[derive(Debug)]
pub(crate) struct QueuedBatch {
    tenant: TenantId,
    held: Arc<HeldBatch>,
    _reservation: Reservation,
}

impl Patterns {
    /// Opens the patterns that an earlier process saved in `dir`, if there is one.
    pub(crate) fn open(config: &Config, dir: Option<&Path>, metrics: &PatternMetrics) -> (Arc<Self>, Queue) {
        let file = dir.map(file::path);
        let saved = file.as_ref().and_then(|file| read(file, config));
        let miner = saved.unwrap_or_else(|| Miner::new(config.clone()));
        let (queue, receiver) = mpsc::channel(QUEUE_BATCHES);
        let patterns = Self {
            counted: miner.lsn,
            miner: Mutex::new(miner),
            queue,
            queue_memory: MemoryBudget::new(QUEUE_BYTES),
            missed_lines: AtomicU64::new(0),
            saving: Mutex::default(),
            needs_erasure: AtomicBool::new(false),
            file,
            metrics: metrics.clone(),
        };
        (Arc::new(patterns), receiver)
    }

    /// Queues a stored batch, if there is room.
    pub(crate) fn offer(&self, tenant: &TenantId, held: &Arc<HeldBatch>) {
        let offer = |_reservation| QueuedBatch { tenant: tenant.clone(), held: held.clone(), _reservation };
        let offer = self.queue_memory.try_reserve(held.reserved_bytes()).map(offer);
        if offer.is_none_or(|offer| self.queue.try_send(offer).is_err()) {
            let lines = held.batch.entries.refs.len() as u64;
            self.missed_lines.fetch_add(lines, Ordering::Relaxed);
            self.metrics.skipped_batches.inc();
        }
    }

    /// Queues a replayed batch that no earlier process has counted.
    pub(crate) fn offer_replayed(&self, tenant: &TenantId, held: &Arc<HeldBatch>) {
        if held.lsn > self.counted {
            self.offer(tenant, held);
        }
    }

    /// Looks at the queued batches, and ages and saves the counts from time to time. When it is cancelled, it looks at
    /// the rest of the queue and saves once more.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut queue: Queue,
        clock: Arc<dyn Clock>,
        token: CancellationToken,
    ) {
        let mut period = interval(PERIOD);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = token.cancelled() => break,
                _ = period.tick() => self.clone().tidy_and_save(clock.now()).await,
                Some(offer) = queue.recv() => self.look_at(&offer, clock.now()).await,
            }
        }
        while let Ok(offer) = queue.try_recv() {
            self.look_at(&offer, clock.now()).await;
        }
        self.tidy_and_save(clock.now()).await;
    }

    /// Drops the tenant's patterns that may quote deleted lines.
    pub(crate) async fn apply_deletes(
        &self,
        tenant: &TenantId,
        table: &dyn Table,
    ) -> skald_model::Result<()> {
        let deletes = table.delete_requests(tenant).await?;
        if !deletes.is_empty() && self.miner.lock().apply_deletes(tenant, &deletes) {
            self.needs_erasure.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Applies the delete requests of all tenants to the saved patterns, every `period`.
    pub(crate) async fn erase_deleted(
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
            if self.needs_erasure.swap(false, Ordering::Relaxed) {
                self.clone().tidy_and_save(clock.now()).await;
            }
        }
    }

    async fn look_at(&self, QueuedBatch { tenant, held, .. }: &QueuedBatch, now: Timestamp) {
        let mut total = MinedLines::default();
        let share = self.share(&held.batch);
        let mut turn = 0;
        for stream in &held.batch.streams {
            let of_stream =
                self.miner.lock().mine(tenant, &held.batch, stream, held.stamp.second, now, share);
            total.lines += of_stream.lines;
            total.sampled_out += of_stream.sampled_out;
            total.refused += of_stream.refused;
            turn += of_stream.lines;
            if turn >= TURN_LINES {
                turn = 0;
                tokio::task::yield_now().await;
            }
        }
        let bytes = {
            let mut miner = self.miner.lock();
            miner.lsn = miner.lsn.max(held.lsn);
            miner.bytes()
        };
        self.metrics.lines.with_label_values(&["mined"]).inc_by(total.lines);
        self.metrics.lines.with_label_values(&["sampled_out"]).inc_by(total.sampled_out);
        self.metrics.lines.with_label_values(&["refused"]).inc_by(total.refused);
        self.metrics.bytes.set(bytes as i64);
    }

    /// Returns how many lines each line of a batch stands for, because others found no room in the queue.
    fn share(&self, batch: &Batch) -> u64 {
        let missed = self.missed_lines.swap(0, Ordering::Relaxed);
        let lines = (batch.entries.refs.len() as u64).max(1);
        (1 + missed / lines).min(SHARE_MAX)
    }

    async fn tidy_and_save(self: Arc<Self>, now: Timestamp) {
        let saving = skald_runtime::blocking(move || {
            let _saving = self.saving.lock();
            let encoded = {
                let mut miner = self.miner.lock();
                miner.tidy(now);
                self.metrics.bytes.set(miner.bytes() as i64);
                self.file.as_ref().map(|file| (file, file::encode(&miner)))
            };
            if let Some((file, encoded)) = encoded
                && let Err(error) = skald_runtime::replace_file(file, &encoded)
            {
                tracing::warn!(%error, file = %file.display(), "failed to save patterns");
            }
        });
        if saving.await.is_err() {
            tracing::error!("saving patterns panicked");
        }
    }

    /// Returns the streams that the selector matches, with the number of their lines that were counted.
    pub(crate) fn streams(
        &self,
        tenant: &TenantId,
        selector: &Selector,
        range: TimeRange,
    ) -> Vec<(StreamId, u64)> {
        self.miner.lock().streams(tenant, selector, range)
    }

    /// Returns the patterns of the streams that the selector matches.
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

/// Reads the saved patterns. Returns `None` if there are none, or none that can be read.
fn read(file: &Path, config: &Config) -> Option<Miner> {
    let bytes = std::fs::read(file).ok()?;
    let miner = file::decode(&bytes, config);
    if miner.is_none() {
        tracing::warn!(file = %file.display(), "the saved patterns cannot be read and are counted anew");
    }
    miner
}
