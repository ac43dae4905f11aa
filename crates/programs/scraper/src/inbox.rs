//! The queue between a job and its sources other than files.
//!
//! A source sends [`LineBatch`]es to an [`Outbox`], and the job reads them from its [`Inbox`]. Lines that
//! cannot be read again pass through a disk spool, and all others through memory.

mod spool;
mod spool_record;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runtime::{Clock as _, SystemClock};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{Notify, mpsc};

use crate::feed::{Checkpoint, Feed};
use crate::pipeline::{EntryTime, LabelSet, Origin, TimeSource};
use crate::source::{PollResult, Source};
use spool::SpoolReader;

pub use spool::{Orphan, ReceiverSpool, SpooledJob};

/// Number of batches queued in memory before senders get backpressure.
const CHANNEL_CAPACITY: usize = 64;

/// Limit on distinct label names per job, because interned names are never freed.
const MAX_LABEL_NAMES: usize = 100_000;

/// The label set cache is cleared when it reaches this size.
const MAX_CACHED_LABEL_SETS: usize = 10_000;

const MAX_BATCHES_PER_POLL: usize = 64;

/// Interval at which acknowledged batches are released from the spool while no lines arrive.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which an empty inbox is polled. This is only a fallback: the outbox wakes the job.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);

/// Lines that share the same labels.
#[derive(Clone, Debug, Default)]
pub struct LineBatch {
    /// Sorted by name.
    pub labels: Vec<(String, String)>,
    /// In the order of their source.
    pub lines: Vec<IncomingLine>,
    /// Set if the source tracks acknowledgments.
    pub ack: Option<AckPosition>,
    /// Where the timestamps of the lines come from, if they have any.
    pub time_source: TimeSource,
}

/// The position of a batch within its source. The positions of a source never decrease.
#[derive(Clone, Debug)]
pub struct AckPosition {
    /// Advances past `position` once this batch and all earlier ones are acknowledged. It also identifies the
    /// source.
    pub checkpoint: Arc<Checkpoint>,
    /// In a unit that the source chooses.
    pub position: u64,
}

/// A line received from a source.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct IncomingLine {
    /// `None` means the current time.
    pub timestamp: Option<Timestamp>,
    /// The line, without its ending.
    pub text: Vec<u8>,
    /// The names and values of its structured metadata.
    pub metadata: Vec<(String, String)>,
}

/// The sending half of the queue between a job's sources and the job. Every send wakes the job, and so does
/// dropping an outbox.
#[derive(Clone)]
pub struct Outbox {
    sender: mpsc::Sender<LineBatch>,
    spool: Option<Arc<ReceiverSpool>>,
    /// Declared last, so that the job wakes up after `sender` is dropped.
    wake: WakeOnDrop,
}

#[derive(Clone)]
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Outbox {
    /// Queues a batch, waiting while the queue is full (backpressure). Returns `false` if the job has stopped.
    pub fn send(&self, batch: LineBatch) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let is_sent = batch.lines.is_empty() || self.enqueue(batch).await;
            self.wake.0.notify_one();
            is_sent
        })
    }

    /// Queues a batch in the spool if it needs to be durable, and otherwise or on a write error in memory.
    async fn enqueue(&self, mut batch: LineBatch) -> bool {
        // A source that tracks acknowledgments can read its lines again, so it needs no spool.
        if batch.ack.is_none()
            && let Some(spool) = &self.spool
        {
            match spool.push(batch, SystemClock.now()).await {
                Ok(()) => return true,
                Err(unwritten) => batch = unwritten,
            }
        }
        self.sender.send(batch).await.is_ok()
    }

    /// Makes the spooled batches survive a power failure. A source calls this before it acknowledges them.
    pub fn sync(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(spool) = &self.spool {
                spool.sync().await;
            }
        })
    }
}

/// The receiving half of the queue, from which the job reads.
pub struct Inbox {
    receiver: mpsc::Receiver<LineBatch>,
    spool: Option<SpoolReader>,
    /// Set once lines have arrived through memory. Their source may have discarded them by the end of an
    /// outage, so the flag tells the sender to write the job's unsent batches to disk.
    pub is_at_risk: Arc<AtomicBool>,
    label_sets: LabelSetCache,
    /// The sources that are registered with the feed, by the address of their checkpoint.
    sources: HashMap<usize, RegisteredSource>,
    last_source_id: u32,
}

struct RegisteredSource {
    id: u32,
    /// Prevents reuse of the checkpoint's address.
    checkpoint: Weak<Checkpoint>,
}

/// Creates a bounded queue. The job ends when all outboxes have been dropped and all lines have been read.
pub fn channel(wake: &Arc<Notify>, spool: Option<Arc<ReceiverSpool>>) -> (Outbox, Inbox) {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let inbox = Inbox {
        receiver,
        spool: spool.clone().map(SpoolReader::new),
        is_at_risk: Arc::default(),
        label_sets: LabelSetCache::default(),
        sources: HashMap::new(),
        last_source_id: 0,
    };
    (Outbox { sender, spool, wake: WakeOnDrop(wake.clone()) }, inbox)
}

