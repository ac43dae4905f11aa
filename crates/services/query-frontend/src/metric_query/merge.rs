//! Merges the results of metric tasks.

use skald_logql::RangeLeaf;
use skald_logql::metric::PartialAggregate;
use skald_model::{Error, QueryStats, Result};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::MetricResult;

use super::Attempt;

/// Encoded partial aggregates below this size are merged inline instead of on the work pool.
pub(super) const MAX_INLINE_MERGE_BYTES: usize = 256 << 10;

/// A decoded partial aggregate is up to about this many times as large as its encoding.
pub(super) const DECODED_SIZE_FACTOR: usize = 6;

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
        let partials = attempt.query.leaves().iter().map(|leaf| leaf.empty_aggregate()).collect();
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
            self.merge(result).await?;
        }
        self.reservation.resize(self.memory_bytes()).await
    }

    async fn merge(&mut self, result: MetricResult) -> Result<()> {
        let is_short = result.partials.len() < MAX_INLINE_MERGE_BYTES;

        let Attempt { frontend, task, .. } = self.attempt;
        let mut partials = std::mem::take(&mut self.partials);
        self.partials = frontend
            .compute_inline_if(is_short, &task.tenant, move |_| {
                merge_result(&mut partials, &result)?;
                Ok(partials)
            })
            .await?;
        Ok(())
    }

    /// Returns one result that is equivalent to all that were added.
    pub(super) async fn into_result(mut self) -> Result<MetricResult> {
        // The partial aggregates and their encoding are in memory at the same time.
        self.reservation.resize(2 * self.memory_bytes()).await?;

        let Self { attempt, partials, mut stats, reservation: _reservation } = self;
        // The caller passes the returned result to `add`, which counts it as one more task. Subtract one
        // here, so that the total remains the number of tasks that actually ran.
        stats.subqueries = stats.subqueries.saturating_sub(1);

        attempt
            .frontend
            .compute(&attempt.task.tenant, move |_| {
                let encoded: Vec<_> = partials.into_iter().map(|partial| partial.encode()).collect();
                Ok(MetricResult { partials: MetricResult::pack(&encoded), stats })
            })
            .await
    }

    fn memory_bytes(&self) -> usize {
        self.partials.iter().map(PartialAggregate::memory_bytes).sum()
    }
}

/// Decodes the partial aggregates of a task result and merges them into `partials`.
fn merge_result(partials: &mut [PartialAggregate], result: &MetricResult) -> Result<()> {
    let encoded_partials = MetricResult::unpack(&result.partials).ok_or_else(malformed)?;
    for (merged, encoded) in partials.iter_mut().zip(encoded_partials) {
        if !encoded.is_empty() {
            merged.merge(PartialAggregate::decode(encoded).map_err(|_| malformed())?);
        }
    }
    Ok(())
}

/// Returns the encoded partial aggregate of a task with one leaf.
pub(super) fn only_partial(result: &MetricResult) -> Result<&[u8]> {
    MetricResult::unpack(&result.partials).and_then(|mut partials| partials.pop()).ok_or_else(malformed)
}

/// Decodes a partial aggregate of `leaf`, whose encoding is empty if no stream matched.
pub(super) fn decode(leaf: &RangeLeaf, encoded: &[u8]) -> Result<PartialAggregate> {
    if encoded.is_empty() {
        return Ok(leaf.empty_aggregate());
    }
    PartialAggregate::decode(encoded).map_err(|_| malformed())
}

/// The merged partial aggregates of one leaf, with a reservation for their memory.
pub(super) struct Total {
    pub(super) partial: PartialAggregate,
    pub(super) reservation: QueryReservation,
    /// The size of `partial` when it was last measured, which takes a pass over it, and the size of what was merged since.
    measured_bytes: usize,
    added_bytes: usize,
}

impl Total {
    pub(super) fn new(leaf: &RangeLeaf, reservation: QueryReservation) -> Self {
        Self { partial: leaf.empty_aggregate(), reservation, measured_bytes: 0, added_bytes: 0 }
    }

    /// Reserves the memory for decoding an aggregate of `encoded_bytes` beside this one.
    pub(super) fn reserve_decoding(&mut self, encoded_bytes: usize) -> Result<()> {
        self.reservation.grow_to(self.measured_bytes + DECODED_SIZE_FACTOR * encoded_bytes)
    }

    pub(super) fn merge(&mut self, part: PartialAggregate) -> Result<()> {
        self.added_bytes += part.memory_bytes();
        self.partial.merge(part);
        if self.added_bytes > self.measured_bytes / 8 {
            self.measured_bytes = self.partial.memory_bytes();
            self.added_bytes = 0;
        }
        self.reservation.grow_to(self.measured_bytes + self.added_bytes)
    }
}

fn malformed() -> Error {
    Error::internal("malformed partial aggregates in task result")
}
