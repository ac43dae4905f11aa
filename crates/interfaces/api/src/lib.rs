//! Loki-compatible HTTP API: routing, push decoding and response encoding.
//!
//! This crate decodes pushes without copying lines, parses query parameters, and encodes responses in Loki's
//! formats. Errors use the status codes and messages that Loki clients expect.
//!
//! It does not store entries, evaluate queries or open sockets. Handlers call the services through traits,
//! most of them defined in `skald-rpc`. A query frontend hands the requests for other roles to `skald-cluster`.
//!
//! The entry point is [`router`](router::router), which builds an axum router from [`ApiDeps`]. [`routes`]
//! lists every route with its handler and the permission it requires. Dependencies point one way: from the routes to
//! `handlers` and [`push`], from those to `request`, and from that to `response` and `body`.
//!
//! ```no_run
//! use axum::body::Body;
//! use tower::ServiceExt as _;
//!
//! async fn is_ready(deps: skald_api::ApiDeps) -> Result<bool, Box<dyn std::error::Error>> {
//!     let request = http::Request::get("/ready").body(Body::empty())?;
//!     let response = skald_api::router(deps)?.oneshot(request).await?;
//!     Ok(response.status().is_success())
//! }
//! ```

mod body;
mod handlers;
mod headers;
mod health;
mod metrics;
pub mod push;
mod request;
mod response;
pub mod router;
pub mod routes;

pub use handlers::deletes::DeleteApi;
pub use handlers::status::{Flush, Node};
pub use handlers::{cluster, status};
pub use response::parquet::{ResultEncoder, ResultEncoderFactory};
pub use router::{ApiDeps, router};
pub use skald_http::config::{Config, HostCheck};
