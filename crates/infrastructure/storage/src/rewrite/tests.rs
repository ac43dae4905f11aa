//! Tests of rewrites against an in-memory store, with and without fault injection.

use std::collections::BTreeSet;

use object_store::ObjectStore as _;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_model::time::{DAY, SECOND, epoch_day};
use skald_model::{EntryHash, Labels, LabelsRef, StreamId, Timestamp, Verdict};
use skald_testkit::fault::{Fault, FaultConfig, FaultHandle, FaultStore, Request};

use super::*;
use crate::block::tests::fixtures::{assert_sections_match_rows, field_options};
use crate::block::{BlockWriter, PushList, scan_all};
use crate::store::retry::{RetryPolicy, RetryStore};
use crate::table::{ArrivalKind, CatalogConfig, DeletesAppliedCommit, FlushCommit, RewriteCommit};

const DATE: i32 = 20_000;
const HOUR: i64 = 3600 * SECOND;

struct Fixture {
    catalog: Catalog,
    faults: FaultHandle,
    memory: Arc<InMemory>,
    tenant: TenantId,
}

fn fixture() -> Fixture {
    let memory = Arc::new(InMemory::new());
    let inner: Arc<dyn object_store::ObjectStore> = memory.clone();
    let faulty = FaultStore::new(inner, FaultConfig::default());
    let faults = faulty.handle();
    let policy = RetryPolicy { max_elapsed: std::time::Duration::from_millis(1), ..RetryPolicy::default() };
    let store = Arc::new(RetryStore::new(faulty, policy));
    let config = CatalogConfig { storage_class: Some("COLD"), ..CatalogConfig::default() };
    let catalog = Catalog::new(&config, store, "", &Registry::new()).unwrap();
    Fixture { catalog, faults, memory, tenant: TenantId::new("t").unwrap() }
}

impl Fixture {
    /// Flushes a block with one row per `(app, offset within the day)`. `sequence` also serves as the block's
    /// delete generation, and its entries are received between `sequence` and `sequence + 1`.
    async fn flush(&self, sequence: i64, rows: &[(&str, Timestamp)]) {
        self.flush_with_arrivals(sequence, rows, Vec::new()).await;
    }

    async fn flush_with_arrivals(
        &self,
        sequence: i64,
        rows: &[(&str, Timestamp)],
        arrivals: Vec<ArrivalSpan>,
    ) {
        let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
        let streams: BTreeSet<&str> = rows.iter().map(|r| r.0).collect();
        for app in &streams {
            let labels = Labels::from_pairs([("app", *app)]);
            writer.begin_stream(&labels, StreamId::new(&self.tenant, labels.as_ref())).unwrap();
            let mut offsets: Vec<_> = rows.iter().filter(|r| r.0 == *app).map(|r| r.1).collect();
            offsets.sort_unstable();
            for offset in offsets {
                let timestamp = i64::from(DATE) * DAY + offset;
                writer.add_row(timestamp, format!("{app} at {offset}").as_bytes(), LabelsRef::EMPTY).unwrap();
            }
        }
        let finished = writer.finish().unwrap();
        let path = block_path(DATE, &format!("f-{sequence}"));
        self.catalog.put_block(&self.tenant, &path, finished.output.into()).await.unwrap();
        let origin = BlockOrigin {
            min_received: sequence,
            max_received: sequence + 1,
            writer: "i".into(),
            delete_generation: sequence as u64,
            arrivals,
            ..BlockOrigin::default()
        };
        let block = NewBlock { path, date: DATE, summary: finished.summary, origin, stream_ids: None };
        let commit = FlushCommit { blocks: vec![block], app_id: "i".into(), app_version: sequence };
        self.catalog.commit_flush(&self.tenant, &commit).await.unwrap();
    }

    /// Returns each block of the table as a sorted run of its own.
    async fn sorted_runs(&self) -> Vec<Vec<Arc<BlockEntry>>> {
        let snapshot = self.catalog.snapshot(&self.tenant).await.unwrap();
        snapshot.blocks.iter().map(|b| vec![b.clone()]).collect()
    }

