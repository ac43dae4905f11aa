//! The entries to push, and their JSON form.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail, ensure};
use clap::ValueEnum;
use serde::Deserialize;
use serde_json::Value;
use skald_formats::lines;
use skald_formats::state_report::is_report_stream;
use skald_formats::surrogates::replace_lone_surrogates;
use skald_model::label_text::{is_label_name, sanitize_pairs};
use skald_model::{Labels, LabelsBuilder, Timestamp};
use skald_sender::Entry;

use crate::time;

/// The value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum InputFormat {
    /// Plain log lines.
    Lines,
    /// JSON Lines with timestamp, line, labels and metadata, as written by `skald query -o jsonl`.
    Jsonl,
}

/// An entry to push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InputEntry {
    pub(super) timestamp: Timestamp,
    pub(super) line: String,
    pub(super) labels: Labels,
    pub(super) metadata: Vec<(String, String)>,
}

impl InputEntry {
    /// Borrows the entry in the form that `Batch::add` takes.
    pub(super) fn without_labels(&self) -> Entry<'_> {
        Entry { timestamp: self.timestamp, line: &self.line, metadata: &self.metadata }
    }

    /// Splits an oversized entry into pieces that are one nanosecond apart. The limit does not apply to a state report.
    pub(super) fn split(self, max_bytes: usize) -> Vec<Self> {
        if self.line.len() <= max_bytes || is_report_stream(&self.labels) {
            return vec![self];
        }

        let pieces = lines::split(self.line.as_bytes(), max_bytes).zip(0..).map(|(piece, index)| Self {
            timestamp: self.timestamp.saturating_add(index),
            line: String::from_utf8_lossy(piece).into_owned(),
            labels: self.labels.clone(),
            metadata: self.metadata.clone(),
        });
        pieces.collect()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonLine {
    timestamp: Option<Value>,
    line: String,
    #[serde(default)]
    labels: BTreeMap<String, Value>,
    #[serde(default)]
    metadata: BTreeMap<String, Value>,
    /// Accepted so that query output can be pushed again, but ignored.
    #[serde(default, rename = "parsed")]
    _parsed: BTreeMap<String, Value>,
}

/// Parses one JSON record, adding `labels` and `metadata`. Its timestamp defaults to `now`.
pub(super) fn parse_json(
    text: &str,
    now: Timestamp,
    labels: &Labels,
    metadata: &[(String, String)],
) -> Result<InputEntry> {
    let json: JsonLine = serde_json::from_str(text)
        .or_else(|_| serde_json::from_slice(&replace_lone_surrogates(text.as_bytes())))
        .map_err(|error| {
            anyhow!(
                "invalid JSON entry: expected an object with timestamp, line, labels and metadata: {error}"
            )
        })?;

    let timestamp = match &json.timestamp {
        None | Some(Value::Null) => now,
        Some(Value::String(text)) => time::parse(text, now)?,
        Some(other) => time::parse(&other.to_string(), now)?,
    };
    let labels = merge_labels(labels, json.labels)?;
    let metadata = metadata.iter().cloned().chain(text_pairs(json.metadata)?).collect();
    Ok(InputEntry { timestamp, line: json.line, labels, metadata })
}

/// Returns `base` with the labels of a record, which take precedence.
fn merge_labels(base: &Labels, object: BTreeMap<String, Value>) -> Result<Labels> {
    let pairs = text_pairs(object)?;

    let mut builder = LabelsBuilder::from_labels(base);
    for (name, value) in &pairs {
        ensure!(!name.is_empty(), "invalid label name {name:?}");
        builder.set(name, value);
    }

    let labels = builder.build();
    ensure!(!labels.is_empty(), "entry has no labels; add a \"labels\" object or pass --label");
    Ok(sanitize_labels(labels))
}

/// Returns `labels` under the names that the server would give them.
fn sanitize_labels(labels: Labels) -> Labels {
    if labels.iter().all(|(name, _)| is_label_name(name)) {
        return labels;
    }

    let sent = labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    let mut sanitized = LabelsBuilder::default();
    for (name, value) in sanitize_pairs([sent]) {
        sanitized.set(&String::from_utf8_lossy(&name), &String::from_utf8_lossy(value));
    }
    sanitized.build()
}

/// Converts numbers and booleans to text.
fn text_pairs(object: BTreeMap<String, Value>) -> Result<Vec<(String, String)>> {
    let pairs = object.into_iter().map(|(name, value)| match value {
        Value::String(text) => Ok((name, text)),
        Value::Number(_) | Value::Bool(_) => Ok((name, value.to_string())),
        _ => bail!("invalid value of {name:?}: expected a string, number or boolean"),
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_jsonl(text: &str) -> Result<InputEntry> {
        let labels = Labels::from_pairs([("job", "x")]);
        parse_json(text, 7, &labels, &[])
    }

    #[test]
    fn parses_json_timestamp_labels_and_metadata() {
        let entry = parse_jsonl(
            r#"{"timestamp":"1970-01-01T00:00:01.000000002Z","line":"l","labels":{"app":"y"},"metadata":{"t":"1"},"parsed":{"p":"1"}}"#,
        )
        .unwrap();
        assert_eq!((entry.timestamp, entry.line.as_str()), (1_000_000_002, "l"));
        assert_eq!(entry.labels.to_string(), r#"{app="y", job="x"}"#);
        assert_eq!(entry.metadata, [("t".to_owned(), "1".to_owned())]);
        let time = |text: &str| parse_jsonl(text).unwrap().timestamp;
        assert_eq!(time(r#"{"line":"l"}"#), 7);
        assert_eq!(time(r#"{"line":"l","timestamp":1700000000123456789}"#), 1_700_000_000_123_456_789);
        assert_eq!(time(r#"{"line":"l","timestamp":"1700000000123456789"}"#), 1_700_000_000_123_456_789);
        assert_eq!(time(r#"{"line":"l","timestamp":1.5}"#), 1_500_000_000);
    }

    #[test]
    fn accepts_lone_surrogates_and_scalar_values() {
        let entry = parse_jsonl(
            r#"{"line":"\ud83d \ud83d\ude00 \\ud83d\n\udcff","labels":{"rank":0},"metadata":{"ok":true}}"#,
        )
        .unwrap();
        assert_eq!(entry.line, "\u{fffd} \u{1f600} \\ud83d\n\u{fffd}");
        assert_eq!(entry.labels.to_string(), r#"{job="x", rank="0"}"#);
        assert_eq!(entry.metadata, [("ok".to_owned(), "true".to_owned())]);
        assert!(
            parse_jsonl(r#"{"line":"x","labels":{"a":[]}}"#)
                .unwrap_err()
                .to_string()
                .contains("invalid value")
        );
    }

    #[test]
    fn keeps_every_value_of_colliding_names() {
        let entry =
            parse_jsonl(r#"{"line":"x","labels":{"a.b":1,"a_b":2},"metadata":{"c.d":3,"c_d":4}}"#).unwrap();
        assert_eq!(entry.labels.to_string(), r#"{a_b="2", alt_a_b="1", job="x"}"#);
        assert_eq!(entry.metadata, [("c.d".into(), "3".into()), ("c_d".into(), "4".into())]);
    }

    #[test]
    fn record_overrides_the_flag_with_its_spelling() {
        let flags = Labels::from_pairs([("a.b", "flag")]);
        let entry = parse_json(r#"{"line":"x","labels":{"a.b":"record"}}"#, 7, &flags, &[]).unwrap();
        assert_eq!(entry.labels.to_string(), r#"{a_b="record"}"#);
    }

    #[test]
    fn reports_invalid_json_entries() {
        let error = |text: &str| parse_jsonl(text).unwrap_err().to_string();
        assert!(error("plain").contains("invalid JSON entry"));
        assert!(error(r#"{"msg":"x"}"#).contains("msg"));
        assert!(error(r#"{"line":"x","labels":{"":"c"}}"#).contains("invalid label name"));
        assert!(error(r#"{"line":"x","timestamp":"noon"}"#).contains("invalid time"));
        let error = parse_json(r#"{"line":"x"}"#, 7, &Labels::empty(), &[]).unwrap_err().to_string();
        assert!(error.contains("--label"), "{error}");
    }
}
