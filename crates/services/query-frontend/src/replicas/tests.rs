//! Tests for replica selection, deduplication and quorum timeouts.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounter;
use proptest::prelude::*;
use skald_model::Kind;
use skald_model::{Digest, EntryHash, Error, Labels, Result, StreamId, TimeRange};
use skald_rpc::tasks::{EntryKey, StreamStats};
use tokio::time::Instant;

use super::*;
use crate::fakes::{FakeIngester, view};

/// Builds the statistics of a stream of ten entries. Replicas with the same `digest` (checksum) have the same
/// entries, and 0 means that the checksum is unknown.
fn stream(id: u64, bounds: (i64, i64), digest: u64) -> StreamStats {
    StreamStats {
        id: StreamId(id),
        labels: Labels::from_pairs([("s", id.to_string().as_str())]),
        min_ts: bounds.0,
        max_ts: bounds.1,
        entries: 10,
        bytes: 100,
        digest: Digest { count: u64::from(digest > 0), sum: u128::from(digest) },
    }
}

/// Plans a metric query with replication factor 3, no missing ingesters and an empty table. The write quorum
/// is 2, and a read can do without one ingester.
///
/// `listings[i]` has the streams that ingester `i` holds. `preference` orders the ingesters, most preferred
/// first.
fn plan_rf3(listings: &[Vec<StreamStats>], preference: &[usize]) -> Plan {
    let listings: Vec<&[StreamStats]> = listings.iter().map(|h| &h[..]).collect();
    plan(&listings, |_| None, 2, |excluded| excluded.len() < 2, preference)
}

/// Returns each ingester that evaluates streams, with the IDs of the streams that it must skip. For example,
/// `[(2, vec![])]` means that only ingester 2 takes part, and that it evaluates all of its streams.
fn skipped_streams(plan: &Plan) -> Vec<(usize, Vec<u64>)> {
    let sorted = |skip: &HashSet<StreamId>| {
        let mut ids: Vec<_> = skip.iter().map(|s| s.0).collect();
        ids.sort_unstable();
        ids
    };
    plan.evaluators.iter().map(|(i, skip)| (*i, sorted(skip))).collect()
}

#[test]
fn preferred_replica_evaluates_matching_streams() {
    let same = vec![stream(1, (0, 9), 7), stream(2, (0, 9), 8)];
    let listings = [same.clone(), same.clone(), same];
    assert_eq!(skipped_streams(&plan_rf3(&listings, &[2, 0, 1])), [(2, vec![])]);
    assert_eq!(plan_rf3(&listings, &[1, 2, 0]).compared, BTreeMap::new());
    // An ingester that is already selected takes all the streams it can.
    let listings = [
        listings[0].clone(),
        [listings[1].clone(), vec![stream(3, (0, 9), 9)]].concat(),
        listings[2].clone(),
    ];
    assert_eq!(skipped_streams(&plan_rf3(&listings, &[2, 0, 1])), [(1, vec![])]);
}

#[test]
fn matching_quorum_skips_divergent_replica() {
    let listings = [vec![stream(1, (0, 9), 7)], vec![stream(1, (0, 8), 6)], vec![stream(1, (0, 9), 7)]];
    assert_eq!(skipped_streams(&plan_rf3(&listings, &[1, 2, 0])), [(2, vec![])]);
    let slices: Vec<&[StreamStats]> = listings.iter().map(|h| &h[..]).collect();
    // Here the read quorum holds only if no ingester is left out (`is_empty`), as when another ingester is
    // already missing. The divergent replica 1 must then be read as well, and its entries are compared with
    // those of replica 2. The other arguments are as in `plan_rf3`.
    let plan = plan(&slices, |_| None, 2, <[usize]>::is_empty, &[1, 2, 0]);
    assert_eq!(skipped_streams(&plan), [(1, vec![]), (2, vec![])]);
    let range = TimeRange::new(0, 9);
    let both = [
        (Source::Ingester(1), vec![(StreamId(1), range)]),
        (Source::Ingester(2), vec![(StreamId(1), range)]),
    ];
    assert_eq!(plan.compared, BTreeMap::from(both));
    // Each of the two compared replicas has ten entries.
    assert_eq!(plan.divergent_entries, 20);
}

#[test]
fn compares_divergent_replicas_without_matching_quorum() {
    let listings = [vec![stream(1, (0, 9), 7)], vec![stream(1, (0, 9), 6)], vec![]];
    assert_eq!(skipped_streams(&plan_rf3(&listings, &[0, 1, 2])), [(0, vec![]), (1, vec![])]);
}

