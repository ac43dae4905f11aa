//! Ranks the patterns that differ between the sides.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use skald_model::Labels;
use skald_patterns::{LineStats, Mined, MinedPattern};

use super::census::Census;
use super::statistics::{excess, significance, surprise};
use super::{BASELINE, Change, Difference, PatternChange, SELECTION, SettingChange, Side};
use crate::patterns::{LEVEL, Stats, filter};

/// A pattern with fewer lines on both sides together says little about their relative size.
const MIN_VOTING_LINES: f64 = 20.0;
/// More new shapes than this in one pattern are the values of a variable.
const MAX_NEW_VARIANTS: usize = 3;
/// So are any, if more than this fraction of the pattern's baseline lines have a shape of their own. It estimates
/// the probability that the next line has a new shape (the Good–Turing estimator).
const MAX_UNIQUE_FRACTION: f64 = 0.1;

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
}

/// The ratios of selection to baseline that a pattern can have although nothing about it has changed.
///
/// Most patterns follow the amount of work, which the median ratio of the shared patterns measures, whatever a
/// few of them do. Others follow the clock, such as heartbeats, or occur once per stream, such as a banner.
#[derive(Clone, Copy)]
pub(super) struct Growth {
    low: f64,
    high: f64,
    /// The ratio of the durations, if the sides differ only in time.
    pub(super) time: Option<f64>,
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
    let mut variants = BTreeMap::<usize, (BTreeSet<&'a str>, f64)>::new();
    for (labels, summary) in &sides[SELECTION].groups {
        if severity(labels.get(LEVEL).unwrap_or_default()) > 0.0 {
            for shape in summary.shapes.counts().filter(|shape| !known.contains_key(shape.text)) {
                let Some(index) = mined.classify_shape(shape.text.as_bytes()) else { continue };
                let (shapes, lines) = variants.entry(index).or_default();
                shapes.insert(shape.text);
                *lines += shape.extent.lines as f64;
            }
        }
    }
    variants.retain(|index, (shapes, lines)| {
        let [selected, baseline] = Counts::new(sides, &mined.patterns[*index]).lines;
        // If no line is familiar, the sides differ in a name, such as that of the run.
        let is_shared = baseline > 0.0 && *lines < selected;
        is_shared
            && shapes.len() <= MAX_NEW_VARIANTS
            && unique_lines[*index] <= MAX_UNIQUE_FRACTION * baseline
    });
    variants.into_values().flat_map(|(shapes, _)| shapes).collect()
}

/// Returns the patterns that differ, most important first. Both sides must have lines.
pub(super) fn rank<'a>(
    sides: &'a [Side; 2],
    mined: &Mined,
    mut settings: BTreeMap<usize, Vec<SettingChange>>,
) -> (Vec<Ranked<'a>>, Growth) {
    let all: Vec<_> = mined.patterns.iter().map(|pattern| Counts::new(sides, pattern)).collect();
    let (growth, significance) = (Growth::new(sides, &all), significance(all.len()));
    let judge = |(index, counts): (usize, Counts<'a>)| {
        let [selected, baseline] = counts.lines;
        let settings = settings.remove(&index).unwrap_or_default();
        let (change, ratio) = if baseline == 0.0 {
            (Change::New, growth.high)
        } else if selected == 0.0 {
            // Between time ranges, rare lines come and go. Between runs, a missing "saved" is a finding.
            let (ratio, min_expected) =
                if growth.time.is_some() { (growth.low, 3.0) } else { (growth.high, 0.5) };
            (baseline * ratio >= min_expected).then_some((Change::Gone, ratio))?
        } else if excess(selected, baseline, growth.high) >= significance {
            (Change::More, growth.high)
        } else if excess(baseline, selected, 1.0 / growth.low) >= significance {
            (Change::Less, growth.low)
        } else {
            (!settings.is_empty()).then_some((Change::Changed, selected / baseline))?
        };
        // On this scale, a single new error ranks with thousands of additional ordinary lines.
        let bonus = match change {
            Change::New => 1.0 + severity(counts.level),
            Change::More => severity(counts.level),
            Change::Changed => 0.0,
            Change::Gone => -1.0,
            Change::Less => -2.0,
        };
        let score = surprise(selected, baseline, ratio).ln_1p() + bonus;
        Some(Ranked { index, change, counts, expected_lines: baseline * ratio, score, settings })
    };
    let mut ranked: Vec<_> = all.into_iter().enumerate().filter_map(judge).collect();
    ranked.sort_by(|a, b| b.score.total_cmp(&a.score));
    (ranked, growth)
}

const ERROR_SEVERITY: f64 = 6.0;

