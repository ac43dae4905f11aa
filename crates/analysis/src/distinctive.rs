//! The entries that set a selection apart from a baseline.
//!
//! 1. One summary of each side counts the shapes of its lines, and `grades` compares them.
//! 2. `blocks` adds the lines that belong to a failure, such as a stack trace, from a bounded number of reads
//!    around the failures.
//! 3. [`Distinctive::page`] reads the result. `plan` restricts the reads to the times and words of its lines.
//!
//! The first two steps depend on neither the direction nor the page, so neither does the result.

mod blocks;
mod free_text;
mod grades;
mod kinds;
mod plan;
mod scale;
mod words;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use rustc_hash::FxHashSet;
use skald_logql::Expr;
use skald_model::{
    Cancellation, Direction, Error, LogEntry, Result, SummarySpec, TimeRange, Timestamp, page_length,
};
use skald_patterns::Shaper;
use skald_rpc::frontend::{PARTIAL_RESULT_WARNING, QueryData};
use skald_rpc::memory::QueryReservation;

use self::blocks::{Blocks, EntryKey};
pub(crate) use self::free_text::find_free_text;
use self::grades::{Grade, Grades};
use self::plan::Plan;
pub(crate) use self::words::FIRST_IDEOGRAPH;
use crate::compare::codes;
use crate::memory::Reservation;
use crate::patterns::{self, LEVEL};
use crate::{Analyzer, Selection};

/// One read returns at most this many entries, and at most about [`READ_BYTES`].
const READ_ENTRIES: usize = 5000;
const READ_BYTES: u64 = 4 << 20;
/// The maximum number of forward reads in search of the lines that belong to failures.
const MAX_CONTEXT_READS: usize = 24;
/// The number of entries before a failure in which its block may start.
const LEAD_ENTRIES: usize = 500;
/// A selection that fits in this many reads is searched for blocks from its first failure to its end.
const SMALL_SELECTION_READS: u64 = 4;
/// A page ends early when it holds this many bytes.
const MAX_PAGE_BYTES: usize = 8 << 20;

/// The entries of a selection that are new or much more frequent than in a baseline, read page by page.
pub struct Distinctive {
    reader: Reader,
    grades: Arc<Grades>,
    /// The entries that are in the result only because of their neighbors.
    context: Arc<FxHashSet<EntryKey>>,
    plan: Plan,
    /// Covers `base_bytes` and the latest page, for as long as the client reads.
    memory: Reservation,
    /// The estimated memory of `grades`, `context` and `plan`.
    base_bytes: usize,
    /// Reasons why the result is approximate.
    pub warnings: Vec<String>,
}

/// Consecutive entries of a [`Distinctive`].
#[derive(Debug, Default)]
pub struct Page {
    /// The entries, in the requested direction.
    pub entries: Vec<LogEntry>,
    /// If the page is shorter than its limit although more entries may follow: the start of the remaining time
    /// range, or its end when reading backward.
    pub resume_at: Option<Timestamp>,
}

/// Reads the entries of a selection in batches.
struct Reader {
    analyzer: Analyzer,
    selection: Selection,
    /// The number of entries in a full batch.
    batch_entries: usize,
}

/// The result of one read.
struct Batch {
    entries: Vec<LogEntry>,
    /// The part of the requested range that was not read.
    rest: TimeRange,
    _memory: Option<Arc<QueryReservation>>,
}

