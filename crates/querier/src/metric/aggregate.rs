//! Aggregation operator: computes the partial aggregate of one block.
//!
//! In each row group, column filters (label filters that need no lines) narrow the selection, and the
//! remaining rows are aggregated from columns. Lines are read only to apply line filters and delete requests,
//! and for rows that the columns cannot serve. The work is split into [`Unit`]s, each with some rows of one
//! row group.

use std::sync::Arc;

use skald_logql::{PartialAggregate, RangeLeaf, RangeObserver, Steps};
use skald_model::{ColumnBatch, ColumnProjection, ColumnSource, QueryStats, Result, Step, TimeRange};
use skald_storage::block::{RowRange, RowSelection};
use tokio::time::Instant;

use crate::Optimizations;
use crate::blocks::Block;
use crate::executor::{BlockTask, Operator, Queue, Reserved, ScanContext, Unit, plan_filters, total_bytes};
use crate::planner::check_fields;
use crate::removals::BlockDeleteFilter;
use crate::select::{RowFilter, SelectedRows};

/// Computes one range aggregation (`leaf`) of a query. `observer` accumulates the rows into its result.
struct Aggregate {
    leaf: Arc<RangeLeaf>,
    filter: Arc<RowFilter>,
    observer: RangeObserver,
    range: TimeRange,
    delete_filter: Option<BlockDeleteFilter>,
    /// The labels that the pipeline reads when it runs on lines.
    labels: ColumnProjection,
    /// Whether the whole block falls between two window edges, so that its timestamps need not be read.
    skips_timestamps: bool,
}

/// How a unit is processed.
#[derive(Clone, Default)]
struct Stage {
    /// The column filters to apply first.
    filters: Vec<usize>,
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
    let totals = block.meta.streams().totals();
    let operator = Aggregate {
        observer: leaf.observer(steps)?,
        skips_timestamps: !leaf.needs_timestamps()
            && range.covers(totals.min_ts, totals.max_ts)
            && leaf.window_granularity(steps, totals.min_ts, totals.max_ts).is_none(),
        labels: ColumnProjection { labels: leaf.labels().clone(), fields: None },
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
        let columns = block.check(block.meta.row_group_columns(group))?;
        let mut filter_ranges = Vec::new();
        let filters =
            plan_filters(&self.leaf.column_filters, columns, optimizations, stats, &mut filter_ranges);

        let projection = optimizations.plan_columns(&self.leaf, columns);
        let coverage = projection.clone().and_then(|projection| check_fields(projection, columns));
        if let Err(reason) = &coverage {
            stats.explain.reject(Step::Columns, &reason.to_string());
        }

        // If there are column filters, lines are not fetched yet. The unit is queued again once the filters
        // have run, and then fetches only the pages of the rows that passed.
        let has_lines = filters.is_empty() && (coverage.is_err() || self.filters_lines(&rows));
        // If lines are searched anyway, use columns only if every field has one. Otherwise it is cheaper to parse
        // the fields while their page is decompressed.
        let uses_columns = if self.filters_lines(&rows) { coverage.is_ok() } else { projection.is_ok() };
        let mut unit = self.unit(block, group, rows, Stage { filters, uses_columns, has_lines })?;
        unit.ranges.extend(filter_ranges);
        Ok(unit)
    }

    /// Creates a unit with the byte ranges that `stage` reads.
    fn unit(&self, block: &Block, group: usize, rows: RowSelection, stage: Stage) -> Result<Unit<Stage>> {
        let meta = &block.meta;
        let columns = block.check(block.meta.row_group_columns(group))?;

        let mut ranges: Vec<_> = columns.byte_ranges(self.projection(&stage)).collect();
        if stage.has_lines || !self.skips_timestamps {
            ranges.extend(rows.timestamp_ranges(meta));
        }
        if stage.has_lines {
            ranges.extend(rows.line_ranges(meta));
            if self.reads_all_metadata(block, group, &rows)? {
                ranges.extend(rows.metadata_ranges(meta));
            }
        } else if self.leaf.needs_line_length() {
            ranges.extend(rows.line_length_ranges(meta));
        }
        Ok(Unit { group, rows, ranges, stage })
    }

