//! Derives the list of live members from the gossip state. A restarted member appears there once per
//! [incarnation](crate::member), and only the latest counts. Failures are debounced with a grace period, and a
//! member that answers [probes](crate::prober) stays alive without heartbeats.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use chitchat::{ChitchatId, Heartbeat};
use skald_model::Timestamp;
use tokio::time::Instant;

use crate::member::{MemberInfo, Role};

/// How long a member is remembered after gossip has forgotten it.
const REMEMBERED_FOR: Duration = Duration::from_hours(6);

/// A snapshot of one node in the gossip state.
#[derive(Clone, Debug)]
pub(crate) struct ObservedNode {
    pub(crate) id: ChitchatId,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) alive: bool,
    /// `None` until the node's metadata has arrived.
    pub(crate) info: Option<MemberInfo>,
}

/// A member as listed on status pages, which include members that failed or left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownMember {
    /// The metadata that the member published.
    pub info: MemberInfo,
    /// Whether the member is considered alive.
    pub alive: bool,
    /// Whether its heartbeats are overdue, though perhaps not for long enough to call it dead.
    pub is_silent: bool,
    /// When this process last saw a heartbeat from the member; 0 if it never did. Heartbeats after the member has left
    /// do not count, so this then tells when it left.
    pub last_heartbeat: Timestamp,
}

/// Tracks which members are live.
#[derive(Default)]
pub(crate) struct Watcher {
    /// How long a member must stay marked dead before it is removed. If this process stalls, it misses
    /// heartbeats and all peers briefly appear dead. The delay keeps them listed until their next heartbeats
    /// arrive.
    grace_period: Duration,
    /// How long a heartbeat or a probe keeps a member alive.
    failure_timeout: Duration,
    /// The latest response of each member to a probe, by name.
    probes: BTreeMap<String, ProbeResponse>,
    /// The live members as of the last update, by name.
    published: BTreeMap<String, MemberInfo>,
    /// When each member that is in its grace period was first seen dead.
    missing_since: HashMap<String, Instant>,
    heartbeats: HashMap<ChitchatId, LastHeartbeat>,
    known_members: Vec<KnownMember>,
    /// The members that have disappeared from `known_members`, by name, and when that happened.
    forgotten: BTreeMap<String, (KnownMember, Instant)>,
}

/// The latest heartbeat of a node.
struct LastHeartbeat {
    counter: Heartbeat,
    /// The wall-clock time at which the counter last changed.
    changed_at: Timestamp,
    /// The same on the monotonic clock, or when the node was first seen.
    seen_at: Instant,
}

struct ProbeResponse {
    info: MemberInfo,
    received_at: Instant,
}

impl Watcher {
    pub(crate) fn new(grace_period: Duration, failure_timeout: Duration) -> Self {
        Self { grace_period, failure_timeout, ..Self::default() }
    }

    /// Records that a member has answered a probe with `info`.
    pub(crate) fn record_probe(&mut self, info: MemberInfo, now: Instant) {
        self.probes.insert(info.name.clone(), ProbeResponse { info, received_at: now });
    }

    /// Applies the current gossip state. Returns the live members, sorted by name, if they have changed.
    pub(crate) fn update(
        &mut self,
        observed: Vec<ObservedNode>,
        now: Instant,
        wall_clock: Timestamp,
    ) -> Option<Vec<MemberInfo>> {
        self.record_heartbeats(&observed, now, wall_clock);

        let mut latest = latest_incarnations(observed);
        self.apply_probes(&mut latest, now);
        let mut live: BTreeMap<_, _> = latest
            .iter()
            .filter(|(_, incarnation)| incarnation.alive)
            .map(|(name, incarnation)| (name.clone(), incarnation.info.clone()))
            .collect();
        self.apply_grace_period(&mut live, now);

        self.remember_forgotten(&latest, now);
        self.known_members = latest
            .into_values()
            .map(|Incarnation { id, info, .. }| KnownMember {
                alive: live.contains_key(&info.name),
                // This leaves time for a probe before the member is declared dead.
                is_silent: self
                    .heartbeats
                    .get(&id)
                    .is_none_or(|last| now - last.seen_at > self.failure_timeout / 3),
                last_heartbeat: self.heartbeats.get(&id).map_or(0, |last| last.changed_at),
                info,
            })
            .collect();

        if live == self.published {
            return None;
        }
        self.published = live;
        Some(self.published.values().cloned().collect())
    }

    fn remember_forgotten(&mut self, latest: &BTreeMap<String, Incarnation>, now: Instant) {
        for member in self.known_members.iter().filter(|member| !latest.contains_key(&member.info.name)) {
            let member = KnownMember { alive: false, ..member.clone() };
            self.forgotten.insert(member.info.name.clone(), (member, now));
        }
        self.forgotten.retain(|name, (_, since)| !latest.contains_key(name) && now - *since < REMEMBERED_FOR);
    }

