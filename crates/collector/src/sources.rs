//! Sources other than files: the push API, syslog, GELF, the systemd journal, Docker, Kubernetes events and
//! standard input.
//!
//! A source sends [`LineBatch`]es to an [`Outbox`]. The job reads them from an in-memory [`Inbox`] or from
//! the disk [`Spool`].

pub(crate) mod docker;
pub(crate) mod gelf;
pub(crate) mod journal;
pub(crate) mod kubernetes_events;
pub(crate) mod push;
mod push_message;
pub(crate) mod spool;
pub(crate) mod stdin;
pub(crate) mod syslog;
mod syslog_message;

use std::collections::HashMap;
use std::sync::Arc;

use skald_model::Timestamp;
use skald_runtime::{Clock as _, SystemClock};
use tokio::sync::{Notify, mpsc};

pub(crate) use push_message::PushRequest;

use crate::feed::{Checkpoint, Feed};
use crate::job::{PollResult, Source};
use crate::pipeline::{LabelSet, Origin};
use spool::Spool;

/// Number of batches queued in memory before senders get backpressure.
const CHANNEL_CAPACITY: usize = 64;

/// Limit on distinct label names per job, because interned names are never freed.
const MAX_LABEL_NAMES: usize = 100_000;

/// The label set cache is cleared when it reaches this size.
const MAX_CACHED_LABEL_SETS: usize = 10_000;

const MAX_BATCHES_PER_POLL: usize = 16;

/// Lines that share the same labels.
#[derive(Clone, Debug, Default)]
pub(crate) struct LineBatch {
    /// Sorted by name.
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) lines: Vec<IncomingLine>,
    /// Set if the source tracks acknowledgments.
    pub(crate) ack: Option<AckPosition>,
}

/// The position of a batch within its source. The positions of a source never decrease.
#[derive(Clone, Debug)]
pub(crate) struct AckPosition {
    /// Advances past `position` once this batch and all earlier ones are acknowledged.
    pub(crate) checkpoint: Arc<Checkpoint>,
    /// Identifies the source within its job. Must not be 0.
    pub(crate) source_id: u32,
    pub(crate) position: u64,
}

/// A line received from a source.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct IncomingLine {
    /// `None` means the current time.
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) text: Vec<u8>,
    pub(crate) metadata: Vec<(String, String)>,
}

/// The sending half of the queue between a source and its job.
#[derive(Clone)]
pub(crate) enum Outbox {
    /// A bounded channel, and a handle that wakes the job.
    Memory(mpsc::Sender<LineBatch>, Arc<Notify>),
    /// A disk spool, whose contents survive a restart.
    Disk(Arc<Spool>),
}

impl Outbox {
    /// Queues a batch, waiting while the queue is full (backpressure). Returns `false` if the job has stopped
    /// or the spool write failed.
    pub(crate) async fn send(&self, batch: LineBatch) -> bool {
        match self {
            Self::Memory(sender, wake) => {
                let sent = sender.send(batch).await.is_ok();
                wake.notify_one();
                sent
            }
            Self::Disk(spool) => spool.push(batch, SystemClock.now()).await,
        }
    }

    /// Drops this sender and wakes the job, so that it can detect a closed channel.
    pub(crate) fn close(self) {
        if let Self::Memory(sender, wake) = self {
            drop(sender);
            wake.notify_one();
        }
    }
}

/// The receiving half of an in-memory queue.
pub(crate) struct Inbox {
    receiver: mpsc::Receiver<LineBatch>,
    label_sets: LabelSetCache,
}

/// Creates a bounded in-memory queue. The job ends when all outboxes have been dropped.
pub(crate) fn memory_channel(wake: &Arc<Notify>) -> (Outbox, Inbox) {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    (Outbox::Memory(sender, wake.clone()), Inbox { receiver, label_sets: LabelSetCache::default() })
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
    fn push_to_feed(&mut self, batch: LineBatch, feed: &mut Feed, now: Timestamp) {
        let Some(labels) = self.label_sets.get_or_insert(batch.labels, feed) else { return };
        let mut origin = Origin::default();
        if let Some(AckPosition { checkpoint, source_id, position }) = batch.ack {
            feed.ensure_registered(source_id, &checkpoint);
            origin = Origin { file: source_id, start: position };
        }
        for (index, line) in batch.lines.iter().enumerate() {
            // Only the last line advances the position past the batch.
            let next_position = origin.start + u64::from(index + 1 == batch.lines.len());
            let mut writer = feed.line_writer(&line.text, &labels, now);
            writer.push_with_metadata(line.timestamp, &line.metadata, origin, next_position);
        }
    }
}

impl Source for Inbox {
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
        for _ in 0..MAX_BATCHES_PER_POLL {
            if feed.is_full() || feed.throttled_until() > now {
                return PollResult::More;
            }
            match self.receiver.try_recv() {
                Ok(batch) => self.push_to_feed(batch, feed, now),
                // The outbox wakes the job, so the one-hour deadline is only a fallback.
                Err(mpsc::error::TryRecvError::Empty) => return PollResult::Idle(now + 3_600_000_000_000),
                Err(mpsc::error::TryRecvError::Disconnected) => return PollResult::End,
            }
        }
        PollResult::More
    }
}
