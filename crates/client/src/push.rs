//! `skald push`: sends log lines from stdin or files to the server.
//!
//! A reader thread feeds a bounded channel, the main task builds batches, and up to `--parallel` requests are
//! in flight. Every stage is bounded, so a slow server applies backpressure to the reader.

mod counts;
mod entry;
mod extent;
mod input;
mod limits;

use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_push::{Batch, PushClient, PushOutcome};
use skald_runtime::units::{parse_bytes, parse_duration};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::Outcome;
use crate::connection::Connection;
use crate::reporter::format_count;
use crate::session::Session;

use counts::PushCounts;
use entry::InputEntry;
use extent::shell_quote;
use input::{Input, InputFlags};

/// Arguments of `skald push`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    input: InputFlags,
    /// Maximum number of entries per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Send a batch when it reaches this size
    #[arg(long, value_name = "SIZE", default_value = "1MB", value_parser = parse_bytes)]
    batch_bytes: u64,
    /// Send a batch when its first entry has waited this long
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    batch_wait: Duration,
    /// Maximum number of concurrent requests
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
    parallel: u32,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Pushes all input and prints a summary.
pub(crate) async fn run(args: &Args, session: Session) -> Result<Outcome> {
    let mut input = Input::open(&args.input, &session.client, &session.reporter).await?;
    let client = args.input.push_client(&session.client, &session.reporter).await?;
    let mut pusher = Pusher {
        args,
        batch: Batch::default(),
        requests: InFlightRequests::new(client.push_client(), args.parallel as usize),
        rate_limiter: args.rate.map(RateLimiter::new),
        session,
    };
    let interrupted = match pusher.push_all(&mut input).await {
        Ok(interrupted) => interrupted,
        Err(error) => {
            pusher.abort();
            return Err(error);
        }
    };
    let counts = pusher.finish().await?;
    input.print_summary(&query_flags(&args.connection));
    Ok(match (interrupted, counts.is_complete() && input.is_complete()) {
        (true, _) => Outcome::Interrupted,
        (false, true) => Outcome::Success,
        (false, false) => Outcome::Incomplete,
    })
}

/// Returns the flags that direct a query to the same server and tenant. Credentials are omitted.
fn query_flags(connection: &Connection) -> String {
    let address = connection.addr.as_ref().filter(|address| !address.contains('@'));
    let flags = [("--addr", address), ("--tenant", connection.tenant.as_ref())];
    flags.iter().filter_map(|(flag, value)| Some(format!(" {flag} {}", shell_quote((*value)?)))).collect()
}

struct Pusher<'a> {
    args: &'a Args,
    batch: Batch,
    requests: InFlightRequests,
    rate_limiter: Option<RateLimiter>,
    session: Session,
}

impl Pusher<'_> {
    /// Batches and sends input until EOF or Ctrl-C. Returns `true` if interrupted.
    async fn push_all(&mut self, input: &mut Input) -> Result<bool> {
        let interrupt = self.session.interrupt.clone();
        let mut is_interrupted = false;
        loop {
            let deadline = self.deadline();
            let entries = tokio::select! {
                biased;
                () = interrupt.cancelled(), if !is_interrupted => {
                    is_interrupted = true;
                    input.close();
                    continue;
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    self.flush().await?;
                    continue;
                }
                entries = input.next() => entries,
            };
            let Some(entries) = entries else { return Ok(is_interrupted) };
            self.push_entries(entries, input).await?;
        }
    }

    /// Returns when the current batch must be flushed, or `None` if it is empty.
    fn deadline(&self) -> Option<Instant> {
        self.batch.opened_at().map(|opened| opened + self.args.batch_wait)
    }

    async fn push_entries(&mut self, entries: Vec<InputEntry>, input: &Input) -> Result<()> {
        for entry in entries {
            if let Some(rate_limiter) = &mut self.rate_limiter {
                let ready_at = rate_limiter.reserve();
                // Flush first if the batch deadline would pass during the wait.
                if self.deadline().is_some_and(|deadline| deadline < ready_at) {
                    self.flush().await?;
                }
                tokio::select! {
                    // On Ctrl-C, drop entries that are still waiting for the rate limiter.
                    () = self.session.interrupt.cancelled() => return Ok(()),
                    () = sleep_until(ready_at) => {}
                }
            }
            let unlabeled = entry.without_labels();
            let is_full = self.batch.bytes() + unlabeled.encoded_len() > self.args.batch_bytes as usize;
            if is_full && !self.batch.is_empty() {
                self.flush().await?;
            }
            self.batch.add(&entry.labels, unlabeled);
            self.show_progress(input);
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        if batch.is_empty() {
            return Ok(());
        }
        self.requests.send(batch, &self.session).await
    }

    /// Flushes the last batch, waits for all responses and prints the summary.
    async fn finish(mut self) -> Result<PushCounts> {
        let result = match self.flush().await {
            Ok(()) => self.requests.drain(&self.session).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            self.abort();
            return Err(error);
        }
        self.print_summary();
        Ok(self.requests.counts)
    }

    /// Cancels in-flight requests and prints the summary. Their entries count as unacknowledged.
    fn abort(mut self) {
        self.requests.abort();
        self.requests.counts.record_failed(self.batch.entries());
        self.print_summary();
    }

    fn print_summary(&self) {
        self.session.reporter.clear_progress();
        self.session.reporter.info(&self.requests.counts.to_string());
    }

    fn show_progress(&self, input: &Input) {
        // The progress line would overwrite the copied output.
        if self.args.input.tee {
            return;
        }
        let counts = &self.requests.counts;
        let message = || format!("{} entries", format_count(counts.acknowledged()));
        self.session.reporter.draw_progress(input.fraction_read(), message);
    }
}

