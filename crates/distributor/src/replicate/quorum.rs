//! Write quorum state machine for one push. Tracks deliveries and chooses hedged requests and retries,
//! without doing I/O.
//!
//! A stream has a quorum when it is stored in enough *failure domains*: zones, or ingesters if replication is
//! not zone-aware. A commit to the table is equally durable. So if too few ingesters are available, one of
//! them receives a *write-through* request, to which it responds only after flushing the stream to the table.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use skald_cluster::View;
use skald_model::{BatchStream, Error, Kind, Result, StreamId};
use skald_rpc::Rejections;

/// Maximum attempts per stream and ingester. Write-through gets the same number of additional attempts.
const MAX_ATTEMPTS: usize = 3;

/// A request that sends some streams of a push to one ingester.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Delivery {
    /// Sequential ID within the push.
    pub(super) id: usize,
    /// Index into [`View::ingesters`].
    pub(super) ingester: usize,
    /// For each stream of the push, whether this delivery includes it.
    pub(super) stream_mask: Vec<bool>,
    /// Whether an earlier delivery to this ingester failed.
    pub(super) is_retry: bool,
    /// Whether the ingester must commit the streams to the table before it responds.
    pub(super) write_through: bool,
}

/// A delivery that has been issued, and its current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DeliveryRecord {
    ingester: usize,
    write_through: bool,
    state: DeliveryState,
}

/// An ingester chosen for a stream, and the write mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    ingester: usize,
    write_through: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryState {
    Pending,
    /// No response at the first hedge timeout. Other ingesters are tried as well, if there are any.
    Slow,
    /// No response at the second hedge timeout. A slow delivery still counts toward the quorum when deciding
    /// whether write-through is needed, but an unresponsive one does not.
    Unresponsive,
    /// The ingester stored the entries, except for any that it rejected.
    Stored,
    Failed,
}

/// Tracks the progress of a push toward a write quorum for each stream.
pub(super) struct Quorum {
    view: Arc<View>,
    streams: Vec<StreamId>,
    /// For each stream, the indexes of its entries in the batch.
    entries: Vec<Range<usize>>,
    replicas: Vec<Vec<usize>>,
    write_through_enabled: bool,
    /// Set when a write-through request times out. No further deliveries are issued.
    write_through_timed_out: bool,
    deliveries: Vec<DeliveryRecord>,
    /// For each stream, the IDs of the deliveries that include it.
    stream_deliveries: Vec<Vec<usize>>,
    /// The rejections of the deliveries that have any, by delivery ID. Indexes refer to the whole batch.
    rejections: BTreeMap<usize, Rejections>,
    /// The error to report if no quorum is reached.
    failure: Option<Error>,
}

impl Quorum {
    /// `replicas[i]` holds the ingester indexes for `streams[i]`.
    pub(super) fn new(
        view: Arc<View>,
        streams: &[BatchStream],
        replicas: Vec<Vec<usize>>,
        write_through_enabled: bool,
    ) -> Self {
        Self {
            view,
            replicas,
            write_through_enabled,
            write_through_timed_out: false,
            deliveries: Vec::new(),
            stream_deliveries: vec![Vec::new(); streams.len()],
            streams: streams.iter().map(|s| s.id).collect(),
            entries: streams.iter().map(|s| s.entries.start as usize..s.entries.end as usize).collect(),
            rejections: BTreeMap::new(),
            failure: None,
        }
    }

    /// Returns the first round of deliveries, one per replica.
    pub(super) fn initial_deliveries(&mut self) -> Vec<Delivery> {
        let replica_sets = std::mem::take(&mut self.replicas);
        let write_through_enabled = self.write_through_enabled;
        let quorum = self.view.write_quorum();
        let destinations = replica_sets.into_iter().map(|replicas| {
            // If a stream has fewer replicas than a quorum needs, there is no other ingester to try. Its
            // first replica therefore receives a write-through request right away.
            let below_quorum = write_through_enabled && replicas.len() < quorum;
            let destination =
                move |(n, ingester)| Destination { ingester, write_through: below_quorum && n == 0 };
            replicas.into_iter().enumerate().map(destination)
        });
        self.create_deliveries(destinations.enumerate())
    }

