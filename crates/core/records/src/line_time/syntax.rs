//! The timestamp syntaxes. Each parser consumes a prefix of its input, and may do so even if it fails.
//!
//! A parser that is optional or has alternatives therefore runs in [`Scanner::attempt`], which backtracks.
//! `scanner.number(1..=2)` reads a number of one or two digits.

use std::ops::{Range, RangeInclusive};

use chrono::NaiveTime;
use skald_model::Timestamp;

use super::{LineTime, Numbers, PLAUSIBLE_TIMES, is_level};

/// A four-digit number next to a date counts as its year only within this range.
const PLAUSIBLE_YEARS: Range<u32> = 1970..2100;
const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
/// How far after a timestamp [`continues_header`] looks for other header fields.
const HEADER_LOOKAHEAD_BYTES: usize = 64;
const WEEKDAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
/// The zone names of RFC 2822 and two common in Europe, with their hours east of UTC. `CST` is omitted because
/// China uses it too.
const ZONES: [(&str, i32); 12] = [
    ("UTC", 0),
    ("GMT", 0),
    ("UT", 0),
    ("EST", -5),
    ("EDT", -4),
    ("CDT", -5),
    ("MST", -7),
    ("MDT", -6),
    ("PST", -8),
    ("PDT", -7),
    ("CET", 1),
    ("CEST", 2),
];

/// Parses any syntax that is distinctive enough to be recognized without a key.
pub(super) fn line_start(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    scanner
        .attempt(date_time)
        .or_else(|| scanner.attempt(glog))
        .or_else(|| scanner.attempt(numeric))
        .or_else(|| fractional_unix(scanner))
}

/// Parses a date with a time of day.
pub(super) fn date_time(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    scanner.attempt(year_first).or_else(|| scanner.attempt(compact)).or_else(|| with_month_name(scanner))
}

/// [`day_first`] or [`month_first`], after an optional weekday.
fn with_month_name(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    scanner.attempt(|scanner| {
        scanner.name(&WEEKDAYS)?;
        scanner.eat(b',');
        scanner.spaces()
    });
    scanner.attempt(day_first).or_else(|| month_first(scanner))
}

/// `2026-01-15`, `2026/1/15` or `2026.01.15`, at midnight.
pub(super) fn date(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let year = Some(scanner.number(4..=4)? as i32);
    let separator = scanner.one_of(b"-/.")?;
    let month = scanner.number(1..=2)?;
    scanner.one_of(&[separator])?;
    Some(LineTime {
        year,
        month,
        day: scanner.number(1..=2)?,
        time: NaiveTime::MIN,
        offset: None,
        numbers: None,
    })
}

/// `2026-01-15T01:00:00.5+01:00` and its variants, including Airflow's `2026-01-15, 01:00:00 UTC`.
fn year_first(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let date = date(scanner)?;
    scanner.eat(b',');
    if scanner.one_of(b"Tt_-").is_none() {
        scanner.spaces()?;
    }
    Some(LineTime { time: time_of_day(scanner)?, offset: scanner.attempt(zone), ..date })
}

/// ISO 8601's basic format: `20260115T010000Z`.
fn compact(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let yyyymmdd = scanner.number(8..=8)?;
    scanner.one_of(b"T")?;
    let hhmmss = scanner.number(6..=6)?;

    let time =
        NaiveTime::from_hms_nano_opt(hhmmss / 10_000, hhmmss / 100 % 100, hhmmss % 100, fraction(scanner))?;
    let year = Some(yyyymmdd as i32 / 10_000);
    Some(LineTime {
        year,
        month: yyyymmdd / 100 % 100,
        day: yyyymmdd % 100,
        time,
        offset: scanner.attempt(zone),
        numbers: None,
    })
}

/// RFC 2822's `15 Jan 2026 01:00:00 +0000`, or the common log format's `15/Jan/2026:01:00:00 +0000`.
fn day_first(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let day = scanner.number(1..=2)?;
    let separator = scanner.one_of(b" /-")?;
    let month = scanner.name(&MONTHS)? as u32 + 1;
    scanner.one_of(&[separator])?;
    let year = Some(scanner.number(4..=4)? as i32);
    scanner.one_of(b" :")?;
    Some(LineTime {
        year,
        month,
        day,
        time: time_of_day(scanner)?,
        offset: scanner.attempt(zone),
        numbers: None,
    })
}

