//! The sections of the configuration that belong to no crate, or whose keys Loki spreads differently.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::QueryBounds;
use skald_rpc::memory::QueryMemoryConfig;
use skald_runtime::telemetry::Format;
use skald_runtime::tls::{ClientTlsConfig, MinVersion, ServerTlsConfig, TlsPolicy};
use skald_storage::reader::BucketReadConfig;
use skald_storage::store::{AzureConfig, FilesystemConfig, GcsConfig, HedgingConfig, S3Config, StoreConfig};

/// `server`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Server {
    /// The address that HTTP listens on. The default is loopback; `0.0.0.0` means every interface.
    pub(crate) http_listen_address: String,
    pub(crate) http_listen_port: u16,
    /// The beginning of every path, for a proxy that does not cut it off.
    pub(crate) http_path_prefix: String,
    /// The names of this server, beside addresses and names without a dot. They count if only programs on this machine can
    /// reach it and nobody needs credentials.
    pub(crate) http_allowed_hosts: Vec<String>,
    /// The origins of web pages elsewhere that may ask through a browser; `*` stands for all.
    pub(crate) http_allowed_origins: Vec<String>,
    /// Shows the page for people at `/`, if this process answers queries.
    pub(crate) page_enabled: bool,
    /// Most HTTP connections at a time; 0 means no limit but that of open files.
    pub(crate) http_listen_conn_limit: usize,
    /// The longest time for the first request of a connection, and for which a client may be late with sending a body or
    /// taking an answer.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) http_server_read_timeout: Duration,
    /// The longest time that a connection may be idle between requests.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) http_server_idle_timeout: Duration,
    /// Most memory of the forms of requests that are no pushes.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) form_bytes_max: usize,
    /// Most memory of the heads of open requests.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) head_bytes_max: usize,
    /// Most memory of answers that clients have not taken yet.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) answer_bytes_max: usize,
    /// The address that gRPC listens on, if this process is part of a cluster.
    pub(crate) grpc_listen_address: String,
    pub(crate) grpc_listen_port: u16,
    pub(crate) grpc_listen_conn_limit: usize,
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) grpc_server_max_recv_msg_size: usize,
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) grpc_server_max_send_msg_size: usize,
    /// Most calls at a time on one connection; 0 means no limit.
    pub(crate) grpc_server_max_concurrent_streams: u32,
    /// The certificates of the HTTP server; without any it speaks plain HTTP.
    pub(crate) http_tls_config: ServerTlsConfig,
    /// The certificates of the gRPC server.
    pub(crate) grpc_tls_config: ServerTlsConfig,
    /// `VersionTLS12` or `VersionTLS13`.
    pub(crate) tls_min_version: MinVersion,
    /// The ciphers of TLS 1.2 by Go's names, separated by commas. All ciphers are allowed if this is empty.
    pub(crate) tls_cipher_suites: String,
    /// The time between looks for changed files of certificates, also of those for calls to other processes.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) tls_reload_period: Duration,
    /// The longest time that open requests may take at shutdown.
    #[serde(with = "skald_runtime::units::duration")]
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
            page_enabled: true,
            http_listen_conn_limit: 10_000,
            http_server_read_timeout: Duration::from_secs(30),
            http_server_idle_timeout: Duration::from_secs(120),
            form_bytes_max: skald_api::Config::default().form_bytes_max,
            head_bytes_max: 32 << 20,
            answer_bytes_max: 64 << 20,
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

/// `ingester_client`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct IngesterClientSection {
    /// The longest times that calls to ingesters and queriers in other processes may take.
    #[serde(flatten)]
    pub(crate) calls: skald_rpc::grpc::ClientConfig,
    /// TLS of all calls to other processes of Skald, whatever their role. Loki has such a section for each role.
    pub(crate) grpc_client_config: ClientTlsConfig,
}

/// `common`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Common {
    /// The folder of this process for its own files, such as the write-ahead log. The tables lie there too, unless `storage`
    /// names another place.
    pub(crate) path_prefix: PathBuf,
    /// The number of ingesters that shall have each entry; 0 means 3 in a cluster and 1 in one process.
    pub(crate) replication_factor: usize,
    /// The address at which other processes reach this one. If it is empty, Skald finds it out; see `memberlist`.
    pub(crate) instance_addr: String,
    pub(crate) storage: Storage,
    /// Starts even if `storage` has changed and the previous location holds data that the new one lacks.
    pub(crate) abandon_previous_storage: bool,
    /// The `memberlist.node_name` of the member that initializes an empty store with the tables of its previous directory. The
    /// other members wait for it.
    pub(crate) bootstrap_member: String,
    /// Bytes of memory from which the default budgets are derived; 0 means the limit of the cgroup, which only lowers them.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) memory_limit: u64,
    /// The store of Loki's own data, if the file is Loki's and the tables were given a location apart from it.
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

