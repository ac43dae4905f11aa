//! Push list: records, per stream, the pushes whose entries a block contains.
//!
//! With replication, one ingester flushes a stream, and the other replicas must learn that their entries are
//! committed without reading the rows. The writer therefore lists, for each stream, the pushes whose entries
//! for that stream are all in the block.
//!
//! The list is stored between the row groups and the indexes, and the Delta log records its location
//! (a [`Section`]). It takes about one byte per stream and push. A [`PushId`] consists of an *origin*,
//! which identifies the process that assigned it, and a sequence number.
//!
//! ```text
//! u32 uncompressed length · zstd(
//!     varint origin count · each: u64
//!     varint push count   · each: varint origin index, varint sequence delta within the origin
//!     varint stream count · each: u64 ID, varint push count, varint deltas of the push indices )
//! ```

use std::collections::{BTreeMap, BTreeSet};

use skald_model::varint::put_varint;
use skald_model::{PushId, StreamId};

use super::codec::ByteReader;
use super::error::{Result, corrupt};
use super::page::Compressor;
use super::sections::Section;

/// Higher than the zstd level for lines, at no measurable cost.
const ZSTD_LEVEL: i32 = 3;
/// Larger lists are rejected as corrupt.
const MAX_UNCOMPRESSED_BYTES: usize = 256 << 20;
/// Estimated memory per stream, apart from its push indices.
const STREAM_OVERHEAD_BYTES: usize = 40;

/// The pushes that a block contains, by stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PushList {
    /// Sorted.
    pushes: Vec<PushId>,
    /// For each stream, sorted indices into `pushes`.
    streams: Vec<(StreamId, Vec<u32>)>,
}

impl PushList {
    /// Creates a list from streams and the pushes whose entries for that stream are all in the block.
    pub fn new(streams: impl IntoIterator<Item = (StreamId, Vec<PushId>)>) -> Self {
        let mut merged: BTreeMap<StreamId, BTreeSet<PushId>> = BTreeMap::new();
        for (stream, pushes) in streams {
            merged.entry(stream).or_default().extend(pushes);
        }

        let all: BTreeSet<PushId> = merged.values().flatten().copied().collect();
        let pushes: Vec<PushId> = all.into_iter().collect();

        let mut streams = Vec::with_capacity(merged.len());
        for (stream, ids) in merged {
            streams.push((stream, ids.into_iter().map(|id| position(&pushes, id)).collect()));
        }
        Self { pushes, streams }
    }

    /// Returns the list that has the pushes of all `lists`.
    pub fn union(lists: &[Self]) -> Self {
        let mut pushes: Vec<PushId> = lists.iter().flat_map(|list| &list.pushes).copied().collect();
        pushes.sort_unstable();
        pushes.dedup();

        let mut streams: BTreeMap<StreamId, Vec<u32>> = BTreeMap::new();
        for (stream, ids) in lists.iter().flat_map(Self::streams) {
            let positions = ids.map(|id| position(&pushes, id));
            streams.entry(stream).or_default().extend(positions);
        }
        for positions in streams.values_mut() {
            positions.sort_unstable();
            positions.dedup();
        }
        Self { pushes, streams: streams.into_iter().collect() }
    }

    /// Returns `true` if the list has no pushes.
    pub fn is_empty(&self) -> bool {
        self.pushes.is_empty()
    }

    /// Returns `true` if both lists name the same push for some stream.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.streams().any(|(stream, mut pushes)| {
            let Ok(index) = self.streams.binary_search_by_key(&stream, |(id, _)| *id) else { return false };
            let (_, positions) = &self.streams[index];
            pushes.any(|push| positions.binary_search_by_key(&push, |p| self.pushes[*p as usize]).is_ok())
        })
    }

    /// Iterates over the streams and their pushes.
    pub fn streams(&self) -> impl Iterator<Item = (StreamId, impl Iterator<Item = PushId> + '_)> + '_ {
        self.streams
            .iter()
            .map(|(stream, positions)| (*stream, positions.iter().map(|p| self.pushes[*p as usize])))
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        let streams =
            self.streams.iter().map(|(_, positions)| STREAM_OVERHEAD_BYTES + size_of_val(&positions[..]));
        size_of_val(&self.pushes[..]) + streams.sum::<usize>()
    }

    /// Encodes the list as a block section.
    ///
    /// # Errors
    /// Fails if zstd fails.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut raw = Vec::new();
        self.encode_pushes(&mut raw);
        self.encode_streams(&mut raw);

        let mut compressor = Compressor::new(ZSTD_LEVEL)?;
        let mut out = (raw.len() as u32).to_le_bytes().to_vec();
        out.extend_from_slice(compressor.compress(&raw)?);
        Ok(out)
    }

    fn encode_pushes(&self, out: &mut Vec<u8>) {
        let origins: BTreeSet<u64> = self.pushes.iter().map(|push| push.origin).collect();
        put_varint(out, origins.len() as u64);
        for origin in origins {
            out.extend_from_slice(&origin.to_le_bytes());
        }

        put_varint(out, self.pushes.len() as u64);
        for (origin_index, pushes) in self.pushes.chunk_by(|a, b| a.origin == b.origin).enumerate() {
            let mut previous = 0;
            for push in pushes {
                put_varint(out, origin_index as u64);
                put_varint(out, push.sequence - previous);
                previous = push.sequence;
            }
        }
    }

    fn encode_streams(&self, out: &mut Vec<u8>) {
        put_varint(out, self.streams.len() as u64);
        for (stream, positions) in &self.streams {
            out.extend_from_slice(&stream.0.to_le_bytes());
            put_varint(out, positions.len() as u64);

            let mut previous = 0;
            for position in positions {
                put_varint(out, u64::from(position - previous));
                previous = *position;
            }
        }
    }

    /// Decodes the output of [`PushList::encode`].
    ///
    /// # Errors
    /// Fails if `bytes` is malformed or decompresses to more than 256 MiB.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let (len, compressed) = bytes.split_first_chunk::<4>().ok_or_else(|| corrupt_list("truncated"))?;
        let len = u32::from_le_bytes(*len) as usize;
        if len > MAX_UNCOMPRESSED_BYTES {
            return Err(corrupt_list("uncompressed size exceeds the limit"));
        }
        let raw = zstd::bulk::decompress(compressed, len).map_err(|e| corrupt_list(&e.to_string()))?;

        // Decoded counts are untrusted and must not be used to preallocate.
        let mut reader = ByteReader::new(&raw, "push list");
        let pushes = read_pushes(&mut reader)?;
        let mut streams = Vec::new();
        for _ in 0..reader.varint()? {
            let stream = StreamId(reader.u64()?);
            streams.push((stream, read_positions(&mut reader, pushes.len())?));
        }
        Ok(Self { pushes, streams })
    }

    /// Verifies `bytes` against the length and checksum in `location`, and decodes them.
    ///
    /// # Errors
    /// Fails on a mismatch, or if decoding fails.
    pub fn read(bytes: &[u8], location: &Section) -> Result<Self> {
        if bytes.len() as u64 != location.length || crc32fast::hash(bytes) != location.crc {
            return Err(corrupt_list("checksum mismatch"));
        }
        Self::decode(bytes)
    }
}

