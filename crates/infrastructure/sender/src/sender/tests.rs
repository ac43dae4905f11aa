//! Tests of the sender against in-process servers, with a paused clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};

use http::HeaderMap;
use skald_model::push_report::PushReport;
use skald_runtime::{Deterministic, random};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;
use crate::Spool;
use crate::split::tests::{decode, push};

mod model;

const MINUTE: Duration = Duration::from_secs(60);

/// A server that deduplicates entries and rejects lines that contain `invalid`.
#[derive(Default)]
pub(super) struct Server(Mutex<State>);

#[derive(Default)]
struct State {
    /// The response to every request, if set.
    outage: Option<(u16, &'static str)>,
    latency: Duration,
    refused_tenants: BTreeSet<String>,
    throttled_streams: BTreeSet<String>,
    /// The size of lines above which a request gets the given response.
    size_limit: Option<(u64, u16, &'static str)>,
    /// Whether the server sends no reports, like Loki.
    is_loki: bool,
    /// The lines of each stream in order of arrival.
    stored: BTreeMap<String, Vec<String>>,
    requests: usize,
    sent: u64,
    dropped: BTreeMap<DropReason, u64>,
}

impl Server {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn with(configure: impl FnOnce(&mut State)) -> Arc<Self> {
        let server = Arc::new(Self::default());
        configure(&mut server.state());
        server
    }

    fn down() -> Arc<Self> {
        Self::with(|state| state.outage = Some((503, "")))
    }

    fn lines(&self, stream: &str) -> Vec<String> {
        self.state().stored.get(stream).cloned().unwrap_or_default()
    }
}

impl State {
    fn respond(&mut self, push: &Push) -> (u16, String) {
        self.requests += 1;
        let too_large = self.size_limit.filter(|(limit, ..)| push.bytes > *limit);
        let refusal = self.refused_tenants.contains(&push.tenant).then_some((401, "no org id"));
        if let Some((status, body)) =
            self.outage.or(refusal).or(too_large.map(|(_, status, body)| (status, body)))
        {
            return (status, body.into());
        }
        let mut report = PushReport::default();
        for ((stream, lines), index) in decode(push).into_iter().zip(0..) {
            if self.throttled_streams.contains(&stream) {
                report.throttled_streams.push(index);
                continue;
            }
            let stored = self.stored.entry(stream).or_default();
            for line in lines {
                if line.contains("invalid") {
                    report.invalid_entries += 1;
                } else if !stored.contains(&line) {
                    stored.push(line);
                }
            }
        }
        let (status, message) = match (report.throttled_streams.len(), report.invalid_entries) {
            (0, 0) => return (204, String::new()),
            (0, _) => (400, "timestamp too old"),
            _ => (429, "Maximum active stream limit exceeded"),
        };
        (status, if self.is_loki { message.into() } else { serde_json::to_string(&report).unwrap() })
    }
}

impl Destination for Server {
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse> {
        Box::pin(async move {
            let (status, body) = self.state().respond(push);
            let latency = self.state().latency;
            sleep(latency).await;
            PushResponse::new(status, &HeaderMap::new(), body.as_bytes())
        })
    }

    fn observe(&self, event: Event<'_>) {
        match event {
            Event::Sent { entries, .. } => self.state().sent += entries,
            Event::Dropped(dropped) => {
                *self.state().dropped.entry(dropped.reason).or_default() += dropped.entries;
            }
            _ => {}
        }
    }
}

/// A running sender with one producer.
struct Fixture {
    sender: Sender,
    producer: Producer,
    stop: CancellationToken,
    worker: JoinHandle<io::Result<Unsent>>,
}

impl Fixture {
    fn start(servers: &[&Arc<Server>], settings: &SendSettings, kind: InputKind) -> Self {
        let destination = |(server, index): (&&Arc<Server>, u32)| {
            let spool_dir = settings.spool_dir.as_ref().map(|dir| dir.join(index.to_string()));
            (Arc::clone(server) as Arc<dyn Destination>, SendSettings { spool_dir, ..settings.clone() })
        };
        let (sender, worker) = Sender::open(servers.iter().zip(0..).map(destination).collect());
        let producer = sender.producer("job", kind);
        let stop = CancellationToken::new();
        Self { sender, producer, worker: tokio::spawn(worker.run(stop.clone())), stop }
    }

    /// Submits one push to all destinations. Returns `None` if backpressure lasts for a minute.
    async fn submit(&mut self, push: Push) -> Option<Receipt> {
        timeout(MINUTE, self.producer.submit(vec![vec![push]; 2])).await.ok().flatten()
    }

    /// Submits each line as a batch of the stream `a`. Returns the number of lines accepted.
    async fn submit_lines(&mut self, lines: &[String]) -> usize {
        for (index, line) in lines.iter().enumerate() {
            if self.submit(push("", &[("a", line)])).await.is_none() {
                return index;
            }
        }
        lines.len()
    }

    async fn drain(&self) {
        timeout(60 * MINUTE, self.sender.drained()).await.unwrap();
    }

    async fn stop(self) -> Unsent {
        self.stop.cancel();
        self.worker.await.unwrap().unwrap()
    }
}

fn files() -> InputKind {
    InputKind::Rereadable(Arc::default())
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("line {index:03}")).collect()
}

/// Returns settings with memory for about ten batches.
pub(super) fn spooling(dir: &Path, max_spool_bytes: u64) -> SendSettings {
    SendSettings {
        spool_dir: Some(dir.into()),
        max_spool_bytes,
        max_memory_bytes: 10_000,
        ..SendSettings::default()
    }
}

#[tokio::test(start_paused = true)]
async fn outage_of_all_destinations_applies_backpressure_and_ends_promptly() {
    let dir = tempfile::tempdir().unwrap();
    let servers = [&Server::down(), &Server::down()];
    let mut fixture = Fixture::start(&servers, &spooling(dir.path(), 1 << 20), files());
    assert_eq!(fixture.submit_lines(&numbered(10)).await, 3);
    assert!(!Spool::exists(&dir.path().join("0")));
    for server in servers.iter() {
        server.state().outage = None;
    }
    sleep(Duration::from_secs(6)).await;
    // The submission that was waiting follows without further input.
    assert_eq!(servers.map(|server| server.lines("a")), [numbered(4), numbered(4)]);
}

#[tokio::test(start_paused = true)]
async fn dead_destination_spools_and_catches_up_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let settings = spooling(dir.path(), 1 << 20);
    let dead = Server::down();
    let healthy = Arc::default();
    let mut fixture = Fixture::start(&[&dead, &healthy], &settings, files());
    let started = Instant::now();
    assert_eq!(fixture.submit_lines(&numbered(30)).await, 30);
    fixture.submit(push("", &[("b", "last")])).await.unwrap().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(2));
    assert_eq!(healthy.lines("a"), numbered(30));
    assert_eq!(fixture.stop().await, Unsent { spooled: 31, discarded: 0 });

    dead.state().outage = None;
    Fixture::start(&[&dead, &healthy], &settings, files()).drain().await;
    assert_eq!((dead.lines("a"), healthy.state().sent), (numbered(30), 31));
    assert!(!Spool::exists(&dir.path().join("0")));
}

