//! The baseline of a comparison: the parameters `baseline`, `baseline_start`, `baseline_end` and
//! `baseline_offset`.

use skald_analysis::Selection;
use skald_http::error::{ApiError, invalid};
use skald_model::{TimeRange, Timestamp};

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
        let mut start = self.optional_time("baseline_start")?;
        let end = self.optional_time("baseline_end")?;
        if let Some(text) = self.params.all("baseline_offset").next() {
            if start.or(end).is_some() {
                return Err(invalid("baseline_offset", "it excludes 'baseline_start' and 'baseline_end'"));
            }
            let offset =
                parse_seconds_or_duration(text).ok().filter(|offset| *offset > 0).ok_or_else(|| {
                    invalid(
                        "baseline_offset",
                        format!("expected a positive duration such as 1d, got {text:?}"),
                    )
                })?;
            start = Some(selection.range.start.saturating_sub(offset));
        }
        let length = selection.range.end.saturating_sub(selection.range.start);
        let range = match (start, end) {
            (Some(start), Some(end)) if end < start => {
                return Err(invalid("baseline_end", "it is before 'baseline_start'"));
            }
            (Some(start), Some(end)) => TimeRange::new(start, end),
            (Some(start), None) => TimeRange::new(start, start.saturating_add(length)),
            (None, Some(end)) => TimeRange::new(end.saturating_sub(length), end),
            (None, None) if has_query => selection.range,
            (None, None) => {
                TimeRange::new(selection.range.start.saturating_sub(length), selection.range.start)
            }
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

    fn optional_time(&self, name: &str) -> Result<Option<Timestamp>, ApiError> {
        let text = Some(self.params.first(name)).filter(|text| !text.is_empty());
        text.map(|text| parse_timestamp(text, self.now).map_err(|e| invalid(name, e))).transpose()
    }

    /// Returns the query in the parameter `name` in a form that does not depend on its spacing or quotes.
    async fn canonical(&self, name: &str) -> Result<Option<String>, ApiError> {
        Ok(self.parse_logql(self.params.first(name)).await?.ok().map(|expr| skald_logql::canonical(&expr)))
    }
}

/// Returns the parts of `range` before and after `hole`. Either may be empty.
fn subtract(range: TimeRange, hole: TimeRange) -> [TimeRange; 2] {
    [
        TimeRange::new(range.start, range.end.min(hole.start)),
        TimeRange::new(range.start.max(hole.end), range.end),
    ]
}
