//! The instruments of the tables.

use prometheus::{DEFAULT_BUCKETS, Histogram, IntCounter, IntCounterVec, Registry};
use skald_runtime::Instruments;

/// A kind of stored object, as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    /// A data file.
    Block,
    /// A commit or a checkpoint.
    DeltaLog,
    /// A list of delete requests.
    DeleteList,
}

/// The label values, in the order of [`ObjectKind`].
const KINDS: [&str; 3] = ["block", "delta_log", "delete_list"];

/// The instruments of the tables.
#[derive(Clone, Debug)]
pub(super) struct TableMetrics {
    /// Commits that were confirmed, with the seconds they took.
    pub(super) commit_seconds: Histogram,
    /// Attempts that found their number taken or ended in an error.
    pub(super) commit_retries: IntCounter,
    /// Commits that were given up without being confirmed.
    pub(super) commits_unconfirmed: IntCounter,
    corruptions: IntCounterVec,
}

impl TableMetrics {
    pub(super) fn count_corruption(&self, kind: ObjectKind) {
        self.corruptions.with_label_values(&[KINDS[kind as usize]]).inc();
    }

    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let r = Instruments(registry);
        let help = "Reads that found a missing or corrupt object, by kind.";
        let corruptions = r.counters("skald_storage_corruptions_total", help, &["kind"])?;
        // Alerts on an increase need the initial zero.
        KINDS.iter().for_each(|kind| corruptions.with_label_values(&[kind]).reset());
        Ok(Self {
            corruptions,
            commit_seconds: r.histogram(
                "skald_table_commit_duration_seconds",
                "Time from the begin of a commit to a table until it was confirmed.",
                DEFAULT_BUCKETS,
            )?,
            commit_retries: r.counter(
                "skald_table_commit_retries_total",
                "Attempts to commit that found their number taken or failed, and were made again.",
            )?,
            commits_unconfirmed: r.counter(
                "skald_table_commits_unconfirmed_total",
                "Commits that were given up for a time-out.",
            )?,
        })
    }
}
