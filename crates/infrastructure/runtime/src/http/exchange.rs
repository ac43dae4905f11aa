//! Per-connection request tracking and the memory budget for responses.
//!
//! Each request is waiting either on the client, to send or read data, or on the server. A client accumulates
//! lag, the time by which it falls behind the minimum transfer rate of [`crate::slow_clients`], only while
//! none of its requests is waiting on the server.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use http::Response;
use hyper::body::{Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::PeerAddress;
use crate::memory::{MemoryBudget, Reservation};
use crate::slow_clients::{DisconnectReason, SlowClients, Transfer};

/// Time after the start or end of a request before the client begins to lag.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Polling interval while an evicted or timed-out connection finishes its last requests.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum time spent discarding the part of a request body that the handler did not read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of a chunk passed to hyper. Data in hyper's buffers counts as transferred, so large chunks
/// would hide a stalled client.
const MAX_CHUNK_BYTES: usize = 64 << 10;

/// Responses up to this size bypass the [`ResponseBudget`].
const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// How long a response waits for memory before it is rejected.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Response extension with the size of the body before compression, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct UncompressedSize(pub usize);

/// Maximum client lag in each phase of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct LagLimits {
    /// Before the first request.
    pub(super) first_request: Duration,
    /// While a request is in flight.
    pub(super) active: Duration,
    /// Between requests.
    pub(super) idle: Duration,
}

impl LagLimits {
    /// Applies the same limit to all phases.
    pub(super) fn uniform(lag: Duration) -> Self {
        Self { first_request: lag, active: lag, idle: lag }
    }
}

/// The client of a connection.
#[derive(Debug)]
pub(super) struct Peer {
    address: Option<PeerAddress>,
    transfer: Transfer,
    /// Cancelled to close the connection immediately, because the client is not reading a response.
    abort: CancellationToken,
    requests: Mutex<RequestState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RequestState {
    has_started: bool,
    inflight: usize,
    /// The number of in-flight requests that are waiting on the server.
    waiting_on_server: usize,
}

impl Peer {
    /// Starts tracking a client. It lags until its first request arrives.
    pub(super) fn new(slow_clients: &SlowClients, address: Option<PeerAddress>) -> Arc<Self> {
        let transfer = slow_clients.track(CancellationToken::new());
        transfer.reset(Duration::ZERO);
        Arc::new(Self { address, transfer, abort: CancellationToken::new(), requests: Mutex::default() })
    }

    pub(super) fn address(&self) -> Option<PeerAddress> {
        self.address
    }

    /// Waits until the connection must be closed, because the client timed out or was evicted.
    pub(super) async fn disconnected(&self, limits: LagLimits) -> DisconnectReason {
        let reason = tokio::select! {
            biased;
            () = self.abort.cancelled() => return DisconnectReason::Evicted,
            reason = self.transfer.disconnected(|| self.max_lag(limits)) => reason,
        };

        // A request may have arrived just before the eviction or timeout. Let it finish.
        while self.has_active_request() {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        reason
    }

    /// Returns the limit for the current phase of the connection.
    fn max_lag(&self, limits: LagLimits) -> Duration {
        match *self.requests.lock() {
            RequestState { has_started: false, .. } => limits.first_request,
            RequestState { inflight: 0, .. } => limits.idle,
            _ => limits.active,
        }
    }

    /// Returns `true` while a request is in flight and the client is keeping up.
    fn has_active_request(&self) -> bool {
        self.requests.lock().inflight > 0 && !self.transfer.is_lagging()
    }

    fn update_requests(&self, update: impl FnOnce(&mut RequestState)) {
        let mut requests = self.requests.lock();
        let before = *requests;
        update(&mut requests);

        if requests.inflight != before.inflight {
            self.transfer.reset(GRACE_PERIOD);
        }
        match requests.waiting_on_server {
            0 => self.transfer.resume(),
            _ => self.transfer.pause(),
        }
    }
}

/// What happens to the part of a request body that its reader leaves unread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnreadBody {
    /// The rest is kept, so that [`Exchange::discard_unread_body`] can read it off the connection.
    Keep,
    Drop,
}

/// An in-flight request. The handler, the request body and the response body share it, and it ends when all
/// of them are dropped.
#[derive(Debug)]
pub(super) struct Exchange {
    peer: Arc<Peer>,
    is_waiting_on_server: Mutex<bool>,
    /// The request body, if the handler dropped it before its end.
    unread_body: Mutex<Option<Incoming>>,
}

impl Exchange {
    /// Starts a request, initially waiting on the server.
    pub(super) fn start(peer: &Arc<Peer>) -> Arc<Self> {
        peer.update_requests(|requests| {
            requests.has_started = true;
            requests.inflight += 1;
            requests.waiting_on_server += 1;
        });
        Arc::new(Self {
            peer: peer.clone(),
            is_waiting_on_server: Mutex::new(true),
            unread_body: Mutex::default(),
        })
    }

    pub(super) fn peer(&self) -> &Peer {
        &self.peer
    }

