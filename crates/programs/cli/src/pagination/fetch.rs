//! Requests the pages that a [`Pager`] plans.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::Method;
use skald_http_client::Error;
use tokio::time::Instant;

use super::{PageRefusal, PageRequest, Pager};
use crate::http::{Client, RetryMode, categorize_labels_header};
use crate::response::{Entry, parse_entries};

/// A request of a [`Pager`] and the raw response to it.
pub(crate) struct FetchedPage {
    pub(crate) request: PageRequest,
    pub(crate) body: Bytes,
    /// How long the server took, including any retries.
    pub(crate) elapsed: Duration,
}

/// Returns the entries of the next page of a log query and advances the pager, or returns `None` after the last page.
pub(crate) async fn fetch_next_entries(
    client: &Client,
    pager: &mut Pager,
    query: &str,
    mode: RetryMode,
) -> Result<Option<Vec<Entry>>> {
    let Some(page) = fetch_next_page(client, pager, query, &[], mode).await? else { return Ok(None) };
    Ok(Some(pager.accept(page.request, parse_entries(&page.body)?)))
}

/// Requests the pager's next page and returns the raw body, or `None` after the last page. If the request
/// exceeds the server's entry limit, retries with that limit, and if the entries are too large, with fewer.
pub(crate) async fn fetch_next_page(
    client: &Client,
    pager: &mut Pager,
    query: &str,
    extra_parameters: &[(&str, String)],
    mode: RetryMode,
) -> Result<Option<FetchedPage>> {
    let path = "/loki/api/v1/query_range";
    let started = Instant::now();
    while let Some(page) = pager.next_request()? {
        let mut parameters = page.to_parameters(query, pager.direction());
        parameters.extend_from_slice(extra_parameters);
        let headers = categorize_labels_header();

        match client.send(Method::GET, path, &parameters, headers, Bytes::new(), mode).await {
            Ok(body) => {
                pager.record_response_size(body.len());
                return Ok(Some(FetchedPage { request: page, body, elapsed: started.elapsed() }));
            }
            Err(error) => shrink_refused_page(pager, page, query, error)?,
        }
    }
    Ok(None)
}

/// Makes the pager request fewer entries. Returns `error` if that cannot help.
fn shrink_refused_page(pager: &mut Pager, page: PageRequest, query: &str, error: Error) -> Result<(), Error> {
    let Error::Status { message, .. } = &error else { return Err(error) };

    let has_shrunk = match PageRefusal::from_message(message) {
        Some(PageRefusal::EntryLimit(limit)) => pager.lower_server_limit(limit),
        Some(PageRefusal::MemoryLimit) => {
            let is_metric_query = matches!(skald_logql::parse(query), Ok(skald_logql::Expr::Metric(_)));
            !is_metric_query && pager.shrink_page(page)
        }
        None => false,
    };
    if has_shrunk { Ok(()) } else { Err(error) }
}
