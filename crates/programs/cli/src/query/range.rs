//! Runs a range query page by page. A log query is also split into time windows, so that it shows progress and
//! can be continued after an interruption.

use anyhow::Result;
use http::StatusCode;
use skald_http_client::Error;
use skald_logql::Expr;
use skald_model::time::{Direction, TimeRange, TimestampExt as _};

use super::Args;
use super::progress::Progress;
use crate::http::{Client, RetryMode, is_timeout};
use crate::pagination::{FetchedPage, Pager, fetch_next_page};
use crate::response::Entry;

/// How often a refused window is retried at a shorter length.
const MAX_REFUSALS: u32 = 3;

/// The requests of one range query, and its position in the time range.
#[derive(Debug)]
pub(super) struct RangeQuery<'a> {
    args: &'a Args,
    logql: &'a str,
    range: TimeRange,
    pager: Pager,
    /// Entries at the timestamp where the last page ended. A continued search starts at that timestamp and
    /// would repeat them, so they are held back until it has been searched completely.
    held_back: Vec<Entry>,
    /// The number of entries that were released.
    matches: u64,
}

impl<'a> RangeQuery<'a> {
    /// Prepares `logql`, the query of `args`, for `range`.
    pub(super) fn new(args: &'a Args, logql: &'a str, mut range: TimeRange) -> Self {
        // Only log queries are split into windows, because splitting would shift the steps of a metric query. A query
        // that this client cannot parse is not split either, as it may be a metric query.
        let log_query = match skald_logql::parse(logql) {
            Ok(Expr::Log(log_query)) => Some(log_query),
            Ok(Expr::Metric(_)) | Err(_) => None,
        };

        // A log query can end in a range, as in `{app="a"}[5m]`, which the server counts back from the end of each
        // request. Apply it to the whole search here, so that it does not select five minutes of every window.
        if let Some(trailing) = log_query.as_ref().and_then(|log_query| log_query.range) {
            range.start = range.start.max(range.end.minus(trailing));
        }

        let direction = if args.forward { Direction::Forward } else { Direction::Backward };
        let mut pager = Pager::new(direction, range, args.batch, args.limit);
        if log_query.is_some() {
            pager.enable_windows();
        }
        Self { args, logql, range, pager, held_back: Vec::new(), matches: 0 }
    }

    /// Returns the next page, or `None` after the last. Retries a timeout or a limit error with a shorter window.
    ///
    /// If the future is dropped or fails, the position stays the same.
    pub(super) async fn fetch(&mut self, client: &Client) -> Result<Option<FetchedPage>> {
        let parameters = self.args.optional_parameters();
        let mode = if self.pager.has_windows() { RetryMode::ExceptTimeouts } else { RetryMode::FailFast };

        let mut timeouts = 0;
        let mut refusals = 0;
        loop {
            let error = match fetch_next_page(client, &mut self.pager, self.logql, &parameters, mode).await {
                Ok(page) => return Ok(page),
                Err(error) => error.downcast::<Error>()?,
            };

            // The server has accepted the same query before, so this window has probably grown beyond one of its limits.
            let has_progressed = self.progress().is_some_and(|progress| !progress.searched().is_empty());
            if has_progressed && error.status() == Some(StatusCode::BAD_REQUEST) && refusals < MAX_REFUSALS {
                refusals += 1;
                self.pager.shrink_window();
                continue;
            }
            if !self.pager.has_windows() || !is_timeout(&error) {
                return Err(error.into());
            }

            timeouts += 1;
            self.pager.shrink_window();
            client.back_off(timeouts, error).await?;
        }
    }

    /// Advances past `page`, which contains `entries`. Returns the entries to print, in query order.
    pub(super) fn accept(&mut self, page: &FetchedPage, entries: Vec<Entry>) -> Vec<Entry> {
        self.pager.adapt_window(page.request, entries.len(), page.elapsed);
        self.held_back.extend(self.pager.accept(page.request, entries));

        let unsearched = self.pager.unsearched();
        let complete = self.held_back.partition_point(|entry| !unsearched.contains(entry.timestamp));
        self.matches += complete as u64;
        self.held_back.drain(..complete).collect()
    }

    /// Returns the entries that were held back, for a search that cannot be continued.
    pub(super) fn into_held_back(self) -> Vec<Entry> {
        self.held_back
    }

    /// Returns `true` after the last page.
    pub(super) fn is_complete(&self) -> bool {
        self.pager.unsearched().is_empty()
    }

    /// Returns the number of entries that [`Self::accept`] has returned.
    pub(super) fn matches(&self) -> u64 {
        self.matches
    }

