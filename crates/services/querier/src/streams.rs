//! Merges stream statistics across blocks.

use rustc_hash::FxHashMap;
use skald_model::StreamId;
use skald_rpc::tasks::StreamStats;
use skald_storage::block::{self, StreamIndex, StreamInfo};

/// Collects the distinct streams of a set of blocks. Most blocks contain the same streams, so labels are
/// allocated only for new streams.
#[derive(Default)]
pub(crate) struct StreamCollector {
    streams: Vec<StreamStats>,
    /// The index in `streams` of the first stream with each ID.
    index_by_id: FxHashMap<StreamId, usize>,
    memory_bytes: usize,
}

impl StreamCollector {
    /// Reads stream `ordinal` from a block's stream index, reusing its labels if they were already collected.
    pub(crate) fn read(&self, index: &StreamIndex, ordinal: u32) -> block::Result<StreamInfo> {
        if let Some(position) = self.index_by_id.get(&index.id(ordinal)?)
            && let Some(info) = index.get_with_labels(ordinal, &self.streams[*position].labels)?
        {
            return Ok(info);
        }
        index.get(ordinal)
    }

    /// Adds a stream, or merges its statistics into the existing entry.
    pub(crate) fn add(&mut self, stream: StreamStats) {
        let position = *self.index_by_id.entry(stream.id).or_insert(self.streams.len());
        match self.streams.get_mut(position) {
            Some(existing) if existing.labels == stream.labels => existing.merge(&stream),
            // A new stream, or an ID collision. Collisions are very rare, and `finish` merges their entries.
            _ => {
                self.memory_bytes +=
                    stream.labels.packed().len() + size_of::<StreamStats>() + size_of::<(StreamId, usize)>();
                self.streams.push(stream);
            }
        }
    }

    /// Returns the estimated memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the streams, sorted by labels.
    pub(crate) fn finish(self) -> Vec<StreamStats> {
        StreamStats::merge_all(self.streams)
    }
}

#[cfg(test)]
mod tests {
    use skald_model::{Digest, Labels};

    use super::*;

    #[test]
    fn keeps_streams_with_colliding_ids_separate() {
        let stream = |labels: &[(&str, &str)], entries| StreamStats {
            id: StreamId(7),
            labels: Labels::from_pairs(labels.iter().copied()),
            min_ts: 0,
            max_ts: 1,
            entries,
            bytes: 1,
            digest: Digest::default(),
        };
        let mut collector = StreamCollector::default();
        for (value, entries) in [("b", 1), ("a", 2), ("a", 3), ("b", 4)] {
            collector.add(stream(&[("app", value)], entries));
        }
        let found: Vec<_> = collector.finish().iter().map(|s| (s.labels.to_string(), s.entries)).collect();
        assert_eq!(found, [(r#"{app="a"}"#.to_owned(), 5), (r#"{app="b"}"#.to_owned(), 5)]);
    }
}
