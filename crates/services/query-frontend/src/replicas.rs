//! Quorum reads: fans a query out to the ingesters and tracks which of them are missing. An ingester is
//! identified by its *position*, its index in [`View::ingesters`].
//!
//! Every ingester is queried, because any of them may hold the only reachable copy of an entry. An ingester
//! is *missing* if it is unreachable or if the [`View`], this process's snapshot of the cluster, lists it as
//! absent. The query continues as long as the others form a read quorum ([`View::has_read_quorum_without`]).
//! Otherwise it fails with the names of the missing ingesters, unless the tenant allows partial results.
//!
//! A *read quorum* is a set of ingesters that together hold every acknowledged, unflushed entry.

mod dedup;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use prometheus::IntCounter;
use skald_cluster::View;
use skald_cluster::calls::{QuorumOptions, call_quorum, is_unreachable, timeout_error};
use skald_cluster::rendezvous::preference_order;
use skald_model::{Error, Result, StreamId};
use skald_rpc::Ingester;
use skald_rpc::frontend::PARTIAL_RESULT_WARNING;
use skald_rpc::ingester::IngesterStreams;
use skald_rpc::tasks::StreamsTask;

pub(crate) use self::dedup::{KeysBySource, KeysRequest, exclusions, group_requests};
pub(crate) use self::plan::{Plan, Source, dedup_streams, plan, streams_to_skip, time_span};

/// How often an ingester that is running a long task is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of the liveness probe for an ingester that is running a long task.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a log query waits for the replicas that it has chosen, before it also asks all others.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// One value per ingester, paired with the ingester's position.
type ByPosition<T> = Vec<(usize, T)>;

/// The warnings of a query response. Clones share the same set.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings {
    texts: Arc<Mutex<BTreeSet<String>>>,
    /// Whether the client is a rule, which would ignore a warning and miss an alert. Its query gets no partial result.
    pub(crate) is_for_rule: bool,
}

impl Warnings {
    /// Returns an empty set for a query with `tags`.
    pub(crate) fn new(tags: &str) -> Self {
        Self { is_for_rule: tags.starts_with("source=ruler"), ..Self::default() }
    }

    pub(crate) fn add(&self, warning: String) {
        self.texts.lock().insert(warning);
    }

    /// Returns the distinct warnings, sorted.
    pub(crate) fn to_vec(&self) -> Vec<String> {
        self.texts.lock().iter().cloned().collect()
    }
}

/// Options for a fan-out to the ingesters.
#[derive(Clone, Debug)]
pub(crate) struct FanOutOptions {
    /// Timeout for an ingester that is not needed for the read quorum.
    pub(crate) timeout: Duration,
    /// Whether the tenant allows partial results.
    pub(crate) allows_partial: bool,
    /// Receives a warning if the result is partial.
    pub(crate) warnings: Warnings,
    /// Counts ingesters that were marked as missing.
    pub(crate) failures_total: IntCounter,
}

/// The ingesters of one query attempt.
pub(crate) struct Replicas {
    view: Arc<View>,
    options: FanOutOptions,
    /// The error of each unreachable ingester, by position in the view.
    missing: Mutex<BTreeMap<usize, Error>>,
    /// Whether ingesters went missing at different times.
    has_staggered_losses: AtomicBool,
}

impl Replicas {
    pub(crate) fn new(view: Arc<View>, options: FanOutOptions) -> Self {
        Self { view, options, missing: Mutex::default(), has_staggered_losses: AtomicBool::new(false) }
    }

    /// Returns the cluster view that ingester positions refer to.
    pub(crate) fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns `true` if the cluster has one unreplicated ingester, which holds all unflushed entries.
    pub(crate) fn is_single(&self) -> bool {
        self.view.ingesters().len() == 1
            && self.view.replication_factor() == 1
            && self.view.absent().is_empty()
            && self.view.is_complete()
    }

    /// Returns `true` if the ingesters that are neither `excluded` nor missing hold every acknowledged,
    /// unflushed entry.
    pub(crate) fn has_read_quorum_without(&self, excluded: &[usize]) -> bool {
        let missing = self.missing.lock();
        self.view.has_read_quorum_without(missing.keys().chain(excluded).copied())
    }

    /// Returns `true` if the read quorum is lost, but another attempt may have one: an ingester that was left out earlier
    /// may have been merely slow, or be back by now.
    pub(crate) fn may_regain_read_quorum(&self) -> bool {
        self.has_staggered_losses.load(Ordering::Relaxed) && !self.has_read_quorum_without(&[])
    }

