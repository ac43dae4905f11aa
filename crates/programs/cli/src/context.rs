//! Context lines (`-A`, `-B`, `-C`). Like `grep -C`, prints the neighboring entries of each match from the
//! same [writer](skald_records::origin::Origin::writer) in its stream, oldest first.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_model::time::{Direction, TimeRange, TimestampExt as _};
use skald_records::origin::writer_filters;

use crate::flags::OutputFormat;
use crate::http::{Client, RetryMode};
use crate::output::{EntryRole, Printer, format_label_map};
use crate::pagination::{Pager, fetch_next_entries};
use crate::response::Entry;
use crate::session::Session;

/// How far before and after a match to search for context lines.
const MAX_CONTEXT_DISTANCE: Duration = Duration::from_hours(6);
/// Maximum number of matches whose context is fetched concurrently.
const FETCH_CONCURRENCY: usize = 8;

/// Flags that select how many context lines to print.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct ContextFlags {
    /// Print N lines from the same stream after each match
    #[arg(short = 'A', long, value_name = "N")]
    after_context: Option<u64>,
    /// Print N lines from the same stream before each match
    #[arg(short = 'B', long, value_name = "N")]
    before_context: Option<u64>,
    /// Print N lines from the same stream before and after each match
    #[arg(short = 'C', long, value_name = "N")]
    context: Option<u64>,
}

impl ContextFlags {
    fn before(self) -> u64 {
        self.before_context.or(self.context).unwrap_or(0)
    }

    fn after(self) -> u64 {
        self.after_context.or(self.context).unwrap_or(0)
    }

    pub(crate) fn is_enabled(self) -> bool {
        self.before() > 0 || self.after() > 0
    }
}

/// Consecutive entries of one stream.
type Window = Vec<Row>;

struct Row {
    entry: Entry,
    role: EntryRole,
}

impl Row {
    fn context(entry: Entry) -> Self {
        Self { entry, role: EntryRole::Context }
    }
}

/// Fetches the context of each match and prints both.
pub(crate) async fn write(
    session: &mut Session,
    printer: &mut Printer,
    format: OutputFormat,
    flags: ContextFlags,
    mut matches: Vec<Entry>,
) -> Result<()> {
    ensure!(
        matches.iter().all(|matched| !matched.labels.is_empty()),
        "cannot fetch context lines: the query drops the stream labels"
    );

    matches.sort_by_key(|matched| matched.timestamp);
    let client = &session.client;
    let windows: Vec<Window> = stream::iter(matches)
        .map(|matched| fetch_window(client, matched, flags))
        .buffered(FETCH_CONCURRENCY)
        .try_collect()
        .await?;

    let use_separator = matches!(format, OutputFormat::Default | OutputFormat::Raw);
    for (index, window) in merge_overlapping(windows).into_iter().enumerate() {
        if index > 0 && use_separator {
            session.out.write_all(b"--\n").context("failed to write")?;
        }
        for Row { entry, role } in window {
            printer.write_entry(&mut session.out, &entry, role).context("failed to write")?;
        }
    }
    session.out.flush().context("failed to write")
}

/// Returns `matched` with its preceding and following entries.
async fn fetch_window(client: &Client, matched: Entry, flags: ContextFlags) -> Result<Window> {
    let preceding = fetch_preceding(client, &matched, flags.before()).await?;
    let following = fetch_following(client, &matched, flags.after()).await?;

    let mut window: Window = preceding.into_iter().rev().map(Row::context).collect();
    window.push(Row { entry: matched, role: EntryRole::Match });
    window.extend(following.into_iter().map(Row::context));
    Ok(window)
}

/// Fetches up to `count` entries before `matched`, newest first.
async fn fetch_preceding(client: &Client, matched: &Entry, count: u64) -> Result<Vec<Entry>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let range = TimeRange::new(matched.timestamp.minus(MAX_CONTEXT_DISTANCE), matched.timestamp);
    fetch_entries(client, matched, Direction::Backward, range, count).await
}

