//! Parses log query responses.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::push::{Entry, Pairs};

/// Returns the entries of a response in Loki's `categorize-labels` encoding, each with its stream labels.
/// Fails if the response is malformed.
pub fn entries(response: &Value) -> Result<Vec<(&Value, Entry)>> {
    let streams = response["data"]["result"].as_array().context("response has no data.result")?;
    let mut entries = Vec::new();
    for stream in streams {
        let values = stream["values"].as_array().context("stream has no values")?;
        for value in values {
            let entry = parse_entry(value).with_context(|| format!("invalid entry: {value}"))?;
            entries.push((&stream["stream"], entry));
        }
    }
    Ok(entries)
}

fn parse_entry(value: &Value) -> Result<Entry> {
    let timestamp = expect_str(&value[0])?.parse().context("invalid timestamp")?;
    let line = expect_str(&value[1])?.to_owned();
    let metadata = value[2]["structuredMetadata"].as_object().map_or_default(sorted_pairs);
    Ok(Entry { timestamp, line, metadata })
}

fn expect_str(value: &Value) -> Result<&str> {
    value.as_str().context("expected a string")
}

pub(crate) fn sorted_pairs(object: &serde_json::Map<String, Value>) -> Pairs {
    let mut pairs = Pairs::new();
    for (name, value) in object {
        pairs.push((name.clone(), value.as_str().unwrap_or_default().to_owned()));
    }
    pairs.sort();
    pairs
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_entries_with_and_without_metadata() {
        let values = json!([["5", "a", {"structuredMetadata": {"k": "v"}}], ["6", "b", {}]]);
        let response = json!({"data": {"result": [{"stream": {"app": "x"}, "values": values}]}});
        let entries = entries(&response).unwrap();
        assert_eq!(entries[0].0, &json!({"app": "x"}));
        assert_eq!(entries[0].1.metadata, [("k".to_owned(), "v".to_owned())]);
        assert_eq!((entries[1].1.timestamp, entries[1].1.line.as_str()), (6, "b"));
    }

    #[test]
    fn rejects_malformed_response() {
        assert!(entries(&json!({"data": {}})).is_err());
        assert!(entries(&json!({"data": {"result": [{"stream": {}, "values": [[5, "a"]]}]}})).is_err());
    }
}
