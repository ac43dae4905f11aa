//! Remote write client: tails a tenant's WAL and sends its samples to one endpoint, in order, at least once.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use prometheus::IntCounter;
use prost::Message as _;
use skald_http_client::settings::{CredentialSettings, parse_headers, parse_url};
use skald_http_client::{Authorization, Error, HttpClient, strip_userinfo};
use skald_relabel::{Relabeling, TargetLabels};
use skald_runtime::{Backoff, LogThrottle};
use skald_secret::SecretUrl;
use url::Url;

use super::failures::Step;
use super::proto::{Label, TimeSeries, WriteRequest, compress, protocol_headers};
use super::wal::{Position, Records, Wal};
use crate::config::{QueueConfig, WriteClientConfig};
use crate::endpoint::{ORG_ID, org_id, post, request_error};
use crate::memory::{Account, Reservation};
use crate::metrics::WriteMetrics;

/// Maximum bytes of WAL records that are read and decoded at once.
const MAX_READ_BYTES: usize = 256 << 10;
/// The memory for decoding and sending records, as a multiple of their size.
const DECODED_SIZE_FACTOR: usize = 12;
/// The minimum delay before a failed read of the WAL is retried.
const MIN_READ_BACKOFF: Duration = Duration::from_secs(1);

/// Phrases in which Prometheus rejects old or duplicate samples.
const OUT_OF_ORDER_PHRASES: [&str; 4] = ["out of order", "duplicate sample", "out of bounds", "too old"];

/// Sends one tenant's samples to one remote write endpoint.
pub(crate) struct WriteClient {
    name: String,
    url: Url,
    http: HttpClient,
    authorization: Option<Authorization>,
    relabeling: Option<Relabeling>,
    queue: QueueConfig,
    sent: IntCounter,
    failed: IntCounter,
    retried: IntCounter,
    dropped: IntCounter,
    step: Step,
    error_throttle: LogThrottle,
    /// Persists `position` across restarts.
    position_file: PathBuf,
    position: Mutex<Position>,
}

impl WriteClient {
    /// Creates a client that resumes from the WAL position in `position_file`.
    ///
    /// # Errors
    /// Fails if `config` is invalid.
    pub(super) fn new(
        name: &str,
        config: &WriteClientConfig,
        tenant: &str,
        add_org_id_header: bool,
        position_file: PathBuf,
        step: Step,
        metrics: &WriteMetrics,
    ) -> anyhow::Result<Self> {
        let mut url = parse_url("url", &config.url)?;
        let credentials = CredentialSettings {
            basic_auth: config.basic_auth.as_ref(),
            authorization: config.authorization.as_ref(),
            oauth2: config.oauth2.as_ref(),
            ..CredentialSettings::default()
        };
        let authorization = credentials.authorization(&url, config.remote_timeout)?;
        strip_userinfo(&mut url);

        let mut headers = protocol_headers();
        if add_org_id_header {
            headers.insert(ORG_ID, org_id(tenant)?);
        }
        headers.extend(parse_headers(&config.headers)?);
        let http =
            HttpClient::from_settings(headers, &config.tls_config, &config.proxy_url, config.remote_timeout)?;

        let relabeling = match config.write_relabel_configs.as_slice() {
            [] => None,
            rules => Some(Relabeling::compile(rules)?),
        };

        let display_name = if config.name.is_empty() { name } else { &config.name };
        let remote_name = format!("{tenant}-rw-{display_name}");
        let redacted_url = SecretUrl::new(url.as_str()).to_string();
        let labels = [remote_name.as_str(), tenant, redacted_url.as_str()];

        Ok(Self {
            sent: metrics.sent.with_label_values(&labels),
            failed: metrics.failed.with_label_values(&labels),
            retried: metrics.retried.with_label_values(&labels),
            dropped: metrics.dropped.with_label_values(&labels),
            step,
            error_throttle: LogThrottle::default(),
            name: name.to_owned(),
            http,
            authorization,
            relabeling,
            queue: config.queue_config.clone(),
            position: Mutex::new(load_position(&position_file)),
            position_file,
            url,
        })
    }

