//! Per-tenant limits with Loki's names.

mod otlp;
mod policy;
mod rate;
mod removal;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Secret;
use crate::time::SECOND;

pub use self::otlp::{AttributeRule, OtlpAction, OtlpConfig, ResourceAttributes};
pub use self::policy::{BlockedQuery, PolicySelector, RateStrategy, ShardStreams};
pub use self::rate::{RateLimit, TokenBucket};
pub use self::removal::{DeletionMode, StreamRetention};

/// The default of `max_line_size`, and the size at which Skald's own clients split lines.
pub const MAX_LINE_BYTES: usize = 256 << 10;

/// The limits of one tenant. Field names and semantics follow Loki's `limits_config`, and so do the defaults
/// that [`Limits::loki`] does not list. Unless noted otherwise, durations are in nanoseconds and sizes in bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Sustained ingestion rate in MiB per second. Negative means unlimited. With 0, as in Loki, all
    /// pushes are rejected once the burst is used up.
    pub ingestion_rate_mb: f64,
    /// Ingestion burst size in MiB.
    pub ingestion_burst_size_mb: f64,
    /// Whether the rate limit applies per distributor or across the cluster.
    pub ingestion_rate_strategy: RateStrategy,
    /// Shuffle shard size: the tenant's number of ingesters, at least the replication factor. 0 means all.
    pub ingestion_tenant_shard_size: usize,
    /// Maximum label name length in bytes.
    pub max_label_name_length: usize,
    /// Maximum label value length in bytes.
    pub max_label_value_length: usize,
    /// Maximum number of labels per stream, excluding a `service_name` added by Skald.
    pub max_label_names_per_series: usize,
    /// Rejects entries older than `reject_old_samples_max_age`.
    pub reject_old_samples: bool,
    /// Maximum entry age for `reject_old_samples`, in nanoseconds.
    pub reject_old_samples_max_age: i64,
    /// How far in the future an entry's timestamp may be, in nanoseconds.
    pub creation_grace_period: i64,
    /// Maximum line length in bytes. 0 means unlimited.
    pub max_line_size: usize,
    /// Truncates oversized lines instead of rejecting them.
    pub max_line_size_truncate: bool,
    /// Suffix appended to truncated lines. Counts toward `max_line_size`.
    pub max_line_size_truncate_identifier: String,
    /// Adds 1 ns to an entry's timestamp if its stream's previous entry has the same one but another line.
    pub increment_duplicate_timestamp: bool,
    /// Accepts structured metadata.
    pub allow_structured_metadata: bool,
    /// Maximum bytes of structured metadata per entry.
    pub max_structured_metadata_size: usize,
    /// Maximum number of structured metadata pairs per entry.
    pub max_structured_metadata_entries_count: usize,
    /// Maximum number of active streams per ingester. 0 means unlimited.
    pub max_streams_per_user: usize,
    /// Maximum number of active streams across all ingesters. 0 means unlimited.
    pub max_global_streams_per_user: usize,
    /// Rate limit per stream and ingester, in bytes per second. 0 means unlimited.
    pub per_stream_rate_limit: usize,
    /// Burst size per stream in bytes.
    pub per_stream_rate_limit_burst: usize,
    /// Labels from which to derive a missing `service_name`, in priority order. An empty list disables this.
    pub discover_service_name: Vec<String>,
    /// Adds `detected_level` as structured metadata.
    pub discover_log_levels: bool,
    /// Names of labels, metadata and line fields that hold the log level, in priority order.
    pub log_level_fields: Vec<String>,
    /// Maximum JSON nesting depth to search for a level field. 0 means unlimited.
    pub log_level_from_json_max_depth: usize,
    /// Sharding of streams whose rate is too high for one ingester.
    pub shard_streams: ShardStreams,
    /// Rejects pushes until this timestamp, in Unix nanoseconds. 0 disables blocking.
    pub block_ingestion_until: i64,
    /// HTTP status for pushes blocked by `block_ingestion_until`. With 200 they are dropped silently.
    pub block_ingestion_status_code: u16,
    /// Per policy, rejects streams until this time, in Unix nanoseconds. `*` matches those without a policy.
    pub block_ingestion_policy_until: BTreeMap<String, i64>,
    /// The selectors that assign streams to each policy.
    pub policy_stream_mapping: BTreeMap<String, Vec<PolicySelector>>,
    /// Labels that every stream must have.
    pub enforced_labels: Vec<String>,
    /// Additional required labels per policy. `*` matches streams without a policy.
    pub policy_enforced_labels: BTreeMap<String, Vec<String>>,
    /// Which OpenTelemetry attributes become labels, become structured metadata, or are dropped.
    pub otlp_config: OtlpConfig,
    /// Accepts out-of-order entries, within the out-of-order window if there is one.
    pub unordered_writes: bool,

    /// Maximum number of entries that a log query may request.
    pub max_entries_limit_per_query: usize,
    /// Maximum query time range in nanoseconds. 0 means unlimited.
    pub max_query_length: i64,
    /// How far back a query may read, in nanoseconds. 0 means unlimited.
    pub max_query_lookback: i64,
    /// Maximum `[range]` interval in nanoseconds. 0 means unlimited.
    pub max_query_range: i64,
    /// Maximum number of series in a metric query result. 0 means unlimited.
    pub max_query_series: usize,
    /// Maximum number of concurrent tasks of a log query that no line index serves.
    pub max_query_parallelism: usize,
    /// Maximum uncompressed bytes that a query may read. 0 means unlimited.
    pub max_query_bytes_read: u64,
    /// Maximum uncompressed bytes that a query may read per querier. 0 means unlimited.
    pub max_querier_bytes_read: u64,
    /// Maximum number of streams that a selector may match. 0 means unlimited.
    pub cardinality_limit: usize,
    /// Labels that every selector of a query must have a matcher for.
    pub required_labels: Vec<String>,
    /// Minimum number of matchers in every selector of a query.
    pub minimum_labels_number: usize,
    /// Queries to reject.
    pub blocked_queries: Vec<BlockedQuery>,
    /// Query timeout in nanoseconds.
    pub query_timeout: i64,
    /// Returns partial results with a warning, instead of an error, when too few ingesters respond.
    pub query_partial_data: bool,
    /// Split interval for metric range queries, in nanoseconds. If positive, the start is aligned to the minute
    /// at most, or with `loki_strict` to the step.
    pub split_queries_by_interval: i64,
    /// Maximum number of concurrent tail requests.
    pub max_concurrent_tail_requests: usize,
    /// Maximum number of stream matchers per query.
    pub max_streams_matchers_per_query: usize,
    /// Enables the `index/volume` endpoints.
    pub volume_enabled: bool,
    /// Maximum number of series in a volume result. 0 means unlimited.
    pub volume_max_series: usize,

    /// Age at which entries expire, in nanoseconds. 0 means never.
    pub retention_period: i64,
    /// Per-stream overrides of `retention_period`.
    pub retention_stream: Vec<StreamRetention>,
    /// Maximum stored bytes. Above it, the oldest blocks expire. 0 means unlimited.
    pub retention_bytes: u64,
    /// How the tenant's delete requests are applied.
    pub deletion_mode: DeletionMode,

    /// Maximum number of rules per rule group. 0 means unlimited.
    pub ruler_max_rules_per_rule_group: usize,
    /// Maximum number of rule groups. 0 means unlimited.
    pub ruler_max_rule_groups_per_tenant: usize,
    /// Evaluation delay in nanoseconds, so that rules see late entries. A rule group can override it.
    pub ruler_evaluation_delay_duration: i64,
    /// Per-tenant Alertmanager settings of `ruler`, as JSON. Empty if not overridden.
    pub ruler_alertmanager_config: Secret,
    /// Per-tenant `ruler.remote_write.clients` settings, as JSON. Empty if not overridden.
    pub ruler_remote_write_config: Secret,
    /// Disables remote write for the tenant's rules.
    pub ruler_remote_write_disabled: bool,

    /// Names of the limits that the `drilldown-limits` endpoint exposes.
    pub tenant_limits_allow_publish: Vec<String>,

    /// The approximate aggregations that are enabled with `loki_strict`. Otherwise all are.
    pub shard_aggregations: Vec<String>,

    /// Strict Loki compatibility. Rejects the queries that Loki rejects (match-all selectors, log queries
    /// with a trailing range) with Loki's messages, and reproduces Loki's bugs in query results. Also rounds
    /// volumes to KiB per stream and block or segment, so small streams report zero bytes. Pushes get Loki's
    /// out-of-order window, and are rejected if they exceed a burst size. In a configuration, it also selects
    /// the defaults of [`Limits::loki`].
    pub loki_strict: bool,
}

