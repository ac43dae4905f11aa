//! Ranks the patterns that differ between the two sides of a comparison.
//!
//! An array `[T; 2]` holds a value for each side: the selection, then the baseline. The sides are either two time
//! ranges of one query, or two queries, such as those of two runs of a job.
//!
//! 1. [`Growth`] estimates how the line count of an unchanged pattern scales from the baseline to the selection.
//! 2. [`Judge`] tests each pattern against that expectation.
//! 3. The score of a pattern combines its surprise, its kind of change and its log level.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use skald_diagnosis::is_stack_frame;
use skald_diagnosis::settings::is_hyperparameter;
use skald_model::{Labels, Timestamp};
use skald_patterns::{Extent, LineStats, Mined, MinedPattern};

use super::census::Census;
use super::statistics::{excess, significance, surprise};
use super::{BASELINE, Change, Difference, PatternChange, SELECTION, SettingChange, Side};
use crate::patterns::{LEVEL, Stats, filter};

/// A pattern with fewer lines on both sides together says little about their relative size.
const MIN_VOTING_LINES: f64 = 20.0;
/// More new shapes than this in one pattern are the values of a variable.
const MAX_NEW_VARIANTS: usize = 3;
/// New shapes are unremarkable if more than this fraction of the pattern's baseline lines have a unique shape. The
/// fraction estimates the probability that the next line has a new shape (the Good–Turing estimator).
const MAX_UNIQUE_FRACTION: f64 = 0.1;
/// The factor by which an error that began in the baseline must grow to be the only difference.
const MIN_LONE_GROWTH: f64 = 1.5;
/// At most this many rows with changed settings move to the top, so that they do not displace the errors.
const MAX_PROMOTED_ROWS: usize = 15;
/// The number of lines that a pattern must be expected to have to count as gone. Between time ranges, rare lines
/// come and go. Between runs, a missing "saved" is a finding.
const MIN_GONE_LINES_OVER_TIME: f64 = 3.0;
const MIN_GONE_LINES_BETWEEN_RUNS: f64 = 0.5;
/// What a level adds to a score.
const WARNING_SEVERITY: f64 = 2.0;
const ERROR_SEVERITY: f64 = 6.0;
const FATAL_SEVERITY: f64 = 7.0;

/// The result of [`rank`].
pub(super) struct Ranking<'a> {
    /// Most important first.
    pub(super) ranked: Vec<Ranked<'a>>,
    /// The ratio of the durations, if the sides differ only in time.
    pub(super) time_ratio: Option<f64>,
}

/// A pattern that differs.
pub(super) struct Ranked<'a> {
    /// The index in [`Mined::patterns`].
    pub(super) index: usize,
    change: Change,
    counts: Counts<'a>,
    expected_lines: f64,
    score: f64,
    settings: Vec<SettingChange>,
}

#[derive(Clone, Copy)]
struct Counts<'a> {
    lines: [f64; 2],
    /// The most frequent level in the selection, or else in the baseline.
    level: &'a str,
    /// The time of the first line in the baseline.
    first_seen: Option<Timestamp>,
}

/// The ratios of selection to baseline that a pattern can have although nothing about it has changed.
///
/// Most patterns follow the amount of work, which the median ratio of the shared patterns measures, whatever a
/// few of them do. Others follow the clock, such as heartbeats, or occur once per stream, such as a banner.
#[derive(Clone, Copy)]
struct Growth {
    low: f64,
    high: f64,
    /// The ratio of the durations, if the sides differ only in time.
    time: Option<f64>,
}

/// What the counts of a pattern are measured against.
struct Judge {
    growth: Growth,
    significance: f64,
    /// Errors are few, so testing them on their own takes less evidence.
    error_significance: f64,
    extents: [Extent; 2],
}

/// How the line count of a pattern deviates from the expected count.
struct Shift {
    change: Change,
    expected_lines: f64,
    surprise: f64,
}

/// The shapes of a pattern that the baseline lacks.
#[derive(Default)]
struct Variants<'a> {
    shapes: BTreeSet<&'a str>,
    lines: f64,
}

