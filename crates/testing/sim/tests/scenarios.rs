//! Hand-written simulation scenarios, each targeting one safety mechanism.
//!
//! A "Mutation" note names a code change that was verified to make the scenario fail.
//!
//! The default cluster has the ingesters `a`, `b` and `c`, and a replication factor of 3. `entry_per_app`
//! creates 6 entries, one per stream. A crash becomes known to every process within 6 seconds, and a delete
//! request can be cancelled for 30 seconds. The sleeps of 7 and 31 seconds wait for these.
//!
//! One replica of a stream, its *writer* (the primary), flushes first, and the others take over after a delay.
//! See `docs/internals/replication.md`.
//!
//! The cluster keeps a history of pushes and delete requests, and records a violation when a query result
//! contradicts it.
//!
//! The first argument of `scenario` is an arbitrary random seed. That of `push` is the index of a
//! distributor, and that of `new_entries` and `delete_app` is the index of a stream.

use std::time::Duration;

use skald_model::{Direction, Kind, TimeRange};
use skald_rpc::Ingester as _;
use skald_rpc::tasks::LogTask;
use skald_sim::compaction::push_list_retention;
use skald_sim::history::Entry;
use skald_sim::invariants::{check_durability, check_parquet_readable, check_written_once};
use skald_sim::{Cluster, ClusterConfig, NO_LIMIT, NetworkFaults, Volume, simulate};
use skald_testkit::fault::{Fault, FaultConfig, Request};

const SECOND: i64 = 1_000_000_000;

/// Runs a scenario, and fails if it takes more than one simulated hour.
fn scenario<F: Future<Output = ()>>(seed: u64, body: impl FnOnce() -> F) {
    let result = simulate(seed, || tokio::time::timeout(Duration::from_secs(3600), Box::pin(body())));
    assert!(result.is_ok(), "scenario timed out");
}

async fn start() -> Cluster {
    start_with(ClusterConfig::default()).await
}

async fn start_with(config: ClusterConfig) -> Cluster {
    Box::pin(Cluster::start(config)).await
}

/// Configures a cluster in which each of the ingesters holds every stream.
fn replicas(names: &[&'static str]) -> ClusterConfig {
    ClusterConfig { ingesters: names.to_vec(), replication_factor: names.len(), ..ClusterConfig::default() }
}

/// Pushes one entry per stream while the distributor cannot reach the ingester `unreachable`.
async fn push_bypassing(cluster: &Cluster, unreachable: &str) {
    cluster.partition("distributor-0", unreachable);
    cluster.push(0, &cluster.entry_per_app()).await.expect("push to two of three replicas failed");
    cluster.heal();
}

async fn restart_all(cluster: &Cluster) {
    for name in ["a", "b", "c"] {
        cluster.crash(name).await;
        cluster.restart(name).await;
    }
}

async fn sleep(seconds: f64) {
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
}

/// Runs a log query and a metric query over all streams, and asserts that no invariant is violated. Returns
/// the number of entries.
async fn query_and_check(cluster: &Cluster) -> usize {
    let returned = cluster.query(Direction::Forward, NO_LIMIT).await.expect("query failed").len();
    cluster.count().await.expect("query failed");
    assert_eq!(cluster.violations(), [""; 0]);
    returned
}

async fn flush_all(cluster: &Cluster) {
    let names = cluster.running();
    let flushes = names.iter().map(|name| cluster.flush(name));
    for flushed in futures::future::join_all(flushes).await {
        flushed.expect("flush failed");
    }
}

/// Asserts that the table is readable and contains every acknowledged entry. Returns its rows.
async fn assert_durable(cluster: &Cluster) -> Vec<Entry> {
    let history = cluster.history();
    let stored = cluster.read_table().await;
    cluster.check(check_parquet_readable(&history, &stored));
    let stored = stored.expect("failed to read table");
    cluster.check(check_durability(&history, &stored));
    assert_eq!(cluster.violations(), [""; 0]);
    stored
}

async fn assert_stored_once(cluster: &Cluster) {
    let stored = assert_durable(cluster).await;
    cluster.check(check_written_once(&cluster.history(), &stored));
    assert_eq!(cluster.violations(), [""; 0]);
}

/// A commit that reports failure may still have succeeded.
///
/// Mutation: retry with the snapshot cached before the failed attempt (`!is_retry` in `commit_with_retries`,
/// `storage/src/table/tenant/commit_loop.rs`).
#[test]
fn flush_detects_commit_with_lost_response() {
    scenario(2, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        for faults in cluster.fault_handles() {
            faults.arm(Request::Put, "_delta_log/", Fault::Lost);
        }
        let flushed = tokio::time::timeout(Duration::from_secs(12), flush_all(&cluster)).await;
        assert!(flushed.is_ok(), "flush should find its own commit in the Delta log");
        assert_stored_once(&cluster).await;
        query_and_check(&cluster).await;
    });
}

