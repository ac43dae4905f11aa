//! The `timestamp` stage: parses timestamps, with Promtail's `fudge` fallback for lines without a valid one.
//!
//! To *fudge* a timestamp is to give the line the timestamp of the previous line with the same labels, plus
//! 1 ns, which keeps the lines in order.

use anyhow::{Context as _, Result, bail};
use chrono_tz::Tz;
use rustc_hash::FxHashMap;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_gotext::{Time, layout};
use skald_model::Timestamp;
use skald_model::rfc3339;
use skald_model::time::SECOND;

use super::entry::{Entry, EntryTime, NameId, NameInterner, TimeSource, ValueRef};
use super::stage::{Context, Flow, Stage, parse_config};

/// Elements of a Go time layout.
const YEAR_LAYOUT: &str = "2006";
const MONTH_LAYOUT: &str = "1";

/// Go's predefined time layouts, which a config may refer to by name.
const NAMED_LAYOUTS: [(&str, &str); 8] = [
    ("ANSIC", "Mon Jan _2 15:04:05 2006"),
    ("UnixDate", "Mon Jan _2 15:04:05 MST 2006"),
    ("RubyDate", "Mon Jan 02 15:04:05 -0700 2006"),
    ("RFC822", "02 Jan 06 15:04 MST"),
    ("RFC822Z", "02 Jan 06 15:04 -0700"),
    ("RFC850", "Monday, 02-Jan-06 15:04:05 MST"),
    ("RFC1123", "Mon, 02 Jan 2006 15:04:05 MST"),
    ("RFC1123Z", "Mon, 02 Jan 2006 15:04:05 -0700"),
];

/// The `format` of a `timestamp` stage.
#[derive(Clone, Debug)]
pub(super) enum TimeFormat {
    Rfc3339,
    /// Seconds since the Unix epoch, with an optional fraction.
    Unix,
    /// An integer count of units since the Unix epoch. The field is the unit in nanoseconds.
    UnixUnits(i64),
    Layout {
        layout: String,
        zone: Tz,
        has_year: bool,
    },
}

impl TimeFormat {
    pub(super) fn new(name: &str, zone: Tz) -> Self {
        match name {
            "RFC3339" | "RFC3339Nano" => return Self::Rfc3339,
            "Unix" => return Self::Unix,
            "UnixMs" => return Self::UnixUnits(1_000_000),
            "UnixUs" => return Self::UnixUnits(1_000),
            "UnixNs" => return Self::UnixUnits(1),
            _ => {}
        }

        match NAMED_LAYOUTS.iter().find(|(layout_name, _)| *layout_name == name) {
            Some((_, layout)) => Self::Layout { layout: (*layout).into(), zone, has_year: true },
            // `06` occurs in both of Go's year elements, `2006` and `06`.
            None => Self::Layout { layout: name.into(), zone, has_year: name.contains("06") },
        }
    }

    /// Returns `true` if only an abbreviation, such as `CET`, gives the zone.
    fn has_only_zone_name(&self) -> bool {
        matches!(self, Self::Layout { layout, .. } if layout.contains("MST") && !layout.contains("07"))
    }

    pub(super) fn parse(&self, text: &[u8], now: Timestamp) -> Option<Timestamp> {
        let text = str::from_utf8(text).ok()?;
        match self {
            Self::Rfc3339 => rfc3339::parse(text.as_bytes()),
            Self::UnixUnits(nanos) => text.parse::<i64>().ok()?.checked_mul(*nanos),
            Self::Unix => parse_unix(text),
            Self::Layout { layout, zone, has_year } => {
                let time = layout::parse(layout, text, *zone)?;
                if *has_year {
                    return Timestamp::try_from(time.unix_nanos()).ok();
                }
                parse_without_year(layout, text, *zone, now)
            }
        }
    }
}

/// Parses Unix seconds with an optional fraction of up to 18 digits, the most that always fit in an `i64`.
fn parse_unix(text: &str) -> Option<Timestamp> {
    let Some((seconds, fraction)) = text.split_once('.') else {
        return text.parse::<i64>().ok()?.checked_mul(SECOND);
    };
    let digits = fraction.len();
    if !(1..=18).contains(&digits) || !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }

    let nanos = fraction.parse::<i64>().ok()? as i128 * i128::from(SECOND) / 10i128.pow(digits as u32);
    seconds.parse::<i64>().ok()?.checked_mul(SECOND)?.checked_add(nanos as i64)
}

