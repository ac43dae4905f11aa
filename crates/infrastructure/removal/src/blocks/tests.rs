//! Tests of whether retention and delete requests keep, drop or filter a block, judged by its statistics.

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::limits::StreamRetention;
use skald_model::removal::DeleteRule;
use skald_model::time::{DAY, SECOND};
use skald_model::{Limits, Retention};
use skald_storage::table::BlockOrigin;

use proptest::prelude::*;

use super::*;
use crate::rewrite::RewriteRules;

/// Builds a block whose summary lists `apps` as the values of `app`. `pod` has too many values to be listed.
fn block(apps: &[&str], times: (i64, i64), origin: BlockOrigin, size: u64) -> BlockEntry {
    let values = apps.iter().map(|a| (*a).to_owned()).collect();
    let label_values = BTreeMap::from([("app".to_owned(), Some(values)), ("pod".to_owned(), None)]);
    let summary = BlockSummary {
        rows: 10,
        streams: 1,
        min_ts: times.0,
        max_ts: times.1,
        file_size: size,
        label_values: label_values.into(),
        ..BlockSummary::default()
    };
    BlockEntry { path: format!("{times:?}"), date: 0, summary, origin }
}

/// Describes a block first received in the Unix second `min_received`, to which the requests up to version
/// `delete_generation` of the delete list have been applied.
fn origin_at(min_received: i64, delete_generation: u64) -> BlockOrigin {
    BlockOrigin { min_received, max_received: min_received + 5, delete_generation, ..BlockOrigin::default() }
}

/// Builds a delete request that version `generation` of the delete list added. It deletes the entries in
/// `range` that match `query` and were received up to the Unix second `accepted`.
fn delete(generation: u64, accepted: i64, range: (i64, i64), query: &str) -> CompiledDelete {
    let range = TimeRange::new(range.0, range.1);
    CompiledDelete::compile(DeleteRule { generation, accepted, range, query: query.into() }).unwrap()
}

fn rules_with(deletes: Vec<CompiledDelete>) -> RemovalRules {
    RemovalRules { deletes: deletes.into_iter().map(Arc::new).collect(), ..RemovalRules::default() }
}

