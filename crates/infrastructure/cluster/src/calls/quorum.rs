//! A read that goes to all ingesters, and does not wait for those that a read quorum can do without.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use skald_model::{Error, Kind, Result};
use tokio::time::Instant;

use crate::health::Standing;
use crate::topology::View;

/// Minimum time that stragglers get once a read quorum has responded. If the quorum took longer than this,
/// they get as long as it took. Suspects get none.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// How long [`call_quorum`] waits.
#[derive(Clone, Copy, Debug)]
pub struct QuorumOptions {
    /// Timeout for an ingester that is not needed for the read quorum.
    pub timeout: Duration,
    /// Whether the timeout also applies to the ingesters that are needed.
    pub allows_partial: bool,
}

/// Awaits `requests` concurrently. Each request and each result has the index of its ingester in [`View::ingesters`].
/// An ingester without a request counts as missing.
///
/// The result of an ingester that was given up on is a timeout. Any error other than an
/// [unreachable](is_unreachable) ingester ends the call at once, and is the last result.
pub async fn call_quorum<T, F: Future<Output = Result<T>>>(
    view: &View,
    requests: impl IntoIterator<Item = (usize, F)>,
    options: QuorumOptions,
) -> Vec<(usize, Result<T>)> {
    let mut progress = Progress::new(view, options);
    let mut in_flight = FuturesUnordered::new();
    for (position, request) in requests {
        progress.begin(position);
        in_flight.push(async move { (position, request.await) });
    }

    let mut results = Vec::with_capacity(in_flight.len());
    while !in_flight.is_empty() {
        // A response that is ready wins over an expired deadline.
        let response = match progress.deadline() {
            Some(deadline) => tokio::time::timeout_at(deadline, in_flight.next()).await.unwrap_or(None),
            None => in_flight.next().await,
        };
        let Some((position, result)) = response else { break };

        let is_fatal = result.as_ref().is_err_and(|error| !is_unreachable(error));
        progress.finish(position, result.is_ok() || is_fatal);
        results.push((position, result));
        if is_fatal {
            return results;
        }
    }

    for position in progress.pending.keys().copied().collect::<Vec<_>>() {
        progress.finish(position, false);
        results.push((position, Err(timeout_error(progress.started.elapsed()))));
    }
    results
}

/// Returns `true` if `error` means that the member is unreachable, as opposed to the task having failed.
pub fn is_unreachable(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::Timeout)
}

/// Returns the error for a member that has not responded within `timeout`.
pub fn timeout_error(timeout: Duration) -> Error {
    Error::new(Kind::Timeout, format!("no response within {timeout:.1?}"))
}

/// Which ingesters have responded, by position.
struct Progress<'a> {
    view: &'a View,
    options: QuorumOptions,
    started: Instant,
    pending: BTreeMap<usize, Standing>,
    has_responded: Vec<bool>,
    /// The end of the stragglers' grace period, once it has begun.
    grace_deadline: Option<Instant>,
}

impl<'a> Progress<'a> {
    fn new(view: &'a View, options: QuorumOptions) -> Self {
        Self {
            view,
            options,
            started: Instant::now(),
            pending: BTreeMap::new(),
            has_responded: vec![false; view.ingesters().len()],
            grace_deadline: None,
        }
    }

    fn begin(&mut self, position: usize) {
        let standing = self.view.health().ingesters.admit(&self.view.ingesters()[position].name);
        self.pending.insert(position, standing);
    }

    fn finish(&mut self, position: usize, has_responded: bool) {
        self.has_responded[position] = has_responded;
        // Only a trial clears a suspect. One that stalls most of the time still answers some requests quickly.
        if self.pending.remove(&position) == Some(Standing::Suspect) {
            return;
        }

        let health = &self.view.health().ingesters;
        let name = &self.view.ingesters()[position].name;
        if has_responded { health.record_success(name) } else { health.record_failure(name) }
    }

    /// Returns until when to wait for the pending requests, or `None` if the call cannot do without them.
    fn deadline(&mut self) -> Option<Instant> {
        let timeout = self.started + self.options.timeout;
        let missing = (0..self.has_responded.len()).filter(|position| !self.has_responded[*position]);
        if !self.view.has_read_quorum_without(missing) {
            return self.options.allows_partial.then_some(timeout);
        }
        if !self.has_responded.contains(&true) {
            return Some(timeout);
        }

        let now = Instant::now();
        if self.pending.values().all(|standing| *standing == Standing::Suspect) {
            return Some(now);
        }
        let grace_period = self.started.elapsed().max(MIN_GRACE_PERIOD);
        Some(timeout.min(*self.grace_deadline.get_or_insert(now + grace_period)))
    }
}
