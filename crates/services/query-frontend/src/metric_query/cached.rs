//! Aggregates one leaf over blocks through the [results cache](crate::results_cache).
//!
//! What the cache lacks is computed by ordinary metric tasks, one per block, whose windows are the cells of a time grid. Each
//! result is cached as it arrives, so a query that times out keeps what it has done.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use skald_logql::metric::{GridPlanner, LeafQuery, Piece, PieceSource, Resolution};
use skald_logql::{RangeLeaf, Steps};
use skald_model::time::duration;
use skald_model::{Error, QueryStats, Result, TimeRange, Verdict};
use skald_removal::{EntrySource, RemovalRules};
use skald_rpc::Querier;
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::aggregates::{MAX_DAY_BYTES, Record, RecordReader};
use skald_storage::table::BlockEntry;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

use super::merge::{Total, decode, only_partial};
use crate::Frontend;
use crate::log_query::{ArrivalOrder, block_ref};
use crate::overlaps::earlier_overlaps;
use crate::queriers::{Completed, Route};
use crate::results_cache::{DayKey, LeafKey, ResultsCache};

/// The range of the query that names a leaf.
const NAMING_RANGE: Duration = Duration::from_secs(86_400);
/// A record by minute may take this much, plus the block's size divided by [`BLOCK_TO_RECORD_RATIO`].
const BASE_RECORD_BYTES: u64 = 64 << 10;
const BLOCK_TO_RECORD_RATIO: u64 = 64;
/// It may also take no more than its block's share of the day's limit, or this much.
const MIN_RECORD_SHARE_BYTES: u64 = 4 << 10;

/// One leaf of a query, with its steps.
pub(super) struct CachedLeaf {
    pub(super) leaf: Arc<RangeLeaf>,
    pub(super) key: LeafKey,
    query: LeafQuery,
    planner: GridPlanner,
    /// The task of the entire query.
    task: MetricTask,
    cache: Arc<ResultsCache>,
}

/// A block, and what the cache has of it.
pub(super) struct CachedBlock {
    pub(super) entry: Arc<BlockEntry>,
    /// The blocks in which duplicates of its entries count.
    earlier: Vec<Arc<BlockEntry>>,
    /// The rules for these blocks. They do not depend on the query's time range.
    rules: RemovalRules,
    /// See [`Record::inputs`].
    inputs: u128,
    records: Vec<Record>,
    /// The size beyond which a record gets a coarser grid.
    max_record_bytes: usize,
    /// The block's position in the query's order of arrival.
    sequence: u32,
}

/// The aggregate of one block for the query's steps.
pub(super) struct BlockTotal {
    pub(super) total: Total,
    pub(super) stats: QueryStats,
}

impl CachedLeaf {
    /// Returns `None` if the leaf cannot be cached. `task` is that of the leaf's query.
    pub(super) fn new(
        cache: &Arc<ResultsCache>,
        leaf: &Arc<RangeLeaf>,
        task: &MetricTask,
    ) -> Option<Arc<Self>> {
        let planner = leaf.grid_planner(Steps::range(task.start, task.end, task.step))?;
        let query = leaf.to_query();
        let name = query.with_range(NAMING_RANGE);

        // A release may correct the result of a query, so it does not use the aggregates of another.
        let mut hasher = Xxh3::new();
        (env!("CARGO_PKG_VERSION"), &name, task.summary.as_ref().map(|summary| &summary.spec))
            .hash(&mut hasher);
        // Summaries, which quote lines, use no minutes.
        let key = LeafKey {
            tenant: task.tenant.clone(),
            hash: hasher.digest128(),
            is_stored: planner.uses_minutes(),
        };
        Some(Arc::new(Self {
            leaf: leaf.clone(),
            key,
            query,
            planner,
            task: task.clone(),
            cache: cache.clone(),
        }))
    }

    /// Returns the task that aggregates only this leaf, for the query's own steps.
    pub(super) fn uncached_task(&self) -> MetricTask {
        let query =
            if self.task.summary.is_some() { self.task.query.clone() } else { self.query.text().into() };
        MetricTask { query, ..self.task.clone() }
    }

