//! The `metrics` stage, which derives Prometheus counters, gauges and histograms from entries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_literals::units;
use skald_model::time::duration;

use super::entry::{Entry, NameId, NameInterner, ValueRef};
use super::stage::{Context, Flow, Stage, parse_config};
use crate::metrics::{CustomKind, CustomMetric, CustomMetrics, escape_label_value};

const DEFAULT_MAX_IDLE: Duration = Duration::from_mins(5);

#[derive(Default, Deserialize)]
#[serde(default)]
struct MetricDefinition {
    #[serde(rename = "type")]
    kind: String,
    description: String,
    source: Option<String>,
    prefix: String,
    max_idle_duration: Option<String>,
    config: Option<ActionConfig>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct ActionConfig {
    value: Option<String>,
    action: String,
    match_all: Option<bool>,
    count_entry_bytes: Option<bool>,
    buckets: Vec<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Inc,
    Dec,
    Add,
    Sub,
    Set,
    Observe,
}

/// A metric and the rule for updating it from an entry.
struct MetricRule {
    metric: Arc<CustomMetric>,
    source: NameId,
    value: Option<String>,
    action: Action,
    match_all: bool,
    count_entry_bytes: bool,
}

/// Updates the configured metrics for each entry.
pub(super) struct MetricsStage {
    rules: Vec<MetricRule>,
    names: NameInterner,
}

impl MetricsStage {
    pub(super) fn new(value: Yaml, names: &NameInterner, custom: &CustomMetrics) -> Result<Self> {
        let metrics: BTreeMap<String, MetricDefinition> = parse_config(value)?;
        if metrics.is_empty() {
            bail!("empty metric stage configuration");
        }

        let rules =
            metrics.into_iter().map(|(name, definition)| compile_rule(&name, definition, names, custom));
        Ok(Self { rules: rules.collect::<Result<_, _>>()?, names: names.clone() })
    }
}

fn compile_rule(
    name: &str,
    definition: MetricDefinition,
    names: &NameInterner,
    custom: &CustomMetrics,
) -> Result<MetricRule> {
    let config = definition.config.unwrap_or_default();
    let kind = match definition.kind.to_lowercase().as_str() {
        "counter" => CustomKind::Counter,
        "gauge" => CustomKind::Gauge,
        "histogram" if config.buckets.is_empty() => {
            CustomKind::Histogram(prometheus::DEFAULT_BUCKETS.to_vec())
        }
        "histogram" => CustomKind::Histogram(config.buckets),
        other => bail!("metric type {other:?} must be one of 'counter', 'gauge' or 'histogram'"),
    };
    let action_name = config.action.to_lowercase();
    let Some(action) = parse_action(&kind, &action_name) else {
        bail!("action {action_name:?} is not valid for metric {name}");
    };

    let match_all = config.match_all.unwrap_or(false);
    let count_entry_bytes = config.count_entry_bytes.unwrap_or(false);
    if match_all && config.value.is_some() {
        bail!("metric {name}: `match_all` cannot be combined with `value`");
    }
    if count_entry_bytes && (!match_all || action != Action::Add) {
        bail!("metric {name}: `count_entry_bytes` requires `match_all` and action `add`");
    }

    let max_idle = match definition.max_idle_duration {
        Some(text) => units::parse_go_duration(&text)
            .map(duration)
            .with_context(|| format!("metric {name}: invalid max_idle_duration"))?,
        None => DEFAULT_MAX_IDLE,
    };

    let prefix = if definition.prefix.is_empty() { "promtail_custom_" } else { &definition.prefix };
    let source = definition.source.filter(|source| !source.is_empty()).unwrap_or_else(|| name.to_owned());
    let metric = custom.get_or_register(format!("{prefix}{name}"), definition.description, kind, max_idle);
    let source = names.intern(&source);
    Ok(MetricRule { metric, source, value: config.value, action, match_all, count_entry_bytes })
}

/// Returns `None` if a metric of this kind has no such action.
fn parse_action(kind: &CustomKind, name: &str) -> Option<Action> {
    match (kind, name) {
        (CustomKind::Histogram(_), _) => Some(Action::Observe),
        (CustomKind::Counter | CustomKind::Gauge, "inc") => Some(Action::Inc),
        (CustomKind::Counter | CustomKind::Gauge, "add") => Some(Action::Add),
        (CustomKind::Gauge, "dec") => Some(Action::Dec),
        (CustomKind::Gauge, "sub") => Some(Action::Sub),
        (CustomKind::Gauge, "set") => Some(Action::Set),
        _ => None,
    }
}

/// Converts a value to a number. Strings may be numbers or durations (in seconds). Booleans become 1 or 0.
fn to_number(value: ValueRef<'_>) -> Option<f64> {
    match value {
        ValueRef::Number(number) => Some(number),
        ValueRef::Bool(flag) => Some(if flag { 1.0 } else { 0.0 }),
        ValueRef::Text(text) => {
            let text = str::from_utf8(text).ok()?;
            if let Ok(number) = text.parse() {
                return Some(number);
            }
            let nanos = units::parse_go_duration(text).ok()?;
            Some(nanos as f64 / 1e9)
        }
        ValueRef::Null => None,
    }
}

impl MetricRule {
    /// Returns the operand of the action, or `None` if the entry does not match the rule.
    fn amount(&self, entry: &Entry<'_>) -> Option<f64> {
        if self.match_all {
            return Some(if self.count_entry_bytes { entry.line().len() as f64 } else { 1.0 });
        }

        let value = entry.value(self.source)?;
        if let Some(expected) = &self.value {
            let equal = match value {
                ValueRef::Text(text) => text == expected.as_bytes(),
                ValueRef::Number(number) => number.to_string() == *expected,
                ValueRef::Bool(flag) => flag.to_string() == *expected,
                ValueRef::Null => false,
            };
            if !equal {
                return None;
            }
        }
        if matches!(self.action, Action::Inc | Action::Dec) { Some(1.0) } else { to_number(value) }
    }
}

impl Stage for MetricsStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let mut labels = None;
        for rule in &self.rules {
            let Some(amount) = rule.amount(entry) else { continue };
            let labels = labels.get_or_insert_with(|| format_labels(entry, &self.names));
            rule.metric.update(labels, ctx.now, |value| match rule.action {
                Action::Inc | Action::Add => *value += amount,
                Action::Dec | Action::Sub => *value -= amount,
                Action::Set | Action::Observe => *value = amount,
            });
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.rules.iter().map(|rule| rule.source).collect())
    }
}

/// Formats the entry's labels in the Prometheus text format, omitting internal labels (prefix `__`).
fn format_labels(entry: &Entry<'_>, names: &NameInterner) -> String {
    let mut labels: Vec<_> = entry
        .labels()
        .map(|(name, value)| (names.resolve(name), String::from_utf8_lossy(value).into_owned()))
        .filter(|(name, _)| !name.starts_with("__"))
        .collect();
    labels.sort();

    let pairs = labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escape_label_value(value)));
    pairs.collect::<Vec<_>>().join(",")
}
