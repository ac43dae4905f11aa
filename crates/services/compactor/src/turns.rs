//! Fair scheduling between tenants: all work on a table runs in *turns*, which are granted round-robin.
//!
//! A turn plans or runs one task. A task cannot be suspended, and a large merge, an
//! expensive delete request or a stalled store can make it take minutes. Round-robin alone would then let a
//! few tenants hold all permits. So there are twice as many permits as `max_compaction_parallelism`, and the
//! tenants that recently had a long turn share only half of them.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skald_model::{Error, Kind, Result, TenantId};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::Config;

/// A turn that takes at least this long makes its tenant *slow*.
const LONG_TURN: Duration = Duration::from_secs(10);
/// A tenant stays slow for this many times the duration of its long turn.
const SLOW_FACTOR: u32 = 20;
/// The lower bound of the timeout, so that a short `retention_delete_delay` does not abort a vacuum.
const MIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Grants turns. The semaphores are FIFO and each pass has equally many workers, which makes it round-robin.
pub(crate) struct Turns {
    permits: Semaphore,
    /// A slow tenant needs one of these before it queues for `permits`.
    slow_permits: Semaphore,
    slow_until: Mutex<HashMap<TenantId, Instant>>,
    timeout: Duration,
}

impl Turns {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            permits: Semaphore::new(config.parallelism().saturating_mul(2)),
            slow_permits: Semaphore::new(config.parallelism()),
            slow_until: Mutex::default(),
            // A rewrite that is just in time must be able to finish its commit.
            timeout: config.commit_timeout().saturating_mul(2).max(MIN_TIMEOUT),
        }
    }

    /// Waits for the tenant's turn, and then calls `work`.
    ///
    /// # Errors
    /// Returns the error of `work`, or cancels it and fails if it exceeds the timeout.
    pub(crate) async fn run<'a, T>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce() -> BoxFuture<'a, Result<T>>,
    ) -> Result<T> {
        let is_slow = self.slow_until.lock().get(tenant).is_some_and(|until| Instant::now() < *until);
        // The semaphores are never closed.
        let _slow_permit = if is_slow { self.slow_permits.acquire().await.ok() } else { None };
        let _permit = self.permits.acquire().await.ok();

        let started = Instant::now();
        let result = tokio::time::timeout(self.timeout, work()).await;
        if started.elapsed() >= LONG_TURN {
            self.mark_slow(tenant, started.elapsed() * SLOW_FACTOR);
        }

        result.unwrap_or_else(|_| {
            let message = format!(
                "a compaction job timed out after {:?} (half of compactor.retention_delete_delay, at least \
                 {MIN_TIMEOUT:?})",
                self.timeout
            );
            Err(Error::new(Kind::Timeout, message))
        })
    }

    fn mark_slow(&self, tenant: &TenantId, duration: Duration) {
        let now = Instant::now();
        let mut slow_until = self.slow_until.lock();
        slow_until.retain(|_, until| now < *until);
        slow_until.insert(tenant.clone(), now + duration);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::join_all;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    async fn take_turn(turns: &Turns, tenant: &str, duration: Duration) -> Result<()> {
        turns.run(&TenantId::new(tenant).unwrap(), || tokio::time::sleep(duration).map(Ok).boxed()).await
    }

    #[tokio::test(start_paused = true)]
    async fn slow_tenants_leave_a_permit_to_the_others() {
        let turns = Turns::new(&Config { max_compaction_parallelism: 1, ..Config::default() });
        let long_turns = || join_all(["a", "b", "c", "d"].map(|tenant| take_turn(&turns, tenant, MINUTE)));
        long_turns().await;
        let started = Instant::now();
        let short_turns = async {
            for _ in 0..100 {
                take_turn(&turns, "z", Duration::from_millis(100)).await.unwrap();
            }
            started.elapsed()
        };
        let (_, elapsed) = tokio::join!(biased; long_turns(), short_turns);
        assert_eq!(elapsed, 100 * Duration::from_millis(100));
        assert_eq!(started.elapsed(), 4 * MINUTE, "slow tenants run one at a time");
    }

    #[tokio::test(start_paused = true)]
    async fn cancels_a_turn_that_hangs() {
        let turns = Turns::new(&Config::default());
        let started = Instant::now();
        let error = take_turn(&turns, "a", 1000 * MINUTE).await.unwrap_err();
        assert_eq!((error.kind, started.elapsed()), (Kind::Timeout, 60 * MINUTE));
    }
}
