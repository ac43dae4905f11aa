//! Configuration sections that no single crate owns, or whose keys Loki groups unlike Skald's crates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::QueryBounds;
use skald_rpc::memory::QueryMemoryConfig;
use skald_runtime::telemetry::Format;
use skald_runtime::tls::{ClientTlsConfig, MinVersion, ServerTlsConfig, TlsPolicy};
use skald_storage::reader::BucketReadConfig;
use skald_storage::store::{AzureConfig, FilesystemConfig, GcsConfig, HedgingConfig, S3Config, StoreConfig};

/// The `server` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Server {
    /// The HTTP listen address. Defaults to loopback; `0.0.0.0` listens on all interfaces.
    pub(crate) http_listen_address: String,
    pub(crate) http_listen_port: u16,
    /// A prefix for all routes, for use behind a reverse proxy that does not strip it.
    pub(crate) http_path_prefix: String,
    /// Allowed `Host` names, in addition to IP addresses and names without a dot. Only enforced if the server
    /// listens on loopback and does not require credentials.
    pub(crate) http_allowed_hosts: Vec<String>,
    /// Origins that may send cross-origin (CORS) requests. `*` allows all.
    pub(crate) http_allowed_origins: Vec<String>,
    /// Serves the web UI at `/` if this process serves queries.
    pub(crate) ui_enabled: bool,
    /// Maximum number of concurrent HTTP connections. With 0, only the file descriptor limit applies.
    pub(crate) http_listen_conn_limit: usize,
    /// Timeout for the first request on a connection. Also limits how far a slow client may lag in sending a
    /// body or reading a response.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) http_server_read_timeout: Duration,
    /// How long a connection may be idle between requests.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) http_server_idle_timeout: Duration,
    /// Memory budget for the form bodies of in-flight requests other than pushes.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_inflight_form_bytes: usize,
    /// Memory budget for the headers of in-flight requests.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_inflight_header_bytes: usize,
    /// Memory budget for responses that clients have not read yet.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_response_bytes: usize,
    /// A second port on `http_listen_address` that serves only OTLP/gRPC.
    pub(crate) otlp_grpc_listen_port: OtlpPort,
    /// The gRPC listen address, if this process is part of a cluster.
    pub(crate) grpc_listen_address: String,
    pub(crate) grpc_listen_port: u16,
    pub(crate) grpc_listen_conn_limit: usize,
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) grpc_server_max_recv_msg_size: usize,
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) grpc_server_max_send_msg_size: usize,
    /// Maximum number of concurrent calls per connection. 0 means unlimited.
    pub(crate) grpc_server_max_concurrent_streams: u32,
    /// TLS for the HTTP server. Without a certificate, it serves plain HTTP.
    pub(crate) http_tls_config: ServerTlsConfig,
    /// TLS for the gRPC server.
    pub(crate) grpc_tls_config: ServerTlsConfig,
    /// `VersionTLS12` or `VersionTLS13`.
    pub(crate) tls_min_version: MinVersion,
    /// Comma-separated TLS 1.2 cipher suites, using Go's names. Empty allows all.
    pub(crate) tls_cipher_suites: String,
    /// How often server and client certificate files are checked for changes.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) tls_reload_period: Duration,
    /// How long a graceful shutdown may take, including the draining of in-flight requests.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) graceful_shutdown_timeout: Duration,
    /// `debug`, `info`, `warn` or `error`.
    pub(crate) log_level: String,
    pub(crate) log_format: Format,
}

impl Default for Server {
    fn default() -> Self {
        Self {
            http_listen_address: "127.0.0.1".into(),
            http_listen_port: 3100,
            http_path_prefix: String::new(),
            http_allowed_hosts: Vec::new(),
            http_allowed_origins: Vec::new(),
            ui_enabled: true,
            http_listen_conn_limit: 10_000,
            http_server_read_timeout: Duration::from_secs(30),
            http_server_idle_timeout: Duration::from_secs(120),
            max_inflight_form_bytes: skald_api::Config::default().max_inflight_form_bytes,
            max_inflight_header_bytes: 32 << 20,
            max_response_bytes: 64 << 20,
            otlp_grpc_listen_port: OtlpPort::Auto,
            grpc_listen_address: "127.0.0.1".into(),
            grpc_listen_port: skald_runtime::grpc::DEFAULT_PORT,
            grpc_listen_conn_limit: 10_000,
            grpc_server_max_recv_msg_size: 100 << 20,
            grpc_server_max_send_msg_size: 100 << 20,
            grpc_server_max_concurrent_streams: 1_000,
            http_tls_config: ServerTlsConfig::default(),
            grpc_tls_config: ServerTlsConfig::default(),
            tls_min_version: MinVersion::default(),
            tls_cipher_suites: String::new(),
            tls_reload_period: Duration::from_secs(10),
            graceful_shutdown_timeout: Duration::from_secs(30),
            log_level: "info".into(),
            log_format: Format::Logfmt,
        }
    }
}

