//! Formats and parses timestamps with Go's time layouts, such as `2006-01-02T15:04:05.000Z07:00`.
//!
//! A layout shows how one reference time, `Mon Jan 2 15:04:05 MST 2006` at offset `-0700`, would be written.
//! Each of its components has a distinct number, so `01` is the month and `02` the day.

use chrono::{DateTime, Datelike, FixedOffset, NaiveDate, NaiveDateTime, Offset, TimeZone, Timelike, Utc};

use crate::value::Time;

/// A layout element. The names follow the `std*` constants in Go's `time` package.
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
    /// `PM` if true, otherwise `pm`.
    AmPm(bool),
    ZoneName,
    /// A UTC offset such as `-07:00`. `z` writes UTC as `Z`, and `short` omits the minutes.
    Zone {
        z: bool,
        colon: bool,
        seconds: bool,
        short: bool,
    },
    /// Fractional seconds (`.000`, `,999`): the separator, the number of digits, and whether to trim trailing
    /// zeros.
    Fraction(char, usize, bool),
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
    ("PM", Element::AmPm(true)),
    ("pm", Element::AmPm(false)),
    ("-07:00:00", Element::Zone { z: false, colon: true, seconds: true, short: false }),
    ("-07:00", Element::Zone { z: false, colon: true, seconds: false, short: false }),
    ("-070000", Element::Zone { z: false, colon: false, seconds: true, short: false }),
    ("-0700", Element::Zone { z: false, colon: false, seconds: false, short: false }),
    ("-07", Element::Zone { z: false, colon: false, seconds: false, short: true }),
    ("Z07:00:00", Element::Zone { z: true, colon: true, seconds: true, short: false }),
    ("Z07:00", Element::Zone { z: true, colon: true, seconds: false, short: false }),
    ("Z070000", Element::Zone { z: true, colon: false, seconds: true, short: false }),
    ("Z0700", Element::Zone { z: true, colon: false, seconds: false, short: false }),
    ("Z07", Element::Zone { z: true, colon: false, seconds: false, short: true }),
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
        let mut offsets = layout.char_indices().map(|(start, _)| start);
        match offsets.find_map(|start| parse_element(&layout[start..]).map(|found| (start, found))) {
            Some((start, (element, len))) => {
                self.rest = &layout[start + len..];
                if start == 0 {
                    return Some(element);
                }
                self.pending = Some(element);
                Some(Element::Literal(&layout[..start]))
            }
            None => {
                self.rest = "";
                (!layout.is_empty()).then_some(Element::Literal(layout))
            }
        }
    }
}

/// Parses the element at the start of `rest`. Returns it with its length in bytes.
fn parse_element(rest: &str) -> Option<(Element<'static>, usize)> {
    parse_fraction_element(rest).or_else(|| {
        let (text, element) = TOKENS.iter().find(|(text, _)| rest.starts_with(text))?;
        // "Jan" at the start of a longer word, such as "Janet", is not a month.
        let is_longer_word =
            matches!(element, Element::Month) && rest[3..].starts_with(|c: char| c.is_lowercase());
        // "_2006" is an underscore and a year.
        let is_year = matches!(element, Element::UnderDay) && rest.starts_with("_2006");
        (!is_longer_word && !is_year).then_some((*element, text.len()))
    })
}

/// Parses a fractional-seconds element (`.000`, `,999`) at the start of `rest`. Returns it with its length in
/// bytes. It must not be followed by another digit.
fn parse_fraction_element(rest: &str) -> Option<(Element<'static>, usize)> {
    let separator = rest.chars().next().filter(|c| matches!(c, '.' | ','))?;
    let digit = rest.as_bytes().get(1).copied().filter(|b| matches!(b, b'0' | b'9'))?;
    let digits = rest.bytes().skip(1).take_while(|b| *b == digit).count();
    let is_complete = !rest[1 + digits..].starts_with(|c: char| c.is_ascii_digit());
    is_complete.then_some((Element::Fraction(separator, digits, digit == b'9'), 1 + digits))
}

