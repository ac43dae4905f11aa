//! A decoded page of the stream index: a dictionary of label pairs, each with a posting list of streams.
//!
//! ```text
//! dictionary       pair 0: app=api    pair 1: app=web    pair 2: env=prod
//! forward index    stream 0: [0, 2]   stream 1: [1, 2]
//! inverted index   pair 0: [0]        pair 1: [1]        pair 2: [0, 1]
//! ```
//!
//! A stream's *index* is its position in this page, as opposed to its ordinal in the block.

use std::ops::Range;

use skald_model::varint::unzigzag;
use skald_model::{
    DictionaryColumn, Digest, Labels, LabelsRef, Matcher, Selector, StreamId, TimeRange, Timestamp,
};

use crate::block::codec::ByteReader;
use crate::block::error::{Error, Result, corrupt};
use crate::block::page::Decompressor;

use super::{STREAMS_PER_PAGE, StreamExtent, StreamInfo};

/// The code of a null in a [`DictionaryColumn`].
const NULL_CODE: u32 = 0;
/// Initial buffer capacities per stream.
const TYPICAL_LABEL_COUNT: usize = 8;
const TYPICAL_LABEL_BYTES: usize = 256;

/// A bitset of stream indexes within one page.
struct StreamSet([u64; STREAMS_PER_PAGE / 64]);

impl StreamSet {
    const EMPTY: Self = Self([0; STREAMS_PER_PAGE / 64]);
    const FULL: Self = Self([u64::MAX; STREAMS_PER_PAGE / 64]);

    #[inline]
    fn insert(&mut self, stream: u16) {
        self.0[usize::from(stream / 64)] |= 1 << (stream % 64);
    }

    fn union_with(&mut self, other: &Self) {
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word |= other;
        }
    }

    fn intersect_with(&mut self, other: &Self) {
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word &= other;
        }
    }

    fn complement(&self) -> Self {
        Self(self.0.map(|word| !word))
    }
}

/// Up to [`STREAMS_PER_PAGE`] streams, with a forward and an inverted index of their labels.
#[derive(Debug)]
pub(super) struct StreamPage {
    /// The dictionary: packed label pairs, sorted by name and value. Pair `i` ends at `pair_ends[i]`.
    pairs: Vec<u8>,
    pair_ends: Vec<u32>,
    /// The forward index: the pair IDs of all streams. Those of stream `i` end at `stream_ends[i]`.
    pair_ids: Vec<u32>,
    stream_ends: Vec<u32>,
    /// The inverted index: the posting lists of all pairs. That of pair `i` ends at `posting_ends[i]`.
    postings: Vec<u16>,
    posting_ends: Vec<u32>,
    streams: Vec<Stream>,
}

#[derive(Debug)]
struct Stream {
    id: StreamId,
    first_row: u32,
    rows: u32,
    min_ts: Timestamp,
    max_ts: Timestamp,
    bytes: u64,
    digest: Digest,
}

impl StreamPage {
    pub(super) fn decode(
        bytes: &[u8],
        stream_count: usize,
        first_row: u32,
        min_ts: Timestamp,
    ) -> Result<Self> {
        let mut reader = ByteReader::new(bytes, "stream index");
        let pair_count = reader.u32()? as usize;
        let raw_len = reader.u32()? as usize;
        let stored_len = reader.u32()? as usize;
        let mut raw = Vec::new();
        Decompressor::default().decompress(reader.take(stored_len)?, raw_len, &mut raw)?;

        let mut page = Self::decode_labels(raw, pair_count, stream_count)?;
        page.streams = decode_streams(&mut reader, stream_count, first_row, min_ts)?;
        Ok(page)
    }

    fn decode_labels(mut raw: Vec<u8>, pair_count: usize, stream_count: usize) -> Result<Self> {
        let mut reader = ByteReader::new(&raw, "stream index");
        let pair_ends = decode_pair_ends(&mut reader, pair_count)?;
        let pairs_len = raw.len() - reader.rest.len();

        let mut pair_ids = Vec::with_capacity(stream_count * TYPICAL_LABEL_COUNT);
        let mut stream_ends = Vec::with_capacity(stream_count);
        let mut counts = vec![0u32; pair_count];
        for _ in 0..stream_count {
            for _ in 0..reader.varint()? {
                let pair_id = reader.varint()?;
                *counts.get_mut(pair_id as usize).ok_or_else(malformed_labels)? += 1;
                pair_ids.push(pair_id as u32);
            }
            stream_ends.push(pair_ids.len() as u32);
        }

        raw.truncate(pairs_len);
        raw.shrink_to_fit();
        let mut page = Self {
            pairs: raw,
            pair_ends,
            pair_ids,
            stream_ends,
            postings: vec![],
            posting_ends: counts,
            streams: vec![],
        };
        page.build_postings();
        Ok(page)
    }

