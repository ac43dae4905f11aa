//! Response types of the Loki query API (`/loki/api/v1/query` and `/loki/api/v1/query_range`).

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};
use skald_model::{Labels, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use crate::explain::Plan;

/// Label names and values, sorted by name.
pub(crate) type LabelMap = BTreeMap<String, String>;

/// The body of a successful query response.
#[derive(Debug, Deserialize)]
struct QueryResponse<T> {
    data: T,
}

/// A query result, tagged by its `resultType`.
#[derive(Debug, Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
pub(crate) enum QueryResult {
    /// Result of a log query.
    Streams(Vec<Stream>),
    /// Result of a range metric query.
    Matrix(Vec<RangeSeries>),
    /// Result of an instant metric query.
    Vector(Vec<InstantSeries>),
    /// A single sample without labels.
    Scalar(Sample),
}

impl QueryResult {
    /// Returns `true` if the result contains no streams or series.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Streams(streams) => streams.is_empty(),
            Self::Matrix(series) => series.is_empty(),
            Self::Vector(series) => series.is_empty(),
            Self::Scalar(_) => false,
        }
    }

    /// Returns the samples by series. A scalar has no labels.
    pub(crate) fn into_series(self) -> Vec<RangeSeries> {
        let single = |metric, sample| RangeSeries { metric, values: vec![sample] };
        match self {
            Self::Streams(_) => Vec::new(),
            Self::Matrix(matrix) => matrix,
            Self::Vector(vector) => {
                vector.into_iter().map(|series| single(series.metric, series.value)).collect()
            }
            Self::Scalar(sample) => vec![single(LabelMap::new(), sample)],
        }
    }
}

/// Log entries that share a label set.
#[derive(Debug, Deserialize)]
pub(crate) struct Stream {
    stream: Arc<LabelMap>,
    values: Vec<RawEntry>,
}

/// One series of a matrix result.
#[derive(Debug, Deserialize)]
pub(crate) struct RangeSeries {
    pub(crate) metric: LabelMap,
    pub(crate) values: Vec<Sample>,
}

/// One series of a vector result.
#[derive(Debug, Deserialize)]
pub(crate) struct InstantSeries {
    pub(crate) metric: LabelMap,
    pub(crate) value: Sample,
}

/// One value of a series. On the wire, it is an array of the two fields.
#[derive(Debug, Deserialize)]
pub(crate) struct Sample {
    unix_seconds: f64,
    pub(crate) value: String,
}

impl Sample {
    /// Returns the timestamp in nanoseconds. Servers send at most millisecond precision.
    pub(crate) fn timestamp(&self) -> Timestamp {
        let millis = (self.unix_seconds * 1e3).round() as i64;
        millis * 1_000_000
    }

    /// Returns the value as a whole number, or 0 if it is not a number.
    pub(crate) fn count(&self) -> u64 {
        self.value.parse::<f64>().unwrap_or_default() as u64
    }
}

/// The body of a response that lists streams, label names or label values.
#[derive(Deserialize)]
pub(crate) struct ListResponse<T> {
    /// Servers omit this field if the list is empty.
    #[serde(default = "Vec::new")]
    pub(crate) data: Vec<T>,
}

/// A log entry together with its stream labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) timestamp: Timestamp,
    pub(crate) line: String,
    /// Stream labels. Includes metadata and parsed labels if the server does not support `categorize-labels`.
    pub(crate) labels: Arc<LabelMap>,
    /// Structured metadata.
    pub(crate) metadata: LabelMap,
    /// Labels extracted by the query pipeline.
    pub(crate) parsed: LabelMap,
}

impl Entry {
    /// Hashes all fields except the timestamp, for deduplication. Collision probability is 2^-128.
    pub(crate) fn fingerprint(&self) -> u128 {
        let mut hasher = Xxh3::new();
        hash_str(&mut hasher, &self.line);
        for labels in [&*self.labels, &self.metadata, &self.parsed] {
            hash_str(&mut hasher, &labels.len().to_string());
            for (name, value) in labels {
                hash_str(&mut hasher, name);
                hash_str(&mut hasher, value);
            }
        }
        hasher.digest128()
    }

