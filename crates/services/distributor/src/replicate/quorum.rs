//! Write quorum state machine for one push. Tracks deliveries and chooses hedged requests and retries,
//! without doing I/O.
//!
//! A stream has a quorum when it is stored in enough [failure domains](skald_cluster::quorum). A commit to the table
//! is equally durable. So if too few ingesters are available, one of
//! them receives a *write-through* request, to which it responds only after flushing the stream to the table.
//!
//! A *hedged* request is an additional delivery to an ingester that stands in for a slow or failed replica. For
//! a stream with the replicas A, B and C, and a quorum of 2:
//!
//! ```text
//! A stored, B pending, C failed    wait, because A and B can still form a quorum
//! A stored, B slow,    C failed    hedge to another ingester D, or retry C if there is none
//! A stored, B failed,  C failed    once hedges and retries are used up, ask A to write through
//! ```
//!
//! An ingester may also *reject* single entries, for example because of a rate limit. The client is told of a
//! rejection only if the ingesters that accepted the entry do not form a quorum.
//!
//! Streams are identified by their index in the push, ingesters by their index in [`View::ingesters`], and
//! deliveries by an `id` that indexes [`Quorum::deliveries`].

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use skald_cluster::View;
use skald_cluster::health::Standing;
use skald_cluster::quorum::FailureDomain;
use skald_model::{BatchStream, Error, Kind, Result, StreamId};
use skald_rpc::Rejections;

/// Maximum attempts per stream and ingester. Write-through gets the same number of additional attempts.
const MAX_ATTEMPTS: usize = 3;

