//! Merges the results of metric tasks.

use skald_logql::RangeLeaf;
use skald_logql::metric::{MetricQuery, PartialAggregate};
use skald_model::{Error, QueryStats, Result};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::MetricResult;

use crate::sources::Sources;

/// Encoded partial aggregates below this size are merged inline instead of on the work pool.
pub(super) const MAX_INLINE_MERGE_BYTES: usize = 256 << 10;

/// A decoded partial aggregate is up to about this many times as large as its encoding.
pub(super) const DECODED_SIZE_FACTOR: usize = 6;

/// One merged partial aggregate per range aggregation.
pub(super) struct Aggregates {
    pub(super) partials: Vec<PartialAggregate>,
    pub(super) stats: QueryStats,
    /// The memory reserved for `partials`.
    pub(super) reservation: QueryReservation,
}

impl Aggregates {
    pub(super) fn empty(query: &MetricQuery, reservation: QueryReservation) -> Self {
        let partials = query.leaves().iter().map(|leaf| leaf.empty_aggregate()).collect();
        Self { partials, stats: QueryStats::default(), reservation }
    }

    /// Merges `results` in order.
    pub(super) async fn add(&mut self, sources: &Sources<'_>, results: Vec<MetricResult>) -> Result<()> {
        // The reservation also covers the results that are still encoded.
        let mut encoded_bytes: usize = results.iter().map(|r| r.partials.len()).sum();
        for result in results {
            self.reservation.resize(encoded_bytes + self.memory_bytes()).await?;
            encoded_bytes -= result.partials.len();

            self.stats.subqueries += 1;
            self.stats.merge(&result.stats);

            let is_short = result.partials.len() < MAX_INLINE_MERGE_BYTES;
            let partials = std::mem::take(&mut self.partials);
            let merge = move |_: &_| merge_result(partials, &result);
            self.partials = sources.frontend.pool.run_inline_if(is_short, sources.tenant, merge).await?;
        }
        self.reservation.resize(self.memory_bytes()).await
    }

    /// Returns one result that is equivalent to all that were added.
    pub(super) async fn into_result(mut self, sources: &Sources<'_>) -> Result<MetricResult> {
        // The partial aggregates and their encoding are in memory at the same time.
        self.reservation.resize(2 * self.memory_bytes()).await?;

        let Self { partials, mut stats, reservation: _reservation } = self;
        // The caller passes the returned result to `add`, which counts it as one more task. Subtract one
        // here, so that the total remains the number of tasks that actually ran.
        stats.subqueries = stats.subqueries.saturating_sub(1);

        sources
            .frontend
            .pool
            .run_for(sources.tenant, move |_| {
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
fn merge_result(mut partials: Vec<PartialAggregate>, result: &MetricResult) -> Result<Vec<PartialAggregate>> {
    let encoded_partials = MetricResult::unpack(&result.partials).ok_or_else(malformed)?;
    for (merged, encoded) in partials.iter_mut().zip(encoded_partials) {
        if !encoded.is_empty() {
            merged.merge(PartialAggregate::decode(encoded).map_err(|_| malformed())?);
        }
    }
    Ok(partials)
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
