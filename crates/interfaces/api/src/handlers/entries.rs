//! `/api/v1/entries`: exports the entries of a log query as JSON Lines, text, CSV or Parquet.
//!
//! With `limit`, the response is one page and a cursor. Without it, all entries are streamed, with only one
//! page in memory at a time.

pub(crate) mod format;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use skald_analysis::pager::Cursor;
use skald_analysis::{Page, Pager, Selection};
use skald_auth::Reauthenticator;
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_logql::Dialect;
use skald_logql::ast::Expr;
use skald_model::time::TimestampExt;
use skald_model::{Error, Result, TimeRange};
use skald_regex::RegexBudget;
use skald_rpc::frontend::PARTIAL_RESULT_WARNING;
use skald_rpc::memory::QueryReservation;

use self::format::Format;
use crate::handlers::analysis::AnalysisRequest;
use crate::handlers::query::{QueryState, apply_headers};
use crate::request::active::ActiveQueryGuard;
use crate::request::context::RequestContext;
use crate::request::limits::RequestLimits;
use crate::request::losses::{Losses, with_warning_header};
use crate::request::parse;
use crate::response::chunks::CHUNK_BYTES;
use crate::response::parquet::{self, ParquetFile};
use crate::response::responder::{Cost, Responder};

/// Maximum value of the `limit` parameter.
const MAX_LIMIT: usize = 10_000;
/// Size of the first page when there is no limit. It is small to reduce the time to first byte.
const FIRST_PAGE_ENTRIES: usize = 500;
/// A page may exceed its limit by this many entries in order to end on a timestamp boundary.
const MAX_EXTRA_TIES: usize = 1000;

/// The parameters of `/api/v1/compare`. Ignoring them would export all entries to a client that expects a few.
const BASELINE_PARAMS: [&str; 4] = ["baseline", "baseline_start", "baseline_end", "baseline_offset"];

/// Carries the cursor for the next page.
const NEXT_CURSOR_HEADER: HeaderName = HeaderName::from_static("x-next-cursor");

/// `GET` and `POST /api/v1/entries`
pub(crate) async fn entries(state: QueryState, request: RequestContext) -> HandlerResult {
    refuse_baseline(&request)?;
    let format = Format::negotiate(&request.params, &request.parts.headers)?;
    let (pager, limit) = pager(&state, &request).await?;
    let parquet_file = match format {
        Format::Parquet => {
            let has_lines = true;
            Some(ParquetFile::new(state.parquet_encoder(has_lines)?))
        }
        _ => None,
    };

    let losses = request.losses()?;
    let mut entry_stream = EntryStream {
        known_losses: losses.warnings(),
        losses,
        limits: request.limits.clone(),
        responder: request.responder().clone(),
        active_query: request.active_query()?,
        credentials: Reauthenticator::from_extensions(&request.parts.extensions),
        pager: Some(pager),
        format,
        parquet_file,
        output: Output::default(),
    };
    // Fetch the first page before sending headers, so that query errors still produce an error status.
    entry_stream.fetch_page(limit).await?;

    let next_cursor = entry_stream.pager.take_if(|_| has_limit(&request)).and_then(|pager| pager.cursor());
    let limits = request.shared.limits.for_query(&request.scope()?.tenant);
    let warning = limits.levels_warning_for(request.params.first("query"));
    Ok(with_warning_header(respond(entry_stream, next_cursor), warning.as_slice()))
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

/// Parses the query, and positions it at the request's cursor. Also returns the limit of the first page.
async fn pager(
    state: &QueryState,
    request: &RequestContext,
) -> std::result::Result<(Pager, usize), ApiError> {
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

    let query = apply_headers(request, query).await?;
    // If start equals end, select that single timestamp.
    let range = TimeRange::new(query.start, query.end.max(query.start.saturating_add(1)));
    let analyzer = AnalysisRequest::new(state, request)?.analyzer;
    let mut pager = Pager::new(&analyzer, Selection { query: query.query, range }, query.direction)
        .with_max_extra_ties(MAX_EXTRA_TIES);

    let cursor = request.params.first("cursor");
    if !cursor.is_empty() {
        pager.seek(cursor.parse()?);
    }
    Ok((pager, query.limit))
}

/// Returns the trailing range of the log query, such as the `5m` in `{app="a"} [5m]`.
async fn trailing_range(request: &RequestContext) -> Result<Option<Duration>> {
    let query = request.params.first("query").to_owned();
    if !query.trim_end().ends_with(']') {
        return Ok(None);
    }

    let parsed = request.compute(move |_| {
        skald_logql::parse_with_budget(&query, Dialect::Extended, &mut RegexBudget::for_inline())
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
    losses: Losses,
    /// The warnings that are sure to be in the response's header.
    known_losses: Vec<String>,
    limits: RequestLimits,
    /// `None` if the response ends with the current page.
    pager: Option<Pager>,
    format: Format,
    responder: Responder,
    active_query: Arc<ActiveQueryGuard>,
    /// Checked before each page after the first.
    credentials: Reauthenticator,
    /// Set if the format is Parquet.
    parquet_file: Option<ParquetFile>,
    output: Output,
}

/// The page that is being sent.
#[derive(Default)]
struct Output {
    entries: Page,
    /// Index of the next entry to send.
    next_index: usize,
    /// Reserves the memory for encoding one chunk.
    _encoding_memory: Option<QueryReservation>,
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

    /// Fetches the next page. Leaves the output empty when no entries remain.
    async fn fetch_page(&mut self, limit: usize) -> std::result::Result<(), ApiError> {
        // Release the current page's memory before fetching the next one.
        self.output = Output::default();
        let Some(pager) = &mut self.pager else { return Ok(()) };

        // Boxing keeps the large future of the query out of the futures of the callers.
        let entries = self.limits.with_timeout(Box::pin(pager.next(limit))).await?;
        // The output formats cannot carry warnings, and a finished response must be complete.
        let partial = entries.warnings.iter().find(|w| w.starts_with(PARTIAL_RESULT_WARNING));
        let new_loss =
            self.losses.warnings().into_iter().find(|warning| !self.known_losses.contains(warning));
        if let Some(warning) = partial.cloned().or(new_loss) {
            return Err(Error::unavailable(warning).into());
        }
        if entries.is_empty() {
            return Ok(());
        }
        self.active_query.add_entries(entries.len());

        let cost = match self.format {
            Format::Parquet => parquet::entries_cost(&entries),
            _ => Cost { result_bytes: entries.bytes(), unreserved_bytes: 0 },
        };
        let encoding_memory = self.responder.reserve(cost).await?;
        self.output = Output { entries, next_index: 0, _encoding_memory: Some(encoding_memory) };
        Ok(())
    }

    async fn next_chunk(&mut self) -> std::result::Result<Chunk, ApiError> {
        if self.output.next_index == self.output.entries.len() {
            self.credentials.check().await?;
            self.fetch_page(usize::MAX).await?;
        }
        let is_last = self.output.entries.is_empty();

        let format = self.format;
        let mut page = std::mem::take(&mut self.output);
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

        self.output = page;
        self.parquet_file = parquet_file;
        Ok(Chunk { bytes: chunk.into(), is_last })
    }
}

impl Output {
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
