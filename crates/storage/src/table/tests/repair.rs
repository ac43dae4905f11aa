//! Tables that have lost parts of their logs.

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use skald_model::{Labels, LabelsRef, StreamId};

use super::*;
use crate::block::{BlockOptions, BlockWriter};

fn log_file(name: &str) -> Path {
    Path::from(format!("tables/fake/_delta_log/{name}"))
}

fn commit(version: i64) -> Path {
    log_file(&format!("{version:020}.json"))
}

/// A catalog of a process that uses the tables alone.
fn only_user(rig: &Rig) -> Catalog {
    catalog_on(rig.store.clone()).for_only_user(CODEC)
}

/// Flushes a real block with one row.
async fn flush_row(catalog: &Catalog, number: i64) {
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    let labels = Labels::from_pairs([("app", "a")]);
    writer.begin_stream(&labels, StreamId::of(&tenant(), labels.as_ref())).unwrap();
    writer.row(i64::from(DATE) * DAY + number, b"line", LabelsRef::EMPTY).unwrap();
    let finished = writer.finish().unwrap();
    let path = block_path(DATE, &format!("{number}-i-{number}-{number}-0-{number:016x}"));
    catalog.put_block(&tenant(), &path, finished.output.into()).await.unwrap();
    let origin = BlockOrigin { received_min: number, received_max: number, ..BlockOrigin::default() };
    let new = NewBlock { path, date: DATE, summary: finished.summary, origin, stream_ids: None };
    let commit = FlushCommit { blocks: vec![new], app_id: "i".into(), app_version: number };
    catalog.commit_flush(&tenant(), &commit).await.unwrap();
}

/// A table with `count` blocks, each from a commit of its own.
async fn table(count: i64) -> Rig {
    let rig = rig(FaultConfig::default());
    let catalog = catalog_on(rig.store.clone());
    for number in 0..count {
        flush_row(&catalog, number).await;
    }
    rig
}

#[tokio::test]
async fn a_commit_that_is_not_whole_is_an_error_for_all_but_the_only_user() {
    let rig = table(3).await;
    let whole = rig.memory.get(&commit(2)).await.unwrap().bytes().await.unwrap();
    let first_line = whole.iter().position(|b| *b == b'\n').unwrap() + 1;
    for (left, reason) in [
        (whole.slice(..0), "commit 2: it is empty"),
        (whole.slice(..first_line), "commit 2: checksum mismatch"),
        (String::from_utf8_lossy(&whole).replace("app", "apq").into(), "commit 2: checksum mismatch"),
        (whole.slice(..whole.len() / 2), "commit 2: "),
        ("garbage".into(), "commit 2: "),
    ] {
        let rig = table(3).await;
        rig.memory.put(&commit(2), left.clone().into()).await.unwrap();
        let error = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        let repaired = only_user(&rig).snapshot(&tenant()).await.unwrap();
        assert_eq!((repaired.version, repaired.blocks.len()), (3, 3), "{reason}");
        // What the commit said of the log of its ingester is lost, so the ingester replays what its log has.
        assert_eq!(repaired.txn("i"), Some(1));
        assert_eq!(catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap(), repaired);
        assert_eq!(rig.memory.get(&commit(2)).await.unwrap().bytes().await.unwrap(), left);
    }
}

#[tokio::test]
async fn commits_in_the_middle_and_at_the_end_are_found_out_from_the_blocks() {
    let rig = table(5).await;
    let base = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap();
    for version in [0, 2, 3] {
        rig.memory.put(&commit(version), "".into()).await.unwrap();
    }
    let repaired = only_user(&rig).snapshot(&tenant()).await.unwrap();
    assert_eq!(paths(&repaired), paths(&base));
    let rig = table(5).await;
    rig.memory.delete(&commit(4)).await.unwrap();
    let error = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap_err();
    assert!(error.to_string().contains("commit 4 is missing"), "{error}");
    let catalog = only_user(&rig);
    assert_eq!(paths(&catalog.snapshot(&tenant()).await.unwrap()), paths(&base));
}

