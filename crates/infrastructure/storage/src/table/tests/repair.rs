//! Tests of recovery from missing or corrupt Delta log files.
//!
//! A standalone catalog repairs a corrupt log when it first reads it. Any other catalog reports an error.

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use skald_model::{Labels, LabelsRef, StreamId};

use super::*;
use crate::block::{BlockOptions, BlockWriter};

fn log_file(name: &str) -> Path {
    Path::from(format!("tables/fake/_delta_log/{name}"))
}

fn commit_file(version: i64) -> Path {
    log_file(&format!("{version:020}.json"))
}

fn standalone_catalog(fixture: &Fixture) -> Catalog {
    fixture.catalog().into_standalone(CODEC)
}

/// Uploads a block with one row, and commits it as `txn` version `number` of the writer `i`.
/// The block has a name like those that ingesters generate, so that a repair can recover it.
async fn flush_row(catalog: &Catalog, number: i64) {
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    let labels = Labels::from_pairs([("app", "a")]);
    writer.begin_stream(&labels, StreamId::new(&tenant(), labels.as_ref())).unwrap();
    writer.add_row(i64::from(DATE) * DAY + number, b"line", LabelsRef::EMPTY).unwrap();
    let finished = writer.finish().unwrap();
    let path = block_path(DATE, &format!("{number}-i-{number}-{number}-0-{number:016x}"));
    catalog.put_block(&tenant(), &path, finished.output.into()).await.unwrap();
    let origin = BlockOrigin { min_received: number, max_received: number, ..BlockOrigin::default() };
    let new = NewBlock { path, date: DATE, summary: finished.summary, origin, stream_ids: None };
    let commit = FlushCommit { blocks: vec![new], app_id: "i".into(), app_version: number };
    catalog.commit_flush(&tenant(), &commit).await.unwrap();
}

/// Creates a table with `count` blocks, one per commit.
async fn table_with_blocks(count: i64) -> Fixture {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    for number in 0..count {
        flush_row(&catalog, number).await;
    }
    fixture
}

#[tokio::test]
async fn corrupt_commit_is_repaired_only_in_standalone_mode() {
    let fixture = table_with_blocks(3).await;
    let intact = fixture.memory.get(&commit_file(2)).await.unwrap().bytes().await.unwrap();
    let first_line = intact.iter().position(|b| *b == b'\n').unwrap() + 1;
    for (corrupted, reason) in [
        (intact.slice(..0), "commit 2: file is empty"),
        (intact.slice(..first_line), "commit 2: checksum mismatch"),
        (String::from_utf8_lossy(&intact).replace("app", "apq").into(), "commit 2: checksum mismatch"),
        (intact.slice(..intact.len() / 2), "commit 2: "),
        ("garbage".into(), "commit 2: "),
    ] {
        let fixture = table_with_blocks(3).await;
        fixture.memory.put(&commit_file(2), corrupted.clone().into()).await.unwrap();
        let error = fixture.catalog().snapshot(&tenant()).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        let repaired = standalone_catalog(&fixture).snapshot(&tenant()).await.unwrap();
        // The repair adds version 3 after the corrupt commit, and recovers all three blocks.
        assert_eq!((repaired.version, repaired.blocks.len()), (3, 3), "{reason}");
        // The corrupt commit's `txn` action is lost, so the ingester will replay that part of its WAL.
        assert_eq!(repaired.txn("i"), Some(1));
        assert_eq!(fixture.catalog().snapshot(&tenant()).await.unwrap(), repaired);
        assert_eq!(fixture.memory.get(&commit_file(2)).await.unwrap().bytes().await.unwrap(), corrupted);
    }
}

#[tokio::test]
async fn recovers_lost_commits_from_blocks() {
    let fixture = table_with_blocks(5).await;
    let base = fixture.catalog().snapshot(&tenant()).await.unwrap();
    for version in [0, 2, 3] {
        fixture.memory.put(&commit_file(version), "".into()).await.unwrap();
    }
    let repaired = standalone_catalog(&fixture).snapshot(&tenant()).await.unwrap();
    assert_eq!(paths(&repaired), paths(&base));
    let fixture = table_with_blocks(5).await;
    fixture.memory.delete(&commit_file(4)).await.unwrap();
    let error = fixture.catalog().snapshot(&tenant()).await.unwrap_err();
    assert!(error.to_string().contains("commit 4 is missing"), "{error}");
    let catalog = standalone_catalog(&fixture);
    assert_eq!(paths(&catalog.snapshot(&tenant()).await.unwrap()), paths(&base));
}

