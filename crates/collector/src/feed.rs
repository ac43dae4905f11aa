//! The processing path of a job: runs lines through the pipeline and collects the entries into batches.
//!
//! A batch is sealed when it is full or its deadline passes. It then becomes a [`Delivery`]: the encoded
//! requests for all clients, and the position that each file's [`Checkpoint`] advances to on acknowledgment.
//! That position is always a line boundary, and never passes a line that a stage such as `multiline` still
//! buffers. Sources other than files register as files too, and choose their own unit of position.

mod batch;
mod checkpoint;

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::Timestamp;
use skald_push::Push;

pub(crate) use batch::{BatchConfig, ClientLabels};
pub(crate) use checkpoint::{Checkpoint, CheckpointUpdate, FeedState};

use crate::metrics::Metrics;
use crate::pipeline::{Buffers, Context, Entry, LabelSet, NameInterner, Origin, Pipeline, RateLimiter};
use batch::Batch;

/// Number of queued deliveries at which the feed applies backpressure to the source.
const MAX_READY_DELIVERIES: usize = 2;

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
        let superseded: rustc_hash::FxHashSet<_> =
            next.checkpoints.iter().map(|update| Arc::as_ptr(&update.checkpoint)).collect();
        self.checkpoints.retain(|update| !superseded.contains(&Arc::as_ptr(&update.checkpoint)));
        self.checkpoints.extend(next.checkpoints);
    }

    /// Advances the checkpoints. Call this once every client has sent, dropped or spooled the delivery.
    pub(crate) fn acknowledge(&self) {
        self.checkpoints.iter().for_each(CheckpointUpdate::apply);
    }
}

/// The progress of a registered file.
struct FileProgress {
    checkpoint: Arc<Checkpoint>,
    /// The position up to which lines have entered the pipeline.
    consumed: u64,
    /// The position that the checkpoint reaches once all batches sealed so far have been acknowledged.
    batched: u64,
}

/// Turns the lines of one job into deliveries. The job's source writes to it through a [`LineWriter`].
pub(crate) struct Feed {
    pipeline: Pipeline,
    pub(crate) names: NameInterner,
    batch: Batch,
    metrics: Metrics,
    /// The line rate limiter shared by all jobs, and whether it drops excess lines instead of throttling.
    line_limit: Option<(Arc<Mutex<RateLimiter>>, bool)>,
    files: FxHashMap<u32, FileProgress>,
    /// IDs of the files whose `consumed` position is ahead of `batched`.
    advanced_files: Vec<u32>,
    ready: VecDeque<Delivery>,
    buffers: Buffers,
    /// The time until which a rate limit throttles the source.
    throttled_until: Timestamp,
    last_label_set_id: u32,
}

