//! A client that retries pushes, as log agents do.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::push::{Stream, as_json, as_protobuf};
use crate::random::Random;
use crate::server::Client;

/// Pushes in a random encoding, and moves on to the next server after a failure, as a load balancer does.
#[derive(Debug)]
pub struct Pusher {
    servers: Vec<Client>,
    current: usize,
    random: Random,
    backoff_ms: Range<u64>,
}

/// An attempt that may be retried. Its entries may or may not be stored.
#[derive(Debug)]
pub struct Failure {
    /// 429 or 5xx; `None` if there was no response.
    pub status: Option<u16>,
    /// The status with the response, or the transport error.
    pub message: String,
    /// The time since the first attempt.
    pub elapsed: Duration,
}

impl Pusher {
    /// Creates a pusher that waits a random number of milliseconds from `backoff_ms` between attempts.
    pub fn new(servers: &[Client], mut random: Random, backoff_ms: Range<u64>) -> Self {
        let current = random.within(0..servers.len() as u64) as usize;
        Self { servers: servers.to_vec(), current, random, backoff_ms }
    }

    /// Pushes until the entries are acknowledged, and returns the latency of that attempt. Returns `None` as soon as `retry`
    /// returns false.
    ///
    /// # Errors
    /// Fails if the server rejects the push for good, or if `retry` fails.
    pub fn push(
        &mut self,
        streams: &[Stream],
        mut retry: impl FnMut(Failure) -> Result<bool>,
    ) -> Result<Option<Duration>> {
        let body = if self.random.percent(40) { as_json(streams)? } else { as_protobuf(streams)? };
        let first_attempt = Instant::now();
        loop {
            let attempt = Instant::now();
            let (status, message) = match self.servers[self.current].push(&body) {
                Ok(answer) if answer.status == 204 => return Ok(Some(attempt.elapsed())),
                Ok(answer) => (Some(answer.status), format!("status {}: {}", answer.status, answer.text())),
                Err(error) => (None, format!("{error:#}")),
            };
            if status.is_some_and(|status| status != 429 && status < 500) {
                bail!("push rejected with {message}");
            }
            if !retry(Failure { status, message, elapsed: first_attempt.elapsed() })? {
                return Ok(None);
            }
            self.current = (self.current + 1) % self.servers.len();
            sleep(self.random.millis(self.backoff_ms.clone()));
        }
    }
}
