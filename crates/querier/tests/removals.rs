//! Tests that every task type returns exactly the entries that are neither deleted nor expired. Compares
//! random, possibly overlapping blocks and random rules with a row-by-row reference model.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod model;

use std::collections::BTreeSet;

use proptest::prelude::*;
use skald_logql::metric::Steps;
use skald_model::{Direction, TimeRange, Verdict, VolumeGroups, VolumeSpec};
use skald_querier::Config;
use skald_removal::RemovalRules;
use skald_rpc::Querier as _;
use skald_rpc::querier::Shard;
use skald_rpc::tasks::{IdentitiesTask, LogTask, MetricTask, StreamsTask, VolumesTask};

use model::{
    APPS, Block, END, LINES, Row, Rules, STEP, Samples, blocks, evaluate, id, querier, rules, tenant,
};

async fn check(blocks: Vec<Block>, rules: Rules) {
    let (querier, refs, entries) = querier(&Config::default(), &blocks).await;
    let removals = Some(rules.spec());
    let compiled = RemovalRules::compile(&rules.spec()).unwrap();
    for (block, entry) in blocks.iter().zip(&entries) {
        let mut retained = block.rows.iter().map(|row| rules.retains(block, row));
        match compiled.block_verdict(entry) {
            Verdict::Drop => assert!(!retained.any(|s| s), "a dropped block must have no retained rows"),
            Verdict::Keep => assert!(retained.all(|s| s), "an unfiltered block must have no removed rows"),
            Verdict::Check(()) => {}
        }
    }
    // An entry in two blocks is returned once if either block retains it.
    let retained_rows =
        |block: &Block| block.rows.iter().filter(|r| rules.retains(block, r)).copied().collect::<Vec<_>>();
    let expected: BTreeSet<Row> = blocks.iter().flat_map(retained_rows).collect();

    let task = LogTask {
        tenant: tenant(),
        query: r#"{app=~".+"}"#.into(),
        range: TimeRange::new(0, END),
        direction: Direction::Forward,
        limit: 1000,
        max_bytes: u64::MAX,
        removals: removals.clone(),
    };
    for direction in [Direction::Forward, Direction::Backward] {
        let result = querier.query_logs(LogTask { direction, ..task.clone() }, refs.clone()).await.unwrap();
        let row = |e: &skald_model::LogEntry| Row {
            app: APPS.iter().position(|a| Some(*a) == e.labels.stream.get("app")).unwrap(),
            time: e.timestamp / STEP,
            line: LINES.iter().position(|l| l.as_bytes() == &e.line[..]).unwrap(),
        };
        let rows: Vec<Row> = result.entries.iter().map(row).collect();
        assert_eq!(rows.iter().copied().collect::<BTreeSet<_>>(), expected);
        assert_eq!(rows.len(), expected.len(), "entries must be deduplicated");
    }
    // With a limit of 1, a removed entry must not displace the newest retained one.
    let newest = LogTask { direction: Direction::Backward, limit: 1, ..task };
    let result = querier.query_logs(newest, refs.clone()).await.unwrap();
    let seconds = |e: &skald_model::LogEntry| e.timestamp / STEP;
    assert_eq!(result.entries.first().map(seconds), expected.iter().map(|r| r.time).max());

    let metric = |query: &str| MetricTask {
        tenant: tenant(),
        query: query.into(),
        start: END,
        end: END,
        step: 0,
        max_bytes: u64::MAX,
        removals: removals.clone(),
    };
    // One query that skips lines, and one that reads them.
    for (query, line) in [
        (r#"count_over_time({app=~".+"}[1h])"#, None),
        (r#"count_over_time({app=~".+"} |= "secret" [1h])"#, Some(1)),
    ] {
        let mut counts = Samples::new();
        for row in expected.iter().filter(|r| line.is_none_or(|l| l == r.line)) {
            *counts.entry((APPS[row.app].to_owned(), END / STEP)).or_default() += 1.0;
        }
        let result = querier.query_metric(metric(query), refs.clone(), Shard::ALL).await.unwrap();
        assert_eq!(evaluate(query, Steps::instant(END), &result), counts, "{query}");
    }

    let task = IdentitiesTask {
        tenant: tenant(),
        range: TimeRange::new(0, END),
        streams: (0..APPS.len()).map(id).collect(),
        removals: removals.clone(),
    };
    assert_eq!(querier.identities(task, refs.clone()).await.unwrap().len(), expected.len());

    // Index-only tasks must list every stream that has retained entries.
    let streams = StreamsTask { tenant: tenant(), range: TimeRange::ALL, selectors: [].into(), removals };
    let result = querier.streams(streams.clone(), refs.clone()).await.unwrap();
    let apps: BTreeSet<&str> = result.iter().map(|s| s.labels.get("app").unwrap()).collect();
    let expected_apps: BTreeSet<&str> = expected.iter().map(|r| APPS[r.app]).collect();
    assert!(apps.is_superset(&expected_apps), "{apps:?} {expected_apps:?}");
    for s in &result {
        let stream_rows = expected.iter().filter(|r| s.labels.get("app") == Some(APPS[r.app]));
        assert!(stream_rows.map(|r| r.time * STEP).all(|t| s.min_ts <= t && t <= s.max_ts), "{s:?}");
    }
    if rules.deletes.is_empty() {
        assert_eq!(apps, expected_apps, "retention cutoffs are exact");
    }
    let spec = VolumeSpec { step: 0, groups: VolumeGroups::Streams, round_to_kib: false };
    let volumes = querier.volumes(VolumesTask { streams, spec }, refs).await.unwrap();
    assert_eq!(volumes.len(), apps.len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn tasks_return_only_retained_entries(blocks in blocks(2), rules in rules()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(check(blocks, rules));
    }
}
