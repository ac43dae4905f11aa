//! Finds the settings and versions in which two runs differ.
//!
//! Shapes mask values, so counts do not show such changes. Most values that differ between two runs are IDs or
//! measurements, so the rules prefer missing a setting to reporting one of those.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::Regex;
use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{Cancellation, Result};
use skald_patterns::{Mined, Shaper};

use super::patterns::groups;
use super::{BASELINE, SELECTION, SettingChange, Side};

/// A shape is rare if it has at most this many lines, or two for each stream.
const MAX_RARE_LINES: u64 = 8;
/// Longer lines are skipped.
const MAX_LINE_BYTES: usize = 16 << 10;
/// The maximum number of changes in one pattern.
const MAX_CHANGES: usize = 20;
/// Words in the names of IDs, addresses, times and measurements.
const NOT_SETTINGS: &str = "id pid tid uid uuid hash seed run job task attempt rank worker device gpu user pod node \
    host hostname ip addr address port dir path file line ts time timestamp date day took elapsed duration latency \
    eta ms s sec secs seconds minutes loss acc accuracy score ppl perplexity reward norm mean avg throughput speed \
    mem memory free used usage util available allocated bytes count total";

static OTHER_WORDS: LazyLock<FxHashSet<&str>> = LazyLock::new(|| NOT_SETTINGS.split(' ').collect());
static VERSION: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^v?[0-9]{1,2}\.[0-9]{1,2}\.[0-9]{1,3}(\.?[a-z+-].*)?$"));
/// A choice such as `adamw` or `bf16`.
static CHOICE: LazyLock<Regex> = LazyLock::new(|| regex("^[A-Za-z][A-Za-z_]{1,19}[0-9]{0,2}$"));

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// The only value that a name has on one side.
struct Value {
    text: String,
    /// Whether it is a number from the second half of the run, which is when results are logged.
    is_late_number: bool,
}

/// Returns the changes by index in [`Mined::patterns`].
pub(super) fn changes(
    sides: &[Side; 2],
    mined: &Mined,
    cancellation: &Cancellation,
) -> Result<BTreeMap<usize, Vec<SettingChange>>> {
    let mut baseline = values(sides, BASELINE, mined, cancellation)?;
    let mut changes = BTreeMap::<_, Vec<_>>::new();
    for (key, value) in values(sides, SELECTION, mined, cancellation)? {
        if let (Some(new), Some(Some(old))) = (value, baseline.remove(&key))
            && new.text != old.text
            && !(new.is_late_number && old.is_late_number)
        {
            let (list, name) = (changes.entry(key.0).or_default(), key.1);
            if list.len() < MAX_CHANGES {
                list.push(SettingChange { name, value: new.text, baseline_value: old.text });
            }
        }
    }
    Ok(changes)
}