#[tokio::test]
async fn rebuilds_lost_log_with_delete_requests() {
    let fixture = table_with_blocks(2).await;
    for version in 0..2 {
        fixture.memory.delete(&commit_file(version)).await.unwrap();
    }
    // The file name tells the repair that the latest list of delete requests is generation 7.
    let list = Path::from("tables/fake/_skald/deletes/0000000007.json");
    fixture.memory.put(&list, "{}".into()).await.unwrap();
    assert!(fixture.catalog().snapshot(&tenant()).await.is_err());
    let repaired = standalone_catalog(&fixture).snapshot(&tenant()).await.unwrap();
    assert_eq!((repaired.blocks.len(), repaired.delete_generation()), (2, 7));
}

#[tokio::test]
async fn falls_back_to_older_checkpoint() {
    let fixture = table_with_blocks(2).await;
    let config = CatalogConfig { checkpoint_interval: 2, ..Default::default() };
    let catalog = catalog_with_config(&config, fixture.store.clone());
    for number in 2..6 {
        flush_row(&catalog, number).await;
        catalog.maintain(&tenant()).await.unwrap();
    }
    let intact = catalog.snapshot(&tenant()).await.unwrap();
    for corrupted in ["", "garbage"] {
        let checkpoint = log_file("00000000000000000004.checkpoint.parquet");
        fixture.memory.put(&checkpoint, corrupted.into()).await.unwrap();
        assert_eq!(fixture.catalog().snapshot(&tenant()).await.unwrap(), intact);
    }
    for hint in ["", "garbage", r#"{"version":99,"size":1}"#] {
        fixture.memory.put(&log_file("_last_checkpoint"), hint.into()).await.unwrap();
        assert_eq!(fixture.catalog().snapshot(&tenant()).await.unwrap(), intact);
    }
    fixture.memory.delete(&log_file("_last_checkpoint")).await.unwrap();
    assert_eq!(fixture.catalog().snapshot(&tenant()).await.unwrap(), intact);
}

#[tokio::test]
async fn checkpointing_continues_after_corrupt_checkpoint() {
    let fixture = table_with_blocks(2).await;
    let catalog = catalog_with_config(
        &CatalogConfig { checkpoint_interval: 1, ..Default::default() },
        fixture.store.clone(),
    );
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(1));
    fixture.memory.put(&log_file("00000000000000000001.checkpoint.parquet"), "PAR1".into()).await.unwrap();
    flush_row(&catalog, 2).await;
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(2));
    fixture.memory.delete(&commit_file(0)).await.unwrap();
    assert_eq!(fixture.catalog().snapshot(&tenant()).await.unwrap().blocks.len(), 3);
}

