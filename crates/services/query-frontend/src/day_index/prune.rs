//! Uses a day index to prune the blocks that lack a query's streams or search strings.
//!
//! For `{app="a"} |= "timeout" | json | user="bob"`, a block remains a candidate if it has a stream with `app="a"`, and
//! its lines may contain both `timeout` and `bob`. A block whose stream labels may satisfy `user="bob"` is *exempt*
//! from the search for `bob`, because its entries can match without that text in their lines.

use std::ops::Range;

use skald_model::{Cancellation, LinePredicate, RequiredValue, Selector};
use skald_storage::block::{self, FetchedBytes, LineIndexKeys, LineSearch};
use skald_storage::day_index::{DayIndex, StreamTable};
use skald_storage::table::BlockEntry;
use xxhash_rust::xxh3::Xxh3;

use super::{Evaluation, Input, Operator, Resolved, hash_key};

/// An operator that prunes the blocks in which none of the scans can find an entry.
pub(crate) struct Prune(pub(crate) Vec<Scan>);

/// The conditions that every entry of a log query or range aggregation must meet.
#[derive(Clone, Hash)]
pub(crate) struct Scan {
    pub(crate) selector: Selector,
    searches: Vec<LineSearch>,
}

impl Scan {
    pub(crate) fn new(selector: &Selector, predicate: &LinePredicate, values: &[RequiredValue]) -> Self {
        let searches = LineSearch::for_query(values, LineIndexKeys::new(predicate));
        Self { selector: selector.clone(), searches }
    }

    /// Returns `true` if line indexes can prune for this scan.
    pub(crate) fn is_indexed(&self) -> bool {
        !self.searches.is_empty()
    }

    /// Returns `true` if every match contains an ID, so that few blocks have one.
    pub(crate) fn requires_id(&self) -> bool {
        self.searches.iter().any(|search| search.keys.requires_id())
    }

    /// Returns `true` if the index's stream table may prune `block` although the block's summary cannot.
    fn needs_streams(&self, block: &BlockEntry) -> bool {
        !block.summary.lists_labels(&self.selector)
            || self.searches.iter().any(|search| !applies_to_all_streams(search, block))
    }

    /// Returns the byte ranges of `index` that the searches read.
    pub(super) fn search_ranges(&self, index: &DayIndex) -> Vec<Range<u64>> {
        self.searches.iter().flat_map(|search| index.search_ranges(&search.keys)).collect()
    }

    /// Returns for each block of `input` whether it may have a matching entry.
    pub(super) fn candidates(
        &self,
        input: &Input,
        streams: Option<&StreamTable>,
        fetched: &FetchedBytes,
    ) -> block::Result<Vec<bool>> {
        let all_streams = streams.map_or(&[][..], StreamTable::streams);
        let selected: Vec<bool> =
            all_streams.iter().map(|stream| self.selector.matches(stream.labels.as_ref())).collect();
        let mut candidates = match streams {
            Some(streams) => blocks_with(&selected, streams, input)?,
            None => vec![true; input.blocks.len()],
        };

        for search in &self.searches {
            let found = input.index.search(&search.keys, fetched)?;
            let exempt = exempt_blocks(search, input, streams, &selected)?;
            for (position, block) in input.blocks.iter().enumerate() {
                candidates[position] &= exempt[position] || found.contains(block.ordinal);
            }
        }
        Ok(candidates)
    }
}

/// Returns for each block of `input` whether it has one of the `wanted` streams.
fn blocks_with(wanted: &[bool], streams: &StreamTable, input: &Input) -> block::Result<Vec<bool>> {
    // If all streams are wanted, or none, the answer is the same for every block, since no block is empty.
    if let Some(first) = wanted.first()
        && wanted.iter().all(|is_wanted| is_wanted == first)
    {
        return Ok(vec![*first; input.blocks.len()]);
    }

    let mut has_wanted = Vec::with_capacity(input.blocks.len());
    for block in &input.blocks {
        let chunks = streams.chunks(block.ordinal, &block.entry)?;
        has_wanted.push(chunks.iter().any(|chunk| wanted[chunk.stream]));
    }
    Ok(has_wanted)
}

/// Returns for each block of `input` whether the labels of one of its `selected` streams may satisfy the filter.
fn exempt_blocks(
    search: &LineSearch,
    input: &Input,
    streams: Option<&StreamTable>,
    selected: &[bool],
) -> block::Result<Vec<bool>> {
    if let Some(streams) = streams
        && let Some(value) = &search.unless_label
    {
        let labeled: Vec<bool> = std::iter::zip(streams.streams(), selected)
            .map(|(stream, is_selected)| *is_selected && value.may_be_label(stream.labels.as_ref()))
            .collect();
        return blocks_with(&labeled, streams, input);
    }
    Ok(input.blocks.iter().map(|block| !applies_to_all_streams(search, &block.entry)).collect())
}

/// Returns `true` if the summary proves that no label of `block` satisfies the filter.
fn applies_to_all_streams(search: &LineSearch, block: &BlockEntry) -> bool {
    let Some(required) = &search.unless_label else { return true };
    required.alternatives.iter().all(|value| {
        let values = value.label().and_then(|name| block.summary.label_values.values(name));
        // The empty value represents streams without the label.
        values.is_some_and(|mut values| values.all(str::is_empty))
    })
}

impl Operator for Prune {
    type Output = ();

    fn applies_to(&self, block: &BlockEntry) -> bool {
        self.0.iter().any(|scan| scan.is_indexed() || scan.needs_streams(block))
    }

    fn ranges(&self, input: &Input) -> Vec<Range<u64>> {
        let mut ranges: Vec<_> = self.0.iter().flat_map(|scan| scan.search_ranges(&input.index)).collect();
        if input.is_dense()
            && input.blocks.iter().any(|block| self.0.iter().any(|scan| scan.needs_streams(&block.entry)))
        {
            ranges.extend(input.index.streams_range());
        }
        ranges
    }

    fn cache_key(&self, _: &Input) -> Option<Xxh3> {
        Some(hash_key(("prune", &self.0)))
    }

    fn evaluate(&self, input: &Input, fetched: &FetchedBytes, cancellation: &Cancellation) -> Evaluation<()> {
        let streams = input.index.streams(fetched)?;
        let mut needed = vec![false; input.blocks.len()];
        for scan in &self.0 {
            cancellation.check()?;
            let candidates = scan.candidates(input, streams.as_ref(), fetched)?;
            for (is_needed, is_candidate) in needed.iter_mut().zip(candidates) {
                *is_needed |= is_candidate;
            }
        }

        let pruned = input.blocks.iter().zip(needed).filter(|(_, is_needed)| !is_needed);
        Ok(Resolved {
            ordinals: pruned.map(|(block, _)| block.ordinal).collect(),
            output: (),
            output_bytes: 0,
        })
    }
}
