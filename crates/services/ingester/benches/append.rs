//! Benchmarks ingestion and in-memory search, in uncompressed line bytes per CPU second.
//!
//! CPU time covers the whole process, including the WAL writer thread. The allocator is the one that the
//! `skald` binary uses.
#![allow(missing_docs, reason = "criterion's macros generate undocumented items")]

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use skald_ingester::memtable::{BufferedBatch, Memtable, memory_cost};
use skald_ingester::push_lists::PushListCache;
use skald_ingester::table::{FlushPart, Table, TableWatermark};
use skald_ingester::wal::{EncodedRecord, WalConfig};
use skald_ingester::{Config, Ingester};
use skald_model::{
    Batch, BatchStream, Direction, EntryRef, Labels, Limits, PushStamp, Result, StreamId, TenantId, TimeRange,
};
use skald_rpc::Ingester as _;
use skald_rpc::Rejections;
use skald_rpc::ingester::IngesterPush;
use skald_rpc::ingester::WriteQuorum;
use skald_rpc::tasks::LogTask;
use skald_runtime::clock::ManualClock;
use skald_runtime::memory::MemoryBudget;
use skald_testkit::CpuTime;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Pushes per iteration.
const PUSHES: u64 = 32;

/// A table that discards all commits.
#[derive(Default)]
struct NullTable(AtomicI64);

#[async_trait]
impl Table for NullTable {
    async fn watermark(&self, _: &TenantId) -> Result<TableWatermark> {
        Ok(TableWatermark { version: self.0.load(Ordering::SeqCst), flushed_lsn: None })
    }
    async fn read_push_lists(&self, id: &TenantId, _: &mut PushListCache, _: i64) -> Result<TableWatermark> {
        self.watermark(id).await
    }
    async fn commit(&self, _: &TenantId, _: &FlushPart) -> Result<i64> {
        Ok(self.0.fetch_add(1, Ordering::SeqCst) + 1)
    }
}

fn tenant() -> TenantId {
    TenantId::new("fake").expect("valid tenant ID")
}

/// Generates about 1 MB of lines in 50 streams, laid out as the distributor sends them. `index` seeds the
/// timestamps and IDs. Returns the batch and its total line bytes.
fn generate_batch(index: u64) -> (Batch, u64) {
    let mut seed = index + 7;
    // Xorshift, which needs a nonzero seed.
    let mut random = move || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed
    };
    let mut batch = Batch::default();
    let mut body = String::new();
    let mut line_bytes = 0;
    for stream in 0..50 {
        let start = batch.entries.refs.len() as u32;
        for i in 0..140 {
            // Framing between lines, as in a decoded request.
            body.push_str("\x12\x34\x0a\x0c");
            let line_start = body.len() as u32;
            let _ = write!(
                body,
                "level=info caller=handler.go:{} msg=\"request done\" trace_id={:016x} path=/api/v1/items/{} status=200 \
                 duration={}ms",
                random() % 400,
                random(),
                random() % 10_000,
                random() % 900
            );
            let line_len = body.len() as u32 - line_start;
            line_bytes += u64::from(line_len);
            let timestamp = (index * 1000 + i) as i64 * 1_000_000;
            let entry = EntryRef { timestamp, line_start, line_len, metadata_start: 0, metadata_len: 0 };
            batch.entries.refs.push(entry);
        }
        let pod = format!("shop-{stream}");
        let labels = Labels::from_pairs([("app", "shop"), ("namespace", "production"), ("pod", &pod)]);
        let id = StreamId::new(&tenant(), labels.as_ref());
        batch.streams.push(BatchStream { id, labels, entries: start..batch.entries.refs.len() as u32 });
    }
    batch.entries.body = body.into();
    (batch, line_bytes)
}

async fn start_ingester(dir: &std::path::Path, fsync: bool) -> Arc<Ingester> {
    let config = Config {
        wal: WalConfig { dir: dir.to_owned(), fsync, ..WalConfig::default() },
        memory_budget: 1 << 30,
        segment_target_bytes: 256 << 20,
        ..Config::default()
    };
    let limits = Arc::new(Arc::new(Limits::default()));
    let registry = prometheus::Registry::new();
    let table = Arc::new(NullTable::default());
    let memory = skald_rpc::memory::QueryMemory::default();
    let clock = Arc::new(ManualClock::new(0));
    Ingester::start(config, memory, clock, limits, &registry, |_| table, |_| None)
        .await
        .expect("failed to start ingester")
}

