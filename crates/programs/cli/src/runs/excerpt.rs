//! Keeps the lines of a file that a diagnosis needs, within a memory budget.
//!
//! Each line is offered to several *windows*, which hold the latest lines of one kind:
//!
//! | Window | Shows |
//! |---|---|
//! | The tail | How the run ended |
//! | Each [`Kind`] of evidence | What the server reads too |
//! | Errors, and the lines after them | Whether each was caught, and whether the work went on |
//! | The same for errors with a new wording | The first error, before thousands of ranks repeat its consequence |
//! | For each rank: its progress, its errors, and any other line | Which rank differs from the others |

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

use skald_diagnosis::{Activity, Evidence, Line, Rhythm, Window as Kind, has_progress};
use skald_model::Timestamp;
use skald_records::line_time::{self, DateOrder};

use crate::time::{InputZone, YearHint};

const TAIL_LINES: usize = 5000;
/// Lines are shortened so that about this many fit, even if thousands of files share the budget.
const MIN_TAIL_LINES: usize = 8;
/// How many lines are kept after an error, and after one with a new wording.
const ERROR_CONTEXT_LINES: usize = Kind::CONTEXT_LINES;
const NEW_ERROR_CONTEXT_LINES: usize = 50;
/// A rank that dies of a timeout logs up to this many errors, and it takes two steps to show progress.
const RANK_ERROR_LINES: usize = 8;
const RANK_PROGRESS_LINES: usize = 2;
/// A higher number is not taken for a rank.
const MAX_RANKS: u32 = 1 << 16;
const MAX_WORDINGS: usize = 10_000;
const MAX_WORDING_WORDS: usize = 24;
/// The memory of a line apart from its text, here and as an event of the diagnosis.
const LINE_OVERHEAD_BYTES: usize = 200;

/// The lines of a file that a diagnosis needs, and the counts of all.
pub(crate) struct Excerpt {
    line_count: usize,
    head: Window,
    tail: Window,
    errors: Window,
    new_errors: Window,
    kinds: [KindWindows; Kind::ALL.len()],
    /// The numbers of the lines at which the contexts of the latest error and of the latest new one end.
    context_end: usize,
    new_context_end: usize,
    wordings: HashSet<u64>,
    ranks: BTreeMap<u32, RankWindows>,
    /// What the windows of all ranks may still take.
    spare_rank_bytes: usize,
    activities: BTreeMap<Option<u32>, Activity>,
}

/// What [`Excerpt::add_to`] has added.
pub(crate) struct Added {
    pub(super) bytes: usize,
    /// The times of the tail, whose lines are consecutive.
    pub(super) rhythm: Rhythm,
    /// The latest timestamp in the lines.
    pub(super) stated_end: Option<Timestamp>,
}

#[derive(Clone)]
struct NumberedLine {
    number: usize,
    line: Arc<Line>,
}

struct Window {
    lines: VecDeque<NumberedLine>,
    bytes: usize,
    max_lines: usize,
    max_bytes: usize,
}

struct KindWindows {
    kind: Kind,
    own: Window,
    /// The lines around the last of them.
    context: Window,
    context_end: usize,
}

struct RankWindows {
    progress: Window,
    errors: Window,
    other: Window,
}

