//! Deduplication: finds the entries of a block that another source (an earlier block or an ingester) also
//! has.
//!
//! Duplicates have the same stream and timestamp, so sources are first compared by their stream indexes, then
//! by their timestamps. Only rows that still collide are read and hashed. That is rare, so a late entry costs
//! little, and the rest of its block can still be aggregated without reading lines.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{EntryHash, Result, Selector, Step, StreamId, TimeRange, Timestamp};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::EntryKey;
use skald_storage::block::{PreparedPredicate, RowRun, RowSelection};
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

/// Returns `true` if two blocks may have an entry in common.
pub(crate) fn may_share_entries(a: &BlockRef, b: &BlockRef) -> bool {
    // A compaction deduplicates its output. `run` identifies the compaction (0 for a flushed block), and
    // `part` the block within its output.
    let is_same_compaction = a.run != 0 && a.run == b.run && a.part != b.part;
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
        let opened = self.querier.blocks.open(self.tenant, block, &mut task.stats).await?;
        let shared_range = |other: &BlockRef| {
            range.intersect(&TimeRange::inclusive(
                block.min_ts.max(other.min_ts),
                block.max_ts.min(other.max_ts),
            ))
        };
        let hull = earlier.iter().map(|other| shared_range(other)).reduce(|a, b| a.hull(&b)).unwrap_or(range);
        let own = opened.clone();
        let own_selector = selector.clone();
        let is_small = opened.meta.streams().len() <= MAX_INLINE_STREAMS;
        let streams =
            Arc::new(task.compute(is_small, move |_| select_by_id(&own, &own_selector, hull)).await?);
        // `streams` decides which rows count. In the other blocks, the matchers only narrow the search for
        // these streams, so the label policy is not evaluated again for each of them.
        let candidates = Arc::new(Selector::new(selector.matchers.clone()));
        let mut duplicates = Vec::new();
        for other in earlier {
            let other_opened = self.querier.blocks.open(self.tenant, other, &mut task.stats).await?;
            let range = shared_range(other);
            let is_short = is_small && other_opened.meta.streams().len() <= MAX_INLINE_STREAMS;
            let own = opened.clone();
            let streams = streams.clone();
            let candidates = candidates.clone();
            let overlap = task
                .compute(is_short, move |_| {
                    overlapping_rows(&own, &streams, &other_opened, &candidates, range)
                })
                .await?;
            // One row group at a time, which bounds the memory.
            for (_, rows) in overlap.split_by_row_group(&opened.meta) {
                // Narrow both blocks to the timestamps that they share, and only then read and hash lines.
                let probes = task.collect_probes(&opened, &rows).await?;
                let Some(theirs) = task.rows_at(other, probes, rules).await? else { continue };
                let own = task.match_probes(&opened, &rows, theirs.timestamps.clone()).await?;
                let own = task.hash_rows(own, None).await?;
                let shared = task.find_keys(theirs, own.iter().map(|(_, key)| *key).collect()).await?;
                let mut found = RowSelection::default();
                for (run, _) in own.into_iter().filter(|(_, key)| shared.contains(key)) {
                    found.push(run.stream, run.rows);
                }
                duplicates.extend((!found.is_empty()).then_some(found));
            }
        }
        let count = duplicates.iter().map(RowSelection::row_count).sum();
        self.stats.compressed_bytes += task.stats.compressed_bytes;
        self.stats.duplicates += count;
        let step = self.stats.explain.step(Step::Deduplication);
        (step.blocks, step.rows, step.bytes, step.seconds) =
            (1, count, task.stats.compressed_bytes, started.elapsed().as_secs_f64());
        Ok(duplicates)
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
        let Some(range) =
            probes.values().filter_map(|timestamps| bounds(timestamps)).reduce(|a, b| a.hull(&b))
        else {
            return Ok(None);
        };
        let opened = self.querier.blocks.open(self.tenant, block, &mut self.stats).await?;
        let (block, source, rules) = (opened.clone(), entry_source(block), rules.clone());
        let select = move |_: &_| {
            let index = block.meta.streams();
            let mut rows = RowSelection::default();
            let mut streams = block.check(index.select(&Selector::default(), range))?;
            streams.retain(|stream| index.id(*stream).is_ok_and(|id| probes.contains_key(&id)));
            let RemainingStreams { streams, range, delete_filter } =
                RemainingStreams::new(&rules, &block, &source, streams, range)?;
            let mut retained = Probes::default();
            for stream in streams {
                let id = block.check(index.id(stream))?;
                let timestamps = &probes[&id][range.index_range(&probes[&id])];
                bounds(timestamps)
                    .map_or(Ok(()), |range| block.check(rows.add_stream(&block.meta, stream, range)))?;
                retained.insert(id, timestamps.to_vec());
            }
            Ok((rows, retained, delete_filter))
        };
        let (rows, probes, delete_filter) = self.compute(false, select).await?;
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
        Ok(self.hash_rows(rows, Some(keys)).await?.into_iter().map(|(_, key)| key).collect())
    }

    /// Hashes the rows that pass the delete filter. If `wanted` is given, returns one row for each of its keys at most.
    async fn hash_rows(
        &mut self,
        Collisions { block, rows, delete_filter, .. }: Collisions,
        wanted: Option<FxHashSet<EntryKey>>,
    ) -> Result<Vec<(RowRun, EntryKey)>> {
        let to_unit = |(group, rows): (usize, RowSelection)| Unit {
            group,
            ranges: rows.entry_ranges(&block.meta),
            rows,
            stage: (),
        };
        let queue = rows.split_by_row_group(&block.meta).into_iter().map(to_unit).collect();
        Ok(self.scan(&block, HashRows { delete_filter, wanted, entries: Vec::new() }, queue).await?.0.entries)
    }
}

