//! The port for OTLP over gRPC: a second listener of the HTTP server that serves a single route.

use axum::Router;
use axum::routing::any_service;
use skald_api::push::otlp::GRPC_PATH;
use skald_runtime::http::{BindError, Server};
use skald_server_config::{self as config, OtlpPort};

/// The port that OpenTelemetry's gRPC exporters use by default.
const DEFAULT_PORT: u16 = 4317;

/// Binds the port, unless it is disabled.
///
/// # Errors
/// Fails if a port that the configuration names cannot be bound.
pub(super) async fn bind(config: &config::Server) -> Result<Option<Server>, BindError> {
    match config.otlp_grpc_listen_port {
        OtlpPort::Number(port) => bind_port(config, port).await.map(Some),
        // A server on another HTTP port is often one of several, which must not compete for the port.
        OtlpPort::Auto if config.http_listen_port == config::Server::default().http_listen_port => {
            let bound = bind_port(config, DEFAULT_PORT).await;
            if let Err(error) = &bound {
                tracing::warn!(%error, "serving OTLP/gRPC only on the HTTP port");
            }
            Ok(bound.ok())
        }
        OtlpPort::Auto | OtlpPort::Off => Ok(None),
    }
}

async fn bind_port(config: &config::Server, port: u16) -> Result<Server, BindError> {
    Server::bind("otlp", &config.http_listen_address, port, "server.otlp_grpc_listen_port").await
}

/// Returns a router that forwards only OTLP/gRPC to `api`. gRPC clients report its 404 for any other method
/// as `UNIMPLEMENTED`.
pub(super) fn router(api: Router) -> Router {
    Router::new().route(GRPC_PATH, any_service(api))
}
