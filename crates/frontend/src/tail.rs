//! Live tails over all ingesters. A tail sends first the newest entries that exist, then those that ingesters append, each
//! entry once.
//!
//! A tail first begins to follow the ingesters and then queries the entries that exist already, so that it misses none.
//! Entries that come twice (from both, or from several replicas) are recognised by their identity. When an ingester joins the
//! cluster or comes back, the tail follows it as soon as the view has it, and queries the entries that it appended before.
//!
//! The tail works only while its reader asks for the next batch. Otherwise the buffers at the ingesters run full, entries are
//! dropped there, and the reader is told.

mod order;
mod sent;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, BoxStream, FuturesUnordered, SelectAll, StreamExt as _};
use prometheus::IntGauge;
use skald_logql::ast::Expr;
use skald_logql::syntax::canonical;
use skald_model::time::SECOND;
use skald_model::{Direction, Error, Kind, LogEntry, Result, Timestamp};
use skald_rpc::frontend::{QueryData, RangeQuery};
use skald_rpc::tail::{DroppedEntries, TailBatch, TailQuery, TailStream, TailTask};
use skald_rpc::{Ingester, QueryFrontend as _};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use self::order::DelayedEntries;
use self::sent::SentEntries;
use crate::Frontend;
use crate::replicas::{Warnings, gather};

/// Settings of tails.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) duration_max: Duration,
    pub(crate) held_bytes_max: usize,
}

/// Time between two tries to follow an ingester that does not answer.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// When an ingester is followed later than the others, a query brings the entries that it appended before. The query begins so
/// much earlier than the first try to follow the ingester.
const CATCH_UP_MARGIN: i64 = 2 * SECOND;
/// Most entries that this query returns.
const CATCH_UP_LIMIT: usize = 1000;

