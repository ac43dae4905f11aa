//! Finds codes in plain text, such as an HTTP status or an exit code, that set the selection apart.
//!
//! Shapes mask numbers, and no parser names them. So in the sample, an integer that stands alone is the value of
//! an unnamed field, which the tokens before it identify: its *context*.

use std::collections::BTreeMap;

use bytes::Bytes;
use skald_logql::syntax::quote;
use skald_logql::{LogExpr, LogQuery};
use skald_model::{Cancellation, QueryBounds, Result};
use skald_patterns::Summary;

use super::statistics::{Estimate, enrichment, significance};
use super::{BASELINE, Change, Difference, FieldChange, SELECTION, Side};

const MAX_CONTEXTS: usize = 10_000;
const MAX_CONTEXT_TOKENS: usize = 6;
const MAX_CONTEXT_BYTES: usize = 200;
/// A context with more values holds IDs or measurements.
const MAX_VALUES: usize = 20;
/// A context needs this many sampled lines in the baseline to have a usual value.
const MIN_BASELINE_LINES: usize = 20;
/// In a context, a token with a digit or a slash.
const VARIABLE: &str = "<_>";
/// The punctuation that a number may have before and after it.
const OPENERS: [char; 2] = ['(', '['];
const CLOSERS: [char; 7] = [')', ']', ',', '.', ';', ':', '"'];
const UNITS: &str = "ns us µs ms s sec secs seconds min minutes b bytes kb kib mb mib gb gib %";
const MONTHS: &str = "jan feb mar apr may jun jul aug sep oct nov dec january february march april june july \
                      august september october november december";

/// A value that sets the selection apart in its context.
#[derive(Debug)]
pub(crate) struct Code {
    context: String,
    pub(crate) value: i64,
    lines: [f64; 2],
    score: f64,
}

/// The numbers of one context.
#[derive(Default)]
struct Counts {
    /// At most one more than [`MAX_VALUES`].
    values: BTreeMap<i64, [Estimate; 2]>,
    totals: [Estimate; 2],
    /// The number of the baseline's sampled numbers, and of those that look like quantities.
    sampled: usize,
    quantities: usize,
}

/// Returns the codes that stand out, given the query and the summaries of each side.
pub(crate) fn find(sides: &[(&LogExpr, Vec<&Summary>); 2], cancellation: &Cancellation) -> Result<Vec<Code>> {
    let mut contexts = BTreeMap::<String, Counts>::new();
    for side in [BASELINE, SELECTION] {
        let (log, summaries) = &sides[side];
        let mut task = LogQuery::compile(log).pipeline.map(|pipeline| pipeline.task());
        task.iter_mut().for_each(|task| task.set_bounds(QueryBounds::default(), cancellation));
        for summary in summaries {
            let entries = summary.sample.entries();
            let weight = summary.extent.lines as f64 / entries.len().max(1) as f64;
            for entry in entries {
                cancellation.check()?;
                let mut line = Bytes::copy_from_slice(&entry.line);
                if let Some(task) = &mut task {
                    let processed =
                        task.process(entry.timestamp, &line, &entry.stream, entry.metadata.as_ref());
                    let Ok(Some(processed)) = processed else { continue };
                    line = processed.line;
                }
                for ((context, value), is_quantity) in numbers(&line) {
                    if contexts.contains_key(&context) || (side == BASELINE && contexts.len() < MAX_CONTEXTS)
                    {
                        contexts.entry(context).or_default().add(value, is_quantity, side, weight);
                    }
                }
            }
        }
    }
    let is_same_query = sides[SELECTION].0 == sides[BASELINE].0;
    let is_complete = sides[BASELINE].1.iter().all(|summary| summary.sample.is_complete());
    let candidates = contexts.iter().flat_map(|(context, counts)| {
        counts.unusual_values(is_same_query).into_iter().map(move |value| (context, counts, value))
    });
    let significance = significance(contexts.values().map(|counts| counts.values.len()).sum());
    let judge = |(context, counts, value): (&String, &Counts, i64)| {
        let hits = counts.values[&value];
        let totals = counts.totals;
        let surprise = |weights: [f64; 2]| {
            let scale = |counts: [Estimate; 2]| [SELECTION, BASELINE].map(|i| counts[i].lines / weights[i]);
            enrichment(scale(hits), scale(totals))
        };
        let weights = [SELECTION, BASELINE].map(|i| hits[i].weight().or(totals[i].weight()).unwrap_or(1.0));
        let is_constant = counts.values.values().filter(|hits| hits[BASELINE].lines > 0.0).count() == 1;
        ((is_constant && is_complete) || surprise(weights) >= significance).then(|| Code {
            context: context.clone(),
            value,
            lines: hits.map(|hits| hits.lines),
            score: surprise([1.0; 2]),
        })
    };
    Ok(candidates.filter_map(judge).collect())
}

/// Returns `true` if `line` has one of `codes`.
pub(crate) fn matches(codes: &[Code], line: &[u8]) -> bool {
    let is_code = |(context, value): (String, i64)| {
        codes.iter().any(|code| code.value == value && code.context == context)
    };
    !codes.is_empty() && numbers(line).into_keys().any(is_code)
}

