//! Retry policy: which errors are retried, and after what delay.

use std::time::Duration;

use chrono::DateTime;
use http::header::{DATE, HeaderMap, RETRY_AFTER};
use http::{HeaderName, StatusCode};
use skald_runtime::Backoff;

use crate::Error;

/// Multiplies the retry limit for 429 responses if [`RetryPolicy::waits_for_server`] is set.
const RATE_LIMIT_RETRY_FACTOR: u32 = 10;

/// Upper bound on the delay that a server can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// Determines whether and when a failed request is retried.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// Maximum number of retries after the first attempt.
    pub max_retries: u32,
    /// The delay between attempts, unless the server sends `Retry-After`.
    pub backoff: Backoff,
    /// Whether to retry connection errors, and to allow ten times as many retries after a 429 response. Set
    /// this for jobs that must survive a server restart. Interactive commands should fail fast instead.
    pub waits_for_server: bool,
}

impl RetryPolicy {
    /// A single attempt, for callers that implement their own retries.
    pub const NO_RETRY: Self = Self {
        max_retries: 0,
        backoff: Backoff { min: Duration::ZERO, max: Duration::ZERO },
        waits_for_server: false,
    };

    /// Returns the delay before the next attempt after `failures` failed attempts, or `None` if the request
    /// should not be retried.
    pub fn next_delay(&self, failures: u32, error: &Error) -> Option<Duration> {
        if !self.is_retryable(error) || failures > self.max_retries_after(error) {
            return None;
        }
        Some(self.delay(failures, error.retry_after()))
    }

    fn is_retryable(&self, error: &Error) -> bool {
        match error {
            Error::Status { status, .. } => is_retryable_status(*status),
            Error::Connect { .. } => self.waits_for_server,
            Error::IncompleteResponse { .. } => true,
            Error::InvalidResponse { .. } => false,
        }
    }

    fn max_retries_after(&self, error: &Error) -> u32 {
        // A server that is only rate limiting is healthy, so it gets more retries.
        let is_rate_limited = error.status() == Some(StatusCode::TOO_MANY_REQUESTS);
        if is_rate_limited && self.waits_for_server {
            self.max_retries.saturating_mul(RATE_LIMIT_RETRY_FACTOR)
        } else {
            self.max_retries
        }
    }

    /// Returns the delay after `failures` consecutive failures. The server's `retry_after`, capped at five
    /// minutes, takes precedence over the backoff.
    pub fn delay(&self, failures: u32, retry_after: Option<Duration>) -> Duration {
        match retry_after {
            Some(retry_after) => retry_after.min(MAX_RETRY_AFTER),
            None => self.backoff.delay(failures),
        }
    }
}

/// Returns `true` if `status` indicates a transient failure.
pub fn is_retryable_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502 | 503 | 504)
}

/// Parses the `Retry-After` header (RFC 9110, section 10.2.3). A date is interpreted relative to the `Date`
/// header, so clock skew has no effect.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let after = header_text(headers, RETRY_AFTER)?;
    // The standard has no fractions, but some rate limiters send them.
    if let Ok(seconds) = after.parse::<f64>() {
        return Duration::try_from_secs_f64(seconds.ceil()).ok();
    }

    let until = DateTime::parse_from_rfc2822(after).ok()?;
    let now = DateTime::parse_from_rfc2822(header_text(headers, DATE)?).ok()?;
    Some((until - now).to_std().unwrap_or_default())
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: RetryPolicy = RetryPolicy {
        max_retries: 2,
        backoff: Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) },
        waits_for_server: false,
    };

    fn status_error(status: u16, retry_after: Option<Duration>) -> Error {
        let status = StatusCode::from_u16(status).unwrap();
        Error::Status { path: "/x".into(), status, message: "no".into(), retry_after }
    }

    #[test]
    fn retries_only_transient_statuses() {
        for (status, expected) in
            [(429, true), (500, true), (503, true), (400, false), (401, false), (501, false)]
        {
            assert_eq!(POLICY.next_delay(1, &status_error(status, None)).is_some(), expected, "{status}");
        }
        assert!(POLICY.next_delay(2, &status_error(503, None)).is_some());
        assert_eq!(POLICY.next_delay(3, &status_error(503, None)), None);
    }

    #[test]
    fn honors_retry_after_up_to_limit() {
        let delay = |seconds| POLICY.next_delay(1, &status_error(429, Some(Duration::from_secs(seconds))));
        assert_eq!(delay(3), Some(Duration::from_secs(3)));
        assert_eq!(delay(86_400), Some(MAX_RETRY_AFTER));
    }

    #[test]
    fn retry_after_date_is_relative_to_date_header() {
        let parse = |after: &'static str, date: &'static str| {
            let value = http::HeaderValue::from_static;
            retry_after(&HeaderMap::from_iter([(RETRY_AFTER, value(after)), (DATE, value(date))]))
        };
        let now = "Sun, 06 Nov 1994 08:48:20 GMT";
        assert_eq!(parse("7", now), Some(Duration::from_secs(7)));
        assert_eq!(parse("6.25", now), Some(Duration::from_secs(7)));
        assert_eq!(parse("-1", now), None);
        assert_eq!(parse("Sun, 06 Nov 1994 08:49:37 GMT", now), Some(Duration::from_secs(77)));
        assert_eq!(parse("Sat, 06 Nov 1993 08:49:37 GMT", now), Some(Duration::ZERO));
        assert_eq!(parse("soon", now), None);
        assert_eq!(parse("Sun, 06 Nov 1994 08:49:37 GMT", "today"), None);
    }
}
