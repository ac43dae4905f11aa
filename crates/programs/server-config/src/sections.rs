//! Configuration sections that no single crate owns, or whose keys Loki groups unlike Skald's crates.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};
use skald_model::QueryBounds;
use skald_rpc::memory::QueryMemoryConfig;
use skald_runtime::telemetry::Format;
use skald_runtime::tls::{ClientTlsConfig, MinVersion, ServerTlsConfig, TlsPolicy};
use skald_storage::reader::{BucketReadConfig, DiskCacheOptions};
use skald_storage::store::{
    self, AzureConfig, FilesystemConfig, GcsConfig, HedgingConfig, S3Config, StoreConfig,
};

skald_config::with_defaults! {
    /// The `server` section.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Server {
        /// HTTP listen address. The default accepts only local connections; `0.0.0.0` listens on all interfaces.
        pub http_listen_address: String = "127.0.0.1".into(),
        /// HTTP listen port.
        pub http_listen_port: u16 = 3100,
        /// Prefix of all HTTP paths, for a proxy that does not strip it.
        pub http_path_prefix: String = String::new(),
        /// Host names under which browsers may reach this server, besides IP addresses and private names. `*` allows
        /// all. See [DNS rebinding](security-model.md#dns-rebinding).
        pub http_allowed_hosts: Vec<String> = Vec::new(),
        /// Origins allowed to send cross-origin requests (CORS), as `https://host:port`. `*` allows all.
        pub http_allowed_origins: Vec<String> = Vec::new(),
        /// Serve the [web UI](ui.md) at `/` if this process serves queries.
        pub ui_enabled: bool = true,
        /// [Links](ui.md#link-to-other-tools) that the web UI offers for a label or field, by its name. In the URL, `{value}` stands for
        /// the value. Every user can read them.
        pub ui_field_links: BTreeMap<String, String> = BTreeMap::new(),
        /// Maximum concurrent connections, capped at half of the open file limit. At the limit, a new connection evicts an
        /// idle one; see [Slow clients](limits.md#slow-clients). With 0, only the cap applies.
        pub http_listen_conn_limit: usize = 10_000,
        /// Timeout for the first request on a connection. Also how far a client may fall behind while sending a body or
        /// reading a response.
        #[serde(with = "skald_config::units::duration")]
        pub http_server_read_timeout: Duration = Duration::from_secs(30),
        /// How long a connection may be idle between requests.
        #[serde(with = "skald_config::units::duration")]
        pub http_server_idle_timeout: Duration = Duration::from_secs(120),
        /// Memory budget for the form bodies of requests other than pushes, such as `POST` queries. When it is exhausted,
        /// requests wait and then fail with 429.
        #[serde(with = "skald_config::units::bytes")]
        pub max_inflight_form_bytes: usize = skald_api::Config::default().max_inflight_form_bytes,
        /// Memory budget for the headers of in-flight requests, each of which counts as at least 4 KB. When it is
        /// exhausted, slow clients are disconnected and requests fail with 503.
        #[serde(with = "skald_config::units::bytes")]
        pub max_inflight_header_bytes: usize = 32 << 20,
        /// Memory budget for all responses that clients have not read yet. When it is exhausted, the slowest client is
        /// disconnected.
        #[serde(with = "skald_config::units::bytes")]
        pub max_response_bytes: usize = 64 << 20,
        /// A second port on `http_listen_address` that serves only [OTLP over gRPC](pushing.md#send-from-opentelemetry), if
        /// this process is a distributor or a query frontend. It shares the HTTP server's TLS settings and limits. `auto` uses
        /// 4317 if it is free and `http_listen_port` is 3100. With a number, startup fails if the port is in use. `off`
        /// disables it, and is the default in a Loki configuration.
        pub otlp_grpc_listen_port: OtlpPort = OtlpPort::Auto,
        /// gRPC listen address. The gRPC server runs if the process is in a cluster or `target` is not `all`.
        pub grpc_listen_address: String = "127.0.0.1".into(),
        /// gRPC listen port.
        pub grpc_listen_port: u16 = skald_runtime::grpc::DEFAULT_PORT,
        /// Maximum concurrent gRPC connections, capped at a quarter of the open file limit.
        pub grpc_listen_conn_limit: usize = 10_000,
        /// Maximum size of a received gRPC message.
        #[serde(with = "skald_config::units::bytes")]
        pub grpc_server_max_recv_msg_size: usize = 100 << 20,
        /// Maximum size of a sent gRPC message.
        #[serde(with = "skald_config::units::bytes")]
        pub grpc_server_max_send_msg_size: usize = 100 << 20,
        /// Maximum concurrent calls per connection. 0 disables the limit.
        pub grpc_server_max_concurrent_streams: u32 = 1_000,
        /// TLS for the HTTP server. Without a certificate, it serves plain HTTP.
        pub http_tls_config: ServerTlsConfig = ServerTlsConfig::default(),
        /// TLS for the gRPC server.
        pub grpc_tls_config: ServerTlsConfig = ServerTlsConfig::default(),
        /// Minimum TLS version: `VersionTLS12` or `VersionTLS13`. Loki's values for older versions are treated as
        /// `VersionTLS12`.
        pub tls_min_version: MinVersion = MinVersion::default(),
        /// Comma-separated cipher suites for TLS 1.2, by their Go names. Does not affect TLS 1.3.
        ///
        /// Default: all.
        pub tls_cipher_suites: String = String::new(),
        /// How often certificate files, including those of `ingester_client`, are checked for changes.
        #[serde(with = "skald_config::units::duration")]
        pub tls_reload_period: Duration = Duration::from_secs(10),
        /// Deadline for shutdown, after which the process exits unconditionally. In-flight requests are aborted after five
        /// sixths of it. Leaving a cluster and [flushing on shutdown](#ingester) have separate timeouts.
        #[serde(with = "skald_config::units::duration")]
        pub graceful_shutdown_timeout: Duration = Duration::from_secs(30),
        /// `debug`, `info`, `warn` or `error`. `POST /log_level` changes it at runtime.
        pub log_level: String = "info".into(),
        /// `logfmt` or `json`.
        pub log_format: Format = Format::Logfmt,
    }
}

