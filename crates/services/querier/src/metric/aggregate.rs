//! Aggregation operator: computes the partial aggregate of one block.
//!
//! In each row group, [filters](crate::filters) on columns and templates narrow the selection, and the remaining rows are
//! aggregated from columns. Lines are read only to apply delete requests and the line filters that templates leave
//! undecided, and for rows that the columns cannot serve. The work is split into [`Unit`]s, each with some rows of one
//! row group.

use std::sync::Arc;

use skald_logql::{PartialAggregate, RangeLeaf, RangeObserver, Steps};
use skald_model::columns::retain_rows;
use skald_model::{ColumnBatch, ColumnProjection, ColumnSource, QueryStats, Result, Step, TimeRange};
use skald_storage::block::{RowRange, RowSelection};
use tokio::time::Instant;

use crate::Optimizations;
use crate::blocks::Block;
use crate::executor::{BlockTask, Operator, Queue, Reserved, ScanContext, Unit, total_bytes};
use crate::filters::{FilterPlan, Filters};
use crate::planner::{Precision, TimeSource, check_fields};
use crate::removals::BlockDeleteFilter;
use crate::select::{RowFilter, SelectedRows};

/// If filters leave at most one row in this many, only the pages and streams of those rows are decoded.
const MIN_SPARSENESS: u64 = 256;

/// Computes one range aggregation (`leaf`) of a query. `observer` accumulates the rows into its result.
struct Aggregate {
    leaf: Arc<RangeLeaf>,
    filter: Arc<RowFilter>,
    observer: RangeObserver,
    range: TimeRange,
    delete_filter: Option<BlockDeleteFilter>,
    /// The labels that the pipeline reads when it runs on lines.
    labels: ColumnProjection,
    precision: Precision,
}

/// How a unit is processed.
#[derive(Clone, Default)]
struct Stage {
    /// The filters to apply first. A unit with lines has none.
    filters: FilterPlan,
    /// Whether rows are aggregated from columns where possible.
    uses_columns: bool,
    /// Whether the unit's ranges include its lines. If it needs them and they do not, it is queued again.
    has_lines: bool,
}

/// Aggregates the selected rows at `steps`. Also returns a reservation for the result.
pub(super) async fn aggregate_rows(
    task: &mut BlockTask<'_>,
    SelectedRows { block, rows, range, delete_filter }: SelectedRows,
    leaf: &Arc<RangeLeaf>,
    filter: &Arc<RowFilter>,
    steps: Steps,
) -> Result<Reserved<PartialAggregate>> {
    let operator = Aggregate {
        observer: leaf.observer(steps)?,
        precision: task.querier.optimizations.plan_times(leaf, steps, range, &block.meta),
        labels: ColumnProjection::for_labels(leaf.labels().clone()),
        leaf: leaf.clone(),
        filter: filter.clone(),
        range,
        delete_filter,
    };

    let mut queue = Queue::new();
    for (group, rows) in rows.split_by_row_group(&block.meta) {
        queue.push_back(operator.plan(&block, group, rows, task.querier.optimizations, &mut task.stats)?);
    }

    let scanned = task.scan(&block, operator, queue).await?;
    Ok(scanned.map(|operator| operator.observer.finish()))
}

impl Aggregate {
    /// Plans the unit for the rows of one row group: which filters to apply, and whether to read columns or
    /// lines.
    fn plan(
        &self,
        block: &Block,
        group: usize,
        rows: RowSelection,
        optimizations: Optimizations,
        stats: &mut QueryStats,
    ) -> Result<Unit<Stage>> {
        let input = block.row_group(group, &rows)?;
        let mut filters = FilterPlan::default();
        self.filters().plan_on_values(&mut filters, input, optimizations, stats);
        self.filters().plan_on_templates(&mut filters, input, optimizations, stats);

        let projection = optimizations.plan_columns(&self.leaf, input);
        let coverage = projection.clone().and_then(|projection| check_fields(projection, input.columns));
        if let Err(reason) = &coverage {
            stats.explain.reject(Step::Columns, &reason.to_string());
        }

        // If there are filters, lines are not fetched yet. The unit is queued again once the filters
        // have run, and then fetches only the pages of the rows that passed.
        let has_lines = filters.is_empty() && (coverage.is_err() || self.filters_lines(&rows));
        // If lines are searched anyway, use columns only if every field has one. Otherwise it is cheaper to parse
        // the fields while their page is decompressed.
        let uses_columns = if self.filters_lines(&rows) { coverage.is_ok() } else { projection.is_ok() };
        self.unit(block, group, rows, Stage { filters, uses_columns, has_lines })
    }

