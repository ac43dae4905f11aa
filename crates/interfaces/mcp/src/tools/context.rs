//! The tool `context`, which shows a window of lines around the *anchor*: the line that the caller asked for.

use schemars::JsonSchema;
use serde::Deserialize;
use skald_model::rfc3339::format_seconds;
use skald_model::{Direction, TimeRange};
use skald_records::origin::writer_filters;

use super::{Tool, bounded};
use crate::api::{Api, Entry};
use crate::error::{Error, Result};
use crate::response::{Response, Share};
use crate::selection::{Lookback, SelectionArgs, ui_view};
use crate::{lines, no_match};

const DEFAULT_LINES: usize = 10;
const MAX_LINES: usize = 200;
/// The most entries to read that have the anchor's timestamp. This is the server's maximum page size.
const MAX_TIES: usize = 10_000;

/// Shows the lines before and after one line, from its own stream (file or container). That line is the oldest that
/// matches query, so set start to its time, or pass words from it.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Context {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// Default: 10
    before: Option<usize>,
    /// Default: 10
    after: Option<usize>,
}

/// Consecutive entries of a stream, oldest first.
struct Window {
    entries: Vec<Entry>,
    anchor_index: usize,
    /// The time range in which the entries were looked for.
    searched: TimeRange,
}

impl Tool for Context {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let before = bounded("before", self.before.unwrap_or(DEFAULT_LINES), 0..=MAX_LINES)?;
        let after = bounded("after", self.after.unwrap_or(DEFAULT_LINES), 0..=MAX_LINES)?;
        let selection = self.selection.resolve_logs(api, Lookback::Hour).await?;
        let Some(anchor) = api.first_entry(&selection.query, selection.range, Direction::Forward).await?
        else {
            return Ok(no_match::explain(api, &selection).await);
        };

        // One extra line on each side shows whether the stream continues beyond the window.
        let reach = before.max(after) + 1;
        let mut window = match Window::read(api, &anchor, reach, Lookback::Day).await {
            // A day may exceed the tenant's `max_query_length`.
            Err(error) if error.is_bad_request() => Window::read(api, &anchor, reach, Lookback::Hour).await?,
            result => result?,
        };
        let is_at_start = window.anchor_index <= before;
        let is_at_end = window.lines_after() <= after;
        window.trim(before, after);

        let mut response = Response::new(selection.budget);
        let view =
            ui_view(&(lines::selector(&anchor.labels) + &writer_filters(&anchor.metadata)), window.range())
                .with("at", anchor.timestamp.0);
        response.link(api.ui_link(&view));
        response.note(format!(
            ">>> marks the oldest match since {}. Oldest first, {}:",
            lines::time(selection.range.start),
            lines::LEGEND
        ));

        let requested = window.entries.len();
        // If the anchor is a progress bar, show each of its states. In other lines, the states are collapsed.
        let mut line = anchor.line.replace('\r', "\n");
        lines::surface_match(&mut line, &selection.text);
        window.entries[window.anchor_index].line = format!(">>> {line}");
        window.shrink_to_fit(&response);
        let shown = response.rows(&lines::rows(&window.entries), Share::All);

        response.note(format!("{} lines before and {} after.", window.anchor_index, window.lines_after()));
        response.omitted(requested - shown, "of the requested lines", "Raise max_tokens");
        if shown == requested && is_at_start {
            response.note(format!(
                "The stream has no earlier line since {}.",
                format_seconds(window.searched.start)
            ));
        }
        if shown == requested && is_at_end {
            response.note(format!(
                "The stream has no later line until {}.",
                format_seconds(window.searched.end.min(api.now))
            ));
        }
        Ok(response)
    }
}

impl Window {
    /// Reads at least `reach` entries on each side of `anchor`, as far as there are any within `distance`.
    async fn read(api: &Api<'_>, anchor: &Entry, reach: usize, distance: Lookback) -> Result<Self> {
        let time = anchor.timestamp.0;
        let earlier = distance.range(time);
        let later = TimeRange::new(time + 1, time + (time - earlier.start));

        // A selector also matches streams that have additional labels. Exclude those streams by adding `name=""`
        // for each such label.
        let mut labels = anchor.labels.clone();
        for range in [earlier, TimeRange::new(time, later.end)] {
            for name in api.label_names(&lines::selector(&anchor.labels), range).await? {
                labels.entry(name).or_default();
            }
        }
        let stream = lines::selector(&labels) + &writer_filters(&anchor.metadata);

        let (mut entries, ties, following) = futures::try_join!(
            api.entries(&stream, earlier, Direction::Backward, reach),
            api.entries(&stream, TimeRange::inclusive(time, time), Direction::Forward, MAX_TIES),
            api.entries(&stream, later, Direction::Forward, reach),
        )?;
        let Some(position) = ties.iter().position(|entry| entry.line == anchor.line) else {
            let reason = "its match is not among the stored lines; remove stages that change lines or labels";
            return Err(Error::argument("query", reason));
        };

        entries.reverse();
        let anchor_index = entries.len() + position;
        entries.extend(ties);
        entries.extend(following);
        Ok(Self { entries, anchor_index, searched: earlier.hull(&later) })
    }

    fn lines_after(&self) -> usize {
        self.entries.len() - self.anchor_index - 1
    }

    fn range(&self) -> TimeRange {
        TimeRange::inclusive(self.entries[0].timestamp.0, self.entries[self.entries.len() - 1].timestamp.0)
    }

    /// Shortens the longer side by a fifth at a time, until the window fits into `response`.
    fn shrink_to_fit(&mut self, response: &Response) {
        while !response.fits(&lines::rows(&self.entries), Share::All) {
            let per_side = self.anchor_index.max(self.lines_after()) * 4 / 5;
            self.trim(per_side, per_side);
        }
    }

    /// Keeps at most `before` entries before the anchor, and `after` entries after it.
    fn trim(&mut self, before: usize, after: usize) {
        self.entries.truncate(self.anchor_index + after + 1);
        let excess = self.anchor_index.saturating_sub(before);
        self.entries.drain(..excess);
        self.anchor_index -= excess;
    }
}
