//! Per-tenant limits with Loki's names.

mod behavior;
mod ingestion;
mod otlp;
mod policy;
mod rate;
mod removal;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_secret::{Secret, SecretUrl};

pub use self::behavior::{
    Behavior, Dialect, Enforcement, LevelDetection, MetadataPrecision, PushDecoding, StepAlignment,
};
pub use self::ingestion::{IngestionRule, RuleAction};
pub use self::otlp::{AttributeRule, OtlpAction, OtlpConfig, ResourceAttributes};
pub use self::policy::{BlockedQuery, PolicySelector, RateStrategy, ShardStreams};
pub use self::rate::{RateLimit, TokenBucket};
pub use self::removal::{DeletionMode, StreamRetention};

/// The default of `max_line_size`, and the size at which Skald's own clients split lines.
pub const MAX_LINE_BYTES: usize = 256 << 10;

skald_config::with_defaults! {
    /// The limits of one tenant. Field names and semantics follow Loki's `limits_config`, and so do the defaults
    /// that [`Limits::loki`] does not list. Unless noted otherwise, sizes are in bytes.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Limits {
        /// Ingestion rate limit for lines and structured metadata, in MB (2^20 bytes) per second. Pushes above it fail with
        /// 429. A negative value disables the limit.
        pub ingestion_rate_mb: f64 = -1.0,
        /// Burst size of the ingestion rate limit, in MB. If you set only the rate or the burst size, the other is
        /// [derived](limits.md#rate-limits).
        pub ingestion_burst_size_mb: f64 = 6.0,
        /// With `global`, the distributors enforce the rate [together](limits.md#several-distributors). With `local`, each
        /// allows the full rate.
        pub ingestion_rate_strategy: RateStrategy = RateStrategy::Global,
        /// Number of ingesters that receive the tenant's entries, spread evenly across zones (shuffle sharding). 0 uses all
        /// ingesters. The shard is always large enough for the replication factor.
        pub ingestion_tenant_shard_size: usize = 0,
        /// Maximum length of a label name, in bytes.
        pub max_label_name_length: usize = 1024,
        /// Maximum length of a label value, in bytes.
        pub max_label_value_length: usize = 16 << 10,
        /// Maximum labels per stream, excluding a `service_name` added by Skald.
        pub max_label_names_per_series: usize = 128,
        /// Reject entries older than `reject_old_samples_max_age`.
        pub reject_old_samples: bool = true,
        /// Maximum age of an entry when it is pushed.
        #[serde(with = "as_nanos")]
        pub reject_old_samples_max_age: Duration = Duration::from_hours(7 * 24),
        /// How far in the future a timestamp may be.
        #[serde(with = "as_nanos")]
        pub creation_grace_period: Duration = Duration::from_mins(10),
        /// Maximum size of a line. 0 disables the limit.
        pub max_line_size: usize = MAX_LINE_BYTES,
        /// Truncate longer lines instead of rejecting them.
        pub max_line_size_truncate: bool = false,
        /// Suffix appended to truncated lines. It counts toward `max_line_size`.
        pub max_line_size_truncate_identifier: String = String::new(),
        /// Add one nanosecond to an entry that has the same timestamp as the previous entry but a different line.
        pub increment_duplicate_timestamp: bool = false,
        /// Accept entries with structured metadata.
        pub allow_structured_metadata: bool = true,
        /// Maximum size of structured metadata per entry.
        pub max_structured_metadata_size: usize = 256 << 10,
        /// Maximum structured metadata pairs per entry.
        pub max_structured_metadata_entries_count: usize = 1024,
        /// Maximum active streams per ingester. 0 disables the limit.
        pub max_streams_per_user: usize = 0,
        /// Maximum active streams across the cluster. Each ingester enforces its share: the limit times the replication
        /// factor, divided by the number of ingesters. 0 disables the limit.
        pub max_global_streams_per_user: usize = 0,
        /// Rate limit per stream, per second. 0 disables the limit.
        pub per_stream_rate_limit: usize = 0,
        /// Burst size per stream. If you set only the rate or the burst size, the other is
        /// [derived](limits.md#rate-limits).
        pub per_stream_rate_limit_burst: usize = 15 << 20,
        /// Labels from which `service_name` is derived for streams that lack it. The first label present is used. An empty
        /// list disables this.
        pub discover_service_name: Vec<String> = SERVICE_NAME_LABELS.map(String::from).to_vec(),
        /// Add the structured metadata `detected_level` to every entry; see [Level detection](limits.md#level-detection).
        pub discover_log_levels: bool = true,
        /// Names of the labels, structured metadata, and JSON or logfmt fields that hold the level, in addition to the
        /// [built-in ones](limits.md#level-detection).
        pub log_level_fields: Vec<String> = LEVEL_FIELDS.map(String::from).to_vec(),
        /// Maximum nesting depth at which JSON lines are searched for these fields. 0 disables the limit.
        pub log_level_from_json_max_depth: usize = 2,
        /// Sharding of streams whose rate is too high for one ingester.
        pub shard_streams: ShardStreams = ShardStreams::default(),
        /// Reject pushes until this time (RFC 3339).
        ///
        /// Default: not blocked.
        ///
        /// In Unix nanoseconds, or 0.
        pub block_ingestion_until: i64 = 0,
        /// HTTP status for blocked pushes. With 200, they are dropped silently.
        pub block_ingestion_status_code: u16 = 260,
        /// `policy: time`. Reject a policy's streams until the given time. `"*"` matches streams without a policy.
        ///
        /// In Unix nanoseconds.
        pub block_ingestion_policy_until: BTreeMap<String, i64> = BTreeMap::new(),
        /// `policy: [{selector, priority}]`. Assigns streams to policies.
        pub policy_stream_mapping: BTreeMap<String, Vec<PolicySelector>> = BTreeMap::new(),
        /// Labels required on every stream.
        pub enforced_labels: Vec<String> = Vec::new(),
        /// `policy: [labels]`. Additional labels required on a policy's streams.
        pub policy_enforced_labels: BTreeMap<String, Vec<String>> = BTreeMap::new(),
        /// Which OpenTelemetry attributes become labels, become structured metadata, or are dropped.
        pub otlp_config: OtlpConfig = OtlpConfig::default(),
        /// Accept [out-of-order entries](limits.md#late-entries).
        pub unordered_writes: bool = true,
        /// Mask [API keys, tokens and passwords](masking.md#built-in-masks) in lines and structured metadata before they are
        /// stored. Skald only.
        pub mask_credentials: bool = false,
        /// [Rules that mask, drop or sample entries](masking.md) before they are stored, as
        /// `[{name, query, action, regex, rate}]`. Skald only.
        pub ingestion_rules: Vec<IngestionRule> = Vec::new(),

        /// Maximum `limit` of a log query.
        pub max_entries_limit_per_query: usize = 5000,
        /// Maximum time range of a query, and of each range selector in it. 0 disables the limit.
        #[serde(with = "as_nanos")]
        pub max_query_length: Duration = Duration::ZERO,
        /// Maximum age of the entries that a query can read. 0 disables the limit.
        #[serde(with = "as_nanos")]
        pub max_query_lookback: Duration = Duration::ZERO,
        /// Maximum `[range]` of a range aggregation. 0 disables the limit.
        #[serde(with = "as_nanos")]
        pub max_query_range: Duration = Duration::ZERO,
        /// Maximum series returned by a metric query. 0 disables the limit, except that Grafana Logs Drilldown then
        /// gets the first 500 and a warning.
        pub max_query_series: usize = 0,
        /// Maximum concurrent tasks of a log query that no line index serves, and of a metric query on each querier.
        pub max_query_parallelism: usize = 32,
        /// Maximum uncompressed bytes read by a query. 0 disables the limit.
        pub max_query_bytes_read: u64 = 0,
        /// Maximum uncompressed bytes read by a query, per querier in the cluster. 0 disables the limit.
        pub max_querier_bytes_read: u64 = 150 << 30,
        /// Maximum streams matched by a selector. 0 disables the limit.
        pub cardinality_limit: usize = 0,
        /// Labels for which every selector must have a matcher.
        pub required_labels: Vec<String> = Vec::new(),
        /// Selectors for the pods, files and processes that are runs even before they log a step.
        pub run_selectors: Vec<String> =
            [r#"{app="training"}"#, r#"{job=~"(.+/)?training-.*"}"#].map(str::to_owned).into(),
        /// The address of Airflow's web UI, to which the page and the message of a DAG run link.
        pub airflow_url: SecretUrl = SecretUrl::default(),
        /// The address of MLflow's web UI. In links, it replaces the address that MLflow's client has printed.
        pub mlflow_url: SecretUrl = SecretUrl::default(),
        /// Minimum matchers per selector.
        pub minimum_labels_number: usize = 0,
        /// Queries to reject, as `[{pattern, regex, hash, types}]`.
        pub blocked_queries: Vec<BlockedQuery> = Vec::new(),
        /// Query timeout.
        #[serde(with = "as_nanos")]
        pub query_timeout: Duration = Duration::from_mins(1),
        /// Return partial results with a warning, instead of an error, if too few ingesters respond or a block is corrupt.
        /// Lists of labels, series and patterns then carry no warning. Queries of rules still fail. Skald only.
        pub query_partial_data: bool = false,
        /// If positive, the [points of metric queries are aligned](limits.md#alignment-of-steps). It has no other effect.
        #[serde(with = "as_nanos")]
        pub split_queries_by_interval: Duration = Duration::from_hours(1),
        /// Maximum concurrent live tails.
        pub max_concurrent_tail_requests: usize = 10,
        /// Maximum matchers per selector.
        pub max_streams_matchers_per_query: usize = 1000,
        /// Enable `index/volume` and `index/volume_range`.
        pub volume_enabled: bool = true,
        /// Maximum series returned by a volume request. 0 disables the limit.
        pub volume_max_series: usize = 1000,

        /// [Retention](retention.md) period. 0 keeps entries forever. Requires `compactor.retention_enabled`.
        ///
        /// In nanoseconds.
        pub retention_period: i64 = 0,
        /// Per-stream retention rules, each with `selector`, `priority` (default 0) and `period` (at least 24h). The
        /// highest priority wins, then the shortest period.
        pub retention_stream: Vec<StreamRetention> = Vec::new(),
        /// Stored size per tenant above which the oldest blocks expire. 0 disables the limit. Skald only.
        pub retention_bytes: u64 = 0,
        /// `filter-and-delete`, `filter-only` (deleted entries are hidden from queries but remain stored) or `disabled`
        /// (delete requests fail with 403).
        pub deletion_mode: DeletionMode = DeletionMode::default(),

        /// Maximum rules per rule group. 0 disables the limit.
        pub ruler_max_rules_per_rule_group: usize = 0,
        /// Maximum rule groups. 0 disables the limit.
        pub ruler_max_rule_groups_per_tenant: usize = 0,
        /// Offset that shifts rule queries into the past so that they include late entries. A group's `query_offset`
        /// overrides it.
        #[serde(with = "as_nanos")]
        pub ruler_evaluation_delay_duration: Duration = Duration::ZERO,
        /// Per-tenant Alertmanager settings. Takes `alertmanager_url` and the notification keys that follow it in
        /// [`ruler`](#ruler).
        ///
        /// As JSON, or empty.
        pub ruler_alertmanager_config: Secret = Secret::default(),
        /// Per-tenant remote write endpoints, as `name: {url: …}` with the keys of
        /// [`ruler.remote_write.clients`](#rulerremote_write).
        ///
        /// As JSON, or empty.
        pub ruler_remote_write_config: Secret = Secret::default(),
        /// Per-tenant [channels](alerting.md#channels), as `name: {url: …}`. They replace those in [`ruler`](#ruler). Skald
        /// only.
        ///
        /// As JSON, or empty.
        pub ruler_channels: Secret = Secret::default(),
        /// Disable remote write for the tenant's rules.
        pub ruler_remote_write_disabled: bool = false,

        /// Whether streams may have the labels that are reserved for [events](crate::events). No configuration can set this.
        #[serde(skip)]
        pub allows_events: bool = false,

        /// Limits that `/loki/api/v1/drilldown-limits` exposes.
        pub tenant_limits_allow_publish: Vec<String> = PUBLISHED_LIMITS.map(String::from).to_vec(),

        /// With `loki_strict`, the approximate aggregations to enable: `approx_topk`, `approx_count_distinct`. Otherwise
        /// both are always enabled.
        pub shard_aggregations: Vec<String> = Vec::new(),

        /// Use [Loki's default limits](limits.md#defaults). Reject queries that Skald supports but Loki does not: selectors
        /// that match all streams, and log queries that end in a range. Also reproduce [Loki's bugs in query
        /// results](loki-differences.md#logql). Skald only.
        #[serde(rename = "loki_strict")]
        pub behavior: Behavior = Behavior::SKALD,
    }
}

