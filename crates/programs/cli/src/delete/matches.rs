//! Finds the entries that a delete request would delete.
//!
//! They can be fewer than its query returns, because a request keeps what its filters cannot evaluate. If the query has a
//! pipeline, the client therefore reads the candidates, and runs the server's [`DeleteFilter`] on them.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use skald_logql::ast::Stage;
use skald_logql::{Expr, LogExpr, LogQuery};
use skald_model::removal::DeleteRule;
use skald_model::time::SECOND;
use skald_model::{Direction, Retention, TimeRange, Verdict};
use skald_removal::{CompiledDelete, DeleteFilter, EntrySource, RemovalRules};

use crate::http::RetryMode;
use crate::pagination::{Pager, UNLIMITED, fetch_next_entries};
use crate::reporter::format_quantity;
use crate::response::{self, Entry, to_labels};
use crate::session::Session;

/// The number of entries that a preview shows.
const EXAMPLES: usize = 10;
const PAGE_ENTRIES: u64 = 5000;
const MILLISECOND: i64 = SECOND / 1000;

/// What a request would delete.
#[derive(Default)]
pub(super) struct Matches {
    /// The first few, newest first.
    pub(super) newest: Vec<Entry>,
    pub(super) count: u64,
    /// The entries that the query returns, but that the request keeps.
    pub(super) undecided: u64,
}

/// A compiled request.
struct Request {
    log: LogExpr,
    filter: DeleteFilter,
}

impl Matches {
    /// # Errors
    /// Fails if the server would refuse `query` in a delete request, or if a query fails.
    pub(super) async fn find(session: &Session, query: &str, range: TimeRange) -> Result<Self> {
        let mut request = Request::compile(query)?;
        if LogQuery::compile(&request.log).pipeline.is_some() {
            return request.scan(session, range, UNLIMITED).await;
        }

        // Line filters decide every entry, so the server can count. The range of a count is in whole milliseconds, so the
        // rest is read.
        let milliseconds = range.end.abs_diff(range.start) / MILLISECOND.unsigned_abs();
        let counted_from = range.end.saturating_sub_unsigned(milliseconds * MILLISECOND.unsigned_abs());
        let rest = request.scan(session, TimeRange::new(range.start, counted_from), UNLIMITED).await?;
        let mut matches = request.scan(session, range, EXAMPLES as u64).await?;
        matches.count = rest.count;

        if milliseconds > 0 {
            // The line break ends a comment. A range aggregation includes its end and excludes its start.
            let count = format!("sum(count_over_time({query}\n[{milliseconds}ms]))");
            let parameters = [("query", count), ("time", (range.end - 1).to_string())];
            let body = session.client.get("/loki/api/v1/query", &parameters).await?;
            matches.count +=
                response::parse_vector(&body)?.iter().map(|series| series.value.count()).sum::<u64>();
        }
        Ok(matches)
    }
}

impl Request {
    fn compile(query: &str) -> Result<Self> {
        let Expr::Log(log) = skald_logql::parse(query).context("expected a LogQL log query")? else {
            bail!("expected a log query, got a metric query");
        };
        let rule = DeleteRule { generation: 1, accepted: 0, range: TimeRange::ALL, query: query.into() };
        let deletes = [Arc::new(CompiledDelete::compile(rule)?)].into();
        Ok(Self { log, filter: DeleteFilter::new(RemovalRules::new(1, deletes, &Retention::default(), 0)) })
    }

    /// Evaluates the request on the newest `limit` candidates in `range`.
    async fn scan(&mut self, session: &Session, range: TimeRange, limit: u64) -> Result<Matches> {
        // The filter needs each entry as it is stored, so the server runs only the stages that leave it so.
        let stages: Vec<_> =
            self.log.stages.iter().take_while(|stage| preserves_entry(stage)).cloned().collect();
        let is_whole_query = stages.len() == self.log.stages.len();
        let candidates = skald_logql::canonical(&Expr::Log(LogExpr { stages, ..self.log.clone() }));

        let mut matches = Matches::default();
        let mut pager = Pager::new(Direction::Backward, range, PAGE_ENTRIES, limit);
        while let Some(entries) =
            fetch_next_entries(&session.client, &mut pager, &candidates, RetryMode::FailFast).await?
        {
            for entry in entries {
                if self.deletes(&entry) {
                    matches.count += 1;
                    if matches.newest.len() < EXAMPLES {
                        matches.newest.push(entry);
                    }
                } else if is_whole_query {
                    matches.undecided += 1;
                }
            }
            session.reporter.draw_progress(None, || {
                format!("found {}", format_quantity(matches.count, "entry", "entries"))
            });
        }
        session.reporter.clear_progress();
        Ok(matches)
    }

    fn deletes(&mut self, entry: &Entry) -> bool {
        let labels = to_labels(&entry.labels);
        let metadata = to_labels(&entry.metadata);
        let timestamp = entry.timestamp;

        let source = EntrySource::Block { delete_generation: 0, min_received: 0 };
        match self.filter.rules().stream_verdict(&source, labels.as_ref(), timestamp, timestamp) {
            Verdict::Keep => false,
            Verdict::Drop => true,
            Verdict::Check(rules) => {
                let line = entry.line.as_bytes();
                let entry =
                    skald_removal::Entry { timestamp, received: None, line, metadata: metadata.as_ref() };
                !self.filter.keeps(&rules, &labels, entry)
            }
        }
    }
}

/// Returns `true` if the line, the stream labels and the structured metadata leave `stage` unchanged.
fn preserves_entry(stage: &Stage) -> bool {
    !stage.rewrites_line() && !matches!(stage, Stage::LabelFormat(_) | Stage::Drop(_) | Stage::Keep(_))
}
