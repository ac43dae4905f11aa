//! The query frontend service: the entry point of the read path.

use std::sync::Arc;

use async_trait::async_trait;
pub use skald_model::result::{DetectedField, QueryData, Series};
use skald_model::{
    Direction, GroupVolume, LabelPolicy, QueryStats, Result, SummarySpec, TenantId, TimeRange, Timestamp,
};

use crate::memory::QueryReservation;
use crate::tail::{TailQuery, TailStream};
use crate::tasks::{FieldColumnStats, StreamStats};

/// The prefix of the warning on an incomplete result. A query returns such a result instead of an error if
/// the `query_partial_data` setting allows it.
pub const PARTIAL_RESULT_WARNING: &str = "the result may be incomplete";

/// Who asks a query. The query frontend's `admission` decides which limits apply to whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requester {
    /// Somebody who has written the query, with their query tags, `name=value,…`. That includes the author of a rule.
    Client(String),
    /// Skald has chosen the query and its range itself, as the monitor of runs does.
    Skald,
}

impl Default for Requester {
    fn default() -> Self {
        Self::Client(String::new())
    }
}

impl Requester {
    /// Returns a client's query tags.
    pub fn tags(&self) -> &str {
        match self {
            Self::Client(tags) => tags,
            Self::Skald => "",
        }
    }
}

/// A query over a time range.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// The LogQL query.
    pub query: String,
    /// Start of the range, in nanoseconds, inclusive.
    pub start: Timestamp,
    /// Range end, in nanoseconds: exclusive for log queries, the last evaluation time for metric queries.
    pub end: Timestamp,
    /// The evaluation step, in nanoseconds. Must be positive.
    pub step: i64,
    /// Minimum interval between returned entries, in nanoseconds; others are skipped. 0 returns all.
    pub interval: i64,
    /// The maximum number of entries that a log query returns.
    pub limit: usize,
    /// The sort order of the entries.
    pub direction: Direction,
    /// Whether to also return all entries with the same timestamp as the last one, so that the next page can
    /// start at a different timestamp.
    ///
    /// The response is then one page of a larger result, so the tenant's entry limit does not apply. The
    /// frontend also ignores a trailing range, such as the `[5m]` in `{app="a"} [5m]`. That range counts back
    /// from the end of the whole result, which only the caller knows.
    pub with_ties: bool,
    /// Who asks.
    pub requester: Requester,
}

/// A query at one point in time.
#[derive(Clone, Debug)]
pub struct InstantQuery {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// The LogQL query. Log queries are rejected, as in Loki.
    pub query: String,
    /// The evaluation time, in nanoseconds.
    pub time: Timestamp,
    /// The maximum number of entries that a log query returns.
    pub limit: usize,
    /// The sort order of the entries.
    pub direction: Direction,
    /// Who asks.
    pub requester: Requester,
}

/// Returns `true` if the tags identify Grafana Logs Drilldown, which expects a truncated result with a
/// warning instead of an error when a query exceeds the series limit.
pub fn allows_partial_results(tags: &str) -> bool {
    has_source(tags, "grafana-lokiexplore-app")
}

/// Returns `true` if the tags identify the histogram above the lines in Grafana Explore, which counts lines that fail to
/// parse too. Grafana says so in the query only if its own grammar accepts it, which `{}` for one it does not.
pub fn is_log_volume(tags: &str) -> bool {
    has_source(tags, "logvolhist")
}

fn has_source(tags: &str, source: &str) -> bool {
    tags.split(',').any(|tag| {
        let (name, value) = tag.split_once('=').unwrap_or((tag, ""));
        name.trim().eq_ignore_ascii_case("source") && value.trim() == source
    })
}

/// The response to a query.
#[derive(Clone, Debug)]
pub struct QueryResponse {
    /// The result data.
    pub data: QueryData,
    /// Execution statistics. They depend on the streams that a label policy hides, so the HTTP API withholds most.
    pub stats: QueryStats,
    /// Warnings for the client, for example that the result is incomplete.
    pub warnings: Vec<String>,
    /// The share of the query memory budget that `data` occupies, held until the response is sent. It is
    /// `None` if the response came from another process.
    pub memory: Option<Arc<QueryReservation>>,
}

impl QueryResponse {
    /// Creates a response with no warnings and no memory reservation.
    pub fn new(data: QueryData, stats: QueryStats) -> Self {
        Self { data, stats, warnings: Vec::new(), memory: None }
    }
}

/// A request to summarize the entries of a log query.
#[derive(Clone, Debug)]
pub struct SummaryQuery {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// The LogQL log query.
    pub query: String,
    /// The time range.
    pub range: TimeRange,
    /// What to compute.
    pub spec: SummarySpec,
    /// Who asks.
    pub requester: Requester,
}

/// The response to a [`SummaryQuery`].
#[derive(Clone, Debug)]
pub struct SummaryResponse {
    /// The merged aggregate, in the encoding of `skald-logql`.
    pub aggregate: bytes::Bytes,
    /// Warnings for the client, for example that the result is incomplete.
    pub warnings: Vec<String>,
    /// The memory reserved for `aggregate` and its decoded form; see [`QueryResponse::memory`].
    pub memory: Option<Arc<QueryReservation>>,
}

