//! Chooses which precomputed counts of a day index answer a leaf exactly for a block.
//!
//! The index counts the rows of each block in two ways:
//!
//! ```text
//! class  {app="a"}             10:00 -> 7, 10:01 -> 5   over time, but without high-cardinality labels
//! chunk  {app="a", pod="a-1"}  9                        one stream with all its labels, but only a total
//! ```
//!
//! The classes of a block's rollup are preferred, and chunks are the fallback. If neither is exact, for example
//! because a delete request removes part of a chunk, a querier must read the block.

use std::collections::{BTreeMap, BTreeSet};

use skald_logql::metric::{RangeLeaf, Steps};
use skald_model::{Cancellation, Chunk, LabelProjection, Labels, TimeRange, Verdict};
use skald_removal::EntrySource;
use skald_storage::block::{self, FetchedBytes};
use skald_storage::day_index::{BlockCounts, CountTable, IndexedStream, StreamChunk, StreamTable};

use crate::day_index::{CoveredBlock, Failure, Input, Scan};

/// What a range aggregation sums in one block.
pub(super) enum Source {
    /// Positions in [`BlockCounts::classes`]. A class has counts per minute, but lacks labels with many values.
    Classes(Vec<usize>),
    /// A chunk has all labels, but no structured metadata and only one total.
    Chunks(Vec<StreamChunk>),
}

/// The decoded parts of an index.
pub(super) struct Sections {
    pub(super) counts: CountTable,
    streams: Option<StreamTable>,
    /// For each of the [`delete_scans`], and each block of the input, whether it may have a match.
    delete_candidates: BTreeMap<usize, Vec<bool>>,
}

/// Returns a scan for the entries of each delete request that applies to `input`, keyed by the request's index in
/// the removal rules.
pub(super) fn delete_scans(input: &Input) -> BTreeMap<usize, Scan> {
    let mut scans = BTreeMap::new();
    for CoveredBlock { entry, .. } in &input.blocks {
        let source = EntrySource::from(&entry.origin);
        let summary = &entry.summary;
        let deletes = input.rules.searchable_deletes(source, summary.min_ts, summary.max_ts, |_, query| {
            summary.may_contain(&query.selector, TimeRange::ALL)
        });
        for (delete, query) in deletes {
            scans
                .entry(delete)
                .or_insert_with(|| Scan::new(&query.selector, &query.predicate, &query.required_values));
        }
    }
    scans
}

impl Sections {
    /// Returns `None` if the index has no counts.
    pub(super) fn decode(
        input: &Input,
        fetched: &FetchedBytes,
        cancellation: &Cancellation,
    ) -> Result<Option<Self>, Failure> {
        let Some(counts) = input.index.counts(fetched)? else { return Ok(None) };
        let streams = input.index.streams(fetched)?;

        let mut delete_candidates = BTreeMap::new();
        for (delete, scan) in delete_scans(input) {
            cancellation.check()?;
            delete_candidates.insert(delete, scan.candidates(input, streams.as_ref(), fetched)?);
        }
        Ok(Some(Self { counts, streams, delete_candidates }))
    }

    /// Returns no streams if they were not read.
    pub(super) fn streams(&self) -> &[IndexedStream] {
        self.streams.as_ref().map_or(&[], StreamTable::streams)
    }

    /// Returns `None` if the streams were not read.
    pub(super) fn chunks(&self, block: &CoveredBlock) -> block::Result<Option<Vec<StreamChunk>>> {
        self.streams.as_ref().map(|streams| streams.chunks(block.ordinal, &block.entry)).transpose()
    }
}

/// Plans the blocks of an index for one range aggregation.
pub(super) struct SourcePlanner<'a> {
    leaf: &'a RangeLeaf,
    steps: Steps,
    input: &'a Input,
    sections: &'a Sections,
    is_selected_stream: Vec<bool>,
    is_selected_class: Vec<bool>,
}

impl<'a> SourcePlanner<'a> {
    pub(super) fn new(leaf: &'a RangeLeaf, steps: Steps, input: &'a Input, sections: &'a Sections) -> Self {
        let streams = sections.streams().iter();
        let is_selected_stream =
            streams.map(|stream| leaf.selector.matches(stream.labels.as_ref())).collect();
        let classes = sections.counts.classes().iter();
        let is_selected_class = classes.map(|class| leaf.selector.matches(class.labels.as_ref())).collect();
        Self { leaf, steps, input, sections, is_selected_stream, is_selected_class }
    }

