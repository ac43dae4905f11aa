//! Formats and parses timestamps with Go's time layouts, such as `2006-01-02T15:04:05.000Z07:00`.
//!
//! A layout shows how one reference time, `Mon Jan 2 15:04:05 MST 2006` at offset `-0700`, would be written.
//! Each of its components has a distinct number, so `01` is the month and `02` the day.

use std::ops::RangeInclusive;

use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, Offset, TimeZone, Timelike};
use chrono_tz::Tz;

use crate::value::Time;

pub(crate) const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
pub(crate) const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// Go reads two-digit years from this one on as 19xx, and earlier ones as 20xx.
const PIVOT_YEAR: i32 = 69;

/// A layout element. The names follow the `std*` constants in Go's `time` package: `Zero` means padded with zeros, and
/// `Under` means padded with spaces, which a layout writes as underscores. [`TOKENS`] lists the spellings.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Element<'l> {
    Literal(&'l str),
    LongMonth,
    Month,
    NumMonth,
    ZeroMonth,
    LongWeekday,
    Weekday,
    Day,
    UnderDay,
    ZeroDay,
    UnderYearDay,
    ZeroYearDay,
    Hour24,
    Hour12,
    ZeroHour12,
    Minute,
    ZeroMinute,
    Second,
    ZeroSecond,
    LongYear,
    Year,
    UpperAmPm,
    LowerAmPm,
    ZoneName,
    /// A UTC offset such as `-07:00`.
    Offset(OffsetFormat),
    /// Like `Offset`, but UTC is written as `Z`.
    IsoOffset(OffsetFormat),
    Fraction(Fraction),
}

/// The last component of a UTC offset, and the separator between components.
#[derive(Clone, Copy, Debug, PartialEq)]
enum OffsetFormat {
    Hours,
    Minutes(&'static str),
    Seconds(&'static str),
}

/// Fractional seconds, such as `.000` or `,999`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Fraction {
    separator: char,
    digits: usize,
    /// Whether the layout has nines, which omit trailing zeros.
    trims_zeros: bool,
}

/// Layout tokens. If one token is a prefix of another, the longer one comes first.
const TOKENS: &[(&str, Element<'static>)] = &[
    ("January", Element::LongMonth),
    ("Jan", Element::Month),
    ("Monday", Element::LongWeekday),
    ("Mon", Element::Weekday),
    ("MST", Element::ZoneName),
    ("2006", Element::LongYear),
    ("__2", Element::UnderYearDay),
    ("_2", Element::UnderDay),
    ("002", Element::ZeroYearDay),
    ("01", Element::ZeroMonth),
    ("02", Element::ZeroDay),
    ("03", Element::ZeroHour12),
    ("04", Element::ZeroMinute),
    ("05", Element::ZeroSecond),
    ("06", Element::Year),
    ("15", Element::Hour24),
    ("1", Element::NumMonth),
    ("2", Element::Day),
    ("3", Element::Hour12),
    ("4", Element::Minute),
    ("5", Element::Second),
    ("PM", Element::UpperAmPm),
    ("pm", Element::LowerAmPm),
    ("-07:00:00", Element::Offset(OffsetFormat::Seconds(":"))),
    ("-07:00", Element::Offset(OffsetFormat::Minutes(":"))),
    ("-070000", Element::Offset(OffsetFormat::Seconds(""))),
    ("-0700", Element::Offset(OffsetFormat::Minutes(""))),
    ("-07", Element::Offset(OffsetFormat::Hours)),
    ("Z07:00:00", Element::IsoOffset(OffsetFormat::Seconds(":"))),
    ("Z07:00", Element::IsoOffset(OffsetFormat::Minutes(":"))),
    ("Z070000", Element::IsoOffset(OffsetFormat::Seconds(""))),
    ("Z0700", Element::IsoOffset(OffsetFormat::Minutes(""))),
    ("Z07", Element::IsoOffset(OffsetFormat::Hours)),
];

/// An iterator over the elements of a layout.
struct Elements<'l> {
    rest: &'l str,
    /// The element that follows the literal just returned.
    pending: Option<Element<'l>>,
}

fn elements(layout: &str) -> Elements<'_> {
    Elements { rest: layout, pending: None }
}

impl<'l> Iterator for Elements<'l> {
    type Item = Element<'l>;

    fn next(&mut self) -> Option<Element<'l>> {
        if let Some(element) = self.pending.take() {
            return Some(element);
        }

