//! `skald push`: sends log lines from stdin or files to the server.
//!
//! A reader thread feeds a bounded channel, the main task builds batches, and up to `--parallel` requests are
//! in flight. Every stage is bounded, so a slow server applies backpressure to the reader.

mod counts;
mod entry;
mod input;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_model::{Labels, LabelsBuilder, Timestamp};
use skald_push::{Batch, PushClient, PushOutcome};
use skald_runtime::units::{parse_bytes, parse_duration};
use skald_runtime::{Clock as _, SystemClock};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::Outcome;
use crate::connection::Connection;
use crate::reporter::format_count;
use crate::session::Session;

use counts::PushCounts;
use entry::{InputEntry, InputFormat};
use input::{Chunk, Input};

/// Used if no `--label` is given, because a stream needs at least one label.
const DEFAULT_LABEL: (&str, &str) = ("job", "skald-push");

/// Arguments of `skald push`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Files to push; reads stdin if omitted or -
    files: Vec<PathBuf>,
    /// Input format
    #[arg(short, long, value_enum, default_value_t = InputFormat::Lines)]
    format: InputFormat,
    /// Label to add to every entry; may be repeated [default: job=skald-push]
    #[arg(short, long = "label", value_name = "NAME=VALUE", value_parser = parse_name_value)]
    labels: Vec<(String, String)>,
    /// Structured metadata to add to every entry; may be repeated
    #[arg(short, long = "metadata", value_name = "NAME=VALUE", value_parser = parse_name_value)]
    metadata: Vec<(String, String)>,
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

fn parse_name_value(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?}: expected NAME=VALUE"))?;
    Ok((name.trim().to_owned(), value.to_owned()))
}

/// Pushes all input and prints a summary.
pub(crate) async fn run(args: &Args, session: Session) -> Result<Outcome> {
    let mut input = Input::open(&args.files)?;
    let mut pusher = Pusher {
        args,
        labels: base_labels(&args.labels, args.format),
        batch: Batch::default(),
        requests: InFlightRequests::new(session.client.push_client(), args.parallel as usize),
        rate_limiter: args.rate.map(RateLimiter::new),
        last_timestamp: 0,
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
    Ok(match (interrupted, counts.is_complete()) {
        (true, _) => Outcome::Interrupted,
        (false, true) => Outcome::Success,
        (false, false) => Outcome::Incomplete,
    })
}

/// Returns the labels to add to every entry. JSON input carries its own, so it gets no default label.
fn base_labels(flags: &[(String, String)], format: InputFormat) -> Labels {
    let mut labels = LabelsBuilder::default();
    for (name, value) in flags {
        labels.set(name, value);
    }
    if flags.is_empty() && format == InputFormat::Lines {
        labels.set(DEFAULT_LABEL.0, DEFAULT_LABEL.1);
    }
    labels.build()
}

struct Pusher<'a> {
    args: &'a Args,
    labels: Labels,
    batch: Batch,
    requests: InFlightRequests,
    rate_limiter: Option<RateLimiter>,
    /// The default timestamp generated for the previous entry.
    last_timestamp: Timestamp,
    session: Session,
}

impl Pusher<'_> {
    /// Batches and sends input until EOF or Ctrl-C. Returns `true` if interrupted.
    async fn push_all(&mut self, input: &mut Input) -> Result<bool> {
        let interrupt = self.session.interrupt.clone();
        loop {
            let deadline = self.deadline();
            let chunk = tokio::select! {
                biased;
                () = interrupt.cancelled() => return Ok(true),
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    self.flush().await?;
                    continue;
                }
                chunk = input.next_chunk() => chunk,
            };
            let Some(chunk) = chunk else { return Ok(false) };
            self.push_chunk(chunk, input).await?;
        }
    }

    /// Returns when the current batch must be flushed, or `None` if it is empty.
    fn deadline(&self) -> Option<Instant> {
        self.batch.opened_at().map(|opened| opened + self.args.batch_wait)
    }

    async fn push_chunk(&mut self, chunk: Chunk, input: &Input) -> Result<()> {
        for line in chunk.lines {
            let entry = match line.and_then(|line| self.parse_entry(&line)) {
                Ok(Some(entry)) => entry,
                Ok(None) => continue,
                Err(reason) => {
                    self.requests.counts.record_invalid_line(&self.session.reporter, &reason);
                    continue;
                }
            };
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

    fn parse_entry(&mut self, line: &input::Line) -> Result<Option<InputEntry>, String> {
        // Strictly increasing timestamps preserve line order and prevent deduplication of identical lines.
        let now = SystemClock.now().max(self.last_timestamp.saturating_add(1));
        let entry = entry::parse(self.args.format, &line.text, now, &self.labels, &self.args.metadata)
            .map_err(|reason| format!("{}: {reason}", line.location))?;
        if entry.is_some() {
            self.last_timestamp = now;
        }
        Ok(entry)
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
        let counts = &self.requests.counts;
        let fraction = input.total_bytes().map(|size| input.bytes_read() as f64 / size.max(1) as f64);
        let message = || format!("{} entries", format_count(counts.acknowledged()));
        self.session.reporter.draw_progress(fraction, message);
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

    #[test]
    fn uses_label_flags_or_default() {
        let labels_for = |pairs: &[&str], format| {
            let pairs: Vec<_> = pairs.iter().map(|text| parse_name_value(text).unwrap()).collect();
            base_labels(&pairs, format).to_string()
        };
        assert_eq!(labels_for(&["b=x=y", "a=1"], InputFormat::Lines), r#"{a="1", b="x=y"}"#);
        assert_eq!(labels_for(&[], InputFormat::Lines), r#"{job="skald-push"}"#);
        assert_eq!(labels_for(&[], InputFormat::Jsonl), "{}");
        assert!(parse_name_value("novalue").is_err());
    }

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