impl Distinctive {
    /// Compares `selection` with the disjoint pieces of `baseline`. Returns `None` if the baseline is empty.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`]. Also fails if some of the data is unavailable.
    pub async fn new(
        analyzer: &Analyzer,
        selection: &Selection,
        baseline: &[Selection],
    ) -> Result<Option<Self>> {
        let spec = SummarySpec { group_by: vec![LEVEL.to_owned()], shapes: true, step: 0, sample: true };
        let pieces = try_join_all(baseline.iter().map(|piece| analyzer.summarize(piece, spec.clone())));
        let (selected, pieces) = try_join(analyzer.summarize(selection, spec.clone()), pieces).await?;
        let mut warnings: Vec<_> = pieces.iter().chain([&selected]).flat_map(patterns::warnings).collect();
        warnings.sort();
        warnings.dedup();
        require_complete(&warnings)?;
        if pieces.iter().all(|piece| piece.groups.is_empty()) {
            return Ok(None);
        }
        // Rates over time are comparable only between two periods of the same streams.
        let is_period = baseline.iter().all(|piece| piece.range.intersect(&selection.range).is_empty());
        let period = is_period.then_some(selection.range);
        let queries = [selection, baseline.first().unwrap_or(selection)].map(|side| side.query.clone());
        let compare = move |cancellation: &Cancellation| {
            let baseline: Vec<_> = pieces.iter().flat_map(|piece| &piece.groups).collect();
            let mut grades = Grades::new(&selected.groups, &baseline, period, cancellation)?;
            // Like other slight changes, codes are the answer only if there is no failure to explain.
            if !grades.targets.iter().any(|target| target.is_failure)
                && let [Ok(Expr::Log(a)), Ok(Expr::Log(b))] = queries.map(|query| skald_logql::parse(&query))
            {
                let sides = [
                    (&a, selected.groups.iter().map(|(_, summary)| summary).collect()),
                    (&b, baseline.iter().map(|(_, summary)| summary).collect()),
                ];
                grades.add_codes(codes::find(&sides, cancellation)?, &selected.groups);
            }
            Ok((Arc::new(grades), selected.memory))
        };
        let (grades, mut memory) = analyzer.compute(compare).await?;
        memory.resize(grades.memory_bytes()).await?;

        let mean_line_bytes = (grades.bytes / grades.lines.max(1)).max(1);
        let batch_entries = ((READ_BYTES / mean_line_bytes) as usize).clamp(1, READ_ENTRIES);
        let reader = Reader { analyzer: analyzer.clone(), selection: selection.clone(), batch_entries };
        let (blocks, is_complete) = find_blocks(&reader, &grades).await?;
        if !is_complete {
            warnings.push(
                "there are too many failures to read the lines around all of them, so later stack traces may be \
                 incomplete; narrow the query or the time range"
                    .to_owned(),
            );
        }
        let plan = Plan::new(&grades.targets, blocks.windows);
        let base_bytes = grades.memory_bytes() + blocks.context.capacity() * size_of::<EntryKey>();
        memory.resize(base_bytes).await?;
        Ok(Some(Self {
            reader,
            grades,
            context: Arc::new(blocks.context),
            plan,
            memory,
            base_bytes,
            warnings,
        }))
    }

    /// Returns the first `limit` entries of `range` in `direction`, and any further ones that have the same
    /// timestamp as the last. The page's memory stays reserved until the next call.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub async fn page(&mut self, mut range: TimeRange, direction: Direction, limit: usize) -> Result<Page> {
        let mut page = Page::default();
        let mut bytes = 0;
        self.memory.resize(self.base_bytes).await?;
        while let Some((part, stages)) = self.plan.next_read(range, direction) {
            if bytes >= MAX_PAGE_BYTES {
                page.resume_at = Some(if direction == Direction::Forward { range.start } else { range.end });
                break;
            }
            let batch = self.reader.read(stages, part, direction, self.reader.batch_entries).await?;
            match direction {
                Direction::Forward => range.start = batch.rest.start,
                Direction::Backward => range.end = batch.rest.end,
            }
            let entries = self.filter(batch).await?;
            bytes += entries.iter().map(LogEntry::memory_bytes).sum::<usize>();
            self.memory.resize(self.base_bytes + bytes).await?;
            page.entries.extend(entries);
            if page.entries.len() >= limit {
                page.entries.truncate(page_length(&page.entries, limit));
                break;
            }
        }
        Ok(page)
    }

    /// Returns the entries of `batch` that are in the result.
    async fn filter(&self, batch: Batch) -> Result<Vec<LogEntry>> {
        let grades = self.grades.clone();
        let context = self.context.clone();
        let filter = move |_: &Cancellation| {
            let batch = batch;
            let mut shaper = Shaper::default();
            let selected = batch.entries.iter().filter(|entry| {
                grades.get(&mut shaper, entry) >= Grade::Notable || context.contains(&EntryKey::new(entry))
            });
            // A line shares its buffer with the lines around it, which would outlive their reservation.
            Ok(selected.map(|e| LogEntry { line: Bytes::copy_from_slice(&e.line), ..e.clone() }).collect())
        };
        self.reader.analyzer.compute(filter).await
    }
}

