//! Prometheus metrics of the table catalog.

use prometheus::{IntCounter, IntCounterVec, Registry};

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

skald_runtime::metrics! {
    #[derive(Clone, Debug)]
    pub(super) struct TableMetrics {
        /// Commits that timed out with an unknown outcome.
        pub(super) commits_unconfirmed: IntCounter = "skald_table_commits_unconfirmed_total";
        /// Reads that found a missing or corrupt object, by kind.
        corruptions: IntCounterVec = "skald_storage_corruptions_total", labels: ["kind"];
    }
}

impl TableMetrics {
    /// Registers the metrics with every series at zero, so that alerts on `increase()` see the first increment.
    pub(super) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let metrics = Self::new(registry)?;
        for kind in KINDS {
            metrics.corruptions.with_label_values(&[kind]).reset();
        }
        Ok(metrics)
    }

    pub(super) fn count_corruption(&self, kind: ObjectKind) {
        self.corruptions.with_label_values(&[KINDS[kind as usize]]).inc();
    }
}