impl Server {
    pub(crate) fn tls_policy(&self) -> TlsPolicy {
        TlsPolicy { min_version: self.tls_min_version, cipher_suites: self.tls_cipher_suites.clone() }
    }
}

/// The value of `server.otlp_grpc_listen_port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) enum OtlpPort {
    /// OpenTelemetry's default port, if it is free and the HTTP port is the default too.
    Auto,
    Off,
    /// Startup fails if this port cannot be bound.
    Number(u16),
}

impl TryFrom<String> for OtlpPort {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.as_str() {
            "auto" => Ok(Self::Auto),
            // YAML 1.1 tools rewrite `off` as `false`.
            "off" | "false" => Ok(Self::Off),
            _ => text
                .parse()
                .map(Self::Number)
                .map_err(|_| format!("expected auto, off or a port, found {text:?}")),
        }
    }
}

impl From<OtlpPort> for String {
    fn from(port: OtlpPort) -> Self {
        match port {
            OtlpPort::Auto => "auto".to_owned(),
            OtlpPort::Off => "off".to_owned(),
            OtlpPort::Number(port) => port.to_string(),
        }
    }
}

/// The `ingester_client` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct IngesterClientSection {
    /// Timeouts for calls to remote ingesters and queriers.
    #[serde(flatten)]
    pub(crate) rpc: skald_rpc::grpc::ClientConfig,
    /// TLS for calls to all other Skald processes. Loki has a separate section for each role.
    pub(crate) grpc_client_config: ClientTlsConfig,
}

/// The `common` section.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Common {
    /// The data directory for local files such as the WAL. It also holds the tables unless `storage` is set.
    pub(crate) path_prefix: PathBuf,
    /// The number of ingesters that store each entry. 0 means 3 in a cluster and 1 in standalone mode.
    pub(crate) replication_factor: usize,
    /// The address advertised to other members. Detected automatically if empty; see `memberlist`.
    pub(crate) instance_addr: String,
    pub(crate) storage: Storage,
    /// Starts even if `storage` has changed and data from the previous location is missing in the new one.
    pub(crate) abandon_previous_storage: bool,
    /// The `memberlist.node_name` of the member that initializes an empty store from its previous table
    /// directory. The other members wait for it.
    pub(crate) bootstrap_member: String,
    /// The memory limit, in bytes, from which the default budgets are derived. 0 uses the cgroup limit, which
    /// can only lower them.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) memory_limit: u64,
    /// The location of Loki's own data, if the file is a Loki configuration and the tables were moved to a
    /// separate location.
    #[serde(skip)]
    pub(crate) loki_storage: Option<Storage>,
}

impl Default for Common {
    fn default() -> Self {
        Self {
            path_prefix: "data".into(),
            replication_factor: 0,
            instance_addr: String::new(),
            storage: Storage::default(),
            abandon_previous_storage: false,
            bootstrap_member: String::new(),
            memory_limit: 0,
            loki_storage: None,
        }
    }
}

/// The `common.storage` and `compactor.archive` sections: a bucket if one is configured, otherwise a local
/// directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Storage {
    /// The expected backend: `s3`, `gcs`, `azure` or `filesystem`. If set, configuring a different one is an
    /// error.
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) filesystem: Filesystem,
    pub(crate) s3: S3Config,
    pub(crate) gcs: GcsConfig,
    pub(crate) azure: AzureConfig,
    /// A prefix for all object paths.
    pub(crate) prefix: String,
}

/// The `filesystem` subsection of [`Storage`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Filesystem {
    /// The root directory of the tables, with one subdirectory per tenant. Defaults to `tables` under
    /// `common.path_prefix`.
    pub(crate) chunks_directory: PathBuf,
}

