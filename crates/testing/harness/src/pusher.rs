//! A client that retries pushes, as log agents do.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::push::{Stream, encode_json, encode_protobuf};
use crate::random::Random;
use crate::server::Client;

/// Pushes as JSON (40%) or protobuf, chosen at random. After a failure, fails over to the next server.
#[derive(Debug)]
pub struct Pusher {
    servers: Vec<Client>,
    current: usize,
    random: Random,
    backoff_ms: Range<u64>,
}

/// A retryable push failure. The entries may or may not have been stored.
#[derive(Debug)]
pub struct Failure {
    /// 429 or 5xx; `None` if there was no response.
    pub status: Option<u16>,
    /// The status and response body, or the transport error.
    pub message: String,
    /// The time since the first attempt.
    pub elapsed: Duration,
}

impl Pusher {
    /// Creates a pusher whose backoff delay is drawn uniformly from `backoff_ms`.
    pub fn new(servers: &[Client], mut random: Random, backoff_ms: Range<u64>) -> Self {
        let current = random.index(servers.len());
        Self { servers: servers.to_vec(), current, random, backoff_ms }
    }

    /// Pushes until the entries are acknowledged, and returns the latency of the successful attempt. Returns
    /// `None` if `should_retry` returns `false`.
    ///
    /// # Errors
    /// Fails if the server rejects the push with a non-retryable status, or if `should_retry` fails.
    pub fn push(
        &mut self,
        streams: &[Stream],
        mut should_retry: impl FnMut(Failure) -> Result<bool>,
    ) -> Result<Option<Duration>> {
        let body = if self.random.percent(40) { encode_json(streams)? } else { encode_protobuf(streams)? };
        let first_attempt = Instant::now();
        loop {
            let attempt_start = Instant::now();
            let (status, message) = match self.servers[self.current].push(&body) {
                Ok(response) if response.status == 204 => return Ok(Some(attempt_start.elapsed())),
                Ok(response) => {
                    (Some(response.status), format!("status {}: {}", response.status, response.text()))
                }
                Err(error) => (None, format!("{error:#}")),
            };
            if status.is_some_and(|status| status != 429 && status < 500) {
                bail!("push rejected with {message}");
            }
            if !should_retry(Failure { status, message, elapsed: first_attempt.elapsed() })? {
                return Ok(None);
            }
            self.current = (self.current + 1) % self.servers.len();
            sleep(self.random.millis(self.backoff_ms.clone()));
        }
    }
}
