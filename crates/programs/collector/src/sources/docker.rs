//! Docker source (`docker_sd_configs`): discovers containers and streams their logs from the Engine API.
//!
//! Each container has a cursor in the positions file: the time up to which its lines have been delivered. When
//! the collector reopens the container's log stream, it asks Docker for the lines since that time.

mod containers;
mod decoder;

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use http::{HeaderMap, Method};
use serde::de::DeserializeOwned;
use skald_http_client::settings::parse_url;
use skald_http_client::{Error, HttpClient, HttpResponse, HttpSettings, Request, RetryPolicy};
use skald_model::time::SECOND;
use skald_relabel::{Relabeling, TargetLabels};
use skald_runtime::CancellationToken;
use skald_runtime::tls::{Trust, client_config};
use skald_scraper::{AckPosition, Checkpoint, IncomingLine, LineBatch, Outbox, Positions};
use tokio::task::JoinSet;
use url::Url;

use crate::config::{DockerDiscovery, TlsConfig};
use crate::metrics::Metrics;
use containers::{Container, Network, container_labels};
use decoder::{LogDecoder, LogLine};

/// Long, because a log stream may be idle for hours. TCP detects broken connections.
const READ_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Delay before a failed log stream is reopened.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Interval at which the cursor of an idle log stream is updated.
const CURSOR_UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval for checking whether the last lines of a stopped container are acknowledged.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of containers tailed concurrently.
const MAX_CONTAINERS: usize = 10_000;

/// The labels of a container's output streams. `None` if relabeling drops the stream.
struct OutputLabels {
    stdout: Option<Vec<(String, String)>>,
    stderr: Option<Vec<(String, String)>>,
}

/// Tails the containers of one Docker daemon.
pub(crate) struct DockerSource {
    config: DockerDiscovery,
    http: HttpClient,
    server: Url,
    relabeling: Relabeling,
    outbox: Outbox,
    positions: Arc<Positions>,
    metrics: Metrics,
}

impl DockerSource {
    pub(crate) fn new(
        config: DockerDiscovery,
        relabeling: Relabeling,
        outbox: Outbox,
        positions: Arc<Positions>,
        metrics: Metrics,
    ) -> Result<Self> {
        let http = build_client(&config)?;
        let server = parse_url("host", &daemon_address(&config).into()).context("docker_sd_configs")?;
        Ok(Self { config, http: http.with_base_url(&server), server, relabeling, outbox, positions, metrics })
    }

    /// Reads the logs of all containers until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let source = Arc::new(self);
        let mut readers = JoinSet::new();
        let mut tailed_ids = HashSet::new();