const MIB: f64 = (1 << 20) as f64;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;

impl Default for Limits {
    fn default() -> Self {
        Self {
            ingestion_rate_mb: -1.0,
            ingestion_burst_size_mb: 6.0,
            ingestion_rate_strategy: RateStrategy::Global,
            ingestion_tenant_shard_size: 0,
            max_label_name_length: 1024,
            max_label_value_length: 16 << 10,
            max_label_names_per_series: 128,
            reject_old_samples: true,
            reject_old_samples_max_age: 7 * 24 * HOUR,
            creation_grace_period: 10 * MINUTE,
            max_line_size: MAX_LINE_BYTES,
            max_line_size_truncate: false,
            max_line_size_truncate_identifier: String::new(),
            increment_duplicate_timestamp: false,
            allow_structured_metadata: true,
            max_structured_metadata_size: 256 << 10,
            max_structured_metadata_entries_count: 1024,
            max_streams_per_user: 0,
            max_global_streams_per_user: 0,
            per_stream_rate_limit: 0,
            per_stream_rate_limit_burst: 15 << 20,
            discover_service_name: [
                "service",
                "app",
                "application",
                "app_name",
                "name",
                "app_kubernetes_io_name",
                "container",
                "container_name",
                "k8s_container_name",
                "component",
                "workload",
                "job",
                "k8s_job_name",
            ]
            .map(String::from)
            .to_vec(),
            discover_log_levels: true,
            log_level_fields: [
                "level",
                "LEVEL",
                "Level",
                "log.level",
                "severity",
                "SEVERITY",
                "Severity",
                "SeverityText",
                "lvl",
                "LVL",
                "Lvl",
                "severity_text",
                "Severity_Text",
                "SEVERITY_TEXT",
            ]
            .map(String::from)
            .to_vec(),
            log_level_from_json_max_depth: 2,
            shard_streams: ShardStreams::default(),
            block_ingestion_until: 0,
            block_ingestion_status_code: 260,
            block_ingestion_policy_until: BTreeMap::new(),
            policy_stream_mapping: BTreeMap::new(),
            enforced_labels: Vec::new(),
            policy_enforced_labels: BTreeMap::new(),
            otlp_config: OtlpConfig::default(),
            unordered_writes: true,
            max_entries_limit_per_query: 5000,
            max_query_length: 0,
            max_query_lookback: 0,
            max_query_range: 0,
            max_query_series: 0,
            max_query_parallelism: 32,
            max_query_bytes_read: 0,
            max_querier_bytes_read: 150 << 30,
            cardinality_limit: 0,
            required_labels: Vec::new(),
            minimum_labels_number: 0,
            blocked_queries: Vec::new(),
            query_timeout: MINUTE,
            query_partial_data: false,
            split_queries_by_interval: HOUR,
            max_concurrent_tail_requests: 10,
            max_streams_matchers_per_query: 1000,
            volume_enabled: true,
            volume_max_series: 1000,
            retention_period: 0,
            retention_stream: Vec::new(),
            retention_bytes: 0,
            deletion_mode: DeletionMode::default(),
            ruler_max_rules_per_rule_group: 0,
            ruler_max_rule_groups_per_tenant: 0,
            ruler_evaluation_delay_duration: 0,
            ruler_alertmanager_config: Secret::default(),
            ruler_remote_write_config: Secret::default(),
            ruler_remote_write_disabled: false,
            tenant_limits_allow_publish: [
                "discover_log_levels",
                "discover_service_name",
                "max_entries_limit_per_query",
                "max_line_size_truncate",
                "max_query_bytes_read",
                "max_query_length",
                "max_query_lookback",
                "max_query_range",
                "max_query_series",
                "query_timeout",
                "retention_period",
                "volume_enabled",
                "volume_max_series",
            ]
            .map(String::from)
            .to_vec(),
            shard_aggregations: Vec::new(),
            loki_strict: false,
        }
    }
}