    async fn rewrite(
        &self,
        sorted_runs: &[Vec<Arc<BlockEntry>>],
        removal: &Arc<dyn Removal>,
        options: &RewriteOptions,
    ) -> RewriteResult {
        rewrite(&self.catalog, &self.tenant, sorted_runs, removal, options).await.unwrap()
    }

    async fn file(&self, path: &str) -> bytes::Bytes {
        self.memory.get(&self.catalog.location(&self.tenant, path)).await.unwrap().bytes().await.unwrap()
    }

    async fn rows(&self, path: &str) -> Vec<(String, Timestamp)> {
        let file = self.file(path).await;
        let meta = BlockMeta::parse(&file, file.len() as u64).unwrap();
        let mut rows = Vec::new();
        let visit = |r: block::Row<'_>| {
            let app = meta.streams().get(r.stream).unwrap().labels.get("app").unwrap().to_owned();
            rows.push((app, r.timestamp - i64::from(DATE) * DAY));
        };
        scan_all(&meta, file, visit).unwrap();
        rows
    }

    fn file_count(&self) -> usize {
        let listing = futures::executor::block_on_stream(self.memory.list(None));
        listing.filter(|f| f.as_ref().unwrap().location.as_ref().ends_with(".parquet")).count()
    }
}

fn options() -> RewriteOptions {
    RewriteOptions {
        block: BlockOptions::default(),
        fields: None,
        target_bytes: 1 << 20,
        memory_bytes: 32 << 20,
        slice: skald_model::time::duration(4 * HOUR),
        level: 1,
        is_lasting: false,
        sorted_run_position: None,
        keep_pushes_since: i64::MIN,
        writer: "c".into(),
    }
}

fn keep_all() -> Arc<dyn Removal> {
    Arc::new(KeepAll::default())
}

#[tokio::test]
async fn splits_output_by_slice_and_replaces_inputs() {
    let fixture = fixture();
    // The second flush crosses a slice boundary and contains a duplicate; the third contains a late entry.
    fixture.flush(1, &[("a", HOUR), ("b", 2 * HOUR)]).await;
    fixture.flush(2, &[("a", HOUR), ("a", 4 * HOUR - 1), ("a", 4 * HOUR), ("c", 5 * HOUR)]).await;
    fixture.flush(3, &[("a", 7 * HOUR), ("b", 1)]).await;
    let inputs = fixture.sorted_runs().await;
    let written = fixture.rewrite(&inputs, &keep_all(), &options()).await;
    assert_eq!((written.stats.rows_written, written.stats.duplicates), (7, 1));
    let rows = |i: usize| fixture.rows(&written.blocks[i].path);
    let owned = |rows: &[(&str, i64)]| rows.iter().map(|r| (r.0.to_owned(), r.1)).collect::<Vec<_>>();
    assert_eq!(written.blocks.len(), 2);
    assert_eq!(rows(0).await, owned(&[("a", HOUR), ("a", 4 * HOUR - 1), ("b", 1), ("b", 2 * HOUR)]));
    assert_eq!(rows(1).await, owned(&[("a", 4 * HOUR), ("a", 7 * HOUR), ("c", 5 * HOUR)]));
    let origin = &written.blocks[1].origin;
    assert_eq!((origin.level, origin.part, origin.min_received, origin.max_received), (1, 1, 1, 4));
    assert_eq!(origin.delete_generation, 1, "minimum generation of the inputs");
    assert_eq!(origin.sorted_run, written.blocks[0].origin.sorted_run);

    let base = fixture.catalog.snapshot(&fixture.tenant).await.unwrap();
    let removes = inputs.iter().flatten().map(|b| b.path.clone()).collect();
    let commit = RewriteCommit { base, removes, adds: written.blocks, data_change: false, extra_txn: None };
    let committed = fixture.catalog.commit_rewrite(&fixture.tenant, &commit).await.unwrap();
    assert_eq!(committed.table.load_all().await.unwrap().blocks.len(), 2);
    assert!(
        committed.table.load_all().await.unwrap().blocks.iter().all(|b| epoch_day(b.summary.min_ts) == DATE)
    );
}

