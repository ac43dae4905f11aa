//! Deduplication: finds the entries of a block that another source (an earlier block or an ingester) also
//! has.
//!
//! Duplicates have the same stream and timestamp, so sources are first compared by their stream indexes, then
//! by their timestamps. Only rows that still collide are read and hashed. That is rare, so a late entry costs
//! little, and the rest of its block can still be aggregated without reading lines.
//!
//! The timestamps that one source looks up in another are called *probes*. For one stream:
//!
//! ```text
//! this block      1 3 5 7
//! earlier block       5 6 7 9
//! probes              5   7      this block's timestamps within the time span of the earlier block
//! collisions          5   7      rows at those timestamps; duplicates if their hashes are equal too
//! ```

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{EntryHash, Result, Selector, Step, StreamId, TimeRange, Timestamp};
use skald_removal::{EntrySource, RemovalRules};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::EntryKey;
use skald_storage::block::{PreparedPredicate, RowRange, RowSelection};
use tokio::time::Instant;

use crate::blocks::Block;
use crate::executor::{BlockTask, Operator, Queue, ScanContext, Unit};
use crate::removals::{BlockDeleteFilter, RemainingStreams, entry_source};
use crate::select::MAX_INLINE_STREAMS;
use crate::timestamps::TimestampVisitor;

/// The timestamps to look up in a block: ascending, by stream.
type Probes = FxHashMap<StreamId, Vec<Timestamp>>;

/// Rows that have the stream and the timestamp of an entry in another source.
struct Collisions {
    block: Arc<Block>,
    rows: RowSelection,
    /// The distinct timestamps of `rows`.
    timestamps: Probes,
    delete_filter: Option<BlockDeleteFilter>,
}

/// The rows of a block that may collide with probes, according to its stream index.
struct Candidates {
    rows: RowSelection,
    /// The probes that remain after retention and delete requests.
    probes: Probes,
    delete_filter: Option<BlockDeleteFilter>,
}

struct HashedRow {
    stream: u32,
    row: u32,
    key: EntryKey,
}

/// A stream of a block. Sorts by ID.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BlockStream {
    id: StreamId,
    ordinal: u32,
}

/// Returns `true` if two blocks may have an entry in common.
pub(crate) fn may_share_entries(a: &BlockRef, b: &BlockRef) -> bool {
    // A compaction deduplicates its output. `sorted_run` identifies the compaction (0 for a flushed block), and
    // `part` the block within its output.
    let is_same_compaction = a.sorted_run != 0 && a.sorted_run == b.sorted_run && a.part != b.part;
    a.min_ts <= b.max_ts && b.min_ts <= a.max_ts && !is_same_compaction
}