impl Limits {
    /// Returns the defaults of a tenant with `loki_strict`, which are Loki's.
    pub fn loki() -> Self {
        Self {
            ingestion_rate_mb: 4.0,
            per_stream_rate_limit: 3 << 20,
            max_global_streams_per_user: 5000,
            max_label_names_per_series: 15,
            max_label_value_length: 2048,
            max_structured_metadata_size: 64 << 10,
            max_structured_metadata_entries_count: 128,
            max_query_length: 721 * HOUR,
            max_query_series: 500,
            cardinality_limit: 100_000,
            loki_strict: true,
            ..Self::default()
        }
    }

    /// Returns the tenant's rate limit on each of `distributors`, or `None` if the rate is unlimited.
    pub fn tenant_rate_limit(&self, distributors: usize) -> Option<RateLimit> {
        let shares = match self.ingestion_rate_strategy {
            RateStrategy::Local => 1,
            RateStrategy::Global => distributors.max(1),
        };
        (self.ingestion_rate_mb >= 0.0).then(|| RateLimit {
            bytes_per_second: self.ingestion_rate_mb * MIB / shares as f64,
            burst_bytes: self.ingestion_burst_size_mb.max(0.0) * MIB,
            allows_debt: !self.loki_strict,
        })
    }

    /// Returns the rate limit of each stream, or `None` if the rate is unlimited.
    pub fn stream_rate_limit(&self) -> Option<RateLimit> {
        (self.per_stream_rate_limit > 0).then_some(RateLimit {
            bytes_per_second: self.per_stream_rate_limit as f64,
            burst_bytes: self.per_stream_rate_limit_burst as f64,
            allows_debt: !self.loki_strict,
        })
    }