/// Queries must reach every ingester that may hold unflushed entries.
///
/// Mutation: omit ingesters without ring tokens from the membership (`View::new` in
/// `cluster/src/topology.rs`).
#[test]
fn queries_include_ingesters_without_tokens() {
    scenario(3, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        for name in ["d", "e", "f"] {
            cluster.join(name).await;
        }
        for name in ["a", "b", "c"] {
            cluster.remove_from_ring(name);
        }
        sleep(5.0).await;
        assert_eq!(query_and_check(&cluster).await, 6);
    });
}

/// Mutation: do not count absent ingesters as missing (`Replicas::is_quorum_met` in
/// `frontend/src/replicas.rs`).
#[test]
fn queries_fail_without_read_quorum() {
    scenario(4, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.partition("distributor-0", "c");
        cluster.push(0, &cluster.entry_per_app()).await.expect("push to two of three replicas failed");
        cluster.crash("a").await;
        sleep(7.0).await;
        assert_eq!(query_and_check(&cluster).await, 12, "b still has all entries");
        cluster.crash("b").await;
        sleep(7.0).await;
        let error =
            cluster.query(Direction::Forward, NO_LIMIT).await.expect_err("c alone is not a read quorum");
        assert_eq!(error.kind, Kind::Unavailable);
        cluster.restart("b").await;
        sleep(7.0).await;
        assert_eq!(query_and_check(&cluster).await, 12);
    });
}

/// A query tells each ingester which table version it reads. An ingester that has since flushed entries and
/// freed their memory must reject the query, which would otherwise find those entries in neither place.
///
/// Mutation: serve queries at any table version (`version < released` in `visible_at`,
/// `ingester/src/tenant/sealed.rs`).
#[test]
fn rejects_stale_snapshot_version() {
    scenario(5, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        flush_all(&cluster).await;
        let task = LogTask {
            tenant: skald_model::TenantId::new("t").expect("invalid tenant ID"),
            query: "{app=~\".+\"}".into(),
            range: TimeRange::ALL,
            direction: Direction::Forward,
            limit: NO_LIMIT,
            max_bytes: u64::MAX,
            removals: None,
        };
        for name in cluster.running() {
            // Version -1 precedes the table's first commit, and thus the flush.
            let result = cluster
                .ingester(&name)
                .expect("ingester is not running")
                .query_logs(task.clone(), -1, Default::default())
                .await;
            assert_eq!(result.expect_err("flushed memtables should be released").kind, Kind::SnapshotTooOld);
        }
        // A query that races with flushes retries with a newer snapshot and returns the correct result.
        cluster.set_network_faults(NetworkFaults { slow_calls: 1.0, ..NetworkFaults::default() });
        for _ in 0..5 {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            let (result, ()) =
                futures::join!(cluster.query(Direction::Backward, NO_LIMIT), flush_all(&cluster));
            assert!(result.is_ok());
            assert_eq!(cluster.violations(), [""; 0]);
        }
    });
}

/// An ingester rejects a push whose receive time is more than one flush interval (30 seconds) off its clock.
///
/// Mutation: accept any stamp (`check_stamp` in `ingester/src/fence.rs`).
#[test]
fn rejects_stamp_from_skewed_clock() {
    scenario(6, || async {
        let cluster = start().await;
        cluster.distributor_clock(0).set_skew(-40 * SECOND);
        let entries = cluster.entry_per_app();
        let error = cluster.push(0, &entries).await.expect_err("stamp should be too old");
        assert_eq!(error.kind, Kind::Unavailable, "error should be retryable");
        assert_eq!(query_and_check(&cluster).await, 0);
        // Skew of less than one flush interval is tolerated.
        cluster.distributor_clock(0).set_skew(-20 * SECOND);
        cluster.push(0, &entries).await.expect("push failed");
        flush_all(&cluster).await;
        cluster.check(check_written_once(&cluster.history(), &assert_durable(&cluster).await));
        assert_eq!(query_and_check(&cluster).await, 6);
        assert_eq!(cluster.read_table().await.expect("failed to read table").len(), 6);
    });
}

/// Returns the sorted IDs of all entries that a query returns. Ignores invariant violations, because the
/// history does not track [`Cluster::delete`].
async fn query_ids(cluster: &Cluster) -> Vec<u64> {
    let mut ids = entry_ids(&cluster.query(Direction::Forward, NO_LIMIT).await.expect("query failed"));
    ids.sort_unstable();
    let counted = cluster.count().await.expect("query failed").values().sum::<u64>();
    assert_eq!(counted, ids.len() as u64, "metric query and log query disagree");
    ids
}

