//! The arguments that all tools share: a query, a time range and a budget.
//!
//! Without a `start` argument, the range begins as the last hour. It is then widened to a day, a week, a month
//! and all time, for as long as the index shows that the selected streams are cheap to scan. A tool can ask for a
//! minimum, which applies whatever it costs.

use std::sync::LazyLock;

use chrono::Utc;
use regex::Regex;
use schemars::JsonSchema;
use serde::Deserialize;
use skald_config::time::parse_time;
use skald_config::units::parse_nanos;
use skald_model::time::{DAY, MINUTE, SECOND};
use skald_model::{Direction, TimeRange, Timestamp};

use crate::api::{Api, Form};
use crate::error::{Error, Result};
use crate::lines;
use crate::response::{Budget, Response, Share};

/// A default time range grows only while its streams have at most this many bytes, which take a few seconds to scan.
const DEFAULT_SCAN_BYTES: u64 = 2 << 30;

#[derive(Clone, Deserialize, JsonSchema)]
pub(crate) struct SelectionArgs {
    /// Words (timeout "disk full" app:api* level:error took>2s -health (a OR b) /regex/) or LogQL. Default: all logs
    pub(crate) query: Option<String>,
    /// UTC: 2026-03-01T14:30:00Z, 2026-03-01 or now-2h. Default: as far back as is cheap
    start: Option<String>,
    /// Exclusive. Default: now
    end: Option<String>,
    /// Response size. Default: 4000
    max_tokens: Option<usize>,
}

/// How far a time range reaches back from its end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lookback {
    Hour,
    Day,
    Week,
    Month,
    Unlimited,
}

impl Lookback {
    pub(crate) fn range(self, end: Timestamp) -> TimeRange {
        let length = match self {
            Self::Hour => 60 * MINUTE,
            Self::Day => DAY,
            Self::Week => 7 * DAY,
            Self::Month => 30 * DAY,
            Self::Unlimited => end,
        };
        TimeRange::new((end - length).max(0), end)
    }
}

/// What determined the start of a time range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// The caller passed `start`.
    Requested,
    /// The streams have no older lines.
    OldestLine,
    /// The range could not be widened further, because of the scan cost or a limit of the tenant.
    Lookback,
}

/// A valid query and its time range.
pub(crate) struct Selection {
    /// The query as the caller wrote it.
    pub(crate) text: String,
    /// The query in LogQL.
    pub(crate) query: String,
    /// The stream selector of a log query, or `None` for a metric query.
    pub(crate) selector: Option<String>,
    pub(crate) range: TimeRange,
    pub(crate) start: Start,
    pub(crate) budget: Budget,
    /// Why the query may find less than it asks for.
    pub(crate) warnings: Vec<String>,
    /// Why a stage of the pipeline failed on some matching line.
    pipeline_error: Option<String>,
}

#[derive(Deserialize)]
struct Translation {
    query: String,
    selector: Option<String>,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct IndexStats {
    bytes: u64,
}

impl SelectionArgs {
    /// Like [`Self::resolve`], but refuses a metric query.
    pub(crate) async fn resolve_logs(&self, api: &Api<'_>, at_least: Lookback) -> Result<Selection> {
        let selection = self.resolve(api, at_least).await?;
        if selection.selector.is_none() {
            return Err(Error::argument("query", "it is a metric query; pass it to the tool count"));
        }
        Ok(selection)
    }

    /// Translates the query and resolves the times. A default range covers `at_least`, if the tenant's limits allow.
    pub(crate) async fn resolve(&self, api: &Api<'_>, at_least: Lookback) -> Result<Selection> {
        let budget = Budget::new(self.max_tokens)?;
        let start = optional_time("start", self.start.as_deref(), api.now)?;
        let end = optional_time("end", self.end.as_deref(), api.now)?.unwrap_or(round_up(api.now, SECOND));
        if start.unwrap_or(0) >= end {
            let reason = format!("it must be before end, which is {} and exclusive", lines::time(end));
            return Err(Error::argument("start", reason));
        }

        let text = self.query.clone().unwrap_or_default();
        let Translation { query, selector, warnings } = translate(api, &text).await?;

        let mut selection = Selection {
            text,
            query,
            selector,
            range: Lookback::Hour.range(end),
            start: Start::Lookback,
            budget,
            warnings,
            pipeline_error: None,
        };
        if let Some(start) = start {
            selection.range.start = start;
            selection.start = Start::Requested;
        } else {
            selection.widen(api, at_least).await?;
        }

        selection.pipeline_error = selection.find_pipeline_error(api).await?;
        Ok(selection)
    }
}

impl Selection {
    /// Begins a response that names the selection, and links to it on a `tab` of the web UI.
    pub(crate) fn respond(&self, api: &Api<'_>, tab: &str) -> Response {
        let mut response = Response::new(self.budget);
        response.link(api.ui_link(&ui_view(&self.query, self.range).with("tab", tab)));
        if self.query != self.text {
            response.note(format!("LogQL: {}", self.query));
        }

        let remark = match self.start {
            Start::Requested => "",
            Start::OldestLine => " (no older line is visible)",
            Start::Lookback => " (older logs were not read; set start for them)",
        };
        response.note(format!(
            "Range: {} to {}{remark}",
            lines::time(self.range.start),
            lines::time(self.range.end)
        ));
        self.warn_of_pipeline_error(&mut response);
        response
    }