/// Reads the entries around the first and last line of each failure, oldest first. Also returns whether the
/// budget sufficed.
async fn find_blocks(reader: &Reader, grades: &Arc<Grades>) -> Result<(Blocks, bool)> {
    let failures = grades.targets.iter().filter(|target| target.is_failure);
    let mut anchors: Vec<_> = failures.flat_map(|target| [target.extent.first, target.extent.last]).collect();
    anchors.sort_unstable();
    let is_small = grades.lines <= SMALL_SELECTION_READS * reader.batch_entries as u64;
    let mut blocks = Blocks::default();
    let mut rest = reader.selection.range;
    for reads in 0.. {
        let continues = reads > 0 && (is_small || blocks.is_open_at(rest.start));
        let next_anchor = anchors.get(anchors.partition_point(|anchor| *anchor < rest.start)).copied();
        let Some(start) = continues.then_some(rest.start).or(next_anchor).filter(|_| !rest.is_empty()) else {
            break;
        };
        if reads == MAX_CONTEXT_READS {
            return Ok((blocks, false));
        }
        let before = TimeRange::new(rest.start, start);
        let after = TimeRange::new(start, rest.end);
        let (mut lead, batch) = try_join(
            reader.read("", before, Direction::Backward, LEAD_ENTRIES.min(reader.batch_entries)),
            reader.read("", after, Direction::Forward, reader.batch_entries),
        )
        .await?;
        rest = batch.rest;
        let grades = grades.clone();
        let scan = move |_: &Cancellation| {
            if !lead.rest.is_empty() {
                blocks.skip();
            }
            lead.entries.reverse();
            blocks.scan(lead.entries.iter().chain(&batch.entries), &grades);
            drop((lead, batch));
            Ok(blocks)
        };
        blocks = reader.analyzer.compute(scan).await?;
    }
    Ok((blocks, true))
}

impl Reader {
    /// Returns the first `limit` entries of `range` that pass `stages`, and the ties of the last one.
    async fn read(
        &self,
        stages: &str,
        range: TimeRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Batch> {
        let selection = Selection { range, ..self.selection.with_stages(stages) };
        let mut entries = Vec::new();
        let mut memory = None;
        // The query frontend would widen an empty range to one nanosecond.
        if !range.is_empty() {
            let query = self.analyzer.log_query(&selection, direction, limit);
            let response = self.analyzer.frontend.query_range(query).await?;
            require_complete(&response.warnings)?;
            if let QueryData::Streams(streams) = response.data {
                (entries, memory) = (streams, response.memory);
            }
        }
        let last = entries.last().filter(|_| entries.len() >= limit).map(|entry| entry.timestamp);
        let rest = match direction {
            Direction::Forward => TimeRange::new(last.map_or(range.end, |last| last + 1), range.end),
            Direction::Backward => TimeRange::new(range.start, last.unwrap_or(range.start)),
        };
        Ok(Batch { entries, rest, _memory: memory })
    }
}

/// Fails if a query skipped data, because lines that are missing from the baseline would make others look new.
fn require_complete(warnings: &[String]) -> Result<()> {
    let partial = warnings.iter().find(|warning| warning.starts_with(PARTIAL_RESULT_WARNING));
    partial.map_or(Ok(()), |warning| Err(Error::unavailable(warning.clone())))
}
