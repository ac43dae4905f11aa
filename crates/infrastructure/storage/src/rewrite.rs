//! Block rewrite: merges, sorts and deduplicates the blocks of one day, and drops deleted or expired rows.
//!
//! [`crate::block::merge`] implements the merge; this module performs its I/O. Inputs are read by range and
//! output is streamed as a multipart upload, so memory is bounded by [`RewriteOptions::memory_bytes`] and no
//! local disk is needed. If a part still fails after the client's retries, the whole rewrite fails and the
//! caller must restart it. Committing the result is up to the caller.
//!
//! The inputs are *sorted runs*: sequences of blocks in stream order. The output is split into slices; see
//! [`slices()`].
//!
//! A block's *delete generation* is the version of the tenant's list of delete requests up to which all
//! requests have been applied to the block.

mod copy;
mod export;
mod removal;
mod slices;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::nanos;
use skald_model::{TenantId, TimeRange};
use skald_runtime::BlockingThread;

pub use crate::block::merge::MergeStats;
use crate::block::merge::{Merge, MergeOptions, MergeStep, MergedBlock, Purge, Rewriter, StreamFilter};
use crate::block::{self, BlockMeta, BlockOptions, Compression, FetchedBytes, FieldOptions, PushList};
use crate::table::{
    ArrivalSpan, BlockEntry, BlockOrigin, BlockUpload, Catalog, Error, Footer, Imports, NewBlock, Result,
    block_path,
};
pub use export::ExportOptions;
pub(crate) use removal::Union;
pub use removal::{KeepAll, Removal, RowFilter};
pub use slices::{slice_index, slices};

/// Memory per input in addition to its fetched bytes: one decoded page per column, the metadata slots of a row
/// group, upcoming streams, and the page table.
const INPUT_OVERHEAD_BYTES: u64 = 2 << 20;
/// Bounds on the size of a read from an input.
const MIN_FETCH_BYTES: u64 = 256 << 10;
const MAX_FETCH_BYTES: u64 = 8 << 20;
/// Bounds on the size of an uploaded part. Multipart uploads require at least 5 MiB.
const MIN_PART_BYTES: u64 = 5 << 20;
const MAX_PART_BYTES: u64 = 8 << 20;
/// The most sorted runs that one merge reads, however large its budget.
const MAX_SORTED_RUNS: u64 = 64;
/// An uploaded part takes this fraction (1/N) of the memory budget, within the bounds above.
const PART_MEMORY_DIVISOR: u64 = 32;
/// The inherited push lists may take this fraction (1/N) of the memory budget.
const PUSH_LIST_MEMORY_DIVISOR: u64 = 16;
/// A target size that no block reaches.
const UNLIMITED_TARGET_BYTES: u64 = u64::MAX / 2;

/// The compaction level of the blocks that are kept until they expire.
pub const FINAL_LEVEL: u8 = 2;

/// Returns the compression for a compaction `level`. Only final blocks live long enough to justify strong compression.
pub fn compression_for_level(level: u8) -> Compression {
    if level >= FINAL_LEVEL { Compression::Strong } else { Compression::Fast }
}

/// Returns the options of a block that replaces `block` alone.
pub(crate) fn replacement_options(block: &BlockEntry) -> BlockOptions {
    BlockOptions { compression: compression_for_level(block.origin.level), ..BlockOptions::default() }
}

/// Options for a rewrite.
#[derive(Clone, Debug)]
pub struct RewriteOptions {
    /// Options for the output blocks.
    pub block: BlockOptions,
    /// How to extract field columns; `None` writes none.
    pub fields: Option<FieldOptions>,
    /// File size in bytes at which a new output block starts.
    pub target_bytes: u64,
    /// Approximate memory budget in bytes, split evenly between inputs and output.
    pub memory_bytes: u64,
    /// The length of a slice; zero means one slice per day. No output block crosses a slice boundary.
    pub slice: Duration,
    /// Compaction level of the output blocks.
    pub level: u8,
    /// Whether no merge is expected to replace the output blocks, which then get the storage class of their store.
    pub is_lasting: bool,
    /// The position of the block that the output replaces. With `None`, the output blocks form a new sorted run.
    pub sorted_run_position: Option<SortedRunPosition>,
    /// The output inherits the push lists of the inputs with entries received in or after this Unix second.
    pub keep_pushes_since: i64,
    /// Name of the writing process.
    pub writer: String,
}

