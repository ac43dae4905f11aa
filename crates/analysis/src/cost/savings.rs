//! Rules that save stored bytes, as configuration that is ready to copy.
//!
//! Rules apply to a group of streams. A rule is either a shorter retention period, or a pipeline stage with
//! which the collector drops or samples lines. To estimate what a stage saves and what it loses by mistake, its
//! condition is run on the sampled lines of each *part* of the group: the lines of one pattern and level.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use skald_logql::syntax::quote;
use skald_logql::units::format_bytes;
use skald_model::retention::Retention;
use skald_model::time::{DAY, duration, nanos};
use skald_model::{Labels, Limits, MatchOp, Matcher, Selector};
use skald_patterns::{MinedPattern, Pattern};
use skald_regex::{Mode, Regex};

use super::breakdown::{Breakdown, Part};
use super::selectors::without_internal_labels;

/// The fraction of lines that a `sampling` stage keeps.
const SAMPLING_RATE: f64 = 0.1;
/// A more readable condition is preferred if it matches this fraction of what the exact one does.
const MIN_READABLE_COVERAGE: f64 = 0.95;
/// Losing a line by mistake is this many times worse than keeping one.
const MISTAKE_WEIGHT: f64 = 100.0;
/// A stage excludes at most this many overlapping patterns, to stay readable. If more overlap, the stage excludes
/// none, and carries a caution that it also matches other lines.
const MAX_EXCLUSIONS: usize = 3;
/// The retention periods to suggest, in days. The first that is shorter than the current one applies.
const RETENTION_DAYS: [i64; 3] = [7, 3, 1];
/// Ways to match a masked value, from narrow to wide. The first two keep a line that has `nan` in place of a number.
const VALUE_EXPRESSIONS: [&str; 3] = [r"\d\S*", r"\S*\d\S*", ".+"];
/// Common ways in which a line declares the level debug or trace: a field, a word in capitals, and brackets.
const DEBUG_EXPRESSIONS: [&str; 3] = [
    r#"(?i)\b(level|lvl|severity|levelname)"?\s*[:=]\s*"?(debug|trace)\b"#,
    r"^.{0,80}\b(DEBUG|TRACE|DBG)\b",
    r"(?i)^.{0,80}\[(debug|trace) *\]",
];
/// A line that has a higher level, and only mentions debug or trace after it.
const HIGHER_LEVEL_FIRST: &str = r"(?is)(^[IWEF]\d{4} |\b(info?|notice|warn(ing)?|wrn|err(or)?|crit(ical)?|fatal|ftl|panic)\b).*\b(debug|trace|dbg)\b";

/// A configuration change and its expected effect.
#[derive(Debug, Serialize)]
pub struct Saving {
    /// The kind of change.
    pub action: Action,
    /// What the change does.
    pub description: String,
    /// The stored bytes of the time range that the change would have saved.
    pub saved_bytes: u64,
    /// YAML for the server's configuration with [`Action::Retention`], and otherwise items of the collector's
    /// `pipeline_stages`.
    pub snippet: String,
    /// What the change would lose that the user may not expect.
    pub cautions: Vec<String>,
}

/// The kind of a [`Saving`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// A `drop` stage.
    Drop,
    /// A `sampling` stage.
    Sampling,
    /// A `retention_stream` rule.
    Retention,
}

/// Suggests collector stages for one group.
pub(super) struct Advisor<'a> {
    pub(super) breakdown: &'a Breakdown<'a>,
    /// The group's streams as the collector sees them. Each selector needs its own `match` stage.
    pub(super) selectors: Vec<Selector>,
}

/// The entries of a group that a stage applies to. The default is all of them.
#[derive(Default)]
struct Condition {
    label: Option<Matcher>,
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
    fn score(&self) -> f64 {
        self.intended_bytes - MISTAKE_WEIGHT * self.other_bytes
    }

    fn approximates(&self, exact: &Self) -> bool {
        self.other_bytes <= exact.other_bytes
            && self.intended_bytes >= MIN_READABLE_COVERAGE * exact.intended_bytes
    }
}

