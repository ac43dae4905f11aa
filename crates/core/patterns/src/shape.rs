//! The shape of a line: the line with its values masked.
//!
//! A *word* is a run of ASCII letters, digits and `_-./+`. A word with a digit is a value. Values with only
//! blanks and light punctuation between them, such as the parts of a timestamp, form one value, which also
//! takes in the padding and the names of months and weekdays before it. Control characters, ANSI escape
//! sequences and invalid UTF-8 are masked too, so a shape is valid UTF-8, and no byte of a line can be
//! mistaken for a marker.
//!
//! Every line of a query is shaped, so the line is classified into bitmaps of 64 bytes, and words are found
//! with arithmetic on those instead of a branch per byte.
//!
//! ```text
//! line                             at 10:5s ok
//! digits                           ...11.1....
//! extended to whole words          ...11.11...
//! with the glue between values     ...11111...
//! shape                            at <MASK> ok
//! ```

use std::ops::Range;

use crate::classes::{TILE_BYTES, Tile, classify};

/// In a shape or pattern, a masked value.
pub(crate) const MASK: u8 = 1;
/// In a shape or pattern, the omitted part of a line.
pub(crate) const CUT: u8 = 2;

/// The length of the longest line that is shaped in full.
const MAX_LINE_BYTES: usize = 4096;
/// A longer line keeps this many bytes of its shape. The limit applies after masking, so that the position of the cut
/// does not depend on how many digits the line's numbers have.
const MAX_HEAD_BYTES: usize = 2048;
/// A longer multi-line entry also keeps this much of its last line, where Python prints the exception.
const MAX_TAIL_BYTES: usize = 512;
/// The length of the longest shape.
pub(crate) const MAX_SHAPE_BYTES: usize = MAX_LINE_BYTES;
const MAX_CHARACTER_BYTES: usize = 4;

/// Computes the shapes of lines. It holds only buffers.
#[derive(Clone, Debug, Default)]
pub struct Shaper {
    shape: Vec<u8>,
    tiles: Vec<Tile>,
}

impl Shaper {
    /// Returns the shape of `line`: opaque bytes that are equal for lines that differ only in their values.
    pub fn shape(&mut self, line: &[u8]) -> &[u8] {
        self.shape.clear();
        if line.len() <= MAX_LINE_BYTES {
            self.append(line);
            // A plain ASCII line has no carriage return, so it cannot be a redrawn line.
            if self.tiles.iter().all(|tile| tile.unusual == 0) {
                return &self.shape;
            }
        }

        if let Some(frame) = last_frame(line) {
            self.shape.clear();
            self.shape.push(CUT);
            self.append(frame);
            return &self.shape;
        }

        if line.len() > MAX_LINE_BYTES {
            self.append_shortened(line);
        }
        &self.shape
    }

    /// Appends the start of a long line and, if it has several lines, the start of the last one.
    fn append_shortened(&mut self, line: &[u8]) {
        let last_line = memchr::memrchr(b'\n', line.trim_ascii_end()).filter(|start| *start > MAX_HEAD_BYTES);
        let (head, tail) = line.split_at(last_line.unwrap_or(line.len()));

        // The cut stands for at least one byte.
        self.append(truncate(head, MAX_LINE_BYTES.min(head.len() - 1)));
        self.shape.truncate(truncate(&self.shape, MAX_HEAD_BYTES).len());
        self.shape.push(CUT);

        if tail.len() <= MAX_TAIL_BYTES {
            self.append(tail);
        } else {
            self.append(truncate(tail, MAX_TAIL_BYTES));
            self.shape.push(CUT);
        }
    }

    /// Appends the shape of `line`: copies the text between values, and writes a [`MASK`] for each value.
    fn append(&mut self, line: &[u8]) {
        self.find_values(line);
        let mut literal_start = 0;
        // 1 within a mask, and otherwise 0.
        let mut in_mask = 0;
        let mut carry = 0;

        for (index, tile) in self.tiles.iter().enumerate() {
            // Only glue that precedes a value remains. Filling forward keeps the part that also follows one.
            let joined = fill_forward(tile.value, tile.value | tile.glue, &mut carry);
            let masked = joined | tile.masked;
            // The bits at which a mask starts or ends.
            let mut edges = masked ^ (masked << 1 | in_mask);

            while edges != 0 {
                let mut position = index * TILE_BYTES + edges.trailing_zeros() as usize;
                edges &= edges - 1;
                if in_mask == 0 {
                    self.shape.extend_from_slice(&line[literal_start..position]);
                    push_mask(&mut self.shape, &line[position..]);
                } else {
                    // A full stop ends the sentence, not the value.
                    while line[position - 1] == b'.' {
                        position -= 1;
                    }
                    literal_start = position;
                }
                in_mask ^= 1;
            }
        }
        self.shape.extend_from_slice(&line[literal_start..]);
    }

