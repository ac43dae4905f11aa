//! Stage 2: splits stored lines into *rows* as a terminal would show them, and removes colors and prefixes.
//!
//! ```text
//! [rank3]: 12:00:05 ERROR out of memory
//! ^        ^              ^ the text of the row
//! |        the header, which a logger adds
//! the process prefix, which a launcher adds
//! ```

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::hash::{Hash as _, Hasher as _};

use rustc_hash::FxHasher;
use serde_json::{Map, Value};
use skald_records::launcher::{Prefix, process_tag_len};
use skald_records::pattern::Pattern;
use skald_records::traceback::{FRAME, HEADER as TRACEBACK};

use crate::{Level, Line, parse_rank, ranks};

/// A longer row is shortened by cutting out its middle.
const MAX_ROW_BYTES: usize = 1200;
/// The lengths of the start and the end that remain of a shortened row.
const HEAD_BYTES: usize = MAX_ROW_BYTES * 2 / 3;
const TAIL_BYTES: usize = MAX_ROW_BYTES / 4;
const MAX_LEARNED_PREFIXES: usize = 8;

const BACKSPACE: char = '\x08';

/// The keys of a JSON record that hold its message, and its exception.
const MESSAGE_KEYS: [&str; 6] = ["msg", "message", "event", "log", "error", "err"];
const STACK_KEYS: [&str; 4] = ["exc_info", "exception", "traceback", "stack_trace"];

/// The end of a tqdm bar. It writes no line feed, so any message can follow.
static BAR_END: Pattern = Pattern::new(r"\[[\d:]+(?:<[\d:?]+)?, +[\d.?]+ ?[\w ]*/ ?\w+(?:, [^\]]*)?\]");
/// Messages that another process or stream may append to an unfinished line.
static INTERJECTION: Pattern = Pattern::new(
    r"(?:Original )?Traceback \(most recent call last\)|slurmstepd[\w.-]*: |srun: |\*\*\* (?:JOB|STEP) \d",
);
/// What loggers put before a message: times, levels, logger names and source locations, in any order.
static HEADER: Pattern = Pattern::new(concat!(
    r"^(?: *(?:",
    r"\[?[IWEF]\d{3,4} [\d:.]+ [^\]]*\]",
    r"|\w{3,4}\.?-\d\d [\d:.]+ \[[^\]]*\] [A-Z]+ +[\w.$]+",
    r"|\[[^\]<]*(?:\d\d:\d\d:\d\d|\.(?:py|cpp|cc):\d)[^\]<]*\]|\[[A-Za-z_.-]+ *\]|\{+[\w.-]+:\d+\}+",
    r"|(?:\d+[-/]\d\d(?:[-/]\d+)?[T ])?\d\d:\d\d:\d\d(?:[.,]\d+)?(?:Z|[+-]\d\d:?\d\d)?",
    r"|(?:[\w.]+ +[-|] +)?(?:DEBUG|INFO|WARNING|WARN|ERROR|CRITICAL|FATAL)\b(?::[a-z_][\w.]*:| +[-|] +[\w.:<>]+ [-|]\B)?",
    r")(?: +[-|]\B|:| >>)?)+ ?",
));
/// The margin of the tracebacks in an exception group.
static GROUP_MARGIN: Pattern = Pattern::new(r"^  +(?:[|+] Exception Group |\| )");
static LEVEL_NAME: Pattern =
    Pattern::new(r"\b(?:DEBUG|INFO|WARNING|WARN|ERROR|CRITICAL|FATAL|[IWEF]\d{3,4})\b|\[[WE] ");

/// One line as a terminal would show it.
#[derive(Clone, Debug)]
pub(crate) struct Row<'a> {
    pub(crate) line: &'a Line,
    pub(crate) rank: Option<u32>,
    /// A hash of the launchers' prefixes, or 0 if there are none. It tells the processes in one log apart.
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
    for line in lines {
        push_rows(line, &mut rows);
    }
    strip_learned_prefixes(&mut rows);

    let mut rows = split_interjections(rows);
    rows.retain(|row| !row.text.trim().is_empty());
    for row in &mut rows {
        row.shorten();
    }
    rows
}

