//! The register of ingesters as this process knows it: the list in the store, and the members that were seen since.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skald_cluster::{AbsentIngester, MemberInfo, Role, State};
use skald_runtime::CancellationToken;
use skald_storage::registry::{self, Registration, Registry};
use tokio::sync::watch;
use tokio::time::Instant;

/// The time between readings of the store while an ingester is missing or something has changed, and otherwise.
pub(super) const PERIOD_BUSY: Duration = Duration::from_secs(2);
const PERIOD_QUIET: Duration = Duration::from_secs(10);
/// The time after a change in which the store is read often.
const BUSY_FOR: Duration = Duration::from_secs(30);

/// The ingesters that may hold entries that no table has, by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RegisteredIngesters {
    by_name: BTreeMap<String, Registration>,
    is_complete: bool,
}

impl RegisteredIngesters {
    /// Returns true if the store has been read.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn get(&self, name: &str) -> Option<&Registration> {
        self.by_name.get(name)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Registration> {
        self.by_name.values()
    }

    /// Returns all ingesters in the form in which a view has those that it cannot call.
    pub(super) fn absent(&self) -> Vec<AbsentIngester> {
        self.all().map(|r| AbsentIngester { name: r.name.clone(), zone: r.zone.clone() }).collect()
    }

    /// Combines the list in the store with the present members, which may have registered since.
    pub(super) fn listed(listed: Vec<Registration>, members: &[MemberInfo]) -> Self {
        let by_name = listed.into_iter().map(|r| (r.name.clone(), r)).collect();
        let mut entries = Self { by_name, is_complete: true };
        entries.take_in(members);
        entries
    }

    /// Adds the present ingesters, so that one that dies before the store is read again is missed. Removes those that say
    /// that they left.
    pub(super) fn take_in(&mut self, members: &[MemberInfo]) {
        for info in members.iter().filter(|n| n.has(Role::Ingester)) {
            if info.state == State::Left {
                self.by_name.remove(&info.name);
            } else if !info.grpc.is_empty() {
                self.by_name.entry(info.name.clone()).or_insert_with(|| Registration {
                    name: info.name.clone(),
                    zone: info.zone.clone(),
                    address: info.grpc.clone(),
                    ..Registration::default()
                });
            }
        }
    }
}

/// Keeps the register of this process current.
pub(super) struct Register {
    pub(super) store: Registry,
    members: watch::Receiver<Arc<Vec<MemberInfo>>>,
    entries: watch::Sender<RegisteredIngesters>,
    /// The registration of this process, as long as it must be in the store.
    own: parking_lot::Mutex<Option<Registration>>,
    /// Set when this process leaves. It does not register again then.
    held: AtomicBool,
}

impl Register {
    pub(super) fn new(store: Registry, members: watch::Receiver<Arc<Vec<MemberInfo>>>) -> Self {
        Self {
            store,
            members,
            entries: watch::Sender::new(RegisteredIngesters::default()),
            own: parking_lot::Mutex::new(None),
            held: AtomicBool::new(false),
        }
    }

    /// Returns the registered ingesters, and notifies of changes.
    pub(super) fn entries(&self) -> watch::Receiver<RegisteredIngesters> {
        self.entries.subscribe()
    }

    /// Registers this process.
    pub(super) async fn enter(&self, own: Registration) -> registry::Result<()> {
        self.store.register(&own).await?;
        self.entries.send_modify(|e| drop(e.by_name.insert(own.name.clone(), own.clone())));
        *self.own.lock() = Some(own);
        Ok(())
    }

    /// Lets this process stay out of the register if its registration is missing from now on.
    pub(super) fn hold(&self) {
        self.held.store(true, Ordering::Release);
    }

    /// Removes `name` from the register.
    pub(super) async fn remove(&self, name: &str) -> registry::Result<()> {
        self.store.deregister(name).await?;
        self.entries.send_modify(|e| drop(e.by_name.remove(name)));
        Ok(())
    }

    /// Reads the store now and then, and whenever the members change.
    pub(super) async fn keep(self: Arc<Self>, token: CancellationToken) {
        let mut members = self.members.clone();
        let mut busy_until = Instant::now() + BUSY_FOR;
        loop {
            // This is read before the list, because a registration that is made meanwhile may not be in the list.
            let own = self.own.lock().clone();
            match self.store.list().await {
                Ok(listed) => self.take_over(listed, own).await,
                Err(error) => tracing::warn!(%error, "failed to read the register of ingesters"),
            }
            let period = if Instant::now() < busy_until || self.is_somebody_missing() {
                PERIOD_BUSY
            } else {
                PERIOD_QUIET
            };
            let next = Instant::now() + period;
            loop {
                tokio::select! {
                    () = token.cancelled() => return,
                    () = tokio::time::sleep_until(next) => break,
                    changed = members.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        let now = members.borrow_and_update().clone();
                        self.entries.send_if_modified(|entries| {
                            let before = entries.clone();
                            entries.take_in(&now);
                            *entries != before
                        });
                        busy_until = Instant::now() + BUSY_FOR;
                        if next > Instant::now() + PERIOD_BUSY {
                            break;
                        }
                    }
                }
            }
        }
    }

    async fn take_over(&self, listed: Vec<Registration>, own: Option<Registration>) {
        if let Some(own) = own
            && !self.held.load(Ordering::Acquire)
            && !listed.iter().any(|r| r.name == own.name)
        {
            // Another process took this one for dead.
            tracing::warn!(name = own.name, "this ingester was forgotten by the cluster and registers again");
            if let Err(error) = self.store.register(&own).await {
                tracing::warn!(%error, "failed to register this ingester");
            }
        }
        let new = RegisteredIngesters::listed(listed, &self.members.borrow());
        self.entries.send_if_modified(|entries| {
            let differs = *entries != new;
            *entries = new;
            differs
        });
    }

    fn is_somebody_missing(&self) -> bool {
        let members = self.members.borrow();
        let there = |name: &str| members.iter().any(|n| n.name == name && n.state.is_present());
        self.entries.borrow().all().any(|r| !there(&r.name))
    }
}