    /// Looks up the `wanted` blocks, which are some of the blocks of one `day`.
    pub(super) async fn look_up(
        &self,
        day: &[Arc<BlockEntry>],
        wanted: &[&Arc<BlockEntry>],
        rules: &RemovalRules,
        order: &ArrivalOrder,
    ) -> Vec<CachedBlock> {
        let Some(date) = wanted.first().map(|block| block.date) else { return Vec::new() };
        let cached = self.cache.get(&DayKey { leaf: self.key.clone(), date }, day, wanted).await;

        let rules = rules.within(TimeRange::for_day(date));
        let mut selected: Vec<_> = day
            .iter()
            .filter(|block| block.summary.may_contain(&self.leaf.selector, TimeRange::ALL))
            .filter(|block| rules.block_verdict(block) != Verdict::Drop)
            .collect();
        let day_bytes: u64 = selected.iter().map(|block| block.size()).sum();

        let first = wanted.iter().map(|block| block.summary.min_ts).min().unwrap_or_default();
        let last = wanted.iter().map(|block| block.summary.max_ts).max().unwrap_or_default();
        selected.retain(|block| {
            TimeRange::inclusive(first, last).overlaps(block.summary.min_ts, block.summary.max_ts)
        });

        let paths: HashSet<_> = wanted.iter().map(|block| &block.path).collect();
        let mut overlaps = earlier_overlaps(&selected, |block| paths.contains(&block.path));

        let blocks = wanted.iter().map(|entry| {
            let earlier = overlaps.remove(&entry.path).unwrap_or_default();
            let involved = earlier.iter().chain([*entry]);
            let inputs = hash_inputs(involved.clone(), &rules);
            let has_rules = involved.into_iter().any(|block| rules.block_verdict(block) != Verdict::Keep);
            CachedBlock {
                entry: Arc::clone(entry),
                earlier,
                rules: if has_rules { rules.clone() } else { RemovalRules::default() },
                inputs,
                records: cached
                    .records(&entry.path)
                    .iter()
                    .filter(|record| record.inputs == inputs)
                    .cloned()
                    .collect(),
                max_record_bytes: max_record_bytes(entry.size(), day_bytes),
                sequence: order.sequence(entry),
            }
        });
        blocks.collect()
    }

    fn plan(&self, block: &CachedBlock, resolution: Resolution) -> Option<Vec<Piece>> {
        let grids: Vec<_> = block.records.iter().map(|record| record.grid).collect();
        self.planner.plan(block.time_range(), &grids, resolution)
    }

    /// Returns the pieces of a block if all of them are cached.
    pub(super) fn plan_hit(&self, block: &CachedBlock) -> Option<Vec<Piece>> {
        let pieces = self.plan(block, Resolution::Minutes)?;
        pieces.iter().all(|piece| matches!(piece.source, PieceSource::Cached(_))).then_some(pieces)
    }

    /// Adds those of the `pieces` of a block that are cached to `total`.
    pub(super) fn merge_cached(
        &self,
        block: &CachedBlock,
        pieces: &[Piece],
        reader: &mut RecordReader,
        total: &mut Total,
    ) -> Result<()> {
        for piece in pieces {
            if let PieceSource::Cached(index) = piece.source {
                let encoded =
                    reader.read(&block.records[index]).map_err(|error| Error::internal(error.to_string()))?;
                self.merge_piece(block, *piece, &encoded, total)?;
            }
        }
        Ok(())
    }

    fn merge_piece(
        &self,
        block: &CachedBlock,
        piece: Piece,
        encoded: &[u8],
        total: &mut Total,
    ) -> Result<()> {
        total.reserve_decoding(encoded.len())?;
        let mut part = self.planner.to_steps(decode(&self.leaf, encoded)?, piece);
        if part.has_error() {
            return Err(Error::invalid("an entry has a pipeline error"));
        }
        part.set_sequence(block.sequence);
        total.merge(part)
    }

    /// Computes and caches what is missing of a block. Returns `None` if no grid suits it.
    ///
    /// # Errors
    /// An invalid argument or an exceeded limit need not be the query's own: a grid can have more cells than the query has
    /// windows, and entries between them.
    pub(super) async fn compute(
        self: &Arc<Self>,
        frontend: &Frontend,
        block: &Arc<CachedBlock>,
        route: Route<'_>,
    ) -> Result<Option<BlockTotal>> {
        let Some(resolution) = self.cache.resolution(&self.key) else { return Ok(None) };
        let Some(pieces) = self.plan(block, resolution) else { return Ok(None) };

        let computed = self.compute_pieces(frontend, block, pieces, route).await;
        if computed.as_ref().is_err_and(exceeds_query_memory) {
            self.cache.report_oversized(&self.key, resolution);
        }
        computed.map(Some)
    }

    async fn compute_pieces(
        self: &Arc<Self>,
        frontend: &Frontend,
        block: &Arc<CachedBlock>,
        pieces: Vec<Piece>,
        route: Route<'_>,
    ) -> Result<BlockTotal> {
        let tenant = &self.task.tenant;
        let mut total = Total::new(&self.leaf, frontend.memory.new_tenant_reservation(tenant));
        let mut stats = QueryStats::default();

        for piece in pieces {
            let started = Instant::now();
            let mut result = None;
            if !matches!(piece.source, PieceSource::Cached(_)) {
                let completed = self.run_task(frontend, block, piece, route).await?;
                stats.merge(&completed.result.stats);
                stats.queue_seconds += completed.queue_time.as_secs_f64();
                stats.subqueries += 1;
                result = Some(completed.result);
            }

            let work = started.elapsed();
            let leaf = self.clone();
            let block = block.clone();
            let merged = frontend.pool.run_for(tenant, move |_| {
                match result {
                    Some(result) => leaf.merge_computed(&block, piece, &result, work, &mut total)?,
                    None => leaf.merge_cached(&block, &[piece], &mut RecordReader::default(), &mut total)?,
                }
                Ok(total)
            });
            total = merged.await?;
        }

        stats.count_as_one_block();
        Ok(BlockTotal { total, stats })
    }