impl Server {
    /// Returns the TLS versions and cipher suites that the listeners accept.
    pub fn tls_policy(&self) -> TlsPolicy {
        TlsPolicy { min_version: self.tls_min_version, cipher_suites: self.tls_cipher_suites.clone() }
    }
}

/// The value of `server.otlp_grpc_listen_port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum OtlpPort {
    /// OpenTelemetry's default port, if it is free and the HTTP port is the default too.
    Auto,
    /// No such port.
    Off,
    /// Startup fails if this port cannot be bound.
    Number(u16),
}

impl TryFrom<String> for OtlpPort {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        match text.as_str() {
            "auto" => Ok(Self::Auto),
            // YAML 1.1 tools rewrite `off` as `false`.
            "off" | "false" => Ok(Self::Off),
            _ => text
                .parse()
                .map(Self::Number)
                .with_context(|| format!("expected auto, off or a port, found {text:?}")),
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
pub struct IngesterClientSection {
    /// Timeouts for calls to remote ingesters and queriers.
    #[serde(flatten, deserialize_with = "skald_config::yaml::flattened")]
    pub rpc: skald_rpc::grpc::ClientConfig,
    /// TLS for calls to all other Skald processes. Loki has a separate section for each role.
    pub grpc_client_config: ClientTlsConfig,
}

skald_config::with_defaults! {
    /// The `common` section.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Common {
        /// Data directory. It holds the write-ahead log (WAL), and the tables unless `storage` is set.
        pub path_prefix: PathBuf = "data".into(),
        /// Number of ingesters that store each entry.
        ///
        /// Default: 3 in a [cluster](cluster.md), otherwise 1.
        // 0 means unset: the default depends on whether this process is part of a cluster.
        pub replication_factor: usize = 0,
        /// Address at which other processes reach this one; see `memberlist.advertise_addr`.
        ///
        /// Default: detected at startup.
        pub instance_addr: String = String::new(),
        /// Where the tables are stored.
        pub storage: Storage = Storage::default(),
        /// Start even if the store was emptied, or if `storage` has changed and the previous location holds data that is
        /// missing from the new one; see [Moving to another store](recovery.md#move-to-another-store).
        pub abandon_previous_storage: bool = false,
        /// `memberlist.node_name` of the member that initializes an empty store. If that member previously stored its
        /// tables in a local directory, it copies them to the store. The other members wait for it.
        pub bootstrap_member: String = String::new(),
        /// Memory limit from which the default [budgets](limits.md#memory) are derived. With 0, Skald uses the cgroup
        /// limit, which can only lower them.
        #[serde(with = "skald_config::units::bytes")]
        pub memory_limit: u64 = 0,
        /// The location of Loki's own data, if the file is a Loki configuration and the tables were moved to a
        /// separate location.
        #[serde(skip)]
        pub loki_storage: Option<Storage> = None,
        /// The configuration as version 0.4 read the same file, if that differs.
        #[serde(skip)]
        pub former: Option<Box<crate::Config>> = None,
    }
}

/// The `common.storage` and `compactor.archive` sections: a bucket if one is configured, otherwise a local
/// directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Storage {
    /// `s3`, `gcs`, `azure` or `filesystem`. Any other value is a startup error.
    ///
    /// Default: from `schema_config`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A local directory.
    pub filesystem: Filesystem,
    /// A bucket of Amazon S3, or of a compatible store.
    pub s3: S3Config,
    /// A bucket of Google Cloud Storage.
    pub gcs: GcsConfig,
    /// A container of Azure Blob Storage.
    pub azure: AzureConfig,
    /// [Storage class](stores.md#a-cheaper-storage-class) of final blocks, such as `STANDARD_IA`, `NEARLINE` or `Cool`.
    ///
    /// Default: the bucket's default.
    pub storage_class: String,
    /// Prefix of all object names, for a shared bucket. With a Loki configuration it is `skald`, under Loki's
    /// `storage_prefix` or `object_prefix`.
    pub prefix: String,
}