/// Returns the index of `id` in the sorted `pushes`.
fn position(pushes: &[PushId], id: PushId) -> u32 {
    pushes.partition_point(|other| *other < id) as u32
}

fn corrupt_list(reason: &str) -> super::Error {
    corrupt("push list", reason)
}

/// Reads the origins, and the pushes that refer to them.
fn read_pushes(reader: &mut ByteReader<'_>) -> Result<Vec<PushId>> {
    let mut origins = Vec::new();
    for _ in 0..reader.varint()? {
        origins.push(reader.u64()?);
    }

    let mut pushes: Vec<PushId> = Vec::new();
    for _ in 0..reader.varint()? {
        let origin_index = reader.varint()?;
        let delta = reader.varint()?;
        let origin = usize::try_from(origin_index).ok().and_then(|index| origins.get(index));
        let origin = *origin.ok_or_else(|| corrupt_list("origin index out of range"))?;

        let previous = match pushes.last() {
            Some(last) if last.origin == origin => last.sequence,
            _ => 0,
        };
        pushes.push(PushId { origin, sequence: previous.wrapping_add(delta) });
    }
    Ok(pushes)
}

/// Reads the push indices of one stream.
fn read_positions(reader: &mut ByteReader<'_>, push_count: usize) -> Result<Vec<u32>> {
    let mut positions = Vec::new();
    let mut position = 0u64;
    for _ in 0..reader.varint()? {
        position = position.saturating_add(reader.varint()?);
        if position >= push_count as u64 {
            return Err(corrupt_list("push index out of range"));
        }
        positions.push(position as u32);
    }
    Ok(positions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn arb_streams() -> impl Strategy<Value = Vec<(StreamId, Vec<PushId>)>> {
        let push = (0u64..3, prop_oneof![0u64..50, any::<u64>()])
            .prop_map(|(origin, sequence)| PushId { origin: origin << 60 | 1, sequence });
        let stream = (0u64..9, proptest::collection::vec(push, 0..20));
        proptest::collection::vec(stream.prop_map(|(id, pushes)| (StreamId(id), pushes)), 0..9)
    }

    proptest! {
        #[test]
        fn lists_round_trip(streams in arb_streams()) {
            let list = PushList::new(streams.clone());
            let decoded = PushList::decode(&list.encode().unwrap()).unwrap();
            prop_assert_eq!(&decoded, &list);
            let actual: BTreeSet<_> = decoded.streams().flat_map(|(s, pushes)| pushes.map(move |p| (s, p)).collect::<Vec<_>>()).collect();
            let expected: BTreeSet<_> = streams.into_iter().flat_map(|(s, pushes)| pushes.into_iter().map(move |p| (s, p))).collect();
            prop_assert_eq!(actual, expected);
        }

        #[test]
        fn corrupt_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..60), raw in any::<bool>()) {
            let bytes = if raw {
                bytes
            } else {
                let mut out = (bytes.len() as u32).to_le_bytes().to_vec();
                out.extend(zstd::bulk::compress(&bytes, 1).unwrap());
                out
            };
            let _ = PushList::decode(&bytes);
        }
    }

    #[test]
    fn takes_under_one_byte_per_stream_and_push() {
        let pushes = |s: u64| {
            (0..500).map(move |n| PushId { origin: 7, sequence: 1000 + 2 * n + (s == 3) as u64 }).collect()
        };
        let list = PushList::new((0..20).map(|s| (StreamId(s), pushes(s))));
        assert!(list.encode().unwrap().len() < 20 * 500);
    }
}
