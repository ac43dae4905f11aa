//! The processing path of a job: runs lines through the pipeline and collects the entries into batches.
//!
//! A batch is sealed when it is full or its deadline passes. It then becomes a [`Delivery`]: the encoded
//! requests for all clients, and the position that each file's [`Checkpoint`] advances to on acknowledgment.
//! That position is always a line boundary, and never passes a line that a stage such as `multiline` still
//! buffers. Sources other than files register as files too, and choose their own unit of position.

mod batch;
mod checkpoint;
mod progress;
mod timestamps;

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::Timestamp;
use skald_sender::Push;

use crate::metrics::JobMetrics;
use crate::pipeline::{
    Buffers, Context, Entry, EntryTime, Extent, LabelSet, NameInterner, Origin, Pipeline, RateLimiter,
    Release, TimeSource,
};
use batch::{Batch, SealedBatch};
use progress::{BufferedRange, FileProgress};
use timestamps::Timestamps;

pub use batch::{BatchConfig, ClientLabels, FALLBACK_LEVEL};
pub use checkpoint::Checkpoint;
pub(crate) use checkpoint::{CheckpointUpdate, FeedState};

/// Number of queued deliveries at which the feed applies backpressure to the source.
const MAX_READY_DELIVERIES: usize = 2;

/// Memory budget for the entries that the stages of one job buffer. Above it, the largest are flushed early.
const MAX_BUFFERED_BYTES: usize = 16 << 20;

/// The map of files is shrunk when its capacity exceeds its length by this factor.
const SHRINK_FACTOR: usize = 16;

/// Batches that are acknowledged together.
#[derive(Default)]
pub(crate) struct Delivery {
    /// The pushes of each client, in configuration order.
    pub(crate) pushes: Vec<Vec<Push>>,
    /// The checkpoints to advance, and their new positions, once all clients have finished.
    checkpoints: Vec<CheckpointUpdate>,
    /// Whether the collector generated the timestamp of any entry, instead of taking it from the log itself.
    pub(crate) has_generated_timestamps: bool,
}

impl Delivery {
    /// Takes over the checkpoints of the next delivery, so that both are acknowledged together.
    pub(crate) fn absorb(&mut self, next: Self) {
        let superseded: FxHashSet<_> =
            next.checkpoints.iter().map(|update| Arc::as_ptr(&update.checkpoint)).collect();
        self.checkpoints.retain(|update| !superseded.contains(&Arc::as_ptr(&update.checkpoint)));
        self.checkpoints.extend(next.checkpoints);
    }

    /// Advances the checkpoints. Call this once every client has sent, dropped or spooled the delivery.
    pub(crate) fn acknowledge(&self) {
        self.checkpoints.iter().for_each(CheckpointUpdate::apply);
    }
}

/// The limit on the line rate of all jobs together. Clones share the limiter.
#[derive(Clone)]
pub struct LineLimit {
    limiter: Arc<Mutex<RateLimiter>>,
    /// Whether excess lines are dropped. Otherwise the source is throttled.
    drops_excess: bool,
}

impl LineLimit {
    /// Allows `per_second` lines on average, and `burst` at once. More lines wait, unless `drops_excess`.
    pub fn new(per_second: f64, burst: u32, drops_excess: bool) -> Self {
        let limiter = RateLimiter::new(per_second, f64::from(burst));
        Self { limiter: Arc::new(Mutex::new(limiter)), drops_excess }
    }
}

/// Turns the lines of one job into deliveries. The job's source writes to it.
pub struct Feed {
    pipeline: Pipeline,
    pub(crate) names: NameInterner,
    batch: Batch,
    metrics: JobMetrics,
    line_limit: Option<LineLimit>,
    files: FxHashMap<u32, FileProgress>,
    /// The timestamp state for lines that belong to no registered file.
    untracked_timestamps: Timestamps,
    clock: TimeoutClock,
    /// IDs of the files whose checkpoint may have to be updated.
    advanced_files: Vec<u32>,
    ready: VecDeque<Delivery>,
    buffers: Buffers,
    /// The time until which a rate limit throttles the source.
    throttled_until: Timestamp,
    last_label_set_id: u32,
}

