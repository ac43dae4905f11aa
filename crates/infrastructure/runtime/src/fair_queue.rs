//! Fair queue: a semaphore that serves keys, such as tenants, round-robin, so that one key with many tasks
//! cannot starve the others.
//!
//! Round-robin alone is not enough for long tasks, because one key may hold all permits. See
//! [`FairQueue::with_overcommit`].

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::{Error, Result};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Limits concurrency and grants permits round-robin across keys of type `K`, and in FIFO order within a key.
/// Clones share the queue.
#[derive(Clone)]
pub struct FairQueue<K> {
    state: Arc<Mutex<QueueState<K, oneshot::Sender<()>>>>,
    max_queue_length: usize,
}

/// A permit from a [`FairQueue`]. It is released on drop.
pub struct Permit<K: Clone + Eq + Hash> {
    queue: FairQueue<K>,
    key: K,
    waited: Duration,
}

impl<K: Clone + Eq + Hash> Permit<K> {
    /// Returns the time that the task spent in the queue.
    pub fn waited(&self) -> Duration {
        self.waited
    }
}

impl<K: Clone + Eq + Hash> FairQueue<K> {
    /// Creates a queue that allows up to `max_queue_length` waiting tasks per key.
    pub fn new(max_queue_length: usize) -> Self {
        Self { state: Arc::default(), max_queue_length }
    }

    /// Prevents starvation by long tasks. When all permits are taken, a key that holds none gets one extra
    /// permit. Total concurrency stays within twice the limit.
    #[must_use]
    pub fn with_overcommit(self) -> Self {
        self.state.lock().allow_overcommit = true;
        self
    }

    /// Waits for a permit. `limit` sets the total number of permits and may change between calls. Dropping
    /// the future cancels the request.
    ///
    /// # Errors
    /// Returns a limit error if the queue for `key` is full.
    pub async fn acquire(&self, key: &K, limit: usize) -> Result<Permit<K>> {
        let receiver = {
            let mut state = self.state.lock();
            state.limit = limit.max(1);
            if state.try_acquire(key) {
                return Ok(self.new_permit(key, Duration::ZERO));
            }

            if state.queue_len(key) >= self.max_queue_length {
                // Cancelled waiters are removed lazily, so they may still be in the queue.
                state.retain(key, |waiter| !waiter.is_closed());
            }
            if state.queue_len(key) >= self.max_queue_length {
                return Err(Error::limit("too many outstanding requests", Duration::from_secs(1)));
            }

            let (waiter, receiver) = oneshot::channel();
            state.enqueue(key, waiter);
            receiver
        };

        // The limit may have increased.
        self.wake_waiters();

        let start = Instant::now();
        let mut guard = WaitGuard { queue: self, key, receiver };
        match (&mut guard.receiver).await {
            Ok(()) => Ok(self.new_permit(key, start.elapsed())),
            Err(_) => Err(Error::internal("queued task was dropped")),
        }
    }

    fn new_permit(&self, key: &K, waited: Duration) -> Permit<K> {
        Permit { queue: self.clone(), key: key.clone(), waited }
    }

    fn wake_waiters(&self) {
        let mut state = self.state.lock();
        while let Some((key, waiter)) = state.grant_next() {
            if waiter.send(()).is_err() {
                // The waiter was cancelled, so its permit goes to the next one.
                state.release(&key);
            }
        }
    }

    fn release(&self, key: &K) {
        self.state.lock().release(key);
        self.wake_waiters();
    }
}

impl<K> fmt::Debug for FairQueue<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FairQueue").field("max_queue_length", &self.max_queue_length).finish_non_exhaustive()
    }
}

impl<K: Clone + Eq + Hash> Drop for Permit<K> {
    fn drop(&mut self) {
        self.queue.release(&self.key);
    }
}

/// Cleans up after a waiting task, whether it gets a permit or is cancelled.
struct WaitGuard<'a, K: Clone + Eq + Hash> {
    queue: &'a FairQueue<K>,
    key: &'a K,
    receiver: oneshot::Receiver<()>,
}