fn severity(level: &str) -> f64 {
    match &*level.to_ascii_lowercase() {
        "critical" | "fatal" | "panic" => ERROR_SEVERITY + 1.0,
        "error" | "err" => ERROR_SEVERITY,
        "warn" | "warning" => 2.0,
        _ => 0.0,
    }
}

impl Ranked<'_> {
    pub(super) fn describe(&self, sides: &[Side; 2], mined: &Mined, census: &Census) -> PatternChange {
        let (pattern, side) = (&mined.patterns[self.index], self.change.side());
        let (text, stages) = (pattern.pattern.to_string(), filter(pattern));
        let narrow = |query: &str| format!("{query} {stages}");
        let mut labels = census.origin(side, self.index, self.counts.lines[side], &text);
        labels.retain(|label| self.settings.iter().all(|setting| setting.name != label.name));
        PatternChange {
            level: self.counts.level.to_owned(),
            difference: Difference::new(sides, self.change, self.counts.lines, narrow),
            expected_lines: (self.expected_lines * 100.0).round() / 100.0,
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
    let first = if side == SELECTION { 0 } else { sides[SELECTION].groups.len() };
    let groups = &sides[side].groups;
    pattern
        .stats
        .iter()
        .filter_map(move |(table, stats)| Some((&groups.get(table.checked_sub(first)?)?.0, stats)))
}

impl<'a> Counts<'a> {
    fn new(sides: &'a [Side; 2], pattern: &MinedPattern) -> Self {
        let lines = |side| groups(sides, pattern, side).map(|(_, stats)| stats.extent.lines as f64).sum();
        let largest = |side| groups(sides, pattern, side).max_by_key(|(_, stats)| stats.extent.lines);
        let level =
            largest(SELECTION).or_else(|| largest(BASELINE)).and_then(|(labels, _)| labels.get(LEVEL));
        Self { lines: [SELECTION, BASELINE].map(lines), level: level.unwrap_or("unknown") }
    }
}

impl Growth {
    fn new(sides: &[Side; 2], patterns: &[Counts<'_>]) -> Self {
        let ratio = |measure: &dyn Fn(&Side) -> f64| measure(&sides[SELECTION]) / measure(&sides[BASELINE]);
        let lifetime = ratio(&|side| side.extent().last.abs_diff(side.extent().first).max(1) as f64);
        // Errors do not vote: if they all multiply, that is the finding.
        let ordinary = || patterns.iter().filter(|counts| severity(counts.level) < ERROR_SEVERITY);
        if sides[SELECTION].log == sides[BASELINE].log {
            let length = ratio(&Side::seconds);
            let work = median_ratio(ordinary(), length).unwrap_or(length);
            // A range can begin before the first line or end in the future.
            let is_partial = (lifetime / work).ln().abs() < (length / work).ln().abs();
            let time = if is_partial { lifetime } else { length };
            return Self { low: work.min(time), high: work.max(time), time: Some(time) };
        }
        let [selected, others]: [BTreeSet<Labels>; 2] = sides
            .each_ref()
            .map(|side| side.summaries().flat_map(|summary| summary.sample.streams().into_keys()).collect());
        if selected.is_disjoint(&others) {
            let streams = selected.len() as f64 / others.len() as f64;
            let work = median_ratio(ordinary(), streams).unwrap_or(streams);
            // The lifetime of a few lines is arbitrary, so it counts only as far as the volume agrees.
            let volume = ratio(&|side| side.extent().lines as f64);
            let time = (streams * lifetime).clamp(streams.min(volume), streams.max(volume));
            return Self { low: work.min(streams).min(time), high: work.max(streams).max(time), time: None };
        }
        let volume = ratio(&|side| side.extent().lines as f64);
        let work = median_ratio(ordinary(), volume).unwrap_or(volume);
        Self { low: work, high: work, time: None }
    }
}

/// Returns the median ratio of the patterns that both sides have. Between two medians, it is closest to `prior`.
fn median_ratio<'a>(patterns: impl Iterator<Item = &'a Counts<'a>>, prior: f64) -> Option<f64> {
    let shared: Vec<_> = patterns.map(|counts| counts.lines).filter(|[a, b]| *a > 0.0 && *b > 0.0).collect();
    let voters = shared.iter().filter(|[a, b]| a + b >= MIN_VOTING_LINES);
    let mut ratios: Vec<_> = voters.map(|[a, b]| a / b).collect();
    if ratios.is_empty() {
        let [a, b] = shared.into_iter().reduce(|sum, [a, b]| [sum[0] + a, sum[1] + b])?;
        return Some(a / b);
    }
    ratios.sort_by(f64::total_cmp);
    Some(prior.clamp(ratios[(ratios.len() - 1) / 2], ratios[ratios.len() / 2]))
}
