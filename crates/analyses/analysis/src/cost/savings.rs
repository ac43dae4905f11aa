//! Rules that save stored bytes, as configuration that is ready to copy.
//!
//! Rules apply to a group of streams. A rule is either a shorter retention period, or an ingestion rule that
//! drops or samples lines. To estimate what such a rule saves and what it loses by mistake, its
//! condition is run on the sampled lines of each *part* of the group: the lines of one pattern and level.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;
use std::time::Duration;

use rustc_hash::FxBuildHasher;
use serde::Serialize;
use skald_logql::syntax::quote;
use skald_logql::units::format_bytes;
use skald_model::limits::RuleAction;
use skald_model::retention::Retention;
use skald_model::time::{DAY, duration, nanos};
use skald_model::{Labels, Limits, Selector};
use skald_patterns::{MinedPattern, Pattern};
use skald_regex::{Mode, Regex};

use super::breakdown::{Breakdown, Part};
use super::selectors::without_internal_labels;

/// The fraction of lines that a sampling rule keeps.
const SAMPLING_RATE: f64 = 0.1;
/// A more readable condition is preferred if it matches this fraction of what the exact one does.
const MIN_READABLE_COVERAGE: f64 = 0.95;
/// A rule excludes at most this many overlapping patterns, to stay readable. If more overlap, the rule excludes
/// none, and carries a caution that it also matches other lines.
const MAX_EXCLUSIONS: usize = 3;
/// How much of the name of a group goes into the name of a rule.
const MAX_GROUP_NAME_CHARS: usize = 32;
/// The retention periods to suggest, in days. The first that is shorter than the current one applies.
const RETENTION_DAYS: [i64; 3] = [7, 3, 1];
/// Ways to match a masked value, from narrow to wide. The first two keep a line that has `nan` in place of a number.
const VALUE_EXPRESSIONS: [&str; 3] = [r"\d\S*", r"\S*\d\S*", ".+"];
/// Selects the debug lines. The distributor detects the level before it applies rules.
const DEBUG_FILTER: &str = r#"| detected_level=~"debug|trace""#;

/// A configuration change and its expected effect.
#[derive(Debug, Serialize)]
pub struct Saving {
    /// The kind of change.
    pub action: Action,
    /// What the change does.
    pub description: String,
    /// The stored bytes of the time range that the change would have saved.
    pub saved_bytes: u64,
    /// YAML for the server's configuration.
    pub snippet: String,
    /// What the change would lose that the user may not expect.
    pub cautions: Vec<String>,
}

/// The kind of a [`Saving`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// An ingestion rule that drops lines.
    Drop,
    /// An ingestion rule that samples lines.
    Sampling,
    /// A `retention_stream` rule.
    Retention,
}

/// Suggests ingestion rules for one group.
pub(super) struct Advisor<'a> {
    pub(super) breakdown: &'a Breakdown<'a>,
    pub(super) selector: Selector,
    pub(super) limits: &'a Limits,
}

/// The entries of a group that a rule applies to. The default is all of them.
#[derive(Default)]
struct Condition {
    is_debug_only: bool,
    line: Option<Regex>,
    except: Vec<Regex>,
}

/// A condition, and what it matches.
#[derive(Default)]
struct Effect {
    condition: Condition,
    /// The stored bytes of the matched lines that the rule is aimed at.
    intended_bytes: f64,
    /// The stored bytes of the lines that are matched by mistake.
    other_bytes: f64,
    has_errors: bool,
    /// Whether it matches lines that curves or the diagnosis of runs need.
    has_evidence: bool,
}

impl Effect {
    fn approximates(&self, exact: &Self) -> bool {
        self.other_bytes <= exact.other_bytes
            && self.intended_bytes >= MIN_READABLE_COVERAGE * exact.intended_bytes
    }
}

