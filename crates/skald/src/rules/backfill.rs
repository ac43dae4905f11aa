//! `skald rules backfill`: evaluates recording rules over a past time range and sends the samples by
//! Prometheus remote write.

use anyhow::{Context as _, Error, Result};
use http::Method;
use http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use skald_client::{Connection, Session, TimeFlags};
use skald_http_client::settings::{CredentialSettings, TlsConfig};
use skald_http_client::{Authorization, HttpClient, Request, RetryPolicy};
use skald_model::TimeRange;
use skald_ruler::{BackfillSeries, encode_remote_write};
use skald_secret::SecretUrl;
use url::Url;

use super::files::read_groups;
use super::queries::{HttpQueries, Series, parse_sample_value, series_labels};
use super::{DEFAULT_INTERVAL, RuleFiles};

/// Arguments of `skald rules backfill`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    files: RuleFiles,
    /// The remote write endpoint, for example http://prometheus:9090/api/v1/write. It must accept
    /// out-of-order samples; in Prometheus, set storage.tsdb.out_of_order_time_window
    #[arg(long, value_name = "URL")]
    to_url: SecretUrl,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    connection: Connection,
}

const MAX_STEPS_PER_QUERY: i64 = 1000;

pub(super) async fn run(args: &Args) -> Result<bool> {
    let session = Session::new(&args.connection)?;
    let range = args.times.range(session.now)?;
    let queries = HttpQueries::new(session);
    let remote_write = RemoteWriteClient::new(&args.to_url)?;
    let mut samples = 0;
    for (_, group) in read_groups(&args.files.files)? {
        let step = skald_model::time::nanos(group.interval.unwrap_or(DEFAULT_INTERVAL));
        // Evaluate at multiples of the interval, starting after `range.start`.
        let first = range.start - range.start.rem_euclid(step) + step;
        for rule in group.rules.iter().filter(|rule| !rule.is_alerting()) {
            let mut start = first;
            while start <= range.end {
                let end = range.end.min(start + (MAX_STEPS_PER_QUERY - 1) * step);
                let series = queries.series(&rule.expr, TimeRange::new(start, end), step).await;
                let series = series.with_context(|| format!("{}: {}", group.name, rule.record))?;
                let sample = |(secs, value): &(f64, String)| {
                    ((secs * 1000.0).round() as i64, parse_sample_value(value))
                };
                let record = |series: &Series| BackfillSeries {
                    labels: skald_ruler::recorded_labels(rule, &group.labels, &series_labels(series)),
                    samples: series.values.iter().map(sample).collect(),
                };
                let series: Vec<_> = series.iter().map(record).collect();
                samples += series.iter().map(|series| series.samples.len()).sum::<usize>();
                remote_write.send(&series).await?;
                start = end + step;
            }
        }
    }
    println!("{samples} samples written");
    Ok(true)
}

struct RemoteWriteClient {
    http: HttpClient,
    url: Url,
    /// Credentials taken from the URL.
    authorization: Option<Authorization>,
}

impl RemoteWriteClient {
    fn new(url: &SecretUrl) -> Result<Self> {
        let mut url = skald_http_client::settings::parse_url("--to-url", url).map_err(Error::msg)?;
        let timeout = std::time::Duration::from_secs(60);
        let headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf")),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        ]);
        let http = HttpClient::from_settings(headers, &TlsConfig::default(), &SecretUrl::default(), timeout)
            .map_err(Error::msg)?;
        let authorization = CredentialSettings::default().authorization(&url, timeout).map_err(Error::msg)?;
        let _ = url.set_username("").and_then(|()| url.set_password(None));
        Ok(Self { http, url, authorization })
    }

    async fn send(&self, series: &[BackfillSeries]) -> Result<()> {
        if series.is_empty() {
            return Ok(());
        }
        let mut headers = HeaderMap::new();
        if let Some(authorization) = &self.authorization {
            headers.insert(AUTHORIZATION, authorization.header().await?);
        }
        let body = encode_remote_write(series).map_err(Error::msg)?.into();
        let request = Request { method: Method::POST, url: self.url.clone(), headers, body };
        let response = self.http.fetch(&request, &RetryPolicy::NO_RETRY, |_, _| {}).await;
        response.map(drop).context("failed to write samples to the remote write endpoint")
    }
}