    /// Inverts the forward index by counting sort. On entry, `posting_ends` holds each list's length.
    fn build_postings(&mut self) {
        let mut sum = 0;
        for end in &mut self.posting_ends {
            // Store the start offset. Each inserted posting advances it, so it finishes as the end offset.
            let count = *end;
            *end = sum;
            sum += count;
        }

        self.postings = vec![0; self.pair_ids.len()];
        for i in 0..self.stream_ends.len() {
            for pair_id in &self.pair_ids[element_range(&self.stream_ends, i)] {
                let position = &mut self.posting_ends[*pair_id as usize];
                self.postings[*position as usize] = i as u16;
                *position += 1;
            }
        }
    }

    /// Appends the ordinals of the streams that match `selector` and overlap `range`. `base` is the ordinal
    /// of the page's first stream.
    pub(super) fn select(&self, selector: &Selector, range: TimeRange, base: u32, out: &mut Vec<u32>) {
        let mut set = self.streams_matching_all(selector.conjuncts());
        // The access policy consists of lists of selectors. A stream must also match one selector of each list.
        for any_of in selector.policy.unions() {
            let mut allowed = StreamSet::EMPTY;
            for selector in any_of {
                allowed.union_with(&self.streams_matching_all(&selector.matchers));
            }
            set.intersect_with(&allowed);
        }

        for (word, mut bits) in set.0.into_iter().enumerate() {
            while bits != 0 {
                let index = word * 64 + bits.trailing_zeros() as usize;
                bits &= bits - 1;
                let Some(stream) = self.streams.get(index) else { return };
                if range.overlaps(stream.min_ts, stream.max_ts) {
                    out.push(base + index as u32);
                }
            }
        }
    }

    fn streams_matching_all<'m>(&self, matchers: impl IntoIterator<Item = &'m Matcher>) -> StreamSet {
        let mut set = StreamSet::FULL;
        for matcher in matchers {
            set.intersect_with(&self.matching_streams(matcher));
        }
        set
    }

    /// Returns the streams that match `matcher`. Each distinct value is tested only once.
    fn matching_streams(&self, matcher: &Matcher) -> StreamSet {
        let pair_ids = self.pair_ids_for_name(&matcher.name);
        let mut matched = StreamSet::EMPTY;
        let mut has_label = StreamSet::EMPTY;
        let matches_empty = matcher.matches_empty();

        for pair_id in pair_ids {
            let (_, value) = self.pair_bytes(pair_id);
            let is_match = matcher.matches_bytes(value);
            if !is_match && !matches_empty {
                continue;
            }
            for stream in &self.postings[element_range(&self.posting_ends, pair_id)] {
                has_label.insert(*stream);
                if is_match {
                    matched.insert(*stream);
                }
            }
        }

        if matches_empty {
            // A missing label counts as an empty value.
            matched.union_with(&has_label.complement());
        }
        matched
    }

    /// Returns the IDs of the pairs with label name `name`, by binary search.
    fn pair_ids_for_name(&self, name: &str) -> Range<usize> {
        let start = self.partition_point(|other| other < name.as_bytes());
        let end = self.partition_point(|other| other <= name.as_bytes());
        start..end
    }

    /// Returns the ID of the first pair for whose name `is_before` returns `false`.
    #[inline]
    fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.pair_ends.len();
        while low < high {
            let middle = (low + high) / 2;
            let (name, _) = self.pair_bytes(middle);
            if is_before(name) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the name and the value of a pair.
    fn pair_bytes(&self, pair_id: usize) -> (&[u8], &[u8]) {
        let packed = &self.pairs[element_range(&self.pair_ends, pair_id)];
        LabelsRef::from_trusted(packed).iter_bytes().next().unwrap_or_default()
    }

    pub(super) fn info(&self, ordinal: u32) -> StreamInfo {
        let mut packed = Vec::with_capacity(TYPICAL_LABEL_BYTES);
        for pair in self.stream_pairs(ordinal) {
            packed.extend_from_slice(pair);
        }
        // The pairs were validated when the page was decoded.
        self.build_info(ordinal, LabelsRef::from_trusted(&packed).to_owned())
    }

    /// Returns a stream if its labels equal `labels`.
    pub(super) fn info_if_labels_match(&self, ordinal: u32, labels: &Labels) -> Option<StreamInfo> {
        let mut rest = labels.packed();
        for pair in self.stream_pairs(ordinal) {
            rest = rest.strip_prefix(pair)?;
        }
        rest.is_empty().then(|| self.build_info(ordinal, labels.clone()))
    }

    /// Returns the packed label pairs of a stream, in order.
    fn stream_pairs(&self, ordinal: u32) -> impl Iterator<Item = &[u8]> {
        self.stream_pair_ids(ordinal).map(|pair_id| &self.pairs[element_range(&self.pair_ends, pair_id)])
    }

    #[inline]
    fn stream_pair_ids(&self, ordinal: u32) -> impl Iterator<Item = usize> {
        let range = element_range(&self.stream_ends, index_in_page(ordinal));
        self.pair_ids[range].iter().map(|pair_id| *pair_id as usize)
    }

    fn build_info(&self, ordinal: u32, labels: Labels) -> StreamInfo {
        let Stream { id, first_row, rows, min_ts, max_ts, bytes, digest } =
            self.streams[index_in_page(ordinal)];
        StreamInfo {
            ordinal,
            id,
            labels,
            rows: first_row..first_row + rows,
            min_ts,
            max_ts,
            bytes,
            metadata_bytes: 0,
            digest,
        }
    }

    /// Appends to `codes` the code in `column` of each stream's value of label `name`, or of its entire label set if
    /// `name` is `None`. The streams with these `ordinals` must be in this page.
    pub(super) fn encode_labels(
        &self,
        ordinals: &[u32],
        name: Option<&str>,
        column: &mut DictionaryColumn,
        codes: &mut Vec<u32>,
    ) {
        let named = name.map(|name| self.pair_ids_for_name(name));
        // Each value is added to `column` once. Until then, its pair has `NULL_CODE` here.
        let mut code_by_pair = vec![NULL_CODE; named.as_ref().map_or(0, Range::len)];

        for repeats in ordinals.chunk_by(|a, b| a == b) {
            let ordinal = repeats[0];
            let code = match &named {
                None => column.push_value(self.stream_pairs(ordinal)),
                Some(named) => match self.stream_pair_ids(ordinal).find(|id| named.contains(id)) {
                    None => NULL_CODE,
                    Some(pair_id) => {
                        let code = &mut code_by_pair[pair_id - named.start];
                        if *code == NULL_CODE {
                            let (_, value) = self.pair_bytes(pair_id);
                            *code = column.push_value([value]);
                        }
                        *code
                    }
                },
            };
            codes.extend(std::iter::repeat_n(code, repeats.len()));
        }
    }

    /// Returns the value of label `name` of a stream.
    pub(super) fn label_value(&self, ordinal: u32, name: &str) -> Option<&str> {
        let named = self.pair_ids_for_name(name);
        let pair_id = self.stream_pair_ids(ordinal).find(|pair_id| named.contains(pair_id))?;
        let (_, value) = self.pair_bytes(pair_id);
        str::from_utf8(value).ok()
    }

    pub(super) fn extent(&self, ordinal: u32) -> StreamExtent {
        let Stream { first_row, rows, min_ts, max_ts, .. } = self.streams[index_in_page(ordinal)];
        StreamExtent { rows: first_row..first_row + rows, min_ts, max_ts }
    }

    pub(super) fn id(&self, ordinal: u32) -> StreamId {
        self.streams[index_in_page(ordinal)].id
    }
}

