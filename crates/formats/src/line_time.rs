//! Lenient parsing of the timestamps that programs write.
//!
//! [`parse`] reads a value that is known to be a time, such as a time field of a document. [`find`] looks for
//! a line's own timestamp. It is stricter, because most numbers and many dates in a line are something else.
//! Use [`rfc3339`](skald_model::rfc3339) where Loki's exact syntax is required.
//!
//! # Example
//! ```
//! use skald_formats::line_time;
//!
//! let time = line_time::parse(b"2026-01-15 01:00:00,5").unwrap();
//! let found = line_time::find(b"I0115 01:00:00.500000 7 main.go:12] started").unwrap();
//! assert_eq!(found.resolve(&chrono::Utc, time), Some(time));
//! ```

mod syntax;
#[cfg(test)]
mod tests;

use chrono::{DateTime, Datelike as _, NaiveDate, NaiveTime, TimeDelta, TimeZone, Utc};
use memchr::memchr2_iter;
use skald_model::time::{DAY, SECOND, Timestamp};

use syntax::Scanner;

/// A timestamp without a key must start within this many bytes of the start of its line.
const MAX_PREFIX_BYTES: usize = 96;
/// A time key must be within this many bytes of the start of its line.
const MAX_KEY_OFFSET: usize = 4096;
/// JSON and logfmt keys that hold the time of a record. Case is ignored.
const TIME_KEYS: [&str; 10] =
    ["time", "ts", "timestamp", "@timestamp", "t", "@t", "asctime", "datetime", "time_ms", "timeMillis"];
/// A number in a line counts as a Unix time only in the years 2001 to 2099. Others are durations or IDs.
const PLAUSIBLE_TIMES: std::ops::Range<Timestamp> = 1_000_000_000 * SECOND..4_102_444_800 * SECOND;
/// Words that may precede a timestamp without any punctuation. Case is ignored.
const LEVELS: [&str; 9] =
    ["trace", "debug", "info", "notice", "warn", "warning", "error", "critical", "fatal"];

/// A timestamp as it was written, possibly without a year or a time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineTime {
    year: Option<i32>,
    month: u32,
    day: u32,
    time: NaiveTime,
    /// Seconds east of UTC.
    offset: Option<i32>,
}

impl LineTime {
    fn from_timestamp(timestamp: Timestamp) -> Self {
        let utc = DateTime::from_timestamp_nanos(timestamp);
        Self { year: Some(utc.year()), month: utc.month(), day: utc.day(), time: utc.time(), offset: Some(0) }
    }

    /// Returns `true` if the text has a year. Those of glog and syslog have none.
    pub fn has_year(&self) -> bool {
        self.year.is_some()
    }

    /// Returns `true` if the text determines its time zone.
    pub fn has_zone(&self) -> bool {
        self.offset.is_some()
    }

    /// Converts to Unix nanoseconds. Returns `None` for a date that does not exist or is outside the years
    /// 1677 to 2262.
    ///
    /// `zone` applies if the text names none. Around a daylight saving change, an ambiguous time resolves to
    /// the earlier instant, and a skipped time moves forward one hour. A missing year is the latest that puts
    /// the time no more than two days after `written_before`.
    pub fn resolve(&self, zone: &impl TimeZone, written_before: Timestamp) -> Option<Timestamp> {
        if let Some(year) = self.year {
            return self.in_year(year, zone);
        }
        let latest = written_before.saturating_add(2 * DAY);
        let year = DateTime::from_timestamp_nanos(latest).year();
        // Leap years are up to eight years apart.
        (year - 8..=year).rev().filter_map(|year| self.in_year(year, zone)).find(|time| *time <= latest)
    }

    fn in_year(&self, year: i32, zone: &impl TimeZone) -> Option<Timestamp> {
        let local = NaiveDate::from_ymd_opt(year, self.month, self.day)?.and_time(self.time);
        if let Some(offset) = self.offset {
            return (local - TimeDelta::seconds(offset.into())).and_utc().timestamp_nanos_opt();
        }
        let in_zone = |local| zone.from_local_datetime(&local).earliest();
        in_zone(local).or_else(|| in_zone(local + TimeDelta::hours(1)))?.timestamp_nanos_opt()
    }
}

/// Parses a whole value into Unix nanoseconds, ignoring surrounding whitespace. A time without a zone is UTC.
///
/// - ISO 8601 and RFC 3339, also with a space for the `T`, slashes or dots in the date, a comma before the
///   fraction, no seconds, or only a date.
/// - RFC 2822, the common log format, and the output of `date` and `ctime`.
/// - A Unix time, which may have a fraction and an exponent. The number of digits before the fraction selects
///   seconds (up to 11), milliseconds (up to 14), microseconds (up to 17) or nanoseconds.
pub fn parse(text: &[u8]) -> Option<Timestamp> {
    let text = text.trim_ascii();
    let whole = |syntax: fn(&mut Scanner<'_>) -> Option<LineTime>| {
        let mut scanner = Scanner::new(text);
        syntax(&mut scanner).filter(|_| scanner.rest().is_empty())
    };
    let time = whole(syntax::date_time).or_else(|| whole(syntax::date)).or_else(|| whole(syntax::unix))?;
    time.in_year(time.year?, &Utc)
}

