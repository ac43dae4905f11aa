//! Bit-parallel tokenizer: finds the ID-like tokens and the terms of a page, 64 bytes at a time.
//!
//! A *term* is a word, a dotted number such as an IP address, or a short ID.
//!
//! The tokenizer computes three bitmasks with one bit per byte. The first marks digits. The second marks
//! bytes that *continue* a token: the byte and its predecessor are letters or digits in the same line. The
//! third marks bytes that continue a word: both are letters. In the second mask, a token of at least eight
//! bytes is a clear bit followed by seven set bits, which shifts and ANDs find for 64 positions at once.
//!
//! ```text
//! text              get id=ab12cd34
//! digits            000000000110011
//! continues_token   011001001111111
//! continues_word    011001001000100
//! ```
//!
//! Bit `b` of element `i` of a mask describes the byte at offset `64 * i + b`.

use std::ops::Range;

use skald_model::ansi::ESCAPE;
use skald_model::token;
use wide::u8x16;

/// Minimum length of an ID-like token, in bytes.
pub(super) const MIN_ID_LEN: usize = 8;
/// Shorter numbers are in most pages.
const MIN_NUMBER_LEN: usize = 5;
/// Minimum length of a term, in bytes.
const MIN_TERM_LEN: usize = 3;
/// A short ID is cut off at this length.
const MAX_SHORT_ID_LEN: usize = 8;

/// The kinds of terms that the [term index](super::terms) defines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TermClass {
    Word,
    DottedNumber,
    ShortId,
}

impl TermClass {
    pub(super) const COUNT: usize = 3;

    /// Returns `false` for a word of hexadecimal digits, which is usually a fragment of an ID.
    pub(super) fn is_indexed(self, term: &[u8]) -> bool {
        self != Self::Word || !term.iter().all(u8::is_ascii_hexdigit)
    }
}

/// Character class bitmasks of a line page, with one bit per byte. The buffers are reused across pages.
#[derive(Default)]
pub(crate) struct PageMasks {
    continues_token: Vec<u64>,
    digits: Vec<u64>,
    continues_word: Vec<u64>,
    is_plain: bool,
    has_backslash: bool,
}

impl PageMasks {
    /// Computes the masks for `data`, which holds concatenated lines of the given byte `lengths`.
    pub(crate) fn fill(&mut self, data: &[u8], lengths: &[u32]) {
        self.classify(data);

        let mut offset = 0;
        for length in lengths {
            // Tokens and words do not span lines.
            if let (Some(token), Some(word)) =
                (self.continues_token.get_mut(offset / 64), self.continues_word.get_mut(offset / 64))
            {
                *token &= !(1 << (offset % 64));
                *word &= !(1 << (offset % 64));
            }
            offset += *length as usize;
        }
    }

    /// Returns `true` if the page is ASCII without escape sequences, which spares it the searches for rarer bytes.
    pub(crate) fn is_plain(&self) -> bool {
        self.is_plain
    }

    pub(super) fn has_backslash(&self) -> bool {
        self.has_backslash
    }

    /// Returns the mask of the digits, which ends with a spare element.
    pub(crate) fn digits(&self) -> &[u64] {
        &self.digits
    }

    /// Returns `true` if the byte at `offset`, which may be the end of the page, continues a token.
    pub(crate) fn continues_token(&self, offset: usize) -> bool {
        self.continues_token[offset / 64] >> (offset % 64) & 1 == 1
    }

    /// Calls `visit` with the start and end offset of every ID-like token in the page.
    pub(crate) fn for_each_id(&self, mut visit: impl FnMut(usize, usize)) {
        for i in 0..self.continues_token.len().saturating_sub(1) {
            for start in set_bits(self.long_token_starts(i)).map(|bit| i * 64 + bit) {
                let end = self.token_end(start);
                if self.has_digit(start, end) {
                    visit(start, end);
                }
            }
        }
    }

