//! Prometheus metrics of the querier.

use prometheus::{CounterVec, IntCounterVec};
use skald_model::Explain;

skald_runtime::metrics! {
    /// The work of each [step](skald_model::Step) of query execution, such as an index lookup, summed over all
    /// queries.
    pub(crate) struct Metrics {
        /// Blocks that each query step ran on.
        blocks: IntCounterVec = "skald_querier_step_blocks_total", labels: ["step"];
        /// Bytes that each query step read from blocks.
        bytes: IntCounterVec = "skald_querier_step_bytes_total", labels: ["step"];
        /// Time in each query step.
        seconds: CounterVec = "skald_querier_step_seconds_total", labels: ["step"];
        /// Blocks for which a query step could not be used. EXPLAIN gives the reasons.
        rejections: IntCounterVec = "skald_querier_step_rejections_total", labels: ["step"];
    }
}

impl Metrics {
    pub(crate) fn record(&self, explain: &Explain) {
        for (step, stats) in &explain.steps {
            self.blocks.with_label_values(&[step.name()]).inc_by(stats.blocks);
            self.bytes.with_label_values(&[step.name()]).inc_by(stats.bytes);
            self.seconds.with_label_values(&[step.name()]).inc_by(stats.seconds);
        }
        for rejection in &explain.rejections {
            self.rejections.with_label_values(&[rejection.step.name()]).inc_by(rejection.blocks);
        }
    }
}