/// Returns the time at which `line` says that it was written.
///
/// That is the first of these:
///
/// 1. A date with a time of day, in a syntax of [`parse`], of syslog or of glog, or in numbers such as
///    `01/15/2026`, `26/01/15` or `01-15`. It must be at the start of the line or after a short prefix such as a
///    level, a rank or a host. A date within a sentence does not count.
/// 2. The value of a common JSON or logfmt key, such as `time`, `ts` or MLPerf's `time_ms`.
pub fn find(line: &[u8]) -> Option<LineTime> {
    find_in_prefix(line).or_else(|| find_by_key(line))
}

fn find_in_prefix(line: &[u8]) -> Option<LineTime> {
    // An indented line continues a message, as in a dump of a data structure.
    let indent = line.len() - line.trim_ascii_start().len();
    let mut scanner = Scanner::new(line);
    scanner.eat_text(b"\xef\xbb\xbf");
    let mut is_in_sentence = false;
    let mut is_word_start = true;
    let mut fields = 0;
    while line.len() - scanner.rest().len() <= MAX_PREFIX_BYTES {
        if scanner.eat_color() {
            continue;
        }
        let is_bracketed = line[..line.len() - scanner.rest().len()].ends_with(b"[");
        if is_word_start && let Some(time) = syntax::line_start(&mut scanner.clone()) {
            // The common log format has free-form fields before its timestamp.
            let is_access_log =
                is_bracketed && matches!(scanner.rest(), [_, _, b'/', b'A'..=b'Z' | b'a'..=b'z', ..]);
            return (is_access_log || !is_in_sentence && (indent == 0 || fields > 0)).then_some(time);
        }
        let word = scanner.take_while(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80);
        if word.is_empty() {
            let separator = scanner.next_byte()?;
            if b"{\"'=".contains(&separator) {
                return None;
            }
            is_word_start = b" \t[(<>|:]".contains(&separator);
            is_in_sentence &= separator != b'|';
            continue;
        }
        let is_level = LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level.as_bytes()));
        let is_plain_word = word.len() > 1 && word.iter().all(|byte| byte.is_ascii_alphabetic());
        let is_followed_by_space = [&b" "[..], b": "].iter().any(|end| scanner.rest().starts_with(end));
        let is_in_brackets = line[..line.len() - scanner.rest().len()]
            .iter()
            .rfind(|byte| b"[]".contains(byte))
            .is_some_and(|byte| *byte == b'[');
        is_in_sentence |=
            is_word_start && is_plain_word && is_followed_by_space && !is_level && !is_in_brackets;
        (is_word_start, fields) = (false, fields + 1);
    }
    None
}

fn find_by_key(line: &[u8]) -> Option<LineTime> {
    let head = &line[..line.len().min(MAX_KEY_OFFSET)];
    let mut structure = Structure::default();
    memchr2_iter(b':', b'=', head).find_map(|separator| {
        let before = &head[..separator];
        let value = &line[separator + 1..];
        let is_json = head[separator] == b':';
        let before_key = TIME_KEYS.iter().find_map(|key| strip_key(before, key, is_json))?;
        structure.advance(head, before_key.len());
        if structure.is_in_string || structure.depth != i32::from(is_json) {
            return None;
        }
        let mut scanner = Scanner::new(value.trim_ascii_start());
        scanner.eat(b'"');
        syntax::date_time(&mut scanner.clone()).or_else(|| syntax::plausible_unix(&mut scanner))
    })
}

/// Returns the text before `key` if `text` ends with it, as a whole JSON or logfmt key.
fn strip_key<'a>(text: &'a [u8], key: &str, is_json: bool) -> Option<&'a [u8]> {
    let text = if is_json { text.trim_ascii_end().strip_suffix(b"\"")? } else { text };
    let (before, name) = text.split_at(text.len().checked_sub(key.len())?);
    if !name.eq_ignore_ascii_case(key.as_bytes()) {
        return None;
    }
    if is_json {
        before.strip_suffix(b"\"")
    } else {
        before.last().is_none_or(|b| *b == b' ').then_some(before)
    }
}

/// Tracks strings and braces, because a time in a message or a nested object is not the time of the record.
#[derive(Default)]
struct Structure {
    offset: usize,
    depth: i32,
    is_in_string: bool,
}

impl Structure {
    fn advance(&mut self, text: &[u8], end: usize) {
        while self.offset < end {
            match text[self.offset] {
                b'\\' => self.offset += 1,
                b'"' => self.is_in_string = !self.is_in_string,
                b'{' if !self.is_in_string => self.depth += 1,
                b'}' if !self.is_in_string => self.depth -= 1,
                _ => {}
            }
            self.offset += 1;
        }
    }
}
