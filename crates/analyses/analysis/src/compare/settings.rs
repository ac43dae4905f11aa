//! Finds the settings and versions in which two runs differ, such as `lr=0.1` and `lr=0.01`.
//!
//! Both lines have the same shape, so comparing counts misses the change. This module collects the assignments
//! in the rare lines of each run, and reports names whose single value differs.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use skald_diagnosis::is_stack_frame;
use skald_diagnosis::settings::{Assignment, assignments, is_hyperparameter};
use skald_model::{Cancellation, Result, Timestamp};
use skald_patterns::{Mined, Shaper};

use super::patterns::groups;
use super::{BASELINE, SELECTION, SettingChange, Side};

/// The number of lines at the start of a run that are all searched.
pub(super) const HEAD_LINES: usize = 2000;
/// A shape is rare if it has at most this many lines, or two for each stream.
const MAX_RARE_LINES: u64 = 8;
/// The maximum number of changes in one pattern.
const MAX_CHANGES: usize = 20;

/// The values of each name.
type Values = BTreeMap<String, ValueByPattern>;
/// The value of one name by pattern index. It is `None` if the name is disqualified in that pattern, because it has
/// several values there or is not a setting.
type ValueByPattern = BTreeMap<usize, Option<Value>>;

struct Value {
    text: String,
    /// Whether it is a number from the second half of the run, which is when results are logged.
    is_late_number: bool,
}

impl Value {
    fn new(assignment: Assignment<'_>, is_late: bool) -> Self {
        let is_late_number =
            is_late && !is_hyperparameter(assignment.name) && assignment.value.parse::<f64>().is_ok();
        Self { text: assignment.value.to_owned(), is_late_number }
    }

    /// Returns `true` if the values differ, and are not both results.
    fn is_change_from(&self, old: &Self) -> bool {
        self.text != old.text && !(self.is_late_number && old.is_late_number)
    }
}

/// A line in which settings are searched.
struct Candidate<'a> {
    timestamp: Timestamp,
    line: &'a [u8],
    /// If the line is the example of a pattern, the index of that pattern. Examples may be truncated.
    example_of: Option<usize>,
}

/// Returns the changes by index in [`Mined::patterns`]. Each is listed once, and hyperparameters come first.
pub(super) fn changes(
    sides: &[Side; 2],
    mined: &Mined,
    cancellation: &Cancellation,
) -> Result<BTreeMap<usize, Vec<SettingChange>>> {
    let baseline = values(sides, BASELINE, mined, cancellation)?;
    let selection = values(sides, SELECTION, mined, cancellation)?;

    let mut changes = BTreeMap::<_, Vec<_>>::new();
    for (name, by_pattern) in &selection {
        let Some(before) = baseline.get(name) else { continue };
        let mut seen = BTreeSet::new();
        for (pattern, new) in by_pattern {
            if let Some(new) = new
                && let Some(old) = counterpart(name, *pattern, by_pattern, before)
                && new.is_change_from(old)
                && seen.insert(&new.text)
            {
                let change = SettingChange {
                    name: name.clone(),
                    value: new.text.clone(),
                    baseline_value: old.text.clone(),
                };
                changes.entry(*pattern).or_default().push(change);
            }
        }
    }

    for list in changes.values_mut() {
        list.sort_by_key(|change| !is_hyperparameter(&change.name));
        list.truncate(MAX_CHANGES);
    }
    Ok(changes)
}

/// Returns the baseline's value to compare with that of `name` in `pattern`.
fn counterpart<'a>(
    name: &str,
    pattern: usize,
    selection: &ValueByPattern,
    baseline: &'a ValueByPattern,
) -> Option<&'a Value> {
    if let Some(value) = baseline.get(&pattern) {
        return value.as_ref();
    }

    // Adding a setting to a line changes its pattern, so a distinctive name is also looked up in other patterns.
    let is_specific = name.contains('_') || is_hyperparameter(name);
    if is_specific && only_value(selection).is_some() { only_value(baseline) } else { None }
}

fn only_value(by_pattern: &ValueByPattern) -> Option<&Value> {
    let mut values = by_pattern.values().flatten();
    let first = values.next()?;
    values.all(|value| value.text == first.text).then_some(first)
}

/// Collects the assignments of the side at `index`.
fn values(sides: &[Side; 2], index: usize, mined: &Mined, cancellation: &Cancellation) -> Result<Values> {
    let side = &sides[index];
    let extent = side.extent();
    let streams = side.summaries().map(|summary| summary.sample.streams().len() as u64).max();
    let max_lines = MAX_RARE_LINES.max(2 * streams.unwrap_or(0));
    let counts = lines_by_shape(side);

    let mut values = Values::new();
    let mut shaper = Shaper::default();
    for Candidate { timestamp, line, example_of } in candidates(sides, index, mined) {
        cancellation.check()?;
        let shape = shaper.shape(line);
        let Some(pattern) = example_of.or_else(|| mined.classify_shape(shape)) else { continue };
        let count = counts.get(shape).copied();
        let lines = count.unwrap_or_else(|| {
            groups(sides, &mined.patterns[pattern], index).map(|(_, stats)| stats.extent.lines).sum()
        });

        let line = String::from_utf8_lossy(line);
        let is_truncated = example_of.is_some() && count.is_none();
        let line = if is_truncated { without_last_word(&line) } else { &line };
        let is_late = timestamp.abs_diff(extent.first) > extent.last.abs_diff(timestamp);
        for found in assignments(line) {
            // Hyperparameters may be frequent, because every worker logs them. Stack frames are skipped, because the
            // keyword arguments in their source code look like assignments.
            let is_too_frequent = lines > max_lines && !is_hyperparameter(found.name);
            if is_too_frequent || (line.contains('(') && is_stack_frame(line)) {
                continue;
            }

            let by_pattern = values.entry(found.name.to_owned()).or_default();
            let value = by_pattern.entry(pattern).or_insert_with(|| Some(Value::new(found, is_late)));
            // A second value, or one that is not a setting, disqualifies the name in this pattern for good.
            value.take_if(|value| !found.is_setting || value.text != found.value);
        }
    }
    Ok(values)
}

fn lines_by_shape(side: &Side) -> FxHashMap<&[u8], u64> {
    let mut counts = FxHashMap::default();
    for shape in side.summaries().flat_map(|summary| summary.shapes.counts()) {
        *counts.entry(shape.text.as_bytes()).or_default() += shape.extent.lines;
    }
    counts
}

fn without_last_word(line: &str) -> &str {
    line.rsplit_once([' ', ',']).map_or("", |(start, _)| start)
}

/// Returns the first lines, the examples and the sample of a side.
fn candidates<'a>(sides: &'a [Side; 2], index: usize, mined: &'a Mined) -> Vec<Candidate<'a>> {
    let side = &sides[index];
    let mut lines = Vec::new();
    for entry in &side.head {
        lines.push(Candidate { timestamp: entry.timestamp, line: &entry.line, example_of: None });
    }

    for (position, pattern) in mined.patterns.iter().enumerate() {
        let examples = groups(sides, pattern, index).flat_map(|(_, stats)| &stats.examples);
        lines.extend(examples.map(|example| Candidate {
            timestamp: example.timestamp,
            line: &example.line,
            example_of: Some(position),
        }));
    }

    for entry in side.summaries().flat_map(|summary| summary.sample.entries()) {
        lines.push(Candidate { timestamp: entry.timestamp, line: &entry.line, example_of: None });
    }
    lines
}
