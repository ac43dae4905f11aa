//! The *floor*: a timestamp below which this ingester holds no acknowledged, unflushed entry. It is published in the
//! ingester's registration, so that queries of older days can do without the ingester. A standalone process publishes it
//! in its heartbeat. If the WAL is lost, the lost period begins at the floor.
//!
//! Most entries are recent when they arrive, so the floor trails the oldest unflushed push by [`MIN_FLOOR_AGE`]. A push
//! with an older entry is *late*. It waits until the floor is lifted in the store, and the floor returns once all late
//! pushes are flushed.

use std::time::Duration;

use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Error, Result, Timestamp};
use skald_storage::registry::MIN_FLOOR_AGE;
use tokio::sync::watch;

/// Pushes count as late this long before the floor could reach them, which covers those in flight. It is also the
/// smallest step by which the floor is raised.
const MARGIN: Duration = Duration::from_secs(3600);
/// How long a late push waits for the object store.
const LIFT_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Enforces the floor. There is none at first.
#[derive(Default)]
pub(crate) struct Floor(watch::Sender<State>);

#[derive(Default)]
struct State {
    /// Never below the published floor.
    enforced: Option<Timestamp>,
    /// Whether a push waits for the floor to be lifted.
    is_lift_wanted: bool,
    late_in_flight: usize,
    /// The newest stamp of a late push, in Unix seconds.
    latest_late_stamp: Option<i64>,
}

/// A late push that is in flight.
pub(crate) struct LatePush<'a>(&'a Floor);

impl Drop for LatePush<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.late_in_flight -= 1);
    }
}

/// What to publish next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Call [`Floor::finish_lift`] afterward.
    Lift,
    /// It is already enforced.
    Raise(Timestamp),
}

impl Floor {
    /// Waits until a push whose oldest entry is at `oldest` may be stored. The result must be kept until it is.
    pub(crate) async fn admit(
        &self,
        oldest: Timestamp,
        stamp_second: i64,
        now: Timestamp,
    ) -> Result<Option<LatePush<'_>>> {
        let late_before = now.max(stamp_second.saturating_mul(SECOND)).minus(MIN_FLOOR_AGE).plus(MARGIN);
        let is_below = |state: &State| state.enforced.is_some_and(|floor| oldest < floor);
        let is_late = self.0.send_if_modified(|state| {
            let is_late = oldest < late_before || is_below(state);
            if is_late {
                state.late_in_flight += 1;
                state.latest_late_stamp = state.latest_late_stamp.max(Some(stamp_second));
                state.is_lift_wanted |= is_below(state);
            }
            is_late
        });
        if !is_late {
            return Ok(None);
        }

        let push = LatePush(self);
        if tokio::time::timeout(LIFT_TIMEOUT, self.0.subscribe().wait_for(|state| !is_below(state)))
            .await
            .is_err()
        {
            return Err(Error::unavailable(
                "entries that are more than a day old need the object store, which does not respond; retry the push",
            ));
        }
        Ok(Some(push))
    }

    /// Waits until [`Self::next_change`] is worth calling.
    pub(crate) async fn wait_for_check(&self) {
        let _ =
            tokio::time::timeout(CHECK_INTERVAL, self.0.subscribe().wait_for(|state| state.is_lift_wanted))
                .await;
    }

    /// Returns what should be published now, if anything. `oldest_stamp` returns the Unix second of the oldest unflushed
    /// push. All of those must have passed [`Self::admit`].
    pub(crate) fn next_change(
        &self,
        now: Timestamp,
        oldest_stamp: &dyn Fn() -> Option<i64>,
    ) -> Option<Change> {
        let mut change = None;
        self.0.send_if_modified(|state| {
            if state.is_lift_wanted {
                change = Some(Change::Lift);
            } else if let Some(floor) = state.higher_floor(now, oldest_stamp) {
                state.enforced = Some(floor);
                change = Some(Change::Raise(floor));
            }
            false
        });
        change
    }

    /// Admits the waiting pushes, because the store has no floor anymore.
    pub(crate) fn finish_lift(&self) {
        self.0.send_modify(|state| {
            state.enforced = None;
            state.is_lift_wanted = false;
        });
    }
}

impl State {
    fn higher_floor(&self, now: Timestamp, oldest_stamp: &dyn Fn() -> Option<i64>) -> Option<Timestamp> {
        let is_worth_publishing =
            |floor: Timestamp| self.enforced.is_none_or(|old| floor >= old.plus(MARGIN));
        if self.late_in_flight > 0 || !is_worth_publishing(now.minus(MIN_FLOOR_AGE)) {
            return None;
        }

        let oldest_stamp = oldest_stamp();
        if oldest_stamp.is_some() && oldest_stamp <= self.latest_late_stamp {
            return None;
        }
        let floor =
            oldest_stamp.map_or(now, |second| now.min(second.saturating_mul(SECOND))).minus(MIN_FLOOR_AGE);
        is_worth_publishing(floor).then_some(floor)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const DAY: i64 = 86_400 * SECOND;
    const NOW: Timestamp = 100 * DAY;
    const STAMP: i64 = NOW / SECOND;

    #[tokio::test(start_paused = true)]
    async fn late_push_waits_for_lift_and_keeps_floor_away_until_flushed() {
        let floor = Floor::default();
        assert_eq!(floor.next_change(NOW, &|| None), Some(Change::Raise(NOW - DAY)));
        assert!(floor.admit(NOW - DAY / 2, STAMP, NOW).await.unwrap().is_none());
        assert_eq!(floor.next_change(NOW, &|| None), None);

        let mut late = Box::pin(floor.admit(NOW - 3 * DAY, STAMP, NOW));
        assert!((&mut late).now_or_never().is_none());
        assert_eq!(floor.next_change(NOW, &|| None), Some(Change::Lift));
        floor.finish_lift();
        let in_flight = late.await.unwrap();
        assert_eq!(floor.next_change(NOW, &|| None), None);

        drop(in_flight);
        let later = NOW + 9 * SECOND;
        assert_eq!(floor.next_change(later, &|| Some(STAMP)), None);
        assert_eq!(floor.next_change(later, &|| Some(STAMP + 1)), Some(Change::Raise(NOW + SECOND - DAY)));
    }

    #[tokio::test(start_paused = true)]
    async fn late_push_fails_if_floor_is_not_lifted() {
        let floor = Floor::default();
        floor.next_change(NOW, &|| None);
        assert!(floor.admit(NOW - 3 * DAY, STAMP, NOW).await.is_err());
    }
}
