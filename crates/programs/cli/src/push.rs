//! `skald push`: sends log lines from stdin or files to the server.
//!
//! A reader thread feeds a bounded channel, the main task builds batches, and a [`skald_sender::Sender`]
//! delivers them. Every stage is bounded. A slow server applies backpressure to the reader, but an outage never
//! blocks or breaks a pipe: its entries then go to a spool, which `--resume` can send later.

mod counts;
mod delivery;
mod entry;
mod extent;
mod input;
pub(crate) mod job;
mod limits;
mod load;
mod resume;
mod signals;

use std::time::Duration;

use anyhow::{Result, ensure};
use skald_config::units::{parse_bytes, parse_duration};
use skald_sender::Batch;
use tokio::time::{Instant, sleep_until};

use crate::Outcome;
use crate::connection::Connection;
use crate::files::decode::Medium;
use crate::reporter::{Reporter, format_count};
use crate::session::Session;
use counts::PushCounts;
use delivery::{Delivery, DeliveryFlags, Summary};
use entry::InputEntry;
use extent::shell_quote;
use input::{Input, InputFlags};
pub use load::Files;
use signals::{ReadMode, Signals};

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
    #[command(flatten)]
    delivery: DeliveryFlags,
    #[command(flatten)]
    verdict: crate::runs::verdict::VerdictFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Pushes all input and prints a summary.
pub(crate) async fn run(args: &Args, session: Session) -> Result<Outcome> {
    let Session { client, reporter, interrupt, .. } = &session;
    ensure!(args.input.exec.is_empty(), "--exec needs a command");
    ensure!(!args.verdict.exit_verdict, "--exit-verdict needs --exec");
    let mode = if args.delivery.resume.is_some() { ReadMode::Files } else { args.input.read_mode() };
    let signals = Signals::install(mode, &session)?;
    let mut input = match args.delivery.resume {
        Some(_) => None,
        None => Some(Input::open(&args.input, client, reporter, signals.input_ended.clone()).await?),
    };

    // The writer of a pipe may be logging now.
    let is_history = args.input.read_mode() == ReadMode::Files;
    let client = args.input.push_client(client, reporter, is_history).await?;
    let medium = input.as_ref().map_or(Medium::File, Input::medium);
    let delivery = Delivery::start(
        &args.delivery,
        medium,
        client.push_client(),
        reporter.clone(),
        interrupt.clone(),
        signals.stop_reading.clone(),
    )?;

    let rate_limiter = args.rate.map(RateLimiter::new);
    let mut pusher = Pusher { args, batch: Batch::default(), delivery, rate_limiter, reporter };
    let pushed = match &mut input {
        Some(input) => pusher.push_all(input).await,
        None => Ok(()),
    };
    if pushed.is_ok() {
        pusher.delivery.drain().await;
    }

    let Summary { counts, spool_dir, error } = pusher.delivery.finish().await?;
    print_summary(&counts, input.as_ref(), args, reporter);
    if counts.unsent() > 0 && !interrupt.is_cancelled() {
        let reason = error.as_deref().unwrap_or("no response from the server");
        reporter.warn(&format!("error: gave up sending: {reason}"));
    // The warning replaces any error in `pushed`, which would say less about the cause.
    } else {
        pushed?;
    }
    if let Some(dir) = spool_dir {
        reporter.warn(&resume::instructions(&dir, &args.connection, client.settings()));
    }

    if interrupt.is_cancelled() {
        return Ok(Outcome::Interrupted);
    }
    let is_complete = counts.is_complete() && input.is_none_or(|input| input.is_complete());
    Ok(if is_complete { Outcome::Success } else { Outcome::Incomplete })
}

fn print_summary(counts: &PushCounts, input: Option<&Input>, args: &Args, reporter: &Reporter) {
    if counts.is_complete() {
        reporter.info(&counts.to_string());
    } else {
        reporter.warn(&counts.to_string());
    }
    if let Some(input) = input {
        input.print_summary(&query_flags(&args.connection));
    }
}

/// Returns the flags that direct a query to the same server and tenant. Credentials are omitted.
fn query_flags(connection: &Connection) -> String {
    let mut flags = String::new();
    if let Some(address) = &connection.addr
        && address.is_public()
    {
        flags += &format!(" --addr {}", shell_quote(&address.to_string()));
    }
    if let Some(tenant) = &connection.tenant {
        flags += &format!(" --tenant {}", shell_quote(tenant));
    }
    flags
}

/// Groups entries into batches, by size and by age.
struct Pusher<'a> {
    args: &'a Args,
    batch: Batch,
    delivery: Delivery,
    rate_limiter: Option<RateLimiter>,
    reporter: &'a Reporter,
}

impl Pusher<'_> {
    /// Batches and sends input until EOF, or until a signal stops the reading.
    async fn push_all(&mut self, input: &mut Input) -> Result<()> {
        let stop_reading = self.delivery.stop_reading.clone();
        let mut is_closed = false;
        loop {
            let deadline = self.deadline();
            // A signal and a due batch come first, so that a fast input cannot starve them. A cancelled token stays
            // ready, so its branch is disabled once it has closed the input.
            let entries = tokio::select! {
                biased;
                () = stop_reading.cancelled(), if !is_closed => {
                    is_closed = true;
                    input.close();
                    continue;
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    self.flush().await?;
                    continue;
                }
                entries = input.next() => entries,
            };

            let Some(entries) = entries else { return self.flush().await };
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
                let ready_at = rate_limiter.reserve(1);
                self.wait_until(ready_at).await?;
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

    /// Waits for the rate limiter. Flushes first if the batch deadline would pass during the wait.
    async fn wait_until(&mut self, ready_at: Instant) -> Result<()> {
        if self.deadline().is_some_and(|deadline| deadline < ready_at) {
            self.flush().await?;
        }

        tokio::select! {
            // After a signal, the entries that were read must not wait for the rate limiter.
            () = self.delivery.stop_reading.cancelled() => {}
            () = sleep_until(ready_at) => {}
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        if batch.is_empty() {
            return Ok(());
        }
        self.delivery.send(batch).await
    }

    fn show_progress(&self, input: &Input) {
        // The progress line would overwrite the copied output.
        if self.args.input.tee {
            return;
        }
        self.reporter.draw_progress(input.fraction_read(), || {
            format!("{} entries", format_count(self.delivery.acknowledged()))
        });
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

    /// Reserves the next slots and returns the instant at which the entries may be pushed.
    fn reserve(&mut self, entries: u32) -> Instant {
        let ready_at = self.next.max(Instant::now());
        self.next = ready_at + self.interval * entries;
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
        let ready_millis: Vec<_> = (0..3).map(|_| (rate_limiter.reserve(1) - start).as_millis()).collect();
        assert_eq!(ready_millis, [0, 100, 200]);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!((rate_limiter.reserve(1) - start).as_millis(), 5000);
    }
}