impl Storage {
    /// Returns the backends (`s3`, `gcs`, `azure`) for which a bucket name is set.
    fn configured_buckets(&self) -> Vec<&'static str> {
        [("s3", &self.s3.bucketnames), ("gcs", &self.gcs.bucket_name), ("azure", &self.azure.container_name)]
            .into_iter()
            .filter(|(_, name)| !name.is_empty())
            .map(|(section, _)| section)
            .collect()
    }

    /// Returns true if a bucket or a directory is configured.
    pub(super) fn is_configured(&self) -> bool {
        !self.filesystem.chunks_directory.as_os_str().is_empty() || !self.configured_buckets().is_empty()
    }

    pub(crate) fn validate(&self, key: &str) -> Result<(), String> {
        let buckets = self.configured_buckets();
        if buckets.len() > 1 {
            let backends = buckets.join(", ");
            return Err(format!("{key} configures multiple backends ({backends}); only one is supported"));
        }
        let names = [&self.s3.bucketnames, &self.gcs.bucket_name, &self.azure.container_name];
        if names.iter().any(|name| name.contains(['@', '?']) || name.contains("://")) {
            // The name is printed in many places, and a URL may contain credentials.
            return Err(format!("invalid bucket name in {key}: expected a name, not a URL"));
        }
        if self.s3.bucketnames.contains(',') {
            let names = &self.s3.bucketnames;
            return Err(format!("invalid {key}.s3.bucketnames {names:?}: only one bucket is supported"));
        }
        if !self.azure.container_name.is_empty() && self.azure.account_name.is_empty() {
            return Err(format!("{key}.azure.account_name is not set"));
        }
        // A missing bucket name must not cause a silent fallback to a local directory.
        match (self.kind.as_str(), buckets.first()) {
            ("", _) | ("filesystem", None) => Ok(()),
            (kind, Some(bucket_kind)) if kind == *bucket_kind => Ok(()),
            (kind @ ("s3" | "gcs" | "azure" | "filesystem"), found) => {
                let found = found.map(|found| format!("a bucket is configured for {found}"));
                Err(format!(
                    "{key} should be {kind} ({key}.type or schema_config.configs.object_store), but {}",
                    found.as_deref().unwrap_or("no bucket is configured")
                ))
            }
            (kind, _) => Err(format!("invalid {key}.type {kind:?}: expected s3, gcs, azure or filesystem")),
        }
    }

    /// Creates the settings for a local directory.
    pub(crate) fn from_directory(chunks_directory: PathBuf) -> Self {
        Self { filesystem: Filesystem { chunks_directory }, ..Self::default() }
    }

    /// Returns the directory of the tables, including the prefix; `None` for a bucket.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        self.configured_buckets().is_empty().then(|| self.location().into())
    }

    /// Returns the settings for opening the object store.
    pub(crate) fn store_config(&self) -> StoreConfig {
        let Self { kind: _, filesystem: Filesystem { chunks_directory }, s3, gcs, azure, prefix } =
            self.clone();
        let buckets = self.configured_buckets();
        let is_selected = |section| buckets.first() == Some(&section);
        let filesystem = buckets.is_empty().then_some(FilesystemConfig { directory: chunks_directory });
        StoreConfig {
            filesystem,
            s3: is_selected("s3").then_some(s3),
            gcs: is_selected("gcs").then_some(gcs),
            azure: is_selected("azure").then_some(azure),
            prefix,
            hedging: HedgingConfig::default(),
            faults: None,
            read_only: false,
        }
    }

    /// Returns the URL or path of the tables, including the prefix.
    pub(crate) fn location(&self) -> String {
        let store = match self.configured_buckets().first() {
            Some(&"s3") => format!("s3://{}", self.s3.bucketnames),
            Some(&"gcs") => format!("gs://{}", self.gcs.bucket_name),
            Some(_) => format!("az://{}", self.azure.container_name),
            None => self.filesystem.chunks_directory.display().to_string(),
        };
        match self.prefix.trim_matches('/') {
            "" => store,
            prefix => format!("{store}/{prefix}"),
        }
    }
}

/// The `runtime_config` section: per-tenant overrides that are reloaded at runtime.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuntimeConfig {
    /// Comma-separated paths of files with `overrides: {tenant: {limit: value}}`. Later files take
    /// precedence.
    pub(crate) file: String,
    /// How often the files are polled for changes.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) period: Duration,
}

