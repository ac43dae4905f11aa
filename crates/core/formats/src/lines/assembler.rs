//! Assembles a byte stream into lines of bounded size.
//!
//! Two kinds of input get special treatment:
//!
//! - A *hole* is a long run of NUL bytes, as left by a program that keeps writing to a file that was truncated.
//!   It ends the current line and is skipped.
//! - A *progress bar* redraws its line with carriage returns, and may write no line feed for hours. Its updates
//!   are emitted periodically, as pieces of that line.

use std::time::Duration;

use memchr::{memchr, memchr2, memrchr};
use skald_model::Timestamp;
use skald_model::time::TimestampExt;

use super::{split, split_point};
use crate::utf8;

/// How long the updates of a progress bar are collected into one entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest run of NUL bytes that counts as a hole. Shorter runs are kept, because some programs log them.
const MIN_HOLE_BYTES: usize = 16;

/// A line without its terminator, or a piece of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The text, with invalid UTF-8 replaced.
    pub text: String,
    /// Whether this continues the previous piece.
    pub is_continuation: bool,
}

/// Splits input at line feeds, skips holes, replaces invalid UTF-8 and splits oversized lines.
///
/// Apart from [`LineAssembler::flush_progress`], the lines do not depend on how the input is chunked.
#[derive(Debug)]
pub struct LineAssembler {
    max_bytes: usize,
    /// The part of the current line that was not emitted yet.
    pending: Vec<u8>,
    /// The length of the run of NUL bytes that follows `pending`.
    nul_bytes: usize,
    /// Whether a piece of the current line was emitted.
    is_continued: bool,
    /// When to flush `pending`, if the current line is a progress bar.
    progress_deadline: Option<Timestamp>,
    /// Whether the current line has grown since the last flush.
    has_grown: bool,
}

