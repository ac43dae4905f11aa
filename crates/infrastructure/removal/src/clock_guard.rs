//! Protects retention from a clock that jumps far ahead.
//!
//! The guard tracks a trusted time, stored in `_skald/clock.json` so that it survives restarts. While the
//! wall clock is too far ahead of it, retention uses the trusted time, which advances only with uptime.
//!
//! The guard cannot tell downtime from a jump, so it must accept every jump eventually. It accepts a jump of
//! up to `max_clock_jump` immediately. For a larger jump, it waits for as much uptime as the excess. With a
//! limit of one day, for example, three days of downtime are accepted after two days, whereas a clock set to
//! the wrong year leaves operators about a year to notice.

use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _, duration, nanos};
use skald_storage::checksum;
use skald_storage::layout::Content;
use skald_storage::store::read_if_exists;
use skald_storage::table::Catalog;

const PATH: &str = Content::TrustedTime.path();
/// The version under which a file without a version number is checksummed.
const UNVERSIONED: i64 = 0;

/// Clamps the time at which retention is evaluated.
#[derive(Debug)]
pub struct ClockGuard {
    store: Arc<dyn ObjectStore>,
    /// Zero disables the guard.
    max_jump: Duration,
    state: Mutex<State>,
}

/// Ordered by trusted time first, so the greater of two states is the more advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct State {
    trusted: Timestamp,
    /// The uptime for which the wall clock has been too far ahead.
    #[serde(rename = "ahead_for")]
    ahead_for_nanos: i64,
}

impl State {
    fn trusting(time: Timestamp) -> Self {
        Self { trusted: time, ahead_for_nanos: 0 }
    }

    fn after_uptime(self, elapsed: Duration) -> Self {
        Self {
            trusted: self.trusted.plus(elapsed),
            ahead_for_nanos: self.ahead_for_nanos.saturating_add(nanos(elapsed)),
        }
    }
}

impl ClockGuard {
    /// Loads the trusted time. If none is stored, as after a restore, it is the time of the last flush.
    ///
    /// # Errors
    /// Fails if the object store request fails.
    pub async fn load(catalog: &Catalog, max_jump: Duration, now: Timestamp) -> object_store::Result<Self> {
        let store = catalog.store().clone();
        let state = match read_state(&store).await? {
            Some(state) => state,
            None if max_jump.is_zero() => State::trusting(now),
            None => State::trusting(last_flush_time(catalog).await.unwrap_or(now)),
        };
        Ok(Self { store, max_jump, state: Mutex::new(state) })
    }

    /// Returns `now`, or the trusted time if `now` is too far ahead of it.
    pub fn clamp(&self, now: Timestamp) -> Timestamp {
        let State { trusted, ahead_for_nanos } = *self.state.lock();
        let allowed_jump = self.max_jump.saturating_add(duration(ahead_for_nanos));
        let is_plausible = self.max_jump.is_zero() || now.since(trusted) <= allowed_jump;
        if is_plausible { now } else { trusted }
    }

    /// Advances the trusted time after at least `elapsed` of uptime. Returns how far `now` is ahead of the
    /// clamped time.
    pub async fn advance(&self, now: Timestamp, elapsed: Duration) -> Duration {
        // The trusted time does not follow a large backward jump. If it did, the later correction of the
        // clock would look like a forward jump.
        let is_far_behind = !self.max_jump.is_zero() && self.state.lock().trusted.since(now) > self.max_jump;
        let next = if self.clamp(now) == now && !is_far_behind {
            State::trusting(now)
        } else {
            let local = self.state.lock().after_uptime(elapsed);
            // Another process may have accepted the jump already.
            match read_state(&self.store).await {
                Ok(Some(stored)) => stored.max(local),
                Ok(None) | Err(_) => local,
            }
        };

        *self.state.lock() = next;
        now.since(self.clamp(now))
    }

    /// Persists the trusted time.
    ///
    /// # Errors
    /// Fails if the object store request fails.
    pub async fn save(&self) -> object_store::Result<()> {
        let file = checksum::to_json(&*self.state.lock(), UNVERSIONED).expect("clock state is serializable");
        self.store.put(&Path::from(PATH), file.into()).await?;
        Ok(())
    }
}

/// Returns the latest receive time of any entry in the readable tables.
async fn last_flush_time(catalog: &Catalog) -> Option<Timestamp> {
    let mut newest = 0;
    for tenant in catalog.tenants().await.ok()? {
        let Ok(table) = catalog.view(&tenant).await else { continue };
        newest = newest.max(table.max_received());
    }
    (newest > 0).then(|| newest.saturating_mul(SECOND))
}

async fn read_state(store: &dyn ObjectStore) -> object_store::Result<Option<State>> {
    let file = read_if_exists(store, &Path::from(PATH)).await?;
    Ok(file.and_then(|file| checksum::from_json(&file, UNVERSIONED).ok()))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use skald_model::time::DAY;

    use super::*;

    const ONE_DAY: Duration = Duration::from_secs(24 * 3600);

    /// Returns a guard that accepts jumps of one day, was saved at time 0, and is loaded again at `now`.
    async fn restarted_at(now: Timestamp) -> ClockGuard {
        let catalog =
            Catalog::new(&Default::default(), Arc::new(InMemory::new()), "", &Default::default()).unwrap();
        ClockGuard::load(&catalog, ONE_DAY, 0).await.unwrap().save().await.unwrap();
        ClockGuard::load(&catalog, ONE_DAY, now).await.unwrap()
    }

    #[tokio::test]
    async fn ignores_jump_of_one_year() {
        let guard = restarted_at(365 * DAY).await;
        assert_eq!(guard.clamp(365 * DAY), 0);
        assert_eq!(nanos(guard.advance(366 * DAY, ONE_DAY).await), 365 * DAY);
        assert_eq!(guard.clamp(366 * DAY), DAY);
        assert_eq!(nanos(guard.advance(2 * DAY, ONE_DAY).await), 0);
    }

    #[tokio::test]
    async fn accepts_correction_of_slow_clock() {
        let guard = restarted_at(-3000 * DAY).await;
        assert_eq!(nanos(guard.advance(-3000 * DAY, Duration::ZERO).await), 0);
        assert_eq!(nanos(guard.advance(1, Duration::ZERO).await), 0);
    }

    #[tokio::test]
    async fn accepts_downtime_after_equal_uptime() {
        let guard = restarted_at(3 * DAY).await;
        assert_eq!(nanos(guard.advance(4 * DAY, ONE_DAY).await), 3 * DAY);
        assert_eq!(nanos(guard.advance(5 * DAY, ONE_DAY).await), 0);
    }
}
