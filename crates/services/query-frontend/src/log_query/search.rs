//! Runs a log task against one version of a table: on the ingesters, and then on batches of days.
//!
//! The blocks of a batch are read in *waves*: growing sets of blocks that queriers read concurrently. Once the result
//! has `limit` entries, the time range that can still change it shrinks, and blocks outside that range are skipped.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::stream::{FuturesOrdered, TryStreamExt as _};
use parking_lot::Mutex;
use skald_model::merge::MergedEntries;
use skald_model::{Direction, Error, LogMerger, QueryStats, Result, Step, TimeRange, Timestamp, Verdict};
use skald_rpc::memory::{QueryReservation, is_memory_error};
use skald_rpc::tasks::{LogResult, LogTask, StreamsTask};
use skald_rpc::{Ingester, Querier};
use skald_storage::table::{BlockEntry, Snapshot};

use super::{ArrivalOrder, BlockQueue, LogPage, MAX_WAVE_BYTES_PER_QUERIER, WaveSchedule};
use crate::admission::ReadLimit;
use crate::balance::{assign_blocks, group_by_querier};
use crate::batches;
use crate::day_index::{self, Prune, Scan};
use crate::queriers::Completed;
use crate::removals::RemainingBlocks;
use crate::sources::Sources;

/// The number of leading blocks whose streams can [narrow](Search::narrow_by_streams) the time range.
const MAX_LEADING_BLOCKS: usize = 16;
/// Listing more streams than this for each result would cost more than narrowing saves.
const MAX_STREAMS_PER_RESULT: usize = 64;
/// How many entries beyond the limit are read to resolve an [ambiguous cutoff](LogMerger::ambiguous_cutoff).
const MAX_EXTRA_TIES: usize = 5000;
/// Up to this limit, a query without filters costs each replica about as much as a listing would.
const MAX_UNLISTED_LIMIT: usize = 100;

/// What all tasks of a log query have in common.
pub(super) struct Plan {
    pub(super) scan: Scan,
    pub(super) waves: WaveSchedule,
    /// Whether every entry of the selected streams is a result.
    pub(super) is_unfiltered: bool,
    /// The time range of the whole query. A task for a later page covers only part of it.
    pub(super) range: TimeRange,
    /// How far the latest task has got.
    pub(super) progress: Mutex<Option<Progress>>,
}

/// The part of a task's time range that has been searched completely.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    searched: TimeRange,
    direction: Direction,
}

impl Progress {
    /// Extends a timeout error with how to continue the search.
    pub(super) fn explain(self, timeout: &Error) -> Error {
        let TimeRange { start, end } = self.searched;
        let rest = match self.direction {
            Direction::Backward => format!("end={start}"),
            Direction::Forward => format!("start={end}"),
        };
        let length = skald_logql::units::format_go_duration(end.saturating_sub(start));
        let message = format!(
            "{}; it searched {length}, from start={start} to end={end}: query that range for its matches, and continue with {rest}",
            timeout.message
        );
        Error::new(timeout.kind, message)
    }
}

/// One attempt of a log query.
pub(super) struct Search<'a> {
    pub(super) sources: &'a Sources<'a>,
    pub(super) plan: &'a Plan,
    pub(super) read_limit: ReadLimit,
}

/// A task in progress.
struct Running {
    task: LogTask,
    waves: WaveSchedule,
    merger: LogMerger,
    stats: QueryStats,
    reservation: QueryReservation,
    /// The blocks that were sent to queriers.
    blocks_sent: u64,
}

impl Running {
    async fn add(&mut self, result: LogResult) -> Result<()> {
        self.stats.merge(&result.stats);
        self.merger.add(result.entries);
        self.reservation.resize(self.merger.memory_bytes()).await
    }

    /// Returns the time range in which further entries can change the result.
    fn remaining_range(&self) -> TimeRange {
        self.merger.remaining_range(self.task.range)
    }
}

struct SearchOutput {
    page: LogPage,
    /// See [`LogMerger::ambiguous_cutoff`].
    ambiguous_cutoff: Option<Timestamp>,
}

