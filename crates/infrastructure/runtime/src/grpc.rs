//! Serves gRPC on the HTTP server in [`crate::http`].

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use tonic::service::Routes;
use tracing::Instrument as _;

/// Loki's default gRPC port.
pub const DEFAULT_PORT: u16 = 9095;

/// Maximum size of the headers or trailers of a call, in both directions. Larger than the usual HTTP/2 limit
/// because they carry error messages.
pub const MAX_HEADER_BYTES: u32 = 1 << 20;

/// Message size limits of a gRPC server or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageLimits {
    /// Maximum size of a received message, in bytes.
    pub receive: usize,
    /// Maximum size of a sent message, in bytes.
    pub send: usize,
}

impl Default for MessageLimits {
    /// 100 MiB in both directions. Loki defaults to 4 MiB, which large installations usually raise.
    fn default() -> Self {
        Self { receive: 100 << 20, send: 100 << 20 }
    }
}

/// Converts `routes` into a router for [`crate::http::Server::serve`]. Each call has its own tracing span.
pub fn router(routes: Routes) -> Router {
    routes.prepare().into_axum_router().layer(from_fn(trace_call))
}

async fn trace_call(request: Request, next: Next) -> Response {
    let span = tracing::info_span!("call", method = request.uri().path());
    next.run(request).instrument(span).await
}
