//! Merges the results of metric tasks.

use skald_logql::metric::PartialAggregate;
use skald_model::{Error, QueryStats, Result};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::MetricResult;
use skald_runtime::pool::Cancellation;

use super::Attempt;

/// Encoded partial aggregates below this size are merged inline instead of on the work pool.
const MAX_INLINE_MERGE_BYTES: usize = 256 << 10;

/// The task results that have been merged so far.
pub(super) struct Merged<'a> {
    attempt: &'a Attempt<'a>,
    /// One partial aggregate per range aggregation.
    pub(super) partials: Vec<PartialAggregate>,
    pub(super) stats: QueryStats,
    /// The memory reserved for `partials`.
    pub(super) reservation: QueryReservation,
}

impl<'a> Merged<'a> {
    pub(super) fn new(attempt: &'a Attempt<'a>, stats: QueryStats) -> Self {
        let partials = attempt.query.leaves().iter().map(|l| l.empty_aggregate()).collect();
        let reservation = attempt.frontend.memory.new_tenant_reservation(&attempt.task.tenant);
        Self { attempt, partials, stats, reservation }
    }

    /// Merges `results` in order.
    pub(super) async fn add(&mut self, results: Vec<MetricResult>) -> Result<()> {
        // The reservation also covers the results that are still encoded.
        let mut encoded_bytes: usize = results.iter().map(|r| r.partials.len()).sum();
        for result in results {
            self.reservation.resize(encoded_bytes + self.memory_bytes()).await?;
            encoded_bytes -= result.partials.len();
            self.stats.subqueries += 1;
            self.stats.merge(&result.stats);
            if result.partials.len() < MAX_INLINE_MERGE_BYTES {
                merge_result(&mut self.partials, &result)?;
                continue;
            }
            let mut partials = std::mem::take(&mut self.partials);
            let merge = move |_: &Cancellation| merge_result(&mut partials, &result).map(|()| partials);
            (self.partials, _) = self.attempt.frontend.pool.run_for(&self.attempt.task.tenant, merge).await?;
        }
        self.reservation.resize(self.memory_bytes()).await
    }

    /// Returns one result that is equivalent to all that were added.
    pub(super) async fn into_result(mut self) -> Result<MetricResult> {
        // The partial aggregates and their encoding are in memory at the same time.
        self.reservation.resize(2 * self.memory_bytes()).await?;
        let Self { attempt, partials, mut stats, reservation: _reservation } = self;
        // The caller passes the returned result to `add`, which counts it as one more task. Subtract one
        // here, so that the total remains the number of tasks that actually ran.
        stats.subqueries = stats.subqueries.saturating_sub(1);
        let encode = move |_: &Cancellation| {
            let encoded: Vec<_> = partials.into_iter().map(|partial| partial.encode()).collect();
            Ok(MetricResult { partials: MetricResult::pack(&encoded), stats })
        };
        Ok(attempt.frontend.pool.run_for(&attempt.task.tenant, encode).await?.0)
    }

    fn memory_bytes(&self) -> usize {
        self.partials.iter().map(PartialAggregate::memory_bytes).sum()
    }
}

/// Decodes the partial aggregates of a task result and merges them into `partials`.
fn merge_result(partials: &mut [PartialAggregate], result: &MetricResult) -> Result<()> {
    let malformed = || Error::internal("malformed partial aggregates in task result");
    let encoded_partials = MetricResult::unpack(&result.partials).ok_or_else(malformed)?;
    for (merged, encoded) in partials.iter_mut().zip(encoded_partials) {
        if !encoded.is_empty() {
            merged.merge(PartialAggregate::decode(encoded).map_err(|_| malformed())?);
        }
    }
    Ok(())
}
