//! Measures the peak memory of compaction, which must stay within the budget.
//!
//! Merges large blocks on a local disk, then removes one stream from them. Reports the duration, the bytes
//! read and written, and the peak RSS of each step. Every tenth row is the same in all blocks, so the merge
//! has rows to deduplicate.
//!
//! - `SKALD_BENCH_BLOCK_MB` (default 64): size of an input block.
//! - `SKALD_BENCH_BLOCKS` (default 4): number of input blocks.
//! - `SKALD_BENCH_TARGET_MB` (default 128): target size of an output block.

#![allow(clippy::print_stdout, reason = "benchmarks print their results")]
#![expect(clippy::disallowed_methods, reason = "benchmarks may spawn threads and read the system clock")]

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use prometheus::Registry;
use skald_cluster::{Ownership, Role};
use skald_compactor::{Compactor, Config, Dependencies, RemovalPlan, RemovalPolicy};
use skald_model::time::{DAY, SECOND, epoch_day};
use skald_model::{Labels, LabelsRef, StreamId, TenantId, Timestamp, Verdict};
use skald_rpc::Compaction as _;
use skald_runtime::{Clock as _, SystemClock};
use skald_storage::block::{BlockOptions, BlockWriter};
use skald_storage::rewrite::{Removal, RewriteOptions, RowFilter, rewrite};
use skald_storage::store::{self, FilesystemConfig, StoreConfig};
use skald_storage::table::{
    BlockOrigin, Catalog, CatalogConfig, FlushCommit, IngestCommit, NewBlock, Snapshot, TableView, block_path,
};

type BenchResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The same allocator as in the server. The system allocator retains much of the freed memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const STREAMS: u64 = 200;

fn main() -> BenchResult<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(measure())
}

async fn measure() -> BenchResult<()> {
    let env_or = |name: &str, default: u64| -> BenchResult<u64> {
        std::env::var(name).map_or(Ok(default), |value| Ok(value.parse()?))
    };
    let block_bytes = env_or("SKALD_BENCH_BLOCK_MB", 64)? << 20;
    let blocks = env_or("SKALD_BENCH_BLOCKS", 4)?;
    let target_block_bytes = env_or("SKALD_BENCH_TARGET_MB", 128)? << 20;
    let directory = tempfile::tempdir()?;
    let filesystem = Some(FilesystemConfig { directory: directory.path().to_owned() });
    let registry = Registry::new();
    let store = store::open(&StoreConfig { filesystem, ..StoreConfig::default() }, &registry).await?;
    let catalog = Arc::new(Catalog::new(&CatalogConfig::default(), store, "", &registry)?);
    let tenant = TenantId::new("bench")?;
    for block_index in 0..blocks {
        flush(&catalog, &tenant, block_index as i64, block_bytes).await?;
    }
    let raw_bytes: u64 = catalog.snapshot(&tenant).await?.blocks.iter().map(|b| b.summary.raw_bytes).sum();

    let config =
        Config { target_block_bytes, min_blocks: 2, compaction_interval: ONE_DAY, ..Config::default() };
    println!("{:.0} MB of lines; removing one of {STREAMS} streams from a flushed block", mb(raw_bytes));
    rewrite_single_block(&config, &catalog, &tenant).await?;
    println!("merging");
    let after = run_round(&config, &catalog, &tenant, Arc::new(KeepAllPolicy)).await?;
    // Level 0 means that an ingester flushed the block and no merge has rewritten it.
    if after.blocks.iter().any(|b| b.origin.level == 0) {
        return Err("some flushed blocks were not merged".into());
    }
    println!("removing one stream from the merged blocks");
    run_round(&config, &catalog, &tenant, Arc::new(DropOneStream)).await?;
    Ok(())
}

