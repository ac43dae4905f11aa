//! HTTP server for Loki's push API and Promtail's raw lines endpoint (`loki_push_api`).

use std::io::Read as _;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::{HeaderMap, StatusCode, header};

use super::push_message::{PushRequest, decode_json};
use super::{IncomingLine, LineBatch, Outbox};
use crate::config::PushApi;
use crate::pipeline::TimeSource;
use crate::relabel::{Relabeling, TargetLabels};

/// Maximum size of a request body, before and after decompression.
const MAX_BODY_BYTES: usize = 64 << 20;

/// Receives pushes and forwards them to a job.
pub(crate) struct PushServer {
    config: PushApi,
    relabeling: Relabeling,
    outbox: Outbox,
}

impl PushServer {
    pub(crate) fn new(config: PushApi, relabeling: Relabeling, outbox: Outbox) -> Self {
        Self { config, relabeling, outbox }
    }

    /// Returns the routes of the server.
    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/loki/api/v1/push", post(handle_push))
            .route("/api/prom/push", post(handle_push))
            .route("/promtail/api/v1/raw", post(handle_raw))
            .route("/ready", get(|| async { "ready" }))
            .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
            .with_state(Arc::new(self))
    }

    /// Adds the static labels and relabels a batch. Returns `None` if it is dropped.
    fn relabel(&self, batch: LineBatch) -> Option<LineBatch> {
        let mut labels: TargetLabels = batch.labels.into_iter().collect();
        labels.extend(self.config.labels.clone());
        if !self.relabeling.apply(&mut labels) {
            return None;
        }
        let mut lines = batch.lines;
        if !self.config.use_incoming_timestamp {
            lines.iter_mut().for_each(|line| line.timestamp = None);
        }
        let labels = labels.into_iter().filter(|(name, _)| !name.starts_with("__")).collect();
        let time_source =
            if self.config.use_incoming_timestamp { TimeSource::Upstream } else { TimeSource::Generated };
        Some(LineBatch { labels, lines, ack: None, time_source })
    }
}

async fn handle_push(State(server): State<Arc<PushServer>>, headers: HeaderMap, body: Bytes) -> Response {
    let decoded = skald_runtime::blocking(move || decode(&headers, &body)).await;
    let batches = match decoded {
        Ok(Ok(batches)) => batches,
        Ok(Err(error)) => return (StatusCode::BAD_REQUEST, error).into_response(),
        Err(_) => return StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    };
    for batch in batches.into_iter().filter_map(|batch| server.relabel(batch)) {
        if !server.outbox.send(batch).await {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        }
    }
    StatusCode::NO_CONTENT.into_response()
}

fn decode(headers: &HeaderMap, body: &[u8]) -> Result<Vec<LineBatch>, String> {
    let header_value = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let decompressed;
    let body = match header_value(header::CONTENT_ENCODING) {
        "gzip" => {
            let mut buffer = vec![];
            let mut reader = flate2::read::MultiGzDecoder::new(body).take(MAX_BODY_BYTES as u64 + 1);
            reader.read_to_end(&mut buffer).map_err(|e| format!("invalid gzip body: {e}"))?;
            if buffer.len() > MAX_BODY_BYTES {
                return Err(format!("decompressed push exceeds the limit of {MAX_BODY_BYTES} bytes"));
            }
            decompressed = buffer;
            decompressed.as_slice()
        }
        _ => body,
    };
    if header_value(header::CONTENT_TYPE).starts_with("application/json") {
        return decode_json(body);
    }
    PushRequest::from_snappy(body, MAX_BODY_BYTES)?.into_batches()
}

/// Accepts newline-delimited plain text. The lines get the static labels, without relabeling.
async fn handle_raw(State(server): State<Arc<PushServer>>, body: Bytes) -> StatusCode {
    let lines = body.split(|b| *b == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let lines: Vec<_> = lines
        .filter(|line| !line.is_empty())
        .map(|line| IncomingLine { text: line.to_vec(), ..IncomingLine::default() })
        .collect();
    let labels = server.config.labels.clone().into_iter().collect();
    if lines.is_empty() || server.outbox.send(LineBatch { labels, lines, ..LineBatch::default() }).await {
        StatusCode::NO_CONTENT
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}