impl<K: Clone + Eq + Hash> Drop for WaitGuard<'_, K> {
    fn drop(&mut self) {
        self.receiver.close();
        // A permit was granted, but the future was dropped before it received it.
        if self.receiver.try_recv().is_ok() {
            self.queue.release(self.key);
        }
    }
}

/// Permit accounting and per-key queues. `T` is the handle that wakes a waiter.
struct QueueState<K, T> {
    limit: usize,
    in_use: usize,
    /// Has no entry for keys without permits.
    in_use_by_key: HashMap<K, usize>,
    allow_overcommit: bool,
    /// Keys with waiters, in round-robin order.
    order: VecDeque<K>,
    queues: HashMap<K, VecDeque<T>>,
}

impl<K, T> Default for QueueState<K, T> {
    fn default() -> Self {
        Self {
            limit: 1,
            in_use: 0,
            in_use_by_key: HashMap::new(),
            allow_overcommit: false,
            order: VecDeque::new(),
            queues: HashMap::new(),
        }
    }
}

impl<K: Clone + Eq + Hash, T> QueueState<K, T> {
    /// Grants a permit if one is free and no task is waiting, or if `key` may overcommit, and returns `true`.
    fn try_acquire(&mut self, key: &K) -> bool {
        let is_available = (self.in_use < self.limit && self.order.is_empty()) || self.can_overcommit(key);
        if is_available {
            self.grant(key);
        }
        is_available
    }

    fn can_overcommit(&self, key: &K) -> bool {
        self.allow_overcommit
            && (self.limit..self.limit.saturating_mul(2)).contains(&self.in_use)
            && !self.in_use_by_key.contains_key(key)
    }

    fn grant(&mut self, key: &K) {
        self.in_use += 1;
        *self.in_use_by_key.entry(key.clone()).or_default() += 1;
    }

    fn queue_len(&self, key: &K) -> usize {
        self.queues.get(key).map_or(0, VecDeque::len)
    }

    fn enqueue(&mut self, key: &K, waiter: T) {
        let queue = self.queues.entry(key.clone()).or_default();
        if queue.is_empty() {
            self.order.push_back(key.clone());
        }
        queue.push_back(waiter);
    }