/// Rewrites the first block without committing the result.
async fn rewrite_single_block(config: &Config, catalog: &Arc<Catalog>, tenant: &TenantId) -> BenchResult<()> {
    let snapshot = catalog.snapshot(tenant).await?;
    let block = snapshot.blocks.first().ok_or("no block")?;
    let options = RewriteOptions::for_single_block(
        block,
        config.field_options(),
        // The compactor keeps an eighth of the budget as headroom.
        config.memory_budget / 8 * 7,
        "bench".into(),
    );
    let removal: Arc<dyn Removal> = Arc::new(DropOneStream);
    let baseline = reset_peak_rss()?;
    let started = Instant::now();
    let written = rewrite(catalog, tenant, &[vec![block.clone()]], &removal, &options).await?;
    let stats = written.stats;
    let bytes = written.blocks.iter().map(|b| b.summary.file_size).sum();
    println!("  blocks          1 -> {}", written.blocks.len());
    println!("  rows            {} written, {} of them copied", stats.rows_written, stats.rows_copied);
    report(config, block.size(), bytes, started, baseline)?;
    catalog.discard(tenant, &written.blocks).await;
    Ok(())
}

/// Runs one round of a new compactor and reports its cost.
async fn run_round(
    config: &Config,
    catalog: &Arc<Catalog>,
    tenant: &TenantId,
    removal_policy: Arc<dyn RemovalPolicy>,
) -> BenchResult<Arc<Snapshot>> {
    let deps = Dependencies {
        name: "bench".into(),
        clock: Arc::new(SystemClock),
        catalog: catalog.clone(),
        ownership: Ownership::sole_owner(Role::Compactor),
        removal_policy,
        archive: None,
        push_list_retention: Duration::ZERO,
    };
    let before = catalog.snapshot(tenant).await?;
    let compactor = Compactor::new(config, deps, &Registry::new())?;
    let baseline = reset_peak_rss()?;
    let started = Instant::now();
    compactor.run_round().await;

    let after = catalog.snapshot(tenant).await?;
    let status = compactor.tables();
    let status = status.first().ok_or("no table was processed")?;
    let read = status.rewritten_bytes_read;
    let written = status.rewritten_bytes_written;
    let bytes = |snapshot: &Snapshot| snapshot.blocks.iter().map(|b| b.size()).sum::<u64>();
    println!("  blocks          {} -> {}", before.blocks.len(), after.blocks.len());
    println!("  read, written   {:.0} MB, {:.0} MB", mb(read), mb(written));
    println!("  amplification   {:.2}", written as f64 / bytes(&before) as f64);
    report(config, bytes(&before), bytes(&after), started, baseline)?;
    match &status.last_error {
        None => Ok(after),
        Some(error) => Err(error.as_str().into()),
    }
}

/// Prints the throughput and peak memory of a step. Fails if the step exceeded the memory budget.
fn report(
    config: &Config,
    bytes_before: u64,
    bytes_after: u64,
    started: Instant,
    baseline: u64,
) -> BenchResult<()> {
    let elapsed = started.elapsed().as_secs_f64();
    let used = peak_rss()?.saturating_sub(baseline);
    println!("  bytes           {:.0} MB -> {:.0} MB", mb(bytes_before), mb(bytes_after));
    println!("  time            {elapsed:.1} s, {:.0} MB/s of blocks", mb(bytes_before) / elapsed);
    println!("  memory          {:.0} MB peak above a baseline of {:.0} MB", mb(used), mb(baseline));
    if used > config.memory_budget {
        return Err(format!("peak memory exceeds the budget of {:.0} MB", mb(config.memory_budget)).into());
    }
    Ok(())
}

fn mb(bytes: u64) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

/// A policy that removes nothing.
struct KeepAllPolicy;

#[async_trait]
impl RemovalPolicy for KeepAllPolicy {
    async fn plan(&self, _: &TenantId, _: &TableView) -> skald_model::Result<RemovalPlan> {
        Ok(RemovalPlan::default())
    }
}

/// Removes one stream from every block.
struct DropOneStream;

#[async_trait]
impl RemovalPolicy for DropOneStream {
    async fn plan(&self, _: &TenantId, table: &TableView) -> skald_model::Result<RemovalPlan> {
        let snapshot = table.load_all().await?;
        // A block records the version (generation) of the list of delete requests that was last applied to
        // it. It is 0 at first, and a rewrite sets it to the 1 that `generation` returns below. The filter
        // therefore selects each block only once.
        let due = snapshot.blocks.iter().filter(|b| b.origin.delete_generation == 0);
        let rewrite = due.map(|b| b.path.clone()).collect();
        Ok(RemovalPlan { removal: Arc::new(Self), rewrite, ..RemovalPlan::default() })
    }
}

