//! Time range and output format flags shared by several subcommands.

use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use skald_config::units::parse_duration;
use skald_model::Timestamp;
use skald_model::time::{TimeRange, TimestampExt as _};

use crate::time;

const DEFAULT_SINCE: Since = Since::Duration(Duration::from_secs(3600));

/// Flags that select a time range.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Time range")]
pub struct TimeFlags {
    /// Lookback from --to (15m, 6h, 7d), or a start time (yesterday, 14:30) [default: 1h]
    #[arg(long, alias = "last", value_name = "DURATION|TIME")]
    pub(crate) since: Option<Since>,
    /// Start time, inclusive: 2026-03-01, 14:30, RFC 3339, now-1h, or a Unix timestamp; replaces --since
    #[arg(long, value_name = "TIME", conflicts_with = "since")]
    pub(crate) from: Option<String>,
    /// End time, exclusive [default: now]
    #[arg(long, alias = "until", value_name = "TIME")]
    pub(crate) to: Option<String>,
}

impl TimeFlags {
    /// Resolves the flags to a range in Unix nanoseconds. Relative times are based on `now`.
    ///
    /// # Errors
    /// Returns an error if a time is invalid or the range is empty.
    pub fn range(&self, now: Timestamp) -> anyhow::Result<TimeRange> {
        let end = match &self.to {
            Some(text) => time::parse_flag("--to", text, now)?,
            None => now,
        };
        let start = match &self.from {
            Some(text) => time::parse_flag("--from", text, now)?,
            None => self.since.as_ref().unwrap_or(&DEFAULT_SINCE).resolve(end, now)?,
        };

        anyhow::ensure!(
            start < end,
            "empty time range: start {} is not before end {}",
            time::format_exact(start),
            time::format_exact(end)
        );
        Ok(TimeRange::new(start, end))
    }

    /// Returns `true` if a flag sets the start of the range.
    pub(crate) fn has_start(&self) -> bool {
        self.since.is_some() || self.from.is_some()
    }

    /// Returns the `start` and `end` query parameters.
    pub(crate) fn to_parameters(&self, now: Timestamp) -> anyhow::Result<[(&'static str, String); 2]> {
        let range = self.range(now)?;
        Ok([("start", range.start.to_string()), ("end", range.end.to_string())])
    }
}

/// The value of `--since`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Since {
    /// Lookback from the end of the range.
    Duration(Duration),
    /// A start time. It is stored unparsed because it may be relative to the current time.
    Time(String),
}

impl FromStr for Since {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        match parse_duration(text) {
            Ok(duration) => Ok(Self::Duration(duration)),
            // This only validates the syntax, so the value of `now` is irrelevant.
            Err(_) if time::parse(text, 0).is_ok() => Ok(Self::Time(text.to_owned())),
            Err(error) => anyhow::bail!("{error}, or a time such as yesterday, 2026-03-01 or 14:30"),
        }
    }
}

impl Since {
    /// Returns the start of a range that ends at `end`.
    pub(crate) fn resolve(&self, end: Timestamp, now: Timestamp) -> anyhow::Result<Timestamp> {
        match self {
            Self::Duration(duration) => Ok(end.minus(*duration)),
            Self::Time(text) => time::parse_flag("--since", text, now),
        }
    }
}

/// The value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable: timestamp, labels and line; tables for metrics.
    Default,
    /// Only the log lines or sample values.
    Raw,
    /// One JSON object per line: timestamp, labels, line, metadata.
    #[value(alias = "json")]
    Jsonl,
    /// CSV with a header row and one record per entry or sample.
    Csv,
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_700_000_000_000_000_000;

    fn range(from: Option<&str>, to: Option<&str>) -> anyhow::Result<TimeRange> {
        let times = TimeFlags { since: None, from: from.map(Into::into), to: to.map(Into::into) };
        times.range(NOW)
    }

    #[test]
    fn range_ends_now_by_default() {
        let hour = 3_600_000_000_000;
        assert_eq!(range(None, None).unwrap(), TimeRange::new(NOW - hour, NOW));
        assert_eq!(range(None, Some("now-1h")).unwrap(), TimeRange::new(NOW - 2 * hour, NOW - hour));
        assert_eq!(range(Some("1"), Some("2")).unwrap(), TimeRange::new(1_000_000_000, 2_000_000_000));
    }

    #[test]
    fn parses_since_as_duration_or_time() {
        let since = |text: &str| text.parse::<Since>().map_err(|error| error.to_string());
        assert_eq!(since("90m"), Ok(Since::Duration(Duration::from_nanos(5_400_000_000_000))));
        assert_eq!(since("yesterday"), Ok(Since::Time("yesterday".into())));
        assert_eq!(
            since("2023-11-14T00:00:00Z").unwrap().resolve(NOW, NOW).unwrap(),
            1_699_920_000_000_000_000
        );
        assert!(since("soon").unwrap_err().contains("yesterday"));
    }

    #[test]
    fn rejects_empty_or_invalid_range() {
        assert!(range(Some("now"), None).unwrap_err().to_string().contains("empty time range"));
        assert!(range(Some("x"), None).unwrap_err().to_string().starts_with("--from: invalid time \"x\""));
    }
}
