//! The sending side of `skald push`, which decides what happens while the server is unavailable.
//!
//! - Files can be read again, so reading waits for the server. The push fails once the server has *stalled*,
//!   which means that it has made no progress for `--retry-timeout`, or that the retries are exhausted.
//! - A pipe must not block its writer, so its batches overflow into a temporary spool. The push gives up only
//!   after the pipe has ended, and leaves the spool for `--resume`.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::builder::ArgPredicate;
use futures::future::BoxFuture;
use http::HeaderMap;
use skald_config::units::{parse_bytes, parse_duration};
use skald_runtime::CancellationToken;
use skald_sender::{
    Batch, Destination, Event, InputKind, Producer, Push, PushClient, PushResponse, SendSettings, Sender,
    Spool, Unsent,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::counts::PushCounts;
use crate::files::decode::Medium;
use crate::reporter::Reporter;

/// How long the last entries are sent after a signal.
const SEND_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How long backpressure delays each batch once reading has stopped. Only buffered input remains by then.
const FINAL_BATCH_WAIT: Duration = Duration::from_millis(100);

/// Each concurrent request adds this much to the memory for unsent batches.
const MEMORY_BYTES_PER_REQUEST: u64 = 1 << 20;
const MIN_MEMORY_BYTES: u64 = 16 << 20;

/// The flags that control sending.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct DeliveryFlags {
    /// Maximum number of concurrent requests; more than one can reorder lines with equal timestamps
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    parallel: u32,
    /// Give up when the server has accepted nothing for this long; for a pipe, only after its end; with --exec, 1h
    #[arg(default_value_if("exec", ArgPredicate::IsPresent, "1h"))]
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(super) retry_timeout: Duration,
    /// Where to create the spool that buffers a pipe or a command during an outage [default: the temporary directory]
    #[arg(long, value_name = "DIR")]
    spool_dir: Option<PathBuf>,
    /// Size of the spool, beyond which the oldest entries are dropped; 0 disables it
    #[arg(long, value_name = "SIZE", default_value = "1GB", value_parser = parse_bytes)]
    pub(super) spool_size: u64,
    /// Send the spool that an earlier push left behind, instead of reading input
    #[arg(long, value_name = "DIR", conflicts_with_all = ["paths", "tee"])]
    pub(super) resume: Option<PathBuf>,
}

impl DeliveryFlags {
    /// Returns the flags for a server in this process. Nothing is spooled.
    pub(super) fn for_local_server() -> Self {
        Self {
            parallel: 1,
            retry_timeout: Duration::from_secs(60),
            spool_dir: None,
            spool_size: 0,
            resume: None,
        }
    }

    /// Returns the spool to resume, or else a new one for a pipe. Files need none, as they can be pushed again.
    fn choose_spool_dir(&self, medium: Medium) -> Result<Option<PathBuf>> {
        if let Some(dir) = &self.resume {
            ensure!(
                Spool::exists(dir),
                "{} contains no spooled entries; they may have been sent already",
                dir.display()
            );
            // A sender goes on without a spool that it cannot read, which would look like success here.
            Spool::open(dir, self.spool_size, |_, _| {})
                .with_context(|| format!("failed to read the spool in {}", dir.display()))?;
            return Ok(Some(dir.clone()));
        }
        if medium == Medium::File {
            return Ok(None);
        }

        Ok(Some(self.spool_parent().join(format!("skald-push-{:016x}", skald_runtime::random()))))
    }

    /// Returns the absolute path of the directory in which spools are created.
    pub(super) fn spool_parent(&self) -> PathBuf {
        let parent = self.spool_dir.clone().unwrap_or_else(std::env::temp_dir);
        std::path::absolute(&parent).unwrap_or(parent)
    }

    pub(super) fn send_settings(&self, spool_dir: Option<PathBuf>) -> SendSettings {
        SendSettings {
            parallel_requests: self.parallel as usize,
            max_memory_bytes: (u64::from(self.parallel) * MEMORY_BYTES_PER_REQUEST).max(MIN_MEMORY_BYTES),
            spool_dir,
            max_spool_bytes: self.spool_size,
            ..SendSettings::default()
        }
    }
}

