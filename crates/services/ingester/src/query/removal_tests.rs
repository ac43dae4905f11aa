//! Checks in-memory queries with delete and retention rules against a brute-force model.
//!
//! A delete request removes a matching
//! entry only if the entry was received no later than the second in which the request was accepted.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use proptest::prelude::*;
use skald_logql::metric::{PartialAggregate, Steps};
use skald_model::removal::{CutoffRule, DeleteRule, NEVER, RemovalSpec};
use skald_model::result::QueryData;
use skald_model::{Direction, PushStamp, StreamId, TimeRange, VolumeGroups, VolumeSpec};
use skald_removal::RemovalRules;
use skald_rpc::ingester::MemorySource;
use skald_rpc::memory::QueryMemory;
use skald_rpc::tasks::{EntryKeysTask, LogTask, MetricResult, MetricTask, StreamsTask, VolumesTask};
use skald_runtime::memory::MemoryBudget;
use skald_runtime::pool::Cancellation;

use super::tests::log_query;
use super::*;
use crate::memtable::{BufferedBatch, Memtable};
use crate::test_util::{TestEntry, batch, tenant};
use crate::wal::Lsn;

const APPS: [&str; 2] = ["a", "b"];
const LINES: [&str; 2] = ["plain", "secret"];

/// A push: its receive time in Unix seconds, and its entries as (stream index, timestamp, line index).
type Push = (i64, BTreeSet<(usize, i64, usize)>);

/// A delete request. `app` and `line` index [`APPS`] and [`LINES`]; `accepted` is in Unix seconds.
#[derive(Clone, Debug)]
struct Rule {
    app: usize,
    line: Option<usize>,
    range: (i64, i64),
    accepted: i64,
}

/// Groups consecutive pushes into memtables.
fn memtables(pushes: &[Push], per_memtable: usize) -> Vec<Arc<Memtable>> {
    let memory = MemoryBudget::new(1 << 20);
    let mut lsn = 0;
    let memtable = |pushes: &[Push]| {
        let mut memtable = Memtable::new(true);
        for (second, entries) in pushes {
            let samples = |app: usize| -> Vec<TestEntry<'_>> {
                entries.iter().filter(|e| e.0 == app).map(|e| (e.1, LINES[e.2], "")).collect()
            };
            let a = samples(0);
            let b = samples(1);
            let batch = batch(&tenant("t"), &[(APPS[0], &a), (APPS[1], &b)]);
            lsn += 1;
            let stamp = PushStamp::unnumbered(*second);
            memtable.insert(BufferedBatch::new(batch, lsn, stamp, memory.try_reserve(1).unwrap()));
        }
        Arc::new(memtable)
    };
    pushes.chunks(per_memtable).map(memtable).collect()
}

