//! The tool `context`.

use schemars::JsonSchema;
use serde::Deserialize;
use skald_model::rfc3339::format_seconds;
use skald_model::{Direction, TimeRange};

use super::{Tool, bounded};
use crate::api::{Api, Entry};
use crate::error::{Error, Result};
use crate::response::{Response, Share};
use crate::selection::{Lookback, SelectionArgs, ui_view};
use crate::{lines, no_match};

const DEFAULT_LINES: usize = 10;
const MAX_LINES: usize = 200;
/// The most entries that the server returns in a page.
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
    /// The index of the entry that the caller asked for.
    anchor: usize,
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

        let reach = before.max(after) + 1;
        let mut window = match Window::read(api, &anchor, reach, Lookback::Day).await {
            // The tenant's `max_query_length` may be shorter.
            Err(error) if error.is_bad_request() => Window::read(api, &anchor, reach, Lookback::Hour).await?,
            result => result?,
        };
        let is_at_start = window.anchor <= before;
        let is_at_end = window.lines_after() <= after;
        window.trim(before, after);

        let mut response = Response::new(selection.budget);
        let view = ui_view(&lines::selector(&anchor.labels), window.range()).with("at", anchor.timestamp.0);
        response.link(api.ui_link(&view));
        response.note(format!(
            ">>> marks the oldest match since {}. Oldest first, {}:",
            lines::time(selection.range.start),
            lines::LEGEND
        ));

        let requested = window.entries.len();
        // Every redraw of this one line is shown.
        let mut line = anchor.line.replace('\r', "\n");
        lines::surface_match(&mut line, &selection.text);
        window.entries[window.anchor].line = format!(">>> {line}");
        while !response.fits(&lines::rows(&window.entries), Share::All) {
            let reach = window.anchor.max(window.lines_after()) * 4 / 5;
            window.trim(reach, reach);
        }
        let shown = response.rows(&lines::rows(&window.entries), Share::All);

        response.note(format!("{} lines before and {} after.", window.anchor, window.lines_after()));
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

        // A selector also matches streams with further labels, unless it requires those to be empty.
        let mut labels = anchor.labels.clone();
        for range in [earlier, TimeRange::new(time, later.end)] {
            for name in api.label_names(&lines::selector(&anchor.labels), range).await? {
                labels.entry(name).or_default();
            }
        }
        let stream = lines::selector(&labels);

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
        let anchor = entries.len() + position;
        entries.extend(ties);
        entries.extend(following);
        Ok(Self { entries, anchor, searched: earlier.hull(&later) })
    }

    fn lines_after(&self) -> usize {
        self.entries.len() - self.anchor - 1
    }

    fn range(&self) -> TimeRange {
        TimeRange::inclusive(self.entries[0].timestamp.0, self.entries[self.entries.len() - 1].timestamp.0)
    }

    fn trim(&mut self, before: usize, after: usize) {
        self.entries.truncate(self.anchor + after + 1);
        let excess = self.anchor.saturating_sub(before);
        self.entries.drain(..excess);
        self.anchor -= excess;
    }
}