impl BlockTask<'_> {
    /// Returns the rows of `block`, in `range` and matching `selector`, that one of the `earlier` blocks
    /// retains: it has the same entry, neither deleted nor expired.
    pub(crate) async fn find_duplicate_rows(
        &mut self,
        block: &BlockRef,
        earlier: &[&BlockRef],
        selector: &Selector,
        range: TimeRange,
        rules: &RemovalRules,
    ) -> Result<Vec<RowSelection>> {
        if earlier.is_empty() {
            return Ok(Vec::new());
        }

        // The scans below use their own `BlockTask`, so that EXPLAIN reports them as deduplication and they
        // do not count toward the query's limit on bytes read.
        let started = Instant::now();
        let mut task = BlockTask::new(self.querier, self.tenant, u64::MAX);
        let duplicates = task.compare_blocks(block, earlier, selector, range, rules).await?;

        let count = duplicates.iter().map(RowSelection::row_count).sum();
        self.stats.compressed_bytes += task.stats.compressed_bytes;
        self.stats.duplicates += count;

        let step = self.stats.explain.step(Step::Deduplication);
        step.blocks = 1;
        step.rows = count;
        step.bytes = task.stats.compressed_bytes;
        step.seconds = started.elapsed().as_secs_f64();
        Ok(duplicates)
    }

    /// Does the work of [`Self::find_duplicate_rows`], comparing `block` with one earlier block at a time.
    async fn compare_blocks(
        &mut self,
        block: &BlockRef,
        earlier: &[&BlockRef],
        selector: &Selector,
        range: TimeRange,
        rules: &RemovalRules,
    ) -> Result<Vec<RowSelection>> {
        let opened = self.querier.blocks.open(self.tenant, block, &mut self.stats).await?;
        let shared_ranges = earlier.iter().map(|other| shared_range(block, other, range));
        let hull = shared_ranges.reduce(|a, b| a.hull(&b)).unwrap_or(range);
        let own = opened.clone();
        let own_selector = selector.clone();
        let is_small = opened.meta.streams().len() <= MAX_INLINE_STREAMS;
        let streams =
            Arc::new(self.compute(is_small, move |_| select_by_id(&own, &own_selector, hull)).await?);

        // `streams` decides which rows count. In the other blocks, the matchers only narrow the search for
        // these streams, so the label policy is not evaluated again for each of them.
        let matchers = Arc::new(Selector::new(selector.matchers.clone()).with_events());
        let mut duplicates = Vec::new();
        for other in earlier {
            let other_opened = self.querier.blocks.open(self.tenant, other, &mut self.stats).await?;
            let range = shared_range(block, other, range);
            let is_short = is_small && other_opened.meta.streams().len() <= MAX_INLINE_STREAMS;
            let own = opened.clone();
            let streams = streams.clone();
            let matchers = matchers.clone();
            let overlap = self
                .compute(is_short, move |_| overlapping_rows(&own, &streams, &other_opened, &matchers, range))
                .await?;

            // One row group at a time, which bounds the memory.
            for (_, rows) in overlap.split_by_row_group(&opened.meta) {
                let found = self.rows_also_in(&opened, &rows, other, rules).await?;
                if !found.is_empty() {
                    duplicates.push(found);
                }
            }
        }
        Ok(duplicates)
    }

    /// Returns those of the `rows` of `block` whose entries `other` retains.
    async fn rows_also_in(
        &mut self,
        block: &Arc<Block>,
        rows: &RowSelection,
        other: &BlockRef,
        rules: &RemovalRules,
    ) -> Result<RowSelection> {
        // Narrow both blocks to the timestamps that they share, and only then read and hash lines.
        let probes = self.collect_probes(block, rows).await?;
        let Some(theirs) = self.rows_at(other, probes, rules).await? else {
            return Ok(RowSelection::default());
        };
        let ours = self.match_probes(block, rows, theirs.timestamps.clone()).await?;

        let hashed = self.hash_rows(ours, None).await?;
        let shared = self.find_keys(theirs, hashed.iter().map(|row| row.key).collect()).await?;

        let mut found = RowSelection::default();
        for HashedRow { stream, row, key } in hashed {
            if shared.contains(&key) {
                found.push(stream, row..row + 1);
            }
        }
        Ok(found)
    }

    /// Returns those of `entries` that a block retains.
    pub(crate) async fn find_entries(
        &mut self,
        block: &BlockRef,
        entries: &FxHashSet<EntryKey>,
        rules: &RemovalRules,
    ) -> Result<FxHashSet<EntryKey>> {
        let candidates: FxHashSet<_> = entries
            .iter()
            .filter(|key| (block.min_ts..=block.max_ts).contains(&key.timestamp))
            .copied()
            .collect();
        match self.rows_at(block, to_probes(candidates.iter()), rules).await? {
            Some(rows) => self.find_keys(rows, candidates).await,
            None => Ok(FxHashSet::default()),
        }
    }

    /// Returns the rows of a block that have one of the probed timestamps, if there are any.
    async fn rows_at(
        &mut self,
        block: &BlockRef,
        probes: Probes,
        rules: &RemovalRules,
    ) -> Result<Option<Collisions>> {
        let probed_ranges = probes.values().filter_map(|timestamps| bounds(timestamps));
        let Some(range) = probed_ranges.reduce(|a, b| a.hull(&b)) else { return Ok(None) };

        let opened = self.querier.blocks.open(self.tenant, block, &mut self.stats).await?;
        let source = entry_source(block);
        let block = opened.clone();
        let rules = rules.clone();
        let Candidates { rows, probes, delete_filter } =
            self.compute_on_pool(move |_| select_candidates(&block, &source, &rules, &probes, range)).await?;

        let collisions = self.match_probes(&opened, &rows, probes).await?;
        Ok((!collisions.rows.is_empty()).then_some(Collisions { delete_filter, ..collisions }))
    }

    /// Returns the timestamps of `rows`, by stream.
    async fn collect_probes(&mut self, block: &Arc<Block>, rows: &RowSelection) -> Result<Probes> {
        let collector = CollectProbes { block: block.clone(), probes: Probes::default() };
        Ok(self.scan_timestamps(block, rows, collector).await?.probes)
    }

    /// Returns those of `rows` that have one of the probed timestamps.
    async fn match_probes(
        &mut self,
        block: &Arc<Block>,
        rows: &RowSelection,
        probes: Probes,
    ) -> Result<Collisions> {
        let found = Collisions {
            block: block.clone(),
            rows: RowSelection::default(),
            timestamps: Probes::default(),
            delete_filter: None,
        };
        Ok(self.scan_timestamps(block, rows, MatchProbes { probes, found }).await?.found)
    }

    /// Returns those of `keys` that occur in `rows`.
    async fn find_keys(
        &mut self,
        rows: Collisions,
        keys: FxHashSet<EntryKey>,
    ) -> Result<FxHashSet<EntryKey>> {
        let hashed = self.hash_rows(rows, Some(keys)).await?;
        Ok(hashed.into_iter().map(|row| row.key).collect())
    }

    /// Hashes the rows that pass the delete filter. If `wanted` is given, returns only rows with one of those keys,
    /// and at most one row per key.
    async fn hash_rows(
        &mut self,
        Collisions { block, rows, delete_filter, .. }: Collisions,
        wanted: Option<FxHashSet<EntryKey>>,
    ) -> Result<Vec<HashedRow>> {
        let mut queue = Queue::new();
        for (group, rows) in rows.split_by_row_group(&block.meta) {
            let ranges = rows.entry_ranges(&block.meta);
            queue.push_back(Unit { group, rows, ranges, stage: () });
        }

        let operator = HashRows { delete_filter, wanted, entries: Vec::new() };
        Ok(self.scan(&block, operator, queue).await?.value.entries)
    }
}

