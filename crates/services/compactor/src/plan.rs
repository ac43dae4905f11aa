//! Compaction planner: a pure function from a tenant's blocks and the current time to merge jobs.
//!
//! Blocks have levels: 0 (flushed), 1 (gathered) and 2 (final). A merge ends its blocks at the boundaries
//! of a *slice*, a fixed time window within its day. There are three kinds of jobs, in order of priority
//! within a day:
//!
//! * **gather** merges flushed blocks to level 1, once there are enough of them or their slice closes.
//! * **close** merges all blocks of a slice to level 2, once the slice has ended and has been idle
//!   for `close_after`. The level 2 blocks of a slice do not overlap by stream and time.
//! * **late** merges level 1 blocks that arrive after that into the final blocks, once they are as large as
//!   those or have been idle for `late_after`. Until then they are merged with each other, size-tiered.
//!
//! After a day has ended, small adjacent slices are coalesced, up to the whole day. Large slices get larger
//! blocks. So the number of blocks grows more slowly than the data volume. A merge takes time in proportion to
//! its slice, and runs on one core, so the slices of a day with very large ones are halved.
//!
//! The inputs of a merge are [sorted runs](SortedRun). *Arrival order* is the order in which ingesters received the
//! entries, which may differ from the order of their timestamps.
//!
//! # Write amplification
//!
//! An entry that arrives on time is rewritten twice, and once more if slices are coalesced or split. An entry in a
//! final block is rewritten again only when its slice has doubled in size, or once per `late_after`. A late
//! entry is also rewritten each time its sorted run grows fourfold. Total write amplification is below 4, or below 5
//! with coalescing; a property test checks this.

#[cfg(test)]
mod tests;

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::{DAY, SECOND};
use skald_rpc::querier::Arrival;
use skald_storage::block::Compression;
use skald_storage::rewrite::{FINAL_LEVEL, compression_for_level, slice_index, slices};
use skald_storage::table::BlockEntry;

use crate::config::whole_seconds;

const FLUSHED_LEVEL: u8 = 0;
const GATHERED_LEVEL: u8 = 1;

/// A merge of late sorted runs must produce one at least this many times as large as its largest input.
const MIN_GROWTH_FACTOR: u64 = 4;
/// A large slice is written as about this many final blocks, by raising the target block size.
const TARGET_BLOCKS_PER_SLICE: u64 = 4;
/// The target block size is raised by at most this factor, because a delete rewrites a block's entire file.
const MAX_TARGET_SIZE_FACTOR: u64 = 4;
/// A slice that keeps receiving entries still closes this many times `close_after` after its end.
const FORCE_CLOSE_FACTOR: i64 = 6;
/// Slices are halved while one has more uncompressed bytes than this, which one core merges in a few minutes.
const MAX_SLICE_RAW_BYTES: f64 = 10e9;
/// Bounds the number of slices, and therefore of blocks, in a day that has one short burst.
const MAX_SLICE_HALVINGS: u32 = 5;

/// The parameters of [`plan`].
#[derive(Clone, Debug)]
pub struct PlanSettings {
    /// The configured slice length, in nanoseconds.
    pub slice_nanos: i64,
    /// The minimum average size of the slices of a past day. Smaller slices are coalesced.
    pub min_slice_bytes: u64,
    /// The base block size target. Flushed blocks of this total size trigger a merge even below `min_blocks`.
    pub target_bytes: u64,
    /// The number of flushed blocks that triggers a merge.
    pub min_blocks: usize,
    /// The maximum number of sorted runs in one merge (the fan-in).
    pub max_sorted_runs: usize,
    /// The time after the end of a slice, and after its last entry arrived, until it closes.
    pub close_after: Duration,
    /// How long a small amount of late entries may stay outside the final blocks.
    pub late_after: Duration,
}

/// The reason for a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Small blocks have accumulated.
    Gather,
    /// The slice has ended.
    Close,
    /// Entries arrived after the slice had closed.
    Late,
}