/// Syslog's `Jan 15 01:00:00`, `ctime`'s `Jan 15 01:00:00 2026`, `date`'s `Jan 15 01:00:00 UTC 2026`, or Java's `Jan 15, 2026 1:00:00 AM`.
fn month_first(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let month = scanner.name(&MONTHS)? as u32 + 1;
    scanner.spaces()?;
    let day = scanner.number(1..=2)?;
    scanner.eat(b',');
    scanner.spaces()?;
    let leading_year = scanner.attempt(|scanner| {
        let year = scanner.number(4..=4)?;
        scanner.eat(b',');
        scanner.spaces().map(|()| year as i32)
    });

    let time = time_of_day(scanner)?;
    let offset = scanner.attempt(zone);
    let year = scanner.attempt(|scanner| {
        scanner.spaces()?;
        let year = scanner.number(4..=4).filter(|year| PLAUSIBLE_YEARS.contains(year))?;
        scanner.rest.first().is_none_or(|byte| b" ]:\"".contains(byte)).then_some(year as i32)
    });
    Some(LineTime { year: leading_year.or(year), month, day, time, offset, numbers: None })
}

/// glog's and klog's `I0115 01:00:00.500000`, or `I20260115 01:00:00.500000`.
fn glog(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    scanner.one_of(b"IWEFVD")?;
    let date = scanner.attempt(|scanner| scanner.number(4..=4)).or_else(|| scanner.number(8..=8))?;
    scanner.one_of(b" ")?;

    let year = Some(date as i32 / 10_000).filter(|year| *year > 0);
    Some(LineTime {
        year,
        month: date / 100 % 100,
        day: date % 100,
        time: time_of_day(scanner)?,
        offset: None,
        numbers: None,
    })
}

/// `01/15/2026 01:00:00`, `15.01.2026 01:00:00`, Spark's `26/01/15 01:00:00`, or `01-15 01:00:00`, in the most usual order that is valid.
fn numeric(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let start = scanner.rest.len();
    let first = scanner.number(1..=2)?;
    let separator = scanner.one_of(b"/-.")?;
    let second = scanner.number(1..=2)?;
    let is_padded = start - scanner.rest.len() == "01/15".len();
    let third = if scanner.eat(separator) { Some(scanner.number(2..=4)?) } else { None };

    scanner.eat(b',');
    scanner.one_of(b" ")?;
    let has_seconds = matches!(scanner.rest, [_, _, b':', _, _, b':', ..]);
    let time = time_of_day(scanner)?;

    // Without a year, this could be a counter and a duration, as in `12/25 00:00:01`.
    let is_date = match third {
        Some(third) => PLAUSIBLE_YEARS.contains(&third) || (third < 100 && is_padded),
        None => is_padded && has_seconds && (separator == b'-' || continues_header(scanner.rest)),
    };
    if !is_date {
        return None;
    }

    let numbers = Numbers { first, second, third, is_dotted: separator == b'.' };
    let undated = LineTime {
        year: None,
        month: 0,
        day: 0,
        time,
        offset: scanner.attempt(zone),
        numbers: Some(numbers),
    };
    numbers.usual_orders().into_iter().find_map(|order| undated.in_order(order))
}

/// Returns `true` if `rest` starts with a logger's name, as in ` d2.engine]:`, or an uppercase level is near.
fn continues_header(rest: &[u8]) -> bool {
    let head = &rest[..rest.len().min(HEADER_LOOKAHEAD_BYTES)];
    let has_logger = head.split(|byte| *byte == b' ').nth(1).is_some_and(|name| name.ends_with(b"]:"));
    has_logger || head.split(|byte| !byte.is_ascii_uppercase()).any(is_level)
}

/// Unix seconds with a fraction, as in Squid's log. A whole number could be an ID or a size.
fn fractional_unix(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    const SECONDS_DIGITS: usize = 10;

    if scanner.rest.get(SECONDS_DIGITS) != Some(&b'.') {
        return None;
    }
    plausible_unix(scanner)
}

