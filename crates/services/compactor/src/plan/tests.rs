//! Checks that the planner converges with bounded write amplification, on a simulated table without files.
//!
//! All entries are on one day, which has six slices (compaction time windows) of four hours. Times are in
//! seconds unless they are multiplied by `SECOND`.
//!
//! A flushed block has level 0, and a slice *closes* when its blocks are merged into final blocks.

use std::collections::BTreeMap;

use proptest::prelude::*;
use skald_model::time::DAY;
use skald_storage::block::{BlockSummary, Section};
use skald_storage::table::BlockOrigin;

use super::*;

const HOUR: i64 = 3600;
const DATE: i32 = 20_000;
const START: i64 = DATE as i64 * 24 * HOUR;

fn settings() -> PlanSettings {
    PlanSettings {
        slice_nanos: 4 * HOUR * SECOND,
        min_slice_bytes: 0,
        target_bytes: 128 << 20,
        min_blocks: 8,
        max_sorted_runs: 32,

        close_after: Duration::from_hours(1),
        late_after: Duration::from_hours(24),
    }
}

/// Per slice: the size of a block's data in bytes, and how often it has been rewritten.
type BlockContents = BTreeMap<i64, (u64, u32)>;

struct SimulatedTable {
    settings: PlanSettings,
    blocks: Vec<Arc<BlockEntry>>,
    /// The contents of each block, by path.
    contents: BTreeMap<String, BlockContents>,
    /// The paths of all blocks that were written as lasting ones.
    lasting: Vec<String>,
    last_block_id: u64,
    flushed_bytes: u64,
    rewritten_bytes: u64,
}

impl SimulatedTable {
    fn new(settings: PlanSettings) -> Self {
        Self {
            settings,
            blocks: vec![],
            contents: BTreeMap::new(),
            lasting: Vec::new(),
            last_block_id: 0,
            flushed_bytes: 0,
            rewritten_bytes: 0,
        }
    }

    /// Adds a block. `times` holds its first and last timestamp, in nanoseconds.
    fn add(&mut self, contents: BlockContents, origin: BlockOrigin, times: (i64, i64)) {
        self.last_block_id += 1;
        let path = format!("date={DATE}/{:08}", self.last_block_id);
        let size = contents.values().map(|p| p.0).sum();
        let summary =
            BlockSummary { rows: 1, min_ts: times.0, max_ts: times.1, file_size: size, ..Default::default() };
        self.contents.insert(path.clone(), contents);
        self.blocks.push(Arc::new(BlockEntry { path, date: DATE, summary, origin }));
        self.blocks.sort_by(|a, b| a.path.cmp(&b.path));
    }

    /// Flushes a block at second `now` of the day. Each entry is `(second of the day, bytes)`. If the last
    /// argument is `true`, the block has a push list.
    fn flush(&mut self, now: i64, entries: &[(i64, u64)], has_push_list: bool) {
        let mut contents = BlockContents::new();
        for (second, bytes) in entries {
            contents.entry(slice_index(second * SECOND, self.settings.slice_nanos)).or_default().0 += bytes;
            self.flushed_bytes += bytes;
        }
        let day = i64::from(DATE) * DAY;
        let first = entries.iter().map(|e| e.0).min().unwrap() * SECOND + day;
        let last = entries.iter().map(|e| e.0).max().unwrap() * SECOND + day;
        let pushes = has_push_list.then_some(Section { offset: 0, length: 0, crc: 0 });
        let min_received = START + now - 300;
        let max_received = START + now;
        let origin = BlockOrigin { min_received, max_received, pushes, ..BlockOrigin::default() };
        self.add(contents, origin, (first, last));
    }

    /// Executes jobs at second `now` of the day until none is due.
    fn compact(&mut self, now: i64) {
        for round in 0.. {
            assert!(round < 200, "compaction does not converge");
            let jobs = plan(&self.blocks, START + now, &self.settings);
            let mut inputs: Vec<&str> = jobs.iter().flat_map(Job::inputs).map(|b| b.path.as_str()).collect();
            let input_count = inputs.len();
            inputs.sort_unstable();
            inputs.dedup();
            assert_eq!(inputs.len(), input_count, "a block is in two jobs");
            if jobs.is_empty() {
                return;
            }
            for job in jobs {
                self.execute(&job);
            }
        }
    }

