//! A decoded page of the stream index: a dictionary of label pairs, each with a posting list of streams.

use std::ops::Range;

use skald_model::{
    DictionaryColumn, Digest, Labels, LabelsRef, Matcher, Selector, StreamId, TimeRange, Timestamp,
};

use crate::block::error::{Result, corrupt};
use crate::block::page::Decompressor;
use crate::block::thrift::unzigzag;

use super::decode::ByteReader;
use super::{STREAMS_PER_PAGE, StreamExtent, StreamInfo};

/// A bitset of stream indexes within one page.
type StreamSet = [u64; STREAMS_PER_PAGE / 64];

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
        let mut reader = ByteReader { bytes, offset: 0 };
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
        let malformed = || corrupt("stream index", "malformed labels");
        let mut reader = ByteReader { bytes: &raw, offset: 0 };
        if pair_count > raw.len() {
            return Err(malformed());
        }
        let mut pair_ends = Vec::with_capacity(pair_count);
        for _ in 0..pair_count {
            for _ in 0..2 {
                let len = usize::try_from(reader.varint()?).map_err(|_| malformed())?;
                std::str::from_utf8(reader.take(len)?).map_err(|_| malformed())?;
            }
            pair_ends.push(reader.offset as u32);
        }
        let pairs_len = reader.offset;
        let mut pair_ids = Vec::with_capacity(stream_count * 8);
        let mut stream_ends = Vec::with_capacity(stream_count);
        let mut counts = vec![0u32; pair_count];
        for _ in 0..stream_count {
            for _ in 0..reader.varint()? {
                let pair_id = reader.varint()?;
                *counts.get_mut(pair_id as usize).ok_or_else(malformed)? += 1;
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
        let mut set = self.streams_matching_all(&selector.matchers);
        for any_of in selector.policy.unions() {
            let mut allowed: StreamSet = [0; STREAMS_PER_PAGE / 64];
            for selector in any_of {
                let matched = self.streams_matching_all(&selector.matchers);
                allowed.iter_mut().zip(matched).for_each(|(s, p)| *s |= p);
            }
            set.iter_mut().zip(allowed).for_each(|(s, p)| *s &= p);
        }
        for (word, bits) in set.iter().enumerate() {
            let mut bits = *bits;
            while bits != 0 {
                let i = word * 64 + bits.trailing_zeros() as usize;
                bits &= bits - 1;
                let Some(s) = self.streams.get(i) else { return };
                if range.overlaps(s.min_ts, s.max_ts) {
                    out.push(base + i as u32);
                }
            }
        }
    }

    fn streams_matching_all(&self, matchers: &[Matcher]) -> StreamSet {
        let mut set: StreamSet = [u64::MAX; STREAMS_PER_PAGE / 64];
        for matcher in matchers {
            set.iter_mut().zip(self.matching_streams(matcher)).for_each(|(s, p)| *s &= p);
        }
        set
    }

    /// Returns the streams that match `matcher`. Each distinct value is tested only once.
    fn matching_streams(&self, matcher: &Matcher) -> StreamSet {
        let pair_ids = self.pair_ids_for_name(&matcher.name);
        let mut matched: StreamSet = [0; STREAMS_PER_PAGE / 64];
        let mut has_label: StreamSet = [0; STREAMS_PER_PAGE / 64];
        let matches_empty = matcher.matches_empty();
        for pair_id in pair_ids {
            let is_match = matcher.matches_bytes(self.pair_bytes(pair_id).1);
            if !is_match && !matches_empty {
                continue;
            }
            for i in &self.postings[element_range(&self.posting_ends, pair_id)] {
                let bit = 1 << (i % 64);
                let word = usize::from(i / 64);
                has_label[word] |= bit;
                if is_match {
                    matched[word] |= bit;
                }
            }
        }
        if matches_empty {
            matched.iter_mut().zip(has_label).for_each(|(p, l)| *p |= !l);
        }
        matched
    }

    /// Returns the IDs of the pairs with label name `name`, by binary search.
    fn pair_ids_for_name(&self, name: &str) -> Range<usize> {
        // Returns the first pair whose name is not less than `name` if `strict`, or else greater.
        let partition_point = |strict: bool| {
            let mut low = 0;
            let mut high = self.pair_ends.len();
            while low < high {
                let middle = (low + high) / 2;
                let other = self.pair_bytes(middle).0;
                let name = name.as_bytes();
                if other < name || (!strict && other == name) { low = middle + 1 } else { high = middle }
            }
            low
        };
        partition_point(true)..partition_point(false)
    }

    fn pair(&self, pair_id: usize) -> Option<(&str, &str)> {
        let packed = &self.pairs[element_range(&self.pair_ends, pair_id)];
        skald_model::LabelsRef::from_trusted(packed).iter().next()
    }

    /// Like [`Self::pair`], but does not validate UTF-8 again.
    fn pair_bytes(&self, pair_id: usize) -> (&[u8], &[u8]) {
        let packed = &self.pairs[element_range(&self.pair_ends, pair_id)];
        LabelsRef::from_trusted(packed).iter_bytes().next().unwrap_or_default()
    }

    pub(super) fn for_each_pair(&self, visit: &mut impl FnMut(&str, &str)) {
        (0..self.pair_ends.len()).filter_map(|i| self.pair(i)).for_each(|(n, v)| visit(n, v));
    }

    pub(super) fn info(&self, i: usize, ordinal: u32) -> StreamInfo {
        let mut packed = Vec::with_capacity(256);
        self.stream_pairs(i).for_each(|pair| packed.extend_from_slice(pair));
        // The pairs were validated when the page was decoded.
        self.build_info(i, ordinal, LabelsRef::from_trusted(&packed).to_owned())
    }

    /// Returns stream `i` if its labels equal `labels`.
    pub(super) fn info_if_labels_match(&self, i: usize, ordinal: u32, labels: &Labels) -> Option<StreamInfo> {
        let rest = self.stream_pairs(i).try_fold(labels.packed(), |rest, pair| rest.strip_prefix(pair));
        rest.is_some_and(<[u8]>::is_empty).then(|| self.build_info(i, ordinal, labels.clone()))
    }

    /// Returns the packed label pairs of stream `i`, in order.
    fn stream_pairs(&self, i: usize) -> impl Iterator<Item = &[u8]> {
        let pair_ids = &self.pair_ids[element_range(&self.stream_ends, i)];
        pair_ids.iter().map(|pair_id| &self.pairs[element_range(&self.pair_ends, *pair_id as usize)])
    }

    fn build_info(&self, i: usize, ordinal: u32, labels: Labels) -> StreamInfo {
        let s = &self.streams[i];
        StreamInfo {
            ordinal,
            id: s.id,
            labels,
            rows: s.first_row..s.first_row + s.rows,
            min_ts: s.min_ts,
            max_ts: s.max_ts,
            bytes: s.bytes,
            metadata_bytes: 0,
            digest: s.digest,
        }
    }

    /// See [`super::StreamIndex::encode_labels`]. The streams with these `ordinals` must be in this page.
    pub(super) fn encode_labels(
        &self,
        ordinals: &[u32],
        name: Option<&str>,
        column: &mut DictionaryColumn,
        codes: &mut Vec<u32>,
    ) {
        let named = name.map(|name| self.pair_ids_for_name(name));
        let mut code_by_pair = vec![0; named.as_ref().map_or(0, Range::len)];
        for repeats in ordinals.chunk_by(|a, b| a == b) {
            let i = repeats[0] as usize % STREAMS_PER_PAGE;
            let code = match &named {
                None => column.push_value(self.stream_pairs(i)),
                Some(named) => {
                    let mut pair_ids =
                        self.pair_ids[element_range(&self.stream_ends, i)].iter().map(|id| *id as usize);
                    pair_ids.find(|id| named.contains(id)).map_or(0, |id| {
                        let code = &mut code_by_pair[id - named.start];
                        if *code == 0 {
                            *code = column.push_value([self.pair_bytes(id).1]);
                        }
                        *code
                    })
                }
            };
            codes.extend(std::iter::repeat_n(code, repeats.len()));
        }
    }

    /// Returns the value of label `name` of stream `i`.
    pub(super) fn label_value(&self, i: usize, name: &str) -> Option<&str> {
        let named = self.pair_ids_for_name(name);
        let pair_ids = &self.pair_ids[element_range(&self.stream_ends, i)];
        let pair_id = pair_ids.iter().find(|pair_id| named.contains(&(**pair_id as usize)))?;
        self.pair(*pair_id as usize).map(|(_, value)| value)
    }

    pub(super) fn extent(&self, i: usize) -> StreamExtent {
        let s = &self.streams[i];
        StreamExtent { rows: s.first_row..s.first_row + s.rows, min_ts: s.min_ts, max_ts: s.max_ts }
    }

    pub(super) fn id(&self, i: usize) -> StreamId {
        self.streams[i].id
    }
}

/// Returns the range of element `i` in a buffer of concatenated elements that end at `ends`.
fn element_range(ends: &[u32], i: usize) -> Range<usize> {
    let start = if i == 0 { 0 } else { ends[i - 1] };
    start as usize..ends[i] as usize
}

fn decode_streams(
    reader: &mut ByteReader<'_>,
    stream_count: usize,
    first_row: u32,
    min_ts: Timestamp,
) -> Result<Vec<Stream>> {
    let mut streams = Vec::with_capacity(stream_count);
    let mut row = first_row;
    for _ in 0..stream_count {
        let rows = u32::try_from(reader.varint()?).ok();
        let rows = rows.filter(|r| row.checked_add(*r).is_some());
        let rows = rows.ok_or_else(|| corrupt("stream index", "row count exceeds the block limit"))?;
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
    for s in &mut streams {
        s.id = StreamId(reader.u64()?);
    }
    for s in &mut streams {
        s.digest.sum = u128::from_le_bytes(reader.array()?);
    }
    if reader.offset != reader.bytes.len() {
        return Err(corrupt("stream index", "trailing bytes in page"));
    }
    Ok(streams)
}