fn entry_ids(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|e| e.id).collect()
}

/// Deleted entries stay deleted, whether they are in the table, in memory, or on only two of three replicas.
/// Later entries are unaffected.
///
/// Mutation: do not pass delete requests to ingesters (`to_spec` in `removal/src/rules.rs`).
#[test]
fn deletes_survive_crashes_and_flushes() {
    scenario(12, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        flush_all(&cluster).await;
        push_bypassing(&cluster, "c").await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        assert_eq!(query_ids(&cluster).await.len(), 18);

        cluster.delete(r#"{app=~".+"}"#).await.expect("delete request failed");
        assert_eq!(query_ids(&cluster).await, [0u64; 0]);
        restart_all(&cluster).await;
        sleep(7.0).await;
        assert_eq!(query_ids(&cluster).await, [0u64; 0], "WAL replay should not restore deleted entries");
        let later = cluster.entry_per_app();
        cluster.push(0, &later).await.expect("push failed");
        assert_eq!(query_ids(&cluster).await, entry_ids(&later));
        flush_all(&cluster).await;
        assert_eq!(query_ids(&cluster).await, entry_ids(&later));

        // After the cancellation period, a flush drops the deleted entries instead of writing them.
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.delete(r#"{app=~".+"}"#).await.expect("delete request failed");
        sleep(31.0).await;
        flush_all(&cluster).await;
        assert_eq!(query_ids(&cluster).await, [0u64; 0]);
        restart_all(&cluster).await;
        sleep(7.0).await;
        assert_eq!(query_ids(&cluster).await, [0u64; 0]);
    });
}

/// Entries pushed again after a delete are visible, whether the deleted copies are in memory or in the table.
///
/// Mutation: keep the first copy's receive time when deduplicating (`record_duplicate` in
/// `ingester/src/memtable/rows.rs`). The second copy is then deleted too.
#[test]
fn entries_pushed_again_after_delete_survive() {
    for is_flushed in [false, true] {
        scenario(18, || async {
            let cluster = start().await;
            let entries = cluster.new_entries(1, 3);
            let others = cluster.entry_per_app();
            cluster.push(0, &[&entries[..], &others].concat()).await.expect("push failed");
            if is_flushed {
                flush_all(&cluster).await;
            }
            cluster.delete_app(1).await.expect("delete request failed");
            // One ingester misses the second push. Queries must then return 8 entries: the 3 that were pushed
            // again, and one from each of the 5 streams that were not deleted.
            cluster.partition("distributor-1", "c");
            cluster.push(1, &entries).await.expect("push to two of three replicas failed");
            cluster.heal();
            assert_eq!(query_and_check(&cluster).await, 8);
            restart_all(&cluster).await;
            sleep(7.0).await;
            assert_eq!(query_and_check(&cluster).await, 8, "WAL replay should restore both copies");
            flush_all(&cluster).await;
            assert_eq!(query_and_check(&cluster).await, 8);
            sleep(31.0 + push_list_retention().as_secs_f64()).await;
            assert!(cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600)).await);
            assert_eq!(query_and_check(&cluster).await, 8, "new copies should survive the delete rewrite");
        });
    }
}

/// Compaction removes deleted entries from the table, and keeps later ones.
///
/// Mutation: keep every row (`RemovalRules::verdict` in `removal/src/rewrite.rs`). Deleted entries reappear.
#[test]
fn compaction_removes_deleted_entries() {
    scenario(15, || async {
        let cluster = start().await;
        for _ in 0..3 {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            flush_all(&cluster).await;
        }
        // The line filter forces the compactor to filter rows instead of dropping whole blocks.
        cluster.delete(r#"{app=~".+"} |~ ".""#).await.expect("delete request failed");
        sleep(2.0).await;
        let later = cluster.entry_per_app();
        cluster.push(0, &later).await.expect("push failed");
        flush_all(&cluster).await;
        assert_eq!(query_ids(&cluster).await, entry_ids(&later));
        sleep(30.0 + push_list_retention().as_secs_f64()).await;
        for _ in 0..2 {
            assert!(cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600)).await);
            assert_eq!(query_ids(&cluster).await, entry_ids(&later));
        }
        let stored = cluster.read_table().await.expect("failed to read table");
        assert_eq!(stored.len(), later.len(), "only later entries should remain");
        restart_all(&cluster).await;
        sleep(100.0).await;
        assert_eq!(query_ids(&cluster).await, entry_ids(&later));
    });
}