    fn execute(&mut self, job: &Job) {
        assert!(!job.sorted_runs.is_empty() && job.sorted_runs.len() <= self.settings.max_sorted_runs);
        let mut slices: BTreeMap<i64, BlockContents> = BTreeMap::new();
        for block in job.inputs() {
            for (slice, (bytes, rewrites)) in self.contents.remove(&block.path).unwrap() {
                let coalesced = slice / (job.slice_nanos / self.settings.slice_nanos);
                let totals = slices.entry(coalesced).or_default().entry(slice).or_default();
                *totals = (totals.0 + bytes, totals.1.max(rewrites + 1));
                self.rewritten_bytes += bytes;
            }
        }
        let min_received = job.inputs().map(|b| b.origin.min_received).min().unwrap();
        let max_received = job.inputs().map(|b| b.origin.max_received).max().unwrap();
        let input_paths: Vec<String> = job.inputs().map(|b| b.path.clone()).collect();
        self.blocks.retain(|b| !input_paths.contains(&b.path));
        let sorted_run = self.last_block_id + 1;
        for (slice, contents) in slices {
            let start = i64::from(DATE) * DAY + slice * job.slice_nanos;
            let origin = BlockOrigin {
                level: job.level,
                min_received,
                max_received,
                sorted_run,
                ..Default::default()
            };
            self.add(contents, origin, (start, start + job.slice_nanos - 1));
            self.lasting.extend(self.blocks.last().filter(|_| job.is_lasting).map(|b| b.path.clone()));
        }
    }

    fn paths(&self) -> Vec<String> {
        self.blocks.iter().map(|b| b.path.clone()).collect()
    }

    fn max_rewrites(&self) -> u32 {
        self.contents.values().flat_map(|p| p.values()).map(|p| p.1).max().unwrap_or(0)
    }

    fn amplification(&self) -> f64 {
        self.rewritten_bytes as f64 / self.flushed_bytes as f64
    }
}

#[test]
fn converges_to_one_run_per_slice_in_two_rewrites() {
    for (interval, bytes) in [(300, 8 << 20), (1800, 20_000)] {
        let mut table = SimulatedTable::new(settings());
        for now in (interval..=24 * HOUR).step_by(interval as usize) {
            table.flush(now, &[(now - interval, bytes), (now - 1, 1000)], true);
            table.compact(now);
            assert!(table.blocks.len() < 100, "{} blocks at {now}", table.blocks.len());
        }
        table.compact(30 * HOUR);
        assert_eq!(table.blocks.len(), 6, "every {interval} seconds");
        assert!(table.max_rewrites() <= 2, "{}", table.max_rewrites());
        assert!(table.amplification() <= 2.0, "{}", table.amplification());
    }
}

#[test]
fn merge_reads_blocks_of_former_slices_as_separate_runs() {
    let mut table = SimulatedTable::new(settings());
    for times in [(0, 9), (2, 8), (10, 19)] {
        table.add(BlockContents::new(), BlockOrigin::default(), times);
    }

    let lengths: Vec<_> = split_at_time_gaps(&[table.blocks]).iter().map(Vec::len).collect();
    assert_eq!(lengths, [2, 1]);
}

#[test]
fn coalesces_small_slices() {
    // Each case is a minimum slice size and the expected number of blocks. The day has 14 MB, and its slices
    // can last 4, 8 or 24 hours, which gives 6, 3 or 1 blocks.
    for (min_slice_bytes, blocks) in [(20 << 20, 1), (6 << 20, 1), (4 << 20, 3), (2 << 20, 6)] {
        let mut table = SimulatedTable::new(PlanSettings { min_slice_bytes, ..settings() });
        for now in (300..=24 * HOUR).step_by(300) {
            table.flush(now, &[(now - 300, 50_000)], true);
            table.compact(now);
        }
        assert!(table.blocks.len() > 5, "slices must not be coalesced before the day closes");
        table.compact(30 * HOUR);
        assert_eq!(table.blocks.len(), blocks, "{min_slice_bytes}");
        // Coalesced slices are not split when late entries make the day larger.
        table.flush(31 * HOUR, &[(10, 9 << 20)], false);
        table.compact(60 * HOUR);
        assert_eq!(table.blocks.len(), blocks, "{min_slice_bytes}");
        assert!(table.max_rewrites() <= 4, "{}", table.max_rewrites());
    }
}

#[test]
fn only_the_blocks_that_remain_are_lasting() {
    // The slices are merged twice, gathered at once, and coalesced.
    for (interval, bytes) in [(300, 8 << 20), (3600, 8 << 20), (300, 20_000)] {
        let mut table = SimulatedTable::new(PlanSettings { min_slice_bytes: 8 << 20, ..settings() });
        for now in (interval..=24 * HOUR).step_by(interval as usize) {
            table.flush(now, &[(now - interval, bytes), (now - 1, 1000)], true);
            table.compact(now);
        }
        table.compact(30 * HOUR);
        assert_eq!(table.lasting, table.paths(), "{bytes} bytes every {interval} seconds");
    }
}

