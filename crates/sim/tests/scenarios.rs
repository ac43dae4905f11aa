//! One scenario for each rule that keeps the promises. Where a comment says how the code breaks the rule, that was tried,
//! and the scenario failed.

use std::time::Duration;

use skald_model::{Direction, Kind, TimeRange};
use skald_rpc::Ingester as _;
use skald_rpc::tasks::LogTask;
use skald_sim::compaction::settle_after;
use skald_sim::history::Entry;
use skald_sim::promises::{
    promise_1_acknowledged_is_never_lost, promise_3_what_is_stored_is_open, steady_state_stores_one_copy,
};
use skald_sim::{Cluster, NO_LIMIT, Setup, Volume, Weather, simulate};
use skald_storage::store::fault::{Fault, FaultConfig, Request};

const SECOND: i64 = 1_000_000_000;

/// Runs a scenario. One that does not end within a simulated hour hangs.
fn scenario<F: Future<Output = ()>>(seed: u64, work: impl FnOnce() -> F) {
    let ended = simulate(seed, || tokio::time::timeout(Duration::from_secs(3600), Box::pin(work())));
    assert!(ended.is_ok(), "the scenario hangs");
}

async fn start() -> Cluster {
    Box::pin(Cluster::start(Setup::default())).await
}

async fn sleep(seconds: f64) {
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
}

/// Queries everything; the answer must be right.
async fn see_all(cluster: &Cluster) -> usize {
    let seen = cluster.query(Direction::Forward, NO_LIMIT).await.expect("an answer").len();
    cluster.count().await.expect("an answer");
    assert_eq!(cluster.broken(), [""; 0]);
    seen
}

async fn flush_all(cluster: &Cluster) {
    let names = cluster.running();
    let flushes = names.iter().map(|name| cluster.flush(name));
    for flushed in futures::future::join_all(flushes).await {
        flushed.expect("a flush");
    }
}

/// Checks that the table has everything in good order, and returns its rows.
async fn all_is_stored(cluster: &Cluster) -> Vec<Entry> {
    let (history, stored) = (cluster.history(), cluster.stored().await);
    cluster.check(promise_3_what_is_stored_is_open(&history, &stored));
    let stored = stored.expect("blocks that can be read");
    cluster.check(promise_1_acknowledged_is_never_lost(&history, &stored));
    assert_eq!(cluster.broken(), [""; 0]);
    stored
}

async fn all_is_stored_once(cluster: &Cluster) {
    let stored = all_is_stored(cluster).await;
    cluster.check(steady_state_stores_one_copy(&cluster.history(), &stored));
    assert_eq!(cluster.broken(), [""; 0]);
}

/// Rule 2. Broken if a commit is tried again with the snapshot from before the failed try (`!tried` in `commit_in_turn` of
/// `storage/src/table/commit.rs`).
#[test]
fn rule_2_a_failed_commit_may_have_happened() {
    scenario(2, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        for faults in cluster.fault_handles() {
            faults.arm(Request::Put, "_delta_log/", Fault::Lost);
        }
        let flushed = tokio::time::timeout(Duration::from_secs(12), flush_all(&cluster)).await;
        assert!(flushed.is_ok(), "whoever reads the log knows that its commit has happened");
        all_is_stored_once(&cluster).await;
        see_all(&cluster).await;
    });
}

/// Rule 3. Broken if the view leaves out ingesters without tokens (`View::new` of `cluster/src/topology.rs`): the query
/// lacked all six entries.
#[test]
fn rule_3_reads_ask_whoever_may_hold_what_the_table_lacks() {
    scenario(3, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        for name in ["d", "e", "f"] {
            cluster.join(name).await;
        }
        for name in ["a", "b", "c"] {
            cluster.give_up_place(name);
        }
        sleep(5.0).await;
        assert_eq!(see_all(&cluster).await, 6);
    });
}