impl Feed {
    pub(crate) fn new(
        pipeline: Pipeline,
        names: NameInterner,
        config: Arc<BatchConfig>,
        line_limit: Option<(Arc<Mutex<RateLimiter>>, bool)>,
        metrics: Metrics,
    ) -> Self {
        let batch = Batch::new(config, names.clone(), metrics.clients.clone());
        Self {
            pipeline,
            names,
            batch,
            metrics,
            line_limit,
            files: FxHashMap::default(),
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
        let position = checkpoint.position();
        self.files.insert(file_id, FileProgress { checkpoint, consumed: position, batched: position });
    }

    /// Stops tracking a file. Deliveries in flight still advance its checkpoint.
    pub(crate) fn unregister_file(&mut self, file_id: u32) {
        self.files.remove(&file_id);
        // Most files become idle and are unregistered soon after startup. Shrink the map when that happens,
        // because lookups in a large, mostly empty map miss the CPU cache more often.
        if self.files.len() < self.files.capacity() / 16 {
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
        if self.pipeline.next_flush_deadline().is_some_and(|time| time <= now) {
            self.flush_pipeline(Some(now), now);
        }
        if self.batch.deadline().is_some_and(|time| time <= now) && !self.is_full() {
            self.seal_batch();
        }
    }

    /// Flushes everything after the wall clock was set back, because pending deadlines are now too far away.
    pub(crate) fn on_clock_rollback(&mut self, now: Timestamp) {
        self.throttled_until = self.throttled_until.min(now);
        self.flush_pipeline(None, now);
        if !self.is_full() {
            self.seal_batch();
        }
    }

    /// Returns the earliest deadline that [`Feed::tick`] acts on.
    pub(crate) fn next_tick(&self) -> Option<Timestamp> {
        let batch = self.batch.deadline().filter(|_| !self.is_full());
        self.pipeline.next_flush_deadline().into_iter().chain(batch).min()
    }

    /// Flushes all buffered entries and seals the batch.
    pub(crate) fn finish(&mut self, now: Timestamp) {
        self.flush_pipeline(None, now);
        self.seal_batch();
    }

    /// Moves the buffered entries that are due by `until` into the batch. `None` forces a final flush.
    fn flush_pipeline(&mut self, until: Option<Timestamp>, now: Timestamp) {
        let no_labels = Arc::new(LabelSet::default());
        let mut entry = Entry::new(&[], no_labels, std::mem::take(&mut self.buffers));
        let mut ctx = Context { now, metrics: &self.metrics.lines, flushed: vec![], throttled_until: 0 };
        let batch = &mut self.batch;
        self.pipeline.flush(until, &mut entry, &mut ctx, &mut |entry, ctx| batch.add(entry, ctx.now));
        self.buffers = entry.into_buffers();
    }

    /// Records that the lines of a file have been consumed up to `next_position`.
    fn record_consumed(&mut self, file_id: u32, next_position: u64, now: Timestamp) {
        let Some(file) = self.files.get_mut(&file_id) else { return };
        if next_position > file.consumed && file.consumed == file.batched {
            self.advanced_files.push(file_id);
        }
        file.consumed = file.consumed.max(next_position);
        self.batch.start_timer(now);
    }

    /// Seals the batch and queues it as a delivery, unless it has neither entries nor checkpoints.
    fn seal_batch(&mut self) {
        // Per file, the start of the first line that a stage still buffers. The checkpoint must not pass it.
        let mut first_buffered: FxHashMap<u32, u64> = FxHashMap::default();
        self.pipeline.for_each_buffered(&mut |Origin { file, start }| {
            let first = first_buffered.entry(file).or_insert(start);
            *first = start.min(*first);
        });
        let mut checkpoints = vec![];
        self.advanced_files.retain(|file_id| {
            let Some(file) = self.files.get_mut(file_id) else { return false };
            let position =
                first_buffered.get(file_id).map_or(file.consumed, |first| file.consumed.min(*first));
            if position != file.batched {
                file.batched = position;
                let (checkpoint, state) = (file.checkpoint.clone(), FeedState::default());
                checkpoints.push(CheckpointUpdate { checkpoint, position, state });
            }
            file.batched != file.consumed
        });
        let (pushes, has_generated_timestamps) = self.batch.seal();
        if !checkpoints.is_empty() || pushes.iter().any(|pushes| !pushes.is_empty()) {
            self.ready.push_back(Delivery { pushes, checkpoints, has_generated_timestamps });
        }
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
        let (metrics, throttled_until) = (&feed.metrics.lines, feed.throttled_until);
        let mut ctx = Context { now: *now, metrics, flushed: vec![], throttled_until };
        let limit = feed.line_limit.as_ref();
        if limit.is_none_or(|(limit, drop_excess)| apply_rate_limit(limit, *drop_excess, &mut ctx)) {
            entry.start_line(from, to, timestamp, origin);
            let batch = &mut feed.batch;
            feed.pipeline.run(entry, &mut ctx, &mut |entry, ctx| batch.add(entry, ctx.now));
        }
        feed.throttled_until = ctx.throttled_until;
        feed.record_consumed(origin.file, next_position, *now);
        if feed.batch.is_full() {
            feed.seal_batch();
        }
        !feed.is_full() && feed.throttled_until <= *now
    }

    /// Pushes the entire buffer as one line with structured metadata. The line ends at `next_position`.
    pub(crate) fn push_with_metadata(
        &mut self,
        timestamp: Option<Timestamp>,
        metadata: &[(String, String)],
        origin: Origin,
        next_position: u64,
    ) {
        let Self { feed, entry, now } = self;
        let Some(entry) = entry else { return };
        let (metrics, throttled_until) = (&feed.metrics.lines, feed.throttled_until);
        let mut ctx = Context { now: *now, metrics, flushed: vec![], throttled_until };
        entry.start_line(0, entry.source_len(), timestamp.unwrap_or(*now), origin);
        entry.has_generated_timestamp = timestamp.is_none();
        for (name, value) in metadata {
            let (name, value) = (feed.names.intern(name), entry.alloc(value.as_bytes()));
            entry.add_metadata(name, value);
        }
        let batch = &mut feed.batch;
        feed.pipeline.run(entry, &mut ctx, &mut |entry, ctx| batch.add(entry, ctx.now));
        feed.throttled_until = ctx.throttled_until;
        feed.record_consumed(origin.file, next_position, *now);
        if feed.batch.is_full() {
            feed.seal_batch();
        }
    }
}

impl Drop for LineWriter<'_, '_> {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            self.feed.buffers = entry.into_buffers();
        }
    }
}

/// Applies the global line rate limit. Returns `false` if the line must be dropped.
fn apply_rate_limit(limit: &Mutex<RateLimiter>, drop_excess: bool, ctx: &mut Context<'_>) -> bool {
    let mut limit = limit.lock();
    if !drop_excess {
        ctx.throttled_until = ctx.throttled_until.max(limit.reserve(ctx.now));
        return true;
    }
    let is_allowed = limit.try_acquire(ctx.now);
    if !is_allowed {
        ctx.metrics.record_dropped("global_rate_limiter_drop");
    }
    is_allowed
}
