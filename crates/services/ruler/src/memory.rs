//! The ruler's memory budget, `ruler.memory_budget`.
//!
//! Memory is charged to an [`Account`]: a tenant has one for its rule groups, one for its alerts and series, and
//! one per Alertmanager or remote write endpoint.
//!
//! While *n* accounts hold memory, the *fair share* of each is 1/(*n* + 1) of the budget. The
//! remaining share is kept free, so that a small account finds memory without waiting.
//!
//! - **Admission.** An account may grow to its fair share if the memory is free. Beyond that, it may grow while it
//!   holds no more than what remains free, which is the *dynamic threshold* of Choudhury and Hahne (1998). So one
//!   account gets at most half of the budget.
//! - **Eviction.** When less than one share is free, the ruler shrinks the largest accounts to
//!   [`Budget::eviction_level`], which makes the budget max-min fair. Growth beyond the fair share leaves more than
//!   a share free, so an account that grows back cannot evict another in turn.
//!
//! Unlike [`skald_runtime::memory`], nothing waits for memory, because rules hold theirs indefinitely.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use skald_config::units::format_bytes;
use skald_model::{Error, Labels, Result, TenantId};
use skald_notifications::size::{pair_bytes, pairs_bytes};
use tokio::sync::Semaphore;

/// How many copies of an alert can exist at once: in the rule's state, in its next evaluation, in the state that
/// is being saved, and in an API response. They are charged in advance, so that a tenant that has used up its
/// share can still evaluate, save and list the alerts that it has.
pub(crate) const ALERT_COPIES: usize = 8;
/// How many copies of a recorded series can exist at once. There are fewer, because it is neither saved nor listed.
const SERIES_COPIES: usize = 4;

/// The fixed sizes of one copy of an alert and of a series.
const ALERT_OVERHEAD_BYTES: usize = 512;
const SERIES_OVERHEAD_BYTES: usize = 64;

/// The memory of all rules. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    total: usize,
    usage: Mutex<Usage>,
    next_account_id: AtomicU64,
    is_shared: AtomicBool,
    tenants: Mutex<HashMap<TenantId, Weak<TenantMemory>>>,
}

#[derive(Debug, Default)]
struct Usage {
    /// The bytes of each account that holds any, by ID.
    accounts: HashMap<u64, usize>,
    /// The sum of `accounts`.
    bytes: usize,
}

/// The accounts of one tenant's rules. They are separate, so that a tenant with too many alerts can still replace
/// the rule that causes them.
#[derive(Debug)]
pub(crate) struct TenantMemory {
    pub(crate) definitions: Account,
    pub(crate) state: Account,
    /// Admits one API request at a time that changes rules.
    pub(crate) changes: Arc<Semaphore>,
    /// Admits one API request at a time that reads rules. It is separate from `changes`, so that reads still work
    /// while a change hangs on an unavailable store.
    pub(crate) reads: Arc<Semaphore>,
}

/// Reservations that count toward one share of the budget. Clones share the account.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    budget: Budget,
    /// What the account holds, for error messages.
    contents: &'static str,
    id: u64,
}

/// Bytes charged to an [`Account`]. Clones share them, and the last one releases them.
#[derive(Clone, Debug)]
pub(crate) struct Reservation(Arc<ReservationState>);

#[derive(Debug)]
struct ReservationState {
    account: Account,
    bytes: Mutex<usize>,
}

impl Budget {
    /// Creates a budget of `total` bytes.
    pub(crate) fn new(total: u64) -> Self {
        let total = usize::try_from(total).unwrap_or(usize::MAX);
        Self(Arc::new(BudgetState {
            total,
            usage: Mutex::default(),
            next_account_id: AtomicU64::new(0),
            is_shared: AtomicBool::new(false),
            tenants: Mutex::default(),
        }))
    }

    /// Opens an account. `contents` is a plural noun that names what it holds.
    pub(crate) fn account(&self, contents: &'static str) -> Account {
        Account { budget: self.clone(), contents, id: self.0.next_account_id.fetch_add(1, Ordering::Relaxed) }
    }

