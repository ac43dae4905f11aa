//! Rulers that are killed, query frontends that are away, receivers that fail, and lines that come late and out of order: every
//! alert begins and ends at the times that one ruler without a break would have found, whoever tells of it, and in the end every
//! receiver knows, and has each sample.
//!
//! `SKALD_RULER_SEED=7 SKALD_RULER_SECONDS=300` lets one seed have trouble for five minutes.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "tests start tasks and tell the time as they like")]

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
use skald_model::{Error, Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::rules::{RuleGroup, parse_group};
use skald_ruler::store::{BucketRules, RuleStore as _};
use skald_ruler::{Config, Dependencies, Queries, QueueConfig, Ruler, Sample, WriteClientConfig};
use skald_runtime::{Clock as _, SystemClock, Tasks};
use tokio::runtime::Runtime;

const MS: i64 = 1_000_000;
const INTERVAL: i64 = 400 * MS;
const HOLD: i64 = 800 * MS;
/// The range of the rules' queries.
const RANGE: i64 = 500 * MS;
/// The time between lines.
const LINE_EVERY: i64 = 20 * MS;
/// Evaluations are about so much earlier a time. Each line arrives within it, so later ones may come first.
const OFFSET: i64 = 250 * MS;
/// The least time between two posts. An alert that lasts is said to end four times this later, which is between evaluations.
const RESEND: i64 = 1_030 * MS;
const ALERTS: usize = 6;
const RULERS: usize = 3;
const RECEIVERS: usize = 2;
/// How long things fail by default.
const TROUBLE: i64 = 10_000 * MS;
/// After the trouble every alert fires for so long, and then none has a result.
const ALL_FIRE: i64 = 3_000 * MS;

/// The longest wait for what has to come.
const PATIENCE: i64 = 60_000 * MS;

/// The start of an alert and its end.
type Times = (Timestamp, Timestamp);

/// The world of one seed.
struct World {
    seed: u64,
    begin: Timestamp,
    /// The time in which things fail, counted from `begin`. It is known when the rulers have stored that they have begun.
    trouble: OnceLock<Range<i64>>,
    /// The times for which each alert's query was answered.
    asked: Mutex<BTreeMap<usize, BTreeSet<Timestamp>>>,
    /// The posts that each receiver got about each alert, in order.
    heard: Mutex<BTreeMap<(usize, usize), Vec<Times>>>,
    /// The samples by series and time in milliseconds.
    samples: Mutex<BTreeMap<(usize, i64), f64>>,
}

/// A request of Prometheus' remote write.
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
    samples: Vec<TimedValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct TimedValue {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

impl World {
    /// Returns a number that depends on the seed and these ones.
    fn random(&self, what: u64, at: i64) -> u64 {
        // The finalizer of SplitMix64.
        let mut x = (self.seed ^ (what << 48)).wrapping_add((at as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    fn age(&self) -> i64 {
        SystemClock.now() - self.begin
    }

    fn trouble(&self) -> Range<i64> {
        self.trouble.get().cloned().unwrap_or(i64::MAX - ALL_FIRE..i64::MAX - ALL_FIRE)
    }

    /// Returns true now and then: for one of so many stretches of time.
    fn fails(&self, what: u64, one_of: u64) -> bool {
        let time = self.age();
        self.trouble().contains(&time) && self.random(what, time / (400 * MS)).is_multiple_of(one_of)
    }

    /// Returns true if an alert's application writes lines at a time after the beginning.
    fn writes(&self, alert: usize, time: i64) -> bool {
        let trouble_ends = self.trouble().end;
        if time >= trouble_ends {
            return time < trouble_ends + ALL_FIRE;
        }
        !self.random(100 + alert as u64, time / (1_400 * MS)).is_multiple_of(3)
    }

    /// Counts the lines of an alert's application in the range of a query. Those that arrive after `now` do not count.
    fn lines(&self, alert: usize, time: Timestamp, now: Timestamp) -> usize {
        let (time, now) = (time - self.begin, now.saturating_sub(self.begin));
        let numbers = (time - RANGE).div_euclid(LINE_EVERY) + 1..=time.div_euclid(LINE_EVERY);
        let has_arrived = |number: &i64| {
            let delay = self.random(200 + alert as u64, *number) % OFFSET as u64;
            self.writes(alert, number * LINE_EVERY) && number * LINE_EVERY + delay as i64 <= now
        };
        numbers.filter(has_arrived).count()
    }

    /// Returns the number of lines that a query finds when all have arrived.
    fn all_lines(&self, alert: usize, time: Timestamp) -> usize {
        self.lines(alert, time, Timestamp::MAX)
    }

    /// Returns the times for which an alert's query should have been answered, and checks that it was.
    fn evaluations(&self, alert: usize) -> Vec<Timestamp> {
        let asked = self.asked.lock()[&alert].clone();
        let (first, last) = (*asked.first().unwrap(), *asked.last().unwrap());
        let times: Vec<_> = (first..=last).step_by(INTERVAL as usize).collect();
        for time in &times {
            assert!(asked.contains(time), "seed {}: the evaluation at {time} is missing", self.seed);
        }
        times
    }

    /// Returns the times of an alert as a ruler finds them that nothing stops.
    fn truth(&self, alert: usize) -> Vec<Times> {
        let (mut active, mut episodes) = (None, vec![]);
        for asked in self.evaluations(alert) {
            let time = asked + OFFSET;
            if self.all_lines(alert, asked) > 0 {
                active = active.or(Some(time));
            } else if let Some(start) = active.take()
                && time - start > HOLD
            {
                episodes.push((start + HOLD, time));
            }
        }
        episodes
    }

    fn receive_alerts(&self, receiver: usize, body: &[u8]) {
        let posted: Vec<Value> = serde_json::from_slice(body).unwrap();
        let time = |alert: &Value, name: &str| {
            let text = alert[name].as_str().unwrap();
            chrono::DateTime::parse_from_rfc3339(text).unwrap().timestamp_nanos_opt().unwrap()
        };
        let mut heard = self.heard.lock();
        for alert in &posted {
            let number = alert["labels"]["alertname"].as_str().unwrap()[1..].parse().unwrap();
            let times = (time(alert, "startsAt"), time(alert, "endsAt"));
            heard.entry((receiver, number)).or_default().push(times);
        }
    }

    fn receive_samples(&self, body: &[u8]) {
        let body = snap::raw::Decoder::new().decompress_vec(body).unwrap();
        for series in WriteRequest::decode(&body[..]).unwrap().series {
            let name = series.labels.iter().find(|label| label.name == "__name__").unwrap();
            let Some(number) = name.value.strip_prefix("lines") else { continue };
            let number = number.parse().unwrap();
            // A marker says that the series has ended.
            for sample in series.samples.iter().filter(|sample| !sample.value.is_nan()) {
                self.samples.lock().insert((number, sample.time_ms), sample.value);
            }
        }
    }

    /// Returns true if every receiver knows the last end of every alert, and has every sample.
    fn is_over(&self) -> bool {
        let last = |receiver, alert| self.heard.lock().get(&(receiver, alert))?.last().copied();
        let all_fired = self.begin + self.trouble().end + ALL_FIRE;
        (0..ALERTS).all(|alert| {
            let end = self.truth(alert).last().copied().filter(|(_, end)| *end >= all_fired);
            end.is_some()
                && (0..RECEIVERS).all(|receiver| last(receiver, alert) == end)
                && self.missing_samples(alert).is_empty()
        })
    }

    /// Returns the times of the samples that no receiver has, and checks the others.
    fn missing_samples(&self, alert: usize) -> Vec<Timestamp> {
        let samples = self.samples.lock();
        let times = self.evaluations(alert).into_iter().filter(|time| {
            let lines = self.all_lines(alert, *time);
            let sample = samples.get(&(alert, time.div_euclid(MS)));
            assert!(
                sample.is_none_or(|value| *value == lines as f64),
                "seed {}: {sample:?} for {lines} lines",
                self.seed
            );
            lines > 0 && sample.is_none()
        });
        times.collect()
    }
}

struct Logs(Arc<World>);

#[async_trait]
impl Queries for Logs {
    async fn samples(&self, _: &TenantId, query: &str, time: Timestamp, _: &str) -> Result<Vec<Sample>> {
        if self.0.fails(1, 5) {
            return Err(Error::unavailable("no query frontend is known yet"));
        }
        let alert = (0..ALERTS).find(|alert| query.contains(&format!("\"a{alert}\""))).unwrap();
        let lines = self.0.lines(alert, time, SystemClock.now());
        tokio::time::sleep(Duration::from_millis(self.0.random(2, time) % 10)).await;
        self.0.asked.lock().entry(alert).or_default().insert(time);
        let sample = (lines > 0).then(|| Sample { labels: Labels::empty(), value: lines as f64 });
        Ok(sample.into_iter().collect())
    }

    async fn lines(&self, _: &TenantId, _: &str, _: TimeRange, _: usize) -> Result<Vec<String>> {
        Ok(vec![])
    }
}

/// Starts a receiver, which is refusing or silent at times, and returns its address. The last one takes samples.
async fn receiver(world: Arc<World>, number: usize) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new().fallback(move |body: Bytes| {
        let world = world.clone();
        async move {
            if world.fails(10 + number as u64, 3) {
                return StatusCode::SERVICE_UNAVAILABLE;
            }
            if world.fails(20 + number as u64, 4) {
                std::future::pending::<()>().await;
            }
            match number {
                RECEIVERS => world.receive_samples(&body),
                _ => world.receive_alerts(number, &body),
            }
            StatusCode::OK
        }
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    format!("http://{address}")
}

/// A place for a ruler, with its disk, and with what it knows of the others.
struct Place {
    name: String,
    disk: tempfile::TempDir,
    running: Option<(Runtime, Arc<Topology>)>,
    /// The places whose rulers it knows.
    known: Vec<usize>,
}

/// The rulers of a world.
struct Rulers {
    world: Arc<World>,
    store: Arc<InMemory>,
    config: Config,
    places: Vec<Place>,
}

impl Rulers {
    fn alive(&self) -> Vec<usize> {
        (0..RULERS).filter(|number| self.places[*number].running.is_some()).collect()
    }

    fn view(&self, of: &[usize]) -> View {
        let names = of.iter().map(|number| self.places[*number].name.clone()).collect();
        View::new(vec![], vec![], 1).with_active(Role::Ruler, names)
    }

    /// Starts a ruler in a runtime of its own, which can end as a killed process does.
    fn start(&mut self, number: usize, known: Vec<usize>) {
        let topology = Topology::new(self.view(&known));
        let place = &mut self.places[number];
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let parts = Dependencies {
            deletes: None,
            name: place.name.clone(),
            clock: Arc::new(SystemClock),
            limits: Arc::new(Arc::new(Limits::default())),
            ownership: Ownership::new(topology.clone(), Role::Ruler, place.name.clone()),
            queries: Arc::new(Logs(self.world.clone())),
            rules: Arc::new(BucketRules::new(self.store.clone())),
            kubernetes: None,
            states: self.store.clone(),
        };
        let mut config = self.config.clone();
        config.wal.dir = Path::new(place.disk.path()).join("log");
        let tasks = Tasks::new();
        {
            let _inside = runtime.enter();
            Ruler::new(&config, parts, &tasks, &Registry::new()).unwrap().start(&tasks);
        }
        place.known = known;
        place.running = Some((runtime, topology));
    }

    fn kill(&mut self, number: usize) {
        if let Some((runtime, _)) = self.places[number].running.take() {
            // What has begun to write to the disk ends first: otherwise it would write beside the next process.
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }

    /// Tells a ruler who is there.
    fn tell(&mut self, number: usize) {
        let alive = self.alive();
        let view = self.view(&alive);
        let place = &mut self.places[number];
        if let Some((_, topology)) = &place.running
            && place.known != alive
        {
            topology.publish(view);
            place.known = alive;
        }
    }

    /// Returns true if the state of each group is in the store.
    fn have_begun(&self) -> bool {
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

    /// Kills and starts rulers for so long. They hear of it late, and one after the other.
    fn live(&mut self, trouble: i64) {
        let world = self.world.clone();
        for number in 0..RULERS {
            self.start(number, (0..RULERS).collect());
        }
        while !self.have_begun() {
            assert!(world.age() < PATIENCE, "seed {}: no ruler stores that it has begun", world.seed);
            std::thread::sleep(Duration::from_millis(50));
        }
        let begin = world.age();
        world.trouble.set(begin..begin + trouble).unwrap();
        for moment in 0.. {
            std::thread::sleep(Duration::from_millis(50));
            if world.age() >= world.trouble().end {
                break;
            }
            for number in 0..RULERS {
                let dice = world.random(30 + number as u64, moment);
                match self.places[number].running.is_some() {
                    true if dice.is_multiple_of(25) => self.kill(number),
                    true if dice % 25 < 6 => self.tell(number),
                    false if dice.is_multiple_of(8) => {
                        let mut known = self.alive();
                        known.push(number);
                        self.start(number, known);
                    }
                    _ => {}
                }
            }
        }
        for number in 0..RULERS {
            if self.places[number].running.is_none() {
                self.start(number, (0..RULERS).collect());
            }
        }
        (0..RULERS).for_each(|number| self.tell(number));
    }
}

/// Returns a group with one alert and one series.
fn group(alert: usize) -> RuleGroup {
    let (interval, hold, offset, range) = (INTERVAL / MS, HOLD / MS, OFFSET / MS, RANGE / MS);
    let query = format!("count_over_time({{app=\"a{alert}\"}}[{range}ms])");
    parse_group(&format!(
        "name: g{alert}\ninterval: {interval}ms\nquery_offset: {offset}ms\nrules:\n\
         - {{alert: A{alert}, expr: '{query} > 0', for: {hold}ms}}\n- {{record: lines{alert}, expr: '{query}'}}\n"
    ))
    .unwrap()
}

fn config(alertmanagers: String, samples: String) -> Config {
    let mut config = Config { resend_delay: Duration::from_nanos(RESEND as u64), ..Config::default() };
    config.alertmanager.alertmanager_url = alertmanagers;
    config.alertmanager.notification_timeout = Duration::from_millis(300);
    let queue_config =
        QueueConfig { batch_send_deadline: Duration::from_millis(100), ..QueueConfig::default() };
    let client = WriteClientConfig {
        url: samples,
        remote_timeout: Duration::from_secs(1),
        queue_config,
        ..WriteClientConfig::default()
    };
    config.remote_write.enabled = true;
    config.remote_write.clients = [("receiver".to_owned(), client)].into();
    config
}

fn live_through(seed: u64, trouble: i64) {
    let outside = Runtime::new().unwrap();
    let world = Arc::new(World {
        seed,
        begin: SystemClock.now(),
        trouble: OnceLock::new(),
        asked: Mutex::default(),
        heard: Mutex::default(),
        samples: Mutex::default(),
    });
    let store = Arc::new(InMemory::new());
    let config = outside.block_on(async {
        let tenant = TenantId::new("t").unwrap();
        for alert in 0..ALERTS {
            BucketRules::new(store.clone()).set(&tenant, "ns", &group(alert)).await.unwrap();
        }
        let alertmanagers = [receiver(world.clone(), 0).await, receiver(world.clone(), 1).await];
        config(alertmanagers.join(","), receiver(world.clone(), RECEIVERS).await)
    });
    let place = |number| Place {
        name: format!("r{number}"),
        disk: tempfile::tempdir().unwrap(),
        running: None,
        known: vec![],
    };
    let mut rulers = Rulers { world: world.clone(), store, config, places: (0..RULERS).map(place).collect() };
    rulers.live(trouble);
    while !world.is_over() {
        assert!(
            world.age() <= world.trouble().end + PATIENCE,
            "seed {seed}: a receiver does not know the end: {:?}, or lacks {:?}",
            world.heard,
            (0..ALERTS).map(|alert| world.missing_samples(alert)).collect::<Vec<_>>()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    (0..RULERS).for_each(|number| rulers.kill(number));

    for ((_, alert), heard) in &*world.heard.lock() {
        let truth = world.truth(*alert);
        for (start, end) in heard {
            let true_end = truth.iter().find(|(true_start, _)| true_start == start).map(|(_, end)| end);
            assert!(true_end.is_some(), "seed {seed}, alert {alert}: {start} is no start of {truth:?}");
            let has_ended = (end - start) % INTERVAL == 0;
            assert!(
                !has_ended || Some(end) == true_end,
                "seed {seed}, alert {alert}: {end} is no end of {truth:?}"
            );
        }
    }
}

#[test]
fn whatever_fails_alerts_begin_once_and_arrive() {
    let setting = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let trouble = setting("SKALD_RULER_SECONDS").map_or(TROUBLE, |seconds| seconds as i64 * 1000 * MS);
    let seeds = setting("SKALD_RULER_SEED").map_or(1..=4, |seed| seed..=seed);
    std::thread::scope(|scope| {
        for seed in seeds {
            scope.spawn(move || live_through(seed, trouble));
        }
    });
}