/// Returns the codes that stand out as rows with their scores.
pub(super) fn rows(sides: &[Side; 2], cancellation: &Cancellation) -> Result<Vec<(f64, FieldChange)>> {
    let codes = find(&sides.each_ref().map(|side| (&side.log, side.summaries().collect())), cancellation)?;
    let estimated = sides.iter().flat_map(Side::summaries).any(|summary| !summary.sample.is_complete());
    let describe = |code: Code| {
        let change = if code.lines[BASELINE] == 0.0 { Change::New } else { Change::More };
        let narrow = |query: &str| format!("{query} |~ {}", quote(&code.regex()));
        let difference = Difference::new(sides, change, code.lines, narrow);
        let name = match &*code.context {
            "" => "leading number".to_owned(),
            context => format!("number after `{context}`"),
        };
        (
            code.score,
            FieldChange { name, operator: "=", value: code.value.to_string(), difference, estimated },
        )
    };
    Ok(codes.into_iter().map(describe).collect())
}

impl Counts {
    fn add(&mut self, value: i64, is_quantity: bool, side: usize, weight: f64) {
        if self.values.len() <= MAX_VALUES {
            self.values.entry(value).or_default()[side].add(1.0, weight);
        }
        self.totals[side].add(1.0, weight);
        self.sampled += usize::from(side == BASELINE);
        self.quantities += usize::from(side == BASELINE && is_quantity);
    }

    /// Returns the selection's values other than the usual one, if the context holds codes.
    fn unusual_values(&self, is_same_query: bool) -> Vec<i64> {
        let is_usual = |hits: &[Estimate; 2]| hits[BASELINE].lines * 2.0 > self.totals[BASELINE].lines;
        let Some((&usual, hits)) = self.values.iter().find(|(_, hits)| is_usual(hits)) else {
            return Vec::new();
        };
        // Unless it meant success, a value that is replaced altogether was a name or a step, such as a rank.
        let is_name = hits[SELECTION].lines == 0.0 && usual != 200 && !(usual == 0 && is_same_query);
        let is_index = (1..=3).all(|step| self.values.contains_key(&usual.saturating_add(step)));
        let is_code = self.values.len() <= MAX_VALUES
            && self.sampled >= MIN_BASELINE_LINES
            && self.quantities * 2 < self.sampled
            && !is_name
            && !is_index;
        // A count moves to its neighbors, but after 0, even 1 is a failure.
        let min_distance = if usual == 0 { 0 } else { self.values.len() as u64 };
        let values = self.values.iter().filter(|(value, hits)| {
            is_code && hits[SELECTION].lines > 0.0 && value.abs_diff(usual) > min_distance
        });
        values.map(|(value, _)| *value).collect()
    }
}

impl Code {
    /// Returns the regular expression for the lines in which [`numbers`] finds the code.
    fn regex(&self) -> String {
        let tokens: Vec<_> = self.context.split_ascii_whitespace().collect();
        let mut regex = if is_whole_context(&tokens) { r"(?:^|\s)" } else { r"^\s*" }.to_owned();
        for token in tokens {
            regex += &if token == VARIABLE { r"\S*[0-9/]\S*".to_owned() } else { regex::escape(token) };
            regex += r"\s+";
        }
        format!(r#"{regex}[(\[]*{}[)\],.;:"]*(?:\s|$)"#, self.value)
    }
}

/// Returns the contexts and values of the integers in a line of plain text, and whether they look like part of
/// a date or like a measurement.
fn numbers(line: &[u8]) -> BTreeMap<(String, i64), bool> {
    let text = String::from_utf8_lossy(line);
    let mut found = BTreeMap::new();
    if text.trim_ascii_start().starts_with("{\"") {
        return found;
    }
    let tokens: Vec<_> = text.split_ascii_whitespace().collect();
    for (index, token) in tokens.iter().enumerate() {
        let digits = token.trim_start_matches(OPENERS).trim_end_matches(CLOSERS);
        let Some(value) = digits.parse().ok().filter(|value: &i64| value.to_string() == digits) else {
            continue;
        };
        let mut context = Vec::new();
        for token in tokens[..index].iter().rev() {
            let is_variable = token.contains(|c: char| c.is_ascii_digit() || c == '/');
            context.insert(0, if is_variable { VARIABLE } else { *token });
            if is_whole_context(&context) {
                break;
            }
        }
        let is_ambiguous = tokens[index - context.len()..index].contains(&VARIABLE);
        if is_ambiguous || context.iter().map(|token| token.len()).sum::<usize>() > MAX_CONTEXT_BYTES {
            continue;
        }
        let [previous, next] = [tokens[..index].last(), tokens.get(index + 1)].map(|token| {
            token.map_or("", |token| token.trim_start_matches(OPENERS).trim_end_matches(CLOSERS))
        });
        let is_in = |list: &str, token: &str| list.split(' ').any(|word| word.eq_ignore_ascii_case(token));
        // What follows a status is a size or a duration.
        let is_quantity = digits.len() > 3
            || (previous.len() == 3 && previous.parse::<u16>().is_ok())
            || is_in(UNITS, next)
            || is_in(MONTHS, previous)
            || is_in(MONTHS, next);
        found.insert((context.join(" "), value), is_quantity);
    }
    found
}

/// Returns `true` if `tokens` suffice to identify a number. A shorter context starts at the start of its line.
fn is_whole_context(tokens: &[&str]) -> bool {
    tokens.len() == MAX_CONTEXT_TOKENS
        || (tokens.len() >= 2 && tokens.iter().any(|token| token.contains(char::is_alphabetic)))
}