/// Parses a timestamp whose layout has no year. Assumes the current year, except that a December timestamp
/// read in January is in the previous year, and a January timestamp read in December is in the next.
fn parse_without_year(layout: &str, text: &str, zone: Tz, now: Timestamp) -> Option<Timestamp> {
    let current = Time::from_nanos(i128::from(now));
    let year = date_element(&current, YEAR_LAYOUT)?;
    let month = date_element(&current, MONTH_LAYOUT)?;

    // Parse the year together with the rest, so that February 29 is accepted in leap years.
    let layout = format!("{YEAR_LAYOUT} {layout}");
    let parse_in_year = |year: i32| layout::parse(&layout, &format!("{year:04} {text}"), zone);
    let parsed = parse_in_year(year).or_else(|| parse_in_year(year - 1))?;

    let time = match (month, date_element(&parsed, MONTH_LAYOUT)?) {
        (1, 12) => parse_in_year(year - 1)?,
        (12, 1) => parse_in_year(year + 1)?,
        _ => parsed,
    };
    Timestamp::try_from(time.unix_nanos()).ok()
}

fn date_element(time: &Time, element: &str) -> Option<i32> {
    layout::format(time, element).parse().ok()
}

/// The maximum number of label sets in [`LastTimestamps`]. All are evicted when the limit is reached.
const MAX_TRACKED_LABEL_SETS: usize = 10_000;

/// The last timestamp of each label set, used to fudge the timestamps of lines that have none.
#[derive(Debug, Default)]
pub(super) struct LastTimestamps {
    by_label_set: FxHashMap<Box<[u8]>, EntryTime>,
    /// The key of the most recent label set. The next line usually has the same labels, so `current` caches
    /// its timestamp, which is written to the map only when the label set changes.
    current_key: Vec<u8>,
    current: Option<EntryTime>,
    scratch: Vec<u8>,
}

impl LastTimestamps {
    /// Sets the entry's timestamp and records it for the entry's label set.
    pub(super) fn set(&mut self, entry: &mut Entry<'_>, time: Timestamp) {
        entry.set_logged_time(time, 0);
        self.select_label_set(entry);
        self.current = Some(entry.time);
    }

    /// Sets the entry's timestamp to 1 ns after the last timestamp of its label set, or else after `fallback`.
    pub(super) fn fudge(&mut self, entry: &mut Entry<'_>, fallback: Option<EntryTime>) {
        self.select_label_set(entry);
        if let Some(last) = self.current.or(fallback) {
            entry.set_logged_time(last.base, last.step.wrapping_add(1));
            self.current = Some(entry.time);
        }
    }

    fn select_label_set(&mut self, entry: &Entry<'_>) {
        entry.write_label_key(&mut self.scratch);
        if self.scratch == self.current_key {
            return;
        }

        if let Some(time) = self.current.take() {
            if self.by_label_set.len() >= MAX_TRACKED_LABEL_SETS {
                // Drop the map instead of clearing it: a large, sparse map would be slow.
                self.by_label_set = FxHashMap::default();
            }
            if let Some(stored) = self.by_label_set.get_mut(self.current_key.as_slice()) {
                *stored = time;
            } else {
                self.by_label_set.insert(self.current_key.as_slice().into(), time);
            }
        }

        std::mem::swap(&mut self.scratch, &mut self.current_key);
        self.current = self.by_label_set.get(self.current_key.as_slice()).copied();
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TimestampConfig {
    source: String,
    format: String,
    fallback_formats: Vec<String>,
    location: Option<String>,
    action_on_failure: Option<String>,
}

/// What happens to an entry without a valid timestamp.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ActionOnFailure {
    Fudge,
    /// The entry keeps its timestamp.
    Skip,
}

/// Sets the entry's timestamp from an extracted value.
pub(super) struct TimestampStage {
    source: NameId,
    formats: Vec<TimeFormat>,
    action_on_failure: ActionOnFailure,
    last_timestamps: LastTimestamps,
    /// `None` once the stage has parsed a timestamp, or has warned.
    unproven: Option<Unproven>,
}

/// A stage that fails on this many lines before its first success is probably misconfigured.
const MAX_INITIAL_FAILURES: u32 = 10;

/// The settings of a stage that has not parsed a timestamp yet.
struct Unproven {
    source: String,
    format: String,
    /// The label that tells which job the stage belongs to.
    job: NameId,
    failures: u32,
}

impl TimestampStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: TimestampConfig = parse_config(value)?;
        if config.source.is_empty() {
            bail!("timestamp source value is required if timestamp is specified");
        }
        if config.format.is_empty() {
            bail!("timestamp format is required");
        }

        let location = config.location.unwrap_or_default();
        let zone = layout::load_zone(&location)
            .with_context(|| format!("invalid location specified: {location}"))?;
        let action_on_failure = match config.action_on_failure.as_deref() {
            None | Some("fudge") => ActionOnFailure::Fudge,
            Some("skip") => ActionOnFailure::Skip,
            Some(other) => bail!("invalid action on failure: {other}; use skip or fudge"),
        };