    /// Fills `tiles`, leaving only the glue that a value follows. The last tile is never full, so every
    /// mask ends within a tile.
    fn find_values(&mut self, line: &[u8]) {
        self.tiles.clear();
        if classify(line, &mut self.tiles) {
            self.classify_unusual(line);
        }

        // Extend each digit to the end of its word.
        let mut carry = 0;
        for tile in &mut self.tiles {
            tile.value = fill_forward(tile.value, tile.word, &mut carry);
        }

        // Extend each value to the start of its word, and keep the glue that leads up to a value.
        let mut word_carry = 0;
        let mut glue_carry = 0;
        for tile in self.tiles.iter_mut().rev() {
            tile.value = fill_backward(tile.value, tile.word, &mut word_carry);
            tile.glue = fill_backward(tile.value, tile.value | tile.glue, &mut glue_carry);
        }
    }

    /// Classifies the characters that are not printable ASCII.
    #[inline(never)]
    fn classify_unusual(&mut self, line: &[u8]) {
        let mut end = 0;
        for index in 0..self.tiles.len() {
            let tile_start = index * TILE_BYTES;
            let mut pending = self.tiles[index].unusual & bits_from(end, tile_start);
            while pending != 0 {
                end = self.classify_character(line, tile_start + pending.trailing_zeros() as usize);
                pending &= bits_from(end, tile_start);
            }
        }
    }

    /// Classifies the character, escape sequence or invalid byte at `start`. Returns the offset after it.
    #[inline]
    fn classify_character(&mut self, line: &[u8], start: usize) -> usize {
        let character = first_character(&line[start..]);
        let end = match character {
            Some('\x1b') => start + escape_length(&line[start..]),
            Some(character) => start + character.len_utf8(),
            None => start + 1,
        };

        match character {
            // The block characters of a progress bar.
            Some('\u{2580}'..='\u{259f}') => self.mark(start..end, |tile| &mut tile.glue),
            // The unit in `5µs` belongs to the number.
            Some('µ') if line[..start].last().is_some_and(u8::is_ascii_digit) => {
                self.mark(start..end, |tile| &mut tile.word);
            }
            Some(character) if !is_unprintable(character) => {}
            _ => self.mark(start..end, |tile| &mut tile.masked),
        }
        end
    }

    /// Puts the bytes in `range` into `class` alone.
    fn mark(&mut self, range: Range<usize>, class: impl Fn(&mut Tile) -> &mut u64) {
        for position in range {
            let tile = &mut self.tiles[position / TILE_BYTES];
            let bit = 1 << (position % TILE_BYTES);
            tile.word &= !bit;
            tile.value &= !bit;
            tile.glue &= !bit;
            *class(tile) |= bit;
        }
    }
}

/// Appends a [`MASK`] for the value at the start of `rest`, unless the shape already ends with one.
#[inline]
fn push_mask(shape: &mut Vec<u8>, rest: &[u8]) {
    match rest {
        [b'0'..=b'9', ..] => trim_before_number(shape),
        // The slashes of a URL stay visible, although they are word characters.
        [b'/', b'/', ..] => shape.extend_from_slice(b"//"),
        _ => {}
    }
    if shape.last() != Some(&MASK) {
        shape.push(MASK);
    }
}

/// Returns the bits of the tile at `tile_start` whose bytes are at or after `offset`.
#[inline]
fn bits_from(offset: usize, tile_start: usize) -> u64 {
    u64::MAX.unbounded_shl(offset.saturating_sub(tile_start) as u32)
}

/// Returns the character at the start of `text`, unless it is invalid UTF-8.
#[inline]
fn first_character(text: &[u8]) -> Option<char> {
    let head = &text[..text.len().min(MAX_CHARACTER_BYTES)];
    head.utf8_chunks().next()?.valid().chars().next()
}