/// The spool is small, disabled, or unwritable. Another destination works, or the input is a pipe.
#[tokio::test(start_paused = true)]
async fn evicts_and_counts_oldest_batches_of_dead_destination() {
    for (name, max_bytes) in [("spool", 500), ("spool", 0), ("file", 1 << 20)] {
        for is_pipe in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("file"), "").unwrap();
            let settings = spooling(&dir.path().join(name), max_bytes);
            let dead = Server::down();
            let mut fixture = if is_pipe {
                Fixture::start(&[&dead], &settings, InputKind::Pipe)
            } else {
                Fixture::start(&[&dead, &Arc::default()], &settings, files())
            };
            assert_eq!(fixture.submit_lines(&numbered(50)).await, 50);
            dead.state().outage = None;
            fixture.drain().await;
            let stored = dead.lines("a");
            let dropped = dead.state().dropped.clone();
            assert_eq!(dropped, [(DropReason::SpoolFull, 50 - stored.len() as u64)].into());
            assert!(stored.ends_with(&numbered(50)[45..]), "{stored:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_destination_is_never_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let slow = Server::with(|state| state.latency = Duration::from_secs(3));
    let mut fixture = Fixture::start(&[&slow, &Arc::default()], &spooling(dir.path(), 200), files());
    assert_eq!(fixture.submit_lines(&numbered(50)).await, 50);
    fixture.drain().await;
    assert_eq!(slow.lines("a"), numbered(50));
}

#[tokio::test(start_paused = true)]
async fn keeps_batches_that_no_destination_has_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let refusing = || Server::with(|state| state.refused_tenants = [String::new()].into());
    let servers = [&refusing(), &refusing()];
    let mut fixture = Fixture::start(&servers, &spooling(dir.path(), 200), files());
    fixture.submit(push("other", &[("b", "x")])).await.unwrap().await.unwrap();
    assert!(fixture.submit_lines(&numbered(50)).await < 50);
    assert!(servers.iter().all(|server| server.state().dropped.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn spools_input_once_it_is_at_risk() {
    let dir = tempfile::tempdir().unwrap();
    let is_at_risk = Arc::new(AtomicBool::new(false));
    let kind = InputKind::Rereadable(is_at_risk.clone());
    let mut fixture = Fixture::start(&[&Server::down()], &spooling(dir.path(), 1 << 20), kind);
    let mut receipt = fixture.submit(push("", &[("a", "x")])).await.unwrap();
    assert!(timeout(MINUTE, &mut receipt).await.is_err());
    is_at_risk.store(true, Ordering::Relaxed);
    timeout(Duration::from_secs(1), receipt).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn throttled_stream_does_not_delay_others_and_stays_in_order() {
    for is_loki in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let server =
            Server::with(|state| (state.throttled_streams, state.is_loki) = (["b".into()].into(), is_loki));
        let mut fixture = Fixture::start(&[&server], &spooling(dir.path(), 1 << 20), files());
        for line in numbered(30) {
            fixture.submit(push("", &[("a", &line), ("b", &line)])).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(server.lines("a"), numbered(30));
        server.state().throttled_streams.clear();
        fixture.drain().await;
        assert_eq!(server.lines("b"), numbered(30));
        assert_eq!(server.state().sent, 60);
    }
}

#[tokio::test(start_paused = true)]
async fn retries_many_throttled_streams_at_bounded_rate() {
    let streams = numbered(300);
    let server = Server::with(|state| state.throttled_streams = streams.iter().cloned().collect());
    let mut fixture = Fixture::start(&[&server], &SendSettings::default(), files());
    let lines: Vec<_> = streams.iter().map(|stream| (stream, "x")).collect();
    fixture.submit(push("", &lines)).await.unwrap();
    server.state().throttled_streams.remove(&streams[200]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(server.lines(&streams[200]), ["x"]);
    assert!(server.state().requests <= 1 + 300 + 200);
}

/// Records of a stream that never gets through are scattered over all segments of the spool.
#[tokio::test(start_paused = true)]
async fn stuck_records_do_not_pin_the_spool() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::with(|state| state.throttled_streams = ["stuck".into()].into());
    let mut fixture = Fixture::start(&[&server], &spooling(dir.path(), 16_000), files());
    for line in numbered(40) {
        server.state().throttled_streams.insert("busy".into());
        let noise: String = (0..50).map(|_| format!("{:016x}", random())).collect();
        let receipt = fixture.submit(push("", &[("busy", &noise), ("stuck", &line)])).await.unwrap();
        timeout(MINUTE, receipt).await.unwrap().unwrap();
        server.state().throttled_streams.remove("busy");
        sleep(Duration::from_secs(6)).await;
    }
    server.state().throttled_streams.clear();
    fixture.drain().await;
    assert_eq!(server.lines("stuck"), numbered(40));
}

#[tokio::test(start_paused = true)]
async fn refused_tenant_does_not_block_tenants_later_in_the_input() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::with(|state| state.refused_tenants = [String::new()].into());
    let mut fixture = Fixture::start(&[&server], &spooling(dir.path(), 1 << 20), files());
    assert_eq!(fixture.submit_lines(&numbered(30)).await, 30);
    fixture.submit(push("other", &[("b", "x")])).await.unwrap().await.unwrap();
    assert_eq!(server.lines("b"), ["x"]);
    server.state().refused_tenants.clear();
    fixture.drain().await;
    assert_eq!(server.lines("a"), numbered(30));
}

#[tokio::test(start_paused = true)]
async fn splits_batches_that_can_never_succeed() {
    for (status, body) in [
        (413, ""),
        (500, "received message larger than max"),
        (429, "ingestion rate limit exceeded for user a (limit: 80 bytes/sec)"),
        (429, "ingestion rate limit exceeded for user a (limit: 9000 bytes/sec)"),
        (429, "Per stream rate limit exceeded (limit: 80 B/sec)"),
    ] {
        let server = Server::with(|state| state.size_limit = Some((100, status, body)));
        let mut fixture = Fixture::start(&[&server], &SendSettings::default(), files());
        let lines: Vec<_> = numbered(64).into_iter().map(|line| ("a", line)).collect();
        fixture.submit(push("", &lines)).await.unwrap().await.unwrap();
        assert_eq!(server.lines("a"), numbered(64), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn remembers_size_limit_and_drops_only_oversized_entry() {
    let server = Server::with(|state| state.size_limit = Some((100, 413, "")));
    let mut fixture = Fixture::start(&[&server], &SendSettings::default(), files());
    let lines: Vec<_> = numbered(64).into_iter().map(|line| ("a", line)).collect();
    fixture.submit(push("", &lines)).await.unwrap().await.unwrap();
    assert_eq!(server.state().requests, 3 + 8);
    let long = "x".repeat(2000);
    fixture.submit(push("", &[("b", "1"), ("b", &long), ("b", "2")])).await.unwrap().await.unwrap();
    assert_eq!(server.lines("b"), ["1", "2"]);
    assert_eq!(server.state().dropped, [(DropReason::Invalid, 1)].into());
}

#[tokio::test(start_paused = true)]
async fn passing_413_drops_nothing() {
    for (line_bytes, seconds) in [(10, 600), (5000, 4)] {
        let server = Server::with(|state| state.outage = Some((413, "")));
        let mut fixture = Fixture::start(&[&server], &SendSettings::default(), files());
        let lines: Vec<_> =
            numbered(8).into_iter().map(|line| ("a", line + &"x".repeat(line_bytes))).collect();
        let receipt = fixture.submit(push("", &lines)).await.unwrap();
        sleep(Duration::from_secs(seconds)).await;
        server.state().outage = None;
        receipt.await.unwrap();
        assert_eq!(server.lines("a").len(), 8);
    }
}

#[tokio::test(start_paused = true)]
async fn counts_only_entries_that_are_missing() {
    let server = Server::with(|state| state.throttled_streams = ["b".into()].into());
    let settings = SendSettings { drop_rate_limited: true, ..SendSettings::default() };
    let mut fixture = Fixture::start(&[&server], &settings, files());
    let lines = [("a", "invalid"), ("a", "1"), ("a", "2"), ("a", "3"), ("b", "1"), ("b", "2")];
    fixture.submit(push("", &lines)).await.unwrap().await.unwrap();
    assert_eq!(server.state().sent, 3);
    assert_eq!(server.state().dropped, [(DropReason::Invalid, 1), (DropReason::RateLimited, 2)].into());
}

#[tokio::test(start_paused = true)]
async fn drops_batch_after_max_attempts() {
    let server = Server::down();
    let mut fixture =
        Fixture::start(&[&server], &SendSettings { max_attempts: 3, ..SendSettings::default() }, files());
    fixture.submit(push("", &[("a", "x")])).await.unwrap().await.unwrap();
    assert_eq!(server.state().requests, 3);
    assert_eq!(server.state().dropped, [(DropReason::RetriesExhausted, 1)].into());
}
