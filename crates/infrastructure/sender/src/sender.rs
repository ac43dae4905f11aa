//! Delivers batches to one or more destinations, without letting one failure delay unrelated entries.
//!
//! A [`Producer`] submits batches and gets a [`Receipt`], which completes when every destination has sent
//! them, dropped them, or written them to its disk spool.
//!
//! Each destination has one FIFO queue, a *lane*, per producer and tenant, and one per throttled stream.
//! Lanes retry independently. A full lane normally applies backpressure to its producer. If that would hold
//! back other streams, tenants or destinations, or input that cannot be read again, the lane *overflows*
//! instead: to the spool, or to a bounded amount of memory if the spool is unavailable.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `backlog` | Stores the lanes of one destination in memory and in the spool |
//! | `attempts` | Chooses the next requests, and applies their responses |
//! | `admission` | Decides between backpressure, overflow and eviction, across all destinations |
//!
//! These modules are synchronous and take the time as an argument. [`Worker`] runs them on the blocking
//! pool, and evaluates every condition again after each event, so that no wake-up can be lost.

mod admission;
mod attempts;
mod backlog;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use skald_runtime::{Backoff, CancellationToken, blocking};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::{Push, PushResponse};
use admission::{Scheduler, Submission};

/// A server that receives pushes, and the observer of their outcomes.
pub trait Destination: Send + Sync + 'static {
    /// Makes one request. The future must complete within a timeout.
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse>;

    /// Reports an event, for logs and metrics.
    fn observe(&self, event: Event<'_>);
}

skald_config::with_defaults! {
    /// The retry and buffering settings of one destination.
    #[derive(Clone, Debug)]
    pub struct SendSettings {
        /// The delay between attempts.
        pub backoff: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(5) },
        /// A batch is dropped after this many failed attempts; 0 means never.
        pub max_attempts: u32 = 0,
        /// Whether entries are dropped after status 429.
        pub drop_rate_limited: bool = false,
        /// Maximum number of concurrent requests per producer and tenant. Only 1 preserves their order.
        pub parallel_requests: usize = 1,
        /// The compressed size of batches in memory at which overflow stops.
        pub max_memory_bytes: u64 = 8 << 20,
        /// The spool directory. Batches that an earlier run left there are sent first.
        pub spool_dir: Option<PathBuf> = None,
        /// The size of the spool at which overflow stops. If 0, nothing is written.
        pub max_spool_bytes: u64 = 0,
    }
}

/// What happened at a destination. Each entry is reported once, as either `Sent` or `Dropped`.
#[derive(Clone, Copy, Debug)]
pub enum Event<'e> {
    /// The server stored entries.
    Sent {
        /// The number of entries.
        entries: u64,
        /// The size of the request body.
        body_bytes: u64,
    },
    /// Entries will not be sent again.
    Dropped(Dropped<'e>),
    /// A request failed and will be retried.
    Retrying {
        /// The tenant of the batch.
        tenant: &'e str,
        /// The time until the next attempt.
        delay: Duration,
        /// The error.
        message: &'e str,
    },
    /// The spool is full, corrupt, or cannot be read or written.
    SpoolFailed {
        /// The spool directory.
        dir: &'e Path,
        /// The error.
        error: &'e io::Error,
    },
    /// The backlog has changed.
    Backlog {
        /// The number of unsent entries, in memory and in the spool.
        entries: u64,
        /// The size of the spool.
        spool_bytes: u64,
    },
}

/// Describes dropped entries.
#[derive(Clone, Copy, Debug)]
pub struct Dropped<'e> {
    /// The tenant of the batch.
    pub tenant: &'e str,
    /// Why the entries were dropped.
    pub reason: DropReason,
    /// The number of entries.
    pub entries: u64,
    /// The size of their lines and structured metadata.
    pub bytes: u64,
    /// If `false`, `entries` is an upper bound: the server did not say how much of the batch it stored.
    pub is_exact: bool,
    /// The error.
    pub message: &'e str,
}

/// Why entries were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    /// The server rejected them, or a single entry is larger than a request may be.
    Invalid,
    /// They got status 429, and either [`SendSettings::drop_rate_limited`] is set or no attempts remain.
    RateLimited,
    /// [`SendSettings::max_attempts`] was reached.
    RetriesExhausted,
    /// They were evicted, because the destination is down and its spool is full.
    SpoolFull,
    /// Their record in the spool is corrupt.
    SpoolCorrupt,
}

/// Whether a producer's input tolerates backpressure.
#[derive(Clone, Debug)]
pub enum InputKind {
    /// The input can be read again, so it is the buffer during an outage. While the flag is set, the input
    /// may disappear, and its batches overflow to the spool.
    Rereadable(Arc<AtomicBool>),
    /// The input's writer must not be blocked by an outage. Batches overflow to the spool, and the oldest are
    /// evicted when it is full.
    Pipe,
    /// Like [`InputKind::Pipe`], but a server that is merely slow must not block the writer either.
    Unblockable,
}

