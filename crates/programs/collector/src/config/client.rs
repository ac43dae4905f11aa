//! Configuration of the clients that push entries to Skald or Loki.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use skald_http_client::settings::{parse_url, tls_versions};
use skald_secret::{Secret, SecretUrl};
use url::Url;

use super::Period;
use super::defaults::with_defaults;
use super::http::with_http;

with_http! {
    /// One element of `clients`: a push endpoint and its batching and retry settings.
    pub(crate) struct ClientConfig {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String = String::new(),
        url: SecretUrl = SecretUrl::default(),
        #[serde(skip_serializing_if = "String::is_empty")]
        tenant_id: String = String::new(),
        /// The maximum time to wait before sending a batch that is not full.
        batchwait: Period = Period::seconds(1),
        /// The batch size that triggers a send, in bytes of lines and structured metadata.
        batchsize: u64 = 1 << 20,
        timeout: Period = Period::seconds(10),
        backoff_config: BackoffConfig = BackoffConfig::default(),
        drop_rate_limited_batches: bool = false,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        external_labels: BTreeMap<String, String> = BTreeMap::new(),
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, Secret> = BTreeMap::new(),
    }
}

impl ClientConfig {
    /// Checks the settings without reading any file. Returns the URL, or `None` if it is not set.
    pub(crate) fn validate(&self) -> Result<Option<Url>> {
        self.http().credentials.validate()?;
        tls_versions(&self.tls_config.min_version, &self.tls_config.max_version)?;
        if self.url.is_empty() {
            return Ok(None);
        }

        let url = parse_url("client URL", &self.url)?;
        if !matches!(url.scheme(), "http" | "https") {
            bail!("invalid client URL {}: expected http:// or https://", self.url);
        }
        Ok(Some(url))
    }
}

with_defaults! {
    /// Exponential backoff between retries of a push.
    pub(crate) struct BackoffConfig {
        min_period: Period = Period::millis(500),
        /// The default is far below Promtail's 5 minutes, so that sending resumes promptly after an outage.
        max_period: Period = Period::seconds(5),
        /// The maximum attempts per batch. The default, 0, retries forever while backpressure pauses reading.
        max_retries: u32 = 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_bad_url_and_conflicting_credentials() {
        for (yaml, expected) in [
            ("url: 'http://bad host:xx/'", "invalid client URL"),
            ("url: 'localhost:3100/push'", "expected http://"),
            ("{bearer_token: a, bearer_token_file: /b}", "bearer_token & bearer_token_file"),
            ("basic_auth: {password: a, password_file: /b}", "password & password_file"),
            ("{bearer_token: a, basic_auth: {username: b}}", "at most one of basic_auth"),
            ("tls_config: {min_version: SSL3}", "unknown TLS version"),
        ] {
            let error = skald_config::yaml::from_str::<ClientConfig>(yaml).unwrap().validate().unwrap_err();
            assert!(error.to_string().contains(expected), "{yaml}: {error}");
        }
    }
}