impl Search<'_> {
    /// Executes `task`. If the limit falls among entries with equal timestamps whose order is still unknown, searches
    /// that timestamp again with a higher limit.
    pub(super) async fn run(&self, task: LogTask) -> Result<LogPage> {
        let SearchOutput { mut page, ambiguous_cutoff } = self.search(task.clone()).await?;
        if let Some(timestamp) = ambiguous_cutoff {
            let range = TimeRange::inclusive(timestamp, timestamp);
            let limit = task.limit.saturating_add(MAX_EXTRA_TIES);
            // This second search is rare, so its large future is boxed.
            match Box::pin(self.search(LogTask { range, limit, ..task })).await {
                Ok(tied) => page.replace_last_ties(tied.page).await?,
                // A pager asks for one entry to learn at which timestamp the ties exceed the memory.
                Err(error) if task.limit == 1 && is_memory_error(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(page)
    }

    async fn search(&self, task: LogTask) -> Result<SearchOutput> {
        let mut running = Running {
            waves: self.plan.waves,
            merger: LogMerger::new(task.direction, task.limit),
            stats: QueryStats::default(),
            reservation: self.sources.reservation(),
            blocks_sent: 0,
            task: LogTask { max_bytes: self.read_limit.bytes(), ..task },
        };
        self.search_ingesters(&mut running).await?;

        // Create the step, so that the query's explanation lists it even if no block is selected.
        running.stats.explain.step(Step::DeltaLog);
        for mut dates in batches::growing(&self.sources.snapshot, running.task.range, running.task.direction)
        {
            let range = running.remaining_range();
            dates.retain(|date| !TimeRange::for_day(*date).intersect(&range).is_empty());
            let snapshot = self.sources.snapshot.load(dates).await?;
            self.search_days(&snapshot, &mut running).await?;
        }
        // Fail if the last wave exceeded the read limit.
        self.read_limit.remaining(&running.stats)?;

        let Running { merger, mut stats, reservation, blocks_sent, .. } = running;
        stats.blocks_pruned += batches::total_blocks(&self.sources.snapshot).saturating_sub(blocks_sent);
        let ambiguous_cutoff = merger.ambiguous_cutoff();
        let MergedEntries { entries, duplicates } = merger.finish();
        stats.duplicates += duplicates;
        Ok(SearchOutput { page: LogPage { entries, stats, reservation }, ambiguous_cutoff })
    }

    /// Reads the unflushed entries. Replicas first list their digests, so that equal copies of a stream are read once.
    async fn search_ingesters(&self, running: &mut Running) -> Result<()> {
        let Self { sources: Sources { frontend, replicas, .. }, plan, .. } = self;
        let task = &running.task;
        let version = self.sources.snapshot.version;
        let request = |ingester: Arc<dyn Ingester>, skip| async move {
            ingester.query_logs(task.clone(), version, skip).await
        };

        let is_cheap = plan.is_unfiltered && task.limit <= MAX_UNLISTED_LIMIT;
        let results = if is_cheap || replicas.view().replication_factor() == 1 {
            replicas.query_all(|ingester| request(ingester, Arc::default())).await?
        } else {
            let streams = &StreamsTask {
                tenant: task.tenant.clone(),
                range: task.range,
                selectors: [plan.scan.selector.clone()].into(),
                removals: task.removals.clone(),
            };
            let listings = replicas
                .query_all(|ingester| async move { ingester.digests(streams.clone(), version).await })
                .await?;
            let preference = replicas.preference(&listings, &task.query, frontend.zone.as_deref());
            replicas.query_distinct(&listings, &preference, request).await?
        };

        for (_, result) in results {
            running.stats.ingesters += 1;
            running.add(result).await?;
        }
        Ok(())
    }

    /// Reads the blocks of `snapshot` in waves, until no further block can change the result.
    async fn search_days(&self, snapshot: &Snapshot, running: &mut Running) -> Result<()> {
        let selected = snapshot.select(running.task.range, std::slice::from_ref(&self.plan.scan.selector));
        let mut blocks = tracing::trace_span!("Snapshot::select")
            .in_scope(|| RemainingBlocks::new(selected, &self.sources.rules, running.task.range).blocks);
        running.stats.explain.step(Step::DeltaLog).blocks += blocks.len() as u64;

        let range = running.remaining_range();
        blocks.retain(|block| range.overlaps(block.summary.min_ts, block.summary.max_ts));
        let prune = Prune(vec![self.plan.scan.clone()]);
        let pruned =
            day_index::apply(self.sources, prune, blocks, &self.sources.rules, &mut running.stats).await?;

        let mut queue = BlockQueue::new(&pruned.remaining, running.task.direction);
        self.narrow_by_streams(&queue, running).await?;
        let max_bytes =
            MAX_WAVE_BYTES_PER_QUERIER * self.sources.replicas.view().queriers().len().max(1) as u64;
        while let Some(next) = queue.blocks.front() {
            self.record_progress(&running.task, next);
            let wave = queue.take(running.remaining_range(), running.waves.next_size(), max_bytes);
            self.search_wave(&wave, &queue.order, running).await?;
        }
        Ok(())
    }

    /// Narrows the time range of a query without filters, before any line is read.
    ///
    /// The blocks of one compaction span the same time, so each would be read for up to `limit` entries, most of
    /// them in vain. The stream indexes give a cheaper bound, because every stream has an entry at its first timestamp.
    /// For example, if streams start at times 1, 4 and 9, a forward query with limit 2 needs nothing after time 4.
    async fn narrow_by_streams(&self, queue: &BlockQueue, running: &mut Running) -> Result<()> {
        let Some(first) = queue.blocks.front() else { return Ok(()) };
        let LogTask { tenant, range, direction, limit, .. } = &mut running.task;
        let leading = queue.blocks.iter().take(MAX_LEADING_BLOCKS).filter(|block| {
            let is_compacted = block.origin.level > 0;
            is_compacted && block.overlaps(first) && self.sources.rules.block_verdict(block) == Verdict::Keep
        });
        let leading: Vec<_> = leading.collect();

        let stream_count: usize = leading.iter().map(|block| block.summary.streams as usize).sum();
        let useful_counts = *limit..=limit.saturating_mul(MAX_STREAMS_PER_RESULT);
        let is_worthwhile = leading.len() > 1 && useful_counts.contains(&stream_count);
        if !self.plan.is_unfiltered || !is_worthwhile {
            return Ok(());
        }

        let task = StreamsTask {
            tenant: tenant.clone(),
            range: *range,
            selectors: [self.plan.scan.selector.clone()].into(),
            removals: None,
        };
        let listed = self.sources.fan_out_to_queriers(leading, |querier, blocks| {
            let task = task.clone();
            async move { querier.streams(task, blocks).await }
        });
        let streams = listed.await?.into_iter().flatten();

        // Take each stream's first timestamp in query direction. Equal ones may be copies of one entry, and count once.
        let firsts: BTreeSet<Timestamp> = streams
            .map(|stream| if *direction == Direction::Backward { stream.max_ts } else { stream.min_ts })
            .filter(|timestamp| range.contains(*timestamp))
            .collect();
        let last_result = limit.saturating_sub(1);
        match direction {
            Direction::Backward => {
                range.start = firsts.into_iter().nth_back(last_result).unwrap_or(range.start);
            }
            Direction::Forward => {
                range.end = firsts.into_iter().nth(last_result).map_or(range.end, |last| last + 1);
            }
        }
        Ok(())
    }

    /// Records that everything before the block `next` has been searched.
    fn record_progress(&self, task: &LogTask, next: &BlockEntry) {
        let searched = match task.direction {
            Direction::Backward => TimeRange::new(next.summary.max_ts.saturating_add(1), self.plan.range.end),
            Direction::Forward => TimeRange::new(self.plan.range.start, next.summary.min_ts),
        };
        *self.plan.progress.lock() =
            (!searched.is_empty()).then_some(Progress { searched, direction: task.direction });
    }

    async fn search_wave(
        &self,
        wave: &[Arc<BlockEntry>],
        order: &ArrivalOrder,
        running: &mut Running,
    ) -> Result<()> {
        let view = self.sources.replicas.view();
        let max_bytes = self.read_limit.remaining(&running.stats)?;
        let groups =
            if running.waves.is_grouped { group_by_querier(view, wave) } else { assign_blocks(view, wave) };
        running.blocks_sent += wave.len() as u64;

        let mut tasks = FuturesOrdered::new();
        for group in groups {
            let blocks = &group.blocks;
            let mut task = LogTask { range: running.remaining_range(), max_bytes, ..running.task.clone() };
            // Delete and retention rules are sent only with blocks that they affect.
            if blocks.iter().all(|block| self.sources.rules.block_verdict(block) == Verdict::Keep) {
                task.removals = None;
            }

            let refs: Vec<_> = blocks.iter().map(|block| order.block_ref(block)).collect();
            tasks.push_back(async move {
                let route = group.route(&task.tenant);
                let sent = self.sources.frontend.queriers.run(route, |querier: Arc<dyn Querier>| {
                    let task = task.clone();
                    let blocks = refs.clone();
                    async move { querier.query_logs(task, blocks).await }
                });
                sent.await
            });
        }

        while let Some(Completed { result, queue_time }) = tasks.try_next().await? {
            running.stats.subqueries += 1;
            running.stats.queue_seconds += queue_time.as_secs_f64();
            running.add(result).await?;
        }
        Ok(())
    }
}
