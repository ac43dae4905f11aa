//! Classifies the bytes of a line into bitmaps.
//!
//! Each class of bytes gets a bitmap with one bit per byte, and a byte can be in several classes. The `shape` module
//! uses the bitmaps to find and mask values, which are words that contain a digit. *Glue* is the spaces and
//! punctuation that may join two values into one, as in a timestamp.
//!
//! ```text
//! line    at 10:5s
//! word    11011011
//! digit   00011010
//! glue    00100100
//! ```

/// The bytes that one [`Tile`] describes.
pub(crate) const TILE_BYTES: usize = 64;

// The indexes of the classes.
const WORD: usize = 0;
const DIGIT: usize = 1;
const GLUE: usize = 2;
const UNUSUAL: usize = 3;

/// The classes of each byte, 16 bits apart in the order of their indexes. Shifting and adding the
/// entries of 16 bytes yields all four bitmaps at once.
const CLASSES: [u64; 256] = {
    let mut classes = [0; 256];
    let mut index = 0;
    while index < 256 {
        let byte = index as u8;
        let word = byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.' | b'/' | b'+');
        let glue = matches!(byte, b' ' | b'#' | b'%' | b'+'..=b'/' | b':' | b'@' | b'|' | b'~');
        let unusual = !matches!(byte, b' '..=b'~' | b'\t' | b'\n');

        classes[index] = (word as u64) << (16 * WORD)
            | (byte.is_ascii_digit() as u64) << (16 * DIGIT)
            | (glue as u64) << (16 * GLUE)
            | (unusual as u64) << (16 * UNUSUAL);
        index += 1;
    }
    classes
};

/// Bitmaps of 64 bytes of a line. The lowest bit is the first byte.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Tile {
    /// Letters, digits and `_-./+`.
    pub(crate) word: u64,
    /// [`classify`] sets the bits of digits. The caller then extends them to the whole words that contain a digit.
    pub(crate) value: u64,
    /// Bytes that join two values.
    pub(crate) glue: u64,
    /// All but printable ASCII, tabs and line feeds.
    pub(crate) unusual: u64,
    /// Bytes that are masked although they are not in a word.
    pub(crate) masked: u64,
}

/// Appends the tiles of `line`, of which the last is never full. Returns `true` if any byte is unusual.
#[inline]
pub(crate) fn classify(line: &[u8], tiles: &mut Vec<Tile>) -> bool {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[expect(unsafe_code, reason = "the standard library has no safe dispatch on CPU features")]
        // SAFETY: the function's only requirement is that the CPU supports AVX2.
        return unsafe { avx2::classify(line, tiles) };
    }
    classify_with(line, tiles, portable)
}

#[inline(always)]
fn classify_with(line: &[u8], tiles: &mut Vec<Tile>, classify: impl Fn(&[u8; TILE_BYTES]) -> Tile) -> bool {
    let (full, rest) = line.as_chunks::<TILE_BYTES>();
    // Pad with quotes, which belong to no class and so set no bits.
    let mut padded = [b'"'; TILE_BYTES];
    padded[..rest.len()].copy_from_slice(rest);

    let mut unusual = 0;
    for bytes in full.iter().chain([&padded]) {
        let tile = classify(bytes);
        unusual |= tile.unusual;
        tiles.push(tile);
    }
    unusual != 0
}

#[inline(always)]
fn portable(bytes: &[u8; TILE_BYTES]) -> Tile {
    let mut tile = Tile::default();
    let (chunks, _) = bytes.as_chunks::<16>();
    for (index, chunk) in chunks.iter().enumerate() {
        let classes = chunk.iter().rev().fold(0, |classes, byte| classes * 2 + CLASSES[usize::from(*byte)]);
        let offset = 16 * index;
        tile.word |= bitmap(classes, WORD) << offset;
        tile.value |= bitmap(classes, DIGIT) << offset;
        tile.glue |= bitmap(classes, GLUE) << offset;
        tile.unusual |= bitmap(classes, UNUSUAL) << offset;
    }
    tile
}

