//! Model test: two servers fail at random while the sender is stopped, killed and restarted.

use std::collections::VecDeque;

use super::*;

const BATCHES: usize = 60;

const OUTAGES: [(u16, &str); 7] = [
    (503, ""),
    (404, ""),
    (401, ""),
    (429, ""),
    (302, ""),
    (200, "<html>Sign in"),
    (400, "The plain HTTP request was sent to HTTPS port"),
];

fn below(limit: usize) -> usize {
    random() as usize % limit
}

/// Every valid entry is stored, or was evicted and counted while the other server stored it. Without restarts,
/// the counts are exact.
#[tokio::test(start_paused = true)]
async fn every_entry_is_stored_or_counted() {
    for seed in 0..48 {
        let _deterministic = Deterministic::enter(seed);
        let has_restarts = seed % 2 == 1;
        let max_spool_bytes = [1 << 20, 1500, 0][seed as usize % 3];
        let dir = tempfile::tempdir().unwrap();
        let servers = [&Server::with(|_| {}), &Server::with(|_| {})];
        let input: Vec<_> = (0..BATCHES).map(random_batch).collect();
        let fixture = deliver(&input, &servers, &spooling(dir.path(), max_spool_bytes), has_restarts).await;
        fixture.drain().await;
        assert_eq!(fixture.stop().await, Unsent::default());

        let lines: Vec<_> = input.iter().flat_map(decode).flat_map(|(_, lines)| lines).collect();
        let valid: BTreeSet<_> = lines.iter().filter(|line| !line.contains("invalid")).cloned().collect();
        let mut stored_anywhere = BTreeSet::new();
        for state in servers.map(|server| server.state()) {
            let stored: Vec<_> = state.stored.values().flatten().cloned().collect();
            let evicted = state.dropped.get(&DropReason::SpoolFull).copied().unwrap_or(0);
            assert!(stored.len() as u64 + evicted >= valid.len() as u64, "seed {seed}");
            assert!(evicted == 0 || max_spool_bytes < 1 << 20, "seed {seed}");
            if !has_restarts {
                assert_eq!(state.sent, stored.len() as u64, "seed {seed}");
                assert_eq!(
                    state.sent + state.dropped.values().sum::<u64>(),
                    lines.len() as u64,
                    "seed {seed}"
                );
                assert!(state.stored.values().all(|lines| lines.is_sorted()), "seed {seed}");
            }
            stored_anywhere.extend(stored);
        }
        assert_eq!(stored_anywhere, valid, "seed {seed}");
    }
}

/// Returns a batch of one of two tenants. Lines are unique, and ascend within each stream.
fn random_batch(batch: usize) -> Push {
    let tenant = ["", "t"][below(2)];
    let line = |index: usize| {
        let text = if below(10) == 0 { "invalid" } else { "valid" };
        (format!("{tenant}{}", index / 3), format!("{batch:03} {index} {text}"))
    };
    push(tenant, &(0..=below(9)).map(line).collect::<Vec<_>>())
}

/// Submits `input` like a job that tails a file: after a restart, it continues at the first batch whose receipt
/// had not completed. Returns once all receipts have completed, with both servers working.
async fn deliver(
    input: &[Push],
    servers: &[&Arc<Server>],
    settings: &SendSettings,
    has_restarts: bool,
) -> Fixture {
    let is_at_risk = Arc::new(AtomicBool::new(false));
    let start = || Fixture::start(servers, settings, InputKind::Rereadable(is_at_risk.clone()));
    let mut fixture = start();
    let mut acknowledged = 0;
    let mut receipts = VecDeque::<Receipt>::new();
    let inject_faults = async {
        loop {
            inject_fault(&mut servers[below(2)].state());
            is_at_risk.store(below(4) == 0, Ordering::Relaxed);
            sleep(Duration::from_millis(below(15_000) as u64)).await;
        }
    };
    let submit_all = async {
        while acknowledged < input.len() {
            if let Some(push) = input.get(acknowledged + receipts.len()) {
                receipts.push_back(fixture.producer.submit(vec![vec![push.clone()]; 2]).await.unwrap());
            }
            sleep(Duration::from_millis(below(1000) as u64)).await;
            if has_restarts && below(12) == 0 {
                if below(2) == 0 {
                    fixture.worker.abort();
                } else {
                    fixture.stop.cancel();
                }
                let _ = (&mut fixture.worker).await;
                fixture = start();
                acknowledged += receipts.drain(..).map_while(|mut receipt| receipt.try_recv().ok()).count();
            }
            while receipts.pop_front_if(|receipt| receipt.try_recv().is_ok()).is_some() {
                acknowledged += 1;
            }
        }
    };
    tokio::select! {
        biased;
        () = submit_all => {}
        () = inject_faults => {}
        () = sleep(600 * MINUTE) => panic!("delivery has stalled"),
    }
    for server in servers.iter() {
        repair(&mut server.state());
    }
    fixture
}

fn inject_fault(state: &mut State) {
    match below(8) {
        0 | 1 => state.outage = Some(OUTAGES[below(OUTAGES.len())]),
        2 => drop(state.throttled_streams.insert(format!("{}{}", ["", "t"][below(2)], below(3)))),
        3 => drop(state.refused_tenants.insert("t".into())),
        4 => state.size_limit = Some((40, 413, "")),
        5 => state.latency = Duration::from_millis(below(3000) as u64),
        _ => repair(state),
    }
}

fn repair(state: &mut State) {
    (state.outage, state.size_limit, state.latency) = (None, None, Duration::ZERO);
    state.throttled_streams.clear();
    state.refused_tenants.clear();
}