/// When a compactor rewrites a block to apply a delete request, it keeps the block's push list, because a
/// lagging replica still needs the list to skip the pushes that are already flushed.
///
/// Mutation: drop the push list in the rewrite (`is_in_place` in `storage/src/rewrite.rs` returns `false`).
/// The replica then flushes duplicates.
#[test]
fn delete_rewrite_preserves_push_lists() {
    scenario(17, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.freeze("c", true);
        let flushes = ["a", "b"].map(|name| cluster.flush(name));
        let _ = tokio::time::timeout(Duration::from_secs(8), futures::future::join_all(flushes)).await;
        cluster.delete_app(1).await.expect("delete request failed");
        sleep(31.0).await;
        assert!(cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600)).await);
        let stored = cluster.read_table().await.expect("failed to read table");
        assert!(stored.iter().all(|e| e.app != 1), "{stored:?}");
        cluster.freeze("c", false);
        flush_all(&cluster).await;
        assert_stored_once(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 5);
    });
}

/// Cancelling a delete request within the cancellation period makes its entries visible again.
///
/// Mutation: the same as for `deletes_survive_crashes_and_flushes`.
#[test]
fn cancelled_delete_restores_entries() {
    scenario(13, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        let id = cluster.delete(r#"{app=~".+"}"#).await.expect("delete request failed");
        assert_eq!(query_ids(&cluster).await, [0u64; 0]);
        flush_all(&cluster).await;
        cluster.cancel_delete(&id).await.expect("failed to cancel delete request");
        assert_eq!(query_ids(&cluster).await.len(), 6);
        // Check only the table: queries recorded violations while the untracked delete request was active.
        let stored = cluster.read_table().await.expect("failed to read table");
        check_durability(&cluster.history(), &stored).expect("acknowledged entries were lost");
    });
}

/// The key of a cached result covers the table's blocks, the delete requests, and the retention cutoff.
///
/// Mutation: omit one of them from `TableKey` (`frontend/src/table_cache.rs`). Results then miss later
/// flushes, or include removed entries.
#[test]
fn cache_key_covers_flushes_deletes_and_retention() {
    scenario(16, || async {
        // Start an hour after midnight, so that all entries fall on the same day.
        let start = ClusterConfig::default().start + 3600 * SECOND;
        let config = ClusterConfig { start, retention: Duration::from_secs(300), ..ClusterConfig::default() };
        let cluster = start_with(config).await;
        // Both blocks cover the same time range, so that the range does not distinguish the cache keys.
        let old = cluster.now() - 200 * SECOND;
        let new = cluster.now();
        // Each round lists the streams that get an old entry, those that get a new one, and the `app` labels
        // that a series request must then return. Streams 0 to 5 have the labels `a` to `f`.
        let rounds: [(&[usize], &[usize], &[&str]); 2] = [
            (&[0, 2], &[3, 4, 5], &["a", "c", "d", "e", "f"]),
            (&[1], &[5], &["a", "b", "c", "d", "e", "f"]),
        ];
        for (old_apps, new_apps, expected) in rounds {
            let entries_at =
                |apps: &[usize], time| apps.iter().map(|app| cluster.new_entry_at(*app, time)).collect();
            let entries: [Vec<Entry>; 2] = [entries_at(old_apps, old), entries_at(new_apps, new)];
            cluster.push(0, &entries.concat()).await.expect("push failed");
            flush_all(&cluster).await;
            for _ in 0..2 {
                assert_eq!(cluster.apps().await.expect("query failed"), expected);
            }
        }
        let id = cluster.delete(r#"{app="b"}"#).await.expect("delete request failed");
        assert_eq!(cluster.apps().await.expect("query failed"), ["a", "c", "d", "e", "f"]);
        cluster.cancel_delete(&id).await.expect("failed to cancel delete request");
        assert_eq!(cluster.apps().await.expect("query failed"), ["a", "b", "c", "d", "e", "f"]);
        // The old entries expire while the table version stays the same.
        sleep(200.0).await;
        assert_eq!(cluster.apps().await.expect("query failed"), ["d", "e", "f"]);
    });
}

/// Each entry is written once, even if the writer is slow.
///
/// Mutation: take over immediately (`TakeoverDelay::has_elapsed` in `ingester/src/takeover.rs` returns
/// `true`).
#[test]
fn replicas_wait_for_slow_writer() {
    scenario(7, || async {
        let cluster = start().await;
        for _ in 0..5 {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            sleep(4.0).await;
        }
        // Wait for the periodic flush instead of forcing one.
        cluster.set_network_faults(NetworkFaults { slow_calls: 0.3, ..NetworkFaults::default() });
        sleep(90.0).await;
        assert_stored_once(&cluster).await;
        query_and_check(&cluster).await;
    });
}

/// Mutation: let only the writer flush (`is_due` in `next_part`, `ingester/src/tenant/sealed.rs`).
#[test]
fn replicas_flush_pushes_missed_by_writer() {
    scenario(12, || async {
        let cluster = start().await;
        for unreachable in ["a", "b", "c"] {
            push_bypassing(&cluster, unreachable).await;
        }
        sleep(200.0).await;
        assert_stored_once(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 18);
    });
}

/// The crashed ingester drops out of the ring, and the next replica becomes the writer.
#[test]
fn replicas_take_over_from_crashed_writer() {
    scenario(8, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.crash("b").await;
        sleep(120.0).await;
        assert_stored_once(&cluster).await;
        cluster.restart("b").await;
        sleep(120.0).await;
        assert_stored_once(&cluster).await;
        query_and_check(&cluster).await;
    });
}