/// Rule 3. Broken if absent ingesters do not count as lacking (in `Replicas::is_sure` of `frontend/src/replicas.rs`).
#[test]
fn rule_3_reads_are_refused_when_too_many_are_lacking() {
    scenario(4, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        cluster.cut("distributor-0", "c");
        cluster.push(0, &cluster.one_for_each()).await.expect("a quorum has it");
        cluster.crash("a").await;
        sleep(7.0).await;
        assert_eq!(see_all(&cluster).await, 12, "one of those who have it is left");
        cluster.crash("b").await;
        sleep(7.0).await;
        let refused =
            cluster.query(Direction::Forward, NO_LIMIT).await.expect_err("c alone does not know all");
        assert_eq!(refused.kind, Kind::Unavailable);
        cluster.restart("b").await;
        sleep(7.0).await;
        assert_eq!(see_all(&cluster).await, 12);
    });
}

/// Rule 4. Broken if ingesters answer whatever version is asked for (`version < released` in `visible_at` of
/// `ingester/src/tenant/sealed.rs`).
#[test]
fn rule_4_snapshots_too_old_are_refused() {
    scenario(5, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        flush_all(&cluster).await;
        let task = LogTask {
            tenant: skald_model::TenantId::new("t").expect("a good name"),
            query: "{app=~\".+\"}".into(),
            range: TimeRange::ALL,
            direction: Direction::Forward,
            limit: NO_LIMIT,
            max_bytes: u64::MAX,
            removals: None,
        };
        for name in cluster.running() {
            let answer = cluster.ingester(&name).expect("it runs").query_logs(task.clone(), -1).await;
            assert_eq!(answer.expect_err("these have left memory").kind, Kind::SnapshotTooOld);
        }
        // A query that is overtaken by flushes starts over and is right.
        cluster.set_weather(Weather { slow: 1.0, ..Weather::default() });
        for _ in 0..5 {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            let (seen, ()) =
                futures::join!(cluster.query(Direction::Backward, NO_LIMIT), flush_all(&cluster));
            assert!(seen.is_ok());
            assert_eq!(cluster.broken(), [""; 0]);
        }
    });
}

/// Rule 5. Broken if ingesters accept any stamp (`check_stamp` in `ingester/src/service.rs`).
#[test]
fn rule_5_stamps_of_clocks_that_lie_are_refused() {
    scenario(6, || async {
        let cluster = start().await;
        cluster.distributor_clock().deviate(-40 * SECOND);
        let entries = cluster.one_for_each();
        let refused = cluster.push(0, &entries).await.expect_err("an epoch that has long ended");
        assert_eq!(refused.kind, Kind::Unavailable, "to be tried again");
        assert_eq!(see_all(&cluster).await, 0);
        // Within an epoch clocks may differ.
        cluster.distributor_clock().deviate(-20 * SECOND);
        cluster.push(0, &entries).await.expect("an acknowledgement");
        flush_all(&cluster).await;
        cluster.check(steady_state_stores_one_copy(&cluster.history(), &all_is_stored(&cluster).await));
        assert_eq!((see_all(&cluster).await, cluster.stored().await.expect("the table").len()), (6, 6));
    });
}

/// Returns the numbers of the entries that a query sees, whatever the promises about undeleted entries say.
async fn seen(cluster: &Cluster) -> Vec<u64> {
    let mut seen: Vec<u64> = cluster
        .query(Direction::Forward, NO_LIMIT)
        .await
        .expect("an answer")
        .iter()
        .map(|e| e.number)
        .collect();
    seen.sort_unstable();
    let counted = cluster.count().await.expect("an answer").values().sum::<u64>();
    assert_eq!(counted, seen.len() as u64, "what is counted is what is seen");
    seen
}

fn numbers(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|e| e.number).collect()
}

