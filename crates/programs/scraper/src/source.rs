//! What a job requires of the source of its lines.

use skald_model::Timestamp;

use crate::feed::Feed;

/// A source of log lines.
pub(crate) trait Source: Send + 'static {
    /// Pushes available lines into `feed`. Should return within a few milliseconds.
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult;

    /// Called once when the job stops. Pushes the lines that would otherwise be lost, despite backpressure.
    fn drain(&mut self, _feed: &mut Feed, _now: Timestamp) {}

    /// Called once after the last poll, when all deliveries have completed or were aborted.
    fn finish(&mut self) {}
}

/// The result of [`Source::poll`], which determines when the source is polled next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollResult {
    /// More lines may be available immediately.
    More,
    /// No poll is needed before this time, unless the job is woken.
    Idle(Timestamp),
    /// The source is exhausted.
    End,
}
