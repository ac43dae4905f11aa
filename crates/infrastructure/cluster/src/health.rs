//! Outlier detection: what the calls of this process have shown about its peers.
//!
//! A peer whose call failed, or took much longer than the same call to another peer, is a *suspect*. Callers avoid
//! suspects if they can. From time to time, one call goes to a suspect as a *trial*, and its success clears it.
//!
//! The model is Envoy's outlier detection, and hedging follows "The Tail at Scale" (Dean and Barroso, 2013).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time until a suspect's first trial. It doubles with each trial, up to the maximum.
const MIN_TRIAL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_TRIAL_INTERVAL: Duration = Duration::from_secs(8);
/// A peer that fails this soon after its recovery goes on with its last interval, because it is flapping.
const PROBATION: Duration = Duration::from_secs(30);

/// A read is hedged once it has taken twice as long as any of the last few, within these bounds.
pub(crate) const MIN_HEDGE_DELAY: Duration = Duration::from_millis(250);
const MAX_HEDGE_DELAY: Duration = Duration::from_secs(3);
const LATENCY_WINDOW: usize = 32;

/// The *hedge budget* is a token bucket. Each read earns one token, and a hedge costs this many.
const HEDGE_COST: u32 = 25;
const MAX_HEDGE_TOKENS: u32 = 4 * HEDGE_COST;

/// Whether a call should go to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Nothing is known against it.
    Healthy,
    /// It is a suspect, and this call is its trial.
    OnTrial,
    /// It should be called only if no other peer can do the work.
    Suspect,
}

/// The health of the peers of one role, by name.
#[derive(Debug, Default)]
pub struct Health(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    suspects: BTreeMap<String, Trials>,
    recoveries: BTreeMap<String, Recovery>,
    /// Of the latest successful reads, oldest first.
    latencies: VecDeque<Duration>,
    /// The tokens that are missing from the hedge budget.
    spent_tokens: u32,
}

#[derive(Debug)]
struct Trials {
    next: Instant,
    interval: Duration,
}

#[derive(Debug)]
struct Recovery {
    at: Instant,
    trial_interval: Duration,
}

impl Health {
    /// Decides on a call to `peer`. The caller must make the call if it is a trial.
    pub fn admit(&self, peer: &str) -> Standing {
        let mut state = self.0.lock();
        let Some(trials) = state.suspects.get_mut(peer) else { return Standing::Healthy };
        let now = Instant::now();
        if now < trials.next {
            return Standing::Suspect;
        }

        trials.interval = (trials.interval * 2).min(MAX_TRIAL_INTERVAL);
        trials.next = now + trials.interval;
        Standing::OnTrial
    }

    /// Returns `true` if `peer` is a suspect.
    pub fn is_suspect(&self, peer: &str) -> bool {
        self.0.lock().suspects.contains_key(peer)
    }

    /// Records that `peer` has answered in time.
    pub fn record_success(&self, peer: &str) {
        let mut state = self.0.lock();
        if let Some((peer, trials)) = state.suspects.remove_entry(peer) {
            tracing::debug!(peer, "peer has recovered");
            state.recoveries.insert(peer, Recovery { at: Instant::now(), trial_interval: trials.interval });
        }
    }

    /// Records that a call to `peer` has failed, or was too slow.
    pub fn record_failure(&self, peer: &str) {
        let mut state = self.0.lock();
        if state.suspects.contains_key(peer) {
            return;
        }

        tracing::debug!(peer, "avoiding a peer that failed or was slow");
        let recovery = state.recoveries.remove(peer).filter(|recovery| recovery.at.elapsed() < PROBATION);
        let interval = recovery.map_or(MIN_TRIAL_INTERVAL, |recovery| recovery.trial_interval);
        state.suspects.insert(peer.to_owned(), Trials { next: Instant::now() + interval, interval });
    }

    /// Returns the names of the suspects.
    pub fn suspects(&self) -> Vec<String> {
        self.0.lock().suspects.keys().cloned().collect()
    }

    /// Forgets the peers that are no longer members.
    pub(crate) fn retain(&self, is_member: &dyn Fn(&str) -> bool) {
        let mut state = self.0.lock();
        state.suspects.retain(|peer, _| is_member(peer));
        state.recoveries.retain(|peer, _| is_member(peer));
    }

    /// Records the start of a read, and returns how long it may take before it is hedged.
    pub(crate) fn begin_read(&self) -> Duration {
        let mut state = self.0.lock();
        state.spent_tokens = state.spent_tokens.saturating_sub(1);
        let slowest = state.latencies.iter().copied().max().unwrap_or(MAX_HEDGE_DELAY);
        (slowest * 2).clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY)
    }

    pub(crate) fn record_latency(&self, latency: Duration) {
        let mut state = self.0.lock();
        if state.latencies.len() == LATENCY_WINDOW {
            state.latencies.pop_front();
        }
        state.latencies.push_back(latency);
    }

    /// Takes a hedge from the budget. Returns `false` if that is used up.
    pub(crate) fn try_hedge(&self) -> bool {
        let mut state = self.0.lock();
        let is_affordable = state.spent_tokens + HEDGE_COST <= MAX_HEDGE_TOKENS;
        if is_affordable {
            state.spent_tokens += HEDGE_COST;
        }
        is_affordable
    }
}

/// The health of the peers of each role that is called. It outlives the views of a process.
#[derive(Debug, Default)]
pub struct PeerHealth {
    /// From pushes and reads.
    pub ingesters: Health,
    /// From query tasks.
    pub queriers: Health,
    /// From the queries of rules.
    pub frontends: Health,
    /// From forwarded requests.
    pub recipients: Health,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suspect_gets_one_trial_at_growing_intervals() {
        let health = Health::default();
        let mut trials = Vec::new();
        for second in 0..32 {
            health.record_failure("a");
            if health.admit("a") == Standing::OnTrial {
                trials.push(second);
            }
            assert_eq!(health.admit("a"), Standing::Suspect);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(trials, [1, 3, 7, 15, 23, 31]);

        health.record_success("a");
        assert_eq!(health.admit("a"), Standing::Healthy);
    }

    #[tokio::test(start_paused = true)]
    async fn flapping_peer_keeps_its_trial_interval() {
        let health = Health::default();
        let seconds_until_trial = async || {
            health.record_failure("a");
            let failed_at = Instant::now();
            while health.admit("a") == Standing::Suspect {
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            health.record_success("a");
            failed_at.elapsed().as_secs()
        };

        for expected in [1, 2, 4, 8, 8] {
            assert_eq!(seconds_until_trial().await, expected);
        }
        tokio::time::advance(PROBATION).await;
        assert_eq!(seconds_until_trial().await, 1);
    }
}