const MIB: f64 = (1 << 20) as f64;

/// The default of `discover_service_name`.
const SERVICE_NAME_LABELS: [&str; 13] = [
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
];

/// The default of `log_level_fields`.
const LEVEL_FIELDS: [&str; 14] = [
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
];

/// The default of `tenant_limits_allow_publish`.
const PUBLISHED_LIMITS: [&str; 13] = [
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
];

impl Limits {
    /// Returns `true` if the tenant's entries get the structured metadata `detected_level`.
    pub fn detects_levels(&self) -> bool {
        self.discover_log_levels && self.allow_structured_metadata
    }

    /// Returns the warning for a reader that needs levels, unless the tenant [has them](Self::detects_levels).
    pub fn levels_warning(&self) -> Option<String> {
        let settings = match (self.discover_log_levels, self.allow_structured_metadata) {
            (true, true) => return None,
            (false, true) => "discover_log_levels",
            (true, false) => "allow_structured_metadata",
            (false, false) => "discover_log_levels and allow_structured_metadata",
        };
        Some(format!("levels are not detected, so errors may be missed; enable limits_config.{settings}"))
    }

    /// Returns the [warning](Self::levels_warning) for the LogQL `query`, if it reads the detected level.
    pub fn levels_warning_for(&self, query: &str) -> Option<String> {
        if query.contains("detected_level") { self.levels_warning() } else { None }
    }