#[test]
fn compares_replicas_without_digests() {
    let listings = [vec![stream(1, (0, 4), 0)], vec![stream(1, (4, 9), 0)], vec![stream(1, (20, 30), 0)]];
    let plan = plan_rf3(&listings, &[0, 1, 2]);
    assert_eq!(skipped_streams(&plan), [(0, vec![]), (1, vec![]), (2, vec![])]);
    let range = TimeRange::new(4, 5);
    assert_eq!(plan.compared[&Source::Ingester(0)], [(StreamId(1), range)]);
    assert_eq!(plan.compared[&Source::Ingester(1)], [(StreamId(1), range)]);
    assert!(!plan.compared.contains_key(&Source::Ingester(2)), "its time range overlaps no other replica");
}

#[test]
fn compares_only_overlap_with_table() {
    let listings = [vec![stream(1, (5, 20), 7), stream(2, (5, 20), 8)]];
    let slices: Vec<&[StreamStats]> = listings.iter().map(|h| &h[..]).collect();
    // The table has only stream 1, at timestamps 0 to 6. The single ingester is the write quorum, and a read
    // cannot do without it.
    let plan = plan(&slices, |s| (s.id.0 == 1).then_some(TimeRange::inclusive(0, 6)), 1, |_| false, &[0]);
    let overlap = vec![(StreamId(1), TimeRange::new(5, 7))];
    let both = [(Source::Table, overlap.clone()), (Source::Ingester(0), overlap)];
    assert_eq!(plan.compared, BTreeMap::from(both));
}

#[test]
fn deduplicates_replicated_streams() {
    let more = StreamStats { entries: 11, ..stream(1, (3, 9), 1) };
    let all = dedup_streams(vec![vec![stream(1, (0, 5), 2)], vec![more, stream(2, (0, 1), 3)]]);
    assert_eq!(all.len(), 2);
    assert_eq!((all[0].entries, all[0].min_ts, all[0].max_ts), (11, 0, 9));
    let s = StreamId;
    // Each ingester reports a count per stream. The ingester with the highest count keeps the stream, or the
    // first one in a tie, and the others skip it.
    let held = |id, entries| StreamStats { entries, ..stream(id, (0, 1), 0) };
    let skipped =
        streams_to_skip(&[&[held(1, 5), held(2, 7)], &[held(1, 6), held(2, 7), held(3, 1)], &[held(3, 1)]]);
    assert_eq!(skipped, [HashSet::from([s(1)]), HashSet::from([s(2)]), HashSet::from([s(3)])]);
}

proptest! {
    #[test]
    fn grouped_requests_cover_each_stream_range(
        ranges in prop::collection::vec((0i64..1_000_000, 0u32..19), 0..60)
    ) {
        let streams: Vec<_> = ranges.iter().enumerate()
            .map(|(i, (start, log))| (StreamId(i as u64), TimeRange::new(*start, start + (1 << log))))
            .collect();
        let requests = group_requests(&streams);
        let mut requested = 0;
        for KeysRequest { range: hull, streams: ids } in &requests {
            requested += ids.len();
            for id in ids {
                let own = streams[id.0 as usize].1;
                prop_assert!(hull.start <= own.start && own.end <= hull.end);
                // A request spans at most 32 times the range of any of its streams.
                prop_assert!(hull.end - hull.start <= 32 * (own.end - own.start));
            }
        }
        prop_assert_eq!(requested, streams.len());
    }

    /// After exclusions, each entry remains in exactly one source, which is the table if the table has it.
    #[test]
    fn exclusions_keep_each_entry_exactly_once(
        table in prop::collection::btree_set(0u128..20, 0..12),
        ingesters in prop::collection::vec(prop::collection::btree_set(0u128..20, 0..12), 1..4),
    ) {
        let key = |n: u128| EntryKey { stream: StreamId(1), timestamp: n as i64 % 3, hash: EntryHash(n) };
        let keys = |set: &std::collections::BTreeSet<u128>| set.iter().copied().map(key).collect::<Vec<_>>();
        let mut compared = KeysBySource::from([(Source::Table, keys(&table))]);
        for (i, set) in ingesters.iter().enumerate() {
            compared.insert(Source::Ingester(i), keys(set));
        }
        let order: Vec<usize> = (0..ingesters.len()).collect();
        let excluded = exclusions(compared, &order);
        for n in 0u128..20 {
            let kept = ingesters.iter().enumerate().filter(|(i, set)| {
                set.contains(&n) && !excluded.get(i).is_some_and(|e| e.contains(&key(n)))
            });
            let total = kept.count() + usize::from(table.contains(&n));
            let is_present = table.contains(&n) || ingesters.iter().any(|set| set.contains(&n));
            prop_assert_eq!(total, usize::from(is_present));
        }
    }
}