impl Feed {
    /// Creates a feed that passes lines through `line_limit` and `pipeline`.
    pub fn new(
        pipeline: Pipeline,
        config: Arc<BatchConfig>,
        line_limit: Option<LineLimit>,
        metrics: JobMetrics,
    ) -> Self {
        let names = pipeline.names.clone();
        let batch = Batch::new(config, names.clone(), metrics.batches.clone());
        Self {
            pipeline,
            names,
            batch,
            metrics,
            line_limit,
            files: FxHashMap::default(),
            untracked_timestamps: Timestamps::unshifted(),
            clock: TimeoutClock::default(),
            advanced_files: vec![],
            ready: VecDeque::new(),
            buffers: Buffers::default(),
            throttled_until: 0,
            last_label_set_id: 0,
        }
    }

    /// Creates the initial label set for the lines of a target.
    pub(crate) fn new_label_set<'a>(
        &mut self,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Arc<LabelSet> {
        self.last_label_set_id = self.last_label_set_id.wrapping_add(1);
        Arc::new(LabelSet::new(self.last_label_set_id, &self.names, pairs))
    }

    /// Starts tracking a file's progress from its checkpoint.
    pub(crate) fn register_file(&mut self, file_id: u32, checkpoint: Arc<Checkpoint>) {
        let file = FileProgress::new(checkpoint);
        self.pipeline.restore_started_streams(&file.started_streams);
        self.files.insert(file_id, file);
    }

    /// Like [`Feed::register_file`], for a source that does not persist its [`FeedState`].
    pub(crate) fn register_source(&mut self, file_id: u32, checkpoint: Arc<Checkpoint>) {
        let mut file = FileProgress::new(checkpoint);
        file.timestamps = Timestamps::unshifted();
        self.files.insert(file_id, file);
    }

    /// Stops tracking a file. Deliveries in flight still advance its checkpoint.
    pub(crate) fn unregister_file(&mut self, file_id: u32) {
        self.files.remove(&file_id);
        // Most files become idle and are unregistered soon after startup. Shrink the map when that happens,
        // because lookups in a large, mostly empty map miss the CPU cache more often.
        if self.files.len() < self.files.capacity() / SHRINK_FACTOR {
            self.files.shrink_to(2 * self.files.len());
        }
    }

    /// Returns a writer for the lines in the buffer `source`.
    pub(crate) fn line_writer<'f, 's>(
        &'f mut self,
        source: &'s [u8],
        labels: &Arc<LabelSet>,
        now: Timestamp,
    ) -> LineWriter<'f, 's> {
        self.clock.advance(now);
        let entry = Entry::new(source, labels.clone(), std::mem::take(&mut self.buffers));
        LineWriter { feed: self, entry: Some(entry), now }
    }

    /// Returns `true` if backpressure requires the source to stop reading until a delivery is popped.
    pub(crate) fn is_full(&self) -> bool {
        self.ready.len() >= MAX_READY_DELIVERIES
    }

    /// Returns the time until which a rate limit throttles the source.
    pub(crate) fn throttled_until(&self) -> Timestamp {
        self.throttled_until
    }

    /// Returns `true` if [`Feed::pop_delivery`] would return a delivery.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Removes and returns the oldest queued delivery.
    pub(crate) fn pop_delivery(&mut self) -> Option<Delivery> {
        self.ready.pop_front()
    }

    /// Flushes buffered entries whose timeout has expired, and seals the batch if its deadline has passed.
    pub(crate) fn tick(&mut self, now: Timestamp) {
        self.clock.advance(now);
        if self.pipeline.next_deadline().is_some_and(|deadline| deadline <= self.clock.elapsed_nanos) {
            while self.flush_pipeline(Release::Expired(self.clock.elapsed_nanos), now) {}
        }

        if self.batch.deadline().is_some_and(|time| time <= now) && !self.is_full() {
            self.seal_batch();
        }
        self.clock.is_paused = self.is_full() || self.throttled_until > now;
    }

    /// Seals the batch after the wall clock was set back, because its deadline is now too far away.
    pub(crate) fn on_clock_rollback(&mut self, now: Timestamp) {
        self.throttled_until = self.throttled_until.min(now);
        if !self.is_full() {
            self.seal_batch();
        }
    }

