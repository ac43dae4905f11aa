//! `/api/v1/entries`: exports the entries of a log query as JSON Lines, text, CSV or Parquet.
//!
//! With `limit`, the response is one page and a cursor. Without it, all entries are streamed, with only one
//! page in memory at a time. With a baseline, only the entries that set the query's result apart from it are
//! exported.

pub(crate) mod format;
mod pagination;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderName, HeaderValue, header};
use skald_analysis::distinctive::Distinctive;
use skald_auth::Reauthenticator;
use skald_http::error::{ApiError, HandlerResult};
use skald_logql::ParseOptions;
use skald_logql::ast::Expr;
use skald_model::regex::RegexBudget;
use skald_model::{Error, LogEntry, Result, TimeRange, Timestamp};
use skald_rpc::frontend::{PARTIAL_RESULT_WARNING, QueryData, RangeQuery};
use skald_rpc::memory::QueryReservation;

use self::format::Format;
use self::pagination::{Cursor, Paginator};
use crate::handlers::analysis::{AnalysisRequest, invalid};
use crate::handlers::query::{QueryState, sanitize_tags, tags_from_headers};
use crate::request::active::ActiveQueryGuard;
use crate::request::limits::RequestLimits;
use crate::request::owner::Owner;
use crate::request::parse;
use crate::request::parse::Scope;
use crate::response::parquet::{ResultEncoder, to_rows};

/// Maximum value of the `limit` parameter.
const MAX_LIMIT: usize = 10_000;
/// Size of the first page when there is no limit. It is small to reduce the time to first byte.
const FIRST_PAGE_ENTRIES: usize = 500;
/// Later pages are sized to about this many bytes, up to [`MAX_PAGE_ENTRIES`] entries.
const TARGET_PAGE_BYTES: usize = 8 << 20;
const MAX_PAGE_ENTRIES: usize = 50_000;
/// Approximate size of each chunk of the response body.
const CHUNK_BYTES: usize = 64 << 10;

/// Carries the cursor for the next page.
const NEXT_CURSOR_HEADER: HeaderName = HeaderName::from_static("x-next-cursor");
/// Carries a reason why a comparison with a baseline is approximate.
const WARNING_HEADER: HeaderName = HeaderName::from_static("x-warning");

