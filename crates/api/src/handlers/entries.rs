//! `/api/v1/entries`: exports the entries of a log query as JSON Lines, text, CSV or Parquet.
//!
//! With `limit`, the response is one page and a cursor. Without it, all entries are streamed, with only one
//! page in memory at a time. With a baseline, only the entries that set the query's result apart from it are
//! exported.

pub(crate) mod format;
mod pagination;

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderName, HeaderValue, header};
use skald_analysis::distinctive::Distinctive;
use skald_auth::Reauthenticator;
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_logql::ParseOptions;
use skald_logql::ast::Expr;
use skald_model::{Error, LogEntry, Result, TimeRange, Timestamp};
use skald_regex::RegexBudget;
use skald_rpc::frontend::{PARTIAL_RESULT_WARNING, QueryData, RangeQuery};
use skald_rpc::memory::QueryReservation;

use self::format::Format;
use self::pagination::{Cursor, Paginator};
use crate::handlers::analysis::AnalysisRequest;
use crate::handlers::query::{QueryState, apply_headers};
use crate::request::active::ActiveQueryGuard;
use crate::request::context::RequestContext;
use crate::request::limits::RequestLimits;
use crate::request::parse;
use crate::response::chunks::CHUNK_BYTES;
use crate::response::parquet::{self, ResultEncoder};
use crate::response::responder::{Cost, Responder};

/// Maximum value of the `limit` parameter.
const MAX_LIMIT: usize = 10_000;
/// Size of the first page when there is no limit. It is small to reduce the time to first byte.
const FIRST_PAGE_ENTRIES: usize = 500;
/// Later pages are sized to about this many bytes, up to [`MAX_PAGE_ENTRIES`] entries.
const TARGET_PAGE_BYTES: usize = 8 << 20;
const MAX_PAGE_ENTRIES: usize = 50_000;

/// Carries the cursor for the next page.
const NEXT_CURSOR_HEADER: HeaderName = HeaderName::from_static("x-next-cursor");
/// Carries a reason why a comparison with a baseline is approximate.
const WARNING_HEADER: HeaderName = HeaderName::from_static("x-warning");

/// `GET` and `POST /api/v1/entries`
pub(crate) async fn entries(state: QueryState, request: RequestContext) -> HandlerResult {
    let params = &request.params;
    let format = Format::negotiate(params, &request.parts.headers)?;
    let mut query = parse::range_query(&request.params, request.scope()?, request.now)?;
    if query.interval > 0 {
        return Err(ApiError::bad_request("interval is not supported by this endpoint"));
    }
    let has_limit = !params.first("limit").is_empty();
    if !has_limit {
        query.limit = FIRST_PAGE_ENTRIES;
    } else if query.limit > MAX_LIMIT {
        return Err(ApiError::bad_request(format!(
            "limit must not exceed {MAX_LIMIT}; omit it to stream all entries, or paginate with the cursor"
        )));
    }
    if let Some(trailing) = trailing_range(&request).await? {
        query.start = query.start.max(query.end.saturating_sub(trailing));
    }

    let mut paginator = Paginator::new(apply_headers(&request, query).await?);
    let cursor = params.first("cursor");
    if !cursor.is_empty() {
        paginator.seek(cursor.parse().map_err(ApiError::bad_request)?);
    }
    let has_baseline = ["baseline", "baseline_start", "baseline_end", "baseline_offset"]
        .iter()
        .any(|name| params.all(name).next().is_some());
    let distinctive = if has_baseline {
        Some(Box::pin(compare(&AnalysisRequest::new(&state, &request)?)).await?)
    } else {
        None
    };
    let encoder = match format {
        Format::Parquet => Some(state.parquet_encoder(true)?),
        _ => None,
    };

    let mut entry_stream = EntryStream {
        state,
        limits: request.limits.clone(),
        responder: request.responder().clone(),
        active_query: request.active_query()?,
        credentials: Reauthenticator::from_extensions(&request.parts.extensions),
        paginator,
        distinctive,
        format,
        encoder,
        page: Page::default(),
    };
    // Fetch the first page before sending headers, so that query errors still produce an error status.
    entry_stream.fetch_page().await?;
    let next_cursor = entry_stream.paginator.cursor().filter(|_| has_limit);
    if has_limit {
        entry_stream.paginator.finish();
    }
    Ok(respond(entry_stream, next_cursor))
}

/// Compares the request's selection with its baseline.
async fn compare(request: &AnalysisRequest<'_>) -> std::result::Result<Distinctive, ApiError> {
    let selection = request.selection().await?;
    let baseline = request.baseline(&selection).await?;
    request.limits.with_timeout(Distinctive::new(&request.analyzer, &selection, &baseline)).await?.ok_or_else(
        || invalid("baseline", "the baseline is empty; check its query, 'baseline_start' and 'baseline_end'"),
    )
}

