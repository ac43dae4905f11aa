//! The test oracle: records which entries were sent and which were acknowledged.

use std::sync::Mutex;

/// The delivery state of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Sent but not acknowledged. The entry may or may not be stored.
    Sent,
    /// Acknowledged. The entry must be stored.
    Acknowledged,
}

/// The state of every entry, indexed by stream and entry number.
#[derive(Debug)]
pub(crate) struct Ledger(Vec<Mutex<Vec<State>>>);

impl Ledger {
    /// Creates an empty ledger for `streams` streams.
    pub(crate) fn new(streams: usize) -> Self {
        Self((0..streams).map(|_| Mutex::default()).collect())
    }

    /// Records that the next `count` entries of a stream are about to be sent. Returns the first number.
    pub(crate) fn record_sent(&self, stream: usize, count: usize) -> usize {
        let mut states = self.0[stream].lock().expect("lock poisoned");
        let first = states.len();
        states.resize(first + count, State::Sent);
        first
    }

    pub(crate) fn record_acknowledged(&self, stream: usize, first: usize, count: usize) {
        let mut states = self.0[stream].lock().expect("lock poisoned");
        states[first..first + count].fill(State::Acknowledged);
    }

    /// Returns a copy of all states.
    pub(crate) fn snapshot(&self) -> Vec<Vec<State>> {
        let states = |stream: &Mutex<Vec<State>>| stream.lock().expect("lock poisoned").clone();
        self.0.iter().map(states).collect()
    }
}