/// Sends batches to one server.
pub(super) struct Delivery {
    server: Arc<Server>,
    sender: Sender,
    producer: Producer,
    medium: Medium,
    retry_timeout: Duration,
    spool_dir: Option<PathBuf>,
    /// Cancelled by a signal.
    interrupt: CancellationToken,
    /// Cancelled when no more input should be read after a signal.
    pub(super) stop_reading: CancellationToken,
    stop_worker: CancellationToken,
    worker: JoinSet<std::io::Result<Unsent>>,
}

/// The result of a [`Delivery`].
pub(super) struct Summary {
    pub(super) counts: PushCounts,
    /// The directory that holds the spooled entries, if there are any.
    pub(super) spool_dir: Option<PathBuf>,
    /// The last error, if no request has succeeded since.
    pub(super) error: Option<String>,
}

/// Performs the sender's requests, and tracks their outcomes.
struct Server {
    client: PushClient,
    reporter: Reporter,
    state: Mutex<State>,
    /// Cancelled when more consecutive requests have failed than `--retries` allows.
    retries_exhausted: CancellationToken,
}

struct State {
    counts: PushCounts,
    /// When entries were last sent or dropped.
    progress_at: Instant,
    /// The requests that have failed since `progress_at`. Concurrent requests count as one.
    failures: u32,
    error: Option<String>,
}

impl State {
    fn record_progress(&mut self) {
        self.progress_at = Instant::now();
        self.failures = 0;
    }
}

impl Delivery {
    /// Starts the sender.
    ///
    /// # Errors
    /// Fails if `--resume` names a directory without spooled entries.
    pub(super) fn start(
        flags: &DeliveryFlags,
        medium: Medium,
        client: PushClient,
        reporter: Reporter,
        interrupt: CancellationToken,
        stop_reading: CancellationToken,
    ) -> Result<Self> {
        let spool_dir = flags.choose_spool_dir(medium)?;
        let settings = flags.send_settings(spool_dir.clone());

        let server = Arc::new(Server::new(client, reporter));
        let (sender, worker) = Sender::open(vec![(server.clone(), settings)]);
        server.state().counts.record_submitted(sender.backlog_entries());

        let kind = match medium {
            Medium::Pipe => InputKind::Pipe,
            Medium::File => InputKind::Rereadable(Arc::default()),
        };
        let stop_worker = CancellationToken::new();
        Ok(Self {
            server,
            producer: sender.producer("", kind),
            sender,
            medium,
            retry_timeout: flags.retry_timeout,
            spool_dir,
            worker: JoinSet::from_iter([worker.run(stop_worker.clone())]),
            interrupt,
            stop_reading,
            stop_worker,
        })
    }

    /// Returns the number of entries that are known to be stored.
    pub(super) fn acknowledged(&self) -> u64 {
        self.server.state().counts.acknowledged()
    }

    /// Submits a batch, waiting under backpressure.
    ///
    /// # Errors
    /// Fails if the batch is too large to encode, or if the server stalls while files are read.
    pub(super) async fn send(&mut self, batch: Batch) -> Result<()> {
        self.server.state().counts.record_submitted(batch.entries());
        let push = Push { tenant: String::new(), bytes: batch.bytes() as u64, batch: batch.encode()? };
        let is_pipe = self.medium == Medium::Pipe;

        // Enqueuing has no deadline, because cancelling it while the worker syncs the spool would lose the batch.
        // The outer list has one item per destination. For a pipe, a stopped sender is not an error, because the
        // pipe must still be read to its end.
        let Some(admitted) = self.producer.enqueue(vec![vec![push]]).await else {
            ensure!(is_pipe, "sender has stopped");
            return Ok(());
        };

        // Apply backpressure until the sender admits the batch. A signal shortens the wait.
        tokio::select! {
            biased;
            receipt = admitted => ensure!(receipt.is_ok() || is_pipe, "sender has stopped"),
            () = delay_after(&self.stop_reading, FINAL_BATCH_WAIT) => {}
            () = self.server.stalled(self.retry_timeout, self.medium), if !is_pipe => bail!("server has stalled"),
        }
        Ok(())
    }