impl Advisor<'_> {
    /// Returns the rules that drop and sample `mined`, the pattern at `index`. Returns none if no filter selects its lines.
    pub(super) fn for_pattern(&self, index: usize, mined: &MinedPattern) -> Vec<Saving> {
        let conditions = Condition::for_pattern(mined).into_iter();
        let mut effects = conditions.map(|condition| self.effect(condition, |part| part.pattern == index));
        let Some(exact) = effects.next_back() else { return Vec::new() };

        let effect = effects.find(|effect| effect.approximates(&exact)).unwrap_or(exact);
        if effect.intended_bytes == 0.0 {
            return Vec::new();
        }
        vec![
            self.saving(Action::Drop, "Drop these lines", &effect),
            self.saving(Action::Sampling, "Keep 10% of these lines", &effect),
        ]
    }

    /// Returns the rules that drop the debug lines of the group, if it has any, and that sample all its lines.
    pub(super) fn for_group(&self) -> Vec<Saving> {
        let mut savings = Vec::new();
        let debug = self.effect(Condition { is_debug_only: true, ..Condition::default() }, is_debug);
        if debug.intended_bytes > 0.0 {
            savings.push(self.saving(Action::Drop, "Drop debug lines", &debug));
        }

        let all = self.effect(Condition::default(), |_| true);
        savings.push(self.saving(Action::Sampling, "Keep 10% of all lines", &all));
        savings
    }

    fn effect(&self, condition: Condition, is_intended: impl Fn(&Part<'_>) -> bool) -> Effect {
        let mut effect = Effect { condition, ..Effect::default() };
        for part in &self.breakdown.parts {
            let fraction = effect.condition.fraction(part);
            let bytes = part.stored_bytes * fraction;
            if is_intended(part) {
                effect.intended_bytes += bytes;
            } else {
                effect.other_bytes += bytes;
            }

            let is_error = matches!(part.level, "error" | "critical" | "fatal");
            effect.has_errors |= is_error && (fraction > 0.0 || is_intended(part));
            effect.has_evidence |= fraction > 0.0 && part.is_evidence();
        }
        effect
    }

    fn saving(&self, action: Action, description: &str, effect: &Effect) -> Saving {
        let mut cautions = Vec::new();
        if effect.has_errors {
            cautions.push("This discards error lines.".to_owned());
        }
        if effect.has_evidence {
            cautions.push(
                "This discards training progress or the outcome of runs. Curves, and the detection of \
                 failures, NaN and stalls, need these lines."
                    .to_owned(),
            );
        }
        if effect.other_bytes > 0.0 {
            let bytes = format_bytes(effect.other_bytes.ceil() as u64);
            cautions.push(format!("This also matches about {bytes} of other lines."));
        }

        if !self.limits.ingestion_rules.is_empty() {
            cautions.push("Add the rule to the existing ones in ingestion_rules.".to_owned());
        }

        let discarded = if action == Action::Sampling { 1.0 - SAMPLING_RATE } else { 1.0 };
        Saving {
            action,
            description: description.to_owned(),
            saved_bytes: ((effect.intended_bytes + effect.other_bytes) * discarded) as u64,
            snippet: effect.condition.rule(action, &self.selector),
            cautions,
        }
    }
}

impl Condition {
    /// Returns conditions for the lines of `mined`, from the most readable to the most exact.
    fn for_pattern(mined: &MinedPattern) -> Vec<Self> {
        let mut conditions = Vec::new();
        for value in VALUE_EXPRESSIONS {
            conditions.extend(Self::from_pattern(mined, |pattern| pattern.to_short_regex(value)));
        }
        conditions.extend(Self::from_pattern(mined, Pattern::to_regex));
        conditions
    }

    fn from_pattern(mined: &MinedPattern, to_regex: impl Fn(&Pattern) -> String) -> Option<Self> {
        let mut except = Vec::new();
        if mined.exclusions.len() <= MAX_EXCLUSIONS {
            for exclusion in &mined.exclusions {
                except.push(compile(&to_regex(exclusion))?);
            }
        }
        let line = compile(&to_regex(&mined.pattern))?;
        Some(Self { is_debug_only: false, line: Some(line), except })
    }

    /// Returns the fraction of the lines of `part` that meet the condition.
    fn fraction(&self, part: &Part<'_>) -> f64 {
        if self.is_debug_only {
            return if is_debug(part) { 1.0 } else { 0.0 };
        }
        part.fraction(|line| {
            self.line.as_ref().is_none_or(|regex| regex.is_match(line))
                && !self.except.iter().any(|regex| regex.is_match(line))
        })
    }

    /// Returns the configuration that applies `action` to the entries of `selector` that meet the condition.
    fn rule(&self, action: Action, selector: &Selector) -> String {
        let mut query = selector.to_string();
        if let Some(regex) = &self.line {
            query += &format!(" |~ {}", quote_regex(regex.pattern()));
        }
        for regex in &self.except {
            query += &format!(" !~ {}", quote_regex(regex.pattern()));
        }
        if self.is_debug_only {
            query += &format!(" {DEBUG_FILTER}");
        }

        let is_sampling = action == Action::Sampling;
        let action = if is_sampling { RuleAction::Sample } else { RuleAction::Drop }.as_str();
        let name = rule_name(action, selector, &query);
        let rate = if is_sampling { format!("      rate: {SAMPLING_RATE}\n") } else { String::new() };
        format!(
            "limits_config:\n  ingestion_rules:\n    - name: {name}\n      query: {}\n      action: {action}\n{rate}",
            yaml_string(&query)
        )
    }
}

fn is_debug(part: &Part<'_>) -> bool {
    matches!(part.level, "debug" | "trace")
}