fn push_rows<'a>(line: &'a Line, rows: &mut Vec<Row<'a>>) {
    let unpacked = unpack_json(&line.text);
    let text = without_colors(unpacked.as_deref().unwrap_or(&line.text));

    for (index, piece) in text.lines().flat_map(split_bars).enumerate() {
        let mut row = Row {
            line,
            rank: line.origin.rank,
            process: 0,
            level: line.level,
            is_warning: false,
            is_debug: false,
            has_header: unpacked.is_some(),
            text: piece.trim_end().to_owned(),
        };
        if index > 0 {
            if !ranks::has_bare_prefix(piece) {
                row.rank = row.rank.or_else(|| parse_rank(piece));
            }
            row.level = Level::Unknown;
        }
        row.strip_prefixes();

        // A multi-line entry may have its process prefix only on the first row, so later rows inherit the process.
        if index > 0 && row.process == 0 && row.rank == line.origin.rank {
            row.process = rows.last().map_or(0, |previous: &Row<'_>| previous.process);
        }
        rows.push(row);
    }
}

fn split_interjections(rows: Vec<Row<'_>>) -> Vec<Row<'_>> {
    let mut split = Vec::with_capacity(rows.len());
    for mut row in rows {
        let interjection = row.split_off_interjection();
        split.push(row);
        split.extend(interjection);
    }
    split
}

pub(crate) fn without_colors(text: &str) -> Cow<'_, str> {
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

/// Removes the prefixes of unknown wrapper programs. Any text that precedes both the header and the frames of a
/// traceback is taken for such a prefix.
fn strip_learned_prefixes(rows: &mut [Row<'_>]) {
    let before_headers = prefixes_before(rows, TRACEBACK);
    if before_headers.is_empty() {
        return;
    }

    let before_frames = prefixes_before(rows, FRAME);
    let mut prefixes: Vec<_> =
        before_headers.intersection(&before_frames).take(MAX_LEARNED_PREFIXES).collect();
    prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.len()));

    for row in rows {
        if let Some(rest) = prefixes.iter().find_map(|prefix| strip_ignoring_digits(&row.text, prefix)) {
            row.is_warning |= level_initial(&row.text[..row.text.len() - rest.len()]) == Some('W');
            row.text = rest.strip_prefix(' ').unwrap_or(rest).to_owned();
            row.strip_prefixes();
        }
    }
}

/// Returns the texts that precede `marker` in a row, without their digits.
fn prefixes_before(rows: &[Row<'_>], marker: &str) -> BTreeSet<String> {
    let finder = memchr::memmem::Finder::new(marker);
    let prefixes =
        rows.iter().filter_map(|row| Some(row.text[..finder.find(row.text.as_bytes())?].trim_end()));
    // Text with `Error` is not a prefix, but the end of another traceback that ran into this one.
    let prefixes = prefixes.filter(|prefix| !prefix.is_empty() && !prefix.contains("Error"));
    prefixes.map(|prefix| prefix.replace(|c: char| c.is_ascii_digit(), "")).collect()
}

fn strip_ignoring_digits<'t>(text: &'t str, prefix: &str) -> Option<&'t str> {
    let mut rest = skip_digits(text);
    for c in prefix.chars() {
        rest = skip_digits(rest.strip_prefix(c)?);
    }
    Some(rest)
}

#[inline]
fn skip_digits(text: &str) -> &str {
    text.trim_start_matches(|c: char| c.is_ascii_digit())
}

impl Row<'_> {
    /// Removes the prefixes of launchers and loggers, however they are nested.
    fn strip_prefixes(&mut self) {
        let mut rest = self.text.as_str();
        loop {
            if let Some(len) = process_prefix_len(rest) {
                let mut hasher = FxHasher::default();
                (self.process, rest[..len].trim()).hash(&mut hasher);
                self.process = hasher.finish();
                rest = &rest[len..];
            } else if let Some(header) = HEADER.find(rest) {
                if let Some(initial) = level_initial(&rest[..header.end]) {
                    self.level = level(initial);
                    self.is_warning = initial == 'W';
                    self.is_debug = initial == 'D';
                }
                self.has_header = true;
                rest = &rest[header.end..];
            } else if let Some(margin) = GROUP_MARGIN.find(rest) {
                rest = &rest[margin.end..];
            } else {
                break;
            }
        }

        let prefix_bytes = self.text.len() - rest.len();
        self.text.drain(..prefix_bytes);
    }

    fn split_off_interjection(&mut self) -> Option<Self> {
        let start = INTERJECTION.find(&self.text)?.start;
        if start == 0 {
            return None;
        }

        let text = self.text.split_off(start);
        let level = std::mem::take(&mut self.level);
        Some(Self { text, level, is_warning: false, is_debug: false, ..*self })
    }

    fn shorten(&mut self) {
        if self.text.len() > MAX_ROW_BYTES {
            let head_end = self.text.ceil_char_boundary(HEAD_BYTES);
            let tail_start = self.text.ceil_char_boundary(self.text.len() - TAIL_BYTES);
            self.text.replace_range(head_end..tail_start, " … ");
            self.text.shrink_to_fit();
        }
    }
}

