//! Applies removal rules (delete requests and retention) to blocks: hides deleted and expired streams and
//! rows from tasks.
//!
//! The rules give each stream a [`Verdict`]: keep all of its rows, drop all of them, or check each row. A
//! [`BlockDeleteFilter`] does those checks. They read lines, so this module avoids them where it can.

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{Chunk, Labels, Result, TimeRange, Timestamp, Verdict};
use skald_removal::{DeleteFilter, Entry, EntrySource, RemovalRules, RowRules, estimate_remaining};
use skald_rpc::querier::BlockRef;
use skald_storage::block::{Row, StreamInfo};

use crate::blocks::Block;
use crate::executor::BlockTask;
use crate::results::hash128;
use crate::select::{RowFilter, SelectedRows};

/// The delete requests that are looked up in one block at a time. Each lookup waits for a few small reads.
const MAX_CONCURRENT_LOOKUPS: usize = 8;

/// Returns the properties of a block that decide which delete requests still apply to it.
pub(crate) fn entry_source(block: &BlockRef) -> EntrySource {
    EntrySource::Block { delete_generation: block.delete_generation, min_received: block.min_received }
}

/// Hashes a block together with the removal rules that apply to it.
pub(crate) fn block_fingerprint(rules: &RemovalRules, block: &BlockRef) -> u128 {
    let mut rules_hasher = xxhash_rust::xxh3::Xxh3::new();
    rules.hash_relevant(&entry_source(block), block.min_ts, block.max_ts, &mut rules_hasher);
    hash128((&block.path, block.size, block.min_ts, block.max_ts, rules_hasher.digest128()))
}

/// The streams of a block that are not entirely deleted or expired.
pub(crate) struct RemainingStreams {
    /// Stream ordinals (positions in the block's stream index) in ascending order.
    pub(crate) streams: Vec<u32>,
    /// The time range to scan.
    pub(crate) range: TimeRange,
    /// Present if any stream needs row-level filtering.
    pub(crate) delete_filter: Option<BlockDeleteFilter>,
}

/// The delete filter for a scan of one block.
#[derive(Debug)]
pub(crate) struct BlockDeleteFilter {
    filter: DeleteFilter,
    /// The rules of the streams that need row-level filtering, by ordinal.
    streams: FxHashMap<u32, FilteredStream>,
}

/// The rules for a stream whose rows are in `min..=max`.
#[derive(Debug)]
struct FilteredStream {
    min: Timestamp,
    max: Timestamp,
    rules: RowRules,
}

/// Where the indexes of a block locate the entries that a delete request matches.
struct DeleteMatches {
    /// The position of the request in the removal rules.
    delete: usize,
    /// The ordinals of the streams that may have a match.
    streams: FxHashSet<u32>,
    bytes_read: u64,
}

/// The removal verdict for a stream whose rows are in `min..=max`.
struct StreamVerdict {
    ordinal: u32,
    min: Timestamp,
    max: Timestamp,
    verdict: Verdict<RowRules>,
}

impl StreamVerdict {
    /// Returns `true` if any entry in `range` may remain.
    fn may_remain_in(&self, range: TimeRange) -> bool {
        match &self.verdict {
            Verdict::Keep => range.overlaps(self.min, self.max),
            Verdict::Drop => false,
            Verdict::Check(rules) => {
                rules.bounds(self.max).is_some_and(|(min, max)| range.overlaps(min, max))
            }
        }
    }

    /// Returns the remaining range, if the rules do nothing but cut off the ends of the stream.
    fn retained_range(&self) -> Option<TimeRange> {
        match &self.verdict {
            Verdict::Check(rules) => rules.range(),
            Verdict::Keep | Verdict::Drop => None,
        }
    }

    /// Returns `true` if `range` cuts off the same ends of the stream as its rules do.
    fn fits(&self, range: TimeRange) -> bool {
        let all = TimeRange::inclusive(self.min, self.max);
        all.intersect(&range) == self.retained_range().unwrap_or(all)
    }
}

impl RemainingStreams {
    /// Applies `rules` to `streams` within `range`.
    ///
    /// Rules such as retention often just cut off one end of a stream. If narrowing the scan's time range has
    /// exactly that effect on every stream, the result has the narrower range, and the rows of those streams
    /// need no individual check.
    pub(crate) fn new(
        rules: &RemovalRules,
        block: &Block,
        source: &EntrySource,
        streams: Vec<u32>,
        range: TimeRange,
    ) -> Result<Self> {
        let totals = block.meta.streams().totals();
        if !rules.may_affect(source, totals.min_ts, totals.max_ts) {
            return Ok(Self { streams, range, delete_filter: None });
        }

        let mut verdicts = Vec::with_capacity(streams.len());
        for ordinal in streams {
            let info = block.check(block.meta.streams().get(ordinal))?;
            let verdict = rules.stream_verdict(source, info.labels.as_ref(), info.min_ts, info.max_ts);
            let stream = StreamVerdict { ordinal, min: info.min_ts, max: info.max_ts, verdict };
            if stream.may_remain_in(range) {
                verdicts.push(stream);
            }
        }

        let common = common_range(&verdicts);
        let streams = verdicts.iter().map(|v| v.ordinal).collect();

        // A stream's rules have a `range` if they do nothing but cut off its ends. If there is a common range, the
        // scan applies those rules by reading only that range. All other rules must check each row.
        let mut row_rules = FxHashMap::default();
        for StreamVerdict { ordinal, min, max, verdict } in verdicts {
            if let Verdict::Check(rules) = verdict
                && (common.is_none() || rules.range().is_none())
            {
                row_rules.insert(ordinal, FilteredStream { min, max, rules });
            }
        }

        let delete_filter = (!row_rules.is_empty())
            .then(|| BlockDeleteFilter { filter: DeleteFilter::new(rules.clone()), streams: row_rules });
        Ok(Self { streams, range: common.map_or(range, |c| range.intersect(&c)), delete_filter })
    }
}

