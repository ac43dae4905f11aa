//! The ruler's memory budget, `ruler.memory_budget`.
//!
//! Memory is charged to an [`Account`]: a tenant has one for its rule groups, one for its alerts and series, and
//! one per receiver. An account may grow only while it holds no more than what remains free, which is the
//! *dynamic threshold* of Choudhury and Hahne (1998). So one account gets at most half of the budget, and *n* that
//! grow together get 1/(*n* + 1) each. Nothing is evicted, so accounts that fill up one after another each halve
//! the free memory.
//!
//! Unlike [`skald_runtime::memory`], nothing waits for memory, because rules hold theirs indefinitely.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use skald_model::{Error, Labels, Result, TenantId};
use skald_runtime::units::format_bytes;
use tokio::sync::Semaphore;

use crate::rules::Pairs;

/// How many copies of an alert can exist at once: in the rule's state, in its next evaluation, in the state that
/// is being saved, and in an API response. They are charged in advance, so that a tenant that has used up its
/// share can still evaluate, save and list the alerts that it has.
pub(crate) const ALERT_COPIES: usize = 8;
/// The same for a recorded series, which is neither saved nor listed.
const SERIES_COPIES: usize = 4;

/// The memory of all rules. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    total: usize,
    used: Mutex<usize>,
    tenants: Mutex<HashMap<TenantId, Weak<TenantMemory>>>,
}

/// The accounts of one tenant's rules. They are separate, so that a tenant with too many alerts can still replace
/// the rule that causes them.
#[derive(Debug)]
pub(crate) struct TenantMemory {
    pub(crate) definitions: Account,
    pub(crate) state: Account,
    /// Admits one API request at a time, which bounds the copies that responses make.
    pub(crate) requests: Arc<Semaphore>,
}

/// Reservations that count toward one share of the budget. Clones share the account.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    budget: Budget,
    /// What the account holds, for error messages.
    contents: &'static str,
    /// Changes only while `budget.used` is locked.
    used: Arc<AtomicUsize>,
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
        Self(Arc::new(BudgetState { total, used: Mutex::new(0), tenants: Mutex::default() }))
    }

    /// Opens an account. `contents` is a plural noun that names what it holds.
    pub(crate) fn account(&self, contents: &'static str) -> Account {
        Account { budget: self.clone(), contents, used: Arc::default() }
    }

    /// Returns the accounts of `tenant`, which exist as long as they are referenced.
    pub(crate) fn tenant(&self, tenant: &TenantId) -> Arc<TenantMemory> {
        let mut tenants = self.0.tenants.lock();
        tenants.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            tenants.retain(|_, memory| memory.strong_count() > 0);
            let memory = Arc::new(TenantMemory {
                definitions: self.account("rule groups"),
                state: self.account("alerts and series"),
                requests: Arc::new(Semaphore::new(1)),
            });
            tenants.insert(tenant.clone(), Arc::downgrade(&memory));
            memory
        })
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
        reservation.resize(bytes).map(|()| reservation)
    }

    /// Checks that the account could hold `bytes` in total. Fails like [`Reservation::resize`].
    pub(crate) fn check_total(&self, bytes: usize) -> Result<()> {
        let used = self.budget.0.used.lock();
        self.check_share(bytes, *used - self.used.load(Ordering::Relaxed))
    }

    /// Replaces a charge of `old` bytes with one of `new` bytes.
    fn replace(&self, old: usize, new: usize) -> Result<()> {
        let mut used = self.budget.0.used.lock();
        let before = self.used.load(Ordering::Relaxed);
        let (others, after) = (*used - before, (before - old).saturating_add(new));
        if new > old {
            self.check_share(after, others)?;
        }
        self.used.store(after, Ordering::Relaxed);
        *used = others + after;
        Ok(())
    }

    fn check_share(&self, bytes: usize, used_by_others: usize) -> Result<()> {
        let total = self.budget.0.total;
        if bytes <= (total - used_by_others) / 2 {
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
        let current = *self.0.bytes.lock();
        if bytes > current { self.resize(bytes) } else { Ok(()) }
    }
}

/// A reservation is not part of the value that it accounts for.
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
pub(crate) fn alert_bytes(labels: &Labels, annotations: &Pairs) -> usize {
    let labels: usize = labels.iter().map(|(name, value)| pair_bytes(name, value)).sum();
    ALERT_COPIES * (512 + labels + pairs_bytes(annotations))
}

/// Returns the charge for a series.
pub(crate) fn series_bytes(labels: &Labels) -> usize {
    SERIES_COPIES * (64 + labels.packed().len())
}

/// Returns the size of one copy of `pairs`.
pub(crate) fn pairs_bytes(pairs: &Pairs) -> usize {
    pairs.iter().map(|(name, value)| pair_bytes(name, value)).sum()
}

/// Returns the size of one copy of a label or annotation.
pub(crate) fn pair_bytes(name: &str, value: &str) -> usize {
    64 + text_bytes(name) + text_bytes(value)
}

/// Returns the length of `text` in JSON, the largest of its forms.
pub(crate) fn text_bytes(text: &str) -> usize {
    let mut bytes = 0;
    for byte in text.as_bytes() {
        bytes += match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
            0..0x20 => 6,
            _ => 1,
        };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_account_leaves_as_much_as_it_holds() {
        let budget = Budget::new(1000);
        let [a, b] = ["a", "b"].map(|name| budget.tenant(&TenantId::new(name).unwrap()));
        let error = a.state.reserve(501).unwrap_err();
        assert!(error.message.contains("ruler.memory_budget"), "{error}");
        let large = a.state.reserve(500).unwrap();
        assert!(budget.tenant(&TenantId::new("a").unwrap()).state.reserve(1).is_err());
        assert!(b.state.reserve(251).is_err());
        let _other = b.state.reserve(250).unwrap();
        assert!(large.resize(500).is_ok() && large.resize(400).is_ok(), "keeping and shrinking succeed");
        assert!(large.grow_to(401).is_err());
    }

    proptest! {
        #[test]
        fn never_exhausts_or_leaks(steps in prop::collection::vec((0usize..6, 0usize..700), 0..50)) {
            let budget = Budget::new(1000);
            let accounts = ["a", "b", "c"].map(|contents| budget.account(contents));
            let reservations: Vec<_> = (0..6).map(|index| accounts[index % 3].reservation()).collect();
            for (index, bytes) in steps {
                let _ = reservations[index].resize(bytes);
                let sum: usize = reservations.iter().map(|reservation| *reservation.0.bytes.lock()).sum();
                prop_assert!(sum < 1000 && sum == *budget.0.used.lock());
            }
            drop(reservations);
            prop_assert_eq!(*budget.0.used.lock(), 0);
        }
    }
}