/// Returns the length of the outermost process prefix, with the space after it.
fn process_prefix_len(text: &str) -> Option<usize> {
    let len = match process_tag_len(text.as_bytes()) {
        // The `[Rank 2]` of a program is a part of its message.
        0 => Prefix::parse_launcher(text.as_bytes())?.len,
        len => len,
    };

    // MPI writes no space.
    let has_space = text[len..].starts_with(' ') && !text[..len].ends_with(">:");
    Some(len + usize::from(has_space))
}

/// Returns the first letter of the last level in `header`.
fn level_initial(header: &str) -> Option<char> {
    header[LEVEL_NAME.find_all(header).last()?].trim_start_matches('[').chars().next()
}

fn level(initial: char) -> Level {
    match initial {
        'E' => Level::Error,
        'C' | 'F' => Level::Fatal,
        _ => Level::Harmless,
    }
}

/// Returns a JSON record as a plain logger would write it: its message and measurements, then its exception.
fn unpack_json(text: &str) -> Option<String> {
    if !text.starts_with("{\"") && !text.starts_with("{ \"") {
        return None;
    }
    let record: Map<String, Value> = serde_json::from_str(text).ok()?;

    let mut message = strings(&record, &MESSAGE_KEYS).join(": ");
    let mut stack: Vec<String> = strings(&record, &STACK_KEYS).into_iter().map(str::to_owned).collect();
    if let Some(Value::Array(chain)) = record.get("error_detail").or(record.get("exception")) {
        stack.push(format_chain(chain));
    }
    if message.is_empty() && stack.is_empty() {
        // A log record without text yields no rows. Any other JSON is left as it is.
        return record.contains_key("event").then(String::new);
    }

    push_measurements(&record, &mut message);
    Some(format!("{message}\n{}", stack.join("\n")))
}

/// Returns those values of `keys` that are strings.
fn strings<'r>(record: &'r Map<String, Value>, keys: &[&str]) -> Vec<&'r str> {
    keys.iter().filter_map(|key| record.get(*key)?.as_str()).collect()
}

fn push_measurements(record: &Map<String, Value>, message: &mut String) {
    const WORDS: [&str; 7] = ["step", "iter", "epoch", "loss", "grad_norm", "world_size", "final_state"];
    for (key, value) in record {
        if let Value::Object(nested) = value {
            push_measurements(nested, message);
        } else if WORDS.iter().any(|word| key.contains(word)) {
            *message += &format!(" {key}={value}");
        }
    }
}

/// Formats the exceptions of structlog, which Airflow 3 uses. The outermost comes first.
fn format_chain(chain: &[Value]) -> String {
    let tracebacks: Vec<_> = chain.iter().rev().map(format_exception).collect();
    tracebacks.join("\nThe above exception was the direct cause of the following exception:\n")
}

fn format_exception(exception: &Value) -> String {
    let mut rows = vec![format!("{TRACEBACK}:")];
    for frame in exception["frames"].as_array().into_iter().flatten() {
        let function = frame["name"].as_str().unwrap_or_default();
        rows.push(format!("  File {}, line {}, in {function}", frame["filename"], frame["lineno"]));
    }

    let name = exception["exc_type"].as_str().unwrap_or_default();
    let message = exception["exc_value"].as_str().unwrap_or_default();
    rows.push(format!("{name}: {message}"));
    rows.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str) -> Vec<String> {
        let lines = [Line { text: text.to_owned(), ..Line::default() }];
        rows(&lines).into_iter().map(|row| row.text).collect()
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
        let text = format!("<9> app | {TRACEBACK}:\n<10> app |   File \"t.py\"\n<11> app | KeyError: 3");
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
