//! HTTP server for Loki's push API and Promtail's raw lines endpoint (`loki_push_api`).

use std::borrow::Cow;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::{HeaderMap, StatusCode};
use skald_formats::budget::{DecodeBudget, SizeLimit};
use skald_formats::compression::{Compression, Decompressor};
use skald_formats::loki::{ApiVersion, Decoded, Decoder};
use skald_formats::{lines, utf8, utf16};
use skald_model::label_text::parse_pushed_labels;
use skald_model::{Error, Kind, Labels, PushLabels, PushStream};
use skald_relabel::TargetLabels;
use skald_runtime::blocking;
use skald_scraper::{IncomingLine, LineBatch, TimeSource, stream_lines};

use super::SourceContext;
use crate::config::PushApi;

/// Maximum size of a request body, before and after decompression.
const BODY_LIMIT: SizeLimit = SizeLimit::fixed(64 << 20);

/// Generous bounds that only protect the collector's memory. The log store enforces its own limits later, on
/// the relabeled streams.
const DECODE_BUDGET: DecodeBudget =
    DecodeBudget { remaining_bytes: 8 * BODY_LIMIT.bytes, max_label_names: 1024 };

/// Larger requests are forwarded in several batches, so that short lines do not multiply their memory.
const MAX_BATCH_LINES: usize = 4096;

/// Receives pushes and forwards them to a job.
pub(crate) struct PushServer {
    pub(crate) config: PushApi,
    pub(crate) context: SourceContext,
}

impl PushServer {
    /// Returns the routes of the server.
    pub(crate) fn router(self) -> Router {
        Router::new()
            .route(
                "/loki/api/v1/push",
                post(|server, headers, body| handle_push(server, headers, body, ApiVersion::V1)),
            )
            .route(
                "/api/prom/push",
                post(|server, headers, body| handle_push(server, headers, body, ApiVersion::Legacy)),
            )
            .route("/promtail/api/v1/raw", post(handle_raw))
            .route("/ready", get(|| async { "ready" }))
            .layer(DefaultBodyLimit::max(BODY_LIMIT.bytes))
            .with_state(Arc::new(self))
    }

    /// Adds the static labels and relabels a stream. Returns `None` if it is dropped.
    fn relabel(&self, labels: &Labels) -> Option<Vec<(String, String)>> {
        let mut labels: TargetLabels =
            labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        labels.extend(self.config.labels.clone());
        if !self.context.relabeling.apply(&mut labels) {
            return None;
        }
        Some(labels.into_iter().filter(|(name, _)| !name.starts_with("__")).collect())
    }

    async fn forward(
        &self,
        labels: &[(String, String)],
        mut remaining: impl Iterator<Item = IncomingLine>,
    ) -> Result<(), Error> {
        loop {
            let mut lines: Vec<_> = remaining.by_ref().take(MAX_BATCH_LINES).collect();
            if lines.is_empty() {
                return Ok(());
            }

            let mut time_source = TimeSource::Upstream;
            if !self.config.use_incoming_timestamp {
                time_source = TimeSource::Generated;
                for line in &mut lines {
                    line.timestamp = None;
                }
            }

            let batch = LineBatch { labels: labels.to_vec(), lines, ack: None, time_source };
            if !self.context.outbox.send(batch).await {
                return Err(Error::new(Kind::Unavailable, "the collector is stopping"));
            }
        }
    }

    /// Forwards the valid entries of a push. The error describes the others.
    async fn receive_push(&self, headers: HeaderMap, body: Bytes, version: ApiVersion) -> Result<(), Error> {
        let Decoded { push, malformed } = run_decoder(move || {
            let body = decompress(Compression::for_loki_request(&headers, &body)?, body)?;
            Ok(Decoder::for_request(&headers, &body, version, BODY_LIMIT).decode(&body, DECODE_BUDGET)?)
        })
        .await?;

        let mut label_error = None;
        for stream in &push.streams {
            match parse_labels(stream).map(|labels| self.relabel(&labels)) {
                Ok(Some(labels)) => self.forward(&labels, stream_lines(&push, stream)).await?,
                Ok(None) => {}
                Err(error) => label_error = Some(error),
            }
        }

        match malformed.to_error(label_error) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Forwards plain text. As in Promtail, empty lines are skipped, and the others get the static labels
    /// without relabeling.
    async fn receive_raw(&self, headers: HeaderMap, body: Bytes) -> Result<(), Error> {
        let body = run_decoder(move || {
            let body = decompress(Compression::for_request(&headers, &body)?, body)?;
            let mut budget = DECODE_BUDGET;
            match utf16::convert(&body, &mut budget)? {
                Cow::Borrowed(text) => Ok(body.slice_ref(text)),
                Cow::Owned(text) => Ok(Bytes::from(text)),
            }
        })
        .await?;
        let labels: Vec<_> = self.config.labels.clone().into_iter().collect();
        self.forward(&labels, raw_lines(&body)).await
    }
}

async fn handle_push(
    State(server): State<Arc<PushServer>>,
    headers: HeaderMap,
    body: Bytes,
    version: ApiVersion,
) -> Response {
    let result = server.receive_push(headers, body, version).await;
    server.context.outbox.sync().await;
    to_response(result)
}

async fn handle_raw(State(server): State<Arc<PushServer>>, headers: HeaderMap, body: Bytes) -> Response {
    let result = server.receive_raw(headers, body).await;
    server.context.outbox.sync().await;
    to_response(result)
}

fn to_response(result: Result<(), Error>) -> Response {
    let Err(error) = result else { return StatusCode::NO_CONTENT.into_response() };
    let status = match error.kind {
        Kind::InvalidArgument => StatusCode::BAD_REQUEST,
        Kind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Kind::Unprocessable => StatusCode::UNPROCESSABLE_ENTITY,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, error.message).into_response()
}

async fn run_decoder<T: Send + 'static>(
    decode: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    blocking(decode).await.map_err(|error| Error::internal(error.to_string()))?
}

fn decompress(compression: Option<Compression>, body: Bytes) -> Result<Bytes, Error> {
    match compression {
        Some(compression) => Decompressor::new(body, compression, BODY_LIMIT)?.finish(),
        None => Ok(body),
    }
}

fn parse_labels(stream: &PushStream) -> Result<Labels, Error> {
    match &stream.labels {
        PushLabels::Set(labels) => Ok(labels.clone()),
        PushLabels::Text(text) => parse_pushed_labels(&utf8::repair(text), DECODE_BUDGET.max_label_names)
            .map_err(|error| Error::invalid(format!("couldn't parse labels: {error}"))),
    }
}

fn raw_lines(body: &[u8]) -> impl Iterator<Item = IncomingLine> + Send {
    let ranges = lines::ranges(body).filter(|range| !range.is_empty());
    ranges.map(|range| IncomingLine { text: body[range].to_vec(), ..IncomingLine::default() })
}
