//! Tests that metadata queries read few blocks, and that caching does not change their results.
//!
//! In `cluster(ingesters, blocks, 1)`, the last argument is the replication factor.

use std::collections::BTreeSet;

use proptest::prelude::*;
use skald_model::TimeRange;
use skald_rpc::QueryFrontend as _;
use skald_rpc::frontend::MetadataRequest;
use skald_rpc::tasks::FieldColumnStats;

use crate::fakes::{FakeEntry, FakeIngester, FakeQuerier, cluster, tenant};

fn request(start: i64, end: i64, selector: &str) -> MetadataRequest {
    let selectors = if selector.is_empty() { vec![] } else { vec![selector.to_owned()] };
    MetadataRequest {
        tenant: tenant(),
        policy: Default::default(),
        range: TimeRange::new(start, end),
        selectors,
    }
}

/// Returns one entry per timestamp, in the stream whose `app` label is the number `stream`.
fn entries(stream: u8, timestamps: std::ops::Range<i64>) -> Vec<FakeEntry> {
    timestamps.map(|timestamp| FakeEntry { stream, timestamp, number: 0 }).collect()
}

/// Returns the block count of each task that the querier received since the last call.
fn take_block_counts(querier: &FakeQuerier) -> Vec<usize> {
    std::mem::take(&mut *querier.tasks.lock()).iter().map(|task| task.blocks).collect()
}

#[tokio::test]
async fn serves_labels_from_delta_log() {
    let both = [entries(1, 20..25), entries(2, 20..25)].concat();
    let (frontend, querier) = cluster(&[FakeIngester::new([])], &[entries(1, 0..5), both], 1).await;
    assert_eq!(frontend.label_names(request(0, 30, "")).await.unwrap(), ["app"]);
    assert_eq!(frontend.label_values(request(0, 30, ""), "app").await.unwrap(), ["1", "2"]);
    assert_eq!(frontend.label_values(request(0, 30, r#"{app=~"1|2"}"#), "app").await.unwrap(), ["1", "2"]);
    // The querier has received no task: `[0; 0]` is an empty array.
    assert_eq!(take_block_counts(&querier), [0; 0]);
    assert_eq!(frontend.label_values(request(0, 30, r#"{app="1"}"#), "app").await.unwrap(), ["1"]);
    assert_eq!(take_block_counts(&querier), [1], "only the block with a non-matching stream is queried");
}

#[tokio::test]
async fn queries_only_uncached_blocks() {
    let blocks = [entries(1, 0..5), entries(2, 10..15), entries(1, 20..25)];
    let (frontend, querier) = cluster(&[FakeIngester::new([])], &blocks, 1).await;
    assert_eq!(frontend.series(request(0, 16, "")).await.unwrap().len(), 2);
    assert_eq!(take_block_counts(&querier), [2]);
    let all = frontend.series(request(0, 30, "")).await.unwrap();
    assert_eq!(
        all.iter().map(|s| (s.min_ts, s.max_ts, s.entries)).collect::<Vec<_>>(),
        [(0, 24, 10), (10, 14, 5)]
    );
    assert_eq!(take_block_counts(&querier), [1]);
    assert_eq!(frontend.series(request(0, 40, "")).await.unwrap(), all);
    assert_eq!(take_block_counts(&querier), [0; 0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn cached_results_match_uncached(
        blocks in prop::collection::vec(prop::collection::btree_set((0u8..4, 0i64..40), 1..8), 1..6),
        requests in prop::collection::vec((0i64..20, 10i64..41, 0usize..3), 1..8),
    ) {
        // Give each block distinct entries. A querier counts a duplicate once if both blocks are in the same
        // task, but twice if they are in different tasks, so the counts would depend on what is cached.
        let entries = |(number, block): (u8, &BTreeSet<(u8, i64)>)| {
            block.iter().map(|(stream, timestamp)| FakeEntry { stream: *stream, timestamp: *timestamp, number }).collect()
        };
        let blocks: Vec<Vec<FakeEntry>> = (0..).zip(&blocks).map(entries).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (frontend, _) = cluster(&[FakeIngester::new([])], &blocks, 1).await;
            for (start, end, selector) in requests {
                let request = || request(start, end.max(start), ["", r#"{app="1"}"#, r#"{app=~"1|3"}"#][selector]);
                let (uncached, _) = cluster(&[FakeIngester::new([])], &blocks, 1).await;
                let series = frontend.series(request()).await.unwrap();
                prop_assert_eq!(&series, &uncached.series(request()).await.unwrap());
                let in_range = blocks.iter().flatten().filter(|e| (start..end).contains(&e.timestamp));
                let is_selected = |app: &u8| [true, *app == 1, *app % 2 == 1][selector];
                let apps: BTreeSet<u8> = in_range.map(|e| e.stream).filter(is_selected).collect();
                let apps: Vec<String> = apps.iter().map(u8::to_string).collect();
                if start < end {
                    prop_assert_eq!(frontend.label_values(request(), "app").await.unwrap(), apps);
                }
            }
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn samples_blocks_for_field_columns() {
    let blocks: Vec<_> = (0..100).map(|timestamp| entries(1, timestamp..timestamp + 1)).collect();
    let (frontend, _) = cluster(&[FakeIngester::new([])], &blocks, 1).await;
    let columns = async |range| {
        let request =
            MetadataRequest { tenant: tenant(), policy: Default::default(), range, selectors: vec![] };
        let FieldColumnStats { entries, fields } = frontend.field_columns(request).await.unwrap();
        (entries, fields.into_iter().collect::<Vec<_>>())
    };
    // Each result has the number of sampled blocks, and how many of them store the field `status` in a
    // column. The fake querier reports such a column only for the first block.
    assert_eq!(columns(TimeRange::new(0, 2)).await, (2, vec![("status".to_owned(), 1)]));
    assert_eq!(columns(TimeRange::new(1, 2)).await, (1, vec![("status".to_owned(), 0)]));
    // A stride of 4 samples 25 of the 100 blocks, and the fake querier reports one entry per block.
    assert_eq!(columns(TimeRange::ALL).await.0, 25);
}
