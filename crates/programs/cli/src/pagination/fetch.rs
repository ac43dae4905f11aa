//! Requests the pages that a [`Pager`] plans.

use anyhow::Result;
use skald_http_client::Error;

use super::{PageRefusal, PageRequest, Pager};
use crate::http::{Client, RetryMode, categorize_labels_header};

/// A request of a [`Pager`] and the raw response to it.
pub(crate) struct FetchedPage {
    pub(crate) request: PageRequest,
    pub(crate) body: bytes::Bytes,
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
    while let Some(page) = pager.next_request()? {
        let mut parameters = page.to_parameters(query, pager.direction());
        parameters.extend_from_slice(extra_parameters);
        let headers = categorize_labels_header();

        match client.get_with_headers("/loki/api/v1/query_range", &parameters, headers, mode).await {
            Ok(body) => {
                pager.record_response_size(body.len());
                return Ok(Some(FetchedPage { request: page, body }));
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
