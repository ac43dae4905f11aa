//! A cache of the ingester registry: the object store's listing, updated from gossip between polls.
//!
//! The registry has one object per ingester that may hold unflushed entries. Queries count an absent ingester
//! as a missing replica.
//!
//! Each registration has the ingester's [`Guarantee`]. A standalone process uses the listing only to warn of missing entries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skald_cluster::quorum::Guarantee;
use skald_cluster::{AbsentIngester, MemberInfo, Role, State};
use skald_model::{TimeRange, Timestamp};
use skald_runtime::CancellationToken;
use skald_storage::announcements::Listener;
use skald_storage::presence::StandaloneWals;
use skald_storage::registry::{self, Listing, Registration, Registry};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// The poll interval while an ingester is absent or after a membership change.
pub(super) const FAST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long fast polling lasts after a membership change.
const FAST_POLL_DURATION: Duration = Duration::from_secs(30);

/// The ingesters that may have unflushed entries, by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegisteredIngesters {
    by_name: BTreeMap<String, Registration>,
    /// From the same listing, so that a lost WAL is always either absent or one of these.
    pub(crate) lost_periods: Vec<TimeRange>,
    is_complete: bool,
}

impl RegisteredIngesters {
    /// Returns `true` once the registry has been listed.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn get(&self, name: &str) -> Option<&Registration> {
        self.by_name.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Registration> {
        self.by_name.values()
    }

    /// Returns every registered ingester as a candidate for being absent. The caller passes them to
    /// `ViewPlan::new`, which discards those that are reachable.
    pub(super) fn to_absent(&self) -> Vec<AbsentIngester> {
        self.iter()
            .map(|Registration { name, zone, .. }| AbsentIngester { name: name.clone(), zone: zone.clone() })
            .collect()
    }

    /// Returns what the ingesters have promised, by name.
    pub(super) fn guarantees(&self) -> BTreeMap<String, Guarantee> {
        let guarantee =
            |&Registration { written_factor, spans_zones, .. }| Guarantee { written_factor, spans_zones };
        self.iter().map(|ingester| (ingester.name.clone(), guarantee(ingester))).collect()
    }

    /// Returns the registered incarnations by name. That of an ingester which only gossip has reported is empty.
    pub(super) fn incarnations(&self) -> BTreeMap<String, String> {
        self.iter().map(|ingester| (ingester.name.clone(), ingester.incarnation.clone())).collect()
    }

    /// Returns `members` without the joining ingesters whose incarnation is unknown. If such an ingester accepted a push and then lost its
    /// WAL, this process could not tell.
    pub(super) fn acknowledgeable(&self, members: &[MemberInfo]) -> Vec<MemberInfo> {
        let is_unlisted = |member: &MemberInfo| {
            member.state == State::Joining
                && self.get(&member.name).is_some_and(|known| known.incarnation.is_empty())
        };
        members.iter().filter(|member| !is_unlisted(member)).cloned().collect()
    }

    /// Merges a registry listing with the current members, which may have registered since.
    pub(super) fn from_listing(listing: Listing, members: &[MemberInfo]) -> Self {
        let Listing { registrations, lost_periods } = listing;
        let by_name = registrations.into_iter().map(|ingester| (ingester.name.clone(), ingester)).collect();
        let mut registered = Self { by_name, lost_periods, is_complete: true };
        registered.apply_members(members);
        registered
    }

    /// Adds the ingesters that gossip reports, so that one that dies before the next poll counts as absent.
    /// Removes those in state `Left`, which have flushed all their entries and deregistered. That says nothing about another start
    /// under the same name, which may hold entries or have lost them.
    pub(super) fn apply_members(&mut self, members: &[MemberInfo]) {
        for info in members.iter().filter(|member| member.has_role(Role::Ingester)) {
            if info.state == State::Left {
                if self.get(&info.name).is_some_and(|registered| registered.generation == info.generation) {
                    self.by_name.remove(&info.name);
                }
            } else if !info.grpc_addr.is_empty() {
                let registration = self.by_name.entry(info.name.clone()).or_insert_with(|| Registration {
                    name: info.name.clone(),
                    zone: info.zone.clone(),
                    address: info.grpc_addr.clone(),
                    generation: info.generation,
                    spans_zones: info.guarantee.spans_zones,
                    ..Registration::default()
                });

                // Either source may be outdated, and the weaker guarantee is the safe one.
                registration.written_factor =
                    registration.written_factor.into_iter().chain(info.guarantee.written_factor).min();
                registration.spans_zones &= info.guarantee.spans_zones;
            }
        }
    }
}

