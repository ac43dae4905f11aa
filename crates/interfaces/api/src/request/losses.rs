//! Tells a client that entries in the time range of its request may have been lost. See `docs/failures.md`.

use std::sync::Arc;

use axum::response::Response;
use skald_model::{TenantId, TimeRange};
use skald_rpc::QueryFrontend;

const WARNING_HEADER: &str = "x-skald-warning";

/// Finds the lost periods that concern one request.
#[derive(Clone)]
pub(crate) struct Losses {
    pub(super) frontend: Arc<dyn QueryFrontend>,
    pub(super) tenant: TenantId,
    pub(super) range: TimeRange,
}

impl Losses {
    /// Returns a warning for each period that is known by now. Call it after the entries were read.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.frontend.loss_warnings(&self.tenant, self.range)
    }
}

/// Adds the `warnings` that the header of `response` lacks.
pub(crate) fn with_warning_header(mut response: Response, warnings: &[String]) -> Response {
    let headers = response.headers_mut();
    for value in warnings.iter().filter_map(|warning| http::HeaderValue::from_bytes(warning.as_bytes()).ok())
    {
        if !headers.get_all(WARNING_HEADER).iter().any(|present| *present == value) {
            headers.append(WARNING_HEADER, value);
        }
    }
    response
}
