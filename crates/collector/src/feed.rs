//! From lines to deliveries: runs lines through the pipeline of a job and gathers what comes out in batches.
//!
//! A delivery says up to where each file is taken care of once its batches are acknowledged. It ends between two lines, and
//! never beyond a line that still waits in the pipeline for others.

mod batch;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::Timestamp;
use skald_push::EncodedBatch;

pub(crate) use batch::{BatchRules, ClientLabels};

use crate::changes::ChangeFlag;
use crate::metrics::Metrics;
use crate::pipeline::{Buffers, Context, Entry, LabelSet, Names, Origin, Pipeline, RateLimit};
use batch::Batch;

/// Most deliveries that wait for the one before them. Then the source stops reading.
const READY_MAX: usize = 2;

/// Up to where a file was acknowledged.
#[derive(Debug, Default)]
pub(crate) struct Mark {
    position: AtomicU64,
    /// Raised when the position moves. Sources that read no files have none.
    flag: Option<ChangeFlag>,
}

impl Mark {
    pub(crate) fn new(position: u64) -> Arc<Self> {
        Arc::new(Self { position: AtomicU64::new(position), flag: None })
    }

    pub(crate) fn with_flag(position: u64, flag: ChangeFlag) -> Arc<Self> {
        Arc::new(Self { position: AtomicU64::new(position), flag: Some(flag) })
    }

    pub(crate) fn position(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    pub(crate) fn flag(&self) -> Option<&ChangeFlag> {
        self.flag.as_ref()
    }

    fn set(&self, position: u64) {
        self.position.store(position, Ordering::Release);
        self.flag.iter().for_each(ChangeFlag::raise);
    }
}

/// Batches that are acknowledged together.
#[derive(Default)]
pub(crate) struct Delivery {
    /// The pushes for each client.
    pub(crate) pushes: Vec<Vec<Push>>,
    /// The positions that hold once all clients are done.
    marks: Vec<(Arc<Mark>, u64)>,
    /// True if entries bear times that the collector made up.
    pub(crate) has_made_up_times: bool,
}

/// The batch of a tenant for one client.
pub(crate) struct Push {
    pub(crate) tenant: String,
    pub(crate) batch: EncodedBatch,
    /// Bytes of lines and metadata.
    pub(crate) bytes: u64,
}

impl Delivery {
    /// Returns a delivery whose lines were acknowledged already, since it was kept on disk.
    pub(crate) fn kept(pushes: Vec<Vec<Push>>) -> Self {
        Self { pushes, ..Self::default() }
    }

    /// Notes that all clients are done with it.
    pub(crate) fn acknowledge(&self) {
        self.marks.iter().for_each(|(mark, position)| mark.set(*position));
    }
}

/// A file whose lines come this way.
struct FileProgress {
    mark: Arc<Mark>,
    /// Up to where its lines were taken.
    taken: u64,
    /// The position in the last delivery.
    promised: u64,
}

/// Takes the lines of a job.
pub(crate) struct Feed {
    pipeline: Pipeline,
    pub(crate) names: Names,
    batch: Batch,
    metrics: Metrics,
    /// The limit on lines of all jobs, and true if it drops.
    line_limit: Option<(Arc<Mutex<RateLimit>>, bool)>,
    files: FxHashMap<u32, FileProgress>,
    /// The files whose lines were taken beyond what the last delivery has promised.
    moved: Vec<u32>,
    ready: VecDeque<Delivery>,
    buffers: Buffers,
    /// The time until which a limit wants the source to wait.
    wait_until: Timestamp,
    label_sets: u32,
}

impl Feed {
    pub(crate) fn new(
        pipeline: Pipeline,
        names: Names,
        rules: Arc<BatchRules>,
        line_limit: Option<(Arc<Mutex<RateLimit>>, bool)>,
        metrics: Metrics,
    ) -> Self {
        let batch = Batch::new(rules, names.clone(), metrics.clients.clone());
        Self {
            pipeline,
            names,
            batch,
            metrics,
            line_limit,
            files: FxHashMap::default(),
            moved: vec![],
            ready: VecDeque::new(),
            buffers: Buffers::default(),
            wait_until: 0,
            label_sets: 0,
        }
    }