/// A planned merge.
#[derive(Clone, Debug)]
pub struct Job {
    /// The reason for the merge.
    pub reason: Reason,
    /// The inputs, oldest first.
    pub sorted_runs: Vec<SortedRun>,
    /// The level of the output blocks.
    pub level: u8,
    /// Strong if no further merge of the output is expected.
    pub compression: Compression,
    /// Whether the output should get the storage class. This is stricter than strong compression, because a cold
    /// class bills a block for weeks, however soon it is replaced.
    pub is_lasting: bool,
    /// The slice length for this day, in nanoseconds.
    pub slice_nanos: i64,
    /// The target size of the output blocks.
    pub target_bytes: u64,
}

/// A sorted run: the blocks that one rewrite wrote for one slice, in stream order, or a single flushed block.
pub type SortedRun = Vec<Arc<BlockEntry>>;

impl Job {
    /// Iterates over the input blocks of all sorted runs.
    pub fn inputs(&self) -> impl Iterator<Item = &Arc<BlockEntry>> {
        self.sorted_runs.iter().flatten()
    }
}

/// Returns the merges that are due for a tenant's `blocks` at `now` (Unix seconds). No block is in two jobs.
/// More jobs may become due once these are committed.
pub fn plan(blocks: &[Arc<BlockEntry>], now: i64, settings: &PlanSettings) -> Vec<Job> {
    // Blocks are sorted by path, and therefore by day.
    let days = blocks.chunk_by(|a, b| a.date == b.date);
    let mut jobs: Vec<_> = days.flat_map(|day| DayPlanner::new(day, now, settings).plan()).collect();
    // Recent days have priority, because they are queried most.
    jobs.sort_by_key(|job| Reverse(job.inputs().map(|b| b.date).max()));
    jobs
}

struct DayPlanner<'a> {
    date: i32,
    now: i64,
    settings: &'a PlanSettings,
    /// The slice length for this day.
    slice_nanos: i64,
    /// The flushed blocks, in arrival order.
    flushed: Vec<Arc<BlockEntry>>,
    /// The slices with recently received entries that are not in final blocks.
    active_slices: BTreeSet<i64>,
    slices: BTreeMap<i64, CompactedSlice>,
    /// The compacted blocks that must be split, because they were written before the slices were halved.
    unaligned: Vec<Arc<BlockEntry>>,
}

/// The compacted runs of a slice, in arrival order.
#[derive(Default)]
struct CompactedSlice {
    /// The level 1 runs.
    gathered: Vec<SortedRun>,
    /// The sorted runs at [`FINAL_LEVEL`] or above.
    finals: Vec<SortedRun>,
}

/// Identifies the sorted run of a compacted block.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortedRunKey<'a> {
    slice: i64,
    id: u64,
    /// A block that a repair recovered has no ID, because its file name has none, so it is its own sorted run.
    recovered_path: Option<&'a str>,
}

impl<'a> DayPlanner<'a> {
    fn new(blocks: &[Arc<BlockEntry>], now: i64, settings: &'a PlanSettings) -> Self {
        let date = blocks.first().map_or(0, |b| b.date);
        let slice_nanos = choose_slice_length(blocks, date, now, settings);

        let mut flushed = Vec::new();
        let mut unaligned = Vec::new();
        let mut active_slices = BTreeSet::new();
        let mut compacted = Vec::new();
        // A compacted block that spans several halved slices but needs no split yet takes part in no job.
        for block in blocks {
            if block.origin.level < FINAL_LEVEL
                && block.origin.max_received + whole_seconds(settings.close_after) > now
            {
                active_slices.extend(slice_range(block, slice_nanos));
            }

            if block.origin.level == FLUSHED_LEVEL {
                flushed.push(block.clone());
            } else if slice_nanos >= settings.slice_nanos || slice_range(block, slice_nanos).count() <= 1 {
                compacted.push(block);
            } else if needs_split(block, blocks) {
                unaligned.push(block.clone());
            }
        }

        flushed.sort_by(|a, b| arrival_key(a).cmp(&arrival_key(b)));
        let slices = group_into_sorted_runs(compacted, slice_nanos);
        Self { date, now, settings, slice_nanos, flushed, active_slices, slices, unaligned }
    }

