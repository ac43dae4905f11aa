//! Makes one incident of the failures that a *schedule*, such as a CronJob, has with one cause.
//!
//! Runs count in the order in which they have ended, whatever the order of their events. The [ledger](super::Ledger) shows each only once.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use xxhash_rust::xxh3::xxh3_64;

use super::{News, Reference};

/// The time from the first message of a cause to its first digest. It doubles with each digest.
const FIRST_PERIOD: Duration = Duration::from_hours(1);
const MAX_PERIOD: Duration = Duration::from_hours(24);
/// Further causes share one digest.
const MAX_CAUSES: usize = 16;

/// A schedule that has failed. Its incidents are open until a run succeeds after the last failure.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Schedule {
    pub(super) failed_at: Timestamp,
    succeeded_at: Timestamp,
    /// The number of runs that have failed since the last success.
    failures: u64,
    causes: BTreeMap<u64, Digest>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Digest {
    due_at: Timestamp,
    period: Duration,
    /// The newest repeat, with the number of all.
    repeats: Option<Reference>,
}

impl Schedule {
    /// Notes the failure of a run that ended at `end`, and returns `true` if its cause was already told. `is_first` unless the run has had
    /// another incident before.
    pub(super) fn add_failure(&mut self, run: Reference, cause: u64, end: Timestamp, is_first: bool) -> bool {
        if end <= self.succeeded_at {
            return self.causes.contains_key(&cause);
        }
        if !self.is_open() {
            self.causes.clear();
            self.failures = 0;
        }
        self.failed_at = self.failed_at.max(end);
        self.failures += u64::from(is_first);

        let cause =
            if self.causes.len() < MAX_CAUSES || self.causes.contains_key(&cause) { cause } else { 0 };
        let Some(digest) = self.causes.get_mut(&cause) else {
            let digest = Digest { due_at: run.last.plus(FIRST_PERIOD), period: FIRST_PERIOD, repeats: None };
            self.causes.insert(cause, digest);
            return false;
        };

        let earlier = digest.repeats.unwrap_or(Reference { count: 0, ..run });
        if earlier.count == 0 {
            digest.due_at = digest.due_at.max(run.last);
        }
        let newest = if run.last >= earlier.last { run } else { earlier };
        digest.repeats = Some(Reference { count: earlier.count + 1, ..newest });
        true
    }

    /// Notes the success of a run that ended at `end`. If that closes the incidents, returns the number of their failures.
    pub(super) fn add_success(&mut self, end: Timestamp) -> Option<u64> {
        let was_open = self.is_open();
        self.succeeded_at = self.succeeded_at.max(end);
        if !was_open || self.is_open() {
            return None;
        }

        // The message of the success counts them.
        for digest in self.causes.values_mut() {
            digest.repeats = None;
        }
        Some(self.failures)
    }

    /// Returns the digests that are due. `key` identifies the schedule.
    pub(super) fn take_digests(&mut self, key: u64, now: Timestamp) -> Vec<Reference> {
        let mut due = Vec::new();
        for (cause, digest) in self.causes.iter_mut().filter(|(_, digest)| digest.due_at <= now) {
            let Some(mut repeats) = digest.repeats.take() else { continue };
            if let News::Run { identity, is_digest, .. } = &mut repeats.news {
                // Subscriptions agree in this, even if one of them has already read a further repeat.
                *identity = xxh3_64(format!("{key} {cause} {}", digest.due_at).as_bytes());
                *is_digest = true;
            }
            due.push(repeats);
            digest.period = MAX_PERIOD.min(2 * digest.period);
            digest.due_at = digest.due_at.plus(digest.period);
        }
        due
    }

    pub(super) fn cause_count(&self) -> usize {
        self.causes.len()
    }

    fn is_open(&self) -> bool {
        self.failed_at > self.succeeded_at
    }
}
