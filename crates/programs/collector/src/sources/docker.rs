//! Docker source (`docker_sd_configs`): discovers containers and streams their logs from the Engine API.
//!
//! Each container has a cursor in the positions file: the time up to which its lines have been delivered. When
//! the collector reopens the container's log stream, it asks Docker for the lines since that time.
//!
//! One more cursor holds the containers that are [runs], and the time of the last event. It is saved only when all reports are delivered,
//! so that a restart handles the later events again.

mod containers;
mod decoder;
mod runs;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use http::{HeaderMap, Method};
use serde::de::DeserializeOwned;
use skald_formats::state_report::{self, Occasion};
use skald_http_client::settings::parse_url;
use skald_http_client::{Error, HttpClient, HttpResponse, HttpSettings, Request};
use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_relabel::{Relabeling, TargetLabels};
use skald_runtime::tls::{Trust, client_config};
use skald_runtime::{CancellationToken, Clock as _, SystemClock};
use skald_scraper::{AckPosition, Checkpoint, IncomingLine, LineBatch, Outbox, Positions, TimeSource};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use url::Url;

use super::SourceContext;
use crate::config::DockerDiscovery;
use crate::metrics::Metrics;
use containers::{Container, Details, Event, Network, container_labels};
use decoder::{LogDecoder, LogLine};
use runs::{Run, Runs};

/// Long, because a log stream may be idle for hours. TCP detects broken connections.
const READ_TIMEOUT: Duration = Duration::from_hours(24);

/// For requests other than streams.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which due reports are repeated. After a start, the events that were missed come first.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

const MAX_QUEUED_EVENTS: usize = 256;
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Delay before a failed stream is reopened.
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

/// How a container's lines are read.
struct Output {
    has_tty: bool,
    streams: OutputLabels,
}

/// Tails the containers of one Docker daemon.
pub(crate) struct DockerSource {
    /// The key of the cursor with the [`Runs`].
    runs_key: String,
    config: DockerDiscovery,
    http: HttpClient,
    server: Url,
    relabeling: Relabeling,
    outbox: Outbox,
    positions: Arc<Positions>,
    metrics: Metrics,
}

/// The state of a running [`DockerSource`].
struct Follower {
    source: Arc<DockerSource>,
    /// Each returns the ID of its container.
    readers: JoinSet<String>,
    /// By ID. Has a value if the container has started again since its log stream was opened, which ends with the attempt.
    tailed: HashMap<String, Option<Output>>,
    runs: Runs,
    sent_reports: u64,
    /// Its position is the number of reports that were delivered.
    checkpoint: Arc<Checkpoint>,
}

impl DockerSource {
    /// Creates a source. No other has the same `name`.
    pub(crate) fn new(name: &str, config: DockerDiscovery, context: SourceContext) -> Result<Self> {
        let SourceContext { relabeling, outbox, positions, metrics } = context;
        let http = build_client(&config)?;
        let server = parse_url("host", &daemon_address(&config).into()).context("docker_sd_configs")?;
        let http = http.with_base_url(&server);
        let runs_key = format!("cursor-{name}-docker-runs");
        Ok(Self { runs_key, config, http, server, relabeling, outbox, positions, metrics })
    }

