//! Decides which [day indexes](skald_storage::day_index) to write and to delete.
//!
//! A day index covers many blocks of one day, so that queries need not open each. A day is *open* until
//! `close_after` has passed since its end, and *closed* from then on.
//!
//! New blocks get a new index, which absorbs the day's indexes of similar size. An open day therefore has a
//! logarithmic number of indexes, and a closed one usually has one, or two after late entries.
//!
//! An index is *stale* if it covers blocks that have left the table. It still serves the others, but it holds label
//! values and terms that may have been deleted. It is rewritten before vacuum deletes those blocks, or else deleted
//! along with them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::SECOND;
use skald_model::{TenantId, TimeRange};
use skald_storage::day_index::{DayIndex, DayIndexes, IndexOptions, Listing, MIN_BLOCKS, is_indexable};
use skald_storage::rewrite::FINAL_LEVEL;
use skald_storage::table::{self, BlockEntry, BlockOrigin, Catalog, DaySummary, partition_date};

use crate::Compactor;

/// The maximum number of blocks in one index, which bounds its size.
const MAX_BLOCKS: usize = 1024;
/// An open day gets a new index once this many blocks have none.
const MIN_NEW_BLOCKS: usize = 8;
/// A day with fewer than [`MIN_NEW_BLOCKS`] blocks gets no index if their tails (stream indexes and footers) exceed
/// both this size and [`LARGE_TAIL_PERCENT`] of the blocks.
const LARGE_TAIL_BYTES: u64 = 1 << 20;
const LARGE_TAIL_PERCENT: u64 = 4;
/// A new index absorbs an index with up to this many times as many blocks.
const OPEN_DAY_RATIO: usize = 2;
const CLOSED_DAY_RATIO: usize = 32;
/// The indexes that another process has deleted are noticed after this many compaction intervals.
const LISTING_INTERVALS: u32 = 6;

/// Writes one index, and deletes those that it replaces.
pub(crate) struct IndexTask {
    pub(crate) date: i32,
    /// Sorted by path.
    pub(crate) blocks: Vec<Arc<BlockEntry>>,
    replaced: Vec<Arc<DayIndex>>,
}

/// What the indexes of a day need.
pub(crate) enum IndexWork {
    Due(IndexTask),
    /// Work may become due as time passes.
    Later,
    None,
}

/// An index, and those of its blocks that are still in the table and that no newer index covers.
struct Coverage {
    index: Arc<DayIndex>,
    blocks: Vec<Arc<BlockEntry>>,
}

/// An existing index, as [`select_absorbed`] sees it.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    blocks: usize,
    must_rewrite: bool,
}

impl Compactor {
    /// Lists a tenant's indexes, and deletes those of the days that are not in `days`. Errors are only logged.
    pub(crate) async fn list_day_indexes(
        &self,
        tenant: &TenantId,
        days: &BTreeMap<i32, DaySummary>,
    ) -> Option<Arc<Listing>> {
        let indexes = DayIndexes::new(&self.deps.catalog, tenant);
        let listed = async {
            let max_age = self.config.compaction_interval.saturating_mul(LISTING_INTERVALS);
            let listing = indexes.list(max_age).await?;

            let obsolete: Vec<_> = listing.names().filter(|name| !days.contains_key(&name.date)).collect();
            for name in obsolete {
                indexes.remove(name).await?;
            }
            Ok(listing)
        };
        listed.await.inspect_err(|error| self.report_index_failure(tenant, error)).ok()
    }

    /// Plans the indexes for the `blocks` of a day, and deletes the indexes that cover none of them. Errors are only
    /// logged. `rewritten` has the paths of the blocks that a due task will replace.
    pub(crate) async fn plan_day_index(
        &self,
        tenant: &TenantId,
        listing: &Listing,
        date: i32,
        blocks: &[Arc<BlockEntry>],
        rewritten: &BTreeSet<String>,
    ) -> IndexWork {
        let mut uncovered: Vec<_> = blocks.iter().filter(|block| is_indexable(block)).cloned().collect();
        if uncovered.len() < MIN_BLOCKS {
            // The day is too small for an index. With no blocks to cover, its existing indexes are deleted below.
            uncovered.clear();
        }

        let existing = match self.take_covered(tenant, listing, date, &mut uncovered).await {
            Ok(existing) => existing,
            Err(error) => {
                self.report_index_failure(tenant, &error);
                return IndexWork::Later;
            }
        };

        if existing.is_empty() && is_index_too_large(&uncovered) {
            uncovered.clear();
        }

        // Indexing blocks that are about to be rewritten is wasted work. A busy day always has rewrites due, though,
        // so its fully compacted blocks are indexed without waiting.
        if !rewritten.is_empty() {
            uncovered.retain(|block| block.origin.level >= FINAL_LEVEL && !rewritten.contains(&block.path));
            if uncovered.len() < MIN_NEW_BLOCKS {
                return IndexWork::Later;
            }
        }
        self.plan_index(date, existing, uncovered)
    }