/// Extracts the 16 bits of one `class`.
#[inline(always)]
const fn bitmap(classes: u64, class: usize) -> u64 {
    (classes >> (16 * class)) & 0xffff
}

/// Classifies 32 bytes at once, using a byte shuffle as a lookup in a table of 16 entries.
///
/// A byte's low nibble selects a table entry, and its high nibble selects a bit of that entry. The shuffle yields zero
/// for every non-ASCII byte, so a clear bit has to mean "classified like a non-ASCII byte". Non-ASCII bytes are
/// unusual, and belong to no other class.
#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::{
        __m256i, _mm256_and_si256, _mm256_cmpeq_epi8, _mm256_movemask_epi8, _mm256_set1_epi8,
        _mm256_setr_epi64x, _mm256_setzero_si256, _mm256_shuffle_epi8, _mm256_srli_epi16,
    };

    use super::{CLASSES, DIGIT, GLUE, Tile, UNUSUAL, WORD, bitmap};

    /// Bit `high` of `TABLES[class][low]` is set if the ASCII byte with those nibbles differs from non-ASCII
    /// bytes, such as 128, in its membership of `class`.
    const TABLES: [[u8; 16]; 4] = {
        let mut tables = [[0; 16]; 4];
        let mut index = 0;
        while index < 4 * 128 {
            let class = index / 128;
            let byte = index % 128;
            let differs = bitmap(CLASSES[byte] ^ CLASSES[128], class);
            tables[class][byte % 16] |= (differs as u8) << (byte / 16);
            index += 1;
        }
        tables
    };

    #[target_feature(enable = "avx2")]
    pub(super) fn classify(line: &[u8], tiles: &mut Vec<Tile>) -> bool {
        super::classify_with(line, tiles, |bytes| {
            let halves = [load(&bytes[..32]), load(&bytes[32..])];
            Tile {
                word: !like_non_ascii(halves, WORD),
                value: !like_non_ascii(halves, DIGIT),
                glue: !like_non_ascii(halves, GLUE),
                unusual: like_non_ascii(halves, UNUSUAL),
                masked: 0,
            }
        })
    }

    /// Returns the bitmap of the bytes that `class` treats like non-ASCII bytes.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn like_non_ascii([low, high]: [__m256i; 2], class: usize) -> u64 {
        misses(low, TABLES[class]) | misses(high, TABLES[class]) << 32
    }

    /// Compiles to one load of the first 32 `bytes`.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(bytes: &[u8]) -> __m256i {
        let lane = |index: usize| i64::from_le_bytes(bytes.as_chunks().0[index]);
        _mm256_setr_epi64x(lane(0), lane(1), lane(2), lane(3))
    }

    /// Returns the bitmap of the `bytes` that are not in `table`.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn misses(bytes: __m256i, table: [u8; 16]) -> u64 {
        let high_nibbles = _mm256_and_si256(_mm256_srli_epi16::<4>(bytes), _mm256_set1_epi8(7));
        // Compute `1 << high_nibble` for each byte, and test that bit in `table[low_nibble]`.
        let bits = _mm256_shuffle_epi8(load([[1, 2, 4, 8, 16, 32, 64, 128]; 4].as_flattened()), high_nibbles);
        let found = _mm256_and_si256(_mm256_shuffle_epi8(load([table; 2].as_flattened()), bytes), bits);
        u64::from(_mm256_movemask_epi8(_mm256_cmpeq_epi8(found, _mm256_setzero_si256())) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_has_its_portable_class_at_every_position() {
        let line: Vec<u8> = (0..=255).cycle().take(256 + 64).collect();
        for start in 0..64 {
            let mut actual = Vec::new();
            let mut expected = Vec::new();
            classify(&line[start..], &mut actual);
            classify_with(&line[start..], &mut expected, portable);
            assert_eq!(actual, expected);
        }
    }
}
