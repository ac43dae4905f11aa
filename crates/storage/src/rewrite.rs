//! Rewrites blocks of one day: merged, sorted, and without the rows that have to go.
//!
//! The merge itself is in [`crate::block::merge`]. This module reads ranges of its inputs from the store and
//! uploads its output in parts, so that the memory does not grow with the size of blocks ([`RewriteOptions::memory_bytes`])
//! and no disk is needed. If a part fails after the retries of the client, the whole rewrite fails, and the caller starts it
//! again. Nothing is committed here.

mod export;
mod removal;
mod slices;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use skald_model::{TenantId, TimeRange};

pub use crate::block::merge::MergeStats;
use crate::block::merge::{Merge, MergeOptions, MergeStep, MergedBlock, Prune, Rewriter, StreamVerdicts};
use crate::block::{self, BlockMeta, BlockOptions, FetchedBytes, FieldOptions};
use crate::table::{BlockEntry, BlockOrigin, Catalog, Error, NewBlock, Result, block_path};
pub use export::{ExportOptions, ExportTotals};
pub use removal::{KeepAll, Removal, RowTest};
pub use slices::{slice_of, slices};

/// The memory that an input needs beside its fetched bytes: for a decoded page of each column, the streams ahead, and its page
/// table.
const INPUT_BYTES: u64 = 2 << 20;

/// Options of a rewrite.
#[derive(Clone, Debug)]
pub struct RewriteOptions {
    /// Options of the written blocks.
    pub block: BlockOptions,
    /// Finds the fields of lines, if the written blocks shall have them as columns.
    pub fields: Option<FieldOptions>,
    /// The size of a file at which the next block begins.
    pub target_bytes: u64,
    /// The memory that the rewrite may take, approximately: one half for the inputs, the other for the output.
    pub memory_bytes: u64,
    /// The times that stay; rows outside are left out.
    pub range: TimeRange,
    /// The length of the slices of a day in nanoseconds; 0 for none. No written block crosses the border of a slice.
    pub slice: i64,
    /// The level of the written blocks.
    pub level: u8,
    /// The run and the part of the block, if one block takes the place of another in its table and keeps its list of pushes.
    /// Otherwise the written blocks are a run of their own.
    pub place: Option<(u64, u32)>,
    /// The name of the process that writes.
    pub writer: String,
}

/// Returns the name of the block with this `number` that one call writes. `call` is a random number for the call.
pub fn block_name(origin: &BlockOrigin, call: u64, number: usize) -> String {
    let BlockOrigin { received_min, level, writer, deletes, .. } = origin;
    let name = format!("{received_min}-{writer}-c{level}-{call:016x}-{number:04}");
    // A table rebuilt from its files must not apply a delete request to entries that arrived after it.
    if *deletes == 0 { name } else { format!("{name}-d{deletes}") }
}

/// The result of a rewrite. No commit names it yet.
#[derive(Clone, Debug, Default)]
pub struct RewriteResult {
    /// The written blocks; none if no row stayed.
    pub blocks: Vec<NewBlock>,
    /// The only input, if all of its rows stay, with the metadata that the table should have from now on
    /// ([`Catalog::commit_applied`](crate::table::Catalog::commit_applied)). Its file stays as it is.
    pub unchanged: Option<NewBlock>,
    /// Counts the work of the merge.
    pub stats: MergeStats,
    /// Bytes that were read from the store.
    pub bytes_read: u64,
}

impl RewriteOptions {
    /// Returns options for one block that becomes one block, in the same place of its run. Field columns that the block
    /// has take priority over the others that `fields` selects.
    pub fn alone(
        block: &BlockEntry,
        fields: Option<FieldOptions>,
        memory_bytes: u64,
        writer: String,
    ) -> Self {
        Self {
            block: BlockOptions::default(),
            fields: fields.map(|fields| FieldOptions { used: block.summary.fields.clone().into(), ..fields }),
            target_bytes: u64::MAX / 2,
            memory_bytes,
            range: TimeRange::ALL,
            slice: 0,
            level: block.origin.level,
            place: Some((block.origin.run, block.origin.part)),
            writer,
        }
    }

    /// Returns the most runs that can be merged at a time within `memory_bytes`.
    pub fn runs_max(memory_bytes: u64) -> usize {
        (memory_bytes / 2 / (2 * INPUT_BYTES)).clamp(2, 64) as usize
    }

    fn merge(&self, runs: usize) -> MergeOptions {
        let half = self.memory_bytes / 2;
        let share = half / (runs.max(1) as u64);
        MergeOptions {
            block: self.block,
            fields: self.fields.clone(),
            range: TimeRange::ALL,
            target_bytes: self.target_bytes,
            // While bytes arrive, they are in memory twice.
            fetch_bytes: (share.saturating_sub(INPUT_BYTES) / 2).clamp(256 << 10, 8 << 20),
            output_bytes: self.part_bytes(),
            writer_bytes: (half.saturating_sub(4 * self.part_bytes() as u64)).max(half / 4) as usize,
        }
    }

