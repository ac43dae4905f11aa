//! Tests that log queries over replicas return deduplicated, ordered results within the limit.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use skald_cluster::ring::RingMember;
use skald_cluster::{Topology, View};
use skald_model::{Direction, Kind, Limits, Result, TimeRange};
use skald_rpc::frontend::{QueryData, RangeQuery};
use skald_rpc::{Ingester, QueryFrontend as _};

use crate::fakes::{
    FakeEntry, FakeIngester, FakeQuerier, build_frontend, cluster, create_table, tenant, view,
};
use crate::{Config, Frontend};

fn query(range: TimeRange, limit: usize, direction: Direction, interval: i64) -> RangeQuery {
    RangeQuery {
        tenant: tenant(),
        policy: Default::default(),
        query: r#"{app=~".+"}"#.into(),
        start: range.start,
        end: range.end,
        step: 1,
        interval,
        limit,
        direction,
        with_ties: false,
        requester: Default::default(),
    }
}

/// Returns the timestamp and line of each result entry.
async fn run_query(frontend: &Frontend, query: RangeQuery) -> Result<Vec<(i64, String)>> {
    match frontend.query_range(query).await?.data {
        QueryData::Streams(entries) => {
            let to_string = |line: &[u8]| String::from_utf8(line.to_vec()).unwrap();
            Ok(entries.iter().map(|e| (e.timestamp, to_string(&e.line))).collect())
        }
        other => panic!("{other:?}"),
    }
}

fn arb_entry() -> impl Strategy<Value = FakeEntry> {
    (0u8..3, 0i64..20, 0u8..2).prop_map(|(stream, timestamp, number)| FakeEntry { stream, timestamp, number })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Each entry is on two or three of three ingesters, and in any of two blocks. The result must match a
    /// single sorted list, even if one ingester is unavailable. The generated indexes name the ingester that
    /// lacks an entry and the one that is unavailable; 3 means none.
    #[test]
    fn replicated_result_matches_model(
        entries in prop::collection::btree_map(arb_entry(), (0usize..4, any::<[bool; 2]>()), 0..40),
        range in (0i64..10, 10i64..21), limit in 1usize..12, backward in any::<bool>(), interval in 0i64..4, unavailable in 0usize..4,
        with_ties in any::<bool>(), has_filter in any::<bool>(), responses in 0usize..3,
    ) {
        let ingester_entries = |n: usize| entries.iter().filter(move |(_, (missing, _))| *missing != n).map(|(i, _)| *i);
        let ingesters: Vec<_> = (0..3).map(|n| FakeIngester::new(ingester_entries(n))).collect();
        if let Some(ingester) = ingesters.get(unavailable) {
            *ingester.remaining_responses.lock() = Some(responses);
        }
        let blocks: Vec<Vec<FakeEntry>> = (0..2)
            .map(|b| entries.iter().filter(|(_, (_, blocks))| blocks[b]).map(|(i, _)| *i).collect())
            .collect();
        let range = TimeRange::new(range.0, range.1);
        let direction = if backward { Direction::Backward } else { Direction::Forward };
        // Every line passes the filter, but with it the replicas first list their digests.
        let text = if has_filter { r#"{app=~".+"} |= "-""# } else { r#"{app=~".+"}"# };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let actual = runtime.block_on(async {
            let (frontend, _) = cluster(&ingesters, &blocks, 3).await;
            run_query(&frontend, RangeQuery { with_ties, query: text.into(), ..query(range, limit, direction, interval) }).await
        });
        let actual = actual.unwrap();

        let mut timestamps: Vec<i64> = entries.keys().map(|i| i.timestamp).filter(|t| range.contains(*t)).collect();
        timestamps.sort_unstable();
        if backward {
            timestamps.reverse();
        }
        let mut expected: Vec<i64> = Vec::new();
        for t in timestamps {
            let is_spaced = expected.last().is_none_or(|last| last.abs_diff(t) >= interval as u64);
            let is_tied = with_ties && interval == 0 && expected.last() == Some(&t);
            if is_tied || (expected.len() < limit && (interval == 0 || is_spaced)) {
                expected.push(t);
            }
        }
        prop_assert_eq!(actual.iter().map(|(t, _)| *t).collect::<Vec<_>>(), expected);
        let lines: BTreeSet<_> = actual.iter().map(|(_, line)| line).collect();
        prop_assert_eq!(lines.len(), actual.len(), "duplicate entries: {:?}", actual);
        for pair in actual.windows(2).filter(|p| p[0].0 == p[1].0) {
            // The first character of a line identifies its stream.
            let (first, second) = (&pair[usize::from(backward)].1[..1], &pair[usize::from(!backward)].1[..1]);
            prop_assert!(first <= second, "ties must be ordered by labels: {:?}", actual);
        }
    }
}

