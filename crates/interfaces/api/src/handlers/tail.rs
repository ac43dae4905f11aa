//! Live tailing over WebSocket.
//!
//! Invalid parameters and query syntax errors are rejected before the upgrade, as plain text. Any later error
//! closes the socket with code 1011 and a reason, which Grafana displays. Grafana does not reconnect after a
//! close frame, whatever its code. On shutdown, the connection is therefore dropped without one.
//!
//! Unlike Loki, Skald rejects cross-origin connections by default. See
//! [`browser_guard`](skald_http::browser_guard).

mod frame;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts as _;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, Utf8Bytes, WebSocket, WebSocketUpgrade, close_code};
use futures::{SinkExt as _, StreamExt as _};
use skald_auth::Reauthenticator;
use skald_formats::loki::ApiVersion;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_logql::{Dialect, parse_with_budget};
use skald_model::{Error, TimeRange};
use skald_regex::RegexBudget;
use skald_rpc::QueryFrontend;
use skald_rpc::tail::{TailBatch, TailQuery, TailStream};
use skald_runtime::{CancellationToken, Tasks};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until, timeout};

use self::frame::FrameEncoder;
use crate::request::active::ActiveQueryGuard;
use crate::request::context::RequestContext;
use crate::request::{parse, time};
use crate::response::streams::EncodingFlags;

/// Maximum `delay_for`, as in Loki.
const MAX_DELAY_SECONDS: i64 = 5;
/// Pings keep proxies from closing idle connections, and detect dead ones.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Entries within this interval are coalesced: on a busy tail, browsers cannot handle a frame per line.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The connection is dropped if the client does not read for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Larger client messages terminate the connection. Clients are not expected to send any.
const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Maximum length of the reason in a close frame (RFC 6455, section 5.5).
const MAX_REASON_BYTES: usize = 123;

/// State of the tail handlers.
#[derive(Clone)]
pub(crate) struct TailState {
    pub(crate) frontend: Arc<dyn QueryFrontend>,
    pub(crate) tasks: Tasks,
}

/// `/loki/api/v1/tail`
pub(crate) async fn tail(state: TailState, request: RequestContext) -> HandlerResult {
    upgrade(state, request, ApiVersion::V1).await
}

/// `/api/prom/tail`
pub(crate) async fn legacy_tail(state: TailState, request: RequestContext) -> HandlerResult {
    upgrade(state, request, ApiVersion::Legacy).await
}

async fn upgrade(state: TailState, mut request: RequestContext, version: ApiVersion) -> HandlerResult {
    let tenant = request.tenant()?;
    let text = parse::query_with_regexp(&request.params);
    let dialect = request.behavior().dialect;
    let query = TailQuery {
        query: request.compute(move |_| validate_query(text, dialect)).await??,
        limit: parse::limit(&request.params)?,
        start: parse::time_bounds(&request.params, request.now)?.start,
        delay: parse_delay(&request.params)?,
        tenant,
        policy: request.policy.clone(),
    };

    let active_query = request.active_query()?;
    let encoder = FrameEncoder { flags: EncodingFlags::from_headers(&request.parts.headers), version };
    let credentials = Reauthenticator::from_extensions(&request.parts.extensions);

    let upgrade = WebSocketUpgrade::from_request_parts(&mut request.parts, &()).await;
    let upgrade = upgrade.map_err(|e| upgrade_error(&e))?;
    Ok(upgrade.max_message_size(MAX_MESSAGE_BYTES).on_upgrade(async move |socket| {
        let TailState { frontend, tasks } = state;
        tasks.spawn("tail", move |token| {
            serve(Connection { socket, token, credentials, active_query }, frontend, query, encoder)
        });
    }))
}

fn upgrade_error(rejection: &WebSocketUpgradeRejection) -> ApiError {
    ApiError::bad_request(format!(
        "Bad Request: tailing requires a WebSocket upgrade: {}",
        rejection.body_text()
    ))
}

/// Returns `query` unless it has a syntax error.
fn validate_query(query: String, dialect: Dialect) -> Result<String, ApiError> {
    let mut regex_budget = RegexBudget::for_inline();
    match parse_with_budget(&query, dialect, &mut regex_budget) {
        // The query may still be valid, because the query frontend has a larger budget for regexes.
        Err(_) if regex_budget.is_exceeded() => Ok(query),
        parsed => parsed.map(|_| query).map_err(|e| ApiError::bad_request(e.to_string())),
    }
}

fn parse_delay(params: &Params) -> Result<Duration, ApiError> {
    let text = params.first("delay_for");
    if text.is_empty() {
        return Ok(Duration::ZERO);
    }

    let seconds = time::atoi(text)?;
    if !(0..=MAX_DELAY_SECONDS).contains(&seconds) {
        return Err(ApiError::bad_request(format!("delay_for can't be greater than {MAX_DELAY_SECONDS}")));
    }
    Ok(Duration::from_secs(seconds.unsigned_abs()))
}

/// An open socket, and a token that is cancelled on shutdown.
struct Connection {
    socket: WebSocket,
    token: CancellationToken,
    /// Checked before each ping.
    credentials: Reauthenticator,
    active_query: Arc<ActiveQueryGuard>,
}

enum TailEvent {
    Ping,
    Batch(TailBatch),
    Failed(Error),
}

