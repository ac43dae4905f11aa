//! The HTTP client of the collector, the ruler and the command line.
//!
//! - [`HttpClient`] sends requests with TLS, and retries them according to a [`RetryPolicy`].
//! - [`Authorization`] supplies credentials. No [`Error`] contains them, even if a server echoes the request.
//! - [`settings`] has the Prometheus-style configuration types.
//! - [`lookup_srv`] discovers servers through DNS SRV records.
//!
//! The crate does not print, log or spawn tasks.
//!
//! ```
//! use skald_http_client::{Error, HttpClient, Request, RetryPolicy};
//!
//! async fn fetch_once(client: &HttpClient, request: &Request) -> Result<bytes::Bytes, Error> {
//!     client.fetch(request, &RetryPolicy::NO_RETRY, |_, _| {}).await
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod authorization;
mod client;
mod credentials;
mod dns;
mod proxy;
mod redaction;
mod retry;
pub mod settings;
#[cfg(test)]
mod test_client;

pub use authorization::{Authorization, AuthorizationError, OAuth2, SecretSource};
pub use client::{
    CONNECT_TIMEOUT, Error, HttpClient, HttpResponse, HttpSettings, Request, STATUS_INGESTION_BLOCKED,
    USER_AGENT, parse_error_body, transport_error,
};
pub use credentials::{authorization_header, basic_authorization, strip_userinfo};
pub use dns::{SrvRecord, lookup_srv};
pub use proxy::bypass_proxy_for_loopback;
pub use redaction::printable_host;
pub use retry::{RetryPolicy, is_retryable_status, retry_after};
