//! The template column: the distinct [line templates](skald_model::line_template) of a row group, and that of each row.
//!
//! ```text
//! templates: sorted; each as u16 length of the prefix that it shares with the previous one, u32 length of the rest, the rest
//! codes:     per row: the low byte of its template's index · per row: the high byte
//! ```

use std::ops::Range;

use skald_model::StringInterner;
use skald_model::line_template::{HEX_ID, NUMBER, TemplateColumn};

use super::{Derive, WrittenRowGroup, encode_page};
use crate::block::error::Result;
use crate::block::line_index::PageText;
use crate::block::page::Compressor;

/// The column pays if the lines are this many times as large as their distinct templates, and so as slow to search.
const MIN_TEXT_RATIO: usize = 3;
/// As stored, the lines and the entire row group must be this many times as large as the column.
const MIN_STORED_LINES_RATIO: u64 = 3;
const MIN_ROW_GROUP_RATIO: u64 = 6;
/// Most templates first occur early in a row group, so a builder gives up only this far beyond [`MIN_TEXT_RATIO`].
const INITIAL_DICTIONARY_BYTES: usize = 1 << 20;
/// Bounds the memory of the writer and of readers.
const MAX_DICTIONARY_BYTES: usize = 4 << 20;

/// The bytes that one element of a bitmask describes.
const CHUNK_BYTES: usize = 64;
/// The positions of the groups of a UUID. Short groups are often all digits or all letters, but get the same wildcard.
const UUID_GROUPS: [Range<usize>; 5] = [0..8, 9..13, 14..18, 19..23, 24..36];

#[derive(Default)]
pub(super) struct TemplatesBuilder {
    dictionary: StringInterner,
    dictionary_bytes: usize,
    line_bytes: usize,
    indices: Vec<u16>,
    is_abandoned: bool,
    pages: u32,
    /// For each template, the number of the last page that has it, counted from 1.
    last_pages: Vec<u32>,
    word_starts: Vec<u64>,
}

/// The templates of the lines of one page.
pub(crate) struct PageTemplates<'a> {
    /// For each line, the index of its template. It holds for the whole row group.
    pub(crate) indices: &'a [u16],
    pub(crate) dictionary: &'a StringInterner,
    /// See [`PageText::word_starts`].
    pub(crate) word_starts: &'a [u64],
}

/// The two pages of the column.
#[derive(Default)]
pub(super) struct TemplatePages {
    pub(super) dictionary: Vec<u8>,
    pub(super) codes: Vec<u8>,
}