/// Returns the shapes of warnings and errors that the baseline lacks, but that a wildcard would hide among familiar
/// lines, such as a new cause of a known error.
pub(super) fn new_variants<'a>(sides: &'a [Side; 2], mined: &Mined) -> BTreeSet<&'a str> {
    let mut known = FxHashMap::<&str, u64>::default();
    for shape in sides[BASELINE].summaries().flat_map(|summary| summary.shapes.counts()) {
        *known.entry(shape.text).or_default() += shape.extent.lines;
    }

    let mut unique_lines = vec![0.0_f64; mined.patterns.len()];
    let unique = known.iter().filter(|(_, lines)| **lines == 1);
    for index in unique.filter_map(|(text, _)| mined.classify_shape(text.as_bytes())) {
        unique_lines[index] += 1.0;
    }

    let mut variants = BTreeMap::<usize, Variants<'a>>::new();
    for (labels, summary) in &sides[SELECTION].groups {
        if severity(labels.get(LEVEL).unwrap_or_default()) < WARNING_SEVERITY {
            continue;
        }
        for shape in summary.shapes.counts().filter(|shape| !known.contains_key(shape.text)) {
            let Some(index) = mined.classify_shape(shape.text.as_bytes()) else { continue };
            let found = variants.entry(index).or_default();
            found.shapes.insert(shape.text);
            found.lines += shape.extent.lines as f64;
        }
    }

    variants.retain(|index, Variants { shapes, lines }| {
        let [selected, baseline] = Counts::new(sides, &mined.patterns[*index]).lines;
        // If no line is familiar, the sides differ in a name, such as that of the run.
        let is_shared = baseline > 0.0 && *lines < selected;
        is_shared
            && shapes.len() <= MAX_NEW_VARIANTS
            && unique_lines[*index] <= MAX_UNIQUE_FRACTION * baseline
    });
    variants.into_values().flat_map(|variants| variants.shapes).collect()
}

/// Returns the patterns that differ, most important first. Both sides must have lines.
pub(super) fn rank<'a>(
    sides: &'a [Side; 2],
    mined: &Mined,
    mut settings: BTreeMap<usize, Vec<SettingChange>>,
) -> Ranking<'a> {
    let all: Vec<_> = mined.patterns.iter().map(|pattern| Counts::new(sides, pattern)).collect();
    let growth = Growth::new(sides, &all);
    let judge = Judge {
        growth,
        significance: significance(all.len()),
        error_significance: significance(all.iter().filter(|counts| counts.is_error()).count()),
        extents: sides.each_ref().map(Side::extent),
    };

    let mut ranked = Vec::new();
    for (index, counts) in all.into_iter().enumerate() {
        let settings = settings.remove(&index).unwrap_or_default();
        let [selected, baseline] = counts.lines;
        let shift = match judge.frequency(counts).or_else(|| judge.onset(counts)) {
            Some(shift) => shift,
            None if settings.is_empty() => continue,
            None => counts.shift(Change::Changed, selected / baseline),
        };
        ranked.push(Ranked {
            index,
            change: shift.change,
            counts,
            expected_lines: shift.expected_lines,
            score: shift.score(counts.level),
            settings,
        });
    }

    ranked.sort_by(|a, b| b.score.total_cmp(&a.score));
    if ranked.iter().all(|row| row.change == Change::Began) {
        // If nothing else differs, an error that seems to have begun is probably a burst, unless it has also grown.
        ranked.retain(|row| {
            row.counts.lines[SELECTION] > row.counts.lines[BASELINE] * growth.high * MIN_LONE_GROWTH
        });
    }
    if growth.time.is_none() {
        put_explanations_first(&mut ranked, mined);
    }
    Ranking { ranked, time_ratio: growth.time }
}

impl Shift {
    /// On this scale, a single new error ranks with thousands of additional ordinary lines.
    fn score(&self, level: &str) -> f64 {
        let bonus = match self.change {
            Change::New => 1.0 + severity(level),
            Change::More | Change::Began => severity(level),
            Change::Changed => 0.0,
            Change::Gone => -1.0,
            Change::Less => -2.0,
        };
        self.surprise.ln_1p() + bonus
    }
}

impl Judge {
    /// Tests whether a pattern is new, gone, or significantly more or less frequent than expected.
    fn frequency(&self, counts: Counts<'_>) -> Option<Shift> {
        let Growth { low, high, time } = self.growth;
        let [selected, baseline] = counts.lines;
        if baseline == 0.0 {
            return Some(counts.shift(Change::New, high));
        }
        if selected == 0.0 {
            let gone = counts.shift(Change::Gone, if time.is_some() { low } else { high });
            let min_expected =
                if time.is_some() { MIN_GONE_LINES_OVER_TIME } else { MIN_GONE_LINES_BETWEEN_RUNS };
            return (gone.expected_lines >= min_expected).then_some(gone);
        }

        let min_excess = if counts.is_error() { self.error_significance } else { self.significance };
        if excess(selected, baseline, high) >= min_excess {
            return Some(counts.shift(Change::More, high));
        }
        if excess(baseline, selected, 1.0 / low) >= self.significance {
            return Some(counts.shift(Change::Less, low));
        }
        None
    }