    /// Moves each of `blocks` to the newest index that covers it. Deletes the indexes that get none.
    async fn take_covered(
        &self,
        tenant: &TenantId,
        listing: &Listing,
        date: i32,
        blocks: &mut Vec<Arc<BlockEntry>>,
    ) -> table::Result<Vec<Coverage>> {
        let indexes = DayIndexes::new(&self.deps.catalog, tenant);
        let mut existing = Vec::new();
        for index in indexes.open_day(listing, date).await?.into_iter().flatten() {
            let covered: Vec<_> =
                blocks.extract_if(.., |block| index.ordinal(&block.path).is_some()).collect();
            if covered.is_empty() {
                indexes.remove(index.name()).await?;
            } else {
                existing.push(Coverage { index, blocks: covered });
            }
        }
        Ok(existing)
    }

    /// Decides whether to write an index now for the uncovered `blocks`, and which `existing` indexes it absorbs.
    fn plan_index(
        &self,
        date: i32,
        mut existing: Vec<Coverage>,
        mut blocks: Vec<Arc<BlockEntry>>,
    ) -> IndexWork {
        let day_end = TimeRange::for_day(date).end.div_euclid(SECOND);
        let is_closed =
            day_end.saturating_add_unsigned(self.config.close_after.as_secs()) <= self.now_seconds();
        let is_deferred = self.has_disk_pressure() || (!is_closed && blocks.len() < MIN_NEW_BLOCKS);
        let new_blocks = if is_deferred { 0 } else { count_within_memory(&blocks, self.index_options()) };
        let is_complete = is_closed && new_blocks == blocks.len();
        blocks.truncate(new_blocks);

        existing.sort_by_key(|coverage| coverage.blocks.len());
        let candidates: Vec<_> = existing
            .iter()
            .map(|coverage| Candidate {
                blocks: coverage.blocks.len(),
                must_rewrite: self.must_rewrite(coverage),
            })
            .collect();
        let ratio = if is_complete { CLOSED_DAY_RATIO } else { OPEN_DAY_RATIO };

        let mut replaced = Vec::new();
        for position in select_absorbed(&candidates, new_blocks, ratio) {
            blocks.extend_from_slice(&existing[position].blocks);
            replaced.push(existing[position].index.clone());
        }

        if blocks.is_empty() {
            let has_stale =
                existing.iter().any(|coverage| coverage.blocks.len() < coverage.index.block_count());
            return if is_complete && !has_stale { IndexWork::None } else { IndexWork::Later };
        }
        blocks.sort_by(|a, b| a.path.cmp(&b.path));
        IndexWork::Due(IndexTask { date, blocks, replaced })
    }

    /// Returns `true` if an index is stale, and has either lost a quarter of its blocks or reached three quarters of
    /// `retention_delete_delay`, after which vacuum may delete it.
    fn must_rewrite(&self, Coverage { index, blocks }: &Coverage) -> bool {
        let removed_blocks = index.block_count() - blocks.len();
        let is_largely_useless = 4 * removed_blocks >= index.block_count();

        // An index from the future counts as old, so that a faulty clock does not delay erasure.
        let age_seconds = self.now_seconds().abs_diff(index.name().created);
        let is_old = age_seconds >= self.config.retention_delete_delay.as_secs() / 4 * 3;

        removed_blocks > 0 && (is_old || is_largely_useless)
    }

    #[tracing::instrument(name = "compactor::day_index", level = "trace", skip_all)]
    pub(crate) async fn write_day_index(&self, tenant: &TenantId, task: &IndexTask) -> table::Result<()> {
        let IndexTask { date, blocks, replaced } = task;
        let indexes = DayIndexes::new(&self.deps.catalog, tenant);
        // A new index must sort after those that it replaces, also within one second.
        let created =
            replaced.iter().map(|index| index.name().created + 1).fold(self.now_seconds(), i64::max);
        let name = indexes.write(*date, blocks, replaced, self.index_options(), created).await?;
        tracing::info!(%tenant, index = %name, blocks = blocks.len(), replaced = replaced.len(), "wrote day index");

        for index in replaced {
            indexes.remove(index.name()).await?;
        }
        Ok(())
    }

    fn index_options(&self) -> IndexOptions {
        IndexOptions {
            memory_bytes: self.config.rewrite_memory_bytes(),
            id_filter_percent: self.config.id_filter_percent,
        }
    }

    fn report_index_failure(&self, tenant: &TenantId, error: &table::Error) {
        self.metrics.failures.inc();
        tracing::warn!(%tenant, %error, "failed to check the day indexes");
    }
}

