//! The entries that set a selection apart from a baseline.
//!
//! The selection and the baseline are the two sides of a [comparison](crate::compare).
//!
//! 1. One summary of each side counts the shapes of its lines, and `grades` compares them.
//! 2. `passages` adds the lines that belong to a failure, such as a stack trace, from a bounded number of reads
//!    around the failures.
//! 3. [`Distinctive::page`] reads the result. `plan` restricts the reads to the times and words of its lines.
//!
//! The first two steps depend on neither the direction nor the page, so neither does the result.

mod free_text;
mod grades;
mod kinds;
mod passages;
mod plan;
mod scale;
mod words;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use rustc_hash::FxHashSet;
use skald_logql::Expr;
use skald_model::{Cancellation, Direction, Error, LogEntry, Result, TimeRange, Timestamp, page_length};
use skald_patterns::Shaper;
use skald_rpc::frontend::{PARTIAL_RESULT_WARNING, QueryData};
use skald_rpc::memory::QueryReservation;

pub(crate) use self::free_text::find_free_text;
use self::grades::{Grade, Grades};
use self::passages::{EntryKey, Passages};
use self::plan::Plan;
pub(crate) use self::words::FIRST_IDEOGRAPH;
use crate::compare::codes::{self, Samples};
use crate::memory::Reservation;
use crate::patterns::{self, summarize_with_sample};
use crate::{Analyzer, Selection, Summaries};

