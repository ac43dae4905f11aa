//! Reads request bodies under a memory budget and a minimum transfer rate.
//!
//! Each request holds a `BodyReservation`, which is its share of a budget that concurrent requests draw from.
//! A slow client would tie up that memory, so it times out once it falls too far behind the minimum rate. It
//! is evicted (its request fails) sooner if another request is waiting for memory.

pub(crate) mod budget;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use http::{HeaderMap, header};
use http_body_util::BodyExt as _;
use skald_formats::budget::SizeLimit;
use skald_model::{Error, Result};
use skald_runtime::CancellationToken;
use skald_runtime::slow_clients::{DisconnectReason, Transfer};
use tokio::time::Duration;

use self::budget::{BodyBudget, BodyReservation};
use crate::headers::header_text;

impl BodyReservation {
    /// Reads a body, growing the reservation as frames arrive. Checks `Content-Length` before reading.
    ///
    /// # Errors
    /// - `TooLarge` if the body exceeds `limit` (Loki's message plus the setting's name) or the budget's
    ///   capacity.
    /// - `LimitExceeded` if the budget is exhausted or the client is too slow.
    /// - `InvalidArgument` if the connection fails.
    pub(crate) async fn read_body(
        &mut self,
        headers: &HeaderMap,
        mut body: Body,
        limit: SizeLimit,
    ) -> Result<Bytes> {
        let received = self.receive(headers, &mut body, limit).await;
        received.inspect_err(|_| self.shrink_to(0))
    }

    async fn receive(&mut self, headers: &HeaderMap, body: &mut Body, limit: SizeLimit) -> Result<Bytes> {
        let content_length = self.checked_content_length(headers, limit)?;
        let mut buffer = FrameBuffer { content_length, ..FrameBuffer::default() };
        let budget = self.budget.clone();
        let mut reader = FrameReader { body, budget: &budget, transfer: None };

        while let Some(data) = reader.next_data().await? {
            let size = buffer.len() + data.len();
            if size > limit.bytes {
                return Err(limit.error(size as u64));
            }

            // Without `Content-Length` the buffer is reallocated as it grows, so two copies exist briefly.
            self.grow_to(if content_length.is_some() { size } else { size * 2 }).await?;
            buffer.push(data);
        }
        Ok(buffer.into_bytes())
    }

    /// Returns `Content-Length`, or an error if it shows that the body is too large.
    fn checked_content_length(&self, headers: &HeaderMap, limit: SizeLimit) -> Result<Option<usize>> {
        let Ok(length) = header_text(headers, header::CONTENT_LENGTH).parse::<u64>() else { return Ok(None) };
        if length > limit.bytes as u64 {
            return Err(limit.error(length));
        }
        if length > self.budget.max_request_bytes() as u64 {
            return Err(self.budget.too_large_error());
        }
        Ok(Some(length as usize))
    }
}

/// Reads the frames of a body, and enforces the minimum transfer rate.
struct FrameReader<'a> {
    body: &'a mut Body,
    budget: &'a BodyBudget,
    /// Measures how far the client lags behind the minimum rate. `None` until the reader first has to wait, so a
    /// body that has already arrived is never tracked.
    transfer: Option<Transfer>,
}

impl FrameReader<'_> {
    /// Returns the data of the next frame, or `None` at the end of the body. Fails if the client is too slow.
    async fn next_data(&mut self) -> Result<Option<Bytes>> {
        let received = match self.body.frame().now_or_never() {
            Some(received) => received,
            None => {
                // `disconnected` below reports an eviction, so nothing else needs to watch the eviction token.
                let transfer = self
                    .transfer
                    .get_or_insert_with(|| self.budget.slow_clients.track(CancellationToken::new()));
                transfer.resume();
                tokio::select! {
                    // A frame that has arrived takes precedence over a timeout.
                    biased;
                    received = self.body.frame() => received,
                    reason = transfer.disconnected(|| self.budget.config.max_lag) => {
                        return Err(self.slow_client_error(reason));
                    }
                }
            }
        };

        let data = match received {
            // A frame of trailers counts as empty data.
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            Some(Err(e)) => return Err(Error::invalid(format!("failed to read request body: {e}"))),
            None => return Ok(None),
        };
        if let Some(transfer) = &self.transfer {
            transfer.record_bytes(data.len());
            // The caller may now wait for memory, which must not count against the client's transfer rate.
            transfer.pause();
        }
        Ok(Some(data))
    }

    fn slow_client_error(&self, reason: DisconnectReason) -> Error {
        let message = match reason {
            DisconnectReason::TimedOut => {
                "timed out reading request body; nothing was stored (setting server.http_server_read_timeout)"
                    .to_owned()
            }
            DisconnectReason::Evicted => format!(
                "slow request body evicted under memory pressure; nothing was stored, retry later (setting {})",
                self.budget.kind.setting
            ),
        };
        Error::limit(message, Duration::from_secs(1))
    }
}