/// The `filesystem` subsection of [`Storage`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Filesystem {
    /// Directory of the tables, with one subdirectory per tenant. Only processes on the same machine can share it.
    ///
    /// Default: `tables` under `path_prefix`.
    pub chunks_directory: PathBuf,
}

impl Storage {
    /// Returns the backends (`s3`, `gcs`, `azure`) for which a bucket name is set.
    pub(crate) fn configured_buckets(&self) -> Vec<&'static str> {
        [("s3", &self.s3.bucketnames), ("gcs", &self.gcs.bucket_name), ("azure", &self.azure.container_name)]
            .into_iter()
            .filter(|(_, name)| !name.is_empty())
            .map(|(section, _)| section)
            .collect()
    }

    /// Returns true if a bucket or a directory is configured.
    pub(crate) fn is_configured(&self) -> bool {
        !self.filesystem.chunks_directory.is_empty() || !self.configured_buckets().is_empty()
    }

    /// Checks that the settings select one usable store. `key` is the path of this section.
    pub fn validate(&self, key: &str) -> Result<()> {
        let buckets = self.configured_buckets();
        ensure!(
            buckets.len() <= 1,
            "{key} configures multiple backends ({}); only one is supported",
            buckets.join(", ")
        );

        for name in [&self.s3.bucketnames, &self.gcs.bucket_name, &self.azure.container_name] {
            // The name is printed in many places, and a URL may contain credentials.
            let is_url = name.contains(['@', '?']) || name.contains("://");
            ensure!(!is_url, "invalid bucket name in {key}: expected a name, not a URL");
            ensure!(
                !name.contains('/'),
                "invalid bucket name {name:?} in {key}: move the path to {key}.prefix"
            );
        }

        if self.s3.bucketnames.contains(',') {
            bail!("invalid {key}.s3.bucketnames {:?}: only one bucket is supported", self.s3.bucketnames);
        }
        let checked = match buckets.first() {
            Some(&"s3") => self.s3.validate(),
            Some(&"azure") => self.azure.account().map(drop),
            _ => Ok(()),
        };
        checked.map_err(|error| match error {
            store::Error::Config(reason) => anyhow!("{key}: {reason}"),
            other => other.into(),
        })?;

        self.validate_class(key)?;
        self.validate_kind(key, buckets.first().copied())
    }

    /// Checks that `type` matches the configured backend, so that a missing bucket name does not cause a silent
    /// fallback to a local directory.
    fn validate_kind(&self, key: &str, configured_backend: Option<&str>) -> Result<()> {
        let kind = self.kind.as_str();
        if kind.is_empty()
            && configured_backend.is_none()
            && let Some(setting) = self.missing_bucket_setting()
        {
            bail!(
                "{key}.{setting} is not set; set it, or set {key}.type to filesystem to store on local disk"
            );
        }
        if kind.is_empty() || kind == configured_backend.unwrap_or("filesystem") {
            return Ok(());
        }
        if !matches!(kind, "s3" | "gcs" | "azure" | "filesystem") {
            bail!("invalid {key}.type {kind:?}: expected s3, gcs, azure or filesystem");
        }

        let found = match configured_backend {
            Some(backend) => format!("a bucket is configured for {backend}"),
            None => "no bucket is configured".to_owned(),
        };
        bail!("{key} should be {kind} ({key}.type or schema_config.configs.object_store), but {found}")
    }

    /// Returns the setting for the bucket of the backend that has an address or credentials, if there is one.
    fn missing_bucket_setting(&self) -> Option<&'static str> {
        let Self { s3, gcs, azure, .. } = self;
        if !s3.endpoint.is_empty() || !s3.access_key_id.is_empty() {
            Some("s3.bucketnames")
        } else if !gcs.service_account.is_empty() {
            Some("gcs.bucket_name")
        } else {
            azure.account().is_ok().then_some("azure.container_name")
        }
    }

    /// Creates the settings for a local directory.
    pub fn from_directory(chunks_directory: PathBuf) -> Self {
        Self { filesystem: Filesystem { chunks_directory }, ..Self::default() }
    }

    /// Returns the directory of the tables, including the prefix; `None` for a bucket.
    pub fn directory(&self) -> Option<PathBuf> {
        self.configured_buckets().is_empty().then(|| self.location().into())
    }

    /// Returns the settings for opening the object store.
    pub fn store_config(&self) -> StoreConfig {
        let Self { filesystem: Filesystem { chunks_directory }, s3, gcs, azure, prefix, .. } = self.clone();
        let mut config = StoreConfig { prefix, storage_class: self.class(), ..StoreConfig::default() };

        match self.configured_buckets().first() {
            Some(&"s3") => config.s3 = Some(s3),
            Some(&"gcs") => config.gcs = Some(gcs),
            Some(_) => config.azure = Some(azure),
            None => config.filesystem = Some(FilesystemConfig { directory: chunks_directory }),
        }
        config
    }

    /// Returns the URL or path of the tables, including the prefix.
    pub fn location(&self) -> String {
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

skald_config::with_defaults! {
    /// The `runtime_config` section: per-tenant overrides that are reloaded at runtime.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct RuntimeConfig {
        /// Comma-separated files of [per-tenant overrides](limits.md#per-tenant-limits), as `overrides: {tenant: {limit:
        /// value}}`. Later files take precedence.
        pub file: String = String::new(),
        /// A file with the site's own [known failures](analyses.md#known-failures) of runs. Skald only.
        pub known_failures_file: String = String::new(),
        /// Reload interval. If a file is invalid, Skald logs an error and keeps the last valid one.
        #[serde(with = "skald_config::units::duration")]
        pub period: Duration = Duration::from_secs(10),
    }
}