    /// Returns the accounts of `tenant`, which exist as long as they are referenced.
    pub(crate) fn tenant(&self, tenant: &TenantId) -> Arc<TenantMemory> {
        let mut tenants = self.0.tenants.lock();
        if let Some(memory) = tenants.get(tenant).and_then(Weak::upgrade) {
            return memory;
        }

        tenants.retain(|_, memory| memory.strong_count() > 0);
        if !tenants.is_empty() {
            self.0.is_shared.store(true, Ordering::Relaxed);
        }

        let memory = Arc::new(TenantMemory {
            definitions: self.account("rule groups"),
            state: self.account("alerts and series"),
            changes: Arc::new(Semaphore::new(1)),
            reads: Arc::new(Semaphore::new(1)),
        });
        tenants.insert(tenant.clone(), Arc::downgrade(&memory));
        memory
    }

    /// Returns `true` if two tenants have ever had accounts at the same time. It stays `true`, because the
    /// accounts of a tenant whose request was refused are closed before the next eviction.
    pub(crate) fn is_shared(&self) -> bool {
        self.0.is_shared.load(Ordering::Relaxed)
    }

    /// Returns the size to which the largest accounts must shrink to free one fair share, or `None` if that much
    /// is free. It is never less than the fair share.
    pub(crate) fn eviction_level(&self) -> Option<usize> {
        let mut sizes: Vec<usize> = self.0.usage.lock().accounts.values().copied().collect();
        sizes.sort_unstable();

        // Going from the smallest account up, divide the remaining memory evenly among the remaining accounts. An
        // account below that level keeps its size, which leaves more for the larger ones.
        let mut remaining = self.0.total - self.fair_share(sizes.len());
        for (index, &size) in sizes.iter().enumerate() {
            let level = remaining / (sizes.len() - index);
            if size > level {
                return Some(level);
            }
            remaining -= size;
        }
        None
    }

    fn fair_share(&self, accounts: usize) -> usize {
        self.0.total / (accounts + 1)
    }
}

impl Account {
    /// Returns an empty reservation.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation(Arc::new(ReservationState { account: self.clone(), bytes: Mutex::new(0) }))
    }

    /// Reserves `bytes`. Fails like [`Reservation::resize`].
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation> {
        let reservation = self.reservation();
        reservation.resize(bytes)?;
        Ok(reservation)
    }

    /// Checks that the account could hold `bytes` in total. Fails like [`Reservation::resize`].
    pub(crate) fn check_total(&self, bytes: usize) -> Result<()> {
        self.check_share(&self.budget.0.usage.lock(), bytes)
    }

    /// Returns the sum of the account's reservations.
    pub(crate) fn bytes(&self) -> usize {
        self.budget.0.usage.lock().accounts.get(&self.id).copied().unwrap_or(0)
    }

    /// Replaces a charge of `old` bytes with one of `new` bytes.
    fn replace(&self, old: usize, new: usize) -> Result<()> {
        let mut usage = self.budget.0.usage.lock();
        let before = usage.accounts.get(&self.id).copied().unwrap_or(0);
        let after = (before - old).saturating_add(new);
        if new > old {
            self.check_share(&usage, after)?;
        }

        usage.bytes = usage.bytes - before + after;
        if after == 0 {
            usage.accounts.remove(&self.id);
        } else {
            usage.accounts.insert(self.id, after);
        }
        Ok(())
    }

    /// Applies the admission rule from the module documentation to a new total of `bytes` for this account.
    fn check_share(&self, usage: &Usage, bytes: usize) -> Result<()> {
        let total = self.budget.0.total;
        let held = usage.accounts.get(&self.id).copied();
        let available = total - usage.bytes + held.unwrap_or(0);
        let accounts = if held.is_some() { usage.accounts.len() } else { usage.accounts.len() + 1 };
        let fair_share = self.budget.fair_share(accounts);
        // Up to half of `available`, the account holds no more than what remains free.
        let allowed = fair_share.clamp(available / 2, available);
        if bytes <= allowed {
            return Ok(());
        }

        // The message has no changing figures, because a rule's error is logged whenever it changes.
        Err(Error::invalid(format!(
            "the tenant's {} exceed their share of the ruler's memory, which is at most half of {} (setting \
             ruler.memory_budget)",
            self.contents,
            format_bytes(total as u64)
        )))
    }
}

impl Reservation {
    /// Returns the size.
    pub(crate) fn bytes(&self) -> usize {
        *self.0.bytes.lock()
    }

    /// Sets the size to `bytes`. Shrinking always succeeds.
    ///
    /// # Errors
    /// Returns `InvalidArgument` and keeps the size if the account would exceed its share.
    pub(crate) fn resize(&self, bytes: usize) -> Result<()> {
        let mut current = self.0.bytes.lock();
        self.0.account.replace(*current, bytes)?;
        *current = bytes;
        Ok(())
    }