#[tokio::test]
async fn orders_ties_by_arrival_across_blocks_and_ingester() {
    let entry = |timestamp, number| FakeEntry { stream: 0, timestamp, number };
    // The other entries make both directions read the blocks out of arrival order. The path of the eleventh
    // block sorts before that of the third.
    let mut blocks = vec![Vec::new(); 11];
    blocks[0] = vec![entry(4, 0), entry(5, 0), entry(5, 1), entry(7, 0)];
    blocks[2] = vec![entry(5, 2), entry(5, 3), entry(8, 0)];
    blocks[10] = vec![entry(3, 0), entry(5, 4), entry(6, 0)];
    let unflushed = vec![entry(5, 5), entry(5, 6)];
    let (frontend, _) = cluster(&[FakeIngester::new(unflushed.clone())], &blocks, 1).await;
    let mut expected: Vec<_> =
        [blocks.concat(), unflushed].concat().iter().map(|e| (e.timestamp, e.line())).collect();
    expected.sort_by_key(|(timestamp, _)| *timestamp);
    for direction in [Direction::Forward, Direction::Backward] {
        for limit in 1..=expected.len() {
            let actual = run_query(&frontend, query(TimeRange::new(0, 9), limit, direction, 0)).await;
            assert_eq!(actual.unwrap(), expected[..limit], "{direction:?}");
        }
        expected.reverse();
    }
}

/// Returns a frontend in zone `b`. Its ingesters are in the zones `a`, `b`, `c`, `a` and so on.
async fn zoned_frontend(fakes: &[Arc<FakeIngester>]) -> Frontend {
    let ingesters = fakes.iter().zip(["a", "b", "c"].iter().cycle()).zip(0..).map(|((fake, zone), n)| {
        let member = RingMember { name: format!("i{n}"), zone: (*zone).into(), tokens: vec![n] };
        (member, fake.clone() as Arc<dyn Ingester>)
    });
    let topology = Topology::new(View::new(ingesters.collect(), Vec::new(), 3));
    let (catalog, _) = create_table(&[]).await;
    build_frontend(&Config::default(), catalog, topology, Limits::default()).with_zone("b")
}

fn entry_at(stream: u8, timestamp: i64) -> FakeEntry {
    FakeEntry { stream, timestamp, number: 0 }
}

async fn count_entries(frontend: &Frontend, limit: usize) -> usize {
    run_query(frontend, query(TimeRange::new(0, 9), limit, Direction::Backward, 0)).await.unwrap().len()
}

/// Returns the indexes of the ingesters that have run a log task.
fn readers(fakes: &[Arc<FakeIngester>]) -> Vec<usize> {
    (0..fakes.len()).filter(|n| fakes[*n].calls.lock().contains(&"logs")).collect()
}

#[tokio::test(start_paused = true)]
async fn reads_equal_replicas_once_in_own_zone() {
    let ingesters = [0, 0, 1, 1, 1, 0].map(|stream| FakeIngester::new([entry_at(stream, 1)]));
    assert_eq!(count_entries(&zoned_frontend(&ingesters).await, 1000).await, 2);
    assert_eq!(readers(&ingesters), [1, 4]);
}