    /// Calls `visit` with each number of `data` that is a whole [token](skald_model::token), and too short for an ID.
    pub(super) fn for_each_number(&self, data: &[u8], mut visit: impl FnMut(Range<usize>)) {
        let mut digit_carry = 0;
        for i in 0..self.digits.len().saturating_sub(1) {
            let digits = u128::from(self.digits[i]) | u128::from(self.digits[i + 1]) << 64;
            let tokens = u128::from(self.continues_token[i]) | u128::from(self.continues_token[i + 1]) << 64;
            let continues = digits & (digits << 1 | digit_carry) & tokens;
            digit_carry = digits >> 63 & 1;

            let starts = (1..MIN_NUMBER_LEN).fold(digits & !continues, |starts, n| starts & continues >> n);
            for bit in set_bits(starts as u64) {
                let start = i * 64 + bit;
                let len = 1 + (continues >> (bit + 1)).trailing_ones() as usize;
                let end = start + len;
                if self.continues_token(end) {
                    continue;
                }

                // The first digits may be the end of an escape.
                let skipped =
                    len.saturating_sub(MIN_ID_LEN - 1)..=token::MAX_ESCAPE_DIGITS.min(len - MIN_NUMBER_LEN);
                for start in skipped.map(|skipped| start + skipped) {
                    if !self.continues_token(start) || token::may_start_after(&data[..start]) {
                        visit(start..end);
                    }
                }
            }
        }
    }

    /// Calls `visit` with the class and byte range of every term of `data`, from which the masks were filled.
    ///
    /// A term may extend into an adjacent line. That is harmless, because a lookup matches parts of terms. With a mask of
    /// `word_starts`, words that start elsewhere are left out.
    #[inline]
    pub(super) fn for_each_term(
        &self,
        data: &[u8],
        word_starts: Option<&[u64]>,
        mut visit: impl FnMut(TermClass, Range<usize>),
    ) {
        // 1 if the previous 64-byte chunk ends with a digit.
        let mut digit_carry = 0;
        // The end of the last run of digits and dots that was examined, so that each run is reported once.
        let mut dotted_end = 0;
        for (i, (pair, digits)) in self.continues_word.windows(2).zip(&self.digits).enumerate() {
            let current = pair[0];
            let next = pair[1];

            // A word starts at a clear bit that is followed by `MIN_TERM_LEN - 1` set bits.
            let mut starts = !current & word_starts.map_or(u64::MAX, |mask| mask[i]);
            for n in 1..MIN_TERM_LEN {
                starts &= (current >> n) | (next << (64 - n));
            }
            for bit in set_bits(starts) {
                // The mask bits of the 64 bytes after the first letter.
                let following = (((current >> bit) >> 1) | (next << (63 - bit))).trailing_ones() as usize;
                let start = i * 64 + bit;
                let len = if following < 64 {
                    1 + following
                } else {
                    run_len(&data[start..], u8::is_ascii_alphabetic)
                };
                visit(TermClass::Word, start..start + len);
            }

            let number_starts = digits & !((digits << 1) | digit_carry);
            digit_carry = digits >> 63;
            for number in set_bits(number_starts).map(|bit| i * 64 + bit) {
                // The bytes before a number decide what it is. After a dot, it belongs to a dotted number if
                // another dot and a digit follow. If it is part of a name, as in `exp_4242` or `worker-17`,
                // it forms a short ID together with the preceding byte.
                if data[..number].last() == Some(&b'.') && number >= dotted_end {
                    dotted_end = number + run_len(&data[number..], is_digit_or_dot);
                    if let Some(term) = dotted_number(data, number..dotted_end) {
                        visit(TermClass::DottedNumber, term);
                    }
                } else if let Some(term) = short_id(data, number) {
                    visit(TermClass::ShortId, term);
                }
            }
        }
    }

    fn classify(&mut self, data: &[u8]) {
        let words = data.len().div_ceil(64);
        // Each mask ends with a zero sentinel, so that every `u64` has a successor.
        for set in [&mut self.continues_token, &mut self.digits, &mut self.continues_word] {
            set.clear();
            set.reserve(words + 1);
        }

        let mut previous = ChunkMasks::default();
        let (chunks, rest) = data.as_chunks::<64>();
        for chunk in chunks {
            previous = self.push_chunk(chunk, previous);
        }
        if !rest.is_empty() {
            let mut last = [0; 64];
            last[..rest.len()].copy_from_slice(rest);
            previous = self.push_chunk(&last, previous);
        }

        self.is_plain = previous.special.to_bitmask() == 0;
        self.has_backslash = previous.backslashes.to_bitmask() != 0;
        self.continues_token.push(0);
        self.digits.push(0);
        self.continues_word.push(0);
    }