/// Fetches up to `count` entries after `matched`, oldest first.
async fn fetch_following(client: &Client, matched: &Entry, count: u64) -> Result<Vec<Entry>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let range = TimeRange::new(matched.timestamp, matched.timestamp.plus(MAX_CONTEXT_DISTANCE));

    // The result includes the match itself, possibly after other entries with the same timestamp.
    let mut entries = fetch_entries(client, matched, Direction::Forward, range, count + 1).await?;
    if let Some(index) = entries.iter().position(|entry| is_same_line(entry, matched)) {
        entries.remove(index);
    }
    entries.truncate(count as usize);
    Ok(entries)
}

/// Fetches up to `limit` entries from the writer of `matched`.
async fn fetch_entries(
    client: &Client,
    matched: &Entry,
    direction: Direction,
    range: TimeRange,
    limit: u64,
) -> Result<Vec<Entry>> {
    let stream = format_label_map(&matched.labels) + &writer_filters(&matched.metadata);
    let mut pager = Pager::new(direction, range, limit, limit);
    let page = fetch_next_entries(client, &mut pager, &stream, RetryMode::FailFast).await?;
    let mut entries = page.unwrap_or_default();
    // The selector also matches streams that have additional labels.
    entries.retain(|entry| entry.labels == matched.labels);
    Ok(entries)
}

/// Merges overlapping windows of the same writer. `windows` must be sorted by the timestamp of their match.
fn merge_overlapping(windows: Vec<Window>) -> Vec<Window> {
    let mut merged: Vec<Window> = Vec::new();
    for window in windows {
        let Some(Row { entry: first, .. }) = window.first() else { continue };
        let filters = writer_filters(&first.metadata);
        let last_of_writer = merged.iter_mut().rfind(|existing| {
            existing[0].entry.labels == first.labels && writer_filters(&existing[0].entry.metadata) == filters
        });

        if let Some(existing) = last_of_writer
            && existing.last().is_some_and(|last| last.entry.timestamp >= first.timestamp)
        {
            merge_into(existing, window);
        } else {
            merged.push(window);
        }
    }
    merged
}

/// Adds the rows of `other` to `window`. An entry that is in both is kept once, as a match if either says so.
fn merge_into(window: &mut Window, other: Window) {
    for row in other {
        match window.iter_mut().find(|existing| is_same_line(&existing.entry, &row.entry)) {
            Some(existing) if row.role == EntryRole::Match => existing.role = EntryRole::Match,
            Some(_) => {}
            None => window.push(row),
        }
    }
    window.sort_by_key(|row| row.entry.timestamp);
}

fn is_same_line(left: &Entry, right: &Entry) -> bool {
    left.timestamp == right.timestamp && left.line == right.line
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::{entry, stream};

    fn window(app: &str, lines: &[(i64, bool)]) -> Window {
        let entry = |time: i64| Entry { labels: stream(&[("app", app)]), ..entry(time, time) };
        let role = |is_match| if is_match { EntryRole::Match } else { EntryRole::Context };
        lines.iter().map(|&(time, is_match)| Row { entry: entry(time), role: role(is_match) }).collect()
    }

    #[test]
    fn merges_overlapping_windows() {
        let windows = vec![
            window("x", &[(1, false), (2, true), (3, false)]),
            window("y", &[(2, true), (9, false)]),
            window("x", &[(3, false), (4, true), (5, false)]),
            window("x", &[(8, false), (9, true)]),
        ];
        let line =
            |row: &Row| format!("{}{}", row.entry.line, if row.role == EntryRole::Match { "!" } else { "" });
        let render = |window: &Window| window.iter().map(line).collect::<Vec<_>>().join(" ");
        let rendered: Vec<_> = merge_overlapping(windows).iter().map(render).collect();
        assert_eq!(rendered, ["1 2! 3 4! 5", "2! 9", "8 9!"]);
    }

    #[test]
    fn context_flag_is_default_for_both_sides() {
        let flags = |a, b, c| {
            let flags = ContextFlags { after_context: a, before_context: b, context: c };
            flags.is_enabled().then(|| (flags.before(), flags.after()))
        };
        assert_eq!(flags(None, None, None), None);
        assert_eq!(flags(Some(1), None, None), Some((0, 1)));
        assert_eq!(flags(None, Some(3), Some(2)), Some((3, 2)));
    }
}
