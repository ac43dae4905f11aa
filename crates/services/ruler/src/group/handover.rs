//! Keeps a ruler that has fallen behind from sending alerts that another ruler has resolved since.
//!
//! In a partition, both sides may own a group. The side that gets answers to its queries saves newer state than the
//! other, so the store decides: a ruler is *superseded* if another has saved a later evaluation. It then continues from
//! that state.

use std::sync::atomic::Ordering;
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use tokio::time::Instant;

use super::GroupRunner;
use crate::rules::GroupName;
use crate::state_store::alert_save_delay;

/// Allows for the time that a query and a save take.
const SAVE_MARGIN: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a result waits for the store. State that is too large to look up must not stop the rules for good.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// What the store says about the other rulers' work on a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rivals {
    /// No other ruler evaluates the group.
    None,
    /// This ruler has the state of another one, which may still be evaluating the group.
    MaybeActive,
    /// Another ruler has saved a later evaluation.
    Ahead,
    /// The store does not respond.
    Unknown,
}

impl GroupRunner {
    /// Returns `true` if this ruler has been cut off from the others since its last evaluation. That outlasts both the
    /// partition and gossip's memory of them.
    pub(super) fn was_cut_off(&self) -> bool {
        let is_cut_off = self.context.ownership.is_contested();
        self.group.was_cut_off.fetch_or(is_cut_off, Ordering::Relaxed) || is_cut_off
    }

    /// Returns `true` if the result of the evaluation at `time` must be discarded.
    pub(super) async fn is_superseded(&self, time: Timestamp) -> bool {
        let deadline = Instant::now() + MAX_WAIT;
        // No rival can be further than an evaluation that is on time.
        while self.is_overdue(time) && Instant::now() < deadline {
            match self.find_rivals().await {
                Rivals::Ahead => return true,
                Rivals::Unknown if self.was_cut_off() || self.context.ownership.peers() > 0 => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Rivals::None | Rivals::MaybeActive | Rivals::Unknown => break,
            }
        }
        self.group.was_cut_off.store(false, Ordering::Relaxed);
        false
    }

    pub(super) async fn find_rivals(&self) -> Rivals {
        let Some(evaluations) = self.context.state_store.evaluations_by_others(self.tenant()).await else {
            return Rivals::Unknown;
        };
        let theirs: Option<Timestamp> = evaluations.get(&self.name()).copied();
        let own = self.group.state.lock().last_evaluation;

        let longest_gap = self.group.interval + alert_save_delay(self.resend_period()) + SAVE_MARGIN;
        if theirs > own {
            Rivals::Ahead
        } else if theirs == own && theirs > Some(self.now().minus(longest_gap)) {
            Rivals::MaybeActive
        } else {
            Rivals::None
        }
    }

    /// Replaces the group's state with the newest one in the store. If that fails, the next check finds the ruler
    /// superseded again.
    pub(super) async fn adopt_newest_state(&self) {
        match self.context.state_store.load(self.tenant(), &self.context.state_store.reservation()).await {
            Ok(mut states) => match states.remove(&self.name()) {
                Some(state) if state.last_evaluation > self.group.state.lock().last_evaluation => {
                    return self.group.restore(state);
                }
                _ => {}
            },
            Err(error) => {
                tracing::warn!(tenant = %self.tenant(), %error, "failed to load the state of another ruler");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    fn name(&self) -> GroupName {
        GroupName::new(&self.group.id.namespace, &self.group.id.name)
    }
}