#[test]
fn blocks_are_not_lasting_while_their_slice_is_backfilled() {
    let mut table = SimulatedTable::new(settings());
    for round in 0..5 {
        let now = 100 * HOUR + round * 300;
        (0..9).for_each(|n| table.flush(now, &[(n, 1 << 20)], false));
        let jobs = plan(&table.blocks, START + now, &table.settings);
        for job in &jobs {
            table.execute(job);
        }
        table.flush(now, &[(0, 1 << 20)], false);
        table.compact(now);
    }
    assert!(table.blocks.iter().any(|b| b.origin.level == FINAL_LEVEL));

    table.compact(200 * HOUR);
    assert_eq!(table.lasting, table.paths());
}

#[test]
fn raises_target_size_for_large_slices() {
    // Each case is the size of one of seven flushed blocks and the expected target size, both in MiB. The
    // target is a quarter of their total size, clamped to between 128 and 512 MiB.
    for (megabytes, target) in [(1, 128), (100, 175), (1000, 512)] {
        let mut table = SimulatedTable::new(PlanSettings { max_sorted_runs: 4, ..settings() });
        (0..7).for_each(|n| table.flush(600 + n, &[(n, megabytes << 20)], false));
        let job_batches = std::iter::repeat_with(|| {
            let jobs = plan(&table.blocks, START + 9 * HOUR, &table.settings);
            for job in jobs.iter() {
                table.execute(job);
            }
            jobs
        });
        let job =
            job_batches.take(9).flatten().find(|job| job.level == FINAL_LEVEL).expect("the slice closes");
        assert_eq!(job.target_bytes >> 20, target, "{megabytes} MB");
    }
}

/// Executes all due jobs on blocks whose entries are spread evenly over their time ranges. Returns the uncompressed
/// input size of each job.
fn compact_by_time(blocks: &mut Vec<Arc<BlockEntry>>, now: i64, next_run: &mut u64) -> Vec<u64> {
    let mut sizes = Vec::new();
    while let Some(job) = plan(blocks, START + now, &settings()).into_iter().next() {
        sizes.push(job.inputs().map(|b| b.summary.raw_bytes).sum());
        assert!(sizes.len() < 500, "compaction does not converge");
        blocks.retain(|block| job.inputs().all(|input| input.path != block.path));
        for slice in slices(DATE, job.slice_nanos) {
            let parts =
                job.inputs().filter(|b| slice.overlaps(b.summary.min_ts, b.summary.max_ts)).map(|b| {
                    let BlockSummary { min_ts, max_ts, raw_bytes, .. } = b.summary;
                    let min = min_ts.max(slice.start);
                    let max = max_ts.min(slice.end - 1);
                    (
                        min,
                        max,
                        (raw_bytes as f64 * (max + 1 - min) as f64 / (max_ts + 1 - min_ts) as f64) as u64,
                    )
                });
            let merged = parts.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1), a.2 + b.2));
            blocks.extend(merged.map(|contents| timed_block(contents, job.level, now, next_run)));
        }
    }
    sizes
}

/// Returns a block with this first and last timestamp and uncompressed size, written at second `now`.
fn timed_block(contents: (i64, i64, u64), level: u8, now: i64, next_run: &mut u64) -> Arc<BlockEntry> {
    let (min_ts, max_ts, raw_bytes) = contents;
    *next_run += 1;
    let summary =
        BlockSummary { rows: 1, min_ts, max_ts, raw_bytes, file_size: raw_bytes / 6, ..Default::default() };
    let min_received = START + now;
    let max_received = START + now;
    let origin =
        BlockOrigin { level, min_received, max_received, sorted_run: *next_run, ..Default::default() };
    Arc::new(BlockEntry { path: format!("date={DATE}/{next_run:08}"), date: DATE, summary, origin })
}