#[tokio::test]
async fn rejects_external_changes_until_repaired() {
    for added in ["", r#"{"add":{"path":"date=2024-10-04/part-0.parquet"}}"#] {
        let fixture = table_with_blocks(2).await;
        let running = standalone_catalog(&fixture);
        let before = running.snapshot(&tenant()).await.unwrap();
        // Another Delta writer removes one of the blocks, and in the second case also adds a file of its own.
        let external = format!("{}\n{added}", serde_json::json!({"remove": {"path": before.blocks[0].path}}));
        fixture.memory.put(&commit_file(2), external.into()).await.unwrap();
        assert!(matches!(running.snapshot(&tenant()).await, Err(Error::Modified { .. })));

        let tool = fixture.catalog();
        let report =
            tool.check(&tenant(), VerifyDepth::Checksum, CODEC, &KeepAll::default()).await.unwrap().unwrap();
        tool.repair(&tenant(), &report, &RepairOptions { fields: None, memory_bytes: 32 << 20, now: 0 })
            .await
            .unwrap();
        assert_eq!(running.snapshot(&tenant()).await.unwrap().blocks, before.blocks);
        // No tombstone remains, so vacuum does not delete the restored block.
        assert!(running.vacuum_log(&tenant(), &Default::default()).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn expired_tombstone_lives_as_long_as_its_file() {
    let fixture = table_with_blocks(2).await;
    let catalog = fixture.catalog();
    let table = catalog.table(&tenant());
    let snapshot = catalog.snapshot(&tenant()).await.unwrap();
    let path = snapshot.blocks[0].path.clone();
    // The block was removed in 1970, and vacuum has not run since.
    let tombstones = Tombstones::from([(path.clone(), 1)]);
    let removed = Arc::new(snapshot.without_blocks(vec![path.clone()]));
    table.checkpoint_snapshot(&removed, tombstones.clone()).await.unwrap();

    let checkpoint_and_check = async |number| {
        let catalog = fixture.catalog();
        flush_row(&catalog, number).await;
        catalog.table(&tenant()).write_checkpoint(&catalog.view(&tenant()).await.unwrap()).await.unwrap();
        catalog.check(&tenant(), VerifyDepth::Footer, CODEC, &KeepAll::default()).await.unwrap().unwrap()
    };
    let report = checkpoint_and_check(2).await;
    assert_eq!((report.problem_count(), report.log.tombstones), (0, tombstones));

    catalog.remove_file(&tenant(), &path).await.unwrap();
    assert!(checkpoint_and_check(3).await.log.tombstones.is_empty());
}

#[test]
fn parses_origin_only_from_generated_names() {
    // `parse` returns the receive time, the compaction level and the delete generation that a block's name
    // encodes. All names here start with the receive time 7.
    let parse = |name: &str| {
        BlockOrigin::from_path(&block_path(DATE, name))
            .map(|o| (o.min_received, o.level, o.delete_generation))
    };
    // Two flushed blocks, which have level 0. The first ends in a hash that happens to start with `d`. In the
    // second, the delete generation is the `4` in the suffix `-d5-4-p1`.
    assert_eq!(parse("7-pod-0-1-2-0-d123456789012345"), Some((7, 0, 0)));
    assert_eq!(parse("7-pod-0-1-2-0-0123456789abcdef-d5-4-p1"), Some((7, 0, 4)));
    // A block that the writer `c1` compacted to level 2 (`c2`), with delete generation 4 (`d4`).
    assert_eq!(parse("7-c1-c2-0123456789abcdef-0003-d4"), Some((7, 2, 4)));
    for name in ["part-00000", "0-0123456789abcdef", "7-pod-1-2-0-0123456789abcdef-copy"] {
        assert_eq!(parse(name), None, "{name}");
    }
}

async fn lost_periods(fixture: &Fixture) -> Vec<skald_model::TimeRange> {
    crate::registry::Registry::new(fixture.store.clone()).list_all().await.unwrap().lost_periods
}

async fn delete_newest_block(fixture: &Fixture) {
    let snapshot = fixture.catalog().snapshot(&tenant()).await.unwrap();
    let newest = snapshot.blocks.iter().max_by_key(|block| block.summary.min_ts).unwrap();
    fixture.memory.delete(&Path::from(format!("tables/fake/{}", newest.path))).await.unwrap();
}

#[tokio::test]
async fn lost_commit_is_a_lost_period_only_if_its_block_is_lost_too() {
    // Without the head file, only the ingester knows of the commit.
    for (has_head, has_block) in [(true, true), (true, false), (false, true), (false, false)] {
        let fixture = table_with_blocks(3).await;
        if !has_block {
            delete_newest_block(&fixture).await;
        }
        fixture.memory.delete(&commit_file(2)).await.unwrap();

        let catalog = standalone_catalog(&fixture);
        if has_head {
            catalog.snapshot(&tenant()).await.unwrap();
        } else {
            fixture.memory.delete(&Path::from("tables/fake/_skald/head.json")).await.unwrap();
            catalog.expect_version(&tenant(), 2).await.unwrap();
        }
        let periods = lost_periods(&fixture).await;
        assert_eq!(periods.is_empty(), has_block, "has_head={has_head}");
        assert!(periods.iter().all(|period| period.start == 0));
    }
}

#[tokio::test]
async fn block_of_one_lost_commit_does_not_stand_for_another() {
    let fixture = table_with_blocks(3).await;
    delete_newest_block(&fixture).await;
    fixture.memory.put(&commit_file(1), "garbage".into()).await.unwrap();
    fixture.memory.delete(&commit_file(2)).await.unwrap();

    assert_eq!(standalone_catalog(&fixture).snapshot(&tenant()).await.unwrap().blocks.len(), 2);
    assert_eq!(lost_periods(&fixture).await.len(), 1);
}
