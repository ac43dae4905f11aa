//! Ranks the values and numeric ranges of labels and fields that set the selection apart.
//!
//! A *finding* is a condition, such as `status = 500` or `duration > 200ms`, that is significantly more
//! frequent on one side of the comparison. The *hits* of a condition are the lines that satisfy it.

use std::collections::BTreeMap;

use skald_logql::syntax::quote;
use skald_logql::units::{parse_go_duration, parse_go_float};

use super::census::{Census, Field, Value};
use super::statistics::{Estimate, enrichment, sample_weights, significance, weighted_enrichment};
use super::{BASELINE, Change, Difference, FieldChange, PatternChange, SELECTION, Side};

/// A numeric field with at most this many values is compared by value, as a status code is.
const MAX_CODES: usize = 10;
/// The fraction of its lines that one value of an ID must have to be reported.
const DOMINANT_FRACTION: f64 = 0.25;
const MAX_ROWS_PER_FIELD: usize = 5;
/// A field counts as at most this many tests, however many values it has.
const MAX_TESTS_PER_FIELD: usize = 100;
/// The relative difference within which a derived label has the same lines as its source.
const COPY_TOLERANCE: f64 = 0.1;
/// The factor by which the rate of a value must rise between two time ranges.
const MIN_RISE: f64 = 1.5;
/// A threshold is redundant if a single reported value has at least this fraction of the threshold's line count.
const MAX_EXPLAINED_FRACTION: f64 = 0.9;
/// This many decimal digits identify any `f64`.
const MAX_DIGITS: usize = 17;

/// The result of [`rank`].
pub(super) struct Ranking {
    pub(super) rows: Vec<FieldChange>,
    /// The number of further conditions.
    pub(super) omitted: usize,
}

/// A row with its importance.
pub(super) struct ScoredRow {
    pub(super) score: f64,
    pub(super) row: FieldChange,
}

/// A condition on a field, with its lines.
struct Finding<'a> {
    field: &'a Field,
    operator: &'static str,
    value: String,
    /// Whether the condition is a threshold and some values are not numbers.
    has_other_values: bool,
    lines: [f64; 2],
    score: f64,
}

/// What the findings of one comparison are measured against.
struct Judge<'a> {
    census: &'a Census,
    significance: f64,
    /// The ratio of the durations, if the sides differ only in time.
    time_ratio: Option<f64>,
}

/// Returns the `limit` most important conditions. Messages that the listed `patterns` show are not repeated. The
/// rows of `codes` are ranked among them by their scores.
pub(super) fn rank(
    sides: &[Side; 2],
    census: &Census,
    patterns: &[PatternChange],
    codes: Vec<ScoredRow>,
    time_ratio: Option<f64>,
    limit: usize,
) -> Ranking {
    let mut fields = census.fields();
    // The fields in which the two queries differ are not reported. They come first so that `seen` records their
    // findings, which suppresses the same findings in derived labels.
    fields.sort_by_key(|field| !census.is_defining(field));
    let tests = fields.iter().map(|field| field.values.len().min(MAX_TESTS_PER_FIELD)).sum();
    let judge = Judge { census, significance: significance(tests), time_ratio };

    let mut rows = Vec::new();
    let mut omitted = 0;
    let mut seen = SeenValues::default();
    for field in fields.into_iter().filter(|field| !field.is_counter()) {
        let mut found = judge.findings(field);
        found.retain(|finding| seen.insert(finding));
        if census.is_defining(field) {
            continue;
        }

        // Another run or rank has its own pod and file by definition.
        if time_ratio.is_none() && matches!(&*field.name, "pod" | "instance" | "filename") {
            found.retain(|finding| finding.lines[BASELINE] > 0.0);
        }
        if matches!(&*field.name, "msg" | "message") {
            found.retain(|finding| !patterns.iter().any(|row| row.pattern.contains(&finding.value)));
        }

        omitted += found.len().saturating_sub(MAX_ROWS_PER_FIELD);
        rows.extend(found.into_iter().take(MAX_ROWS_PER_FIELD).map(|finding| finding.describe(sides)));
    }

    rows.extend(codes);
    rows.sort_by(|a, b| b.score.total_cmp(&a.score));
    omitted += rows.len().saturating_sub(limit);
    Ranking { rows: rows.into_iter().take(limit).map(|scored| scored.row).collect(), omitted }
}

/// Detects findings that say the same, such as those of `app` and `service_name`, or `level` and `detected_level`.
#[derive(Default)]
struct SeenValues {
    by_value: BTreeMap<String, Vec<SeenValue>>,
}

struct SeenValue {
    is_derived: bool,
    lines: f64,
}

impl SeenValues {
    /// Returns `false` if `finding` is a copy of an earlier one.
    fn insert(&mut self, finding: &Finding<'_>) -> bool {
        let is_derived = finding.field.is_derived();
        let lines = finding.lines[SELECTION];
        let others = self.by_value.entry(finding.value.to_lowercase()).or_default();

        let is_copy = others.iter().any(|other| {
            (is_derived || other.is_derived) && (lines - other.lines).abs() <= COPY_TOLERANCE * lines
        });
        others.push(SeenValue { is_derived, lines });
        !is_copy
    }
}

