//! Live tail across all ingesters. A tail first sends the most recent existing entries, then streams new
//! entries as ingesters append them.
//!
//! The tail subscribes to the ingesters before it queries the existing entries, so that it misses none.
//! Duplicates from this overlap and from replicas are removed by entry hash. When an ingester joins or
//! rejoins the cluster, the tail subscribes to it and runs a catch-up query for the time in which it had no
//! subscription. Until then it also polls, because an ingester beyond a partition may be writing through to the table.
//!
//! # Backpressure
//!
//! The tail makes progress only while the client polls it. If the client is slow, the ingesters' buffers fill
//! up. The ingesters then drop entries, and the client receives a report of the dropped entries.

mod dedup;
mod reorder;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, BoxStream, FuturesUnordered, SelectAll, Stream, StreamExt as _};
use prometheus::IntGauge;
use skald_cluster::calls::{QuorumOptions, call_quorum};
use skald_logql::ast::Expr;
use skald_logql::syntax::canonical;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Direction, Error, Kind, LogEntry, Result, Timestamp};
use skald_rpc::frontend::{QueryData, RangeQuery};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tail::{DroppedEntries, TailBatch, TailQuery, TailStream, TailTask};
use skald_rpc::{Ingester, QueryFrontend as _};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use self::dedup::SentEntries;
use self::reorder::ReorderBuffer;
use crate::Frontend;

/// Interval between attempts to subscribe to an unreachable ingester.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A catch-up query starts this long before the tail noticed the missing subscription.
const CATCH_UP_MARGIN: Duration = Duration::from_secs(2);
/// While an ingester is missing, a catch-up query runs at this interval. It looks back far enough to cover the time
/// that it took to notice.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const POLL_LOOKBACK: Duration = Duration::from_secs(15);
/// Maximum number of entries that a catch-up query returns.
const CATCH_UP_LIMIT: usize = 1000;

/// Starts a tail: validates the query, subscribes to all ingesters, and queries the existing entries.
pub(crate) async fn start(frontend: Frontend, query: TailQuery) -> Result<TailStream> {
    let limits = frontend.limits.for_tenant(&query.tenant);
    let expr = frontend.parse(&query.tenant, &query.policy, &query.query, &limits).await?.value;
    if !matches!(expr, Expr::Log(_)) {
        return Err(Error::invalid("only log selector is supported"));
    }

    let deadline = Instant::now() + frontend.config.tail_max_duration;
    let task = TailTask { tenant: query.tenant.clone(), query: canonical(&expr).into() };
    let reorder_buffer = ReorderBuffer::new(query.delay, frontend.config.tail_buffer_bytes as usize);
    let view_changes = frontend.topology.subscribe();
    let guard = ActiveTailGuard::new(&frontend.metrics.active_tails);
    let started = frontend.clock.now();
    let context = TailContext { view_changes, frontend, started, query, task, deadline, _guard: guard };

    let mut subscriptions = Subscriptions::default();
    context.subscribe_all(&mut subscriptions).await?;
    let recent = context.range_query(context.query.start, context.query.limit);
    let Recent { mut entries, memory } = fetch_entries(&context.frontend, recent).await?;
    let mut sent = SentEntries::default();
    entries.retain(|entry| sent.insert(entry));
    let first =
        if entries.is_empty() { None } else { Some(Ok(TailBatch { entries, ..TailBatch::default() })) };

    let mut retry = interval_at(Instant::now() + RETRY_INTERVAL, RETRY_INTERVAL);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let running =
        RunningTail { context, subscriptions, sent, reorder_buffer, retry, next_poll: Instant::now() };
    // The reader asks for the second batch when it has sent the first.
    let rest = stream::once(async move {
        drop(memory);
        running.into_stream()
    });
    Ok(stream::iter(first).chain(rest.flatten()).boxed())
}

/// The result of a query for recent entries, oldest first.
struct Recent {
    entries: Vec<LogEntry>,
    memory: Option<Arc<QueryReservation>>,
}

/// The state of a tail that is fixed when it starts.
struct TailContext {
    frontend: Frontend,
    query: TailQuery,
    task: TailTask,
    started: Timestamp,
    deadline: Instant,
    view_changes: watch::Receiver<()>,
    _guard: ActiveTailGuard,
}

/// A tail that is streaming new entries.
struct RunningTail {
    context: TailContext,
    subscriptions: Subscriptions,
    sent: SentEntries,
    reorder_buffer: ReorderBuffer,
    retry: tokio::time::Interval,
    next_poll: Instant,
}

/// A tail's active and pending ingester subscriptions.
#[derive(Default)]
struct Subscriptions {
    /// The ingesters with an active or pending subscription.
    names: HashSet<String>,
    /// The start of the catch-up query for each ingester without an active subscription. Failed attempts keep
    /// it, so that the query covers the entire disconnection.
    catch_up_starts: HashMap<String, Timestamp>,
    streams: SelectAll<BoxStream<'static, IngesterEvent>>,
    connecting: FuturesUnordered<BoxFuture<'static, SubscribeAttempt>>,
    /// Queries for entries that ingesters appended before the tail subscribed to them.
    catch_ups: FuturesUnordered<BoxFuture<'static, Result<Recent>>>,
}