    fn part_bytes(&self) -> usize {
        // Object stores want parts of at least 5 MiB.
        (self.memory_bytes / 32).clamp(5 << 20, 8 << 20) as usize
    }
}

/// Merges `runs` of blocks of one day, the oldest run first, and uploads the result as new blocks. The blocks of a run must
/// follow each other in the order of streams.
///
/// The future may be dropped at any point; vacuum finds the files that were uploaded until then. After an error they have been
/// removed already.
pub async fn rewrite(
    catalog: &Catalog,
    tenant: &TenantId,
    runs: &[Vec<Arc<BlockEntry>>],
    removal: &Arc<dyn Removal>,
    options: &RewriteOptions,
) -> Result<RewriteResult> {
    rewrite_into(catalog, catalog, tenant, runs, removal, options).await
}

/// Rewrites blocks into a table of another catalog.
pub async fn rewrite_into(
    catalog: &Catalog,
    target: &Catalog,
    tenant: &TenantId,
    runs: &[Vec<Arc<BlockEntry>>],
    removal: &Arc<dyn Removal>,
    options: &RewriteOptions,
) -> Result<RewriteResult> {
    let all = || runs.iter().flatten();
    let Some(date) = all().next().map(|b| b.date) else { return Ok(RewriteResult::default()) };
    let id = skald_runtime::random().max(1);
    let inherited = all().map(|b| b.origin.deletes).min().unwrap_or_default();
    let origin = BlockOrigin {
        level: options.level,
        received_min: all().map(|b| b.origin.received_min).min().unwrap_or_default(),
        received_max: all().map(|b| b.origin.received_max).max().unwrap_or_default(),
        part: 0,
        writer: options.writer.clone(),
        pushes: None,
        deletes: removal.generation().max(inherited),
        run: options.place.map_or(id, |(run, _)| run),
    };
    let is_elsewhere = !std::ptr::eq(catalog, target);
    let origin = if is_elsewhere { origin.in_another_table() } else { origin };
    let mut rewrite = Rewrite {
        catalog,
        target,
        tenant,
        removal,
        options,
        date,
        id,
        origin,
        done: RewriteResult::default(),
    };
    let outcome = rewrite.all_slices(runs).await;
    let done = rewrite.done;
    match outcome {
        Ok(()) => Ok(done),
        Err(error) => {
            // Their names belong to this call alone, and no commit was tried.
            target.discard(tenant, &done.blocks).await;
            Err(error)
        }
    }
}

struct Rewrite<'a> {
    catalog: &'a Catalog,
    target: &'a Catalog,
    tenant: &'a TenantId,
    removal: &'a Arc<dyn Removal>,
    options: &'a RewriteOptions,
    date: i32,
    /// A random number that makes the names of the written blocks unique.
    id: u64,
    /// The origin of the written blocks.
    origin: BlockOrigin,
    done: RewriteResult,
}