impl Judge<'_> {
    /// Returns the findings about `field`, most important first.
    fn findings<'f>(&self, field: &'f Field) -> Vec<Finding<'f>> {
        let numbers = Numbers::new(field);
        let mut found = self.frequent_values(field, numbers.as_ref());

        if let Some(numbers) = &numbers
            && let Some(threshold) = self.best_threshold(field, numbers)
        {
            let max_lines = MAX_EXPLAINED_FRACTION * threshold.lines[SELECTION];
            if found.iter().all(|finding| finding.lines[SELECTION] < max_lines) {
                found.push(threshold);
            }
        }

        // Values that are gone are only a fallback. If a version is new, it is obvious that the old version is gone.
        if found.is_empty() {
            found = self.gone_values(field);
        }
        found.sort_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.value.cmp(&b.value)));
        found
    }

    /// Returns the values that are more frequent in the selection.
    fn frequent_values<'f>(&self, field: &'f Field, numbers: Option<&Numbers>) -> Vec<Finding<'f>> {
        let min_lines = min_reported_lines(field, SELECTION);
        let mut found = Vec::new();
        for value in &field.values {
            let [selected, baseline] = value.hits.map(|hits| hits.lines);
            // Among measurements, `NaN` or `timeout` is remarkable even if it is rare.
            let is_exception = numbers.is_some_and(|numbers| numbers.unit.parse(&value.text).is_none());
            // A value also gains in proportion if other lines disappear.
            let has_risen = self.time_ratio.is_none_or(|ratio| selected >= MIN_RISE * ratio * baseline);

            if selected > 0.0 && has_risen && (is_exception || selected >= min_lines) {
                found.extend(self.test_value(field, value, SELECTION));
            }
        }
        found
    }

    /// Returns the values that only the baseline has, if the sides differ only in time.
    fn gone_values<'f>(&self, field: &'f Field) -> Vec<Finding<'f>> {
        let Some(ratio) = self.time_ratio else { return Vec::new() };
        let min_lines = min_reported_lines(field, BASELINE);

        let mut gone = Vec::new();
        for value in &field.values {
            let [selected, baseline] = value.hits.map(|hits| hits.lines);
            if selected == 0.0 && baseline >= min_lines && baseline * ratio >= self.significance {
                gone.extend(self.test_value(field, value, BASELINE));
            }
        }
        gone
    }

    fn test_value<'f>(&self, field: &'f Field, value: &Value, side: usize) -> Option<Finding<'f>> {
        let totals = self.census.totals.map(|total| total.lines);
        let score = self.test(field, value.hits, totals, side)?;
        Some(Finding {
            field,
            operator: "=",
            value: value.text.to_string(),
            has_other_values: false,
            lines: value.hits.map(|hits| hits.lines),
            score,
        })
    }

    /// Returns a score if `hits` are a significantly larger fraction of `totals` on `side` than on the other.
    fn test(&self, field: &Field, hits: [Estimate; 2], mut totals: [f64; 2], side: usize) -> Option<f64> {
        let mut lines = hits.map(|hits| hits.lines);
        let mut weights = if field.is_label { [1.0; 2] } else { sample_weights(hits, self.census.totals) };
        if side == BASELINE {
            // The tests below look for an excess in the first element.
            lines.reverse();
            totals.reverse();
            weights.reverse();
        }

        // Significance depends on the sampled entries, which are the only evidence. The score uses the extrapolated
        // counts, so that it is comparable with the scores of exactly counted labels.
        let is_significant = weighted_enrichment(lines, totals, weights) >= self.significance;
        is_significant.then(|| enrichment(lines, totals))
    }

    /// Returns the threshold that separates the selection's numbers best from the baseline's.
    fn best_threshold<'f>(&self, field: &'f Field, numbers: &Numbers) -> Option<Finding<'f>> {
        let totals =
            [SELECTION, BASELINE].map(|side| numbers.values.iter().map(|value| value.hits[side].lines).sum());
        let has_other_values = numbers.values.len() < field.values.len();

        let mut best: Option<Finding<'_>> = None;
        // `x > t` is `-x < -t`, so one ascending pass serves both operators.
        for (operator, sign) in [(">", -1.0), ("<", 1.0)] {
            let mut values: Vec<_> = numbers
                .values
                .iter()
                .map(|value| Measurement { number: value.number * sign, ..*value })
                .collect();
            values.sort_by(|a, b| a.number.total_cmp(&b.number));

            let mut hits = [Estimate::default(); 2];
            for (current, next) in values.iter().zip(&values[1..]) {
                hits[SELECTION].merge(current.hits[SELECTION]);
                hits[BASELINE].merge(current.hits[BASELINE]);
                if current.number < next.number
                    && let Some(score) = self.test(field, hits, totals, SELECTION)
                    && best.as_ref().is_none_or(|best| score > best.score)
                {
                    // Adding zero turns `-0` into `0`.
                    let threshold = roundest(current.number, next.number) * sign + 0.0;
                    let value = format!("{threshold}{}", numbers.unit.suffix());
                    let lines = hits.map(|hits| hits.lines);
                    best = Some(Finding { field, operator, value, has_other_values, lines, score });
                }
            }
        }
        best
    }
}