        let layout = self.rest;
        for (start, _) in layout.char_indices() {
            self.rest = &layout[start..];
            let Some(element) = take_element(&mut self.rest) else { continue };
            if start == 0 {
                return Some(element);
            }
            self.pending = Some(element);
            return Some(Element::Literal(&layout[..start]));
        }

        self.rest = "";
        if layout.is_empty() { None } else { Some(Element::Literal(layout)) }
    }
}

/// Consumes the element at the start of `rest`, unless it is a literal.
fn take_element(rest: &mut &str) -> Option<Element<'static>> {
    if let Some(fraction) = leading_fraction(rest) {
        *rest = &rest[1 + fraction.digits..];
        return Some(Element::Fraction(fraction));
    }

    let (token, element) = TOKENS.iter().find(|(token, _)| rest.starts_with(token))?;
    let after = &rest[token.len()..];
    match element {
        // "Jan" at the start of a longer word, such as "Janet", is not a month.
        Element::Month if after.starts_with(char::is_lowercase) => None,
        // "_2006" is an underscore and a year.
        Element::UnderDay if rest.starts_with("_2006") => None,
        _ => {
            *rest = after;
            Some(*element)
        }
    }
}

/// Parses a fractional-seconds element at the start of `rest`. It must not be followed by another digit.
fn leading_fraction(rest: &str) -> Option<Fraction> {
    let separator = rest.chars().next().filter(|c| matches!(c, '.' | ','))?;
    let digit = rest.as_bytes().get(1).copied().filter(|b| matches!(b, b'0' | b'9'))?;
    let digits = rest.bytes().skip(1).take_while(|b| *b == digit).count();
    let is_complete = !rest[1 + digits..].starts_with(|c: char| c.is_ascii_digit());
    is_complete.then_some(Fraction { separator, digits, trims_zeros: digit == b'9' })
}

/// Returns the date and time in the zone of `time`, or `None` if it is out of range.
pub(crate) fn to_local(time: &Time) -> Option<DateTime<Tz>> {
    let utc = DateTime::from_timestamp(time.seconds, time.nanos)?;
    Some(utc.with_timezone(&time.zone))
}

/// Formats `time` like Go's `Time.Format`. The result is at most twice as long as the layout.
pub fn format(time: &Time, layout: &str) -> String {
    let Some(zoned) = to_local(time) else { return String::new() };
    let local = zoned.naive_local();
    let (is_pm, hour12) = local.hour12();
    let offset_seconds = zoned.offset().fix().local_minus_utc();

    let mut out = String::with_capacity(layout.len() + 8);
    for element in elements(layout) {
        let text = match element {
            Element::Literal(text) => text.to_owned(),
            Element::LongMonth => local.format("%B").to_string(),
            Element::Month => local.format("%b").to_string(),
            Element::NumMonth => local.month().to_string(),
            Element::ZeroMonth => format!("{:02}", local.month()),
            Element::LongWeekday => local.format("%A").to_string(),
            Element::Weekday => local.format("%a").to_string(),
            Element::Day => local.day().to_string(),
            Element::UnderDay => format!("{:2}", local.day()),
            Element::ZeroDay => format!("{:02}", local.day()),
            Element::UnderYearDay => format!("{:3}", local.ordinal()),
            Element::ZeroYearDay => format!("{:03}", local.ordinal()),
            Element::Hour24 => format!("{:02}", local.hour()),
            Element::Hour12 => hour12.to_string(),
            Element::ZeroHour12 => format!("{hour12:02}"),
            Element::Minute => local.minute().to_string(),
            Element::ZeroMinute => format!("{:02}", local.minute()),
            Element::Second => local.second().to_string(),
            Element::ZeroSecond => format!("{:02}", local.second()),
            Element::LongYear => format!("{:04}", local.year()),
            Element::Year => format!("{:02}", local.year().rem_euclid(100)),
            Element::UpperAmPm => String::from(if is_pm { "PM" } else { "AM" }),
            Element::LowerAmPm => String::from(if is_pm { "pm" } else { "am" }),
            Element::ZoneName => zoned.format("%Z").to_string(),
            Element::IsoOffset(_) if offset_seconds == 0 => "Z".to_owned(),
            Element::Offset(format) | Element::IsoOffset(format) => format_offset(offset_seconds, format),
            Element::Fraction(fraction) => format_fraction(local.nanosecond(), fraction),
        };
        out.push_str(&text);
    }
    out
}

