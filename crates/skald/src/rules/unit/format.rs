//! The YAML schema of rule test files.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use skald_logql::units::{format_prometheus_duration, parse_prometheus_duration};

/// The top level of a test file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TestFile {
    /// Paths of rule files, relative to the directory of the test file.
    pub(super) rule_files: Vec<String>,
    /// The evaluation interval for groups that do not set one.
    #[serde(default)]
    pub(super) evaluation_interval: Period,
    pub(super) tests: Vec<Test>,
}

/// A test case: input logs, and the expected alerts and query results.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Test {
    pub(super) name: String,
    /// The time between consecutive values of an input series.
    pub(super) interval: Period,
    pub(super) input_series: Vec<InputSeries>,
    pub(super) alert_rule_test: Vec<AlertTest>,
    pub(super) logql_expr_test: Vec<QueryTest>,
    pub(super) external_labels: BTreeMap<String, String>,
    pub(super) external_url: String,
}

/// The input lines of one stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InputSeries {
    /// The stream's labels.
    pub(super) series: String,
    /// The values of consecutive steps.
    values: Vec<Value>,
}

/// The input for one or more steps.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Value {
    /// A single line, or `_` for an empty step.
    Line(String),
    Lines(Lines),
}

/// A repeated line.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Lines {
    /// The line, in which `{n}` is replaced by its index in the stream. If omitted, the steps are empty.
    line: Option<String>,
    /// The number of lines per step, evenly spaced.
    #[serde(default = "one")]
    count: u32,
    /// The number of steps.
    #[serde(default = "one")]
    steps: u32,
}

fn one() -> u32 {
    1
}

/// The alerts named `alertname` that are expected to fire at `eval_time`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AlertTest {
    pub(super) eval_time: Period,
    pub(super) alertname: String,
    #[serde(default)]
    pub(super) exp_alerts: Vec<ExpectedAlert>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExpectedAlert {
    /// All labels except `alertname`.
    #[serde(default)]
    pub(super) exp_labels: BTreeMap<String, String>,
    /// All annotations. If omitted, annotations are not checked.
    pub(super) exp_annotations: Option<BTreeMap<String, String>>,
}

/// The expected result of an instant query at `eval_time`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct QueryTest {
    pub(super) expr: String,
    pub(super) eval_time: Period,
    #[serde(default)]
    pub(super) exp_samples: Vec<ExpectedSample>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExpectedSample {
    #[serde(default = "no_labels")]
    pub(super) labels: String,
    pub(super) value: f64,
}

fn no_labels() -> String {
    "{}".to_owned()
}

/// A duration in nanoseconds. Defaults to one minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Period(pub(super) i64);

impl Default for Period {
    fn default() -> Self {
        Self(60 * skald_model::time::SECOND)
    }
}

impl Period {
    /// Returns `other` if `self` is the default, and `self` otherwise.
    pub(super) fn or(self, other: Self) -> Self {
        if self == Self::default() { other } else { self }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_prometheus_duration(self.0))
    }
}

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse_prometheus_duration(&text).map(Self).map_err(D::Error::custom)
    }
}

impl InputSeries {
    /// Expands the values into lines, each with its offset from the start of the test. Offsets and `interval`
    /// are in nanoseconds.
    pub(super) fn lines(&self, interval: i64) -> Vec<(i64, String)> {
        let mut lines = vec![];
        let mut step = 0;
        for value in &self.values {
            let (line, count, steps) = match value {
                Value::Line(line) => (Some(line).filter(|line| *line != "_"), 1, 1),
                Value::Lines(Lines { line, count, steps }) => (line.as_ref(), (*count).max(1), *steps),
            };
            for _ in 0..steps {
                for n in 0..i64::from(count) {
                    let time = step * interval + n * interval / i64::from(count);
                    lines.extend(line.map(|line| (time, line.replace("{n}", &lines.len().to_string()))));
                }
                step += 1;
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_values_into_lines() {
        let text =
            "series: '{a=\"b\"}'\nvalues: [one, _, {line: 'n{n}', count: 2, steps: 2}, {steps: 3}, last]";
        let series: InputSeries = skald_config::yaml::from_str(text).unwrap();
        let lines = series.lines(10);
        let rendered: Vec<_> = lines.iter().map(|(time, line)| format!("{time}:{line}")).collect();
        assert_eq!(rendered, ["0:one", "20:n1", "25:n2", "30:n3", "35:n4", "70:last"]);
    }
}
