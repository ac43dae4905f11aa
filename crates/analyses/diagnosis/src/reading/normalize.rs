//! Splits lines into [rows](skald_records::rows), and gives each its rank, its level and its stack trace.

use std::collections::BTreeMap;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::time::TimestampExt as _;
use skald_records::level::Level as Declared;
use skald_records::trace::PYTHON_START;
use skald_records::{Joiner, MAX_PAUSE, Scope, progress_bar, rank, rows};

use crate::reading::length::Length;
use crate::reading::line::{Level, Line};

const MAX_TRACE_BYTES: usize = 1 << 20;

/// One line as a terminal would show it.
#[derive(Clone, Debug)]
pub(crate) struct Row<'a> {
    pub(crate) line: &'a Line,
    /// The number of line feeds before it in that entry.
    pub(crate) position: usize,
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
    /// Identifies the stack trace that it is a part of.
    pub(crate) trace: Option<usize>,
    /// The text without prefixes. It keeps its indentation, and is not blank.
    pub(crate) text: String,
}

/// The index of an entry, and that of a line of text within it.
type Place = (usize, usize);

/// Returns the rows of `lines`, in order.
pub(crate) fn rows(lines: &[Line]) -> Vec<Row<'_>> {
    let traces = traces(lines);
    let mut ranks = FxHashMap::default();
    let mut rows = Vec::<Row<'_>>::with_capacity(lines.len());
    for row in rows::split(lines.iter().map(|line| line.text.as_str())) {
        let trace = traces.get(&(row.index, row.line)).copied();
        let mut row = Row::new(&lines[row.index], row, trace);

        // A traceback may begin within a line.
        if let Some(previous) = rows.last_mut()
            && std::ptr::eq(previous.line, row.line)
            && previous.position == row.position
            && row.text.starts_with(PYTHON_START)
        {
            previous.trace = None;
        }

        // Only the first row of a trace may state its rank, or the error line before it.
        if let Some(trace) = row.trace {
            let previous = rows.last().filter(|previous| previous.announces(&row));
            let rank = ranks.entry(trace).or_insert_with(|| row.rank.or(previous?.rank));
            row.rank = row.rank.or(*rank);
        }
        rows.push(row);
    }
    rows
}

/// Numbers the stack traces. An entry of several lines is joined anew, so it makes no difference how a trace was stored.
fn traces(entries: &[Line]) -> FxHashMap<Place, usize> {
    // The joiner reads the ranks in the text, but not those in labels and fields.
    let ranked = entries.iter().filter(|entry| entry.origin.rank.is_some());
    let labeled: FxHashSet<_> =
        ranked.filter(|entry| rank::parse(&entry.text).is_none()).map(|entry| &entry.origin).collect();

    let mut joiners = BTreeMap::new();
    let mut groups = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let rank = if labeled.contains(&entry.origin) { entry.origin.rank } else { None };
        let writer = (&entry.source, &entry.origin.host, entry.writer, rank);
        let joiner = joiners.entry(writer).or_insert_with(|| Joiner::new(Scope::Trace, MAX_TRACE_BYTES));
        joiner
            .close_while(|(last, _): &Place| entry.time.since(entries[*last].time) > MAX_PAUSE, &mut groups);
        for (line, text) in rows::without_colors(&entry.text).split('\n').enumerate() {
            joiner.push(text.as_bytes(), || (index, line), &mut groups);
        }
    }
    for joiner in joiners.values_mut() {
        joiner.close_while(|_| true, &mut groups);
    }

    let traces = groups.into_iter().filter(|group| group.len() > 1).enumerate();
    traces.flat_map(|(trace, group)| group.into_iter().map(move |place| (place, trace))).collect()
}

impl<'a> Row<'a> {
    fn new(line: &'a Line, row: rows::Row, trace: Option<usize>) -> Self {
        let rows::Row { line: position, is_first, rank, header, text, .. } = row;
        let detected = if is_first { line.level } else { Level::Unknown };
        Self {
            line,
            position,
            rank: line.origin.rank.or(rank),
            process: header.process ^ line.writer,
            level: header.level.map_or(detected, Level::from),
            is_warning: header.level == Some(Declared::Warn),
            is_debug: header.level == Some(Declared::Debug),
            has_header: header.has_fields || (is_first && line.is_structured),
            // A progress bar may share its line with a row of a trace.
            trace: if trace.is_some() && progress_bar::has_bar(text.as_bytes()) { None } else { trace },
            text: Length::Row.shorten(&text),
        }
    }

    /// Returns `true` if this is the error line with which a logger has written the traceback that begins with `next`.
    fn announces(&self, next: &Self) -> bool {
        let is_same_process = self.process == next.process
            && self.line.source == next.line.source
            && self.line.origin.host == next.line.origin.host;
        is_same_process
            && self.has_header
            && self.level.is_error()
            && !next.has_header
            && next.text.starts_with(PYTHON_START)
    }
}