    /// Records the ingester's response to delivery `id`.
    pub(super) fn record_result(&mut self, id: usize, result: Result<Rejections>) {
        let DeliveryRecord { ingester, write_through, .. } = self.deliveries[id];
        self.deliveries[id].state = match result {
            Ok(rejections) => {
                self.record_rejections(id, &rejections);
                DeliveryState::Stored
            }
            Err(e) => {
                let name = &self.view.ingesters()[ingester].name;
                let timed_out = write_through && e.kind == Kind::Timeout;
                // Report the timeout like any other missing quorum, so that the client retries.
                let e = if timed_out { Error { kind: Kind::Unavailable, ..e } } else { e };
                self.write_through_timed_out |= timed_out;
                if !is_ingester_failure(&e) {
                    // The message is meant for the client, so pass it on unchanged.
                    self.failure = Some(e);
                } else if self.failure.as_ref().is_none_or(is_ingester_failure) {
                    self.failure = Some(e.context(name));
                }
                DeliveryState::Failed
            }
        };
    }

    /// Records the rejections of delivery `id`, whose indexes count only the streams that it includes.
    fn record_rejections(&mut self, id: usize, rejections: &Rejections) {
        if rejections.iter().next().is_none() {
            return;
        }
        let mut in_batch = Rejections::default();
        let streams = self.entries.iter().zip(&self.stream_deliveries).filter(|(_, ids)| ids.contains(&id));
        for (sent, index) in streams.flat_map(|(entries, _)| entries.clone()).enumerate() {
            if let Some(reason) = rejections.reason(sent) {
                in_batch.reject(index..index + 1, reason);
            }
        }
        rejections.errors().for_each(|error| in_batch.set_error(error.clone()));
        self.rejections.insert(id, in_batch);
    }

    /// Handles a hedge timeout: pending deliveries become slow, and slow ones become unresponsive.
    /// Write-through deliveries are exempt because commits take longer. Returns `true` if the timer should be
    /// rearmed.
    pub(super) fn age_pending(&mut self) -> bool {
        let mut any_slow = false;
        for delivery in self.deliveries.iter_mut().filter(|d| !d.write_through) {
            delivery.state = match delivery.state {
                DeliveryState::Pending => DeliveryState::Slow,
                DeliveryState::Slow => DeliveryState::Unresponsive,
                other => other,
            };
            any_slow |= delivery.state == DeliveryState::Slow;
        }
        any_slow
    }

    /// Returns `true` once a quorum has responded for every stream, and no pending delivery can complete a
    /// quorum of ingesters that stored all entries of a stream.
    pub(super) fn is_decided(&self) -> bool {
        self.stream_deliveries.iter().zip(&self.entries).all(|(ids, entries)| {
            if !self.has_quorum(ids, &[DeliveryState::Stored]) {
                return false;
            }
            if self.rejections.is_empty() {
                return true;
            }
            let accepting = self.accepting(ids, entries);
            self.has_quorum(&accepting, &[DeliveryState::Stored])
                || !self.has_quorum(&accepting, &[DeliveryState::Stored, DeliveryState::Pending])
        })
    }