/// Returns the part of `range` that both blocks span.
fn shared_range(a: &BlockRef, b: &BlockRef, range: TimeRange) -> TimeRange {
    range.intersect(&TimeRange::inclusive(a.min_ts.max(b.min_ts), a.max_ts.min(b.max_ts)))
}

/// Selects the rows of each probed stream between its first and its last probe. `range` spans all probes.
fn select_candidates(
    block: &Block,
    source: &EntrySource,
    rules: &RemovalRules,
    probes: &Probes,
    range: TimeRange,
) -> Result<Candidates> {
    let index = block.meta.streams();
    let mut streams = block.check(index.select(&Selector::default().with_events(), range))?;
    streams.retain(|stream| index.id(*stream).is_ok_and(|id| probes.contains_key(&id)));
    let RemainingStreams { streams, range, delete_filter } =
        RemainingStreams::new(rules, block, source, streams, range)?;

    let mut rows = RowSelection::default();
    let mut retained = Probes::default();
    for stream in streams {
        let id = block.check(index.id(stream))?;
        let probed = &probes[&id];
        let timestamps = &probed[range.index_range(probed)];
        if let Some(span) = bounds(timestamps) {
            block.check(rows.add_stream(&block.meta, stream, span))?;
        }
        retained.insert(id, timestamps.to_vec());
    }
    Ok(Candidates { rows, probes: retained, delete_filter })
}

/// Returns the streams of `block` that match `selector` and overlap `range`, sorted.
fn select_by_id(block: &Block, selector: &Selector, range: TimeRange) -> Result<Vec<BlockStream>> {
    let index = block.meta.streams();
    let mut streams = Vec::new();
    for stream in block.check(index.select(selector, range))? {
        streams.push(BlockStream { id: block.check(index.id(stream))?, ordinal: stream });
    }
    streams.sort_unstable();
    Ok(streams)
}

