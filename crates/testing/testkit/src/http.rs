//! HTTP servers for the tests of clients.

#![expect(clippy::disallowed_methods, reason = "the server ends with the runtime of its test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use axum::routing::any;
use url::Url;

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
