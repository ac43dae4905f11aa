//! Evaluates parts of a query from [day indexes](skald_storage::day_index), without opening blocks.
//!
//! A day index describes the blocks of one day that it covers: their streams, counts and search terms. It
//! identifies each by its ordinal.
//!
//! An [`Operator`] *resolves* those of a query's blocks for which an index has the exact answer. The other blocks
//! go to the queriers as if there were no index, so a missing, outdated or corrupt index changes no result.

mod counts;
mod prune;
mod streams;

use std::collections::BTreeMap;
use std::hash::Hash as _;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use skald_model::{Cancellation, Error, QueryStats, Result, Step, TenantId, TimeRange};
use skald_removal::{EntrySource, RemovalRules};
use skald_storage::block::{self, FetchedBytes};
use skald_storage::day_index::{DayIndex, DayIndexes, Listing, MIN_BLOCKS, is_indexable};
use skald_storage::table::BlockEntry;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

pub(crate) use counts::Count;
pub(crate) use prune::{Prune, Scan};
pub(crate) use streams::{ListStreams, SumVolumes};

use crate::Frontend;
use crate::sources::Sources;
use crate::table_cache::{TableKey, TableResult, hash_key};

/// How long the list of a tenant's indexes is cached. A new index may go unused for this long.
const MAX_LISTING_AGE: Duration = Duration::from_secs(15);
/// The number of days that a query works on at a time.
pub(crate) const MAX_CONCURRENT_DAYS: usize = 12;
/// A query reads the streams and counts of an index only if it needs at least `1 / MAX_SPARSENESS` of its blocks.
const MAX_SPARSENESS: usize = 32;

/// The part of a query that an index can evaluate. It does no I/O.
pub(crate) trait Operator: Send + Sync + 'static {
    /// The result for the resolved blocks of one index.
    type Output: Send + Sync + 'static;

    /// Returns `false` if no index can resolve `block`.
    fn applies_to(&self, _block: &BlockEntry) -> bool {
        true
    }

    /// Returns `false` if `index` cannot resolve `block`. Rejected blocks are left out of the [`Input`] before the
    /// cache lookup, so the decision may depend on state that [`Self::cache_key`] does not hash.
    fn admits(&self, _index: &DayIndex, _block: &CoveredBlock) -> bool {
        true
    }

    /// Returns the byte ranges to read, or none if the index is of no use. By default, those of the streams.
    fn ranges(&self, input: &Input) -> Vec<Range<u64>> {
        if input.is_dense() { input.index.streams_range().into_iter().collect() } else { Vec::new() }
    }

    /// Hashes all that the result depends on, except for the `input`. Returns `None` if it is not to be cached.
    fn cache_key(&self, input: &Input) -> Option<Xxh3>;

    /// Computes the result from `fetched`, which holds the bytes that [`Self::ranges`] asked for.
    fn evaluate(
        &self,
        input: &Input,
        fetched: &FetchedBytes,
        cancellation: &Cancellation,
    ) -> Evaluation<Self::Output>;
}

/// An index, and the blocks of the query that it covers.
pub(crate) struct Input {
    index: Arc<DayIndex>,
    blocks: Vec<CoveredBlock>,
    rules: RemovalRules,
}

pub(crate) struct CoveredBlock {
    ordinal: usize,
    entry: Arc<BlockEntry>,
}

type Evaluation<T> = std::result::Result<Resolved<T>, Failure>;

/// The result of one index.
#[derive(Default)]
pub(crate) struct Resolved<T> {
    /// The ordinals of the blocks that need not be read, ascending.
    ordinals: Vec<usize>,
    pub(crate) output: T,
    /// The approximate size of `output` in memory.
    output_bytes: usize,
}

impl<T> Resolved<T> {
    /// Returns `true` if this result of `index` makes it unnecessary to read `block`.
    fn includes(&self, index: &DayIndex, block: &BlockEntry) -> bool {
        index.ordinal(&block.path).is_some_and(|ordinal| self.ordinals.binary_search(&ordinal).is_ok())
    }
}

pub(crate) enum Failure {
    CorruptIndex(block::Error),
    Query(Error),
}

impl From<skald_model::Cancelled> for Failure {
    fn from(cancelled: skald_model::Cancelled) -> Self {
        Error::from(cancelled).into()
    }
}

impl From<block::Error> for Failure {
    fn from(error: block::Error) -> Self {
        Self::CorruptIndex(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Query(error)
    }
}

/// The results of all indexes, and what is left for the queriers.
pub(crate) struct Outcome<'b, T> {
    pub(crate) remaining: Vec<&'b Arc<BlockEntry>>,
    pub(crate) results: Vec<Arc<Resolved<T>>>,
    bytes_read: u64,
}