        let format_names = std::iter::once(&config.format).chain(&config.fallback_formats);
        let formats: Vec<_> = format_names.map(|name| TimeFormat::new(name, zone)).collect();
        if location.is_empty() && formats.iter().any(TimeFormat::has_only_zone_name) {
            tracing::warn!(source = %config.source, "a timestamp stage reads every zone abbreviation as UTC; set its location");
        }

        Ok(Self {
            source: names.intern(&config.source),
            formats,
            action_on_failure,
            last_timestamps: LastTimestamps::default(),
            unproven: Some(Unproven {
                source: config.source,
                format: config.format,
                job: names.intern("job"),
                failures: 0,
            }),
        })
    }

    /// Warns once if the stage has never worked. The value is not logged, because it may be any part of a line.
    fn check_first_results(&mut self, time: Option<Timestamp>, entry: &Entry<'_>) {
        let Some(Unproven { source, format, job, failures }) = &mut self.unproven else { return };
        if time.is_none() {
            *failures += 1;
            if *failures < MAX_INITIAL_FAILURES {
                return;
            }

            let remedy = if entry.value(self.source).is_some() {
                "write the format as a Go layout, such as 2006-01-02 15:04:05.000"
            } else {
                "no earlier stage has extracted its source"
            };
            let job = entry.label(*job).and_then(|job| str::from_utf8(job).ok());
            tracing::warn!(job, %source, %format, lines = *failures, "a timestamp stage has not matched any line yet; {remedy}");
        }
        self.unproven = None;
    }

    #[inline]
    fn parse(&self, text: &[u8], now: Timestamp) -> Option<Timestamp> {
        self.formats.iter().find_map(|format| format.parse(text, now))
    }
}

impl Stage for TimestampStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let time = match entry.value(self.source) {
            Some(ValueRef::Text(text)) => self.parse(text, ctx.now),
            Some(ValueRef::Number(number)) => self.parse(number.to_string().as_bytes(), ctx.now),
            Some(ValueRef::Null | ValueRef::Bool(_)) | None => None,
        };

        if self.unproven.is_some() {
            self.check_first_results(time, entry);
        }

        match time {
            Some(time) => self.last_timestamps.set(entry, time),
            None if self.action_on_failure == ActionOnFailure::Fudge => {
                // After a restart, continue from the file's last saved timestamp, unless the entry already
                // has a timestamp from its source or an earlier stage.
                let is_generated = entry.time.source == TimeSource::Generated;
                let restored = if is_generated { ctx.restored_time } else { None };
                self.last_timestamps.fudge(entry, restored);
            }
            None => {}
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(vec![self.source])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc3339_agrees_with_layout_parser() {
        for text in [
            "2024-02-29T23:59:59.000000001Z",
            "1970-01-01T00:00:00Z",
            "1969-12-31T23:00:00.5-05:30",
            "2024-04-01T08:00:00.123456789+02:00",
            "2023-02-29T00:00:00Z",
            "2024-04-01T24:00:00Z",
            "2024-04-01 08:00:00Z",
            "2024-04-01T08:00:00",
            "2024-04-01T08:00:00.Z",
        ] {
            let generic =
                layout::parse("2006-01-02T15:04:05Z07:00", text, Tz::UTC).map(|t| t.unix_nanos() as i64);
            let expected = if text.contains(' ') { None } else { generic };
            assert_eq!(rfc3339::parse(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn named_layout_uses_location_unless_text_says_utc() {
        let format = TimeFormat::new("RFC1123", Tz::Europe__Berlin);
        let parse = |zone: &str| format.parse(format!("Thu, 01 Jan 1970 01:00:00 {zone}").as_bytes(), 0);
        assert_eq!(["CET", "UTC", "GMT"].map(parse), [0, 3600, 3600].map(|seconds| Some(seconds * SECOND)));
    }

    #[test]
    fn parses_fractional_unix_seconds() {
        for (text, expected) in [
            ("5.25", Some(5_250_000_000)),
            ("7", Some(7_000_000_000)),
            ("5.", None),
            (".5", None),
            ("x", None),
        ] {
            assert_eq!(TimeFormat::Unix.parse(text.as_bytes(), 0), expected, "{text}");
        }
    }

    #[test]
    fn infers_missing_year() {
        let now = rfc3339::parse(b"2024-01-02T00:00:00Z").unwrap();
        let format = TimeFormat::new("Jan _2 15:04:05", Tz::UTC);
        let parse = |text: &str| format.parse(text.as_bytes(), now);
        assert_eq!(parse("Jan  1 10:00:00"), rfc3339::parse(b"2024-01-01T10:00:00Z"));
        assert_eq!(parse("Dec 31 10:00:00"), rfc3339::parse(b"2023-12-31T10:00:00Z"));
        assert_eq!(parse("Feb 29 10:00:00"), rfc3339::parse(b"2024-02-29T10:00:00Z"));
    }
}