/// Rule 6. In the table, in memory, on two of three ingesters, over crashes and flushes: deleted entries stay deleted, and
/// later ones stay. Broken if ingesters do not hear of the request (`spec` in `removal/src/rules.rs`).
#[test]
fn rule_6_deletes_stay_deleted() {
    scenario(12, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        flush_all(&cluster).await;
        cluster.cut("distributor-0", "c");
        cluster.push(0, &cluster.one_for_each()).await.expect("a quorum has it");
        cluster.heal();
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        assert_eq!(seen(&cluster).await.len(), 18);

        cluster.delete(r#"{app=~".+"}"#).await.expect("an acceptance");
        assert_eq!(seen(&cluster).await, [] as [u64; 0]);
        for name in ["a", "b", "c"] {
            cluster.crash(name).await;
            cluster.restart(name).await;
        }
        sleep(7.0).await;
        assert_eq!(seen(&cluster).await, [] as [u64; 0], "nothing comes back from the logs");
        let later = cluster.one_for_each();
        cluster.push(0, &later).await.expect("an acknowledgement");
        assert_eq!(seen(&cluster).await, numbers(&later));
        flush_all(&cluster).await;
        assert_eq!(seen(&cluster).await, numbers(&later));

        // Once the request cannot be cancelled any more, entries in memory that it concerns are not even written.
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        cluster.delete(r#"{app=~".+"}"#).await.expect("an acceptance");
        sleep(31.0).await;
        flush_all(&cluster).await;
        assert_eq!(seen(&cluster).await, [] as [u64; 0]);
        for name in ["a", "b", "c"] {
            cluster.crash(name).await;
            cluster.restart(name).await;
        }
        sleep(7.0).await;
        assert_eq!(seen(&cluster).await, [] as [u64; 0]);
    });
}

/// Rule 6. Entries that are pushed again after they were deleted are there, without any query in between: those whose first
/// copies are in memory, and those whose first copies are in the table. Broken if the first copy of two stays (`renew` in
/// `ingester/src/segment/rows.rs`): the second one was deleted with it.
#[test]
fn rule_6_what_is_pushed_again_after_a_delete_stays() {
    for is_flushed in [false, true] {
        scenario(18, || async {
            let cluster = start().await;
            let (entries, others) = (cluster.new_entries(1, 3), cluster.one_for_each());
            cluster.push(0, &[&entries[..], &others].concat()).await.expect("an acknowledgement");
            if is_flushed {
                flush_all(&cluster).await;
            }
            cluster.delete_app(1).await.expect("an acceptance");
            // One of the ingesters does not hear of the second push.
            cluster.cut("distributor-1", "c");
            cluster.push(1, &entries).await.expect("a quorum has it");
            cluster.heal();
            assert_eq!(see_all(&cluster).await, 8);
            for name in ["a", "b", "c"] {
                cluster.crash(name).await;
                cluster.restart(name).await;
            }
            sleep(7.0).await;
            assert_eq!(see_all(&cluster).await, 8, "the logs have both copies");
            flush_all(&cluster).await;
            assert_eq!(see_all(&cluster).await, 8);
            sleep(31.0 + settle_after().as_secs_f64()).await;
            assert!(cluster.compact("compactor-0", settle_after(), Duration::from_secs(600)).await);
            assert_eq!(see_all(&cluster).await, 8, "the request was carried out, and the entries are there");
        });
    }
}

/// Rule 6. A compactor removes the entries from the table, and no later ones. Broken if every row stays (`verdict` of
/// `RemovalRules` in `removal/src/rewrite.rs`): queries showed all of them again.
#[test]
fn rule_6_what_is_deleted_leaves_the_table() {
    scenario(15, || async {
        let cluster = start().await;
        for _ in 0..3 {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            flush_all(&cluster).await;
        }
        // This concerns rows and not whole blocks, so the compactor has to look into them.
        cluster.delete(r#"{app=~".+"} |~ ".""#).await.expect("an acceptance");
        sleep(2.0).await;
        let later = cluster.one_for_each();
        cluster.push(0, &later).await.expect("an acknowledgement");
        flush_all(&cluster).await;
        assert_eq!(seen(&cluster).await, numbers(&later));
        sleep(30.0 + settle_after().as_secs_f64()).await;
        for _ in 0..2 {
            assert!(cluster.compact("compactor-0", settle_after(), Duration::from_secs(600)).await);
            assert_eq!(seen(&cluster).await, numbers(&later));
        }
        let stored = cluster.stored().await.expect("blocks that can be read");
        assert_eq!(stored.len(), later.len(), "nothing else is left");
        for name in ["a", "b", "c"] {
            cluster.crash(name).await;
            cluster.restart(name).await;
        }
        sleep(100.0).await;
        assert_eq!(seen(&cluster).await, numbers(&later));
    });
}

/// Rule 6, and each entry is written once. A delete request is carried out on blocks whose lists of pushes a replica still
/// needs, and the replica finds the lists afterwards. Broken if the rewrite drops the list (`is_in_place` of
/// `storage/src/rewrite.rs` is false): the replica wrote its copies again.
#[test]
fn rule_6_deletes_do_not_wait_for_lists() {
    scenario(17, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        cluster.freeze("c", true);
        let flushes = ["a", "b"].map(|name| cluster.flush(name));
        let _ = tokio::time::timeout(Duration::from_secs(8), futures::future::join_all(flushes)).await;
        cluster.delete_app(1).await.expect("an acceptance");
        sleep(31.0).await;
        assert!(cluster.compact("compactor-0", settle_after(), Duration::from_secs(600)).await);
        let stored = cluster.stored().await.expect("blocks that can be read");
        assert!(stored.iter().all(|e| e.app != 1), "{stored:?}");
        cluster.freeze("c", false);
        flush_all(&cluster).await;
        all_is_stored_once(&cluster).await;
        assert_eq!(see_all(&cluster).await, 5);
    });
}

/// Rule 6. If a request is cancelled in time, its entries were never gone. Broken in the same way as
/// `rule_6_deletes_stay_deleted`.
#[test]
fn rule_6_a_delete_that_is_taken_back_leaves_everything() {
    scenario(13, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        let id = cluster.delete(r#"{app=~".+"}"#).await.expect("an acceptance");
        assert_eq!(seen(&cluster).await, [] as [u64; 0]);
        flush_all(&cluster).await;
        cluster.cancel_delete(&id).await.expect("a cancellation");
        assert_eq!(seen(&cluster).await.len(), 6);
        all_is_stored_after_a_delete(&cluster).await;
    });
}

/// Rule 10. Remembered answers name the version of the table, the deleted entries, and the expired ones. Broken if one of
/// them is left out (`TableKey` of `frontend/src/table_cache.rs`): without the version later flushes were lacking, without
/// the others expired entries were shown.
#[test]
fn rule_10_what_is_remembered_names_what_it_depends_on() {
    scenario(16, || async {
        // The scenario begins an hour after midnight, so that all entries are of one day.
        let start = Setup::default().start + 3600 * SECOND;
        let setup = Setup { start, retention: Duration::from_secs(300), ..Setup::default() };
        let cluster = Box::pin(Cluster::start(setup)).await;
        // The blocks have the same times, so that queries do not differ by those.
        let (old, new) = (cluster.now() - 200 * SECOND, cluster.now());
        let rounds: [(&[usize], &[usize], &[&str]); 2] = [
            (&[0, 2], &[3, 4, 5], &["a", "c", "d", "e", "f"]),
            (&[1], &[5], &["a", "b", "c", "d", "e", "f"]),
        ];
        for (olds, news, known) in rounds {
            let at = |apps: &[usize], time| apps.iter().map(|app| cluster.new_entry_at(*app, time)).collect();
            let entries: [Vec<Entry>; 2] = [at(olds, old), at(news, new)];
            cluster.push(0, &entries.concat()).await.expect("an acknowledgement");
            flush_all(&cluster).await;
            for _ in 0..2 {
                assert_eq!(cluster.apps().await.expect("an answer"), known);
            }
        }
        let id = cluster.delete(r#"{app="b"}"#).await.expect("an acceptance");
        assert_eq!(cluster.apps().await.expect("an answer"), ["a", "c", "d", "e", "f"]);
        cluster.cancel_delete(&id).await.expect("a cancellation");
        assert_eq!(cluster.apps().await.expect("an answer"), ["a", "b", "c", "d", "e", "f"]);
        // Nobody writes any more, and the table stays at its version.
        sleep(200.0).await;
        assert_eq!(cluster.apps().await.expect("an answer"), ["d", "e", "f"]);
    });
}

/// Waits until the table has everything; queries may be right not to show it.
async fn all_is_stored_after_a_delete(cluster: &Cluster) {
    let stored = cluster.stored().await.expect("blocks that can be read");
    promise_1_acknowledged_is_never_lost(&cluster.history(), &stored).expect("nothing is lost");
}

/// Each entry is written once. Broken if replicas take over at once (`TakeoverTime::has_passed` of `ingester/src/writers.rs`
/// is always true).
#[test]
fn a_slow_writer_is_waited_for() {
    scenario(7, || async {
        let cluster = start().await;
        for _ in 0..5 {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            sleep(4.0).await;
        }
        // The epoch ends by itself, and uses up all of its time.
        cluster.set_weather(Weather { slow: 0.3, ..Weather::default() });
        sleep(90.0).await;
        all_is_stored_once(&cluster).await;
        see_all(&cluster).await;
    });
}

/// Each entry is written at all. Broken if only the writer writes (`is_due` in `next_part` of
/// `ingester/src/tenant/sealed.rs` holds for rank 0 alone).
#[test]
fn what_its_writer_never_got_others_write() {
    scenario(12, || async {
        let cluster = start().await;
        for missing in ["a", "b", "c"] {
            cluster.cut("distributor-0", missing);
            cluster.push(0, &cluster.one_for_each()).await.expect("a quorum has it");
            cluster.heal();
        }
        sleep(200.0).await;
        all_is_stored_once(&cluster).await;
        assert_eq!(see_all(&cluster).await, 18);
    });
}

/// The ring goes on without the dead ingester, and the next one is the writer.
#[test]
fn what_a_dead_writer_did_not_write_others_do() {
    scenario(8, || async {
        let cluster = start().await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        cluster.crash("b").await;
        sleep(120.0).await;
        all_is_stored_once(&cluster).await;
        cluster.restart("b").await;
        sleep(120.0).await;
        all_is_stored_once(&cluster).await;
        see_all(&cluster).await;
    });
}

/// No replica trusts that another one has written its entries. Broken if a block covers all of a stream of which it has some
/// entries (`cover` in `ingester/src/tenant/pending.rs`).
#[test]
fn a_replica_does_not_let_go_of_what_the_writer_did_not_have() {
    scenario(9, || async {
        let cluster = start().await;
        for missing in ["a", "b", "c"] {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            cluster.cut("distributor-0", missing);
            cluster.push(0, &cluster.one_for_each()).await.expect("a quorum has it");
            cluster.heal();
        }
        sleep(5.0).await;
        flush_all(&cluster).await;
        all_is_stored(&cluster).await;
        assert_eq!(see_all(&cluster).await, 36);
    });
}

/// Entries that the table lacks are replayed. Broken if the table is told that everything up to the last written entry is
/// covered (`PartCoverage::Partial` in `next_part` of `ingester/src/tenant/sealed.rs`).
#[test]
fn what_is_not_covered_is_replayed() {
    scenario(10, || async {
        let cluster = start().await;
        cluster.cut("distributor-0", "c");
        cluster.push(0, &cluster.one_for_each()).await.expect("a quorum has it");
        cluster.heal();
        // The ingester writes the streams that it is the writer of, and no others yet.
        let flushed = tokio::time::timeout(Duration::from_secs(1), cluster.flush("a")).await;
        assert!(flushed.is_err(), "others have not written theirs");
        cluster.crash("a").await;
        cluster.restart("a").await;
        cluster.lose("b").await;
        sleep(7.0).await;
        assert_eq!(see_all(&cluster).await, 6);
        flush_all(&cluster).await;
        all_is_stored(&cluster).await;
    });
}

/// With one of two replicas gone, the table is the second place. Then the other one may be lost, too, even with its disk.
/// Broken if an ingester answers before the table has the push (without `until_written` in `ingester/src/service.rs`).
#[test]
fn with_one_of_two_gone_pushes_are_written_through() {
    scenario(19, || async {
        let setup = Setup { members: vec!["a", "b"], replication_factor: 2, ..Setup::default() };
        let cluster = Box::pin(Cluster::start(setup)).await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement by both");
        cluster.crash("b").await;
        for round in 0..20 {
            // Several clients come at once, and the reader looks in between.
            let pushes = (0..4).map(|n| {
                let (cluster, entries) = (cluster.clone(), cluster.one_for_each());
                async move { cluster.push(n % 2, &entries).await }
            });
            for pushed in futures::future::join_all(pushes).await {
                pushed.expect("an acknowledgement by the table");
            }
            assert_eq!(see_all(&cluster).await, 6 + (round + 1) * 24);
        }
        cluster.lose("a").await;
        cluster.restart("b").await;
        sleep(7.0).await;
        assert_eq!(see_all(&cluster).await, 6 + 20 * 24);
        flush_all(&cluster).await;
        all_is_stored(&cluster).await;
    });
}

/// If the store fails, too, there is no second place: the push is refused in time, and can be repeated.
#[test]
fn without_a_second_place_pushes_are_refused() {
    scenario(20, || async {
        let faults = FaultConfig { error: 1.0, ..FaultConfig::default() };
        let setup = Setup { members: vec!["a", "b"], replication_factor: 2, faults, ..Setup::default() };
        let cluster = Box::pin(Cluster::start(setup)).await;
        cluster.crash("b").await;
        sleep(7.0).await;
        let entries = cluster.one_for_each();
        cluster.set_faults(true);
        let begun = cluster.now();
        let refused = cluster.push(0, &entries).await.expect_err("no second place");
        assert_eq!(refused.kind, Kind::Unavailable);
        assert!(cluster.now() - begun < 10 * SECOND, "before the client gives up");
        cluster.set_faults(false);
        cluster.push(0, &entries).await.expect("an acknowledgement by the table");
        assert_eq!(see_all(&cluster).await, 6);
    });
}

/// A lost disk takes no acknowledged entry with it.
#[test]
fn a_lost_disk_loses_nothing() {
    scenario(11, || async {
        let cluster = start().await;
        cluster.join("d").await;
        cluster.push(1, &cluster.one_for_each()).await.expect("an acknowledgement");
        cluster.lose("a").await;
        cluster.push(1, &cluster.one_for_each()).await.expect("a spare takes its place");
        sleep(200.0).await;
        assert_eq!(cluster.dead(), [""; 0], "its record has gone");
        all_is_stored(&cluster).await;
        assert_eq!(see_all(&cluster).await, 12);
    });
}

/// Rule 1. Two compactors believe that they own the table, while entries are flushed and queried. Broken if rewrites commit
/// whatever has changed since the snapshot that they began with (`Standing::Conflict` in `RewriteCommit::standing` of
/// `storage/src/table/commit.rs`): the table had entries twice.
#[test]
fn rule_1_compactors_exclude_each_other() {
    scenario(12, || async {
        let cluster = start().await;
        for _ in 0..4 {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            flush_all(&cluster).await;
        }
        sleep(settle_after().as_secs_f64() + 1.0).await;
        let newer = async {
            cluster.push(1, &cluster.one_for_each()).await.expect("an acknowledgement");
            flush_all(&cluster).await;
        };
        let compact = |name| cluster.compact(name, settle_after(), Duration::from_secs(600));
        let (first, second, seen, ()) =
            futures::join!(compact("compactor-0"), compact("compactor-1"), see_all(&cluster), newer);
        assert!(first && second && seen >= 24);
        all_is_stored_once(&cluster).await;
        assert_eq!(see_all(&cluster).await, 30);
    });
}

/// Rule 2. Broken if the new files are deleted after any failed commit (`matches!(error, table::Error::Conflict { .. })` in
/// `carry_out` of `compactor/src/work.rs`): the table then named files that were gone.
#[test]
fn rule_2_a_rewrite_whose_answers_are_lost_may_have_happened() {
    scenario(13, || async {
        let cluster = start().await;
        for _ in 0..3 {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            flush_all(&cluster).await;
        }
        sleep(settle_after().as_secs_f64() + 1.0).await;
        let (done, ()) =
            futures::join!(cluster.compact("compactor-0", settle_after(), Duration::from_secs(600)), async {
                // The compactor's way to the store is the newest.
                let faults = cluster.fault_handles().pop().expect("ways to the store");
                (0..1000).for_each(|_| faults.arm(Request::Put, "_delta_log/", Fault::Lost));
                while faults.counts().lost == 0 {
                    sleep(0.005).await;
                }
                (0..1000).for_each(|_| faults.arm(Request::Get, "_delta_log/", Fault::Error));
            });
        assert!(!done, "it could not know what became of its commit");
        all_is_stored_once(&cluster).await;
        assert_eq!(see_all(&cluster).await, 18);
        assert!(cluster.compact("compactor-1", settle_after(), Duration::from_secs(600)).await);
        all_is_stored_once(&cluster).await;
    });
}

/// Each entry is written once. A slow replica finds the list of its entries as long as the compactor leaves it alone. Broken
/// by a compactor that does not wait (`Duration::ZERO` instead of `settle_after()`): the replicas wrote their copies.
#[test]
fn lists_stay_as_long_as_a_replica_may_need_them() {
    scenario(14, || async {
        let cluster = start().await;
        for _ in 0..3 {
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            // One replica comes after the other, as if the others slept.
            cluster.freeze("c", true);
            let flushes = ["a", "b"].map(|name| cluster.flush(name));
            let _ = tokio::time::timeout(Duration::from_secs(8), futures::future::join_all(flushes)).await;
            cluster.compact("compactor-0", settle_after(), Duration::from_secs(600)).await;
            cluster.freeze("c", false);
            flush_all(&cluster).await;
            all_is_stored_once(&cluster).await;
        }
        see_all(&cluster).await;
        sleep(settle_after().as_secs_f64() + 1.0).await;
        assert!(cluster.compact("compactor-0", settle_after(), Duration::from_secs(600)).await);
        all_is_stored(&cluster).await;
        assert_eq!(see_all(&cluster).await, 18);
    });
}

async fn push_and_flush(cluster: &Cluster, pushes: usize) {
    sleep(10.0).await;
    for _ in 0..pushes {
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
    }
    flush_all(cluster).await;
    see_all(cluster).await;
}

/// Broken if all incarnations have the same id (`Lineage::begin`).
#[test]
fn a_restored_volume_loses_no_later_push() {
    scenario(40, || async {
        let cluster =
            Box::pin(Cluster::start(Setup { members: vec!["a"], replication_factor: 1, ..Setup::default() }))
                .await;
        cluster.crash("a").await;
        cluster.restart("a").await;
        push_and_flush(&cluster, 3).await;
        cluster.replace_volume("a", Volume::Snapshot).await;
        cluster.restart("a").await;
        push_and_flush(&cluster, 1).await;
        all_is_stored_once(&cluster).await;
    });
}

/// Broken if all incarnations have the same id (`Lineage::begin`).
#[test]
fn two_processes_with_clones_of_one_volume_lose_nothing() {
    scenario(41, || async {
        let cluster =
            Box::pin(Cluster::start(Setup { members: vec!["a"], replication_factor: 1, ..Setup::default() }))
                .await;
        cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
        cluster.crash("a").await;
        cluster.clone_volume("a", "b");
        cluster.restart("a").await;
        cluster.restart("b").await;
        push_and_flush(&cluster, 3).await;
        push_and_flush(&cluster, 1).await;
        all_is_stored(&cluster).await;
    });
}

/// Broken if `Lineage::continues` is always true.
#[test]
fn a_replica_does_not_vouch_for_a_log_that_it_lost() {
    for volume in [Volume::Empty, Volume::Snapshot] {
        scenario(42, || async move {
            let cluster = Box::pin(Cluster::start(Setup {
                members: vec!["a", "b"],
                replication_factor: 2,
                ..Setup::default()
            }))
            .await;
            cluster.push(0, &cluster.one_for_each()).await.expect("an acknowledgement");
            cluster.crash("a").await;
            cluster.replace_volume("b", volume).await;
            cluster.restart("b").await;
            sleep(10.0).await;
            assert_eq!(
                cluster.count().await.expect_err("no replica has the entries").kind,
                Kind::Unavailable
            );
            cluster.restart("a").await;
            sleep(180.0).await;
            cluster.crash("a").await;
            assert!(see_all(&cluster).await > 0);
        });
    }
}
