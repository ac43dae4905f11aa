//! Failover and hedging of a read that any of several peers can serve.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use skald_model::{Error, Kind, Result};
use tokio::time::Instant;

use crate::health::{Health, MIN_HEDGE_DELAY, Standing};
use crate::topology::Member;

/// The maximum number of peers that one read is sent to.
pub(super) const MAX_ATTEMPTS: usize = 3;

/// Sends a read to one of `peers`, and returns the first response. The read must be idempotent.
///
/// `peers` returns the current members of a `role`, best first. It is called again for each further attempt:
///
/// - If a peer is unavailable, the read fails over to the next one.
/// - If a peer is slow, the read is *hedged*: it also goes to the next one, within the hedge budget. Hedging needs no
///   budget once the peer is a suspect, or no longer a member.
///
/// # Errors
/// Returns the error of the read, or `Kind::Unavailable` if there is no peer.
pub async fn call_any<S: ?Sized, T, F: Future<Output = Result<T>>>(
    role: &str,
    health: &Health,
    peers: impl Fn() -> Vec<Member<S>>,
    read: impl Fn(Member<S>) -> F,
) -> Result<T> {
    let mut attempts = Attempts::new(health);
    let mut running = FuturesUnordered::new();
    let mut last_error = None;

    loop {
        if attempts.can_start() {
            let mut peers = peers();
            let names: Vec<_> = peers.iter().map(|peer| peer.name.as_str()).collect();
            if let Some(index) = attempts.start_next(&names) {
                let id = attempts.started.len() - 1;
                let response = read(peers.swap_remove(index));
                running.push(async move { (id, response.await) });
            }
        }

        // Wake up regularly, because the peer may become a suspect or leave at any time.
        let Ok(finished) = tokio::time::timeout(MIN_HEDGE_DELAY, running.next()).await else { continue };
        let Some((id, result)) = finished else {
            return Err(last_error
                .unwrap_or_else(|| Error::unavailable(format!("no {role} is available; retry the query"))));
        };
        if attempts.finish(id, result.as_ref().err()) {
            return result;
        }
        last_error = result.err();
    }
}

/// Decides on the attempts of one read.
struct Attempts<'a> {
    health: &'a Health,
    hedge_delay: Duration,
    started: Vec<Attempt>,
}

struct Attempt {
    peer: String,
    started_at: Instant,
    is_running: bool,
}

impl<'a> Attempts<'a> {
    fn new(health: &'a Health) -> Self {
        Self { health, hedge_delay: health.begin_read(), started: Vec::new() }
    }

    fn running(&self) -> impl Iterator<Item = &Attempt> {
        self.started.iter().filter(|attempt| attempt.is_running)
    }

    fn can_start(&self) -> bool {
        self.started.len() < MAX_ATTEMPTS && self.running().count() < 2
    }

    /// Returns the index in `peers` of the next attempt, if one is due.
    fn start_next(&mut self, peers: &[&str]) -> Option<usize> {
        let is_untried = |index: &usize| self.started.iter().all(|attempt| attempt.peer != peers[*index]);
        let untried = (0..peers.len()).filter(is_untried);

        let index = match self.running().next() {
            None => {
                let admitted =
                    untried.clone().find(|index| self.health.admit(peers[*index]) != Standing::Suspect);
                admitted.or_else(|| untried.clone().next())?
            }
            Some(slow) => {
                let healthy = untried.clone().find(|index| !self.health.is_suspect(peers[*index]))?;
                self.should_hedge(slow, peers).then_some(healthy)?
            }
        };

        self.started.push(Attempt {
            peer: peers[index].to_owned(),
            started_at: Instant::now(),
            is_running: true,
        });
        Some(index)
    }

    fn should_hedge(&self, slow: &Attempt, peers: &[&str]) -> bool {
        let is_doubtful = self.health.is_suspect(&slow.peer) || !peers.contains(&slow.peer.as_str());
        is_doubtful || (slow.started_at.elapsed() >= self.hedge_delay && self.health.try_hedge())
    }

