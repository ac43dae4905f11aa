//! Parsing and formatting of timestamps.

use std::str::FromStr;
use std::time::Duration;

use chrono::{DateTime, FixedOffset, Local, SecondsFormat, Utc};
use skald_config::time::{InvalidTime, parse_time};
use skald_model::time::TimestampExt as _;
use skald_model::{Timestamp, rfc3339};
use skald_records::line_time::{DateOrder, LineTime};

const HALF_YEAR: Duration = Duration::from_hours(182 * 24);
/// Makes chrono write a zero offset as `Z`.
const UTC_AS_Z: bool = true;
/// Makes chrono write a zero offset as `+00:00`.
const UTC_AS_OFFSET: bool = false;

/// Parses a time as [`parse_time`] does, in the local time zone.
///
/// # Errors
/// Fails with examples of valid input.
pub(crate) fn parse(text: &str, now: Timestamp) -> Result<Timestamp, InvalidTime> {
    parse_time(text, &Local, now)
}

/// Like [`parse`], but prefixes the error with the name of the command-line flag.
pub(crate) fn parse_flag(flag: &str, text: &str, now: Timestamp) -> anyhow::Result<Timestamp> {
    parse(text, now).map_err(|error| anyhow::anyhow!("{flag}: {error}"))
}

/// Parses the value of `flag` as one end of a range that may be unbounded. It takes the times of `skald query`, and clamps an
/// RFC 3339 time that no timestamp can hold, because a year such as 9999 is a common way to write "no bound".
///
/// # Errors
/// Fails with the name of the flag, and examples of valid input.
pub fn parse_bound(flag: &str, text: &str, now: Timestamp) -> anyhow::Result<Timestamp> {
    parse_flag(flag, text, now).or_else(|error| rfc3339::parse_saturating(text).ok_or(error))
}

/// The time zone of input timestamps that name none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputZone {
    Local,
    Fixed(FixedOffset),
    Named(chrono_tz::Tz),
}

impl InputZone {
    /// See [`LineTime::resolve`].
    pub(crate) fn resolve(self, time: LineTime, written_before: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Local => time.resolve(&Local, written_before),
            Self::Fixed(zone) => time.resolve(&zone, written_before),
            Self::Named(zone) => time.resolve(&zone, written_before),
        }
    }
}

impl FromStr for InputZone {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        match text {
            "local" => Ok(Self::Local),
            "utc" => Ok(Self::Named(chrono_tz::UTC)),
            _ => match (text.parse(), text.parse()) {
                (Ok(zone), _) => Ok(Self::Named(zone)),
                (_, Ok(offset)) => Ok(Self::Fixed(offset)),
                _ => anyhow::bail!(
                    "expected local, UTC, a name such as Europe/Berlin, or an offset such as +05:30"
                ),
            },
        }
    }
}

/// Parses the value of `--date-order`.
pub(crate) fn parse_date_order(text: &str) -> anyhow::Result<DateOrder> {
    match text {
        "day" => Ok(DateOrder::Day),
        "month" => Ok(DateOrder::Month),
        "year" => Ok(DateOrder::Year),
        _ => anyhow::bail!("expected day, month or year"),
    }
}

/// Supplies the year to the timestamps of a file that lack one.
#[derive(Debug, Default)]
pub(crate) struct YearHint {
    /// The file's modification time. It is only an upper bound for the lines, because copying a file updates it.
    modified_at: Option<Timestamp>,
    /// The latest timestamp that had a year.
    dated: Option<Timestamp>,
}

impl YearHint {
    pub(crate) fn new(modified_at: Option<Timestamp>) -> Self {
        Self { modified_at, dated: None }
    }

    /// Resolves the timestamp of the next line, to the year that is closest to that of the lines before it.
    pub(crate) fn resolve(&mut self, time: LineTime, zone: InputZone, now: Timestamp) -> Option<Timestamp> {
        // A missing year becomes the latest one that fits the bound, so half a year of slack selects the closest.
        let bound = self.dated.map_or(Timestamp::MAX, |dated| dated.plus(HALF_YEAR));
        let timestamp = zone.resolve(time, bound.min(self.modified_at.unwrap_or(now)))?;
        if time.has_year() {
            self.dated = Some(timestamp);
        }
        Some(timestamp)
    }
}

/// The time zone in which timestamps are displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Zone {
    Local,
    Utc,
}

