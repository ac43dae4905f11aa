//! Sends less gossip while the cluster is *calm*: nothing has changed lately, and all members are heard.
//!
//! A calm member talks only to the *hub*, the first member by name, and only in every third round. It still gets a new
//! heartbeat of every member each time, which a random peer would not have. Any doubt restores the full rate.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::MemberlistConfig;

/// More would keep the hub too busy.
const MAX_CALM_MEMBERS: usize = 64;
/// The rounds at the full rate after a change.
const EXCITED_ROUNDS: u32 = 15;

/// Decides where each SYN goes.
pub(crate) struct Pace {
    own_address: SocketAddr,
    round: Duration,
    calm_interval: Duration,
    /// The live members, by name.
    members: Vec<SocketAddr>,
    excited_until: Instant,
    hub_asked_at: Instant,
    is_awaiting_hub: bool,
}

/// Returns the time between two exchanges with the hub. A heartbeat can be late by that much.
pub(crate) fn calm_interval(config: &MemberlistConfig) -> Duration {
    (config.gossip_interval * 3).min(config.failure_timeout / 8)
}

impl Pace {
    pub(crate) fn new(config: &MemberlistConfig, own_address: SocketAddr, now: Instant) -> Self {
        Self {
            own_address,
            round: config.gossip_interval,
            calm_interval: calm_interval(config),
            members: Vec::new(),
            excited_until: now,
            hub_asked_at: now,
            is_awaiting_hub: false,
        }
    }

    pub(crate) fn set_members(&mut self, members: Vec<SocketAddr>, now: Instant) {
        self.members = members;
        self.excite(now);
    }

    /// Restores the full rate for a while.
    pub(crate) fn excite(&mut self, now: Instant) {
        self.excited_until = now + self.round * EXCITED_ROUNDS;
        self.is_awaiting_hub = false;
    }

    /// Returns the peers that may be calm, and would then be late to hear of a change.
    pub(crate) fn calm_peers(&self, now: Instant) -> Vec<SocketAddr> {
        self.members
            .iter()
            .copied()
            .filter(|member| self.is_calm(now) && *member != self.own_address)
            .collect()
    }

    /// Returns where to send a SYN that is meant for `peer`, if anywhere.
    pub(super) fn route(&mut self, peer: SocketAddr, now: Instant) -> Option<SocketAddr> {
        // Half a round allows for the jitter of the timer.
        let waited = now - self.hub_asked_at + self.round / 2;
        if self.is_awaiting_hub && waited >= self.round {
            self.excite(now);
        }
        // Seeds and dead members are how a partition heals.
        if !self.is_calm(now) || !self.members.contains(&peer) {
            return Some(peer);
        }

        let hub = self.members[0];
        if hub == self.own_address || waited < self.calm_interval {
            return None;
        }
        self.hub_asked_at = now;
        self.is_awaiting_hub = true;
        Some(hub)
    }

    pub(super) fn record_packet(&mut self, from: SocketAddr) {
        self.is_awaiting_hub &= self.members.first() != Some(&from);
    }

    fn is_calm(&self, now: Instant) -> bool {
        now >= self.excited_until
            && self.members.len() <= MAX_CALM_MEMBERS
            && self.calm_interval >= self.round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn talks_only_to_the_hub_until_that_misses_an_answer() {
        let [hub, own, peer, dead] = [1, 2, 3, 4].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let config = MemberlistConfig::default();
        let start = Instant::now();
        let round = |number: u32| start + config.gossip_interval * number;
        let mut pace = Pace::new(&config, own, start);
        pace.set_members(vec![hub, own, peer], start);
        assert_eq!(pace.route(peer, round(1)), Some(peer));

        assert_eq!([peer, peer, dead].map(|to| pace.route(to, round(20))), [Some(hub), None, Some(dead)]);
        pace.record_packet(hub);
        assert_eq!(
            [21, 22, 23, 24].map(|number| pace.route(peer, round(number))),
            [None, None, Some(hub), Some(peer)]
        );
    }
}