/// A replica drops entries from memory without flushing them only if a block's push list proves that another
/// replica has flushed them.
///
/// Mutation: treat a stream as fully flushed if a block contains any of its entries (`mark_flushed` in
/// `ingester/src/tenant/pending.rs`).
#[test]
fn replica_retains_entries_missing_from_push_list() {
    scenario(9, || async {
        let cluster = start().await;
        for unreachable in ["a", "b", "c"] {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            push_bypassing(&cluster, unreachable).await;
        }
        sleep(5.0).await;
        flush_all(&cluster).await;
        assert_durable(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 36);
    });
}

/// An ingester that has flushed only some streams of a memtable replays the others from its WAL after a crash.
///
/// Mutation: after a partial flush, advance the watermark, the WAL position from which replay starts, to the
/// last written entry (`PartWatermark::Partial` in `next_part`, `ingester/src/tenant/sealed.rs`).
#[test]
fn replays_unflushed_entries_after_partial_flush() {
    scenario(10, || async {
        let cluster = start().await;
        push_bypassing(&cluster, "c").await;
        // The ingester flushes only the streams for which it is the writer, and then waits for the others.
        let flushed = tokio::time::timeout(Duration::from_secs(1), cluster.flush("a")).await;
        assert!(flushed.is_err(), "flush should wait for the other writers");
        cluster.crash("a").await;
        cluster.restart("a").await;
        cluster.lose_disk("b").await;
        sleep(7.0).await;
        assert_eq!(query_and_check(&cluster).await, 6);
        flush_all(&cluster).await;
        assert_durable(&cluster).await;
    });
}

/// With one of two replicas down, a push is committed to the table before it is acknowledged (write-through).
/// It therefore survives the loss of the remaining replica's disk.
///
/// Mutation: acknowledge before the flush (remove the call to `wait_until_flushed` in
/// `ingester/src/service.rs`).
#[test]
fn writes_through_with_one_of_two_replicas_down() {
    scenario(19, || async {
        let cluster = start_with(replicas(&["a", "b"])).await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.crash("b").await;
        for round in 0..20 {
            // Each round runs four concurrent pushes, which add 24 entries to the initial 6, and then
            // queries.
            let pushes = (0..4).map(|n| {
                let (cluster, entries) = (cluster.clone(), cluster.entry_per_app());
                async move { cluster.push(n % 2, &entries).await }
            });
            for pushed in futures::future::join_all(pushes).await {
                pushed.expect("write-through push failed");
            }
            assert_eq!(query_and_check(&cluster).await, 6 + (round + 1) * 24);
        }
        cluster.lose_disk("a").await;
        cluster.restart("b").await;
        sleep(7.0).await;
        assert_eq!(query_and_check(&cluster).await, 6 + 20 * 24);
        flush_all(&cluster).await;
        assert_durable(&cluster).await;
    });
}

/// If the object store fails as well, write-through is impossible. The push fails promptly with a retryable
/// error.
#[test]
fn rejects_push_without_quorum_or_store() {
    scenario(20, || async {
        let store_faults = FaultConfig { error: 1.0, ..FaultConfig::default() };
        let cluster = start_with(ClusterConfig { store_faults, ..replicas(&["a", "b"]) }).await;
        cluster.crash("b").await;
        sleep(7.0).await;
        let entries = cluster.entry_per_app();
        cluster.set_store_faults(true);
        let started_at = cluster.now();
        let error =
            cluster.push(0, &entries).await.expect_err("push should fail without a quorum or a store");
        assert_eq!(error.kind, Kind::Unavailable);
        assert!(cluster.now() - started_at < 10 * SECOND, "push should fail before the client times out");
        cluster.set_store_faults(false);
        cluster.push(0, &entries).await.expect("write-through push failed");
        assert_eq!(query_and_check(&cluster).await, 6);
    });
}

