//! `skald tail`: streams new entries over a WebSocket. After a disconnect, it reconnects, backfills the gap
//! and deduplicates the overlap.

mod frame;
mod recent;
mod socket;

use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_http_client::{Error, is_retryable_status};
use skald_model::Timestamp;
use skald_model::time::{Direction, SECOND, TimeRange, TimestampExt as _};
use skald_runtime::{Clock as _, SystemClock};
use tokio::time::Instant;

use crate::connection::Connection;
use crate::flags::{OutputFormat, Since};
use crate::http::{Client, RetryMode};
use crate::output::{DisplayFlags, Printer};
use crate::pagination::{Pager, UNLIMITED, fetch_next_entries, fetch_next_page};
use crate::reporter::{Reporter, format_count};
use crate::response::{self, Entry, QueryResult};
use crate::search;
use crate::session::Session;
use frame::Frame;
use recent::RecentEntries;
use socket::{Disconnect, Socket};

/// Entries per request when backfilling after a disconnect.
const BACKFILL_PAGE_SIZE: u64 = 5000;

/// A backfill reaches this far into the future, because the server may have entries newer than the local time.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// A connection that lasts this long resets the failure count.
const STABLE_CONNECTION_AFTER: Duration = Duration::from_secs(10);

/// Arguments of `skald tail`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    search: search::Words,
    /// Start with entries from this long ago or from this time: 5m, 14:30, yesterday
    #[arg(long, alias = "last", value_name = "DURATION|TIME", default_value = "1h")]
    since: Since,
    /// Maximum number of past entries to print first
    #[arg(short = 'n', long, alias = "tail", value_name = "N", default_value_t = 100)]
    limit: u64,
    /// Seconds (0 to 5) for which the server delays entries, so that late arrivals are sorted correctly
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=5))]
    delay_for: u64,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Default)]
    output: OutputFormat,
    #[command(flatten)]
    display: DisplayFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Tails the query until it is interrupted, fails, or runs out of reconnect attempts.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    session.zone = args.display.zone();
    let text = args.search.text();
    let query = search::to_logql(&session, &text, RetryMode::WaitForServer).await?;
    let start = args.since.resolve(session.now, session.now)?;
    let past = TimeRange::new(start.min(session.now - SECOND), session.now);
    if !has_entries(&session.client, &query, past).await? {
        search::report_empty(&session, "lines so far", &text, past).await;
        session.reporter.info("waiting for new lines");
    }
    let Session { client, mut out, reporter, use_color, .. } = session;

    // Don't omit common labels, because later entries may not share them.
    let display = DisplayFlags { include_common_labels: true, ..args.display.clone() };
    let mut printer = Printer::new(args.output, display, use_color);

    let tailer = Tailer {
        client,
        reporter,
        query,
        limit: args.limit,
        delay_for: Duration::from_secs(args.delay_for),
        start,
        recent: RecentEntries::default(),
        failures: 0,
    };
    tailer.run(|entries: &[Entry]| printer.write(&mut out, entries).and_then(|()| out.flush())).await
}

/// Also rejects invalid and metric queries. Servers accept the WebSocket before they validate the query, so a
/// rejection would otherwise look like a connection failure.
async fn has_entries(client: &Client, query: &str, range: TimeRange) -> Result<bool> {
    let mut pager = Pager::single_entry(Direction::Backward, range);
    let Some(page) = fetch_next_page(client, &mut pager, query, &[], RetryMode::WaitForServer).await? else {
        return Ok(false);
    };

    match response::parse(&page.body)? {
        QueryResult::Streams(streams) => Ok(!streams.is_empty()),
        _ => anyhow::bail!("cannot tail a metric query: expected a log query"),
    }
}

/// Tails a query across reconnects.
struct Tailer {
    client: Client,
    reporter: Reporter,
    query: String,
    limit: u64,
    delay_for: Duration,
    /// The `start` parameter of the next connection.
    start: Timestamp,
    recent: RecentEntries,
    /// Consecutive connection failures.
    failures: u32,
}