/// Polls the ingester registry and publishes changes.
pub(crate) struct RegistryWatcher {
    pub(super) store: Registry,
    members: watch::Receiver<Arc<Vec<MemberInfo>>>,
    registered: watch::Sender<RegisteredIngesters>,
    /// The registration of this process, which is restored if it disappears from the store.
    registration: parking_lot::Mutex<Option<Registration>>,
    /// Set during shutdown, when a missing registration must not be restored.
    is_leaving: AtomicBool,
    /// Serializes `update` and `deregister`, so that an update cannot recreate a removed registration.
    write_lock: Semaphore,
    /// Serializes polls, so that a listing never replaces a newer one.
    poll_lock: Semaphore,
    /// `None` once a poll has found none of them, which saves the requests.
    standalone_wals: parking_lot::Mutex<Option<Arc<StandaloneWals>>>,
}

impl RegistryWatcher {
    /// Without gossip, `members` is a closed channel.
    pub(crate) fn new(store: Registry, members: watch::Receiver<Arc<Vec<MemberInfo>>>) -> Self {
        Self {
            store,
            members,
            registered: watch::Sender::new(RegisteredIngesters::default()),
            registration: parking_lot::Mutex::new(None),
            is_leaving: AtomicBool::new(false),
            write_lock: Semaphore::new(1),
            poll_lock: Semaphore::new(1),
            standalone_wals: parking_lot::Mutex::new(None),
        }
    }