impl<'b, T> Outcome<'b, T> {
    fn unresolved(blocks: Vec<&'b Arc<BlockEntry>>) -> Self {
        Self { remaining: blocks, results: Vec::new(), bytes_read: 0 }
    }
}

/// The result of consulting one index.
enum Lookup<T> {
    Done {
        result: Arc<Resolved<T>>,
        index: Arc<DayIndex>,
        bytes_read: u64,
    },
    /// The operator has no use for the index, or there is not enough memory to read it.
    Skipped,
    /// The index is gone or corrupt. Another may have replaced it.
    Unreadable,
}

impl Input {
    /// Returns `true` if the query has enough of the index's blocks to read sections that describe all of them.
    fn is_dense(&self) -> bool {
        self.blocks.len() * MAX_SPARSENESS >= self.index.block_count()
    }

    /// Clamps `range` to the blocks, so that queries that differ only outside of them share a cache entry.
    fn clamp(&self, range: TimeRange) -> TimeRange {
        crate::metadata::clamp_to_blocks(range, self.blocks.iter().map(|block| &block.entry))
    }

    fn hash_into(&self, mut hasher: Xxh3) -> u128 {
        self.index.name().hash(&mut hasher);
        for CoveredBlock { ordinal, entry } in &self.blocks {
            ordinal.hash(&mut hasher);
            let source = EntrySource::from(&entry.origin);
            self.rules.hash_relevant(&source, entry.summary.min_ts, entry.summary.max_ts, &mut hasher);
        }
        hasher.digest128()
    }
}

/// Runs `operator` on the indexes that cover `blocks`, which must be sorted by path, and thus by day. The caller
/// must have removed the blocks that the delete and retention `rules` hide entirely.
pub(crate) fn apply<'a, 'b: 'a, O: Operator>(
    sources: &Sources<'a>,
    operator: O,
    blocks: Vec<&'b Arc<BlockEntry>>,
    rules: &'a RemovalRules,
    stats: &'a mut QueryStats,
) -> BoxFuture<'a, Result<Outcome<'b, O::Output>>> {
    let Sources { frontend, tenant, .. } = *sources;
    let indexes = DayIndexes::new(&frontend.catalog, tenant);
    Executor { frontend, tenant, indexes, operator: Arc::new(operator), rules }.run(blocks, stats).boxed()
}

struct Executor<'a, O> {
    frontend: &'a Frontend,
    tenant: &'a TenantId,
    indexes: DayIndexes<'a>,
    operator: Arc<O>,
    rules: &'a RemovalRules,
}

