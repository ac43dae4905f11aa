//! Compiled rules: the parsed query, the templates, and the log query that fetches an alert's sample lines.

use std::time::Duration;

use skald_gotext::TemplateError;
use skald_literals::strings::quote;
use skald_logql::{Expr, canonical, format_one_line};
use skald_model::time::{TimestampExt as _, duration};
use skald_model::{Error, Labels, TimeRange, Timestamp};
use skald_notifications::Subscription;
use xxhash_rust::xxh3::Xxh3;

use crate::rules::{Pairs, Rule, RuleGroup, parse_expression};
use crate::template::NamedTemplate;

/// The annotation that holds sample log lines when `alert_lines` is set.
const LINES_ANNOTATION: &str = "lines";

/// A rule that is ready for evaluation.
#[derive(Debug)]
pub(crate) struct CompiledRule {
    /// The rule definition, with the group's labels merged in.
    pub(crate) rule: Rule,
    /// The query formatted on one line, for API responses and generator URLs.
    pub(crate) display_query: String,
    /// Whether the query is a log query. Unless it is a subscription, such a rule fails, because it returns no samples.
    pub(crate) is_log_query: bool,
    /// See [`RuleGroup::is_suspended`].
    pub(crate) is_suspended: bool,
    /// Selects the log lines that triggered an alert; `None` if the query has no range aggregation.
    pub(crate) line_source: Option<LineSource>,
    /// How far before its timestamp the query reads.
    pub(crate) lookback: Duration,
    pub(crate) subscription: Option<Subscription>,
    /// Label and annotation templates. Empty for recording rules.
    pub(crate) labels: Vec<NamedTemplate>,
    pub(crate) annotations: Vec<NamedTemplate>,
    /// Identifies the rule in persisted state: a hash of its name, query and labels, followed by its group's
    /// [scope](RuleGroup::scope). A rule thus never inherits alerts from another policy.
    pub(crate) key: String,
}

impl CompiledRule {
    /// Compiles the rules of a group. Alerting rules get an annotation with up to `alert_lines` log lines.
    ///
    /// # Errors
    /// Fails if a rule is invalid, which [`crate::rules::validate_groups`] also detects.
    pub(crate) fn compile_group(group: &RuleGroup, alert_lines: usize) -> anyhow::Result<Vec<Self>> {
        group.rules.iter().map(|rule| Self::new(rule, group, alert_lines)).collect()
    }

    fn new(rule: &Rule, group: &RuleGroup, alert_lines: usize) -> anyhow::Result<Self> {
        let expr = parse_expression(&rule.expr)?;

        let rule = rule.with_default_labels(&group.labels);

        let mut annotations = rule.annotations.clone();
        if rule.is_alerting() && alert_lines > 0 {
            let template = format!("{{{{ samples {alert_lines} }}}}");
            annotations.entry(LINES_ANNOTATION.to_owned()).or_insert(template);
        }

        Ok(Self {
            display_query: format_one_line(&expr),
            is_log_query: matches!(expr, Expr::Log(_)),
            is_suspended: group.is_suspended,
            subscription: rule.subscription(),
            line_source: LineSource::from_expr(&expr),
            lookback: lookback(&expr),
            labels: parse_templates(&rule, &rule.labels)?,
            annotations: parse_templates(&rule, &annotations)?,
            key: state_key(&rule, &group.scope()),
            rule,
        })
    }

    pub(crate) fn check_access(&self) -> Result<(), Error> {
        if self.is_suspended {
            return Err(Error::invalid(
                "not evaluated: the account that created this rule may no longer read the tenant; create the rule anew",
            ));
        }
        Ok(())
    }

    /// Returns the rule's `for`.
    pub(crate) fn hold_duration(&self) -> Duration {
        self.rule.hold_duration.unwrap_or_default()
    }
}

fn lookback(expr: &Expr) -> Duration {
    let Expr::Metric(metric) = expr else { return Duration::ZERO };
    metric
        .ranges()
        .map(|range| range.interval + duration(range.offset_nanos.max(0)))
        .max()
        .unwrap_or_default()
}

/// Parses the labels or annotations of `rule`. Those of a recording rule are not templates.
fn parse_templates(rule: &Rule, pairs: &Pairs) -> Result<Vec<NamedTemplate>, TemplateError> {
    if !rule.is_alerting() {
        return Ok(vec![]);
    }
    pairs.iter().map(|(name, template)| NamedTemplate::parse(&rule.alert, name, template)).collect()
}

fn state_key(rule: &Rule, scope: &str) -> String {
    let mut hash = Xxh3::new();
    let labels = rule.labels.iter().flat_map(|(name, value)| [name, value]);
    for part in [&rule.record, &rule.alert, &rule.expr].into_iter().chain(labels) {
        hash.update(part.as_bytes());
        hash.update(b"\0");
    }
    // The scope is appended as text, because a client could craft a collision of the hash.
    format!("{:016x}{scope}", hash.digest())
}

/// Selects the entries that feed the first range aggregation of a query.
#[derive(Debug, PartialEq)]
pub(crate) struct LineSource {
    query: String,
    /// The aggregation's range.
    interval: Duration,
    /// The aggregation's `offset` modifier, which may be negative.
    offset_nanos: i64,
}

impl LineSource {
    fn from_expr(expr: &Expr) -> Option<Self> {
        let Expr::Metric(metric) = expr else { return None };
        let range = metric.ranges().next()?;
        let query = canonical(&Expr::Log(range.log.clone()));
        Some(Self { query, interval: range.interval, offset_nanos: range.offset_nanos })
    }

    /// Returns the log query for the entries of one series.
    pub(crate) fn query(&self, series: &Labels) -> String {
        let mut query = self.query.clone();
        for (name, value) in series.iter() {
            query += &format!(" | {name}={}", quote(value));
        }
        query
    }

    /// Returns the time range that the aggregation covers when evaluated at `time`.
    pub(crate) fn range(&self, time: Timestamp) -> TimeRange {
        let end = time - self.offset_nanos;
        // The aggregation excludes its start and includes its end; `TimeRange` does the opposite.
        TimeRange::new(end.minus(self.interval) + 1, end + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile(expr: &str, group_labels: &[(&str, &str)]) -> CompiledRule {
        let labels = [("own".to_owned(), "1".to_owned())].into();
        let rule = Rule { alert: "A".into(), expr: expr.into(), labels, ..Rule::default() };
        let labels = group_labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        CompiledRule::new(&rule, &RuleGroup { labels, ..RuleGroup::default() }, 3).unwrap()
    }

    #[test]
    fn line_source_selects_lines_of_series() {
        let rule = compile(r#"sum by (app) (rate({a="b"} |= "x" | json [5m] offset 1m)) > 0"#, &[]);
        let source = rule.line_source.unwrap();
        let series = Labels::from_pairs([("app", "q\"")]);
        assert_eq!(source.query(&series), r#"{a="b"} |= "x" | json | app="q\"""#);
        let minute = 60 * skald_model::time::SECOND;
        assert_eq!(source.range(10 * minute), TimeRange::new(4 * minute + 1, 9 * minute + 1));
        assert_eq!(compile("vector(1)", &[]).line_source, None);
        assert_eq!(rule.annotations.len(), 1);
    }

    #[test]
    fn rule_labels_override_group_labels() {
        let rule = compile("vector(1)", &[("own", "2"), ("team", "a")]);
        assert_eq!((rule.rule.labels["own"].as_str(), rule.rule.labels["team"].as_str()), ("1", "a"));
        assert_ne!(rule.key, compile("vector(1)", &[]).key);
    }
}
