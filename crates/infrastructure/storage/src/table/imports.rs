//! Which entries of a stream are imports. The [spans](ArrivalSpan) of a block do not know streams, and its stream index does not know
//! imports, so the answer combines both. Where an import lies inside a live span, the block lists its stream.

use std::cmp::Reverse;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use skald_model::{Selector, StreamId, TenantId, TimeRange, Timestamp};

use super::{ArrivalKind, ArrivalSpan, BlockEntry, Catalog, Error, Result};
use crate::block::{self, BlockMeta, StreamIndex};

/// The most imports that a block lists. Each takes about 60 bytes in the Delta log.
const MAX_LISTED_IMPORTS: usize = 256;
/// The most streams among which they are chosen.
const MAX_CANDIDATES: usize = 32_768;
const MAX_CONCURRENT_FOOTERS: usize = 4;

/// Says that all entries which a block has of one stream at these times are imports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedImport", into = "EncodedImport")]
pub struct StreamImport {
    /// The stream.
    pub stream: StreamId,
    /// The timestamps.
    pub times: TimeRange,
}

/// A [`StreamImport`] as a JSON array.
#[derive(Serialize, Deserialize)]
struct EncodedImport(u64, Timestamp, Timestamp);

/// Collects from blocks and memtables at which times streams have imports. Where any of them may have a live entry, none is an import.
///
/// # Example
/// ```
/// use skald_model::{StreamId, TimeRange};
/// use skald_storage::table::Imports;
///
/// let mut imports = Imports::for_streams([StreamId(7)]);
/// imports.add(StreamId(7), TimeRange::new(0, 10), true);
/// imports.add(StreamId(7), TimeRange::new(8, 20), false);
/// assert!(imports.covers(StreamId(7), TimeRange::new(0, 8)));
/// assert!(!imports.covers(StreamId(7), TimeRange::new(0, 9)));
/// ```
#[derive(Debug, Default)]
pub struct Imports {
    streams: FxHashMap<StreamId, Times>,
    /// How many further streams it takes. It ignores the others, whose entries thus count as live.
    room: usize,
}

#[derive(Debug, Default)]
struct Times {
    /// Covers the imports of a stream, and may cover its live entries too.
    imported: Vec<TimeRange>,
    /// Covers its live entries.
    live: Vec<TimeRange>,
}

impl Imports {
    /// Prepares to collect the times of `streams`.
    pub fn for_streams(streams: impl IntoIterator<Item = StreamId>) -> Self {
        Self { streams: streams.into_iter().map(|stream| (stream, Times::default())).collect(), room: 0 }
    }

    /// Prepares to collect the [list](Self::list) of a new block.
    pub fn for_block() -> Self {
        Self { streams: FxHashMap::default(), room: MAX_CANDIDATES }
    }

    /// Notes that `stream` may have entries at `times`, which are imports or live.
    pub fn add(&mut self, stream: StreamId, times: TimeRange, is_import: bool) {
        if self.room > 0 && !self.streams.contains_key(&stream) {
            self.room -= 1;
            self.streams.insert(stream, Times::default());
        }
        if let Some(known) = self.streams.get_mut(&stream) {
            let ranges = if is_import { &mut known.imported } else { &mut known.live };
            ranges.push(times);
        }
    }

    /// Returns `true` if the entries that `stream` has at `times` are known to be imports.
    pub fn covers(&self, stream: StreamId, times: TimeRange) -> bool {
        let known = self.streams.get(&stream);
        known.is_some_and(|known| overlaps_any(&known.imported, times) && !overlaps_any(&known.live, times))
    }

    /// Returns the imports that a block with these `spans` must list, because they lie in a live span.
    pub fn list(&self, spans: &[ArrivalSpan]) -> Vec<StreamImport> {
        let live = times_by_kind(spans, ArrivalKind::Live);
        let imported = times_by_kind(spans, ArrivalKind::Import);

        let mut listed = Vec::new();
        for (&stream, known) in &self.streams {
            let parts = subtract(TimeRange::merge(known.imported.clone()), known.live.iter().copied());
            let hidden =
                parts.into_iter().filter(|part| overlaps_any(&live, *part) && overlaps_any(&imported, *part));
            listed.extend(hidden.map(|times| StreamImport { stream, times }));
        }

        // The part of a stream that also has live entries may be no more than a pause between them.
        let has_live = |import: &StreamImport| !self.streams[&import.stream].live.is_empty();
        listed.sort_by_cached_key(|import| (has_live(import), Reverse(import.times.end), import.stream));
        listed.truncate(MAX_LISTED_IMPORTS);
        listed.shrink_to_fit();
        listed
    }

    /// Adds the streams of `block` that overlap `range`, from its stream `index`.
    fn add_block(&mut self, block: &BlockEntry, index: &StreamIndex, range: TimeRange) -> block::Result<()> {
        let live = times_by_kind(&block.arrivals(), ArrivalKind::Live);
        let has_imports = has_imports(block, range);

        for ordinal in index.select(&Selector::default(), range)? {
            let stream = index.id(ordinal)?;
            let (min, max) = index.time_bounds(ordinal)?;
            let times = TimeRange::inclusive(min, max);
            if has_imports {
                self.add(stream, times, true);
            }

            let Some(known) = self.streams.get_mut(&stream) else { continue };
            let listed = block.origin.imports.iter().filter(|import| import.stream == stream);
            let parts = live.iter().map(|span| span.intersect(&times)).filter(|part| !part.is_empty());
            known.live.extend(subtract(parts.collect(), listed.map(|import| import.times)));
        }
        Ok(())
    }
}