/// The position of a block in a sorted run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SortedRunPosition {
    /// See [`BlockOrigin::sorted_run`].
    pub sorted_run: u64,
    /// See [`BlockOrigin::part`].
    pub part: u32,
}

/// Returns the file name of output block `index` of a rewrite. The random `rewrite_id` makes it unique.
pub fn block_name(origin: &BlockOrigin, rewrite_id: u64, index: usize) -> String {
    let BlockOrigin { min_received, level, writer, delete_generation, .. } = origin;
    let name = format!("{min_received}-{writer}-c{level}-{rewrite_id:016x}-{index:04}");
    // The name includes the delete generation, so that a repair can recover it if the Delta log is lost.
    // Otherwise old delete requests would be applied to the block again, and would remove entries that
    // arrived after those requests.
    if *delete_generation == 0 { name } else { format!("{name}-d{delete_generation}") }
}

/// The uncommitted result of a rewrite.
#[derive(Clone, Debug, Default)]
pub struct RewriteResult {
    /// The output blocks; empty if no row was retained.
    pub blocks: Vec<NewBlock>,
    /// Set if the only input loses no rows. Its file is reused, and this updated metadata should be committed
    /// with [`Catalog::commit_deletes_applied`].
    pub unchanged: Option<NewBlock>,
    /// Merge statistics.
    pub stats: MergeStats,
    /// Bytes read from the object store.
    pub bytes_read: u64,
}

impl RewriteOptions {
    /// Returns options that replace `block` with one block at the same position in its sorted run. The block's
    /// existing field columns take priority over others that `fields` selects.
    pub fn for_single_block(
        block: &BlockEntry,
        fields: Option<FieldOptions>,
        memory_bytes: u64,
        writer: String,
    ) -> Self {
        Self {
            block: replacement_options(block),
            fields: fields
                .map(|fields| FieldOptions { retained: block.summary.fields.clone().into(), ..fields }),
            target_bytes: UNLIMITED_TARGET_BYTES,
            memory_bytes,
            slice: Duration::ZERO,
            level: block.origin.level,
            is_lasting: block.origin.level >= FINAL_LEVEL,
            sorted_run_position: Some(SortedRunPosition {
                sorted_run: block.origin.sorted_run,
                part: block.origin.part,
            }),
            keep_pushes_since: i64::MIN,
            writer,
        }
    }

    /// Returns the maximum merge fan-in, in sorted runs, for a budget of `memory_bytes`.
    pub fn max_sorted_runs(memory_bytes: u64) -> usize {
        // Half of the budget is for inputs.
        (memory_bytes / 2 / (INPUT_OVERHEAD_BYTES + MIN_FETCH_BYTES)).clamp(2, MAX_SORTED_RUNS) as usize
    }

    /// Splits the memory: half for the inputs, and half for the writer, whose line indexes may use half of that.
    fn merge_options(&self, sorted_runs: usize) -> MergeOptions {
        let half = self.memory_bytes / 2;
        let per_run = half / (sorted_runs.max(1) as u64);
        MergeOptions {
            block: BlockOptions {
                index_part_bytes: self.block.index_part_bytes.min((half / 2) as usize),
                ..self.block
            },
            fields: self.fields.clone(),
            range: TimeRange::ALL,
            target_bytes: self.target_bytes,
            // Fetched bytes are buffered twice while they are received.
            fetch_bytes: (per_run.saturating_sub(INPUT_OVERHEAD_BYTES) / 2)
                .clamp(MIN_FETCH_BYTES, MAX_FETCH_BYTES),
            output_bytes: self.part_bytes(),
            max_writer_bytes: half as usize,
        }
    }

    fn part_bytes(&self) -> usize {
        (self.memory_bytes / PART_MEMORY_DIVISOR).clamp(MIN_PART_BYTES, MAX_PART_BYTES) as usize
    }
}

/// Merges `sorted_runs` of one day's blocks and uploads the result as new blocks. Sorted runs must be ordered
/// oldest first, and the blocks within a sorted run by stream.
///
/// # Cancel safety
/// The future may be dropped at any point. Vacuum deletes the files that were already uploaded.
///
/// # Errors
/// Fails if the object store fails or an input is corrupt. The uploaded files are then deleted.
pub async fn rewrite(
    catalog: &Catalog,
    tenant: &TenantId,
    sorted_runs: &[Vec<Arc<BlockEntry>>],
    removal: &Arc<dyn Removal>,
    options: &RewriteOptions,
) -> Result<RewriteResult> {
    rewrite_into(catalog, catalog, tenant, sorted_runs, removal, options).await
}

