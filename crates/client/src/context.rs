//! Context lines (`-A`, `-B`, `-C`). Like `grep -C`, prints the neighboring entries of each match from the
//! same stream, oldest first.

use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_model::time::{Direction, SECOND};

use crate::flags::OutputFormat;
use crate::http::{Client, RetryMode};
use crate::output::{Printer, format_label_map};
use crate::pagination::Pager;
use crate::query::fetch_next_page;
use crate::response::{self, Entry, QueryResult};
use crate::session::Session;

/// How far before and after a match to search for context lines.
const MAX_CONTEXT_NANOS: i64 = 6 * 3600 * SECOND;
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
    /// Returns the line counts `(before, after)`, or `None` if both are zero.
    fn line_counts(self) -> Option<(u64, u64)> {
        let resolve = |flag: Option<u64>| flag.or(self.context).unwrap_or_default();
        let counts = (resolve(self.before_context), resolve(self.after_context));
        (counts != (0, 0)).then_some(counts)
    }

    pub(crate) fn is_enabled(self) -> bool {
        self.line_counts().is_some()
    }
}

/// Consecutive entries of one stream. The flag is `true` for matches and `false` for context lines.
type Window = Vec<(Entry, bool)>;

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
    let (before, after) = flags.line_counts().unwrap_or_default();
    matches.sort_by_key(|matched| matched.timestamp);
    let client = &session.client;
    let windows: Vec<Window> = stream::iter(matches)
        .map(|matched| async move { fetch_window(client, matched, before, after).await })
        .buffered(FETCH_CONCURRENCY)
        .try_collect()
        .await?;
    let use_separator = matches!(format, OutputFormat::Default | OutputFormat::Raw);
    for (index, window) in merge_overlapping(windows).into_iter().enumerate() {
        if index > 0 && use_separator {
            session.out.write_all(b"--\n").context("failed to write")?;
        }
        for (entry, is_match) in window {
            printer.write_entry(&mut session.out, &entry, is_match).context("failed to write")?;
        }
    }
    session.out.flush().context("failed to write")
}

/// Returns `matched` with up to `before` preceding and `after` following entries.
async fn fetch_window(client: &Client, matched: Entry, before: u64, after: u64) -> Result<Window> {
    let time = matched.timestamp;
    let mut window: Window = Vec::new();
    if before > 0 {
        let start = time - MAX_CONTEXT_NANOS;
        let entries = fetch_entries(client, &matched, Direction::Backward, start, time, before).await?;
        window.extend(entries.into_iter().rev().map(|entry| (entry, false)));
    }
    let end = time + MAX_CONTEXT_NANOS;
    // The result includes the match itself, possibly after other entries with the same timestamp.
    let mut rest = match after {
        0 => Vec::new(),
        after => fetch_entries(client, &matched, Direction::Forward, time, end, after + 1).await?,
    };
    if let Some(index) = rest.iter().position(|entry| entry.timestamp == time && entry.line == matched.line) {
        rest.remove(index);
    }
    rest.truncate(after as usize);
    window.push((matched, true));
    window.extend(rest.into_iter().map(|entry| (entry, false)));
    Ok(window)
}

/// Fetches up to `limit` entries from the stream of `matched`.
async fn fetch_entries(
    client: &Client,
    matched: &Entry,
    direction: Direction,
    start: i64,
    end: i64,
    limit: u64,
) -> Result<Vec<Entry>> {
    let stream = format_label_map(&matched.labels);
    let mut pager = Pager::new(direction, start, end, limit, limit);
    let Some((page, body)) = fetch_next_page(client, &mut pager, &stream, &[], RetryMode::FailFast).await?
    else {
        return Ok(Vec::new());
    };
    let QueryResult::Streams(streams) = response::parse(&body)?.data else { return Ok(Vec::new()) };
    let mut entries = pager.accept(page, response::flatten_streams(streams));
    // The selector also matches streams that have additional labels.
    entries.retain(|entry| entry.labels == matched.labels);
    Ok(entries)
}

/// Merges overlapping windows of the same stream. `windows` must be sorted by the timestamp of their match.
fn merge_overlapping(windows: Vec<Window>) -> Vec<Window> {
    let mut merged: Vec<Window> = Vec::new();
    for window in windows {
        let Some((first, _)) = window.first() else { continue };
        let last_of_stream = merged.iter_mut().rev().find(|existing| existing[0].0.labels == first.labels);
        match last_of_stream
            .filter(|existing| existing.last().is_some_and(|(e, _)| e.timestamp >= first.timestamp))
        {
            Some(existing) => {
                for (entry, is_match) in window {
                    let is_same = |(other, _): &&mut (Entry, bool)| {
                        (other.timestamp, &other.line) == (entry.timestamp, &entry.line)
                    };
                    match existing.iter_mut().find(is_same) {
                        Some((_, was_match)) => *was_match |= is_match,
                        None => existing.push((entry, is_match)),
                    }
                }
                existing.sort_by_key(|(entry, _)| entry.timestamp);
            }
            None => merged.push(window),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::{entry, stream};

    fn window(app: &str, lines: &[(i64, bool)]) -> Window {
        let entry = |time: i64| Entry { labels: stream(&[("app", app)]), ..entry(time, time) };
        lines.iter().map(|&(time, is_match)| (entry(time), is_match)).collect()
    }

    #[test]
    fn merges_overlapping_windows() {
        let windows = vec![
            window("x", &[(1, false), (2, true), (3, false)]),
            window("y", &[(2, true), (9, false)]),
            window("x", &[(3, false), (4, true), (5, false)]),
            window("x", &[(8, false), (9, true)]),
        ];
        let line = |(e, is_match): &(Entry, bool)| format!("{}{}", e.line, if *is_match { "!" } else { "" });
        let render = |window: &Window| window.iter().map(line).collect::<Vec<_>>().join(" ");
        let rendered: Vec<_> = merge_overlapping(windows).iter().map(render).collect();
        assert_eq!(rendered, ["1 2! 3 4! 5", "2! 9", "8 9!"]);
    }

    #[test]
    fn context_flag_is_default_for_both_sides() {
        let flags = |a, b, c| ContextFlags { after_context: a, before_context: b, context: c }.line_counts();
        assert_eq!(flags(None, None, None), None);
        assert_eq!(flags(Some(1), None, None), Some((0, 1)));
        assert_eq!(flags(None, Some(3), Some(2)), Some((3, 2)));
    }
}
