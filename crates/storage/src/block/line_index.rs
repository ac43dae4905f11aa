//! The line index of a block tells which line pages can't have a text, without reading them. It has two parts: the
//! [id filter](ids) for ids, and the [word index](words) for words. [`PageProbe`] asks both.

mod ids;
mod keys;
mod old_ids;
mod page_set;
mod scan;
#[cfg(test)]
mod tests;
mod words;

pub use ids::{BuiltIdFilter, IdFilter, IdFilterBuilder, IdFilterPlace};
pub use keys::{LineIndexKeys, PageProbe};
pub(crate) use old_ids::OldIdFilter;
pub(crate) use page_set::PageSet;
pub use scan::PageMasks;
use words::WORD_LEN;
pub use words::{WordIndex, WordIndexBuilder};

/// Shortest token that counts as an id.
const ID_LEN: usize = 8;

/// The hash of an anchor: eight letters or digits as a little-endian number. Setting bit 5 makes letters small and
/// leaves digits as they are.
#[inline]
fn anchor_hash(eight: u64) -> u64 {
    let mut x = (eight | 0x2020_2020_2020_2020).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^= x >> 32;
    x = x.wrapping_mul(0xd6e8_feb8_6659_fd93);
    x ^ (x >> 32)
}