    /// Parses `run_selectors`.
    ///
    /// # Errors
    /// Fails if one is no stream selector.
    pub fn parse_run_selectors(&self) -> crate::Result<Vec<crate::Selector>> {
        let selectors: Result<_, _> =
            self.run_selectors.iter().map(|text| crate::label_text::parse_selector(text)).collect();
        selectors.map_err(|reason| crate::Error::invalid(format!("invalid run_selectors: {reason}")))
    }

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
            max_query_length: Duration::from_hours(721),
            max_query_series: 500,
            cardinality_limit: 100_000,
            behavior: Behavior::LOKI,
            ..Self::default()
        }
    }

    /// Returns the tenant's rate limit, or `None` if the rate is unlimited.
    pub fn tenant_rate_limit(&self) -> Option<RateLimit> {
        (self.ingestion_rate_mb >= 0.0).then(|| RateLimit {
            bytes_per_second: self.ingestion_rate_mb * MIB,
            burst_bytes: self.ingestion_burst_size_mb.max(0.0) * MIB,
            allows_debt: self.behavior.enforcement == Enforcement::Skald,
        })
    }

    /// Returns the rate limit of each stream, or `None` if the rate is unlimited.
    pub fn stream_rate_limit(&self) -> Option<RateLimit> {
        (self.per_stream_rate_limit > 0).then_some(RateLimit {
            bytes_per_second: self.per_stream_rate_limit as f64,
            burst_bytes: self.per_stream_rate_limit_burst as f64,
            allows_debt: self.behavior.enforcement == Enforcement::Skald,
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
        if other.behavior == Behavior::LOKI {
            self.behavior = Behavior::LOKI;
        }
        self.volume_enabled &= other.volume_enabled;
        self.discover_log_levels &= other.discover_log_levels;
        self.allow_structured_metadata &= other.allow_structured_metadata;
        self
    }
}

/// Serializes a duration as a number of nanoseconds.
mod as_nanos {
    use std::time::Duration;

    use serde::{Deserialize as _, Deserializer, Serializer};

    use crate::time::{duration, nanos};

    pub(super) fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(nanos(*value))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        i64::deserialize(deserializer).map(duration)
    }
}

