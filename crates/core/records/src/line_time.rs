//! Lenient parsing of the timestamps that programs write.
//!
//! [`parse`] reads a value that is known to be a time, such as a time field of a document. [`find`] looks for
//! a line's own timestamp. It is stricter, because most numbers and many dates in a line are something else.
//! Use [`rfc3339`](skald_model::rfc3339) where Loki's exact syntax is required.
//!
//! # Example
//! ```
//! use skald_records::line_time;
//!
//! let time = line_time::parse(b"2026-01-15 01:00:00,5").unwrap();
//! let found = line_time::find(b"I0115 01:00:00.500000 7 main.go:12] started").unwrap();
//! assert_eq!(found.resolve(&chrono::Utc, time), Some(time));
//! ```

mod order;
mod syntax;
#[cfg(test)]
mod tests;

use chrono::{DateTime, Datelike as _, NaiveDate, NaiveTime, TimeDelta, TimeZone, Utc};
use memchr::memchr2_iter;
use skald_model::LabelsRef;
use skald_model::time::{DAY, SECOND, Timestamp};

use crate::envelope::Contents;
use order::Numbers;
pub use order::{DateOrder, Inference};
use syntax::Scanner;

/// A timestamp without a key must start within this many bytes of the start of its line.
const MAX_PREFIX_BYTES: usize = 96;
/// A time key must be within this many bytes of the start of its line.
const MAX_KEY_OFFSET: usize = 4096;
/// JSON and logfmt keys that hold the time of a record. Case is ignored.
const TIME_KEYS: [&str; 16] = [
    "time",
    "ts",
    "timestamp",
    "@timestamp",
    "t",
    "@t",
    "asctime",
    "datetime",
    "time_ms",
    "timeMillis",
    "__REALTIME_TIMESTAMP",
    "date",
    "timereported",
    "time_local",
    "time_iso8601",
    "requestReceivedTimestamp",
];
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
    /// The date as it was written, if its order depends on the locale.
    numbers: Option<Numbers>,
}

impl LineTime {
    fn from_timestamp(timestamp: Timestamp) -> Self {
        let utc = DateTime::from_timestamp_nanos(timestamp);
        Self {
            year: Some(utc.year()),
            month: utc.month(),
            day: utc.day(),
            time: utc.time(),
            offset: Some(0),
            numbers: None,
        }
    }

    /// Returns `true` if the text has a year. The timestamps of glog and syslog usually have none.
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
        // Look back eight years, because that is the longest gap between two occurrences of February 29.
        (year - 8..=year).rev().filter_map(|year| self.in_year(year, zone)).find(|time| *time <= latest)
    }

    fn in_year(&self, year: i32, zone: &impl TimeZone) -> Option<Timestamp> {
        let local = NaiveDate::from_ymd_opt(year, self.month, self.day)?.and_time(self.time);
        if let Some(offset) = self.offset {
            return (local - TimeDelta::seconds(offset.into())).and_utc().timestamp_nanos_opt();
        }

        let zoned = zone
            .from_local_datetime(&local)
            .earliest()
            .or_else(|| zone.from_local_datetime(&(local + TimeDelta::hours(1))).earliest())?;
        zoned.timestamp_nanos_opt()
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
    let time = parse_whole(text, syntax::date_time)
        .or_else(|| parse_whole(text, syntax::date))
        .or_else(|| parse_whole(text, syntax::unix))?;
    time.in_year(time.year?, &Utc)
}