/// Returns the values in the rare examples and sampled lines of a side, by pattern and name. A name that has
/// several values, or one that is no setting, has `None`.
fn values(
    sides: &[Side; 2],
    index: usize,
    mined: &Mined,
    cancellation: &Cancellation,
) -> Result<BTreeMap<(usize, String), Option<Value>>> {
    let (side, extent) = (&sides[index], sides[index].extent());
    let streams = side.summaries().map(|summary| summary.sample.streams().len() as u64).max();
    let max_lines = MAX_RARE_LINES.max(2 * streams.unwrap_or(0));
    let mut counts = FxHashMap::<&[u8], u64>::default();
    for shape in side.summaries().flat_map(|summary| summary.shapes.counts()) {
        *counts.entry(shape.text.as_bytes()).or_default() += shape.extent.lines;
    }
    let stats = |pattern: usize| groups(sides, &mined.patterns[pattern], index).map(|(_, stats)| stats);
    let examples = (0..mined.patterns.len()).flat_map(|pattern| {
        let examples = stats(pattern).flat_map(|stats| &stats.examples);
        examples.map(move |example| (Some(pattern), example.timestamp, &example.line))
    });
    let sampled = side.summaries().flat_map(|summary| summary.sample.entries());
    let (mut values, mut shaper) = (BTreeMap::<_, Option<Value>>::new(), Shaper::default());
    for (pattern, timestamp, line) in examples.chain(sampled.map(|e| (None, e.timestamp, &e.line))) {
        cancellation.check()?;
        let shape = shaper.shape(line);
        let Some(pattern) = pattern.or_else(|| mined.classify_shape(shape)) else { continue };
        let count = counts.get(shape).copied();
        let lines = count.unwrap_or_else(|| stats(pattern).map(|stats| stats.extent.lines).sum());
        if lines > max_lines || line.len() > MAX_LINE_BYTES {
            continue;
        }
        let mut line = String::from_utf8_lossy(line);
        if count.is_none() {
            // The example is truncated, possibly within a value.
            line = line.rsplit_once([' ', ',']).unwrap_or_default().0.to_owned().into();
        }
        let is_late = timestamp.abs_diff(extent.first) > extent.last.abs_diff(timestamp);
        for (name, text, is_setting) in named_values(&line) {
            let is_late_number = is_late && text.parse::<f64>().is_ok();
            let value = values
                .entry((pattern, name.to_owned()))
                .or_insert_with(|| Some(Value { text: text.to_owned(), is_late_number }));
            value.take_if(|value| !is_setting || value.text != text);
        }
    }
    Ok(values)
}

/// Returns the assignments and versions in `line`, and whether each looks like a setting.
fn named_values(line: &str) -> Vec<(&str, &str, bool)> {
    let words: Vec<_> = words(line).collect();
    // A bare colon is part of a time, an address or a source location.
    let assigns = |gap: &str| gap != ":" && matches!(gap.trim_matches([' ', '"', '\'']), "=" | ":");
    let mut found = Vec::new();
    for (index, pair) in words.windows(2).enumerate() {
        let ([name, gap], [value, after]) = (pair[0], pair[1]);
        let (lowercase, value) = (name.to_ascii_lowercase(), value.trim_end_matches('.'));
        let is_numeric = value.starts_with(|first: char| first.is_ascii_digit());
        if is_numeric && matches!(&*lowercase, "step" | "global_step" | "epoch" | "iter" | "iteration") {
            // The line reports progress.
            return Vec::new();
        }
        if (value.contains('.') && VERSION.is_match(value)) || (is_numeric && lowercase.ends_with("version"))
        {
            found.push((name, value, true));
        } else if assigns(gap) && name.contains(|letter: char| letter.is_ascii_alphabetic()) {
            let is_other = |word: &str| OTHER_WORDS.contains(word);
            let is_excluded = lowercase.split(['_', '.', '/', '-']).any(is_other) || name.ends_with("Id");
            // A unit or prose follows.
            let continues = after == " " && words.get(index + 2).is_some_and(|[_, gap]| !assigns(gap));
            let is_whole = !(after.starts_with([':', '=', '(']) || (continues && gap.contains(':')));
            found.push((
                name,
                value,
                !is_excluded && is_whole && (is_round(value) || CHOICE.is_match(value)),
            ));
        }
    }
    found
}

/// Returns each word of `line` with the text up to the next.
fn words(line: &str) -> impl Iterator<Item = [&str; 2]> {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || b"_.+/%-".contains(&byte);
    let length = move |text: &str, of_word| text.bytes().take_while(|byte| is_word(*byte) == of_word).count();
    let mut rest = &line[length(line, false)..];
    std::iter::from_fn(move || {
        let (word, after) = rest.split_at(length(rest, true));
        let gap;
        (gap, rest) = after.split_at(length(after, false));
        (!word.is_empty()).then_some([word, gap])
    })
}

/// Returns `true` for a number that a person would choose, such as `3e-05` or `4096`.
fn is_round(text: &str) -> bool {
    let digits = text.split(['e', 'E']).next().unwrap_or(text).replace(['.', '-', '+'], "");
    text.parse::<f64>()
        .is_ok_and(|number| digits.trim_matches('0').len() <= 3 || (number < 1e7 && number % 256.0 == 0.0))
}
