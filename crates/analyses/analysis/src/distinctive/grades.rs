//! Grades the shapes of a selection by how much they set it apart from a baseline.
//!
//! Lines are grouped in three ways:
//!
//! - A [shape](skald_patterns) may be generalized: it has then also lost words, to save memory.
//! - A [kind](super::kinds) ignores the words of a shape that vary within the baseline.
//! - A pattern covers similar shapes.
//!
//! A line stands out if the baseline lacks its kind, or if its kind or shape is much more frequent (a
//! [spike](super::scale)).

use rustc_hash::FxHashMap;
use skald_model::{Cancellation, Labels, LogEntry, Result, TimeRange};
use skald_patterns::{Extent, Mined, Shaper, Summary, mine};

use super::find_free_text;
use super::kinds::{Language, Line, Row, Severity};
use super::scale::{Counts, Scale};
use super::words::{Word, Words};
use crate::compare::codes::{self, Code};
use crate::patterns::LEVEL;

/// A line with fewer new words is a variant of a known one.
const MIN_NEW_WORDS: usize = 2;
/// An error with at most this many lines is not background noise.
const MAX_RARE_LINES: u64 = 10;
/// Shorter words make poor filters, because they are also found inside other words.
const MIN_FILTER_WORD_BYTES: usize = 4;
/// The estimated memory of a grade, a target or a mined shape, in addition to its text.
const ITEM_BYTES: usize = 96;

/// How much a line sets the selection apart. Lines from [`Grade::Notable`] up are always in the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grade {
    Ordinary,
    /// A rare error that the baseline has too.
    RareError,
    /// A slight change of a known line, or a bare verdict, in a selection that has failures.
    Variant,
    /// New or much more frequent.
    Notable,
    /// New or much more frequent, and reports a failure.
    Failure,
}

/// The grades of the lines of a selection.
#[derive(Debug, Default)]
pub(super) struct Grades {
    /// The grades by the hash of the shape, and the level.
    by_shape: FxHashMap<(u64, Severity), Grade>,
    /// The grades of generalized shapes by their pattern.
    by_pattern: FxHashMap<(Option<usize>, Severity), Grade>,
    /// The patterns, if `by_pattern` needs them.
    mined: Mined,
    /// The estimated memory of `mined`.
    mined_bytes: usize,
    /// Numbers that make a line notable, whatever its shape.
    codes: Vec<Code>,
    /// The shapes that are always in the result.
    pub(super) targets: Vec<Target>,
    /// The number of lines in the selection.
    pub(super) lines: u64,
    /// Their total length.
    pub(super) bytes: u64,
}

/// A shape that is in the result.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) extent: Extent,
    pub(super) is_failure: bool,
    /// Of the words that all its lines contain, the rarest in the selection.
    pub(super) word: Option<String>,
}

type Group = (Labels, Summary);

impl Grades {
    /// Compares summaries that are grouped by level. `period` is the selection's time range, if the baseline is
    /// from another time.
    pub(super) fn new(
        selection: &[Group],
        baseline: &[&Group],
        period: Option<TimeRange>,
        cancellation: &Cancellation,
    ) -> Result<Self> {
        let groups = selection.iter().chain(baseline.iter().copied());
        let (labels, tables): (Vec<_>, Vec<_>) =
            groups.map(|(labels, summary)| (labels, &summary.shapes)).unzip();
        let mined = mine(&tables, cancellation)?;
        let free_text = find_free_text(&mined, &labels, selection.len(), cancellation)?;

        let selection = rows(selection.iter(), &mined);
        let baseline = rows(baseline.iter().copied(), &mined);
        let language = Language::new(&baseline, &selection, free_text, cancellation)?;
        let Tally { kinds, shapes, word_lines } = Tally::new(&selection, &baseline, &language, cancellation)?;

        let scale = Scale::new(&kinds, period.map(|period| time_ratio(period, &baseline)));
        let mut grades = Vec::with_capacity(selection.len());
        for row in &selection {
            cancellation.check()?;
            let line = language.line(row);
            grades.push(grade(&line, kinds[&line.kind()], shapes[&shape_key(row)], &language, &scale));
        }

        let has_failure = grades.contains(&Grade::Failure);
        let mut result = Self::default();
        for (row, grade) in selection.iter().zip(grades) {
            cancellation.check()?;
            // If there is no failure, slight changes are the most notable lines. Generalized shapes are not promoted,
            // because generalization itself may have changed them.
            let is_promoted = grade == Grade::Variant && !has_failure && !row.shape.is_generalized;
            result.add(row, if is_promoted { Grade::Notable } else { grade }, &word_lines);
        }

        if result.by_pattern.values().any(|grade| *grade > Grade::Ordinary) {
            // `get` needs only the lookup indexes of `mined`, which hold the text of each shape at most twice.
            result.mined = mined;
            result.mined.patterns = Vec::new();
            let rows = selection.iter().chain(&baseline);
            result.mined_bytes = rows.map(|row| ITEM_BYTES + 2 * row.shape.text.len()).sum();
        }
        Ok(result)
    }

