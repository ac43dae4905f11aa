//! Reads what release 0.4 has told of a run. It kept only the last event, and no IDs.

use serde::{Deserialize, Serialize};
use skald_diagnosis::Status;
use skald_model::Timestamp;
use skald_model::time::SECOND;

/// What was last said about a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LegacyRun {
    /// The time of the event.
    pub(super) time: Timestamp,
    pub(super) last_line: Timestamp,
    status: Status,
    /// Whether it is an incident although its status is none, because it cannot start or keeps crashing.
    needs_action: bool,
    /// Whether it was only counted, as a repeat of its schedule's incident.
    is_repeat: bool,
    /// Whether a message was withdrawn, because its event had been erased. An earlier attempt may have delivered it.
    pub(super) is_owed: bool,
    pub(super) is_corrected: bool,
}

impl LegacyRun {
    /// Returns `true` if it covers an incident that was opened at this time, which an event rounds up to a second.
    pub(super) fn covers(&self, opened_at: Timestamp) -> bool {
        opened_at < self.time.saturating_add(SECOND)
    }

    pub(super) fn is_incident(&self) -> bool {
        self.status.is_incident() || self.needs_action
    }

    /// Returns `true` if somebody may have heard of an incident of this very run, and not of its end.
    pub(super) fn is_open(&self) -> bool {
        !self.is_corrected && (self.is_owed || (self.is_incident() && !self.is_repeat))
    }
}