/// `common.storage` and `compactor.archive`: the bucket that is named, or else the local directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Storage {
    /// The kind of store that is meant: `s3`, `gcs`, `azure` or `filesystem`. If it is set, another one is an error.
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) filesystem: Filesystem,
    pub(crate) s3: S3Config,
    pub(crate) gcs: GcsConfig,
    pub(crate) azure: AzureConfig,
    /// The beginning of all names in the store.
    pub(crate) prefix: String,
}

/// `common.storage.filesystem` and `compactor.archive.filesystem`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Filesystem {
    /// The folder of the tables, with a folder for each tenant. If it is empty, it is `tables` below `common.path_prefix`.
    pub(crate) chunks_directory: PathBuf,
}

impl Storage {
    /// Returns the names of the buckets that are configured.
    fn named(&self) -> Vec<&'static str> {
        [("s3", &self.s3.bucketnames), ("gcs", &self.gcs.bucket_name), ("azure", &self.azure.container_name)]
            .into_iter()
            .filter(|(_, name)| !name.is_empty())
            .map(|(section, _)| section)
            .collect()
    }

    /// Returns true if a bucket or a directory is configured.
    pub(super) fn is_named(&self) -> bool {
        !self.filesystem.chunks_directory.as_os_str().is_empty() || !self.named().is_empty()
    }

    pub(crate) fn validate(&self, key: &str) -> Result<(), String> {
        let named = self.named();
        if named.len() > 1 {
            return Err(format!(
                "{key} names more than one place for the tables ({}); Skald keeps them in one",
                named.join(", ")
            ));
        }
        if self.s3.bucketnames.contains(',') {
            return Err(format!(
                "{key}.s3.bucketnames is {:?}; Skald keeps tables in one bucket",
                self.s3.bucketnames
            ));
        }
        if !self.azure.container_name.is_empty() && self.azure.account_name.is_empty() {
            return Err(format!("{key}.azure.account_name is not set"));
        }
        // A bucket whose name is missing must not become a local directory in silence.
        match (self.kind.as_str(), named.first()) {
            ("", _) | ("filesystem", None) => {}
            (kind, Some(named)) if kind == *named => {}
            (kind @ ("s3" | "gcs" | "azure" | "filesystem"), found) => {
                return Err(format!(
                    "{key} should be {kind} ({key}.type or schema_config.configs.object_store), but {}",
                    found.map_or_else(
                        || "no bucket is named".to_owned(),
                        |found| format!("names a bucket of {found}")
                    )
                ));
            }
            (kind, _) => return Err(format!("{key}.type is {kind:?}; it is s3, gcs, azure or filesystem")),
        }
        Ok(())
    }

    /// Returns the settings of a local directory.
    pub(crate) fn from_directory(chunks_directory: PathBuf) -> Self {
        Self { filesystem: Filesystem { chunks_directory }, ..Self::default() }
    }

    /// Returns the directory of the tables, including the prefix; `None` for a bucket.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        self.named().is_empty().then(|| self.place().into())
    }

    /// Returns the configured store.
    pub(crate) fn store(&self) -> StoreConfig {
        let Self { kind: _, filesystem: Filesystem { chunks_directory }, s3, gcs, azure, prefix } =
            self.clone();
        let named = self.named();
        let only = |section| named.first() == Some(&section);
        let filesystem = named.is_empty().then_some(FilesystemConfig { directory: chunks_directory });
        StoreConfig {
            filesystem,
            s3: only("s3").then_some(s3),
            gcs: only("gcs").then_some(gcs),
            azure: only("azure").then_some(azure),
            prefix,
            hedging: HedgingConfig::default(),
            faults: None,
            read_only: false,
        }
    }

    /// Returns the place of the tables, for the log.
    pub(crate) fn place(&self) -> String {
        let store = match self.named().first() {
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

/// `runtime_config`: limits of single tenants, read again while the process runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuntimeConfig {
    /// Files with `overrides: {tenant: {limit: value}}`, separated by commas; later ones win.
    pub(crate) file: String,
    /// The time between readings of the files. A shorter time applies changes sooner.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) period: Duration,
}

impl Default for RuntimeConfig {
    fn default() -> Self {
        Self { file: String::new(), period: Duration::from_secs(10) }
    }
}

/// `distributor`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DistributorSection {
    /// Longest body of a push as it comes over the wire.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) max_recv_msg_size: usize,
    /// Longest body of a push after decompression.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) max_decompressed_size: usize,
    /// Most memory of pushes on their way over all requests, decoded bodies included.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) inflight_bytes_max: usize,
    /// The time that a push waits for this memory before it is refused.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) inflight_wait: Duration,
    /// Most bytes of label texts whose parsed form is remembered.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) stream_cache_bytes: usize,
    /// The time that a replica may take before the next ingester on the ring is sent its part.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) spare_after: Duration,
    /// Lets an ingester write a push to the table at once if no quorum can be had.
    pub(crate) write_through: bool,
    /// Most bytes of pushes that were answered and are still on their way to their last replica.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) background_bytes_max: usize,
}