impl Excerpt {
    /// Creates an excerpt of at most `budget` bytes, for a file of one rank or of any number.
    pub(crate) fn new(budget: usize, has_one_rank: bool) -> Self {
        let rank_bytes = if has_one_rank { budget / 8 } else { budget * 5 / 8 };
        Self {
            line_count: 0,
            head: Window::new(Evidence::HEAD_LINES, budget / 16),
            errors: Window::new(Kind::Errors.max_lines(), budget / 16),
            new_errors: Window::new(Kind::Errors.max_lines(), budget / 8),
            kinds: Kind::ALL.map(|kind| KindWindows {
                kind,
                own: Window::new(kind.max_lines(), budget / 128),
                context: Window::new(2 * Kind::CONTEXT_LINES, budget / 64),
                context_end: 0,
            }),
            tail: Window::new(TAIL_LINES, budget * 11 / 16 - rank_bytes),
            context_end: 0,
            new_context_end: 0,
            wordings: HashSet::new(),
            ranks: BTreeMap::new(),
            spare_rank_bytes: rank_bytes,
            activities: BTreeMap::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.line_count == 0
    }

    pub(crate) fn push(&mut self, mut line: Line) {
        for text in line.envelope.iter_mut().chain([&mut line.text]) {
            shorten(text, self.tail.max_bytes / MIN_TAIL_LINES);
        }
        line.origin.rank.take_if(|rank| *rank >= MAX_RANKS);
        self.activities.entry(line.origin.rank).or_insert_with(|| Activity::for_line(&line)).add(&line);
        let numbered = NumberedLine { number: self.line_count, line: Arc::new(line) };
        self.line_count += 1;

        if numbered.number < self.head.max_lines
            && self.head.bytes + line_bytes(&numbered.line) <= self.head.max_bytes
        {
            self.head.push(&numbered);
        }
        self.keep_if_near_error(&numbered);
        self.keep_for_rank(&numbered);
        for windows in &mut self.kinds {
            windows.offer(&numbered, &self.tail);
        }
        self.tail.push(&numbered);
    }

    fn keep_if_near_error(&mut self, numbered: &NumberedLine) {
        let NumberedLine { number, line } = numbered;
        if line.level.is_error() {
            self.context_end = number + ERROR_CONTEXT_LINES;
            if self.wordings.len() == MAX_WORDINGS {
                self.wordings.clear();
            }
            if self.wordings.insert(wording(&line.text)) {
                self.new_context_end = number + NEW_ERROR_CONTEXT_LINES;
            }
        }

        if *number < self.context_end {
            self.errors.push(numbered);
        }
        if *number < self.new_context_end {
            self.new_errors.push(numbered);
        }
    }

    fn keep_for_rank(&mut self, numbered: &NumberedLine) {
        let line = &numbered.line;
        let Some(rank) = line.origin.rank else { return };
        let windows = self.ranks.entry(rank).or_insert_with(|| RankWindows {
            progress: Window::new(RANK_PROGRESS_LINES, 0),
            errors: Window::new(RANK_ERROR_LINES, 0),
            other: Window::new(1, 0),
        });
        let window = if line.level.is_error() {
            &mut windows.errors
        } else if has_progress(&line.text) {
            &mut windows.progress
        } else {
            &mut windows.other
        };

        window.max_bytes = window.bytes + self.spare_rank_bytes;
        window.push(numbered);
        self.spare_rank_bytes = window.max_bytes - window.bytes;
    }

    /// Assigns times to the kept lines, and moves them and the statistics into `evidence`.
    pub(crate) fn add_to(
        mut self,
        evidence: &mut Evidence,
        modified_at: Timestamp,
        has_grown: bool,
    ) -> Added {
        let tail_lines = self.tail.lines.len();
        if tail_lines == self.line_count {
            self.head.lines.clear();
        }

        let rank_windows = self.ranks.into_values().flat_map(|rank| [rank.progress, rank.errors, rank.other]);
        let mut head = merge([self.head]);
        let kind_windows = self.kinds.into_iter().flat_map(|kind| [kind.own, kind.context]);
        let mut lines =
            merge(rank_windows.chain(kind_windows).chain([self.errors, self.new_errors, self.tail]));
        let stated_end = assign_times(head.iter_mut().chain(&mut lines).collect(), modified_at);
        let added = Added {
            bytes: head.iter().chain(&lines).map(line_bytes).sum(),
            rhythm: Rhythm::new(&lines[lines.len() - tail_lines..]),
            stated_end,
        };

        if has_grown && let Some(last) = lines.last() {
            // The last timestamp in a file can be much older than its last line, so a blank line marks the last write.
            lines.push(Line {
                time: last.time.max(modified_at),
                text: String::new(),
                envelope: None,
                ..last.clone()
            });
        }
        set_extents(&mut self.activities, head.iter().chain(&lines), modified_at);
        evidence.activities.extend(self.activities.into_values());
        evidence.head.append(&mut head);
        evidence.lines.append(&mut lines);
        added
    }
}

impl KindWindows {
    fn offer(&mut self, numbered: &NumberedLine, tail: &Window) {
        let is_full = self.kind.keeps_first() && self.own.lines.len() == self.own.max_lines;
        if !is_full && self.kind.admits(&numbered.line) {
            self.own.push(numbered);
            if self.kind.has_context() {
                let missing = numbered.number.saturating_sub(self.context_end).min(Kind::CONTEXT_LINES);
                for earlier in tail.lines.range(tail.lines.len().saturating_sub(missing)..) {
                    self.context.push(earlier);
                }
                self.context_end = numbered.number + Kind::CONTEXT_LINES;
            }
        }
        if numbered.number < self.context_end {
            self.context.push(numbered);
        }
    }
}

impl Window {
    fn new(max_lines: usize, max_bytes: usize) -> Self {
        Self { lines: VecDeque::new(), bytes: 0, max_lines, max_bytes }
    }