fn index_in_page(ordinal: u32) -> usize {
    ordinal as usize % STREAMS_PER_PAGE
}

/// Returns the range of element `i` in a buffer of concatenated elements that end at `ends`.
fn element_range(ends: &[u32], i: usize) -> Range<usize> {
    let start = if i == 0 { 0 } else { ends[i - 1] };
    start as usize..ends[i] as usize
}

fn malformed_labels() -> Error {
    corrupt("stream index", "malformed labels")
}

/// Validates the dictionary, and returns the end offset of each pair.
fn decode_pair_ends(reader: &mut ByteReader<'_>, pair_count: usize) -> Result<Vec<u32>> {
    let total_len = reader.rest.len();
    if pair_count > total_len {
        return Err(malformed_labels());
    }

    let mut pair_ends = Vec::with_capacity(pair_count);
    for _ in 0..pair_count {
        // The name, and then the value.
        for _ in 0..2 {
            let len = usize::try_from(reader.varint()?).map_err(|_| malformed_labels())?;
            str::from_utf8(reader.take(len)?).map_err(|_| malformed_labels())?;
        }
        pair_ends.push((total_len - reader.rest.len()) as u32);
    }
    Ok(pair_ends)
}

/// Decodes three consecutive arrays: the varint totals of each stream, the stream IDs, and the digest sums.
fn decode_streams(
    reader: &mut ByteReader<'_>,
    stream_count: usize,
    first_row: u32,
    min_ts: Timestamp,
) -> Result<Vec<Stream>> {
    let mut streams = Vec::with_capacity(stream_count);
    let mut row = first_row;
    for _ in 0..stream_count {
        let rows = match u32::try_from(reader.varint()?) {
            Ok(rows) if row.checked_add(rows).is_some() => rows,
            _ => return Err(corrupt("stream index", "row count exceeds the block limit")),
        };

        let first = min_ts.wrapping_add(reader.varint()? as i64);
        let last = first.wrapping_add(reader.varint()? as i64);
        let bytes = reader.varint()?;
        let count = i64::from(rows).wrapping_add(unzigzag(reader.varint()?)) as u64;
        streams.push(Stream {
            id: StreamId(0),
            first_row: row,
            rows,
            min_ts: first,
            max_ts: last,
            bytes,
            digest: Digest { count, sum: 0 },
        });
        row += rows;
    }

    for stream in &mut streams {
        stream.id = StreamId(reader.u64()?);
    }
    for stream in &mut streams {
        stream.digest.sum = u128::from_le_bytes(reader.array()?);
    }

    if !reader.rest.is_empty() {
        return Err(corrupt("stream index", "trailing bytes in page"));
    }
    Ok(streams)
}
