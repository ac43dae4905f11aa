//! Splits unwrapped texts into *rows* as a terminal would show them, and removes colors and headers.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::iter::repeat;

pub use crate::header::Header;
use crate::level::Level;
use crate::pattern::Pattern;
use crate::rank;
use crate::trace::{INNER_EXCEPTION, Margin, PYTHON_START, Part};

const MAX_MARGINS: usize = 8;
/// How many rows after the beginning of a trace its first frame is looked for.
const MARGIN_LOOKAHEAD: usize = 8;
const BACKSPACE: char = '\x08';

/// The end of a tqdm bar. It writes no line feed, so any message can follow.
static BAR_END: Pattern = Pattern::new(r"\[[\d:]+(?:<[\d:?]+)?, +[\d.?]+ ?[\w ]*/ ?\w+(?:, [^\]]*)?\]");
/// Messages that another process or stream may append to an unfinished line.
static INTERJECTION: Pattern = Pattern::new(
    r"(?:Original )?Traceback \(most recent call last\)|slurmstepd[\w.-]*: |srun: |\*\*\* (?:JOB|STEP) \d",
);
/// The first row of a record of Rich's handler. The group is the column of the message, in which further rows continue it.
pub(crate) static RICH_COLUMNS: Pattern =
    Pattern::new(r"^(?:\[[^\]]*\]| +) (?:DEBUG   |INFO    |WARNING |ERROR   |CRITICAL) (.*) \S+:\d+ *$");

/// One line as a terminal would show it.
#[derive(Clone, Debug)]
pub struct Row {
    /// The position of its text among those that were split.
    pub index: usize,
    /// The position of its line within that text.
    pub line: usize,
    /// Whether its text begins with it.
    pub is_first: bool,
    /// The rank that a later row of a text states.
    pub rank: Option<u32>,
    /// What precedes the message.
    pub header: Header,
    /// The message. It keeps its indentation, and is not blank.
    pub text: String,
}

/// The column in which Rich wraps a message, in characters.
struct Column {
    start: usize,
    width: usize,
    /// How much of it the previous row has filled.
    filled: usize,
}

/// Returns the rows of consecutive `texts`, in order.
pub fn split<'t>(texts: impl IntoIterator<Item = &'t str>) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut column = None;
    for (index, text) in texts.into_iter().enumerate() {
        let text = without_colors(text);
        let pieces =
            text.lines().enumerate().flat_map(|(line, text)| split_bars(text).into_iter().zip(repeat(line)));
        for (position, (piece, line)) in pieces.enumerate() {
            let Some(piece) = unwrap_column(piece.trim_end(), &mut column, rows.last_mut()) else { continue };
            let previous = if position == 0 { None } else { rows.last() };
            rows.push(Row::new(index, line, &piece, previous));
        }
    }
    strip_margins(&mut rows);

    let mut split = Vec::with_capacity(rows.len());
    for mut row in rows {
        let interjection = row.split_off_interjection();
        split.extend([row].into_iter().chain(interjection).filter(|row| !row.text.trim().is_empty()));
    }
    split
}

/// Removes escape sequences and backspaces.
pub fn without_colors(text: &str) -> Cow<'_, str> {
    let plain = skald_model::ansi::plain_text(text);
    if plain.contains(BACKSPACE) { plain.replace(BACKSPACE, "").into() } else { plain }
}

/// Splits the redraws of a progress bar and the messages between them. Of consecutive redraws, it keeps the first and
/// the last, which show that the bar advanced.
fn split_bars(text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    let mut redraws = 0;
    for state in text.split('\r') {
        let end = BAR_END.find(state).map_or(0, |bar| bar.end);
        let (bar, message) = state.split_at(end);

        if !bar.is_empty() {
            redraws += 1;
            if redraws > 2 {
                pieces.pop();
            }
            pieces.push(bar);
        }

        if !message.trim().is_empty() {
            redraws = 0;
            pieces.push(message);
        }
    }
    pieces
}