    /// Waits until all entries are sent, the server stalls, or the grace period after a signal ends.
    pub(super) async fn drain(&self) {
        tokio::select! {
            biased;
            () = self.sender.drained() => {}
            () = delay_after(&self.interrupt, SEND_GRACE_PERIOD) => {}
            () = self.server.stalled(self.retry_timeout, self.medium) => {}
        }
    }

    /// Stops sending, and leaves a pipe's unsent entries in the spool.
    ///
    /// # Errors
    /// Fails if the sender has panicked.
    pub(super) async fn finish(mut self) -> Result<Summary> {
        self.stop_worker.cancel();
        let joined = self.worker.join_next().await.context("sender is not running")?;
        let unsent = joined??;

        let mut spool_dir = None;
        if let Some(dir) = self.spool_dir {
            super::job::remove_spool_if_sent(&dir);
            // Removal only succeeds if the directory is empty.
            let is_removed = std::fs::remove_dir(&dir).is_ok();
            if !is_removed && unsent.spooled > 0 {
                spool_dir = Some(dir);
            }
        }

        let mut state = self.server.state();
        state.counts.record_spooled(unsent.spooled);
        Ok(Summary { counts: std::mem::take(&mut state.counts), spool_dir, error: state.error.take() })
    }
}

async fn delay_after(token: &CancellationToken, delay: Duration) {
    token.cancelled().await;
    sleep(delay).await;
}

impl Server {
    fn new(client: PushClient, reporter: Reporter) -> Self {
        let state =
            State { counts: PushCounts::default(), progress_at: Instant::now(), failures: 0, error: None };
        Self { client, reporter, state: Mutex::new(state), retries_exhausted: CancellationToken::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Completes after `timeout` without progress, and for files also when the retries are exhausted.
    async fn stalled(&self, timeout: Duration, medium: Medium) {
        let mut since = Instant::now();
        loop {
            tokio::select! {
                () = self.retries_exhausted.cancelled(), if medium == Medium::File => return,
                () = sleep_until(since + timeout) => {}
            }

            let progress_at = self.state().progress_at;
            if progress_at <= since {
                return;
            }
            since = progress_at;
        }
    }
}

impl Destination for Server {
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse> {
        Box::pin(async move {
            let failures_before = self.state().failures;
            let response = self.client.push_once(&push.batch, HeaderMap::new()).await;

            let mut state = self.state();
            // Count every request as a failure for now: `observe` resets the count if it made progress. The
            // exceptions are "too large" and "too many requests", which show that the server is working.
            let is_limited = matches!(response.status, Some(413 | 429));
            let was_counted_concurrently = state.failures != failures_before;
            if !is_limited && !was_counted_concurrently {
                state.failures += 1;
            }
            response
        })
    }

    fn observe(&self, event: Event<'_>) {
        let mut state = self.state();
        match event {
            Event::Sent { entries, .. } => {
                state.counts.record_accepted(entries);
                state.error = None;
                state.record_progress();
            }
            Event::Dropped(dropped) => {
                state.counts.record_dropped(&self.reporter, &dropped);
                state.record_progress();
            }
            Event::Retrying { delay, message, .. } => {
                self.reporter.on_retry(&message, delay);
                state.error = Some(message.to_owned());
                if state.failures > self.client.retry.max_retries {
                    self.retries_exhausted.cancel();
                }
            }
            Event::SpoolFailed { dir, error } => {
                state.counts.warn(&self.reporter, &format!("{}: {error}", dir.display()));
            }
            Event::Backlog { .. } => {}
        }
    }
}