    /// Returns the active stream limit of one ingester, or `None` if there is none. `share` returns the fraction
    /// of the tenant's streams that the ingester receives.
    pub fn local_stream_limit(&self, share: impl FnOnce() -> f64) -> Option<usize> {
        let global = self.max_global_streams_per_user;
        let global = (global > 0).then(|| (global as f64 * share()).ceil() as usize);
        let local = Some(self.max_streams_per_user).filter(|limit| *limit > 0);
        global.into_iter().chain(local).min()
    }

    /// Returns the number of label names after which parsing a stream's labels stops. The margin over
    /// `max_label_names_per_series` lets the rejection message list the labels of a stream that is only
    /// moderately over the limit.
    pub fn max_parsed_label_names(&self) -> usize {
        self.max_label_names_per_series.saturating_mul(2).saturating_add(1000)
    }

    /// Combines the query limits of two tenants, taking the stricter value of each. 0 counts as unlimited.
    #[must_use]
    pub fn strictest(mut self, other: &Limits) -> Limits {
        fn tighten<T: Copy + Ord + Default>(a: &mut T, b: T) {
            if b > T::default() && (*a <= T::default() || b < *a) {
                *a = b;
            }
        }
        tighten(&mut self.max_entries_limit_per_query, other.max_entries_limit_per_query);
        tighten(&mut self.max_query_length, other.max_query_length);
        tighten(&mut self.max_query_lookback, other.max_query_lookback);
        tighten(&mut self.max_query_range, other.max_query_range);
        tighten(&mut self.max_query_series, other.max_query_series);
        tighten(&mut self.max_query_parallelism, other.max_query_parallelism);
        tighten(&mut self.max_query_bytes_read, other.max_query_bytes_read);
        tighten(&mut self.max_querier_bytes_read, other.max_querier_bytes_read);
        tighten(&mut self.cardinality_limit, other.cardinality_limit);
        tighten(&mut self.query_timeout, other.query_timeout);
        tighten(&mut self.max_streams_matchers_per_query, other.max_streams_matchers_per_query);
        self.minimum_labels_number = self.minimum_labels_number.max(other.minimum_labels_number);
        for label in &other.required_labels {
            if !self.required_labels.contains(label) {
                self.required_labels.push(label.clone());
            }
        }
        self.blocked_queries.extend(other.blocked_queries.iter().cloned());
        self.query_partial_data &= other.query_partial_data;
        self.shard_aggregations.retain(|name| other.shard_aggregations.contains(name));
        self.loki_strict |= other.loki_strict;
        self.volume_enabled &= other.volume_enabled;
        self
    }
}

