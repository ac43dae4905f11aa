//! Line splitting and decoding for files in encodings other than UTF-8.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};

/// The character encoding of a tailed file.
#[derive(Clone, Debug)]
pub(crate) struct LineEncoding {
    encoding: &'static Encoding,
    /// The encoded form of `\n`.
    newline: &'static [u8],
}

impl LineEncoding {
    /// Looks up an encoding by its WHATWG label. Returns `None` for UTF-8, which needs no decoding.
    pub(crate) fn from_name(name: &str) -> Result<Option<Self>, String> {
        let found = Encoding::for_label(name.to_lowercase().as_bytes());
        let encoding = found.ok_or_else(|| format!("failed to get encoding {name:?}: unknown encoding"))?;
        let newline: &[u8] = match encoding {
            e if e == UTF_16BE => b"\0\n",
            e if e == UTF_16LE => b"\n\0",
            _ => b"\n",
        };
        Ok((encoding != encoding_rs::UTF_8).then_some(Self { encoding, newline }))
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

    /// Returns the start offset, the end offset and the next line's start offset for each line.
    pub(super) fn split_lines(&self, bytes: &[u8]) -> Vec<(usize, usize, usize)> {
        let mut from = 0;
        let mut lines: Vec<_> = self
            .line_ends(bytes)
            .into_iter()
            .map(|next| {
                let line = (from, next - self.newline.len(), next);
                from = next;
                line
            })
            .collect();
        if from < bytes.len() {
            lines.push((from, bytes.len(), bytes.len()));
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
        let lines: Vec<_> = ranges.iter().map(|(from, to, _)| encoding.decode(&bytes[*from..*to])).collect();
        assert_eq!(lines, ["\u{a00}a", "ü"]);
        assert!(LineEncoding::from_name("utf-8").unwrap().is_none());
        assert!(LineEncoding::from_name("klingon").is_err());
    }
}
