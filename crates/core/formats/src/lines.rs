//! Splits text into lines, and oversized lines into pieces, because the server rejects entries over `max_line_size`.

mod assembler;

use std::ops::Range;

use memchr::{memchr, memrchr2};

pub use skald_model::limits::MAX_LINE_BYTES;

pub use self::assembler::{Line, LineAssembler};
use crate::utf8;

/// Yields the range of each line of a complete text, without its LF or CRLF. The last line needs no terminator.
pub fn ranges(text: &[u8]) -> impl Iterator<Item = Range<usize>> + Clone {
    let mut start = 0;
    std::iter::from_fn(move || {
        let rest = text.get(start..).filter(|rest| !rest.is_empty())?;
        let len = memchr(b'\n', rest).unwrap_or(rest.len());
        let line = &rest[..len];
        let content = line.trim_suffix(b"\r");

        let range = start..start + content.len();
        start += len + 1;
        Some(range)
    })
}

/// Returns the length of the first piece of `text`, which is at most `max_bytes` but at least one byte
/// unless `text` is empty.
///
/// Prefers to cut after the last line feed or carriage return in the second half of the allowed range, then
/// after the last space or comma there, so that messages and words stay searchable. Otherwise it cuts at a
/// UTF-8 character boundary. The result depends only on the first `max_bytes + 1` bytes.
pub fn split_point(text: &[u8], max_bytes: usize) -> usize {
    let max_bytes = max_bytes.max(1);
    if text.len() <= max_bytes {
        return text.len();
    }

    let min_bytes = max_bytes / 2;
    let window = &text[min_bytes..max_bytes];
    let mut gaps = memchr::memchr2_iter(b' ', b',', window);
    // A mask must see a name together with its value.
    let separator = memrchr2(b'\n', b'\r', window)
        .or_else(|| gaps.rfind(|gap| !matches!(window[..*gap], [.., b':' | b'='])));
    if let Some(offset) = separator {
        return min_bytes + offset + 1;
    }

    let mut last_offsets = (1..=max_bytes).rev().take(utf8::MAX_CHAR_BYTES);
    last_offsets.find(|&offset| !utf8::is_continuation(text[offset])).unwrap_or(max_bytes)
}

/// Splits `line` at [`split_point`]s. The pieces concatenate to `line`; an empty line is one empty piece.
pub fn split(line: &[u8], max_bytes: usize) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(line);
    std::iter::from_fn(move || {
        let text = rest?;
        let (piece, tail) = text.split_at(split_point(text, max_bytes));
        rest = if tail.is_empty() { None } else { Some(tail) };
        Some(piece)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keeps_message_after_progress_bar_in_one_piece() {
        let pieces: Vec<_> = split(b"1%\r2%\r3%\r4%\rout of memory", 20).collect();
        assert_eq!(pieces, [&b"1%\r2%\r3%\r4%\r"[..], b"out of memory"]);
    }

    proptest! {
        #[test]
        fn pieces_are_bounded_text_and_concatenate_to_line(line in "[a é😀\r]{0,60}", max in 4..20usize) {
            let pieces: Vec<_> = split(line.as_bytes(), max).collect();
            prop_assert!(pieces.iter().all(|piece| piece.len() <= max && str::from_utf8(piece).is_ok()));
            prop_assert_eq!(pieces.concat(), line.as_bytes());
        }

    }
}
