//! The tool `search`.

use std::fmt;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_model::{Direction, TimeRange, Timestamp};

use super::patterns::{self, Pattern, Report};
use super::{Tool, bounded};
use crate::api::{Api, Entry};
use crate::error::{Error, Result};
use crate::response::{Response, Share};
use crate::selection::{Lookback, SelectionArgs};
use crate::{lines, no_match};

/// Up to this many matches are listed one by one, if they fit.
const DEFAULT_LIMIT: usize = 30;
const MAX_LIMIT: usize = 1000;
/// How many patterns and lines represent a larger result.
const SUMMARY_PATTERNS: usize = 15;
const SUMMARY_LINES: usize = 5;
/// How many entries with one timestamp a cursor can skip. The server's pages have at most 10,000.
const MAX_TIES: usize = 9000;

/// Finds log lines, and gives their exact number. Few matches are listed. Many are grouped by pattern, followed by the
/// newest or oldest lines.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Search {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// Default: newest
    #[serde(default)]
    order: Order,
    /// List this many lines without grouping
    limit: Option<usize>,
    /// From the previous response
    cursor: Option<String>,
}

#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Order {
    #[default]
    Newest,
    Oldest,
}

impl Tool for Search {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let limit = bounded("limit", self.limit.unwrap_or(DEFAULT_LIMIT), 1..=MAX_LIMIT)?;
        let mut cursor = self.cursor.as_deref().map(Cursor::parse).transpose()?.unwrap_or_default();
        let selection = self.selection.resolve_logs(api, Lookback::Hour).await?;

        let report = patterns::fetch(api, &selection, SUMMARY_PATTERNS).await?;
        if report.lines == 0 {
            return Ok(no_match::explain(api, &selection).await);
        }

        // The range includes the cursor's timestamp, so the lines already shown at that time must be skipped.
        let range = cursor.remaining(selection.range, self.order);
        let entries =
            api.entries(&selection.query, range, self.order.direction(), cursor.ties + limit).await?;
        let mut entries: Vec<_> = entries.into_iter().skip(cursor.ties).take(limit).collect();
        for entry in &mut entries {
            lines::surface_match(&mut entry.line, &selection.text);
        }
        let mut rows = lines::rows(&entries);

        let mut response = selection.respond(api, "lines");
        response.warnings(&report.warnings);
        response.note(format!("{} lines match.", report.lines));

        let is_listing_requested = self.limit.is_some() || self.cursor.is_some();
        let all_matches_fit = report.lines <= limit && response.fits(&rows, Share::All);
        let grouping_is_shorter = report.total_patterns < report.lines;
        if !is_listing_requested && !all_matches_fit && grouping_is_shorter {
            write_groups(&mut response, &report);
            rows.truncate(SUMMARY_LINES);
        }

        response.note(format!("{} first, {}:", self.order.name(), lines::LEGEND));
        let shown = response.rows(&rows, Share::All);
        cursor.advance(&entries[..shown]);

        let is_last_page = shown == entries.len() && shown < limit;
        if !is_last_page {
            let remedy = format!("Repeat with cursor=\"{cursor}\", or narrow the query");
            response.omitted(report.lines.saturating_sub(cursor.returned), "lines", remedy);
        }
        Ok(response)
    }
}

fn write_groups(response: &mut Response, report: &Report) {
    response.note(format!(
        "They have {} patterns. The most frequent, with one example each:",
        report.total_patterns
    ));
    let rows: Vec<_> = report.patterns.iter().map(Pattern::example_row).collect();
    let shown = response.rows(&rows, Share::Most);

    let covered: usize = report.patterns[..shown].iter().map(|pattern| pattern.lines).sum();
    let things = format!("patterns with {} lines", report.lines.saturating_sub(covered));
    response.omitted(
        report.total_patterns.saturating_sub(shown),
        &things,
        format!("Call patterns with offset={shown}"),
    );
}

impl Order {
    fn direction(self) -> Direction {
        match self {
            Self::Newest => Direction::Backward,
            Self::Oldest => Direction::Forward,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Newest => "Newest",
            Self::Oldest => "Oldest",
        }
    }
}

/// The position after the last line that was shown, written as `timestamp.ties.returned`. The server's own cursors
/// point to the end of its pages, but the size limit of a response can end a page at any line.
#[derive(Default)]
struct Cursor {
    timestamp: Timestamp,
    /// How many lines at `timestamp` were shown.
    ties: usize,
    /// How many lines were shown in all.
    returned: usize,
}

impl Cursor {
    fn parse(text: &str) -> Result<Self> {
        let numbers: Option<Vec<u64>> = text.split('.').map(|part| part.parse().ok()).collect();
        let Some(&[timestamp, ties, returned]) = numbers.as_deref() else {
            return Err(Error::argument("cursor", "expected the cursor of the previous response"));
        };
        if ties as usize > MAX_TIES {
            let reason = format!("more than {MAX_TIES} lines have one timestamp; narrow the query");
            return Err(Error::argument("cursor", reason));
        }
        Ok(Self { timestamp: timestamp as Timestamp, ties: ties as usize, returned: returned as usize })
    }

    /// Returns the part of `range` from the cursor's timestamp on.
    fn remaining(&self, range: TimeRange, order: Order) -> TimeRange {
        match order {
            _ if self.returned == 0 => range,
            Order::Newest => TimeRange::new(range.start, range.end.min(self.timestamp.saturating_add(1))),
            Order::Oldest => TimeRange::new(range.start.max(self.timestamp), range.end),
        }
    }

    fn advance(&mut self, shown: &[Entry]) {
        for entry in shown {
            if entry.timestamp.0 != self.timestamp {
                self.timestamp = entry.timestamp.0;
                self.ties = 0;
            }
            self.ties += 1;
        }
        self.returned = self.returned.saturating_add(shown.len());
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.timestamp, self.ties, self.returned)
    }
}