    fn set_waiting_on_server(&self, waiting: bool) {
        let mut current = self.is_waiting_on_server.lock();
        if *current != waiting {
            *current = waiting;
            self.peer.update_requests(|requests| {
                if waiting {
                    requests.waiting_on_server += 1;
                } else {
                    requests.waiting_on_server -= 1;
                }
            });
        }
    }

    /// Wraps a request body to report the client's progress.
    pub(super) fn wrap_request_body(self: &Arc<Self>, body: Incoming, unread: UnreadBody) -> Body {
        Body::new(RequestBody { body: Some(body), unread, exchange: self.clone() })
    }

    /// Reads and discards the part of the request body that the handler did not read, so that the connection can
    /// be reused. Reads nothing unless `may_wait`. Returns `true` if no unread part remains.
    pub(super) async fn discard_unread_body(self: &Arc<Self>, may_wait: bool) -> bool {
        let Some(body) = self.unread_body.lock().take() else { return true };
        if !may_wait {
            return false;
        }

        let mut body = self.wrap_request_body(body, UnreadBody::Drop);
        let discard = async {
            while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
                if frame.is_err() {
                    return false;
                }
            }
            true
        };
        timeout(DISCARD_TIMEOUT, discard).await.unwrap_or(false)
    }

    /// Wraps a response body to report the client's progress. `reservation` lives as long as the body.
    pub(super) fn wrap_response(
        self: &Arc<Self>,
        response: Response<Body>,
        reservation: Option<ResponseReservation>,
    ) -> Response<Body> {
        response.map(|body| {
            Body::new(ResponseBody { body, remaining: Bytes::new(), reservation, exchange: self.clone() })
        })
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let was_waiting = *self.is_waiting_on_server.lock();
        self.peer.update_requests(|requests| {
            if was_waiting {
                requests.waiting_on_server -= 1;
            }
            requests.inflight -= 1;
        });
    }
}

/// Returns the in-memory size of a response in bytes, or `None` if it is streamed.
pub(super) fn response_size(response: &Response<Body>) -> Option<usize> {
    let uncompressed = response.extensions().get::<UncompressedSize>().map(|size| size.0);
    uncompressed.or(response.body().size_hint().exact().map(|size| size as usize))
}

/// Bounds the memory of responses that clients have not yet read.
#[derive(Debug)]
pub(super) struct ResponseBudget {
    /// For responses that are being sent.
    sending: MemoryBudget,
    /// For responses that are waiting for capacity in `sending`.
    queued: MemoryBudget,
    slow_readers: SlowClients,
}

/// The memory reserved for one response, and the progress of the client that reads it.
#[derive(Debug)]
pub(super) struct ResponseReservation {
    /// `None` for a streamed response, whose producer accounts for its memory.
    _memory: Option<Reservation>,
    transfer: Transfer,
}

/// The response budget is exhausted by responses that clients have not read.
#[derive(Debug)]
pub(super) struct BudgetExhausted;

impl ResponseBudget {
    /// Creates a budget of `bytes`, split evenly between sending and queued responses.
    pub(super) fn new(bytes: usize, slow_readers: SlowClients) -> Self {
        Self { sending: MemoryBudget::new(bytes / 2), queued: MemoryBudget::new(bytes / 2), slow_readers }
    }

    /// Reserves memory for a response of `size` bytes, clamped to the budget. Evicts the slowest readers
    /// until it is available. `size` is `None` for a streamed response, whose reader is tracked although no
    /// memory is reserved. Returns `None` for a small response, which needs neither.
    pub(super) async fn reserve(
        &self,
        size: Option<usize>,
        exchange: &Exchange,
    ) -> Result<Option<ResponseReservation>, BudgetExhausted> {
        let memory = match size {
            Some(size) if size <= SMALL_RESPONSE_BYTES => return Ok(None),
            Some(size) => Some(self.reserve_bytes(size.min(self.sending.total())).await?),
            None => None,
        };
        Ok(Some(ResponseReservation {
            _memory: memory,
            transfer: self.slow_readers.track(exchange.peer.abort.clone()),
        }))
    }

    async fn reserve_bytes(&self, size: usize) -> Result<Reservation, BudgetExhausted> {
        let mut reservation = self.sending.empty_reservation();
        if !reservation.try_grow_to(size) {
            // The response already occupies memory while it waits, so `queued` accounts for it in the
            // meantime.
            let _queued = self.queued.try_reserve(size).ok_or(BudgetExhausted)?;
            if !self.slow_readers.grow_with_eviction(&mut reservation, size, RESERVE_TIMEOUT).await {
                return Err(BudgetExhausted);
            }
        }
        Ok(reservation)
    }
}

/// A request body that reports the client's progress.
struct RequestBody {
    /// `None` after the end of the body.
    body: Option<Incoming>,
    unread: UnreadBody,
    exchange: Arc<Exchange>,
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if self.unread == UnreadBody::Keep && !self.is_end_stream() {
            *self.exchange.unread_body.lock() = self.body.take();
        }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.exchange.peer.transfer.record_bytes(frame.data_ref().map_or(0, Bytes::len));
            }
            Poll::Ready(None) => self.body = None,
            Poll::Ready(Some(Err(_))) | Poll::Pending => {}
        }

        // If no data is ready, the client has yet to send it. Otherwise it is the handler's turn.
        self.exchange.set_waiting_on_server(polled.is_ready());
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

