//! Ranks the values and numeric ranges of labels and fields that set the selection apart.

use std::collections::BTreeMap;

use skald_logql::syntax::quote;
use skald_logql::units::{parse_go_duration, parse_go_float};

use super::census::{Census, Field};
use super::statistics::{Estimate, enrichment, significance};
use super::{BASELINE, Change, Difference, FieldChange, PatternChange, SELECTION, Side};

/// A numeric field with at most this many values is compared by value, as a status code is.
const MAX_CODES: usize = 10;
/// The fraction of its lines that one value of an ID must have to be reported.
const DOMINANT_FRACTION: f64 = 0.25;
const MAX_ROWS_PER_FIELD: usize = 5;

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

/// Returns the `limit` most important conditions, and the number of further ones. Messages that the listed
/// `patterns` show are not repeated. The rows of `codes` are ranked among them by their scores.
pub(super) fn rank(
    sides: &[Side; 2],
    census: &Census,
    patterns: &[PatternChange],
    codes: Vec<(f64, FieldChange)>,
    time_ratio: Option<f64>,
    limit: usize,
) -> (Vec<FieldChange>, usize) {
    let mut fields = census.fields();
    let significance = significance(fields.iter().map(|field| field.values.len().min(100)).sum());
    let judge = Judge { census, significance, time_ratio };
    fields.sort_by_key(|field| !census.is_defining(field));
    let mut findings = Vec::new();
    let mut omitted = 0;
    let mut seen = BTreeMap::<String, Vec<(bool, f64)>>::new();
    for field in fields.into_iter().filter(|field| !field.is_counter()) {
        let mut found = judge.findings(field);
        // `app` and `service_name`, or `level` and `detected_level`, say the same.
        found.retain(|finding| {
            let others = seen.entry(finding.value.to_lowercase()).or_default();
            let lines = finding.lines[SELECTION];
            let is_copy = others.iter().any(|(is_derived, other)| {
                (*is_derived || field.is_derived()) && (lines - other).abs() <= 0.1 * lines
            });
            others.push((field.is_derived(), lines));
            !is_copy
        });
        // Another run or rank has its own pod and file by definition.
        if time_ratio.is_none() && matches!(&*field.name, "pod" | "instance" | "filename") {
            found.retain(|finding| finding.lines[BASELINE] > 0.0);
        }
        if matches!(&*field.name, "msg" | "message") {
            found.retain(|finding| !patterns.iter().any(|row| row.pattern.contains(&finding.value)));
        }
        if !census.is_defining(field) {
            omitted += found.len().saturating_sub(MAX_ROWS_PER_FIELD);
            findings.extend(found.into_iter().take(MAX_ROWS_PER_FIELD));
        }
    }
    let is_sampled = sides.iter().flat_map(Side::summaries).any(|summary| !summary.sample.is_complete());
    let described = findings.into_iter().map(|finding| (finding.score, finding.describe(sides, is_sampled)));
    let mut rows: Vec<_> = described.chain(codes).collect();
    rows.sort_by(|a, b| b.0.total_cmp(&a.0));
    omitted += rows.len().saturating_sub(limit);
    (rows.into_iter().take(limit).map(|(_, row)| row).collect(), omitted)
}

impl Judge<'_> {
    /// Returns the findings about `field`, most important first.
    fn findings<'f>(&self, field: &'f Field) -> Vec<Finding<'f>> {
        let totals = self.census.totals.map(|total| total.lines);
        let numbers = Numbers::new(field);
        let is_identifier = field.is_identifier();
        let min_lines =
            field.lines().map(|lines| if is_identifier { lines * DOMINANT_FRACTION } else { 0.0 });
        let mut found = Vec::new();
        let mut gone = Vec::new();
        for (value, hits) in &field.values {
            let lines = hits.map(|hits| hits.lines);
            let finding = |score| Finding {
                field,
                operator: "=",
                value: value.to_string(),
                has_other_values: false,
                lines,
                score,
            };
            // Among measurements, `NaN` or `timeout` is remarkable even if it is rare.
            let is_exception = numbers.as_ref().is_some_and(|numbers| numbers.parse(value).is_none());
            // A value also gains in proportion if other lines disappear.
            let has_risen =
                self.time_ratio.is_none_or(|ratio| lines[SELECTION] >= 1.5 * ratio * lines[BASELINE]);
            if lines[SELECTION] > 0.0 {
                if has_risen && (is_exception || lines[SELECTION] >= min_lines[SELECTION]) {
                    found.extend(self.test(field, *hits, totals, SELECTION).map(finding));
                }
            } else if let Some(ratio) = self.time_ratio
                && lines[BASELINE] >= min_lines[BASELINE]
                && lines[BASELINE] * ratio >= self.significance
            {
                gone.extend(self.test(field, *hits, totals, BASELINE).map(finding));
            }
        }
        if let Some(threshold) = numbers.and_then(|numbers| self.best_threshold(field, &numbers))
            && found.iter().all(|finding| finding.lines[SELECTION] < 0.9 * threshold.lines[SELECTION])
        {
            found.push(threshold);
        }
        // That the old version is gone adds nothing to the new version.
        let mut found = if found.is_empty() { gone } else { found };
        found.sort_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.value.cmp(&b.value)));
        found
    }

    /// Returns a score if `hits` are a significantly larger fraction of `totals` on `side` than on the other.
    fn test(&self, field: &Field, hits: [Estimate; 2], totals: [f64; 2], side: usize) -> Option<f64> {
        let surprise = |weights: [f64; 2]| {
            let order = [side, 1 - side];
            enrichment(order.map(|i| hits[i].lines / weights[i]), order.map(|i| totals[i] / weights[i]))
        };
        // Only sampled entries are evidence, but the score must be comparable with that of exact counts.
        let weight = |i: usize| hits[i].weight().or(self.census.totals[i].weight()).unwrap_or(1.0);
        let weights = if field.is_label { [1.0; 2] } else { [SELECTION, BASELINE].map(weight) };
        (surprise(weights) >= self.significance).then(|| surprise([1.0; 2]))
    }

    /// Returns the threshold that separates the selection's numbers best from the baseline's.
    fn best_threshold<'f>(&self, field: &'f Field, numbers: &Numbers) -> Option<Finding<'f>> {
        let totals =
            [SELECTION, BASELINE].map(|side| numbers.values.iter().map(|(_, hits)| hits[side].lines).sum());
        let mut best: Option<Finding<'_>> = None;
        // `x > t` is `-x < -t`, so one ascending pass serves both operators.
        for (operator, sign) in [(">", -1.0), ("<", 1.0)] {
            let mut values: Vec<_> =
                numbers.values.iter().map(|(number, hits)| (number * sign, hits)).collect();
            values.sort_by(|a, b| a.0.total_cmp(&b.0));
            let mut hits = [Estimate::default(); 2];
            for ((number, lines), (next, _)) in values.iter().zip(&values[1..]) {
                hits.iter_mut().zip(**lines).for_each(|(sum, lines)| sum.merge(lines));
                if number < next
                    && let Some(score) = self.test(field, hits, totals, SELECTION)
                    && best.as_ref().is_none_or(|best| score > best.score)
                {
                    let value = format!("{}{}", roundest(*number, *next) * sign + 0.0, numbers.unit);
                    let has_other_values = numbers.values.len() < field.values.len();
                    let lines = hits.map(|hits| hits.lines);
                    best = Some(Finding { field, operator, value, has_other_values, lines, score });
                }
            }
        }
        best
    }
}

