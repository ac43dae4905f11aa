//! Runs the queries of an analysis on behalf of its caller.
//!
//! Most analyses work on *summaries* instead of entries. A summary counts lines by [shape](skald_patterns).
//! *Mining* merges similar shapes into patterns.

use std::collections::BTreeSet;
use std::sync::Arc;

use skald_logql::PartialAggregate;
use skald_model::time::MINUTE;
use skald_model::{
    Cancellation, Direction, Error, Kind, LabelPolicy, Labels, Result, SummarySpec, TenantId, TimeRange,
    Timestamp,
};
use skald_patterns::Summary;
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{MetadataRequest, QueryData, RangeQuery, Requester, SummaryQuery, SummaryResponse};
use skald_rpc::memory::RequestMemory;
use skald_runtime::pool::WorkPool;

use crate::memory::{Reservation, mining_bytes, shrink};
use crate::{Page, Pager};

/// Runs the queries and computations of one request.
#[derive(Clone)]
pub struct Analyzer {
    /// Executes the queries.
    pub frontend: Arc<dyn QueryFrontend>,
    /// Runs CPU-bound work.
    pub pool: Arc<WorkPool>,
    /// Reserves the memory of the result's rows, each of which repeats the query text.
    pub memory: RequestMemory,
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// Who asks.
    pub requester: Requester,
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
    /// Returns an analyzer for bookkeeping whose range the client has not chosen. The label policy stays.
    #[must_use]
    pub fn for_skald(&self) -> Self {
        Self { requester: Requester::Skald, ..self.clone() }
    }

    /// Summarizes the entries of `selection` in one scan, and reserves the memory for mining their shapes. If
    /// that exceeds the query's limit, generalizes the largest shape tables.
    ///
    /// # Errors
    /// Fails if the query is invalid or exceeds a limit, or if the data is unavailable.
    pub async fn summarize(&self, selection: &Selection, spec: SummarySpec) -> Result<Summaries> {
        let query = SummaryQuery {
            tenant: self.tenant.clone(),
            policy: self.policy.clone(),
            query: selection.query.clone(),
            range: selection.range,
            spec,
            requester: self.requester.clone(),
        };
        let mut response = self.frontend.summarize(query).await?;
        if response.memory.is_none() {
            // A frontend in another process has reserved nothing in this one.
            let mut reservation = self.memory.new_tenant_reservation(&self.tenant);
            reservation.resize(2 * response.aggregate.len()).await?;
            response.memory = Some(Arc::new(reservation));
        }

        let Unreserved { mut summaries, required_bytes } =
            self.compute(move |_| Unreserved::decode(response)).await?;

        match summaries.memory.resize(required_bytes).await {
            Ok(()) => return Ok(summaries),
            // The summaries exceed the memory limit of a single query, so they are generalized below.
            Err(error) if error.kind == Kind::InvalidArgument => {}
            // A budget that other queries have exhausted is an error, so that the result never depends on load.
            Err(error) => return Err(error),
        }

        let Unreserved { mut summaries, required_bytes } =
            self.compute(move |_| Ok(Unreserved::generalize(summaries))).await?;
        summaries.memory.resize(required_bytes).await?;
        Ok(summaries)
    }

    /// Returns the first [page](Pager::next) of `selection` in `direction`. Long lines make it shorter than `limit`.
    ///
    /// # Errors
    /// See [`Self::summarize`].
    pub async fn entries(&self, selection: &Selection, direction: Direction, limit: usize) -> Result<Page> {
        Pager::new(self, selection.clone(), direction).next(limit).await
    }

    /// Like [`Self::entries`], but joins as many pages as it takes to reach `limit`.
    ///
    /// # Errors
    /// Also fails if the entries exceed the memory of a query.
    pub async fn all_entries(
        &self,
        selection: &Selection,
        direction: Direction,
        limit: usize,
    ) -> Result<Page> {
        let mut pager = Pager::new(self, selection.clone(), direction);
        let mut all = Page::default();
        while !all.is_last && all.len() < limit {
            let page = pager.next(limit - all.len()).await?;
            all.append(page).await?;
        }
        Ok(all)
    }