impl RuntimeConfig {
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        // Loki 4.0 can mark a file as optional. Skald still requires it, because it may hold a tenant's retention.
        let paths = self.file.split(',').filter_map(|entry| entry.split(";optional-").next());
        paths.map(str::trim).filter(|path| !path.is_empty()).map(PathBuf::from).collect()
    }
}

/// The `distributor` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DistributorSection {
    /// Maximum size of a push body as sent. Larger pushes fail with 413.
    #[serde(with = "skald_config::units::bytes")]
    pub max_recv_msg_size: usize,
    /// Maximum size of a push body after decompression.
    #[serde(with = "skald_config::units::bytes")]
    pub max_decompressed_size: usize,
    /// Memory budget for in-flight pushes, including their decompressed and decoded bodies. When it is exhausted,
    /// pushes wait and then fail with 429. A quarter is reserved for small pushes, so a push that needs more than three
    /// quarters fails with 413.
    #[serde(with = "skald_config::units::bytes")]
    pub max_inflight_bytes: usize,
    /// How long a push waits for this budget.
    #[serde(with = "skald_config::units::duration")]
    pub inflight_wait: Duration,
    /// Size of the cache of parsed label sets. A larger cache saves CPU when there are many streams.
    #[serde(with = "skald_config::units::bytes")]
    pub stream_cache_bytes: usize,
    /// Delay before a hedged push. If a stream's quorum still depends on a slow replica after this time, its entries
    /// are also sent to the next ingester on the ring.
    ///
    /// Only for tests.
    #[serde(with = "skald_config::units::duration")]
    pub hedge_after: Duration,
    /// Enable [write-through](failures.md#write-through): without a write quorum, an ingester commits the push to the
    /// table before it is acknowledged. If `false`, such pushes fail with 503.
    pub write_through: bool,
    /// Memory budget for acknowledged pushes that are still being sent to their remaining replicas. When it is
    /// exhausted, pushes wait for all replicas before they are acknowledged.
    #[serde(with = "skald_config::units::bytes")]
    pub max_background_bytes: usize,
}