    /// Like [`Self::resize`], but never shrinks.
    pub(crate) fn grow_to(&self, bytes: usize) -> Result<()> {
        if bytes > self.bytes() { self.resize(bytes) } else { Ok(()) }
    }
}

/// All reservations compare equal, so that a struct with a reservation can derive `PartialEq` for its other fields.
impl PartialEq for Reservation {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Drop for ReservationState {
    fn drop(&mut self) {
        // Shrinking cannot fail.
        let _ = self.account.replace(*self.bytes.get_mut(), 0);
    }
}

/// Returns the charge for an alert.
pub(crate) fn alert_bytes(labels: &Labels, annotations: &BTreeMap<String, String>) -> usize {
    let labels: usize = labels.iter().map(|(name, value)| pair_bytes(name, value)).sum();
    ALERT_COPIES * (ALERT_OVERHEAD_BYTES + labels + pairs_bytes(annotations))
}

/// Returns the charge for a series.
pub(crate) fn series_bytes(labels: &Labels) -> usize {
    SERIES_COPIES * (SERIES_OVERHEAD_BYTES + labels.packed().len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn account_beyond_fair_share_leaves_as_much_as_it_holds() {
        let budget = Budget::new(1000);
        let [a, b] = ["a", "b"].map(|name| budget.tenant(&TenantId::new(name).unwrap()));
        let error = a.state.reserve(501).unwrap_err();
        assert!(error.message.contains("ruler.memory_budget"), "{error}");
        let large = a.state.reserve(500).unwrap();
        assert!(budget.tenant(&TenantId::new("a").unwrap()).state.reserve(1).is_err());
        assert!(b.state.reserve(334).is_err());
        let _other = b.state.reserve(250).unwrap();
        assert!(large.resize(500).is_ok() && large.resize(400).is_ok(), "keeping and shrinking succeed");
        assert!(large.grow_to(401).is_err());
    }

    #[test]
    fn evicts_only_largest_accounts_and_only_under_pressure() {
        let budget = Budget::new(1000);
        let reserve = |bytes| budget.account("a").reserve(bytes).unwrap();
        let _held = [500, 10, 250].map(reserve);
        assert_eq!(budget.eviction_level(), Some(490));
        let _small = reserve(10);
        assert_eq!(budget.eviction_level(), None);
        let _fair = reserve(160);
        assert_eq!(budget.eviction_level(), Some(404));
    }

    #[test]
    fn is_shared_from_first_request_of_second_tenant() {
        let budget = Budget::new(1000);
        let tenant = |name: &str| budget.tenant(&TenantId::new(name).unwrap());
        let _held = [tenant("a"), tenant("a")];
        assert!(!budget.is_shared());
        drop(tenant("b"));
        assert!(budget.is_shared());
    }

    proptest! {
        #[test]
        fn every_account_gets_fair_share_after_eviction(demands in prop::collection::vec(1usize..100_000, 1..60)) {
            let budget = Budget::new(100_000);
            let mut reservations: Vec<Reservation> = vec![];
            for demand in demands {
                let fair_share = 100_000 / (reservations.len() + 2);
                let reservation = budget.account("a").reserve(demand.min(fair_share)).unwrap();
                // Take as much of the rest as the budget admits.
                for shift in (0..17).rev() {
                    let _ = reservation.resize(demand.min(reservation.bytes() + (1 << shift)));
                }
                reservations.push(reservation);
                if let Some(level) = budget.eviction_level() {
                    prop_assert!(level >= fair_share);
                    for reservation in &reservations {
                        reservation.resize(reservation.bytes().min(level)).unwrap();
                    }
                }
                prop_assert_eq!(budget.eviction_level(), None);
            }
        }

        #[test]
        fn never_exceeds_budget_or_leaks(steps in prop::collection::vec((0usize..6, 0usize..700), 0..50)) {
            let budget = Budget::new(1000);
            let accounts = ["a", "b", "c"].map(|contents| budget.account(contents));
            let reservations: Vec<_> = (0..6).map(|index| accounts[index % 3].reservation()).collect();
            for (index, bytes) in steps {
                let _ = reservations[index].resize(bytes);
                let sum: usize = reservations.iter().map(Reservation::bytes).sum();
                prop_assert!(sum <= 1000 && sum == budget.0.usage.lock().bytes);
            }
            drop(reservations);
            let usage = budget.0.usage.lock();
            prop_assert_eq!((usage.bytes, usage.accounts.len()), (0, 0));
        }
    }
}