/// Returns a time range that cuts off the removed start or end of every stream and nothing else, or `None` if
/// the streams need different ranges.
fn common_range(verdicts: &[StreamVerdict]) -> Option<TimeRange> {
    let mut common = TimeRange::ALL;
    for stream in verdicts {
        let Some(retained) = stream.retained_range() else { continue };
        if retained.start > stream.min {
            common.start = common.start.max(retained.start);
        }
        if retained.end <= stream.max {
            common.end = common.end.min(retained.end);
        }
    }

    // The range must not exclude retained entries of any stream. If it does, delete filters enforce the time
    // bounds instead.
    verdicts.iter().all(|stream| stream.fits(common)).then_some(common)
}

impl BlockTask<'_> {
    /// Looks up the delete requests in the block's line indexes. A stream in which no request can match is removed
    /// from the delete filter, so that its lines need not be read.
    pub(crate) async fn narrow_delete_filter(
        &mut self,
        block: &BlockRef,
        selected: &mut SelectedRows,
    ) -> Result<()> {
        let Some(BlockDeleteFilter { filter, streams }) = &mut selected.delete_filter else { return Ok(()) };
        let referenced: FxHashSet<usize> =
            streams.values().flat_map(|stream| stream.rules.deletes()).collect();
        let deletes = filter.rules().searchable_deletes(
            entry_source(block),
            block.min_ts,
            block.max_ts,
            |position, _| referenced.contains(&position),
        );
        if deletes.is_empty() {
            return Ok(());
        }

        let mut lookups = Vec::new();
        for (position, query) in deletes {
            // Each lookup has its own task, so that EXPLAIN does not report it as an index lookup of the query.
            let task = BlockTask::new(self.querier, self.tenant, self.max_bytes);
            let matches = RowFilter::new(&query.selector, &query.predicate, &query.required_values);
            lookups.push(task.locate_matches(block, position, matches));
        }
        let mut lookups = stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_LOOKUPS);

        let mut candidates = FxHashMap::default();
        while let Some(matches) = lookups.try_next().await? {
            self.stats.compressed_bytes += matches.bytes_read;
            candidates.insert(matches.delete, matches.streams);
        }

        // Keep filtering the streams that may lose a row. A request that was not looked up may match any stream.
        streams.retain(|stream, FilteredStream { min, max, rules }| {
            !rules.keeps_all(*min, *max, |delete| {
                candidates.get(&delete).is_none_or(|found| found.contains(stream))
            })
        });
        Ok(())
    }

    /// Looks up the `filter` of the delete request at position `delete` in the indexes of `block`.
    async fn locate_matches(
        mut self,
        block: &BlockRef,
        delete: usize,
        filter: RowFilter,
    ) -> Result<DeleteMatches> {
        let found =
            self.select_rows(block, &Arc::new(filter), TimeRange::ALL, &RemovalRules::default()).await?;
        let streams = found
            .iter()
            .flat_map(|found| found.rows.row_ranges())
            .map(|row_range| row_range.stream)
            .collect();
        Ok(DeleteMatches { delete, streams, bytes_read: self.stats.compressed_bytes })
    }
}

impl BlockDeleteFilter {
    /// Returns `true` if the stream needs row-level filtering.
    pub(crate) fn applies_to(&self, stream: u32) -> bool {
        self.streams.contains_key(&stream)
    }

    /// Returns `true` if `row`, from the stream with `labels`, is neither deleted nor expired.
    pub(crate) fn keeps(&mut self, labels: &Labels, row: &Row<'_>) -> bool {
        let Some(FilteredStream { rules, .. }) = self.streams.get(&row.stream) else { return true };
        let Row { timestamp, line, metadata, .. } = *row;
        self.filter.keeps(rules, labels, Entry { timestamp, received: None, line, metadata })
    }
}

/// Estimates the part of a stream of size `bytes` that is neither deleted nor expired, if any. A `Chunk` has
/// no entries, only their count, size and time bounds.
pub(crate) fn remaining_chunk(
    rules: &RemovalRules,
    source: &EntrySource,
    info: &StreamInfo,
    bytes: u64,
    stored_bytes: u64,
) -> Option<Chunk> {
    let entries = u64::from(info.rows.end - info.rows.start);
    let chunk = Chunk { min_ts: info.min_ts, max_ts: info.max_ts, entries, bytes, stored_bytes };
    estimate_remaining(&rules.stream_verdict(source, info.labels.as_ref(), info.min_ts, info.max_ts), chunk)
}
