use futures::FutureExt as _;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use skald_model::time::SECOND;

use super::*;

fn start(store: &Arc<InMemory>, incarnation: &str, predecessors: &[&str]) -> Presence {
    let predecessors = predecessors.iter().map(|name| (*name).to_owned()).collect();
    Presence::new(store.clone(), STANDALONE_IDENTITY, incarnation, predecessors)
}

fn floors(wals: &[LostWal]) -> Vec<Option<Timestamp>> {
    wals.iter().map(|wal| wal.unflushed.floor).collect()
}

#[tokio::test]
async fn successor_without_wal_learns_what_was_unflushed() {
    let store = Arc::new(InMemory::new());
    for (incarnation, second) in
        [("killed", 1), ("stopped", 2), ("flushed", 3), ("own", 4), ("own-killed", 5)]
    {
        let earlier = start(&store, incarnation, &[]);
        earlier.heartbeat().set_floor(Some(second * SECOND));
        earlier.heartbeat().write().await.unwrap();
        if !incarnation.ends_with("killed") {
            earlier.heartbeat().withdraw((incarnation != "flushed").then_some(second)).await.unwrap();
        }
    }
    let running = start(&store, "running", &[]);
    running.heartbeat().write().await.unwrap();

    let mut successor = start(&store, "new", &["own", "own-killed"]);
    successor.heartbeat().write().await.unwrap();
    let notes = successor.claim_identity().await.unwrap();
    assert_eq!(floors(&notes), [Some(2 * SECOND)]);
    assert_eq!(floors(&successor.silent_wals().await.unwrap()), [Some(SECOND), None]);
    assert!(successor.poll().await.unwrap().is_empty());

    running.heartbeat().write().await.unwrap();
    assert_eq!(successor.poll().await.unwrap(), ["running"]);
    let silent = successor.silent_wals().await.unwrap();
    for lost in notes.iter().chain(&silent) {
        successor.give_up(lost, 9 * SECOND).await.unwrap();
    }
    let periods = Registry::new(store.clone()).list_all().await.unwrap().lost_periods;
    assert_eq!(periods, [1, 2].map(|second| TimeRange::new(second * SECOND, 10 * SECOND)));
    assert!(!successor.has_silent());

    let stranger = Presence::new(store, "another", "first", Vec::new());
    let [own] = &stranger.notes().await.unwrap()[..] else { panic!("only the replayed note is left") };
    assert_eq!((own.other_identity.as_deref(), own.unflushed.since), (Some(STANDALONE_IDENTITY), Some(4)));
    successor.discard_own_notes().await.unwrap();
    assert_eq!(stranger.notes().await.unwrap(), []);
}

#[tokio::test]
async fn heartbeat_without_a_floor_stands_for_entries_of_any_age() {
    let store = Arc::new(InMemory::new());
    let path = Path::from(format!("{DIRECTORY}/{STANDALONE_IDENTITY}/killed{SUFFIX}"));
    store.put(&path, "1700000000\n".into()).await.unwrap();

    let mut successor = start(&store, "new", &[]);
    successor.claim_identity().await.unwrap();
    let [lost] = &successor.silent_wals().await.unwrap()[..] else { panic!("one process was killed") };
    assert_eq!((lost.unflushed.since, lost.period(0).start), (Some(1_700_000_000), 0));
}

#[tokio::test]
async fn withdrawn_heartbeat_stays_away() {
    let store = Arc::new(InMemory::new());
    let presence = start(&store, "a", &[]);
    presence.heartbeat().write().await.unwrap();
    presence.heartbeat().withdraw(None).await.unwrap();

    assert!(presence.heartbeat().write().now_or_never().is_none());
    assert!(processes(&store).await.unwrap().is_empty());
}

#[tokio::test]
async fn detects_running_clone_but_not_restart() {
    let store = Arc::new(InMemory::new());
    let mut original = start(&store, "a", &[]);
    assert!(original.poll().await.unwrap().is_empty());
    let mut clone = start(&store, "b", &["a"]);
    assert!(clone.poll().await.unwrap().is_empty());
    assert_eq!(original.poll().await.unwrap(), ["b"]);
    assert_eq!(clone.poll().await.unwrap(), ["a"]);
    clone.heartbeat().withdraw(None).await.unwrap();
    assert!(original.poll().await.unwrap().is_empty());
}

#[tokio::test]
async fn cluster_misses_a_standalone_wal_until_an_ingester_adopts_it() {
    let store = Arc::new(InMemory::new());
    for (incarnation, second) in [("killed", 1), ("stopped", 2)] {
        let earlier = start(&store, incarnation, &[]);
        earlier.heartbeat().set_floor(Some(second * SECOND));
        earlier.heartbeat().write().await.unwrap();
        if incarnation == "stopped" {
            earlier.heartbeat().withdraw(Some(second)).await.unwrap();
        }
    }
    let [killed, stopped] = [1, 2].map(|second| TimeRange::new(second * SECOND, 10 * SECOND));
    let recorded = async || Registry::new(store.clone()).list_all().await.unwrap().lost_periods;

    let unregistered = Presence::new(store.clone(), "ingester-a", "new", vec!["stopped".into()]);
    unregistered.discard_own_notes().await.unwrap();
    let wals = StandaloneWals::new(store.clone(), 9 * SECOND);
    assert_eq!(wals.periods().await.unwrap(), [killed, stopped]);

    wals.adopt(&["killed"], false).await.unwrap();
    assert_eq!((wals.periods().await.unwrap(), recorded().await), (vec![stopped], vec![]));
    wals.adopt(&["stopped"], true).await.unwrap();
    assert_eq!((wals.periods().await.unwrap(), recorded().await), (vec![], vec![stopped]));
}
