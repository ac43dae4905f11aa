//! The service that answers queries.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Direction, Labels, LogEntry, QueryStats, Result, TenantId, TimeRange, Timestamp};

use crate::memory::QueryShare;
use crate::patterns::{PatternSeries, PatternsQuery};
use crate::tail::{TailQuery, TailStream};
use crate::tasks::{FieldColumns, HeldStream};

/// The start of the warning on a result that `query_partial_data` let through.
pub const PARTIAL_RESULT: &str = "the result may be incomplete";

/// A query over a range of time.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    /// The tenant, or several tenants, whose entries are queried.
    pub tenant: TenantId,
    /// The query in LogQL.
    pub query: String,
    /// First nanosecond.
    pub start: Timestamp,
    /// For log queries the first nanosecond after the range; for metric queries the last evaluation time.
    pub end: Timestamp,
    /// Distance of evaluation times in nanoseconds, over 0.
    pub step: i64,
    /// Shortest distance between two entries that a log query returns, in nanoseconds; those between are left out. 0
    /// returns all.
    pub interval: i64,
    /// Most entries that a log query returns.
    pub limit: usize,
    /// Order of the entries.
    pub direction: Direction,
    /// Also returns all other entries that have the time of the last one, so that the next query can begin at another time. The
    /// answer is then a page of a larger one: the tenant's limit on entries does not apply, and a range at the end of the query
    /// is the caller's business.
    pub with_ties: bool,
    /// Tags of the client, `name=value,…`; see [`wants_partial_results`].
    pub tags: String,
}

/// A query at one point in time.
#[derive(Clone, Debug)]
pub struct InstantQuery {
    /// The tenant, or several tenants, whose entries are queried.
    pub tenant: TenantId,
    /// The query in LogQL. Log queries are refused, as in Loki.
    pub query: String,
    /// The evaluation time.
    pub time: Timestamp,
    /// Most entries that a log query returns.
    pub limit: usize,
    /// Order of the entries.
    pub direction: Direction,
    /// Tags of the client, as in [`RangeQuery`].
    pub tags: String,
}

/// Returns true if a client with these tags wants some of the series with a warning, instead of an error, when there are
/// too many. Grafana's Logs Drilldown does.
pub fn wants_partial_results(tags: &str) -> bool {
    tags.split(',').any(|tag| {
        let (name, value) = tag.split_once('=').unwrap_or((tag, ""));
        name.trim().eq_ignore_ascii_case("source") && value.trim() == "grafana-lokiexplore-app"
    })
}

/// Samples over time that share their labels.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The labels.
    pub labels: Labels,
    /// `(time in nanoseconds, value)`, oldest first.
    pub samples: Vec<(Timestamp, f64)>,
}

/// The data of an answer.
#[derive(Clone, Debug)]
pub enum QueryData {
    /// Entries in the query's direction over all streams.
    Streams(Vec<LogEntry>),
    /// Series over time.
    Matrix(Vec<Series>),
    /// Series at one time, each with one sample, in the order that the query asks for.
    Vector(Vec<Series>),
    /// A number at a time in nanoseconds.
    Scalar(Timestamp, f64),
}

impl QueryData {
    /// Returns about how many bytes of memory the data takes.
    pub fn memory_bytes(&self) -> usize {
        let series =
            |s: &Series| size_of::<Series>() + s.labels.packed().len() + size_of_val(s.samples.as_slice());
        match self {
            Self::Streams(entries) => entries.iter().map(LogEntry::memory_bytes).sum(),
            Self::Matrix(all) | Self::Vector(all) => all.iter().map(series).sum(),
            Self::Scalar(..) => 0,
        }
    }
}

/// The answer to a query.
#[derive(Clone, Debug)]
pub struct QueryResponse {
    /// The data.
    pub data: QueryData,
    /// The cost of the query.
    pub stats: QueryStats,
    /// Warnings for the reader of the answer, for example that it is incomplete.
    pub warnings: Vec<String>,
    /// Reserves memory for the data until it is written; `None` if the answer came from another process.
    pub memory: Option<Arc<QueryShare>>,
}

impl QueryResponse {
    /// Creates an answer without warnings that reserves no memory.
    pub fn new(data: QueryData, stats: QueryStats) -> Self {
        Self { data, stats, warnings: Vec::new(), memory: None }
    }
}

/// Asks for streams, label names or values.
#[derive(Clone, Debug)]
pub struct MetadataRequest {
    /// The tenant, or several tenants, whose streams are looked for.
    pub tenant: TenantId,
    /// Only streams with entries inside this range are found.
    pub range: TimeRange,
    /// Only streams that one of these selectors matches are found; without selectors, all. As the client wrote them.
    pub selectors: Vec<String>,
}

