//! The collector's HTTP endpoints: the HTML status pages, `/status`, `/ready`, `/metrics` and `/reload`.

use std::fmt::Write as _;
use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use axum::extract::State;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::get;
use http::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_relabel::TargetLabels;
use skald_runtime::{Clock as _, SystemClock};
use skald_scraper::{RegistrySnapshot, TailedFile, TargetRegistry};
use tokio::sync::{mpsc, oneshot};

use crate::config::ServerConfig;
use crate::metrics::Metrics;
use crate::status::{ClientError, FileStatus, Status};

/// A request to reload the configuration. The result is sent back through the channel.
pub(crate) type ReloadRequest = oneshot::Sender<Result<()>>;

/// The active configuration and the target registries of its jobs, by job name. Replaced on reload.
#[derive(Default)]
pub(crate) struct ActiveConfig {
    pub(crate) yaml: String,
    pub(crate) registries: Vec<(String, Arc<TargetRegistry>)>,
    /// Whether any job has a source other than files.
    pub(crate) has_receivers: bool,
}

/// State shared by the request handlers.
pub(crate) struct StatusPages {
    pub(crate) active_config: Mutex<ActiveConfig>,
    pub(crate) metrics: Metrics,
    pub(crate) reloads: mpsc::Sender<ReloadRequest>,
    /// The path prefix of all routes: empty, or with a leading slash.
    pub(crate) prefix: String,
    /// Whether `/ready` requires a tailed file or another source.
    pub(crate) health_check_target: bool,
}

impl StatusPages {
    pub(crate) fn new(config: &ServerConfig, metrics: Metrics, reloads: mpsc::Sender<ReloadRequest>) -> Self {
        let prefix = config.http_path_prefix.trim_matches('/');
        Self {
            active_config: Mutex::default(),
            metrics,
            reloads,
            prefix: if prefix.is_empty() { String::new() } else { format!("/{prefix}") },
            health_check_target: config.health_check_target.unwrap_or(true),
        }
    }
}

/// Builds the router with the endpoints that `config` enables.
pub(crate) fn router(pages: &Arc<StatusPages>, config: &ServerConfig) -> Router {
    let mut routes = Router::new()
        .route("/", get(index))
        .route("/ready", get(ready))
        .route("/status", get(status))
        .route("/targets", get(targets))
        .route("/service-discovery", get(service_discovery))
        .route("/config", get(show_config));

    if config.register_instrumentation {
        routes = routes.route("/metrics", get(metrics));
    }
    if config.enable_runtime_reload {
        routes = routes.route("/reload", get(reload).post(reload));
    }

    let routes = routes.with_state(pages.clone());
    if pages.prefix.is_empty() { routes } else { Router::new().nest(&pages.prefix, routes) }
}

async fn index(State(pages): State<Arc<StatusPages>>) -> Redirect {
    Redirect::to(&format!("{}/targets", pages.prefix))
}

async fn ready(State(pages): State<Arc<StatusPages>>) -> Response {
    let active_config = pages.active_config.lock();
    let is_ready = !pages.health_check_target
        || active_config.has_receivers
        || active_config.registries.iter().any(|(_, registry)| registry.is_ready());

    if is_ready {
        (StatusCode::OK, "Ready").into_response()
    } else {
        let message = "Not ready: Unable to find any logs to tail. Please verify permissions, volumes, scrape_config, etc.";
        (StatusCode::INTERNAL_SERVER_ERROR, message).into_response()
    }
}

async fn metrics(State(pages): State<Arc<StatusPages>>) -> Response {
    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let now = SystemClock.now();
    let oldest = pages
        .active_config
        .lock()
        .registries
        .iter()
        .filter_map(|(_, registry)| registry.unacknowledged_since())
        .min();
    pages.metrics.sources.oldest_unacknowledged.set(oldest.map_or(0, |since| (now - since) / SECOND));
    (content_type, pages.metrics.encode_text(now)).into_response()
}

