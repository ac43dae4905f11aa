//! Retention periods and expiry cutoffs.

use std::cmp::Reverse;

use crate::label_text::parse_selector;
use crate::labels::LabelsRef;
use crate::limits::{Limits, StreamRetention};
use crate::matcher::Selector;
use crate::removal::NEVER;
use crate::time::{SECOND, Timestamp};

/// The minimum period of a `retention_stream` rule in nanoseconds, as in Loki.
pub const MIN_STREAM_PERIOD: i64 = 24 * 3600 * SECOND;

/// Cutoffs advance in steps of this size, so that queries within the same minute share cached results.
const CUTOFF_GRANULARITY: i64 = 60 * SECOND;

/// An invalid retention setting. The messages are Loki's where it has one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RetentionError(String);

/// The compiled retention rules of one tenant.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Retention {
    /// The first rule that matches a stream applies.
    rules: Vec<RetentionRule>,
    /// The default period in nanoseconds. 0 means forever.
    period: i64,
}

/// A retention period for the streams that match a selector.
#[derive(Clone, Debug, PartialEq)]
pub struct RetentionRule {
    /// Selects the streams.
    pub selector: Selector,
    /// Age at which entries expire, in nanoseconds. 0 means never.
    pub period: i64,
}

impl Retention {
    /// Compiles a tenant's rules in Loki's order: by descending priority, then by ascending period.
    ///
    /// # Errors
    /// Fails on a negative `retention_period`, an invalid selector, or a period below [`MIN_STREAM_PERIOD`].
    pub fn from_limits(limits: &Limits) -> Result<Self, RetentionError> {
        let period = limits.retention_period;
        if period < 0 {
            return Err(RetentionError(format!(
                "invalid retention_period: expected a non-negative duration (0 disables retention), got {}",
                format_seconds(period)
            )));
        }

        let mut configured: Vec<_> = limits.retention_stream.iter().collect();
        configured.sort_by_key(|rule| (Reverse(rule.priority), rule.period));
        let rules = configured.into_iter().map(RetentionRule::compile).collect::<Result<_, _>>()?;
        Ok(Self { rules, period })
    }

    /// Returns `true` if no entries ever expire.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.period == 0
    }

    /// Returns the rules in evaluation order. The first match applies.
    pub fn rules(&self) -> &[RetentionRule] {
        &self.rules
    }

    /// Returns the period for streams that match no rule, in nanoseconds. 0 means forever.
    pub fn period(&self) -> i64 {
        self.period
    }

    /// Returns the period for the stream with `labels`, in nanoseconds. 0 means forever.
    pub fn period_for(&self, labels: LabelsRef<'_>) -> i64 {
        let matching = self.rules.iter().find(|rule| rule.selector.matches(labels));
        matching.map_or(self.period, |rule| rule.period)
    }
}

impl RetentionRule {
    fn compile(rule: &StreamRetention) -> Result<Self, RetentionError> {
        let selector = parse_selector(&rule.selector).map_err(|reason| {
            RetentionError(format!(
                "retention_stream: selector {}: invalid labels matchers: {reason}",
                rule.selector
            ))
        })?;
        if rule.period < MIN_STREAM_PERIOD {
            return Err(RetentionError(format!(
                "retention_stream: selector {}: retention period must be >= 24h was {}",
                rule.selector,
                format_seconds(rule.period)
            )));
        }
        Ok(Self { selector: selector.with_events(), period: rule.period })
    }
}

/// Returns the timestamp before which entries have expired at `now`, or [`NEVER`] if `period` is 0. The
/// cutoff advances once per minute.
pub fn cutoff(now: Timestamp, period: i64) -> Timestamp {
    if period == 0 {
        return NEVER;
    }
    let rounded_now = now.div_euclid(CUTOFF_GRANULARITY).saturating_mul(CUTOFF_GRANULARITY);
    rounded_now.saturating_sub(period)
}

fn format_seconds(nanos: i64) -> String {
    format!("{}s", nanos as f64 / SECOND as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Labels;

    const HOUR: i64 = 3600 * SECOND;

    fn rule(selector: &str, priority: i64, hours: i64) -> StreamRetention {
        StreamRetention { selector: selector.into(), priority, period: hours * HOUR }
    }

    fn period_hours(rules: &[StreamRetention], default: i64, labels: &[(&str, &str)]) -> i64 {
        let limits = Limits {
            retention_period: default * HOUR,
            retention_stream: rules.to_vec(),
            ..Limits::default()
        };
        let labels = Labels::from_pairs(labels.iter().copied());
        Retention::from_limits(&limits).unwrap().period_for(labels.as_ref()) / HOUR
    }

    #[test]
    fn prefers_priority_then_shortest_period_then_default() {
        let rules =
            [rule(r#"{app="a"}"#, 1, 30), rule(r#"{env="dev"}"#, 2, 90), rule(r#"{env=~"d.*"}"#, 2, 48)];
        for (labels, expected) in [
            (&[("app", "a")][..], 30),
            (&[("app", "a"), ("env", "dev")], 48),
            (&[("env", "dev")], 48),
            (&[("env", "prod")], 100),
        ] {
            assert_eq!(period_hours(&rules, 100, labels), expected, "{labels:?}");
        }
        assert_eq!(period_hours(&rules, 0, &[("env", "prod")]), 0, "retained forever");
        assert_eq!(
            period_hours(&[rule("{}", 0, 24)], 0, &[("env", "prod")]),
            24,
            "empty selector matches all"
        );
    }

    #[test]
    fn reports_invalid_rules() {
        let error = |period: i64, rules: &[StreamRetention]| {
            let limits =
                Limits { retention_period: period, retention_stream: rules.to_vec(), ..Limits::default() };
            Retention::from_limits(&limits).unwrap_err().to_string()
        };
        let negative = error(-SECOND, &[]);
        assert!(negative.contains("invalid retention_period") && negative.contains("got -1s"), "{negative}");
        let short = error(0, &[rule(r#"{app="a"}"#, 0, 5)]);
        assert!(
            short.contains("retention period must be >= 24h was 18000s") && short.contains("{app="),
            "{short}"
        );
        assert!(error(0, &[rule(r#"{app="a"}"#, 0, -48)]).contains("was -172800s"));
        assert!(error(0, &[rule("{app=a", 0, 48)]).contains("invalid labels matchers"));
        assert!(error(0, &[rule(r#"{app="a"} |= "x""#, 0, 48)]).contains("invalid labels matchers"));
    }

    #[test]
    fn cutoff_advances_per_minute_and_saturates() {
        assert_eq!(cutoff(61 * SECOND, 0), NEVER);
        assert_eq!(cutoff(61 * SECOND, 10 * SECOND), 50 * SECOND);
        assert_eq!(cutoff(119 * SECOND, 10 * SECOND), 50 * SECOND);
        assert_eq!(cutoff(i64::MIN, i64::MAX), i64::MIN);
    }
}