    /// Returns the entries of a decided push that lack a quorum because ingesters rejected them.
    pub(super) fn rejections(&self) -> Rejections {
        let mut merged = Rejections::default();
        if self.rejections.is_empty() {
            return merged;
        }
        let mut causes = BTreeSet::new();
        for (ids, entries) in self.stream_deliveries.iter().zip(&self.entries) {
            // Consecutive entries usually have the same accepting deliveries, and thus the same result.
            let mut previous = Vec::new();
            let mut is_durable = false;
            for index in entries.clone() {
                // If replicas disagree on the reason, a retry may succeed.
                let reasons =
                    ids.iter().filter_map(|id| Some((*id, self.rejections.get(id)?.reason(index)?)));
                let Some((cause, reason)) = reasons.max_by_key(|(_, reason)| reason.is_retryable()) else {
                    continue;
                };
                let accepting = self.accepting(ids, &(index..index + 1));
                if accepting != previous {
                    is_durable = self.has_quorum(&accepting, &[DeliveryState::Stored]);
                    previous = accepting;
                }
                if !is_durable {
                    merged.reject(index..index + 1, reason);
                    causes.insert(cause);
                }
            }
        }
        causes.iter().flat_map(|id| self.rejections[id].errors()).for_each(|e| merged.set_error(e.clone()));
        merged
    }

    /// Returns those of the deliveries `ids` that have rejected none of `entries`.
    fn accepting(&self, ids: &[usize], entries: &Range<usize>) -> Vec<usize> {
        let rejects_any = |r: &Rejections| entries.clone().any(|index| r.reason(index).is_some());
        ids.iter().copied().filter(|id| !self.rejections.get(id).is_some_and(rejects_any)).collect()
    }

    /// Returns the error for a push whose deliveries all completed without reaching a quorum.
    pub(super) fn failure(&self) -> Error {
        let too_few = || Error::unavailable("too few ingesters for a write quorum; retry the push");
        self.failure.clone().unwrap_or_else(too_few)
    }

    /// Returns further deliveries for the streams that would otherwise miss their quorum. Prefers hedged
    /// requests to untried ingesters, then retries of failed ones, then write-through.
    pub(super) fn next_deliveries(&mut self) -> Vec<Delivery> {
        // A push that hit a limit must not evade it on an ingester that has not reached the limit yet.
        let is_rejected = self.failure.as_ref().is_some_and(|e| !is_ingester_failure(e));
        if is_rejected || self.write_through_timed_out || self.is_decided() {
            return Vec::new();
        }
        let viable = [DeliveryState::Stored, DeliveryState::Pending];
        let mut assignments = Vec::new();
        for (stream, ids) in self.stream_deliveries.iter().enumerate() {
            if self.has_quorum(ids, &viable) {
                continue;
            }
            let mut covered_domains: HashSet<&str> = self.failure_domains(ids, &viable).collect();
            let mut chosen = Vec::new();
            while covered_domains.len() < self.view.write_quorum() {
                let Some(next) = self.next_candidate(stream, &covered_domains, &chosen) else { break };
                covered_domains.insert(self.failure_domain(next));
                chosen.push(Destination { ingester: next, write_through: false });
            }
            // Slow replicas still count here: write-through would add load to a cluster that is already busy.
            covered_domains.extend(self.failure_domains(ids, &[DeliveryState::Slow]));
            if self.write_through_enabled && covered_domains.len() < self.view.write_quorum() {
                // Prefer an ingester that has already stored the stream, because it is known to be healthy.
                // If there is none, turn the first of the new requests into a write-through request.
                match (self.write_through_candidate(stream), chosen.first_mut()) {
                    (Some(ingester), _) => chosen.push(Destination { ingester, write_through: true }),
                    (None, Some(first)) => first.write_through = true,
                    (None, None) => {}
                }
            }
            if !chosen.is_empty() {
                assignments.push((stream, chosen));
            }
        }
        self.create_deliveries(assignments.into_iter())
    }

    /// Returns the eligible ingester with the fewest attempts for `stream`. Skips `covered_domains`, because
    /// copies in the same failure domain count only once.
    fn next_candidate(
        &self,
        stream: usize,
        covered_domains: &HashSet<&str>,
        chosen: &[Destination],
    ) -> Option<usize> {
        let attempts = |i: &usize| self.deliveries_for(stream).filter(|d| d.ingester == *i).count();
        let is_eligible = |i: &usize| {
            let is_active = |d: &DeliveryRecord| d.ingester == *i && d.state != DeliveryState::Failed;
            !chosen.iter().any(|c| c.ingester == *i)
                && !covered_domains.contains(self.failure_domain(*i))
                && !self.deliveries_for(stream).any(|d| is_active(&d))
        };
        let candidates = self.view.replica_candidates(self.streams[stream]);
        candidates.into_iter().filter(|i| is_eligible(i) && attempts(i) < MAX_ATTEMPTS).min_by_key(attempts)
    }

