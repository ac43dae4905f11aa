//! Points in time, as people write them.

use chrono::{DateTime, Days, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone};

use crate::units::parse_nanos;

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// A text is not a time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid time {0:?}: expected for example 2026-03-01T12:00:00Z, 2026-03-01, 14:30, yesterday, now-1h, or a Unix \
     timestamp in seconds or nanoseconds"
)]
pub struct InvalidTime(String);

/// Parses a time in one of these forms. The result and `now` are Unix nanoseconds.
///
/// - RFC 3339.
/// - `now`, with an optional offset: `now-1h`.
/// - A date, a time of day, or both, in `zone`: `yesterday`, `2026-03-01`, `14:30`.
/// - A Unix timestamp. The number of digits selects seconds (up to 11), milliseconds (up to 14),
///   microseconds (up to 17) or nanoseconds.
///
/// # Errors
/// Fails if the text has another form, or if the time does not fit into 64 bits.
pub fn parse_time(text: &str, zone: &impl TimeZone, now: i64) -> Result<i64, InvalidTime> {
    let text = text.trim();
    parse_local(text, zone, now)
        .or_else(|| parse_relative(text, now))
        .or_else(|| parse_unix_integer(text))
        .or_else(|| parse_unix_fraction(text))
        .or_else(|| DateTime::parse_from_rfc3339(text).ok()?.timestamp_nanos_opt())
        .ok_or_else(|| InvalidTime(text.to_owned()))
}

fn parse_relative(text: &str, now: i64) -> Option<i64> {
    let offset = text.strip_prefix("now")?;
    if offset.is_empty() {
        return Some(now);
    }
    match offset.split_at_checked(1)? {
        ("-", duration) => now.checked_sub(parse_nanos(duration).ok()?),
        ("+", duration) => now.checked_add(parse_nanos(duration).ok()?),
        _ => None,
    }
}

fn parse_unix_integer(text: &str) -> Option<i64> {
    let digits = text.trim_prefix('-');
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let scale = match digits.len() {
        ..=11 => NANOS_PER_SECOND,
        12..=14 => 1_000_000,
        15..=17 => 1_000,
        _ => 1,
    };
    text.parse::<i64>().ok()?.checked_mul(scale)
}

fn parse_unix_fraction(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.')?;
    if !(1..=9).contains(&fraction.len()) || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let nanos: i64 = format!("{fraction:0<9}").parse().ok()?;
    let nanos = if whole.starts_with('-') { -nanos } else { nanos };
    whole.parse::<i64>().ok()?.checked_mul(NANOS_PER_SECOND)?.checked_add(nanos)
}

fn parse_local(text: &str, zone: &impl TimeZone, now: i64) -> Option<i64> {
    let local_now = DateTime::from_timestamp_nanos(now).with_timezone(zone).naive_local();
    let local_time = parse_naive(text, local_now)?;

    // Around a DST change, an ambiguous time resolves to the earlier instant, and a skipped time moves forward one hour.
    let time = match zone.from_local_datetime(&local_time).earliest() {
        Some(time) => time,
        None => {
            let hour_later = local_time.checked_add_signed(TimeDelta::hours(1))?;
            zone.from_local_datetime(&hour_later).earliest()?
        }
    };
    time.timestamp_nanos_opt()
}

/// A bare date means midnight. A bare time means its most recent occurrence.
fn parse_naive(text: &str, now: NaiveDateTime) -> Option<NaiveDateTime> {
    if let Some(date) = parse_date(text, now.date()) {
        return Some(date.and_time(NaiveTime::MIN));
    }
    if let Some(time) = parse_clock(text) {
        let today = now.date().and_time(time);
        return if today <= now { Some(today) } else { today.checked_sub_days(Days::new(1)) };
    }

    let (date, clock) = text.split_once([' ', 'T'])?;
    Some(parse_date(date, now.date())?.and_time(parse_clock(clock)?))
}

fn parse_date(text: &str, today: NaiveDate) -> Option<NaiveDate> {
    match text {
        "today" => Some(today),
        "yesterday" => today.checked_sub_days(Days::new(1)),
        _ => NaiveDate::parse_from_str(text, "%Y-%m-%d").ok(),
    }
}

fn parse_clock(text: &str) -> Option<NaiveTime> {
    ["%H:%M", "%H:%M:%S%.f"].iter().find_map(|format| NaiveTime::parse_from_str(text, format).ok())
}
