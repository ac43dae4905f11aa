//! Finds codes in plain text, such as an HTTP status or an exit code, that set the selection apart.
//!
//! Patterns mask numbers, and no parser extracts them from plain text. This module therefore treats each integer
//! in a sampled line as the value of an unnamed field. The tokens before the integer, its *context*, identify that
//! field. For example, `worker exited with code 137` has the value 137 in the context `with code`.
//!
//! The *usual* value of a context is the one in most of the baseline's lines. Other values are reported if they are
//! significantly more frequent in the selection. An array `[T; 2]` has a value for the selection and the baseline.

use std::collections::BTreeMap;

use bytes::Bytes;
use skald_logql::syntax::quote;
use skald_model::{Cancellation, Result};

use super::census::Runner;
use super::fields::ScoredRow;
use super::statistics::{Estimate, enrichment, sample_weights, significance, weighted_enrichment};
use super::{BASELINE, Change, Difference, FieldChange, SELECTION, Side};

const MAX_CONTEXTS: usize = 10_000;
const MAX_CONTEXT_TOKENS: usize = 6;
const MAX_CONTEXT_BYTES: usize = 200;
/// A context with more values holds IDs or measurements.
const MAX_VALUES: usize = 20;
/// A context needs this many sampled lines in the baseline to have a usual value.
const MIN_BASELINE_LINES: usize = 20;
/// The length of an HTTP status. Longer numbers are quantities.
const STATUS_DIGITS: usize = 3;
const HTTP_OK: i64 = 200;
/// A context holds indexes, not codes, if this many consecutive integers after its usual value also occur.
const INDEX_SUCCESSORS: i64 = 3;
/// The placeholder in a context for a token that contains a digit or a slash.
const VARIABLE: &str = "<_>";
/// The punctuation that a number may have before and after it.
const OPENERS: [char; 2] = ['(', '['];
const CLOSERS: [char; 7] = [')', ']', ',', '.', ';', ':', '"'];
const UNITS: &str = "ns us µs ms s sec secs seconds min minutes b bytes kb kib mb mib gb gib %";
const MONTHS: &str = "jan feb mar apr may jun jul aug sep oct nov dec january february march april june july \
                      august september october november december";

/// An integer in a line.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Number {
    context: String,
    value: i64,
}

/// What an integer looks like, judging by its length and its neighbors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Appearance {
    Code,
    /// A measurement, or a part of a date.
    Quantity,
}

/// The numbers of one context.
#[derive(Default)]
struct Counts {
    /// The lines of each value. Counting stops once there are more than [`MAX_VALUES`] values.
    values: BTreeMap<i64, [Estimate; 2]>,
    totals: [Estimate; 2],
    /// How many numbers were sampled in the baseline.
    sampled: usize,
    /// How many of those numbers look like quantities.
    quantities: usize,
}

/// Returns the codes that stand out as rows of a report.
pub(super) fn rows(sides: &[Side; 2], cancellation: &Cancellation) -> Result<Vec<ScoredRow>> {
    let mut contexts = BTreeMap::new();
    for side in [BASELINE, SELECTION] {
        count_numbers(sides, side, &mut contexts, cancellation)?;
    }

    let is_same_query = sides[SELECTION].log == sides[BASELINE].log;
    let is_baseline_complete = !sides[BASELINE].is_sampled();
    let significance = significance(contexts.values().map(|counts| counts.values.len()).sum());

    let mut rows = Vec::new();
    for (context, counts) in &contexts {
        let totals = counts.totals.map(|total| total.lines);
        let was_constant = is_baseline_complete && counts.has_one_baseline_value();
        for value in counts.unusual_values(is_same_query) {
            let hits = counts.values[&value];
            let lines = hits.map(|hits| hits.lines);
            let surprise = weighted_enrichment(lines, totals, sample_weights(hits, counts.totals));
            if was_constant || surprise >= significance {
                rows.push(ScoredRow {
                    score: enrichment(lines, totals),
                    row: describe(sides, context, value, lines),
                });
            }
        }
    }
    Ok(rows)
}

/// Counts the numbers in the samples of one side. Only the baseline adds contexts.
fn count_numbers(
    sides: &[Side; 2],
    side: usize,
    contexts: &mut BTreeMap<String, Counts>,
    cancellation: &Cancellation,
) -> Result<()> {
    let mut runner = Runner::new(&sides[side].log, Vec::new(), cancellation);
    for summary in sides[side].summaries() {
        let entries = summary.sample.entries();
        let weight = summary.extent.lines as f64 / entries.len().max(1) as f64;

        for entry in entries {
            cancellation.check()?;
            let Some(processed) = runner.run(entry, &Bytes::copy_from_slice(&entry.line)) else { continue };
            for (Number { context, value }, appearance) in numbers(&processed.line) {
                let may_add = side == BASELINE && contexts.len() < MAX_CONTEXTS;
                if may_add || contexts.contains_key(&context) {
                    contexts.entry(context).or_default().add(value, appearance, side, weight);
                }
            }
        }
    }
    Ok(())
}

impl Counts {
    fn add(&mut self, value: i64, appearance: Appearance, side: usize, weight: f64) {
        if self.values.len() <= MAX_VALUES {
            self.values.entry(value).or_default()[side].add(1.0, weight);
        }
        self.totals[side].add(1.0, weight);

        if side == BASELINE {
            self.sampled += 1;
            if appearance == Appearance::Quantity {
                self.quantities += 1;
            }
        }
    }

    fn has_one_baseline_value(&self) -> bool {
        self.values.values().filter(|hits| hits[BASELINE].lines > 0.0).count() == 1
    }