    /// Returns the WAL position up to which samples have been sent.
    pub(crate) fn position(&self) -> Position {
        *self.position.lock()
    }

    /// Counts samples that were truncated from the WAL before this client sent them.
    pub(crate) fn record_dropped(&self, samples: usize) {
        self.dropped.inc_by(samples as u64);
    }

    /// Tails the WAL until the future is dropped. Cancellation is safe: in-flight samples are sent again.
    /// While `memory` is exhausted, samples stay in the WAL.
    pub(crate) async fn run(&self, wal: Arc<Wal>, memory: Account) {
        let mut end = wal.subscribe();
        if self.position() > *end.borrow() {
            // The WAL directory was wiped, so the saved position is invalid.
            *self.position.lock() = Position::default();
        }

        loop {
            let from = self.position();
            if *end.borrow_and_update() <= from {
                if end.changed().await.is_err() {
                    return;
                }
                // Wait for more samples to fill the batch.
                tokio::time::sleep(self.queue.batch_send_deadline).await;
            }

            let reservation = memory.reservation();
            let records = match read_records(wal.clone(), from, &reservation).await {
                Ok(records) => records,
                Err(error) => {
                    let error = error.to_string();
                    tracing::error!(client = self.name, error, "failed to read ruler WAL");
                    self.step.fail(&error);
                    tokio::time::sleep(self.queue.max_backoff.max(MIN_READ_BACKOFF)).await;
                    continue;
                }
            };
            self.send_records(&records.payloads).await;
            self.advance(records.next).await;

            if records.next == from {
                // No progress although the WAL has more data: the rest of the segment is corrupt. Wait for
                // the next append.
                end.mark_unchanged();
                if end.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    async fn advance(&self, next: Position) {
        *self.position.lock() = next;
        let file = self.position_file.clone();
        if let Ok(Err(error)) = skald_runtime::blocking(move || save_position(&file, next)).await {
            tracing::warn!(client = self.name, %error, "failed to save WAL position, samples may be resent");
        }
    }

    async fn send_records(&self, payloads: &[u8]) {
        let mut series = match WriteRequest::decode(payloads) {
            Ok(request) => request.series,
            Err(error) => {
                tracing::error!(client = self.name, %error, "skipping corrupt ruler WAL records");
                return;
            }
        };

        if let Some(relabeling) = &self.relabeling {
            series = series.into_iter().filter_map(|series| relabel(relabeling, series)).collect();
        }
        for batch in series.chunks(self.queue.max_samples_per_send.max(1)) {
            self.send_batch(batch).await;
        }
    }

    /// Sends one batch.
    ///
    /// A ruler that restarts after a crash repeats up to a minute of evaluations, so a batch can mix new
    /// samples with old ones that the endpoint already has. Prometheus rejects the entire request if any
    /// sample is out of order. In that case, the client sends each timestamp in a request of its own, so that
    /// the new samples are still accepted.
    async fn send_batch(&self, series: &[TimeSeries]) {
        let Err(error) = self.send_with_retries(series).await else { return };

        let by_timestamp: Vec<_> =
            series.chunk_by(|a, b| a.first_timestamp() == b.first_timestamp()).collect();
        if by_timestamp.len() == 1 || !is_out_of_order(&error) {
            return self.record_rejected(series.len(), &error);
        }

        for batch in by_timestamp {
            if let Err(error) = self.send_with_retries(batch).await {
                self.record_rejected(batch.len(), &error);
            }
        }
    }

    /// Counts and logs rejected samples. The `sent` counter includes them, because it counts all samples that
    /// the client has finished sending.
    fn record_rejected(&self, samples: usize, error: &Error) {
        self.sent.inc_by(samples as u64);
        self.failed.inc_by(samples as u64);
        if let Some(repeats) = self.error_throttle.record() {
            tracing::error!(client = self.name, samples, %error, repeats, "remote write rejected, dropping samples");
        }
    }

    /// Sends one request, retrying transient errors indefinitely with backoff.
    ///
    /// # Errors
    /// Fails on a non-retryable error.
    async fn send_with_retries(&self, series: &[TimeSeries]) -> Result<(), Error> {
        let samples = series.len() as u64;
        let body = compress(series).map_err(|e| request_error(&self.url, &e))?;

        let backoff = Backoff { min: self.queue.min_backoff, max: self.queue.max_backoff };
        let mut failures = 0;
        loop {
            let Err(error) = post(&self.http, self.authorization.as_ref(), &self.url, body.clone()).await
            else {
                self.sent.inc_by(samples);
                self.step.succeed();
                return Ok(());
            };
            self.step.fail(&error);
            failures += 1;
            if !self.is_retryable(&error) {
                return Err(error);
            }

            self.retried.inc_by(samples);
            if failures == 1 {
                tracing::warn!(client = self.name, %error, "remote write failed, retrying");
            }
            let delay = backoff.delay(failures).max(error.retry_after().unwrap_or_default());
            tokio::time::sleep(delay).await;
        }
    }

    fn is_retryable(&self, error: &Error) -> bool {
        match error.status() {
            Some(StatusCode::TOO_MANY_REQUESTS) => self.queue.retry_on_http_429,
            Some(status) => status.is_server_error(),
            None => true,
        }
    }
}

/// Returns `true` if an endpoint rejected a request because some samples are old or duplicates. The others may be acceptable.
fn is_out_of_order(error: &Error) -> bool {
    let Error::Status { message, .. } = error else { return false };
    OUT_OF_ORDER_PHRASES.iter().any(|phrase| message.contains(phrase))
}

/// Reads the records after `from`, and sizes `memory` for decoding and sending them.
async fn read_records(wal: Arc<Wal>, from: Position, memory: &Reservation) -> anyhow::Result<Records> {
    let records = skald_runtime::blocking(move || wal.read(from, MAX_READ_BYTES)).await??;
    memory.resize(DECODED_SIZE_FACTOR * records.payloads.len())?;
    Ok(records)
}

fn save_position(file: &Path, position: Position) -> io::Result<()> {
    let temp_file = file.with_extension("new");
    std::fs::write(&temp_file, format!("{} {}\n", position.segment, position.offset))?;
    std::fs::rename(&temp_file, file)
}

/// Returns the start of the WAL if `file` cannot be read.
fn load_position(file: &Path) -> Position {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
    Position { segment: numbers.next().unwrap_or(0), offset: numbers.next().unwrap_or(0) }
}

/// Applies `write_relabel_configs`. Returns `None` if the series is dropped.
fn relabel(relabeling: &Relabeling, series: TimeSeries) -> Option<TimeSeries> {
    let mut labels: TargetLabels =
        series.labels.into_iter().map(|Label { name, value }| (name, value)).collect();
    if !relabeling.apply(&mut labels) || labels.is_empty() {
        return None;
    }

    let labels = labels.into_iter().map(|(name, value)| Label { name, value }).collect();
    Some(TimeSeries { labels, ..series })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use std::collections::HashMap;

    use axum::Router;
    use prometheus::Registry;
    use skald_model::{Labels, TenantId};
    use skald_runtime::SystemClock;
    use tokio::sync::mpsc;

    use super::*;
    use crate::metrics::Metrics;
    use crate::remote_write::failures::Failures;

    /// Starts an endpoint that rejects requests with out-of-order samples, as Prometheus does. Returns its
    /// URL and a channel of accepted samples.
    async fn start_mock_endpoint() -> (String, mpsc::UnboundedReceiver<(String, i64)>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let (sender, accepted) = mpsc::unbounded_channel();
        let newest = Arc::new(Mutex::new(HashMap::<String, i64>::new()));
        let router = Router::new().fallback(move |body: Bytes| {
            let sender = sender.clone();
            let newest = newest.clone();
            async move {
                let request = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
                let series = WriteRequest::decode(&request[..]).unwrap().series;
                let samples: Vec<_> =
                    series.iter().map(|s| (s.labels[0].value.clone(), s.samples[0].timestamp)).collect();
                let mut newest = newest.lock();
                if samples.iter().any(|(name, time)| newest.get(name).is_some_and(|newest| time < newest)) {
                    return (StatusCode::BAD_REQUEST, "out of order sample");
                }
                for (name, time) in samples {
                    newest.insert(name.clone(), time);
                    sender.send((name, time)).unwrap();
                }
                (StatusCode::NO_CONTENT, "")
            }
        });
        tokio::spawn(async move { axum::serve(listener, router).await });
        (url, accepted)
    }

    #[tokio::test]
    async fn failure_is_a_condition_until_a_request_succeeds() {
        let (url, _accepted) = start_mock_endpoint().await;
        let config = WriteClientConfig { url: url.into(), ..WriteClientConfig::default() };
        let metrics = Metrics::new(&Registry::new()).unwrap().writes;
        let failures = Failures::new(Arc::new(SystemClock));
        let step = failures.client(&TenantId::new("t").unwrap(), "c");
        let client = WriteClient::new("c", &config, "t", true, PathBuf::new(), step, &metrics).unwrap();
        let details_after = async |time| {
            client.send_batch(&[TimeSeries::new(&Labels::from_pairs([("__name__", "a")]), time, 1.0)]).await;
            Vec::from_iter(failures.conditions().into_iter().map(|condition| condition.detail))
        };

        assert!(details_after(2).await.is_empty());
        assert_eq!(
            details_after(1).await,
            ["client c: /: server returned 400 Bad Request: out of order sample"]
        );
        assert!(details_after(3).await.is_empty());
    }

    #[tokio::test]
    async fn out_of_order_samples_do_not_block_new_ones() {
        let directory = tempfile::tempdir().unwrap();
        let (url, mut accepted) = start_mock_endpoint().await;
        let queue_config = QueueConfig { batch_send_deadline: Duration::ZERO, ..QueueConfig::default() };
        let config = WriteClientConfig { url: url.into(), queue_config, ..WriteClientConfig::default() };
        let metrics = Metrics::new(&Registry::new()).unwrap().writes;
        let position = directory.path().join("position");
        let step = Failures::new(Arc::new(SystemClock)).client(&TenantId::new("t").unwrap(), "c");
        let client = WriteClient::new("c", &config, "t", true, position, step, &metrics).unwrap();
        let wal = Arc::new(Wal::open(directory.path()).unwrap());
        let append = |samples: &[(&str, i64)]| {
            let series = |(name, time): &(&str, i64)| {
                TimeSeries::new(&Labels::from_pairs([("__name__", *name)]), *time, 1.0)
            };
            let request = WriteRequest { series: samples.iter().map(series).collect() };
            wal.append(&request.encode_to_vec()).unwrap();
        };
        append(&[("a", 2)]);
        let reader = wal.clone();
        let memory = crate::memory::Budget::new(1 << 20).account("samples");
        let task = tokio::spawn(async move { client.run(reader, memory).await });
        assert_eq!(accepted.recv().await.unwrap(), ("a".to_owned(), 2));
        // Use a single record, so that all samples are sent in one request.
        append(&[("a", 1), ("a", 2), ("b", 2), ("a", 3)]);
        for expected in [("a", 2), ("b", 2), ("a", 3)] {
            assert_eq!(accepted.recv().await.unwrap(), (expected.0.to_owned(), expected.1));
        }
        task.abort();
    }
}