impl Removal for DropOneStream {
    fn verdict(
        &self,
        _: &BlockOrigin,
        labels: LabelsRef<'_>,
        _: Timestamp,
        _: Timestamp,
    ) -> Verdict<RowFilter> {
        if labels.get("pod") == Some("77") { Verdict::Drop } else { Verdict::Keep }
    }

    fn generation(&self) -> u64 {
        1
    }
}

const ONE_DAY: Duration = Duration::from_secs(24 * 3600);

/// Flushes a block of about `bytes` bytes, as an ingester would.
async fn flush(catalog: &Catalog, tenant: &TenantId, block_index: i64, bytes: u64) -> BenchResult<()> {
    let day = (SystemClock.now() / DAY - 2) * DAY;
    let date = epoch_day(day);
    let path = block_path(epoch_day(day), &format!("{block_index}-i-0-0-0"));
    let mut streams: Vec<(Labels, StreamId)> = (0..STREAMS)
        .map(|n| {
            let labels = Labels::from_pairs([
                ("app", format!("app-{}", n / 10).as_str()),
                ("pod", format!("{n}").as_str()),
            ]);
            let id = StreamId::new(tenant, labels.as_ref());
            (labels, id)
        })
        .collect();
    streams.sort();
    let mut writer = BlockWriter::new(&BlockOptions::default())?;
    let mut upload = catalog.start_block_upload(tenant, &path, 8 << 20);
    let mut line = String::new();
    let mut uploaded = 0u64;
    for (ordinal, (labels, id)) in streams.iter().enumerate() {
        writer.begin_stream(labels, *id)?;
        let end = bytes * (ordinal as u64 + 1) / STREAMS;
        let mut row = 0i64;
        while writer.bytes_written() < end {
            // All blocks start at the same time, and every tenth row is identical in all of them.
            let variant = if row % 10 == 0 { 0 } else { block_index };
            let id =
                fastrand::Rng::with_seed((ordinal as u64) << 40 | (row as u64) << 8 | variant as u64).u64(..);
            line.clear();
            std::fmt::Write::write_fmt(
                &mut line,
                format_args!(
                    "level=info caller=handler.go:{} msg=\"request served\" method=GET path=/api/v1/items/{} status=200 \
                     duration={}us trace_id={id:016x}",
                    id % 90,
                    id % 5000,
                    id % 100_000
                ),
            )?;
            writer.add_row(day + row * SECOND / 50 + variant, line.as_bytes(), LabelsRef::EMPTY)?;
            row += 1;
        }
        if writer.bytes_written() - uploaded > 8 << 20 {
            uploaded = writer.bytes_written();
            upload.write(writer.take_output()).await?;
        }
    }
    let finished = writer.finish()?;
    upload.write(finished.output).await?;
    upload.finish().await?;
    let origin = BlockOrigin {
        min_received: block_index,
        max_received: block_index,
        writer: "i".into(),
        ..Default::default()
    };
    let block = NewBlock { path, date, summary: finished.summary, origin, stream_ids: None };
    let commit = FlushCommit { blocks: vec![block], app_id: "i".into(), app_version: block_index };
    catalog.commit_after(tenant, &IngestCommit::Flush(commit), None).await?;
    Ok(())
}

/// Resets the kernel's peak RSS counter and returns the current RSS in bytes.
#[expect(unsafe_code, reason = "mimalloc has no safe API for this")]
fn reset_peak_rss() -> BenchResult<u64> {
    // Return freed memory to the operating system, as the server does every second, so that it does not count
    // toward the baseline.
    //
    // SAFETY: `mi_collect` has no preconditions.
    unsafe { libmimalloc_sys::mi_collect(true) };
    // Writing 5 sets the peak RSS to the current RSS; see proc(5).
    std::fs::write("/proc/self/clear_refs", "5")?;
    peak_rss()
}

/// Returns the peak resident set size in bytes.
fn peak_rss() -> BenchResult<u64> {
    let status = std::fs::read_to_string(Path::new("/proc/self/status"))?;
    let line =
        status.lines().find_map(|l| l.strip_prefix("VmHWM:")).ok_or("no VmHWM in /proc/self/status")?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kib << 10)
}