/// `GET` and `POST /api/v1/entries`
pub(crate) async fn entries(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, parts, params) = state.parse_request(request).await?;
    let now = state.clock.now();
    let format = Format::negotiate(&params, &parts.headers)?;
    let mut query = parse::range_query(&params, scope, now)?;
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
    // Download links cannot set headers, so tags may also be passed as a parameter.
    query.tags = match params.first("tags") {
        "" => tags_from_headers(&parts.headers),
        text => sanitize_tags(text),
    };
    if let Some(trailing) = trailing_range(&query.query) {
        query.start = query.start.max(query.end.saturating_sub(trailing));
    }
    let limits = RequestLimits::from_headers(&parts.headers, &state.config)?;
    limits.apply_to_range(&mut query, now)?;

    let owner = Owner::new(&query.tenant, &parts.extensions)?;
    let active_query = state.active.register_range("entries", owner, &query, now);
    let mut paginator = Paginator::new(query.clone());
    let cursor = params.first("cursor");
    if !cursor.is_empty() {
        paginator.seek(cursor.parse().map_err(ApiError::bad_request)?);
    }
    let has_baseline = ["baseline", "baseline_start", "baseline_end", "baseline_offset"]
        .iter()
        .any(|name| params.all(name).next().is_some());
    let distinctive = if has_baseline {
        let scope = Scope { tenant: query.tenant, policy: query.policy };
        let mut request = AnalysisRequest::new(state.clone(), scope, &parts, params)?;
        (request.now, request.analyzer.tags) = (now, query.tags);
        Some(active_query.run(Box::pin(compare(&request, &limits))).await?)
    } else {
        None
    };
    let encoder = match format {
        Format::Parquet => Some(state.parquet_encoder(true)?),
        _ => None,
    };
    let page = Page::default();
    let mut entry_stream = EntryStream {
        state,
        limits,
        paginator,
        distinctive,
        format,
        active_query,
        credentials: Reauthenticator::from_extensions(&parts.extensions),
        encoder,
        page,
        next_index: 0,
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
async fn compare(
    request: &AnalysisRequest,
    limits: &RequestLimits,
) -> std::result::Result<Distinctive, ApiError> {
    let selection = request.selection().await?;
    let baseline = request.baseline(&selection).await?;
    limits.with_timeout(Distinctive::new(&request.analyzer, &selection, &baseline)).await?.ok_or_else(|| {
        invalid("baseline", "the baseline is empty; check its query, 'baseline_start' and 'baseline_end'")
    })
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

/// Returns the trailing range of a log query in nanoseconds, such as the `5m` in `{app="a"} [5m]`.
fn trailing_range(query: &str) -> Option<i64> {
    if !query.trim_end().ends_with(']') {
        return None;
    }
    match skald_logql::parse_with_budget(query, ParseOptions::default(), &mut RegexBudget::for_inline()) {
        Ok(Expr::Log(log)) => log.range,
        // The frontend reports parse errors.
        _ => None,
    }
}

/// The state of a streaming response.
struct EntryStream {
    state: QueryState,
    limits: RequestLimits,
    paginator: Paginator,
    /// Set if the request has a baseline.
    distinctive: Option<Distinctive>,
    format: Format,
    active_query: ActiveQueryGuard,
    /// Checked before each page after the first.
    credentials: Reauthenticator,
    /// Set if the format is Parquet.
    encoder: Option<Box<dyn ResultEncoder>>,
    page: Page,
    /// Index of the next entry to send from `page`.
    next_index: usize,
}

/// A page of buffered entries.
#[derive(Default)]
struct Page {
    entries: Vec<LogEntry>,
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
        self.next_index = 0;
        while let Some(query) = self.paginator.next_query() {
            let request = read_page(&self.state, self.distinctive.as_mut(), query.clone());
            let mut page = self.active_query.run(self.limits.with_timeout(Box::pin(request))).await?;
            page.entries = self.paginator.advance(page.entries);
            if let Some(timestamp) = page.resume_at {
                self.paginator.seek(Cursor::before(timestamp));
            }
            if !page.entries.is_empty() {
                let bytes: usize = page.entries.iter().map(LogEntry::memory_bytes).sum();
                let entry_bytes = (bytes / page.entries.len()).max(1);
                self.paginator.set_limit((TARGET_PAGE_BYTES / entry_bytes).clamp(1, MAX_PAGE_ENTRIES));
                self.active_query.add_entries(page.entries.len());
                self.page = page;
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns the next chunk of the body, and whether it is the last one.
    async fn next_chunk(&mut self) -> std::result::Result<(Vec<u8>, bool), ApiError> {
        self.active_query.check_cancelled()?;
        if self.next_index == self.page.entries.len() {
            self.credentials.check().await?;
            self.fetch_page().await?;
        }
        let is_last = self.page.entries.is_empty();
        if let Some(mut encoder) = self.encoder.take() {
            let page = std::mem::take(&mut self.page);
            let write = move |_: &_| {
                if is_last {
                    encoder.finish().map(|bytes| (bytes, None))
                } else {
                    encoder.encode(&to_rows(&page.entries)).map(|bytes| (bytes, Some(encoder)))
                }
            };
            let ((chunk, encoder), _) = self.state.pool.run(write).await?;
            self.encoder = encoder;
            return Ok((chunk, is_last));
        }
        let mut chunk = Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
        for entry in &self.page.entries[self.next_index..] {
            self.format.write_entry(&mut chunk, entry);
            self.next_index += 1;
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
        }
        Ok((chunk, is_last))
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
        return Ok(Page { entries: page.entries, _reservation: None, resume_at: page.resume_at });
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
    Ok(Page { entries, _reservation: response.memory, resume_at: None })
}