impl RuntimeConfig {
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.file.split(',').map(str::trim).filter(|path| !path.is_empty()).map(PathBuf::from).collect()
    }
}

impl Default for RuntimeConfig {
    fn default() -> Self {
        Self { file: String::new(), period: Duration::from_secs(10) }
    }
}

/// The `distributor` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DistributorSection {
    /// Maximum size of a push body on the wire.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_recv_msg_size: usize,
    /// Maximum size of a push body after decompression.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_decompressed_size: usize,
    /// Memory budget for all in-flight pushes, including their decoded bodies.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_inflight_bytes: usize,
    /// How long a push waits for that budget (backpressure) before it is rejected.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) inflight_wait: Duration,
    /// Capacity, in bytes, of the cache of parsed label strings.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) stream_cache_bytes: usize,
    /// How long to wait for a replica before sending a hedged request to the next ingester on the ring.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) hedge_after: Duration,
    /// Lets an ingester write a push directly to the table if no quorum is available.
    pub(crate) write_through: bool,
    /// Memory budget for acknowledged pushes that are still being sent to their remaining replicas.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_background_bytes: usize,
}

impl Default for DistributorSection {
    fn default() -> Self {
        let skald_distributor::Config {
            stream_cache_bytes,
            hedge_after,
            write_through,
            max_background_bytes,
        } = skald_distributor::Config::default();
        let api = skald_api::Config::default();
        Self {
            max_recv_msg_size: api.max_recv_msg_size,
            max_decompressed_size: api.max_decompressed_size,
            max_inflight_bytes: api.max_inflight_bytes,
            inflight_wait: api.inflight_wait,
            stream_cache_bytes,
            hedge_after,
            write_through,
            max_background_bytes,
        }
    }
}

/// The `querier` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QuerierSection {
    /// Maximum number of concurrent scans. 0 means one per core.
    pub(crate) max_concurrent: usize,
    /// Allows queries across several tenants, written as `a|b`.
    pub(crate) multi_tenant_queries_enabled: bool,
    /// Allows a request to tighten its query limits with the `X-Loki-Query-Limits` header.
    pub(crate) per_request_limits_enabled: bool,
    /// Capacity, in bytes, of the cache of block footers, indexes and precomputed counts (rollups).
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) block_cache_bytes: u64,
    /// Memory budget for compressed block data that scans have fetched.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_fetch_bytes: u64,
    /// Memory budget for all other query data in this process: partial aggregates, entries and responses.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) query_memory_budget: u64,
    /// How much of that budget one query may use in each service that executes it.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_query_memory: u64,
    /// How long a query waits for that budget before it is rejected.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) query_memory_wait: Duration,
    /// Maximum memory for all regular expressions of a query.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) query_expression_bytes: u64,
    /// Maximum bytes that a pipeline may produce per entry: labels, lines and intermediate template values.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) query_entry_bytes: u64,
    /// Maximum number of template evaluation steps per entry.
    pub(crate) query_entry_steps: u64,
    /// Maximum duration of a live tail.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) tail_max_duration: Duration,
    /// Maximum bytes of entries that a live tail buffers for `delay_for`.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) tail_buffer_bytes: u64,
}

impl Default for QuerierSection {
    fn default() -> Self {
        let skald_querier::Config {
            max_concurrent,
            block_cache_bytes,
            max_fetch_bytes,
            results_cache_bytes: _,
        } = skald_querier::Config::default();
        let frontend = skald_frontend::Config::default();
        let memory = QueryMemoryConfig::default();
        Self {
            max_concurrent,
            multi_tenant_queries_enabled: false,
            per_request_limits_enabled: false,
            block_cache_bytes,
            max_fetch_bytes,
            query_memory_budget: memory.budget,
            max_query_memory: memory.max_query_bytes,
            query_memory_wait: memory.wait,
            query_expression_bytes: memory.bounds.expression_bytes as u64,
            query_entry_bytes: memory.bounds.entry_bytes as u64,
            query_entry_steps: memory.bounds.entry_steps,
            tail_max_duration: frontend.tail_max_duration,
            tail_buffer_bytes: frontend.tail_buffer_bytes,
        }
    }
}