    /// Returns the newest `limit` entries of `selection`, without further ties.
    ///
    /// # Errors
    /// See [`Self::summarize`].
    pub async fn sample(&self, selection: &Selection, limit: usize) -> Result<Page> {
        Pager::new(self, selection.clone(), Direction::Backward).sample(limit).await
    }

    /// Returns an empty reservation of query memory.
    pub fn reservation(&self) -> Reservation {
        Reservation(Some(Arc::new(self.memory.new_tenant_reservation(&self.tenant))))
    }

    /// Returns the number of entries in `selection`.
    pub async fn count(&self, selection: &Selection) -> Result<u64> {
        let summaries = self.summarize(selection, SummarySpec::default()).await?;
        Ok(summaries.groups.iter().map(|(_, summary)| summary.extent.lines).sum())
    }

    /// Returns the number and the times of the lines of `selection` for each combination of the labels `names`.
    ///
    /// # Errors
    /// Same as [`Self::summarize`].
    pub async fn count_by(&self, selection: &Selection, names: BTreeSet<&str>) -> Result<Summaries> {
        let group_by = names.into_iter().map(str::to_owned).collect();
        self.summarize(selection, SummarySpec { group_by, ..SummarySpec::default() }).await
    }

    /// Returns the start of each minute in which `selection` has entries. A range of more than a week gets longer steps.
    pub async fn active_minutes(&self, selection: &Selection) -> Result<Vec<Timestamp>> {
        const MAX_STEPS: i64 = 10_500;
        let TimeRange { start, end } = selection.range;
        let minutes = 1 + end.saturating_sub(start) / MINUTE / MAX_STEPS;
        let step = minutes * MINUTE;

        let query = RangeQuery {
            query: format!("sum(count_over_time({} | drop __error__ [{minutes}m]))", selection.query),
            start: start - start.rem_euclid(step),
            end: end.saturating_add(step),
            step,
            ..self.log_query(selection, Direction::Forward, 1)
        };
        let QueryData::Matrix(series) = self.frontend.query_range(query).await?.data else {
            return Ok(Vec::new());
        };
        Ok(series.iter().flat_map(|series| &series.samples).map(|(end, _)| end - step).collect())
    }

    /// Returns a query for `limit` entries and the ties of the last one.
    pub(crate) fn log_query(&self, selection: &Selection, direction: Direction, limit: usize) -> RangeQuery {
        RangeQuery {
            tenant: self.tenant.clone(),
            policy: self.policy.clone(),
            query: selection.query.clone(),
            start: selection.range.start,
            end: selection.range.end,
            // A log query does not use the step, and a metric query in its place must not be costly.
            step: selection.range.end.saturating_sub(selection.range.start).max(1),
            interval: 0,
            limit,
            direction,
            with_ties: true,
            requester: self.requester.clone(),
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
        self.pool.run_for(&self.tenant, work).await
    }
}

/// Summaries whose reservation does not yet cover mining them.
struct Unreserved {
    summaries: Summaries,
    required_bytes: usize,
}

impl Unreserved {
    fn decode(response: SummaryResponse) -> Result<Self> {
        let SummaryResponse { aggregate, warnings, memory } = response;
        let aggregate = PartialAggregate::decode(&aggregate).map_err(|e| Error::internal(e.to_string()))?;
        let summaries =
            Summaries { groups: aggregate.into_summaries(), warnings, memory: Reservation(memory) };

        // The frontend has reserved memory for both the encoded and the decoded summaries. The encoded ones are freed
        // here, and the mined patterns will use their share.
        let required_bytes = summaries.memory.bytes() + mining_bytes(&summaries.groups);
        Ok(Self { summaries, required_bytes })
    }

    fn generalize(mut summaries: Summaries) -> Self {
        let required_bytes = shrink(&mut summaries.groups);
        Self { summaries, required_bytes }
    }
}