    /// Records the outcome of attempt `id`. Returns `true` if it is also the outcome of the read.
    fn finish(&mut self, id: usize, error: Option<&Error>) -> bool {
        self.started[id].is_running = false;
        let Attempt { peer, started_at, .. } = &self.started[id];

        match error {
            None => {
                let latency = started_at.elapsed();
                self.health.record_success(peer);
                self.health.record_latency(latency);
                // The read may simply be expensive, so a narrow win says nothing about the loser.
                for loser in self.running().filter(|other| other.started_at.elapsed() > latency * 2) {
                    self.health.record_failure(&loser.peer);
                }
                true
            }
            Some(error) if error.kind == Kind::Unavailable => {
                tracing::debug!(peer, %error, "peer is unavailable, failing over");
                self.health.record_failure(peer);
                false
            }
            // A hedge that is rejected, for example for lack of memory, must not fail a read that may still succeed.
            Some(_) => !self.started[..id].iter().any(|earlier| earlier.is_running),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    const FAST: Duration = Duration::from_millis(10);
    const HUNG: Duration = Duration::from_secs(300);

    /// A peer that responds after a delay, with an error if it has one.
    struct Peer(Duration, Option<Kind>);

    struct Cluster {
        health: Health,
        members: Mutex<Vec<Member<Peer>>>,
        calls: Mutex<usize>,
    }

    impl Cluster {
        fn new(peers: impl IntoIterator<Item = Peer>) -> Self {
            let members = peers.into_iter().enumerate();
            let members = members.map(|(n, peer)| Member { name: n.to_string(), service: Arc::new(peer) });
            Self { health: Health::default(), members: Mutex::new(members.collect()), calls: Mutex::new(0) }
        }

        /// Returns the name of the peer that responded.
        async fn read(&self) -> Result<String> {
            let read = |Member { name, service }: Member<Peer>| async move {
                *self.calls.lock() += 1;
                tokio::time::sleep(service.0).await;
                service.1.map_or(Ok(name), |kind| Err(Error::new(kind, "failed")))
            };
            call_any("peer", &self.health, || self.members.lock().clone(), read).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_peer_delays_only_first_read_and_trials() {
        let cluster = Cluster::new([Peer(HUNG, None), Peer(FAST, None)]);
        let mut delayed = Vec::new();
        for _ in 0..100 {
            let start = Instant::now();
            assert_eq!(cluster.read().await.unwrap(), "1");
            delayed.extend(Some(start.elapsed().as_millis()).filter(|millis| *millis > FAST.as_millis()));
            tokio::time::sleep(FAST * 4).await;
        }
        assert_eq!(delayed, [3010, 260, 260]);
    }

    #[tokio::test(start_paused = true)]
    async fn hedges_of_expensive_reads_stay_within_budget() {
        let cluster = Cluster::new([Peer(FAST * 1000, None), Peer(FAST * 1000, None)]);
        for _ in 0..500 {
            assert_eq!(cluster.read().await.unwrap(), "0");
        }
        assert!((501..=525).contains(&*cluster.calls.lock()), "{}", cluster.calls.lock());
    }

    #[tokio::test(start_paused = true)]
    async fn follows_membership_without_budget() {
        let cluster = Cluster::new([Peer(HUNG, None), Peer(FAST, None)]);
        while cluster.health.try_hedge() {}
        let newcomer = cluster.members.lock().remove(1);

        let replace = async {
            tokio::time::sleep(Duration::from_secs(6)).await;
            *cluster.members.lock() = vec![newcomer];
        };
        assert_eq!(tokio::join!(cluster.read(), replace).0.unwrap(), "1");
    }

    #[tokio::test(start_paused = true)]
    async fn fails_over_only_if_peer_is_unavailable() {
        let unavailable = || Peer(FAST, Some(Kind::Unavailable));
        assert_eq!(Cluster::new([unavailable(), Peer(FAST, None)]).read().await.unwrap(), "1");

        let cluster = Cluster::new([Peer(FAST, Some(Kind::InvalidArgument)), Peer(FAST, None)]);
        assert_eq!(cluster.read().await.unwrap_err().kind, Kind::InvalidArgument);

        let cluster = Cluster::new([(); 4].map(|()| unavailable()));
        assert_eq!(cluster.read().await.unwrap_err().message, "failed");
        assert_eq!(*cluster.calls.lock(), MAX_ATTEMPTS);
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_hedge_does_not_fail_read() {
        let cluster = Cluster::new([Peer(HUNG, None), Peer(FAST, Some(Kind::LimitExceeded))]);
        assert_eq!(cluster.read().await.unwrap(), "0");
    }
}