/// Returns a number with few digits that is greater than `low` and at most `high`.
fn roundest(low: f64, high: f64) -> f64 {
    let middle = low / 2.0 + high / 2.0;
    let rounded = |digits: usize| [middle, high].map(|number| format!("{number:.digits$e}").parse().ok());
    (0..17).flat_map(rounded).flatten().find(|number| low < *number && *number <= high).unwrap_or(high)
}

/// The finite values of a field that holds measurements.
struct Numbers {
    /// `ms` for durations.
    unit: &'static str,
    values: Vec<(f64, [Estimate; 2])>,
}

impl Numbers {
    fn new(field: &Field) -> Option<Self> {
        let is_id = field.name == "id"
            || ["_id", "Id", "ID", "pid", "port"].iter().any(|end| field.name.ends_with(end));
        if field.is_label || is_id || field.values.len() <= MAX_CODES {
            return None;
        }
        ["", "ms"].into_iter().find_map(|unit| {
            let mut numbers = Self { unit, values: Vec::new() };
            numbers.values =
                field.values.iter().filter_map(|(text, hits)| Some((numbers.parse(text)?, *hits))).collect();
            (numbers.values.len() * 10 >= field.values.len() * 9).then_some(numbers)
        })
    }

    fn parse(&self, text: &str) -> Option<f64> {
        let number = if self.unit.is_empty() {
            parse_go_float(text)
        } else {
            parse_go_duration(text).map(|nanos| nanos as f64 / 1e6)
        };
        number.ok().filter(|number| number.is_finite())
    }
}

impl Finding<'_> {
    fn describe(self, sides: &[Side; 2], is_sampled: bool) -> FieldChange {
        let change = match self.lines {
            [0.0, _] => Change::Gone,
            [_, 0.0] => Change::New,
            _ => Change::More,
        };
        FieldChange {
            difference: Difference::new(sides, change, self.lines, |query| self.narrow(query)),
            name: self.field.name.clone(),
            operator: self.operator,
            value: self.value,
            estimated: is_sampled && !self.field.is_label,
        }
    }

    /// Returns `query` restricted to the lines of the finding.
    fn narrow(&self, query: &str) -> String {
        let Self { field, operator, value, .. } = self;
        let is_valid = |name| skald_logql::parse(&format!(r#"{{a="b"}} | {name}="c""#)).is_ok();
        let mut stages = String::new();
        let mut name = field.name.clone();
        if field.is_label
            && is_valid(&name)
            && let Some(rest) = query.strip_prefix('{')
        {
            let separator = if rest.trim_start().starts_with('}') { "" } else { ", " };
            return format!("{{{name}={}{separator}{rest}", quote(value));
        }
        stages.extend(field.needs_json.then_some(" | json"));
        stages.extend(field.needs_logfmt.then_some(" | logfmt"));
        if !is_valid(&field.name) {
            // A keyword, such as `offset`, cannot be filtered under its own name.
            name = format!("{}_", name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
            stages += &format!(" | label_format {name}={}", quote(&format!("{{{{.{}}}}}", field.name)));
        }
        match *operator {
            "=" => format!("{query}{stages} | {name}={}", quote(value)),
            // A comparison passes what it cannot parse, including an empty value, and infinities are not counted.
            _ if self.has_other_values => format!(
                r#"{query}{stages} | {name}=~"[-+.0-9]*[0-9].*" | drop __error__ | {name} {operator} {value} | __error__="""#
            ),
            _ => format!(r#"{query}{stages} | {name}!="" | {name} {operator} {value}"#),
        }
    }
}
