//! Estimates the memory of labels and annotations.

use std::collections::BTreeMap;

/// The fixed size of one copy of a label or annotation.
const PAIR_OVERHEAD_BYTES: usize = 64;

/// Returns the size of one copy of `pairs`.
pub fn pairs_bytes(pairs: &BTreeMap<String, String>) -> usize {
    pairs.iter().map(|(name, value)| pair_bytes(name, value)).sum()
}

/// Returns the size of one copy of a label or annotation.
pub fn pair_bytes(name: &str, value: &str) -> usize {
    PAIR_OVERHEAD_BYTES + text_bytes(name) + text_bytes(value)
}

/// Returns the length of `text` with JSON escapes, which is the longest form in which it is held.
pub fn text_bytes(text: &str) -> usize {
    let mut bytes = 0;
    for byte in text.as_bytes() {
        bytes += match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => r"\n".len(),
            0..0x20 => r"\u0000".len(),
            _ => 1,
        };
    }
    bytes
}