/// A request for streams, label names or label values.
#[derive(Clone, Debug)]
pub struct MetadataRequest {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// Only streams with entries in this range are returned.
    pub range: TimeRange,
    /// Unparsed stream selectors, combined with OR. An empty list matches all streams.
    pub selectors: Vec<String>,
}

/// Size statistics of a set of streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// Number of streams.
    pub streams: u64,
    /// Number of chunks. A chunk is one stream's entries within one block or one of an
    /// ingester's memtables.
    pub chunks: u64,
    /// Bytes of lines and structured metadata.
    pub bytes: u64,
    /// Number of entries.
    pub entries: u64,
}

/// A request for the volume of streams, in total or per step.
#[derive(Clone, Debug)]
pub struct VolumeQuery {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// The unparsed stream selector.
    pub query: String,
    /// Start of the range, in nanoseconds, inclusive.
    pub start: Timestamp,
    /// End of the range, in nanoseconds, exclusive.
    pub end: Timestamp,
    /// The step, in nanoseconds. Samples are aligned to its multiples; 0 returns one total for the range.
    pub step: i64,
    /// The maximum number of series, largest first; 0 uses the tenant's limit.
    pub limit: usize,
    /// The labels to group by. If empty, the labels in the selector are used.
    pub target_labels: Vec<String>,
    /// Groups by label name instead of label value.
    pub by_name: bool,
    /// Who asks.
    pub requester: Requester,
}

/// The volumes of groups of streams, with their stored bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredVolumes {
    /// The groups, sorted by labels. Each has one step.
    pub groups: Vec<GroupVolume>,
    /// Warnings for the client, for example that the result is incomplete.
    pub warnings: Vec<String>,
}

/// A label and its cardinality.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetectedLabel {
    /// The label name.
    pub name: String,
    /// Number of distinct values.
    pub cardinality: u64,
}

/// A request to detect the fields in the results of a log query.
#[derive(Clone, Debug)]
pub struct DetectedFieldsQuery {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// The streams that the caller may see.
    pub policy: LabelPolicy,
    /// The log query that selects the entries to sample.
    pub query: String,
    /// Start of the range, in nanoseconds, inclusive.
    pub start: Timestamp,
    /// End of the range, in nanoseconds, exclusive.
    pub end: Timestamp,
    /// The maximum number of entries to sample, newest first.
    pub line_limit: usize,
    /// The maximum number of fields, or field values, to return.
    pub limit: usize,
}

/// Serves queries over all acknowledged entries, flushed or not, and deduplicates replicas.
#[async_trait]
pub trait QueryFrontend: Send + Sync + 'static {
    /// Returns a warning for each period within `range` whose entries may have been lost. Responses that have `warnings` include
    /// them. For any other, call this after the query. Only a frontend in this process knows any.
    fn loss_warnings(&self, _tenant: &TenantId, _range: TimeRange) -> Vec<String> {
        Vec::new()
    }

    /// Executes a range query.
    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse>;

    /// Executes an instant query.
    async fn query(&self, query: InstantQuery) -> Result<QueryResponse>;

    /// Returns the label names, sorted.
    async fn label_names(&self, request: MetadataRequest) -> Result<Vec<String>>;

    /// Returns the values of one label, sorted.
    async fn label_values(&self, request: MetadataRequest, name: &str) -> Result<Vec<String>>;

    /// Returns streams, sorted by labels.
    async fn series(&self, request: MetadataRequest) -> Result<Vec<StreamStats>>;

    /// Summarizes the entries of a log query.
    async fn summarize(&self, query: SummaryQuery) -> Result<SummaryResponse>;

    /// Tails a log query: returns the newest existing entries, then each new entry exactly once after it is
    /// acknowledged.
    async fn tail(&self, query: TailQuery) -> Result<TailStream>;

    /// Returns size statistics of the streams that match the request's single selector.
    async fn index_stats(&self, request: MetadataRequest) -> Result<IndexStats>;

    /// Returns the volume of streams, largest series first: a vector, or a matrix if there are several steps.
    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse>;

    /// Returns the raw and stored bytes of the streams that match the request's single selector, for each value
    /// of `label`. Streams without the label form a group without labels.
    async fn stored_volumes(&self, request: MetadataRequest, label: &str) -> Result<StoredVolumes>;

    /// Returns labels with their cardinality, sorted by name.
    async fn detected_labels(&self, request: MetadataRequest) -> Result<Vec<DetectedLabel>>;

    /// Returns the detected fields, sorted by name.
    async fn detected_fields(&self, query: DetectedFieldsQuery) -> Result<Vec<DetectedField>>;

    /// Reports which `json` and `logfmt` fields have their own Parquet column in the blocks that may contain
    /// the requested streams. Samples the blocks if there are many. Reports none under a label policy,
    /// because the columns of a block come from the lines of all its streams.
    async fn field_columns(&self, request: MetadataRequest) -> Result<FieldColumnStats>;

    /// Returns the values of one detected field, sorted.
    async fn detected_field_values(&self, query: DetectedFieldsQuery, name: &str) -> Result<Vec<String>>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_drilldown_allows_partial_results() {
        for (tags, expected) in [
            ("Source=grafana-lokiexplore-app", true),
            ("a=b, source=grafana-lokiexplore-app", true),
            ("Source=logvolhist", false),
            ("grafana-lokiexplore-app", false),
            ("", false),
        ] {
            assert_eq!(allows_partial_results(tags), expected, "{tags}");
        }
    }
}