/// `Break` means that the connection ended because of a client disconnect, a tail failure or shutdown.
type Step<T> = ControlFlow<(), T>;

async fn serve(
    mut connection: Connection,
    frontend: Arc<dyn QueryFrontend>,
    query: TailQuery,
    encoder: FrameEncoder,
) {
    let tenant = query.tenant.clone();
    let range = TimeRange::new(query.start, i64::MAX);
    let loss_warnings = || frontend.loss_warnings(&tenant, range);

    let opened = connection.while_connected(frontend.tail(query)).await;
    let stream = match opened {
        ControlFlow::Continue(Ok(stream)) => stream,
        ControlFlow::Continue(Err(error)) => return connection.close(&error.message).await,
        ControlFlow::Break(()) => return,
    };

    // Either way the connection has ended. Dropping the stream cancels the tail on the ingesters.
    let (ControlFlow::Continue(()) | ControlFlow::Break(())) =
        connection.forward(stream, &encoder, loss_warnings).await;
}

impl Connection {
    /// Sends batches, pings and each change of `loss_warnings` until the connection ends.
    async fn forward(
        &mut self,
        mut stream: TailStream,
        encoder: &FrameEncoder,
        loss_warnings: impl Fn() -> Vec<String>,
    ) -> Step<()> {
        let mut sent_warnings = Vec::new();
        let mut pings = interval(PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_batch_at = Instant::now();

        loop {
            let warnings = loss_warnings();
            if warnings != sent_warnings {
                let frame = serde_json::json!({ "streams": [], "warnings": warnings });
                self.send(Message::Text(frame.to_string().into())).await?;
                sent_warnings = warnings;
            }

            match self.while_connected(next_event(&mut pings, &mut stream, next_batch_at)).await? {
                TailEvent::Ping => self.ping().await?,
                TailEvent::Batch(batch) => {
                    self.send_batch(batch, encoder).await?;
                    next_batch_at = Instant::now() + MIN_BATCH_INTERVAL;
                }
                TailEvent::Failed(error) => {
                    self.close(&error.message).await;
                    return ControlFlow::Break(());
                }
            }
        }
    }

    /// Sends a ping, or closes the socket if the credentials have expired or the query was cancelled.
    async fn ping(&mut self) -> Step<()> {
        let credentials = self.credentials.check().await;
        if let Err(error) = credentials.and(self.active_query.check_cancelled()) {
            self.close(&error.message).await;
            return ControlFlow::Break(());
        }
        self.send(Message::Ping(Default::default())).await
    }

    async fn send_batch(&mut self, batch: TailBatch, encoder: &FrameEncoder) -> Step<()> {
        self.active_query.add_entries(batch.entries.len());
        for text in encoder.encode(batch) {
            self.send(Message::Text(text)).await?;
        }
        ControlFlow::Continue(())
    }

    /// Awaits `work` while reading from the socket to detect a disconnect. Returns `Break` on disconnect or
    /// shutdown.
    async fn while_connected<T>(&mut self, work: impl Future<Output = T>) -> Step<T> {
        let mut work = std::pin::pin!(work);
        loop {
            let message = tokio::select! {
                () = self.token.cancelled() => return ControlFlow::Break(()),
                output = &mut work => return ControlFlow::Continue(output),
                message = self.socket.recv() => message,
            };

            match message {
                Some(Ok(Message::Close(_))) => {
                    // Flush the close reply on a best-effort basis.
                    let _ = timeout(CLOSE_TIMEOUT, self.socket.flush()).await;
                    return ControlFlow::Break(());
                }
                // The WebSocket library replies to pings.
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return ControlFlow::Break(()),
            }
        }
    }

    /// Sends a message. Returns `Break` on error, on shutdown, or after [`SEND_TIMEOUT`].
    async fn send(&mut self, message: Message) -> Step<()> {
        let sent = tokio::select! {
            () = self.token.cancelled() => return ControlFlow::Break(()),
            sent = timeout(SEND_TIMEOUT, self.socket.send(message)) => sent,
        };
        match sent {
            Ok(Ok(())) => ControlFlow::Continue(()),
            _ => ControlFlow::Break(()),
        }
    }

    /// Closes the socket as Loki does when a tail fails.
    async fn close(&mut self, reason: &str) {
        let reason = &reason[..reason.floor_char_boundary(MAX_REASON_BYTES)];
        let frame = CloseFrame { code: close_code::ERROR, reason: Utf8Bytes::from(reason.to_owned()) };
        if self.send(Message::Close(Some(frame))).await.is_continue() {
            // Wait for the client's reply, so that the connection is not reset before it has read the reason.
            let _ = timeout(CLOSE_TIMEOUT, self.socket.recv()).await;
        }
    }
}

/// Waits for the next ping or batch. No batch is read before `next_batch_at`.
async fn next_event(pings: &mut Interval, stream: &mut TailStream, next_batch_at: Instant) -> TailEvent {
    let batch = async {
        sleep_until(next_batch_at).await;
        match stream.next().await {
            Some(Ok(batch)) => TailEvent::Batch(batch),
            Some(Err(error)) => TailEvent::Failed(error),
            None => TailEvent::Failed(Error::unavailable("tail stream ended")),
        }
    };

    tokio::select! {
        _ = pings.tick() => TailEvent::Ping,
        event = batch => event,
    }
}