/// Like [`unix`], but only for a recent time that is not followed by a unit.
pub(super) fn plausible_unix(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    let timestamp = unix_nanos(scanner).filter(|timestamp| PLAUSIBLE_TIMES.contains(timestamp))?;
    let has_unit = scanner.rest.first().is_some_and(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii());
    (!has_unit).then(|| LineTime::from_timestamp(timestamp))
}

/// A Unix time in seconds, milliseconds, microseconds or nanoseconds.
pub(super) fn unix(scanner: &mut Scanner<'_>) -> Option<LineTime> {
    unix_nanos(scanner).map(LineTime::from_timestamp)
}

/// Parses a Unix time into nanoseconds. It moves the decimal point by taking digits from the text, because an
/// `f64` is not precise enough.
fn unix_nanos(scanner: &mut Scanner<'_>) -> Option<Timestamp> {
    let sign = if scanner.eat(b'-') { -1 } else { 1 };
    let whole = scanner.digits();
    if whole.is_empty() {
        return None;
    }
    let fraction = if scanner.eat(b'.') { scanner.digits() } else { &[] };
    let exponent = scanner.attempt(|scanner| {
        scanner.one_of(b"eE")?;
        scanner.eat(b'+');
        scanner.number(1..=2)
    });

    let whole_digits = whole.len() + exponent.unwrap_or(0) as usize;
    // The magnitude implies the unit: seconds, milliseconds, microseconds or nanoseconds.
    let digits_to_nanos = match whole_digits {
        ..=11 => 9,
        12..=14 => 6,
        15..=17 => 3,
        _ => 0,
    };

    let mut digits =
        whole.iter().chain(fraction).chain(std::iter::repeat(&b'0')).take(whole_digits + digits_to_nanos);
    digits.try_fold(0i64, |nanos, digit| nanos.checked_mul(10)?.checked_add(sign * i64::from(digit - b'0')))
}

/// `01:00`, `01:00:00` or `01:00:00.5`. A leap second counts as the second before it.
fn time_of_day(scanner: &mut Scanner<'_>) -> Option<NaiveTime> {
    let mut hour = scanner.number(1..=2)?;
    let minute = colon_and_two_digits(scanner)?;
    let second = scanner.attempt(colon_and_two_digits);
    let nanos = if second.is_some() { fraction(scanner) } else { 0 };

    // The half of the day is 0 for AM and 1 for PM.
    let half = scanner.attempt(|scanner| {
        // Since version 20, Java writes a narrow space.
        if !scanner.eat_text("\u{202f}".as_bytes()) {
            scanner.one_of(b" ")?;
        }
        scanner.name(&["AM", "PM"])
    });
    if let Some(half) = half
        && hour <= 12
    {
        hour = hour % 12 + 12 * half as u32;
    }

    let second = match second {
        None => 0,
        Some(60) => 59,
        Some(second) => second,
    };
    NaiveTime::from_hms_nano_opt(hour, minute, second, nanos)
}

#[inline]
fn colon_and_two_digits(scanner: &mut Scanner<'_>) -> Option<u32> {
    scanner.one_of(b":")?;
    scanner.number(2..=2)
}

/// Returns the nanoseconds of an optional `.5` or `,5`, truncating further digits.
fn fraction(scanner: &mut Scanner<'_>) -> u32 {
    let digits = scanner.attempt(|scanner| {
        scanner.one_of(b".,")?;
        Some(scanner.digits()).filter(|digits| !digits.is_empty())
    });
    let digits = digits.unwrap_or_default().iter().chain(std::iter::repeat(&b'0')).take(9);
    digits.fold(0, |nanos, digit| nanos * 10 + u32::from(digit - b'0'))
}

