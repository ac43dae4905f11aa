//! Sends the past samples of a recording rule directly to an endpoint, without a WAL.

use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_http_client::settings::{CredentialSettings, TlsConfig, parse_url};
use skald_http_client::{Authorization, HttpClient, strip_userinfo};
use skald_model::Timestamp;
use skald_secret::SecretUrl;
use url::Url;

use super::proto::{TimeSeries, compress, protocol_headers};
use crate::endpoint::post;
use crate::evaluator::recorded_labels;
use crate::query_client::Sample;
use crate::rules::{Rule, RuleGroup};
use crate::schedule::MILLISECOND;

const TIMEOUT: Duration = Duration::from_secs(60);
/// As Prometheus sends by default.
const SAMPLES_PER_REQUEST: usize = 2000;

/// A remote write client for the results of recording rules at past times.
pub struct BackfillWriter {
    http: HttpClient,
    url: Url,
    authorization: Option<Authorization>,
}

impl BackfillWriter {
    /// Creates a client for `url`, which may have credentials. Errors call it `url_name`.
    ///
    /// # Errors
    /// Fails if the URL is invalid.
    pub fn new(url_name: &str, url: &SecretUrl) -> Result<Self> {
        let mut url = parse_url(url_name, url)?;
        let authorization = CredentialSettings::default().authorization(&url, TIMEOUT)?;
        strip_userinfo(&mut url);

        let no_proxy = SecretUrl::default();
        let http = HttpClient::from_settings(protocol_headers(), &TlsConfig::default(), &no_proxy, TIMEOUT)?;
        Ok(Self { http, url, authorization })
    }

    /// Sends what `rule` of `group` records for the `results` of its query, oldest first. Returns the number of samples.
    ///
    /// # Errors
    /// Fails at the first request that the endpoint does not accept.
    pub async fn write(
        &self,
        group: &RuleGroup,
        rule: &Rule,
        results: impl IntoIterator<Item = (Timestamp, Vec<Sample>)>,
    ) -> Result<usize> {
        let rule = rule.with_default_labels(&group.labels);
        let mut series = vec![];
        for (time, samples) in results {
            for Sample { labels, value } in samples {
                series.push(TimeSeries::new(&recorded_labels(&rule, &labels), time / MILLISECOND, value));
            }
        }

        for batch in series.chunks(SAMPLES_PER_REQUEST) {
            let response = post(&self.http, self.authorization.as_ref(), &self.url, compress(batch)?).await;
            response.context("failed to write samples to the remote write endpoint")?;
        }
        Ok(series.len())
    }
}