impl Advisor<'_> {
    /// Returns the stages that drop and sample `mined`, the pattern at `index`. Returns none if the collector cannot
    /// select its lines.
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

    /// Returns the stages that drop the debug lines of `streams`, if they have any, and that sample all lines.
    pub(super) fn for_group(&self, streams: &BTreeSet<Labels>, limits: &Limits) -> Vec<Saving> {
        let mut savings = Vec::new();
        let best = Condition::for_debug_level(streams, limits)
            .into_iter()
            .map(|condition| self.effect(condition, |part| matches!(part.level, "debug" | "trace")))
            .filter(|effect| effect.score() > 0.0)
            .max_by(|a, b| a.score().total_cmp(&b.score()));
        savings.extend(best.map(|effect| self.saving(Action::Drop, "Drop debug lines", &effect)));

        let all = self.effect(Condition::default(), |_| true);
        savings.push(self.saving(Action::Sampling, "Keep 10% of all lines", &all));
        savings
    }

    fn effect(&self, condition: Condition, is_intended: impl Fn(&Part<'_>) -> bool) -> Effect {
        let mut effect = Effect { condition, ..Effect::default() };
        for part in &self.breakdown.parts {
            let fraction = part.fraction(|line, stream| effect.condition.matches(line, stream));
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

        let discarded = if action == Action::Sampling { 1.0 - SAMPLING_RATE } else { 1.0 };
        Saving {
            action,
            description: description.to_owned(),
            saved_bytes: ((effect.intended_bytes + effect.other_bytes) * discarded) as u64,
            snippet: self.selectors.iter().map(|selector| effect.condition.stage(action, selector)).collect(),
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
        Some(Self { label: None, line: Some(line), except })
    }

    /// Returns candidate conditions for debug lines. The collector runs before `detected_level` is added, so the
    /// conditions test the labels and the text from which the distributor would detect the level.
    fn for_debug_level(streams: &BTreeSet<Labels>, limits: &Limits) -> Vec<Self> {
        let mut conditions = Vec::new();
        for name in &limits.log_level_fields {
            if streams.iter().any(|stream| stream.get(name).is_some())
                && let Ok(matcher) = Matcher::new(name, MatchOp::Match, "(?i)debug|trace")
            {
                conditions.push(Self { label: Some(matcher), ..Self::default() });
            }
        }
        conditions.extend(DEBUG_EXPRESSIONS.into_iter().filter_map(Self::debug_lines));
        conditions
    }

    fn debug_lines(expression: &str) -> Option<Self> {
        Some(Self {
            label: None,
            line: Some(compile(expression)?),
            except: vec![compile(HIGHER_LEVEL_FIRST)?],
        })
    }

    fn matches(&self, line: &[u8], stream: Option<&Labels>) -> bool {
        if let Some(matcher) = &self.label {
            let value = stream.and_then(|labels| labels.get(&matcher.name));
            if !value.is_some_and(|value| matcher.matches(value)) {
                return false;
            }
        }
        self.line.as_ref().is_none_or(|regex| regex.is_match(line))
            && !self.except.iter().any(|regex| regex.is_match(line))
    }

    /// Returns the `match` stage that applies `action` to the entries of `selector` that meet the condition.
    fn stage(&self, action: Action, selector: &Selector) -> String {
        let matchers = selector.matchers.iter().chain(&self.label).cloned().collect();
        let mut query = Selector::new(matchers).to_string();
        let line = self.line.as_ref().map(Regex::pattern);
        if action == Action::Sampling
            && let Some(text) = line
        {
            query += &format!(" |~ {}", quote(text));
        }
        for regex in &self.except {
            query += &format!(" !~ {}", quote(regex.pattern()));
        }

        let body = match (action, line) {
            (Action::Sampling, _) => format!("stages:\n      - sampling:\n          rate: {SAMPLING_RATE}"),
            (_, Some(text)) => format!("stages:\n      - drop:\n          expression: {}", yaml_string(text)),
            (_, None) => "action: drop".to_owned(),
        };
        format!("- match:\n    selector: {}\n    {body}\n", yaml_string(&query))
    }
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
    fn debug_drops_spare_higher_levels() {
        let conditions = DEBUG_EXPRESSIONS.map(|text| Condition::debug_lines(text).unwrap());
        let is_dropped = |line: &str| conditions.iter().any(|c| c.matches(line.as_bytes(), None));
        for line in ["ERROR crashed, set LOG_LEVEL=DEBUG", "level=warn try level=debug", "[info] saw [debug]"]
        {
            assert!(!is_dropped(line), "{line}");
        }
        for line in ["12:00 DEBUG no ERROR", "level=debug error=none", "[trace] polled"] {
            assert!(is_dropped(line), "{line}");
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
