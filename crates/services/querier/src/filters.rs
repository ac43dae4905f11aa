//! Narrows the rows of a row group without reading lines: by label filters on columns, and by line filters on templates.

use std::ops::Range;

use skald_logql::ColumnFilter;
use skald_model::columns::retain_rows;
use skald_model::line_template::{Match, TemplateFilter};
use skald_model::{ColumnBatch, QueryStats, Result, Step};
use skald_storage::block::RowSelection;
use tokio::time::Instant;

use crate::executor::{ScanContext, total_bytes};
use crate::planner::{Optimizations, RowGroupInput, Unusable};
use crate::select::RowFilter;

/// The filters of a query that may need no lines.
#[derive(Clone, Copy)]
pub(crate) struct Filters<'a> {
    pub(crate) columns: &'a [ColumnFilter],
    pub(crate) lines: &'a RowFilter,
}

/// Those of the [`Filters`] that a row group can evaluate.
#[derive(Clone, Default)]
pub(crate) struct FilterPlan {
    /// Indexes into [`Filters::columns`].
    columns: Vec<usize>,
    /// Whether the line filters are evaluated on templates.
    pub(crate) uses_templates: bool,
    pub(crate) ranges: Vec<Range<u64>>,
}

/// The rows that remain, as selection vectors.
pub(crate) struct Survivors {
    pub(crate) rows: Vec<u32>,
    /// Those of `rows` whose template does not decide the line filters.
    pub(crate) undecided: Vec<u32>,
}

impl FilterPlan {
    pub(crate) fn is_empty(&self) -> bool {
        self.columns.is_empty() && !self.uses_templates
    }
}

impl Filters<'_> {
    /// Returns `true` if a filter can use template columns.
    pub(crate) fn read_templates(self) -> bool {
        self.lines.templates.is_some() || self.columns.iter().any(|filter| filter.projection().templates)
    }

    /// Plans the filters that read no templates.
    pub(crate) fn plan_on_values(
        self,
        plan: &mut FilterPlan,
        input: RowGroupInput<'_>,
        optimizations: Optimizations,
        stats: &mut QueryStats,
    ) {
        for (index, _) in self.columns.iter().enumerate().filter(|(_, filter)| !filter.projection().templates)
        {
            self.plan_column_filter(index, plan, input, optimizations, stats);
        }
    }

    /// Plans the filters that read templates, which cost more.
    pub(crate) fn plan_on_templates(
        self,
        plan: &mut FilterPlan,
        input: RowGroupInput<'_>,
        optimizations: Optimizations,
        stats: &mut QueryStats,
    ) {
        for (index, _) in self.columns.iter().enumerate().filter(|(_, filter)| filter.projection().templates)
        {
            self.plan_column_filter(index, plan, input, optimizations, stats);
        }
        if self.lines.predicate.is_trivial() {
            return;
        }

        let filter = self.lines.templates.as_ref().ok_or(Unusable::NoVerbatimText);
        match filter.and_then(|_| optimizations.plan_templates(input)) {
            Ok(range) => {
                plan.uses_templates = true;
                plan.ranges.push(range);
            }
            Err(reason) => stats.explain.reject(Step::Templates, &reason.to_string()),
        }
    }

    fn plan_column_filter(
        self,
        index: usize,
        plan: &mut FilterPlan,
        input: RowGroupInput<'_>,
        optimizations: Optimizations,
        stats: &mut QueryStats,
    ) {
        let projection = self.columns[index].projection();
        match optimizations.plan_column_filter(projection, input) {
            Ok(()) => {
                plan.columns.push(index);
                plan.ranges.extend(input.byte_ranges(projection));
            }
            Err(reason) => stats.explain.reject(Step::ColumnFilter, &reason.to_string()),
        }
    }

    /// Returns those of the `rows` of a row group that may pass the planned filters. The columns remain in `batch`.
    pub(crate) fn apply(
        self,
        plan: &FilterPlan,
        group: usize,
        rows: &RowSelection,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<Survivors> {
        let base = scan.block.meta.row_group_rows(group).start;
        let mut survivors = Survivors { rows: rows.to_indexes(base), undecided: Vec::new() };

        if !plan.columns.is_empty() {
            let started = Instant::now();
            let mut bytes = 0;
            for filter in plan.columns.iter().map(|index| &self.columns[*index]) {
                if !survivors.rows.is_empty() {
                    bytes += scan.read_columns(group, rows, filter.projection(), batch)?;
                    filter.apply(batch, &mut survivors.rows, scan.bounds, scan.cancellation);
                }
            }
            scan.record(Step::ColumnFilter, started, survivors.rows.len() as u64, bytes);
        }

        if let Some(filter) = &self.lines.templates
            && plan.uses_templates
            && !survivors.rows.is_empty()
        {
            survivors.apply_templates(filter, group, batch, scan)?;
        }

        scan.stats.block_lines += rows.row_count() - survivors.rows.len() as u64;
        scan.cancellation.check()?;
        Ok(survivors)
    }
}

impl Survivors {
    fn apply_templates(
        &mut self,
        filter: &TemplateFilter,
        group: usize,
        batch: &mut ColumnBatch,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let started = Instant::now();
        let templates = scan.block.check(scan.decoder.read_templates(group, batch))?;
        scan.reserve(templates.memory_bytes())?;

        let by_code = filter.evaluate(templates);
        let codes = templates.codes();
        let result = |row: u32| by_code[usize::from(codes[row as usize])];
        retain_rows(&mut self.rows, |row| result(row) != Match::Never);
        if by_code.contains(&Match::Maybe) {
            self.undecided.clone_from(&self.rows);
            retain_rows(&mut self.undecided, |row| result(row) == Match::Maybe);
        }

        let bytes = total_bytes(scan.block.meta.derived_columns(group).template_range().into_iter());
        scan.record(Step::Templates, started, self.rows.len() as u64, bytes);
        Ok(())
    }

    /// Removes the undecided rows, and returns them.
    pub(crate) fn take_undecided(&mut self) -> Vec<u32> {
        let undecided = std::mem::take(&mut self.undecided);
        let mut removed = undecided.iter().peekable();
        self.rows.retain(|row| removed.next_if_eq(&row).is_none());
        undecided
    }
}
