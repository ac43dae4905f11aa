//! Selects the candidate rows of a block with its stream index and its line indexes.
//!
//! The stream index maps labels to streams and their rows. A line index tells which pages may contain a
//! string, and a [`PageProbe`] accumulates the result of one such search over all line indexes.

use std::sync::Arc;

use skald_model::line_template::TemplateFilter;
use skald_model::{LinePredicate, RequiredValue, Result, Selector, Step, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_runtime::pool::MAX_INLINE_BYTES;
use skald_storage::block::{
    BlockMeta, IndexKind, IndexLocation, LINE_INDEXES, LineSearch, PageProbe, PreparedPredicate, RowSelection,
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
    /// The predicate for line templates, if they can decide any of it.
    pub(crate) templates: Option<TemplateFilter>,
    searches: Vec<LineSearch>,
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
        let templates = TemplateFilter::new(predicate);
        let predicate = PreparedPredicate::new(predicate);
        let searches = LineSearch::for_query(values, predicate.keys().clone());
        Self { selector: selector.clone(), predicate, templates, searches }
    }

    /// Returns `true` if every result contains a given ID, such as a trace ID, so that most blocks have no
    /// result.
    pub(crate) fn requires_id(&self) -> bool {
        self.searches.iter().any(|search| search.keys.requires_id())
    }

    /// Returns `true` if an index of this kind serves a search that applies to all streams.
    fn can_prune_block(&self, kind: &'static IndexKind) -> bool {
        self.searches.iter().any(|search| search.keys.uses(kind) && search.unless_label.is_none())
    }

    /// Returns `true` if the probe of a search that applies to all streams has ruled out every page.
    fn rules_out_block(&self, probes: &[PageProbe]) -> bool {
        self.searches.iter().zip(probes).any(|(search, probe)| {
            search.unless_label.is_none() && probe.pages().is_some_and(|pages| pages.is_empty())
        })
    }
}

/// Returns `true` if the entries of `stream` match only if they contain the strings of `search`.
#[inline]
fn applies_to(search: &LineSearch, meta: &BlockMeta, stream: u32) -> bool {
    let Some(required) = &search.unless_label else { return true };
    required.alternatives.iter().all(|value| match value.label() {
        Some(name) => matches!(meta.streams().label_value(stream, name), Ok(None)),
        None => meta.streams().get(stream).is_ok_and(|info| !value.may_be_label(info.labels.as_ref())),
    })
}

impl BlockTask<'_> {
    /// Returns the rows that may pass `filter` and are in `range`, or `None` if there are none.
    #[tracing::instrument(name = "querier::select", level = "trace", skip_all)]
    pub(crate) async fn select_rows(
        &mut self,
        block: &BlockRef,
        filter: &Arc<RowFilter>,
        range: TimeRange,
        rules: &RemovalRules,
    ) -> Result<Option<SelectedRows>> {
        // `probes[i]` tracks the pages that may still match `filter.searches[i]`.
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

            match self.querier.optimizations.plan_index(kind, block) {
                Err(reason) => self.stats.explain.reject(kind.step, &reason.to_string()),
                // Opening a block reads its tail, the end of the file with the stream index and the Parquet
                // footer. A line index that is no larger than the tail is consulted first, because it may
                // rule out the whole block and save that read.
                Ok(index) if filter.can_prune_block(kind) && index.header_bytes() <= tail_bytes(block) => {
                    probes = self.probe(block, index, filter, probes).await?;
                    if filter.rules_out_block(&probes) {
                        return Ok(None);
                    }
                }
                Ok(index) => deferred.push(index),
            }
        }

        let mut selected = self.select_streams(block, filter, range, rules).await?;
        selected.prune(filter, &probes);
        for index in deferred {
            if selected.rows.is_empty() {
                break;
            }
            match check_index_cost(&index, selected.page_bytes()) {
                Err(reason) => self.stats.explain.reject(index.kind.step, &reason.to_string()),
                Ok(()) => {
                    probes = self.probe(block, index, filter, probes).await?;
                    selected.prune(filter, &probes);
                }
            }
        }
        Ok((!selected.rows.is_empty()).then_some(selected))
    }

    /// Opens a block, and selects the rows of the matching streams that are not entirely deleted or expired.
    async fn select_streams(
        &mut self,
        block: &BlockRef,
        filter: &Arc<RowFilter>,
        range: TimeRange,
        rules: &RemovalRules,
    ) -> Result<SelectedRows> {
        let started = Instant::now();
        let source = entry_source(block);
        let block = self.querier.blocks.open(self.tenant, block, &mut self.stats).await?;

        let is_short = block.meta.streams().len() <= MAX_INLINE_STREAMS;
        let rules = rules.clone();
        let filter = filter.clone();
        let (selected, stream_count) = self
            .compute(is_short, move |_| {
                let streams = block.check(block.meta.streams().select(&filter.selector, range))?;
                let RemainingStreams { streams, range, delete_filter } =
                    RemainingStreams::new(&rules, &block, &source, streams, range)?;
                let rows = block.check(RowSelection::for_streams(&block.meta, &streams, range))?;
                Ok((SelectedRows { block, rows, range, delete_filter }, streams.len()))
            })
            .await?;

        self.stats.streams += stream_count as u64;
        let step = self.stats.explain.step(Step::StreamIndex);
        step.blocks = 1;
        step.rows = selected.rows.row_count();
        step.seconds = started.elapsed().as_secs_f64();
        Ok(selected)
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
        let probes = self
            .compute(is_short, move |_| {
                for (search, probe) in filter.searches.iter().zip(&mut probes) {
                    probe.apply(&search.keys, &index, &data.fetched);
                }
                Ok(probes)
            })
            .await?;

        let candidates =
            probes.iter().filter_map(PageProbe::pages).map(|pages| pages.len()).min().unwrap_or(pages);
        let step = self.stats.explain.step(location.kind.step);
        step.blocks = 1;
        step.pages = candidates as u64;
        step.bytes = self.stats.compressed_bytes - bytes_before;
        step.seconds = started.elapsed().as_secs_f64();
        Ok(probes)
    }
}

impl SelectedRows {
    /// Returns the compressed size of the pages with the lines and the structured metadata of the rows.
    pub(crate) fn page_bytes(&self) -> u64 {
        let meta = &self.block.meta;
        total_bytes(self.rows.line_ranges(meta).chain(self.rows.metadata_ranges(meta)))
    }

    /// Drops the rows in pages that a probe has ruled out.
    fn prune(&mut self, filter: &RowFilter, probes: &[PageProbe]) {
        let meta = &self.block.meta;
        for (search, probe) in filter.searches.iter().zip(probes) {
            if let Some(pages) = probe.pages() {
                self.rows.retain_pages(meta, &pages, |stream| applies_to(search, meta, stream));
            }
        }
    }
}
