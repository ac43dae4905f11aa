//! `/api/v1/entries`: exports the entries of a log query as JSON Lines, text, CSV or Parquet.
//!
//! With `limit`, the response is one page and a cursor. Without it, all entries are streamed, with only one
//! page in memory at a time. Pages are sized by the bytes of the previous one. If lines get so much longer that a page
//! does not fit in memory, it is read again with fewer entries.

pub(crate) mod format;
mod pagination;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use skald_auth::Reauthenticator;
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_logql::ParseOptions;
use skald_logql::ast::Expr;
use skald_model::time::TimestampExt;
use skald_model::{Error, LogEntry, Result};
use skald_regex::RegexBudget;
use skald_rpc::frontend::{PARTIAL_RESULT_WARNING, QueryData, RangeQuery};
use skald_rpc::memory::{QueryReservation, is_memory_error};

use self::format::Format;
use self::pagination::{Cursor, Paginator};
use crate::handlers::query::{QueryState, apply_headers};
use crate::request::active::ActiveQueryGuard;
use crate::request::context::RequestContext;
use crate::request::limits::RequestLimits;
use crate::request::parse;
use crate::response::chunks::CHUNK_BYTES;
use crate::response::parquet::{self, ParquetFile};
use crate::response::responder::{Cost, Responder};

/// Maximum value of the `limit` parameter.
const MAX_LIMIT: usize = 10_000;
/// Size of the first page when there is no limit. It is small to reduce the time to first byte.
const FIRST_PAGE_ENTRIES: usize = 500;
/// Later pages are sized to about this many bytes, up to [`MAX_PAGE_ENTRIES`] entries.
const TARGET_PAGE_BYTES: usize = 8 << 20;
const MAX_PAGE_ENTRIES: usize = 50_000;
/// A page that does not fit in memory is divided by this factor.
const SHRINK_DIVISOR: usize = 8;

/// The parameters of `/api/v1/compare`. Ignoring them would export all entries to a client that expects a few.
const BASELINE_PARAMS: [&str; 4] = ["baseline", "baseline_start", "baseline_end", "baseline_offset"];

/// Carries the cursor for the next page.
const NEXT_CURSOR_HEADER: HeaderName = HeaderName::from_static("x-next-cursor");

/// `GET` and `POST /api/v1/entries`
pub(crate) async fn entries(state: QueryState, request: RequestContext) -> HandlerResult {
    refuse_baseline(&request)?;
    let format = Format::negotiate(&request.params, &request.parts.headers)?;
    let paginator = paginator(&request).await?;
    let parquet_file = match format {
        Format::Parquet => {
            let has_lines = true;
            Some(ParquetFile::new(state.parquet_encoder(has_lines)?))
        }
        _ => None,
    };

    let mut entry_stream = EntryStream {
        state,
        limits: request.limits.clone(),
        responder: request.responder().clone(),
        active_query: request.active_query()?,
        credentials: Reauthenticator::from_extensions(&request.parts.extensions),
        paginator,
        format,
        parquet_file,
        page: Page::default(),
    };
    // Fetch the first page before sending headers, so that query errors still produce an error status.
    entry_stream.fetch_page().await?;

    let mut next_cursor = None;
    if has_limit(&request) {
        next_cursor = entry_stream.paginator.cursor();
        entry_stream.paginator.finish();
    }
    Ok(respond(entry_stream, next_cursor))
}

fn refuse_baseline(request: &RequestContext) -> std::result::Result<(), ApiError> {
    match request.params.iter().find(|(name, _)| BASELINE_PARAMS.contains(name)) {
        Some((name, _)) => Err(invalid(
            name,
            "this endpoint no longer compares with a baseline; use /api/v1/compare for the differences, or \
             /api/v1/runs/diagnosis for the lines that explain a failure",
        )),
        None => Ok(()),
    }
}

fn has_limit(request: &RequestContext) -> bool {
    !request.params.first("limit").is_empty()
}