/// Builds the rules for a query: the delete requests `rules`, and a retention `cutoff` for stream `b` only.
fn spec(rules: &[Rule], cutoff: i64) -> Arc<RemovalSpec> {
    let deletes = rules.iter().zip(1..).map(|(r, generation)| DeleteRule {
        generation,
        accepted: r.accepted,
        range: TimeRange::new(r.range.0, r.range.1),
        query: match r.line {
            None => format!(r#"{{app="{}"}}"#, APPS[r.app]),
            Some(line) => format!(r#"{{app="{}"}} |= "{}""#, APPS[r.app], LINES[line]),
        }
        .into(),
    });
    Arc::new(RemovalSpec {
        generation: 9,
        deletes: deletes.collect(),
        cutoffs: vec![CutoffRule { selector: r#"{app="b"}"#.into(), cutoff }],
        cutoff: NEVER,
    })
}

/// Generates pushes without duplicate entries, so that each entry has a single receive time.
fn pushes() -> impl Strategy<Value = Vec<Push>> {
    let entry = (0..2usize, 0..20i64, 0..2usize);
    let pushes = prop::collection::vec((0..8i64, prop::collection::btree_set(entry, 0..8)), 1..5);
    pushes.prop_map(|mut pushes| {
        let mut seen = BTreeSet::new();
        for (_, entries) in &mut pushes {
            entries.retain(|e| seen.insert(*e));
        }
        pushes
    })
}

fn rules() -> impl Strategy<Value = Vec<Rule>> {
    let rule = (0..2usize, prop::option::of(0..2usize), (0..20i64, 1..20i64), 0..8i64);
    let rule = rule.prop_map(|(app, line, (start, length), accepted)| Rule {
        app,
        line,
        range: (start, start + length),
        accepted,
    });
    prop::collection::vec(rule, 0..3)
}

proptest! {
    #[test]
    fn queries_return_only_retained_entries(
        pushes in pushes(), per_memtable in 1..4usize, rules in rules(), cutoff in 0..20i64,
    ) {
        let deletes = |r: &Rule, second: i64, (app, timestamp, line): (usize, i64, usize)| {
            r.app == app && r.line.is_none_or(|l| l == line)
                && (r.range.0..r.range.1).contains(&timestamp) && second <= r.accepted
        };
        let mut expected = BTreeSet::new();
        for (second, entries) in &pushes {
            let is_retained = |e: &&(usize, i64, usize)| {
                // Stream 0, which is `a`, has no retention cutoff.
                (e.0 == 0 || e.1 >= cutoff) && !rules.iter().any(|r| deletes(r, *second, **e))
            };
            expected.extend(entries.iter().filter(is_retained).copied());
        }
        let memtables = memtables(&pushes, per_memtable);
        let removals = Some(spec(&rules, cutoff));
        let compiled = RemovalRules::compile(&spec(&rules, cutoff)).unwrap();
        let (cancellation, mut reservation) = (Cancellation::default(), QueryMemory::default().new_reservation());

        let task = LogTask {
            tenant: tenant("t"),
            query: r#"{app=~".+"}"#.into(),
            range: TimeRange::ALL,
            direction: Direction::Backward,
            limit: 1000,
            max_bytes: u64::MAX,
            removals: removals.clone(),
        };
        let query = log_query(&task.query).unwrap();
        let found = query_logs(&memtables, &compiled, &query, &task, &Default::default(), &mut reservation, &cancellation).unwrap().entries;
        let position = |names: &[&str], name: &str| names.iter().position(|x| *x == name).unwrap();
        let row = |e: &skald_model::LogEntry| {
            let line = str::from_utf8(&e.line).unwrap();
            (position(&APPS, e.labels.stream.get("app").unwrap()), e.timestamp, position(&LINES, line))
        };
        // The log query returns every retained entry exactly once.
        let rows: Vec<_> = found.iter().map(row).collect();
        prop_assert_eq!(rows.iter().copied().collect::<BTreeSet<_>>(), expected.clone());
        prop_assert_eq!(rows.len(), expected.len());

        let logql = r#"count_over_time({app=~".+"}[1h])"#;
        let task = MetricTask {
 summary: None,
            tenant: tenant("t"),
            query: logql.into(),
            start: 100,
            end: 100,
            step: 0,
            max_bytes: u64::MAX,
            removals: removals.clone(),
        };
        // The metric query counts the same entries. It reads at table version -1, which means that nothing
        // has been flushed yet.
        let query = parse_metric(logql, None, QueryBounds::default()).unwrap().query;
        let result = query_metric(&memtables, &compiled, &query, &task, &MemorySource::at_version(-1), &mut reservation, &cancellation).unwrap();
        let partials = MetricResult::unpack(&result.partials).unwrap();
        let partials: Vec<_> = query.leaves().iter().zip(partials).map(|(leaf, partial)| match partial {
            [] => leaf.empty_aggregate(),
            partial => PartialAggregate::decode(partial).unwrap(),
        }).collect();
        let value = query.evaluate(&partials, Steps::instant(100), 0).unwrap();
        let QueryData::Vector(samples) = value else { panic!("{value:?}") };
        let counted: BTreeMap<_, _> =
            samples.iter().map(|s| (position(&APPS, s.labels.get("app").unwrap()), s.samples[0].1 as usize)).collect();
        let count = |app: usize| expected.iter().filter(|e| e.0 == app).count();
        let counts: BTreeMap<_, _> = (0..2).map(|a| (a, count(a))).filter(|(_, n)| *n > 0).collect();
        prop_assert_eq!(counted, counts.clone());

        // Stream statistics and volumes are also exact for in-memory data.
        let (tenant, range, selectors) = (tenant("t"), TimeRange::ALL, [].into());
        let streams_task = StreamsTask { tenant: tenant.clone(), range, selectors, removals: removals.clone() };
        let listed = streams(&memtables, &compiled, &streams_task, Detail::Full, &cancellation).unwrap().streams;
        let listed: BTreeMap<_, _> =
            listed.iter().map(|s| (position(&APPS, s.labels.get("app").unwrap()), s.entries as usize)).collect();
        prop_assert_eq!(listed, counts.clone());
        let volume = VolumeSpec { step: 0, origin: 0, groups: VolumeGroups::Streams, round_to_kib: false, stored: false };
        let task = VolumesTask { streams: streams_task, spec: volume };
        let found = volumes(&memtables, &compiled, &task.streams, skald_model::VolumeCollector::new(task.spec, task.streams.range), &HashSet::new(), &cancellation).unwrap();
        let found: BTreeMap<_, _> = found.iter().map(|g| {
            let entries: u64 = g.steps.iter().map(|s| s.entries).sum();
            (position(&APPS, g.labels.get("app").unwrap()), entries as usize)
        }).collect();
        prop_assert_eq!(found, counts);

        let ids: BTreeSet<StreamId> = memtables.iter().flat_map(|s| s.streams()).map(|s| s.id).collect();
        let task = EntryKeysTask { tenant, range, streams: ids.into_iter().collect(), limit: usize::MAX, removals };
        let keys = entry_keys(&memtables, &compiled, &task, u64::MAX, &mut QueryMemory::default().new_reservation(), &cancellation);
        prop_assert_eq!(keys.unwrap().len(), expected.len());
    }
}

/// The request deletes the first copy. The copy in the second memtable arrived later and stays visible.
#[test]
fn retains_duplicate_received_after_delete_request() {
    // One entry of stream `a` is received in seconds 1 and 7, and each push gets its own memtable.
    let entry = BTreeSet::from([(0, 5, 1)]);
    let memtables = memtables(&[(1, entry.clone()), (7, entry)], 1);
    let rules = [Rule { app: 0, line: None, range: (0, 9), accepted: 3 }];
    let mut delete_filter = removals::delete_filter(
        &RemovalRules::compile(&spec(&rules, NEVER)).unwrap(),
        &Cancellation::default(),
    );
    let retained = memtables.iter().map(|s| {
        let stream = s.streams().iter().find(|s| s.labels.get("app") == Some("a")).unwrap();
        removals::retained_rows(&mut delete_filter, s, stream, &TimeRange::ALL, Lsn::MAX).len()
    });
    // The number of retained rows in each memtable.
    assert_eq!(retained.collect::<Vec<_>>(), [0, 1]);
}