impl Default for DistributorSection {
    fn default() -> Self {
        let skald_distributor::Config {
            stream_cache_bytes,
            spare_after,
            write_through,
            background_bytes_max,
        } = skald_distributor::Config::default();
        let api = skald_api::Config::default();
        Self {
            max_recv_msg_size: api.max_recv_msg_size,
            max_decompressed_size: api.max_decompressed_size,
            inflight_bytes_max: api.inflight_bytes_max,
            inflight_wait: api.inflight_wait,
            stream_cache_bytes,
            spare_after,
            write_through,
            background_bytes_max,
        }
    }
}

/// `querier`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QuerierSection {
    /// Most scans at a time; 0 means one per core.
    pub(crate) max_concurrent: usize,
    /// Allows queries over several tenants, named as `a
    /// b`.
    pub(crate) multi_tenant_queries_enabled: bool,
    /// Allows requests to tighten the limits of their query by the header `X-Loki-Query-Limits`.
    pub(crate) per_request_limits_enabled: bool,
    /// Bytes of block ends (page tables, stream indexes, line indexes) that are cached.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) block_cache_bytes: u64,
    /// Compressed bytes of blocks that may be in memory for scans at a time.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) fetch_bytes_max: u64,
    /// Memory for everything else that the queries of this process hold: states of aggregations, entries, answers.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) query_memory_budget: u64,
    /// The part of this memory that one query may hold in each of the services that work on it.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) query_memory_max: u64,
    /// The time that a query waits for this memory before it is refused.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) query_memory_wait: Duration,
    /// Most memory that all regular expressions of a query take.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) query_expression_bytes: u64,
    /// Most bytes that the stages of a query make of one entry: labels, lines, and what templates compute on the way.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) query_entry_bytes: u64,
    /// Most steps that the templates of a query take for one entry.
    pub(crate) query_entry_steps: u64,
    /// The longest duration of a live tail.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) tail_max_duration: Duration,
    /// Most bytes of entries that a live tail with `delay_for` holds back.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) tail_buffer_bytes: u64,
}

impl Default for QuerierSection {
    fn default() -> Self {
        let skald_querier::Config {
            max_concurrent,
            block_cache_bytes,
            fetch_bytes_max,
            results_cache_bytes: _,
        } = skald_querier::Config::default();
        let frontend = skald_frontend::Config::default();
        let memory = QueryMemoryConfig::default();
        Self {
            max_concurrent,
            multi_tenant_queries_enabled: false,
            per_request_limits_enabled: false,
            block_cache_bytes,
            fetch_bytes_max,
            query_memory_budget: memory.budget,
            query_memory_max: memory.query_max,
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
    /// Returns the settings of the querier.
    pub(crate) fn config(self, query_range: &QueryRangeSection) -> skald_querier::Config {
        let QuerierSection {
            max_concurrent,
            multi_tenant_queries_enabled: _,
            per_request_limits_enabled: _,
            block_cache_bytes,
            fetch_bytes_max,
            query_memory_budget: _,
            query_memory_max: _,
            query_memory_wait: _,
            query_expression_bytes: _,
            query_entry_bytes: _,
            query_entry_steps: _,
            tail_max_duration: _,
            tail_buffer_bytes: _,
        } = self;
        let results_cache_bytes = query_range.results_cache_bytes();
        skald_querier::Config { max_concurrent, block_cache_bytes, fetch_bytes_max, results_cache_bytes }
    }

    /// Returns the settings of the memory that the queries of all roles share.
    pub(crate) fn query_memory(&self) -> QueryMemoryConfig {
        QueryMemoryConfig {
            budget: self.query_memory_budget,
            query_max: self.query_memory_max,
            wait: self.query_memory_wait,
            bounds: QueryBounds {
                expression_bytes: self.query_expression_bytes as usize,
                entry_bytes: self.query_entry_bytes as usize,
                entry_steps: self.query_entry_steps,
            },
        }
    }
}

/// `query_range`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueryRangeSection {
    /// Remembers results of metric queries.
    pub(crate) cache_results: bool,
    pub(crate) results_cache: ResultsCacheSection,
}

/// `query_range.results_cache`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResultsCacheSection {
    pub(crate) cache: CacheSection,
}

/// `query_range.results_cache.cache`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CacheSection {
    pub(crate) embedded_cache: EmbeddedCache,
}