    /// Lists the streams whose entries are not in the table at `version`, with [`Self::query_all`].
    pub(crate) async fn list_streams(
        &self,
        task: &StreamsTask,
        version: i64,
    ) -> Result<ByPosition<IngesterStreams>> {
        self.query_all(|ingester| async move { ingester.streams(task.clone(), version).await }).await
    }

    /// Returns the indexes of `listings`, in the order in which their ingesters should be given streams.
    ///
    /// Suspects come last, and the ingesters of `own_zone` first. Rendezvous hashing of `query` spreads different queries across
    /// the rest. The ingesters of a zone stay together, because they hold no stream twice, so that fewer are needed.
    pub(crate) fn preference(
        &self,
        listings: &ByPosition<IngesterStreams>,
        query: &str,
        own_zone: Option<&str>,
    ) -> Vec<usize> {
        let name = |index: usize| &*self.view.ingesters()[listings[index].0].name;
        let zone = |index: usize| self.view.quorums().zone(name(index));

        let mut order: Vec<usize> = preference_order(query, (0..listings.len()).map(name)).collect();
        let zones: Vec<&str> = own_zone.into_iter().chain(order.iter().copied().map(zone)).collect();
        order.sort_by_cached_key(|&index| {
            let is_suspect = self.view.health().ingesters.is_suspect(name(index));
            (is_suspect, zones.iter().position(|other| *other == zone(index)))
        });
        order
    }

    /// Sends a request that skips some streams to as few ingesters as possible. Together, the responses cover every entry that
    /// [`Self::query_all`] would: a replica skips a stream only if one with the same digest reads it.
    ///
    /// If one of them fails or is slow, all ingesters get the request, and skip nothing.
    pub(crate) async fn query_distinct<T, F>(
        &self,
        listings: &ByPosition<IngesterStreams>,
        preference: &[usize],
        request: impl Fn(Arc<dyn Ingester>, Arc<HashSet<StreamId>>) -> F,
    ) -> Result<ByPosition<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let streams: Vec<_> = listings.iter().map(|(_, listing)| &listing.streams[..]).collect();
        // No quorum outvotes a replica: an entry that one has announced to the monitor must be found, even if its push is in flight.
        let Plan { evaluators, .. } = plan(&streams, |_| None, usize::MAX, |_| false, preference);
        let mut requests = Vec::new();
        for (index, skip) in evaluators {
            let position = listings[index].0;
            requests
                .push((position, request(self.view.ingesters()[position].service.clone(), Arc::new(skip))));
        }