/// A response body that is emitted in chunks, to measure how fast the client reads.
struct ResponseBody {
    body: Body,
    /// The unsent part of the current frame.
    remaining: Bytes,
    reservation: Option<ResponseReservation>,
    exchange: Arc<Exchange>,
}

impl ResponseBody {
    fn next_chunk(&mut self) -> Frame<Bytes> {
        let chunk = self.remaining.split_to(self.remaining.len().min(MAX_CHUNK_BYTES));
        self.exchange.peer.transfer.record_bytes(chunk.len());
        if let Some(reservation) = &self.reservation {
            reservation.transfer.record_bytes(chunk.len());
        }
        Frame::data(chunk)
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if !self.remaining.is_empty() {
            return Poll::Ready(Some(Ok(self.next_chunk())));
        }

        let polled = Pin::new(&mut self.body).poll_frame(context);
        // If no data is ready, the server has yet to produce it. Otherwise it is the client's turn to read.
        self.exchange.set_waiting_on_server(polled.is_pending());
        let Poll::Ready(Some(Ok(frame))) = polled else { return polled };

        let frame = match frame.into_data() {
            Ok(data) => {
                self.remaining = data;
                self.next_chunk()
            }
            Err(trailers) => trailers,
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let inner = self.body.size_hint();
        let remaining = self.remaining.len() as u64;
        let mut hint = SizeHint::new();
        hint.set_lower(inner.lower() + remaining);
        if let Some(upper) = inner.upper() {
            hint.set_upper(upper + remaining);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMITS: LagLimits =
        LagLimits { first_request: SECOND, active: Duration::from_secs(30), idle: Duration::from_secs(120) };

    /// Polls `body` once and returns the length of the data frame, if any.
    fn poll_frame_len(body: &mut Body) -> Option<usize> {
        let mut context = Context::from_waker(std::task::Waker::noop());
        match Pin::new(body).poll_frame(&mut context) {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map(Bytes::len),
            _ => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_slow_reader_under_memory_pressure() {
        // Half of the budget, 100 KiB, is for sending, so only one of the two 90 KiB responses fits. The
        // first client stalls after one chunk.
        let slow_clients = SlowClients::default();
        let budget = ResponseBudget::new(200 << 10, SlowClients::default());
        let slow = Peer::new(&slow_clients, None);
        let exchange = Exchange::start(&slow);
        let reservation = budget.reserve(Some(90 << 10), &exchange).await.unwrap();
        let mut response = exchange.wrap_response(Response::new(Body::from(vec![0; 90 << 10])), reservation);
        drop(exchange);
        assert_eq!(response.body().size_hint().exact(), Some(90 << 10));
        assert_eq!(poll_frame_len(response.body_mut()), Some(MAX_CHUNK_BYTES));
        let connection = tokio::spawn(async move {
            let reason = slow.disconnected(LIMITS).await;
            drop(response);
            reason
        });
        let other = Exchange::start(&Peer::new(&slow_clients, None));
        assert!(budget.reserve(Some(90 << 10), &other).await.unwrap().is_some());
        assert_eq!(connection.await.unwrap(), DisconnectReason::Evicted);
    }

    #[tokio::test(start_paused = true)]
    async fn serves_request_that_races_with_eviction() {
        let slow_clients = SlowClients::default();
        let peer = Peer::new(&slow_clients, None);
        advance(SECOND / 2).await;
        assert!(slow_clients.evict_slowest());
        let exchange = Exchange::start(&peer);
        assert!(tokio::time::timeout(100 * SECOND, peer.disconnected(LIMITS)).await.is_err());
        drop(exchange);
        assert_eq!(peer.disconnected(LIMITS).await, DisconnectReason::Evicted);
    }

    #[tokio::test(start_paused = true)]
    async fn lag_limit_depends_on_connection_phase() {
        let slow_clients = SlowClients::default();
        let start = tokio::time::Instant::now();
        let peer = Peer::new(&slow_clients, None);
        assert_eq!(peer.disconnected(LIMITS).await, DisconnectReason::TimedOut);
        assert_eq!(start.elapsed(), SECOND);
        let exchange = Exchange::start(&peer);
        advance(1000 * SECOND).await;
        exchange.set_waiting_on_server(false);
        let start = tokio::time::Instant::now();
        assert_eq!(peer.disconnected(LIMITS).await, DisconnectReason::TimedOut);
        assert_eq!(start.elapsed(), GRACE_PERIOD + LIMITS.active);
        drop(exchange);
        let start = tokio::time::Instant::now();
        assert_eq!(peer.disconnected(LIMITS).await, DisconnectReason::TimedOut);
        assert_eq!(start.elapsed(), GRACE_PERIOD + LIMITS.idle);
    }
}