    /// Returns the source for the block at `position` in the input, or `None` if its rows must be read.
    pub(super) fn plan(
        &self,
        position: usize,
        rollup: &BlockCounts<'_>,
        chunks: Option<&[StreamChunk]>,
    ) -> Option<Source> {
        let block = &self.input.blocks[position].entry;
        let is_intact = self.input.rules.block_verdict(block) == Verdict::Keep;
        let has_result_labels = !rollup.excluded_names.iter().any(|name| self.leaf.labels().includes(name));

        // The rollup suffices if nothing is deleted or expired, and its omitted labels do not affect the query.
        if is_intact && has_result_labels {
            if !rollup.excluded_names.iter().any(|name| self.leaf.selector.reads(name)) {
                return Some(select_classes(rollup, |class| self.is_selected_class[class]));
            }
            if block.summary.matches_all(&self.leaf.selector) {
                return Some(select_classes(rollup, |_| true));
            }
        }

        // Otherwise, decide stream by stream which rows count.
        let chunks = chunks?;
        let mut counted = Vec::new();
        let mut ignored = Vec::new();
        for chunk in chunks {
            if !self.is_selected_stream[chunk.stream] {
                ignored.push(*chunk);
                continue;
            }
            let verdict = if is_intact { Verdict::Keep } else { self.chunk_verdict(position, chunk) };
            match verdict {
                Verdict::Keep => counted.push(*chunk),
                Verdict::Drop => ignored.push(*chunk),
                Verdict::Check(()) => return None,
            }
        }

        if counted.is_empty() {
            return Some(Source::Chunks(counted));
        }
        if has_result_labels && let Some(classes) = self.separate_classes(rollup, &counted, &ignored) {
            return Some(classes);
        }
        let has_totals = counted.iter().all(|chunk| self.is_undivided(&chunk.totals))
            && !self.reads_metadata(rollup, chunks);
        has_totals.then_some(Source::Chunks(counted))
    }

    /// Returns whether a chunk keeps all of its entries, none, or possibly only some.
    fn chunk_verdict(&self, position: usize, chunk: &StreamChunk) -> Verdict {
        let source = EntrySource::from(&self.input.blocks[position].entry.origin);
        let Chunk { min_ts, max_ts, .. } = chunk.totals;
        let candidates = &self.sections.delete_candidates;

        match self.input.rules.stream_verdict(&source, self.labels(chunk).as_ref(), min_ts, max_ts) {
            Verdict::Keep => Verdict::Keep,
            Verdict::Drop => Verdict::Drop,
            Verdict::Check(rules) => {
                let keeps_all = rules.keeps_all(min_ts, max_ts, |delete| {
                    candidates.get(&delete).is_none_or(|blocks| blocks[position])
                });
                if keeps_all { Verdict::Keep } else { Verdict::Check(()) }
            }
        }
    }

    /// Returns the classes of the `counted` chunks, unless one of them also has rows of the `ignored` ones.
    fn separate_classes(
        &self,
        rollup: &BlockCounts<'_>,
        counted: &[StreamChunk],
        ignored: &[StreamChunk],
    ) -> Option<Source> {
        if ignored.is_empty() {
            return Some(select_classes(rollup, |_| true));
        }

        // Collect the label names from the classes themselves. `excluded_names` cannot be used, because it mixes the
        // names of stream labels with those of structured metadata.
        let classes = self.sections.counts.classes();
        let names: BTreeSet<&str> = rollup
            .classes
            .iter()
            .flat_map(|class| classes[class.class].labels.iter())
            .map(|(name, _)| name)
            .collect();

        let wanted: BTreeSet<Labels> = counted.iter().map(|chunk| self.project(chunk, &names)).collect();
        if ignored.iter().any(|chunk| wanted.contains(&self.project(chunk, &names))) {
            return None;
        }
        Some(select_classes(rollup, |class| wanted.contains(&classes[class].labels)))
    }

    /// Returns `true` if all entries of `chunk` are in the same windows.
    fn is_undivided(&self, chunk: &Chunk) -> bool {
        self.leaf.window_granularity(self.steps, chunk.min_ts, chunk.max_ts).is_none()
    }

    /// Returns `true` if the result may depend on structured metadata of the block that has these `chunks`.
    fn reads_metadata(&self, rollup: &BlockCounts<'_>, chunks: &[StreamChunk]) -> bool {
        let LabelProjection::Names(names) = self.leaf.labels() else { return true };
        names.iter().any(|name| {
            let stream_labels = chunks.iter().map(|chunk| self.labels(chunk));
            self.sections.counts.may_have_metadata(rollup, stream_labels, name)
        })
    }

    /// Returns the labels of the chunk's stream, restricted to `names`.
    fn project(&self, chunk: &StreamChunk, names: &BTreeSet<&str>) -> Labels {
        Labels::from_pairs(self.labels(chunk).iter().filter(|(name, _)| names.contains(name)))
    }

    fn labels(&self, chunk: &StreamChunk) -> &Labels {
        &self.sections.streams()[chunk.stream].labels
    }
}

/// Selects the classes of a block by their position in [`CountTable::classes`].
fn select_classes(rollup: &BlockCounts<'_>, is_selected: impl Fn(usize) -> bool) -> Source {
    let positions = 0..rollup.classes.len();
    Source::Classes(positions.filter(|position| is_selected(rollup.classes[*position].class)).collect())
}