/// Provides per-tenant limits, which may change at runtime.
pub trait TenantLimits: Send + Sync + 'static {
    /// Returns the current limits of `tenant`.
    fn for_tenant(&self, tenant: &crate::TenantId) -> std::sync::Arc<Limits>;

    /// Returns the limits for a query. A multi-tenant query gets the strictest limits of its tenants.
    fn for_query(&self, tenant: &crate::TenantId) -> std::sync::Arc<Limits> {
        let mut tenant_limits = tenant.tenants().map(|t| self.for_tenant(&t));
        match tenant_limits.next() {
            Some(first) if tenant.is_multi_tenant() => std::sync::Arc::new(
                tenant_limits.fold((*first).clone(), |merged, limits| merged.strictest(&limits)),
            ),
            Some(only) => only,
            None => self.for_tenant(tenant),
        }
    }
}

/// Applies the same limits to every tenant.
impl TenantLimits for std::sync::Arc<Limits> {
    fn for_tenant(&self, _: &crate::TenantId) -> std::sync::Arc<Limits> {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strictest_takes_minimum_and_treats_zero_as_unlimited() {
        let a = Limits { max_query_series: 0, max_query_lookback: 5, ..Limits::default() };
        let b = Limits { max_query_series: 9, max_query_lookback: 0, query_timeout: 1, ..Limits::default() };
        let c = Limits { required_labels: vec!["x".into()], minimum_labels_number: 2, ..Limits::default() };
        let merged = a.strictest(&b).strictest(&c);
        assert_eq!((merged.max_query_series, merged.max_query_lookback, merged.query_timeout), (9, 5, 1));
        assert_eq!((merged.minimum_labels_number, merged.required_labels), (2, vec!["x".to_owned()]));
    }

    #[test]
    fn rates_and_streams_are_unlimited_by_default() {
        let limits = Limits::default();
        assert_eq!((limits.tenant_rate_limit(1), limits.stream_rate_limit()), (None, None));
        assert_eq!(limits.local_stream_limit(|| 1.0), None);
    }

    #[test]
    fn divides_global_rate_among_distributors() {
        let rate = |limits: &Limits| limits.tenant_rate_limit(4).unwrap().bytes_per_second;
        assert_eq!(rate(&Limits::loki()), MIB);
        assert_eq!(
            rate(&Limits { ingestion_rate_strategy: RateStrategy::Local, ..Limits::loki() }),
            4.0 * MIB
        );
    }

    #[test]
    fn divides_global_stream_limit_among_ingesters() {
        assert_eq!(Limits::loki().local_stream_limit(|| 0.5), Some(2500));
        assert_eq!(Limits { max_streams_per_user: 9, ..Limits::loki() }.local_stream_limit(|| 0.5), Some(9));
    }
}