/// Parses the query, and positions it at the request's cursor.
async fn paginator(request: &RequestContext) -> std::result::Result<Paginator, ApiError> {
    let mut query = parse::range_query(&request.params, request.scope()?, request.now)?;
    if query.interval > 0 {
        return Err(ApiError::bad_request("interval is not supported by this endpoint"));
    }

    if !has_limit(request) {
        query.limit = FIRST_PAGE_ENTRIES;
    } else if query.limit > MAX_LIMIT {
        return Err(ApiError::bad_request(format!(
            "limit must not exceed {MAX_LIMIT}; omit it to stream all entries, or paginate with the cursor"
        )));
    }
    if let Some(trailing) = trailing_range(request).await? {
        query.start = query.start.max(query.end.minus(trailing));
    }

    let mut paginator = Paginator::new(apply_headers(request, query).await?);
    let cursor = request.params.first("cursor");
    if !cursor.is_empty() {
        paginator.seek(cursor.parse()?);
    }
    Ok(paginator)
}

/// Returns the trailing range of the log query, such as the `5m` in `{app="a"} [5m]`.
async fn trailing_range(request: &RequestContext) -> Result<Option<Duration>> {
    let query = request.params.first("query").to_owned();
    if !query.trim_end().ends_with(']') {
        return Ok(None);
    }

    let parsed = request.compute(move |_| {
        skald_logql::parse_with_budget(&query, ParseOptions::default(), &mut RegexBudget::for_inline())
    });
    match parsed.await? {
        Ok(Expr::Log(log)) => Ok(log.range),
        // The frontend reports parse errors.
        _ => Ok(None),
    }
}

/// Builds the streaming response. `next_cursor` is where the next page starts, if there is one.
fn respond(entry_stream: EntryStream, next_cursor: Option<Cursor>) -> Response {
    let format = entry_stream.format;
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(format.content_type()));
    headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static(format.content_disposition()));

    if let Some(cursor) = next_cursor
        && let Ok(value) = HeaderValue::from_str(&cursor.to_string())
    {
        headers.insert(NEXT_CURSOR_HEADER, value);
    }

    let mut response = Response::new(entry_stream.into_body());
    *response.headers_mut() = headers;
    response
}

/// The state of a streaming response.
struct EntryStream {
    state: QueryState,
    limits: RequestLimits,
    paginator: Paginator,
    format: Format,
    responder: Responder,
    active_query: Arc<ActiveQueryGuard>,
    /// Checked before each page after the first.
    credentials: Reauthenticator,
    /// Set if the format is Parquet.
    parquet_file: Option<ParquetFile>,
    page: Page,
}

/// A page of buffered entries.
#[derive(Default)]
struct Page {
    entries: Vec<LogEntry>,
    /// Index of the next entry to send.
    next_index: usize,
    /// Reserves the memory for encoding one chunk.
    encoding_memory: Option<QueryReservation>,
    /// Holds the entries' query memory until the page is dropped.
    _reservation: Option<Arc<QueryReservation>>,
}

/// A part of the response body.
struct Chunk {
    bytes: Bytes,
    is_last: bool,
}

impl EntryStream {
    fn into_body(self) -> Body {
        let mut preamble = Vec::new();
        self.format.write_header(&mut preamble);

        let chunks = stream::try_unfold(Some(self), |entry_stream| async move {
            let Some(mut entry_stream) = entry_stream else { return Ok(None) };
            let Chunk { bytes, is_last } = entry_stream.next_chunk().await?;
            let rest = if is_last { None } else { Some(entry_stream) };
            Ok(Some((bytes, rest)))
        });
        let chunks = chunks.map_err(|error: ApiError| std::io::Error::other(error.message));
        Body::from_stream(stream::iter([Ok(Bytes::from(preamble))]).chain(chunks))
    }