    fn push(&mut self, numbered: &NumberedLine) {
        self.bytes += line_bytes(&numbered.line);
        self.lines.push_back(numbered.clone());
        while (self.lines.len() > self.max_lines || self.bytes > self.max_bytes)
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= line_bytes(&oldest.line);
        }
    }
}

/// Cuts the middle out of a `text` that exceeds `max_bytes`.
fn shorten(text: &mut String, max_bytes: usize) {
    if text.len() > max_bytes {
        let head = &text[..text.floor_char_boundary(max_bytes / 2)];
        let tail = &text[text.ceil_char_boundary(text.len() - max_bytes / 2)..];
        *text = format!("{head} … {tail}");
    }
}

fn line_bytes(line: &Line) -> usize {
    LINE_OVERHEAD_BYTES + line.text_bytes()
}

/// Returns a hash of the first words of `text` that have no digits.
fn wording(text: &str) -> u64 {
    let words = text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric());
    let mut hasher = DefaultHasher::new();
    for word in words
        .filter(|word| !word.is_empty() && word.iter().all(u8::is_ascii_alphabetic))
        .take(MAX_WORDING_WORDS)
    {
        hasher.write(word);
    }
    hasher.finish()
}

/// Returns each line of `windows` once, in the order of the file.
fn merge(windows: impl IntoIterator<Item = Window>) -> Vec<Line> {
    let mut lines: Vec<_> = windows.into_iter().flat_map(|window| window.lines).collect();
    lines.sort_unstable_by_key(|numbered| numbered.number);
    lines.dedup_by_key(|numbered| numbered.number);
    lines.into_iter().map(|numbered| Arc::unwrap_or_clone(numbered.line)).collect()
}

/// Lets each of `activities` last from the first of `lines` to the last of its rank.
fn set_extents<'a>(
    activities: &mut BTreeMap<Option<u32>, Activity>,
    lines: impl Iterator<Item = &'a Line> + Clone,
    modified_at: Timestamp,
) {
    let start = lines.clone().next().map_or(modified_at, |line| line.time);
    for activity in activities.values_mut() {
        activity.extent.first = start;
        activity.extent.last = start;
    }
    for line in lines {
        if let Some(activity) = activities.get_mut(&line.origin.rank) {
            activity.extent.last = line.time;
        }
    }
}

/// Gives each line the latest timestamp so far, so that the lines keep their order. Returns the last.
fn assign_times(lines: Vec<&mut Line>, modified_at: Timestamp) -> Option<Timestamp> {
    let written: Vec<_> = lines.iter().map(|line| line_time::find(line.stored().as_bytes())).collect();
    let order = DateOrder::infer(written.iter().flatten().copied(), modified_at).order;
    let written: Vec<_> = written.into_iter().map(|time| time?.in_order(order)).collect();
    let mut year = YearHint::new(Some(modified_at));
    // Resolve the first timestamp that has a year in advance, so that earlier lines can take their year from it.
    if let Some(dated) = written.iter().flatten().find(|time| time.has_year()) {
        year.resolve(*dated, InputZone::Local, modified_at);
    }

    let times: Vec<_> =
        written.into_iter().map(|time| year.resolve(time?, InputZone::Local, modified_at)).collect();
    let mut latest = *times.iter().flatten().next()?;
    for (line, time) in lines.into_iter().zip(times) {
        latest = latest.max(time.unwrap_or(latest));
        line.time = latest;
    }
    Some(latest)
}

#[cfg(test)]
mod tests {
    use skald_diagnosis::{Level, Origin};

    use super::*;

    #[test]
    fn stays_within_its_budget_and_keeps_the_odd_error() {
        const BUDGET: usize = 1 << 20;
        let mut excerpt = Excerpt::new(BUDGET, false);
        for rank in 0..8000 {
            let text =
                if rank == 5000 { "out of memory".to_owned() } else { format!("rank {rank:400} timed out") };
            excerpt.push(Line {
                origin: Origin { rank: Some(rank), ..Origin::default() },
                level: Level::Error,
                text,
                ..Line::default()
            });
        }

        let mut evidence = Evidence::default();
        assert!(excerpt.add_to(&mut evidence, 0, false).bytes <= BUDGET);
        assert!(evidence.lines.iter().any(|line| line.text == "out of memory"));
    }
}