impl QuerierSection {
    pub(crate) fn into_config(self, query_range: &QueryRangeSection) -> skald_querier::Config {
        let QuerierSection {
            max_concurrent,
            multi_tenant_queries_enabled: _,
            per_request_limits_enabled: _,
            block_cache_bytes,
            max_fetch_bytes,
            query_memory_budget: _,
            max_query_memory: _,
            query_memory_wait: _,
            query_expression_bytes: _,
            query_entry_bytes: _,
            query_entry_steps: _,
            tail_max_duration: _,
            tail_buffer_bytes: _,
        } = self;
        let results_cache_bytes = query_range.results_cache_bytes();
        skald_querier::Config { max_concurrent, block_cache_bytes, max_fetch_bytes, results_cache_bytes }
    }

    /// Returns the settings of the query memory budget, which all roles share.
    pub(crate) fn query_memory(&self) -> QueryMemoryConfig {
        QueryMemoryConfig {
            budget: self.query_memory_budget,
            max_query_bytes: self.max_query_memory,
            wait: self.query_memory_wait,
            bounds: QueryBounds {
                expression_bytes: self.query_expression_bytes as usize,
                entry_bytes: self.query_entry_bytes as usize,
                entry_steps: self.query_entry_steps,
                // The query frontend holds a table twice, and a summary has other tables and samples too.
                shape_table_bytes: (self.max_query_memory.min(self.query_memory_budget) / 4) as usize,
            },
        }
    }
}

/// The `lbac` section: label-based access control.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LbacSection {
    /// Enforces the `X-Prom-Label-Policy` header. The selectors of accounts apply regardless.
    pub(crate) enabled: bool,
}

/// The `pattern_ingester` section. Patterns are mined at query time, so Skald has no such component.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PatternSection {
    /// Advertises pattern queries to Grafana's Logs Drilldown.
    pub(crate) enabled: bool,
}

impl Default for PatternSection {
    fn default() -> Self {
        Self { enabled: true }
    }
}

/// The `query_range` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueryRangeSection {
    /// Caches the results of metric queries.
    pub(crate) cache_results: bool,
    pub(crate) results_cache: ResultsCacheSection,
}

/// The `query_range.results_cache` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResultsCacheSection {
    pub(crate) cache: CacheSection,
}

/// The `query_range.results_cache.cache` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CacheSection {
    pub(crate) embedded_cache: EmbeddedCache,
}

/// The in-memory results cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EmbeddedCache {
    pub(crate) enabled: bool,
    /// Capacity in MiB.
    pub(crate) max_size_mb: u64,
}

impl Default for QueryRangeSection {
    fn default() -> Self {
        Self { cache_results: true, results_cache: ResultsCacheSection::default() }
    }
}

impl Default for EmbeddedCache {
    fn default() -> Self {
        Self { enabled: true, max_size_mb: skald_querier::Config::default().results_cache_bytes >> 20 }
    }
}

impl QueryRangeSection {
    fn results_cache_bytes(&self) -> u64 {
        let EmbeddedCache { enabled, max_size_mb } = self.results_cache.cache.embedded_cache;
        if self.cache_results && enabled { max_size_mb.saturating_mul(1 << 20) } else { 0 }
    }
}

/// The `storage_config` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StorageSection {
    /// Hedged requests for slow object store reads.
    pub(crate) hedging: HedgingConfig,
    /// Maximum number of concurrent range requests for blocks.
    pub(crate) max_parallel_get_chunk: usize,
}

impl Default for StorageSection {
    fn default() -> Self {
        Self { hedging: HedgingConfig::default(), max_parallel_get_chunk: 150 }
    }
}

/// The `chunk_store_config` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChunkStoreSection {
    pub(crate) chunk_cache_config: ChunkCacheSection,
}

/// The `chunk_store_config.chunk_cache_config` section: the querier's caches for block data read from a
/// bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChunkCacheSection {
    pub(crate) embedded_cache: PageCache,
    pub(crate) disk_cache: DiskCache,
}

/// The `chunk_store_config.chunk_cache_config.embedded_cache` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PageCache {
    /// Caches pages in memory.
    pub(crate) enabled: bool,
    /// Capacity in MiB.
    pub(crate) max_size_mb: u64,
    /// Idle time after which a page is evicted.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) ttl: Duration,
}

impl Default for PageCache {
    fn default() -> Self {
        Self { enabled: true, max_size_mb: 100, ttl: Duration::from_secs(3600) }
    }
}