/// Runs up to `max_concurrency` push requests and tallies their outcomes.
struct InFlightRequests {
    client: PushClient,
    max_concurrency: usize,
    tasks: JoinSet<(u64, PushOutcome)>,
    /// Total number of entries in `tasks`.
    pending_entries: u64,
    counts: PushCounts,
}

impl InFlightRequests {
    fn new(client: PushClient, max_concurrency: usize) -> Self {
        let (tasks, counts) = (JoinSet::new(), PushCounts::default());
        Self { client, max_concurrency, tasks, pending_entries: 0, counts }
    }

    async fn send(&mut self, batch: Batch, session: &Session) -> Result<()> {
        while self.tasks.len() >= self.max_concurrency {
            self.join_next(session).await?;
        }
        let (client, reporter) = (self.client.clone(), session.reporter.clone());
        let batch = batch.encode()?;
        self.pending_entries += batch.entries;
        self.tasks.spawn(async move {
            let outcome = client.push(&batch, |error, delay| reporter.on_retry(error, delay)).await;
            (batch.entries, outcome)
        });
        Ok(())
    }

    fn abort(&mut self) {
        self.counts.record_failed(std::mem::take(&mut self.pending_entries));
        self.tasks.abort_all();
    }

    async fn drain(&mut self, session: &Session) -> Result<()> {
        while !self.tasks.is_empty() {
            self.join_next(session).await?;
        }
        Ok(())
    }

    /// Waits for one request to complete. Returns an error if later requests would fail too.
    async fn join_next(&mut self, session: &Session) -> Result<()> {
        let Some(joined) = self.tasks.join_next().await else { return Ok(()) };
        let (entries, outcome) = joined.context("push task panicked or was cancelled")?;
        self.pending_entries -= entries;
        match outcome {
            PushOutcome::Accepted => self.counts.record_accepted(entries),
            PushOutcome::Rejected { status, reason } => {
                self.counts.record_rejected(&session.reporter, entries, status, &reason);
            }
            PushOutcome::Failed(error) => {
                self.counts.record_failed(entries);
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// Spaces entries evenly. Idle time does not build up a burst allowance.
struct RateLimiter {
    interval: Duration,
    next: Instant,
}

impl RateLimiter {
    fn new(per_second: u32) -> Self {
        Self { interval: Duration::from_secs(1) / per_second, next: Instant::now() }
    }

    /// Reserves the next slot and returns the instant at which the entry may be pushed.
    fn reserve(&mut self) -> Instant {
        let ready_at = self.next.max(Instant::now());
        self.next = ready_at + self.interval;
        ready_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_limiter_does_not_burst_after_idle() {
        let mut rate_limiter = RateLimiter::new(10);
        let start = Instant::now();
        let ready_millis: Vec<_> = (0..3).map(|_| (rate_limiter.reserve() - start).as_millis()).collect();
        assert_eq!(ready_millis, [0, 100, 200]);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!((rate_limiter.reserve() - start).as_millis(), 5000);
    }
}
