//! The tool `context`.

use schemars::JsonSchema;
use serde::Deserialize;
use skald_model::time::DAY;
use skald_model::{Direction, TimeRange};

use super::{Tool, bounded};
use crate::api::{Api, Entry};
use crate::error::Result;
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

        let mut window = Window::read(api, &anchor, before.max(after) + 1).await?;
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
        window.entries[window.anchor].line.insert_str(0, ">>> ");
        while !response.fits(&lines::rows(&window.entries), Share::All) {
            let reach = window.anchor.max(window.lines_after()) * 4 / 5;
            window.trim(reach, reach);
        }
        let shown = response.rows(&lines::rows(&window.entries), Share::All);

        response.note(format!("{} lines before and {} after.", window.anchor, window.lines_after()));
        response.omitted(requested - shown, "of the requested lines", "Raise max_tokens");
        if shown == requested && is_at_start {
            response.note("The stream has no earlier line within a day.");
        }
        if shown == requested && is_at_end {
            response.note("The stream has no later line within a day.");
        }
        Ok(response)
    }
}

impl Window {
    /// Reads at least `reach` entries on each side of `anchor`, as far as there are any within a day.
    async fn read(api: &Api<'_>, anchor: &Entry, reach: usize) -> Result<Self> {
        let stream = lines::selector(&anchor.labels);
        let time = anchor.timestamp.0;
        let (mut entries, mut ties, later) = futures::try_join!(
            api.entries(&stream, Lookback::Day.range(time), Direction::Backward, reach),
            api.entries(&stream, TimeRange::inclusive(time, time), Direction::Forward, MAX_TIES),
            api.entries(&stream, TimeRange::new(time + 1, time + DAY), Direction::Forward, reach),
        )?;

        // A pipeline can rewrite the line and the labels of the anchor.
        if ties.is_empty() {
            ties.push(anchor.clone());
        }
        let position = ties.iter().position(|entry| entry == anchor).unwrap_or(0);

        entries.reverse();
        let anchor = entries.len() + position;
        entries.extend(ties);
        entries.extend(later);
        Ok(Self { entries, anchor })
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