impl Default for DistributorSection {
    fn default() -> Self {
        let distributor = skald_distributor::Config::default();
        let api = skald_api::Config::default();

        Self {
            max_recv_msg_size: api.max_recv_msg_size,
            max_decompressed_size: api.max_decompressed_size,
            max_inflight_bytes: api.max_inflight_bytes,
            inflight_wait: api.inflight_wait,
            stream_cache_bytes: distributor.stream_cache_bytes,
            hedge_after: distributor.hedge_after,
            write_through: distributor.write_through,
            max_background_bytes: distributor.max_background_bytes,
        }
    }
}

/// The `querier` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuerierSection {
    /// Maximum concurrent scans. 0 uses the number of cores.
    pub max_concurrent: usize,
    /// Allow queries across several tenants: `X-Scope-OrgID: a|b`.
    pub multi_tenant_queries_enabled: bool,
    /// Allow a request to lower its own limits with the header `X-Loki-Query-Limits`.
    pub per_request_limits_enabled: bool,
    /// Size of the cache for block footers, line indexes and rollups.
    #[serde(with = "skald_config::units::bytes")]
    pub block_cache_bytes: u64,
    /// Memory budget for compressed block data fetched by running scans.
    #[serde(with = "skald_config::units::bytes")]
    pub max_fetch_bytes: u64,
    /// Memory budget for all other query data: partial aggregates, matching entries and responses. When it is
    /// exhausted, queries wait and then fail with 429.
    #[serde(with = "skald_config::units::bytes")]
    pub query_memory_budget: u64,
    /// Maximum part of this budget that one query can use in each role (query frontend, querier, ingester). A query
    /// that needs more fails with 400.
    #[serde(with = "skald_config::units::bytes")]
    pub max_query_memory: u64,
    /// How long a query waits for this budget.
    #[serde(with = "skald_config::units::duration")]
    pub query_memory_wait: Duration,
    /// Maximum memory for all regular expressions of a query. It also limits the time to parse their character classes:
    /// by default, to about 60 case-insensitive classes that span all of Unicode.
    #[serde(with = "skald_config::units::bytes")]
    pub query_expression_bytes: u64,
    /// Maximum bytes that a query's pipeline can produce per entry, including labels, lines and intermediate template
    /// values. Long lines get a higher limit.
    #[serde(with = "skald_config::units::bytes")]
    pub query_entry_bytes: u64,
    /// Maximum template evaluation steps per entry.
    pub query_entry_steps: u64,
    /// Maximum duration of a live tail.
    #[serde(with = "skald_config::units::duration")]
    pub tail_max_duration: Duration,
    /// Buffer size for entries that a live tail delays because of `delay_for`. When it is full, entries are sent early.
    #[serde(with = "skald_config::units::bytes")]
    pub tail_buffer_bytes: u64,
}

