//! Tests that metric queries count each entry exactly once, however many replicas and blocks contain it.
//!
//! The frontend first asks each ingester for its streams and their digests (the `streams` call). If replicas
//! differ, or overlap the table in time, it fetches the keys of their entries (`entry_keys`) and looks them up
//! in the table (`find_entries`). It does so in time windows of at most `MAX_WINDOW_KEYS` keys. Finally, the
//! ingesters aggregate their entries without the duplicates (`metric`).
//!
//! A lone ingester also aggregates *speculatively*, before the duplicates are known.
//!
//! In `cluster(ingesters, blocks, n)` and `view(ingesters, queriers, n, absent)`, `n` is the replication
//! factor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use skald_cluster::Topology;
use skald_model::{Kind, Limits, QueryStats, Result};
use skald_rpc::QueryFrontend as _;
use skald_rpc::frontend::{InstantQuery, QueryData};
use skald_rpc::memory::{QueryMemory, QueryMemoryConfig};
use skald_rpc::querier::BlockRef;

use super::unflushed::MAX_WINDOW_KEYS;
use crate::fakes::{
    FakeEntry, FakeIngester, FakeQuerier, build_frontend, cluster, create_table, tenant, view,
};
use crate::{Config, Frontend};

/// Returns how many times the query counts each line.
async fn counts_by_line(frontend: &Frontend) -> Result<BTreeMap<String, u64>> {
    let query = r#"sum by (n) (count_over_time({app=~".+"} | regexp "(?P<n>.+)" [1s]))"#;
    let query = InstantQuery {
        tenant: tenant(),
        query: query.into(),
        time: 500,
        requester: Default::default(),
        ..base_query()
    };
    let QueryData::Vector(series) = frontend.query(query).await?.data else { panic!("expected a vector") };
    Ok(series.iter().map(|s| (s.labels.get("n").unwrap().to_owned(), s.samples[0].1 as u64)).collect())
}

fn base_query() -> InstantQuery {
    InstantQuery {
        tenant: tenant(),
        policy: Default::default(),
        query: String::new(),
        time: 0,
        limit: 100,
        direction: skald_model::Direction::Forward,
        requester: Default::default(),
    }
}

fn entry(stream: u8, timestamp: i64, number: u8) -> FakeEntry {
    FakeEntry { stream, timestamp, number }
}

fn entries(stream: u8, timestamps: std::ops::Range<i64>) -> Vec<FakeEntry> {
    timestamps.map(|t| entry(stream, t, 0)).collect()
}

/// Returns how many times `method` was called on each ingester.
fn call_counts(ingesters: &[Arc<FakeIngester>], method: &str) -> Vec<usize> {
    ingesters.iter().map(|n| n.calls.lock().iter().filter(|call| **call == method).count()).collect()
}

/// An entry and its locations in a random cluster of four ingesters and two blocks.
#[derive(Clone, Debug)]
struct Placement {
    entry: FakeEntry,
    /// Whether at least two ingesters hold the entry.
    acknowledged: bool,
    /// The ingesters whose WAL has the entry before the query.
    holders: [bool; 4],
    /// The blocks that contain the entry.
    blocks: [bool; 2],
    /// The ingesters that consider the entry flushed before the query.
    flushed: [bool; 4],
    /// The ingesters that mark it as flushed during the query.
    pending_flush: [bool; 4],
    /// The ingesters that append it during the query, possibly as a duplicate.
    pending_append: [bool; 4],
}

fn arb_placement() -> impl Strategy<Value = Placement> {
    let entry = (0u8..3, 0i64..12, 0u8..2).prop_map(|(stream, timestamp, number)| FakeEntry {
        stream,
        timestamp,
        number,
    });
    // Bias toward replicas that agree.
    let holders = prop_oneof![
        2 => Just([true, true, true, false]),
        3 => any::<[bool; 4]>(),
    ];
    let rarely = || prop::array::uniform4(prop::bool::weighted(0.1));
    let blocks = prop::array::uniform2(prop::bool::weighted(0.3));
    (entry, holders, blocks, any::<[bool; 4]>(), rarely(), rarely(), any::<bool>()).prop_map(
        |(entry, holders, blocks, flushed, pending_flush, pending_append, has_seen_table)| {
            let count = holders.iter().filter(|h| **h).count();
            // Only an entry that is in a block can be marked as flushed.
            let is_flushed = |c: [bool; 4], n: usize| c[n] && blocks != [false; 2];
            let flushed = std::array::from_fn(|n| has_seen_table && is_flushed(flushed, n));
            let pending_flush = std::array::from_fn(|n| is_flushed(pending_flush, n));
            Placement {
                entry,
                acknowledged: count >= 2,
                holders,
                blocks,
                flushed,
                pending_flush,
                pending_append,
            }
        },
    )
}