impl TemplatesBuilder {
    /// Returns `None` if the row group has too many templates.
    pub(super) fn add_page(&mut self, page: &PageText<'_>) -> Option<PageTemplates<'_>> {
        self.line_bytes += page.lines.len();
        let max_bytes = MAX_DICTIONARY_BYTES.min(INITIAL_DICTIONARY_BYTES + self.line_bytes / MIN_TEXT_RATIO);
        let longest_line = page.lengths.iter().max().map_or(0, |len| *len as usize);
        // Lines are valid UTF-8. One that is not could have the byte of a wildcard.
        if self.is_abandoned
            || self.dictionary_bytes + longest_line > max_bytes
            || (!page.masks.is_plain() && memchr::memchr2(NUMBER.byte, HEX_ID.byte, page.lines).is_some())
        {
            *self = Self { is_abandoned: true, ..Self::default() };
            return None;
        }

        let masks = WildcardMasks::new(page);
        // The lines of a template have the same words, apart from one that runs into an ID, as in `0xbeef1234`.
        self.word_starts.clear();
        self.word_starts.extend(masks.bytes_before_ids());
        self.pages += 1;

        let first_row = self.indices.len();
        let mut template = vec![0; longest_line + CHUNK_BYTES];
        let mut start = 0;
        for length in page.lengths {
            let line = start..start + *length as usize;
            start = line.end;
            let len = masks.write_template(page.lines, line.clone(), &mut template);

            let index = self.find_or_add(&template[..len]);
            self.indices.push(index);
            if std::mem::replace(&mut self.last_pages[usize::from(index)], self.pages) != self.pages {
                set_bits(&mut self.word_starts, line);
            }
        }
        let indices = &self.indices[first_row..];
        Some(PageTemplates { indices, dictionary: &self.dictionary, word_starts: &self.word_starts })
    }

    #[inline]
    fn find_or_add(&mut self, template: &[u8]) -> u16 {
        // Programs often repeat a statement, and comparing is cheaper than hashing.
        if let Some(&previous) = self.indices.last()
            && self.dictionary.get(previous.into()) == template
        {
            return previous;
        }

        let index = self.dictionary.intern(template);
        if index as usize == self.last_pages.len() {
            self.last_pages.push(0);
            self.dictionary_bytes += template.len();
        }
        index as u16
    }

    /// Returns the column, if it pays.
    pub(super) fn finish(
        self,
        derive: Derive,
        group: &WrittenRowGroup,
        compressor: &mut Compressor,
    ) -> Result<Option<TemplatePages>> {
        let is_optional = derive == Derive::WhereUseful;
        if self.is_abandoned || (is_optional && self.dictionary_bytes * MIN_TEXT_RATIO > self.line_bytes) {
            return Ok(None);
        }

        let column = self.encode(compressor)?;
        let bytes = (column.dictionary.len() + column.codes.len()) as u64;
        let is_small = bytes * MIN_STORED_LINES_RATIO <= group.lines.end - group.lines.start
            && bytes * MIN_ROW_GROUP_RATIO <= group.bytes.end - group.bytes.start;
        Ok((is_small || !is_optional).then_some(column))
    }

    fn encode(&self, compressor: &mut Compressor) -> Result<TemplatePages> {
        let mut sorted = Vec::with_capacity(self.dictionary.len());
        let mut sorted_indices = vec![[0; 2]; self.dictionary.len()];
        for (index, (template, id)) in self.dictionary.sorted().enumerate() {
            sorted.push(template);
            sorted_indices[id as usize] = (index as u16).to_le_bytes();
        }

        let [low, high] = [0, 1]
            .map(|byte| Vec::from_iter(self.indices.iter().map(|id| sorted_indices[usize::from(*id)][byte])));
        Ok(TemplatePages {
            dictionary: encode_page(&[&TemplateColumn::encode_dictionary(&sorted)], compressor)?,
            codes: encode_page(&[&low, &high], compressor)?,
        })
    }
}

pub(super) fn decode(dictionary: Vec<u8>, codes: &[u8], rows: usize) -> Option<TemplateColumn> {
    let (low, high) = codes.split_at_checked(rows).filter(|(_, high)| high.len() == rows)?;
    let codes = std::iter::zip(low, high).map(|(low, high)| u16::from_le_bytes([*low, *high]));
    TemplateColumn::new(dictionary, codes.collect())
}

/// The bytes of a page that wildcards replace, with one bit per byte.
struct WildcardMasks<'a> {
    digits: &'a [u64],
    ids: Vec<u64>,
}

impl<'a> WildcardMasks<'a> {
    fn new(page: &PageText<'a>) -> Self {
        let digits = page.masks.digits();
        let mut masks = Self { digits, ids: vec![0; digits.len()] };
        page.masks.for_each_id(|start, end| {
            let token = &page.lines[start..end];
            if token.len() == UUID_GROUPS[0].end && is_uuid(page, start) {
                for group in UUID_GROUPS {
                    masks.mark_id(start + group.start..start + group.end);
                }
            } else if token.strip_prefix(b"0x").is_some_and(is_hex) {
                masks.mark_id(start + "0x".len()..end);
            } else if is_hex(token) && !token.iter().all(u8::is_ascii_digit) {
                masks.mark_id(start..end);
            }
        });
        masks
    }

    fn mark_id(&mut self, id: Range<usize>) {
        set_bits(&mut self.ids, id);
    }