/// Deletes the indexes that cover one of the blocks at `paths`, so that nothing of those blocks outlives their files.
pub(crate) async fn erase_covering(
    catalog: &Catalog,
    tenant: &TenantId,
    mut paths: Vec<&String>,
) -> table::Result<()> {
    // Indexes cover only compacted blocks, which have a level above 0.
    paths.retain(|path| BlockOrigin::from_path(path).is_some_and(|origin| origin.level > 0));
    let dates: BTreeSet<i32> = paths.iter().filter_map(|path| partition_date(path)).collect();
    if dates.is_empty() {
        return Ok(());
    }

    let indexes = DayIndexes::new(catalog, tenant);
    let listing = indexes.list(Duration::ZERO).await?;
    for date in dates {
        for index in indexes.open_day(&listing, date).await?.into_iter().flatten() {
            if paths.iter().any(|path| index.ordinal(path).is_some()) {
                indexes.remove(index.name()).await?;
            }
        }
    }
    Ok(())
}

/// Returns `true` if an index of a day's `blocks` would save too few requests for its size.
fn is_index_too_large(blocks: &[Arc<BlockEntry>]) -> bool {
    // A large tail consists of the labels of many short streams, which the index would repeat.
    let tail_bytes: u64 =
        blocks.iter().map(|block| block.size().saturating_sub(block.summary.tail_offset)).sum();
    let total_bytes: u64 = blocks.iter().map(|block| block.size()).sum();
    let is_large = tail_bytes > LARGE_TAIL_BYTES.max(total_bytes * LARGE_TAIL_PERCENT / 100);

    is_large && blocks.len() < MIN_NEW_BLOCKS
}

/// Returns how many of `blocks` fit into one index, whose filters may take half of the memory budget. The first
/// block always fits.
fn count_within_memory(blocks: &[Arc<BlockEntry>], options: IndexOptions) -> usize {
    let mut bytes = 0;
    for (count, block) in blocks.iter().enumerate() {
        bytes += options.filter_bytes(block);
        if count == MAX_BLOCKS || (count > 0 && bytes > options.memory_bytes / 2) {
            return count;
        }
    }
    blocks.len()
}

/// Returns the positions of the indexes that an index of `new_blocks` absorbs. `existing` is sorted by size.
///
/// An index is absorbed if it must be rewritten, or has at most `ratio` times as many blocks as the new blocks and
/// all smaller indexes together. The smaller indexes are then absorbed too. For example, with ratio 2, 8 new blocks
/// absorb indexes of 10 and 30 blocks, but not a third one of 100.
fn select_absorbed(existing: &[Candidate], new_blocks: usize, ratio: usize) -> Vec<usize> {
    let mut smaller = new_blocks;
    let mut absorbed = 0;
    for (position, candidate) in existing.iter().enumerate() {
        if smaller + candidate.blocks > MAX_BLOCKS {
            break;
        }
        if candidate.must_rewrite || candidate.blocks <= ratio * smaller {
            absorbed = position + 1;
        }
        smaller += candidate.blocks;
    }

    if absorbed == 0 && new_blocks == 0 {
        // A stale index that is too large to combine with the smaller ones is rewritten on its own.
        return existing.iter().position(|candidate| candidate.must_rewrite).into_iter().collect();
    }
    (0..absorbed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds `new_blocks`, and merges until nothing is due. Returns the number of blocks in all written indexes.
    fn settle(indexes: &mut Vec<Candidate>, mut new_blocks: usize, ratio: usize) -> usize {
        let mut written = 0;
        loop {
            indexes.sort_by_key(|index| index.blocks);
            let absorbed = select_absorbed(indexes, new_blocks, ratio).into_iter().rev();
            let blocks = std::mem::take(&mut new_blocks)
                + absorbed.map(|position| indexes.remove(position).blocks).sum::<usize>();
            if blocks == 0 {
                return written;
            }
            written += blocks;
            indexes.push(Candidate { blocks, must_rewrite: false });
        }
    }

    #[test]
    fn day_has_few_indexes_that_are_rewritten_a_few_times() {
        let mut indexes = Vec::new();
        let mut written = 0;
        for _ in 0..48 {
            written += settle(&mut indexes, MIN_NEW_BLOCKS, OPEN_DAY_RATIO);
            assert!(indexes.len() <= 4, "{indexes:?}");
        }
        written += settle(&mut indexes, 0, CLOSED_DAY_RATIO);
        assert_eq!(indexes.len(), 1);
        assert!(written <= 7 * 384, "{written}");

        assert_eq!(settle(&mut indexes, 1, CLOSED_DAY_RATIO), 1, "a late block leaves the large index alone");
    }

    #[test]
    fn rewrites_full_stale_index() {
        let mut indexes = vec![
            Candidate { blocks: 900, must_rewrite: false },
            Candidate { blocks: 1000, must_rewrite: true },
        ];
        assert_eq!(settle(&mut indexes, 0, CLOSED_DAY_RATIO), 1000);
    }
}
