//! Selects the candidate rows of a block with its stream index and its line indexes.
//!
//! The stream index maps labels to streams and their rows. A line index tells which pages may contain a
//! string, and a [`PageProbe`] accumulates the result of one such search over all line indexes.

use std::sync::Arc;

use skald_model::{LinePredicate, RequiredValue, Result, Selector, Step, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_runtime::pool::MAX_INLINE_BYTES;
use skald_storage::block::{
    IndexLocation, LINE_INDEXES, LineIndexKeys, PageProbe, PreparedPredicate, RowSelection,
};
use tokio::time::Instant;

use crate::blocks::{Block, tail_bytes};
use crate::executor::{BlockTask, total_bytes};
use crate::planner::check_index_cost;
use crate::removals::{BlockDeleteFilter, RemainingStreams, entry_source};

/// Selecting among this many streams takes tens of microseconds, so it runs inline.
pub(crate) const MAX_INLINE_STREAMS: usize = 1024;

/// The part of a query that indexes can evaluate.
pub(crate) struct RowFilter {
    pub(crate) selector: Selector,
    pub(crate) predicate: PreparedPredicate,
    searches: Vec<Search>,
}

/// Strings that an entry must contain.
struct Search {
    keys: LineIndexKeys,
    /// Set if the string comes from a filter such as `| json | user="eve"` or `|= anywhere("eve")`. The search
    /// does not apply to streams whose labels may satisfy the filter, because their entries can pass it without
    /// containing the value.
    unless_label: Option<RequiredValue>,
}

/// The candidate rows of a block.
pub(crate) struct SelectedRows {
    pub(crate) block: Arc<Block>,
    /// May include rows outside `range`.
    pub(crate) rows: RowSelection,
    pub(crate) range: TimeRange,
    /// Filters out deleted and expired rows, if there may be any.
    pub(crate) delete_filter: Option<BlockDeleteFilter>,
}

impl RowFilter {
    pub(crate) fn new(selector: &Selector, predicate: &LinePredicate, values: &[RequiredValue]) -> Self {
        let predicate = PreparedPredicate::new(predicate);
        let line = Search { keys: predicate.keys().clone(), unless_label: None };
        let values = values
            .iter()
            .map(|v| Search { keys: LineIndexKeys::for_value(v), unless_label: Some(v.clone()) });
        let searches = values.chain([line]).filter(|search| !search.keys.is_empty()).collect();
        Self { selector: selector.clone(), predicate, searches }
    }

    /// Returns `true` if every result contains a given ID, such as a trace ID, so that most blocks have no
    /// result.
    pub(crate) fn requires_id(&self) -> bool {
        self.searches.iter().any(|search| search.keys.requires_id())
    }
}

impl BlockTask<'_> {
    /// Returns the rows that may pass `filter` and are in `range`, or `None` if there are none.
    pub(crate) async fn select_rows(
        &mut self,
        block: &BlockRef,
        filter: &Arc<RowFilter>,
        range: TimeRange,
        rules: &RemovalRules,
    ) -> Result<Option<SelectedRows>> {
        let mut probes: Vec<PageProbe> =
            filter.searches.iter().map(|search| PageProbe::new(&search.keys)).collect();
        // Indexes to consult after the stream index, if enough pages remain to justify loading them.
        let mut deferred = Vec::new();
        for kind in LINE_INDEXES {
            if !filter.searches.iter().any(|search| search.keys.uses(kind)) {
                if !filter.predicate.is_trivial() {
                    self.stats.explain.reject(kind.step, kind.requirement);
                }
                continue;
            }
            let can_prune_block =
                filter.searches.iter().any(|search| search.keys.uses(kind) && search.unless_label.is_none());
            match self.querier.optimizations.plan_index(kind, block) {
                Err(reason) => self.stats.explain.reject(kind.step, &reason),
                // Opening a block reads its tail, the end of the file with the stream index and the Parquet
                // footer. A line index that is no larger than the tail is consulted first, because it may
                // rule out the whole block and save that read.
                Ok(index) if can_prune_block && index.header_bytes() <= tail_bytes(block) => {
                    probes = self.probe(block, index, filter, probes).await?;
                    let mut line_probes =
                        filter.searches.iter().zip(&probes).filter(|(s, _)| s.unless_label.is_none());
                    if line_probes.any(|(_, probe)| probe.pages().is_some_and(|pages| pages.is_empty())) {
                        return Ok(None);
                    }
                }
                Ok(index) => deferred.push(index),
            }
        }

        let started = Instant::now();
        let opened = self.querier.blocks.open(self.tenant, block, &mut self.stats).await?;
        let is_short = opened.meta.streams().len() <= MAX_INLINE_STREAMS;
        let source = entry_source(block);
        let rules = rules.clone();
        let shared = filter.clone();
        let select = move |_: &_| {
            let streams = opened.check(opened.meta.streams().select(&shared.selector, range))?;
            let RemainingStreams { streams, range, delete_filter } =
                RemainingStreams::new(&rules, &opened, &source, streams, range)?;
            let rows = opened.check(RowSelection::for_streams(&opened.meta, &streams, range))?;
            Ok((SelectedRows { block: opened, rows, range, delete_filter }, streams.len()))
        };
        let (mut selected, streams) = self.compute(is_short, select).await?;
        self.stats.streams += streams as u64;
        let step = self.stats.explain.step(Step::StreamIndex);
        (step.blocks, step.rows, step.seconds) =
            (1, selected.rows.row_count(), started.elapsed().as_secs_f64());

        selected.prune(filter, &probes);
        for index in deferred {
            if selected.rows.is_empty() {
                break;
            }
            let meta = &selected.block.meta;
            let page_bytes =
                total_bytes(selected.rows.line_ranges(meta).chain(selected.rows.metadata_ranges(meta)));
            match check_index_cost(&index, page_bytes) {
                Err(reason) => self.stats.explain.reject(index.kind.step, &reason),
                Ok(()) => {
                    probes = self.probe(block, index, filter, probes).await?;
                    selected.prune(filter, &probes);
                }
            }
        }
        Ok((!selected.rows.is_empty()).then_some(selected))
    }

    /// Narrows the probe of each search with one index. A corrupt index prunes nothing.
    async fn probe(
        &mut self,
        block: &BlockRef,
        location: IndexLocation,
        filter: &Arc<RowFilter>,
        mut probes: Vec<PageProbe>,
    ) -> Result<Vec<PageProbe>> {
        let started = Instant::now();
        let bytes_before = self.stats.compressed_bytes;
        let blocks = &self.querier.blocks;
        let _reservation = blocks.reserve_index(&location).await;
        let Some(index) = blocks.line_index(self.tenant, block, location.clone(), &mut self.stats).await?
        else {
            self.stats.explain.reject(location.kind.step, "the index is corrupt");
            return Ok(probes);
        };
        let ranges = filter.searches.iter().flat_map(|search| index.missing_ranges(&search.keys)).collect();
        let data = blocks.read(self.tenant, &block.path, ranges, &mut self.stats).await?;
        let is_short = index.memory_bytes() <= MAX_INLINE_BYTES;
        let pages = index.pages();
        let filter = filter.clone();
        let apply = move |_: &_| {
            filter
                .searches
                .iter()
                .zip(&mut probes)
                .for_each(|(search, probe)| probe.apply(&search.keys, &index, &data.fetched));
            Ok(probes)
        };
        let probes = self.compute(is_short, apply).await?;
        let candidates =
            probes.iter().filter_map(PageProbe::pages).map(|pages| pages.len()).min().unwrap_or(pages);
        let bytes = self.stats.compressed_bytes - bytes_before;
        let step = self.stats.explain.step(location.kind.step);
        (step.blocks, step.pages, step.bytes, step.seconds) =
            (1, candidates as u64, bytes, started.elapsed().as_secs_f64());
        Ok(probes)
    }
}

impl SelectedRows {
    /// Drops the rows in pages that a probe has ruled out.
    fn prune(&mut self, filter: &RowFilter, probes: &[PageProbe]) {
        let meta = &self.block.meta;
        for (search, pages) in
            filter.searches.iter().zip(probes).filter_map(|(s, probe)| Some((s, probe.pages()?)))
        {
            let lacks_label = |stream, value: &RequiredValue| match &value.name {
                Some(name) => matches!(meta.streams().label_value(stream, name), Ok(None)),
                None => {
                    meta.streams().get(stream).is_ok_and(|info| !value.may_be_label(info.labels.as_ref()))
                }
            };
            self.rows.retain_pages(meta, &pages, |stream| {
                search.unless_label.iter().all(|value| lacks_label(stream, value))
            });
        }
    }
}
