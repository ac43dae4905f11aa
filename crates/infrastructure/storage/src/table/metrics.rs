//! Prometheus metrics of the table catalog.

use prometheus::{DEFAULT_BUCKETS, Histogram, IntCounter, IntCounterVec, Registry};
use skald_runtime::MetricFactory;

/// The type of a stored object, used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    /// A data file.
    Block,
    /// A commit or a checkpoint.
    DeltaLog,
    /// A delete request list.
    DeleteList,
    /// A day index.
    DayIndex,
    /// A stored aggregate.
    Aggregate,
}

/// The label values, in the order of [`ObjectKind`].
const KINDS: [&str; 5] = ["block", "delta_log", "delete_list", "day_index", "aggregate"];

#[derive(Clone, Debug)]
pub(super) struct TableMetrics {
    /// Latency of successful commits.
    pub(super) commit_seconds: Histogram,
    /// Commit attempts that lost the race for a version or failed.
    pub(super) commit_retries: IntCounter,
    /// Commits that timed out with an unknown outcome.
    pub(super) commits_unconfirmed: IntCounter,
    corruptions: IntCounterVec,
}

impl TableMetrics {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        let help = "Reads that found a missing or corrupt object, by kind.";
        let corruptions = factory.counter_vec("skald_storage_corruptions_total", help, &["kind"])?;
        // Initialize every series to zero, so that alerts on `increase()` see the first increment.
        for kind in KINDS {
            corruptions.with_label_values(&[kind]).reset();
        }

        Ok(Self {
            corruptions,
            commit_seconds: factory.histogram(
                "skald_table_commit_duration_seconds",
                "Time from the start of a table commit until it is confirmed.",
                DEFAULT_BUCKETS,
            )?,
            commit_retries: factory.counter(
                "skald_table_commit_retries_total",
                "Commit attempts that were retried after a version conflict or an error.",
            )?,
            commits_unconfirmed: factory.counter(
                "skald_table_commits_unconfirmed_total",
                "Commits that timed out with an unknown outcome.",
            )?,
        })
    }

    pub(super) fn count_corruption(&self, kind: ObjectKind) {
        self.corruptions.with_label_values(&[KINDS[kind as usize]]).inc();
    }
}