impl<O: Operator> Executor<'_, O> {
    #[tracing::instrument(name = "query_frontend::day_index", level = "trace", skip_all)]
    async fn run<'b>(
        self,
        blocks: Vec<&'b Arc<BlockEntry>>,
        stats: &mut QueryStats,
    ) -> Result<Outcome<'b, O::Output>> {
        let started = Instant::now();
        let eligible = blocks.iter().filter(|block| self.is_eligible(block)).take(MIN_BLOCKS).count();
        if !self.frontend.uses_day_indexes || eligible < MIN_BLOCKS {
            return Ok(Outcome::unresolved(blocks));
        }
        let Some(listing) = self.list().await else { return Ok(Outcome::unresolved(blocks)) };

        let lookups: Vec<_> = blocks
            .chunk_by(|a, b| a.date == b.date)
            .map(|day| self.run_day(&listing, day.to_vec()).boxed())
            .collect();
        let mut days = stream::iter(lookups).buffered(MAX_CONCURRENT_DAYS);

        let mut outcome = Outcome::unresolved(Vec::new());
        let mut reservation = self.frontend.memory.new_tenant_reservation(self.tenant);
        while let Some(day) = days.try_next().await? {
            let output_bytes: usize = day.results.iter().map(|result| result.output_bytes).sum();
            // Fail rather than wait for memory: the days in progress hold some, and are not polled during a wait.
            reservation.grow_to(reservation.bytes() + output_bytes)?;
            outcome.remaining.extend(day.remaining);
            outcome.results.extend(day.results);
            outcome.bytes_read += day.bytes_read;
        }

        if !outcome.results.is_empty() {
            stats.compressed_bytes += outcome.bytes_read;
            let step = stats.explain.step(Step::DayIndex);
            step.blocks += (blocks.len() - outcome.remaining.len()) as u64;
            step.bytes += outcome.bytes_read;
            step.seconds += started.elapsed().as_secs_f64();
        }
        Ok(outcome)
    }

    fn is_eligible(&self, block: &BlockEntry) -> bool {
        is_indexable(block) && self.operator.applies_to(block)
    }

    async fn list(&self) -> Option<Arc<Listing>> {
        match self.indexes.list(MAX_LISTING_AGE).await {
            Ok(listing) => Some(listing),
            Err(error) => {
                tracing::warn!(tenant = %self.tenant, %error, "reading blocks instead of day indexes");
                None
            }
        }
    }

    /// Resolves the blocks of one day. Tries once more with a new listing if an index was unreadable.
    async fn run_day<'b>(
        &self,
        listing: &Listing,
        blocks: Vec<&'b Arc<BlockEntry>>,
    ) -> Result<Outcome<'b, O::Output>> {
        let date = blocks[0].date;
        let mut outcome = Outcome::unresolved(blocks);
        let mut lookups = self.consult_day(listing, date, &outcome.remaining).await?;
        if lookups.iter().any(|lookup| matches!(lookup, Lookup::Unreadable))
            && let Some(listing) = self.list().await
        {
            lookups = self.consult_day(&listing, date, &outcome.remaining).await?;
        }

        for lookup in lookups {
            let Lookup::Done { result, index, bytes_read } = lookup else { continue };
            outcome.remaining.retain(|block| !result.includes(&index, block));
            outcome.results.push(result);
            outcome.bytes_read += bytes_read;
        }
        Ok(outcome)
    }

    async fn consult_day(
        &self,
        listing: &Listing,
        date: i32,
        blocks: &[&Arc<BlockEntry>],
    ) -> Result<Vec<Lookup<O::Output>>> {
        let Ok(opened) = self.indexes.open_day(listing, date).await else {
            return Ok(vec![Lookup::Unreadable]);
        };
        let indexes: Vec<_> = opened.iter().flatten().cloned().collect();

        let inputs = self.assign(&indexes, blocks);
        let mut lookups = try_join_all(inputs.into_iter().map(|input| self.consult(input))).await?;
        let has_unreadable_index = opened.iter().any(Option::is_none);
        if has_unreadable_index {
            lookups.push(Lookup::Unreadable);
        }
        Ok(lookups)
    }

    /// Assigns each block to the first index that covers it, so that none is counted twice.
    fn assign(&self, indexes: &[Arc<DayIndex>], blocks: &[&Arc<BlockEntry>]) -> Vec<Input> {
        let mut covered: BTreeMap<usize, Vec<CoveredBlock>> = BTreeMap::new();
        for entry in blocks.iter().filter(|block| self.is_eligible(block)) {
            let found = indexes
                .iter()
                .enumerate()
                .find_map(|(position, index)| Some((position, index.ordinal(&entry.path)?)));
            let Some((position, ordinal)) = found else { continue };
            let block = CoveredBlock { ordinal, entry: Arc::clone(entry) };
            if self.operator.admits(&indexes[position], &block) {
                covered.entry(position).or_default().push(block);
            }
        }

        let inputs = covered.into_iter().map(|(position, blocks)| {
            let index = indexes[position].clone();
            Input { rules: self.rules.within(TimeRange::for_day(index.name().date)), index, blocks }
        });
        inputs.collect()
    }

    /// Evaluates the operator on one index, or takes the result from the cache.
    async fn consult(&self, input: Input) -> Result<Lookup<O::Output>> {
        let Frontend { table_cache, memory, .. } = self.frontend;
        let index = input.index.clone();
        let key = self
            .operator
            .cache_key(&input)
            .map(|hasher| TableKey::for_day_index(self.tenant, input.hash_into(hasher)));
        if let Some(TableResult::DayIndex { result, .. }) = key.as_ref().and_then(|key| table_cache.get(key))
            && let Ok(result) = result.downcast()
        {
            return Ok(Lookup::Done { result, index, bytes_read: 0 });
        }

        let mut ranges = self.operator.ranges(&input);
        ranges.sort_by_key(|range| range.start);
        ranges.dedup();
        let bytes_read: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let mut reservation = memory.new_tenant_reservation(self.tenant);
        if ranges.is_empty() || reservation.resize(bytes_read as usize).await.is_err() {
            return Ok(Lookup::Skipped);
        }
        let Ok(fetched) = self.indexes.fetch(&index, ranges).await else { return Ok(Lookup::Unreadable) };

        let operator = self.operator.clone();
        let evaluation = self
            .frontend
            .pool
            .run_for(self.tenant, move |cancellation| Ok(operator.evaluate(&input, &fetched, cancellation)))
            .await?;
        let result = match evaluation {
            Ok(result) => Arc::new(result),
            Err(Failure::Query(error)) => return Err(error),
            Err(Failure::CorruptIndex(error)) => {
                self.indexes.discard(index.name(), &error.to_string()).await;
                return Ok(Lookup::Unreadable);
            }
        };

        if let Some(key) = key {
            let bytes = result.output_bytes + size_of_val(&result.ordinals[..]);
            table_cache.insert(key, TableResult::DayIndex { result: result.clone(), bytes });
        }
        Ok(Lookup::Done { result, index, bytes_read })
    }
}