/// Losing one ingester's disk loses no acknowledged entry.
#[test]
fn survives_disk_loss() {
    scenario(11, || async {
        let cluster = start().await;
        cluster.join("d").await;
        cluster.push(1, &cluster.entry_per_app()).await.expect("push failed");
        cluster.lose_disk("a").await;
        cluster.push(1, &cluster.entry_per_app()).await.expect("push to fallback replica failed");
        sleep(200.0).await;
        assert_eq!(cluster.dead(), [""; 0], "lost ingester should be deregistered");
        assert_durable(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 12);
    });
}

/// Two compactors both act as the table's owner, during concurrent flushes and queries.
///
/// Mutation: commit a rewrite regardless of changes since its base snapshot (`CommitState::Conflict` from
/// `RewriteCommit::state`, `storage/src/table/commit.rs`). The table then contains duplicates.
#[test]
fn concurrent_compactors_do_not_duplicate_entries() {
    scenario(12, || async {
        let cluster = start().await;
        for _ in 0..4 {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            flush_all(&cluster).await;
        }
        sleep(push_list_retention().as_secs_f64() + 1.0).await;
        let newer = async {
            cluster.push(1, &cluster.entry_per_app()).await.expect("push failed");
            flush_all(&cluster).await;
        };
        let compact = |name| cluster.compact(name, push_list_retention(), Duration::from_secs(600));
        let (first, second, returned, ()) =
            futures::join!(compact("compactor-0"), compact("compactor-1"), query_and_check(&cluster), newer);
        assert!(first && second && returned >= 24);
        assert_stored_once(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 30);
    });
}

/// A rewrite whose commit response is lost may have succeeded, so its output files must be kept.
///
/// Mutation: delete them after any commit error (`matches!(error, table::Error::Conflict { .. })` in
/// `execute`, `compactor/src/pass.rs`). The table then references missing files.
#[test]
fn rewrite_keeps_files_after_ambiguous_commit() {
    scenario(13, || async {
        let cluster = start().await;
        for _ in 0..3 {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            flush_all(&cluster).await;
        }
        sleep(push_list_retention().as_secs_f64() + 1.0).await;
        let lose_commit = async {
            // The compactor's object store client was created last.
            let faults = cluster.fault_handles().pop().expect("no fault handles");
            // Lose the response to the commit, and then fail all reads of the Delta log, so that the
            // compactor cannot learn the outcome. Each armed fault fires once; 1000 outlast all retries.
            (0..1000).for_each(|_| faults.arm(Request::Put, "_delta_log/", Fault::Lost));
            while faults.counts().lost == 0 {
                sleep(0.005).await;
            }
            (0..1000).for_each(|_| faults.arm(Request::Get, "_delta_log/", Fault::Error));
        };
        let compaction = cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600));
        let (done, ()) = futures::join!(compaction, lose_commit);
        assert!(!done, "commit outcome should be unknown to the compactor");
        assert_stored_once(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 18);
        assert!(cluster.compact("compactor-1", push_list_retention(), Duration::from_secs(600)).await);
        assert_stored_once(&cluster).await;
    });
}

/// Compaction preserves a push list for as long as a slow replica may need it.
///
/// Mutation: pass `Duration::ZERO` instead of `push_list_retention()`. The replica then flushes duplicates.
#[test]
fn compaction_retains_push_lists_for_slow_replica() {
    scenario(14, || async {
        let cluster = start().await;
        for _ in 0..3 {
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            // Replica `c` lags: it flushes only after the others have flushed and a compaction has run.
            cluster.freeze("c", true);
            let flushes = ["a", "b"].map(|name| cluster.flush(name));
            let _ = tokio::time::timeout(Duration::from_secs(8), futures::future::join_all(flushes)).await;
            cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600)).await;
            cluster.freeze("c", false);
            flush_all(&cluster).await;
            assert_stored_once(&cluster).await;
        }
        query_and_check(&cluster).await;
        sleep(push_list_retention().as_secs_f64() + 1.0).await;
        assert!(cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600)).await);
        assert_durable(&cluster).await;
        assert_eq!(query_and_check(&cluster).await, 18);
    });
}

/// Waits for earlier restarts to become known, then pushes `pushes` times, flushes, and checks queries.
async fn push_and_flush(cluster: &Cluster, pushes: usize) {
    sleep(10.0).await;
    for _ in 0..pushes {
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
    }
    flush_all(cluster).await;
    query_and_check(cluster).await;
}