    fn plan(mut self) -> Vec<Job> {
        let mut jobs = self.gather_flushed();

        // Rewriting an unaligned block on its own splits it, because every rewrite starts a new output block
        // at each slice boundary.
        for block in &self.unaligned {
            let split = self.job(Reason::Gather, vec![vec![block.clone()]], GATHERED_LEVEL);
            jobs.push(Job { compression: compression_for_level(block.origin.level), ..split });
        }

        let gathering: BTreeSet<i64> =
            jobs.iter().flat_map(Job::inputs).flat_map(|b| slice_range(b, self.slice_nanos)).collect();
        let slices = std::mem::take(&mut self.slices);
        for (slice, CompactedSlice { gathered, finals }) in slices {
            // Flushed blocks of the slice are gathered first.
            if !gathering.contains(&slice) {
                jobs.extend(self.plan_slice(slice, gathered, finals));
            }
        }
        jobs
    }

    /// Plans merges of flushed blocks in arrival order. Blocks in closing slices are merged even below
    /// `min_blocks`.
    fn gather_flushed(&self) -> Vec<Job> {
        let (closing, others): (Vec<_>, Vec<_>) =
            self.flushed.iter().cloned().partition(|b| self.is_in_closing_slice(b));
        let mut jobs = self.batch_into_jobs(closing, 1);
        let flushed_by_slice = self.count_by_slice(&self.flushed);

        for job in &mut jobs {
            // A job that has all entries of its slices closes them, which saves a rewrite.
            let is_whole = |(slice, count): (&i64, &usize)| {
                self.is_closing(*slice)
                    && flushed_by_slice[slice] == *count
                    && !self.slices.contains_key(slice)
            };
            if self.count_by_slice(job.inputs()).iter().all(is_whole) {
                let sorted_runs = std::mem::take(&mut job.sorted_runs);
                let is_lasting = !self.may_be_coalesced(&sorted_runs);
                *job = Job { is_lasting, ..self.job(Reason::Close, sorted_runs, FINAL_LEVEL) };
            }
        }

        jobs.extend(self.batch_into_jobs(others, self.settings.min_blocks));
        jobs
    }

