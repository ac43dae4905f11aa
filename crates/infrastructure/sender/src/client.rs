//! Push client: sends batches over HTTP.

use std::time::Duration;

use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, StatusCode};
use skald_http_client::{Error, HttpClient, Request, RetryPolicy, STATUS_INGESTION_BLOCKED, transport_error};
use skald_model::push_report::PUSH_REPORT_MEDIA_TYPE;
use url::Url;

use crate::{EncodedBatch, PushResponse};

/// The path of Loki's push endpoint.
pub const PUSH_PATH: &str = "/loki/api/v1/push";

/// The rest of a longer response to a push is not read.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Pushes batches to one server.
#[derive(Clone, Debug)]
pub struct PushClient {
    /// The HTTP client, configured with the tenant and credentials.
    pub http: HttpClient,
    /// The URL of the push endpoint, including the path.
    pub url: Url,
    /// The retry policy for [`PushClient::push`].
    pub retry: RetryPolicy,
}

impl PushClient {
    /// Sends a batch, retrying until the server accepts or rejects it or the retries are exhausted.
    /// `on_retry` receives each retried error and the backoff delay.
    ///
    /// # Cancel safety
    /// If the future is dropped, the entries may or may not have been stored. Resending is safe, because the
    /// server deduplicates identical entries.
    pub async fn push(&self, batch: &EncodedBatch, on_retry: impl Fn(&Error, Duration)) -> Result<(), Error> {
        self.http.fetch(&self.request(batch, HeaderMap::new()), &self.retry, on_retry).await.map(drop)
    }

    /// Sends a batch without retrying, and asks for a push report. `headers` are per-request headers, such as
    /// the tenant and rotating credentials.
    pub async fn push_once(&self, batch: &EncodedBatch, mut headers: HeaderMap) -> PushResponse {
        headers.insert(ACCEPT, HeaderValue::from_static(PUSH_REPORT_MEDIA_TYPE));
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let request = self.request(batch, headers);

        self.send(&request).await.unwrap_or_else(|error| PushResponse::from_error(&error))
    }

    async fn send(&self, request: &Request) -> Result<PushResponse, Error> {
        let mut response = self.http.send(request).await?;

        let mut body = vec![];
        while body.len() < MAX_RESPONSE_BYTES {
            let chunk = response.chunk().await.map_err(|error| transport_error(&self.url, error))?;
            let Some(chunk) = chunk else { break };
            body.extend_from_slice(&chunk);
        }

        let mut response = PushResponse::new(response.status().as_u16(), response.headers(), &body);
        if response.failure().is_some() {
            response.message = self.http.redact(request, response.message);
        }
        Ok(response)
    }

    fn request(&self, batch: &EncodedBatch, mut headers: HeaderMap) -> Request {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        Request { method: Method::POST, url: self.url.clone(), headers, body: batch.body.clone() }
    }
}

/// Returns `true` if `status` rejects the content of the batch rather than the client.
pub fn is_batch_rejection(status: StatusCode) -> bool {
    matches!(status.as_u16(), STATUS_INGESTION_BLOCKED | 400 | 413 | 422)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use skald_http_client::HttpSettings;
    use skald_model::Labels;
    use skald_runtime::Backoff;
    use skald_runtime::tls::{Trust, client_config};
    use skald_testkit::http::{scripted_router, serve};

    use super::*;
    use crate::{Batch, Entry};

    const POLICY: RetryPolicy = RetryPolicy {
        max_retries: 3,
        backoff: Backoff { min: Duration::from_millis(1), max: Duration::from_millis(2) },
        waits_for_server: false,
    };

    fn client() -> HttpClient {
        let tls = client_config(Trust::SkipVerification, None).unwrap();
        let timeout = Duration::from_secs(60);
        HttpClient::new(HttpSettings { headers: http::HeaderMap::new(), tls, accept_gzip: true, timeout })
            .unwrap()
    }

    /// Pushes one entry to a server that responds with `statuses` in order, then with 200. Returns the
    /// outcome and the number of attempts.
    async fn push(statuses: &'static [u16]) -> (Result<(), Error>, usize) {
        let (router, calls) = scripted_router(statuses);
        let client = PushClient { http: client(), url: serve(router).await, retry: POLICY };
        let mut batch = Batch::default();
        let entry = Entry { timestamp: 1, line: "hello", metadata: &[] };
        batch.add(&Labels::from_pairs([("app", "x")]), entry);
        let outcome = client.push(&batch.encode().unwrap(), |_, _| {}).await;
        (outcome, calls.load(Ordering::SeqCst))
    }

    #[tokio::test]
    async fn retries_until_accepted() {
        assert!(matches!(push(&[503, 429]).await, (Ok(()), 3)));
    }

    #[tokio::test]
    async fn distinguishes_rejection_from_failure() {
        for statuses in [&[400][..], &[413], &[422], &[260], &[500, 400]] {
            let (outcome, attempts) = push(statuses).await;
            let last = statuses.last().copied();
            let Err(Error::Status { status, message: reason, .. }) = outcome else {
                panic!("{statuses:?}: {outcome:?}")
            };
            assert!(is_batch_rejection(status));
            assert_eq!((Some(status.as_u16()), reason.as_str(), attempts), (last, "not now", statuses.len()));
        }
        for (statuses, expected) in [(&[401][..], 1), (&[404], 1), (&[503; 9], 4)] {
            let (outcome, attempts) = push(statuses).await;
            let error = outcome.unwrap_err();
            assert!(!error.status().is_some_and(is_batch_rejection));
            assert_eq!((error.status().map(|s| s.as_u16()), attempts), (statuses.first().copied(), expected));
        }
    }

    #[tokio::test]
    async fn follows_only_redirects_that_keep_the_body() {
        for (status, expected) in [(StatusCode::FOUND, 302), (StatusCode::TEMPORARY_REDIRECT, 200)] {
            let router = axum::Router::new()
                .route("/x", axum::routing::any(move || async move { (status, [("Location", "/y")]) }))
                .route("/y", axum::routing::any(|| async { "ok" }));
            let client = PushClient { http: client(), url: serve(router).await, retry: POLICY };
            let response = client.push_once(&Batch::default().encode().unwrap(), HeaderMap::new()).await;
            assert_eq!(response.status, Some(expected));
        }
    }
}