    /// People notice an incident after it has begun, so the end of their baseline often has its errors too. This
    /// compares the time since the first error with the time before.
    fn onset(&self, counts: Counts<'_>) -> Option<Shift> {
        let [selection, baseline] = self.extents;
        let gap = selection.first.saturating_sub(baseline.last);
        let is_sequence = self.growth.time.is_some()
            && baseline.first < selection.first
            && gap < baseline.last.saturating_sub(baseline.first);
        if !is_sequence || !counts.is_error() || counts.lines[SELECTION] < counts.lines[BASELINE] / 2.0 {
            return None;
        }

        let onset = counts.first_seen?.min(selection.first);
        let before = onset.abs_diff(baseline.first).max(1) as f64;
        let since = baseline.last.min(selection.first).abs_diff(onset) as f64
            + selection.last.abs_diff(selection.first) as f64;
        let surprise = surprise(counts.lines.iter().sum(), 0.0, since.max(1.0) / before);

        // An error that comes in bursts looks the same, so this ranks below a few lines of a new one.
        let shift = Shift { change: Change::Began, expected_lines: 0.0, surprise: 2.0 * surprise.ln_1p() };
        (surprise >= self.error_significance).then_some(shift)
    }
}

/// Reorders the comparison of two runs. Stack frames move to the end. Changed settings, which may explain a failure,
/// move to the front, but stay behind a top-ranked new pattern, which usually is the failure itself.
fn put_explanations_first(ranked: &mut [Ranked<'_>], mined: &Mined) {
    ranked.sort_by_cached_key(|row| {
        let example = mined.patterns[row.index].stats.iter().find_map(|(_, stats)| stats.examples.first());
        row.settings.is_empty()
            && example.is_some_and(|example| is_stack_frame(&String::from_utf8_lossy(&example.line)))
    });

    let mut changed: Vec<_> = ranked.iter().filter(|row| !row.settings.is_empty()).collect();
    changed.sort_by_key(|row| !is_hyperparameter(&row.settings[0].name));
    let promoted: Vec<_> = changed.iter().take(MAX_PROMOTED_ROWS).map(|row| row.index).collect();

    let movable = match ranked {
        [first, rest @ ..] if first.change == Change::New => rest,
        all => all,
    };
    movable.sort_by_key(|row| promoted.iter().position(|index| *index == row.index).unwrap_or(usize::MAX));
}

fn severity(level: &str) -> f64 {
    match &*level.to_ascii_lowercase() {
        "critical" | "fatal" | "panic" => FATAL_SEVERITY,
        "error" | "err" => ERROR_SEVERITY,
        "warn" | "warning" => WARNING_SEVERITY,
        _ => 0.0,
    }
}

impl Ranked<'_> {
    pub(super) fn describe(&self, sides: &[Side; 2], mined: &Mined, census: &Census) -> PatternChange {
        let pattern = &mined.patterns[self.index];
        let side = self.change.side();
        let text = pattern.pattern.to_string();
        let stages = filter(pattern);
        let difference =
            Difference::new(sides, self.change, self.counts.lines, |query| format!("{query} {stages}"));

        let mut labels = census.origin(side, self.index, self.counts.lines[side], &text);
        labels.retain(|label| self.settings.iter().all(|setting| setting.name != label.name));
        PatternChange {
            level: self.counts.level.to_owned(),
            difference,
            // An empty sum is -0.0.
            expected_lines: (self.expected_lines.abs() * 100.0).round() / 100.0,
            labels,
            examples: Stats::new(groups(sides, pattern, side).map(|(_, stats)| stats)).examples,
            pattern: text,
            settings: self.settings.clone(),
        }
    }
}

/// Returns the groups of one side that have lines of `pattern`.
pub(super) fn groups<'a, 'p>(
    sides: &'a [Side; 2],
    pattern: &'p MinedPattern,
    side: usize,
) -> impl Iterator<Item = (&'a Labels, &'p LineStats)> {
    // `pattern.stats` numbers the groups of both sides consecutively, starting with those of the selection.
    let first = if side == SELECTION { 0 } else { sides[SELECTION].groups.len() };
    let groups = &sides[side].groups;
    pattern.stats.iter().filter_map(move |(table, stats)| {
        let (labels, _) = groups.get(table.checked_sub(first)?)?;
        Some((labels, stats))
    })
}

