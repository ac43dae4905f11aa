//! Formats entries, labels and times compactly.

use std::fmt::Write as _;

use skald_logql::syntax::quote;
pub(crate) use skald_model::rfc3339::format as time;
use skald_model::{Timestamp, rfc3339};

use crate::api::{Entry, LabelMap};

/// Introduces the output of [`rows`].
pub(crate) const LEGEND: &str = "as TIME STREAM LINE; the date and the labels of a stream are given once";

/// Returns one row for each entry. A row begins with the entry's date and stream if no earlier row has named them.
///
/// ```text
/// 2026-03-01
/// s1 = {app="api"}
/// 14:30:00 s1 first line [trace_id=4bf92f]
/// 14:30:01 s1 second line
/// ```
pub(crate) fn rows(entries: &[Entry]) -> Vec<String> {
    let mut streams: Vec<&LabelMap> = Vec::new();
    let mut current_date = String::new();
    let mut rows = Vec::new();

    for entry in entries {
        let mut row = String::new();
        let timestamp = time(entry.timestamp.0);
        let (date, clock) = timestamp.split_once('T').unwrap_or_default();
        if date != current_date {
            date.clone_into(&mut current_date);
            let _ = writeln!(row, "{date}");
        }

        let index = streams.iter().position(|labels| **labels == entry.labels).unwrap_or(streams.len());
        if index == streams.len() {
            streams.push(&entry.labels);
            let _ = writeln!(row, "s{} = {}", index + 1, selector(&entry.labels));
        }

        let _ = write!(row, "{} s{} {}", clock.trim_end_matches('Z'), index + 1, indent(&entry.line));
        for (name, value) in entry.metadata.iter().filter(|(name, _)| *name != "detected_level") {
            let _ = write!(row, " [{name}={}]", indent(value));
        }
        rows.push(row);
    }
    rows
}

/// Prefixes a long `line` with an excerpt around the longest word of `query` that it contains. A response may cut
/// out the middle of a long line, which could otherwise hide why the line matched.
pub(crate) fn surface_match(line: &mut String, query: &str) {
    const LONG_LINE_BYTES: usize = 800;
    const MARGIN_BYTES: usize = 80;
    const MAX_WORDS: usize = 10;
    const MIN_WORD_BYTES: usize = 3;
    /// A match this close to the start of the line is expected to survive a cut.
    const VISIBLE_HEAD_BYTES: usize = 3 * MARGIN_BYTES;

    if line.len() < LONG_LINE_BYTES {
        return;
    }

    // Skip the stream selector, whose words match labels rather than the line.
    let filters = query.split_once('}').map_or(query, |(_, filters)| filters).to_ascii_lowercase();
    let words = filters
        .split(|c: char| !c.is_alphanumeric())
        .filter(|word| word.len() >= MIN_WORD_BYTES)
        .take(MAX_WORDS);
    let lowercase = line.to_ascii_lowercase();
    let longest = words.filter(|word| lowercase.contains(word)).max_by_key(|word| word.len());

    if let Some(position) = longest.and_then(|word| lowercase.find(word))
        && position > VISIBLE_HEAD_BYTES
    {
        let start = line.floor_char_boundary(position - MARGIN_BYTES);
        let end = line.floor_char_boundary(position + MARGIN_BYTES);
        *line = format!("[match: …{}…] {line}", line[start..end].replace('\r', " "));
    }
}

/// Indents all lines of `text` but the first, so that they are not mistaken for separate entries.
pub(crate) fn indent(text: &str) -> String {
    let lines: Vec<_> = text.trim_end().lines().map(collapse_redraws).collect();
    lines.join("\n    ")
}

/// Keeps the first and the last state of a progress bar, which redraws its line after each carriage return.
fn collapse_redraws(line: &str) -> String {
    let states: Vec<_> = line.split('\r').filter(|state| !state.trim().is_empty()).collect();
    match &states[..] {
        [first, between @ .., last] if between.len() > 2 => {
            format!("{first}[{} redraws]{last}", between.len())
        }
        _ => line.to_owned(),
    }
}

/// Returns the stream selector for `labels`. It omits labels such as `__stream_shard__`, which the server adds when
/// it splits a stream, so that it selects the whole stream.
pub(crate) fn selector(labels: &LabelMap) -> String {
    let matchers: Vec<_> = labels
        .iter()
        .filter(|(name, _)| !name.ends_with("_shard__"))
        .map(|(name, value)| format!("{name}={}", quote(value)))
        .collect();
    format!("{{{}}}", matchers.join(", "))
}

/// Formats the times of a first and a last line in whole seconds, without repeating the date.
pub(crate) fn span(first: Timestamp, last: Timestamp) -> String {
    let first = rfc3339::format_seconds(first);
    let last = rfc3339::format_seconds(last);
    match last.split_once('T') {
        _ if first == last => first,
        Some((date, clock)) if first.starts_with(date) => format!("{first}..{clock}"),
        _ => format!("{first}..{last}"),
    }
}

/// Formats a whole number exactly, and any other with seven significant digits.
pub(crate) fn number(value: f64) -> String {
    // The conversion to `f32` does the rounding. `Debug` uses an exponent for very large and very small numbers.
    if value.fract() == 0.0 && value.abs() < 1e18 { value.to_string() } else { format!("{:?}", value as f32) }
}
