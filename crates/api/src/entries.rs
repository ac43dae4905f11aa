//! `/api/v1/entries`: the entries of a log query, a page of them or all, streamed as JSON lines, text, CSV or Parquet.
//!
//! However many there are, memory holds one page.

pub(crate) mod format;
mod pages;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderName, HeaderValue, header};
use skald_logql::ParseOptions;
use skald_logql::ast::Expr;
use skald_model::regex::RegexBudget;
use skald_model::{AnswerRows, Error, LogEntry, Result};
use skald_rpc::frontend::PARTIAL_RESULT;
use skald_rpc::frontend::QueryData;
use skald_rpc::memory::QueryShare;

use self::format::{Format, table};
use self::pages::{Pages, Place};
use crate::active::Listed;
use crate::error::{ApiError, HandlerResult};
use crate::query::limits::RequestLimits;
use crate::query::{QueryState, request, tags_in, tags_of};

/// Most entries that a request can limit its answer to.
const LIMIT_MAX: usize = 10_000;
/// Without a limit, the first page has so many entries, so that the client soon has something.
const FIRST_PAGE: usize = 500;
/// Further pages have about so many bytes of lines, and no more entries than this.
const PAGE_BYTES: usize = 8 << 20;
const PAGE_ENTRIES_MAX: usize = 50_000;
/// An answer is sent in pieces of about this size.
const PIECE_BYTES: usize = 64 << 10;

/// The cursor with which the next request goes on.
const NEXT_CURSOR: HeaderName = HeaderName::from_static("x-next-cursor");

/// Makes Parquet files of answers.
pub trait TableFiles: Send + Sync + 'static {
    /// Begins a file whose third column has lines, or values.
    ///
    /// # Errors
    /// If the file cannot be written.
    fn begin(&self, has_lines: bool) -> Result<Box<dyn TableFile>>;
}

/// A Parquet file that is being written.
pub trait TableFile: Send {
    /// Adds rows and returns the next bytes of the file.
    ///
    /// # Errors
    /// If the rows cannot be written.
    fn add(&mut self, rows: &AnswerRows) -> Result<Vec<u8>>;

    /// Ends the file and returns its last bytes.
    ///
    /// # Errors
    /// If the file cannot be written.
    fn finish(self: Box<Self>) -> Result<Vec<u8>>;
}

/// `GET` and `POST /api/v1/entries`
pub(crate) async fn entries(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (tenant, parts, params) = state.open(request).await?;
    let now = state.clock.now();
    let format = Format::of(&params, &parts.headers)?;
    let mut query = request::range_query(&params, tenant, now)?;
    if query.interval > 0 {
        return Err(ApiError::bad_request("interval is not supported here"));
    }
    let has_limit = !params.first("limit").is_empty();
    if !has_limit {
        query.limit = FIRST_PAGE;
    } else if query.limit > LIMIT_MAX {
        return Err(ApiError::bad_request(format!(
            "limit is at most {LIMIT_MAX}; leave it out to get all entries, or go on with the cursor"
        )));
    }
    // A link can set no header.
    query.tags = match params.first("tags") {
        "" => tags_of(&parts.headers),
        text => tags_in(text),
    };
    if let Some(trailing) = trailing_range(&query.query) {
        query.start = query.start.max(query.end.saturating_sub(trailing));
    }
    let limits = RequestLimits::of(&parts.headers, &state.config)?;
    limits.check_range(&mut query, now)?;

    let listed = state.active.list_range("entries", &query, now);
    let mut pages = Pages::new(query);
    let cursor = params.first("cursor");
    if !cursor.is_empty() {
        pages.go_to(cursor.parse().map_err(ApiError::bad_request)?);
    }
    let file = match format {
        Format::Parquet => Some(state.table_file(true)?),
        _ => None,
    };
    let mut answer = Answer { state, limits, pages, format, listed, file, page: Page::default(), at: 0 };
    // What is wrong with the query shows now, while the answer can still be a refusal.
    answer.turn_page().await?;
    let next = answer.pages.place().filter(|_| has_limit);
    if has_limit {
        answer.pages.end();
    }
    Ok(respond(answer, next))
}

