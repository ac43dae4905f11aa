//! The YAML schema of rule test files.
//!
//! Input is given in *steps* that are one `interval` long. This stream has one line in its first step, none in its
//! second, and ten in each of the next three:
//!
//! ```text
//! series: '{app="checkout"}'
//! values: [started, _, {line: "request {n} failed", count: 10, steps: 3}]
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use skald_logql::units::{format_prometheus_duration, parse_prometheus_duration};
use skald_model::time::{duration, nanos};

/// The most lines that one input series may have.
const MAX_LINES: u64 = 1_000_000;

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
    /// The time between consecutive values of an input series. Defaults to the file's `evaluation_interval`.
    pub(super) interval: Option<Period>,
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
#[serde(untagged, expecting = "expected a line in quotes, or a map with `line`, `count` and `steps`")]
enum Value {
    /// A single line, or `_` for an empty step.
    Line(String),
    Lines(Lines),
}

/// A repeated line.
#[derive(Clone, Debug, Deserialize)]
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

/// A duration in Prometheus syntax. Defaults to one minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Period(pub(super) Duration);

impl Default for Period {
    fn default() -> Self {
        Self(Duration::from_secs(60))
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_prometheus_duration(nanos(self.0)))
    }
}

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse_prometheus_duration(&text).map(duration).map(Self).map_err(D::Error::custom)
    }
}

/// A line to push.
pub(super) struct InputLine {
    /// The time since the start of the test.
    pub(super) offset: Duration,
    pub(super) line: String,
}

impl InputSeries {
    /// Expands the values into lines. Each step lasts for `interval`.
    ///
    /// # Errors
    /// Fails if there are too many lines.
    pub(super) fn lines(&self, interval: Duration) -> Result<Vec<InputLine>> {
        let mut lines = vec![];
        let mut step_start = Duration::ZERO;

        for Lines { line, count, steps } in self.values.iter().map(Value::to_lines) {
            let Some(template) = line else {
                step_start = step_start.saturating_add(interval.saturating_mul(steps));
                continue;
            };
            let total = lines.len() as u64 + u64::from(count) * u64::from(steps);
            ensure!(total <= MAX_LINES, "the series has at least {total} lines, limit is {MAX_LINES}");

            for _ in 0..steps {
                for index in 0..count {
                    let line = template.replace("{n}", &lines.len().to_string());
                    lines.push(InputLine {
                        offset: step_start.saturating_add(interval * index / count),
                        line,
                    });
                }
                step_start = step_start.saturating_add(interval);
            }
        }
        Ok(lines)
    }
}

impl Value {
    /// Returns the long form.
    fn to_lines(&self) -> Lines {
        match self {
            Self::Line(line) if line == "_" => Lines { line: None, count: 1, steps: 1 },
            Self::Line(line) => Lines { line: Some(line.clone()), count: 1, steps: 1 },
            Self::Lines(Lines { count: 0, steps, .. }) => Lines { line: None, count: 0, steps: *steps },
            Self::Lines(lines) => lines.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_values_into_lines() {
        let text = "series: '{a=\"b\"}'\nvalues: [one, _, {line: 'n{n}', count: 2, steps: 2}, {steps: 2}, {line: x, count: 0}, last]";
        let series: InputSeries = skald_config::yaml::from_str(text).unwrap();
        let lines = series.lines(Duration::from_nanos(10)).unwrap();
        let rendered: Vec<_> =
            lines.iter().map(|InputLine { offset, line }| format!("{}:{line}", offset.as_nanos())).collect();
        assert_eq!(rendered, ["0:one", "20:n1", "25:n2", "30:n3", "35:n4", "70:last"]);
    }
}