    /// Queues a unit again so that its lines are fetched. It normally goes to the back, where it shares a
    /// fetch with other units. That changes the order in which rows are aggregated, so for an order-sensitive
    /// function it goes to the front instead.
    fn requeue(&self, queue: &mut Queue<Stage>, unit: Unit<Stage>) {
        if self.leaf.is_order_sensitive() { queue.push_front(unit) } else { queue.push_back(unit) }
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

    /// Reads the timestamps of `rows` into `batch`, and removes the rows outside the time range.
    fn read_timestamps(
        &self,
        group: usize,
        rows: &mut RowSelection,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let started = Instant::now();
        let meta = &scan.block.meta;
        let base = meta.row_group_rows(group).start;
        let bytes = total_bytes(rows.timestamp_ranges(meta));

        scan.block.check(scan.decoder.read_timestamps(rows, base, &mut batch.timestamps))?;
        rows.retain_time_range(self.range, base, &batch.timestamps);
        scan.record(Step::Columns, started, 0, bytes);
        Ok(())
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

    /// Reads the columns of `stage` and, if `stage.uses_columns`, aggregates `rows` from them. Returns the rows that
    /// remain to be aggregated from their lines.
    fn observe_columns(
        &mut self,
        group: usize,
        rows: RowSelection,
        stage: &Stage,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<RowSelection> {
        let started = Instant::now();
        let bytes = scan.read_columns(group, &rows, self.projection(stage), batch)?;
        if !stage.uses_columns {
            scan.record(Step::Columns, started, 0, bytes);
            return Ok(rows);
        }

        let base = scan.block.meta.row_group_rows(group).start;
        if self.leaf.needs_line_length() {
            scan.block.check(scan.decoder.read_line_lengths(&rows, base, &mut batch.line_lengths))?;
        }
        let indexes = rows.to_indexes(base);
        let rest = self.observer.observe_batch(batch, &indexes, &mut |bytes| scan.reserve(bytes))?;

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
        if matches.is_empty() {
            return Ok(());
        }

        let rest = self.observe_columns(group, matches, stage, batch, scan)?;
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
        let Unit { group, mut rows, stage, .. } = unit;
        let block = scan.block;
        scan.stats.blocks = 1;
        self.observer.set_bounds(scan.bounds, scan.cancellation);

        let mut batch = ColumnBatch::default();
        let filters = stage.filters.iter().map(|index| &self.leaf.column_filters[*index]);
        scan.apply_filters(filters, group, &mut rows, &mut batch)?;

        if self.skips_timestamps && !stage.has_lines {
            // All rows fall into the same windows, so any timestamp of the block can stand in for theirs.
            batch.timestamps =
                vec![block.meta.streams().totals().min_ts; block.meta.row_group_rows(group).len()];
        } else {
            self.read_timestamps(group, &mut rows, &mut batch, scan)?;
        }
        if rows.is_empty() {
            return Ok(());
        }

        // If nothing can be aggregated without lines, fetch them first. The column filters need not run again.
        let reads_lines_first = !stage.uses_columns || self.filters_lines(&rows);
        if reads_lines_first && !stage.has_lines {
            let with_lines = Stage { filters: Vec::new(), has_lines: true, ..stage };
            self.requeue(queue, self.unit(block, group, rows, with_lines)?);
            return Ok(());
        }
        if reads_lines_first && stage.uses_columns {
            return self.observe_matches(group, &rows, &stage, &mut batch, scan);
        }

        // Aggregate as many rows as possible from columns, and the rest from their lines.
        let candidates = rows.row_count();
        let rows = self.observe_columns(group, rows, &stage, &mut batch, scan)?;
        scan.stats.block_lines += candidates - rows.row_count();
        scan.stats.post_filter_lines += candidates - rows.row_count();
        if rows.is_empty() {
            return Ok(());
        }
        if stage.has_lines {
            return self.observe_lines(group, &rows, &batch, scan);
        }

        if scan.stats.explain.rejections.iter().all(|rejection| rejection.step != Step::Columns) {
            scan.stats.explain.reject(Step::Columns, "some rows have an error or another format");
        }
        let only_lines = Stage { has_lines: true, ..Stage::default() };
        self.requeue(queue, self.unit(block, group, rows, only_lines)?);
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        self.observer.memory_bytes()
    }
}