impl Default for QuerierSection {
    fn default() -> Self {
        let querier = skald_querier::Config::default();
        let frontend = skald_query_frontend::Config::default();
        let memory = QueryMemoryConfig::default();

        Self {
            max_concurrent: querier.max_concurrent,
            multi_tenant_queries_enabled: false,
            per_request_limits_enabled: false,
            block_cache_bytes: querier.block_cache_bytes,
            max_fetch_bytes: querier.max_fetch_bytes,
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
    /// Returns the configuration of the querier.
    pub fn into_config(self, query_range: &QueryRangeSection) -> skald_querier::Config {
        let Self { max_concurrent, block_cache_bytes, max_fetch_bytes, .. } = self;
        let results_cache_bytes = query_range.results_cache_bytes();
        skald_querier::Config { max_concurrent, block_cache_bytes, max_fetch_bytes, results_cache_bytes }
    }

    /// Returns the settings of the query memory budget, which all roles share.
    pub fn query_memory(&self) -> QueryMemoryConfig {
        QueryMemoryConfig {
            budget: self.query_memory_budget,
            max_query_bytes: self.max_query_memory,
            wait: self.query_memory_wait,
            bounds: QueryBounds {
                expression_bytes: self.query_expression_bytes as usize,
                entry_bytes: self.query_entry_bytes as usize,
                entry_steps: self.query_entry_steps,
                // A table of line shapes, from which patterns are built, gets a quarter of a query's memory. The query
                // frontend holds it twice, and also needs room for other tables and for sample lines.
                shape_table_bytes: (self.max_query_memory.min(self.query_memory_budget) / 4) as usize,
            },
        }
    }
}

/// The `lbac` section: label-based access control.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LbacSection {
    /// Enforce the header [`X-Prom-Label-Policy`](access.md#policies-from-a-gateway). If `false`, reads with the header
    /// are refused. The selectors of accounts apply regardless.
    pub enabled: bool,
}

skald_config::with_defaults! {
    /// The `pattern_ingester` section. Patterns are mined at query time, so Skald has no such component.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct PatternSection {
        /// Show the patterns tab in Grafana Logs Drilldown. Loki defaults to `false`.
        pub enabled: bool = true,
    }
}

skald_config::with_defaults! {
    /// The `query_range` section.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct QueryRangeSection {
        /// Enable the results cache, including the [aggregates that it stores](slow-queries.md#repeated-queries) in the bucket. Loki defaults to `false`.
        pub cache_results: bool = true,
        /// The cache of query results.
        pub results_cache: ResultsCacheSection = ResultsCacheSection::default(),
    }
}

/// The `query_range.results_cache` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResultsCacheSection {
    pub cache: CacheSection,
}

/// The `query_range.results_cache.cache` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheSection {
    pub embedded_cache: EmbeddedCache,
}

skald_config::with_defaults! {
    /// The in-memory results cache.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct EmbeddedCache {
        /// Setting this to `false` also disables the results cache.
        pub enabled: bool = true,
        /// Cache size in MB, in each querier and each query frontend.
        pub max_size_mb: u64 = skald_querier::Config::default().results_cache_bytes >> 20,
    }
}

impl QueryRangeSection {
    /// Returns the size of the results cache, or 0 if it is disabled.
    pub fn results_cache_bytes(&self) -> u64 {
        let EmbeddedCache { enabled, max_size_mb } = self.results_cache.cache.embedded_cache;
        if self.cache_results && enabled { max_size_mb.saturating_mul(1 << 20) } else { 0 }
    }
}

skald_config::with_defaults! {
    /// The `storage_config` section.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct StorageSection {
        /// Hedged requests for slow object store reads.
        pub hedging: HedgingConfig = HedgingConfig::default(),
        /// Maximum concurrent block range requests per querier.
        pub max_parallel_get_chunk: usize = 150,
    }
}

/// The `chunk_store_config` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChunkStoreSection {
    /// The caches for reads from a bucket.
    pub chunk_cache_config: ChunkCacheSection,
}

/// The `chunk_store_config.chunk_cache_config` section: the querier's caches for block data read from a
/// bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChunkCacheSection {
    pub embedded_cache: PageCache,
    pub disk_cache: DiskCache,
}

skald_config::with_defaults! {
    /// The `chunk_store_config.chunk_cache_config.embedded_cache` section.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct PageCache {
        /// Enable the in-memory cache.
        pub enabled: bool = true,
        /// Size of the in-memory cache, in MB.
        pub max_size_mb: u64 = 100,
        /// Idle time after which cached data is evicted from memory.
        #[serde(with = "skald_config::units::duration")]
        pub ttl: Duration = Duration::from_secs(3600),
    }
}

skald_config::with_defaults! {
    /// The `chunk_store_config.chunk_cache_config.disk_cache` section.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct DiskCache {
        /// Enable the disk cache, which persists across restarts. Only one process can use a directory at a time; others
        /// run without a disk cache.
        pub enabled: bool = true,
        /// Directory of the disk cache. It is safe to delete while Skald is stopped.
        ///
        /// Default: `cache` under `path_prefix`.
        pub directory: PathBuf = PathBuf::new(),
        /// Maximum size of the disk cache. The cache stays smaller if free disk space would fall below 10% or 4 GB.
        #[serde(with = "skald_config::units::bytes")]
        pub max_size: u64 = 2 << 30,
    }
}