    /// Replaces what gossip says about a member if a probe has newer news.
    fn apply_probes(&mut self, latest: &mut BTreeMap<String, Incarnation>, now: Instant) {
        self.probes.retain(|_, probe| now - probe.received_at < self.failure_timeout);

        for (name, ProbeResponse { info, received_at }) in &self.probes {
            let gossiped = latest.get(name).filter(|incarnation| incarnation.alive);
            let last_heartbeat = gossiped.and_then(|incarnation| self.heartbeats.get(&incarnation.id));
            // An overloaded process can receive the heartbeats of an incarnation long after it has ended.
            let is_successor = gossiped.is_some_and(|known| known.info.generation < info.generation);
            if is_successor || last_heartbeat.is_none_or(|last| last.seen_at < *received_at) {
                let gossip_addr = latest.get(name).map_or(info.gossip_addr, |known| known.info.gossip_addr);
                let id = ChitchatId::new(name.as_str(), info.generation, gossip_addr);
                let info = MemberInfo { gossip_addr, ..info.clone() };
                latest.insert(name.clone(), Incarnation { id, alive: true, info });
            }
        }
    }

    fn record_heartbeats(&mut self, observed: &[ObservedNode], now: Instant, wall_clock: Timestamp) {
        self.heartbeats.retain(|id, _| observed.iter().any(|node| node.id == *id));

        for node in observed {
            let counter = node.heartbeat;
            let first_seen = if node.alive { wall_clock } else { 0 };
            let last = self.heartbeats.entry(node.id.clone()).or_insert(LastHeartbeat {
                counter,
                changed_at: first_seen,
                seen_at: now,
            });
            if last.counter != counter {
                // The process of an ingester can go on after it was taken out of service.
                let has_left = node.info.as_ref().is_some_and(|info| !info.state.is_running());
                let changed_at = if has_left { last.changed_at } else { wall_clock };
                *last = LastHeartbeat { counter, changed_at, seen_at: now };
            }
        }
    }

    /// Keeps a member that appears dead in `live` for the grace period, unless it announced its shutdown.
    fn apply_grace_period(&mut self, live: &mut BTreeMap<String, MemberInfo>, now: Instant) {
        // A member that has recovered gets a full grace period at its next failure.
        self.missing_since.retain(|name, _| !live.contains_key(name));

        for (name, info) in &self.published {
            if live.contains_key(name) || !info.state.is_running() {
                continue;
            }
            let since = *self.missing_since.entry(name.clone()).or_insert(now);
            if now.duration_since(since) < self.grace_period {
                live.insert(name.clone(), info.clone());
            }
        }

        // The members that were not put back into `live` have used up their grace period, so forget their timers.
        self.missing_since.retain(|name, _| live.contains_key(name));
    }

    pub(crate) fn has_silent_member(&self) -> bool {
        self.known_members.iter().any(|member| member.alive && member.is_silent)
    }

    /// Returns all members in the gossip state, sorted by name.
    pub(crate) fn known_members(&self) -> Vec<KnownMember> {
        self.known_members.clone()
    }

    pub(crate) fn forgotten_members(&self) -> Vec<KnownMember> {
        self.forgotten.values().map(|(member, _)| member.clone()).collect()
    }
}

/// Keeps the node with the highest [`Precedence`] for each member name.
fn latest_incarnations(observed: Vec<ObservedNode>) -> BTreeMap<String, Incarnation> {
    let mut latest: BTreeMap<String, Incarnation> = BTreeMap::new();
    for node in observed {
        let Some(info) = node.info else { continue };
        let candidate = Incarnation { id: node.id, alive: node.alive, info };

        let existing = latest.get(&candidate.info.name);
        if existing.is_none_or(|existing| existing.precedence() <= candidate.precedence()) {
            latest.insert(candidate.info.name.clone(), candidate);
        }
    }
    latest
}

/// One run of a member, whose metadata has arrived.
struct Incarnation {
    id: ChitchatId,
    alive: bool,
    info: MemberInfo,
}

impl Incarnation {
    fn precedence(&self) -> Precedence {
        Precedence {
            is_relevant: self.alive || self.info.has_role(Role::Ingester),
            generation: self.info.generation,
        }
    }
}

