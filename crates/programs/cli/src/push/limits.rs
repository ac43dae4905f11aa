//! Finds out which entries the server accepts.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderMap, Method, StatusCode};
use serde_json::Value;
use skald_config::units::{parse_bytes, parse_duration};
use skald_model::time::{TimeRange, TimestampExt as _};
use skald_model::{Limits, Timestamp};
use skald_sender::PUSH_PATH;

use crate::http::{Client, RetryMode};

/// Parsing cannot start until these requests end, so they have a short timeout and are not retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Lines are split within these bounds, whatever the server allows. Loki's gRPC messages hold 4 MiB.
const MIN_LINE_BYTES: u64 = 16;
const MAX_LINE_BYTES: u64 = 3 << 20;
/// An entry must still be young enough after this long in transit.
const MAX_DELIVERY_DELAY: Duration = Duration::from_secs(3600);

/// The tenant's limits on entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerLimits {
    pub(super) max_line_bytes: usize,
    /// The age from which an entry is rejected, expired or hidden from queries.
    max_age: Duration,
    /// How far a timestamp may be in the future.
    grace_period: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self::parse("")
    }
}

impl ServerLimits {
    /// Returns the limits that the server publishes, with Skald's defaults for the others.
    pub(super) async fn fetch(client: &Client) -> Self {
        match tokio::time::timeout(REQUEST_TIMEOUT, request_limits(client)).await {
            Ok(Some(body)) => Self::parse(&String::from_utf8_lossy(&body)),
            _ => Self::default(),
        }
    }

    /// Reads the top-level scalars of a YAML document.
    fn parse(yaml: &str) -> Self {
        let defaults = Limits::default();

        let mut ages =
            vec![duration_value(yaml, "retention_period"), duration_value(yaml, "max_query_lookback")];
        if scalar(yaml, "reject_old_samples") != Some("false") {
            let default = defaults.reject_old_samples_max_age;
            ages.push(duration_value(yaml, "reject_old_samples_max_age").or(Some(default)));
        }
        let max_age = ages.into_iter().flatten().filter(|age| !age.is_zero()).min().unwrap_or(Duration::MAX);

        let max_line_bytes = match scalar(yaml, "max_line_size").and_then(|text| parse_bytes(text).ok()) {
            None => defaults.max_line_size,
            Some(0) => MAX_LINE_BYTES as usize,
            Some(bytes) => bytes.clamp(MIN_LINE_BYTES, MAX_LINE_BYTES) as usize,
        };

        let grace_period =
            duration_value(yaml, "creation_grace_period").unwrap_or(defaults.creation_grace_period);
        Self { max_line_bytes, max_age, grace_period }
    }

    /// Returns the timestamps that are safe to send, with margins for delivery and clock skew.
    pub(super) fn time_range(&self, now: Timestamp) -> TimeRange {
        // The margins take at most a tenth of the allowed age, and half of the allowance for future timestamps.
        let max_age = self.max_age - MAX_DELIVERY_DELAY.min(self.max_age / 10);
        TimeRange::inclusive(now.minus(max_age).max(0), now.plus(self.grace_period / 2))
    }
}

fn duration_value(yaml: &str, key: &str) -> Option<Duration> {
    parse_duration(scalar(yaml, key)?).ok()
}

/// Returns the unquoted value of a top-level key.
fn scalar<'a>(yaml: &'a str, key: &str) -> Option<&'a str> {
    let text = yaml.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    Some(text.trim().trim_matches(['"', '\'']))
}

async fn request_limits(client: &Client) -> Option<Bytes> {
    // The limits need the `read` permission, and a refusal would appear in the server's audit log.
    if client.settings().headers.contains_key(AUTHORIZATION)
        && let Ok(account) = client.get_once("/api/v1/whoami", &[]).await
        && cannot_read(&account)
    {
        return None;
    }
    client.get_once("/config/tenant/v1/limits", &[]).await.ok()
}

/// Returns `true` if a response of `/api/v1/whoami` lists tenants, and the account may read none of them.
fn cannot_read(whoami: &[u8]) -> bool {
    let account: Value = serde_json::from_slice(whoami).unwrap_or_default();
    let Some(tenants) = account["tenants"].as_array() else { return false };
    let mut permissions = tenants.iter().filter_map(|tenant| tenant["permissions"].as_array()).flatten();
    !tenants.is_empty() && !permissions.any(|permission| permission == "read")
}

/// Returns `true` if the server forbids an empty push from `importer`, a client that sends imports.
pub(super) async fn is_import_forbidden(importer: &Client) -> bool {
    let headers = HeaderMap::from_iter([(CONTENT_LENGTH, 0.into())]);
    let request = importer.send(Method::POST, PUSH_PATH, &[], headers, "".into(), RetryMode::Never);
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    matches!(response, Ok(Err(error)) if error.status() == Some(StatusCode::FORBIDDEN))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn recognizes_accounts_that_cannot_read() {
        assert!(cannot_read(br#"{"tenants": [{"permissions": ["write"]}]}"#));
        assert!(!cannot_read(br#"{"tenants": [{"permissions": ["write", "read"]}]}"#));
        assert!(!cannot_read(br#"{"kind": "anonymous", "tenants": []}"#));
        assert!(!cannot_read(b"<html>"));
    }

    #[test]
    fn reads_published_limits_and_defaults_others() {
        let defaults =
            ServerLimits { max_line_bytes: 256 << 10, max_age: 7 * DAY, grace_period: 10 * MINUTE };
        assert_eq!(ServerLimits::parse("<html>"), defaults);
        let limits = ServerLimits::parse(
            "max_line_size_truncate: true\nmax_line_size: 1KB\nreject_old_samples_max_age: 1d\n",
        );
        assert_eq!(limits, ServerLimits { max_line_bytes: 1024, max_age: DAY, ..defaults });
        let limits =
            ServerLimits::parse("reject_old_samples: false\nretention_period: 30d\nmax_query_lookback: 0s\n");
        assert_eq!(limits.max_age, 30 * DAY);
    }
}