/// The `chunk_store_config.chunk_cache_config.disk_cache` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DiskCache {
    /// Caches pages and block footers on the local disk.
    pub(crate) enabled: bool,
    /// Defaults to `cache` under `common.path_prefix`.
    pub(crate) directory: PathBuf,
    /// Capacity in bytes.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) max_size: u64,
}

impl Default for DiskCache {
    fn default() -> Self {
        Self { enabled: true, directory: PathBuf::new(), max_size: 2 << 30 }
    }
}

impl ChunkCacheSection {
    pub(crate) fn bucket_read_config(&self, storage: &StorageSection) -> BucketReadConfig {
        let Self { embedded_cache: memory, disk_cache: disk } = self;
        BucketReadConfig {
            max_requests: storage.max_parallel_get_chunk,
            memory_bytes: if memory.enabled { memory.max_size_mb.saturating_mul(1 << 20) } else { 0 },
            max_idle: memory.ttl,
            disk: disk.enabled.then(|| (disk.directory.clone(), disk.max_size)),
        }
    }
}

/// The `compactor` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CompactorSection {
    /// Compaction and vacuum settings.
    #[serde(flatten)]
    pub(crate) compaction: skald_compactor::Config,
    /// Retention and delete request settings.
    #[serde(flatten)]
    pub(crate) removal: skald_removal::Config,
    /// A separate store to which entries are copied before they expire. Retention does not apply to it. Takes
    /// the same keys as `common.storage`.
    pub(crate) archive: Storage,
}

impl CompactorSection {
    /// Returns the archive storage, if one is configured.
    pub(crate) fn archive(&self) -> Option<&Storage> {
        self.archive.is_configured().then_some(&self.archive)
    }
}

/// The `ruler_storage` section. By default, rules are stored in the same store as the tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RulerStorage {
    pub(crate) local: RuleFiles,
    /// A dedicated store for rules. Takes the same keys as `common.storage`.
    #[serde(flatten)]
    pub(super) bucket: Storage,
}

/// The `ruler_storage.local` section: read-only rule files that are managed externally.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuleFiles {
    /// The root directory, with one subdirectory per tenant.
    pub(crate) directory: PathBuf,
}

impl RulerStorage {
    /// Returns the directory of the rule files, if one is configured.
    pub(crate) fn local_directory(&self) -> Option<&Path> {
        Some(self.local.directory.as_path()).filter(|directory| !directory.as_os_str().is_empty())
    }

    /// Returns the dedicated rule store, if one is configured.
    pub(crate) fn bucket(&self) -> Option<&Storage> {
        self.bucket.is_configured().then_some(&self.bucket)
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        match (self.local_directory(), self.bucket.kind.as_str()) {
            (Some(_), "" | "local") => Ok(()),
            (None, "local") => Err("ruler_storage.local.directory is not set".into()),
            (Some(_), kind) => {
                Err(format!("ruler_storage.type is {kind}, but ruler_storage.local.directory is set"))
            }
            (None, "filesystem") if self.bucket().is_none() => {
                Err("ruler_storage.filesystem.chunks_directory is not set".into())
            }
            (None, _) => self.bucket.validate("ruler_storage"),
        }
    }
}

/// The `frontend` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FrontendSection {
    /// Compresses responses with gzip if the client accepts it.
    pub(crate) compress_responses: bool,
    /// Capacity, in bytes, of the cache of label and series responses.
    #[serde(with = "skald_config::units::bytes")]
    pub(crate) metadata_cache_bytes: u64,
    /// How long to wait for an ingester if the query can complete without it.
    #[serde(with = "skald_config::units::duration")]
    pub(crate) ingester_timeout: Duration,
    /// Maximum number of tasks (subqueries) per tenant in the fair queue.
    pub(crate) max_outstanding_per_tenant: usize,
    /// Maximum number of concurrent tasks that one frontend sends to a querier.
    pub(crate) max_tasks_per_querier: usize,
}

impl Default for FrontendSection {
    fn default() -> Self {
        let frontend = skald_frontend::Config::default();
        Self {
            compress_responses: true,
            metadata_cache_bytes: frontend.metadata_cache_bytes,
            ingester_timeout: frontend.ingester_timeout,
            max_outstanding_per_tenant: frontend.max_outstanding_per_tenant,
            max_tasks_per_querier: frontend.max_tasks_per_querier,
        }
    }
}