/// Orders the incarnations of one member: a relevant one wins, and then the one with the higher generation.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    /// Whether the incarnation is alive or an ingester.
    ///
    /// A generation is a start time. After the clock is set back, a dead incarnation can therefore have a higher
    /// generation than its live successor, and must still lose. Ingesters are exempt: they persist their
    /// generation so that it always increases, and a dead ingester may hold unflushed entries.
    is_relevant: bool,
    generation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::State;

    const GRACE_PERIOD: Duration = Duration::from_millis(600);
    const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);

    fn observed(name: &str, generation: u64, state: State, alive: bool) -> ObservedNode {
        let id = ChitchatId::new(name, generation, ([127, 0, 0, 1], 1).into());
        let grpc_addr = format!("{name}:{generation}");
        let info = MemberInfo {
            state,
            grpc_addr,
            ..MemberInfo::new(name, generation, id.gossip_advertise_addr, &[Role::Ingester])
        };
        ObservedNode { id, heartbeat: Heartbeat::default(), alive, info: Some(info) }
    }

    fn addresses(members: Option<Vec<MemberInfo>>) -> Option<Vec<String>> {
        members.map(|n| n.into_iter().map(|n| n.grpc_addr).collect())
    }

    #[test]
    fn removes_dead_member_after_grace_period() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let start = Instant::now();
        // Member `a` is always alive, and the argument says whether `b` is. `update` returns `None` while the
        // live members are unchanged. Its last argument, the wall-clock time, does not matter here.
        let both = |b: bool| vec![observed("a", 1, State::Active, true), observed("b", 1, State::Active, b)];
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(addresses(watcher.update(both(true), at(0), 1)), Some(vec!["a:1".into(), "b:1".into()]));
        assert_eq!(watcher.update(both(false), at(100), 2), None);
        assert_eq!(watcher.update(both(true), at(500), 3), None);
        assert_eq!(watcher.update(both(false), at(1000), 4), None);
        assert_eq!(watcher.update(both(false), at(1500), 5), None, "a heartbeat resets the grace period");
        assert_eq!(addresses(watcher.update(both(false), at(1600), 6)), Some(vec!["a:1".into()]));
        assert!(!watcher.known_members()[1].alive);
        let members = watcher.update(both(true), at(1700), 7);
        assert_eq!(addresses(members), Some(vec!["a:1".into(), "b:1".into()]));
    }

    #[test]
    fn remembers_a_member_that_gossip_has_forgotten_until_it_returns() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let start = Instant::now();
        let mut forgotten_after = |nodes, elapsed| {
            watcher.update(nodes, start + elapsed, 1);
            watcher.forgotten_members().len()
        };
        let member = || vec![observed("a", 1, State::Active, true)];

        assert_eq!(forgotten_after(member(), Duration::ZERO), 0);
        assert_eq!(forgotten_after(Vec::new(), GRACE_PERIOD), 1);
        assert_eq!(forgotten_after(Vec::new(), REMEMBERED_FOR), 1);
        assert_eq!(forgotten_after(member(), REMEMBERED_FOR), 0);
        assert_eq!(forgotten_after(Vec::new(), REMEMBERED_FOR), 1);
        assert_eq!(forgotten_after(Vec::new(), 2 * REMEMBERED_FOR), 0);
    }

    #[test]
    fn heartbeats_of_a_member_that_has_left_do_not_count() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let now = Instant::now();
        for (count, state) in [(1, State::Active), (2, State::Leaving), (3, State::Left), (4, State::Left)] {
            let heartbeat = serde_json::from_value(serde_json::json!(count)).unwrap();
            watcher.update(vec![ObservedNode { heartbeat, ..observed("a", 1, state, true) }], now, count);
        }
        assert_eq!(watcher.known_members()[0].last_heartbeat, 2);
    }

    #[test]
    fn probes_keep_silent_member_alive() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let member = |alive| observed("a", 1, State::Active, alive);
        watcher.update(vec![member(true)], at(0), 1);
        watcher.update(vec![member(true)], at(2), 1);
        assert!(watcher.known_members()[0].is_silent);

        // Gossip first declares the member dead, and then forgets it.
        for second in 3..20 {
            watcher.record_probe(member(true).info.unwrap(), at(second));
            let gossiped = (second < 10).then(|| member(false));
            assert_eq!(watcher.update(Vec::from_iter(gossiped), at(second), 1), None);
            assert!(watcher.known_members()[0].is_silent);
        }

        watcher.update(Vec::new(), at(25), 1);
        assert_eq!(watcher.update(Vec::new(), at(26), 1), Some(Vec::new()));
    }

    #[test]
    fn late_gossip_about_a_predecessor_does_not_replace_a_probe() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let now = Instant::now();
        watcher.record_probe(observed("a", 2, State::Active, true).info.unwrap(), now);
        let members = watcher.update(vec![observed("a", 1, State::Left, true)], now + GRACE_PERIOD, 1);
        assert_eq!(addresses(members), Some(vec!["a:2".into()]));
    }

    #[test]
    fn removes_departed_member_immediately() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let now = Instant::now();
        assert!(watcher.update(vec![observed("a", 1, State::Left, true)], now, 1).is_some());
        let members = watcher.update(vec![observed("a", 1, State::Left, false)], now, 2);
        assert_eq!(addresses(members), Some(Vec::new()));
    }

    #[test]
    fn live_querier_replaces_dead_one_from_the_future() {
        let mut nodes = vec![observed("a", 9, State::Active, false), observed("a", 2, State::Active, true)];
        for node in &mut nodes {
            node.info.as_mut().unwrap().roles = vec![Role::Querier];
        }
        let seen = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT).update(nodes, Instant::now(), 1);
        assert_eq!(addresses(seen), Some(vec!["a:2".into()]));
    }

    #[test]
    fn new_generation_replaces_old() {
        let mut watcher = Watcher::new(GRACE_PERIOD, FAILURE_TIMEOUT);
        let now = Instant::now();
        let old = || observed("a", 1, State::Active, true);
        assert!(watcher.update(vec![old()], now, 1).is_some());
        let seen = watcher.update(vec![observed("a", 2, State::Joining, true), old()], now, 2);
        assert_eq!(addresses(seen), Some(vec!["a:2".into()]));
    }
}