#[tokio::test]
async fn each_output_block_keeps_the_arrivals_of_its_own_entries() {
    let span =
        |kind, offset, received| ArrivalSpan::for_entry(kind, i64::from(DATE) * DAY + offset, received);
    let live = [span(ArrivalKind::Live, HOUR, 1), span(ArrivalKind::Live, 3 * HOUR, 1)];
    let imports = [span(ArrivalKind::Import, 2 * HOUR, 2), span(ArrivalKind::Import, 5 * HOUR, 2)];
    let fixture = fixture();
    fixture.flush_with_arrivals(1, &[("a", HOUR), ("a", 3 * HOUR)], live.into()).await;
    fixture.flush_with_arrivals(2, &[("b", 2 * HOUR), ("b", 5 * HOUR)], imports.into()).await;

    let written = fixture.rewrite(&fixture.sorted_runs().await, &keep_all(), &options()).await;
    let arrivals = Vec::from_iter(written.blocks.into_iter().map(|block| block.origin.arrivals));
    assert_eq!(arrivals, [vec![live[0], live[1], imports[0]], vec![imports[1]]]);
}

#[tokio::test]
async fn merges_keep_the_imports_of_a_stream_apart_from_the_live_lines_around_them() {
    let at = |minutes: i64| i64::from(DATE) * DAY + minutes * 60 * SECOND;
    let fixture = fixture();
    let flush = async |sequence, kind, rows: &[(&str, i64)]| {
        let rows = Vec::from_iter(rows.iter().map(|(app, minutes)| (*app, at(*minutes) - at(0))));
        let span =
            ArrivalSpan { kind, times: TimeRange::new(at(0), at(60)), min_received: 0, max_received: 0 };
        fixture.flush_with_arrivals(sequence, &rows, vec![span]).await;
    };
    let imported = async |blocks: &[Arc<BlockEntry>]| {
        let id = |app| StreamId::new(&fixture.tenant, Labels::from_pairs([("app", app)]).as_ref());
        let mut imports = Imports::for_streams(["service", "job", "both"].map(id));
        fixture.catalog.read_imports(&fixture.tenant, blocks, TimeRange::ALL, &mut imports).await.unwrap();
        let entries = [("service", 1), ("job", 10), ("both", 10), ("both", 15), ("both", 20)];
        entries.map(|(app, minutes)| imports.covers(id(app), TimeRange::inclusive(at(minutes), at(minutes))))
    };
    flush(1, ArrivalKind::Live, &[("service", 1), ("service", 50), ("both", 15)]).await;
    flush(2, ArrivalKind::Import, &[("job", 10), ("both", 10), ("both", 20)]).await;

    let mut blocks = fixture.sorted_runs().await.concat();
    for merges in 0..3 {
        assert_eq!(imported(&blocks).await, [false, true, true, false, true], "after {merges} merges");
        let sorted_runs = Vec::from_iter(blocks.into_iter().map(|block| vec![block]));
        let written = fixture.rewrite(&sorted_runs, &keep_all(), &options()).await.blocks.into_iter();
        let entry = |NewBlock { path, date, summary, origin, .. }| BlockEntry { path, date, summary, origin };
        blocks = written.map(entry).map(Arc::new).collect();
    }
}

/// Drops one app's stream. In others, keeps only lines that start with `b` and have an even timestamp.
struct DropApp(&'static str);

impl Removal for DropApp {
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min: Timestamp,
        max: Timestamp,
    ) -> Verdict<RowFilter> {
        assert!(origin.max_received > 0 && min <= max);
        if labels.get("app") == Some(self.0) {
            Verdict::Drop
        } else {
            Verdict::Check(RowFilter::new(|ts, line, _| ts % 2 == 0 && line.starts_with(b"b")))
        }
    }

    fn generation(&self) -> u64 {
        7
    }
}