/// Formats a timestamp as RFC 3339 with millisecond precision.
pub(crate) fn format_millis(timestamp: Timestamp, zone: Zone) -> String {
    let time = DateTime::from_timestamp_nanos(timestamp);
    match zone {
        Zone::Local => time.with_timezone(&Local).to_rfc3339_opts(SecondsFormat::Millis, UTC_AS_OFFSET),
        Zone::Utc => time.to_rfc3339_opts(SecondsFormat::Millis, UTC_AS_Z),
    }
}

/// Formats a timestamp as `2026-03-01 14:30`.
pub(crate) fn format_minutes(timestamp: Timestamp, zone: Zone) -> String {
    let time = DateTime::from_timestamp_nanos(timestamp);
    let time = match zone {
        Zone::Local => time.with_timezone(&Local).naive_local(),
        Zone::Utc => time.naive_utc(),
    };
    time.format("%Y-%m-%d %H:%M").to_string()
}

/// Formats a Unix nanosecond timestamp losslessly, as RFC 3339 in UTC with nine fractional digits.
pub fn format_exact(timestamp: Timestamp) -> String {
    DateTime::<Utc>::from_timestamp_nanos(timestamp).to_rfc3339_opts(SecondsFormat::Nanos, UTC_AS_Z)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::time::SECOND;

    use super::*;

    const NOW: Timestamp = 1_700_000_000 * SECOND;

    #[track_caller]
    fn check(text: &str, expected: Timestamp) {
        assert_eq!(parse(text, NOW), Ok(expected), "{text}");
    }

    #[test]
    fn parses_relative_unix_and_rfc3339_times() {
        check("now", NOW);
        check("now-1h", NOW - 3600 * SECOND);
        check("now-1h30m", NOW - 5400 * SECOND);
        check("now+7d", NOW + 7 * 86_400 * SECOND);
        check("1700000000", NOW);
        check("1700000000123", NOW + 123_000_000);
        check("1700000000123456", NOW + 123_456_000);
        check("1700000000123456789", NOW + 123_456_789);
        check("1700000000.25", NOW + 250_000_000);
        check("0", 0);
        check("-1.5", -1_500_000_000);
        check("2023-11-14T22:13:20Z", NOW);
        check("2023-11-14T23:13:20.000000001+01:00", NOW + 1);
    }

    #[test]
    fn parses_local_dates_and_times() {
        // `NOW` is 2023-11-14T23:13:20 in this zone.
        let zone = chrono::FixedOffset::east_opt(3600).unwrap();
        let check = |text: &str, expected: &str| {
            let time = parse_time(text, &zone, NOW).unwrap();
            assert_eq!(format_millis(time, Zone::Utc), format!("{expected}.000Z"), "{text}");
        };
        check("today", "2023-11-13T23:00:00");
        check("yesterday", "2023-11-12T23:00:00");
        check("2023-10-01", "2023-09-30T23:00:00");
        check("14:30", "2023-11-14T13:30:00");
        check("23:30", "2023-11-13T22:30:00");
        check("yesterday 8:05:10", "2023-11-13T07:05:10");
        check("2023-10-01T08:00", "2023-10-01T07:00:00");
    }

    #[test]
    fn rejects_invalid_times_with_examples() {
        for text in [
            "",
            "tomorrow",
            "now-",
            "now*2",
            "now-1",
            "2023-13-14",
            "25:00",
            "99999999999999999999",
            "1.",
            ".",
        ] {
            let error = parse(text, NOW).unwrap_err().to_string();
            assert!(error.contains("expected for example"), "{text}: {error}");
        }
    }

    #[test]
    fn clamps_a_bound_beyond_all_timestamps() {
        let parse = |text| parse_bound("--to", text, NOW);
        assert_eq!(parse("9999-12-31T00:00:00Z").unwrap(), Timestamp::MAX);
        assert_eq!(parse("0001-01-01T00:00:00Z").unwrap(), Timestamp::MIN);
        assert_eq!(parse("now").unwrap(), NOW);
        assert!(parse("never").unwrap_err().to_string().starts_with("--to: invalid time"));
    }

    #[test]
    fn formats_with_millisecond_precision() {
        assert_eq!(format_millis(NOW + 1_999_999, Zone::Utc), "2023-11-14T22:13:20.001Z");
    }

    proptest! {
        #[test]
        fn exact_format_round_trips(t in any::<i64>()) {
            prop_assert_eq!(parse(&format_exact(t), NOW), Ok(t));
        }
    }
}