/// One read returns at most this many entries, and at most about [`READ_BYTES`].
const READ_ENTRIES: usize = 5000;
const READ_BYTES: u64 = 4 << 20;
/// The maximum number of forward reads in search of the lines that belong to failures.
const MAX_CONTEXT_READS: usize = 24;
/// The number of entries before a failure in which its passage may start.
const LEAD_ENTRIES: usize = 500;
/// A selection that fits in this many reads is searched for passages from its first failure to its end.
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
        let comparison = Comparison::read(analyzer, selection, baseline).await?;
        let mut warnings = comparison.warnings();
        require_complete(&warnings)?;
        if comparison.baseline.iter().all(|piece| piece.groups.is_empty()) {
            return Ok(None);
        }

        let Graded { grades, mut memory } =
            analyzer.compute(move |cancellation| comparison.grade(cancellation)).await?;
        memory.resize(grades.memory_bytes()).await?;

        let reader = Reader::new(analyzer, selection, &grades);
        let FoundPassages { passages, is_complete } = find_passages(&reader, &grades).await?;
        if !is_complete {
            warnings.push(
                "there are too many failures to read the lines around all of them, so later stack traces may be \
                 incomplete; narrow the query or the time range"
                    .to_owned(),
            );
        }

        let plan = Plan::new(&grades.targets, passages.windows);
        let base_bytes = grades.memory_bytes() + passages.context.capacity() * size_of::<EntryKey>();
        memory.resize(base_bytes).await?;
        Ok(Some(Self {
            reader,
            grades,
            context: Arc::new(passages.context),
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

        while let Some(read) = self.plan.next_read(range, direction) {
            if bytes >= MAX_PAGE_BYTES {
                page.resume_at = Some(if direction == Direction::Forward { range.start } else { range.end });
                break;
            }

            let batch =
                self.reader.read(read.stages, read.range, direction, self.reader.batch_entries).await?;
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
        self.reader.analyzer.compute(move |_| Ok(batch.select(&grades, &context))).await
    }
}

/// The summaries of both sides.
struct Comparison {
    selection: Summaries,
    baseline: Vec<Summaries>,
    selection_query: String,
    baseline_query: String,
    /// The selection's time range, if the baseline is from another time.
    period: Option<TimeRange>,
}

/// Grades, with the reservation that they take over from the selection's summaries.
struct Graded {
    grades: Arc<Grades>,
    memory: Reservation,
}

impl Comparison {
    async fn read(analyzer: &Analyzer, selection: &Selection, baseline: &[Selection]) -> Result<Self> {
        let pieces = try_join_all(baseline.iter().map(|piece| summarize_with_sample(analyzer, piece)));
        let (selected, pieces) = try_join(summarize_with_sample(analyzer, selection), pieces).await?;

        // Rates over time are comparable only between two periods of the same streams.
        let is_period = baseline.iter().all(|piece| piece.range.intersect(&selection.range).is_empty());
        Ok(Self {
            selection: selected,
            baseline: pieces,
            selection_query: selection.query.clone(),
            baseline_query: baseline.first().unwrap_or(selection).query.clone(),
            period: is_period.then_some(selection.range),
        })
    }

    fn warnings(&self) -> Vec<String> {
        let scans = self.baseline.iter().chain([&self.selection]);
        let mut warnings: Vec<_> = scans.flat_map(patterns::warnings).collect();
        warnings.sort();
        warnings.dedup();
        warnings
    }

    fn grade(self, cancellation: &Cancellation) -> Result<Graded> {
        let selection = &self.selection.groups;
        let baseline: Vec<_> = self.baseline.iter().flat_map(|piece| &piece.groups).collect();
        let mut grades = Grades::new(selection, &baseline, self.period, cancellation)?;

        // Unusual numbers in known lines, such as exit codes, are a weak signal. They are reported only if no line was
        // graded as a failure.
        if !grades.targets.iter().any(|target| target.is_failure)
            && let Ok(Expr::Log(selection_log)) = skald_logql::parse(&self.selection_query)
            && let Ok(Expr::Log(baseline_log)) = skald_logql::parse(&self.baseline_query)
        {
            let sides = [
                Samples {
                    log: &selection_log,
                    summaries: selection.iter().map(|(_, summary)| summary).collect(),
                },
                Samples {
                    log: &baseline_log,
                    summaries: baseline.iter().map(|(_, summary)| summary).collect(),
                },
            ];
            grades.add_codes(codes::find(&sides, cancellation)?, selection);
        }
        Ok(Graded { grades: Arc::new(grades), memory: self.selection.memory })
    }
}

struct FoundPassages {
    passages: Passages,
    /// Whether [`MAX_CONTEXT_READS`] sufficed.
    is_complete: bool,
}

/// Reads the entries around the first and last line of each failure, oldest first.
async fn find_passages(reader: &Reader, grades: &Arc<Grades>) -> Result<FoundPassages> {
    let failures = grades.targets.iter().filter(|target| target.is_failure);
    let mut anchors: Vec<_> = failures.flat_map(|target| [target.extent.first, target.extent.last]).collect();
    anchors.sort_unstable();
    let is_small = grades.lines <= SMALL_SELECTION_READS * reader.batch_entries as u64;

    let mut passages = Passages::default();
    let mut rest = reader.selection.range;
    let mut reads = 0;
    while !rest.is_empty() {
        // Read on if a passage may be unfinished. Otherwise, jump to the next anchor: the first or last line of a
        // failure.
        let continues = reads > 0 && (is_small || passages.is_open_at(rest.start));
        let next_anchor = anchors.get(anchors.partition_point(|anchor| *anchor < rest.start)).copied();
        let start = if continues { Some(rest.start) } else { next_anchor };
        let Some(start) = start else { break };
        if reads == MAX_CONTEXT_READS {
            return Ok(FoundPassages { passages, is_complete: false });
        }

        let before = TimeRange::new(rest.start, start);
        let after = TimeRange::new(start, rest.end);
        // No filter stages are added, because the lines of a passage can have any text.
        let (lead, batch) = try_join(
            reader.read("", before, Direction::Backward, LEAD_ENTRIES.min(reader.batch_entries)),
            reader.read("", after, Direction::Forward, reader.batch_entries),
        )
        .await?;
        rest = batch.rest;
        reads += 1;

        let grades = grades.clone();
        passages =
            reader.analyzer.compute(move |_| Ok(scan_batches(passages, &lead, &batch, &grades))).await?;
    }
    Ok(FoundPassages { passages, is_complete: true })
}

/// Scans `lead`, which was read backward from the start of `batch`, and then `batch`.
fn scan_batches(mut passages: Passages, lead: &Batch, batch: &Batch, grades: &Grades) -> Passages {
    // Entries before `lead` were not read, so no earlier passage can continue into it.
    if !lead.rest.is_empty() {
        passages.skip();
    }
    passages.scan(lead.entries.iter().rev().chain(&batch.entries), grades);
    passages
}

impl Batch {
    /// Copies the entries that are notable or in `context`.
    fn select(self, grades: &Grades, context: &FxHashSet<EntryKey>) -> Vec<LogEntry> {
        let mut shaper = Shaper::default();
        let mut selected = Vec::new();
        for entry in &self.entries {
            if grades.get(&mut shaper, entry) >= Grade::Notable || context.contains(&EntryKey::new(entry)) {
                // The line is copied because it shares a buffer with other lines, which would outlive its memory
                // reservation.
                selected.push(LogEntry { line: Bytes::copy_from_slice(&entry.line), ..entry.clone() });
            }
        }
        selected
    }
}

impl Reader {
    fn new(analyzer: &Analyzer, selection: &Selection, grades: &Grades) -> Self {
        let mean_line_bytes = (grades.bytes / grades.lines.max(1)).max(1);
        let batch_entries = ((READ_BYTES / mean_line_bytes) as usize).clamp(1, READ_ENTRIES);
        Self { analyzer: analyzer.clone(), selection: selection.clone(), batch_entries }
    }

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
                entries = streams;
                memory = response.memory;
            }
        }

        let is_full = entries.len() >= limit;
        let last = if is_full { entries.last().map(|entry| entry.timestamp) } else { None };
        let rest = match direction {
            Direction::Forward => TimeRange::new(last.map_or(range.end, |last| last + 1), range.end),
            Direction::Backward => TimeRange::new(range.start, last.unwrap_or(range.start)),
        };
        Ok(Batch { entries, rest, _memory: memory })
    }
}

/// Fails if a query skipped data, because lines that are missing from the baseline would make others look new.
fn require_complete(warnings: &[String]) -> Result<()> {
    match warnings.iter().find(|warning| warning.starts_with(PARTIAL_RESULT_WARNING)) {
        Some(warning) => Err(Error::unavailable(warning.clone())),
        None => Ok(()),
    }
}
