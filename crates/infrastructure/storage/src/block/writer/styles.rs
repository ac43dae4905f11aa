//! Keeps structured streams and free text in separate row groups.
//!
//! A row group has one set of value columns. Free text yields hundreds of accidental keys and values, which would cost the
//! structured streams beside it their columns and rollups.

/// A row group ends early only for the sake of at least this share of a full one, which bounds the number of small ones.
const ROW_GROUP_DIVISOR: u64 = 4;

/// How a stream writes its lines, judged by the first one.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Style {
    /// JSON or logfmt.
    Structured,
    #[default]
    FreeText,
}

impl Style {
    fn for_line(line: &[u8]) -> Self {
        let first_word = line.split(|byte| *byte == b' ').next().unwrap_or_default();
        if line.starts_with(b"{") || first_word.contains(&b'=') { Self::Structured } else { Self::FreeText }
    }
}

/// The latest streams of a block that have the same style.
#[derive(Default)]
pub(super) struct SameStyle {
    style: Style,
    first_row: u64,
}

impl SameStyle {
    /// Adds a stream that is expected to take `rows` of the block. Returns `true` if it should start a row group.
    pub(super) fn add_stream(
        &mut self,
        first_line: &[u8],
        rows: std::ops::Range<u64>,
        row_group_rows: usize,
    ) -> bool {
        let style = Style::for_line(first_line);
        if style == self.style {
            return false;
        }

        let earlier_rows = rows.start - self.first_row;
        *self = Self { style, first_row: rows.start };
        earlier_rows.max(rows.end.saturating_sub(rows.start)) >= row_group_rows as u64 / ROW_GROUP_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separates_styles_only_if_one_has_many_rows() {
        let mut streams = SameStyle::default();
        for (line, rows, expected) in [
            ("started", 0..10, false),
            ("{}", 10..20, false),
            ("level=info", 20..40, false),
            ("set a=1", 40..45, true),
            ("{}", 45..90, true),
        ] {
            assert_eq!(streams.add_stream(line.as_bytes(), rows, 100), expected, "{line}");
        }
    }
}