/// Returns the rows of `streams` of `block` in the time spans in which `other` has the same stream.
/// `matchers` must match all of `streams`.
fn overlapping_rows(
    block: &Block,
    streams: &[BlockStream],
    other: &Block,
    matchers: &Selector,
    range: TimeRange,
) -> Result<RowSelection> {
    let index = other.meta.streams();
    let mut spans = Vec::new();
    for stream in other.check(index.select(matchers, range))? {
        let id = other.check(index.id(stream))?;
        // IDs can collide, so either block may have several streams with this one.
        let first = streams.partition_point(|own| own.id < id);
        for own in streams[first..].iter().take_while(|own| own.id == id) {
            let (min, max) = other.check(index.time_bounds(stream))?;
            spans.push((own.ordinal, range.intersect(&TimeRange::inclusive(min, max))));
        }
    }

    spans.sort_unstable_by_key(|(stream, _)| *stream);
    let mut rows = RowSelection::default();
    for spans in spans.chunk_by(|(a, _), (b, _)| a == b) {
        let (stream, first_span) = spans[0];
        let hull = spans.iter().fold(first_span, |hull, (_, span)| hull.hull(span));
        block.check(rows.add_stream(&block.meta, stream, hull))?;
    }
    Ok(rows)
}

fn to_probes<'k>(keys: impl Iterator<Item = &'k EntryKey>) -> Probes {
    let mut probes = Probes::default();
    for key in keys {
        probes.entry(key.stream).or_default().push(key.timestamp);
    }
    for timestamps in probes.values_mut() {
        timestamps.sort_unstable();
    }
    probes
}

fn bounds(timestamps: &[Timestamp]) -> Option<TimeRange> {
    Some(TimeRange::inclusive(*timestamps.first()?, *timestamps.last()?))
}

struct CollectProbes {
    block: Arc<Block>,
    probes: Probes,
}

impl TimestampVisitor for CollectProbes {
    fn visit(&mut self, row_range: &RowRange, timestamps: &[Timestamp]) -> Result<()> {
        let id = self.block.check(self.block.meta.streams().id(row_range.stream))?;
        self.probes.entry(id).or_default().extend_from_slice(timestamps);
        Ok(())
    }
}

/// Selects the rows that have one of the probed timestamps.
struct MatchProbes {
    probes: Probes,
    found: Collisions,
}

impl TimestampVisitor for MatchProbes {
    fn visit(&mut self, row_range: &RowRange, timestamps: &[Timestamp]) -> Result<()> {
        let id = self.found.block.check(self.found.block.meta.streams().id(row_range.stream))?;
        let mut probes = self.probes.get(&id).into_iter().flatten().peekable();
        for (row, timestamp) in row_range.rows.clone().zip(timestamps) {
            // Both lists ascend, so the probes before this row cannot match a later one.
            while probes.next_if(|probe| *probe < timestamp).is_some() {}
            if probes.peek() == Some(&timestamp) {
                self.found.rows.push(row_range.stream, row..row + 1);
                let found = self.found.timestamps.entry(id).or_default();
                if found.last() != Some(timestamp) {
                    found.push(*timestamp);
                }
            }
        }
        Ok(())
    }
}

/// The operator of [`BlockTask::hash_rows`].
struct HashRows {
    delete_filter: Option<BlockDeleteFilter>,
    wanted: Option<FxHashSet<EntryKey>>,
    entries: Vec<HashedRow>,
}

impl Operator for HashRows {
    type Stage = ();

    fn process(&mut self, unit: Unit<()>, _: &mut Queue<()>, scan: &mut ScanContext<'_>) -> Result<()> {
        let block = scan.block;
        let all_lines = PreparedPredicate::all();
        for (page, rows) in unit.rows.split_by_page(&block.meta) {
            for RowRange { stream, rows } in
                scan.search_page(page, &rows, &all_lines)?.row_ranges().iter().cloned()
            {
                let id = block.check(block.meta.streams().id(stream))?;
                let labels = scan.stream_labels(stream)?;
                for index in rows {
                    let row = block.check(scan.decoder.row(stream, index))?;
                    if self.delete_filter.as_mut().is_some_and(|filter| !filter.keeps(&labels, &row)) {
                        continue;
                    }

                    let hash = EntryHash::new(row.timestamp, row.line, row.metadata);
                    let key = EntryKey { stream: id, timestamp: row.timestamp, hash };
                    if self.wanted.as_mut().is_none_or(|wanted| wanted.remove(&key)) {
                        self.entries.push(HashedRow { stream, row: index, key });
                    }
                }
            }
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        size_of_val(&self.entries[..])
    }
}
