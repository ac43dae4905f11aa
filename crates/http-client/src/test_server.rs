//! A scripted server and a client for it, for tests.

#![expect(clippy::disallowed_methods, reason = "the server ends with the runtime of its test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse as _;
use axum::routing::any;
use http::{HeaderMap, StatusCode};
use skald_runtime::Backoff;
use skald_runtime::tls::{Trust, client_config};
use url::Url;

use crate::{HttpClient, HttpSettings, RetryPolicy};

/// Retries three times, almost without waiting.
pub const POLICY: RetryPolicy = RetryPolicy {
    max_retries: 3,
    backoff: Backoff { min: Duration::from_millis(1), max: Duration::from_millis(2) },
    waits_for_server: false,
};

/// Returns a client without credentials.
pub fn client() -> HttpClient {
    let settings = HttpSettings {
        headers: HeaderMap::new(),
        tls: client_config(Trust::SkipVerification, None).expect("no file is read"),
        accept_gzip: true,
        timeout: Duration::from_secs(60),
    };
    HttpClient::new(settings).expect("the settings are valid")
}

/// Serves `router` on an ephemeral port and returns the URL of `/x`.
pub async fn serve(router: Router) -> Url {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
    let address = format!("http://{}/x", listener.local_addr().expect("the socket is bound"));
    tokio::spawn(async move { axum::serve(listener, router).await });
    address.parse().expect("the URL is valid")
}

/// Returns a router that responds with `statuses` in order and then with 200, and its request counter.
pub fn scripted_router(statuses: &'static [u16]) -> (Router, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let handler = any(move || async move {
        let attempt = counter.fetch_add(1, Ordering::SeqCst);
        let Some(status) = statuses.get(attempt) else { return "done".into_response() };
        let status = StatusCode::from_u16(*status).expect("the status is valid");
        (status, [("Retry-After", "0")], "not now\n").into_response()
    });
    (Router::new().route("/x", handler), calls)
}