    pub(crate) fn warn_of_pipeline_error(&self, response: &mut Response) {
        if let Some(error) = &self.pipeline_error {
            response.note(
                r#"WARNING: a stage failed on some lines. They pass comparisons untested, and are counted. Correct the stage (a duration needs a unit), or end the query with | __error__="". One error:"#,
            );
            response.rows(std::slice::from_ref(error), Share::Quarter);
        }
    }

    pub(crate) async fn has_lines(&self, api: &Api<'_>) -> Result<bool> {
        Ok(api.first_entry(&self.query, self.range, Direction::Backward).await?.is_some())
    }

    /// Returns `true` if the query seems to have a parser, a label filter or a format.
    pub(crate) fn has_label_stages(&self) -> bool {
        // Skips quoted strings, and then matches a `|` before a name or a parenthesis. That excludes the line
        // filters `|=` and `|~`.
        static STAGE: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r#"^(?:[^"`]|"(?:[^"\\]|\\.)*"|`[^`]*`)*\|\s*[\w(]"#).expect("the expression is valid")
        });
        self.selector.is_some() && STAGE.is_match(&self.query)
    }

    /// Returns the error labels of the newest line on which a stage of the query fails, if there is one.
    async fn find_pipeline_error(&self, api: &Api<'_>) -> Result<Option<String>> {
        if !self.has_label_stages() {
            return Ok(None);
        }
        let failed = format!("{}\n| __error__!=\"\"", self.query);
        let Some(mut entry) = api.first_entry(&failed, self.range, Direction::Backward).await? else {
            return Ok(None);
        };

        entry.parsed.retain(|name, _| name.starts_with("__error"));
        Ok(Some(lines::selector(&entry.parsed)))
    }

    /// Moves the start back to `at_least`, and further as long as the index says that the streams are cheap to scan.
    async fn widen(&mut self, api: &Api<'_>, at_least: Lookback) -> Result<()> {
        let Some(selector) = &self.selector else { return Ok(()) };

        for lookback in [Lookback::Day, Lookback::Week, Lookback::Month, Lookback::Unlimited] {
            let range = lookback.range(self.range.end);
            let Some(bytes) = stream_bytes(api, selector, range).await? else { return Ok(()) };
            if lookback > at_least && bytes > DEFAULT_SCAN_BYTES {
                return Ok(());
            }
            self.range = range;
        }

        // The range now covers all time. Report the time of the oldest line as its start, instead of 1970.
        self.start = Start::OldestLine;
        if let Some(oldest) = api.first_entry(selector, self.range, Direction::Forward).await? {
            self.range.start = round_down(oldest.timestamp.0, SECOND);
        }
        Ok(())
    }
}

async fn translate(api: &Api<'_>, text: &str) -> Result<Translation> {
    match api.json("/api/v1/search", Form::default().with("text", text)).await {
        Err(error) if error.is_bad_request() => Err(Error::Query(Box::new(error))),
        result => result,
    }
}

/// Returns `None` if the tenant's `max_query_length` refuses the range.
async fn stream_bytes(api: &Api<'_>, selector: &str, range: TimeRange) -> Result<Option<u64>> {
    match api.json("/loki/api/v1/index/stats", Form::new(selector, range)).await {
        Ok(IndexStats { bytes }) => Ok(Some(bytes)),
        Err(error) if error.is_bad_request() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the URL parameters with which the web UI shows `query` in `range`.
pub(crate) fn ui_view(query: &str, range: TimeRange) -> Form {
    Form::default()
        .with("query", query)
        .with("from", range.start / SECOND)
        .with("to", round_up(range.end, SECOND) / SECOND)
}

/// Parses `text`, the value of the argument `name`. It is a time, or a duration before `now` such as `2h` or `-2h`.
pub(crate) fn optional_time(name: &str, text: Option<&str>, now: Timestamp) -> Result<Option<Timestamp>> {
    /// Times are capped at the start of the year 2200, so that callers can add days without overflow.
    const LATEST: Timestamp = 84_006 * DAY;
    /// A number of up to eight digits could be a year, a date such as 20260301, a duration or a Unix time.
    const AMBIGUOUS_NUMBERS: std::ops::Range<u32> = 1..100_000_000;

    let Some(text) = text else { return Ok(None) };
    if text.parse().is_ok_and(|number: u32| AMBIGUOUS_NUMBERS.contains(&number)) {
        return Err(Error::argument(
            name,
            "a short number is ambiguous; expected for example 2026-03-01 or now-2h",
        ));
    }

    let now = round_up(now, SECOND);
    let time = match parse_time(text.trim_end_matches('Z'), &Utc, now) {
        Ok(time) => time,
        Err(error) => {
            let nanos_ago =
                parse_nanos(text.trim_start_matches('-')).map_err(|_| Error::argument(name, error))?;
            now - nanos_ago
        }
    };
    Ok(Some(time.clamp(0, LATEST)))
}

pub(crate) fn round_down(time: Timestamp, step_nanos: i64) -> Timestamp {
    time - time.rem_euclid(step_nanos)
}

pub(crate) fn round_up(time: Timestamp, step_nanos: i64) -> Timestamp {
    round_down(time.saturating_add(step_nanos - 1), step_nanos)
}