/// Returns `piece` without Rich's layout, or `None` if it was appended to `previous`.
fn unwrap_column<'t>(
    piece: &'t str,
    column: &mut Option<Column>,
    previous: Option<&mut Row>,
) -> Option<Cow<'t, str>> {
    if let Some(message) = RICH_COLUMNS.capture(piece) {
        let start = piece.rfind(' ')? - message.len();
        *column = Some(Column {
            start,
            width: message.chars().count(),
            filled: message.trim_end().chars().count(),
        });
        return Some(format!("{} {}", piece[..start].trim(), message.trim_end()).into());
    }

    column.take_if(|column| piece.len() - piece.trim_start_matches(' ').len() < column.start);
    let Some(column) = column else { return Some(piece.into()) };
    let text = &piece[column.start..];
    let filled = std::mem::replace(&mut column.filled, text.chars().count());

    let word = text.chars().take_while(|c| *c != ' ').count();
    let is_wrapped = word > 0 && filled + 1 + word > column.width && Part::new(text) == Part::Other;
    if !is_wrapped {
        return Some(text.into());
    }

    let Some(previous) = previous else { return Some(text.into()) };
    let is_word_cut = filled == column.width && !previous.text.chars().rev().take(filled).any(|c| c == ' ');
    if !is_word_cut {
        previous.text.push(' ');
    }
    previous.text.push_str(text);
    None
}

/// Removes the margins that the stack traces among `rows` reveal, from all rows.
fn strip_margins(rows: &mut [Row]) {
    let mut margins = BTreeSet::new();
    for (index, head) in rows.iter().enumerate() {
        if margins.len() < MAX_MARGINS
            && (head.text.contains(PYTHON_START) || INNER_EXCEPTION.is_match(&head.text))
        {
            let mut later = rows[index + 1..].iter().take(MARGIN_LOOKAHEAD);
            margins.extend(later.find_map(|row| Margin::learn(&head.text, &row.text)));
        }
    }

    for row in rows {
        // In reverse, a margin precedes those with which it starts.
        let Some(rest) = margins.iter().rev().find_map(|margin| margin.strip(&row.text)) else { continue };
        let level = Level::in_line(&row.text.as_bytes()[..row.text.len() - rest.len()]);
        if level == Level::Warn {
            row.header.level = Some(level);
        }
        row.text = row.header.strip(rest).to_owned();
    }
}

impl Row {
    /// `previous` is the row before it in the same text.
    fn new(index: usize, line: usize, piece: &str, previous: Option<&Self>) -> Self {
        let mut header = Header::default();
        let text = header.strip(piece).to_owned();
        let Some(previous) = previous else {
            return Self { index, line, is_first: true, rank: None, header, text };
        };

        // A text may have its process prefix only on the first row.
        if header.process == 0 {
            header.process = previous.header.process;
        }
        let rank = if rank::has_bare_prefix(piece) { None } else { rank::parse(piece) };
        Self { index, line, is_first: false, rank, header, text }
    }

    fn split_off_interjection(&mut self) -> Option<Self> {
        let start = INTERJECTION.find(&self.text)?.start;
        if start == 0 || self.text.starts_with('╭') {
            return None;
        }

        // A level above a warning describes the interjection.
        let level = self.header.level.take_if(|level| level.is_error());
        let is_first = std::mem::take(&mut self.is_first);
        Some(Self {
            text: self.text.split_off(start),
            is_first,
            header: Header { level, ..self.header },
            ..*self
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str) -> Vec<String> {
        split([text]).into_iter().map(|row| row.text).collect()
    }

    #[test]
    fn strips_nested_prefixes_and_keeps_indentation() {
        for prefix in [
            "[2026-01-05T10:00:00.000+0000] {subprocess.py:93} INFO - ",
            "[2026-01-05, 10:00:00 UTC] {pod.py:9} INFO - [base] [rank3]: ",
            "\x1b[36m(Worker pid=7, ip=192.0.2.7)\x1b[0m ERROR 01-05 10:00:00 [core.py:12] ",
            " 3: 2026-01-05 10:00:00,123 - fit.data - WARNING - ",
        ] {
            assert_eq!(texts(&format!("{prefix}  go()")), ["  go()"]);
        }
    }

    #[test]
    fn learns_a_prefix_from_a_traceback() {
        let text = format!("<9> app | {PYTHON_START}:\n<10> app |   File \"t.py\"\n<11> app | KeyError: 3");
        assert_eq!(texts(&text)[1..], ["  File \"t.py\"", "KeyError: 3"]);
    }

    #[test]
    fn separates_a_message_from_a_bar() {
        let bar = |count: u32| format!("{count}it [00:01, 7.00it/s]");
        assert_eq!(
            texts(&format!("\r{}\r{}\r{}Killed", bar(1), bar(2), bar(3))),
            [bar(1), bar(3), "Killed".to_owned()]
        );
    }
}