    /// Returns an ingester that has stored `stream` and has write-through attempts left. Prefers one that
    /// rejected no entries.
    fn write_through_candidate(&self, stream: usize) -> Option<usize> {
        let attempts =
            |i: usize| self.deliveries_for(stream).filter(|d| d.write_through && d.ingester == i).count();
        let ids = &self.stream_deliveries[stream];
        let accepting = self.accepting(ids, &self.entries[stream]);
        let mut candidates = accepting.iter().chain(ids).map(|id| self.deliveries[*id]);
        candidates
            .find(|d| d.state == DeliveryState::Stored && attempts(d.ingester) < MAX_ATTEMPTS)
            .map(|d| d.ingester)
    }

    /// Returns the deliveries that include `stream`.
    fn deliveries_for(&self, stream: usize) -> impl Iterator<Item = DeliveryRecord> {
        self.stream_deliveries[stream].iter().map(|id| self.deliveries[*id])
    }

    /// Groups `(stream, destinations)` pairs into one delivery per destination, and records each as pending.
    /// Write-through streams get a separate delivery.
    fn create_deliveries<C: IntoIterator<Item = Destination>>(
        &mut self,
        assignments: impl Iterator<Item = (usize, C)>,
    ) -> Vec<Delivery> {
        let mut masks: BTreeMap<Destination, Vec<bool>> = BTreeMap::new();
        for (stream, destinations) in assignments {
            for destination in destinations {
                let mask = masks.entry(destination).or_insert_with(|| vec![false; self.streams.len()]);
                mask[stream] = true;
            }
        }
        let mut out = Vec::with_capacity(masks.len());
        for (Destination { ingester, write_through }, stream_mask) in masks {
            let id = self.deliveries.len();
            let is_retry =
                self.deliveries.iter().any(|d| d.ingester == ingester && d.state == DeliveryState::Failed);
            self.deliveries.push(DeliveryRecord { ingester, write_through, state: DeliveryState::Pending });
            for (ids, _) in
                self.stream_deliveries.iter_mut().zip(&stream_mask).filter(|(_, included)| **included)
            {
                ids.push(id);
            }
            out.push(Delivery { id, ingester, stream_mask, is_retry, write_through });
        }
        out
    }

    /// Returns `true` if the deliveries in one of `states` form a write quorum or include a write-through.
    fn has_quorum(&self, ids: &[usize], states: &[DeliveryState]) -> bool {
        let is_write_through =
            |id: &usize| self.deliveries[*id].write_through && states.contains(&self.deliveries[*id].state);
        ids.iter().any(is_write_through)
            || self.failure_domains(ids, states).collect::<HashSet<_>>().len() >= self.view.write_quorum()
    }

    /// Returns the failure domains of the deliveries in one of `states`.
    fn failure_domains<'a>(
        &'a self,
        ids: &'a [usize],
        states: &'a [DeliveryState],
    ) -> impl Iterator<Item = &'a str> {
        let deliveries = ids.iter().map(|id| self.deliveries[*id]);
        deliveries.filter(|d| states.contains(&d.state)).map(|d| self.failure_domain(d.ingester))
    }

    /// Returns the ingester's zone if replication is zone-aware, and its name otherwise.
    fn failure_domain(&self, ingester: usize) -> &str {
        if self.view.is_zone_aware() {
            self.view.zone(ingester)
        } else {
            &self.view.ingesters()[ingester].name
        }
    }
}

/// Returns `true` if `error` is caused by the ingester's health rather than by the push.
fn is_ingester_failure(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::Timeout | Kind::Internal | Kind::Cancelled)
}