/// Joins the frames of a body. Most bodies consist of a single frame, which is not copied.
#[derive(Default)]
struct FrameBuffer {
    content_length: Option<usize>,
    first_frame: Bytes,
    /// All data, once a second frame has arrived.
    joined: BytesMut,
}

impl FrameBuffer {
    fn len(&self) -> usize {
        self.first_frame.len().max(self.joined.len())
    }

    fn push(&mut self, frame: Bytes) {
        if self.first_frame.is_empty() {
            self.first_frame = frame;
            return;
        }

        if self.joined.is_empty() {
            let size = self.first_frame.len() + frame.len();
            self.joined.reserve(size.max(self.content_length.unwrap_or(0)));
            self.joined.extend_from_slice(&self.first_frame);
        }
        self.joined.extend_from_slice(&frame);
    }

    fn into_bytes(self) -> Bytes {
        if self.joined.is_empty() { self.first_frame } else { self.joined.freeze() }
    }
}

#[cfg(test)]
mod tests {
    use super::budget::tests::budget;
    use super::*;
    use futures::{StreamExt as _, stream};
    use skald_model::Kind;
    use std::result::Result;
    use tokio::time::timeout;

    fn frame_stream(frames: &[&'static str]) -> stream::Iter<std::vec::IntoIter<std::io::Result<Bytes>>> {
        let frames: Vec<_> = frames.iter().map(|f| Ok(Bytes::from_static(f.as_bytes()))).collect();
        stream::iter(frames)
    }

    fn with_content_length(bytes: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::CONTENT_LENGTH, bytes.parse().unwrap())])
    }

    /// Reads a body made of `frames`, with `len` as its `Content-Length` and a size limit of `limit` bytes.
    /// The memory budget is 1 MiB.
    async fn read_frames(frames: &[&'static str], len: Option<&str>, limit: usize) -> Result<Bytes, Kind> {
        let headers = len.map_or_default(with_content_length);
        let limit = SizeLimit { bytes: limit, setting: Some("x") };
        let mut reservation = budget(1 << 20).empty_reservation();
        let body = Body::from_stream(frame_stream(frames));
        reservation.read_body(&headers, body, limit).await.map_err(|e| e.kind)
    }

    #[tokio::test]
    async fn concatenates_frames_up_to_limit() {
        assert_eq!(read_frames(&[], None, 4).await, Ok(Bytes::new()));
        assert_eq!(read_frames(&["ab"], None, 4).await, Ok(Bytes::from("ab")));
        assert_eq!(read_frames(&["ab", "", "cd"], Some("4"), 4).await, Ok(Bytes::from("abcd")));
        assert_eq!(read_frames(&["ab", "cde"], None, 4).await, Err(Kind::TooLarge));
        assert_eq!(read_frames(&["ab"], Some("5"), 4).await, Err(Kind::TooLarge));
        assert_eq!(read_frames(&["", "ab", "cd"], Some("x"), 4).await, Ok(Bytes::from("abcd")));
        let result = read_frames(&[], Some("1000000"), 2_000_000).await;
        assert_eq!(result, Err(Kind::TooLarge), "exceeds the budget");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_reserves_received_bytes_and_times_out() {
        let budget = budget(1 << 20);
        let stalled = Body::from_stream(frame_stream(&["ab"]).chain(stream::pending()));
        let mut reservation = budget.empty_reservation();
        let limit = SizeLimit { bytes: 1 << 19, setting: Some("x") };
        let headers = with_content_length("500000");
        let mut read = std::pin::pin!(reservation.read_body(&headers, stalled, limit));
        assert!(timeout(Duration::from_secs(10), &mut read).await.is_err());
        assert_eq!(budget.inflight_bytes.get(), 2);
        let error = read.await.unwrap_err();
        assert_eq!(error.kind, Kind::LimitExceeded);
        assert!(error.message.contains("http_server_read_timeout"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_stalled_body_under_memory_pressure() {
        let budget = budget(4 << 20);
        let large = || Bytes::from(vec![0; 2 << 20]);
        let stalled =
            Body::from_stream(stream::iter([Ok::<_, std::io::Error>(large())]).chain(stream::pending()));
        let mut slow = budget.empty_reservation();
        let mut fast = budget.empty_reservation();
        let headers = with_content_length("3000000");
        let limit = SizeLimit { bytes: 3 << 20, setting: Some("x") };
        let length = with_content_length(&(2 << 20).to_string());
        let (evicted, read) = tokio::join!(
            slow.read_body(&headers, stalled, limit),
            fast.read_body(&length, Body::from(large()), limit)
        );
        assert!(evicted.unwrap_err().message.contains("max_inflight_bytes"));
        assert_eq!(read.unwrap().len(), 2 << 20);
    }
}