/// The states of the deliveries that have stored their streams, or are expected to.
const VIABLE: [DeliveryState; 2] = [DeliveryState::Stored, DeliveryState::Pending];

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
    /// For each stream, the ingesters of the first round. Consumed by [`Self::initial_deliveries`].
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
            streams: streams.iter().map(|stream| stream.id).collect(),
            entries: streams
                .iter()
                .map(|stream| stream.entries.start as usize..stream.entries.end as usize)
                .collect(),
            rejections: BTreeMap::new(),
            failure: None,
        }
    }

    /// Returns the first round of deliveries: one per replica, except for the suspects that can be avoided.
    pub(super) fn initial_deliveries(&mut self) -> Vec<Delivery> {
        let health = &self.view.health().ingesters;
        let replica_sets = std::mem::take(&mut self.replicas);

        let mut is_avoided: Vec<_> =
            self.view.ingesters().iter().map(|member| health.is_suspect(&member.name)).collect();
        // Only a push of which a suspect is a replica can be its trial.
        for &replica in replica_sets.iter().flatten() {
            if is_avoided[replica] {
                is_avoided[replica] = health.admit(&self.view.ingesters()[replica].name) == Standing::Suspect;
            }
        }

        let destinations: Vec<_> = (replica_sets.into_iter().enumerate())
            .map(|(stream, replicas)| self.initial_destinations(stream, replicas, &is_avoided))
            .collect();
        self.create_deliveries(destinations.into_iter().enumerate())
    }

    /// `is_avoided` has one item per ingester.
    fn initial_destinations(
        &self,
        stream: usize,
        mut replicas: Vec<usize>,
        is_avoided: &[bool],
    ) -> Vec<Destination> {
        if replicas.iter().any(|replica| is_avoided[*replica])
            && let Some(others) = self.replace_suspects(stream, &replicas, is_avoided)
        {
            replicas = others;
        }

        // If the replicas cannot form a quorum, there is no other ingester to try. The first one therefore receives a
        // write-through request right away.
        let is_below_quorum = self.write_through_enabled && !self.can_form_quorum(&replicas);
        let first = replicas.iter().copied().min_by_key(|replica| is_avoided[*replica]);
        replicas
            .into_iter()
            .map(|ingester| Destination {
                ingester,
                write_through: is_below_quorum && first == Some(ingester),
            })
            .collect()
    }

    /// Returns `replicas` without the avoided ones, and with as many stand-ins as a quorum needs. Returns `None` if
    /// there are too few.
    fn replace_suspects(&self, stream: usize, replicas: &[usize], is_avoided: &[bool]) -> Option<Vec<usize>> {
        let mut chosen: Vec<_> = replicas.iter().copied().filter(|replica| !is_avoided[*replica]).collect();
        if self.can_form_quorum(&chosen) {
            return Some(chosen);
        }

        for candidate in self.view.replica_candidates(self.streams[stream]) {
            let domain = self.view.write_domain(candidate);
            if !is_avoided[candidate] && chosen.iter().all(|other| self.view.write_domain(*other) != domain) {
                chosen.push(candidate);
            }
            if self.can_form_quorum(&chosen) {
                return Some(chosen);
            }
        }
        None
    }

    fn can_form_quorum(&self, ingesters: &[usize]) -> bool {
        let domains: HashSet<_> =
            ingesters.iter().map(|ingester| self.view.write_domain(*ingester)).collect();
        domains.len() >= self.view.write_quorum().size
    }

    /// Records the ingester's response to delivery `id`.
    pub(super) fn record_result(&mut self, id: usize, result: Result<Rejections>) {
        let DeliveryRecord { ingester, state, .. } = self.deliveries[id];
        let health = &self.view.health().ingesters;
        let name = &self.view.ingesters()[ingester].name;
        match &result {
            Err(error) if is_ingester_failure(error) => health.record_failure(name),
            _ if state == DeliveryState::Pending => health.record_success(name),
            _ => {}
        }

        self.deliveries[id].state = match result {
            Ok(rejections) => {
                self.record_rejections(id, &rejections);
                DeliveryState::Stored
            }
            Err(error) => {
                self.record_failure(self.deliveries[id], error);
                DeliveryState::Failed
            }
        };
    }

    fn record_failure(&mut self, delivery: DeliveryRecord, mut error: Error) {
        if delivery.write_through && error.kind == Kind::Timeout {
            self.write_through_timed_out = true;
            // Report the timeout like any other missing quorum, so that the client retries.
            error.kind = Kind::Unavailable;
        }

        if !is_ingester_failure(&error) {
            // The message is meant for the client, so pass it on unchanged.
            self.failure = Some(error);
        } else if self.failure.as_ref().is_none_or(is_ingester_failure) {
            let name = &self.view.ingesters()[delivery.ingester].name;
            self.failure = Some(error.context(name));
        }
    }

    /// Records the rejections of delivery `id`. The ingester numbered only the entries that it received, so its
    /// indexes are translated to indexes in the whole batch.
    fn record_rejections(&mut self, id: usize, rejections: &Rejections) {
        if rejections.iter().next().is_none() {
            return;
        }

        let mut in_batch = Rejections::default();
        let streams = self.entries.iter().zip(&self.stream_deliveries).filter(|(_, ids)| ids.contains(&id));
        for (index_in_delivery, index_in_batch) in
            streams.flat_map(|(entries, _)| entries.clone()).enumerate()
        {
            if let Some(reason) = rejections.reason(index_in_delivery) {
                in_batch.reject(index_in_batch..index_in_batch + 1, reason);
            }
        }
        for error in rejections.errors() {
            in_batch.set_error(error.clone());
        }

        self.rejections.insert(id, in_batch);
    }

    /// Handles a hedge timeout: pending deliveries become slow, and slow ones become unresponsive.
    /// Write-through deliveries are exempt because commits take longer. Returns `true` if the timer should be
    /// rearmed.
    pub(super) fn age_pending(&mut self) -> bool {
        let mut any_slow = false;
        for delivery in self.deliveries.iter_mut().filter(|delivery| !delivery.write_through) {
            delivery.state = match delivery.state {
                DeliveryState::Pending => DeliveryState::Slow,
                DeliveryState::Slow => DeliveryState::Unresponsive,
                other => other,
            };
            if delivery.state == DeliveryState::Slow {
                self.view.health().ingesters.record_failure(&self.view.ingesters()[delivery.ingester].name);
                any_slow = true;
            }
        }
        any_slow
    }

    /// Returns `true` if the client can be answered, which requires a quorum of responses for every stream.
    pub(super) fn is_decided(&self) -> bool {
        self.stream_deliveries.iter().zip(&self.entries).all(|(ids, entries)| {
            if !self.has_quorum(ids, &[DeliveryState::Stored]) {
                return false;
            }
            if self.rejections.is_empty() {
                return true;
            }

            // If some ingesters rejected entries, keep waiting while others may still form a quorum that accepts
            // the whole stream.
            let accepting = self.accepting(ids, entries);
            let is_accepted = self.has_quorum(&accepting, &[DeliveryState::Stored]);
            is_accepted || !self.has_quorum(&accepting, &VIABLE)
        })
    }

    /// Returns the entries of a decided push that lack a quorum because ingesters rejected them.
    pub(super) fn rejections(&self) -> Rejections {
        let mut merged = Rejections::default();
        if self.rejections.is_empty() {
            return merged;
        }

        // The deliveries whose error messages are passed on to the client.
        let mut causes = BTreeSet::new();
        for (ids, entries) in self.stream_deliveries.iter().zip(&self.entries) {
            // Consecutive entries usually have the same accepting deliveries, and thus the same result.
            let mut previous_accepting = Vec::new();
            let mut is_durable = false;
            for index in entries.clone() {
                // If the replicas give different reasons, report a retryable one, because a retry may succeed.
                let reasons =
                    ids.iter().filter_map(|id| Some((*id, self.rejections.get(id)?.reason(index)?)));
                let Some((cause, reason)) = reasons.max_by_key(|(_, reason)| reason.is_retryable()) else {
                    continue;
                };

                let accepting = self.accepting(ids, &(index..index + 1));
                if accepting != previous_accepting {
                    is_durable = self.has_quorum(&accepting, &[DeliveryState::Stored]);
                    previous_accepting = accepting;
                }
                if !is_durable {
                    merged.reject(index..index + 1, reason);
                    causes.insert(cause);
                }
            }
        }

        for error in causes.iter().flat_map(|id| self.rejections[id].errors()) {
            merged.set_error(error.clone());
        }
        merged
    }

    /// Returns those of the deliveries `ids` that have rejected none of `entries`.
    fn accepting(&self, ids: &[usize], entries: &Range<usize>) -> Vec<usize> {
        ids.iter().copied().filter(|&id| !self.has_rejected_any(id, entries.clone())).collect()
    }

    fn has_rejected_any(&self, id: usize, mut entries: Range<usize>) -> bool {
        let Some(rejections) = self.rejections.get(&id) else { return false };
        entries.any(|index| rejections.reason(index).is_some())
    }

    /// Returns the error for a push whose deliveries all completed without reaching a quorum.
    pub(super) fn failure(&self) -> Error {
        match &self.failure {
            Some(error) => error.clone(),
            None => Error::unavailable("too few ingesters for a write quorum; retry the push"),
        }
    }

    /// Returns further deliveries for the streams that would otherwise miss their quorum. Prefers hedged
    /// requests to untried ingesters, then retries of failed ones, then write-through.
    pub(super) fn next_deliveries(&mut self) -> Vec<Delivery> {
        // A push that hit a limit must not evade it on an ingester that has not reached the limit yet.
        let is_rejected = self.failure.as_ref().is_some_and(|e| !is_ingester_failure(e));
        if is_rejected || self.write_through_timed_out || self.is_decided() {
            return Vec::new();
        }

        let mut assignments = Vec::new();
        for (stream, ids) in self.stream_deliveries.iter().enumerate() {
            if !self.has_quorum(ids, &VIABLE) {
                assignments.push((stream, self.additional_destinations(stream)));
            }
        }
        self.create_deliveries(assignments.into_iter())
    }

    /// Chooses where to send a stream whose viable deliveries do not form a quorum.
    fn additional_destinations(&self, stream: usize) -> Vec<Destination> {
        let ids = &self.stream_deliveries[stream];
        let mut covered_domains: HashSet<FailureDomain<'_>> = self.failure_domains(ids, &VIABLE).collect();

        let mut chosen = Vec::new();
        while covered_domains.len() < self.view.write_quorum().size {
            let Some(next) = self.next_candidate(stream, &covered_domains, &chosen) else { break };
            covered_domains.insert(self.view.write_domain(next));
            chosen.push(Destination { ingester: next, write_through: false });
        }

        // Slow replicas still count here: write-through would add load to a cluster that is already busy.
        covered_domains.extend(self.failure_domains(ids, &[DeliveryState::Slow]));
        if self.write_through_enabled && covered_domains.len() < self.view.write_quorum().size {
            // Prefer an ingester that has already stored the stream, because it is known to be healthy.
            // If there is none, turn the first of the new requests into a write-through request.
            match (self.write_through_candidate(stream), chosen.first_mut()) {
                (Some(ingester), _) => chosen.push(Destination { ingester, write_through: true }),
                (None, Some(first)) => first.write_through = true,
                (None, None) => {}
            }
        }
        chosen
    }

    /// Returns the eligible ingester with the fewest attempts for `stream`. Skips `covered_domains`, because
    /// copies in the same failure domain count only once.
    fn next_candidate(
        &self,
        stream: usize,
        covered_domains: &HashSet<FailureDomain<'_>>,
        chosen: &[Destination],
    ) -> Option<usize> {
        let is_suspect =
            |ingester: usize| self.view.health().ingesters.is_suspect(&self.view.ingesters()[ingester].name);
        self.view
            .replica_candidates(self.streams[stream])
            .into_iter()
            .filter(|&ingester| chosen.iter().all(|destination| destination.ingester != ingester))
            .filter(|&ingester| !covered_domains.contains(&self.view.write_domain(ingester)))
            .filter(|&ingester| self.may_attempt(stream, ingester))
            .min_by_key(|&ingester| (self.attempts(stream, ingester).count(), is_suspect(ingester)))
    }

    /// Returns `true` if all deliveries of `stream` to `ingester` have failed, and attempts are left.
    fn may_attempt(&self, stream: usize, ingester: usize) -> bool {
        self.attempts(stream, ingester).all(|delivery| delivery.state == DeliveryState::Failed)
            && self.attempts(stream, ingester).count() < MAX_ATTEMPTS
    }

    /// Returns an ingester that has stored `stream` and has write-through attempts left. Prefers one that
    /// rejected no entries.
    fn write_through_candidate(&self, stream: usize) -> Option<usize> {
        let ids = &self.stream_deliveries[stream];
        let accepting = self.accepting(ids, &self.entries[stream]);

        for &id in accepting.iter().chain(ids) {
            let DeliveryRecord { ingester, state, .. } = self.deliveries[id];
            let write_throughs = self.attempts(stream, ingester).filter(|delivery| delivery.write_through);
            if state == DeliveryState::Stored && write_throughs.count() < MAX_ATTEMPTS {
                return Some(ingester);
            }
        }
        None
    }

    /// Returns the deliveries of `stream` to `ingester`.
    fn attempts(&self, stream: usize, ingester: usize) -> impl Iterator<Item = DeliveryRecord> {
        let deliveries = self.stream_deliveries[stream].iter().map(|&id| self.deliveries[id]);
        deliveries.filter(move |delivery| delivery.ingester == ingester)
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
            let is_retry = self
                .deliveries
                .iter()
                .any(|delivery| delivery.ingester == ingester && delivery.state == DeliveryState::Failed);

            self.deliveries.push(DeliveryRecord { ingester, write_through, state: DeliveryState::Pending });
            for (ids, &is_included) in self.stream_deliveries.iter_mut().zip(&stream_mask) {
                if is_included {
                    ids.push(id);
                }
            }
            out.push(Delivery { id, ingester, stream_mask, is_retry, write_through });
        }
        out
    }

    /// Returns `true` if the deliveries in one of `states` form a write quorum or include a write-through.
    fn has_quorum(&self, ids: &[usize], states: &[DeliveryState]) -> bool {
        let mut deliveries = ids.iter().map(|&id| self.deliveries[id]);
        if deliveries.any(|delivery| delivery.write_through && states.contains(&delivery.state)) {
            return true;
        }

        let domains: HashSet<_> = self.failure_domains(ids, states).collect();
        domains.len() >= self.view.write_quorum().size
    }

    /// Returns the failure domains of the deliveries in one of `states`.
    fn failure_domains<'a>(
        &'a self,
        ids: &'a [usize],
        states: &'a [DeliveryState],
    ) -> impl Iterator<Item = FailureDomain<'a>> {
        let deliveries = ids.iter().map(|id| self.deliveries[*id]);
        deliveries
            .filter(|delivery| states.contains(&delivery.state))
            .map(|delivery| self.view.write_domain(delivery.ingester))
    }
}

/// Returns `true` if `error` is caused by the ingester's health rather than by the push.
fn is_ingester_failure(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::Timeout | Kind::Internal | Kind::Cancelled)
}