/// Returns a name such as `drop-checkout-5f3a`, which differs from those of the other suggestions.
fn rule_name(action: &str, selector: &Selector, query: &str) -> String {
    let value = selector.matchers.last().map_or("", |matcher| &*matcher.value);
    let group: String = value
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
        .take(MAX_GROUP_NAME_CHARS)
        .collect();
    format!("{action}-{group}-{:04x}", FxBuildHasher.hash_one(query) as u16)
}

fn compile(expression: &str) -> Option<Regex> {
    Regex::new(expression, Mode::Search).ok()
}

/// A retention period that is shorter than that of all streams of a group.
#[derive(Clone, Copy)]
pub(super) struct RetentionChange {
    pub(super) period: Duration,
    /// The shortest current period, or `None` if entries never expire.
    current: Option<Duration>,
}

impl RetentionChange {
    /// Returns `None` if a stream already has the shortest possible period.
    pub(super) fn new(retention: &Retention, streams: &BTreeSet<Labels>) -> Option<Self> {
        let periods = streams.iter().map(|stream| duration(retention.period_for(stream.as_ref())));
        let current = periods.filter(|period| !period.is_zero()).min();

        let mut suggestions = RETENTION_DAYS.into_iter().map(|days| duration(days * DAY));
        let period = suggestions.find(|period| current.is_none_or(|current| *period < current))?;
        Some(Self { period, current })
    }

    /// Returns the rule for `selector`. `expired_bytes` of the time range are older than the period.
    pub(super) fn saving(
        self,
        selector: &Selector,
        limits: &Limits,
        bytes_per_nanosecond: f64,
        expired_bytes: u64,
    ) -> Saving {
        let instead = match self.current {
            Some(current) => format!("instead of {}", format_size(bytes_per_nanosecond, current)),
            None => {
                format!("instead of growing by {} a day", format_size(bytes_per_nanosecond, duration(DAY)))
            }
        };
        let days = nanos(self.period) / DAY;
        let unit = if days == 1 { "day" } else { "days" };
        let limit = format_size(bytes_per_nanosecond, self.period);

        let priority = limits.retention_stream.iter().map(|rule| rule.priority).max().unwrap_or(0);
        let snippet = format!(
            "compactor:\n  retention_enabled: true\nlimits_config:\n  retention_stream:\n    - selector: {}\n      \
             priority: {}\n      period: {}h\n",
            yaml_string(&without_internal_labels(selector).to_string()),
            priority.saturating_add(1),
            days * 24,
        );

        let mut cautions = vec!["This deletes all older lines, including errors.".to_owned()];
        if !limits.retention_stream.is_empty() {
            cautions.push("Add the rule to the existing ones in retention_stream.".to_owned());
        }
        Saving {
            action: Action::Retention,
            description: format!("Keep lines for {days} {unit}: about {limit} at this rate, {instead}"),
            saved_bytes: expired_bytes,
            snippet,
            cautions,
        }
    }
}

/// Formats the size of what is stored during `period`.
fn format_size(bytes_per_nanosecond: f64, period: Duration) -> String {
    format_bytes((bytes_per_nanosecond * nanos(period) as f64) as u64)
}

/// Quotes `pattern` as a LogQL string. Backticks leave its backslashes readable.
fn quote_regex(pattern: &str) -> String {
    if pattern.contains(|c: char| c == '`' || c.is_control()) {
        quote(pattern)
    } else {
        format!("`{pattern}`")
    }
}

/// Quotes `text` as a YAML scalar. Single quotes leave backslashes readable, but have no escape for line breaks
/// and other characters that YAML does not allow literally.
fn yaml_string(text: &str) -> String {
    if !text.contains(needs_escape) {
        return format!("'{}'", text.replace('\'', "''"));
    }

    let mut escaped = String::new();
    for c in text.chars() {
        match c {
            '"' | '\\' => escaped.extend(['\\', c]),
            c if needs_escape(c) => escaped += &format!("\\u{:04x}", u32::from(c)),
            c => escaped.push(c),
        }
    }
    format!("\"{escaped}\"")
}

fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn yaml_strings_round_trip(text in r#"(?s)(.|['"\\ #:\x00-\x20\x7f-\xa0\u2028\u2029\ufeff\uffff]){0,20}"#) {
            let parsed: Vec<String> = skald_config::yaml::from_str(&format!("- {}", yaml_string(&text))).unwrap();
            prop_assert_eq!(parsed, [text]);
        }
    }

    #[test]
    fn retention_is_never_extended() {
        let streams = BTreeSet::from([Labels::from_pairs([("app", "a")])]);
        let suggested_days = |current_days: i64| {
            let limits = Limits { retention_period: current_days * DAY, ..Limits::default() };
            RetentionChange::new(&Retention::from_limits(&limits).unwrap(), &streams)
                .map(|c| nanos(c.period) / DAY)
        };
        assert_eq!([0, 30, 7, 2, 1].map(suggested_days), [Some(7), Some(7), Some(3), Some(1), None]);
    }
}