#[tokio::test]
async fn drops_removed_rows() {
    let fixture = fixture();
    fixture.flush(1, &[("a", HOUR), ("b", 2), ("b", 3), ("c", 4)]).await;
    let removal: Arc<dyn Removal> = Arc::new(DropApp("a"));
    let written = fixture.rewrite(&fixture.sorted_runs().await, &removal, &options()).await;
    assert_eq!(fixture.rows(&written.blocks[0].path).await, [("b".to_owned(), 2)]);
    // 7 is the generation of `DropApp`. The two removed rows are those that the row filter rejects; the rows
    // of `a` are not counted, because their stream is dropped as a whole.
    assert_eq!((written.blocks[0].origin.delete_generation, written.stats.removed), (7, 2));
    assert_eq!(written.blocks[0].summary.digest.count, 1);
}

/// A field (a value parsed from the lines) whose values are unique IDs gets a column only if the options list
/// it as `preferred` or `retained`. To keep such a column, a single-block rewrite must treat the block's
/// existing field columns as `retained`.
#[tokio::test]
async fn delete_keeps_field_columns() {
    let fixture = fixture();
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    let fields = FieldOptions { budget_percent: 200, ..field_options() };
    writer.enable_field_columns(FieldOptions { retained: ["id".to_owned()].into(), ..fields.clone() });
    writer.begin_stream(&Labels::from_pairs([("app", "b")]), StreamId(1)).unwrap();
    for n in 0..2000 {
        let line = format!("b={} id={:032x}", n % 3, EntryHash::new(n, b"", LabelsRef::EMPTY).0);
        writer.add_row(i64::from(DATE) * DAY + n, line.as_bytes(), LabelsRef::EMPTY).unwrap();
    }
    let finished = writer.finish().unwrap();
    let path = block_path(DATE, "ids");
    fixture.catalog.put_block(&fixture.tenant, &path, finished.output.into()).await.unwrap();
    let origin = BlockOrigin { max_received: 1, ..BlockOrigin::default() };
    let block = Arc::new(BlockEntry { path, date: DATE, summary: finished.summary, origin });

    let options = RewriteOptions::for_single_block(&block, Some(fields), 32 << 20, "c".into());
    let removal: Arc<dyn Removal> = Arc::new(DropApp("a"));
    let written = fixture.rewrite(&[vec![block]], &removal, &options).await.blocks.remove(0);
    assert_eq!(written.summary.rows, 1000);
    assert_eq!(written.summary.fields, ["b", "id"]);
    assert_sections_match_rows(&fixture.file(&written.path).await);
}

#[tokio::test]
async fn purges_and_copies_of_final_blocks_keep_the_storage_class() {
    let fixture = fixture();
    let Fixture { catalog, tenant, memory, .. } = &fixture;
    // Hashes do not compress, so the block is large enough for a class.
    let hash = |n: i64| (n.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 20).rem_euclid(HOUR);
    let rows: Vec<_> = (0..30_000).map(|n| ("b", hash(n * n))).chain([("a", 0)]).collect();
    fixture.flush(1, &rows).await;
    let has_class =
        async |path: &str| !memory.get(&catalog.location(tenant, path)).await.unwrap().attributes.is_empty();
    let flushed = fixture.sorted_runs().await;
    assert!(!has_class(&flushed[0][0].path).await);

    for (level, is_lasting) in [(1, false), (FINAL_LEVEL, true)] {
        let options = RewriteOptions { level, is_lasting, ..options() };
        let NewBlock { path, date, summary, origin, .. } =
            fixture.rewrite(&flushed, &keep_all(), &options).await.blocks.remove(0);
        let merged = Arc::new(BlockEntry { path, date, summary, origin });

        let copy = catalog.copy_block(tenant, &merged, catalog, &block_path(DATE, "copy")).await.unwrap();
        let removal: Arc<dyn Removal> = Arc::new(DropApp("a"));
        let options = RewriteOptions::for_single_block(&merged, None, 32 << 20, "c".into());
        let purged = fixture.rewrite(&[vec![merged.clone()]], &removal, &options).await.blocks.remove(0);
        for path in [&merged.path, &copy.path, &purged.path] {
            assert_eq!(has_class(path).await, is_lasting, "{path}");
        }
    }
}