#[tokio::test]
async fn a_table_without_a_log_is_made_again_with_its_delete_requests() {
    let rig = table(2).await;
    for version in 0..2 {
        rig.memory.delete(&commit(version)).await.unwrap();
    }
    let list = Path::from("tables/fake/_skald/deletes/0000000007.json");
    rig.memory.put(&list, "{}".into()).await.unwrap();
    assert!(catalog_on(rig.store.clone()).snapshot(&tenant()).await.is_err());
    let repaired = only_user(&rig).snapshot(&tenant()).await.unwrap();
    assert_eq!((repaired.blocks.len(), repaired.deletes()), (2, 7));
}

#[tokio::test]
async fn an_older_checkpoint_takes_the_place_of_a_damaged_one() {
    let rig = table(2).await;
    let config = CatalogConfig { checkpoint_interval: 2, ..Default::default() };
    let catalog = catalog_with(&config, rig.store.clone());
    for number in 2..6 {
        flush_row(&catalog, number).await;
        catalog.maintain(&tenant()).await.unwrap();
    }
    let whole = catalog.snapshot(&tenant()).await.unwrap();
    for damage in ["", "garbage"] {
        rig.memory.put(&log_file("00000000000000000004.checkpoint.parquet"), damage.into()).await.unwrap();
        assert_eq!(catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap(), whole);
    }
    for hint in ["", "garbage", r#"{"version":99,"size":1}"#] {
        rig.memory.put(&log_file("_last_checkpoint"), hint.into()).await.unwrap();
        assert_eq!(catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap(), whole);
    }
    rig.memory.delete(&log_file("_last_checkpoint")).await.unwrap();
    assert_eq!(catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap(), whole);
}

#[tokio::test]
async fn a_corrupt_checkpoint_does_not_end_checkpointing() {
    let rig = table(2).await;
    let catalog =
        catalog_with(&CatalogConfig { checkpoint_interval: 1, ..Default::default() }, rig.store.clone());
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(1));
    rig.memory.put(&log_file("00000000000000000001.checkpoint.parquet"), "PAR1".into()).await.unwrap();
    flush_row(&catalog, 2).await;
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(2));
    rig.memory.delete(&commit(0)).await.unwrap();
    assert_eq!(catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap().blocks.len(), 3);
}

#[tokio::test]
async fn changes_by_another_engine_are_refused_until_a_repair_reverts_them() {
    for added in ["", r#"{"add":{"path":"date=2024-10-04/part-0.parquet"}}"#] {
        let rig = table(2).await;
        let running = only_user(&rig);
        let before = running.snapshot(&tenant()).await.unwrap();
        let external = format!("{}\n{added}", serde_json::json!({"remove": {"path": before.blocks[0].path}}));
        rig.memory.put(&commit(2), external.into()).await.unwrap();
        assert!(matches!(running.snapshot(&tenant()).await, Err(Error::Modified { .. })));

        let tool = catalog_on(rig.store.clone());
        let report = tool.check(&tenant(), Depth::Checksum, CODEC).await.unwrap().unwrap();
        tool.repair(&tenant(), &report, &RepairOptions { fields: None, memory_bytes: 32 << 20, now: 0 })
            .await
            .unwrap();
        assert_eq!(running.snapshot(&tenant()).await.unwrap().blocks, before.blocks);
        assert!(running.vacuum_log(&tenant()).await.unwrap().is_empty());
    }
}

#[test]
fn only_generated_names_have_an_origin() {
    let parse = |name: &str| {
        BlockOrigin::from_path(&block_path(DATE, name)).map(|o| (o.received_min, o.level, o.deletes))
    };
    assert_eq!(parse("7-pod-0-1-2-0-d123456789012345"), Some((7, 0, 0)));
    assert_eq!(parse("7-pod-0-1-2-0-0123456789abcdef-d5-4-p1"), Some((7, 0, 4)));
    assert_eq!(parse("7-c1-c2-0123456789abcdef-0003-d4"), Some((7, 2, 4)));
    for name in ["part-00000", "0-0123456789abcdef", "7-pod-1-2-0-0123456789abcdef-copy"] {
        assert_eq!(parse(name), None, "{name}");
    }
}