/// Like [`rewrite()`], but writes the output to the tenant's table in `target`.
///
/// # Errors
/// Same as [`rewrite()`].
pub async fn rewrite_into(
    catalog: &Catalog,
    target: &Catalog,
    tenant: &TenantId,
    sorted_runs: &[Vec<Arc<BlockEntry>>],
    removal: &Arc<dyn Removal>,
    options: &RewriteOptions,
) -> Result<RewriteResult> {
    let Some(date) = sorted_runs.iter().flatten().next().map(|block| block.date) else {
        return Ok(RewriteResult::default());
    };

    // This ID may become the sorted run ID of the output, so it must not be 0, which marks a flushed block.
    let id = skald_runtime::random().max(1);
    let mut origin = output_origin(sorted_runs, removal.generation(), options, id);
    if !std::ptr::eq(catalog, target) {
        origin = origin.for_other_table();
    }

    let imports = catalog.read_inherited_imports(tenant, &sorted_runs.concat()).await?;
    let output = RewriteResult::default();
    let mut rewrite =
        Rewrite { catalog, target, tenant, removal, options, date, id, origin, imports, output };
    if let Err(error) = rewrite.run(sorted_runs).await {
        // Safe to delete: the names are unique to this rewrite, and no commit was attempted.
        target.discard(tenant, &rewrite.output.blocks).await;
        return Err(error);
    }
    Ok(rewrite.output)
}

/// Returns the origin that all output blocks of rewrite `id` share. Each of them keeps only its part of the arrivals.
fn output_origin(
    sorted_runs: &[Vec<Arc<BlockEntry>>],
    delete_generation: u64,
    options: &RewriteOptions,
    id: u64,
) -> BlockOrigin {
    let inputs = sorted_runs.iter().flatten().map(|block| &block.origin);
    let inherited = inputs.clone().map(|input| input.delete_generation).min().unwrap_or_default();

    BlockOrigin {
        level: options.level,
        min_received: inputs.clone().map(|input| input.min_received).min().unwrap_or_default(),
        max_received: inputs.map(|input| input.max_received).max().unwrap_or_default(),
        part: 0,
        writer: options.writer.clone(),
        pushes: None,
        delete_generation: delete_generation.max(inherited),
        sorted_run: options.sorted_run_position.map_or(id, |position| position.sorted_run),
        arrivals: sorted_runs.iter().flatten().flat_map(|block| block.arrivals()).collect(),
        imports: Vec::new(),
    }
}

/// What the footer of an input is read for.
#[derive(Clone, Copy)]
enum Purpose {
    Merge,
    /// Copying row groups also needs the line indexes.
    Copy,
}

struct Rewrite<'a> {
    catalog: &'a Catalog,
    target: &'a Catalog,
    tenant: &'a TenantId,
    removal: &'a Arc<dyn Removal>,
    options: &'a RewriteOptions,
    date: i32,
    /// Random ID that makes the output names unique.
    id: u64,
    /// Origin of the output blocks.
    origin: BlockOrigin,
    /// Those of the inputs, from which each output block takes its list.
    imports: Imports,
    output: RewriteResult,
}

impl<'a> Rewrite<'a> {
    async fn run(&mut self, sorted_runs: &[Vec<Arc<BlockEntry>>]) -> Result<()> {
        let pushes = self.inherited_pushes(sorted_runs).await?;
        for range in slices(self.date, nanos(self.options.slice)) {
            let slice_runs = sorted_runs_in_range(sorted_runs, range);
            if slice_runs.is_empty() {
                continue;
            }

            let mut upload = None;
            let outcome = self.rewrite_slice(&slice_runs, range, &pushes, &mut upload).await;
            if let Some(unfinished) = &mut upload {
                unfinished.abort().await;
            }
            outcome?;
        }
        Ok(())
    }

