//! Splits lines into [rows](skald_records::rows), and gives each its rank and level.

use skald_records::level::Level as Declared;
use skald_records::rows;
use skald_records::trace::Part;

use crate::reading::line::{Level, Line};

/// A longer row is shortened by cutting out its middle.
const MAX_ROW_BYTES: usize = 1200;
/// The lengths of the start and the end that remain of a shortened row.
const HEAD_BYTES: usize = MAX_ROW_BYTES * 2 / 3;
const TAIL_BYTES: usize = MAX_ROW_BYTES / 4;

/// One line as a terminal would show it.
#[derive(Clone, Debug)]
pub(crate) struct Row<'a> {
    pub(crate) line: &'a Line,
    pub(crate) rank: Option<u32>,
    /// Combines [`rows::Header::process`] and [`Line::writer`].
    pub(crate) process: u64,
    /// The level in the last of the row's headers, or else the level that was detected for its line.
    pub(crate) level: Level,
    /// Whether the last of its headers has the level of a warning.
    pub(crate) is_warning: bool,
    /// Whether it has the level for debugging.
    pub(crate) is_debug: bool,
    /// Whether a logger wrote or relayed the row.
    pub(crate) has_header: bool,
    /// The text without prefixes. It keeps its indentation, and is not blank.
    pub(crate) text: String,
}

/// Returns the rows of `lines`, in order.
pub(crate) fn rows(lines: &[Line]) -> Vec<Row<'_>> {
    let mut rows = Vec::with_capacity(lines.len());
    for row in rows::split(lines.iter().map(|line| line.text.as_str())) {
        let mut row = Row::new(&lines[row.index], row);
        if let Some(previous) = rows.last().filter(|previous| row.continues_trace(previous)) {
            row.rank = previous.rank;
        }
        rows.push(row);
    }
    rows
}

impl<'a> Row<'a> {
    fn new(line: &'a Line, row: rows::Row) -> Self {
        let rows::Row { is_first, rank, header, mut text, .. } = row;
        if text.len() > MAX_ROW_BYTES {
            let head_end = text.ceil_char_boundary(HEAD_BYTES);
            let tail_start = text.ceil_char_boundary(text.len() - TAIL_BYTES);
            text.replace_range(head_end..tail_start, " … ");
            text.shrink_to_fit();
        }

        let detected = if is_first { line.level } else { Level::Unknown };
        Self {
            line,
            rank: line.origin.rank.or(rank),
            process: header.process ^ line.writer,
            level: header.level.map_or(detected, Level::from),
            is_warning: header.level == Some(Declared::Warn),
            is_debug: header.level == Some(Declared::Debug),
            has_header: header.has_fields || (is_first && line.is_structured),
            text,
        }
    }

    /// Returns `true` for a row of a traceback whose rank is only in the header of its first row.
    fn continues_trace(&self, previous: &Self) -> bool {
        let lacks_rank = self.rank.is_none() && !self.has_header && previous.rank.is_some();
        let is_same_process = self.process == previous.process
            && self.line.source == previous.line.source
            && self.line.origin.host == previous.line.origin.host;
        if !lacks_rank || !is_same_process {
            return false;
        }

        let has_inherited = previous.line.origin.rank.is_none();
        match (Part::new(&previous.text), Part::new(&self.text)) {
            (Part::Start, Part::Frame) | (Part::Link | Part::Context, Part::Start) => true,
            (_, Part::Start) => previous.has_header && previous.level.is_error(),
            (_, Part::Frame | Part::Filler | Part::Link | Part::Context) | (Part::Frame, _) => has_inherited,
            (_, Part::Exception | Part::Name) => has_inherited && previous.text.starts_with(' '),
            _ => false,
        }
    }
}