impl LineAssembler {
    /// Creates an assembler whose lines have at most `max_bytes`, which must be at least 4.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            pending: Vec::new(),
            nul_bytes: 0,
            is_continued: false,
            progress_deadline: None,
            has_grown: false,
        }
    }

    /// Consumes `bytes`, and appends the lines that they complete to `out`.
    pub fn push(&mut self, mut bytes: &[u8], now: Timestamp, out: &mut Vec<Line>) {
        self.has_grown = true;
        while !bytes.is_empty() {
            let nul_bytes = bytes.iter().take_while(|byte| **byte == 0).count();
            self.nul_bytes = self.nul_bytes.saturating_add(nul_bytes);
            bytes = &bytes[nul_bytes..];
            if bytes.is_empty() {
                break;
            }
            self.end_nul_run(out);

            let (text, rest) = bytes.split_at(memchr2(b'\n', 0, bytes).unwrap_or(bytes.len()));
            self.pending.extend_from_slice(text);
            bytes = rest;

            if let Some(rest) = rest.strip_prefix(b"\n") {
                self.end_line(out);
                bytes = rest;
            } else {
                self.split_oversized(out);
                if memchr(b'\r', text).is_some() {
                    self.progress_deadline.get_or_insert(now.plus(PROGRESS_INTERVAL));
                }
            }
        }
    }

    /// Returns when [`LineAssembler::flush_progress`] is due.
    pub fn progress_deadline(&self) -> Option<Timestamp> {
        self.progress_deadline
    }

    /// Emits the updates of a progress bar if they are due.
    ///
    /// The text after the last carriage return may be the start of a message, so it is emitted only once the
    /// line has stopped growing.
    pub fn flush_progress(&mut self, now: Timestamp, out: &mut Vec<Line>) {
        if self.progress_deadline.is_none_or(|deadline| now < deadline) {
            return;
        }

        let is_stalled = !std::mem::take(&mut self.has_grown);
        let length = if is_stalled { self.pending.len() } else { memrchr(b'\r', &self.pending).unwrap_or(0) };
        if self.pending[..length].iter().any(|byte| *byte != b'\r') {
            self.emit(length, out);
        }
        self.progress_deadline = (!is_stalled).then_some(now.plus(PROGRESS_INTERVAL));
    }

    /// Emits the last line if it has no terminator.
    pub fn finish(&mut self, out: &mut Vec<Line>) {
        if self.is_in_line() {
            self.end_line(out);
        }
    }

    fn is_in_line(&self) -> bool {
        self.is_continued || !self.pending.is_empty()
    }

    /// Keeps a short run of NUL bytes within a line, and ends the line at a hole. Skips runs between lines.
    #[inline]
    fn end_nul_run(&mut self, out: &mut Vec<Line>) {
        let nul_bytes = std::mem::take(&mut self.nul_bytes);
        if !self.is_in_line() {
            return;
        }

        if nul_bytes < MIN_HOLE_BYTES {
            self.pending.resize(self.pending.len() + nul_bytes, 0);
        } else {
            self.end_line(out);
        }
    }

    fn end_line(&mut self, out: &mut Vec<Line>) {
        self.pending.pop_if(|byte| *byte == b'\r');
        // Emit an empty line, but not an empty last piece of a longer line.
        if !self.pending.is_empty() || !self.is_continued {
            self.emit(self.pending.len(), out);
        }
        self.is_continued = false;
        self.progress_deadline = None;
    }

    /// Emits the pieces of an unterminated line that further input cannot change.
    fn split_oversized(&mut self, out: &mut Vec<Line>) {
        // The last byte may be the start of a CRLF, which does not count toward the size.
        let keep_bytes = self.max_bytes + 1;
        if self.pending.len() <= keep_bytes {
            return;
        }

        // Repair before splitting, as for a whole line. Further input may complete the last character.
        let incomplete_bytes = self.pending.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        let incomplete = self.pending.split_off(self.pending.len() - incomplete_bytes);
        self.pending = utf8::repair(&self.pending).into_owned().into_bytes();
        while self.pending.len() > keep_bytes {
            self.emit(split_point(&self.pending, self.max_bytes), out);
        }
        self.pending.extend(incomplete);
    }

    /// Removes the first `length` bytes of `pending`, and emits them in pieces of at most `max_bytes`.
    fn emit(&mut self, length: usize, out: &mut Vec<Line>) {
        let text = utf8::repair(&self.pending[..length]);
        for piece in split(text.as_bytes(), self.max_bytes) {
            let is_continuation = std::mem::replace(&mut self.is_continued, true);
            out.push(Line { text: utf8::repair(piece).into_owned(), is_continuation });
        }
        self.pending.drain(..length);
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::nanos;

    use proptest::prelude::*;

    use super::*;

    const TOKENS: [&[u8]; 8] = [b"a", b" ", b"\r", b"\n", b"\0", &[0; 16], b"\xff", "é".as_bytes()];

    fn assemble(input: &[u8], chunk_bytes: usize, max_bytes: usize) -> Vec<Line> {
        let mut assembler = LineAssembler::new(max_bytes);
        let mut lines = Vec::new();
        for chunk in input.chunks(chunk_bytes) {
            assembler.push(chunk, 0, &mut lines);
            assert!(assembler.pending.len() <= max_bytes + 4);
        }
        assembler.finish(&mut lines);
        lines
    }

    fn texts(lines: Vec<Line>) -> Vec<String> {
        lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn handles_line_endings_and_invalid_utf8() {
        let lines = assemble(b"one\r\na\rb\n\na\xffb\nlast", 3, 100);
        assert_eq!(texts(lines), ["one", "a\rb", "", "a\u{fffd}b", "last"]);
        assert_eq!(assemble(b"", 1, 100), []);
    }

    #[test]
    fn skips_holes_but_keeps_logged_nul_bytes() {
        let input = [&b"\0\0zone:\0:a\nb"[..], &[0; 1000], b"c\n", &[0; 1000]].concat();
        assert_eq!(texts(assemble(&input, 7, 100)), ["zone:\0:a", "b", "c"]);
    }

    #[test]
    fn keeps_error_behind_oversized_progress_bar_whole() {
        let input = "\r 50%|##  |".repeat(100) + "ERROR loss is nan\n";
        let lines = texts(assemble(input.as_bytes(), 11, 64));
        assert!(lines.last().unwrap().ends_with("ERROR loss is nan"), "{lines:?}");
    }

    #[test]
    fn emits_running_progress_bar_without_cutting_message() {
        let mut assembler = LineAssembler::new(100);
        let mut lines = Vec::new();
        assembler.push(b"\r1%\r2%\r3%ERROR loss", 0, &mut lines);
        assembler.flush_progress(nanos(PROGRESS_INTERVAL) - 1, &mut lines);
        assert_eq!(lines, []);
        assembler.flush_progress(nanos(PROGRESS_INTERVAL), &mut lines);
        assembler.push(b" is nan\n", nanos(PROGRESS_INTERVAL), &mut lines);
        assert_eq!(texts(lines), ["\r1%\r2%", "\r3%ERROR loss is nan"]);
        assert_eq!(assembler.progress_deadline(), None);
    }

    #[test]
    fn emits_last_update_of_stalled_progress_bar() {
        let mut assembler = LineAssembler::new(100);
        let mut lines = Vec::new();
        assembler.push(b"\r1%", 0, &mut lines);
        while let Some(deadline) = assembler.progress_deadline() {
            assembler.flush_progress(deadline, &mut lines);
        }
        assert_eq!(lines.len(), 1);
        assembler.push(b"\nunterminated", 0, &mut lines);
        assert_eq!((texts(lines), assembler.progress_deadline()), (vec!["\r1%".to_owned()], None));
    }

    proptest! {
        #[test]
        fn lines_are_bounded_complete_and_independent_of_chunking(
            input in prop::collection::vec(prop::sample::select(&TOKENS[..]), 0..200),
            chunk_bytes in 1..20usize,
            max_bytes in 4..12usize,
        ) {
            let input = input.concat();
            let lines = assemble(&input, chunk_bytes, max_bytes);
            prop_assert_eq!(&lines, &assemble(&input, 1000, max_bytes));
            prop_assert!(lines.iter().all(|line| line.text.len() <= max_bytes));
            let visible = |text: &str| text.replace(['\r', '\n', '\0'], "");
            prop_assert_eq!(visible(&texts(lines).concat()), visible(&utf8::repair(&input)));
        }
    }
}