        let query_all = || self.query_all(|ingester| request(ingester, Arc::default()));
        let hedge = async {
            tokio::time::sleep(HEDGE_DELAY).await;
            query_all().await
        };
        let responses = tokio::select! {
            biased;
            responses = self.query_assigned(requests) => responses?,
            // The hedge may exceed a limit that the first requests stay within.
            Ok(responses) = hedge => Some(responses),
        };
        match responses {
            Some(responses) => Ok(responses),
            None => query_all().await,
        }
    }

    /// Sends a request to all ingesters that are not missing. Returns the responses with their positions in
    /// the view, in that order.
    pub(crate) async fn query_all<T, F>(
        &self,
        request: impl Fn(Arc<dyn Ingester>) -> F,
    ) -> Result<ByPosition<T>>
    where
        F: Future<Output = Result<T>>,
    {
        self.check_quorum()?;

        let already_missing: Vec<usize> = self.missing.lock().keys().copied().collect();
        let mut requests = Vec::new();
        for (position, member) in self.view.ingesters().iter().enumerate() {
            if !already_missing.contains(&position) {
                requests.push((position, request(member.service.clone())));
            }
        }
        let options =
            QuorumOptions { timeout: self.options.timeout, allows_partial: self.options.allows_partial };
        let results = call_quorum(&self.view, requests, options).await;

        let mut responses = Vec::with_capacity(results.len());
        let mut failed = Vec::new();
        for (position, result) in results {
            match result {
                Ok(response) => responses.push((position, response)),
                Err(error) if is_unreachable(&error) => failed.push((position, error)),
                Err(error) => return Err(error),
            }
        }

        self.mark_missing(failed)?;
        responses.sort_by_key(|(position, _)| *position);
        Ok(responses)
    }

    /// Awaits requests assigned to specific ingesters, each for as long as its ingester stays reachable.
    ///
    /// Returns `None` if an ingester becomes unreachable and the query can continue without it. The caller
    /// must then reassign the work.
    pub(crate) async fn query_assigned<T, F>(
        &self,
        requests: impl IntoIterator<Item = (usize, F)>,
    ) -> Result<Option<ByPosition<T>>>
    where
        F: Future<Output = Result<T>>,
    {
        let mut in_flight: FuturesUnordered<_> = requests
            .into_iter()
            .map(|(position, request)| async move {
                tokio::select! {
                    // Prefer a response to a probe that fails at the same time.
                    biased;
                    result = request => (position, result),
                    error = self.wait_until_unreachable(position) => (position, Err(error)),
                }
            })
            .collect();

        let mut responses = Vec::new();
        while let Some((position, result)) = in_flight.next().await {
            match result {
                Ok(response) => responses.push((position, response)),
                Err(error) if is_unreachable(&error) => {
                    self.view.health().ingesters.record_failure(&self.view.ingesters()[position].name);
                    self.mark_missing(vec![(position, error)])?;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }

        responses.sort_by_key(|(position, _)| *position);
        Ok(Some(responses))
    }

    /// Retries `attempt` until it completes without losing an ingester, which it signals by returning `Some`.
    pub(crate) async fn retry_on_ingester_loss<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<Option<T>>>,
    {
        // Each retry has one ingester fewer, which bounds the number of attempts.
        for _ in 0..=self.view.ingesters().len() {
            if let Some(result) = attempt().await? {
                return Ok(result);
            }
        }
        Err(Error::unavailable("an ingester became unreachable on every query attempt"))
    }

    /// Probes an ingester periodically, and returns the error once a probe fails. An ingester that responds
    /// to probes is busy, not unreachable.
    async fn wait_until_unreachable(&self, position: usize) -> Error {
        let member = &self.view.ingesters()[position];
        loop {
            tokio::time::sleep(PROBE_INTERVAL.min(self.options.timeout)).await;
            // The read quorum needs this ingester, so wait for it until the query times out.
            if !self.options.allows_partial && !self.has_read_quorum_without(&[position]) {
                continue;
            }

            // Any cheap call serves as the probe. Its response is not used.
            match tokio::time::timeout(PROBE_TIMEOUT, member.service.flush_progress()).await {
                Ok(Err(error)) if is_unreachable(&error) => return error,
                Ok(_) => {}
                Err(_) => return timeout_error(PROBE_TIMEOUT),
            }
        }
    }

    /// Marks ingesters as missing. Fails if that loses the read quorum, unless partial results are allowed.
    fn mark_missing(&self, failed: ByPosition<Error>) -> Result<()> {
        for (position, error) in &failed {
            let ingester = &*self.view.ingesters()[*position].name;
            tracing::debug!(ingester, %error, "ingester is unreachable, excluding it from the query");
        }
        self.options.failures_total.inc_by(failed.len() as u64);

        let mut missing = self.missing.lock();
        if !missing.is_empty() && !failed.is_empty() {
            self.has_staggered_losses.store(true, Ordering::Relaxed);
        }
        missing.extend(failed);
        drop(missing);
        self.check_quorum()
    }

    /// Reports the loss of the read quorum: as a warning if partial results are allowed, and otherwise as an error.
    fn check_quorum(&self) -> Result<()> {
        if self.has_read_quorum_without(&[]) {
            return Ok(());
        }

        let missing = self.describe_missing();
        if !self.options.allows_partial {
            return Err(Error::unavailable(format!(
                "entries may be missing because too many ingesters are unreachable: {missing}; start them with their \
                 disks, or if those are gone, forget them on the page /ring"
            )));
        }
        self.options
            .warnings
            .add(format!("{PARTIAL_RESULT_WARNING} because too many ingesters are unreachable: {missing}"));
        Ok(())
    }

    fn describe_missing(&self) -> String {
        let mut descriptions = Vec::new();
        for (position, error) in self.missing.lock().iter() {
            descriptions.push(format!("{} ({error})", self.view.ingesters()[*position].name));
        }
        for absent in self.view.absent() {
            descriptions.push(format!("{} (absent)", absent.name));
        }
        if !self.view.is_complete() {
            descriptions.push("unknown ingesters (ingester registry not loaded yet)".to_owned());
        }
        descriptions.join(", ")
    }
}
