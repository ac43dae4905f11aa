//! Makes one incident of the failures that a *schedule*, such as a CronJob, has with one cause.
//!
//! Runs count in the order in which they have ended, whatever the order of their events. The [ledger](super::Ledger) shows each only once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;

use super::digest::Digest;
use crate::reference::Reference;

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
            self.causes.insert(cause, Digest::new(run.last));
            return false;
        };
        digest.add(run);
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
            digest.clear();
        }
        Some(self.failures)
    }

    /// Returns the digests that are due. `key` identifies the schedule.
    pub(super) fn take_digests(&mut self, key: u64, now: Timestamp) -> Vec<Reference> {
        self.causes
            .iter_mut()
            .filter_map(|(cause, digest)| digest.take(format_args!("{key} {cause}"), now))
            .collect()
    }

    pub(super) fn cause_count(&self) -> usize {
        self.causes.len()
    }

    fn is_open(&self) -> bool {
        self.failed_at > self.succeeded_at
    }
}
