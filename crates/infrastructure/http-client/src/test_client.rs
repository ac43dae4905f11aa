//! A client for the tests of this crate.

use std::time::Duration;

use http::HeaderMap;
use skald_runtime::Backoff;
use skald_runtime::tls::{Trust, client_config};

use crate::{HttpClient, HttpSettings, RetryPolicy};

/// Retries three times, almost without waiting.
pub(crate) const POLICY: RetryPolicy = RetryPolicy {
    max_retries: 3,
    backoff: Backoff { min: Duration::from_millis(1), max: Duration::from_millis(2) },
    waits_for_server: false,
};

/// Returns a client without credentials.
pub(crate) fn client() -> HttpClient {
    let settings = HttpSettings {
        headers: HeaderMap::new(),
        tls: client_config(Trust::SkipVerification, None).expect("no file is read"),
        accept_gzip: true,
        timeout: Duration::from_secs(60),
    };
    HttpClient::new(settings).expect("the settings are valid")
}