fn format_offset(offset_seconds: i32, format: OffsetFormat) -> String {
    let sign = if offset_seconds < 0 { '-' } else { '+' };
    let magnitude = offset_seconds.abs();
    let hours = magnitude / 3600;
    let minutes = magnitude / 60 % 60;
    let seconds = magnitude % 60;

    match format {
        OffsetFormat::Hours => format!("{sign}{hours:02}"),
        OffsetFormat::Minutes(separator) => format!("{sign}{hours:02}{separator}{minutes:02}"),
        OffsetFormat::Seconds(separator) => {
            format!("{sign}{hours:02}{separator}{minutes:02}{separator}{seconds:02}")
        }
    }
}

fn format_fraction(nanos: u32, fraction: Fraction) -> String {
    let padded = format!("{:09}", nanos % 1_000_000_000);
    let mut digits = &padded[..fraction.digits.min(padded.len())];
    if fraction.trims_zeros {
        digits = digits.trim_end_matches('0');
    }
    if digits.is_empty() { String::new() } else { format!("{}{digits}", fraction.separator) }
}

/// Formats `time` like Go's `Time.String`.
pub fn format_default(time: &Time) -> String {
    format(time, "2006-01-02 15:04:05.999999999 -0700 MST")
}

/// Looks up a time zone by name, like Go's `time.LoadLocation`. `Local` is always UTC.
pub fn load_zone(name: &str) -> Option<Tz> {
    match name {
        "" | "UTC" | "Local" => Some(chrono_tz::UTC),
        name => name.parse().ok(),
    }
}

/// Parses `text` like Go's `time.ParseInLocation`: `zone` applies if `text` has no UTC offset. Returns `None`
/// if `text` does not match the layout.
pub fn parse(layout: &str, text: &str, zone: Tz) -> Option<Time> {
    let mut components = Components { month: 1, day: 1, ..Components::default() };
    let mut rest = text;
    let mut elements = elements(layout).peekable();
    while let Some(element) = elements.next() {
        components.parse(element, &mut rest)?;

        // Go accepts fractional seconds even if the layout has none.
        if matches!(element, Element::Second | Element::ZeroSecond)
            && !matches!(elements.peek(), Some(Element::Fraction(_)))
            && let Some(nanos) = parse_fraction_nanos(&mut rest)
        {
            components.nanos = nanos;
        }
    }

    if !rest.is_empty() {
        return None;
    }
    components.to_time(zone)
}

/// The components of a timestamp that is being parsed.
#[derive(Default)]
struct Components {
    year: i32,
    month: u32,
    day: u32,
    /// Overrides `month` and `day`.
    year_day: Option<u32>,
    hour: u32,
    minute: u32,
    second: u32,
    nanos: u32,
    meridiem: Option<Meridiem>,
    offset_seconds: Option<i32>,
}

#[derive(Clone, Copy)]
enum Meridiem {
    Am,
    Pm,
}