    /// Reads the logs and the events of all containers until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let source = Arc::new(self);
        let mut follower = Follower::new(source.clone());
        let (sender, events) = mpsc::channel(MAX_QUEUED_EVENTS);
        let since = follower.runs.since;
        tokio::select! {
            () = stop.cancelled() => {}
            () = source.watch_events(since, &sender) => {}
            () = follower.run(events) => {}
        }
        follower.readers.shutdown().await;
    }

    /// Forwards the events after `since`. While that fails, discovery relies on polling.
    async fn watch_events(&self, mut since: Timestamp, sender: &mpsc::Sender<Event>) {
        loop {
            if let Err(error) = self.read_events(&mut since, sender).await {
                tracing::warn!(%error, "failed to read the events of Docker");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn read_events(&self, since: &mut Timestamp, sender: &mpsc::Sender<Event>) -> Result<()> {
        let filters = r#"{"type":["container"],"event":["start","kill","oom","die","destroy"]}"#;
        let first = since.saturating_add(1);
        let first = format!("{}.{:09}", first / SECOND, first % SECOND);
        let mut response = self.get_streaming("/events", &[("filters", filters), ("since", &first)]).await?;

        let mut buffer = Vec::new();
        while let Some(chunk) = response.next_chunk().await? {
            buffer.extend_from_slice(&chunk);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                if let Ok(event) = serde_json::from_slice::<Event>(&buffer[..end]) {
                    *since = event.time;
                    sender.send(event).await?;
                }
                buffer.drain(..=end);
            }
            // The rest of such an event is not JSON, and is skipped too.
            if buffer.len() > MAX_EVENT_BYTES {
                buffer.clear();
            }
        }
        Ok(())
    }

    /// Returns the running containers that pass the filters, or else the one with `id`, even if it has exited.
    async fn list_containers(&self, id: Option<&str>) -> Result<Vec<Container>> {
        let mut filters: BTreeMap<&str, Vec<String>> =
            self.config.filters.iter().map(|filter| (filter.name.as_str(), filter.values.clone())).collect();
        if let Some(id) = id {
            filters.entry("id").or_insert_with(|| vec![id.to_owned()]);
        }

        let filters = serde_json::to_string(&filters)?;
        let all = if id.is_some() { "1" } else { "0" };
        let mut containers: Vec<Container> =
            self.get("/containers/json", &[("filters", &filters), ("all", all)]).await?;
        containers.retain(|container| id.is_none_or(|id| id == container.id));
        Ok(containers)
    }

    /// Returns `true` if a container that Docker has removed is known to pass the filters.
    fn passes_filters(&self, container: &Container) -> bool {
        let has_label = |filter: &String| match filter.split_once('=') {
            Some((name, value)) => container.labels.get(name).is_some_and(|own| own == value),
            None => container.labels.contains_key(filter),
        };
        self.config.filters.iter().all(|filter| filter.name == "label" && filter.values.iter().all(has_label))
    }

    /// Returns `None` if Docker has removed the container.
    async fn inspect(&self, id: &str) -> Result<Option<Details>> {
        match self.get(&format!("/containers/{id}/json"), &[]).await {
            Err(error) if error.downcast_ref().is_some_and(is_not_found) => Ok(None),
            details => details.map(Some),
        }
    }

    /// Forwards a container's lines until its log stream ends.
    async fn tail_container(&self, id: &str, output: &Output) {
        tracing::info!(container = id, "tailing container logs");
        if let Err(error) = self.read_logs(id, output).await {
            tracing::warn!(container = id, %error, "failed to read container logs");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn read_logs(&self, id: &str, output: &Output) -> Result<(), Error> {
        // The cursor has the same key and format as in Promtail, which stores whole seconds. Resuming
        // therefore repeats the lines of the last second. They keep their timestamps, so Skald deduplicates
        // them.
        let key = format!("cursor-{id}");
        let mut response = self.open_logs(id, &key).await?;

        let mut decoder = LogDecoder::new(output.has_tty);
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
                () = sleep(CURSOR_UPDATE_INTERVAL) => continue,
            };

            let is_eof = chunk.is_none();
            for line in decoder.decode(&chunk.unwrap_or_default(), is_eof) {
                let LogLine { is_stderr, timestamp, text } = line;
                let labels = if is_stderr { &output.streams.stderr } else { &output.streams.stdout };
                let Some(labels) = labels else { continue };
                last_timestamp = last_timestamp.max(timestamp.unwrap_or_default().unsigned_abs());
                self.metrics.sources.docker_entries.inc();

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
            sleep(ACK_POLL_INTERVAL).await;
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

    /// Returns `None` if relabeling drops both streams.
    fn output_labels(
        &self,
        container: &Container,
        networks: &[Network],
        is_run: bool,
    ) -> Option<OutputLabels> {
        let mut discovered = container_labels(container, networks, &self.config);
        if is_run {
            discovered.insert("__meta_docker_job_id".into(), runs::short_id(&container.id).to_owned());
        }
        let stdout = self.stream_labels(&discovered, "stdout");
        let stderr = self.stream_labels(&discovered, "stderr");
        (stdout.is_some() || stderr.is_some()).then_some(OutputLabels { stdout, stderr })
    }

    /// Returns the labels for a container's `stdout` or `stderr`, or `None` if relabeling leaves none.
    fn stream_labels(&self, discovered: &TargetLabels, stream: &str) -> Option<Vec<(String, String)>> {
        let mut labels = discovered.clone();
        labels.insert("__meta_docker_container_log_stream".into(), stream.to_owned());
        let is_kept = self.relabeling.apply(&mut labels);
        labels.retain(|name, value| !name.starts_with("__") && !value.is_empty());
        (is_kept && !labels.is_empty()).then(|| labels.into_iter().collect())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str, parameters: &[(&str, &str)]) -> Result<T> {
        let request = self.request(path, parameters);
        let body = timeout(REQUEST_TIMEOUT, self.http.fetch_once(&request)).await??;
        serde_json::from_slice(&body).map_err(|error| anyhow!("invalid response from {path}: {error}"))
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

impl Follower {
    fn new(source: Arc<DockerSource>) -> Self {
        let saved =
            source.positions.cursor(&source.runs_key).and_then(|json| serde_json::from_str(&json).ok());
        Self {
            source,
            readers: JoinSet::new(),
            tailed: HashMap::new(),
            runs: saved.unwrap_or_else(|| Runs::new(SystemClock.now())),
            sent_reports: 0,
            checkpoint: Checkpoint::new(0),
        }
    }

    async fn run(&mut self, mut events: mpsc::Receiver<Event>) {
        let mut next_listing = Instant::now();
        let mut next_check = Instant::now() + CHECK_INTERVAL;
        loop {
            let result = tokio::select! {
                biased;
                Some(result) = self.readers.join_next(), if !self.readers.is_empty() => {
                    if let Ok(id) = result
                        && let Some(output) = self.tailed.remove(&id).flatten()
                    {
                        self.tail(id, output);
                    }
                    // The container may have been restarted.
                    next_listing = next_listing.min(Instant::now() + ACK_POLL_INTERVAL);
                    Ok(())
                }
                Some(event) = events.recv() => self.handle(&event).await,
                () = sleep_until(next_listing) => {
                    let result = self.follow_running().await;
                    next_listing = Instant::now() + self.source.config.refresh_interval.0;
                    result
                }
                () = sleep_until(next_check) => {
                    next_check = Instant::now() + CHECK_INTERVAL;
                    self.check_runs().await
                }
            };
            if let Err(error) = result {
                tracing::warn!(%error, "failed to ask Docker about its containers");
            }

            if self.checkpoint.position() >= self.sent_reports
                && let Ok(json) = serde_json::to_string(&self.runs)
            {
                self.source.positions.set_cursor(&self.source.runs_key, &json);
            }
        }
    }

    async fn follow_running(&mut self) -> Result<()> {
        let containers = self.source.list_containers(None).await?;
        let networks: Vec<Network> = self.source.get("/networks", &[]).await?;
        for container in containers {
            let is_kept = |is_run| self.source.output_labels(&container, &networks, is_run).is_some();
            if self.tailed.contains_key(&container.id) || !(is_kept(false) || is_kept(true)) {
                continue;
            }

            match self.source.inspect(&container.id).await {
                Ok(Some(details)) if details.state.running => {
                    self.follow(&container, &networks, Some(&details), SystemClock.now()).await;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(container = container.id, %error, "failed to inspect a container");
                }
            }
        }
        Ok(())
    }

    async fn handle(&mut self, event: &Event) -> Result<()> {
        let id = &event.actor.id;
        let is_end = event.action == "die" && self.runs.contains(id);
        let details = if is_end { self.source.inspect(id).await? } else { None };
        if let Some(run) = self.runs.handle(event, details.as_ref()) {
            self.send_report(run, Occasion::Change).await;
        }
        if event.action != "start" {
            return Ok(());
        }

        // The container may have exited by now, or even be gone.
        let listed = self.source.list_containers(Some(id)).await?.pop();
        let details = self.source.inspect(id).await?;
        let removed = Some(event.container())
            .filter(|container| details.is_none() && self.source.passes_filters(container));
        if let Some(container) = listed.or(removed) {
            let networks: Vec<Network> = self.source.get("/networks", &[]).await?;
            self.follow(&container, &networks, details.as_ref(), event.time).await;
        }
        Ok(())
    }

    /// Starts to read the lines of a container that was running at `seen_at`, and to report on it.
    async fn follow(
        &mut self,
        container: &Container,
        networks: &[Network],
        details: Option<&Details>,
        seen_at: Timestamp,
    ) {
        let is_run = runs::is_run(container, details);
        let Some(streams) = self.source.output_labels(container, networks, is_run) else { return };
        let labels = streams.stdout.clone().or_else(|| streams.stderr.clone()).unwrap_or_default();

        if let Some(details) = details {
            self.tail(container.id.clone(), Output { has_tty: details.config.tty, streams });
        }
        if is_run && let Some(run) = self.runs.add(container, details, labels, seen_at) {
            self.send_report(run, Occasion::Change).await;
        }
    }

    fn tail(&mut self, id: String, output: Output) {
        if let Some(next) = self.tailed.get_mut(&id) {
            *next = Some(output);
        } else if self.tailed.len() < MAX_CONTAINERS {
            self.tailed.insert(id.clone(), None);
            let source = self.source.clone();
            self.readers.spawn(async move {
                source.tail_container(&id, &output).await;
                id
            });
        }
    }

    async fn check_runs(&mut self) -> Result<()> {
        for id in self.runs.due(SystemClock.now()) {
            let details = self.source.inspect(&id).await?;
            if let Some((run, occasion)) = self.runs.check(&id, details.as_ref(), SystemClock.now()) {
                self.send_report(run, occasion).await;
            }
        }
        Ok(())
    }

    async fn send_report(&mut self, run: Run, occasion: Occasion) {
        let mut labels = TargetLabels::from_iter(run.labels);
        labels.insert(state_report::LABEL.into(), state_report::LABEL_VALUE.into());
        let text = run.report.to_line(occasion).into_bytes();
        let batch = LineBatch {
            labels: labels.into_iter().collect(),
            lines: vec![IncomingLine { timestamp: Some(SystemClock.now()), text, metadata: vec![] }],
            ack: Some(AckPosition { checkpoint: self.checkpoint.clone(), position: self.sent_reports }),
            time_source: TimeSource::Upstream,
        };
        self.sent_reports += 1;
        self.source.outbox.send(batch).await;
    }
}

fn is_not_found(error: &Error) -> bool {
    error.status() == Some(http::StatusCode::NOT_FOUND)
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

    let has_tls = !config.tls_config.is_default();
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
    async fn does_not_follow_containers_that_relabeling_drops() {
        const CONTAINERS: &str = r#"[
            {"Id": "dropped", "Names": ["/a"]},
            {"Id": "kept", "Names": ["/b"], "Labels": {"app": "web"}}
        ]"#;
        let daemon = Router::new()
            .route("/containers/json", get(async || CONTAINERS))
            .route("/containers/{id}/json", get(async || r#"{"State": {"Running": true}}"#))
            .route("/networks", get(async || "[]"));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = format!("tcp://{}", listener.local_addr().unwrap()).into();
        let config = DockerDiscovery { host, ..DockerDiscovery::default() };
        tokio::spawn(axum::serve(listener, daemon).into_future());

        let rule = RelabelConfig {
            source_labels: vec!["__meta_docker_container_label_app".into()],
            target_label: "app".into(),
            ..RelabelConfig::default()
        };
        let relabeling = Relabeling::compile(&[rule]).unwrap();
        let (outbox, _inbox) = channel(&Arc::default(), None);
        let metrics = Metrics::new().unwrap();
        let context = SourceContext { relabeling, outbox, positions: Positions::in_memory(), metrics };
        let source = DockerSource::new("job", config, context).unwrap();

        let mut follower = Follower::new(Arc::new(source));
        follower.follow_running().await.unwrap();
        assert_eq!(Vec::from_iter(follower.tailed.keys()), ["kept"]);
        assert!(follower.runs.contains("kept") && !follower.runs.contains("dropped"));
    }
}