    /// Returns the selection's values other than the usual one, if the context holds codes.
    fn unusual_values(&self, is_same_query: bool) -> Vec<i64> {
        let may_hold_codes = self.values.len() <= MAX_VALUES
            && self.sampled >= MIN_BASELINE_LINES
            && self.quantities * 2 < self.sampled;
        if !may_hold_codes {
            return Vec::new();
        }
        let Some(usual) = self.usual_value() else { return Vec::new() };

        // If the selection lacks the usual value entirely, the number is probably a name, such as a worker's rank. The
        // exception is a code for success, which disappears when everything fails.
        let meant_success = usual == HTTP_OK || (usual == 0 && is_same_query);
        let is_name = self.values[&usual][SELECTION].lines == 0.0 && !meant_success;
        let is_index =
            (1..=INDEX_SUCCESSORS).all(|step| self.values.contains_key(&usual.saturating_add(step)));
        if is_name || is_index {
            return Vec::new();
        }

        // Values close to the usual one suggest a fluctuating count, and are ignored. If the usual value is 0, however,
        // even 1 means a failure.
        let min_distance = if usual == 0 { 0 } else { self.values.len() as u64 };
        self.values
            .iter()
            .filter(|(value, hits)| hits[SELECTION].lines > 0.0 && value.abs_diff(usual) > min_distance)
            .map(|(value, _)| *value)
            .collect()
    }

    /// Returns the value of more than half of the baseline's lines.
    fn usual_value(&self) -> Option<i64> {
        let total = self.totals[BASELINE].lines;
        let (value, _) = self.values.iter().find(|(_, hits)| hits[BASELINE].lines * 2.0 > total)?;
        Some(*value)
    }
}

/// Describes a `value` that sets the selection apart in its `context`.
fn describe(sides: &[Side; 2], context: &str, value: i64, lines: [f64; 2]) -> FieldChange {
    let change = if lines[BASELINE] == 0.0 { Change::New } else { Change::More };
    let regex = quote(&to_regex(context, value));
    let name = match context {
        "" => "leading number".to_owned(),
        _ => format!("number after `{context}`"),
    };

    FieldChange {
        name,
        operator: "=",
        value: value.to_string(),
        difference: Difference::new(sides, change, lines, |query| format!("{query} |~ {regex}")),
        estimated: sides.iter().any(Side::is_sampled),
    }
}

/// Returns the regular expression for the lines in which [`numbers`] finds `value` in `context`.
fn to_regex(context: &str, value: i64) -> String {
    let tokens: Vec<_> = context.split_ascii_whitespace().collect();
    let start = if is_whole_context(&tokens) { r"(?:^|\s)" } else { r"^\s*" };

    let mut context = String::new();
    for token in tokens {
        if token == VARIABLE {
            context += r"\S*[0-9/]\S*";
        } else {
            context += &regex::escape(token);
        }
        context += r"\s+";
    }
    format!(r#"{start}{context}[(\[]*{value}[)\],.;:"]*(?:\s|$)"#)
}

/// Returns the integers in a line of plain text.
fn numbers(line: &[u8]) -> BTreeMap<Number, Appearance> {
    let text = String::from_utf8_lossy(line);
    if text.trim_ascii_start().starts_with("{\"") {
        return BTreeMap::new();
    }

    let tokens: Vec<_> = text.split_ascii_whitespace().collect();
    let mut found = BTreeMap::new();
    for (index, token) in tokens.iter().enumerate() {
        let digits = trim_punctuation(token);
        if let Ok(value) = digits.parse::<i64>()
            && value.to_string() == digits
            && let Some(context) = context(&tokens[..index])
        {
            found.insert(Number { context, value }, appearance(&tokens, index));
        }
    }
    found
}

/// Returns the context of a number that follows the `preceding` tokens, unless it is ambiguous or too long.
fn context(preceding: &[&str]) -> Option<String> {
    let mut context = Vec::new();
    for &token in preceding.iter().rev() {
        if token == VARIABLE {
            return None;
        }
        let is_variable = token.contains(|c: char| c.is_ascii_digit() || c == '/');
        context.insert(0, if is_variable { VARIABLE } else { token });
        if is_whole_context(&context) {
            break;
        }
    }

    let bytes: usize = context.iter().map(|token| token.len()).sum();
    (bytes <= MAX_CONTEXT_BYTES).then(|| context.join(" "))
}

/// Returns `true` if `tokens` suffice to identify a number. A shorter context starts at the start of its line.
fn is_whole_context(tokens: &[&str]) -> bool {
    tokens.len() == MAX_CONTEXT_TOKENS
        || (tokens.len() >= 2 && tokens.iter().any(|token| token.contains(char::is_alphabetic)))
}

fn appearance(tokens: &[&str], index: usize) -> Appearance {
    let digits = trim_punctuation(tokens[index]);
    let previous = tokens[..index].last().copied().map_or("", trim_punctuation);
    let next = tokens.get(index + 1).copied().map_or("", trim_punctuation);

    // What follows a status is a size or a duration.
    let follows_status = previous.len() == STATUS_DIGITS && previous.parse::<u16>().is_ok();
    let is_measurement = digits.len() > STATUS_DIGITS || follows_status || is_in(UNITS, next);
    if is_measurement || is_in(MONTHS, previous) || is_in(MONTHS, next) {
        Appearance::Quantity
    } else {
        Appearance::Code
    }
}

#[inline]
fn trim_punctuation(token: &str) -> &str {
    token.trim_start_matches(OPENERS).trim_end_matches(CLOSERS)
}

fn is_in(words: &str, token: &str) -> bool {
    words.split(' ').any(|word| word.eq_ignore_ascii_case(token))
}