    /// Returns the first value of `name` in [`Entry::all_labels`].
    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        self.all_labels().find(|(label, _)| *label == name).map(|(_, value)| value)
    }

    /// Iterates over stream labels, structured metadata and parsed labels, in that order.
    pub(crate) fn all_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        [&*self.labels, &self.metadata, &self.parsed]
            .into_iter()
            .flatten()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

#[inline]
fn hash_str(hasher: &mut Xxh3, text: &str) {
    hasher.update(&(text.len() as u64).to_le_bytes());
    hasher.update(text.as_bytes());
}

/// Converts labels to the form that the server's evaluators take.
pub(crate) fn to_labels(map: &LabelMap) -> Labels {
    Labels::from_pairs(map.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Parses the body of a query response.
pub(crate) fn parse(body: &[u8]) -> Result<QueryResult> {
    let QueryResponse { data } =
        serde_json::from_slice(body).context("unexpected response: expected a Loki query response")?;
    Ok(data)
}

/// Parses the response to a log query.
pub(crate) fn parse_entries(body: &[u8]) -> Result<Vec<Entry>> {
    let QueryResult::Streams(streams) = parse(body)? else {
        bail!("unexpected response: expected log entries")
    };
    Ok(flatten_streams(streams))
}

/// Parses the response to an instant metric query.
pub(crate) fn parse_vector(body: &[u8]) -> Result<Vec<InstantSeries>> {
    let QueryResult::Vector(series) = parse(body)? else { bail!("unexpected response: expected a vector") };
    Ok(series)
}

/// Concatenates the entries of all streams without sorting them.
pub(crate) fn flatten_streams(streams: Vec<Stream>) -> Vec<Entry> {
    let mut entries = Vec::with_capacity(streams.iter().map(|stream| stream.values.len()).sum());
    for stream in streams {
        entries.extend(stream.values.into_iter().map(|value| Entry {
            timestamp: value.timestamp,
            line: value.line,
            labels: stream.stream.clone(),
            metadata: value.categories.metadata,
            parsed: value.categories.parsed,
        }));
    }
    entries
}

/// The wire format of an entry: `["<nanoseconds>", "<line>"]`. `categorize-labels` adds a third element.
#[derive(Debug, Deserialize)]
#[serde(expecting = "an array of a nanosecond timestamp string and a log line")]
struct RawEntry {
    #[serde(deserialize_with = "parse_nanoseconds")]
    timestamp: Timestamp,
    line: String,
    #[serde(default)]
    categories: CategorizedLabels,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct CategorizedLabels {
    #[serde(rename = "structuredMetadata")]
    metadata: LabelMap,
    parsed: LabelMap,
}

fn parse_nanoseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(|_| D::Error::custom(format!("invalid timestamp {text:?}: expected nanoseconds")))
}

/// Loki's `stats.summary` object and Skald's `stats.explain`, summed over all pages of a query.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct QueryStats {
    pub(crate) total_bytes_processed: u64,
    pub(crate) total_lines_processed: u64,
    /// Lines that passed all filters.
    pub(crate) total_post_filter_lines: u64,
    /// Entries or samples that the server returned.
    pub(crate) total_entries_returned: u64,
    /// Execution time in seconds.
    pub(crate) exec_time: f64,
    /// Time spent queued, in seconds.
    pub(crate) queue_time: f64,
    /// The executed plan, if the server returned one.
    #[serde(skip)]
    pub(crate) plan: Option<Plan>,
}

impl QueryStats {
    /// Extracts the statistics from a response body. Returns zeros if it has none.
    pub(crate) fn from_response(body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct BodyData {
            stats: BodyStats,
        }
        #[derive(Deserialize)]
        struct BodyStats {
            summary: QueryStats,
            explain: Option<Plan>,
        }

        let Ok(QueryResponse::<BodyData> { data }) = serde_json::from_slice(body) else {
            return Self::default();
        };
        Self { plan: data.stats.explain, ..data.stats.summary }
    }

    /// Accumulates the statistics of another page.
    pub(crate) fn add(&mut self, other: Self) {
        self.total_bytes_processed += other.total_bytes_processed;
        self.total_lines_processed += other.total_lines_processed;
        self.total_post_filter_lines += other.total_post_filter_lines;
        self.total_entries_returned += other.total_entries_returned;
        self.exec_time += other.exec_time;
        self.queue_time += other.queue_time;
        if let Some(plan) = other.plan {
            self.plan.get_or_insert_default().merge(plan);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn label_map(pairs: &[(&str, &str)]) -> LabelMap {
        pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect()
    }

    pub(crate) fn stream(pairs: &[(&str, &str)]) -> Arc<LabelMap> {
        Arc::new(label_map(pairs))
    }

    pub(crate) fn entry(timestamp: Timestamp, line: impl std::fmt::Display) -> Entry {
        let (metadata, parsed) = Default::default();
        Entry { timestamp, line: line.to_string(), labels: stream(&[]), metadata, parsed }
    }

    #[test]
    fn parses_entries_with_optional_metadata() {
        let json = r#"{"status":"success","data":{"resultType":"streams","encodingFlags":["categorize-labels"],
            "result":[{"stream":{"app":"x"},"values":[["5","a",{"structuredMetadata":{"t":"1"},"parsed":{"p":"2"}}],
            ["6","b",{}],["7","c"]]}],"stats":{"summary":{"totalBytesProcessed":12,"execTime":0.5}}}}"#;
        let QueryResult::Streams(streams) = parse(json.as_bytes()).unwrap() else { panic!() };
        let entries = flatten_streams(streams);
        let lines: Vec<_> = entries.iter().map(|e| (e.timestamp, e.line.as_str())).collect();
        assert_eq!(lines, [(5, "a"), (6, "b"), (7, "c")]);
        assert_eq!(entries[0].all_labels().collect::<Vec<_>>(), [("app", "x"), ("t", "1"), ("p", "2")]);
        let summary = QueryStats::from_response(json.as_bytes());
        assert_eq!((summary.total_bytes_processed, summary.exec_time), (12, 0.5));
    }

    #[test]
    fn parses_metric_results() {
        let json = r#"{"data":{"resultType":"matrix","result":[{"metric":{"a":"b"},"values":[[1.5,"2"],[3,"NaN"]]}]}}"#;
        let QueryResult::Matrix(series) = parse(json.as_bytes()).unwrap() else { panic!() };
        assert_eq!(
            (series[0].values[0].timestamp(), series[0].values[1].value.as_str()),
            (1_500_000_000, "NaN")
        );
        let json = r#"{"data":{"resultType":"scalar","result":[1,"2"]}}"#;
        let data = parse(json.as_bytes()).unwrap();
        assert!(matches!(data, QueryResult::Scalar(Sample { value, .. }) if value == "2"));
    }

    #[test]
    fn fingerprint_covers_all_but_timestamp() {
        let pairs = |name: &str, value: &str| LabelMap::from([(name.to_owned(), value.to_owned())]);
        let base = Entry { labels: Arc::new(pairs("a", "b")), ..entry(1, "x") };
        let others = [
            Entry { line: "y".into(), ..base.clone() },
            Entry { labels: Arc::new(pairs("a", "c")), ..base.clone() },
            Entry { metadata: pairs("a", "b"), ..base.clone() },
            Entry { parsed: pairs("a", "b"), ..base.clone() },
        ];
        let mut fingerprints: Vec<_> = others.iter().chain([&base]).map(Entry::fingerprint).collect();
        assert_eq!(Entry { timestamp: 2, ..base.clone() }.fingerprint(), base.fingerprint());
        fingerprints.sort_unstable();
        fingerprints.dedup();
        assert_eq!(fingerprints.len(), 5);
    }
}