    /// Returns the labels with which lines of a target begin.
    pub(crate) fn label_set<'a>(
        &mut self,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Arc<LabelSet> {
        self.label_sets = self.label_sets.wrapping_add(1);
        Arc::new(LabelSet::new(self.label_sets, &self.names, pairs))
    }

    /// Begins to take lines of a file from its mark on.
    pub(crate) fn open_file(&mut self, file: u32, mark: Arc<Mark>) {
        let position = mark.position();
        self.files.insert(file, FileProgress { mark, taken: position, promised: position });
    }

    /// Begins to take lines of a source, unless it does so already.
    pub(crate) fn know_file(&mut self, file: u32, mark: &Arc<Mark>) {
        if !self.files.contains_key(&file) {
            self.open_file(file, mark.clone());
        }
    }

    /// Forgets a file. Its mark still moves with deliveries that are under way.
    pub(crate) fn close_file(&mut self, file: u32) {
        self.files.remove(&file);
        // After a start, most files are quiet and closed. A large map with few files would be slow.
        if self.files.len() < self.files.capacity() / 16 {
            self.files.shrink_to(2 * self.files.len());
        }
    }

    /// Prepares for lines that lie in `source`.
    pub(crate) fn lines<'f, 's>(
        &'f mut self,
        source: &'s [u8],
        labels: &Arc<LabelSet>,
        now: Timestamp,
    ) -> Lines<'f, 's> {
        let entry = Entry::new(source, labels.clone(), std::mem::take(&mut self.buffers));
        Lines { feed: self, entry: Some(entry), now }
    }

    /// Returns true if no more lines should come for now.
    pub(crate) fn is_full(&self) -> bool {
        self.ready.len() >= READY_MAX
    }

    /// Returns the time until which a limit wants the source to wait.
    pub(crate) fn wait_until(&self) -> Timestamp {
        self.wait_until
    }

    /// Returns true if [`Feed::take`] has a delivery.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes the next delivery.
    pub(crate) fn take(&mut self) -> Option<Delivery> {
        self.ready.pop_front()
    }

    /// Lets entries go that have waited long enough, and ends the batch if it is old enough.
    pub(crate) fn tick(&mut self, now: Timestamp) {
        if self.pipeline.next_release().is_some_and(|time| time <= now) {
            self.release(Some(now), now);
        }
        if self.batch.deadline().is_some_and(|time| time <= now) && !self.is_full() {
            self.end_batch();
        }
    }

    /// Lets everything go that waits for a time which the clock will show much later than was thought.
    pub(crate) fn clock_went_back(&mut self, now: Timestamp) {
        self.wait_until = self.wait_until.min(now);
        self.release(None, now);
        if !self.is_full() {
            self.end_batch();
        }
    }

    /// Returns the time at which [`Feed::tick`] has something to do.
    pub(crate) fn next_tick(&self) -> Option<Timestamp> {
        let batch = self.batch.deadline().filter(|_| !self.is_full());
        self.pipeline.next_release().into_iter().chain(batch).min()
    }

    /// Lets all entries go that wait, and ends the batch.
    pub(crate) fn finish(&mut self, now: Timestamp) {
        self.release(None, now);
        self.end_batch();
    }

    fn release(&mut self, until: Option<Timestamp>, now: Timestamp) {
        let nothing = Arc::new(LabelSet::default());
        let mut entry = Entry::new(&[], nothing, std::mem::take(&mut self.buffers));
        let mut context = Context { now, metrics: &self.metrics.lines, released: vec![], wait_until: 0 };
        let batch = &mut self.batch;
        self.pipeline
            .release(until, &mut entry, &mut context, &mut |entry, context| batch.add(entry, context.now));
        self.buffers = entry.into_buffers();
    }

    /// Notes that the lines of a file were taken up to `next`.
    fn note_taken(&mut self, number: u32, next: u64, now: Timestamp) {
        let Some(file) = self.files.get_mut(&number) else { return };
        if next > file.taken && file.taken == file.promised {
            self.moved.push(number);
        }
        file.taken = file.taken.max(next);
        self.batch.touch(now);
    }