impl<'a> Counts<'a> {
    fn new(sides: &'a [Side; 2], pattern: &MinedPattern) -> Self {
        let lines = [SELECTION, BASELINE]
            .map(|side| groups(sides, pattern, side).map(|(_, stats)| stats.extent.lines as f64).sum());
        let first_seen = groups(sides, pattern, BASELINE).map(|(_, stats)| stats.extent.first).min();

        let largest = [SELECTION, BASELINE]
            .into_iter()
            .find_map(|side| groups(sides, pattern, side).max_by_key(|(_, stats)| stats.extent.lines));
        let level = largest.and_then(|(labels, _)| labels.get(LEVEL)).unwrap_or("unknown");
        Self { lines, level, first_seen }
    }

    fn is_error(self) -> bool {
        severity(self.level) >= ERROR_SEVERITY
    }

    /// `ratio` is the expected ratio of the selection's lines to the baseline's.
    fn shift(self, change: Change, ratio: f64) -> Shift {
        let [selected, baseline] = self.lines;
        Shift { change, expected_lines: baseline * ratio, surprise: surprise(selected, baseline, ratio) }
    }
}

impl Growth {
    fn new(sides: &[Side; 2], patterns: &[Counts<'_>]) -> Self {
        let [selection, baseline] = sides;
        // All quantities here are ratios of the selection to the baseline.
        let lifetime = lifetime_nanos(selection) / lifetime_nanos(baseline);
        let volume = selection.extent().lines as f64 / baseline.extent().lines as f64;

        if selection.log == baseline.log {
            let length = selection.seconds() / baseline.seconds();
            let work = work_ratio(patterns, length);
            // The sides are two time ranges. A range can begin before the first line or end in the future, so the time
            // between the first and last line replaces its length if that agrees better with the amount of work.
            let is_partial = (lifetime / work).ln().abs() < (length / work).ln().abs();
            let time = if is_partial { lifetime } else { length };
            return Self { low: work.min(time), high: work.max(time), time: Some(time) };
        }

        let selected_streams = streams(selection);
        let baseline_streams = streams(baseline);
        if selected_streams.is_disjoint(&baseline_streams) {
            // The sides are different streams, such as two runs.
            let streams = selected_streams.len() as f64 / baseline_streams.len() as f64;
            let work = work_ratio(patterns, streams);
            // The lifetime of a few lines is arbitrary, so it counts only as far as the volume agrees.
            let time = (streams * lifetime).clamp(streams.min(volume), streams.max(volume));
            return Self { low: work.min(streams).min(time), high: work.max(streams).max(time), time: None };
        }

        // The sides are different queries that share streams.
        let work = work_ratio(patterns, volume);
        Self { low: work, high: work, time: None }
    }
}

fn lifetime_nanos(side: &Side) -> f64 {
    let extent = side.extent();
    extent.last.abs_diff(extent.first).max(1) as f64
}

fn streams(side: &Side) -> BTreeSet<Labels> {
    side.summaries().flat_map(|summary| summary.sample.streams().into_keys()).collect()
}

/// Returns the median ratio of the patterns that both sides have, or `prior` if there are none. With an even number
/// of ratios, returns the value between the two middle ones that is closest to `prior`.
fn work_ratio(patterns: &[Counts<'_>], prior: f64) -> f64 {
    let mut ratios = Vec::new();
    let mut selected_total = 0.0;
    let mut baseline_total = 0.0;
    for counts in patterns {
        let [selected, baseline] = counts.lines;
        // Errors are left out, because a rise in all errors must be reported, not mistaken for more work.
        if counts.is_error() || selected == 0.0 || baseline == 0.0 {
            continue;
        }

        selected_total += selected;
        baseline_total += baseline;
        if selected + baseline >= MIN_VOTING_LINES {
            ratios.push(selected / baseline);
        }
    }

    if ratios.is_empty() {
        return if baseline_total > 0.0 { selected_total / baseline_total } else { prior };
    }
    ratios.sort_by(f64::total_cmp);
    prior.clamp(ratios[(ratios.len() - 1) / 2], ratios[ratios.len() / 2])
}