/// Runs `parser`, which must consume all of `text`.
#[inline]
fn parse_whole(text: &[u8], parser: fn(&mut Scanner<'_>) -> Option<LineTime>) -> Option<LineTime> {
    let mut scanner = Scanner::new(text);
    let time = parser(&mut scanner)?;
    scanner.rest().is_empty().then_some(time)
}

/// Returns the time at which `line` says that it was written.
///
/// That is the first of these:
///
/// 1. A date with a time of day, in a syntax of [`parse`], of syslog or of glog, or in numbers such as
///    `01/15/2026`, `26/01/15` or `01-15`. It must be at the start of the line or after a short prefix such as a
///    level, a rank or a host. A date within a sentence does not count.
/// 2. The value of a common JSON or logfmt key, such as `time`, `ts` or MLPerf's `time_ms`.
/// 3. Either of them within an [envelope](crate::envelope).
pub fn find(line: &[u8]) -> Option<LineTime> {
    find_in_prefix(line).or_else(|| find_by_key(line)).or_else(|| find_in_envelope(line))
}

fn find_in_envelope(line: &[u8]) -> Option<LineTime> {
    memchr::memchr(b'"', line)?;
    let contents = Contents::new(str::from_utf8(line).ok()?, LabelsRef::EMPTY);
    let in_field = || {
        syntax::date_time(&mut Scanner::new(
            TIME_KEYS.iter().find_map(|key| contents.fields.get(key))?.as_bytes(),
        ))
    };
    find_in_prefix(contents.message.as_bytes()).or_else(in_field)
}

/// Finds the first timestamp near the start of `line`, and accepts it if only header fields precede it:
///
/// ```text
/// [rank0] INFO 2026-01-15 01:00:00 started     accepted
/// license expires on 2026-01-15 01:00:00       rejected, because it is part of a sentence
/// ```
fn find_in_prefix(line: &[u8]) -> Option<LineTime> {
    // An indented line continues a message, as in a dump of a data structure.
    let is_indented = line.first().is_some_and(u8::is_ascii_whitespace);
    let mut scanner = Scanner::new(line);
    scanner.eat_text("\u{feff}".as_bytes());

    let mut is_in_sentence = false;
    let mut is_word_start = true;
    let mut has_seen_word = false;
    while line.len() - scanner.rest().len() <= MAX_PREFIX_BYTES {
        if scanner.eat_color() {
            continue;
        }
        let before = &line[..line.len() - scanner.rest().len()];

        if is_word_start && let Some(time) = syntax::line_start(&mut scanner.clone()) {
            // The common log format has free-form fields before its timestamp, which starts like `[15/Jan`.
            let is_access_log = before.ends_with(b"[")
                && matches!(scanner.rest(), [_, _, b'/', b'A'..=b'Z' | b'a'..=b'z', ..]);
            let is_in_header = !is_in_sentence && (!is_indented || has_seen_word);
            return (is_access_log || is_in_header).then_some(time);
        }

        let word =
            scanner.take_while(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii());
        if word.is_empty() {
            let separator = scanner.next_byte()?;
            if b"{\"'=".contains(&separator) {
                // A quoted string, JSON or logfmt begins here. Times in those are found by their key.
                return None;
            }
            is_word_start = b" \t[(<>|:]".contains(&separator);
            if separator == b'|' {
                // The words so far were a column, as in `web server | 2026-01-15 01:00:00`.
                is_in_sentence = false;
            }
            continue;
        }

        if is_word_start && is_prose(before, word, scanner.rest()) {
            is_in_sentence = true;
        }
        is_word_start = false;
        has_seen_word = true;
    }
    None
}

/// Returns `true` if `word` looks like part of a sentence rather than a field of a header.
#[inline]
fn is_prose(before: &[u8], word: &[u8], after: &[u8]) -> bool {
    let is_plain_word = word.len() > 1 && word.iter().all(u8::is_ascii_alphabetic);
    let is_followed_by_space = after.starts_with(b" ") || after.starts_with(b": ");
    let is_in_brackets = before.iter().rfind(|byte| b"[]".contains(byte)) == Some(&b'[');
    is_plain_word && is_followed_by_space && !is_level(word) && !is_in_brackets
}

fn is_level(word: &[u8]) -> bool {
    LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level.as_bytes()))
}

/// Finds a top-level field named in [`TIME_KEYS`], by looking at the text before each `:` and `=`.
fn find_by_key(line: &[u8]) -> Option<LineTime> {
    let head = &line[..line.len().min(MAX_KEY_OFFSET)];
    let mut structure = Structure::default();

    memchr2_iter(b':', b'=', head).find_map(|separator| {
        let format = if head[separator] == b':' { KeyFormat::Json } else { KeyFormat::Logfmt };
        let before_key = TIME_KEYS.iter().find_map(|key| format.strip_key(&head[..separator], key))?;

        structure.advance(head, before_key.len());
        if structure.is_in_string || structure.depth != format.top_level_depth() {
            return None;
        }

        let mut value = Scanner::new(line[separator + 1..].trim_ascii_start());
        // MongoDB wraps its dates.
        if value.eat_text(br#"{"$date":"#) {
            value.eat(b' ');
        }
        value.take_while(|byte| b"\"'".contains(&byte));
        syntax::date_time(&mut value.clone()).or_else(|| syntax::plausible_unix(&mut value))
    })
}

#[derive(Clone, Copy)]
enum KeyFormat {
    Json,
    Logfmt,
}

impl KeyFormat {
    /// Returns the text before `key` if `text` ends with it, as a whole key.
    fn strip_key<'a>(self, text: &'a [u8], key: &str) -> Option<&'a [u8]> {
        match self {
            Self::Json => {
                let text = text.trim_ascii_end().strip_suffix(b"\"")?;
                strip_suffix_ignoring_case(text, key)?.strip_suffix(b"\"")
            }
            Self::Logfmt => {
                let before = strip_suffix_ignoring_case(text, key)?;
                matches!(before, [] | [.., b' ']).then_some(before)
            }
        }
    }

    /// Returns the number of braces around the keys of the record itself.
    fn top_level_depth(self) -> i32 {
        match self {
            Self::Json => 1,
            Self::Logfmt => 0,
        }
    }
}

#[inline]
fn strip_suffix_ignoring_case<'a>(text: &'a [u8], suffix: &str) -> Option<&'a [u8]> {
    let (before, end) = text.split_at(text.len().checked_sub(suffix.len())?);
    end.eq_ignore_ascii_case(suffix.as_bytes()).then_some(before)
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