    fn add(&mut self, row: &Row<'_>, grade: Grade, word_lines: &FxHashMap<&str, u64>) {
        self.lines += row.shape.extent.lines;
        self.bytes += row.shape.bytes;

        let known = if row.shape.is_generalized {
            self.by_pattern.entry((row.pattern, row.severity)).or_insert(grade)
        } else {
            self.by_shape.entry((shape_key(row), row.severity)).or_insert(grade)
        };
        *known = grade.max(*known);

        if grade >= Grade::Notable {
            let words = Words::new(row.shape.text).words.into_iter().map(|word| word.text);
            let rarest = words.min_by_key(|word| (word.len() < MIN_FILTER_WORD_BYTES, word_lines.get(word)));
            let word = rarest.map(str::to_owned);
            self.targets.push(Target { extent: row.shape.extent, is_failure: grade == Grade::Failure, word });
        }
    }

    /// Adds the lines that have one of `codes`. They can be anywhere in `selection`.
    pub(super) fn add_codes(&mut self, codes: Vec<Code>, selection: &[Group]) {
        let mut extent = Extent::default();
        for (_, summary) in selection {
            extent.merge(summary.extent);
        }

        for code in &codes {
            self.targets.push(Target { extent, is_failure: false, word: Some(code.value.to_string()) });
        }
        self.codes = codes;
    }

    /// Returns the estimated memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let words = self.targets.iter().filter_map(|target| target.word.as_ref());
        let items = self.by_shape.len() + self.by_pattern.len() + self.targets.len();
        self.mined_bytes + ITEM_BYTES * items + words.map(String::len).sum::<usize>()
    }

    /// Returns the grade of an entry of the selection.
    pub(super) fn get(&self, shaper: &mut Shaper, entry: &LogEntry) -> Grade {
        if codes::matches(&self.codes, &entry.line) {
            return Grade::Notable;
        }

        let severity = Severity::for_entry(entry);
        let shape = shaper.shape(&entry.line);
        if let Some(grade) = self.by_shape.get(&(severity.key(shape), severity)) {
            return *grade;
        }

        let pattern = self.mined.classify_shape(shape);
        self.by_pattern.get(&(pattern, severity)).copied().unwrap_or(Grade::Ordinary)
    }
}

/// The lines of both sides by kind and by shape.
#[derive(Default)]
struct Tally<'a> {
    kinds: FxHashMap<u64, Counts>,
    shapes: FxHashMap<u64, Counts>,
    /// The selection's lines by word.
    word_lines: FxHashMap<&'a str, u64>,
}

impl<'a> Tally<'a> {
    fn new(
        selection: &[Row<'a>],
        baseline: &[Row<'_>],
        language: &Language,
        cancellation: &Cancellation,
    ) -> Result<Self> {
        let mut tally = Self::default();
        for row in baseline {
            cancellation.check()?;
            let line = language.line(row);
            let counts =
                Counts { selection: 0, baseline: row.shape.extent.lines, is_failure: line.is_failure() };
            tally.add(row, &line, counts);
        }

        for row in selection {
            cancellation.check()?;
            let line = language.line(row);
            let counts =
                Counts { selection: row.shape.extent.lines, baseline: 0, is_failure: line.is_failure() };
            tally.add(row, &line, counts);
            for word in &line.words.words {
                *tally.word_lines.entry(word.text).or_default() += counts.selection;
            }
        }
        Ok(tally)
    }

    fn add(&mut self, row: &Row<'_>, line: &Line<'_>, counts: Counts) {
        self.kinds.entry(line.kind()).or_default().merge(counts);
        self.shapes.entry(shape_key(row)).or_default().merge(counts);
    }
}

fn rows<'a>(groups: impl Iterator<Item = &'a Group>, mined: &Mined) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    for (labels, summary) in groups {
        let severity = Severity::new(labels.get(LEVEL));
        for shape in summary.shapes.counts() {
            rows.push(Row { shape, severity, pattern: mined.classify_shape(shape.text.as_bytes()) });
        }
    }
    rows
}

fn shape_key(row: &Row<'_>) -> u64 {
    row.severity.key(row.shape.text.as_bytes())
}

/// Returns the length of `period` divided by the time span of the baseline's lines.
fn time_ratio(period: TimeRange, baseline: &[Row<'_>]) -> f64 {
    let mut extent = Extent::default();
    for row in baseline {
        extent.merge(row.shape.extent);
    }
    period.end.abs_diff(period.start) as f64 / extent.last.abs_diff(extent.first).max(1) as f64
}

fn grade(line: &Line<'_>, kind: Counts, shape: Counts, language: &Language, scale: &Scale) -> Grade {
    if line.words.message().is_empty() {
        Grade::Ordinary
    } else if kind.baseline == 0 {
        grade_new(line, &language.new_words(line))
    } else if scale.is_spike(kind) || scale.is_spike(shape) {
        if line.is_failure() { Grade::Failure } else { Grade::Notable }
    } else if line.severity == Severity::Error && kind.selection <= MAX_RARE_LINES {
        Grade::RareError
    } else {
        Grade::Ordinary
    }
}

/// Grades a line whose kind the baseline lacks.
fn grade_new(line: &Line<'_>, new_words: &[Word<'_>]) -> Grade {
    let unquoted = new_words.iter().filter(|word| !word.is_quoted).count();
    let is_new_message = unquoted >= MIN_NEW_WORDS.min(line.words.message().len());

    if line.severity != Severity::Error && line.words.is_verdict() {
        Grade::Variant
    } else if line.is_failure() || new_words.iter().any(|word| word.is_failure) {
        Grade::Failure
    } else if line.severity == Severity::Warning || is_new_message {
        Grade::Notable
    } else {
        Grade::Variant
    }
}