    fn retain(&mut self, key: &K, keep: impl Fn(&T) -> bool) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        queue.retain(keep);
        if queue.is_empty() {
            self.queues.remove(key);
            self.order.retain(|other| other != key);
        }
    }

    /// Grants a permit, if possible, to the oldest waiter of the next eligible key. Returns key and waiter.
    fn grant_next(&mut self) -> Option<(K, T)> {
        let index = if self.in_use < self.limit {
            0
        } else {
            self.order.iter().position(|key| self.can_overcommit(key))?
        };
        let key = self.order.remove(index)?;
        let queue = self.queues.get_mut(&key)?;
        let waiter = queue.pop_front()?;

        if queue.is_empty() {
            self.queues.remove(&key);
        } else {
            self.order.push_back(key.clone());
        }

        self.grant(&key);
        Some((key, waiter))
    }

    fn release(&mut self, key: &K) {
        self.in_use -= 1;
        if let Some(in_use) = self.in_use_by_key.get_mut(key) {
            *in_use -= 1;
            if *in_use == 0 {
                self.in_use_by_key.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use futures::future::BoxFuture;
    use proptest::prelude::*;

    type Name = &'static str;
    type AcquireFuture<'a> = BoxFuture<'a, Result<Permit<Name>>>;

    #[test]
    fn serves_keys_round_robin() {
        let mut state = QueueState::default();
        assert!(state.try_acquire(&"a") && !state.try_acquire(&"b"));
        for (name, index) in [("a", 1), ("a", 2), ("a", 3), ("b", 1), ("c", 1), ("b", 2)] {
            state.enqueue(&name, (name, index));
        }
        assert_eq!(state.grant_next(), None);
        let mut last = "a";
        let order = std::iter::from_fn(|| {
            state.release(&last);
            let (key, waiter) = state.grant_next()?;
            last = key;
            Some(waiter)
        });
        assert_eq!(order.collect::<Vec<_>>(), [("a", 1), ("b", 1), ("c", 1), ("a", 2), ("b", 2), ("a", 3)]);
    }

    #[tokio::test]
    async fn bounds_queue_and_skips_cancelled_waiters() {
        let queue = FairQueue::<Name>::new(2);
        let a = "a";
        let b = "b";
        let permit = queue.acquire(&a, 1).await.unwrap();
        assert_eq!(permit.waited(), Duration::ZERO);
        let mut first = Box::pin(queue.acquire(&a, 1));
        let mut second = Box::pin(queue.acquire(&a, 1));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let error = queue.acquire(&a, 1).await.err().unwrap();
        assert_eq!(
            (error.kind, &*error.message),
            (skald_model::Kind::LimitExceeded, "too many outstanding requests")
        );
        let mut other = Box::pin(queue.acquire(&b, 1));
        assert!((&mut other).now_or_never().is_none());
        drop(first);
        let mut third = Box::pin(queue.acquire(&a, 1));
        assert!((&mut third).now_or_never().is_none(), "should be queued, not rejected");
        drop(permit);
        // `second` is cancelled after its permit was granted, so the permit passes to the next key.
        drop(second);
        let permit = (&mut other).now_or_never().unwrap().unwrap();
        drop(permit);
        assert!((&mut third).now_or_never().unwrap().is_ok());
    }

    #[tokio::test]
    async fn raised_limit_applies_immediately() {
        let queue = FairQueue::<Name>::new(10);
        let a = "a";
        let _one = queue.acquire(&a, 1).await.unwrap();
        let mut two = Box::pin(queue.acquire(&a, 1));
        assert!((&mut two).now_or_never().is_none());
        let mut three = Box::pin(queue.acquire(&a, 3));
        assert!((&mut three).now_or_never().unwrap().is_ok());
        assert!((&mut two).now_or_never().unwrap().is_ok());
    }

    #[tokio::test]
    async fn overcommit_prevents_starvation() {
        let queue = FairQueue::<Name>::new(10).with_overcommit();
        let _long_running = [queue.acquire(&"a", 2).await.unwrap(), queue.acquire(&"a", 2).await.unwrap()];
        let mut queued_a = Box::pin(queue.acquire(&"a", 2));
        assert!((&mut queued_a).now_or_never().is_none());
        let permit_b = queue.acquire(&"b", 2).now_or_never().unwrap().unwrap();
        let _permit_c = queue.acquire(&"c", 2).now_or_never().unwrap().unwrap();
        let mut queued_d = Box::pin(queue.acquire(&"d", 2));
        assert!((&mut queued_d).now_or_never().is_none(), "overcommit is capped at twice the limit");
        drop(permit_b);
        assert!((&mut queued_a).now_or_never().is_none());
        assert!((&mut queued_d).now_or_never().unwrap().is_ok());
    }

    proptest! {
        /// Under any sequence of acquire, release and cancel, the limit holds, no permit idles while a task
        /// waits, and none leaks.
        #[test]
        fn never_leaks_permits(steps in prop::collection::vec((0usize..3, 0usize..8), 1..80), limit in 1usize..4, overcommit: bool) {
            let queue = if overcommit { FairQueue::<Name>::new(100).with_overcommit() } else { FairQueue::<Name>::new(100) };
            let max_running = if overcommit { 2 * limit } else { limit };
            let keys = ["a", "b", "c"];
            let mut waiting: Vec<AcquireFuture<'_>> = Vec::new();
            let mut running = Vec::new();
            for (action, choice) in steps {
                match action {
                    0 => waiting.push(queue.acquire(&keys[choice % 3], limit).boxed()),
                    1 if !running.is_empty() => drop(running.swap_remove(choice % running.len())),
                    2 if !waiting.is_empty() => drop(waiting.swap_remove(choice % waiting.len())),
                    _ => {}
                }
                let mut index = 0;
                while index < waiting.len() {
                    match (&mut waiting[index]).now_or_never() {
                        Some(result) => {
                            running.push(result.unwrap());
                            drop(waiting.remove(index));
                        }
                        None => index += 1,
                    }
                }
                prop_assert!(running.len() <= max_running);
                prop_assert!(waiting.is_empty() || running.len() >= limit);
            }
            drop((waiting, running));
            let state = queue.state.lock();
            prop_assert!(state.in_use == 0 && state.in_use_by_key.is_empty());
        }
    }
}