fn build_ingesters(placements: &[Placement], count: usize, omits_digests: bool) -> Vec<Arc<FakeIngester>> {
    let entries_for = |n: usize, flags: fn(&Placement) -> [bool; 4]| {
        placements.iter().filter(move |p| flags(p)[n]).map(|p| p.entry).collect::<BTreeSet<FakeEntry>>()
    };
    let build_ingester = |n| {
        Arc::new(FakeIngester {
            wal: entries_for(n, |p| p.holders).into_iter().collect::<Vec<_>>().into(),
            flushed: entries_for(n, |p| p.flushed).into(),
            pending_flushes: entries_for(n, |p| p.pending_flush).into(),
            pending_appends: entries_for(n, |p| p.pending_append).into_iter().collect::<Vec<_>>().into(),
            omits_digests,
            ..FakeIngester::default()
        })
    };
    (0..count).map(build_ingester).collect()
}

fn build_blocks(placements: &[Placement]) -> Vec<Vec<FakeEntry>> {
    let entries_for = |b: usize| placements.iter().filter(move |p| p.blocks[b]).map(|p| p.entry).collect();
    (0..2).map(entries_for).collect()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(future)
}

/// Keeps one placement per entry.
fn dedup_placements(placements: Vec<Placement>) -> Vec<Placement> {
    let by_entry: BTreeMap<FakeEntry, Placement> = placements.into_iter().map(|p| (p.entry, p)).collect();
    by_entry.into_values().collect()
}

/// Returns the positions of `blocks` in the list that was passed to [`create_table`]. It records each
/// position as `min_received`.
fn sorted_numbers<'a>(blocks: impl IntoIterator<Item = &'a BlockRef>) -> Vec<i64> {
    let mut numbers: Vec<_> = blocks.into_iter().map(|block| block.min_received).collect();
    numbers.sort_unstable();
    numbers
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Four ingesters, replication factor 3, write quorum 2. Replicas may diverge, lag behind the table,
    /// receive entries during the query, or fail before or during it.
    #[test]
    fn counts_acknowledged_entries_exactly_once(
        placements in prop::collection::vec(arb_placement(), 0..40), failure in prop::option::of((0usize..4, 0usize..4)), omits_digests in any::<bool>(),
    ) {
        let placements = dedup_placements(placements);
        let ingesters = build_ingesters(&placements, 4, omits_digests);
        if let Some((n, after)) = failure {
            *ingesters[n].remaining_responses.lock() = Some(after);
        }
        let counts = block_on(async {
            let (frontend, _) = cluster(&ingesters, &build_blocks(&placements), 3).await;
            counts_by_line(&frontend).await
        });
        let counts = counts.unwrap();
        for p in &placements {
            let count = counts.get(&p.entry.line()).copied().unwrap_or(0);
            let is_required = p.acknowledged || p.blocks != [false; 2];
            prop_assert!(count == 1 || (count == 0 && !is_required), "{p:?} counted {count} times, failure: {failure:?}");
        }
    }

    /// Three queriers share blocks that may overlap in time and have entries in common.
    #[test]
    fn sends_each_block_to_one_querier_with_overlapping_others(spans in prop::collection::vec((0i64..30, 1i64..12), 1..12)) {
        let blocks: Vec<_> = spans.iter().map(|(start, length)| entries(0, *start..start + length)).collect();
        let (counts, queriers) = block_on(async {
            let (catalog, blocks) = create_table(&blocks).await;
            let queriers = [(); 3].map(|()| Arc::new(FakeQuerier { blocks: blocks.clone(), ..FakeQuerier::default() }));
            let topology = Topology::new(view(&[FakeIngester::new([])], &queriers, 1, &[]));
            let config = Config { results_cache_bytes: 0, ..Config::default() };
            let frontend = build_frontend(&config, catalog, topology, Limits::default());
            (counts_by_line(&frontend).await.unwrap(), queriers)
        });
        prop_assert_eq!(counts, blocks.concat().iter().map(|e| (e.line(), 1)).collect::<BTreeMap<_, _>>());

        let tasks: Vec<_> = queriers.iter().flat_map(|querier| querier.metric_tasks.lock().clone()).collect();
        let all: Vec<_> = tasks.iter().flat_map(|(own, _)| own).collect();
        prop_assert_eq!(sorted_numbers(all.iter().copied()), (0..blocks.len() as i64).collect::<Vec<_>>());
        for (own, others) in &tasks {
            let overlaps = |b: &BlockRef| own.iter().any(|a| a.min_ts <= b.max_ts && b.min_ts <= a.max_ts);
            let expected = all.iter().copied().filter(|b| !own.contains(b) && overlaps(b));
            prop_assert_eq!(sorted_numbers(others), sorted_numbers(expected));
        }
    }

    /// One ingester, replication factor 1.
    #[test]
    fn counts_entries_exactly_once_with_single_ingester(placements in prop::collection::vec(arb_placement(), 0..40)) {
        let mut placements = dedup_placements(placements);
        for p in &mut placements {
            // The ingester tracks its own flushes, but does not immediately see blocks from other writers.
            (p.pending_flush, p.flushed) = ([false; 4], [false; 4]);
        }
        let ingesters = build_ingesters(&placements, 1, true);
        let counts = block_on(async {
            let (frontend, _) = cluster(&ingesters, &build_blocks(&placements), 1).await;
            counts_by_line(&frontend).await
        });
        let counts = counts.unwrap();
        for p in &placements {
            let count = counts.get(&p.entry.line()).copied().unwrap_or(0);
            let is_required = p.holders[0] || p.blocks != [false; 2];
            prop_assert!(count == 1 || (count == 0 && !is_required), "{p:?} counted {count} times");
        }
    }
}