    /// Returns how many of `blocks` overlap each slice.
    fn count_by_slice<'b>(
        &self,
        blocks: impl IntoIterator<Item = &'b Arc<BlockEntry>>,
    ) -> BTreeMap<i64, usize> {
        let mut counts = BTreeMap::new();
        for slice in blocks.into_iter().flat_map(|block| slice_range(block, self.slice_nanos)) {
            *counts.entry(slice).or_default() += 1;
        }
        counts
    }

    /// Splits `blocks` into jobs that each have at least `min_count` blocks or reach the target size.
    fn batch_into_jobs(&self, blocks: Vec<Arc<BlockEntry>>, min_count: usize) -> Vec<Job> {
        let PlanSettings { max_sorted_runs, target_bytes, .. } = *self.settings;

        let mut batches = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        for block in blocks {
            if batch.len() >= max_sorted_runs || (batch.len() > 1 && bytes >= target_bytes) {
                batches.push(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += block.size();
            batch.push(vec![block]);
        }

        // Only the last batch can be incomplete. If it is too small, its blocks wait for more.
        if batch.len() >= min_count || (batch.len() > 1 && bytes >= target_bytes) {
            batches.push(batch);
        }
        batches
            .into_iter()
            .filter(|sorted_runs| !sorted_runs.is_empty())
            .map(|sorted_runs| self.job(Reason::Gather, sorted_runs, GATHERED_LEVEL))
            .collect()
    }

    /// Returns whether a flushed block overlaps a slice that closes now.
    fn is_in_closing_slice(&self, block: &BlockEntry) -> bool {
        slice_range(block, self.slice_nanos).any(|slice| self.is_closing(slice))
    }

    /// Returns whether a slice ended at least `close_after` ago, and has received no entry for that long.
    fn is_closing(&self, slice: i64) -> bool {
        self.seconds_since_end(slice) >= whole_seconds(self.settings.close_after)
            && !self.active_slices.contains(&slice)
    }

    /// Returns whether the final merge of a slice may run. A slice that stays active is eventually closed by force.
    fn may_finalize(&self, slice: i64) -> bool {
        let force_after_seconds = whole_seconds(self.settings.close_after).saturating_mul(FORCE_CLOSE_FACTOR);
        self.is_closing(slice) || self.seconds_since_end(slice) >= force_after_seconds
    }

    /// Returns the job for the compacted blocks of a slice, if one is due.
    fn plan_slice(&self, slice: i64, gathered: Vec<SortedRun>, finals: Vec<SortedRun>) -> Option<Job> {
        let PlanSettings { max_sorted_runs, min_blocks, .. } = *self.settings;
        if gathered.len() + finals.len() > max_sorted_runs {
            let sorted_runs = gathered.into_iter().chain(finals).collect();
            return select_cheapest_window(sorted_runs, max_sorted_runs)
                .map(|sorted_runs| self.job(Reason::Gather, sorted_runs, GATHERED_LEVEL));
        }

        let may_finalize = self.may_finalize(slice);
        if finals.is_empty() {
            // While entries still arrive, it takes a second sorted run for a merge to pay.
            if !may_finalize || (gathered.len() == 1 && !self.is_closing(slice)) {
                return None;
            }
        } else if !may_finalize || !self.is_late_merge_due(&gathered, &finals) {
            // With final blocks, `gathered` holds late entries. Until a merge into the final blocks is due, they
            // are only merged with each other.
            return select_size_tier(gathered, min_blocks)
                .map(|sorted_runs| self.job(Reason::Gather, sorted_runs, GATHERED_LEVEL));
        }

        let is_late = !finals.is_empty() && !gathered.is_empty();
        let reason = if is_late { Reason::Late } else { Reason::Close };
        let mut sorted_runs = finals;
        sorted_runs.extend(gathered);
        sort_by_arrival(&mut sorted_runs);

        let is_being_backfilled =
            self.active_slices.contains(&slice) && self.seconds_since_end(slice) > DAY / SECOND;
        let is_lasting = !is_being_backfilled && !self.may_be_coalesced(&sorted_runs);
        Some(Job { is_lasting, ..self.job(reason, sorted_runs, FINAL_LEVEL) })
    }

    /// Returns whether the slice of `sorted_runs` is so small that it may join its neighbors when the day closes.
    fn may_be_coalesced(&self, sorted_runs: &[SortedRun]) -> bool {
        is_day_open(self.date, self.now, self.settings)
            && total_bytes(sorted_runs) < self.settings.min_slice_bytes
    }

    /// Returns whether the final runs of a slice must be merged again, with each other or with `late` entries.
    fn is_late_merge_due(&self, late: &[SortedRun], finals: &[SortedRun]) -> bool {
        if finals.len() > 1 {
            return true;
        }
        if late.is_empty() {
            return false;
        }

        // Waiting until the late entries are as large as the final blocks means that each merge doubles
        // the slice. All these merges together then write at most twice the slice's eventual size.
        let has_doubled = total_bytes(late) >= total_bytes(finals);
        let is_idle = self.now - max_received(late) >= whole_seconds(self.settings.late_after);
        has_doubled || is_idle
    }

    fn job(&self, reason: Reason, sorted_runs: Vec<SortedRun>, level: u8) -> Job {
        let base_bytes = self.settings.target_bytes;
        let target_bytes = match level {
            FINAL_LEVEL => (total_bytes(&sorted_runs) / TARGET_BLOCKS_PER_SLICE)
                .clamp(base_bytes, base_bytes.saturating_mul(MAX_TARGET_SIZE_FACTOR)),
            _ => base_bytes,
        };
        Job {
            reason,
            sorted_runs,
            level,
            compression: compression_for_level(level),
            is_lasting: false,
            slice_nanos: self.slice_nanos,
            target_bytes,
        }
    }

    fn seconds_since_end(&self, slice: i64) -> i64 {
        let range = slices(self.date, self.slice_nanos).nth(usize::try_from(slice).unwrap_or(0));
        range.map_or(i64::MIN, |r| self.now - r.end.div_euclid(SECOND))
    }
}

/// Returns whether a compacted block that spans several slices must be split now. A final block can stay as it is
/// until late entries have to be merged with it.
fn needs_split(block: &BlockEntry, day: &[Arc<BlockEntry>]) -> bool {
    if block.origin.level < FINAL_LEVEL {
        return true;
    }
    let mut unmerged = day.iter().filter(|other| other.origin.level < FINAL_LEVEL);
    unmerged.any(|other| other.overlaps(block))
}

/// Splits `sorted_runs` wherever a block begins after the previous one has ended, for a merge to read.
///
/// A rewrite starts over with the first stream in each slice. Once slices are coalesced, its blocks share a slice without
/// being in stream order. Planning still counts them as one, or the output of a merge could be merged again forever.
pub(crate) fn split_at_time_gaps(sorted_runs: &[SortedRun]) -> Vec<SortedRun> {
    let pieces = sorted_runs.iter().flat_map(|sorted_run| {
        sorted_run.chunk_by(|previous, next| previous.summary.max_ts >= next.summary.min_ts)
    });
    pieces.map(<[_]>::to_vec).collect()
}

/// Groups compacted blocks by slice and sorted run.
fn group_into_sorted_runs(blocks: Vec<&Arc<BlockEntry>>, slice_nanos: i64) -> BTreeMap<i64, CompactedSlice> {
    let mut sorted_runs: BTreeMap<SortedRunKey<'_>, SortedRun> = BTreeMap::new();
    for block in blocks {
        let key = SortedRunKey {
            slice: slice_index(block.summary.min_ts, slice_nanos),
            id: block.origin.sorted_run,
            recovered_path: (block.origin.sorted_run == 0).then_some(block.path.as_str()),
        };
        sorted_runs.entry(key).or_default().push(block.clone());
    }

    let mut slices: BTreeMap<i64, CompactedSlice> = BTreeMap::new();
    for (key, mut sorted_run) in sorted_runs {
        sorted_run.sort_by(|a, b| (a.origin.part, &a.path).cmp(&(b.origin.part, &b.path)));
        let slice = slices.entry(key.slice).or_default();
        if sorted_run.iter().all(|block| block.origin.level >= FINAL_LEVEL) {
            slice.finals.push(sorted_run);
        } else {
            slice.gathered.push(sorted_run);
        }
    }

    for CompactedSlice { gathered, finals } in slices.values_mut() {
        sort_by_arrival(gathered);
        sort_by_arrival(finals);
    }
    slices
}

/// Returns the indexes of the slices that a block overlaps.
fn slice_range(block: &BlockEntry, slice_nanos: i64) -> RangeInclusive<i64> {
    slice_index(block.summary.min_ts, slice_nanos)..=slice_index(block.summary.max_ts, slice_nanos)
}

/// Returns the slice length for a day: the configured one, a shorter one if a slice is too large, or a longer one
/// if the day has ended and its slices are too small. Coalesced slices are split again only if one is too large.
fn choose_slice_length(blocks: &[Arc<BlockEntry>], date: i32, now: i64, settings: &PlanSettings) -> i64 {
    let mut halvings = 0;
    while halvings < MAX_SLICE_HALVINGS
        && max_slice_raw_bytes(blocks, settings.slice_nanos >> halvings) > MAX_SLICE_RAW_BYTES
    {
        halvings += 1;
    }
    if halvings > 0 {
        return settings.slice_nanos >> halvings;
    }

    if is_day_open(date, now, settings) {
        return settings.slice_nanos;
    }

    let bytes: u64 = blocks.iter().map(|block| block.size()).sum();
    for slice_nanos in slice_lengths(settings.slice_nanos) {
        let slice_count = (DAY / slice_nanos) as u64;
        let is_large_enough = bytes >= settings.min_slice_bytes.saturating_mul(slice_count);
        if is_large_enough && !splits_final_block(blocks, slice_nanos) {
            return slice_nanos;
        }
    }
    DAY
}

fn is_day_open(date: i32, now: i64, settings: &PlanSettings) -> bool {
    let end = slices(date, DAY).last().map_or(i64::MAX, |day| day.end.div_euclid(SECOND));
    now.saturating_sub(end) < whole_seconds(settings.close_after)
}

fn splits_final_block(blocks: &[Arc<BlockEntry>], slice_nanos: i64) -> bool {
    blocks.iter().any(|block| {
        let slices = slice_range(block, slice_nanos);
        block.origin.level >= FINAL_LEVEL && slices.start() != slices.end()
    })
}

/// Estimates the uncompressed size of the largest slice. A block counts equally toward each slice that it overlaps.
fn max_slice_raw_bytes(blocks: &[Arc<BlockEntry>], slice_nanos: i64) -> f64 {
    let mut bytes = BTreeMap::<i64, f64>::new();
    for block in blocks {
        let slices = slice_range(block, slice_nanos);
        let share =
            (block.summary.raw_bytes + block.summary.metadata_bytes) as f64 / slices.clone().count() as f64;
        for slice in slices {
            *bytes.entry(slice).or_default() += share;
        }
    }
    bytes.into_values().fold(0.0, f64::max)
}

/// Returns the possible slice lengths, from `slice_nanos` up to a day. Each is a multiple of the previous
/// one, so coalescing never splits a block.
fn slice_lengths(slice_nanos: i64) -> impl Iterator<Item = i64> {
    std::iter::successors(Some(slice_nanos.clamp(1, DAY)), |length| {
        let slice_count = DAY / length;
        let smallest_factor = (2..=slice_count).find(|factor| slice_count % factor == 0)?;
        Some(length * smallest_factor)
    })
}

/// Selects sorted runs for a partial merge when a slice has more than `max_sorted_runs`.
///
/// The selected sorted runs are consecutive in arrival order, so that those of an in-order stream stay disjoint
/// in time: overlaps make queries slower. Among those windows, the one with the fewest bytes per eliminated
/// sorted run wins.
fn select_cheapest_window(mut sorted_runs: Vec<SortedRun>, max_sorted_runs: usize) -> Option<Vec<SortedRun>> {
    sort_by_arrival(&mut sorted_runs);
    let sizes: Vec<u64> = sorted_runs.iter().map(|sorted_run| sorted_run_bytes(sorted_run)).collect();
    let windows =
        (2..=max_sorted_runs.min(sorted_runs.len())).flat_map(|length| sizes.windows(length).enumerate());
    let (start, window) = windows.min_by(|(_, a), (_, b)| compare_cost(a, b))?;
    sorted_if_enough(sorted_runs.drain(start..start + window.len()).collect(), 2)
}

/// Compares `bytes / (length - 1)` of two windows of sorted run sizes, by cross-multiplying.
fn compare_cost(a: &[u64], b: &[u64]) -> Ordering {
    let a_cost = u128::from(a.iter().sum::<u64>()) * (b.len() as u128 - 1);
    let b_cost = u128::from(b.iter().sum::<u64>()) * (a.len() as u128 - 1);
    // On a tie, prefer the longer window, which needs fewer merges.
    a_cost.cmp(&b_cost).then(b.len().cmp(&a.len()))
}

/// Selects at least `min_count` sorted runs of similar size, so that each grows by `MIN_GROWTH_FACTOR` or more.
fn select_size_tier(mut sorted_runs: Vec<SortedRun>, min_count: usize) -> Option<Vec<SortedRun>> {
    sorted_runs.sort_by_key(|sorted_run| sorted_run_bytes(sorted_run));
    let mut total = total_bytes(&sorted_runs);
    while sorted_runs.len() >= min_count
        && let Some(largest) = sorted_runs.last().map(|r| sorted_run_bytes(r))
        && largest * MIN_GROWTH_FACTOR > total
    {
        sorted_runs.pop();
        total -= largest;
    }
    sorted_if_enough(sorted_runs, min_count)
}

/// Sorts `sorted_runs` by arrival. Returns `None` if there are fewer than `min_count`, or fewer than two.
fn sorted_if_enough(mut sorted_runs: Vec<SortedRun>, min_count: usize) -> Option<Vec<SortedRun>> {
    sort_by_arrival(&mut sorted_runs);
    (sorted_runs.len() >= min_count.max(2)).then_some(sorted_runs)
}

/// Returns a sort key that orders blocks by arrival, oldest first.
fn arrival_key(block: &BlockEntry) -> Arrival<'_> {
    Arrival {
        min_received: block.origin.min_received,
        max_received: block.origin.max_received,
        path: &block.path,
    }
}

fn sort_by_arrival(sorted_runs: &mut [SortedRun]) {
    sorted_runs.sort_by(|a, b| arrival_key(&a[0]).cmp(&arrival_key(&b[0])));
}

fn total_bytes(sorted_runs: &[SortedRun]) -> u64 {
    sorted_runs.iter().map(|sorted_run| sorted_run_bytes(sorted_run)).sum()
}

fn sorted_run_bytes(sorted_run: &[Arc<BlockEntry>]) -> u64 {
    sorted_run.iter().map(|b| b.size()).sum()
}

fn max_received(sorted_runs: &[SortedRun]) -> i64 {
    sorted_runs.iter().flatten().map(|b| b.origin.max_received).max().unwrap_or(i64::MIN)
}
