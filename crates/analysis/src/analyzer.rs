//! The read access of an analysis.

use std::sync::Arc;

use skald_logql::PartialAggregate;
use skald_model::{
    Cancellation, Direction, Error, Kind, LabelPolicy, Labels, LogEntry, Result, SummarySpec, TenantId,
    TimeRange,
};
use skald_patterns::Summary;
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{MetadataRequest, QueryData, RangeQuery, SummaryQuery, SummaryResponse};
use skald_rpc::memory::RequestMemory;
use skald_runtime::pool::WorkPool;

use crate::memory::{Reservation, mining_bytes, shrink};

/// Runs the queries and computations of one request.
#[derive(Clone)]
pub struct Analyzer {
    /// Executes the queries.
    pub frontend: Arc<dyn QueryFrontend>,
    /// Runs CPU-bound work.
    pub pool: Arc<WorkPool>,
    /// Covers the rows of the result, each of which repeats the query.
    pub memory: RequestMemory,
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// Client-supplied query tags, as in [`RangeQuery`].
    pub tags: String,
}

/// A set of entries: the result of a log query in a time range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// A LogQL log query to which stages can be appended: it has no trailing range or comment.
    pub query: String,
    /// The time range.
    pub range: TimeRange,
}

/// The summaries of a selection.
#[derive(Debug)]
pub struct Summaries {
    /// The non-empty groups, sorted by the values of the labels in [`SummarySpec::group_by`].
    pub groups: Vec<(Labels, Summary)>,
    /// Warnings for the client, for example that the result is incomplete.
    pub warnings: Vec<String>,
    /// Holds the query memory of `groups`, and of the patterns that are mined from them.
    pub(crate) memory: Reservation,
}

impl Selection {
    /// Returns the selection narrowed by more pipeline `stages`, such as `|= "error"`.
    #[must_use]
    pub fn with_stages(&self, stages: &str) -> Self {
        Self { query: format!("{} {stages}", self.query), range: self.range }
    }
}

impl Analyzer {
    /// Summarizes the entries of `selection` in one scan, and reserves the memory for mining their shapes. If
    /// that exceeds the query's limit, generalizes the largest shape tables.
    ///
    /// # Errors
    /// Fails if the query is invalid or exceeds a limit, or if the data is unavailable.
    pub async fn summarize(&self, selection: &Selection, spec: SummarySpec) -> Result<Summaries> {
        let Selection { query, range } = selection.clone();
        let tenant = self.tenant.clone();
        let policy = self.policy.clone();
        let tags = self.tags.clone();
        let query = SummaryQuery { tenant, policy, query, range, spec, tags };
        let SummaryResponse { aggregate, warnings, memory } = self.frontend.summarize(query).await?;
        let decode = move |_: &Cancellation| {
            let aggregate =
                PartialAggregate::decode(&aggregate).map_err(|e| Error::internal(e.to_string()))?;
            let groups = aggregate.into_summaries();
            let working_bytes = mining_bytes(&groups);
            Ok((Summaries { groups, warnings, memory: Reservation(memory) }, working_bytes))
        };
        let (mut summaries, working_bytes) = self.compute(decode).await?;
        // The frontend has reserved two copies. The encoded one is gone, and the patterns will take its place.
        match summaries.memory.resize(summaries.memory.bytes() + working_bytes).await {
            Err(error) if error.kind == Kind::InvalidArgument => {}
            // A budget that other queries have exhausted is an error, so that the result never depends on load.
            result => return result.map(|()| summaries),
        }
        let generalize = move |_: &Cancellation| {
            let bytes = shrink(&mut summaries.groups);
            Ok((summaries, bytes))
        };
        let (mut summaries, bytes) = self.compute(generalize).await?;
        summaries.memory.resize(bytes).await?;
        Ok(summaries)
    }

    /// Returns the first `limit` entries of `selection` in `direction`, and any further ones that have the same
    /// timestamp as the last.
    ///
    /// # Errors
    /// See [`Self::summarize`].
    pub async fn entries(
        &self,
        selection: &Selection,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<LogEntry>> {
        // The query frontend would widen an empty range to one nanosecond.
        if selection.range.is_empty() {
            return Ok(Vec::new());
        }
        match self.frontend.query_range(self.log_query(selection, direction, limit)).await?.data {
            QueryData::Streams(entries) => Ok(entries),
            _ => Err(Error::invalid("expected a log query, got a metric query")),
        }
    }

    /// Returns the query of [`Self::entries`].
    pub(crate) fn log_query(&self, selection: &Selection, direction: Direction, limit: usize) -> RangeQuery {
        RangeQuery {
            tenant: self.tenant.clone(),
            policy: self.policy.clone(),
            query: selection.query.clone(),
            start: selection.range.start,
            end: selection.range.end,
            step: 1,
            interval: 0,
            limit,
            direction,
            with_ties: true,
            tags: self.tags.clone(),
        }
    }

    /// Returns a request for the streams in `range` that match any of `selectors`, or for all if it is empty.
    pub fn metadata_request(&self, range: TimeRange, selectors: Vec<String>) -> MetadataRequest {
        MetadataRequest { tenant: self.tenant.clone(), policy: self.policy.clone(), range, selectors }
    }

    /// Runs CPU-bound `work` on the pool, which serves tenants fairly.
    ///
    /// # Errors
    /// Returns the error of `work`.
    pub async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        Ok(self.pool.run_for(&self.tenant, work).await?.0)
    }
}