/// Returns the IDs and ordinals of the streams of `block` that match `selector` and overlap `range`, sorted.
fn select_by_id(block: &Block, selector: &Selector, range: TimeRange) -> Result<Vec<(StreamId, u32)>> {
    let index = block.meta.streams();
    let mut streams = Vec::new();
    for stream in block.check(index.select(selector, range))? {
        streams.push((block.check(index.id(stream))?, stream));
    }
    streams.sort_unstable();
    Ok(streams)
}

/// Returns the rows of `streams` of `block` in the time spans in which `other` has the same stream.
/// `candidates` must match all of `streams`.
fn overlapping_rows(
    block: &Block,
    streams: &[(StreamId, u32)],
    other: &Block,
    candidates: &Selector,
    range: TimeRange,
) -> Result<RowSelection> {
    let index = other.meta.streams();
    let mut spans = Vec::new();
    for stream in other.check(index.select(candidates, range))? {
        let id = other.check(index.id(stream))?;
        // IDs can collide, so either block may have several streams with this one.
        let first = streams.partition_point(|(own_id, _)| *own_id < id);
        for (_, own) in streams[first..].iter().take_while(|(own_id, _)| *own_id == id) {
            let (min, max) = other.check(index.time_bounds(stream))?;
            spans.push((*own, range.intersect(&TimeRange::inclusive(min, max))));
        }
    }
    spans.sort_unstable_by_key(|(stream, _)| *stream);
    let mut rows = RowSelection::default();
    for spans in spans.chunk_by(|a, b| a.0 == b.0) {
        let hull = spans.iter().fold(spans[0].1, |hull, (_, span)| hull.hull(span));
        block.check(rows.add_stream(&block.meta, spans[0].0, hull))?;
    }
    Ok(rows)
}

fn to_probes<'k>(keys: impl Iterator<Item = &'k EntryKey>) -> Probes {
    let mut probes = Probes::default();
    keys.for_each(|key| probes.entry(key.stream).or_default().push(key.timestamp));
    probes.values_mut().for_each(|timestamps| timestamps.sort_unstable());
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
    fn visit(&mut self, run: &RowRun, timestamps: &[Timestamp]) -> Result<()> {
        let id = self.block.check(self.block.meta.streams().id(run.stream))?;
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
    fn visit(&mut self, run: &RowRun, timestamps: &[Timestamp]) -> Result<()> {
        let id = self.found.block.check(self.found.block.meta.streams().id(run.stream))?;
        let mut probes = self.probes.get(&id).into_iter().flatten().peekable();
        for (row, timestamp) in run.rows.clone().zip(timestamps) {
            while probes.next_if(|probe| *probe < timestamp).is_some() {}
            if probes.peek() == Some(&timestamp) {
                self.found.rows.push(run.stream, row..row + 1);
                let found = self.found.timestamps.entry(id).or_default();
                found.extend((found.last() != Some(timestamp)).then_some(timestamp));
            }
        }
        Ok(())
    }
}

/// The operator of [`BlockTask::hash_rows`].
struct HashRows {
    delete_filter: Option<BlockDeleteFilter>,
    wanted: Option<FxHashSet<EntryKey>>,
    /// Each [`RowRun`] is a single row.
    entries: Vec<(RowRun, EntryKey)>,
}

impl Operator for HashRows {
    type Stage = ();

    fn process(&mut self, unit: Unit<()>, _: &mut Queue<()>, scan: &mut ScanContext<'_>) -> Result<()> {
        let block = scan.block;
        let all_lines = PreparedPredicate::all();
        for (page, rows) in unit.rows.split_by_page(&block.meta) {
            for RowRun { stream, rows } in scan.search_page(page, &rows, &all_lines)?.runs().iter().cloned() {
                let id = block.check(block.meta.streams().id(stream))?;
                let labels = scan.stream_labels(stream)?;
                for index in rows {
                    let row = block.check(scan.decoder.row(stream, index))?;
                    if self.delete_filter.as_mut().is_none_or(|filter| filter.keeps(&labels, &row)) {
                        let hash = EntryHash::new(row.timestamp, row.line, row.metadata);
                        let key = EntryKey { stream: id, timestamp: row.timestamp, hash };
                        if self.wanted.as_mut().is_none_or(|wanted| wanted.remove(&key)) {
                            self.entries.push((RowRun { stream, rows: index..index + 1 }, key));
                        }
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