/// A handle for submitting batches to a [`Worker`].
#[derive(Clone, Debug)]
pub struct Sender {
    submissions: mpsc::Sender<Submission>,
    backlog: watch::Receiver<u64>,
}

/// Submits the batches of one input, which are sent in order.
#[derive(Debug)]
pub struct Producer {
    submissions: mpsc::Sender<Submission>,
    name: Arc<str>,
    kind: InputKind,
}

/// Completes when the producer no longer needs to retain a submission. Fails if the worker stops first.
pub type Receipt = oneshot::Receiver<()>;

/// Sends the submitted batches. See [`Worker::run`].
pub struct Worker {
    scheduler: Box<Scheduler>,
    submissions: mpsc::Receiver<Submission>,
    backlog: watch::Sender<u64>,
}

/// The entries that were unsent when a [`Worker`] stopped, summed over all destinations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unsent {
    /// Entries that the next worker with the same spool will send.
    pub spooled: u64,
    /// Entries that were only in memory.
    pub discarded: u64,
}

impl Sender {
    /// Recovers the spools and returns a sender and its worker. This function blocks. If a spool cannot be
    /// opened, its destination works without it.
    pub fn open(destinations: Vec<(Arc<dyn Destination>, SendSettings)>) -> (Self, Worker) {
        let scheduler = Box::new(Scheduler::open(destinations, Instant::now()));
        let (submissions, receiver) = mpsc::channel(1);
        let (backlog_sender, backlog) = watch::channel(scheduler.entries());

        let worker = Worker { scheduler, submissions: receiver, backlog: backlog_sender };
        (Self { submissions, backlog }, worker)
    }

    /// Creates a producer. Its batches are sent after those that an earlier run spooled under the same `name`.
    pub fn producer(&self, name: &str, kind: InputKind) -> Producer {
        Producer { submissions: self.submissions.clone(), name: name.into(), kind }
    }

    /// Returns the number of unsent entries, summed over all destinations.
    pub fn backlog_entries(&self) -> u64 {
        *self.backlog.borrow()
    }

    /// Completes when all accepted submissions have been sent or dropped, or when the worker has stopped.
    pub async fn drained(&self) {
        let _ = self.backlog.clone().wait_for(|entries| *entries == 0).await;
    }
}

impl Producer {
    /// Submits one list of pushes per destination, waiting under backpressure. Returns `None` if the worker
    /// has stopped.
    ///
    /// # Cancel safety
    /// If the future is dropped, the pushes may or may not be sent.
    pub async fn submit(&mut self, pushes: Vec<Vec<Push>>) -> Option<Receipt> {
        self.enqueue(pushes).await?.await.ok()
    }

    /// Hands the pushes to the worker without waiting under backpressure. Returns a channel that yields the
    /// receipt once they are admitted, or `None` if the worker has stopped.
    ///
    /// The worker keeps the pushes even if the channel is dropped. To bound memory use, the caller must await
    /// the channel before it enqueues more.
    pub async fn enqueue(&mut self, pushes: Vec<Vec<Push>>) -> Option<oneshot::Receiver<Receipt>> {
        let (reply, admitted) = oneshot::channel();
        let submission = Submission { producer: self.name.clone(), kind: self.kind.clone(), pushes, reply };
        self.submissions.send(submission).await.ok()?;
        Some(admitted)
    }
}

impl Worker {
    /// Sends batches until `stop` is cancelled. Then aborts the requests in flight, and spools the batches
    /// whose input cannot be read again.
    ///
    /// # Errors
    /// Fails if the work on the blocking pool panics.
    pub async fn run(self, stop: CancellationToken) -> io::Result<Unsent> {
        let Self { mut scheduler, mut submissions, backlog } = self;
        let mut requests = FuturesUnordered::new();
        let mut completed = None;

        loop {
            let now = Instant::now();
            // A step may read or write the spool, so the scheduler moves to the blocking pool and back.
            let step;
            (step, scheduler) = blocking(move || (scheduler.step(completed, now), scheduler)).await?;

            // Publish first, so that `drained` never sees a count from before a completed `submit`.
            backlog.send_replace(scheduler.entries());
            for admitted in step.admitted {
                admitted.reply();
            }
            requests.extend(step.attempts.into_iter().map(attempts::Attempt::send));
            completed = None;

            // The biased `select!` prefers responses and submissions, so a busy worker would never see `stop`
            // there.
            if stop.is_cancelled() {
                break;
            }
            tokio::select! {
                biased;
                Some(response) = requests.next() => completed = Some(response),
                Some(submission) = submissions.recv() => scheduler.enqueue(submission),
                () = stop.cancelled() => break,
                () = tokio::time::sleep_until(step.deadline.unwrap_or(now)), if step.deadline.is_some() => {}
            }
        }

        drop(requests);
        submissions.close();
        while let Ok(submission) = submissions.try_recv() {
            scheduler.enqueue(submission);
        }
        let now = Instant::now();
        Ok(blocking(move || scheduler.close(now)).await?)
    }
}

#[cfg(test)]
mod tests;
