//! Bounds the length of texts.

use std::ops::Range;

use skald_ingestion_rules::credentials;

const MAX_LINE_BYTES: usize = 32 << 10;
const MAX_ROW_BYTES: usize = 1200;
const HEADLINE_HEAD_CHARS: usize = 220;
const HEADLINE_TAIL_CHARS: usize = 80;

/// How long a text may be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    /// A line of the evidence, whose bytes take memory.
    Line,
    /// A row of such a line, in which patterns are searched.
    Row,
    /// The message of a finding, whose characters people read.
    Headline,
}

impl Length {
    /// Cuts the middle out of a longer `text`. Its end often has the reason, such as the exception of a traceback.
    ///
    /// Such a text loses its credentials first, because the masks of a notification could not recognize a part of one.
    pub(crate) fn shorten(self, text: &str) -> String {
        let text = if self == Self::Headline { text.trim() } else { text };
        if self.middle(text).is_none() {
            return text.to_owned();
        }

        let text = credentials::mask(text);
        match self.middle(&text) {
            Some(middle) => format!("{} … {}", &text[..middle.start], &text[middle.end..]),
            None => text,
        }
    }

    /// Returns what to cut out of `text`, if it is too long.
    fn middle(self, text: &str) -> Option<Range<usize>> {
        let ends = |head, tail| (text.floor_char_boundary(head), text.ceil_char_boundary(text.len() - tail));
        let middle = match self {
            Self::Line => (text.len() > MAX_LINE_BYTES).then(|| ends(MAX_LINE_BYTES / 2, MAX_LINE_BYTES / 2)),
            Self::Row => (text.len() > MAX_ROW_BYTES).then(|| ends(MAX_ROW_BYTES * 2 / 3, MAX_ROW_BYTES / 4)),
            Self::Headline => {
                let mut offsets = text.char_indices().map(|(offset, _)| offset);
                offsets.nth(HEADLINE_HEAD_CHARS).zip(offsets.nth_back(HEADLINE_TAIL_CHARS))
            }
        };
        middle.map(|(start, end)| start..end)
    }
}