    /// Returns the earliest deadline that [`Feed::tick`] acts on.
    pub(crate) fn next_tick(&self) -> Option<Timestamp> {
        let flush = self.pipeline.next_deadline().map(|deadline| self.clock.wall_time(deadline));
        if self.is_full() {
            return flush;
        }
        flush.into_iter().chain(self.batch.deadline()).min()
    }

    /// Flushes the buffered entries and seals the batch.
    pub(crate) fn finish(&mut self, now: Timestamp) {
        while self.flush_pipeline(Release::Final, now) {}
        self.seal_batch();
    }

    /// Moves some of the buffered entries that `release` selects into the batch. Returns `false` if there are
    /// none left.
    fn flush_pipeline(&mut self, release: Release, now: Timestamp) -> bool {
        let mut entry = Entry::new(&[], Arc::default(), Buffers::default());
        let mut has_flushed = false;
        self.with_pipeline(now, |pipeline, ctx, emit| {
            has_flushed = pipeline.flush(release, &mut entry, ctx, emit);
        });
        if has_flushed {
            // Checkpoints can advance even if a later stage has dropped the entries.
            self.batch.start_timer(now);
        }
        has_flushed
    }

    /// Calls `run` with the pipeline and a function that adds entries to the batch. Seals the batch if full.
    fn with_pipeline(
        &mut self,
        now: Timestamp,
        run: impl FnOnce(&mut Pipeline, &mut Context<'_>, &mut dyn FnMut(&Entry<'_>, &mut Context<'_>)),
    ) {
        let Self { pipeline, batch, files, untracked_timestamps, .. } = self;
        let mut ctx = Context::new(now, self.clock.elapsed_nanos, &self.metrics.lines);
        run(pipeline, &mut ctx, &mut |entry, ctx| {
            let timestamps = match files.get_mut(&entry.extent.file()) {
                Some(file) => &mut file.timestamps,
                None => &mut *untracked_timestamps,
            };
            batch.add(entry, timestamps, ctx);
        });

        for (file_id, hash) in ctx.started_streams {
            if let Some(file) = files.get_mut(&file_id) {
                file.add_started_stream(hash);
            }
        }
        self.throttled_until = self.throttled_until.max(ctx.throttled_until);
        if self.batch.is_full() {
            self.seal_batch();
        }
    }

    /// Runs a line through the pipeline, unless it is already acknowledged or the rate limit drops it.
    fn push(&mut self, entry: &mut Entry<'_>, origin: Origin, next_position: u64, now: Timestamp) {
        self.batch.start_timer(now);

        let mut restored_time = None;
        if let Some(file) = self.files.get_mut(&origin.file) {
            if !file.is_in_advanced_files {
                file.is_in_advanced_files = true;
                self.advanced_files.push(origin.file);
            }
            let Some(offsets) = file.consume(&(origin.start..next_position)) else { return };
            entry.extent.offsets = offsets;
            restored_time = file.timestamps.restored();
        }
        if entry.is_report() {
            return self.with_pipeline(now, |pipeline, ctx, emit| pipeline.run_report(entry, ctx, emit));
        }
        if !self.apply_rate_limit(now) {
            return;
        }

        self.with_pipeline(now, |pipeline, ctx, emit| {
            ctx.restored_time = restored_time;
            pipeline.run(entry, ctx, emit);
        });

        while self.pipeline.buffered_bytes() > MAX_BUFFERED_BYTES {
            if !self.flush_pipeline(Release::Largest, now) {
                break;
            }
        }
    }

    /// Applies the global line rate limit. Returns `false` if the line must be dropped.
    fn apply_rate_limit(&mut self, now: Timestamp) -> bool {
        let Some(LineLimit { limiter, drops_excess }) = &self.line_limit else { return true };
        if !drops_excess {
            self.throttled_until = self.throttled_until.max(limiter.lock().reserve(now));
            return true;
        }

        let is_allowed = limiter.lock().try_acquire(now);
        if !is_allowed {
            self.metrics.lines.record_dropped("global_rate_limiter_drop");
        }
        is_allowed
    }

    /// Returns the lines that stages still buffer, by file ID.
    fn buffered_ranges(&self) -> FxHashMap<u32, Vec<BufferedRange>> {
        let mut buffered: FxHashMap<u32, Vec<BufferedRange>> = FxHashMap::default();
        self.pipeline.for_each_buffered(&mut |extent| {
            // The offsets tell where an entry starts within its first line, so only the first range takes
            // them.
            let mut offsets = extent.offsets;
            for (file_id, range) in extent.ranges() {
                let lines = BufferedRange { range: range.clone(), offsets: std::mem::take(&mut offsets) };
                buffered.entry(*file_id).or_default().push(lines);
            }
        });
        buffered
    }

    /// Seals the batch and queues it as a delivery, unless it has neither entries nor checkpoints.
    fn seal_batch(&mut self) {
        let buffered = self.buffered_ranges();
        let mut checkpoints = vec![];
        self.advanced_files.retain(|file_id| {
            let Some(file) = self.files.get_mut(file_id) else { return false };
            checkpoints.extend(file.next_update(buffered.get(file_id).cloned().unwrap_or_default()));
            // A file with buffered lines stays in the list, because a later batch advances its checkpoint
            // further.
            file.is_in_advanced_files = !file.is_batched();
            file.is_in_advanced_files
        });

        let SealedBatch { pushes, has_generated_timestamps } = self.batch.seal();
        if !checkpoints.is_empty() || pushes.iter().any(|pushes| !pushes.is_empty()) {
            self.ready.push_back(Delivery { pushes, checkpoints, has_generated_timestamps });
        }
    }
}

/// The clock for the timeouts of buffered entries. It is paused while backpressure or a rate limit stops the
/// source, so that an entry does not time out merely because its remaining lines could not be read.
#[derive(Default)]
struct TimeoutClock {
    elapsed_nanos: i64,
    /// The wall time of the last update.
    updated_at: Option<Timestamp>,
    is_paused: bool,
}

impl TimeoutClock {
    fn advance(&mut self, now: Timestamp) {
        if let Some(previous) = self.updated_at
            && !self.is_paused
        {
            self.elapsed_nanos += now.saturating_sub(previous).max(0);
        }
        self.updated_at = Some(now);
    }