    fn end_batch(&mut self) {
        let mut waiting: FxHashMap<u32, u64> = FxHashMap::default();
        self.pipeline.each_held(&mut |Origin { file, start }| {
            let first = waiting.entry(file).or_insert(start);
            *first = start.min(*first);
        });
        let mut marks = vec![];
        self.moved.retain(|number| {
            let Some(file) = self.files.get_mut(number) else { return false };
            let safe = waiting.get(number).map_or(file.taken, |first| file.taken.min(*first));
            if safe != file.promised {
                file.promised = safe;
                marks.push((file.mark.clone(), safe));
            }
            file.promised != file.taken
        });
        let (pushes, has_made_up_times) = self.batch.end();
        if !marks.is_empty() || pushes.iter().any(|pushes| !pushes.is_empty()) {
            self.ready.push_back(Delivery { pushes, marks, has_made_up_times });
        }
    }
}

/// Takes the lines of one buffer.
pub(crate) struct Lines<'f, 's> {
    feed: &'f mut Feed,
    /// Present until the end.
    entry: Option<Entry<'s>>,
    now: Timestamp,
}

impl Lines<'_, '_> {
    /// Takes the line that lies at these places of the buffer; `next` is the position of the one after it. Returns false if
    /// no further line should come for now.
    pub(crate) fn take(
        &mut self,
        from: usize,
        to: usize,
        timestamp: Timestamp,
        origin: Origin,
        next: u64,
    ) -> bool {
        let Self { feed, entry, now } = self;
        let Some(entry) = entry else { return false };
        let mut context = Context {
            now: *now,
            metrics: &feed.metrics.lines,
            released: vec![],
            wait_until: feed.wait_until,
        };
        if feed.line_limit.as_ref().is_none_or(|(limit, drops)| passes(limit, *drops, &mut context)) {
            entry.begin(from, to, timestamp, origin);
            let batch = &mut feed.batch;
            feed.pipeline.run(entry, &mut context, &mut |entry, context| batch.add(entry, context.now));
        }
        feed.wait_until = context.wait_until;
        feed.note_taken(origin.file, next, *now);
        if feed.batch.is_full() {
            feed.end_batch();
        }
        !feed.is_full() && feed.wait_until <= *now
    }

    /// Takes the whole buffer as one line with structured metadata. `next` is the position behind it.
    pub(crate) fn take_with(
        &mut self,
        timestamp: Option<Timestamp>,
        metadata: &[(String, String)],
        origin: Origin,
        next: u64,
    ) {
        let Self { feed, entry, now } = self;
        let Some(entry) = entry else { return };
        let mut context = Context {
            now: *now,
            metrics: &feed.metrics.lines,
            released: vec![],
            wait_until: feed.wait_until,
        };
        entry.begin(0, entry.source_len(), timestamp.unwrap_or(*now), origin);
        entry.time_is_made_up = timestamp.is_none();
        for (name, value) in metadata {
            let (name, value) = (feed.names.number(name), entry.keep(value.as_bytes()));
            entry.add_metadata(name, value);
        }
        let batch = &mut feed.batch;
        feed.pipeline.run(entry, &mut context, &mut |entry, context| batch.add(entry, context.now));
        feed.wait_until = context.wait_until;
        feed.note_taken(origin.file, next, *now);
        if feed.batch.is_full() {
            feed.end_batch();
        }
    }
}

impl Drop for Lines<'_, '_> {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            self.feed.buffers = entry.into_buffers();
        }
    }
}

/// Applies the limit on lines. Returns false if the line is dropped.
fn passes(limit: &Mutex<RateLimit>, drops: bool, context: &mut Context<'_>) -> bool {
    let mut limit = limit.lock();
    if !drops {
        context.wait_until = context.wait_until.max(limit.pass(context.now));
        return true;
    }
    let passes = limit.try_pass(context.now);
    if !passes {
        context.metrics.dropped("global_rate_limiter_drop");
    }
    passes
}
