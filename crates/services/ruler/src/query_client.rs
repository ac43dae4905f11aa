//! The query interface used for rule evaluation, and its implementation over the query frontends.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_cluster::Topology;
use skald_cluster::calls::{FrontendQuery, call_frontend};
use skald_model::{Direction, Error, LabelPolicy, Labels, Result, TenantId, TimeRange, Timestamp};
use skald_rpc::frontend::{InstantQuery, QueryData, RangeQuery, Requester, Series};

/// One element of an instant vector.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The labels of the series.
    pub labels: Labels,
    /// The value at the query's timestamp.
    pub value: f64,
}

/// Runs LogQL queries for rules and their templates, on the streams that `policy` allows.
#[async_trait]
pub trait QueryClient: Send + Sync + 'static {
    /// Runs an instant metric query at `time`. `tags` identify the caller, in the `key=value,…` format of
    /// `X-Query-Tags`.
    ///
    /// # Errors
    /// Returns `Unavailable` during an outage, in which case the ruler retries. Other errors come from the
    /// query.
    async fn samples(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        time: Timestamp,
        tags: &str,
    ) -> Result<Vec<Sample>>;

    /// Runs a log query and returns up to `limit` lines, newest first.
    ///
    /// # Errors
    /// Same as [`QueryClient::samples`].
    async fn lines(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        range: TimeRange,
        limit: usize,
    ) -> Result<Vec<String>>;

    /// See [`View::loss_warnings`](skald_cluster::View::loss_warnings).
    fn loss_warnings(&self, _range: TimeRange, _creation_grace_period: Duration) -> Vec<String> {
        Vec::new()
    }
}

/// Sends queries to the cluster's query frontends, local or remote.
pub struct FrontendQueryClient(Arc<Topology>);

impl FrontendQueryClient {
    /// Creates a client that discovers query frontends through `topology`.
    pub fn new(topology: Arc<Topology>) -> Self {
        Self(topology)
    }
}

#[async_trait]
impl QueryClient for FrontendQueryClient {
    fn loss_warnings(&self, range: TimeRange, creation_grace_period: Duration) -> Vec<String> {
        self.0.view().loss_warnings(range, creation_grace_period)
    }

    async fn samples(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        time: Timestamp,
        tags: &str,
    ) -> Result<Vec<Sample>> {
        let request = InstantQuery {
            tenant: tenant.clone(),
            policy: policy.clone(),
            query: query.to_owned(),
            time,
            limit: 1,
            direction: Direction::Backward,
            requester: Requester::Client(tags.to_owned()),
        };

        let response = call_frontend(&self.0, FrontendQuery::Instant(request), None);
        into_samples(response.await?.data)
    }

    async fn lines(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        range: TimeRange,
        limit: usize,
    ) -> Result<Vec<String>> {
        let request = RangeQuery {
            tenant: tenant.clone(),
            policy: policy.clone(),
            query: query.to_owned(),
            start: range.start,
            end: range.end,
            step: skald_model::time::SECOND,
            interval: 0,
            limit,
            direction: Direction::Backward,
            requester: Requester::Client("source=ruler".to_owned()),
            with_ties: false,
        };

        let response = call_frontend(&self.0, FrontendQuery::Range(request), None);

        match response.await?.data {
            QueryData::Streams(entries) => {
                Ok(entries.iter().map(|entry| String::from_utf8_lossy(&entry.line).into_owned()).collect())
            }
            _ => Err(Error::internal("unexpected result type for log query: expected streams")),
        }
    }
}

fn into_samples(data: QueryData) -> Result<Vec<Sample>> {
    match data {
        QueryData::Vector(series) => Ok(series.into_iter().filter_map(first_sample).collect()),
        QueryData::Scalar(_, value) => Ok(vec![Sample { labels: Labels::empty(), value }]),
        QueryData::Streams(_) | QueryData::Matrix(_) => Err(not_a_vector()),
    }
}

fn first_sample(series: Series) -> Option<Sample> {
    let (_, value) = *series.samples.first()?;
    Some(Sample { labels: series.labels, value })
}

/// Returns Prometheus' error for a rule whose result has the wrong type.
pub(crate) fn not_a_vector() -> Error {
    Error::invalid("rule result is not a vector or scalar")
}
