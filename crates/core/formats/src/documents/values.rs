//! Finds the documents of a body that is not one per line: it has arrays of documents, or documents of several lines.

use super::Line;
use crate::json::{Reader, SyntaxError};
use crate::utf8;

/// Yields the top-level values of a body, with each array replaced by its elements. They are numbered like lines.
#[derive(Clone)]
pub(super) struct Values<'a> {
    reader: Reader<'a>,
    /// The length of the byte order mark that precedes the reader's input.
    skipped: usize,
    is_in_array: bool,
    is_first_element: bool,
    count: u32,
}

impl<'a> Values<'a> {
    /// Returns `None` unless all of `body` is valid. After a syntax error, only line ends can separate documents.
    pub(super) fn new(body: &'a [u8]) -> Option<Self> {
        let text = utf8::strip_bom(body);
        let values = Self {
            reader: Reader::lenient(text),
            skipped: body.len() - text.len(),
            is_in_array: false,
            is_first_element: false,
            count: 0,
        };

        let mut trial = values.clone();
        while trial.try_next().ok()?.is_some() {}
        Some(values)
    }

    fn try_next(&mut self) -> Result<Option<Line>, SyntaxError> {
        loop {
            if self.is_in_array {
                self.is_in_array = self.reader.next_element(b']', &mut self.is_first_element)?;
                if self.is_in_array {
                    break;
                }
            } else if self.reader.consume(b"[") {
                self.is_in_array = true;
                self.is_first_element = true;
            } else if self.reader.rest().is_empty() {
                return Ok(None);
            } else {
                break;
            }
        }

        let len = self.reader.read_raw()?.len();
        let end = self.skipped + self.reader.offset();
        self.count += 1;
        Ok(Some(Line { number: self.count, range: end - len..end }))
    }
}

impl Iterator for Values<'_> {
    type Item = Line;

    fn next(&mut self) -> Option<Line> {
        self.try_next().ok().flatten()
    }
}