    fn filters(&self) -> Filters<'_> {
        Filters { columns: &self.leaf.column_filters, lines: &self.filter }
    }

    /// Creates a unit with the byte ranges that `stage` reads.
    fn unit(&self, block: &Block, group: usize, rows: RowSelection, stage: Stage) -> Result<Unit<Stage>> {
        let meta = &block.meta;
        let input = block.row_group(group, &rows)?;
        let mut ranges = stage.filters.ranges.clone();

        if stage.has_lines {
            ranges.extend(input.byte_ranges(self.projection(&stage)));
            ranges.extend(rows.timestamp_ranges(meta).chain(rows.line_ranges(meta)));
            if self.reads_all_metadata(block, group, &rows)? {
                ranges.extend(rows.metadata_ranges(meta));
            }
            return Ok(Unit { group, rows, ranges, stage });
        }

        match self.precision.source(input.derived) {
            TimeSource::Block => {}
            TimeSource::TimeColumn => ranges.extend(input.derived.time_range()),
            TimeSource::Timestamps => ranges.extend(rows.timestamp_ranges(meta)),
        }
        if stage.uses_columns {
            ranges.extend(input.byte_ranges(self.projection(&stage)));
            if self.leaf.needs_line_length() {
                ranges.extend(rows.line_length_ranges(meta));
            }
        }
        Ok(Unit { group, rows, ranges, stage })
    }

    /// Queues `rows` again so that their lines are fetched. Their unit normally goes to the back, where it shares a
    /// fetch with other units. That changes the order in which rows are aggregated, so for an order-sensitive
    /// function it goes to the front instead.
    fn requeue(
        &self,
        queue: &mut Queue<Stage>,
        block: &Block,
        group: usize,
        rows: RowSelection,
        stage: Stage,
    ) -> Result<()> {
        if !rows.is_empty() {
            let unit = self.unit(block, group, rows, stage)?;
            if self.leaf.is_order_sensitive() { queue.push_front(unit) } else { queue.push_back(unit) }
        }
        Ok(())
    }

    fn projection(&self, stage: &Stage) -> &ColumnProjection {
        match self.leaf.columns() {
            Ok(columns) if stage.uses_columns => columns,
            _ => &self.labels,
        }
    }

    fn applies_deletes(&self, rows: &RowSelection) -> bool {
        self.delete_filter.as_ref().is_some_and(|filter| {
            rows.row_ranges().iter().any(|row_range| filter.applies_to(row_range.stream))
        })
    }

    /// Returns `true` if a row cannot be aggregated before its line is checked.
    fn filters_lines(&self, rows: &RowSelection) -> bool {
        !self.filter.predicate.is_trivial() || self.applies_deletes(rows)
    }

    /// Returns `true` if the full structured metadata of `rows` is needed, not only the columns of single
    /// names.
    fn reads_all_metadata(&self, block: &Block, group: usize, rows: &RowSelection) -> Result<bool> {
        let columns = block.check(block.meta.row_group_columns(group))?;
        Ok(self.applies_deletes(rows) || columns.unavailable_metadata(&self.labels).is_some())
    }

    /// Reads the times of `rows` into `batch`, and removes the rows outside the time range.
    fn read_times(
        &self,
        source: TimeSource,
        group: usize,
        rows: &mut RowSelection,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let started = Instant::now();
        let meta = &scan.block.meta;
        let group_rows = meta.row_group_rows(group);

        let bytes = match source {
            TimeSource::Block => {
                batch.timestamps = vec![meta.streams().totals().min_ts; group_rows.len()];
                0
            }
            TimeSource::TimeColumn => {
                batch.timestamps = scan.block.check(scan.decoder.read_rounded_times(group))?;
                total_bytes(meta.derived_columns(group).time_range().into_iter())
            }
            TimeSource::Timestamps => {
                scan.block.check(scan.decoder.read_timestamps(
                    rows,
                    group_rows.start,
                    &mut batch.timestamps,
                ))?;
                total_bytes(rows.timestamp_ranges(meta))
            }
        };

        rows.retain_time_range(self.range, group_rows.start, &batch.timestamps);
        scan.record(Step::Columns, started, 0, bytes);
        Ok(())
    }

    /// Aggregates as many rows of a unit without lines as possible, and queues the others again.
    fn process_columns(
        &mut self,
        unit: Unit<Stage>,
        queue: &mut Queue<Stage>,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let Unit { group, mut rows, stage, .. } = unit;
        let block = scan.block;
        let base = block.meta.row_group_rows(group).start;
        let mut batch = ColumnBatch::default();

        let mut survivors = self.filters().apply(&stage.filters, group, &rows, &mut batch, scan)?;
        if survivors.rows.is_empty() {
            return Ok(());
        }
        if survivors.rows.len() as u64 * MIN_SPARSENESS <= rows.row_count() {
            rows = rows.with_indexes(base, &survivors.rows);
        }

        let candidates = rows.row_count();
        self.read_times(
            self.precision.source(block.meta.derived_columns(group)),
            group,
            &mut rows,
            &mut batch,
            scan,
        )?;
        if rows.row_count() < candidates {
            for indexes in [&mut survivors.rows, &mut survivors.undecided] {
                retain_rows(indexes, |row| self.range.contains(batch.timestamps[row as usize]));
            }
        }

        // Setting some rows aside would change the order in which they are aggregated.
        let is_decided = self.filter.predicate.is_trivial()
            || (stage.filters.uses_templates
                && (survivors.undecided.is_empty() || !self.leaf.is_order_sensitive()));
        let with_lines = Stage { filters: FilterPlan::default(), has_lines: true, ..stage };
        if !stage.uses_columns || !is_decided || self.applies_deletes(&rows) {
            return self.requeue(queue, block, group, rows.with_indexes(base, &survivors.rows), with_lines);
        }
        if !survivors.undecided.is_empty() {
            self.requeue(
                queue,
                block,
                group,
                rows.with_indexes(base, &survivors.take_undecided()),
                with_lines,
            )?;
        }

        let rest = self.observe_columns(group, &rows, &survivors.rows, &stage, &mut batch, scan)?;
        let aggregated = survivors.rows.len() as u64 - rest.row_count();
        scan.stats.block_lines += aggregated;
        scan.stats.post_filter_lines += aggregated;
        if !rest.is_empty()
            && scan.stats.explain.rejections.iter().all(|rejection| rejection.step != Step::Columns)
        {
            scan.stats.explain.reject(Step::Columns, "the columns do not decide some rows");
        }
        self.requeue(queue, block, group, rest, Stage { has_lines: true, ..Stage::default() })
    }

    /// Aggregates a unit whose lines are fetched.
    fn process_lines(&mut self, unit: Unit<Stage>, scan: &mut ScanContext<'_>) -> Result<()> {
        let Unit { group, mut rows, stage, .. } = unit;
        let mut batch = ColumnBatch::default();
        self.read_times(TimeSource::Timestamps, group, &mut rows, &mut batch, scan)?;
        if rows.is_empty() {
            return Ok(());
        }

        if !stage.uses_columns {
            let started = Instant::now();
            let bytes = scan.read_columns(group, &rows, &self.labels, &mut batch)?;
            scan.record(Step::Columns, started, 0, bytes);
            return self.observe_lines(group, &rows, &batch, scan);
        }
        if self.filters_lines(&rows) {
            return self.observe_matches(group, &rows, &stage, &mut batch, scan);
        }

        // Some field has no column, but the rows of other formats may not need it.
        let indexes = rows.to_indexes(scan.block.meta.row_group_rows(group).start);
        let rest = self.observe_columns(group, &rows, &indexes, &stage, &mut batch, scan)?;
        scan.stats.block_lines += rows.row_count() - rest.row_count();
        scan.stats.post_filter_lines += rows.row_count() - rest.row_count();
        if rest.is_empty() { Ok(()) } else { self.observe_lines(group, &rest, &batch, scan) }
    }

    /// Returns the rows that pass the line filters and are neither deleted nor expired.
    fn filter_lines(&mut self, rows: &RowSelection, scan: &mut ScanContext<'_>) -> Result<RowSelection> {
        let started = Instant::now();
        let mut matches = RowSelection::default();
        for (page, rows) in rows.split_by_page(&scan.block.meta) {
            for row_range in self.filter_page(page, &rows, scan)?.row_ranges() {
                matches.push(row_range.stream, row_range.rows.clone());
            }
        }

        let bytes = total_bytes(rows.line_ranges(&scan.block.meta));
        scan.record(Step::Lines, started, matches.row_count(), bytes);
        Ok(matches)
    }

    /// Like [`Self::filter_lines`], for rows of one page, which stays loaded.
    fn filter_page(
        &mut self,
        page: usize,
        rows: &RowSelection,
        scan: &mut ScanContext<'_>,
    ) -> Result<RowSelection> {
        let matches = scan.search_page(page, rows, &self.filter.predicate)?;
        if self.applies_deletes(&matches) { self.retained_rows(&matches, scan) } else { Ok(matches) }
    }

    /// Aggregates the `indexes`, which are a part of `rows`, from the columns of `stage`. Returns the rows that remain to be
    /// aggregated from their lines.
    fn observe_columns(
        &mut self,
        group: usize,
        rows: &RowSelection,
        indexes: &[u32],
        stage: &Stage,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<RowSelection> {
        if indexes.is_empty() {
            return Ok(RowSelection::default());
        }

        let started = Instant::now();
        let bytes = scan.read_columns(group, rows, self.projection(stage), batch)?;
        let base = scan.block.meta.row_group_rows(group).start;
        if self.leaf.needs_line_length() {
            scan.block.check(scan.decoder.read_line_lengths(rows, base, &mut batch.line_lengths))?;
        }
        let rest = self.observer.observe_batch(batch, indexes, &mut |bytes| scan.reserve(bytes))?;

        scan.record(Step::Columns, started, (indexes.len() - rest.len()) as u64, bytes);
        Ok(rows.with_indexes(base, &rest))
    }

    /// Searches the pages of `rows`, and aggregates the matches from their lines.
    fn observe_lines(
        &mut self,
        group: usize,
        rows: &RowSelection,
        batch: &ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let started = Instant::now();
        let mut matched = 0;
        for (page, rows) in rows.split_by_page(&scan.block.meta) {
            let matches = self.filter_page(page, &rows, scan)?;
            matched += matches.row_count();
            self.observe_page(group, &matches, batch, scan)?;
        }

        scan.record(Step::Lines, started, matched, total_bytes(rows.line_ranges(&scan.block.meta)));
        Ok(())
    }

    /// Aggregates `rows`, which are in the page loaded last, from their lines.
    fn observe_page(
        &mut self,
        group: usize,
        rows: &RowSelection,
        batch: &ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let block = scan.block;
        let base = block.meta.row_group_rows(group).start;
        let reads_all_metadata = self.reads_all_metadata(block, group, rows)?;

        let mut buffer = Vec::new();
        for RowRange { stream, rows } in rows.row_ranges().iter().cloned() {
            let labels = scan.stream_labels(stream)?;
            for row in rows {
                let (line, metadata) = if reads_all_metadata {
                    let row = block.check(scan.decoder.row(stream, row))?;
                    (row.line, row.metadata)
                } else {
                    let metadata = batch.pack_labels(ColumnSource::Metadata, row - base, &mut buffer);
                    (scan.decoder.line(row), metadata)
                };
                self.observer.observe(batch.timestamps[(row - base) as usize], line, &labels, metadata)?;
                // Labels that the query extracts can be long, so the reservation is checked for every row.
                scan.reserve(self.observer.memory_bytes())?;
            }
        }
        Ok(())
    }

    /// Searches the lines of `rows` first, so that only the matches are grouped and get their stream labels.
    fn observe_matches(
        &mut self,
        group: usize,
        rows: &RowSelection,
        stage: &Stage,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let matches = self.filter_lines(rows, scan)?;
        let indexes = matches.to_indexes(scan.block.meta.row_group_rows(group).start);
        let rest = self.observe_columns(group, &matches, &indexes, stage, batch, scan)?;
        for (page, rows) in rest.split_by_page(&scan.block.meta) {
            scan.block.check(scan.decoder.load_page(page, &rows))?;
            self.observe_page(group, &rows, batch, scan)?;
        }
        Ok(())
    }

    /// Returns those of `rows`, which are in the page searched last, that are neither deleted nor expired.
    fn retained_rows(&mut self, rows: &RowSelection, scan: &mut ScanContext<'_>) -> Result<RowSelection> {
        let mut retained = RowSelection::default();
        for RowRange { stream, rows } in rows.row_ranges().iter().cloned() {
            let labels = scan.stream_labels(stream)?;
            for index in rows {
                let row = scan.block.check(scan.decoder.row(stream, index))?;
                if self.delete_filter.as_mut().is_none_or(|filter| filter.keeps(&labels, &row)) {
                    retained.push(stream, index..index + 1);
                }
            }
        }
        Ok(retained)
    }
}

impl Operator for Aggregate {
    type Stage = Stage;

    fn process(
        &mut self,
        unit: Unit<Stage>,
        queue: &mut Queue<Stage>,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        scan.stats.blocks = 1;
        self.observer.set_bounds(scan.bounds, scan.cancellation);
        if unit.stage.has_lines {
            self.process_lines(unit, scan)
        } else {
            self.process_columns(unit, queue, scan)
        }
    }

    fn memory_bytes(&self) -> usize {
        self.observer.memory_bytes()
    }
}
