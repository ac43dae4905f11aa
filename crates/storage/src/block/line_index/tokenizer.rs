//! Bit-parallel tokenizer: finds the ID-like tokens and the terms of a page, 64 bytes at a time.
//!
//! A *token* is a run of ASCII letters and digits. It is *ID-like* if it has at least eight bytes, including
//! a digit. A *term* is a word, a dotted number such as an IP address, or a short ID.
//!
//! The tokenizer computes three bitmasks with one bit per byte. The first marks digits. The second marks
//! bytes that *continue* a token: the byte and its predecessor are letters or digits in the same line. The
//! third marks bytes that continue a word: both are letters. In the second mask, a token of at least eight
//! bytes is a clear bit followed by seven set bits, which shifts and ANDs find for 64 positions at once.

use std::ops::Range;

/// Minimum length of an ID-like token, in bytes.
pub(super) const MIN_ID_LEN: usize = 8;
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

    /// Calls `visit` with the start and end offset of every ID-like token in the page.
    pub(super) fn for_each_id(&self, mut visit: impl FnMut(usize, usize)) {
        for i in 0..self.continues_token.len().saturating_sub(1) {
            for start in set_bits(self.long_token_starts(i)).map(|bit| i * 64 + bit) {
                let end = self.token_end(start);
                if self.has_digit(start, end) {
                    visit(start, end);
                }
            }
        }
    }

    /// Calls `visit` with the class and byte range of every term of `data`, from which the masks were filled.
    ///
    /// A term may extend into an adjacent line. That is harmless, because a lookup matches parts of terms.
    #[inline]
    pub(super) fn for_each_term(&self, data: &[u8], mut visit: impl FnMut(TermClass, Range<usize>)) {
        let run_len =
            |from: usize, is_part: fn(&u8) -> bool| data[from..].iter().take_while(|b| is_part(b)).count();
        let mut digit_carry = 0;
        let mut dotted_end = 0;
        for (i, (pair, digits)) in self.continues_word.windows(2).zip(&self.digits).enumerate() {
            let current = pair[0];
            let next = pair[1];
            // A word starts at a clear bit that is followed by `MIN_TERM_LEN - 1` set bits.
            let mut starts = !current;
            for n in 1..MIN_TERM_LEN {
                starts &= (current >> n) | (next << (64 - n));
            }
            for bit in set_bits(starts) {
                // The mask bits of the 64 bytes after the first letter.
                let following = (((current >> bit) >> 1) | (next << (63 - bit))).trailing_ones() as usize;
                let start = i * 64 + bit;
                let len =
                    if following < 64 { 1 + following } else { run_len(start, u8::is_ascii_alphabetic) };
                visit(TermClass::Word, start..start + len);
            }

            let number_starts = digits & !((digits << 1) | digit_carry);
            digit_carry = digits >> 63;
            for number in set_bits(number_starts).map(|bit| i * 64 + bit) {
                // The bytes before a number decide what it is. After a dot, it belongs to a dotted number if
                // another dot and a digit follow. If it is part of a name, as in `exp_4242` or `worker-17`,
                // it forms a short ID together with the preceding byte.
                let is_name = match data[..number] {
                    [.., b'.'] if number >= dotted_end => {
                        let is_part = |byte: &u8| byte.is_ascii_digit() || *byte == b'.';
                        dotted_end = number + run_len(number, is_part);
                        if data[number..dotted_end].windows(2).any(|w| w[0] == b'.' && w[1] != b'.') {
                            let start =
                                number - data[..number].iter().rev().take_while(|b| is_part(b)).count();
                            visit(TermClass::DottedNumber, start..dotted_end);
                        }
                        false
                    }
                    // Requiring two letters before the hyphen excludes dates and most parts of UUIDs.
                    [.., a, b, b'-'] => a.is_ascii_alphabetic() && b.is_ascii_alphabetic(),
                    // After `a` to `f`, the number is probably part of a hexadecimal ID.
                    [.., before] => matches!(before, b'g'..=b'z' | b'G'..=b'Z' | b'_'),
                    [] => false,
                };
                if is_name {
                    let rest = data[number..].iter().take(MAX_SHORT_ID_LEN - 1);
                    let term = number - 1..number + rest.take_while(|b| b.is_ascii_alphanumeric()).count();
                    if term.len() >= MIN_TERM_LEN {
                        visit(TermClass::ShortId, term);
                    }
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
        let mut carry = 0;
        let mut letter_carry = 0;
        let mut add = |chunk: &[u8; 64]| {
            let (alnum, digit) = classify(chunk);
            let letter = alnum & !digit;
            self.continues_token.push(alnum & ((alnum << 1) | carry));
            self.digits.push(digit);
            self.continues_word.push(letter & ((letter << 1) | letter_carry));
            (carry, letter_carry) = (alnum >> 63, letter >> 63);
        };
        let (chunks, rest) = data.as_chunks::<64>();
        chunks.iter().for_each(&mut add);
        if !rest.is_empty() {
            let mut last = [0; 64];
            last[..rest.len()].copy_from_slice(rest);
            add(&last);
        }
        self.continues_token.push(0);
        self.digits.push(0);
        self.continues_word.push(0);
    }

    /// Returns a mask of the bytes in 64-byte chunk `i` that start a token of at least eight bytes.
    #[inline]
    fn long_token_starts(&self, i: usize) -> u64 {
        let both = u128::from(self.continues_token[i]) | u128::from(self.continues_token[i + 1]) << 64;
        // In each mask, a bit is set if that many bytes after it continue a token.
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

/// Iterates over the positions of the set bits, lowest first.
#[inline]
fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros() as usize);
        mask &= mask.wrapping_sub(1);
        bit
    })
}

/// Returns two masks over 64 bytes: the ASCII alphanumerics and the digits.
#[inline]
fn classify(chunk: &[u8; 64]) -> (u64, u64) {
    // One flag byte per input byte lets the compiler auto-vectorize the loop.
    let mut alnum = [0u8; 64];
    let mut digit = [0u8; 64];
    for ((byte, alnum), digit) in chunk.iter().zip(&mut alnum).zip(&mut digit) {
        *digit = u8::from(byte.wrapping_sub(b'0') < 10);
        *alnum = *digit | u8::from((byte | 0x20).wrapping_sub(b'a') < 26);
    }
    (pack_bits(&alnum), pack_bits(&digit))
}

/// Packs 64 bytes, each 0 or 1, into a bitmask.
#[inline]
fn pack_bits(flags: &[u8; 64]) -> u64 {
    let words = flags.as_chunks::<8>().0.iter().enumerate();
    words.fold(0, |packed, (i, word)| {
        // The multiplication gathers the low bits of eight bytes in the top byte of the product.
        packed | (u64::from_le_bytes(*word).wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * i)
    })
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
                assert_eq!(classify(&chunk), expected, "{b}");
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
            masks.for_each_term(&lines.concat(), |class, term| {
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
            found.iter_mut().for_each(|f| f.1 = f.1.min(64));
            prop_assert_eq!(found, expected);
        }
    }
}