    /// Appends the masks of the 64 bytes that follow the `previous` ones. Returns their classes, and the rare bytes so far.
    #[inline(always)]
    fn push_chunk(&mut self, chunk: &[u8; 64], previous: ChunkMasks) -> ChunkMasks {
        let mut current = classify(chunk);
        current.special |= previous.special;
        current.backslashes |= previous.backslashes;
        self.continues_token.push(continuations(current.alphanumerics, previous.alphanumerics));
        self.digits.push(current.digits);
        self.continues_word.push(continuations(current.letters(), previous.letters()));
        current
    }

    /// Returns a mask of the bytes in 64-byte chunk `i` that start a token of at least eight bytes.
    #[inline]
    fn long_token_starts(&self, i: usize) -> u64 {
        let both = u128::from(self.continues_token[i]) | u128::from(self.continues_token[i + 1]) << 64;
        // Each mask is named after a count. A bit is set if at least that many following bytes continue a token.
        let one = both >> 1;
        let two = one & (one >> 1);
        let four = two & (two >> 2);
        let seven = four & (four >> 3);
        seven as u64 & !self.continues_token[i]
    }

    /// Returns the end offset of the token at `start`, which must be at least eight bytes long.
    #[inline]
    fn token_end(&self, start: usize) -> usize {
        let from = start + MIN_ID_LEN;
        let mut i = from / 64;
        let bit = from % 64;
        // Shifting right and back clears the bits before `from`.
        let mut stops = !self.continues_token[i] >> bit << bit;
        while stops == 0 {
            i += 1;
            stops = !self.continues_token[i];
        }
        i * 64 + stops.trailing_zeros() as usize
    }

    #[inline]
    fn has_digit(&self, start: usize, end: usize) -> bool {
        let mut i = start / 64;
        let bit = start % 64;
        let mut word = self.digits[i] >> bit << bit;
        loop {
            if word != 0 {
                return i * 64 + (word.trailing_zeros() as usize) < end;
            }
            i += 1;
            if i * 64 >= end {
                return false;
            }
            word = self.digits[i];
        }
    }
}

/// Returns the dotted number that ends with `tail`, the digits and dots after a dot: `10.0.3.17` for `0.3.17`.
/// Returns `None` unless `tail` has a dot that is followed by a digit, which excludes decimals such as `1.5`.
#[inline]
fn dotted_number(data: &[u8], tail: Range<usize>) -> Option<Range<usize>> {
    if !data[tail.clone()].windows(2).any(|pair| pair[0] == b'.' && pair[1] != b'.') {
        return None;
    }
    let head_len = data[..tail.start].iter().rev().take_while(|byte| is_digit_or_dot(byte)).count();
    Some(tail.start - head_len..tail.end)
}

/// Returns the short ID of the number at offset `number`, if that is part of a name.
#[inline]
fn short_id(data: &[u8], number: usize) -> Option<Range<usize>> {
    let is_name = match data[..number] {
        // Requiring two letters before the hyphen excludes dates and most parts of UUIDs.
        [.., first, second, b'-'] => first.is_ascii_alphabetic() && second.is_ascii_alphabetic(),
        // After `a` to `f`, the number is probably part of a hexadecimal ID.
        [.., before] => matches!(before, b'g'..=b'z' | b'G'..=b'Z' | b'_'),
        [] => false,
    };
    if !is_name {
        return None;
    }

    let rest = data[number..].iter().take(MAX_SHORT_ID_LEN - 1);
    let term = number - 1..number + rest.take_while(|byte| byte.is_ascii_alphanumeric()).count();
    (term.len() >= MIN_TERM_LEN).then_some(term)
}

#[inline]
fn is_digit_or_dot(byte: &u8) -> bool {
    byte.is_ascii_digit() || *byte == b'.'
}

/// Counts the leading bytes that pass `is_part`.
#[inline]
fn run_len(data: &[u8], is_part: impl Fn(&u8) -> bool) -> usize {
    data.iter().take_while(|byte| is_part(byte)).count()
}

/// Returns the set bits of `mask` whose predecessor is set too. The predecessor of bit 0 is bit 63 of `previous`.
#[inline]
fn continuations(mask: u64, previous: u64) -> u64 {
    mask & ((mask << 1) | (previous >> 63))
}

/// Iterates over the positions of the set bits, lowest first.
#[inline]
fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros() as usize);
        mask &= mask.wrapping_sub(1);
        bit
    })
}

/// The ASCII character classes of 64 bytes, with one bit per byte.
#[derive(Clone, Copy, Default)]
struct ChunkMasks {
    alphanumerics: u64,
    digits: u64,
    /// The high bit of some lane is set if a byte is [`ESCAPE`] or not ASCII.
    special: u8x16,
    /// The same for a backslash.
    backslashes: u8x16,
}