#[tokio::test]
async fn resets_delete_generation_in_other_table() {
    let (fixture, other) = (fixture(), fixture());
    fixture.flush(1, &[("a", HOUR), ("b", 2)]).await;
    let removal: Arc<dyn Removal> = Arc::new(DropApp("a"));
    let sorted_runs = fixture.sorted_runs().await;
    let rows =
        rewrite_into(&fixture.catalog, &other.catalog, &fixture.tenant, &sorted_runs, &removal, &options())
            .await
            .unwrap();
    assert_eq!(rows.blocks[0].origin.delete_generation, 0);
    let applied = fixture.rewrite(&sorted_runs, &removal, &options()).await.blocks.remove(0);
    assert_eq!(applied.origin.delete_generation, 7);
    let NewBlock { path, date, summary, origin, .. } = applied;
    let applied = BlockEntry { path, date, summary, origin };
    let path = block_path(DATE, "copy");
    let copy = fixture.catalog.copy_block(&fixture.tenant, &applied, &other.catalog, &path).await.unwrap();
    assert_eq!((copy.origin.delete_generation, copy.path), (0, path));
}

#[tokio::test]
async fn failed_rewrite_deletes_its_output() {
    let fixture = fixture();
    for n in 1..6 {
        let rows: Vec<_> = (0..24).map(|h| ("a", h * HOUR + n)).collect();
        fixture.flush(n, &rows).await;
    }
    let inputs = fixture.sorted_runs().await;
    let before = fixture.file_count();
    // The output has six blocks, one per four hours. All their names contain `-c1-`, and that of the third
    // contains `-0002-`. The first upload loses two responses and then succeeds; the third fails permanently.
    for path in ["-c1-", "-c1-"] {
        fixture.faults.arm(Request::Put, path, Fault::Lost);
    }
    (0..2000).for_each(|_| fixture.faults.arm(Request::Put, "-0002-", Fault::Error));
    let config =
        CatalogConfig { commit_timeout: std::time::Duration::from_millis(200), ..Default::default() };
    let short_timeout = Catalog::new(&config, fixture.catalog.store().clone(), "", &Registry::new()).unwrap();
    // Only backoff may count toward the timeout, so that the first upload always gets its retries.
    let _deterministic = skald_runtime::Deterministic::enter(1);
    tokio::time::pause();
    let error = rewrite(&short_timeout, &fixture.tenant, &inputs, &keep_all(), &options()).await.unwrap_err();
    assert!(error.to_string().contains("failed to upload"), "{error}");
    assert_eq!(fixture.file_count(), before);
}