/// Builds the streaming response. `next_cursor` is where the next page starts, if there is one.
fn respond(entry_stream: EntryStream, next_cursor: Option<Cursor>) -> Response {
    let format = entry_stream.format;
    let warnings = entry_stream.distinctive.iter().flat_map(|distinctive| &distinctive.warnings);
    let warnings: Vec<_> = warnings.filter_map(|warning| HeaderValue::from_str(warning).ok()).collect();
    let mut preamble = Vec::new();
    format.write_header(&mut preamble);
    let chunks = stream::try_unfold(Some(entry_stream), |entry_stream| async move {
        let Some(mut entry_stream) = entry_stream else { return Ok(None) };
        let (chunk, is_last) = entry_stream.next_chunk().await?;
        Ok::<_, ApiError>(Some((Bytes::from(chunk), (!is_last).then_some(entry_stream))))
    });
    let chunks = chunks.map(|chunk| chunk.map_err(|e| std::io::Error::other(e.message)));
    let mut response =
        Response::new(Body::from_stream(stream::iter([Ok(Bytes::from(preamble))]).chain(chunks)));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(format.content_type()));
    headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static(format.content_disposition()));
    let next_cursor = next_cursor.and_then(|cursor| HeaderValue::from_str(&cursor.to_string()).ok());
    headers.extend(next_cursor.map(|value| (NEXT_CURSOR_HEADER, value)));
    headers.extend(warnings.into_iter().map(|value| (WARNING_HEADER, value)));
    response
}

/// Returns the trailing range of the log query in nanoseconds, such as the `5m` in `{app="a"} [5m]`.
async fn trailing_range(request: &RequestContext) -> Result<Option<i64>> {
    let query = request.params.first("query").to_owned();
    if !query.trim_end().ends_with(']') {
        return Ok(None);
    }

    let parse = move |_: &_| {
        skald_logql::parse_with_budget(&query, ParseOptions::default(), &mut RegexBudget::for_inline())
    };
    Ok(match request.compute(parse).await? {
        Ok(Expr::Log(log)) => log.range,
        // The frontend reports parse errors.
        _ => None,
    })
}

/// The state of a streaming response.
struct EntryStream {
    state: QueryState,
    limits: RequestLimits,
    paginator: Paginator,
    /// Set if the request has a baseline.
    distinctive: Option<Distinctive>,
    format: Format,
    responder: Responder,
    active_query: Arc<ActiveQueryGuard>,
    /// Checked before each page after the first.
    credentials: Reauthenticator,
    /// Set if the format is Parquet.
    encoder: Option<Box<dyn ResultEncoder>>,
    page: Page,
}

/// A page of buffered entries.
#[derive(Default)]
struct Page {
    entries: Vec<LogEntry>,
    /// Index of the next entry to send.
    next_index: usize,
    /// Covers the encoding of a chunk.
    encoding_memory: Option<QueryReservation>,
    /// Holds the entries' query memory until the page is dropped.
    _reservation: Option<Arc<QueryReservation>>,
    /// Where to continue, if the page is short but not the last.
    resume_at: Option<Timestamp>,
}

impl EntryStream {
    /// Fetches the next non-empty page. Leaves the page empty when no entries remain.
    async fn fetch_page(&mut self) -> std::result::Result<(), ApiError> {
        // Release the current page's memory before fetching the next one.
        self.page = Page::default();
        while let Some(query) = self.paginator.next_query() {
            let request = read_page(&self.state, self.distinctive.as_mut(), query.clone());
            let mut page = self.limits.with_timeout(Box::pin(request)).await?;
            page.entries = self.paginator.advance(page.entries);
            if let Some(timestamp) = page.resume_at {
                self.paginator.seek(Cursor::before(timestamp));
            }
            if !page.entries.is_empty() {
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
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns the next chunk of the body, and whether it is the last one.
    async fn next_chunk(&mut self) -> std::result::Result<(Vec<u8>, bool), ApiError> {
        if self.page.next_index == self.page.entries.len() {
            self.credentials.check().await?;
            self.fetch_page().await?;
        }
        let is_last = self.page.entries.is_empty();

        let format = self.format;
        let mut page = std::mem::take(&mut self.page);
        let mut encoder = self.encoder.take();
        let encode = move || Ok((page.next_chunk(format, &mut encoder)?, page, encoder));
        let (chunk, page, encoder) = self.responder.encode(encode).await?;

        self.page = page;
        self.encoder = encoder;
        Ok((chunk, is_last))
    }
}

impl Page {
    /// Encodes the next entries. An empty page ends a Parquet file.
    fn next_chunk(
        &mut self,
        format: Format,
        encoder: &mut Option<Box<dyn ResultEncoder>>,
    ) -> Result<Vec<u8>> {
        let mut chunk = Vec::new();
        if format == Format::Parquet {
            let rows = parquet::first_row_group(&self.entries[self.next_index..]);
            self.next_index += rows.times.len();
            parquet::write_row_group(encoder, &rows, &mut chunk)?;
            return Ok(chunk);
        }

        while chunk.len() < CHUNK_BYTES
            && let Some(entry) = self.entries.get(self.next_index)
        {
            format.write_entry(&mut chunk, entry);
            self.next_index += 1;
        }
        Ok(chunk)
    }
}

/// Reads the entries of `query`, or only the `distinctive` ones.
async fn read_page(
    state: &QueryState,
    distinctive: Option<&mut Distinctive>,
    query: RangeQuery,
) -> Result<Page> {
    if let Some(distinctive) = distinctive {
        let page =
            distinctive.page(TimeRange::new(query.start, query.end), query.direction, query.limit).await?;
        return Ok(Page { entries: page.entries, resume_at: page.resume_at, ..Page::default() });
    }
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
