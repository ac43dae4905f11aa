//! A uniform sample of entries that does not depend on their order.
//!
//! The sample holds the entries whose hash is below a threshold, which falls in fixed steps until they fit the
//! budget: *adaptive sampling* (Flajolet, 1990). Every partition of the same entries among blocks and ingesters
//! yields the same sample.

use std::collections::BTreeMap;

use skald_model::varint::{put_length_prefixed, put_varint, take_length_prefixed, take_varint};
use skald_model::{Labels, LabelsRef, Timestamp};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::codec::{put_i64, take_i64};

/// The budget of a sample. An entry is charged at least [`MIN_ENTRY_BYTES`], so there are at most 4,096.
/// The budget is small because a query with as little as 16 MB of memory must hold one sample per log level, and two
/// copies of its result.
const MAX_BYTES: usize = if cfg!(test) { 8 << 10 } else { 1 << 20 };
const MIN_ENTRY_BYTES: usize = 256;
/// The estimated memory of a stream's count, in addition to its labels.
const STREAM_OVERHEAD_BYTES: usize = 64;

/// A uniform sample of entries, and the exact number of entries of each stream.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The entries whose hash is below `threshold`.
    entries: Vec<HashedEntry>,
    threshold: u64,
    entry_bytes: usize,
    streams: BTreeMap<Labels, u64>,
    stream_bytes: usize,
    /// The stream of the latest entries and their number, which is not yet in `streams`. Entries arrive
    /// grouped by stream, so this saves a lookup for each.
    current: Option<CurrentStream>,
}

#[derive(Clone, Debug)]
struct HashedEntry {
    hash: u64,
    entry: SampledEntry,
}

/// Consecutive entries of one stream.
#[derive(Clone, Debug)]
struct CurrentStream {
    labels: Labels,
    count: u64,
}

/// An entry as it is stored, before the query's pipeline has changed it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SampledEntry {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The line.
    pub line: Box<[u8]>,
    /// The labels of its stream.
    pub stream: Labels,
    /// The structured metadata.
    pub metadata: Labels,
}

impl SampledEntry {
    fn charged_bytes(&self) -> usize {
        let bytes = size_of::<Self>() + self.line.len() + self.metadata.packed().len();
        bytes.max(MIN_ENTRY_BYTES)
    }
}

impl Default for Sample {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            threshold: u64::MAX,
            entry_bytes: 0,
            streams: BTreeMap::new(),
            stream_bytes: 0,
            current: None,
        }
    }
}

impl PartialEq for Sample {
    fn eq(&self, other: &Self) -> bool {
        self.entries() == other.entries() && self.streams() == other.streams()
    }
}

impl Sample {
    /// Offers an entry to the sample.
    pub fn add(&mut self, timestamp: Timestamp, line: &[u8], stream: &Labels, metadata: LabelsRef<'_>) {
        self.count_entry(stream);

        let hash = xxh3_64_with_seed(line, timestamp as u64);
        if hash < self.threshold {
            let entry = SampledEntry {
                timestamp,
                line: line.into(),
                stream: stream.clone(),
                metadata: metadata.to_owned(),
            };
            self.insert(hash, entry);
        }
    }

    /// Adds the sample of a disjoint set of entries.
    pub fn merge(&mut self, other: &Self) {
        for (labels, count) in other.streams() {
            self.count_stream(labels, count);
        }

        self.lower_threshold(other.threshold);
        for HashedEntry { hash, entry } in &other.entries {
            if *hash < self.threshold {
                self.insert(*hash, entry.clone());
            }
        }
    }

    /// Returns the sampled entries, oldest first.
    pub fn entries(&self) -> Vec<&SampledEntry> {
        let mut entries: Vec<_> = self.entries.iter().map(|hashed| &hashed.entry).collect();
        entries.sort_unstable();
        entries
    }

    /// Returns `true` if the sample holds every entry that was offered.
    pub fn is_complete(&self) -> bool {
        self.threshold == u64::MAX
    }

