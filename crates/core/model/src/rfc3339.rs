//! RFC 3339 timestamps, compatible with Go's `time` package.
//!
//! The parser accepts what Go accepts, as Loki and Promtail do. `chrono`'s parser would also accept a space or
//! a lowercase `t` as the separator, and leap seconds.

use chrono::{DateTime, NaiveDate, NaiveDateTime, SecondsFormat};

use crate::time::{SECOND, Timestamp};

/// The length of the part before the fraction and the offset.
const DATE_TIME_LEN: usize = "2006-01-02T15:04:05".len();
/// The number of digits of a fraction with nanosecond precision.
const NANOS_DIGITS: usize = 9;
/// Makes `chrono` write UTC as `Z` instead of `+00:00`.
const USE_Z: bool = true;

/// Parses a string like `2026-01-15T01:00:00.5+01:00` into nanoseconds since the Unix epoch, truncating any
/// further digits. Returns `None` if it is invalid or outside the years 1677 to 2262.
pub fn parse(text: &[u8]) -> Option<Timestamp> {
    parse_nanos(text)?.try_into().ok()
}

/// Like [`parse`], but clamps timestamps that are out of range.
pub fn parse_saturating(text: &str) -> Option<Timestamp> {
    let nanos = parse_nanos(text.as_bytes())?;
    Some(nanos.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
}

/// Formats a timestamp in UTC like Go's `RFC3339Nano`, omitting trailing zeros in the fraction.
pub fn format(timestamp: Timestamp) -> String {
    let mut text = DateTime::from_timestamp_nanos(timestamp).to_rfc3339_opts(SecondsFormat::Nanos, USE_Z);
    // Take off the `Z` while the fraction is trimmed.
    text.pop();
    text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
    text + "Z"
}

/// Formats a timestamp in UTC like Go's `RFC3339`, truncated to seconds.
pub fn format_seconds(timestamp: Timestamp) -> String {
    DateTime::from_timestamp_nanos(timestamp).to_rfc3339_opts(SecondsFormat::Secs, USE_Z)
}

fn parse_nanos(text: &[u8]) -> Option<i128> {
    let (date_time, mut rest) = text.split_first_chunk()?;
    let local = parse_date_time(date_time)?;
    let nanos = take_fraction(&mut rest)?;
    let offset_seconds = parse_offset(rest)?;

    let seconds = local.and_utc().timestamp() - offset_seconds;
    Some(i128::from(seconds) * i128::from(SECOND) + i128::from(nanos))
}

fn parse_date_time(text: &[u8; DATE_TIME_LEN]) -> Option<NaiveDateTime> {
    let separators = [text[4], text[7], text[10], text[13], text[16]];
    if separators != *b"--T::" {
        return None;
    }

    let year = parse_digits(&text[0..4])?;
    let month = parse_digits(&text[5..7])?;
    let day = parse_digits(&text[8..10])?;
    let hour = parse_digits(&text[11..13])?;
    let minute = parse_digits(&text[14..16])?;
    let second = parse_digits(&text[17..19])?;
    NaiveDate::from_ymd_opt(year as i32, month, day)?.and_hms_opt(hour, minute, second)
}

/// Parses an optional fraction (`.5` or `,5`) into nanoseconds, and advances `text` past it.
fn take_fraction(text: &mut &[u8]) -> Option<u32> {
    let [b'.' | b',', rest @ ..] = *text else { return Some(0) };
    let len = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if len == 0 {
        return None;
    }
    *text = &rest[len..];

    let significant = len.min(NANOS_DIGITS);
    let scale = 10u32.pow((NANOS_DIGITS - significant) as u32);
    Some(parse_digits(&rest[..significant])? * scale)
}

/// Parses a UTC offset into seconds east of UTC.
fn parse_offset(text: &[u8]) -> Option<i64> {
    let sign = match text {
        b"Z" => return Some(0),
        [b'+', _, _, b':', _, _] => 1,
        [b'-', _, _, b':', _, _] => -1,
        _ => return None,
    };

    let hours = parse_digits(&text[1..3])?;
    let minutes = parse_digits(&text[4..6])?;
    if hours > 24 || minutes >= 60 {
        return None;
    }
    Some(sign * i64::from(hours * 3600 + minutes * 60))
}

/// Parses at most 9 decimal digits.
fn parse_digits(digits: &[u8]) -> Option<u32> {
    let mut value = 0;
    for digit in digits {
        value = value * 10 + char::from(*digit).to_digit(10)?;
    }
    Some(value)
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