/// A cache in the memory of this process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EmbeddedCache {
    pub(crate) enabled: bool,
    /// Most megabytes of it.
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

/// `storage_config`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StorageSection {
    /// Further requests for bytes of a bucket that are late.
    pub(crate) hedging: HedgingConfig,
    /// Most requests for parts of blocks at a time.
    pub(crate) max_parallel_get_chunk: usize,
}

impl Default for StorageSection {
    fn default() -> Self {
        Self { hedging: HedgingConfig::default(), max_parallel_get_chunk: 150 }
    }
}

/// `chunk_store_config`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChunkStoreSection {
    pub(crate) chunk_cache_config: ChunkCacheSection,
}

/// `chunk_store_config.chunk_cache_config`: the parts of blocks in a bucket that queriers keep.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChunkCacheSection {
    pub(crate) embedded_cache: PageMemory,
    pub(crate) disk_cache: DiskCache,
}

/// `chunk_store_config.chunk_cache_config.embedded_cache`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PageMemory {
    /// Keeps pages in memory.
    pub(crate) enabled: bool,
    /// Most megabytes of them.
    pub(crate) max_size_mb: u64,
    /// The time after which a page goes that nobody has read.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) ttl: Duration,
}

impl Default for PageMemory {
    fn default() -> Self {
        Self { enabled: true, max_size_mb: 100, ttl: Duration::from_secs(3600) }
    }
}

/// `chunk_store_config.chunk_cache_config.disk_cache`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DiskCache {
    /// Keeps pages and ends of blocks on the local disk.
    pub(crate) enabled: bool,
    /// Their directory. If it is empty, it is `cache` below `common.path_prefix`.
    pub(crate) directory: PathBuf,
    /// Most bytes of them.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) max_size: u64,
}

impl Default for DiskCache {
    fn default() -> Self {
        Self { enabled: true, directory: PathBuf::new(), max_size: 2 << 30 }
    }
}

impl ChunkCacheSection {
    /// Returns the settings of reading from a bucket.
    pub(crate) fn bucket_reads(&self, storage: &StorageSection) -> BucketReadConfig {
        let Self { embedded_cache: memory, disk_cache: disk } = self;
        BucketReadConfig {
            requests_max: storage.max_parallel_get_chunk,
            memory_bytes: if memory.enabled { memory.max_size_mb.saturating_mul(1 << 20) } else { 0 },
            idle_max: memory.ttl,
            disk: disk.enabled.then(|| (disk.directory.clone(), disk.max_size)),
        }
    }
}

/// `compactor`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CompactorSection {
    /// The settings by which tables are merged and cleaned up.
    #[serde(flatten)]
    pub(crate) compaction: skald_compactor::Config,
    /// The settings by which entries are removed.
    #[serde(flatten)]
    pub(crate) removal: skald_removal::Config,
    /// The place that gets entries before they expire: tables in another store, with the keys of `common.storage`. Nothing
    /// is removed there.
    pub(crate) archive: Storage,
}

impl CompactorSection {
    /// Returns the place of the archive, if there is one.
    pub(crate) fn archive(&self) -> Option<&Storage> {
        self.archive.is_named().then_some(&self.archive)
    }
}

/// `ruler_storage`: the place of rules. If it names none, rules lie beside the tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RulerStorage {
    pub(crate) local: RuleFiles,
    /// A store of their own, with the keys of `common.storage`.
    #[serde(flatten)]
    bucket: Storage,
}

/// `ruler_storage.local`: rules in files that somebody else writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuleFiles {
    /// The directory, with a folder for each tenant.
    pub(crate) directory: PathBuf,
}

impl RulerStorage {
    /// Returns the directory of the files, if rules are in files.
    pub(crate) fn files(&self) -> Option<&Path> {
        Some(self.local.directory.as_path()).filter(|directory| !directory.as_os_str().is_empty())
    }

    /// Returns the store of the rules, if they have one of their own.
    pub(crate) fn bucket(&self) -> Option<&Storage> {
        self.bucket.is_named().then_some(&self.bucket)
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        match (self.files(), self.bucket.kind.as_str()) {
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

/// `frontend`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FrontendSection {
    /// Compresses answers with gzip if the client accepts that.
    pub(crate) compress_responses: bool,
    /// Most bytes of remembered answers to label and series requests.
    #[serde(with = "skald_runtime::units::bytes")]
    pub(crate) metadata_cache_bytes: u64,
    /// The time that an ingester may take to answer while the query can go on without it.
    #[serde(with = "skald_runtime::units::duration")]
    pub(crate) ingester_timeout: Duration,
    /// Tasks of queries that may wait for their turn, per tenant.
    pub(crate) max_outstanding_per_tenant: usize,
    /// Tasks that a querier gets from one frontend at a time.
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