#[tokio::test]
async fn uploads_large_block_in_parts() {
    let fixture = fixture();
    // Random lines, which compress poorly.
    let line = |n: i64| {
        (0..40)
            .map(|i| format!("{:016x}", EntryHash::new(n * 100 + i, b"", LabelsRef::EMPTY).0 as u64))
            .collect::<String>()
    };
    let labels = Labels::from_pairs([("app", "a")]);
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    writer.begin_stream(&labels, StreamId(1)).unwrap();
    writer.set_pushes(PushList::default());
    let rows = 52_000;
    for n in 0..rows {
        writer.add_row(i64::from(DATE) * DAY + n, line(n).as_bytes(), LabelsRef::EMPTY).unwrap();
    }
    let finished = writer.finish().unwrap();
    let path = block_path(DATE, "large");
    fixture.catalog.put_block(&fixture.tenant, &path, finished.output.into()).await.unwrap();
    let summary = finished.summary;
    let origin = BlockOrigin::default();
    let entry = Arc::new(BlockEntry { path, date: DATE, summary: summary.clone(), origin });
    let options = RewriteOptions { target_bytes: 1 << 30, ..options() };
    let inputs = [vec![entry.clone()]];
    let written = fixture.rewrite(&inputs, &keep_all(), &options).await;
    let count = written.blocks.len() as u64;
    let total_rows: u64 = written.blocks.iter().map(|b| b.summary.rows).sum();
    assert!(summary.file_size > 3 * (5 << 20), "{}", summary.file_size);
    assert_eq!((total_rows, count), (rows as u64, 1));
    assert_eq!(written.blocks[0].summary.digest, summary.digest);
    assert_eq!(fixture.rows(&written.blocks[0].path).await.len(), rows as usize);
    // A single-block rewrite copies row groups, and fetches each once.
    let single_block = RewriteOptions::for_single_block(&entry, None, 32 << 20, "c".into());
    let other =
        Catalog::new(&CatalogConfig::default(), fixture.catalog.store().clone(), "o", &Registry::new());
    let other = other.unwrap();
    let removal = keep_all();
    let written = rewrite_into(&fixture.catalog, &other, &fixture.tenant, &inputs, &removal, &single_block)
        .await
        .unwrap();
    assert_eq!(written.stats.rows_copied, rows as u64);
    assert_eq!(written.blocks[0].summary.digest, summary.digest);
    assert!(written.bytes_read < summary.file_size + summary.file_size / 8, "{}", written.bytes_read);
}

#[tokio::test]
async fn reuses_file_if_no_row_is_removed() {
    let fixture = fixture();
    fixture.flush(1, &[("b", 2), ("b", 4), ("c", 6)]).await;
    let inputs = fixture.sorted_runs().await;
    let before = fixture.file_count();
    let block = &inputs[0][0];
    // The row-level check drops the row of `c`, so this block is rewritten.
    let removal: Arc<dyn Removal> = Arc::new(DropApp("a"));
    let single_block = RewriteOptions::for_single_block(block, None, 32 << 20, "c".into());
    let without_c = fixture.rewrite(&inputs, &removal, &single_block).await;
    assert_eq!((without_c.unchanged, without_c.stats.rows_written), (None, 2));
    fixture.catalog.discard(&fixture.tenant, &without_c.blocks).await;
    let removal: Arc<dyn Removal> = Arc::new(KeepAll { generation: 9 });
    let written = fixture.rewrite(&inputs, &removal, &single_block).await;
    assert!(written.blocks.is_empty());
    let unchanged = written.unchanged.unwrap();
    assert_eq!((&unchanged.path, &unchanged.summary), (&block.path, &block.summary));
    let base = fixture.catalog.snapshot(&fixture.tenant).await.unwrap();
    let commit = DeletesAppliedCommit { base, blocks: vec![unchanged] };
    let after = fixture
        .catalog
        .commit_deletes_applied(&fixture.tenant, &commit)
        .await
        .unwrap()
        .table
        .load_all()
        .await
        .unwrap();
    assert_eq!(after.blocks[0].origin, BlockOrigin { delete_generation: 9, ..block.origin.clone() });
    assert_eq!((after.blocks.len(), fixture.file_count()), (1, before));
}

#[tokio::test]
async fn copy_aborts_its_upload_after_read_error() {
    let fixture = fixture();
    let Fixture { catalog, tenant, .. } = &fixture;
    fixture.flush(1, &[("a", HOUR)]).await;

    // Three parts start a multipart upload, and the fourth is missing.
    let mut block = BlockEntry::clone(&fixture.sorted_runs().await[0][0]);
    block.path = block_path(DATE, "truncated");
    block.summary.file_size = 4 * copy::PART_BYTES as u64;
    block.summary.crc32 = None;
    catalog.put_block(tenant, &block.path, vec![0; 3 * copy::PART_BYTES].into()).await.unwrap();

    catalog.copy_block(tenant, &block, catalog, &block_path(DATE, "copy")).await.unwrap_err();
    assert_eq!(fixture.faults.aborted_uploads(), 1);
}
