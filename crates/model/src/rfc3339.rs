//! RFC 3339 timestamps, compatible with Go's `time` package.
//!
//! The parser accepts what Go accepts, as Loki and Promtail do. `chrono`'s parser would also accept a space or
//! a lowercase `t` as the separator, and leap seconds.

use chrono::{DateTime, NaiveDate, SecondsFormat};

use crate::time::Timestamp;

/// Parses a string like `2026-01-15T01:00:00.5+01:00` into nanoseconds since the Unix epoch, truncating any
/// further digits. Returns `None` if it is invalid or outside the years 1677 to 2262.
pub fn parse(text: &[u8]) -> Option<Timestamp> {
    parse_nanos(text)?.try_into().ok()
}

/// Like [`parse`], but clamps timestamps that are out of range.
pub fn parse_saturating(text: &str) -> Option<Timestamp> {
    Some(parse_nanos(text.as_bytes())?.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
}

/// Formats a timestamp in UTC like Go's `RFC3339Nano`, omitting trailing zeros in the fraction.
pub fn format(timestamp: Timestamp) -> String {
    let mut text = DateTime::from_timestamp_nanos(timestamp).to_rfc3339_opts(SecondsFormat::Nanos, true);
    text.pop();
    text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
    text + "Z"
}

/// Formats a timestamp in UTC like Go's `RFC3339`, truncated to seconds.
pub fn format_seconds(timestamp: Timestamp) -> String {
    DateTime::from_timestamp_nanos(timestamp).to_rfc3339_opts(SecondsFormat::Secs, true)
}

fn parse_nanos(text: &[u8]) -> Option<i128> {
    let (date_time, rest) = text.split_first_chunk::<19>()?;
    if [4, 7, 10, 13, 16].map(|index| date_time[index]) != *b"--T::" {
        return None;
    }
    let field =
        |start: usize, len: usize| parse_digits(&date_time[start..start + len]).map(|value| value as u32);
    let date = NaiveDate::from_ymd_opt(field(0, 4)? as i32, field(5, 2)?, field(8, 2)?)?;
    let local = date.and_hms_opt(field(11, 2)?, field(14, 2)?, field(17, 2)?)?;
    let (nanos, rest) = parse_fraction(rest)?;
    let seconds = local.and_utc().timestamp() - parse_offset(rest)?;
    Some(i128::from(seconds) * 1_000_000_000 + i128::from(nanos))
}

fn parse_digits(digits: &[u8]) -> Option<i64> {
    digits.iter().try_fold(0, |n, d| d.is_ascii_digit().then(|| n * 10 + i64::from(d - b'0')))
}

/// Parses an optional fraction (`.5` or `,5`). Returns nanoseconds and the remaining input.
fn parse_fraction(rest: &[u8]) -> Option<(i64, &[u8])> {
    if !matches!(rest.first(), Some(b'.' | b',')) {
        return Some((0, rest));
    }
    let len = rest[1..].iter().take_while(|b| b.is_ascii_digit()).count();
    if len == 0 {
        return None;
    }
    let (digits, rest) = rest[1..].split_at(len);
    let nanos = (0..9).fold(0, |n, i| n * 10 + digits.get(i).map_or(0, |d| i64::from(d - b'0')));
    Some((nanos, rest))
}

/// Parses a UTC offset into seconds east of UTC.
fn parse_offset(rest: &[u8]) -> Option<i64> {
    match rest {
        b"Z" => Some(0),
        [sign @ (b'+' | b'-'), h1, h2, b':', m1, m2] => {
            let hours = parse_digits(&[*h1, *h2])?;
            let minutes = parse_digits(&[*m1, *m2])?;
            let seconds = hours * 3600 + minutes * 60;
            (hours <= 24 && minutes < 60).then_some(if *sign == b'-' { -seconds } else { seconds })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[track_caller]
    fn check(text: &str, expected: Option<i64>) {
        assert_eq!(parse_saturating(text), expected, "{text}");
    }

    #[test]
    fn parses_valid_and_rejects_invalid() {
        const BASE: i64 = 1_768_438_800_000_000_000;
        check("2026-01-15T01:00:00Z", Some(BASE));
        check("2026-01-15T02:00:00+01:00", Some(BASE));
        check("2026-01-15T01:00:00-00:00", Some(BASE));
        check("2026-01-15T01:00:00.5Z", Some(BASE + 500_000_000));
        check("2026-01-15T01:00:00.0000000019Z", Some(BASE + 1));
        check("1969-12-31T23:59:59.999999999Z", Some(-1));
        check("2024-02-29T00:00:00Z", Some(1_709_164_800_000_000_000));
        check("9999-12-31T23:59:59Z", Some(i64::MAX));
        check("0001-01-01T00:00:00Z", Some(i64::MIN));
        assert_eq!(parse(b"0001-01-01T00:00:00Z"), None);
        assert_eq!(
            [format(BASE), format(BASE + 500_000_000)],
            ["2026-01-15T01:00:00Z", "2026-01-15T01:00:00.5Z"]
        );
        for invalid in [
            "",
            "2026-13-45",
            "2026-01-15 01:00:00Z",
            "2026-01-15T25:00:00Z",
            "2026-02-29T00:00:00Z",
            "2026-01-15T01:00:00",
            "2026-01-15T01:00:00.Z",
            "2026-01-15T01:00:00+0100",
            "2026-01-15T01:00:00Zx",
            "2026-01-15t01:00:00z",
            "ü026-01-15T01:00:00Z",
        ] {
            check(invalid, None);
        }
    }

    proptest! {
        #[test]
        fn format_round_trips(t in any::<i64>()) {
            prop_assert_eq!(parse(format(t).as_bytes()), Some(t));
        }

        #[test]
        fn agrees_with_chrono(t in any::<i64>()) {
            let chrono_text = chrono::DateTime::from_timestamp_nanos(t).to_rfc3339_opts(chrono::SecondsFormat::Nanos, true);
            prop_assert_eq!(parse(chrono_text.as_bytes()), Some(t));
        }
    }
}