/// Returns the local date and time, UTC offset and zone abbreviation, or `None` if `time` is out of range.
pub(crate) fn to_local(time: &Time) -> Option<(NaiveDateTime, FixedOffset, String)> {
    let utc: DateTime<Utc> = DateTime::from_timestamp(time.seconds, time.nanos)?;
    let local = utc.with_timezone(&time.zone);
    let name = local.format("%Z").to_string();
    Some((local.naive_local(), local.offset().fix(), name))
}

/// Formats `time` like Go's `Time.Format`. The result is at most twice as long as the layout.
pub fn format(time: &Time, layout: &str) -> String {
    let Some((t, offset, zone)) = to_local(time) else { return String::new() };
    let mut out = String::with_capacity(layout.len() + 8);
    for element in elements(layout) {
        let hour12 = match t.hour() % 12 {
            0 => 12,
            h => h,
        };
        let text = match element {
            Element::Literal(text) => text.to_owned(),
            Element::LongMonth => t.format("%B").to_string(),
            Element::Month => t.format("%b").to_string(),
            Element::NumMonth => t.month().to_string(),
            Element::ZeroMonth => format!("{:02}", t.month()),
            Element::LongWeekday => t.format("%A").to_string(),
            Element::Weekday => t.format("%a").to_string(),
            Element::Day => t.day().to_string(),
            Element::UnderDay => format!("{:2}", t.day()),
            Element::ZeroDay => format!("{:02}", t.day()),
            Element::UnderYearDay => format!("{:3}", t.ordinal()),
            Element::ZeroYearDay => format!("{:03}", t.ordinal()),
            Element::Hour24 => format!("{:02}", t.hour()),
            Element::Hour12 => hour12.to_string(),
            Element::ZeroHour12 => format!("{hour12:02}"),
            Element::Minute => t.minute().to_string(),
            Element::ZeroMinute => format!("{:02}", t.minute()),
            Element::Second => t.second().to_string(),
            Element::ZeroSecond => format!("{:02}", t.second()),
            Element::LongYear => format!("{:04}", t.year()),
            Element::Year => format!("{:02}", t.year().rem_euclid(100)),
            Element::AmPm(upper) => {
                let text = if t.hour() >= 12 { "PM" } else { "AM" };
                if upper { text.to_owned() } else { text.to_lowercase() }
            }
            Element::ZoneName => zone.clone(),
            Element::Zone { z: true, .. } if offset.local_minus_utc() == 0 => "Z".to_owned(),
            Element::Zone { colon, seconds, short, .. } => {
                let total = offset.local_minus_utc();
                let (sign, total) = if total < 0 { ('-', -total) } else { ('+', total) };
                let h = total / 3600;
                let m = total / 60 % 60;
                let s = total % 60;
                let colon = if colon { ":" } else { "" };
                match (short, seconds) {
                    (true, _) => format!("{sign}{h:02}"),
                    (_, false) => format!("{sign}{h:02}{colon}{m:02}"),
                    (_, true) => format!("{sign}{h:02}{colon}{m:02}{colon}{s:02}"),
                }
            }
            Element::Fraction(separator, digits, trim_zeros) => {
                let nanos = format!("{:09}", t.nanosecond() % 1_000_000_000);
                let digits = &nanos[..digits.min(9)];
                let digits = if trim_zeros { digits.trim_end_matches('0') } else { digits };
                if digits.is_empty() { String::new() } else { format!("{separator}{digits}") }
            }
        };
        out.push_str(&text);
    }
    out
}

/// Formats `time` like Go's `Time.String`.
pub fn format_default(time: &Time) -> String {
    format(time, "2006-01-02 15:04:05.999999999 -0700 MST")
}