/// If `line` is redrawn several times with carriage returns, as a progress bar is, returns what a terminal
/// shows in the end.
#[inline]
fn last_frame(line: &[u8]) -> Option<&[u8]> {
    let end = memchr::memrchr(b'\r', line.trim_ascii_end())?;
    let is_redrawn = line[..end].contains(&b'\r') && !line.contains(&b'\n');
    let frame = &line[end + 1..];
    (is_redrawn && frame.len() < MAX_LINE_BYTES).then_some(frame)
}

/// Returns `true` for the characters that no shape contains: most control characters, and the last 256 code points,
/// with which LogQL strings represent raw bytes.
pub(crate) fn is_unprintable(character: char) -> bool {
    (character.is_control() && !matches!(character, '\t' | '\n' | '\r')) || character >= '\u{10ff00}'
}

/// Returns at most `max_bytes` of the start of `text`, without splitting a character.
pub(crate) fn truncate(text: &[u8], max_bytes: usize) -> &[u8] {
    if text.len() <= max_bytes {
        return text;
    }
    let boundary =
        (0..=max_bytes).rev().take(MAX_CHARACTER_BYTES).find(|end| !is_continuation_byte(text[*end]));
    &text[..boundary.unwrap_or(max_bytes)]
}

fn is_continuation_byte(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

/// Extends each bit of `seeds` to the end of its run of bits in `runs`. `carry` continues a run in the next
/// tile.
#[inline]
fn fill_forward(seeds: u64, runs: u64, carry: &mut u64) -> u64 {
    let seeds = (seeds | *carry) & runs;
    // Adding a seed ripples a carry through the rest of its run, and the XOR reveals the bits that flipped.
    let filled = (runs.wrapping_add(seeds) ^ runs | seeds) & runs;
    *carry = filled >> 63;
    filled
}

/// Extends each bit of `seeds` to the start of its run, with a Kogge-Stone prefix scan.
#[inline]
fn fill_backward(seeds: u64, mut runs: u64, carry: &mut u64) -> u64 {
    let mut filled = (seeds | *carry) & runs;
    for shift in [1, 2, 4, 8, 16, 32] {
        filled |= runs & filled >> shift;
        runs &= runs >> shift;
    }
    *carry = filled << 63;
    filled
}

/// Returns the length of the ANSI control sequence at the start of `text`, or 1 if there is none.
fn escape_length(text: &[u8]) -> usize {
    // ESC, `[` and the final letter.
    const FRAMING_BYTES: usize = 3;

    let [_, b'[', rest @ ..] = text else { return 1 };
    let parameters = rest.iter().take_while(|byte| matches!(byte, b'0'..=b'9' | b';' | b'?')).count();
    let has_number = rest[..parameters].last().is_some_and(u8::is_ascii_digit);
    match rest.get(parameters) {
        Some(last) if has_number && last.is_ascii_alphabetic() => parameters + FRAMING_BYTES,
        // Cursor up, erase line and reset colors are common without a parameter.
        Some(b'A' | b'K' | b'm') if parameters == 0 => FRAMING_BYTES,
        _ => 1,
    }
}

/// Removes the text at the end of `shape` that belongs to the number after it: padding, and `Mon, Jan`.
#[inline]
fn trim_before_number(shape: &mut Vec<u8>) {
    while shape.last() == Some(&b' ') {
        match shape[..] {
            // The final space is padding if it starts the line, or follows a space, an opening bracket or a value.
            [_] | [.., b' ' | b'[' | b'(' | MASK, _] => shape.truncate(shape.len() - 1),
            // The shape ends with a whole word such as `Jan ` or `Mon, `. No such name starts with a letter after W.
            [ref before @ .., a @ b'A'..=b'W', b, c, _]
            | [ref before @ .., a @ b'A'..=b'W', b, c, b',', _]
                if is_calendar_name([a, b, c]) && !before.last().is_some_and(u8::is_ascii_alphabetic) =>
            {
                shape.truncate(before.len());
            }
            _ => return,
        }
    }
}

fn is_calendar_name(name: [u8; 3]) -> bool {
    let (names, _) = b"JanFebMarAprMayJunJulAugSepOctNovDecMonTueWedThuFriSatSun".as_chunks();
    names.contains(&name)
}