fn min_reported_lines(field: &Field, side: usize) -> f64 {
    if field.is_identifier() { field.lines()[side] * DOMINANT_FRACTION } else { 0.0 }
}

/// Returns a number with few digits that is greater than `low` and at most `high`.
fn roundest(low: f64, high: f64) -> f64 {
    let middle = low / 2.0 + high / 2.0;
    for digits in 0..MAX_DIGITS {
        for candidate in [middle, high] {
            if let Ok(rounded) = format!("{candidate:.digits$e}").parse::<f64>()
                && low < rounded
                && rounded <= high
            {
                return rounded;
            }
        }
    }
    high
}

/// The finite values of a field that holds measurements.
struct Numbers {
    unit: Unit,
    values: Vec<Measurement>,
}

struct Measurement {
    number: f64,
    hits: [Estimate; 2],
}

#[derive(Clone, Copy)]
enum Unit {
    None,
    Milliseconds,
}

impl Numbers {
    fn new(field: &Field) -> Option<Self> {
        let is_id = field.name == "id"
            || ["_id", "Id", "ID", "pid", "port"].iter().any(|end| field.name.ends_with(end));
        if field.is_label || is_id || field.values.len() <= MAX_CODES {
            return None;
        }
        Self::with_unit(field, Unit::None).or_else(|| Self::with_unit(field, Unit::Milliseconds))
    }

    /// Returns `None` unless nine in ten values parse.
    fn with_unit(field: &Field, unit: Unit) -> Option<Self> {
        let values: Vec<_> = field
            .values
            .iter()
            .filter_map(|value| Some(Measurement { number: unit.parse(&value.text)?, hits: value.hits }))
            .collect();
        (values.len() * 10 >= field.values.len() * 9).then_some(Self { unit, values })
    }
}

impl Unit {
    fn parse(self, text: &str) -> Option<f64> {
        let number = match self {
            Self::None => parse_go_float(text).ok()?,
            Self::Milliseconds => parse_go_duration(text).ok()? as f64 / 1e6,
        };
        number.is_finite().then_some(number)
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Milliseconds => "ms",
        }
    }
}

impl Finding<'_> {
    fn describe(self, sides: &[Side; 2]) -> ScoredRow {
        let change = match self.lines {
            [0.0, _] => Change::Gone,
            [_, 0.0] => Change::New,
            _ => Change::More,
        };

        let row = FieldChange {
            difference: Difference::new(sides, change, self.lines, |query| self.narrow(query)),
            name: self.field.name.clone(),
            operator: self.operator,
            value: self.value,
            estimated: !self.field.is_label && sides.iter().any(Side::is_sampled),
        };
        ScoredRow { score: self.score, row }
    }

    /// Returns `query` restricted to the lines of the finding.
    fn narrow(&self, query: &str) -> String {
        let Self { field, operator, value, .. } = self;
        let mut name = field.name.clone();
        // A stream label becomes a matcher in the selector. Anything else becomes a label filter at the end.
        if field.is_label
            && is_filterable(&name)
            && let Some(rest) = query.strip_prefix('{')
        {
            let separator = if rest.trim_start().starts_with('}') { "" } else { ", " };
            return format!("{{{name}={}{separator}{rest}", quote(value));
        }

        let mut stages = String::new();
        if field.needs_json {
            stages += " | json";
        }
        if field.needs_logfmt {
            stages += " | logfmt";
        }
        if !is_filterable(&field.name) {
            // A keyword, such as `offset`, cannot be filtered under its own name.
            name = format!("{}_", name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
            stages += &format!(" | label_format {name}={}", quote(&format!("{{{{.{}}}}}", field.name)));
        }

        match *operator {
            "=" => format!("{query}{stages} | {name}={}", quote(value)),
            // A LogQL comparison lets unparsable values through, so these are filtered out explicitly. The regex also
            // excludes infinities, which the finding did not count.
            _ if self.has_other_values => format!(
                r#"{query}{stages} | {name}=~"[-+.0-9]*[0-9].*" | drop __error__ | {name} {operator} {value} | __error__="""#
            ),
            _ => format!(r#"{query}{stages} | {name}!="" | {name} {operator} {value}"#),
        }
    }
}

/// Returns `true` if LogQL accepts `name` in a label filter.
fn is_filterable(name: &str) -> bool {
    skald_logql::parse(&format!(r#"{{a="b"}} | {name}="c""#)).is_ok()
}