/// Looks up a time zone by name, like Go's `time.LoadLocation`. `Local` is always UTC.
pub fn load_zone(name: &str) -> Option<chrono_tz::Tz> {
    match name {
        "" | "UTC" | "Local" => Some(chrono_tz::UTC),
        name => name.parse().ok(),
    }
}

/// Parses `text` like Go's `time.ParseInLocation`: `zone` applies if `text` has no UTC offset. Returns `None`
/// if `text` does not match the layout.
pub fn parse(layout: &str, text: &str, zone: chrono_tz::Tz) -> Option<Time> {
    let mut year = 0i32;
    let mut month = 1u32;
    let mut day = 1u32;
    let mut year_day = None;
    let mut hour = 0u32;
    let mut minute = 0u32;
    let mut second = 0u32;
    let mut nanos = 0u32;
    let mut is_pm = None;
    let mut offset = None;
    let mut rest = text;
    let mut elements = elements(layout).peekable();
    while let Some(element) = elements.next() {
        match element {
            Element::Literal(literal) => {
                rest = rest.trim_start_matches(' ').strip_prefix(literal.trim_start_matches(' '))?
            }
            Element::LongMonth | Element::Month => {
                let long = matches!(element, Element::LongMonth);
                let index = (1..=12).find(|m| {
                    let name = NaiveDate::from_ymd_opt(2000, *m, 1)
                        .map(|d| d.format(if long { "%B" } else { "%b" }).to_string());
                    name.is_some_and(|n| rest.get(..n.len()).is_some_and(|r| r.eq_ignore_ascii_case(&n)))
                })?;
                let name = NaiveDate::from_ymd_opt(2000, index, 1)?
                    .format(if long { "%B" } else { "%b" })
                    .to_string();
                rest = &rest[name.len()..];
                month = index;
            }
            Element::LongWeekday | Element::Weekday => {
                let names = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
                let len = names
                    .iter()
                    .map(|n| if matches!(element, Element::Weekday) { &n[..3] } else { n })
                    .find(|n| rest.get(..n.len()).is_some_and(|r| r.eq_ignore_ascii_case(n)))?
                    .len();
                rest = &rest[len..];
            }
            Element::NumMonth => month = parse_digits(&mut rest, 1, 2)?,
            Element::ZeroMonth => month = parse_digits(&mut rest, 2, 2)?,
            Element::Day => day = parse_digits(&mut rest, 1, 2)?,
            Element::UnderDay => {
                rest = rest.strip_prefix(' ').unwrap_or(rest);
                day = parse_digits(&mut rest, 1, 2)?;
            }
            Element::ZeroDay => day = parse_digits(&mut rest, 2, 2)?,
            Element::UnderYearDay | Element::ZeroYearDay => {
                rest = rest.trim_start_matches(' ');
                year_day = Some(parse_digits(&mut rest, 1, 3)?);
            }
            Element::Hour24 => hour = parse_digits(&mut rest, 1, 2)?,
            Element::Hour12 => hour = parse_digits(&mut rest, 1, 2)?,
            Element::ZeroHour12 => hour = parse_digits(&mut rest, 2, 2)?,
            Element::Minute => minute = parse_digits(&mut rest, 1, 2)?,
            Element::ZeroMinute => minute = parse_digits(&mut rest, 2, 2)?,
            Element::Second | Element::ZeroSecond => {
                second = parse_digits(&mut rest, if matches!(element, Element::Second) { 1 } else { 2 }, 2)?;
                // Go accepts fractional seconds here even if the layout has none.
                let layout_has_fraction = matches!(elements.peek(), Some(Element::Fraction(..)));
                if !layout_has_fraction
                    && rest.starts_with(['.', ','])
                    && rest[1..].starts_with(|c: char| c.is_ascii_digit())
                {
                    nanos = parse_fraction_nanos(&mut rest)?;
                }
            }
            Element::LongYear => year = i32::try_from(parse_digits(&mut rest, 4, 4)?).ok()?,
            Element::Year => {
                let short = i32::try_from(parse_digits(&mut rest, 2, 2)?).ok()?;
                // Go's pivot for two-digit years.
                year = if short >= 69 { 1900 + short } else { 2000 + short };
            }
            Element::AmPm(_) => {
                let half = rest.get(..2)?;
                is_pm = Some(match half {
                    "PM" | "pm" => true,
                    "AM" | "am" => false,
                    _ => return None,
                });
                rest = &rest[2..];
            }
            Element::ZoneName => {
                let len = rest.bytes().take_while(|b| b.is_ascii_uppercase()).count();
                if !(3..=5).contains(&len) {
                    return None;
                }
                if &rest[..len] == "UTC" {
                    offset = Some(0);
                }
                rest = &rest[len..];
            }
            Element::Zone { z: true, .. } if rest.starts_with('Z') => {
                rest = &rest[1..];
                offset = Some(0);
            }
            Element::Zone { colon, seconds, short, .. } => {
                let sign = match rest.chars().next()? {
                    '+' => 1,
                    '-' => -1,
                    _ => return None,
                };
                rest = &rest[1..];
                let mut total = parse_digits(&mut rest, 2, 2)? as i32 * 3600;
                if !short {
                    for unit in if seconds { &[60, 1][..] } else { &[60][..] } {
                        if colon {
                            rest = rest.strip_prefix(':')?;
                        }
                        total += parse_digits(&mut rest, 2, 2)? as i32 * unit;
                    }
                }
                offset = Some(sign * total);
            }
            Element::Fraction(_, digits, trim_zeros) => {
                if !rest.starts_with(['.', ',']) {
                    if trim_zeros {
                        continue;
                    }
                    return None;
                }
                let before = rest.len();
                nanos = parse_fraction_nanos(&mut rest)?;
                if !trim_zeros && before - rest.len() != digits + 1 {
                    return None;
                }
            }
        }
    }
    if !rest.is_empty() {
        return None;
    }
    match is_pm {
        Some(true) if hour < 12 => hour += 12,
        Some(false) if hour == 12 => hour = 0,
        _ => {}
    }
    let date = match year_day {
        Some(n) => NaiveDate::from_yo_opt(year, n)?,
        None => NaiveDate::from_ymd_opt(year, month, day)?,
    };
    let local = date.and_hms_nano_opt(hour, minute, second, nanos)?;
    let seconds = match offset {
        Some(offset) => local.and_utc().timestamp() - i64::from(offset),
        None => local.and_utc().timestamp() - i64::from(utc_offset_seconds(local, zone)),
    };
    let zone = if offset.is_some() { chrono_tz::UTC } else { zone };
    Some(Time { seconds, nanos, zone })
}

/// Returns the UTC offset of a local time. Times that are ambiguous or skipped because of a daylight saving
/// transition resolve as in Go's `time.Date`.
fn utc_offset_seconds(local: NaiveDateTime, zone: chrono_tz::Tz) -> i32 {
    let offset_at = |utc: NaiveDateTime| zone.offset_from_utc_datetime(&utc).fix();
    let guess = local.checked_sub_offset(offset_at(local)).unwrap_or(local);
    offset_at(guess).local_minus_utc()
}

fn parse_digits(rest: &mut &str, min_digits: usize, max_digits: usize) -> Option<u32> {
    let len = rest.bytes().take(max_digits).take_while(u8::is_ascii_digit).count();
    if len < min_digits {
        return None;
    }
    let value = rest[..len].parse().ok()?;
    *rest = &rest[len..];
    Some(value)
}

/// Consumes a separator and the digits after it. Digits beyond the ninth are ignored.
fn parse_fraction_nanos(rest: &mut &str) -> Option<u32> {
    let digits = rest[1..].bytes().take_while(u8::is_ascii_digit).count();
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