#[tokio::test]
async fn evaluates_matching_replicas_on_one_ingester() {
    let all = [entries(0, 0..5), entries(1, 3..9)].concat();
    let ingesters = [(); 3].map(|()| FakeIngester::new(all.clone()));
    let (frontend, querier) = cluster(&ingesters, &[entries(0, 20..30)], 3).await;
    let counts = counts_by_line(&frontend).await.unwrap();
    assert!(counts.len() == 21 && counts.values().all(|n| *n == 1), "{counts:?}");
    assert_eq!(call_counts(&ingesters, "streams"), [1, 1, 1]);
    assert_eq!(call_counts(&ingesters, "metric").iter().sum::<usize>(), 1);
    assert_eq!(call_counts(&ingesters, "entry_keys"), [0, 0, 0]);
    assert!(!querier.calls.lock().contains(&"find_entries"));
}

/// Only one of three replicas has the last entry. While all three respond, the frontend knows that the entry
/// has not reached a write quorum, so it may ignore the entry without comparing keys.
#[tokio::test]
async fn skips_comparison_for_in_flight_push() {
    let all = entries(0, 0..50);
    let more = [all.clone(), vec![entry(0, 50, 0)]].concat();
    let ingesters = [FakeIngester::new(more), FakeIngester::new(all.clone()), FakeIngester::new(all)];
    let (frontend, _) = cluster(&ingesters, &[], 3).await;
    assert_eq!(counts_by_line(&frontend).await.unwrap().len(), 50);
    assert_eq!(call_counts(&ingesters, "entry_keys"), [0, 0, 0]);
    // With one replica down, the extra entry may have been acknowledged, so it must be counted.
    *ingesters[1].remaining_responses.lock() = Some(0);
    assert_eq!(counts_by_line(&frontend).await.unwrap().len(), 51);
    assert_eq!(call_counts(&ingesters, "entry_keys"), [1, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn returns_to_slow_ingester_when_another_one_fails() {
    let all = entries(0, 0..50);
    let ingesters = [FakeIngester::new(all.clone()), FakeIngester::new(all), FakeIngester::new([])];
    let (frontend, _) = cluster(&ingesters, &[], 3).await;
    // The first misses the listing of streams, and the second fails right after it.
    *ingesters[0].hangs.lock() = true;
    *ingesters[1].remaining_responses.lock() = Some(1);

    let recover = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        *ingesters[0].hangs.lock() = false;
    };
    let (counts, ()) = tokio::join!(counts_by_line(&frontend), recover);
    assert_eq!(counts.unwrap().len(), 50);
}

#[tokio::test]
async fn reuses_speculative_result_unless_table_overlaps() {
    let ingesters = [FakeIngester::new(entries(0, 5..9))];
    let (frontend, _) = cluster(&ingesters, &[entries(0, 0..5)], 1).await;
    assert_eq!(counts_by_line(&frontend).await.unwrap().len(), 9);
    assert_eq!(*ingesters[0].calls.lock(), ["streams", "metric"]);
    let (frontend, _) = cluster(&ingesters, &[entries(0, 0..6)], 1).await;
    assert!(counts_by_line(&frontend).await.unwrap().values().all(|n| *n == 1));
    assert_eq!(ingesters[0].calls.lock()[2..], ["streams", "metric", "entry_keys", "metric"]);
}

/// Counts all entries, with enough query memory for one and a half windows. The frontend reserves each key
/// twice, so that is three times the size of a window's keys.
async fn count_with_little_memory(mut frontend: Frontend) -> (usize, QueryStats) {
    let max_query_bytes = (3 * MAX_WINDOW_KEYS * size_of::<skald_rpc::tasks::EntryKey>()) as u64;
    frontend.memory =
        QueryMemory::new(&QueryMemoryConfig { max_query_bytes, ..QueryMemoryConfig::default() });
    let query = r#"sum(count_over_time({app=~".+"}[1s]))"#.into();
    let response = frontend.query(InstantQuery { query, time: 1_000_000, ..base_query() }).await.unwrap();
    let QueryData::Vector(series) = response.data else { panic!("expected a vector") };
    (series[0].samples[0].1 as usize, response.stats)
}

#[tokio::test(start_paused = true)]
async fn deduplicates_more_entries_than_fit_in_memory() {
    // Each of the 200 streams has 240 entries at timestamp 150. Together they exceed the third of a window
    // that each replica may fill, and no split by time can separate them.
    let stream = |s| entries(s, 0..300).into_iter().chain((1..240).map(move |number| entry(s, 150, number)));
    let all: Vec<_> = (0..200).flat_map(stream).collect();
    // Each replica lacks a different sixteenth of the entries, so their digests differ.
    let replica = |n| FakeIngester::new(all.iter().zip(0..).filter(|(_, i)| i % 16 != n).map(|(e, _)| *e));
    let ingesters = [0, 1, 2].map(replica);
    let flushed = vec![entry(0, 5, 0), entry(0, 150, 7), entry(0, 295, 0), entry(0, 295, 1)];
    let (frontend, _) = cluster(&ingesters, &[flushed], 3).await;
    let (count, stats) = count_with_little_memory(frontend).await;
    // Of the flushed entries, only the last one is not also in `all`.
    assert_eq!(count, all.len() + 1);
    assert_eq!(stats.ingesters, 3);
    assert!((200..=600).contains(&stats.streams), "{stats:?}");
    assert_eq!(stats.subqueries as usize, 1 + call_counts(&ingesters, "metric").iter().sum::<usize>());
}

#[tokio::test]
async fn reuses_speculative_result_if_no_window_has_duplicates() {
    let end = 2 * MAX_WINDOW_KEYS as i64;
    let ingesters = [FakeIngester::new(entries(0, 0..end))];
    let (frontend, _) = cluster(&ingesters, &[vec![entry(0, 0, 1), entry(0, end, 1)]], 1).await;
    assert_eq!(count_with_little_memory(frontend).await.0, end as usize + 2);
    assert_eq!(call_counts(&ingesters, "metric"), [1]);
}

#[tokio::test]
async fn prunes_blocks_without_matching_streams() {
    let blocks: Vec<_> = (0..9).map(|stream| entries(stream, 0..5)).collect();
    let (frontend, querier) = cluster(&[FakeIngester::new(entries(7, 3..6))], &blocks, 1).await;
    let query = InstantQuery { query: r#"count_over_time({app="7"}[1s])"#.into(), time: 50, ..base_query() };
    let response = frontend.query(query).await.unwrap();
    let QueryData::Vector(series) = response.data else { panic!("expected a vector") };
    assert_eq!(series[0].samples[0].1, 6.0);
    assert_eq!(response.stats.blocks_pruned, 8);
    // One task each for streams, the entry lookup and the aggregation.
    assert_eq!(querier.tasks.lock().iter().map(|task| task.blocks).collect::<Vec<_>>(), [1, 1, 1]);
}

#[tokio::test]
async fn looks_up_overlapping_unflushed_entries_in_table() {
    let unflushed = [entry(0, 3, 1), entry(0, 4, 0), entry(0, 9, 0), entry(1, 4, 0)];
    let (frontend, querier) = cluster(&[FakeIngester::new(unflushed)], &[entries(0, 0..6)], 1).await;
    let counts = counts_by_line(&frontend).await.unwrap();
    assert!(counts.len() == 9 && counts.values().all(|n| *n == 1), "{counts:?}");
    assert_eq!(*querier.lookups.lock(), [unflushed[0].key(), unflushed[1].key()]);
}

#[tokio::test(start_paused = true)]
async fn fails_or_warns_without_read_quorum() {
    let ingesters = [(); 3].map(|()| FakeIngester::new(entries(0, 0..5)));
    for ingester in &ingesters[1..] {
        *ingester.remaining_responses.lock() = Some(0);
    }
    let (frontend, _) = cluster(&ingesters, &[], 3).await;
    let error = counts_by_line(&frontend).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert!(error.message.contains("i1 (connection refused), i2 (connection refused)"), "{error}");

    let (catalog, blocks) = create_table(&[entries(0, 7..9)]).await;
    let querier = Arc::new(FakeQuerier { blocks, ..FakeQuerier::default() });
    let topology = Topology::new(view(&ingesters, &[querier], 3, &[]));
    let limits = Limits { query_partial_data: true, ..Limits::default() };
    let frontend = build_frontend(&Config::default(), catalog, topology, limits);
    let query = InstantQuery { query: r#"count_over_time({app="0"}[1s])"#.into(), time: 50, ..base_query() };
    let response = frontend.query(query).await.unwrap();
    let QueryData::Vector(series) = response.data else { panic!("expected a vector") };
    assert_eq!(series[0].samples[0].1, 7.0);
    assert_eq!(response.warnings.len(), 1);
    assert!(response.warnings[0].contains("i1 (connection refused)"), "{:?}", response.warnings);
}

#[tokio::test(start_paused = true)]
async fn absent_ingesters_count_against_quorum() {
    let ingesters = [(); 2].map(|()| FakeIngester::new(entries(0, 0..5)));
    let (catalog, _) = create_table(&[]).await;
    let topology = Topology::new(view(&ingesters, &[], 3, &["i2"]));
    let frontend = build_frontend(&Config::default(), catalog, topology.clone(), Limits::default());
    assert_eq!(counts_by_line(&frontend).await.unwrap().len(), 5);
    topology.publish(view(&ingesters, &[], 3, &["i2", "i3"]));
    let error = counts_by_line(&frontend).await.unwrap_err();
    assert!(error.message.contains("i2 (absent), i3 (absent)"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn skips_hung_ingester_after_quorum() {
    let ingesters = [(); 3].map(|()| FakeIngester::new(entries(0, 0..5)));
    *ingesters[0].hangs.lock() = true;
    let (frontend, _) = cluster(&ingesters, &[], 3).await;
    let started = tokio::time::Instant::now();
    assert_eq!(counts_by_line(&frontend).await.unwrap().len(), 5);
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(frontend.metrics.ingester_request_failures.get(), 1);
}

#[tokio::test]
async fn spreads_blocks_evenly_with_and_without_the_cache() {
    let blocks: Vec<_> = (10..26).map(|block| entries(0, 10 * block..10 * block + 5)).collect();
    for results_cache_bytes in [0, 1 << 20] {
        let (catalog, blocks) = create_table(&blocks).await;
        let queriers =
            [(); 4].map(|()| Arc::new(FakeQuerier { blocks: blocks.clone(), ..FakeQuerier::default() }));
        let topology = Topology::new(view(&[FakeIngester::new([])], &queriers, 1, &[]));
        let config = Config { results_cache_bytes, ..Config::default() };
        counts_by_line(&build_frontend(&config, catalog, topology, Limits::default())).await.unwrap();

        let shares =
            queriers.map(|querier| querier.metric_tasks.lock().iter().flat_map(|(own, _)| own).count());
        assert_eq!(shares, [4; 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_that_times_out_keeps_the_blocks_that_it_has_done() {
    let blocks: Vec<_> = (1..=5).map(|block| entries(0, 10 * block..10 * block + 1)).collect();
    let (catalog, blocks) = create_table(&blocks).await;
    let querier = Arc::new(FakeQuerier { blocks, delay: Duration::from_secs(10), ..FakeQuerier::default() });
    let topology = Topology::new(view(&[FakeIngester::new([])], &[querier], 1, &[]));
    let limits =
        Limits { query_timeout: Duration::from_secs(25), max_query_parallelism: 1, ..Limits::default() };
    let frontend = build_frontend(&Config::default(), catalog, topology, limits);

    for _ in 0..2 {
        assert_eq!(counts_by_line(&frontend).await.unwrap_err().kind, Kind::Timeout);
    }
    assert_eq!(counts_by_line(&frontend).await.unwrap().into_values().collect::<Vec<_>>(), [1; 5]);
}