    /// Returns the union of the push lists that replicas may still need, as far as it fits into memory. A replica
    /// that misses a list flushes duplicates, which queries and the next merge remove.
    async fn inherited_pushes(&self, sorted_runs: &[Vec<Arc<BlockEntry>>]) -> Result<PushList> {
        if !self.is_same_table() {
            return Ok(PushList::default());
        }

        let mut lists = Vec::new();
        let mut bytes = 0;
        for block in sorted_runs.iter().flatten().rev() {
            if block.origin.max_received < self.options.keep_pushes_since
                || bytes > self.options.memory_bytes / PUSH_LIST_MEMORY_DIVISOR
            {
                continue;
            }

            let list = match self.catalog.read_push_list(self.tenant, block).await {
                Err(Error::Unreadable { .. }) => continue,
                list => list?,
            };
            bytes += list.memory_bytes() as u64;
            lists.push(list);
        }
        Ok(PushList::union(&lists))
    }

    /// Merges the rows of the sorted runs in `range`. After an error, the caller must abort what is left in `upload`.
    async fn rewrite_slice(
        &mut self,
        sorted_runs: &[Vec<Arc<BlockEntry>>],
        range: TimeRange,
        pushes: &PushList,
        upload: &mut Option<BlockUpload<'a>>,
    ) -> Result<()> {
        let inputs: Vec<Arc<BlockEntry>> = sorted_runs.iter().flatten().cloned().collect();
        let mut merge = self.create_rewriter(sorted_runs, &inputs, range).await?;
        // All output blocks are committed together, so it is enough that the first has the list.
        if self.output.blocks.is_empty() {
            merge.set_pushes(pushes.clone());
        }

        let thread = BlockingThread::start();
        loop {
            let (rewriter, next) = step(&thread, merge).await.map_err(|e| self.unreadable(&inputs, &e))?;
            merge = rewriter;

            match next {
                MergeStep::Open { input } => {
                    let meta = self.read_meta(&inputs[input], Purpose::Merge).await?;
                    merge.supply_meta(input, meta);
                }
                MergeStep::Fetch { input, ranges } => {
                    let fetched = self.fetch(&inputs[input], &ranges).await?;
                    merge.supply_bytes(input, fetched);
                }
                MergeStep::Output(bytes) => {
                    let upload = upload.get_or_insert_with(|| {
                        let path = block_path(self.date, &self.next_name());
                        self.target.start_block_upload(self.tenant, &path, self.options.part_bytes())
                    });
                    upload.set_lasting(self.options.is_lasting);
                    upload.write(bytes).await?;
                }
                MergeStep::BlockFinished(block) => {
                    let Some(upload) = upload.take() else { continue };
                    let path = upload.finish().await?;
                    self.add_output(path, *block);
                }
                MergeStep::Unchanged { stream_ids } => {
                    let block = NewBlock::from(&*inputs[0]);
                    let origin =
                        BlockOrigin { delete_generation: self.origin.delete_generation, ..block.origin };
                    self.output.unchanged = Some(NewBlock { origin, stream_ids: Some(stream_ids), ..block });
                }
                MergeStep::Done => break,
            }
        }

        self.output.stats.add(&merge.stats());
        Ok(())
    }

    /// Chooses the row-group-copying rewriter for a single block if possible, and a full merge otherwise.
    async fn create_rewriter(
        &mut self,
        sorted_runs: &[Vec<Arc<BlockEntry>>],
        inputs: &[Arc<BlockEntry>],
        range: TimeRange,
    ) -> Result<Box<dyn Rewriter>> {
        let is_covered = inputs.iter().all(|b| range.covers(b.summary.min_ts, b.summary.max_ts));
        let options = self.options.merge_options(sorted_runs.len());
        let options = MergeOptions { range: if is_covered { TimeRange::ALL } else { range }, ..options };

        if let [block] = inputs
            && is_covered
            && self.options.sorted_run_position.is_some()
        {
            // `Purge` copies the row groups that lose no rows, and encodes only the others.
            let meta = self.read_meta(block, Purpose::Copy).await?;
            if let Some(purge) = Purge::new(meta, self.stream_filter(block), self.is_in_place(), &options) {
                return Ok(purge);
            }
        }

        // `Merge` refers to blocks by their position in `inputs`: sorted runs of 2 and 1 blocks become `[[0, 1], [2]]`.
        let mut indexes = 0..inputs.len();
        let run_indexes =
            sorted_runs.iter().map(|sorted_run| indexes.by_ref().take(sorted_run.len()).collect()).collect();
        let filters = inputs.iter().map(|b| self.stream_filter(b)).collect();
        Ok(Box::new(Merge::new(run_indexes, filters, options)))
    }