    /// Fetches the next non-empty page. Leaves the page empty when no entries remain.
    async fn fetch_page(&mut self) -> std::result::Result<(), ApiError> {
        // Release the current page's memory before fetching the next one.
        self.page = Page::default();

        while let Some(query) = self.paginator.next_query() {
            let limit = query.limit;
            let request = read_page(&self.state, query.clone());
            // Boxing keeps the large future of the query out of the futures of the callers.
            let fitting = Box::pin(request).map(|result| match result {
                Err(error) if limit > 1 && is_memory_error(&error) => Ok(None),
                result => result.map(Some),
            });
            let Some(mut page) = self.limits.with_timeout(fitting).await? else {
                self.paginator.set_limit(limit.div_ceil(SHRINK_DIVISOR));
                continue;
            };

            page.entries = self.paginator.advance(page.entries);
            if !page.entries.is_empty() {
                return self.start_page(page).await;
            }
        }
        Ok(())
    }

    /// Makes `page` the current one, and sizes the next from it.
    async fn start_page(&mut self, mut page: Page) -> std::result::Result<(), ApiError> {
        let bytes: usize = page.entries.iter().map(LogEntry::memory_bytes).sum();
        let entry_bytes = (bytes / page.entries.len()).max(1);
        self.paginator.set_limit((TARGET_PAGE_BYTES / entry_bytes).clamp(1, MAX_PAGE_ENTRIES));
        self.active_query.add_entries(page.entries.len());

        let cost = match self.format {
            Format::Parquet => parquet::entries_cost(&page.entries),
            _ => Cost { result_bytes: bytes, unreserved_bytes: 0 },
        };
        page.encoding_memory = Some(self.responder.reserve(cost).await?);
        self.page = page;
        Ok(())
    }

    async fn next_chunk(&mut self) -> std::result::Result<Chunk, ApiError> {
        if self.page.next_index == self.page.entries.len() {
            self.credentials.check().await?;
            self.fetch_page().await?;
        }
        let is_last = self.page.entries.is_empty();

        let format = self.format;
        let mut page = std::mem::take(&mut self.page);
        let mut parquet_file = self.parquet_file.take();
        // The pool's job owns the page and the file while it runs, and hands them back with the chunk.
        let encode = move || {
            let chunk = match &mut parquet_file {
                Some(file) => page.next_parquet_chunk(file)?,
                None => page.next_text_chunk(format),
            };
            Ok((chunk, page, parquet_file))
        };
        let (chunk, page, parquet_file) = self.responder.encode(encode).await?;

        self.page = page;
        self.parquet_file = parquet_file;
        Ok(Chunk { bytes: chunk.into(), is_last })
    }
}

impl Page {
    /// Encodes the next row group. Only the page after the last entry is empty, so it yields the footer.
    fn next_parquet_chunk(&mut self, file: &mut ParquetFile) -> Result<Vec<u8>> {
        let mut chunk = Vec::new();
        match parquet::first_row_group(&self.entries[self.next_index..]) {
            Some(rows) => {
                self.next_index += rows.times.len();
                file.write_row_group(&rows, &mut chunk)?;
            }
            None => file.write_footer(&mut chunk)?,
        }
        Ok(chunk)
    }

    /// Encodes the next entries in a `format` other than Parquet.
    fn next_text_chunk(&mut self, format: Format) -> Vec<u8> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(entry) = self.entries.get(self.next_index)
        {
            format.write_entry(&mut chunk, entry);
            self.next_index += 1;
        }
        chunk
    }
}

async fn read_page(state: &QueryState, query: RangeQuery) -> Result<Page> {
    let response = state.frontend.query_range(query).await?;
    // The output formats cannot carry warnings, and a finished response must be complete.
    if let Some(warning) = response.warnings.iter().find(|w| w.starts_with(PARTIAL_RESULT_WARNING)) {
        return Err(Error::unavailable(warning.clone()));
    }
    let QueryData::Streams(entries) = response.data else {
        return Err(Error::invalid(
            "metric queries are not supported by this endpoint; use /loki/api/v1/query_range",
        ));
    };
    Ok(Page { entries, _reservation: response.memory, ..Page::default() })
}