impl ChunkMasks {
    #[inline]
    fn letters(self) -> u64 {
        self.alphanumerics & !self.digits
    }
}

#[inline]
fn classify(chunk: &[u8; 64]) -> ChunkMasks {
    let mut masks = ChunkMasks::default();
    for (index, bytes) in chunk.as_chunks::<16>().0.iter().enumerate() {
        let bytes = u8x16::from_array(*bytes);
        let digits = (bytes - u8x16::splat(b'0')).simd_le(u8x16::splat(9));
        let letters = ((bytes | u8x16::splat(0x20)) - u8x16::splat(b'a')).simd_le(u8x16::splat(25));
        masks.digits |= u64::from(digits.to_bitmask()) << (16 * index);
        masks.alphanumerics |= u64::from((digits | letters).to_bitmask()) << (16 * index);

        masks.special |= bytes | bytes.simd_eq(u8x16::splat(ESCAPE));
        masks.backslashes |= bytes.simd_eq(u8x16::splat(b'\\'));
    }
    masks
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn classifies_all_byte_values() {
        for b in 0..=255u8 {
            for offset in [0, 7, 8, 15, 16, 63] {
                let mut chunk = [b' '; 64];
                chunk[offset] = b;
                let expected =
                    (u64::from(b.is_ascii_alphanumeric()) << offset, u64::from(b.is_ascii_digit()) << offset);
                let masks = classify(&chunk);
                assert_eq!((masks.alphanumerics, masks.digits), expected, "{b}");

                let mut page = PageMasks::default();
                page.fill(&[&chunk[..], b"rest"].concat(), &[]);
                assert_eq!(
                    (page.is_plain, page.has_backslash),
                    (b.is_ascii() && b != ESCAPE, b == b'\\'),
                    "{b}"
                );
            }
        }
    }

    fn ids_by_splitting(lines: &[Vec<u8>]) -> Vec<(usize, usize)> {
        let mut out = vec![];
        let mut base = 0;
        for line in lines {
            let mut offset = 0;
            for token in line.split(|b| !b.is_ascii_alphanumeric()) {
                if token.len() >= 8 && token.iter().any(u8::is_ascii_digit) {
                    out.push((base + offset, base + offset + token.len()));
                }
                offset += token.len() + 1;
            }
            base += line.len();
        }
        out
    }

    proptest! {
        #[test]
        fn ids_match_naive_tokenizer(
            lines in proptest::collection::vec("([a-z]{1,9}|[0-9A-F]{3,80}|[ é\n=]|[a-f0-9]{8}){0,12}", 0..12)
        ) {
            let lines: Vec<Vec<u8>> = lines.into_iter().map(String::into_bytes).collect();
            let lengths: Vec<u32> = lines.iter().map(|l| l.len() as u32).collect();
            let (mut masks, mut found) = (PageMasks::default(), vec![]);
            masks.fill(&lines.concat(), &lengths);
            masks.for_each_id(|s, e| found.push((s, e)));
            prop_assert_eq!(found, ids_by_splitting(&lines));
        }

        #[test]
        fn words_match_naive_tokenizer(
            lines in proptest::collection::vec("([a-zA-Z]{1,9}|[a-z]{60,70}|[ é\n=7]|[a-f0-9]{8}){0,12}", 0..12)
        ) {
            let lines: Vec<Vec<u8>> = lines.into_iter().map(String::into_bytes).collect();
            let lengths: Vec<u32> = lines.iter().map(|l| l.len() as u32).collect();
            let (mut masks, mut found, mut expected, mut base) = (PageMasks::default(), vec![], vec![], 0);
            masks.fill(&lines.concat(), &lengths);
            masks.for_each_term(&lines.concat(), None, |class, term| {
                found.extend((class == TermClass::Word).then_some((term.start, term.len())));
            });
            for line in &lines {
                let mut offset = base;
                for word in line.split(|b| !b.is_ascii_alphabetic()) {
                    if word.len() >= MIN_TERM_LEN {
                        expected.push((offset, word.len().min(64)));
                    }
                    offset += word.len() + 1;
                }
                base += line.len();
            }
            for f in found.iter_mut() { f.1 = f.1.min(64); }
            prop_assert_eq!(found, expected);
        }
    }
}