        loop {
            let containers = source.list_containers().await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to list Docker containers");
                vec![]
            });
            for (id, labels) in containers {
                if tailed_ids.len() < MAX_CONTAINERS && tailed_ids.insert(id.clone()) {
                    let source = source.clone();
                    readers.spawn(async move {
                        source.tail_container(&id, &labels).await;
                        id
                    });
                }
            }

            // List the containers again when a reader ends, a container starts, or the refresh interval has
            // passed.
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(result) = readers.join_next(), if !readers.is_empty() => {
                    if let Ok(id) = result {
                        tailed_ids.remove(&id);
                    }
                }
                () = source.wait_for_container_start() => {}
                () = tokio::time::sleep(source.config.refresh_interval.0) => {}
            }
        }
        readers.shutdown().await;
    }

    /// Returns the ID and labels of each running container that relabeling keeps.
    async fn list_containers(&self) -> Result<Vec<(String, OutputLabels)>, Error> {
        let filters: BTreeMap<&str, &Vec<String>> =
            self.config.filters.iter().map(|filter| (filter.name.as_str(), &filter.values)).collect();
        let filters = serde_json::to_string(&filters).unwrap_or_default();
        let containers: Vec<Container> = self.get("/containers/json", &[("filters", &filters)]).await?;
        let networks: Vec<Network> = self.get("/networks", &[]).await?;

        let mut kept = vec![];
        for container in containers {
            let discovered = container_labels(&container, &networks, &self.config);
            let stdout = self.stream_labels(&discovered, "stdout");
            let stderr = self.stream_labels(&discovered, "stderr");
            if stdout.is_some() || stderr.is_some() {
                kept.push((container.id, OutputLabels { stdout, stderr }));
            }
        }
        Ok(kept)
    }

    /// Waits for a container start event. Never completes if the event stream fails, so that discovery falls
    /// back to polling.
    async fn wait_for_container_start(&self) {
        let filters = r#"{"type":["container"],"event":["start"]}"#;
        let next_event = async {
            let mut events = self.get_streaming("/events", &[("filters", filters)]).await?;
            events.next_chunk().await
        };
        if next_event.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Forwards a container's lines until its log stream ends.
    async fn tail_container(&self, id: &str, streams: &OutputLabels) {
        tracing::info!(container = id, "tailing container logs");
        if let Err(error) = self.read_logs(id, streams).await {
            tracing::warn!(container = id, %error, "failed to read container logs");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn read_logs(&self, id: &str, streams: &OutputLabels) -> Result<(), Error> {
        let details: containers::Details = self.get(&format!("/containers/{id}/json"), &[]).await?;

        // The cursor has the same key and format as in Promtail, which stores whole seconds. Resuming
        // therefore repeats the lines of the last second. They keep their timestamps, so Skald deduplicates
        // them.
        let key = format!("cursor-{id}");
        let mut response = self.open_logs(id, &key).await?;

        let mut decoder = LogDecoder::new(details.config.tty);
        // The checkpoint's position is the timestamp, in nanoseconds, up to which lines are acknowledged.
        let checkpoint = Checkpoint::new(0);
        let mut last_timestamp = 0;
        loop {
            let seconds = checkpoint.position() / SECOND as u64;
            if seconds > 0 {
                self.positions.set_cursor(&key, &seconds.to_string());
            }
            let chunk = tokio::select! {
                chunk = response.next_chunk() => chunk?,
                () = tokio::time::sleep(CURSOR_UPDATE_INTERVAL) => continue,
            };

            let is_eof = chunk.is_none();
            for line in decoder.decode(&chunk.unwrap_or_default(), is_eof) {
                let LogLine { is_stderr, timestamp, text } = line;
                let labels = if is_stderr { &streams.stderr } else { &streams.stdout };
                let Some(labels) = labels else { continue };
                last_timestamp = last_timestamp.max(timestamp.unwrap_or_default().unsigned_abs());
                self.metrics.docker_entries.inc();

                let line = IncomingLine { timestamp, text, metadata: vec![] };
                let ack = AckPosition { checkpoint: checkpoint.clone(), position: last_timestamp };
                let batch = LineBatch {
                    labels: labels.clone(),
                    lines: vec![line],
                    ack: Some(ack),
                    ..LineBatch::default()
                };
                self.outbox.send(batch).await;
            }

            if is_eof {
                break;
            }
        }

        // The container may be listed again or restart. Store the final cursor to resume from.
        while checkpoint.position() < last_timestamp {
            tokio::time::sleep(ACK_POLL_INTERVAL).await;
        }
        if last_timestamp > 0 {
            self.positions.set_cursor(&key, &(last_timestamp / SECOND as u64).to_string());
        }
        Ok(())
    }

    /// Opens a container's log stream at its cursor.
    async fn open_logs(&self, id: &str, cursor_key: &str) -> Result<HttpResponse, Error> {
        let since = self.positions.cursor(cursor_key).unwrap_or_else(|| "0".into());
        let parameters = [
            ("follow", "1"),
            ("stdout", "1"),
            ("stderr", "1"),
            ("timestamps", "1"),
            ("since", since.as_str()),
        ];
        self.get_streaming(&format!("/containers/{id}/logs"), &parameters).await
    }

    /// Returns the labels for a container's `stdout` or `stderr`, or `None` if relabeling leaves none.
    fn stream_labels(&self, discovered: &TargetLabels, stream: &str) -> Option<Vec<(String, String)>> {
        let mut labels = discovered.clone();
        labels.insert("__meta_docker_container_log_stream".into(), stream.to_owned());
        let is_kept = self.relabeling.apply(&mut labels);
        labels.retain(|name, value| !name.starts_with("__") && !value.is_empty());
        (is_kept && !labels.is_empty()).then(|| labels.into_iter().collect())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str, parameters: &[(&str, &str)]) -> Result<T, Error> {
        let request = self.request(path, parameters);
        let body = self.http.fetch(&request, &RetryPolicy::NO_RETRY, |_, _| {}).await?;
        serde_json::from_slice(&body)
            .map_err(|e| Error::InvalidResponse { path: path.to_owned(), reason: e.to_string() })
    }

    async fn get_streaming(&self, path: &str, parameters: &[(&str, &str)]) -> Result<HttpResponse, Error> {
        self.http.open(&self.request(path, parameters)).await
    }

    fn request(&self, path: &str, parameters: &[(&str, &str)]) -> Request {
        let mut url = self.server.clone();
        url.set_path(path);
        if !parameters.is_empty() {
            url.query_pairs_mut().extend_pairs(parameters);
        }
        Request { method: Method::GET, url, headers: HeaderMap::new(), body: Bytes::new() }
    }
}

fn build_client(config: &DockerDiscovery) -> Result<HttpClient> {
    let Some(socket) = config.host.expose().strip_prefix("unix://") else {
        return Ok(config.http().client(HeaderMap::new(), READ_TIMEOUT)?);
    };

    // A Unix socket carries plain HTTP. The client requires a TLS configuration, but never uses it.
    let tls = client_config(Trust::SkipVerification, None)?;
    let settings = HttpSettings { headers: HeaderMap::new(), tls, accept_gzip: false, timeout: READ_TIMEOUT };
    HttpClient::with_unix_socket(settings, Path::new(socket))
        .map_err(|error| anyhow!("docker_sd_configs: {error}"))
}

/// Returns the base URL of requests to the daemon.
fn daemon_address(config: &DockerDiscovery) -> String {
    let host = config.host.expose();
    if host.starts_with("unix://") {
        return "http://docker".to_owned();
    }

    let has_tls = config.http().tls_config != TlsConfig::default();
    match host.strip_prefix("tcp://") {
        Some(rest) if has_tls => format!("https://{rest}"),
        Some(rest) => format!("http://{rest}"),
        None => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use skald_relabel::RelabelConfig;
    use tokio::net::TcpListener;

    use super::*;
    use skald_scraper::channel;

    #[tokio::test]
    async fn does_not_list_containers_that_relabeling_drops() {
        const CONTAINERS: &str = r#"[
            {"Id": "dropped", "Names": ["/a"]},
            {"Id": "kept", "Names": ["/b"], "Labels": {"app": "web"}}
        ]"#;
        let daemon = Router::new()
            .route("/containers/json", get(async || CONTAINERS))
            .route("/networks", get(async || "[]"));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = DockerDiscovery::default();
        config.host = format!("tcp://{}", listener.local_addr().unwrap()).into();
        tokio::spawn(axum::serve(listener, daemon).into_future());

        let rule = RelabelConfig {
            source_labels: vec!["__meta_docker_container_label_app".into()],
            target_label: "app".into(),
            ..RelabelConfig::default()
        };
        let relabeling = Relabeling::compile(&[rule]).unwrap();
        let (outbox, _inbox) = channel(&Arc::default(), None);
        let metrics = Metrics::new().unwrap();
        let source = DockerSource::new(config, relabeling, outbox, Positions::in_memory(), metrics).unwrap();

        let containers = source.list_containers().await.unwrap();
        assert_eq!(containers.iter().map(|(id, _)| id).collect::<Vec<_>>(), ["kept"]);
    }
}