    /// Returns how far the search got, or `None` unless this is a log query.
    pub(super) fn progress(&self) -> Option<Progress> {
        self.pager.has_windows().then(|| Progress {
            direction: self.pager.direction(),
            range: self.range,
            unsearched: self.pager.unsearched(),
            matches: self.matches,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::extract::RawQuery;
    use axum::routing::get;
    use clap::Parser;
    use serde_json::json;
    use skald_model::Timestamp;
    use skald_model::time::{DAY, MINUTE};

    use super::*;
    use crate::connection::Connection;
    use crate::reporter::Reporter;
    use crate::response;

    const NOW: Timestamp = 20_000 * DAY;
    const HOUR: i64 = 60 * MINUTE;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    /// Returns an entry for each of its timestamps.
    struct FakeServer {
        client: Client,
        requests: Arc<Mutex<Vec<TimeRange>>>,
    }

    impl FakeServer {
        async fn start(timestamps: &[Timestamp], times_out: fn(TimeRange) -> bool) -> Self {
            Self::failing_with(StatusCode::GATEWAY_TIMEOUT, timestamps, times_out).await
        }

        async fn failing_with(
            status: StatusCode,
            timestamps: &[Timestamp],
            fails: fn(TimeRange) -> bool,
        ) -> Self {
            let requests = Arc::new(Mutex::new(Vec::new()));
            let recorded = requests.clone();
            let timestamps = timestamps.to_vec();
            let handler = move |RawQuery(query): RawQuery| async move {
                let parameters: HashMap<String, String> =
                    url::form_urlencoded::parse(query.unwrap().as_bytes()).into_owned().collect();
                let range =
                    TimeRange::new(parameters["start"].parse().unwrap(), parameters["end"].parse().unwrap());
                recorded.lock().unwrap().push(range);
                if fails(range) {
                    return (status, [("retry-after", "0")], String::new());
                }

                let mut found: Vec<_> =
                    timestamps.iter().enumerate().filter(|(_, t)| range.contains(**t)).collect();
                if parameters["direction"] == "backward" {
                    found.reverse();
                }
                found.truncate(parameters["limit"].parse().unwrap());
                let values: Vec<_> =
                    found.iter().map(|(line, t)| [t.to_string(), line.to_string()]).collect();
                let body =
                    json!({"data": {"resultType": "streams", "result": [{"stream": {}, "values": values}]}});
                (StatusCode::OK, [("content-type", "application/json")], body.to_string())
            };

            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let connection =
                Connection { retries: 2, ..Connection::for_local_server(listener.local_addr().unwrap()) };
            let router = Router::new().route("/loki/api/v1/query_range", get(handler));
            tokio::spawn(async { axum::serve(listener, router).await });

            let client = Client::new(connection.resolve(|_| None).unwrap(), Reporter::new(true)).unwrap();
            Self { client, requests }
        }

        /// Runs `skald query` with `arguments`, and stops it after `max_pages`.
        async fn search(&self, arguments: &str, max_pages: usize) -> SearchResult {
            let args = Cli::parse_from(["query"].into_iter().chain(arguments.split(' '))).args;
            let logql = args.search.text();
            let mut query = RangeQuery::new(&args, &logql, args.times.range(NOW).unwrap());

            let mut lines = Vec::new();
            for _ in 0..max_pages {
                let Ok(Some(page)) = query.fetch(&self.client).await else { break };
                let entries = query.accept(&page, response::parse_entries(&page.body).unwrap());
                lines.extend(entries.into_iter().map(|entry| entry.line));
            }
            SearchResult { lines, progress: query.progress() }
        }

        fn requests(&self) -> Vec<TimeRange> {
            self.requests.lock().unwrap().clone()
        }
    }

    struct SearchResult {
        lines: Vec<String>,
        progress: Option<Progress>,
    }

    #[tokio::test]
    async fn retries_timeout_with_shorter_window() {
        let server = FakeServer::start(&[NOW - HOUR, NOW - 1], |range| range.end - range.start >= HOUR).await;
        assert_eq!(server.search(r#"{a="b"}"#, 100).await.lines, ["1", "0"]);
        assert_eq!(
            server.requests()[..2],
            [TimeRange::new(NOW - HOUR, NOW), TimeRange::new(NOW - HOUR / 8, NOW)]
        );
    }

    #[tokio::test]
    async fn shrinks_window_that_has_grown_beyond_a_limit() {
        let server = FakeServer::failing_with(StatusCode::BAD_REQUEST, &[NOW - 5 * DAY], |range| {
            range.end - range.start > DAY
        })
        .await;
        assert_eq!(server.search(r#"{a="b"} --since 6d"#, 100).await.lines, ["0"]);
    }

    #[tokio::test]
    async fn keeps_position_after_persistent_timeout() {
        let server = FakeServer::start(&[NOW - 1], |range| range.start < NOW - HOUR).await;
        let result = server.search(r#"{a="b"} --since 30d"#, 100).await;
        assert_eq!(result.lines, ["0"]);
        assert_eq!(result.progress.unwrap().searched(), TimeRange::new(NOW - HOUR, NOW));
        assert_eq!(server.requests().len(), 4, "one success, one timeout and two retries");
    }

    #[tokio::test]
    async fn continuation_neither_skips_nor_repeats_ties() {
        let timestamps = [NOW - DAY, NOW - HOUR, NOW - HOUR, NOW - HOUR, NOW - 2, NOW - 1, NOW - 1];
        let server = FakeServer::start(&timestamps, |_| false).await;
        for command in [r#"{a="b"} --batch 2"#, r#"{a="b"} --batch 2 --forward"#] {
            let first_command = format!("{command} --since 2d --limit 6");
            let expected = server.search(&first_command, 100).await.lines;
            assert_eq!(expected.len(), 6);

            for pages in 0..4 {
                let first = server.search(&first_command, pages).await;
                let flags = first.progress.unwrap().continuation_flags(6);
                let rest = server.search(&format!("{command} {flags}"), 100).await;
                assert_eq!([first.lines, rest.lines].concat(), expected, "{command}, after {pages} pages");
            }
        }
    }

    #[tokio::test]
    async fn trailing_range_counts_from_end_of_whole_range() {
        let server = FakeServer::start(&[NOW - 2 * HOUR - 1, NOW - 2 * HOUR], |_| false).await;
        assert_eq!(server.search(r#"{a="b"}[2h] --since 30d"#, 100).await.lines, ["1"]);
    }

    #[tokio::test]
    async fn metric_query_is_not_split() {
        let server = FakeServer::start(&[], |_| false).await;
        let result = server.search(r#"rate({a="b"}[1m]) --since 30d"#, 100).await;
        assert!(result.progress.is_none());
        assert_eq!(server.requests(), [TimeRange::new(NOW - 30 * DAY, NOW)]);
    }
}