#[tokio::test(start_paused = true)]
async fn spreads_queries_without_own_zone() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([entry_at(0, 1)]));
    let (frontend, _) = cluster(&ingesters, &[], 3).await;
    let frontend = frontend.with_zone("");
    for n in 0..20 {
        let all = query(TimeRange::new(0, 9), 1000, Direction::Backward, 0);
        run_query(&frontend, RangeQuery { query: format!(r#"{{app=~"0|x{n}"}}"#), ..all }).await.unwrap();
    }
    assert_eq!(readers(&ingesters), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn finds_entry_that_only_one_replica_has() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([entry_at(0, 1), entry_at(1, 1)]));
    ingesters[2].wal.lock().push(entry_at(0, 2));
    assert_eq!(count_entries(&zoned_frontend(&ingesters).await, 1000).await, 3);
    assert_eq!(readers(&ingesters), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn small_limit_needs_no_listing() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([entry_at(0, 1)]));
    assert_eq!(count_entries(&zoned_frontend(&ingesters).await, 10).await, 1);
    assert_eq!(*ingesters[0].calls.lock(), ["logs"]);
}

#[tokio::test(start_paused = true)]
async fn replaces_replica_that_fails_after_its_listing() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([entry_at(0, 1)]));
    *ingesters[1].remaining_responses.lock() = Some(1);
    assert_eq!(count_entries(&zoned_frontend(&ingesters).await, 1000).await, 1);
    assert_eq!(readers(&ingesters), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn hedges_replica_that_answers_probes_but_does_not_scan() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([entry_at(0, 1)]));
    *ingesters[1].hangs_in_logs.lock() = true;
    let frontend = zoned_frontend(&ingesters).await;

    let started = tokio::time::Instant::now();
    assert_eq!(count_entries(&frontend, 1000).await, 1);
    assert!(started.elapsed().as_secs() < 2, "{:?}", started.elapsed());

    // The replica is a suspect now, so the next query does not wait for it.
    let started = tokio::time::Instant::now();
    assert_eq!(count_entries(&frontend, 1000).await, 1);
    assert!(started.elapsed().is_zero(), "{:?}", started.elapsed());
}

#[tokio::test]
async fn fails_without_read_quorum() {
    let entry = FakeEntry { stream: 0, timestamp: 1, number: 0 };
    let ingesters: [Arc<FakeIngester>; 3] = [(); 3].map(|()| FakeIngester::new([entry]));
    let (frontend, _) = cluster(&ingesters, &[], 3).await;
    let all = || query(TimeRange::new(0, 9), 10, Direction::Forward, 0);
    *ingesters[0].remaining_responses.lock() = Some(0);
    assert_eq!(run_query(&frontend, all()).await.unwrap().len(), 1);
    *ingesters[2].remaining_responses.lock() = Some(0);
    let error = run_query(&frontend, all()).await.unwrap_err();
    assert!(error.message.contains("i0 (connection refused), i2 (connection refused)"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn timeout_says_where_to_continue() {
    let cases = [
        (Direction::Backward, "from start=21 to end=100", "continue with end=21"),
        (Direction::Forward, "from start=0 to end=40", "continue with start=40"),
    ];
    for (direction, searched, rest) in cases {
        let blocks =
            [10, 20, 30, 40, 50].map(|timestamp| vec![FakeEntry { stream: 0, timestamp, number: 0 }]);
        let (catalog, blocks) = create_table(&blocks).await;
        // The querier hangs after three blocks.
        let gate = Some(Arc::new(tokio::sync::Semaphore::new(3)));
        let querier = Arc::new(FakeQuerier { blocks, gate, ..FakeQuerier::default() });
        let topology = Topology::new(view(&[FakeIngester::new([])], &[querier], 1, &[]));
        let frontend = build_frontend(&Config::default(), catalog, topology, Limits::default());

        let error = run_query(&frontend, query(TimeRange::new(0, 100), 10, direction, 0)).await.unwrap_err();
        assert_eq!(error.kind, Kind::Timeout);
        assert!(error.message.contains(searched) && error.message.ends_with(rest), "{}", error.message);
    }
}