/// Streams an answer. `next` is the place at which the next request goes on.
fn respond(answer: Answer, next: Option<Place>) -> Response {
    let format = answer.format;
    let mut first = Vec::new();
    format.begin(&mut first);
    let rest = stream::try_unfold(Some(answer), |answer| async move {
        let Some(mut answer) = answer else { return Ok(None) };
        let (piece, is_last) = answer.next_piece().await?;
        Ok::<_, ApiError>(Some((Bytes::from(piece), (!is_last).then_some(answer))))
    });
    let rest = rest.map(|piece| piece.map_err(|e| std::io::Error::other(e.message)));
    let mut response = Response::new(Body::from_stream(stream::iter([Ok(Bytes::from(first))]).chain(rest)));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(format.content_type()));
    headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static(format.disposition()));
    let next = next.and_then(|place| HeaderValue::from_str(&place.to_string()).ok());
    headers.extend(next.map(|value| (NEXT_CURSOR, value)));
    response
}

/// Returns the range at the end of a log query, such as `{app="a"} [5m]`, which asks for the last five minutes.
fn trailing_range(query: &str) -> Option<i64> {
    if !query.trim_end().ends_with(']') {
        return None;
    }
    match skald_logql::parse_within(query, ParseOptions::default(), &mut RegexBudget::quick()) {
        Ok(Expr::Log(log)) => log.range,
        // The frontend says what is wrong.
        _ => None,
    }
}

/// An answer on its way.
struct Answer {
    state: QueryState,
    limits: RequestLimits,
    pages: Pages,
    format: Format,
    listed: Listed,
    /// The file that is being written, if the format is Parquet.
    file: Option<Box<dyn TableFile>>,
    page: Page,
    /// The next entry of the page.
    at: usize,
}

/// Entries in memory.
#[derive(Default)]
struct Page {
    entries: Vec<LogEntry>,
    /// The part of the memory for queries that they take.
    _memory: Option<Arc<QueryShare>>,
}

impl Answer {
    /// Fetches the next entries. There are none only at the end.
    async fn turn_page(&mut self) -> std::result::Result<(), ApiError> {
        // Its memory is free for the next one.
        (self.page, self.at) = (Page::default(), 0);
        while let Some(query) = self.pages.next() {
            let answer = self.limits.timed(self.state.frontend.query_range(query.clone()));
            let answer = self.listed.run(answer).await?;
            // This response has no place for warnings, and its end promises completeness.
            if let Some(warning) = answer.warnings.iter().find(|warning| warning.starts_with(PARTIAL_RESULT))
            {
                return Err(skald_model::Error::unavailable(warning.clone()).into());
            }
            let QueryData::Streams(entries) = answer.data else {
                return Err(ApiError::bad_request(
                    "this query has numbers, not entries; ask /loki/api/v1/query_range",
                ));
            };
            let entries = self.pages.take(entries);
            if !entries.is_empty() {
                let bytes: usize = entries.iter().map(LogEntry::memory_bytes).sum();
                self.pages
                    .set_limit((PAGE_BYTES / (bytes / entries.len()).max(1)).clamp(1, PAGE_ENTRIES_MAX));
                self.listed.add_entries(entries.len());
                self.page = Page { entries, _memory: answer.memory };
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns the next bytes, and true if they are the last ones.
    async fn next_piece(&mut self) -> std::result::Result<(Vec<u8>, bool), ApiError> {
        self.listed.check()?;
        if self.at == self.page.entries.len() {
            self.turn_page().await?;
        }
        let is_last = self.page.entries.is_empty();
        if let Some(mut file) = self.file.take() {
            let page = std::mem::take(&mut self.page);
            let write = move |_: &_| match is_last {
                true => file.finish().map(|bytes| (bytes, None)),
                false => file.add(&table(&page.entries)).map(|bytes| (bytes, Some(file))),
            };
            let ((piece, file), _) = self.state.pool.run(write).await?;
            self.file = file;
            return Ok((piece, is_last));
        }
        let mut piece = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
        for entry in &self.page.entries[self.at..] {
            self.format.write(&mut piece, entry);
            self.at += 1;
            if piece.len() >= PIECE_BYTES {
                break;
            }
        }
        Ok((piece, is_last))
    }
}

impl QueryState {
    /// Begins a Parquet file of an answer.
    pub(crate) fn table_file(&self, has_lines: bool) -> std::result::Result<Box<dyn TableFile>, Error> {
        let files = self.files.as_ref().ok_or_else(|| Error::invalid("this server writes no Parquet"))?;
        files.begin(has_lines)
    }
}
