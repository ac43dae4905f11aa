//! Delivery to a channel on simulated time: through crashes, handovers and outages, and in a storm.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::http::StatusCode;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use prometheus::Registry;
use serde_json::{Value, json};
use skald_cluster::{Ownership, Role, Topology, View};
use skald_model::time::TimestampExt as _;
use skald_model::{Error, LabelPolicy, Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_rpc::Rules as _;
use skald_rpc::deletes::{DeleteRequests, DeleteStatus, NewDeleteRequest};
use skald_rpc::rules::{Change, RuleFilter};
use skald_ruler::store::BucketRuleStore;
use skald_ruler::{Config, Dependencies, QueryClient, Ruler, Sample};
use skald_runtime::{Clock, SystemClock, Tasks};
use skald_testkit::fault::{FaultConfig, FaultHandle, FaultStore};
use tokio::time::{Instant, sleep};

const MINUTE: Duration = Duration::from_secs(60);
/// The range of the rule's query.
const WINDOW: Duration = Duration::from_mins(5);

/// The time, the jobs and the receiver.
struct World {
    started: (Timestamp, Instant),
    /// When each job failed.
    failures: Mutex<Vec<Timestamp>>,
    is_bucket_down: AtomicBool,
    are_deletes_unreadable: AtomicBool,
    latest_delete: Mutex<Option<Timestamp>>,
    receiver: Mutex<Receiver>,
    /// The messages that the receiver has processed, with their times.
    messages: Mutex<Vec<(Timestamp, Value)>>,
}

#[derive(Clone, Copy)]
enum Receiver {
    Up,
    Down,
    /// It processes each message, but its responses are lost.
    Unconfirmed,
    Refusing,
    /// It answers with this status if the message is about job 0, and accepts the others.
    Objecting(StatusCode),
    Revoked,
    /// It accepts bodies of up to so many bytes.
    Limited(usize),
}

impl Clock for World {
    fn now(&self) -> Timestamp {
        self.started.0.plus(self.started.1.elapsed())
    }
}

#[async_trait]
impl QueryClient for World {
    async fn samples(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        time: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        if self.is_bucket_down.load(Ordering::SeqCst) {
            return Err(Error::unavailable("the bucket is down"));
        }

        let failures = self.failures.lock();
        let recent = failures.iter().enumerate().filter(|(_, at)| time.minus(WINDOW) < **at && **at <= time);
        Ok(recent
            .map(|(job, _)| Sample { labels: Labels::from_pairs([("job", &*job.to_string())]), value: 1.0 })
            .collect())
    }

    async fn lines(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: TimeRange,
        _: usize,
    ) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
}

#[async_trait]
impl DeleteRequests for World {
    async fn add(&self, _: NewDeleteRequest) -> Result<String> {
        unreachable!()
    }

    async fn list(&self, _: &TenantId) -> Result<Vec<DeleteStatus>> {
        unreachable!()
    }

    async fn cancel(&self, _: &TenantId, _: &str, _: bool) -> Result<()> {
        unreachable!()
    }

    async fn generation(&self, _: &TenantId) -> Result<u64> {
        unreachable!()
    }

    async fn latest_created_at(&self, _: &TenantId) -> Result<Option<Timestamp>> {
        if self.are_deletes_unreadable.load(Ordering::SeqCst) {
            return Err(Error::unavailable("the bucket is slow"));
        }
        Ok(*self.latest_delete.lock())
    }
}

impl World {
    fn receive(&self, body: &str) -> StatusCode {
        let receiver = match *self.receiver.lock() {
            Receiver::Limited(bytes) if body.len() <= bytes => Receiver::Up,
            Receiver::Objecting(_) if !body.contains(r#""job":"0""#) => Receiver::Up,
            receiver => receiver,
        };
        if matches!(receiver, Receiver::Up | Receiver::Unconfirmed) {
            self.messages.lock().push((self.now(), serde_json::from_str(body).unwrap()));
        }
        match receiver {
            Receiver::Up => StatusCode::OK,
            Receiver::Down | Receiver::Unconfirmed => StatusCode::BAD_GATEWAY,
            Receiver::Refusing => StatusCode::BAD_REQUEST,
            Receiver::Objecting(status) => status,
            Receiver::Revoked => StatusCode::NOT_FOUND,
            Receiver::Limited(_) => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }

    /// Lets `count` jobs fail, evenly over `duration`.
    async fn fail_jobs(&self, count: u32, duration: Duration) {
        for _ in 0..count {
            sleep(duration / count).await;
            self.failures.lock().push(self.now());
        }
    }

    /// Asserts that the receiver has heard of each job, always under one ID. Returns the longest delay.
    fn check_deliveries(&self) -> Duration {
        let mut ids = BTreeMap::<usize, BTreeSet<String>>::new();
        let mut longest = Duration::ZERO;
        let failures = self.failures.lock();
        for (time, message) in &*self.messages.lock() {
            for alert in message["alerts"].as_array().unwrap() {
                let job: usize = alert["labels"]["job"].as_str().unwrap().parse().unwrap();
                ids.entry(job).or_default().insert(alert["id"].to_string());
                longest = longest.max(time.since(failures[job]));
            }
        }

        assert_eq!(Vec::from_iter(ids.keys().copied()), Vec::from_iter(0..failures.len()));
        assert!(ids.values().all(|ids| ids.len() == 1), "{ids:?}");
        assert_eq!(ids.values().collect::<BTreeSet<_>>().len(), ids.len(), "jobs share an ID");
        longest
    }
}

struct Cluster {
    world: Arc<World>,
    config: Config,
    bucket: Arc<InMemory>,
    topology: Arc<Topology>,
}

struct Process {
    ruler: Arc<Ruler>,
    tasks: Tasks,
    /// Cuts it off from the bucket.
    faults: FaultHandle,
}

impl Process {
    /// Ends the process without saving anything.
    async fn crash(self) {
        self.faults.set_enabled(true);
        self.ruler.stop().await;
        self.tasks.shutdown(MINUTE).await;
    }

    async fn statuses(&self) -> Vec<String> {
        let body = self.ruler.notifications(&tenant(), &LabelPolicy::default()).await.unwrap();
        let body: Value = serde_json::from_str(&body).unwrap();
        let notifications = body["notifications"].as_array().unwrap();
        notifications.iter().map(|notification| notification["status"].as_str().unwrap().to_owned()).collect()
    }

    async fn last_error(&self) -> String {
        let body = self.ruler.group_states(&tenant(), &LabelPolicy::default(), &RuleFilter::default()).await;
        let groups: Value = serde_json::from_str(&body.unwrap()).unwrap();
        groups[0]["rules"][0]["lastError"].as_str().unwrap().to_owned()
    }

    async fn set_rule(&self, annotations: Value) {
        let rule = json!({"alert": "JobFailed", "expr": r#"count_over_time({a="b"}[5m])"#, "annotations": annotations});
        let group = json!({"name": "jobs", "interval": "15s", "rules": [rule]}).to_string();
        self.ruler
            .set_group(&tenant(), &LabelPolicy::default(), "ns", &group, &Change::default())
            .await
            .unwrap();
    }
}

impl Cluster {
    /// Returns a cluster with the ruler `a`, which has begun to evaluate the rule.
    async fn start() -> (Self, Process) {
        let world = Arc::new(World {
            started: (SystemClock.now(), Instant::now()),
            failures: Mutex::default(),
            is_bucket_down: AtomicBool::new(false),
            are_deletes_unreadable: AtomicBool::new(false),
            latest_delete: Mutex::default(),
            receiver: Mutex::new(Receiver::Up),
            messages: Mutex::default(),
        });
        let receiver = world.clone();
        let router = Router::new().fallback(move |body: String| std::future::ready(receiver.receive(&body)));
        let config = Config {
            notify_url: skald_testkit::http::serve(router).await.as_str().into(),
            ..Config::default()
        };

        let cluster = Self {
            world,
            config,
            bucket: Arc::default(),
            topology: Topology::new(View::new(vec![], vec![], 1)),
        };
        cluster.assign_to("a");
        let first = cluster.spawn("a");
        first.set_rule(json!({})).await;
        sleep(MINUTE).await;
        (cluster, first)
    }

    fn assign_to(&self, name: &str) {
        self.topology.publish(View::new(vec![], vec![], 1).with_active(Role::Ruler, vec![name.to_owned()]));
    }

    fn spawn(&self, name: &str) -> Process {
        let store = Arc::new(FaultStore::new(
            self.bucket.clone(),
            FaultConfig { error: 1.0, ..FaultConfig::default() },
        ));
        let faults = store.handle();
        faults.set_enabled(false);

        let dependencies = Dependencies {
            feed: None,
            transport: None,
            name: name.to_owned(),
            clock: self.world.clone(),
            limits: Arc::new(Arc::new(Limits::default())),
            ownership: Ownership::new(self.topology.clone(), Role::Ruler, name.to_owned()),
            query_client: self.world.clone(),
            rules: Arc::new(BucketRuleStore::new(store.clone())),
            kubernetes: None,
            state_storage: store,
            deletes: Some(self.world.clone()),
            accounts: None,
            ui: Default::default(),
        };
        let tasks = Tasks::new();
        let ruler = Ruler::new(&self.config, dependencies, &tasks, &Registry::new()).unwrap();
        ruler.start(&tasks);
        Process { ruler, tasks, faults }
    }

    fn set_receiver(&self, receiver: Receiver) {
        *self.world.receiver.lock() = receiver;
    }

    fn message_count(&self) -> usize {
        self.world.messages.lock().len()
    }
}

fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

#[tokio::test(start_paused = true)]
async fn storm_makes_few_messages_and_delays_no_job_by_two_minutes() {
    let (cluster, _ruler) = Cluster::start().await;
    cluster.world.fail_jobs(500, 2 * MINUTE).await;
    sleep(10 * MINUTE).await;

    assert!(cluster.world.check_deliveries() < Duration::from_secs(90));
    assert!(cluster.message_count() <= 5, "{} messages", cluster.message_count());
}

#[tokio::test(start_paused = true)]
async fn survives_an_hour_without_the_receiver_with_a_crash_and_a_handover() {
    let (cluster, first) = Cluster::start().await;
    cluster.set_receiver(Receiver::Down);
    cluster.world.fail_jobs(20, 20 * MINUTE).await;
    assert!(first.statuses().await.contains(&"retrying".to_owned()));

    first.crash().await;
    cluster.world.fail_jobs(10, 10 * MINUTE).await;
    let _restarted = cluster.spawn("a");
    let second = cluster.spawn("b");
    cluster.world.fail_jobs(10, 10 * MINUTE).await;
    cluster.assign_to("b");
    cluster.world.fail_jobs(20, 20 * MINUTE).await;

    cluster.set_receiver(Receiver::Up);
    sleep(5 * MINUTE).await;
    cluster.world.check_deliveries();
    assert!(cluster.message_count() <= 3, "{} messages", cluster.message_count());
    assert!(second.statuses().await.iter().all(|status| status == "sent"));
}

#[tokio::test(start_paused = true)]
async fn repeat_after_a_crash_without_saved_state_has_the_same_id() {
    let (cluster, first) = Cluster::start().await;
    first.faults.set_enabled(true);
    cluster.world.fail_jobs(1, MINUTE).await;
    sleep(MINUTE).await;
    assert_eq!(cluster.message_count(), 1);

    first.crash().await;
    cluster.assign_to("b");
    let _second = cluster.spawn("b");
    sleep(2 * MINUTE).await;
    cluster.world.check_deliveries();
    let messages = cluster.world.messages.lock();
    assert_eq!(messages.len(), 2);
    assert_eq!(messages[0].1["id"], messages[1].1["id"]);
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_message_is_repeated_as_it_was() {
    let (cluster, first) = Cluster::start().await;
    cluster.set_receiver(Receiver::Unconfirmed);
    cluster.world.fail_jobs(5, 5 * MINUTE).await;
    first.crash().await;
    let _restarted = cluster.spawn("a");
    sleep(MINUTE).await;
    let ids: BTreeSet<_> =
        cluster.world.messages.lock().iter().map(|(_, message)| message["id"].to_string()).collect();
    assert!(ids.len() == 1 && cluster.message_count() > 5, "{ids:?}");

    cluster.set_receiver(Receiver::Up);
    sleep(2 * MINUTE).await;
    cluster.world.check_deliveries();
}

#[tokio::test(start_paused = true)]
async fn catches_up_after_a_bucket_outage_in_which_the_ruler_crashed() {
    let (cluster, first) = Cluster::start().await;
    cluster.world.is_bucket_down.store(true, Ordering::SeqCst);
    first.faults.set_enabled(true);
    cluster.world.fail_jobs(15, 15 * MINUTE).await;

    first.crash().await;
    let restarted = cluster.spawn("a");
    restarted.faults.set_enabled(true);
    cluster.world.fail_jobs(15, 15 * MINUTE).await;

    cluster.world.is_bucket_down.store(false, Ordering::SeqCst);
    restarted.faults.set_enabled(false);
    sleep(5 * MINUTE).await;
    cluster.world.check_deliveries();
}

#[tokio::test(start_paused = true)]
async fn only_a_new_delete_request_redacts_what_fired_while_the_requests_were_unreadable() {
    for (has_new_request, expected_job) in [(false, json!("0")), (true, Value::Null)] {
        let (cluster, _ruler) = Cluster::start().await;
        let world = &cluster.world;
        *world.latest_delete.lock() = Some(world.now());
        sleep(10 * MINUTE).await;

        world.are_deletes_unreadable.store(true, Ordering::SeqCst);
        if has_new_request {
            *world.latest_delete.lock() = Some(world.now());
        }
        world.fail_jobs(1, 10 * MINUTE).await;
        sleep(MINUTE).await;
        // An evaluation that is repeated finds nothing.
        world.failures.lock().clear();
        world.are_deletes_unreadable.store(false, Ordering::SeqCst);
        sleep(5 * MINUTE).await;

        assert_eq!(world.messages.lock()[0].1["alerts"][0]["labels"]["job"], expected_job);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_message_does_not_hold_up_later_ones() {
    let (cluster, ruler) = Cluster::start().await;
    cluster.set_receiver(Receiver::Refusing);
    cluster.world.fail_jobs(1, MINUTE).await;
    sleep(MINUTE).await;
    assert!(ruler.last_error().await.contains("was given up"));

    cluster.set_receiver(Receiver::Up);
    cluster.world.fail_jobs(1, MINUTE).await;
    sleep(MINUTE).await;
    assert_eq!(ruler.statuses().await, ["sent", "failed"]);
    assert_eq!(ruler.last_error().await, "");
}

#[tokio::test(start_paused = true)]
async fn objection_to_one_notification_holds_up_no_other() {
    for (status, last_status) in [(400, "failed"), (403, "retrying"), (500, "retrying")] {
        let (cluster, ruler) = Cluster::start().await;
        cluster.set_receiver(Receiver::Objecting(StatusCode::from_u16(status).unwrap()));
        cluster.world.failures.lock().extend([cluster.world.now(); 8]);
        cluster.world.fail_jobs(10, 10 * MINUTE).await;
        sleep(10 * MINUTE).await;

        let mut statuses = ruler.statuses().await;
        statuses.sort();
        assert_eq!(statuses, [&[last_status][..], &["sent"; 17]].concat(), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn channel_that_is_mended_gets_its_backlog_in_few_messages() {
    let (cluster, ruler) = Cluster::start().await;
    cluster.set_receiver(Receiver::Revoked);
    cluster.world.fail_jobs(60, 60 * MINUTE).await;
    assert!(ruler.last_error().await.contains("is being retried"));

    cluster.set_receiver(Receiver::Up);
    sleep(5 * MINUTE).await;
    cluster.world.check_deliveries();
    assert!(cluster.message_count() <= 4, "{} messages", cluster.message_count());
}

#[tokio::test(start_paused = true)]
async fn message_that_is_too_large_is_split() {
    let (cluster, _ruler) = Cluster::start().await;
    cluster.set_receiver(Receiver::Limited(40_000));
    cluster.world.fail_jobs(500, Duration::from_secs(1)).await;
    sleep(15 * MINUTE).await;
    cluster.world.check_deliveries();
}

#[tokio::test(start_paused = true)]
async fn muted_rule_sends_only_what_still_fires_when_the_muting_ends() {
    let (cluster, ruler) = Cluster::start().await;
    let until = skald_model::rfc3339::format(cluster.world.now().plus(20 * MINUTE));
    ruler.set_rule(json!({"skald_muted_until": until})).await;
    cluster.world.fail_jobs(2, 18 * MINUTE).await;
    sleep(MINUTE).await;
    assert_eq!(cluster.message_count(), 0);

    sleep(2 * MINUTE).await;
    assert_eq!(ruler.statuses().await, ["sent"]);
}