    /// Counts the periods of `wals` as lost, for as long as no ingester has adopted them.
    pub(super) fn with_standalone_wals(self, wals: Arc<StandaloneWals>) -> Self {
        Self { standalone_wals: parking_lot::Mutex::new(Some(wals)), ..self }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<RegisteredIngesters> {
        self.registered.subscribe()
    }

    /// Registers this process.
    pub(super) async fn register(&self, registration: Registration) -> registry::Result<()> {
        self.store.register(&registration).await?;
        // Nobody relies on a cached floor.
        let previous = self
            .registration
            .lock()
            .clone()
            .map(|previous| Registration { floor: registration.floor, ..previous });
        if previous.as_ref() != Some(&registration) {
            self.store.announce().await?;
        }

        self.registered.send_modify(|registered| {
            registered.by_name.insert(registration.name.clone(), registration.clone());
        });
        *self.registration.lock() = Some(registration);
        Ok(())
    }

    /// Returns the written factor in this process's registration.
    pub(super) fn own_written_factor(&self) -> Option<usize> {
        self.registration.lock().as_ref()?.written_factor
    }

    /// Applies `change` to this process's registration. Returns `false`, and does nothing, if the process is leaving.
    pub(super) async fn update(&self, change: &(dyn Fn(&mut Registration) + Sync)) -> registry::Result<bool> {
        let _guard = self.write_lock.acquire().await;
        let registration = self.registration.lock().clone();
        match registration {
            Some(mut registration) if !self.is_leaving.load(Ordering::Acquire) => {
                change(&mut registration);
                self.register(registration).await.map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Stops this process from registering again if its registration is removed.
    pub(super) fn mark_leaving(&self) {
        self.is_leaving.store(true, Ordering::Release);
    }

    pub(super) async fn deregister(&self, name: &str) -> registry::Result<()> {
        let _guard = self.write_lock.acquire().await;
        self.store.deregister(name).await?;
        self.registered.send_modify(|registered| {
            registered.by_name.remove(name);
        });
        self.store.announce().await
    }

    /// Replaces the registration of `name`, which is another process, by a lost period.
    pub(super) async fn deregister_as_lost(&self, name: &str, now: Timestamp) -> registry::Result<()> {
        // The cached floor may be outdated.
        if let Some(registration) = self.store.find(name).await? {
            self.store.record_loss(&registration, now).await?;
            self.store.deregister(name).await?;
            tracing::error!(name, "a write-ahead log is lost; queries warn that its entries may be missing");
        }
        self.store.announce().await?;
        self.poll().await
    }

    /// Lists the registry after announcements and membership changes, until `token` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, mut listener: Listener, token: CancellationToken) {
        let mut members = self.members.clone();
        let mut fast_until = Instant::now() + FAST_POLL_DURATION;
        loop {
            let polled = self
                .poll()
                .await
                .inspect_err(|error| tracing::warn!(%error, "failed to sync the ingester registry"));

            let has_gossip = members.has_changed().is_ok();
            let is_unsettled = has_gossip && (Instant::now() < fast_until || self.has_absent_ingester());
            let is_fast = polled.is_err() || is_unsettled;
            let next_poll = Instant::now() + FAST_POLL_INTERVAL;

            // Until the next poll is due, apply the membership changes that gossip reports.
            loop {
                tokio::select! {
                    () = token.cancelled() => return,
                    () = tokio::time::sleep_until(next_poll), if is_fast => break,
                    () = listener.changed(), if !is_fast => break,
                    Ok(()) = members.changed() => {}
                }

                let current = members.borrow_and_update().clone();
                self.apply_members(&current);
                fast_until = Instant::now() + FAST_POLL_DURATION;
                if !is_fast {
                    break;
                }
            }
        }
    }

    pub(crate) async fn poll(&self) -> registry::Result<()> {
        let _guard = self.poll_lock.acquire().await;
        // Read this process's registration before listing. If the process registers during the listing, the
        // listing may lack it, and `apply_listing` would conclude that it had been removed.
        let registration = self.registration.lock().clone();
        // The evidence of a standalone WAL is deleted after the registry has replaced it, so this order cannot miss both.
        let standalone_periods = self.standalone_periods().await?;
        let mut listing = self.store.list_all().await?;
        listing.lost_periods.extend(standalone_periods);
        self.apply_listing(listing, registration).await
    }

    async fn standalone_periods(&self) -> registry::Result<Vec<TimeRange>> {
        let Some(wals) = self.standalone_wals.lock().clone() else { return Ok(Vec::new()) };
        let periods = wals.periods().await?;
        if periods.is_empty() {
            *self.standalone_wals.lock() = None;
        }
        Ok(periods)
    }

    fn apply_members(&self, members: &[MemberInfo]) {
        self.registered.send_if_modified(|registered| {
            let before = registered.clone();
            registered.apply_members(members);
            *registered != before
        });
    }

    /// Publishes `listing`. If this process's own `registration` is missing from it, registers again.
    async fn apply_listing(
        &self,
        listing: Listing,
        registration: Option<Registration>,
    ) -> registry::Result<()> {
        let names: Vec<_> = listing.registrations.iter().map(|listed| listed.name.clone()).collect();
        let new = RegisteredIngesters::from_listing(listing, &self.members.borrow());
        self.registered.send_if_modified(|registered| {
            let changed = *registered != new;
            *registered = new;
            changed
        });

        if let Some(registration) = registration
            && !self.is_leaving.load(Ordering::Acquire)
            && !names.contains(&registration.name)
        {
            // Another process considered this one dead.
            tracing::warn!(
                name = registration.name,
                "this ingester was deregistered by another process, registering again"
            );
            self.update(&|_| {}).await?;
            self.store.announce().await?;
        }
        Ok(())
    }

    fn has_absent_ingester(&self) -> bool {
        let members = self.members.borrow();
        self.registered.borrow().iter().any(|ingester| !is_running(&members, &ingester.name))
    }
}

/// Returns `true` if one of `members` has this name and is running.
pub(super) fn is_running(members: &[MemberInfo], name: &str) -> bool {
    members.iter().any(|member| member.name == name && member.state.is_running())
}
