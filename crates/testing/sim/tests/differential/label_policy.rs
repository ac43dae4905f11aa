//! A caller with a label policy gets the same data as from a tenant that holds only the visible streams.
//!
//! Restricted and unrestricted callers send the same requests to one tenant in random order, so each finds the
//! caches filled by the others.

use std::time::Duration;

use skald_logql::{PartialAggregate, Steps};
use skald_model::time::SECOND;
use skald_model::{LabelPolicy, Result, SummarySpec, TenantId, TimeRange};
use skald_query_oracle::compare::compare_samples;
use skald_query_oracle::random::{Generator, seeds};
use skald_query_oracle::{Entry, Samples, tenant};
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{
    DetectedFieldsQuery, InstantQuery, MetadataRequest, QueryData, RangeQuery, SummaryQuery, VolumeQuery,
};
use skald_sim::{Cluster, simulate};

use crate::{BATCHES, Fixture, Report, build_push, range_query, samples, without_ties_between_streams};

/// Most of these names are also structured metadata and fields, which must not satisfy a policy. Rollups
/// exclude `trace`.
const MATCHERS: &[&str] = &[
    r#"app="json""#,
    r#"app=~"json|logfmt""#,
    r#"app!="text""#,
    r#"pod="1""#,
    r#"pod!="2""#,
    r#"pod="""#,
    r#"level="warn""#,
    r#"level!~"warn|error""#,
    r#"user=~".+""#,
    r#"trace="""#,
];
const SELECTORS: &[&str] =
    &[r#"{app=~".+"}"#, r#"{app="json"}"#, r#"{pod="1"}"#, r#"{app!="json", level=""}"#];
/// More than a tenant has, so that no result depends on the order of equal timestamps.
const LIMIT: usize = 5000;

/// A policy for the shared tenant, and the tenant that holds only the streams that it allows.
struct Caller {
    policy: LabelPolicy,
    reference: TenantId,
}

/// The arguments of one call to each read method.
#[derive(Debug)]
struct Requests {
    log: String,
    metrics: Vec<(String, Steps)>,
    range: TimeRange,
    selector: &'static str,
    selectors: Vec<String>,
    label: &'static str,
    /// Sizes count an entry once per block that has it, so they depend on what the compactor has merged.
    has_sizes: bool,
}

#[test]
fn policy_on_one_ingester_matches_separate_tenant() {
    assert_policies_match(&["a"]);
}

#[test]
fn policy_on_three_replicas_matches_separate_tenant() {
    assert_policies_match(&["a", "b", "c"]);
}

fn assert_policies_match(ingesters: &[&'static str]) {
    for seed in seeds(4) {
        let run = Box::pin(async {
            let Fixture { cluster, random, .. } = Fixture::new(seed, ingesters, &mut Report::default()).await;
            run(seed, &cluster, random).await;
        });
        let result = simulate(seed, || tokio::time::timeout(Duration::from_secs(3600), run));
        assert!(result.is_ok(), "seed {seed} timed out");
    }
}

async fn run(seed: u64, cluster: &Cluster, mut random: Generator) {
    let policies = [LabelPolicy::default(), random_policy(&mut random), random_policy(&mut random)];
    let caller = |(i, policy)| Caller { policy, reference: TenantId::new(&format!("only-{i}")).unwrap() };
    let mut callers: Vec<_> = policies.into_iter().enumerate().map(caller).collect();
    let mut pushed = Vec::new();
    for (index, layout) in (0..).zip(["memory", "blocks and memory", "blocks", "compacted blocks"]) {
        if index < 3 {
            let entries = random.batch(index, BATCHES, &pushed, 50);
            push(cluster, &tenant(), &entries).await;
            for Caller { policy, reference } in &callers {
                let is_visible = |entry: &&Entry| policy.allows(&tenant(), entry.stream.as_ref());
                push(cluster, reference, &entries.iter().filter(is_visible).cloned().collect::<Vec<_>>())
                    .await;
            }
            pushed.extend(entries);
            // Simulated time must pass for a push to reach the last replica.
            tokio::time::sleep(Duration::from_secs(3)).await;
        } else {
            assert!(cluster.compact("compactor", Duration::from_secs(3600), Duration::from_secs(600)).await);
        }
        if layout == "blocks" {
            flush(cluster).await;
        }
        let requests = Requests::random(&mut random, index < 3);
        random.rng.shuffle(&mut callers);
        for Caller { policy, reference } in &callers {
            let context = format!("seed {seed}, {layout}\npolicy: {policy}\n{requests:?}");
            let (actual, actual_samples) =
                Box::pin(requests.send(cluster.frontend(), &tenant(), policy)).await;
            let (expected, expected_samples) =
                Box::pin(requests.send(cluster.frontend(), reference, &LabelPolicy::default())).await;
            for (actual, expected) in actual.iter().zip(&expected) {
                assert!(actual == expected, "{context}\nactual: {actual:.3000}\nexpected: {expected:.3000}");
            }
            for (actual, expected) in actual_samples.iter().zip(&expected_samples) {
                assert_eq!(compare_samples(actual, expected), None, "{context}");
            }
        }
        if layout == "memory" {
            flush(cluster).await;
        }
    }
}

/// Returns one or two clauses, whose selectors often overlap.
fn random_policy(random: &mut Generator) -> LabelPolicy {
    let mut text = String::new();
    for _ in 0..random.pick(&[1, 1, 2]) {
        text += tenant().as_str();
        for _ in 0..random.pick(&[1, 2, 3]) {
            let matchers: Vec<_> = (0..random.pick(&[1, 1, 2])).map(|_| random.pick(MATCHERS)).collect();
            text += &format!("\t{{{}}}", matchers.join(", "));
        }
        text += "\n";
    }
    // The clauses of another tenant must have no effect.
    (text + "other").parse().unwrap()
}

async fn push(cluster: &Cluster, tenant: &TenantId, entries: &[Entry]) {
    if !entries.is_empty() {
        cluster.distributor().push(tenant, build_push(entries)).await.unwrap().into_result().unwrap();
    }
}

async fn flush(cluster: &Cluster) {
    for name in cluster.running() {
        cluster.flush(&name).await.unwrap();
    }
}

impl Requests {
    fn random(random: &mut Generator, has_sizes: bool) -> Self {
        // Rollups can serve this query, and its result for a block stays cached from one layout to the next.
        let count = r#"sum by (app) (count_over_time({app=~".+"}[2h]))"#.to_owned();
        let mut metrics = vec![(count, Steps::instant(7200 * SECOND))];
        metrics.extend(
            (0..2).map(|_| random.metric_query()).map(|(q, steps)| (without_ties_between_streams(q), steps)),
        );
        Self {
            log: random.log_query(),
            metrics,
            range: random.range(),
            selector: random.pick(SELECTORS),
            selectors: (0..random.pick(&[0, 0, 1, 2])).map(|_| random.pick(SELECTORS).to_owned()).collect(),
            label: random.pick(&["app", "pod", "level", "user"]),
            has_sizes,
        }
    }

    /// Returns the results of the metric queries, and a description of each other result.
    async fn send(
        &self,
        frontend: &dyn QueryFrontend,
        tenant: &TenantId,
        policy: &LabelPolicy,
    ) -> (Vec<String>, Vec<Result<Samples>>) {
        let Self { range, label, .. } = *self;
        let TimeRange { start, end } = range;
        let scoped =
            |query| RangeQuery { tenant: tenant.clone(), policy: policy.clone(), limit: LIMIT, ..query };
        let metadata =
            |selectors| MetadataRequest { tenant: tenant.clone(), policy: policy.clone(), range, selectors };
        let any = metadata(self.selectors.clone());
        let one = metadata(vec![self.selector.to_owned()]);
        let logs = scoped(range_query(&self.log, start, end, SECOND));
        let RangeQuery { tenant, policy, query, requester, .. } = logs.clone();
        let spec =
            SummarySpec { group_by: vec![label.to_owned()], shapes: true, step: 60 * SECOND, sample: true };
        let summary = SummaryQuery { tenant, policy, query, range, spec, requester };
        let RangeQuery { tenant, policy, query, .. } = logs.clone();
        let fields =
            DetectedFieldsQuery { tenant, policy, query, start, end, line_limit: LIMIT, limit: 100_000 };
        let RangeQuery { tenant, policy, .. } = logs.clone();
        let query = self.selector.to_owned();
        let target_labels = vec![label.to_owned()];
        let volume = VolumeQuery {
            tenant,
            policy,
            query,
            start,
            end,
            step: 600 * SECOND,
            limit: 0,
            target_labels,
            by_name: false,
            requester: Default::default(),
        };

        let QueryData::Streams(entries) = frontend.query_range(logs).await.unwrap().data else {
            panic!("not logs")
        };
        let mut lines: Vec<_> =
            entries.iter().map(|e| format!("{} {:?} {:?}", e.timestamp, e.labels, e.line)).collect();
        lines.sort();
        let summaries =
            PartialAggregate::decode(&frontend.summarize(summary).await.unwrap().aggregate).unwrap();
        let extents: Vec<_> =
            summaries.into_summaries().into_iter().map(|(labels, s)| (labels, s.extent)).collect();
        let series: Vec<_> =
            frontend.series(any.clone()).await.unwrap().into_iter().map(|s| s.labels).collect();
        let names: Vec<_> =
            frontend.detected_fields(fields.clone()).await.unwrap().into_iter().map(|f| f.name).collect();
        let mut results = vec![
            format!("entries {lines:?}"),
            format!("summary {extents:?}"),
            format!("series {series:?}"),
            format!("fields {names:?}"),
            format!("field values {:?}", frontend.detected_field_values(fields, label).await.unwrap()),
            format!("label names {:?}", frontend.label_names(any.clone()).await.unwrap()),
            format!("label values {:?}", frontend.label_values(any.clone(), label).await.unwrap()),
            format!("detected labels {:?}", frontend.detected_labels(any).await.unwrap()),
        ];
        if self.has_sizes {
            // Stored bytes depend on the streams with which a stream shares its pages.
            let stored = frontend.stored_volumes(one.clone(), label).await.unwrap().groups;
            let stored: Vec<_> =
                stored.iter().map(|g| (&g.labels, g.steps[0].entries, g.steps[0].bytes)).collect();
            results.push(format!("stored volumes {stored:?}"));
            results.push(format!("volume {:?}", frontend.volume(volume).await.unwrap().data));
            results.push(format!("index stats {:?}", frontend.index_stats(one).await.unwrap()));
        }

        let mut metrics = Vec::new();
        for (query, steps) in &self.metrics {
            let request = scoped(range_query(query, steps.start(), steps.end(), steps.step()));
            let response = if steps.is_instant() {
                let RangeQuery { tenant, policy, query, start: time, limit, direction, requester, .. } =
                    request;
                frontend
                    .query(InstantQuery { tenant, policy, query, time, limit, direction, requester })
                    .await
            } else {
                frontend.query_range(request).await
            };
            metrics.push(response.map(|response| samples(response.data)));
        }
        (results, metrics)
    }
}