    /// Returns the wall time at which the clock reaches `deadline`, unless it is paused.
    fn wall_time(&self, deadline: i64) -> Timestamp {
        self.updated_at.unwrap_or(0).saturating_add(deadline - self.elapsed_nanos)
    }
}

/// Pushes the lines of one buffer into a [`Feed`].
pub(crate) struct LineWriter<'f, 's> {
    feed: &'f mut Feed,
    /// `None` only during `drop`.
    entry: Option<Entry<'s>>,
    now: Timestamp,
}

impl LineWriter<'_, '_> {
    /// Pushes the line at `from..to` of the buffer. `next_position` is the file position of the next line.
    ///
    /// Returns `false` if the caller should stop because of backpressure or a rate limit.
    pub(crate) fn push(
        &mut self,
        from: usize,
        to: usize,
        timestamp: Timestamp,
        origin: Origin,
        next_position: u64,
    ) -> bool {
        let Self { feed, entry, now } = self;
        let Some(entry) = entry else { return false };
        let time = EntryTime::new(timestamp, TimeSource::Generated);
        entry.start_line(from, to, time, Extent::new(origin, next_position));
        feed.push(entry, origin, next_position, *now);
        !feed.is_full() && feed.throttled_until <= *now
    }

    /// Pushes the entire buffer as one line with structured metadata. The line ends at `next_position`.
    pub(crate) fn push_with_metadata(
        &mut self,
        time: EntryTime,
        metadata: &[(String, String)],
        origin: Origin,
        next_position: u64,
    ) {
        let Self { feed, entry, now } = self;
        let Some(entry) = entry else { return };
        entry.start_line(0, entry.source_len(), time, Extent::new(origin, next_position));
        for (name, value) in metadata {
            let name = feed.names.intern(name);
            let value = entry.alloc(value.as_bytes());
            entry.add_metadata(name, value);
        }
        feed.push(entry, origin, next_position, *now);
    }
}

impl Drop for LineWriter<'_, '_> {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            self.feed.buffers = entry.into_buffers();
        }
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
