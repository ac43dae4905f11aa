//! Parses timestamp and duration parameters. Error messages match those of Go's `strconv` and of Prometheus.

use skald_http::error::ApiError;
use skald_logql::units::parse_prometheus_duration;
use skald_model::label_text::quoted;
use skald_model::time::SECOND;
use skald_model::{Timestamp, rfc3339};

/// The length of a current Unix timestamp in seconds.
pub(crate) const UNIX_SECONDS_DIGITS: usize = 10;

/// A malformed number or duration. The messages are Loki's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ParseError(String);

impl From<ParseError> for ApiError {
    fn from(error: ParseError) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// Parses a timestamp as Loki does: an integer of up to ten digits is seconds, a longer one is nanoseconds, a
/// float with a `.` is seconds, and anything else is RFC 3339. Returns `default` for an empty string.
///
/// # Errors
/// Returns the message of `strconv.ParseInt` if no format matches.
pub(crate) fn parse_timestamp(text: &str, default: Timestamp) -> Result<Timestamp, ParseError> {
    if text.is_empty() {
        return Ok(default);
    }

    if text.contains('.')
        && let Some(seconds) = parse_finite_float(text)
    {
        // Loki rounds floats to milliseconds.
        let millis = (seconds.fract() * 1000.0).round() / 1000.0;
        let nanos = (seconds.trunc() as i64).saturating_mul(SECOND);
        return Ok(nanos.saturating_add((millis * SECOND as f64) as i64));
    }

    match parse_int(text, "ParseInt") {
        Ok(seconds) if text.len() <= UNIX_SECONDS_DIGITS => Ok(seconds.saturating_mul(SECOND)),
        Ok(nanos) => Ok(nanos),
        Err(error) => rfc3339::parse_saturating(text).ok_or(error),
    }
}

/// Parses a decimal integer like `strconv.Atoi`.
///
/// # Errors
/// Fails on invalid syntax or overflow.
pub(crate) fn atoi(text: &str) -> Result<i64, ParseError> {
    parse_int(text, "Atoi")
}

/// `function` is the function of `strconv` that Loki calls, which the error names.
fn parse_int(text: &str, function: &str) -> Result<i64, ParseError> {
    let digits = text.trim_prefix(['+', '-']);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ParseError(format!("strconv.{function}: parsing {}: invalid syntax", quoted(text))));
    }
    text.parse()
        .map_err(|_| ParseError(format!("strconv.{function}: parsing {}: value out of range", quoted(text))))
}

/// Parses fractional seconds or a Prometheus duration into nanoseconds, which may be negative.
///
/// # Errors
/// Returns Loki's message for invalid syntax or overflow.
pub(crate) fn parse_seconds_or_duration(text: &str) -> Result<i64, ParseError> {
    if let Some(seconds) = parse_finite_float(text).or_else(|| parse_special_float(text)) {
        let nanos = seconds * SECOND as f64;
        if nanos > i64::MAX as f64 || nanos < i64::MIN as f64 {
            return Err(ParseError(format!(
                "cannot parse {} to a valid duration. It overflows int64",
                quoted(text)
            )));
        }
        return Ok(nanos as i64);
    }
    parse_prometheus_duration(text)
        .map_err(|_| ParseError(format!("cannot parse {} to a valid duration", quoted(text))))
}

/// Parses a finite decimal float like `strconv.ParseFloat`.
fn parse_finite_float(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses the infinities and NaN that `strconv.ParseFloat` accepts.
fn parse_special_float(text: &str) -> Option<f64> {
    match text.to_ascii_lowercase().as_str() {
        "inf" | "+inf" | "infinity" | "+infinity" => Some(f64::INFINITY),
        "-inf" | "-infinity" => Some(f64::NEG_INFINITY),
        "nan" => Some(f64::NAN),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: i64 = SECOND;

    #[test]
    fn parses_timestamps() {
        for (text, expected) in [
            ("", 7),
            ("1768438800", 1_768_438_800 * S),
            ("1768438800000", 1_768_438_800_000),
            ("1768438800000000000", 1_768_438_800 * S),
            ("4000000000", 4_000_000_000 * S),
            ("1768438800.5", 1_768_438_800 * S + S / 2),
            ("1768438800.", 1_768_438_800 * S),
            ("1.7684388e9", 1_768_438_800 * S),
            ("1.7684391e+9", 1_768_439_100 * S),
            ("1768439100.000001", 1_768_439_100 * S),
            ("-5", -5 * S),
            ("0", 0),
            ("2026-01-15T01:00:00.5Z", 1_768_438_800 * S + S / 2),
            ("2026-01-15T02:00:00+01:00", 1_768_438_800 * S),
        ] {
            assert_eq!(parse_timestamp(text, 7), Ok(expected), "{text}");
        }
        for (text, reason) in [
            ("x", "invalid syntax"),
            ("now-1h", "invalid syntax"),
            ("2026-01-15 01:00:00", "invalid syntax"),
            ("1.5.2", "invalid syntax"),
            ("1e3", "invalid syntax"),
            ("99999999999999999999", "value out of range"),
        ] {
            assert_eq!(
                parse_timestamp(text, 7).map_err(|e| e.to_string()),
                Err(format!("strconv.ParseInt: parsing \"{text}\": {reason}"))
            );
        }
    }

    #[test]
    fn parses_seconds_and_durations() {
        for (text, expected) in [
            ("15", 15 * S),
            ("1.9", 1_900_000_000),
            ("1e2", 100 * S),
            ("-1", -S),
            ("0", 0),
            ("NaN", 0),
            ("60s", 60 * S),
            ("1500ms", S + S / 2),
            ("1h30m", 5400 * S),
            ("1d", 86_400 * S),
        ] {
            assert_eq!(parse_seconds_or_duration(text), Ok(expected), "{text}");
        }
        for (text, suffix) in [
            ("abc", ""),
            ("1ns", ""),
            ("1.5h", ""),
            ("-5m", ""),
            ("", ""),
            ("99999999999999999999", ". It overflows int64"),
            ("Inf", ". It overflows int64"),
        ] {
            let expected = format!("cannot parse \"{text}\" to a valid duration{suffix}");
            assert_eq!(parse_seconds_or_duration(text).map_err(|e| e.to_string()), Err(expected));
        }
    }

    #[test]
    fn parses_prometheus_durations() {
        for (text, expected) in [
            ("x", "not a valid duration string: \"x\""),
            ("90", "not a valid duration string: \"90\""),
            ("1.5h", "unknown unit \".\" in duration \"1.5h\""),
            ("1m1h", "not a valid duration string: \"1m1h\""),
            ("1m1m", "not a valid duration string: \"1m1m\""),
            ("1000y", "duration out of range"),
            ("", "empty duration string"),
        ] {
            assert_eq!(
                parse_prometheus_duration(text).map_err(|e| e.to_string()),
                Err(expected.to_owned()),
                "{text}"
            );
        }
        assert_eq!(
            parse_prometheus_duration("1y2w3d4h5m6s7ms"),
            Ok(((365 + 14 + 3) * 86_400 + 14_706) * S + 7_000_000)
        );
    }
}