#[test]
fn drops_block_only_if_delete_covers_it() {
    let verdict = |query: &str, range| {
        let removals = rules_with(vec![delete(3, 100, range, query)]);
        removals.block_verdict(&block(&["a", "b"], (10, 20), origin_at(50, 2), 1))
    };
    assert_eq!(verdict("{}", (10, 21)), Verdict::Drop);
    assert_eq!(verdict(r#"{app=~"a|b"}"#, (0, 30)), Verdict::Drop);
    assert_eq!(verdict(r#"{zone=""}"#, (0, 30)), Verdict::Drop, "no stream has a zone");
    assert_eq!(verdict("{}", (10, 20)), Verdict::Check(()), "the last nanosecond is not covered");
    assert_eq!(verdict(r#"{app="a"}"#, (0, 30)), Verdict::Check(()));
    assert_eq!(verdict(r#"{pod=~".+"}"#, (0, 30)), Verdict::Check(()), "some streams may have no pod label");
    assert_eq!(verdict(r#"{pod=~".*"}"#, (0, 30)), Verdict::Drop);
    assert_eq!(verdict(r#"{} |= "x""#, (0, 30)), Verdict::Check(()));
    assert_eq!(verdict(r#"{app="c"}"#, (0, 30)), Verdict::Keep);
    assert_eq!(verdict("{}", (21, 30)), Verdict::Keep);
}

#[test]
fn delete_is_not_due_on_processed_or_later_blocks() {
    let removals = rules_with(vec![delete(3, 100, (0, 30), "{}"), delete(5, 40, (0, 30), "{}")]);
    let due = |origin| {
        let block = block(&["a"], (10, 20), origin, 1);
        removals.deletes.iter().filter(|d| d.is_due(&block)).map(|d| d.rule.generation).collect::<Vec<_>>()
    };
    assert_eq!(due(origin_at(30, 0)), [3, 5]);
    assert_eq!(due(origin_at(50, 0)), [3], "received after the second request");
    assert_eq!(due(origin_at(30, 3)), [5], "the first request is already applied");
    assert_eq!(due(origin_at(101, 0)), [] as [u64; 0]);
    assert_eq!(removals.block_verdict(&block(&["a"], (10, 20), origin_at(50, 3), 1)), Verdict::Keep);
}

#[test]
fn expires_blocks_by_stream_rules() {
    let rule = |selector: &str, priority, days| StreamRetention {
        selector: selector.into(),
        priority,
        period: days * DAY,
    };
    let limits = Limits {
        retention_period: 10 * DAY,
        retention_stream: vec![rule(r#"{app="dev"}"#, 2, 1), rule(r#"{app=~"dev|old"}"#, 1, 50)],
        ..Limits::default()
    };
    let now = 100 * DAY;
    let removals = RemovalRules::new(0, Arc::default(), &Retention::from_limits(&limits).unwrap(), now);
    let verdict = |apps: &[&str], days_ago: i64| {
        let end = now - days_ago * DAY;
        removals.block_verdict(&block(apps, (end - 3600 * SECOND, end - SECOND), origin_at(1, 0), 1))
    };
    assert_eq!(verdict(&["dev"], 0), Verdict::Keep);
    assert_eq!(verdict(&["dev"], 1), Verdict::Drop, "all streams match the first rule");
    assert_eq!(verdict(&["dev", "prod"], 1), Verdict::Check(()));
    assert_eq!(
        verdict(&["dev", "prod"], 10),
        Verdict::Check(()),
        "a stream might match only the second rule"
    );
    assert_eq!(verdict(&["dev", "prod"], 50), Verdict::Drop);
    assert_eq!(verdict(&["old", "prod"], 10), Verdict::Check(()));
    assert_eq!(verdict(&["old"], 49), Verdict::Keep);
    assert_eq!(verdict(&["old"], 50), Verdict::Drop);
    assert_eq!(verdict(&["prod"], 9), Verdict::Keep);
}

#[test]
fn size_limit_drops_oldest_blocks() {
    let blocks: Vec<_> = (0..5).map(|i| block(&["a"], (i * 10, i * 10 + 9), origin_at(1, 0), 100)).collect();
    let dropped_count = |max_bytes| {
        let removals = RemovalRules::default().with_size_limit(blocks.iter(), max_bytes);
        blocks.iter().filter(|b| removals.block_verdict(b) == Verdict::Drop).count()
    };
    // A block that is partly within the limit is kept, however small the limit.
    // The five blocks have 100 bytes each, and a limit of 0 means no limit.
    assert_eq!([0, 500, 401, 400, 300, 250, 1].map(dropped_count), [0, 0, 0, 1, 2, 2, 4]);
    // Blocks that end at the same time are kept or dropped together, so none of these is dropped.
    let tied: Vec<_> = (0..3).map(|i| block(&["a"], (i, 9), origin_at(1, 0), 100)).collect();
    assert!(RemovalRules::default().with_size_limit(tied.iter(), 1).is_empty());
    // Applying the limit again drops nothing.
    let removals = RemovalRules::default().with_size_limit(blocks.iter(), 250);
    let remaining: Vec<_> =
        blocks.iter().filter(|b| removals.block_verdict(b) != Verdict::Drop).cloned().collect();
    assert!(RemovalRules::default().with_size_limit(remaining.iter(), 250).is_empty());
}

/// Indexes into `APPS`, time range, `min_received`, and applied delete generation.
type ModelBlock = (Vec<usize>, (i64, i64), i64, u64);

const APPS: [&str; 3] = ["a", "b", "c"];

fn to_block_entry((apps, times, min, deletes): &ModelBlock) -> BlockEntry {
    let apps: Vec<&str> = apps.iter().map(|a| APPS[*a]).collect();
    block(&apps, *times, origin_at(*min, *deletes), 1)
}

fn model_block() -> impl Strategy<Value = ModelBlock> {
    let apps = prop::sample::subsequence(vec![0usize, 1, 2], 1..=3);
    (apps, (0..10i64, 0..10i64), 0..8i64, 0..4u64)
        .prop_map(|(apps, (start, length), min, deletes)| (apps, (start, start + length), min, deletes))
}

proptest! {
    /// Merging blocks with the same merge key does not change which rows queries see. For each pending delete
    /// request, the *merge key* records whether the request has been applied to the block, and if not,
    /// whether the block was received before or after it.
    ///
    /// Each of `rules` is a delete request: the app that it selects (`None` for all), the start and length of
    /// its time range, and the second at which it was accepted. The merge applies the requests up to
    /// `applied_generation`, and the others remain pending.
    #[test]
    fn merge_preserves_visible_rows(
        models in prop::collection::vec(model_block(), 2..4),
        rules in prop::collection::vec((prop::option::of(0..3usize), (0..20i64, 1..20i64), 0..8i64), 0..4),
        applied_generation in 0..4u64,
    ) {
        let applied_generation = applied_generation.min(rules.len() as u64);
        let deletes = rules.iter().zip(1..).map(|((app, (start, length), accepted), generation)| {
            let query = app.map_or("{}".to_owned(), |a| format!(r#"{{app="{}"}}"#, APPS[a]));
            delete(generation, *accepted, (*start, start + length), &query)
        });
        let (applied, pending): (Vec<_>, Vec<_>) = deletes.partition(|d| d.rule.generation <= applied_generation);
        let rewrite = RewriteRules { applied: rules_with(applied), pending: pending.into_iter().map(Arc::new).collect(), ..RewriteRules::default() };
        let blocks: Vec<BlockEntry> = models.iter().map(to_block_entry).collect();
        if blocks.windows(2).any(|pair| rewrite.merge_key(&pair[0]) != rewrite.merge_key(&pair[1])) {
            return Ok(());
        }
        // Compute the merged block's origin as `skald_storage::rewrite::rewrite_into` does.
        let inherited = blocks.iter().map(|b| b.origin.delete_generation).min().unwrap();
        let generation = applied_generation.max(inherited);
        let min = models.iter().map(|m| m.2).min().unwrap();
        // Returns whether request number `generation` deletes the entry of `app` at `time` from a block that
        // was first received at `min` and already has the requests up to `deletes` applied.
        let is_deleted_by = |generation: u64, min: i64, deletes: u64, app: usize, time: i64| {
            let (rule_app, (start, length), accepted) = &rules[generation as usize - 1];
            generation > deletes && min <= *accepted && rule_app.is_none_or(|o| o == app)
                && (*start..start + length).contains(&time)
        };
        let generations = 1..=rules.len() as u64;
        for (apps, times, min_received, deletes) in &models {
            for app in apps {
                for time in times.0..=times.1 {
                    let deleted_before = generations.clone().any(|n| is_deleted_by(n, *min_received, *deletes, *app, time));
                    let deleted_by_merge = (1..=applied_generation).any(|n| is_deleted_by(n, *min_received, *deletes, *app, time));
                    let deleted_after = deleted_by_merge || generations.clone().any(|n| is_deleted_by(n, min, generation, *app, time));
                    prop_assert_eq!(deleted_after, deleted_before, "{} at {}", APPS[*app], time);
                }
            }
        }
    }
}
