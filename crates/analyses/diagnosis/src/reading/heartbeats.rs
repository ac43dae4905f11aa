//! Finds *heartbeats*: lines that a process keeps repeating at the end of its log, such as `12:00:05 still alive`.
//! They show that the process exists, but not that it makes progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_records::pattern::Pattern;

use crate::reading::line::{Line, Origin};
use crate::reading::marks::has_progress;
use crate::reading::rhythm::MAX_QUIET_TIME;

/// The maximum number of [`Heartbeats::patterns`].
const MAX_PATTERNS: usize = 8;
/// A longer line is never a heartbeat, which bounds the length of a pattern.
const MAX_LINE_BYTES: usize = 400;
/// The maximum length of [`Heartbeats::origins`], because the server runs one more query for each origin.
const MAX_ORIGINS: usize = 4;

static NUMBER: Pattern = Pattern::new("[0-9]+");
/// Numbers that say when or where a line was written.
static INCIDENTAL: Pattern = Pattern::new(concat!(
    r"(?:\d{4}[-/]\d\d[-/]\d\d[T ]|\b[IW]\d{4} )?\d+:\d\d:\d\d(?:[.,]\d+)?",
    r#"|(?i:rank|default|\b(?:pid|ts|timestamp|uptime))["']?[ =:]*["']?[\d.]+"#,
));
static HEARTBEAT: Pattern = Pattern::new(r"(?i)heart.?beat|alive\b");
/// What a monitoring thread logs, whether or not the program works.
static TELEMETRY: Pattern = Pattern::new(r"(?i)gpu\W?\d*[\W_]*(?:util|temp|power)");
/// Numbers that count work.
static COUNTER: Pattern =
    Pattern::new(r#"(?i)(?:step|iter|iteration|epoch|batch)(?:e?s)?["']?[ =:\[]+["']?[\d.]+|\d+/\d+"#);

/// The lines that the processes of a run are repeating at its end.
#[derive(Debug, Default)]
pub struct Heartbeats {
    /// The processes with the most repetitions.
    pub origins: Vec<Origin>,
    patterns: BTreeSet<String>,
}

impl Heartbeats {
    /// A shorter run cannot be diagnosed as hanging, so its heartbeats need not be found.
    pub const MIN_DURATION: Duration = MAX_QUIET_TIME;

    /// Finds the heartbeats in `lines`, which must be sorted by time.
    pub fn new(lines: &[Line]) -> Self {
        let mut by_origin = BTreeMap::<_, Vec<_>>::new();
        for line in lines.iter().rev() {
            by_origin.entry(&line.origin).or_default().push(line);
        }

        let mut repetitions: Vec<_> =
            by_origin.iter().filter_map(|(origin, lines)| Repetition::find(origin, lines)).collect();
        repetitions.sort_by_key(|repetition| Reverse(repetition.count));

        let mut heartbeats = Self::default();
        for Repetition { origin, pattern, .. } in repetitions {
            if heartbeats.origins.len() < MAX_ORIGINS {
                heartbeats.origins.push(origin.clone());
            }
            if heartbeats.patterns.len() < MAX_PATTERNS {
                heartbeats.patterns.insert(pattern);
            }
        }
        heartbeats
    }

    /// Returns `true` if no process repeats itself.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    pub(crate) fn contains(&self, line: &Line) -> bool {
        pattern(line).is_some_and(|pattern| self.patterns.contains(&pattern))
    }

    /// Returns regular expressions for the heartbeats.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.patterns.iter().map(String::as_str)
    }
}

/// A line that a process repeats at its end.
struct Repetition<'a> {
    origin: &'a Origin,
    pattern: String,
    count: usize,
}

impl<'a> Repetition<'a> {
    fn find(origin: &'a Origin, newest_first: &[&Line]) -> Option<Self> {
        let mut patterns = newest_first.iter().copied().map_while(pattern);
        let last = patterns.next()?;
        let count = patterns.take_while(|pattern| *pattern == last).count();
        if count == 0 {
            return None;
        }
        Some(Self { origin, pattern: last, count })
    }
}

/// Returns a regular expression for the repetitions of `line`. Times and process numbers may differ between them.
/// Other numbers must be equal, because they may show progress. If the line calls itself a heartbeat, only its
/// [`COUNTER`]s must be equal.
fn pattern(line: &Line) -> Option<String> {
    let text = line.stored();
    if text.len() > MAX_LINE_BYTES || text.trim().is_empty() {
        return None;
    }

    let incidental: Vec<_> = INCIDENTAL.find_all(text).collect();
    let counters: Vec<_> = COUNTER.find_all(text).collect();
    let is_heartbeat = HEARTBEAT.is_match(text) || (TELEMETRY.is_match(text) && !has_progress(text));

    let mut pattern = "^".to_owned();
    let mut end = 0;
    for number in NUMBER.find_all(text) {
        let is_incidental = incidental.iter().any(|span| span.contains(&number.start));
        let is_counter = counters.iter().any(|span| span.contains(&number.start));
        if is_incidental || (is_heartbeat && !is_counter) {
            pattern += &regex::escape(&text[end..number.start]);
            pattern += "[0-9]+";
            end = number.end;
        }
    }
    Some(format!("{pattern}{}$", regex::escape(&text[end..])))
}
