//! Fault injection test for the ruler: ruler crashes, query frontend outages, failing endpoints, and late,
//! out-of-order log lines.
//!
//! Every alert must start and resolve at the same timestamps as with a single uninterrupted ruler.
//! Eventually, every Alertmanager must have the final state of each alert, and the remote write endpoint must
//! have every sample.
//!
//! `SKALD_RULER_SEED=7 SKALD_RULER_SECONDS=300` runs one seed with five minutes of faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use futures::TryStreamExt as _;
use object_store::memory::InMemory;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use parking_lot::Mutex;
use prometheus::Registry;
use prost::Message as _;
use serde_json::Value;
use skald_cluster::{Ownership, Role, Topology, View};
use skald_model::{Error, LabelPolicy, Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::rules::{RuleGroup, parse_group};
use skald_ruler::store::{BucketRuleStore, RuleStore as _};
use skald_ruler::{Config, Dependencies, QueryClient, QueueConfig, Ruler, Sample, WriteClientConfig};
use skald_runtime::{Clock as _, SystemClock, Tasks};
use tokio::runtime::Runtime;

/// One millisecond. All durations in this file are in nanoseconds.
const MS: i64 = 1_000_000;
const INTERVAL: i64 = 400 * MS;
const HOLD_DURATION: i64 = 800 * MS;
/// The range of the rules' `count_over_time` queries.
const RANGE: i64 = 500 * MS;
const LINE_INTERVAL: i64 = 20 * MS;
/// How far the rules shift their queries into the past. Each line arrives after a random delay below this
/// value, so lines arrive out of order, but in time for the query.
const QUERY_OFFSET: i64 = 250 * MS;
/// The ruler sets the `endsAt` of a firing alert to four times this delay after the evaluation, and that of a
/// resolved alert to the evaluation itself. Four times this value is not a multiple of `INTERVAL`, so the
/// test can tell the two apart: only a resolved alert ends on an evaluation timestamp.
const RESEND_DELAY: i64 = 1_030 * MS;
/// The number of alerts. Each has its own rule group, and watches the logs of its own simulated application.
const ALERTS: usize = 6;
const RULERS: usize = 3;
const ALERTMANAGERS: usize = 2;
const DEFAULT_FAULT_DURATION: i64 = 10_000 * MS;
/// After the faults end, all applications log for this long and then stop, so that every alert fires and
/// resolves.
const ALL_FIRING_DURATION: i64 = 3_000 * MS;

const TIMEOUT: i64 = 60_000 * MS;

/// An alert's `(startsAt, endsAt)`.
type AlertSpan = (Timestamp, Timestamp);

/// The simulated logs, fault schedule and observed output for one seed.
struct Simulation {
    seed: u64,
    start: Timestamp,
    /// When faults are injected, relative to `start`. Set once every group's initial state is persisted.
    fault_window: OnceLock<Range<i64>>,
    /// The timestamps of the successful queries, per alert.
    queried: Mutex<BTreeMap<usize, BTreeSet<Timestamp>>>,
    /// The received notifications in order, keyed by `(Alertmanager, alert)`.
    notifications: Mutex<BTreeMap<(usize, usize), Vec<AlertSpan>>>,
    /// The received samples, keyed by `(alert, timestamp in milliseconds)`.
    samples: Mutex<BTreeMap<(usize, i64), f64>>,
}

/// A Prometheus remote write request.
#[derive(Clone, PartialEq, prost::Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Series {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<ProtoSample>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ProtoSample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

impl Simulation {
    /// Returns a pseudorandom number determined by the seed, `salt` and `index`. Each kind of decision passes
    /// its own arbitrary `salt`, so that the decisions are independent of each other.
    fn random(&self, salt: u64, index: i64) -> u64 {
        // The finalizer of SplitMix64.
        let mut x =
            (self.seed ^ (salt << 48)).wrapping_add((index as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    fn elapsed(&self) -> i64 {
        SystemClock.now() - self.start
    }

    fn fault_window(&self) -> Range<i64> {
        let never = i64::MAX - ALL_FIRING_DURATION;
        self.fault_window.get().cloned().unwrap_or(never..never)
    }

    /// Returns `true` if a component should fail now. The fault window is divided into slots of 400 ms, and
    /// each slot fails with a probability of `1 / one_in`. `salt` distinguishes the components.
    fn should_fail(&self, salt: u64, one_in: u64) -> bool {
        let time = self.elapsed();
        self.fault_window().contains(&time) && self.random(salt, time / (400 * MS)).is_multiple_of(one_in)
    }

    /// Returns `true` if the alert's application emits lines at `time`, relative to `start`.
    fn is_logging(&self, alert: usize, time: i64) -> bool {
        let faults_end = self.fault_window().end;
        if time >= faults_end {
            return time < faults_end + ALL_FIRING_DURATION;
        }
        // Each application is silent in about a third of the 1.4 s slots.
        !self.random(100 + alert as u64, time / (1_400 * MS)).is_multiple_of(3)
    }

    /// Counts the application's lines in the query range that ends at `time`, excluding lines that arrive
    /// after `now`.
    fn count_lines(&self, alert: usize, time: Timestamp, now: Timestamp) -> usize {
        let time = time - self.start;
        let now = now.saturating_sub(self.start);
        let line_indexes = (time - RANGE).div_euclid(LINE_INTERVAL) + 1..=time.div_euclid(LINE_INTERVAL);
        let has_arrived = |line: &i64| {
            let delay = self.random(200 + alert as u64, *line) % QUERY_OFFSET as u64;
            self.is_logging(alert, line * LINE_INTERVAL) && line * LINE_INTERVAL + delay as i64 <= now
        };
        line_indexes.filter(has_arrived).count()
    }

    /// Counts the lines in the query range once all have arrived.
    fn count_all_lines(&self, alert: usize, time: Timestamp) -> usize {
        self.count_lines(alert, time, Timestamp::MAX)
    }

    /// Returns the timestamps at which the alert's query was scheduled, and asserts that none was skipped.
    fn evaluations(&self, alert: usize) -> Vec<Timestamp> {
        let queried = self.queried.lock()[&alert].clone();
        let first = *queried.first().unwrap();
        let last = *queried.last().unwrap();
        let times: Vec<_> = (first..=last).step_by(INTERVAL as usize).collect();
        for time in &times {
            assert!(queried.contains(time), "seed {}: missing evaluation at {time}", self.seed);
        }
        times
    }

    /// Reference model: returns the firing spans that a single uninterrupted ruler would produce.
    fn expected_spans(&self, alert: usize) -> Vec<AlertSpan> {
        let mut active = None;
        let mut spans = vec![];
        for query_time in self.evaluations(alert) {
            let time = query_time + QUERY_OFFSET;
            if self.count_all_lines(alert, query_time) > 0 {
                active = active.or(Some(time));
            } else if let Some(start) = active.take()
                && time - start > HOLD_DURATION
            {
                spans.push((start + HOLD_DURATION, time));
            }
        }
        spans
    }

    fn receive_alerts(&self, alertmanager: usize, body: &[u8]) {
        let posted: Vec<Value> = serde_json::from_slice(body).unwrap();
        let time = |alert: &Value, name: &str| {
            let text = alert[name].as_str().unwrap();
            chrono::DateTime::parse_from_rfc3339(text).unwrap().timestamp_nanos_opt().unwrap()
        };
        let mut notifications = self.notifications.lock();
        for alert in &posted {
            let alert_index = alert["labels"]["alertname"].as_str().unwrap()[1..].parse().unwrap();
            let span = (time(alert, "startsAt"), time(alert, "endsAt"));
            notifications.entry((alertmanager, alert_index)).or_default().push(span);
        }
    }

    fn receive_samples(&self, body: &[u8]) {
        let body = snap::raw::Decoder::new().decompress_vec(body).unwrap();
        for series in WriteRequest::decode(&body[..]).unwrap().series {
            let name = series.labels.iter().find(|label| label.name == "__name__").unwrap();
            let Some(alert_index) = name.value.strip_prefix("lines") else { continue };
            let alert_index = alert_index.parse().unwrap();
            // Skip stale markers.
            for sample in series.samples.iter().filter(|sample| !sample.value.is_nan()) {
                self.samples.lock().insert((alert_index, sample.time_ms), sample.value);
            }
        }
    }

    /// Returns `true` once every Alertmanager has the final resolution of every alert and all samples have
    /// arrived.
    fn has_converged(&self) -> bool {
        let last =
            |alertmanager, alert| self.notifications.lock().get(&(alertmanager, alert))?.last().copied();
        let all_fired = self.start + self.fault_window().end + ALL_FIRING_DURATION;
        (0..ALERTS).all(|alert| {
            let end = self.expected_spans(alert).last().copied().filter(|(_, end)| *end >= all_fired);
            end.is_some()
                && (0..ALERTMANAGERS).all(|alertmanager| last(alertmanager, alert) == end)
                && self.missing_samples(alert).is_empty()
        })
    }

    /// Returns the timestamps of samples that have not arrived, and asserts that the others have the correct
    /// value.
    fn missing_samples(&self, alert: usize) -> Vec<Timestamp> {
        let samples = self.samples.lock();
        let times = self.evaluations(alert).into_iter().filter(|time| {
            let lines = self.count_all_lines(alert, *time);
            let sample = samples.get(&(alert, time.div_euclid(MS)));
            let is_correct = sample.is_none_or(|value| *value == lines as f64);
            assert!(is_correct, "seed {}: {sample:?} for {lines} lines", self.seed);
            lines > 0 && sample.is_none()
        });
        times.collect()
    }
}

struct MockQueryClient(Arc<Simulation>);

#[async_trait]
impl QueryClient for MockQueryClient {
    async fn samples(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        query: &str,
        time: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        if self.0.should_fail(1, 5) {
            return Err(Error::unavailable("no query frontend available"));
        }
        let alert = (0..ALERTS).find(|alert| query.contains(&format!("\"a{alert}\""))).unwrap();
        let lines = self.0.count_lines(alert, time, SystemClock.now());
        tokio::time::sleep(Duration::from_millis(self.0.random(2, time) % 10)).await;
        self.0.queried.lock().entry(alert).or_default().insert(time);
        let sample = (lines > 0).then(|| Sample { labels: Labels::empty(), value: lines as f64 });
        Ok(sample.into_iter().collect())
    }

    async fn lines(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: TimeRange,
        _: usize,
    ) -> Result<Vec<String>> {
        Ok(vec![])
    }
}

/// Starts an endpoint that intermittently fails or hangs, and returns its URL. Index `ALERTMANAGERS` is the
/// remote write endpoint; lower indexes are Alertmanagers.
async fn start_endpoint(sim: Arc<Simulation>, index: usize) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new().fallback(move |body: Bytes| {
        let sim = sim.clone();
        async move {
            if sim.should_fail(10 + index as u64, 3) {
                return StatusCode::SERVICE_UNAVAILABLE;
            }
            if sim.should_fail(20 + index as u64, 4) {
                std::future::pending::<()>().await;
            }
            match index {
                ALERTMANAGERS => sim.receive_samples(&body),
                _ => sim.receive_alerts(index, &body),
            }
            StatusCode::OK
        }
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    format!("http://{address}")
}

/// A ruler's name and disk, which survive restarts, and its current process.
struct Node {
    name: String,
    disk: tempfile::TempDir,
    running: Option<(Runtime, Arc<Topology>)>,
    /// The indexes of the nodes that this ruler believes to be alive (its cluster view).
    members: Vec<usize>,
}

struct Cluster {
    sim: Arc<Simulation>,
    store: Arc<InMemory>,
    config: Config,
    nodes: Vec<Node>,
}

impl Cluster {
    fn alive(&self) -> Vec<usize> {
        (0..RULERS).filter(|index| self.nodes[*index].running.is_some()).collect()
    }

    fn view(&self, members: &[usize]) -> View {
        let names = members.iter().map(|index| self.nodes[*index].name.clone()).collect();
        View::new(vec![], vec![], 1).with_active(Role::Ruler, names)
    }

    /// Starts a ruler on its own runtime, so that shutting down the runtime simulates a crash.
    fn start(&mut self, index: usize, members: Vec<usize>) {
        let topology = Topology::new(self.view(&members));
        let node = &mut self.nodes[index];
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let dependencies = Dependencies {
            feed: None,
            transport: None,
            accounts: None,
            ui: Default::default(),
            deletes: None,
            name: node.name.clone(),
            clock: Arc::new(SystemClock),
            limits: Arc::new(Arc::new(Limits::default())),
            ownership: Ownership::new(topology.clone(), Role::Ruler, node.name.clone()),
            query_client: Arc::new(MockQueryClient(self.sim.clone())),
            rules: Arc::new(BucketRuleStore::new(self.store.clone())),
            kubernetes: None,
            state_storage: self.store.clone(),
        };
        let mut config = self.config.clone();
        config.wal.dir = Path::new(node.disk.path()).join("log");
        let tasks = Tasks::new();
        {
            let _guard = runtime.enter();
            Ruler::new(&config, dependencies, &tasks, &Registry::new()).unwrap().start(&tasks);
        }
        node.members = members;
        node.running = Some((runtime, topology));
    }

    fn kill(&mut self, index: usize) {
        if let Some((runtime, _)) = self.nodes[index].running.take() {
            // Wait for in-flight disk writes, which would otherwise race with the restarted ruler.
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }

    /// Updates a ruler's cluster view to the nodes that are alive.
    fn publish_view(&mut self, index: usize) {
        let alive = self.alive();
        let view = self.view(&alive);
        let node = &mut self.nodes[index];
        if let Some((_, topology)) = &node.running
            && node.members != alive
        {
            topology.publish(view);
            node.members = alive;
        }
    }

    /// Returns `true` if every group has persisted state.
    fn all_states_persisted(&self) -> bool {
        let states = futures::executor::block_on(async {
            let objects: Vec<_> = self.store.list(Some(&"_skald/ruler".into())).try_collect().await.unwrap();
            let mut states = String::new();
            for object in objects {
                let state = self.store.get(&object.location).await.unwrap().bytes().await.unwrap();
                states += str::from_utf8(&state).unwrap();
            }
            states
        });
        (0..ALERTS).all(|alert| states.contains(&format!("\"g{alert}\"")))
    }

    /// Randomly kills and restarts rulers for `fault_duration`. Membership changes reach each ruler with a
    /// random delay.
    fn inject_faults(&mut self, fault_duration: i64) {
        let sim = self.sim.clone();
        for index in 0..RULERS {
            self.start(index, (0..RULERS).collect());
        }
        while !self.all_states_persisted() {
            assert!(sim.elapsed() < TIMEOUT, "seed {}: timed out waiting for initial state", sim.seed);
            std::thread::sleep(Duration::from_millis(50));
        }
        let start = sim.elapsed();
        sim.fault_window.set(start..start + fault_duration).unwrap();
        for tick in 0.. {
            std::thread::sleep(Duration::from_millis(50));
            if sim.elapsed() >= sim.fault_window().end {
                break;
            }
            for index in 0..RULERS {
                // Per tick, a running ruler crashes with probability 1/25 or updates its view with
                // probability 1/5. A crashed one restarts with probability 1/8.
                let roll = sim.random(30 + index as u64, tick);
                if self.nodes[index].running.is_some() {
                    if roll.is_multiple_of(25) {
                        self.kill(index);
                    } else if roll % 25 < 6 {
                        self.publish_view(index);
                    }
                } else if roll.is_multiple_of(8) {
                    let mut members = self.alive();
                    members.push(index);
                    self.start(index, members);
                }
            }
        }
        for index in 0..RULERS {
            if self.nodes[index].running.is_none() {
                self.start(index, (0..RULERS).collect());
            }
        }
        (0..RULERS).for_each(|index| self.publish_view(index));
    }
}

/// Returns a group with one alerting rule and one recording rule.
fn group(alert: usize) -> RuleGroup {
    let interval = INTERVAL / MS;
    let hold = HOLD_DURATION / MS;
    let offset = QUERY_OFFSET / MS;
    let range = RANGE / MS;
    let query = format!("count_over_time({{app=\"a{alert}\"}}[{range}ms])");
    parse_group(&format!(
        "name: g{alert}\ninterval: {interval}ms\nquery_offset: {offset}ms\nrules:\n\
         - {{alert: A{alert}, expr: '{query} > 0', for: {hold}ms}}\n- {{record: lines{alert}, expr: '{query}'}}\n"
    ))
    .unwrap()
}

fn config(alertmanager_urls: String, remote_write_url: String) -> Config {
    let mut config = Config { resend_delay: Duration::from_nanos(RESEND_DELAY as u64), ..Config::default() };
    config.alertmanager.alertmanager_url = alertmanager_urls.into();
    config.alertmanager.notification_timeout = Duration::from_millis(300);
    let queue_config =
        QueueConfig { batch_send_deadline: Duration::from_millis(100), ..QueueConfig::default() };
    let client = WriteClientConfig {
        url: remote_write_url.into(),
        remote_timeout: Duration::from_secs(1),
        queue_config,
        ..WriteClientConfig::default()
    };
    config.remote_write.enabled = true;
    config.remote_write.clients = [("receiver".to_owned(), client)].into();
    config
}

fn run_simulation(seed: u64, fault_duration: i64) {
    let runtime = Runtime::new().unwrap();
    let sim = Arc::new(Simulation {
        seed,
        start: SystemClock.now(),
        fault_window: OnceLock::new(),
        queried: Mutex::default(),
        notifications: Mutex::default(),
        samples: Mutex::default(),
    });
    let store = Arc::new(InMemory::new());
    let config = runtime.block_on(async {
        let tenant = TenantId::new("t").unwrap();
        for alert in 0..ALERTS {
            BucketRuleStore::new(store.clone())
                .set(&tenant, "ns", &group(alert), &Default::default())
                .await
                .unwrap();
        }
        let alertmanager_urls = [start_endpoint(sim.clone(), 0).await, start_endpoint(sim.clone(), 1).await];
        config(alertmanager_urls.join(","), start_endpoint(sim.clone(), ALERTMANAGERS).await)
    });
    let node = |index| Node {
        name: format!("r{index}"),
        disk: tempfile::tempdir().unwrap(),
        running: None,
        members: vec![],
    };
    let mut cluster = Cluster { sim: sim.clone(), store, config, nodes: (0..RULERS).map(node).collect() };
    cluster.inject_faults(fault_duration);
    while !sim.has_converged() {
        assert!(
            sim.elapsed() <= sim.fault_window().end + TIMEOUT,
            "seed {seed}: timed out waiting for convergence; notifications: {:?}, missing samples: {:?}",
            sim.notifications,
            (0..ALERTS).map(|alert| sim.missing_samples(alert)).collect::<Vec<_>>()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    (0..RULERS).for_each(|index| cluster.kill(index));

    for ((_, alert), notifications) in &*sim.notifications.lock() {
        let spans = sim.expected_spans(*alert);
        for (start, end) in notifications {
            let expected_end = spans.iter().find(|span| span.0 == *start).map(|(_, end)| end);
            assert!(expected_end.is_some(), "seed {seed}, alert {alert}: start {start} not in {spans:?}");
            // Only a resolved alert ends on an evaluation timestamp; see `RESEND_DELAY`.
            let is_resolved = (end - start) % INTERVAL == 0;
            let is_valid = !is_resolved || Some(end) == expected_end;
            assert!(is_valid, "seed {seed}, alert {alert}: end {end} not in {spans:?}");
        }
    }
}

#[test]
fn delivers_alerts_and_samples_under_faults() {
    let env_var = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let fault_duration =
        env_var("SKALD_RULER_SECONDS").map_or(DEFAULT_FAULT_DURATION, |seconds| seconds as i64 * 1000 * MS);
    let seeds = env_var("SKALD_RULER_SEED").map_or(1..=4, |seed| seed..=seed);
    std::thread::scope(|scope| {
        for seed in seeds {
            scope.spawn(move || run_simulation(seed, fault_duration));
        }
    });
}