/// A quiet morning is followed by 10 MB/s, which would fill a configured slice with 144 GB.
#[test]
fn halves_slices_to_bound_merge_size() {
    let mut blocks = Vec::new();
    let mut sorted_run = 0;
    let mut sizes = Vec::new();
    let mut flushed = 0;
    for now in (70..12 * HOUR).step_by(70) {
        let bytes = if now < 6 * HOUR { 70_000 } else { 700_000_000 };
        flushed += bytes;
        blocks.push(timed_block(
            ((START + now - 70) * SECOND, (START + now) * SECOND - 1, bytes),
            0,
            now,
            &mut sorted_run,
        ));
        sizes.extend(compact_by_time(&mut blocks, now, &mut sorted_run));
    }
    let is_morning = |block: &&Arc<BlockEntry>| block.summary.max_ts < (START + 4 * HOUR) * SECOND;
    assert_eq!(blocks.iter().filter(is_morning).count(), 1, "a final block is not split without need");

    let late = (START + HOUR) * SECOND;
    blocks.push(timed_block((late, late, 100), 0, 12 * HOUR, &mut sorted_run));
    sizes.extend(compact_by_time(&mut blocks, 60 * HOUR, &mut sorted_run));
    assert!(sizes.iter().all(|size| *size as f64 <= MAX_SLICE_RAW_BYTES), "{:?}", sizes.iter().max());
    assert!(sizes.iter().sum::<u64>() < flushed * 21 / 10, "entries are rewritten about twice");
    blocks.sort_by_key(|block| block.summary.min_ts);
    assert!(blocks.is_sorted_by(|a, b| a.summary.max_ts < b.summary.min_ts), "blocks overlap");
}

#[test]
fn slice_lengths_divide_day() {
    let hours = |hours: i64| {
        let lengths = slice_lengths(hours * HOUR * SECOND).map(|slice| slice / HOUR / SECOND);
        lengths.collect::<Vec<_>>()
    };
    assert_eq!(hours(2), [2, 4, 8, 24]);
    assert_eq!(hours(1), [1, 2, 4, 8, 24]);
    assert_eq!(hours(24), [24]);
}

#[test]
fn merges_late_entries_by_size_or_age() {
    let mut table = SimulatedTable::new(settings());
    for now in (300..=4 * HOUR).step_by(300) {
        table.flush(now, &[(now - 300, 1 << 20)], false);
    }
    table.compact(6 * HOUR);
    assert_eq!(table.blocks.len(), 1);
    table.flush(6 * HOUR, &[(10, 1 << 20)], false);
    table.compact(8 * HOUR);
    assert_eq!(table.blocks.len(), 2, "1/48 of the slice size must not trigger a merge");
    table.compact(31 * HOUR);
    assert_eq!(table.blocks.len(), 1, "late entries must be merged after `late_after`");
    table.flush(31 * HOUR, &[(10, 50 << 20)], false);
    table.compact(33 * HOUR);
    assert_eq!(table.blocks.len(), 1, "doubling the slice must trigger a merge");
}

#[test]
fn gathers_late_entries_without_rewriting_final_blocks() {
    let mut table = SimulatedTable::new(settings());
    for now in (300..=4 * HOUR).step_by(300) {
        table.flush(now, &[(now - 300, 8 << 20)], false);
    }
    table.compact(6 * HOUR);
    let before = table.rewritten_bytes;
    for now in (6 * HOUR..20 * HOUR).step_by(300) {
        table.flush(now, &[(10, 1000)], false);
        table.compact(now);
        assert!(table.blocks.len() < 40, "{} blocks", table.blocks.len());
    }
    assert!(table.rewritten_bytes - before < 1 << 20, "{}", table.rewritten_bytes - before);
}

#[test]
fn merges_blocks_with_push_lists_at_once() {
    let mut table = SimulatedTable::new(settings());
    // The blocks arrive at seconds 600 to 619.
    for n in 0..20 {
        table.flush(600 + n, &[(n, 1000)], true);
    }
    assert_eq!(plan(&table.blocks, START + 620, &table.settings).len(), 1);
}

#[test]
fn compresses_strongly_only_in_the_last_merge() {
    use Compression::{Fast, Strong};

    for (flushes, expected) in [(3, &[Strong][..]), (7, &[Fast, Fast, Strong])] {
        let mut table = SimulatedTable::new(PlanSettings { max_sorted_runs: 4, ..settings() });
        (0..flushes).for_each(|n| table.flush(600 + n, &[(n, 1000)], false));

        let mut compressions = Vec::new();
        while let Some(job) = plan(&table.blocks, START + 9 * HOUR, &table.settings).first() {
            compressions.push(job.compression);
            table.execute(job);
        }
        assert_eq!(compressions, expected);
    }
}

