//! Checks that records, kinds of error and messages do not depend on the form in which an agent sends the logs.

use std::sync::Arc;
use std::time::Duration;

use object_store::memory::InMemory;
use skald_analysis::{Selection, errors, records};
use skald_model::batch::Entries;
use skald_model::time::{MINUTE, SECOND};
use skald_model::{EntryRef, Labels, Push, PushLabels, PushStream, TimeRange, Timestamp};
use skald_rpc::Precondition;
use skald_ruler::store::{BucketRuleStore, RuleStore as _};
use tokio::time::sleep;

use super::events::analyzer;
use super::receivers::{DEFAULT, LINES, RUNS, Receivers};
use super::rulers::Rulers;
use super::rules::{group, subscription};
use crate::{Cluster, ClusterConfig, rng, simulate};

const SEEDS: u64 = 6;
const SERVICE: &str = r#"{app="shop"}"#;

/// The errors of each pod. A pod has its own kinds, so that each message has only one pod to name.
const ERRORS: [[&str; 2]; 3] = [
    [
        "ERROR save failed\njava.lang.IllegalStateException: closed\n\tat shop.Cart.save(Cart.java:4)\n\
         Caused by: java.net.SocketTimeoutException: Read timed out\n\tat shop.Db.read(Db.java:7)",
        "ERROR save failed\njava.sql.SQLException: deadlock detected\n\tat shop.Db.read(Db.java:7)",
    ],
    [
        "ERROR total failed\nTraceback (most recent call last):\n  File \"/app/shop.py\", line 9, in total\n    cart[key]\nKeyError: 'price'",
        "ERROR the ledger failed its check",
    ],
    [
        "2026-01-02 03:04:05 [ERR] order failed\nSystem.Data.SqlException (0x8013): no such column\nThe statement has ended.\n   \
         at Shop.Orders.Save()\nError Number:515,State:2",
        "Sync failed: ApiError: quota exceeded\n    at sync (/app/sync.js:3:9)\n    at main (/app/main.js:7:1)",
    ],
];

/// How an agent sends the logs.
#[derive(Clone, Copy, Debug)]
struct Form {
    has_pod_label: bool,
    joins_traces: bool,
}

/// One call of a logger.
struct Call {
    pod: usize,
    time: Timestamp,
    text: &'static str,
}

#[test]
fn records_kinds_and_messages_are_the_same_in_any_form() {
    for seed in 0..SEEDS {
        let observe =
            |has_pod_label, joins_traces| simulate(seed, || observe(Form { has_pod_label, joins_traces }));
        let expected = observe(true, true);
        assert!(expected.iter().any(|fact| fact.contains(" in ml/shop-2")), "{expected:#?}");

        for (has_pod_label, joins_traces) in [(true, false), (false, true), (false, false)] {
            let form = Form { has_pod_label, joins_traces };
            assert_eq!(observe(has_pod_label, joins_traces), expected, "seed {seed}, {form:?}");
        }
    }
}

/// Returns all that a user learns of the logs, as sorted texts.
async fn observe(form: Form) -> Vec<String> {
    let config = ClusterConfig::default();
    let calls = generate(config.start + MINUTE);
    let cluster = Box::pin(Cluster::start(config)).await;
    let rulers = Rulers::new(&cluster, Receivers::generate(&cluster, &[], true), rules(&cluster).await, 1);
    rulers.start_all();

    let scenario = async {
        sleep(Duration::from_secs(65)).await;
        let _ = cluster.distributor().push(&cluster.0.tenant, to_push(&calls, form)).await.unwrap();
        sleep(Duration::from_mins(2)).await;
    };
    tokio::select! {
        biased;
        () = Box::pin(scenario) => {}
        () = Box::pin(rulers.gossip()) => unreachable!("gossip never ends"),
    }

    let analyzer = analyzer(&cluster, &cluster.0.tenant);
    let selection =
        Selection { query: SERVICE.to_owned(), range: TimeRange::new(calls[0].time - MINUTE, cluster.now()) };
    let records = records::list(&analyzer, &selection, 5000).await.unwrap().records;
    let kinds = errors::report(&analyzer, &selection, Duration::from_mins(1)).await.unwrap().kinds;
    assert_eq!(records.len(), calls.len(), "{form:?}");

    let mut facts = Vec::new();
    facts.extend(records.iter().map(|record| {
        let rows = Vec::from_iter(record.values.iter().map(|[_, line]| &**line));
        format!("record {} {:?} {:?}", record.values[0][0], record.signature, rows.join("\n"))
    }));
    facts.extend(kinds.iter().map(|kind| format!("kind {} {}", kind.signature, kind.count)));
    for delivery in rulers.receivers.deliveries.lock().iter() {
        facts.push(format!("message {} {:?} {}", delivery.channel, delivery.labels, delivery.text));
    }

    let told = facts.iter().filter(|fact| fact.starts_with(&format!("message {LINES}"))).count();
    assert_eq!(told, kinds.len(), "{form:?}: {facts:#?}");
    rulers.kill_all().await;
    facts.sort();
    facts
}

/// Returns calls whose rows alternate between the pods, if each row takes a microsecond.
fn generate(start: Timestamp) -> Vec<Call> {
    let mut calls = Vec::new();
    for round in 0..5 {
        for (pod, errors) in ERRORS.iter().enumerate() {
            let text = if round > 0 && rng::chance(0.3) { "INFO ready" } else { rng::pick(errors) };
            calls.push(Call {
                pod,
                time: start + round * SECOND / 10 + 100 * rng::below(30) as i64 + pod as i64,
                text,
            });
        }
    }
    calls
}

/// Returns subscriptions to all lines, to a word of their first rows, and to a word that each error has in some row.
async fn rules(cluster: &Cluster) -> Arc<InMemory> {
    let bucket = Arc::new(InMemory::new());
    let store = BucketRuleStore::new(bucket.clone());
    for (channel, filter) in [(DEFAULT, ""), (RUNS, r#"|= "failed""#), (LINES, r#"|~ "ERR|Error|Exception""#)]
    {
        let group = group(channel, "15s", &subscription(channel, &format!("{SERVICE} {filter}")));
        store.set(&cluster.0.tenant, "team", &group, &Precondition::default()).await.unwrap();
    }
    bucket
}

fn to_push(calls: &[Call], form: Form) -> Push {
    let mut push = Push::default();
    let mut refs = Vec::new();
    let mut body = Vec::new();
    let mut metadata = Vec::new();
    for call in calls {
        let name = format!("shop-{}", call.pod);
        let pod = [("pod", name.as_str())];
        let (as_label, as_metadata) = pod.split_at(form.has_pod_label.into());
        let labels =
            Labels::from_pairs([("app", "shop"), ("namespace", "ml")].iter().chain(as_label).copied());
        let packed = Labels::from_pairs(as_metadata.iter().copied());

        let first = refs.len() as u32;
        let lines = if form.joins_traces { vec![call.text] } else { call.text.lines().collect() };
        for (line, row) in lines.into_iter().zip(0..) {
            refs.push(EntryRef {
                timestamp: call.time + 1000 * row,
                line_start: body.len() as u32,
                line_len: line.len() as u32,
                metadata_start: metadata.len() as u32,
                metadata_len: packed.packed().len() as u32,
            });
            body.extend_from_slice(line.as_bytes());
            metadata.extend_from_slice(packed.packed());
        }
        push.streams.push(PushStream { labels: PushLabels::Set(labels), entries: first..refs.len() as u32 });
    }
    Push { entries: Entries { body: body.into(), metadata: metadata.into(), refs }, ..push }
}
