//! The encoding that streams and counts share: a dictionary, and one record per block that refers to it.
//!
//! ```text
//! dictionary · records, each compressed
//! dictionary: per key: varint length, key
//! records:    per block: varint length, record
//! ```

use std::ops::Range;

use skald_model::StringInterner;
use skald_model::varint::{put_length_prefixed, take_length_prefixed};

use crate::block::codec::{compress_parts, decompress_parts};
use crate::block::{Error, Result, corrupt};

pub(super) fn malformed() -> Error {
    corrupt("day index", "malformed")
}

/// Builds a section of [`Records`].
#[derive(Default)]
pub(super) struct RecordsBuilder {
    keys: StringInterner,
    records: Vec<u8>,
}

impl RecordsBuilder {
    /// Returns the position of `key` in the dictionary.
    pub(super) fn intern(&mut self, key: &[u8]) -> u32 {
        self.keys.intern(key)
    }

    /// Adds the record of the next block.
    pub(super) fn push(&mut self, record: &[u8]) {
        put_length_prefixed(&mut self.records, record);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.keys.memory_bytes() + self.records.len()
    }

    pub(super) fn finish(self) -> Result<Vec<u8>> {
        let mut dictionary = Vec::new();
        for id in 0..self.keys.len() as u32 {
            put_length_prefixed(&mut dictionary, self.keys.get(id));
        }
        compress_parts(&[&dictionary, &self.records])
    }
}

/// A section whose dictionary is decoded to keys of type `K`. The records stay encoded.
#[derive(Debug)]
pub(super) struct Records<K> {
    pub(super) keys: Vec<K>,
    data: Vec<u8>,
    positions: Vec<Range<usize>>,
}

impl<K> Records<K> {
    pub(super) fn decode(section: &[u8], decode_key: impl Fn(&[u8]) -> Option<K>) -> Result<Self> {
        let [dictionary, data] = decompress_parts(section, "section")?;
        let mut rest = &dictionary[..];
        let mut keys = Vec::new();
        while !rest.is_empty() {
            keys.push(take_length_prefixed(&mut rest).and_then(&decode_key).ok_or_else(malformed)?);
        }

        let mut rest = &data[..];
        let mut positions = Vec::new();
        while !rest.is_empty() {
            let length = take_length_prefixed(&mut rest).ok_or_else(malformed)?.len();
            let end = data.len() - rest.len();
            positions.push(end - length..end);
        }
        Ok(Self { keys, data, positions })
    }

    /// Returns the record of the block at `ordinal`.
    pub(super) fn record(&self, ordinal: usize) -> Result<&[u8]> {
        let position = self.positions.get(ordinal).ok_or_else(malformed)?;
        Ok(&self.data[position.clone()])
    }
}