    /// Returns the exact number of offered entries of each stream.
    pub fn streams(&self) -> BTreeMap<Labels, u64> {
        let mut streams = self.streams.clone();
        if let Some(CurrentStream { labels, count }) = &self.current {
            *streams.entry(labels.clone()).or_default() += count;
        }
        streams
    }

    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.entry_bytes + self.stream_bytes
    }

    #[inline]
    fn count_entry(&mut self, stream: &Labels) {
        if let Some(current) = &mut self.current
            && (std::ptr::eq(current.labels.packed(), stream.packed()) || current.labels == *stream)
        {
            current.count += 1;
            return;
        }

        if let Some(finished) = self.current.take() {
            self.count_stream(finished.labels, finished.count);
        }
        self.current = Some(CurrentStream { labels: stream.clone(), count: 1 });
    }

    fn count_stream(&mut self, labels: Labels, count: u64) {
        let bytes = labels.packed().len() + STREAM_OVERHEAD_BYTES;
        let total = self.streams.entry(labels).or_insert_with(|| {
            self.stream_bytes += bytes;
            0
        });
        *total = total.saturating_add(count);
    }

    fn insert(&mut self, hash: u64, entry: SampledEntry) {
        self.entry_bytes += entry.charged_bytes();
        self.entries.push(HashedEntry { hash, entry });
        while self.entry_bytes > MAX_BYTES {
            // Hashes are uniform, so each step evicts about an eighth of the entries.
            self.lower_threshold(self.threshold / 8 * 7);
        }
    }

    fn lower_threshold(&mut self, threshold: u64) {
        self.threshold = self.threshold.min(threshold);
        for HashedEntry { entry, .. } in self.entries.extract_if(.., |hashed| hashed.hash >= self.threshold) {
            self.entry_bytes -= entry.charged_bytes();
        }
    }

    /// Appends the wire format. Hashes are omitted, because the decoder recomputes them.
    ///
    /// ```text
    /// varint n, n × (bytes labels, varint entry count)
    /// i64 threshold
    /// varint n, n × (varint stream index, i64 timestamp, bytes line, bytes metadata)
    /// ```
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let streams = self.streams();
        put_varint(out, streams.len() as u64);
        for (labels, count) in &streams {
            put_length_prefixed(out, labels.packed());
            put_varint(out, *count);
        }

        let sorted_labels: Vec<&Labels> = streams.keys().collect();
        put_i64(out, self.threshold as i64);
        put_varint(out, self.entries.len() as u64);
        for HashedEntry { entry, .. } in &self.entries {
            let stream_index = sorted_labels.partition_point(|labels| **labels < entry.stream);
            put_varint(out, stream_index as u64);
            put_i64(out, entry.timestamp);
            put_length_prefixed(out, &entry.line);
            put_length_prefixed(out, entry.metadata.packed());
        }
    }

    pub(crate) fn decode(input: &mut &[u8]) -> Option<Self> {
        let mut sample = Self::default();
        let mut streams = Vec::new();
        for _ in 0..take_varint(input)? {
            let labels = Labels::from_packed(take_length_prefixed(input)?)?;
            sample.count_stream(labels.clone(), take_varint(input)?);
            streams.push(labels);
        }

        sample.threshold = take_i64(input)? as u64;
        for _ in 0..take_varint(input)? {
            let stream_index = usize::try_from(take_varint(input)?).ok()?;
            let stream = streams.get(stream_index)?.clone();
            let timestamp = take_i64(input)?;
            let line = take_length_prefixed(input)?;
            let metadata = Labels::from_packed(take_length_prefixed(input)?)?;
            let hash = xxh3_64_with_seed(line, timestamp as u64);
            sample.insert(hash, SampledEntry { timestamp, line: line.into(), stream, metadata });
        }
        Some(sample)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample(entries: &[(i64, String, u8)]) -> Sample {
        let mut sample = Sample::default();
        for (timestamp, line, stream) in entries {
            let stream = Labels::from_pairs([("app", stream.to_string().as_str())]);
            sample.add(*timestamp, line.as_bytes(), &stream, LabelsRef::EMPTY);
        }
        sample
    }

    proptest! {
        #[test]
        fn sample_is_independent_of_order_and_partition(
            (entries, shuffled) in prop::collection::vec((0i64..20, "a{0,3}|b{0,900}", 0u8..3), 0..60)
                .prop_flat_map(|entries| (Just(entries.clone()), Just(entries).prop_shuffle())),
            part_length in 1usize..30,
        ) {
            let mut merged = Sample::default();
            for part in shuffled.chunks(part_length) {
                let mut encoded = Vec::new();
                sample(part).encode(&mut encoded);
                merged.merge(&Sample::decode(&mut &encoded[..]).unwrap());
            }
            prop_assert_eq!(&merged, &sample(&entries));
            prop_assert_eq!(merged.is_complete(), merged.entries().len() == entries.len());
            prop_assert_eq!(merged.streams().values().sum::<u64>(), entries.len() as u64);
            prop_assert!(merged.entry_bytes <= MAX_BYTES);
        }
    }
}