/// Provides per-tenant limits, which may change at runtime.
pub trait TenantLimits: Send + Sync + 'static {
    /// Returns the current limits of `tenant`.
    fn for_tenant(&self, tenant: &crate::TenantId) -> std::sync::Arc<Limits>;

    /// Returns the text of the site's file of known failures, which has been validated.
    fn known_failures(&self) -> Option<std::sync::Arc<String>> {
        None
    }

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
        let a =
            Limits { max_query_series: 0, max_query_lookback: Duration::from_nanos(5), ..Limits::default() };
        let b = Limits {
            max_query_series: 9,
            max_query_lookback: Duration::ZERO,
            query_timeout: Duration::from_nanos(1),
            ..Limits::default()
        };
        let c = Limits { required_labels: vec!["x".into()], minimum_labels_number: 2, ..Limits::default() };
        let merged = a.strictest(&b).strictest(&c);
        assert_eq!(
            (merged.max_query_series, merged.max_query_lookback.as_nanos(), merged.query_timeout.as_nanos()),
            (9, 5, 1)
        );
        assert_eq!((merged.minimum_labels_number, merged.required_labels), (2, vec!["x".to_owned()]));
    }

    #[test]
    fn warning_names_the_settings_that_prevent_levels() {
        for (discover_log_levels, allow_structured_metadata) in
            [(true, true), (true, false), (false, true), (false, false)]
        {
            let own = Limits { discover_log_levels, allow_structured_metadata, ..Limits::default() };
            let limits = Limits::default().strictest(&own);
            let warning = limits.levels_warning().unwrap_or_default();
            assert_eq!(limits.detects_levels(), warning.is_empty());
            assert_eq!(warning.contains("discover_log_levels"), !discover_log_levels);
            assert_eq!(warning.contains("allow_structured_metadata"), !allow_structured_metadata);
        }
    }

    #[test]
    fn rates_and_streams_are_unlimited_by_default() {
        let limits = Limits::default();
        assert_eq!((limits.tenant_rate_limit(), limits.stream_rate_limit()), (None, None));
        assert_eq!(limits.local_stream_limit(|| 1.0), None);
    }

    #[test]
    fn divides_global_stream_limit_among_ingesters() {
        assert_eq!(Limits::loki().local_stream_limit(|| 0.5), Some(2500));
        assert_eq!(Limits { max_streams_per_user: 9, ..Limits::loki() }.local_stream_limit(|| 0.5), Some(9));
    }
}
