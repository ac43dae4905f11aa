//! Tests of the analysis endpoints against the real binary.

mod airflow;
mod arrival_order;
mod compare;
mod cost;
mod curves;
mod errors;
mod events;
mod lists;
mod nesting;
mod old_logs;
mod origin;
mod patterns;
mod runs;
mod search;
mod subscriptions;

use serde_json::{Value, json};

use crate::support::{Server, url_encode};

/// Returns `path` with a query string.
fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    let pairs: Vec<_> =
        parameters.iter().map(|(name, value)| format!("{name}={}", url_encode(value))).collect();
    format!("{path}?{}", pairs.join("&"))
}

impl Server {
    /// Pushes `lines` to the stream with `labels`, `interval` nanoseconds apart from `start` on.
    pub(crate) fn push_lines(
        &self,
        labels: &Value,
        start: i64,
        interval: i64,
        lines: impl IntoIterator<Item = impl AsRef<str>>,
    ) {
        let entry = |(line, index): (_, i64)| {
            json!([(start + index * interval).to_string(), AsRef::<str>::as_ref(&line)])
        };
        let values: Vec<_> = lines.into_iter().zip(0..).map(entry).collect();
        let body = json!({ "streams": [{ "stream": labels, "values": values }] }).to_string();
        let (status, text) = self.post("/loki/api/v1/push", "application/json", &body);
        assert_eq!(status, 204, "{text}");
    }

    /// Returns the lines that `/api/v1/entries` exports, oldest first.
    pub(crate) fn export_lines(&self, parameters: &[(&str, &str)]) -> Vec<String> {
        let (status, body) =
            self.get(&url("/api/v1/entries", &[parameters, &[("direction", "forward")]].concat()));
        assert_eq!(status, 200, "{parameters:?}: {body}");
        let line = |row| serde_json::from_str::<Value>(row).unwrap()["line"].as_str().unwrap().to_owned();
        body.lines().map(line).collect()
    }
}