    /// Returns the mask of the bytes that directly precede an ID.
    fn bytes_before_ids(&self) -> impl Iterator<Item = u64> {
        self.ids.array_windows().map(|[own, next]| (own >> 1 | next << (CHUNK_BYTES - 1)) & !own)
    }

    /// Writes the template of a `line` of `lines` to `out`, which must be a chunk longer than the line. Returns its length.
    #[inline]
    fn write_template(&self, lines: &[u8], line: Range<usize>, out: &mut [u8]) -> usize {
        let mut len = 0;
        // 1 if the previous chunk ends within a wildcard.
        let mut carry = 0;
        for start in line.clone().step_by(CHUNK_BYTES) {
            let chunk_len = CHUNK_BYTES.min(line.end - start);
            let ids = bits_from(&self.ids, start);
            let masked = (ids | bits_from(self.digits, start)) & low_bits(chunk_len);
            let follows_masked = masked << 1 | carry;
            let mut wildcard_starts = masked & !follows_masked;
            let mut text_starts = !masked & follows_masked;

            let mut text_start = if carry == 0 { 0 } else { take_lowest(&mut text_starts) };
            while wildcard_starts != 0 {
                let wildcard = take_lowest(&mut wildcard_starts);
                len += copy_text(&lines[start + text_start..], wildcard - text_start, &mut out[len..]);
                out[len] = if ids >> wildcard & 1 == 1 { HEX_ID.byte } else { NUMBER.byte };
                len += 1;
                text_start = take_lowest(&mut text_starts);
            }
            len += copy_text(&lines[start + text_start..], chunk_len - text_start, &mut out[len..]);
            carry = masked >> (CHUNK_BYTES - 1);
        }
        len
    }
}

#[inline]
fn is_hex(text: &[u8]) -> bool {
    // Without an early exit, the loop is vectorized.
    text.iter().fold(true, |is_hex, byte| is_hex & byte.is_ascii_hexdigit())
}

fn is_uuid(page: &PageText<'_>, start: usize) -> bool {
    let text = &page.lines[start..];
    let has_groups = UUID_GROUPS[1..].iter().all(|group| text.get(group.start - 1) == Some(&b'-'))
        && UUID_GROUPS.into_iter().all(|group| text.get(group).is_some_and(is_hex));
    has_groups && !page.masks.continues_token(start + UUID_GROUPS[4].end)
}

fn set_bits(mask: &mut [u64], mut range: Range<usize>) {
    while !range.is_empty() {
        let bit = range.start % CHUNK_BYTES;
        let len = range.len().min(CHUNK_BYTES - bit);
        mask[range.start / CHUNK_BYTES] |= low_bits(len) << bit;
        range.start += len;
    }
}

/// Returns a mask of 1 to 64 bits.
#[inline]
fn low_bits(count: usize) -> u64 {
    u64::MAX >> (CHUNK_BYTES - count)
}

/// Returns the 64 bits of `mask` from position `start` on. The mask must end with a spare element.
#[inline]
fn bits_from(mask: &[u64], start: usize) -> u64 {
    let index = start / CHUNK_BYTES;
    ((u128::from(mask[index + 1]) << CHUNK_BYTES | u128::from(mask[index])) >> (start % CHUNK_BYTES)) as u64
}

/// Clears the lowest set bit and returns its position, or 64 if there is none.
#[inline]
fn take_lowest(bits: &mut u64) -> usize {
    let position = bits.trailing_zeros() as usize;
    *bits &= bits.wrapping_sub(1);
    position
}

/// Copies at least `len` bytes, and returns `len`. A copy of a fixed size needs no branch on the length.
#[inline]
fn copy_text(from: &[u8], len: usize, to: &mut [u8]) -> usize {
    match (from.first_chunk::<CHUNK_BYTES>(), to.first_chunk_mut()) {
        (Some(from), Some(to)) => *to = *from,
        _ => to[..len].copy_from_slice(&from[..len]),
    }
    len
}