    /// Returns `true` if the output replaces the input in the same table.
    ///
    /// In that case an input that loses no rows need not be rewritten.
    fn is_in_place(&self) -> bool {
        self.options.sorted_run_position.is_some() && self.is_same_table()
    }

    /// Returns `true` if the output goes to the table that the inputs are read from.
    fn is_same_table(&self) -> bool {
        std::ptr::eq(self.catalog, self.target)
    }

    fn stream_filter(&self, block: &Arc<BlockEntry>) -> StreamFilter {
        let removal = self.removal.clone();
        let block = block.clone();
        Box::new(move |labels, min_ts, max_ts| removal.verdict(&block.origin, labels, min_ts, max_ts))
    }

    fn next_name(&self) -> String {
        block_name(&self.origin, self.id, self.output.blocks.len())
    }

    fn add_output(&mut self, path: String, block: MergedBlock) {
        let part = match self.options.sorted_run_position {
            Some(position) => position.part,
            None => self.output.blocks.len() as u32,
        };
        let times = TimeRange::inclusive(block.summary.min_ts, block.summary.max_ts);
        let arrivals =
            ArrivalSpan::reduce(self.origin.arrivals.iter().filter_map(|span| span.within(times)).collect());
        let imports = self.imports.list(&arrivals);
        self.output.blocks.push(NewBlock {
            path,
            date: self.date,
            summary: block.summary,
            origin: BlockOrigin { part, pushes: block.pushes, arrivals, imports, ..self.origin.clone() },
            stream_ids: Some(block.stream_ids),
        });
    }

    /// Reads a block's footer, and checks it against the Delta log.
    async fn read_meta(&mut self, block: &BlockEntry, purpose: Purpose) -> Result<BlockMeta> {
        // A copy has a single input. Its line indexes may use 40% of the budget, out of the 50% that is for inputs.
        let max_index_bytes = self.options.memory_bytes / 5 * 2;
        let read =
            self.catalog.read_footer(self.tenant, &block.path, block.size(), |fetched, size| match purpose {
                Purpose::Merge => BlockMeta::parse_fetched(fetched, size),
                Purpose::Copy => BlockMeta::parse_for_copy(fetched, size, max_index_bytes),
            });
        let Footer { mut meta, bytes_read } = read.await?;
        meta.compression = compression_for_level(block.origin.level);
        self.output.bytes_read += bytes_read;

        if meta.streams().totals().digest != block.summary.digest {
            let reason = "the file and the Delta log disagree on the digest";
            return Err(Error::unreadable(self.tenant, &block.path, reason));
        }
        Ok(meta)
    }

    async fn fetch(&mut self, block: &BlockEntry, ranges: &[Range<u64>]) -> Result<FetchedBytes> {
        let fetched = self.catalog.fetch(self.tenant, &block.path, ranges).await?;
        self.output.bytes_read += fetched.len() as u64;
        Ok(fetched)
    }

    fn unreadable(&self, inputs: &[Arc<BlockEntry>], e: &block::Error) -> Error {
        let paths: Vec<_> = inputs.iter().map(|b| b.path.as_str()).collect();
        Error::unreadable(self.tenant, &paths.join(", "), e)
    }
}

/// Restricts each sorted run to the blocks that overlap `range`, and omits those that have none.
fn sorted_runs_in_range(sorted_runs: &[Vec<Arc<BlockEntry>>], range: TimeRange) -> Vec<Vec<Arc<BlockEntry>>> {
    let mut sorted_runs = sorted_runs.to_vec();
    for sorted_run in &mut sorted_runs {
        sorted_run.retain(|block| range.overlaps(block.summary.min_ts, block.summary.max_ts));
    }
    sorted_runs.retain(|sorted_run| !sorted_run.is_empty());
    sorted_runs
}

/// Runs the next merge step on `thread`, and hands the rewriter back.
async fn step(
    thread: &BlockingThread,
    mut merge: Box<dyn Rewriter>,
) -> block::Result<(Box<dyn Rewriter>, MergeStep)> {
    let result = thread.run(move || merge.step().map(|step| (merge, step))).await;
    result.unwrap_or_else(|| Err(block::corrupt("input", "the merge panicked")))
}
