//! Framing: decides where the next lines of a file end. This module does no I/O.

use memchr::{memchr, memmem, memrchr};
use skald_formats::lines::{MAX_LINE_BYTES, split_point};

use super::encoding::LineEncoding;

/// A line that exceeds this size is cut, so that reading needs a bounded buffer.
pub(super) const MAX_UNCUT_BYTES: usize = 1 << 20;

/// Within a line, this many NUL bytes are a hole. Fewer are text, such as field separators.
const HOLE: [u8; 16] = [0; 16];

/// What the unread bytes of a file start with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// This many bytes of whole lines, or one piece of an oversized line.
    Lines(usize),
    /// The terminator of a line that has already been sent.
    Terminator(usize),
    /// This many bytes of an unterminated line, followed by a NUL hole.
    Hole(usize),
    /// An unterminated line, or nothing.
    Partial,
}

/// Returns the first frame of `bytes`. `before` is the content that precedes them.
pub(super) fn next_frame(before: &[u8], bytes: &[u8], encoding: Option<&LineEncoding>) -> Frame {
    let newline = encoding.map_or(&b"\n"[..], LineEncoding::newline);
    if !before.is_empty()
        && !before.ends_with(newline)
        && let Some(terminator) = [newline, b"\r\n"].into_iter().find(|end| bytes.starts_with(end))
    {
        return Frame::Terminator(terminator.len());
    }

    // NUL bytes are normal in UTF-16.
    let is_wide = newline.len() > 1;
    let hole = if is_wide { None } else { find_hole(bytes) };
    let text = &bytes[..hole.unwrap_or(bytes.len())];

    let end = match encoding {
        Some(encoding) => encoding.last_line_end(text),
        None => memrchr(b'\n', text).map(|offset| offset + 1),
    };
    match end {
        Some(end) => Frame::Lines(end),
        None if text.len() > MAX_UNCUT_BYTES && is_wide => Frame::Lines(MAX_LINE_BYTES),
        None if text.len() > MAX_UNCUT_BYTES => Frame::Lines(split_point(text, MAX_LINE_BYTES)),
        None => hole.map_or(Frame::Partial, Frame::Hole),
    }
}

/// Returns the offset of the first hole: two NUL bytes at the start of a line, or [`HOLE`] anywhere.
fn find_hole(bytes: &[u8]) -> Option<usize> {
    let first = memchr(0, bytes)?;
    let mut pairs = memmem::find_iter(&bytes[first..], b"\0\0").map(|offset| first + offset);
    pairs.find(|&offset| offset == 0 || bytes[offset - 1] == b'\n' || bytes[offset..].starts_with(&HOLE))
}

/// Returns the length of the states that a progress bar has already overwritten in an unterminated line.
pub(super) fn redrawn_len(partial: &[u8]) -> Option<usize> {
    memrchr(b'\r', partial).filter(|len| *len > 0 && !is_record(partial))
}

/// Returns `true` if `line` starts like a JSON or CRI record, which no stage can parse once it is cut.
pub(super) fn is_record(line: &[u8]) -> bool {
    let mut fields = line.splitn(3, |byte| *byte == b' ');
    line.starts_with(b"{") || matches!(fields.nth(1), Some(b"stdout" | b"stderr"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn stops_at_holes_but_keeps_separators() {
        let frame = |bytes: &[u8]| next_frame(b"", bytes, None);
        assert_eq!(frame(b"a\0\0b\n\0c\n"), Frame::Lines(8));
        assert_eq!(frame(b"a\n\0\0b\n"), Frame::Lines(2));
        assert_eq!(frame(b"\0\0b\n"), Frame::Hole(0));
        assert_eq!(frame(&[&b"cut"[..], &HOLE, b"b\n"].concat()), Frame::Hole(3));
    }

    #[test]
    fn skips_terminator_of_line_that_was_cut() {
        assert_eq!(next_frame(b"cut", b"\r\nnext\n", None), Frame::Terminator(2));
        assert_eq!(next_frame(b"whole\n", b"\n", None), Frame::Lines(1));
    }

    #[test]
    fn cuts_bars_but_not_records() {
        assert_eq!(redrawn_len(b"\r1%\r2%\r3"), Some(6));
        assert_eq!(redrawn_len(b"\r1%"), None);
        assert_eq!(redrawn_len(b"2024-01-01T00:00:00Z stderr P \r1%\r2%"), None);
    }

    proptest! {
        #[test]
        fn frames_reproduce_lines_for_any_read_size(text in "([ab\r]{0,5}\n){0,20}", size in 6..30usize) {
            let (text, mut offset) = (text.as_bytes(), 0);
            while offset < text.len() {
                let bytes = &text[offset..text.len().min(offset + size)];
                let frame = next_frame(&text[..offset], bytes, None);
                let Frame::Lines(len) = frame else { return Err(TestCaseError::fail(format!("{frame:?}"))) };
                prop_assert_eq!(bytes[len - 1], b'\n');
                offset += len;
            }
        }
    }
}