/// Caches the feed's interned [`LabelSet`] for each list of label pairs.
#[derive(Default)]
struct LabelSetCache(HashMap<Vec<(String, String)>, Arc<LabelSet>>);

impl LabelSetCache {
    /// Returns the label set for `labels`, or `None` if it is not cached and the job exceeds
    /// [`MAX_LABEL_NAMES`].
    fn get_or_insert(&mut self, labels: Vec<(String, String)>, feed: &mut Feed) -> Option<Arc<LabelSet>> {
        if let Some(cached) = self.0.get(&labels) {
            return Some(cached.clone());
        }
        if feed.names.len() > MAX_LABEL_NAMES {
            tracing::error!(names = MAX_LABEL_NAMES, "too many distinct label names, dropping lines");
            return None;
        }

        if self.0.len() >= MAX_CACHED_LABEL_SETS {
            self.0.clear();
        }
        let pairs = labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let label_set = feed.new_label_set(pairs);
        self.0.insert(labels, label_set.clone());
        Some(label_set)
    }
}

impl Inbox {
    /// Returns `false` if the batch was dropped.
    fn push_to_feed(&mut self, batch: LineBatch, feed: &mut Feed, now: Timestamp) -> bool {
        let Some(labels) = self.label_sets.get_or_insert(batch.labels, feed) else { return false };
        let origin = match batch.ack {
            Some(ack) => Origin { file: self.source_id(&ack.checkpoint, feed), start: ack.position },
            None => Origin::default(),
        };

        for (index, line) in batch.lines.iter().enumerate() {
            // Only the last line advances the position past the batch.
            let is_last = index + 1 == batch.lines.len();
            let next_position = if is_last { origin.start + 1 } else { origin.start };
            let time = match line.timestamp {
                Some(timestamp) => EntryTime::new(timestamp, batch.time_source),
                None => EntryTime::new(now, TimeSource::Generated),
            };

            let mut writer = feed.line_writer(&line.text, &labels, now);
            writer.push_with_metadata(time, &line.metadata, origin, next_position);
        }
        true
    }

    /// Returns the feed's ID for the source that owns `checkpoint`, registering it if it is new.
    fn source_id(&mut self, checkpoint: &Arc<Checkpoint>, feed: &mut Feed) -> u32 {
        let address = Arc::as_ptr(checkpoint).addr();
        if let Some(source) = self.sources.get(&address) {
            return source.id;
        }

        // If only the feed refers to a checkpoint, its source has ended.
        for (_, ended) in self.sources.extract_if(|_, source| source.checkpoint.strong_count() <= 1) {
            feed.unregister_file(ended.id);
        }

        // ID 0 is for lines without a source.
        let id = self.last_source_id.wrapping_add(1).max(1);
        self.last_source_id = id;
        feed.register_source(id, checkpoint.clone());
        self.sources.insert(address, RegisteredSource { id, checkpoint: Arc::downgrade(checkpoint) });
        id
    }

    /// Pushes one batch from memory into the feed.
    fn read_memory(&mut self, feed: &mut Feed, now: Timestamp) -> Result<(), TryRecvError> {
        let batch = self.receiver.try_recv()?;
        self.is_at_risk.store(true, Ordering::Relaxed);
        self.push_to_feed(batch, feed, now);
        Ok(())
    }

    /// Pushes one batch from the spool into the feed. Returns `false` if there is none.
    fn read_spool(&mut self, feed: &mut Feed, now: Timestamp) -> bool {
        let Some(batch) = self.spool.as_mut().and_then(SpoolReader::read) else { return false };
        let is_pushed = self.push_to_feed(batch, feed, now);
        if !is_pushed && let Some(spool) = &mut self.spool {
            spool.discard_last();
        }
        true
    }
}

impl Source for Inbox {
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
        if let Some(spool) = &mut self.spool {
            spool.release_acknowledged();
        }

        for _ in 0..MAX_BATCHES_PER_POLL {
            if feed.is_full() || feed.throttled_until() > now {
                return PollResult::More;
            }

            let from_memory = self.read_memory(feed, now);
            let has_read_spool = self.read_spool(feed, now);
            if from_memory.is_ok() || has_read_spool {
                continue;
            }

            return if self.spool.as_ref().is_some_and(SpoolReader::has_batches) {
                PollResult::Idle(now.plus(RELEASE_INTERVAL))
            } else if from_memory == Err(TryRecvError::Disconnected) {
                PollResult::End
            } else {
                PollResult::Idle(now.plus(IDLE_INTERVAL))
            };
        }
        PollResult::More
    }

    fn drain(&mut self, feed: &mut Feed, now: Timestamp) {
        self.receiver.close();
        while self.read_memory(feed, now).is_ok() {}
    }

    fn finish(&mut self) {
        if let Some(spool) = &mut self.spool {
            spool.release_acknowledged();
        }
    }
}

#[cfg(test)]
mod tests;