/// The size of some streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// Number of streams.
    pub streams: u64,
    /// Number of chunks. A chunk is the part of one stream that lies in one block or one segment.
    pub chunks: u64,
    /// Bytes of lines and structured metadata.
    pub bytes: u64,
    /// Number of entries.
    pub entries: u64,
}

/// Asks for the volume of streams, over all of a range or step by step.
#[derive(Clone, Debug)]
pub struct VolumeQuery {
    /// The tenant, or several tenants, whose streams are counted.
    pub tenant: TenantId,
    /// The selector of the streams, as the client wrote it.
    pub query: String,
    /// First nanosecond.
    pub start: Timestamp,
    /// First nanosecond after the range.
    pub end: Timestamp,
    /// Distance of points in nanoseconds, which lie at its multiples; 0 asks for one number over the whole range.
    pub step: i64,
    /// Most series of the answer, which has the largest; 0 leaves the number to the tenant's limit.
    pub limit: usize,
    /// Labels to group streams by. If there are none, the labels that the selector names are taken.
    pub target_labels: Vec<String>,
    /// Groups streams by the names of their labels instead of by values.
    pub by_name: bool,
}

/// A label and the number of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetectedLabel {
    /// The name.
    pub name: String,
    /// Number of its values.
    pub cardinality: u64,
}

/// Asks for the fields of the entries that a log query gives.
#[derive(Clone, Debug)]
pub struct DetectedFieldsQuery {
    /// The tenant, or several tenants, whose entries are looked at.
    pub tenant: TenantId,
    /// A log query, whose entries have the fields.
    pub query: String,
    /// First nanosecond.
    pub start: Timestamp,
    /// First nanosecond after the range.
    pub end: Timestamp,
    /// Most entries that are looked at, beginning with the newest.
    pub line_limit: usize,
    /// Most fields (or values of a field) of the answer.
    pub limit: usize,
}

/// A field of entries: structured metadata, a label that a stage of the query made, or a value that a parser finds in
/// lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetectedField {
    /// The name, as a label would have it.
    pub name: String,
    /// The type of its values: `string`, `int`, `float`, `boolean`, `duration` or `bytes`.
    pub kind: String,
    /// Number of different values.
    pub cardinality: u64,
    /// The parsers that find the field in lines; empty for structured metadata.
    pub parsers: Vec<String>,
    /// Path of the field in JSON lines; empty if it does not come from JSON.
    pub json_path: Vec<String>,
}

/// Answers queries over all acknowledged entries, in memory and in the table, each once.
#[async_trait]
pub trait QueryFrontend: Send + Sync + 'static {
    /// Answers a range query.
    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse>;

    /// Answers an instant query.
    async fn query(&self, query: InstantQuery) -> Result<QueryResponse>;

    /// Returns the names of labels, sorted.
    async fn label_names(&self, request: MetadataRequest) -> Result<Vec<String>>;

    /// Returns the values of one label, sorted.
    async fn label_values(&self, request: MetadataRequest, name: &str) -> Result<Vec<String>>;

    /// Returns streams, sorted by labels.
    async fn series(&self, request: MetadataRequest) -> Result<Vec<HeldStream>>;

    /// Returns the patterns of lines, the most frequent first.
    async fn patterns(&self, query: PatternsQuery) -> Result<Vec<PatternSeries>>;

    /// Follows a log query: returns first the newest entries that exist, then every entry once it is acknowledged, each
    /// once.
    async fn tail(&self, query: TailQuery) -> Result<TailStream>;

    /// Returns the size of the streams that the request's one selector matches.
    async fn index_stats(&self, request: MetadataRequest) -> Result<IndexStats>;

    /// Returns the volume of streams, the largest series first: a vector, or a matrix if there is more than one step.
    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse>;

    /// Returns labels with their numbers of values, sorted by name.
    async fn detected_labels(&self, request: MetadataRequest) -> Result<Vec<DetectedLabel>>;

    /// Returns the fields of entries, sorted by name.
    async fn detected_fields(&self, query: DetectedFieldsQuery) -> Result<Vec<DetectedField>>;

    /// Returns which fields of lines have columns in the blocks that may have the request's streams. Looks at some of the blocks if
    /// there are many.
    async fn field_columns(&self, request: MetadataRequest) -> Result<FieldColumns>;

    /// Returns the values of one field of entries, sorted.
    async fn detected_field_values(&self, query: DetectedFieldsQuery, name: &str) -> Result<Vec<String>>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_drilldown_wants_partial_results() {
        for (tags, expected) in [
            ("Source=grafana-lokiexplore-app", true),
            ("a=b, source=grafana-lokiexplore-app", true),
            ("Source=logvolhist", false),
            ("grafana-lokiexplore-app", false),
            ("", false),
        ] {
            assert_eq!(wants_partial_results(tags), expected, "{tags}");
        }
    }
}
