//! `skald rules backfill`: evaluates recording rules over a past time range and sends the samples by
//! Prometheus remote write.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use http::Method;
use http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use skald_cli::{Connection, Session, TimeFlags};
use skald_http_client::settings::{CredentialSettings, TlsConfig};
use skald_http_client::{Authorization, HttpClient, Request, RetryPolicy};
use skald_model::TimeRange;
use skald_model::time::nanos;
use skald_ruler::rules::{Rule, RuleGroup};
use skald_ruler::{BackfillSeries, encode_remote_write};
use skald_secret::SecretUrl;
use url::Url;

use super::files::read_groups;
use super::queries::{HttpQueries, Series};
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
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let session = Session::new(&args.connection)?;
    let backfill = Backfill {
        range: args.times.range(session.now)?,
        queries: HttpQueries::new(session),
        remote_write: RemoteWriteClient::new(&args.to_url)?,
    };

    let mut samples = 0;
    for group in read_groups(&args.files.files)? {
        for rule in group.rules.iter().filter(|rule| !rule.is_alerting()) {
            samples += backfill.write_rule(&group, rule).await?;
        }
    }

    outln!("{samples} samples written");
    if samples == 0 {
        skald_cli::write_stderr(super::NO_RESULT_TIP);
    }
    Ok(ExitCode::SUCCESS)
}

struct Backfill {
    range: TimeRange,
    queries: HttpQueries,
    remote_write: RemoteWriteClient,
}

impl Backfill {
    /// Evaluates `rule` at the multiples of its interval after the start of the range. Returns the number of
    /// samples written.
    async fn write_rule(&self, group: &RuleGroup, rule: &Rule) -> Result<usize> {
        let step = group.interval.unwrap_or(DEFAULT_INTERVAL);
        let step_nanos = nanos(step);
        let mut start = self.range.start - self.range.start.rem_euclid(step_nanos) + step_nanos;

        let mut samples = 0;
        while start <= self.range.end {
            let end = self.range.end.min(start + (MAX_STEPS_PER_QUERY - 1) * step_nanos);
            let result = self
                .queries
                .series(&rule.expr, TimeRange::new(start, end), step)
                .await
                .with_context(|| format!("{}: {}", group.name, rule.record))?;

            let recorded: Vec<_> = result.iter().map(|series| record(group, rule, series)).collect();
            self.remote_write.send(&recorded).await?;

            samples += recorded.iter().map(|series| series.samples.len()).sum::<usize>();
            start = end + step_nanos;
        }
        Ok(samples)
    }
}

/// Converts a series of the result of `rule` to the series that the rule records.
fn record(group: &RuleGroup, rule: &Rule, series: &Series) -> BackfillSeries {
    BackfillSeries {
        labels: skald_ruler::recorded_labels(rule, &group.labels, &series.labels()),
        samples: series.values.iter().map(|point| (point.unix_millis(), point.value())).collect(),
    }
}

struct RemoteWriteClient {
    http: HttpClient,
    url: Url,
    /// Credentials taken from the URL.
    authorization: Option<Authorization>,
}

impl RemoteWriteClient {
    fn new(url: &SecretUrl) -> Result<Self> {
        let mut url = skald_http_client::settings::parse_url("--to-url", url)?;

        let headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf")),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        ]);
        let http =
            HttpClient::from_settings(headers, &TlsConfig::default(), &SecretUrl::default(), WRITE_TIMEOUT)?;

        let authorization = CredentialSettings::default().authorization(&url, WRITE_TIMEOUT)?;
        // These fail only for a URL that cannot have credentials.
        let _ = url.set_username("");
        let _ = url.set_password(None);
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

        let body = encode_remote_write(series)?.into();
        let request = Request { method: Method::POST, url: self.url.clone(), headers, body };
        let response = self.http.fetch(&request, &RetryPolicy::NO_RETRY, |_, _| {}).await;
        response.context("failed to write samples to the remote write endpoint")?;
        Ok(())
    }
}