impl Rewrite<'_> {
    async fn all_slices(&mut self, runs: &[Vec<Arc<BlockEntry>>]) -> Result<()> {
        for slice in slices(self.date, self.options.slice) {
            let range = slice.intersect(&self.options.range);
            if range.is_empty() {
                continue;
            }
            let in_range = |b: &&Arc<BlockEntry>| range.overlaps(b.summary.min_ts, b.summary.max_ts);
            let of_slice: Vec<Vec<Arc<BlockEntry>>> =
                runs.iter().map(|run| run.iter().filter(in_range).cloned().collect()).collect();
            let of_slice: Vec<_> = of_slice.into_iter().filter(|run| !run.is_empty()).collect();
            if !of_slice.is_empty() {
                self.slice(&of_slice, range).await?;
            }
        }
        Ok(())
    }

    /// Merges the rows of the runs in `range`.
    async fn slice(&mut self, runs: &[Vec<Arc<BlockEntry>>], range: TimeRange) -> Result<()> {
        let inputs: Vec<Arc<BlockEntry>> = runs.iter().flatten().cloned().collect();
        let mut merge = self.begin(runs, &inputs, range).await?;
        if let [block] = &inputs[..]
            && self.is_in_place()
        {
            merge.set_pushes(self.catalog.pushes(self.tenant, block).await?);
        }
        let mut upload = None;
        loop {
            let went_on = step(merge).await.map_err(|e| self.unreadable(&inputs, &e))?;
            merge = went_on.0;
            match went_on.1 {
                MergeStep::Open { input } => {
                    let meta = self.open(&inputs[input], false).await?;
                    merge.opened(input, meta);
                }
                MergeStep::Fetch { input, ranges } => {
                    let fetched = self.fetch(&inputs[input], &ranges).await?;
                    merge.fetched(input, fetched);
                }
                MergeStep::Output(bytes) => {
                    if upload.is_none() {
                        let name = self.next_name();
                        let path = block_path(self.date, &name);
                        upload = Some(self.target.begin_block(self.tenant, &path, self.options.part_bytes()));
                    }
                    if let Some(upload) = &mut upload {
                        upload.write(bytes).await?;
                    }
                }
                MergeStep::Block(block) => {
                    let Some(upload) = upload.take() else { continue };
                    let path = upload.finish().await?;
                    self.add(path, *block);
                }
                MergeStep::Unchanged { stream_ids } => {
                    let block = NewBlock::from(&*inputs[0]);
                    let origin = BlockOrigin { deletes: self.origin.deletes, ..block.origin };
                    self.done.unchanged = Some(NewBlock { origin, stream_ids: Some(stream_ids), ..block });
                }
                MergeStep::Done => break,
            }
        }
        self.done.stats.add(&merge.stats());
        Ok(())
    }

    /// Chooses how to rewrite the rows of the runs in `range`.
    async fn begin(
        &mut self,
        runs: &[Vec<Arc<BlockEntry>>],
        inputs: &[Arc<BlockEntry>],
        range: TimeRange,
    ) -> Result<Box<dyn Rewriter>> {
        let whole = inputs.iter().all(|b| range.covers(b.summary.min_ts, b.summary.max_ts));
        let options = self.options.merge(runs.len());
        let options = MergeOptions { range: if whole { TimeRange::ALL } else { range }, ..options };
        if let [block] = inputs
            && whole
            && self.options.place.is_some()
        {
            let meta = self.open(block, true).await?;
            if let Some(prune) = Prune::new(meta, self.verdicts_on(block), self.is_in_place(), &options) {
                return Ok(prune);
            }
        }
        let mut numbers = 0..inputs.len();
        let numbered = runs.iter().map(|run| numbers.by_ref().take(run.len()).collect()).collect();
        let verdicts = inputs.iter().map(|b| self.verdicts_on(b)).collect();
        Ok(Box::new(Merge::new(numbered, verdicts, options)))
    }

    /// Returns true if the written block takes the place of the input in its table. Then it keeps the list of pushes, because
    /// replicas look for the list there; and if all rows of the input stay, the input can be left as it is.
    fn is_in_place(&self) -> bool {
        self.options.place.is_some() && std::ptr::eq(self.catalog, self.target)
    }

    fn verdicts_on(&self, block: &Arc<BlockEntry>) -> StreamVerdicts {
        let (removal, block) = (self.removal.clone(), block.clone());
        Box::new(move |labels, min_ts, max_ts| removal.verdict(&block.origin, labels, min_ts, max_ts))
    }

    fn next_name(&self) -> String {
        block_name(&self.origin, self.id, self.done.blocks.len())
    }

    fn add(&mut self, path: String, block: MergedBlock) {
        let part = self.options.place.map_or(self.done.blocks.len() as u32, |(_, part)| part);
        self.done.blocks.push(NewBlock {
            path,
            date: self.date,
            summary: block.summary,
            origin: BlockOrigin { part, pushes: block.pushes, ..self.origin.clone() },
            stream_ids: Some(block.stream_ids),
        });
    }

    /// Reads the end of a block: without its line index, or with everything that copies of row groups need.
    async fn open(&mut self, block: &BlockEntry, copies: bool) -> Result<BlockMeta> {
        let parse = |pieces: &FetchedBytes, size| match copies {
            false => BlockMeta::parse_without_filters(pieces, size),
            // The line index is in memory again as a part of the output, up to twice while it grows and is put together.
            true => BlockMeta::parse_for_copies(pieces, size, self.options.memory_bytes / 5),
        };
        let (meta, bytes) = self.catalog.read_footer(self.tenant, &block.path, block.size(), parse).await?;
        self.done.bytes_read += bytes;
        if meta.streams().totals().digest != block.summary.digest {
            return Err(Error::unreadable(
                self.tenant,
                &block.path,
                "the file and the Delta log disagree on the digest",
            ));
        }
        Ok(meta)
    }

    async fn fetch(&mut self, block: &BlockEntry, ranges: &[Range<u64>]) -> Result<FetchedBytes> {
        let fetched = self.catalog.fetch(self.tenant, &block.path, ranges).await?;
        self.done.bytes_read += fetched.len() as u64;
        Ok(fetched)
    }

    fn unreadable(&self, inputs: &[Arc<BlockEntry>], e: &block::Error) -> Error {
        let paths: Vec<_> = inputs.iter().map(|b| b.path.as_str()).collect();
        Error::unreadable(self.tenant, &paths.join(", "), e)
    }
}

/// Runs the next step of a merge on a thread for heavy work.
async fn step(mut merge: Box<dyn Rewriter>) -> block::Result<(Box<dyn Rewriter>, MergeStep)> {
    match skald_runtime::blocking(move || merge.step().map(|step| (merge, step))).await {
        Ok(done) => done,
        Err(e) => Err(block::Error::Corrupt { what: "input", detail: format!("the merge panicked: {e}") }),
    }
}