/// Begins a tail: checks the query, follows all ingesters, and queries the entries that exist already.
pub(crate) async fn begin(frontend: Frontend, query: TailQuery) -> Result<TailStream> {
    let limits = frontend.limits.of(&query.tenant);
    let expr = frontend.parse(&query.tenant, &query.query, &limits).await?.expr;
    if !matches!(expr, Expr::Log(_)) {
        return Err(Error::invalid("only log selector is supported"));
    }
    let deadline = Instant::now() + frontend.tail.duration_max;
    let task = TailTask { tenant: query.tenant.clone(), query: canonical(&expr).into() };
    let delayed = DelayedEntries::new(query.delay, frontend.tail.held_bytes_max);
    let changes = frontend.topology.changes();
    let count = TailCount::new(&frontend.metrics.tails);
    let tail = Tail { changes, frontend, query, task, deadline, _count: count };
    let mut sources = Sources::default();
    tail.follow_all(&mut sources).await?;
    let first = tail.query(tail.query.start, tail.query.limit).await?;
    let mut sent = SentEntries::default();
    let mut first = TailBatch { entries: first, ..TailBatch::default() };
    first.entries.retain(|e| sent.insert(e));
    let mut retry = interval_at(Instant::now() + RETRY_PERIOD, RETRY_PERIOD);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let running = RunningTail { tail, sources, sent, delayed, retry };
    let first = (!first.entries.is_empty()).then_some(Ok(first));
    let rest = stream::unfold(Some(running), |running| async {
        let mut running = running?;
        match running.next().await {
            Ok(batch) => Some((Ok(batch), Some(running))),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(stream::iter(first).chain(rest).boxed())
}

/// The parts of a tail that do not change while it runs.
struct Tail {
    frontend: Frontend,
    query: TailQuery,
    task: TailTask,
    deadline: Instant,
    changes: watch::Receiver<()>,
    _count: TailCount,
}

/// A tail that has begun.
struct RunningTail {
    tail: Tail,
    sources: Sources,
    sent: SentEntries,
    delayed: DelayedEntries,
    retry: tokio::time::Interval,
}

/// The ingesters that a tail follows or tries to follow.
#[derive(Default)]
struct Sources {
    names: HashSet<String>,
    following: SelectAll<BoxStream<'static, FromIngester>>,
    attempts: FuturesUnordered<BoxFuture<'static, Attempt>>,
    /// Queries for the entries that ingesters appended before they were followed.
    missed: FuturesUnordered<BoxFuture<'static, Result<Vec<LogEntry>>>>,
}

/// An item of an ingester's stream, or its end.
enum FromIngester {
    Batch(TailBatch),
    End(String, Option<Error>),
}

/// The outcome of an attempt to follow an ingester.
struct Attempt {
    name: String,
    since: Timestamp,
    outcome: Result<TailStream>,
}

/// Counts a tail until it is dropped.
struct TailCount(IntGauge);

impl TailCount {
    fn new(gauge: &IntGauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for TailCount {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Tail {
    /// Follows all ingesters of the view. Those that do not answer are tried again later, as long as one does.
    async fn follow_all(&self, sources: &mut Sources) -> Result<()> {
        let view = self.frontend.topology.view();
        let replicas = self.frontend.replicas(&self.task.tenant, view.clone(), &Warnings::default());
        let all = view.ingesters().iter().enumerate().map(|(position, m)| {
            let task = self.task.clone();
            (position, async move { m.service.tail(task).await })
        });
        let may_leave = |missing: &[usize]| replicas.is_sure_without(missing);
        let mut last_error = None;
        for (position, outcome) in gather(all, self.frontend.ingester_timeout, may_leave, true).await {
            match outcome {
                Ok(stream) => sources.add(view.ingesters()[position].name.clone(), stream),
                // The query is wrong, or there are too many tails: the other ingesters would say the same.
                Err(error) if error.kind == Kind::InvalidArgument => return Err(error),
                Err(error) => last_error = Some(error),
            }
        }
        match last_error {
            Some(error) if sources.names.is_empty() => Err(error.context("no ingester can be followed")),
            _ => Ok(()),
        }
    }

    /// Removes entries that have already expired when they come. Delete requests do not matter here, because they do not
    /// cover entries that come after them.
    fn without_expired(&self, entries: &mut Vec<LogEntry>) {
        let (tenant, now) = (&self.query.tenant, self.frontend.clock.now());
        match self.frontend.resolver.expired(tenant, now) {
            Ok(rules) if rules.is_empty() => {}
            Ok(rules) => {
                entries.retain(|e| e.timestamp >= rules.cutoff_of(e.labels.stream.as_ref()));
            }
            Err(error) => tracing::warn!(%tenant, %error, "a tail shows what may have expired"),
        }
    }

    /// Returns the newest entries since `start`, the oldest first.
    async fn query(&self, start: Timestamp, limit: usize) -> Result<Vec<LogEntry>> {
        let query = self.range_query(start, limit);
        entries_of(&self.frontend, query).await
    }

    fn range_query(&self, start: Timestamp, limit: usize) -> RangeQuery {
        let limits = self.frontend.limits.of(&self.query.tenant);
        let now = self.frontend.clock.now();
        // Clients' clocks may be ahead, so entries of the near future may have been acknowledged, too.
        let mut end = now.saturating_add(limits.creation_grace_period.max(SECOND));
        if limits.max_query_length > 0 {
            end = end.min(start.saturating_add(limits.max_query_length)).max(now);
        }
        RangeQuery {
            tenant: self.query.tenant.clone(),
            query: self.query.query.clone(),
            start,
            end,
            step: SECOND,
            interval: 0,
            limit,
            direction: Direction::Backward,
            with_ties: false,
            tags: String::new(),
        }
    }
}

async fn entries_of(frontend: &Frontend, query: RangeQuery) -> Result<Vec<LogEntry>> {
    match frontend.query_range(query).await?.data {
        QueryData::Streams(mut entries) => {
            entries.reverse();
            Ok(entries)
        }
        _ => Err(Error::internal("a log query was not answered with entries")),
    }
}

impl Sources {
    fn add(&mut self, name: String, stream: TailStream) {
        self.names.insert(name.clone());
        let items = stream.map(Some).chain(stream::iter([None]));
        let items = items.scan(false, move |ended, item| {
            let item = match item {
                _ if *ended => None,
                Some(Ok(batch)) => Some(FromIngester::Batch(batch)),
                Some(Err(error)) => Some(FromIngester::End(name.clone(), Some(error))),
                None => Some(FromIngester::End(name.clone(), None)),
            };
            *ended |= matches!(item, Some(FromIngester::End(..)));
            futures::future::ready(item)
        });
        self.following.push(items.boxed());
    }

    fn join(&mut self, name: &str, service: Arc<dyn Ingester>, task: TailTask, since: Timestamp) {
        self.names.insert(name.to_owned());
        let name = name.to_owned();
        self.attempts.push(async move { Attempt { name, since, outcome: service.tail(task).await } }.boxed());
    }
}

impl RunningTail {
    /// Waits for the next batch. Dropping the future loses no entry.
    async fn next(&mut self) -> Result<TailBatch> {
        loop {
            if let Some(batch) = self.delayed.take_due(Instant::now()) {
                let bytes: usize = batch.entries.iter().map(|e| e.line.len()).sum();
                self.tail.frontend.metrics.tail_bytes.inc_by(bytes as u64);
                return Ok(batch);
            }
            let due = self.delayed.due_at();
            let Self { tail, sources, retry, .. } = self;
            let Sources { names, following, attempts, missed } = sources;
            tokio::select! {
                () = sleep_until(tail.deadline) => {
                    return Err(Error::new(Kind::Timeout, "reached tail max duration limit"));
                }
                Some(item) = following.next(), if !following.is_empty() => match item {
                    FromIngester::Batch(batch) => self.take(batch),
                    FromIngester::End(name, error) => {
                        tracing::debug!(ingester = name, ?error, "a followed ingester has ended the tail");
                        names.remove(&name);
                    }
                },
                Some(attempt) = attempts.next(), if !attempts.is_empty() => self.join(attempt),
                Some(found) = missed.next(), if !missed.is_empty() => match found {
                    Ok(entries) => self.take(TailBatch { entries, dropped: DroppedEntries::default() }),
                    Err(error) => tracing::warn!(%error, "failed to query the entries that an ingester appended before the tail followed it"),
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                Ok(()) = tail.changes.changed() => self.join_missing(),
                _ = retry.tick() => self.join_missing(),
            }
        }
    }

    fn take(&mut self, mut batch: TailBatch) {
        batch.entries.retain(|e| self.sent.insert(e));
        self.tail.without_expired(&mut batch.entries);
        if !batch.entries.is_empty() || !batch.dropped.is_empty() {
            self.delayed.add(batch, Instant::now());
        }
    }

    /// Tries to follow the ingesters of the view that the tail does not follow yet.
    fn join_missing(&mut self) {
        let view = self.tail.frontend.topology.view();
        let since = self.tail.frontend.clock.now().saturating_sub(CATCH_UP_MARGIN);
        for member in
            view.ingesters().iter().filter(|m| !self.sources.names.contains(&m.name)).collect::<Vec<_>>()
        {
            self.sources.join(&member.name, member.service.clone(), self.tail.task.clone(), since);
        }
    }

    /// Adds an ingester that answered, and queries the entries that it appended before.
    fn join(&mut self, attempt: Attempt) {
        let Attempt { name, since, outcome } = attempt;
        match outcome {
            Ok(stream) => {
                self.sources.add(name, stream);
                let (frontend, query) =
                    (self.tail.frontend.clone(), self.tail.range_query(since, CATCH_UP_LIMIT));
                self.sources.missed.push(async move { entries_of(&frontend, query).await }.boxed());
            }
            Err(error) => {
                tracing::debug!(ingester = name, %error, "an ingester cannot be followed");
                self.sources.names.remove(&name);
            }
        }
    }
}
