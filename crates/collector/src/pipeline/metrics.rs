//! The `metrics` stage, which derives Prometheus counters, gauges and histograms from entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_gotext::units;

use super::entry::{Entry, NameId, NameInterner, ValueRef, format_number};
use super::stage::{Context, Flow, Stage, parse_config};
use crate::metrics::{CustomKind, CustomMetric, CustomMetrics, escape_label_value};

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
    pub(super) fn new(value: Yaml, names: &NameInterner, custom: &CustomMetrics) -> Result<Self, String> {
        let metrics: BTreeMap<String, MetricDefinition> = parse_config(value)?;
        if metrics.is_empty() {
            return Err("empty metric stage configuration".into());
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
) -> Result<MetricRule, String> {
    let config = definition.config.unwrap_or_default();
    let action_name = config.action.to_lowercase();
    let action = match action_name.as_str() {
        "inc" => Some(Action::Inc),
        "dec" => Some(Action::Dec),
        "add" => Some(Action::Add),
        "sub" => Some(Action::Sub),
        "set" => Some(Action::Set),
        _ => None,
    };
    let invalid_action = || format!("action {action_name:?} is not valid for metric {name}");
    let (kind, action) = match definition.kind.to_lowercase().as_str() {
        "counter" => {
            let action = action.filter(|action| matches!(action, Action::Inc | Action::Add));
            (CustomKind::Counter, action.ok_or_else(invalid_action)?)
        }
        "gauge" => (CustomKind::Gauge, action.ok_or_else(invalid_action)?),
        "histogram" => {
            let mut buckets = config.buckets.clone();
            if buckets.is_empty() {
                buckets = vec![0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
            }
            (CustomKind::Histogram(buckets), Action::Observe)
        }
        other => {
            return Err(format!("metric type {other:?} must be one of 'counter', 'gauge' or 'histogram'"));
        }
    };
    let match_all = config.match_all.unwrap_or(false);
    let count_entry_bytes = config.count_entry_bytes.unwrap_or(false);
    if match_all && config.value.is_some() {
        return Err(format!("metric {name}: `match_all` cannot be combined with `value`"));
    }
    if count_entry_bytes && (!match_all || action != Action::Add) {
        return Err(format!("metric {name}: `count_entry_bytes` requires `match_all` and action `add`"));
    }
    // Defaults to five minutes.
    let max_idle =
        definition.max_idle_duration.map_or(Ok(300_000_000_000), |text| units::parse_go_duration(&text));
    let max_idle = max_idle.map_err(|e| format!("metric {name}: invalid max_idle_duration: {e}"))?;
    let prefix = if definition.prefix.is_empty() { "promtail_custom_" } else { &definition.prefix };
    let source = definition.source.filter(|source| !source.is_empty()).unwrap_or_else(|| name.to_owned());
    let metric = custom.get_or_register(format!("{prefix}{name}"), definition.description, kind, max_idle);
    let source = names.intern(&source);
    Ok(MetricRule { metric, source, value: config.value, action, match_all, count_entry_bytes })
}

/// Converts a value to a number. Strings may be numbers or durations (in seconds). Booleans become 1 or 0.
fn to_number(value: ValueRef<'_>) -> Option<f64> {
    match value {
        ValueRef::Number(n) => Some(n),
        ValueRef::Bool(b) => Some(f64::from(u8::from(b))),
        ValueRef::Text(text) => {
            let text = std::str::from_utf8(text).ok()?;
            let seconds = || units::parse_go_duration(text).ok().map(|nanos| nanos as f64 / 1e9);
            text.parse().ok().or_else(seconds)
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
                ValueRef::Number(n) => format_number(n) == *expected,
                ValueRef::Bool(b) => b.to_string() == *expected,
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

    fn visit_inputs(&self, visit: &mut dyn FnMut(NameId)) -> bool {
        self.rules.iter().for_each(|rule| visit(rule.source));
        true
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
