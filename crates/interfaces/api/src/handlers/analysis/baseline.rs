//! The baseline of a comparison: the parameters `baseline`, `baseline_start`, `baseline_end` and
//! `baseline_offset`.

use std::time::Duration;

use skald_analysis::Selection;
use skald_http::error::{ApiError, invalid};
use skald_model::time::{TimeRange, Timestamp, TimestampExt, duration};

use super::AnalysisRequest;
use crate::request::time::{parse_seconds_or_duration, parse_timestamp};

impl AnalysisRequest<'_> {
    /// Returns the entries that `selection` is compared with: one query in up to two disjoint, non-empty time
    /// ranges, oldest first.
    ///
    /// The query defaults to the selection's. The range defaults to the selection's if `baseline` is given, and
    /// otherwise to the equally long range just before it. If both sides have the same query, the selection is
    /// cut out of the baseline, unless the two are identical.
    pub(crate) async fn baseline(&self, selection: &Selection) -> Result<Vec<Selection>, ApiError> {
        // Without this check, an unset variable in a script would silently change the baseline.
        if self.params.all("baseline").any(|query| query.trim().is_empty()) {
            return Err(invalid("baseline", "it is empty; expected a log query such as {app=\"api\"}"));
        }

        let has_query = !self.params.first("baseline").is_empty();
        let range = match self.requested_range(selection.range)? {
            Some(range) => range,
            None if has_query => selection.range,
            None => ending_at(selection.range.start, selection.range),
        };
        let Selection { query, range } = if has_query {
            self.named_selection("baseline", range).await?
        } else {
            Selection { query: selection.query.clone(), range: self.limits.clamp(range, self.now)? }
        };

        let is_same_query =
            !has_query || self.canonical("baseline").await? == self.canonical("query").await?;
        let ranges = if is_same_query && range != selection.range {
            subtract(range, selection.range).to_vec()
        } else {
            vec![range]
        };
        let ranges = ranges.into_iter().filter(|range| !range.is_empty());
        Ok(ranges.map(|range| Selection { query: query.clone(), range }).collect())
    }

    /// Returns the baseline's range, if a parameter specifies it. By default, it is as long as `selected`.
    fn requested_range(&self, selected: TimeRange) -> Result<Option<TimeRange>, ApiError> {
        let mut start = self.optional_time("baseline_start")?;
        let end = self.optional_time("baseline_end")?;
        if let Some(text) = self.params.all("baseline_offset").next() {
            if start.is_some() || end.is_some() {
                return Err(invalid("baseline_offset", "it excludes 'baseline_start' and 'baseline_end'"));
            }
            start = Some(selected.start.minus(parse_offset(text)?));
        }

        match (start, end) {
            (Some(start), Some(end)) if end < start => {
                Err(invalid("baseline_end", "it is before 'baseline_start'"))
            }
            (Some(start), Some(end)) => Ok(Some(TimeRange::new(start, end))),
            (Some(start), None) => Ok(Some(starting_at(start, selected))),
            (None, Some(end)) => Ok(Some(ending_at(end, selected))),
            (None, None) => Ok(None),
        }
    }

    fn optional_time(&self, name: &str) -> Result<Option<Timestamp>, ApiError> {
        match self.params.first(name) {
            "" => Ok(None),
            text => parse_timestamp(text, self.now).map(Some).map_err(|error| invalid(name, error)),
        }
    }

    /// Returns the query in the parameter `name` in a form that does not depend on its spacing or quotes.
    async fn canonical(&self, name: &str) -> Result<Option<String>, ApiError> {
        let parsed = self.parse_logql(self.params.first(name)).await?;
        Ok(parsed.ok().map(|expr| skald_logql::canonical(&expr)))
    }
}

fn parse_offset(text: &str) -> Result<Duration, ApiError> {
    match parse_seconds_or_duration(text) {
        Ok(nanos) if nanos > 0 => Ok(duration(nanos)),
        _ => {
            Err(invalid("baseline_offset", format!("expected a positive duration such as 1d, got {text:?}")))
        }
    }
}

/// Moves `range` so that it starts at `start`.
fn starting_at(start: Timestamp, range: TimeRange) -> TimeRange {
    TimeRange::new(start, start.plus(range.end.since(range.start)))
}

/// Moves `range` so that it ends at `end`.
fn ending_at(end: Timestamp, range: TimeRange) -> TimeRange {
    TimeRange::new(end.minus(range.end.since(range.start)), end)
}

/// Returns the parts of `range` before and after `hole`. Either may be empty.
fn subtract(range: TimeRange, hole: TimeRange) -> [TimeRange; 2] {
    [
        TimeRange::new(range.start, range.end.min(hole.start)),
        TimeRange::new(range.start.max(hole.end), range.end),
    ]
}