/// Reports the delivery lag of each file and the last error of each client.
async fn status(State(pages): State<Arc<StatusPages>>) -> Response {
    let now = SystemClock.now();
    let mut status = Status::default();

    let registries = pages.active_config.lock().registries.clone();
    for (job, registry) in registries {
        for TailedFile { path, progress, .. } in registry.snapshot().files {
            status.files.push(FileStatus {
                job: job.clone(),
                path,
                behind_bytes: progress.size.saturating_sub(progress.position),
                behind_seconds: progress.unacknowledged_since.map_or(0, |since| seconds_between(since, now)),
            });
        }
    }

    let errors = pages.metrics.clients.last_errors.lock().clone();
    for (client, last) in errors {
        let seconds_ago = seconds_between(last.time, now);
        status.errors.push(ClientError { client, seconds_ago, error: last.message });
    }

    let body = serde_json::to_string(&status).unwrap_or_default();
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn seconds_between(earlier: Timestamp, later: Timestamp) -> u64 {
    ((later - earlier) / SECOND).unsigned_abs()
}

async fn reload(State(pages): State<Arc<StatusPages>>) -> Response {
    let (reply, result) = oneshot::channel();
    if pages.reloads.send(reply).await.is_err() {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }

    match result.await {
        Ok(Ok(())) => StatusCode::OK.into_response(),
        Ok(Err(error)) => {
            (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to reload config: {error:#}")).into_response()
        }
        Err(_stopped) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

async fn show_config(State(pages): State<Arc<StatusPages>>) -> Html<String> {
    let config = format!("<pre>{}</pre>", escape_html(&pages.active_config.lock().yaml));
    render_page("Configuration", &config)
}

fn accepts_json(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| accept.contains("application/json"))
}

async fn targets(State(pages): State<Arc<StatusPages>>, headers: HeaderMap) -> Response {
    let table_header = "<th>Labels</th><th>Path</th><th>Files</th>";
    jobs_page(&pages, &headers, "Targets", table_header, |snapshot, body| {
        let mut json_targets = vec![];
        for target in snapshot.targets.iter() {
            let files = snapshot.files_for_target(target.hash);
            *body +=
                &render_row(&[render_labels(&target.labels), escape_html(&target.path), render_files(files)]);

            let files: Vec<_> = files.iter().map(file_to_json).collect();
            json_targets.push(json!({"labels": target.labels, "path": target.path, "files": files}));
        }
        json_targets
    })
}

fn render_files(files: &[TailedFile]) -> String {
    let lines = files.iter().map(|TailedFile { path, progress, .. }| {
        format!("{}: {} of {} bytes", escape_html(path), progress.position, progress.size)
    });
    lines.collect::<Vec<_>>().join("<br>")
}

fn file_to_json(file: &TailedFile) -> Json {
    json!({"path": file.path, "position": file.progress.position, "size": file.progress.size})
}

async fn service_discovery(State(pages): State<Arc<StatusPages>>, headers: HeaderMap) -> Response {
    let table_header = "<th>Discovered labels</th><th>Target labels</th>";
    jobs_page(&pages, &headers, "Service discovery", table_header, |snapshot, body| {
        let mut json_targets = vec![];
        for (hash, discovered) in &snapshot.discovered {
            let target = snapshot.targets.iter().find(|target| target.hash == *hash);
            let labels = target.map_or_default(|target| target.labels.clone());
            *body += &render_row(&[render_labels(discovered), render_labels(&labels)]);
            json_targets.push(json!({"discovered": discovered, "labels": labels}));
        }
        for dropped in &snapshot.dropped {
            *body += &render_row(&[render_labels(&dropped.discovered), escape_html(&dropped.reason)]);
            json_targets.push(json!({"discovered": dropped.discovered, "dropped": dropped.reason}));
        }
        json_targets
    })
}

/// Responds with a table for each job, or with JSON. `describe` appends the rows of a job, and returns its targets as JSON.
fn jobs_page(
    pages: &StatusPages,
    headers: &HeaderMap,
    title: &str,
    table_header: &str,
    describe: impl Fn(&RegistrySnapshot, &mut String) -> Vec<Json>,
) -> Response {
    let registries = pages.active_config.lock().registries.clone();
    let mut body = String::new();
    let mut jobs = vec![];
    for (job, registry) in registries {
        let _ = write!(body, "<h2>{}</h2><table><tr>{table_header}</tr>", escape_html(&job));
        let targets = describe(&registry.snapshot(), &mut body);
        body.push_str("</table>");
        jobs.push(json!({"job": job, "targets": targets}));
    }

    if accepts_json(headers) {
        let content_type = [(header::CONTENT_TYPE, "application/json")];
        (content_type, Json::Array(jobs).to_string()).into_response()
    } else {
        render_page(title, &body).into_response()
    }
}

fn render_page(title: &str, body: &str) -> Html<String> {
    const STYLE: &str = "body{font:15px sans-serif;margin:2em}table{border-collapse:collapse}\
        td,th{border:1px solid #ccc;padding:.4em;text-align:left;vertical-align:top}nav a{margin-right:1em}";
    let links = "<nav><a href=\"targets\">Targets</a><a href=\"service-discovery\">Service discovery</a>\
        <a href=\"config\">Configuration</a><a href=\"metrics\">Metrics</a></nav>";
    Html(format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title><style>{STYLE}</style>{links}<h1>{title}</h1>{body}</html>"
    ))
}

fn render_row(cells: &[String]) -> String {
    format!("<tr><td>{}</td></tr>", cells.join("</td><td>"))
}

fn render_labels(labels: &TargetLabels) -> String {
    let pairs =
        labels.iter().map(|(name, value)| format!("{}=\"{}\"", escape_html(name), escape_html(value)));
    pairs.collect::<Vec<_>>().join("<br>")
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
