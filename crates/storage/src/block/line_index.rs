//! Line index: prunes the line pages of a block that cannot contain a search string, without reading them.
//!
//! It consists of the [ID filter](ids) and the [word index](words). [`PageProbe`] combines their results.

mod ids;
mod keys;
mod legacy_ids;
mod page_set;
#[cfg(test)]
mod tests;
mod tokenizer;
mod words;

pub use ids::{BuiltIdFilter, IdFilter, IdFilterBuilder, IdFilterLocation};
pub use keys::{LineIndexKeys, PageProbe};
pub(crate) use legacy_ids::LegacyIdFilter;
pub(crate) use page_set::PageSet;
pub use tokenizer::PageMasks;
use words::MIN_WORD_LEN;
pub use words::{WordIndex, WordIndexBuilder};

/// Minimum length of an ID-like token, in bytes. This is also the length of an anchor.
const MIN_ID_LEN: usize = 8;

/// Hashes an anchor: eight ASCII letters or digits, loaded as a little-endian integer. The hash is
/// case-insensitive, because setting bit 5 lowercases letters and leaves digits unchanged.
#[inline]
fn anchor_hash(anchor: u64) -> u64 {
    let mut x = (anchor | 0x2020_2020_2020_2020).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^= x >> 32;
    x = x.wrapping_mul(0xd6e8_feb8_6659_fd93);
    x ^ (x >> 32)
}