fn new_replicas(ingesters: &[Arc<FakeIngester>], replication_factor: usize) -> Replicas {
    let options = FanOutOptions {
        timeout: Duration::from_secs(10),
        allows_partial: false,
        warnings: Warnings::default(),
        failures_total: IntCounter::new("failures", "Failures.").unwrap(),
    };
    Replicas::new(Arc::new(view(ingesters, &[], replication_factor, &[])), options)
}

/// Until the ingester registry (the list of ingesters in the object store) is loaded, the view may omit
/// ingesters that hold entries.
#[tokio::test]
async fn fails_until_registry_is_loaded() {
    let ingesters = [FakeIngester::new([])];
    let query = async |view: View| {
        let replicas = Replicas::new(Arc::new(view), new_replicas(&ingesters, 1).options);
        replicas.query_all(|_| async { Ok(()) }).await
    };
    assert_eq!(query(view(&ingesters, &[], 1, &[])).await.unwrap().len(), 1);
    let error = query(view(&ingesters, &[], 1, &[]).into_incomplete()).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert!(error.message.contains("registry"), "{error}");
}

/// Returns `seconds` after sleeping that long.
async fn respond_after(seconds: u64) -> Result<u64> {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(seconds)
}

#[tokio::test(start_paused = true)]
async fn straggler_grace_period_equals_quorum_latency() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([]));
    let options = QuorumOptions { timeout: Duration::from_secs(10), allows_partial: false };
    // Takes the latencies of three ingesters. Returns the number of responses and the elapsed seconds.
    let gather = async |seconds: [u64; 3]| {
        let started = Instant::now();
        let requests = seconds.into_iter().map(respond_after).enumerate();
        let results = call_quorum(&view(&ingesters, &[], 3, &[]), requests, options).await;
        (results.iter().filter(|(_, a)| a.is_ok()).count(), started.elapsed().as_secs())
    };
    // Two responses form a quorum. The third ingester then gets as long again as the quorum took, but no more
    // than the timeout of 10 s in total.
    assert_eq!(gather([0, 1, 2]).await, (3, 2));
    assert_eq!(gather([2, 3, 9]).await, (2, 6));
    assert_eq!(gather([7, 8, 99]).await, (2, 10));
    // The quorum needs a second response, so the timeout does not apply until it arrives.
    assert_eq!(gather([1, 20, 99]).await, (2, 20));
}

#[tokio::test(start_paused = true)]
async fn waits_for_suspect_only_if_quorum_needs_it() {
    let view = view(&[(); 3].map(|()| FakeIngester::new([])), &[], 3, &[]);
    let options = QuorumOptions { timeout: Duration::from_secs(10), allows_partial: false };
    let elapsed_millis = async |seconds: [u64; 3]| {
        let started = Instant::now();
        call_quorum(&view, seconds.into_iter().map(respond_after).enumerate(), options).await;
        started.elapsed().as_millis()
    };

    assert_eq!(elapsed_millis([0, 0, 99]).await, 500);
    assert_eq!(elapsed_millis([0, 0, 99]).await, 0);
    assert_eq!(elapsed_millis([0, 99, 2]).await, 4000);
    assert_eq!(view.health().ingesters.suspects(), ["i1", "i2"]);
}

#[tokio::test(start_paused = true)]
async fn waits_for_busy_ingester_while_probes_succeed() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([]));
    let replicas = new_replicas(&ingesters, 3);
    // Ingester 1 takes 60 s, far longer than the timeout, but it responds to liveness probes meanwhile.
    assert_eq!(replicas.query_assigned([(1, respond_after(60))]).await.unwrap().unwrap(), [(1, 60)]);
    assert!(!ingesters[1].calls.lock().is_empty());
    *ingesters[1].hangs.lock() = true;
    let started = Instant::now();
    assert!(replicas.query_assigned([(1, respond_after(60))]).await.unwrap().is_none());
    // The first probe starts after 2 s, and times out after 2 s.
    assert_eq!(started.elapsed(), Duration::from_secs(4));
    // The next request skips the missing ingester.
    let responses = replicas.query_all(|_| respond_after(0)).await.unwrap();
    assert_eq!(responses, [(0, 0), (2, 0)]);
}

#[tokio::test]
async fn fails_fast_on_invalid_request() {
    let ingesters = [(); 3].map(|()| FakeIngester::new([]));
    let invalid = |_| async { Err::<(), _>(Error::invalid("no")) };
    assert_eq!(new_replicas(&ingesters, 3).query_all(invalid).await.unwrap_err().message, "no");
}
