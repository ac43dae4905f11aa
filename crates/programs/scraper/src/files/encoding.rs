//! Line splitting and decoding for files in encodings other than UTF-8.

use std::borrow::Cow;

use anyhow::{Context as _, Result};
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16BE_INIT, UTF_16LE, UTF_16LE_INIT};

/// The character encoding of a tailed file.
#[derive(Clone, Debug)]
pub(crate) struct LineEncoding {
    encoding: &'static Encoding,
    /// The encoded form of `\n`.
    newline: &'static [u8],
}

/// The offsets of one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LineSpan {
    pub(super) start: usize,
    /// The end of the text, before the newline.
    pub(super) end: usize,
    /// The start of the next line.
    pub(super) next: usize,
}

impl LineEncoding {
    /// Looks up an encoding by its WHATWG label. Returns `None` for UTF-8, which needs no decoding.
    pub(crate) fn from_name(name: &str) -> Result<Option<Self>> {
        let encoding = Encoding::for_label(name.to_lowercase().as_bytes())
            .with_context(|| format!("failed to get encoding {name:?}: unknown encoding"))?;
        if encoding == UTF_8 {
            return Ok(None);
        }

        let newline: &[u8] = if encoding == UTF_16BE {
            b"\0\n"
        } else if encoding == UTF_16LE {
            b"\n\0"
        } else {
            b"\n"
        };
        Ok(Some(Self { encoding, newline }))
    }

    /// Returns the encoding of a file that starts with `head`, if that has a byte order mark of UTF-16.
    pub(super) fn detect(head: &[u8]) -> Option<&'static Self> {
        static LITTLE_ENDIAN: LineEncoding = LineEncoding { encoding: &UTF_16LE_INIT, newline: b"\n\0" };
        static BIG_ENDIAN: LineEncoding = LineEncoding { encoding: &UTF_16BE_INIT, newline: b"\0\n" };
        let encoding = skald_formats::utf16::detect(head)?;
        Some(if encoding == UTF_16LE { &LITTLE_ENDIAN } else { &BIG_ENDIAN })
    }

    pub(super) fn newline(&self) -> &'static [u8] {
        self.newline
    }

    /// Returns the offset just past the last newline.
    pub(super) fn last_line_end(&self, bytes: &[u8]) -> Option<usize> {
        self.line_ends(bytes).last().copied()
    }

    /// Returns the offset just past each newline. Ignores matches that are not aligned to a code unit.
    fn line_ends(&self, bytes: &[u8]) -> Vec<usize> {
        let width = self.newline.len();
        let offsets = memchr::memmem::find_iter(bytes, self.newline);
        offsets.filter(|offset| offset % width == 0).map(|offset| offset + width).collect()
    }

    /// Returns all lines, including an unterminated last one.
    pub(super) fn split_lines(&self, bytes: &[u8]) -> Vec<LineSpan> {
        let line_ends = self.line_ends(bytes);
        let mut lines = Vec::with_capacity(line_ends.len());
        let mut start = 0;
        for next in line_ends {
            lines.push(LineSpan { start, end: next - self.newline.len(), next });
            start = next;
        }

        if start < bytes.len() {
            lines.push(LineSpan { start, end: bytes.len(), next: bytes.len() });
        }
        lines
    }

    pub(super) fn decode<'b>(&self, line: &'b [u8]) -> Cow<'b, str> {
        self.encoding.decode_with_bom_removal(line).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_utf16_at_code_unit_boundaries() {
        let encoding = LineEncoding::from_name("utf-16be").unwrap().unwrap();
        // The encoding of the first character, U+0A00, contains the byte 0x0A (`\n`).
        let bytes: Vec<u8> = "\u{a00}a\nü\n".encode_utf16().flat_map(u16::to_be_bytes).collect();
        let ranges = encoding.split_lines(&bytes);
        let lines: Vec<_> = ranges.iter().map(|line| encoding.decode(&bytes[line.start..line.end])).collect();
        assert_eq!(lines, ["\u{a00}a", "ü"]);
        assert!(LineEncoding::from_name("utf-8").unwrap().is_none());
        assert!(LineEncoding::from_name("klingon").is_err());
    }
}