impl Tailer {
    /// Passes each new entry to `emit` exactly once, reconnecting with backoff. Returns only on error.
    async fn run(mut self, mut emit: impl FnMut(&[Entry]) -> io::Result<()>) -> Result<()> {
        loop {
            let disconnect = self.run_connection(&mut emit).await.or_else(anyhow::Error::downcast)?;
            self.failures += 1;
            let policy = self.client.retry_policy(RetryMode::WaitForServer);
            if self.failures > policy.max_retries {
                anyhow::bail!("connection lost {} times in a row: {disconnect}", self.failures);
            }

            let delay = if disconnect.is_graceful && self.failures == 1 {
                Duration::ZERO
            } else {
                policy.delay(self.failures, disconnect.retry_after)
            };
            self.reporter.info(&format!("{disconnect}; reconnecting in {:.1} s", delay.as_secs_f64()));
            tokio::time::sleep(delay).await;
        }
    }

    /// Tails over one connection. Returns how it ended, or fails with a [`Disconnect`] if it did not begin but a
    /// retry may succeed. Any other error is permanent.
    async fn run_connection(
        &mut self,
        emit: &mut impl FnMut(&[Entry]) -> io::Result<()>,
    ) -> Result<Disconnect> {
        if let Some(from) = self.recent.resume_from() {
            self.backfill(from, emit).await?;
            self.start = self.recent.resume_from().unwrap_or(from);
        }

        let parameters = [
            ("query", self.query.clone()),
            ("start", self.start.to_string()),
            ("limit", self.limit.to_string()),
            ("delay_for", self.delay_for.as_secs().to_string()),
        ];
        let socket = Socket::open(&self.client, "/loki/api/v1/tail", &parameters).await?;
        self.receive(socket, emit).await
    }

    /// Emits the entries from `socket` until it disconnects.
    async fn receive(
        &mut self,
        mut socket: Socket,
        emit: &mut impl FnMut(&[Entry]) -> io::Result<()>,
    ) -> Result<Disconnect> {
        self.recent.start_replay();
        let opened_at = Instant::now();
        let disconnect = loop {
            let message = match socket.next_message().await {
                Ok(message) => message,
                Err(disconnect) => break disconnect,
            };
            self.failures = 0;

            let frame: Frame = serde_json::from_slice(&message)
                .context("unexpected WebSocket message: expected a Loki tail response")?;
            self.reporter.warn_all(&frame.warnings);
            if let Some(warning) = frame.dropped_warning() {
                self.reporter.warn(&warning);
            }

            let mut entries = response::flatten_streams(frame.streams.unwrap_or_default());
            entries.sort_by_key(|entry| entry.timestamp);
            emit(&self.recent.deduplicate(entries)).context("failed to write")?;
        };

        if opened_at.elapsed() > STABLE_CONNECTION_AFTER {
            self.failures = 0;
        }
        Ok(disconnect)
    }

    /// Fetches the entries that arrived while disconnected. A transient failure is a [`Disconnect`].
    async fn backfill(
        &mut self,
        from: Timestamp,
        emit: &mut impl FnMut(&[Entry]) -> io::Result<()>,
    ) -> Result<()> {
        let range = TimeRange::new(from, SystemClock.now().plus(MAX_CLOCK_SKEW));
        let mut pager = Pager::new(Direction::Forward, range, BACKFILL_PAGE_SIZE, UNLIMITED);
        self.recent.start_replay();

        let mut fetched = 0;
        while let Some(entries) =
            fetch_next_entries(&self.client, &mut pager, &self.query, RetryMode::WaitForServer)
                .await
                .map_err(mark_transient)?
        {
            let new = self.recent.deduplicate(entries);
            fetched += new.len() as u64;
            emit(&new).context("failed to write")?;
        }

        if fetched > 0 {
            self.reporter.info(&format!("backfilled {} entries after disconnect", format_count(fetched)));
        }
        Ok(())
    }
}

/// Turns `error` into a [`Disconnect`] if a retry may succeed.
fn mark_transient(error: anyhow::Error) -> anyhow::Error {
    let is_transient =
        error.downcast_ref::<Error>().is_some_and(|cause| cause.status().is_none_or(is_retryable_status));
    if is_transient { Disconnect::new(format!("{error:#}")).into() } else { error }
}

#[cfg(test)]
mod tests;
