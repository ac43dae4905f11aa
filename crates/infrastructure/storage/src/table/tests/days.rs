//! Tests of tables whose checkpoints have a subfile per day.

use std::collections::BTreeSet;

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::table::checkpoint::Directory;
use crate::table::paths::checkpoint_path;

const DAYS: i32 = 4;
const BLOCKS_PER_DAY: usize = 40;

fn open(store: &Arc<InMemory>) -> Catalog {
    catalog_with_config(&CatalogConfig { checkpoint_interval: 1, ..CatalogConfig::default() }, store.clone())
}

fn blocks(day: i32, prefix: &str, count: usize) -> Vec<NewBlock> {
    let mut template = block("");
    template.date += day;
    template.summary.min_ts += i64::from(day) * DAY;
    template.summary.max_ts += i64::from(day) * DAY;
    (0..count)
        .map(|n| NewBlock { path: block_path(DATE + day, &format!("{prefix}-{n}")), ..template.clone() })
        .collect()
}

/// Creates a table with a checkpoint at version 0.
async fn large_table() -> Arc<InMemory> {
    let store = Arc::new(InMemory::new());
    let blocks = (0..DAYS).flat_map(|day| blocks(day, "first", BLOCKS_PER_DAY)).collect();
    let catalog = open(&store);
    catalog.commit_flush(&tenant(), &FlushCommit { blocks, ..flush("i", 0) }).await.unwrap();
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(0));
    store
}

async fn read_checkpoint(store: &InMemory, version: i64) -> (Path, Vec<u8>) {
    let path = checkpoint_path(&"tables/fake".into(), version, 1, 1);
    let file = store.get(&path).await.unwrap().bytes().await.unwrap();
    (path, file.into())
}

#[tokio::test]
async fn all_readers_agree_with_a_model() {
    let store = large_table().await;
    let tenant = tenant();
    let writer = open(&store);
    let follower = open(&store);
    let mut live: BTreeSet<String> =
        writer.snapshot(&tenant).await.unwrap().blocks.iter().map(|block| block.path.clone()).collect();
    let mut removed = BTreeSet::new();

    for step in 0..40u8 {
        let random = |salt: u8, bound: u64| (xxh3_64(&[step, salt]) % bound) as usize;
        let day = random(0, DAYS as u64 + 1) as i32;
        let base = writer.snapshot(&tenant).await.unwrap();
        let removes: Vec<_> = base
            .blocks_for_date(DATE + day)
            .iter()
            .take(random(1, 45))
            .map(|block| block.path.clone())
            .collect();
        // The names recur, so some blocks return after their removal.
        let mut adds = blocks(day, &random(2, 3).to_string(), random(3, 40));
        adds.retain(|block| !live.contains(&block.path));

        live.retain(|path| !removes.contains(path));
        live.extend(adds.iter().map(|block| block.path.clone()));
        removed.extend(removes.clone());
        writer
            .commit_rewrite(
                &tenant,
                &RewriteCommit { base, removes, adds, data_change: true, extra_txn: None },
            )
            .await
            .unwrap();
        if random(4, 2) == 0 {
            writer.maintain(&tenant).await.unwrap();
        }

        for reader in [&writer, &follower, &open(&store)] {
            let view = reader.view(&tenant).await.unwrap();
            assert!(paths(&view.load_all().await.unwrap()).into_iter().eq(&live), "step {step}");
            let summaries = view.day_summaries().await.unwrap();
            assert_eq!(summaries.values().map(|day| day.blocks).sum::<u64>(), live.len() as u64);
        }
        // A scan reads the checkpoint through its footer, as other engines do.
        let scan = writer.table(&tenant).scan_log().await.unwrap();
        assert_eq!(scan.errors, [""; 0]);
        assert!(paths(&scan.snapshot).into_iter().eq(&live), "step {step}");
        assert!(scan.tombstones.keys().eq(removed.difference(&live)), "step {step}");
    }
    assert!(follower.view(&tenant).await.unwrap().checkpoint > 20, "the follower stays on an old checkpoint");
}

#[tokio::test]
async fn flush_and_checkpoint_leave_other_days_alone() {
    let store = large_table().await;
    let catalog = open(&store);
    let committed = catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    assert_eq!(committed.table.resident().blocks.len(), 1);

    catalog.maintain(&tenant()).await.unwrap();
    assert_eq!(catalog.view(&tenant()).await.unwrap().resident().blocks.len(), 0);
    let before = Directory::read(&read_checkpoint(&store, 0).await.1).unwrap().unwrap().blocks;
    let after = Directory::read(&read_checkpoint(&store, 1).await.1).unwrap().unwrap().blocks;
    let changed: Vec<_> =
        after.keys().filter(|date| after[date].subfile.hash != before[date].subfile.hash).collect();
    assert_eq!(changed, [&DATE]);
}

#[tokio::test]
async fn corrupt_or_missing_checkpoint_changes_no_day() {
    let store = large_table().await;
    let expected = open(&store).snapshot(&tenant()).await.unwrap();
    let (path, intact) = read_checkpoint(&store, 0).await;

    for position in (0..20).chain((20..intact.len()).step_by(intact.len() / 40)) {
        let mut flipped = intact.clone();
        flipped[position] ^= 1;
        for file in [flipped, intact[..position].to_vec()] {
            store.put(&path, file.into()).await.unwrap();
            assert_eq!(open(&store).snapshot(&tenant()).await.unwrap(), expected, "byte {position}");
        }
    }

    store.put(&path, intact.into()).await.unwrap();
    let view = open(&store).view(&tenant()).await.unwrap();
    store.delete(&path).await.unwrap();
    assert_eq!(view.load_all().await.unwrap(), expected);
}

#[tokio::test]
async fn rewrites_conflict_only_over_a_common_block() {
    let catalog = open(&large_table().await);
    let base = catalog.snapshot(&tenant()).await.unwrap();
    let rewrite = |inputs: std::ops::Range<usize>, name| RewriteCommit {
        base: base.clone(),
        removes: base.blocks[inputs].iter().map(|block| block.path.clone()).collect(),
        adds: blocks(0, name, 2),
        data_change: false,
        extra_txn: None,
    };

    let first = rewrite(0..2, "a");
    catalog.commit_rewrite(&tenant(), &first).await.unwrap();
    catalog.commit_rewrite(&tenant(), &rewrite(2..4, "b")).await.unwrap();
    let overlapping = catalog.commit_rewrite(&tenant(), &rewrite(3..5, "c")).await;
    assert!(matches!(overlapping, Err(Error::Conflict { .. })));

    // A conflict would make the caller delete the output that is still in the table.
    let replace_output = RewriteCommit { removes: vec![first.adds[0].path.clone()], ..rewrite(0..0, "d") };
    catalog.commit_rewrite(&tenant(), &replace_output).await.unwrap();
    assert!(catalog.commit_rewrite(&tenant(), &first).await.unwrap().already_committed);
}