impl Components {
    /// Consumes the text for `element` and records its value. Returns `None` if the text does not match.
    #[inline]
    fn parse(&mut self, element: Element<'_>, rest: &mut &str) -> Option<()> {
        match element {
            Element::Literal(literal) => {
                *rest = rest.trim_start_matches(' ').strip_prefix(literal.trim_start_matches(' '))?;
            }

            Element::LongYear => self.year = parse_digits(rest, 4..=4)? as i32,
            Element::Year => {
                let year = parse_digits(rest, 2..=2)? as i32;
                self.year = if year >= PIVOT_YEAR { 1900 + year } else { 2000 + year };
            }
            Element::LongMonth => self.month = 1 + parse_name(rest, &MONTHS)?,
            Element::Month => self.month = 1 + parse_name(rest, &MONTHS.map(abbreviate))?,
            Element::NumMonth => self.month = parse_digits(rest, 1..=2)?,
            Element::ZeroMonth => self.month = parse_digits(rest, 2..=2)?,
            Element::Day => self.day = parse_digits(rest, 1..=2)?,
            Element::UnderDay => {
                *rest = rest.trim_prefix(' ');
                self.day = parse_digits(rest, 1..=2)?;
            }
            Element::ZeroDay => self.day = parse_digits(rest, 2..=2)?,
            Element::UnderYearDay | Element::ZeroYearDay => {
                *rest = rest.trim_start_matches(' ');
                self.year_day = Some(parse_digits(rest, 1..=3)?);
            }
            // The weekday need not agree with the date.
            Element::LongWeekday => {
                parse_name(rest, &WEEKDAYS)?;
            }
            Element::Weekday => {
                parse_name(rest, &WEEKDAYS.map(abbreviate))?;
            }

            Element::Hour24 | Element::Hour12 => self.hour = parse_digits(rest, 1..=2)?,
            Element::ZeroHour12 => self.hour = parse_digits(rest, 2..=2)?,
            Element::Minute => self.minute = parse_digits(rest, 1..=2)?,
            Element::ZeroMinute => self.minute = parse_digits(rest, 2..=2)?,
            Element::Second => self.second = parse_digits(rest, 1..=2)?,
            Element::ZeroSecond => self.second = parse_digits(rest, 2..=2)?,
            // A fraction written with nines is optional.
            Element::Fraction(fraction) if fraction.trims_zeros && !rest.starts_with(['.', ',']) => {}
            Element::Fraction(fraction) => self.nanos = parse_fraction(rest, fraction)?,
            Element::UpperAmPm | Element::LowerAmPm => self.meridiem = Some(parse_meridiem(rest)?),

            Element::ZoneName => {
                if matches!(parse_zone_name(rest)?, "UTC" | "GMT") {
                    self.offset_seconds = Some(0);
                }
            }
            Element::IsoOffset(_) if rest.starts_with('Z') => {
                *rest = &rest[1..];
                self.offset_seconds = Some(0);
            }
            Element::Offset(format) | Element::IsoOffset(format) => {
                self.offset_seconds = Some(parse_offset(rest, format)?);
            }
        }
        Some(())
    }

    /// Returns `None` if a component is out of range. `zone` applies if there is no offset.
    fn to_time(&self, zone: Tz) -> Option<Time> {
        let hour = match self.meridiem {
            Some(Meridiem::Pm) if self.hour < 12 => self.hour + 12,
            Some(Meridiem::Am) if self.hour == 12 => 0,
            _ => self.hour,
        };
        let date = match self.year_day {
            Some(year_day) => NaiveDate::from_yo_opt(self.year, year_day)?,
            None => NaiveDate::from_ymd_opt(self.year, self.month, self.day)?,
        };
        let local = date.and_hms_nano_opt(hour, self.minute, self.second, self.nanos)?;

        let offset_seconds = self.offset_seconds.unwrap_or_else(|| utc_offset_seconds(local, zone));
        Some(Time {
            seconds: local.and_utc().timestamp() - i64::from(offset_seconds),
            nanos: self.nanos,
            zone: if self.offset_seconds.is_some() { chrono_tz::UTC } else { zone },
        })
    }
}

/// Returns the UTC offset of a local time. Times that are ambiguous or skipped because of a daylight saving
/// transition resolve as in Go's `time.Date`.
fn utc_offset_seconds(local: NaiveDateTime, zone: Tz) -> i32 {
    // Treating the local time as UTC gives an approximate offset, and thus an instant at which to look up the real one.
    let guessed_offset = zone.offset_from_utc_datetime(&local).fix();
    let guessed_utc = local.checked_sub_offset(guessed_offset).unwrap_or(local);
    zone.offset_from_utc_datetime(&guessed_utc).fix().local_minus_utc()
}

/// Consumes one of `names`, ignoring case, and returns its index.
fn parse_name(rest: &mut &str, names: &[&str]) -> Option<u32> {
    for (index, name) in names.iter().enumerate() {
        if let Some((head, after)) = rest.split_at_checked(name.len())
            && head.eq_ignore_ascii_case(name)
        {
            *rest = after;
            return Some(index as u32);
        }
    }
    None
}

fn abbreviate(name: &str) -> &str {
    &name[..3]
}

fn parse_meridiem(rest: &mut &str) -> Option<Meridiem> {
    let (text, after) = rest.split_at_checked(2)?;
    *rest = after;
    match text {
        "AM" | "am" => Some(Meridiem::Am),
        "PM" | "pm" => Some(Meridiem::Pm),
        _ => None,
    }
}

/// Consumes a zone abbreviation of three to five capitals.
fn parse_zone_name<'t>(rest: &mut &'t str) -> Option<&'t str> {
    let len = rest.bytes().take_while(u8::is_ascii_uppercase).count();
    let (name, after) = rest.split_at(len);
    *rest = after;
    (3..=5).contains(&len).then_some(name)
}