/// An ingester whose volume is restored from a snapshot reuses WAL sequence numbers that the table already
/// records as flushed. Each incarnation has a random ID that distinguishes its numbers from earlier ones, so
/// that new pushes are not mistaken for flushed ones.
///
/// Mutation: give all incarnations the same ID (`Lineage::start_incarnation` in `ingester/src/lineage.rs`).
#[test]
fn restored_volume_keeps_later_pushes() {
    scenario(40, || async {
        let cluster = start_with(replicas(&["a"])).await;
        cluster.crash("a").await;
        cluster.restart("a").await;
        push_and_flush(&cluster, 3).await;
        cluster.replace_volume("a", Volume::Snapshot).await;
        cluster.restart("a").await;
        push_and_flush(&cluster, 1).await;
        assert_stored_once(&cluster).await;
    });
}

/// Two ingesters that start from copies of one volume use the same WAL sequence numbers. Neither may mistake
/// its own pushes for those that the other has flushed.
///
/// Mutation: give all incarnations the same ID (`Lineage::start_incarnation` in `ingester/src/lineage.rs`).
#[test]
fn cloned_volume_loses_no_pushes() {
    scenario(41, || async {
        let cluster = start_with(replicas(&["a"])).await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.crash("a").await;
        cluster.clone_volume("a", "b");
        cluster.restart("a").await;
        cluster.restart("b").await;
        push_and_flush(&cluster, 3).await;
        push_and_flush(&cluster, 1).await;
        assert_durable(&cluster).await;
    });
}

/// Ingester `b` restarts without the WAL that held its pushes, so queries must fail while `a` is down. Once
/// `a` has returned and flushed those pushes, `b` alone can serve queries again.
///
/// Mutation: `Lineage::descends_from` in `ingester/src/lineage.rs` always returns `true`.
#[test]
fn replica_with_lost_wal_does_not_count_toward_read_quorum() {
    for volume in [Volume::Empty, Volume::Snapshot] {
        scenario(42, || async move {
            let cluster = start_with(replicas(&["a", "b"])).await;
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            cluster.crash("a").await;
            cluster.replace_volume("b", volume).await;
            cluster.restart("b").await;
            sleep(10.0).await;
            let error = cluster.count().await.expect_err("no running replica has the entries");
            assert_eq!(error.kind, Kind::Unavailable);
            cluster.restart("a").await;
            sleep(180.0).await;
            cluster.crash("a").await;
            assert!(query_and_check(&cluster).await > 0);
        });
    }
}

/// The only two replicas of a push return with empty volumes. Queries fail while `c`, which has other entries of theirs, is
/// down. Then they succeed with a warning, which is what lets their results pass the check.
#[test]
fn lost_quorum_of_wals_gives_a_warning_once_nobody_can_return() {
    scenario(43, || async {
        let cluster = start().await;
        push_bypassing(&cluster, "c").await;
        cluster.crash("c").await;
        for name in ["a", "b"] {
            cluster.replace_volume(name, Volume::Empty).await;
        }
        for name in ["a", "b"] {
            cluster.restart(name).await;
        }
        sleep(120.0).await;
        let error = cluster.count().await.expect_err("`c` may still return");
        assert!(error.message.contains("forget them") && cluster.lost_periods().is_empty(), "{error}");

        cluster.restart("c").await;
        sleep(20.0).await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        assert_eq!(query_and_check(&cluster).await, 6);
    });
}

/// A delete request takes the push before it and spares the one after it, although their clocks say the opposite.
#[test]
fn orders_deletes_and_pushes_causally() {
    for (seed, deletes_skew) in [(60, -25), (61, 0), (62, 25)] {
        scenario(seed, || async move {
            let cluster = start().await;
            cluster.distributor_clock(0).set_skew(25 * SECOND);
            cluster.distributor_clock(1).set_skew(-25 * SECOND);
            cluster.deletes_clock().set_skew(deletes_skew * SECOND);
            let entries = cluster.new_entries(0, 3);
            cluster.push(0, &entries).await.expect("push failed");

            cluster.partition("reader", "c");
            cluster.delete_app(0).await.expect("delete failed");
            cluster.push(1, &entries[..1]).await.expect("push failed");
            assert_eq!(query_and_check(&cluster).await, 1);

            restart_all(&cluster).await;
            sleep(7.0).await;
            cluster.push(1, &entries[1..2]).await.expect("push failed");
            flush_all(&cluster).await;
            assert_eq!(query_and_check(&cluster).await, 2);

            // Only the table knows the stamps now.
            restart_all(&cluster).await;
            sleep(7.0).await;
            cluster.delete_app(0).await.expect("delete failed");
            assert_eq!(query_and_check(&cluster).await, 0);
        });
    }
}