/// `Z`, an offset, a zone name, `GMT+01:00`, or Go's `+0100 CET`. Returns seconds east of UTC.
fn zone(scanner: &mut Scanner<'_>) -> Option<i32> {
    if scanner.one_of(b"Zz").is_some() {
        return Some(0);
    }

    let min_precision = if scanner.eat(b' ') { OffsetPrecision::Minutes } else { OffsetPrecision::Hours };
    if let Some(offset) = scanner.attempt(|scanner| offset(scanner, min_precision)) {
        // Skip the zone name that Go writes after the offset.
        scanner.attempt(|scanner| {
            scanner.one_of(b" ")?;
            (!scanner.take_while(|byte| byte.is_ascii_uppercase()).is_empty()).then_some(())
        });
        return Some(offset);
    }

    let name = scanner.take_while(|byte| byte.is_ascii_alphanumeric());
    let (_, hours) = ZONES.iter().find(|(zone, _)| zone.as_bytes() == name)?;
    Some(scanner.attempt(|scanner| offset(scanner, OffsetPrecision::Hours)).unwrap_or(hours * 3600))
}

/// The smallest unit that a zone offset must state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OffsetPrecision {
    Hours,
    /// Required after a space, where a bare `+01` is more likely a number in the message.
    Minutes,
}

/// `+01:00`, `+0100` or `+01`. Returns seconds east of UTC.
fn offset(scanner: &mut Scanner<'_>, min_precision: OffsetPrecision) -> Option<i32> {
    let sign = if scanner.one_of(b"+-")? == b'-' { -1 } else { 1 };
    let hhmm = if let Some(hhmm) = scanner.attempt(|scanner| scanner.number(4..=4)) {
        hhmm
    } else {
        let hours = scanner.number(2..=2)?;
        match scanner.attempt(colon_and_two_digits) {
            Some(minutes) => hours * 100 + minutes,
            None if min_precision == OffsetPrecision::Minutes => return None,
            None => hours * 100,
        }
    };

    let hours = hhmm as i32 / 100;
    let minutes = hhmm as i32 % 100;
    (hours < 24 && minutes < 60).then_some(sign * (hours * 3600 + minutes * 60))
}

/// The input that remains to be parsed.
#[derive(Clone)]
pub(super) struct Scanner<'a> {
    rest: &'a [u8],
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { rest: text }
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(super) fn next_byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    pub(super) fn eat(&mut self, byte: u8) -> bool {
        self.eat_text(&[byte])
    }

    pub(super) fn eat_text(&mut self, text: &[u8]) -> bool {
        let Some(rest) = self.rest.strip_prefix(text) else { return false };
        self.rest = rest;
        true
    }

    /// Skips a terminal escape sequence such as `ESC[32m`.
    pub(super) fn eat_color(&mut self) -> bool {
        let Some(rest) = skald_model::ansi::skip_sequence(self.rest) else { return false };
        self.rest = rest;
        true
    }

    pub(super) fn take_while(&mut self, accept: impl Fn(u8) -> bool) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| accept(**byte)).count());
        self.rest = rest;
        taken
    }

    /// Runs `parser`, and consumes nothing if it fails.
    fn attempt<T>(&mut self, parser: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut scanner = self.clone();
        let parsed = parser(&mut scanner)?;
        *self = scanner;
        Some(parsed)
    }

    fn one_of(&mut self, bytes: &[u8]) -> Option<u8> {
        if bytes.contains(self.rest.first()?) { self.next_byte() } else { None }
    }

    fn spaces(&mut self) -> Option<()> {
        (!self.take_while(|byte| byte == b' ').is_empty()).then_some(())
    }

    fn digits(&mut self) -> &'a [u8] {
        self.take_while(|byte| byte.is_ascii_digit())
    }

    /// Parses a run of digits whose length is in `lengths`, which must not exceed 9.
    fn number(&mut self, lengths: RangeInclusive<usize>) -> Option<u32> {
        let digits = self.digits();
        if !lengths.contains(&digits.len()) {
            return None;
        }
        Some(digits.iter().fold(0, |number, digit| number * 10 + u32::from(digit - b'0')))
    }

    /// Returns the index of the next word in `names`, ignoring case.
    fn name(&mut self, names: &[&str]) -> Option<usize> {
        let word = self.take_while(|byte| byte.is_ascii_alphabetic());
        names.iter().position(|name| word.eq_ignore_ascii_case(name.as_bytes()))
    }
}