/// A batch from an ingester, or the end of its stream with the ingester's name and an optional error.
enum IngesterEvent {
    Batch(TailBatch),
    End { name: String, error: Option<Error> },
}

/// The result of an attempt to subscribe to an ingester.
struct SubscribeAttempt {
    name: String,
    /// The start of the catch-up query.
    since: Timestamp,
    result: Result<TailStream>,
}

/// Guard that counts a tail as active until it is dropped.
struct ActiveTailGuard(IntGauge);

impl ActiveTailGuard {
    fn new(gauge: &IntGauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for ActiveTailGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl TailContext {
    /// Subscribes to all ingesters in the view. Succeeds if any responds. The rest are retried later.
    async fn subscribe_all(&self, subscriptions: &mut Subscriptions) -> Result<()> {
        let view = self.frontend.topology.view();
        let since = self.catch_up_start();
        subscriptions.catch_up_starts.extend(view.ingesters().iter().map(|m| (m.name.clone(), since)));

        let requests = view.ingesters().iter().enumerate().map(|(position, member)| {
            let task = self.task.clone();
            (position, async move { member.service.tail(task).await })
        });
        let options = QuorumOptions { timeout: self.frontend.config.ingester_timeout, allows_partial: true };
        let results = call_quorum(&view, requests, options).await;

        let mut last_error = None;
        for (position, result) in results {
            match result {
                Ok(stream) => subscriptions.add(view.ingesters()[position].name.clone(), stream),
                // The query is invalid or the tail limit is reached. The other ingesters would reject it too.
                Err(error) if error.kind == Kind::InvalidArgument => return Err(error),
                Err(error) => last_error = Some(error),
            }
        }

        match last_error {
            Some(error) if subscriptions.names.is_empty() => {
                Err(error.context("failed to tail any ingester"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the start of the catch-up query for a subscription that is missing as of now.
    fn catch_up_start(&self) -> Timestamp {
        self.frontend.clock.now().minus(CATCH_UP_MARGIN)
    }

    /// Removes entries that are already past retention or the lookback on arrival. Delete requests are
    /// irrelevant here, because they do not apply to entries received after them.
    fn remove_expired(&self, entries: &mut Vec<LogEntry>) {
        let tenant = &self.query.tenant;
        let now = self.frontend.clock.now();
        let rules = self.frontend.resolver.expiry_rules(tenant, now);
        match rules.map(|rules| self.frontend.limit_lookback(tenant, rules)) {
            Ok(rules) if rules.is_empty() => {}
            Ok(rules) => {
                entries.retain(|e| e.timestamp >= rules.cutoff_for(e.labels.stream.as_ref()));
            }
            Err(error) => {
                tracing::warn!(%tenant, %error, "failed to resolve retention rules, tail may return expired entries");
            }
        }
    }

    /// Returns the query for the `limit` most recent entries since `start`.
    fn range_query(&self, start: Timestamp, limit: usize) -> RangeQuery {
        let limits = self.frontend.limits.for_tenant(&self.query.tenant);
        let now = self.frontend.clock.now();
        // Client clocks may run ahead, so acknowledged entries can have timestamps in the near future.
        let mut end = now.plus(limits.creation_grace_period.max(Duration::from_secs(1)));
        if !limits.max_query_length.is_zero() {
            end = end.min(start.plus(limits.max_query_length)).max(now);
        }

        RangeQuery {
            tenant: self.query.tenant.clone(),
            policy: self.query.policy.clone(),
            query: self.query.query.clone(),
            start,
            end,
            step: SECOND,
            interval: 0,
            limit,
            direction: Direction::Backward,
            with_ties: false,
            requester: Default::default(),
        }
    }
}

async fn fetch_entries(frontend: &Frontend, query: RangeQuery) -> Result<Recent> {
    let response = frontend.query_range(query).await?;
    match response.data {
        QueryData::Streams(mut entries) => {
            entries.reverse();
            Ok(Recent { entries, memory: response.memory })
        }
        _ => Err(Error::internal("unexpected result type for log query: expected streams")),
    }
}

impl Subscriptions {
    fn add(&mut self, name: String, stream: TailStream) {
        self.names.insert(name.clone());
        self.catch_up_starts.remove(&name);

        // Emit exactly one `End`, at the first error or at the end of the stream.
        let events = stream::unfold(Some((name, stream)), |open| async {
            let (name, mut stream) = open?;
            match stream.next().await {
                Some(Ok(batch)) => Some((IngesterEvent::Batch(batch), Some((name, stream)))),
                Some(Err(error)) => Some((IngesterEvent::End { name, error: Some(error) }, None)),
                None => Some((IngesterEvent::End { name, error: None }, None)),
            }
        });
        self.streams.push(events.boxed());
    }

    fn subscribe(&mut self, name: &str, service: Arc<dyn Ingester>, task: TailTask, since: Timestamp) {
        self.names.insert(name.to_owned());
        let name = name.to_owned();
        let since = *self.catch_up_starts.entry(name.clone()).or_insert(since);

        let attempt = async move { SubscribeAttempt { name, since, result: service.tail(task).await } };
        self.connecting.push(attempt.boxed());
    }
}

impl RunningTail {
    /// Yields batches up to and including the first error.
    fn into_stream(self) -> impl Stream<Item = Result<TailBatch>> {
        stream::try_unfold(self, |mut running| async move { Ok(Some((running.next().await?, running))) })
    }

    /// Waits for the next batch. Cancellation safe: dropping the future loses no entries.
    async fn next(&mut self) -> Result<TailBatch> {
        loop {
            if let Some(batch) = self.reorder_buffer.take_due(Instant::now()) {
                let bytes: usize = batch.entries.iter().map(|e| e.line.len()).sum();
                self.context.frontend.metrics.tail_bytes.inc_by(bytes as u64);
                return Ok(batch);
            }

            let due = self.reorder_buffer.due_at();
            let Self { context, subscriptions, retry, .. } = self;
            let Subscriptions { streams, connecting, catch_ups, .. } = subscriptions;
            // The guards disable the branches that have nothing to wait for.
            tokio::select! {
                () = sleep_until(context.deadline) => {
                    return Err(Error::new(Kind::Timeout, "reached tail max duration limit"));
                }
                Some(event) = streams.next(), if !streams.is_empty() => self.on_ingester_event(event),
                Some(attempt) = connecting.next(), if !connecting.is_empty() => self.on_subscribe_result(attempt),
                Some(result) = catch_ups.next(), if !catch_ups.is_empty() => self.on_catch_up_result(result),
                // Buffered entries have become due. The next iteration returns them.
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                Ok(()) = context.view_changes.changed() => self.subscribe_missing(),
                _ = retry.tick() => {
                    self.poll_if_ingester_is_missing();
                    self.subscribe_missing();
                }
            }
        }
    }

    fn on_ingester_event(&mut self, event: IngesterEvent) {
        match event {
            IngesterEvent::Batch(batch) => self.enqueue(batch),
            IngesterEvent::End { name, error } => {
                tracing::debug!(ingester = name, ?error, "ingester closed the tail stream");
                self.subscriptions.names.remove(&name);
                self.subscriptions.catch_up_starts.insert(name, self.context.catch_up_start());
            }
        }
    }

    fn on_catch_up_result(&mut self, result: Result<Recent>) {
        match result {
            Ok(Recent { entries, .. }) => {
                self.enqueue(TailBatch { entries, dropped: DroppedEntries::default() });
            }
            Err(error) => tracing::warn!(%error, "tail catch-up query failed"),
        }
    }

    /// Buffers `batch` for the client, without its duplicate and expired entries.
    fn enqueue(&mut self, mut batch: TailBatch) {
        batch.entries.retain(|e| self.sent.insert(e));
        self.context.remove_expired(&mut batch.entries);
        if !batch.entries.is_empty() || !batch.dropped.is_empty() {
            self.reorder_buffer.add(batch, Instant::now());
        }
    }

    /// Starts subscribing to each ingester in the view that has no active or pending subscription.
    fn subscribe_missing(&mut self) {
        let view = self.context.frontend.topology.view();
        let since = self.context.catch_up_start();
        for member in view.ingesters() {
            if !self.subscriptions.names.contains(&member.name) {
                let task = self.context.task.clone();
                self.subscriptions.subscribe(&member.name, member.service.clone(), task, since);
            }
        }
    }

    fn poll_if_ingester_is_missing(&mut self) {
        let Subscriptions { catch_up_starts, catch_ups, .. } = &self.subscriptions;
        let view = self.context.frontend.topology.view();
        let is_unsubscribed =
            view.ingesters().iter().any(|member| catch_up_starts.contains_key(&member.name));
        let is_missing = is_unsubscribed || !view.absent().is_empty();

        if is_missing && catch_ups.is_empty() && Instant::now() >= self.next_poll {
            self.next_poll = Instant::now() + POLL_INTERVAL;
            self.catch_up(self.context.frontend.clock.now().minus(POLL_LOOKBACK).max(self.context.started));
        }
    }

    /// Starts a catch-up query.
    fn catch_up(&mut self, since: Timestamp) {
        let frontend = self.context.frontend.clone();
        let query = self.context.range_query(since, CATCH_UP_LIMIT);
        self.subscriptions.catch_ups.push(async move { fetch_entries(&frontend, query).await }.boxed());
    }

    /// On success, adds the subscription and starts its catch-up query. On failure, leaves the ingester to
    /// the next retry.
    fn on_subscribe_result(&mut self, attempt: SubscribeAttempt) {
        let SubscribeAttempt { name, since, result } = attempt;
        match result {
            Ok(stream) => {
                self.subscriptions.add(name, stream);
                self.catch_up(since);
            }
            Err(error) => {
                tracing::debug!(ingester = name, %error, "failed to tail ingester");
                self.subscriptions.names.remove(&name);
            }
        }
    }
}