fn benches(c: &mut Criterion<CpuTime>) {
    let pushes: Vec<(Batch, u64)> = (0..PUSHES).map(generate_batch).collect();
    let line_bytes: u64 = pushes.iter().map(|p| p.1).sum();
    let mut group = c.benchmark_group("append");
    group.sample_size(20);
    group.throughput(Throughput::Bytes(line_bytes));
    group.bench_function("compress and checksum", |b| {
        b.iter(|| {
            for (batch, _) in &pushes {
                let compressed = skald_rpc::batch::CompressedBatch::new(&batch.encode(|_| true));
                let record = EncodedRecord::new(&tenant(), &PushStamp::default(), &compressed);
                std::hint::black_box(record.expect("batch fits a WAL record"));
            }
        });
    });
    group.bench_function("memtable", |b| {
        let memory = MemoryBudget::new(1 << 40);
        let make_batches = || {
            let reserve = |(lsn, (batch, _)): (usize, &(Batch, u64))| {
                let reservation = memory.try_reserve(memory_cost(batch.size())).expect("budget has capacity");
                BufferedBatch::new(batch.clone(), lsn as u64, PushStamp::default(), reservation)
            };
            pushes.iter().enumerate().map(reserve).collect::<Vec<_>>()
        };
        let insert = |batches: Vec<BufferedBatch>| {
            let mut memtable = Memtable::default();
            for batch in batches {
                memtable.insert(batch);
            }
            memtable
        };
        b.iter_batched(make_batches, insert, BatchSize::PerIteration);
    });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("failed to build runtime");
    for (name, fsync) in [("push and flush, fsync on", true), ("push and flush, fsync off", false)] {
        group.bench_function(name, |b| {
            let dir = tempfile::tempdir().expect("failed to create temp dir");
            let ingester = runtime.block_on(start_ingester(dir.path(), fsync));
            let batches = || pushes.iter().map(|(b, _)| Arc::new(b.clone())).collect::<Vec<_>>();
            let send = |batches: Vec<Arc<Batch>>| {
                runtime.block_on(async {
                    for batch in batches {
                        let stamp = PushStamp::default();
                        let push = IngesterPush {
                            tenant: tenant(),
                            stamp,
                            batch: batch.into(),
                            write_through: false,
                            write_quorum: WriteQuorum::ONE,
                            assumed_zone: String::new(),
                        };
                        ingester.push(push).await.and_then(Rejections::into_result).expect("push failed");
                    }
                    ingester.flush(None).await.expect("flush failed");
                });
            };
            b.iter_batched(batches, send, BatchSize::PerIteration);
            runtime.block_on(ingester.shutdown());
        });
    }
    let dir = tempfile::tempdir().expect("failed to create temp dir");
    let ingester = runtime.block_on(async {
        let ingester = start_ingester(dir.path(), false).await;
        for (batch, _) in &pushes {
            let batch = Arc::new(batch.clone());
            let push = IngesterPush {
                tenant: tenant(),
                stamp: PushStamp::default(),
                batch: batch.into(),
                write_through: false,
                write_quorum: WriteQuorum::ONE,
                assumed_zone: String::new(),
            };
            ingester.push(push).await.and_then(Rejections::into_result).expect("push failed");
        }
        ingester
    });
    let search = |query: &str, limit: usize| {
        let task = LogTask {
            tenant: tenant(),
            query: query.into(),
            range: TimeRange::ALL,
            direction: Direction::Backward,
            limit,
            max_bytes: u64::MAX,
            removals: None,
        };
        runtime.block_on(ingester.query_logs(task, 0, Arc::default())).expect("query failed").entries.len()
    };
    group.bench_function("search memory for an id", |b| {
        b.iter(|| search(r#"{app="shop"} |= "00000000deadbeef""#, 100));
    });
    group.bench_function("search memory for a rare regex match", |b| {
        b.iter(|| search(r#"{app="shop"} |~ "items/9{4} .*duration=77ms""#, 100));
    });
    group.bench_function("newest 100 entries in memory", |b| b.iter(|| search(r#"{app="shop"}"#, 100)));
    group.finish();
    runtime.block_on(ingester.shutdown());
}

criterion_group! {
    name = append_benches;
    config = Criterion::default().with_measurement(CpuTime::Process);
    targets = benches
}
criterion_main!(append_benches);
