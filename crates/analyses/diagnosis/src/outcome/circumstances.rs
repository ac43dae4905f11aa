//! What is known about an attempt beside its events.

use std::collections::BTreeMap;

use skald_formats::state_report::State;
use skald_model::Timestamp;

use crate::reading::evidence::Evidence;
use crate::reading::workers::{WorkerId, WorkerStats};

/// What the outcome of an attempt depends on, apart from its events.
pub(crate) struct Circumstances<'a> {
    /// The workers that took part.
    pub(crate) workers: BTreeMap<&'a WorkerId, &'a WorkerStats>,
    pub(crate) evidence: &'a Evidence,
    /// What the platform says of the attempt, unless its lines decide. The last event then has it in words.
    pub(crate) reported: Option<State>,
    pub(crate) now: Timestamp,
}
