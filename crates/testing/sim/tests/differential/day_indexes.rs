//! Day indexes change no result, whether they are current, outdated, corrupt or missing.

use std::time::Duration;

use object_store::ObjectStoreExt as _;
use skald_logql::Steps;
use skald_model::time::{MINUTE, SECOND};
use skald_model::{LabelPolicy, Step, TimeRange};
use skald_query_oracle::random::seeds;
use skald_query_oracle::tenant;
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::MetadataRequest;
use skald_sim::compaction::push_list_retention;
use skald_sim::simulate;
use skald_storage::day_index::{DayIndexName, DayIndexes};

use crate::{Fixture, MAX_PRINTED_FAILURES, Report, range_query};

const SELECTORS: [&str; 4] =
    [r#"{app=~".+"}"#, r#"{app="json"}"#, r#"{pod="1"}"#, r#"{pod=~".+", app!="json"}"#];
const ALL_ENTRIES: TimeRange = TimeRange { start: 0, end: 7200 * SECOND };
/// Longer than a frontend caches the list of indexes.
const LISTING_DELAY: Duration = Duration::from_secs(30);

#[test]
fn day_indexes_change_no_result() {
    let mut report = Report::default();
    for seed in seeds(4) {
        let run = Box::pin(async { Fixture::new(seed, &["a"], &mut report).await.run_with_indexes().await });
        simulate(seed, || run);
    }
    report.failures.truncate(MAX_PRINTED_FAILURES);
    assert!(report.failures.is_empty(), "{}", report.failures.join("\n\n"));
}

impl Fixture<'_> {
    async fn run_with_indexes(mut self) {
        for batch in 0..3 {
            self.push_batch(batch, 50).await;
        }
        self.flush().await;
        self.compact().await;
        self.assert_indexes_serve_queries().await;
        self.check_indexed_queries().await;

        self.corrupt_indexes().await;
        self.check_indexed_queries().await;

        self.resend().await;
        self.push_batch(3, 50).await;
        self.flush().await;
        self.compact().await;
        self.assert_indexes_serve_queries().await;
        self.check_indexed_queries().await;

        self.resend().await;
        self.delete().await;
        self.check_indexed_queries().await;
    }

    async fn compact(&mut self) {
        self.layout.push("compact".to_owned());
        tokio::time::sleep(LISTING_DELAY).await;
        assert!(self.cluster.compact("compactor-0", push_list_retention(), Duration::from_secs(600)).await);
        tokio::time::sleep(LISTING_DELAY).await;
    }

    /// Flips a byte of each index, or truncates it.
    async fn corrupt_indexes(&mut self) {
        self.layout.push("corrupt indexes".to_owned());
        let catalog = self.cluster.catalog();
        let tenant = tenant();
        let indexes = DayIndexes::new(&catalog, &tenant);
        let names: Vec<DayIndexName> = indexes.list(Duration::ZERO).await.unwrap().names().collect();
        for path in names.into_iter().map(|name| indexes.path(name)) {
            let mut bytes = catalog.store().get(&path).await.unwrap().bytes().await.unwrap().to_vec();
            let position = skald_runtime::random() as usize % bytes.len();
            if self.random.chance(25) {
                bytes.truncate(position);
            } else {
                bytes[position] ^= 0x55;
            }
            catalog.store().put(&path, bytes.into()).await.unwrap();
        }
    }

    async fn assert_indexes_serve_queries(&self) {
        for query in [r#"{app=~".+"} |= "Xylophone""#, r#"sum(count_over_time({app=~".+"}[10m]))"#] {
            let mut request = range_query(query, ALL_ENTRIES.start, ALL_ENTRIES.end, 10 * MINUTE);
            request.limit = 10;
            let explain = self.cluster.frontend().query_range(request).await.unwrap().stats.explain;
            assert!(
                explain.get(Step::DayIndex).is_some_and(|step| step.blocks > 0),
                "seed {}: {query}: {explain:?}",
                self.seed
            );
        }
    }

    async fn check_indexed_queries(&mut self) {
        self.check_queries().await;

        for selector in SELECTORS {
            let function = self.random.pick(&["count_over_time", "bytes_over_time", "rate"]);
            let grouping = self.random.pick(&["", "app", "level", "pod, app"]);
            let minutes = self.random.pick(&[1, 5, 7, 60]);
            let query = format!("sum by ({grouping}) ({function}({selector}[{minutes}m]))");
            let steps = if self.random.chance(30) {
                Steps::instant(self.random.range().end.min(ALL_ENTRIES.end))
            } else {
                Steps::aligned(0, ALL_ENTRIES.end, minutes * MINUTE)
            };
            self.check_metric_query(&query, steps).await;

            let range = if self.random.chance(50) { ALL_ENTRIES } else { self.random.range() };
            let request = MetadataRequest {
                tenant: tenant(),
                policy: LabelPolicy::default(),
                range,
                selectors: vec![selector.to_owned()],
            };
            let actual = describe_metadata(self.cluster.frontend(), &request).await;
            let expected = describe_metadata(&self.cluster.frontend_without_day_indexes(), &request).await;
            if actual != expected {
                self.fail(
                    &format!("metadata of {selector} in {range:?}"),
                    "the indexes changed it",
                    &actual,
                    &expected,
                );
            }
        }
    }
}

async fn describe_metadata(frontend: &dyn QueryFrontend, request: &MetadataRequest) -> String {
    let mut series = frontend.series(request.clone()).await.unwrap();
    for stream in series.iter_mut() {
        stream.digest = Default::default();
    }
    let pods = frontend.label_values(request.clone(), "pod").await.unwrap();
    let stats = frontend.index_stats(request.clone()).await.unwrap();
    let stored = frontend.stored_volumes(request.clone(), "app").await.unwrap();
    format!("{series:?}\n{pods:?}\n{stats:?}\n{stored:?}")
}