impl ChunkCacheSection {
    pub fn bucket_read_config(&self, storage: &StorageSection) -> BucketReadConfig {
        let Self { embedded_cache: memory, disk_cache: disk } = self;
        BucketReadConfig {
            max_requests: storage.max_parallel_get_chunk,
            memory_bytes: if memory.enabled { memory.max_size_mb.saturating_mul(1 << 20) } else { 0 },
            max_idle: memory.ttl,
            disk: disk
                .enabled
                .then(|| DiskCacheOptions { directory: disk.directory.clone(), max_bytes: disk.max_size }),
        }
    }
}

/// The `compactor` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CompactorSection {
    /// Compaction and vacuum settings.
    #[serde(flatten, deserialize_with = "skald_config::yaml::flattened")]
    pub compaction: skald_compactor::Config,
    /// Retention and delete request settings.
    #[serde(flatten, deserialize_with = "skald_config::yaml::flattened")]
    pub removal: skald_removal::Config,
    /// Second store that receives expired entries, with the keys of `common.storage`; see
    /// [Archiving](archive.md).
    ///
    /// Default: no archive.
    pub archive: Storage,
}

impl CompactorSection {
    /// Returns the archive storage, if one is configured.
    pub fn archive(&self) -> Option<&Storage> {
        self.archive.is_configured().then_some(&self.archive)
    }
}

/// The `ruler_storage` section. By default, rules are stored in the same store as the tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RulerStorage {
    /// Rule files in a directory.
    pub local: RuleFiles,
    /// Separate store for rules, with the keys of `common.storage`. `type` may also be `local`, and Loki's key
    /// `backend` is an alias for it.
    ///
    /// Default: no separate store.
    #[serde(flatten, deserialize_with = "skald_config::yaml::flattened")]
    pub(crate) bucket: Storage,
}

/// The `ruler_storage.local` section: read-only rule files that are managed externally.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleFiles {
    /// Directory with one subdirectory per tenant and one file per namespace. These rules are read-only in the API.
    pub directory: PathBuf,
}

impl RulerStorage {
    /// Returns the directory of the rule files, if one is configured.
    pub fn local_directory(&self) -> Option<&Path> {
        let directory = &self.local.directory;
        if directory.is_empty() { None } else { Some(directory) }
    }

    /// Returns the dedicated rule store, if one is configured.
    pub fn bucket(&self) -> Option<&Storage> {
        self.bucket.is_configured().then_some(&self.bucket)
    }

    /// Checks that the settings name one valid store.
    ///
    /// # Errors
    /// Fails if they do not.
    pub fn validate(&self) -> Result<()> {
        match (self.local_directory(), self.bucket.kind.as_str()) {
            (Some(_), "" | "local") => Ok(()),
            (None, "local") => bail!("ruler_storage.local.directory is not set"),
            (Some(_), kind) => {
                bail!("ruler_storage.type is {kind}, but ruler_storage.local.directory is set")
            }
            (None, "filesystem") if self.bucket().is_none() => {
                bail!("ruler_storage.filesystem.chunks_directory is not set")
            }
            (None, _) => self.bucket.validate("ruler_storage"),
        }
    }
}

/// The `frontend` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FrontendSection {
    /// Compress responses with gzip if the client accepts it.
    pub compress_responses: bool,
    /// Size of the cache for label, series and volume results. A cached result is valid for one table version.
    #[serde(with = "skald_config::units::bytes")]
    pub metadata_cache_bytes: u64,
    /// Maximum wait for an ingester whose response a query does not require. Once enough ingesters have responded, the
    /// query waits for the rest as long again as those took, and at least 500 ms.
    ///
    /// Only for tests.
    #[serde(with = "skald_config::units::duration")]
    pub ingester_timeout: Duration,
    /// Maximum queued tasks per tenant. Beyond it, queries fail with 429.
    pub max_outstanding_per_tenant: usize,
}

impl Default for FrontendSection {
    fn default() -> Self {
        let frontend = skald_query_frontend::Config::default();
        Self {
            compress_responses: true,
            metadata_cache_bytes: frontend.metadata_cache_bytes,
            ingester_timeout: frontend.ingester_timeout,
            max_outstanding_per_tenant: frontend.max_outstanding_per_tenant,
        }
    }
}