    async fn run_task(
        &self,
        frontend: &Frontend,
        block: &CachedBlock,
        piece: Piece,
        route: Route<'_>,
    ) -> Result<Completed<MetricResult>> {
        let mut rules = block.rules.clone();
        // A cell is a whole number of milliseconds. A retention cutoff hides what a remainder's cell has in excess.
        if piece.range.start > piece.grid.start.max(block.entry.summary.min_ts) {
            rules = rules.with_min_cutoff(piece.range.start);
        }

        let steps = Steps::for_grid(piece.grid);
        let mut task = MetricTask {
            start: steps.start(),
            end: steps.end(),
            step: steps.step(),
            removals: rules.to_spec(),
            ..self.task.clone()
        };
        match &mut task.summary {
            Some(summary) => summary.interval = piece.grid.cell_nanos,
            None => task.query = self.query.with_range(duration(piece.grid.cell_nanos)).into(),
        }

        let send = |querier: Arc<dyn Querier>| {
            let task = task.clone();
            let earlier = block.earlier.iter().map(|other| block_ref(other)).collect();
            async move { querier.query_metric(task, vec![block_ref(&block.entry)], earlier).await }
        };
        let turn = frontend.queriers.take_turn(self.key.hash).await?;
        let completed = frontend.queriers.run(route, send).await?;
        Ok(Completed { queue_time: turn.waited() + completed.queue_time, ..completed })
    }

    /// Adds the `result` of a piece to `total` and, unless it is a remainder, to the cache.
    fn merge_computed(
        &self,
        block: &CachedBlock,
        piece: Piece,
        result: &MetricResult,
        work: Duration,
        total: &mut Total,
    ) -> Result<()> {
        let encoded = only_partial(result)?;
        self.merge_piece(block, piece, encoded, total)?;
        if piece.source != PieceSource::New {
            return Ok(());
        }

        let mut record = Record::new(block.inputs, piece.grid, encoded);
        if piece.grid.cells > 1
            && record.as_ref().is_none_or(|record| record.bytes() > block.max_record_bytes)
        {
            self.cache.report_oversized(&self.key, Resolution::Minutes);
            let mut aggregate = decode(&self.leaf, encoded)?;
            let Some(grid) = self.planner.coarsen(&mut aggregate, piece, block.time_range()) else {
                return Ok(());
            };
            record = Record::new(block.inputs, grid, &aggregate.encode());
        }

        let day = DayKey { leaf: self.key.clone(), date: block.entry.date };
        if !record.is_some_and(|record| self.cache.insert(&day, &block.entry.path, record, work)) {
            self.cache.report_oversized(&self.key, Resolution::Query);
        }
        Ok(())
    }
}

impl CachedBlock {
    fn time_range(&self) -> TimeRange {
        TimeRange::inclusive(self.entry.summary.min_ts, self.entry.summary.max_ts)
    }
}

/// Hashes the contents of `blocks` and the rules that apply to each.
fn hash_inputs<'a>(blocks: impl Iterator<Item = &'a Arc<BlockEntry>>, rules: &RemovalRules) -> u128 {
    let mut hasher = Xxh3::new();
    for block in blocks {
        // The section directory has the checksum of the streams' digests.
        (&block.path, &block.summary.sections).hash(&mut hasher);
        if rules.block_verdict(block) != Verdict::Keep {
            rules.hash_relevant(
                &EntrySource::from(&block.origin),
                block.summary.min_ts,
                block.summary.max_ts,
                &mut hasher,
            );
        }
    }
    hasher.digest128()
}

fn max_record_bytes(block_bytes: u64, day_bytes: u64) -> usize {
    let share = (MAX_DAY_BYTES as u64).saturating_mul(block_bytes) / day_bytes.max(1);
    share.clamp(MIN_RECORD_SHARE_BYTES, BASE_RECORD_BYTES + block_bytes / BLOCK_TO_RECORD_RATIO) as usize
}

/// Returns `true` for the error of a task that would also lack memory on an idle server.
fn exceeds_query_memory(error: &Error) -> bool {
    error.kind == skald_model::Kind::InvalidArgument && skald_rpc::memory::is_memory_error(error)
}