#[test]
fn closes_a_slice_that_was_gathered_in_one_merge() {
    for flushes in 1..=17 {
        let mut table = SimulatedTable::new(settings());
        for now in (1..=flushes).map(|flush| 300 * flush) {
            table.flush(now, &[(now - 1, 1 << 20)], false);
            table.compact(now);
        }
        table.compact(5 * HOUR);
        assert_eq!(Vec::from_iter(table.blocks.iter().map(|block| block.origin.level)), [FINAL_LEVEL]);
        assert_eq!(table.lasting, table.paths());
        assert_eq!(table.max_rewrites(), if flushes < 8 { 1 } else { 2 });
    }
}

#[test]
fn a_slice_stays_open_while_a_late_agent_delivers_it() {
    let mut table = SimulatedTable::new(settings());
    for flush in 0..24 {
        let now = 5 * HOUR + 60 * flush;
        table.flush(now, &[(flush, 1 << 20)], false);
        table.compact(now);
    }
    table.compact(7 * HOUR);
    assert_eq!(Vec::from_iter(table.blocks.iter().map(|block| block.origin.level)), [FINAL_LEVEL]);
    assert_eq!(table.max_rewrites(), 2);
}

#[test]
fn skips_final_blocks() {
    let mut table = SimulatedTable::new(settings());
    table.flush(600, &[(0, 1000)], false);
    table.compact(48 * HOUR);
    let totals = (table.rewritten_bytes, table.blocks.len());
    assert_eq!(totals, (1000, 1), "a flushed block is rewritten once, even if it is alone in its slice");
    table.flush(48 * HOUR, &[(10, 1000)], false);
    table.compact(50 * HOUR);
    assert_eq!(table.blocks.len(), 1);
    let rewritten = table.rewritten_bytes;
    table.compact(500 * HOUR);
    assert_eq!(table.rewritten_bytes, rewritten);
}

proptest! {
    /// If entries arrive in order, no two blocks overlap in receive time.
    #[test]
    fn in_order_input_yields_disjoint_runs(
        sizes in proptest::collection::vec(1u64..(20 << 20), 1..80), max_sorted_runs in 2usize..6, min_blocks in 1usize..6,
    ) {
        let mut table = SimulatedTable::new(PlanSettings { min_blocks, max_sorted_runs, slice_nanos: 24 * HOUR * SECOND, ..settings() });
        for (index, bytes) in sizes.into_iter().enumerate() {
            let now = 300 * (index as i64 + 1);
            table.flush(now, &[(now - 1, bytes)], false);
            table.compact(now);
            let mut ranges: Vec<_> =
                table.blocks.iter().map(|b| (b.origin.min_received, b.origin.max_received)).collect();
            ranges.sort_unstable();
            for pair in ranges.windows(2) {
                prop_assert!(pair[0].1 <= pair[1].0, "{:?} and {:?}", pair[0], pair[1]);
            }
        }
    }

    /// For any arrival pattern, compaction converges to few blocks, all final, within the write amplification bound.
    #[test]
    fn bounds_write_amplification(
        flushes in proptest::collection::vec(
            (60i64..3000, 1u64..(10 << 20), proptest::collection::vec((0i64..24 * HOUR, 1u64..(1 << 20)), 0..3), any::<bool>()),
            1..120,
        ),
        min_blocks in 2usize..12, is_low_memory in any::<bool>(), min_slice_bytes in prop::sample::select(vec![0, 5 << 20, 20 << 20, u64::MAX]),
    ) {
        // A small fan-in needs more rewrites, but must still converge.
        let max_sorted_runs = if is_low_memory { 3 } else { 32 };
        let mut table = SimulatedTable::new(PlanSettings { min_blocks, max_sorted_runs, min_slice_bytes, ..settings() });
        let mut now = 0;
        for (delay, bytes, late, has_push_list) in flushes {
            now += delay;
            let mut entries: Vec<_> = late.into_iter().filter(|(at, _)| *at < now).collect();
            entries.push(((now - delay).min(24 * HOUR - 1), bytes));
            table.flush(now, &entries, has_push_list);
            table.compact(now);
        }
        // One day later, compaction has converged.
        let end = now.max(24 * HOUR) + 30 * HOUR;
        table.compact(end);
        prop_assert!(table.blocks.len() <= 6, "{} blocks", table.blocks.len());
        prop_assert!(table.blocks.iter().all(|block| block.origin.level == FINAL_LEVEL));
        // Coalescing small slices costs one more rewrite.
        let max_amplification = if min_slice_bytes == 0 { 4.0 } else { 5.0 };
        prop_assert!(is_low_memory || table.amplification() < max_amplification, "{}", table.amplification());
        prop_assert!(plan(&table.blocks, START + end + 100 * HOUR, &table.settings).is_empty());
    }
}