/// Consumes a UTC offset and returns it in seconds.
fn parse_offset(rest: &mut &str, format: OffsetFormat) -> Option<i32> {
    let sign = if rest.starts_with('-') { -1 } else { 1 };
    *rest = rest.strip_prefix(['+', '-'])?;

    let mut seconds = parse_digits(rest, 2..=2)? * 3600;
    if let OffsetFormat::Minutes(separator) | OffsetFormat::Seconds(separator) = format {
        *rest = rest.strip_prefix(separator)?;
        seconds += parse_digits(rest, 2..=2)? * 60;
    }
    if let OffsetFormat::Seconds(separator) = format {
        *rest = rest.strip_prefix(separator)?;
        seconds += parse_digits(rest, 2..=2)?;
    }
    Some(sign * seconds as i32)
}

/// Consumes a number whose count of digits is in `width`.
fn parse_digits(rest: &mut &str, width: RangeInclusive<usize>) -> Option<u32> {
    let len = rest.bytes().take(*width.end()).take_while(u8::is_ascii_digit).count();
    if len < *width.start() {
        return None;
    }
    let value = rest[..len].parse().ok()?;
    *rest = &rest[len..];
    Some(value)
}

/// Consumes fractional seconds. A layout with zeros requires its exact number of digits.
fn parse_fraction(rest: &mut &str, fraction: Fraction) -> Option<u32> {
    let len_before = rest.len();
    let nanos = parse_fraction_nanos(rest)?;
    let digits = len_before - rest.len() - 1;
    (fraction.trims_zeros || digits == fraction.digits).then_some(nanos)
}

/// Consumes a separator and the digits after it. Digits beyond the ninth are ignored.
fn parse_fraction_nanos(rest: &mut &str) -> Option<u32> {
    let digits = rest.strip_prefix(['.', ','])?.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 {
        return None;
    }
    let text = &rest[1..1 + digits.min(9)];
    *rest = &rest[1 + digits..];
    text.parse::<u32>().ok().map(|v| v * 10u32.pow(9 - text.len() as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_round_trip() {
        let time = Time { seconds: 1_784_111_400, nanos: 5_000_000, zone: chrono_tz::UTC };
        for (layout, text) in [
            ("2006-01-02T15:04:05.000Z07:00", "2026-07-15T10:30:00.005Z"),
            ("Mon, 02 Jan 2006 15:04:05 -0700", "Wed, 15 Jul 2026 10:30:00 +0000"),
            ("January 2, 2006 3:04PM", "July 15, 2026 10:30AM"),
            ("06/1/_2 .999 MST", "26/7/15 .005 UTC"),
        ] {
            assert_eq!(format(&time, layout), text);
        }
        assert_eq!(format_default(&time), "2026-07-15 10:30:00.005 +0000 UTC");
        let rome = parse("2006-01-02 15:04", "2026-07-15 12:30", chrono_tz::Europe::Rome).unwrap();
        assert_eq!(rome.seconds, 1_784_111_400);
        assert_eq!(format(&rome, "15:04 MST -07:00"), "12:30 CEST +02:00");
        let with_fraction =
            parse("2006-01-02T15:04:05Z07:00", "2026-07-15T12:30:00.25+02:00", chrono_tz::UTC).unwrap();
        assert_eq!((with_fraction.seconds, with_fraction.nanos), (1_784_111_400, 250_000_000));
        assert_eq!(parse("2006-01-02", "2026-13-01", chrono_tz::UTC), None);
        let short = parse("2006-1-2 15:4:5", "2024-3-9 1:2:3", chrono_tz::UTC).unwrap();
        assert_eq!(short.seconds, 1_709_946_123);
    }

    #[test]
    fn resolves_dst_gaps_and_overlaps_like_go() {
        use chrono_tz::{America::New_York, Europe::Berlin};
        for (zone, text, expected) in [
            (Berlin, "2024-03-31 02:30", 1_711_848_600),
            (Berlin, "2024-10-27 02:30", 1_729_992_600),
            (New_York, "2024-11-03 01:30", 1_730_611_800),
        ] {
            assert_eq!(parse("2006-01-02 15:04", text, zone).unwrap().seconds, expected, "{text}");
        }
    }
}
