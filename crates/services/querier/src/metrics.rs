//! Prometheus metrics of the querier.

use prometheus::{CounterVec, IntCounterVec, Opts, Registry};
use skald_model::Explain;
use skald_runtime::MetricFactory;

/// The work of each [step](skald_model::Step) of query execution, such as an index lookup, summed over all
/// queries.
pub(crate) struct Metrics {
    blocks: IntCounterVec,
    bytes: IntCounterVec,
    seconds: CounterVec,
    rejections: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        let step = &["step"];
        let seconds =
            CounterVec::new(Opts::new("skald_querier_step_seconds_total", "Time in each query step."), step)?;
        registry.register(Box::new(seconds.clone()))?;

        Ok(Self {
            blocks: factory.counter_vec(
                "skald_querier_step_blocks_total",
                "Blocks that each query step ran on.",
                step,
            )?,
            bytes: factory.counter_vec(
                "skald_querier_step_bytes_total",
                "Bytes that each query step read from blocks.",
                step,
            )?,
            rejections: factory.counter_vec(
                "skald_querier_step_rejections_total",
                "Blocks for which a query step could not be used. EXPLAIN gives the reasons.",
                step,
            )?,
            seconds,
        })
    }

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