impl Catalog {
    /// Adds to `imports` what `blocks` have in `range`. Reads no file unless there are imports in the range.
    ///
    /// # Errors
    /// Fails if the store fails, or if a block is missing or corrupt. `imports` must then be discarded.
    pub async fn read_imports(
        &self,
        tenant: &TenantId,
        blocks: &[Arc<BlockEntry>],
        range: TimeRange,
        imports: &mut Imports,
    ) -> Result<()> {
        let (with_imports, mut others): (Vec<_>, Vec<_>) =
            blocks.iter().cloned().partition(|block| has_imports(block, range));
        self.add_blocks(tenant, with_imports, range, imports).await?;

        // The other blocks can only refute an import.
        if imports.streams.values().any(|known| overlaps_any(&known.imported, range)) {
            others.retain(|block| overlaps_any(&times_by_kind(&block.arrivals(), ArrivalKind::Live), range));
            self.add_blocks(tenant, others, range, imports).await?;
        }
        Ok(())
    }

    /// Returns the imports of the `inputs` of a rewrite, as far as its output may have to list them.
    pub(crate) async fn read_inherited_imports(
        &self,
        tenant: &TenantId,
        inputs: &[Arc<BlockEntry>],
    ) -> Result<Imports> {
        let spans = Vec::from_iter(inputs.iter().flat_map(|block| block.arrivals()));
        let mut imports = Imports::for_block();
        if let Some(range) = import_hull(&spans)
            && spans.iter().any(|span| span.kind == ArrivalKind::Live)
        {
            self.read_imports(tenant, inputs, range, &mut imports).await?;
            // Live entries outside the range are not known.
            for times in imports.streams.values_mut().flat_map(|known| &mut known.imported) {
                *times = times.intersect(&range);
            }
        }
        Ok(imports)
    }

    async fn add_blocks(
        &self,
        tenant: &TenantId,
        blocks: Vec<Arc<BlockEntry>>,
        range: TimeRange,
        imports: &mut Imports,
    ) -> Result<()> {
        let reads = stream::iter(blocks).map(|block| async move {
            let footer =
                self.read_footer(tenant, &block.path, block.size(), BlockMeta::parse_fetched).await?;
            Ok::<_, Error>((block, footer.meta))
        });
        let mut footers = reads.buffered(MAX_CONCURRENT_FOOTERS).boxed();
        while let Some((block, meta)) = footers.try_next().await? {
            let added = imports.add_block(&block, meta.streams(), range);
            added.map_err(|error| Error::unreadable(tenant, &block.path, error))?;
        }
        Ok(())
    }
}

/// Returns `true` if `block` has imports in `range`, or on both sides of it.
fn has_imports(block: &BlockEntry, range: TimeRange) -> bool {
    overlaps_any(import_hull(&block.origin.arrivals).as_slice(), range)
}

fn import_hull(spans: &[ArrivalSpan]) -> Option<TimeRange> {
    times_by_kind(spans, ArrivalKind::Import).into_iter().reduce(|all, times| all.hull(&times))
}

fn times_by_kind(spans: &[ArrivalSpan], kind: ArrivalKind) -> Vec<TimeRange> {
    spans.iter().filter(|span| span.kind == kind).map(|span| span.times).collect()
}

fn overlaps_any(ranges: &[TimeRange], times: TimeRange) -> bool {
    ranges.iter().any(|range| !range.intersect(&times).is_empty())
}

fn subtract(mut ranges: Vec<TimeRange>, holes: impl Iterator<Item = TimeRange>) -> Vec<TimeRange> {
    for hole in holes {
        let sides = [TimeRange::new(Timestamp::MIN, hole.start), TimeRange::new(hole.end, Timestamp::MAX)];
        let parts = ranges.iter().flat_map(|range| sides.map(|side| side.intersect(range)));
        ranges = parts.filter(|part| !part.is_empty()).collect();
    }
    ranges
}

impl From<EncodedImport> for StreamImport {
    fn from(EncodedImport(stream, start, end): EncodedImport) -> Self {
        Self { stream: StreamId(stream), times: TimeRange::new(start, end) }
    }
}

impl From<StreamImport> for EncodedImport {
    fn from(import: StreamImport) -> Self {
        Self(import.stream.0, import.times.start, import.times.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(kind: ArrivalKind, start: Timestamp, end: Timestamp) -> ArrivalSpan {
        ArrivalSpan { kind, times: TimeRange::new(start, end), min_received: 0, max_received: 0 }
    }

    #[test]
    fn a_block_lists_only_the_imports_in_its_live_spans() {
        let mut imports = Imports::for_block();
        imports.add(StreamId(1), TimeRange::new(0, 5), true);
        imports.add(StreamId(2), TimeRange::new(0, 20), true);
        imports.add(StreamId(2), TimeRange::new(15, 30), false);

        let listed = imports.list(&[span(ArrivalKind::Live, 10, 30), span(ArrivalKind::Import, 0, 20)]);
        assert_eq!(listed, [StreamImport { stream: StreamId(2), times: TimeRange::new(0, 15) }]);
    }

    #[test]
    fn a_full_list_prefers_the_streams_without_live_entries() {
        let mut imports = Imports::for_block();
        for stream in (1..1000).map(StreamId) {
            imports.add(stream, TimeRange::new(0, 9), true);
            imports.add(stream, TimeRange::new(0, 1), false);
        }
        imports.add(StreamId(1000), TimeRange::new(0, 5), true);

        let listed = imports.list(&[span(ArrivalKind::Live, 0, 9), span(ArrivalKind::Import, 0, 9)]);
        assert_eq!((listed.len(), listed[0].stream), (MAX_LISTED_IMPORTS, StreamId(1000)));
    }
}