/// The factor is raised from 1 to 3, the reader first. Queries need an ingester until its old entries are flushed.
#[test]
fn read_quorum_follows_the_written_factor() {
    scenario(63, || async {
        let cluster = start_with(ClusterConfig { replication_factor: 1, ..ClusterConfig::default() }).await;
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        cluster.set_replication_factor("reader", 3).await;
        for name in ["a", "b", "c"] {
            cluster.partition("reader", name);
            cluster.query(Direction::Forward, NO_LIMIT).await.expect_err("each entry has one copy");
            cluster.heal();
        }

        for name in ["a", "b", "c"] {
            cluster.set_replication_factor(name, 3).await;
        }
        sleep(30.0).await;
        // This distributor still writes one copy.
        cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
        for name in ["a", "b", "c"] {
            cluster.partition("reader", name);
            assert_eq!(query_and_check(&cluster).await, 12);
            cluster.heal();
        }
    });
}

/// While the factor is raised, every replica believes that it has the only copy, and all flush at once.
#[test]
fn racing_replicas_write_each_push_once() {
    for seed in 64..70 {
        scenario(seed, || async {
            let cluster =
                start_with(ClusterConfig { replication_factor: 1, ..ClusterConfig::default() }).await;
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");
            cluster.set_replication_factor("distributor-0", 3).await;
            cluster.push(0, &cluster.entry_per_app()).await.expect("push failed");

            flush_all(&cluster).await;
            assert_eq!(assert_durable(&cluster).await.len(), 12);
        });
    }
}

/// Starts a cluster whose zones are the first letters of `names`, and waits until all know the guarantees.
async fn start_in_zones(names: &[&'static str]) -> Cluster {
    let config = ClusterConfig { ingesters: names.to_vec(), has_zones: true, ..ClusterConfig::default() };
    let cluster = start_with(config).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster
}

/// Mutation: in `Quorums`, let writers and readers count zones if the ingesters that they reach have enough of them.
#[test]
fn split_off_zone_hides_no_acknowledged_entry() {
    scenario(70, || async {
        let cluster = start_in_zones(&["a1", "a2", "b1", "c1", "d1"]).await;
        cluster.split(&["a1", "a2", "distributor-1"]);
        tokio::time::sleep(Duration::from_secs(7)).await;

        cluster.push(1, &cluster.entry_per_app()).await.unwrap();
        assert_eq!(cluster.query(Direction::Forward, NO_LIMIT).await.unwrap().len(), 6);
    });
}

#[test]
fn queries_and_deletes_survive_loss_of_zone() {
    scenario(71, || async {
        let cluster = start_in_zones(&["a1", "a2", "b1", "b2", "c1", "c2"]).await;
        cluster.push(0, &cluster.entry_per_app()).await.unwrap();
        cluster.crash("a1").await;
        cluster.crash("a2").await;
        tokio::time::sleep(Duration::from_secs(7)).await;

        cluster.push(0, &cluster.entry_per_app()).await.unwrap();
        cluster.delete_app(0).await.unwrap();
        assert_eq!(cluster.query(Direction::Forward, NO_LIMIT).await.unwrap().len(), 10);
    });
}

#[test]
fn entries_from_before_second_zone_are_not_hidden() {
    scenario(72, || async {
        let cluster = start_in_zones(&["a1", "a2", "a3"]).await;
        cluster.push(0, &cluster.entry_per_app()).await.unwrap();
        cluster.join("b1").await;
        tokio::time::sleep(Duration::from_secs(17)).await;

        cluster.split(&["a1", "a2", "a3"]);
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(cluster.query(Direction::Forward, NO_LIMIT).await.unwrap().len(), 6);
    });
}

/// Mutation: let the ingester ignore the zone that the distributor assumes.
#[test]
fn distributor_that_missed_change_of_zone_hides_no_entry() {
    scenario(73, || async {
        let cluster = start_in_zones(&["a1", "b1", "c1"]).await;
        cluster.stop_view_updates("distributor-1");
        cluster.crash("a1").await;
        cluster.move_to_zone("a1", "b");
        cluster.restart("a1").await;
        tokio::time::sleep(Duration::from_secs(10)).await;

        cluster.partition("distributor-1", "c1");
        cluster.push(1, &cluster.entry_per_app()).await.unwrap();
        cluster.crash("a1").await;
        cluster.crash("b1").await;
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(cluster.query(Direction::Forward, NO_LIMIT).await.unwrap().len(), 6);
    });
}
