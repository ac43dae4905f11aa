//! Layered configuration. In increasing precedence: defaults, the file, environment variables, flags.
//!
//! Settings that exist in Loki use Loki's keys, and a Loki configuration file keeps its meaning. Loki keys
//! and flags that Skald ignores are reported once, grouped by reason. Unknown keys are an error. Each crate
//! defines its own `Config`; this module composes them.

mod adjust;
mod file;
mod flags;
mod ignored;
mod keys;
mod layer;
mod limits;
mod load;
mod loki_file;
mod memory;
mod overrides;
mod precedence;
mod rule_storage;
mod s3_url;
mod sections;
mod sources;
mod storage;
mod storage_class;
pub mod target;
#[cfg(test)]
mod tests;
mod validate;
mod warnings;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use flags::is_known as is_flag;
pub use ignored::{IgnoredSetting, IgnoredSummary, UnsupportedSetting};
pub use limits::LimitsSection;
pub use memory::cgroup_limit;
pub use overrides::{LimitsView, Overrides};
pub use sections::{
    ChunkStoreSection, Common, CompactorSection, DistributorSection, FrontendSection, IngesterClientSection,
    LbacSection, OtlpPort, PatternSection, QuerierSection, QueryRangeSection, RulerStorage, RuntimeConfig,
    Server, Storage, StorageSection,
};
pub use sources::{Flag, Sources};

/// Names of the TLS sections, for error messages.
pub const HTTP_TLS: &str = "server.http_tls_config";
/// See [`HTTP_TLS`].
pub const GRPC_TLS: &str = "server.grpc_tls_config";
/// See [`HTTP_TLS`].
pub const CLIENT_TLS: &str = "ingester_client.grpc_client_config";

skald_config::with_defaults! {
    /// The root of the configuration.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Config {
        /// Roles that this process runs.
        pub target: String = "all".into(),
        /// Require the tenant header `X-Scope-OrgID` on every request. Loki defaults to `true`; Skald's default lets it run
        /// without a configuration file.
        pub auth_enabled: bool = false,
        /// Tenant of all requests when `auth_enabled` is `false`.
        pub no_auth_tenant: String = "fake".into(),
        /// Users and their permissions.
        pub auth: skald_auth::AuthConfig = Default::default(),
        /// The audit log.
        pub audit: skald_auth::audit::AuditConfig = Default::default(),
        /// Label policies from a proxy.
        pub lbac: LbacSection = Default::default(),
        /// Listeners, TLS and logging.
        pub server: Server = Default::default(),
        /// Storage, paths and replication.
        pub common: Common = Default::default(),
        /// Gossip between the members of a cluster.
        pub memberlist: skald_cluster::MemberlistConfig = Default::default(),
        /// The default limits of all tenants.
        pub limits_config: LimitsSection = Default::default(),
        /// The file of limits for single tenants.
        pub runtime_config: RuntimeConfig = Default::default(),
        /// The distributor role.
        pub distributor: DistributorSection = Default::default(),
        /// The ingester role.
        pub ingester: skald_ingester::Config = default_ingester(),
        /// The gRPC client for all peers.
        pub ingester_client: IngesterClientSection = Default::default(),
        /// Loki's API for patterns.
        pub pattern_ingester: PatternSection = Default::default(),
        /// The querier role.
        pub querier: QuerierSection = Default::default(),
        /// The results cache.
        pub query_range: QueryRangeSection = Default::default(),
        /// Requests to the object store.
        pub storage_config: StorageSection = Default::default(),
        /// The caches of blocks.
        pub chunk_store_config: ChunkStoreSection = Default::default(),
        /// The query frontend role.
        pub frontend: FrontendSection = Default::default(),
        /// The compactor role, with retention and deletes.
        pub compactor: CompactorSection = Default::default(),
        /// The ruler role.
        pub ruler: skald_ruler::Config = Default::default(),
        /// Where rules are stored.
        pub ruler_storage: RulerStorage = Default::default(),
        /// Commits to the Delta tables.
        pub table: skald_storage::table::CatalogConfig = Default::default(),
        /// The export of traces.
        pub tracing: skald_runtime::telemetry::TracingConfig = Default::default(),
    }
}

/// A loaded configuration, with details about its sources.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The settings.
    pub config: Config,
    /// Loki keys, variables and flags that were set but have no effect in Skald.
    pub ignored: Vec<IgnoredSetting>,
    /// Probable mistakes, each with its remedy.
    pub warnings: Vec<String>,
    /// The file that was read.
    pub file: Option<PathBuf>,
    /// The configured or detected memory limit, in bytes.
    pub memory_limit: Option<u64>,
}

impl Config {
    /// Returns the configuration as YAML, with secrets redacted.
    pub fn to_yaml(&self) -> String {
        tree_to_yaml(&to_tree(self))
    }

    /// Returns the keys that differ from the defaults as YAML.
    pub fn diff_to_yaml(&self) -> String {
        tree_to_yaml(&self.diff())
    }

    /// Returns the keys that differ from the defaults as `key=value` pairs, separated by commas, for the log.
    pub fn diff_to_line(&self) -> String {
        let mut pairs = Vec::new();
        collect_pairs(&self.diff(), "", &mut pairs);
        pairs.join(", ")
    }

    fn diff(&self) -> Value {
        let mut defaults = Config::default();
        defaults.derive_defaults();
        let changed = difference(&to_tree(self), &to_tree(&defaults));
        changed.unwrap_or_else(|| Value::Object(serde_json::Map::new()))
    }

    /// Returns `true` if this process is part of a cluster: either it lists members to join (the first
    /// process may list itself), or it runs only some roles and sets any `memberlist` key.
    pub fn is_clustered(&self) -> bool {
        !self.memberlist.join_members.is_empty()
            || (self.memberlist != skald_cluster::MemberlistConfig::default()
                && !target::is_all(&self.target))
    }

    /// Returns `true` if requests act for tenants, whose users are not the operators of the server.
    pub fn is_multi_tenant(&self) -> bool {
        self.auth_enabled || self.auth.is_enabled()
    }

    /// Fills in defaults that depend on other keys: paths under `common.path_prefix`, the replication factor
    /// (3 in a cluster), and S3 credentials from the endpoint URL.
    pub fn derive_defaults(&mut self) {
        if self.common.replication_factor == 0 {
            self.common.replication_factor = if self.is_clustered() { 3 } else { 1 };
        }
        self.limits_config.audit_retention = self.audit.retention_period;

        let prefix = &self.common.path_prefix;
        for (dir, name) in [
            (&mut self.ingester.wal.dir, "wal"),
            (&mut self.ruler.wal.dir, "ruler-wal"),
            (&mut self.chunk_store_config.chunk_cache_config.disk_cache.directory, "cache"),
            (&mut self.common.storage.filesystem.chunks_directory, "tables"),
        ] {
            if dir.is_empty() {
                *dir = prefix.join(name);
            }
        }

        for storage in [&mut self.common.storage, &mut self.ruler_storage.bucket, &mut self.compactor.archive]
        {
            s3_url::extract_credentials(&mut storage.s3);
            if storage.storage_class.is_empty() && !storage.s3.bucketnames.is_empty() {
                storage.storage_class = std::mem::take(&mut storage.s3.storage_class);
            }
            if let Ok(account) = storage.azure.account().map(str::to_owned) {
                storage.azure.account_name = account;
            }
        }
    }
}

fn default_ingester() -> skald_ingester::Config {
    let mut ingester = skald_ingester::Config::default();
    // Empty means unset: `derive_defaults` derives the path from `common.path_prefix`.
    ingester.wal.dir = PathBuf::new();
    ingester
}

/// Serializes the configuration to a JSON tree that contains every key. Secrets are redacted, so only the tree
/// of the defaults can be read back.
fn to_tree(config: &Config) -> Value {
    serde_json::to_value(config).expect("configuration serializes to JSON")
}

fn tree_to_yaml(tree: &Value) -> String {
    skald_config::yaml::to_string(tree).expect("JSON serializes to YAML")
}

fn collect_pairs(tree: &Value, parent: &str, out: &mut Vec<String>) {
    match tree {
        Value::Object(map) => {
            for (key, value) in map {
                collect_pairs(value, &keys::child_path(parent, key), out);
            }
        }
        Value::String(text) => out.push(format!("{parent}={text}")),
        other => out.push(format!("{parent}={other}")),
    }
}

/// Returns the parts of `value` that differ from `base`.
fn difference(value: &Value, base: &Value) -> Option<Value> {
    let (Value::Object(value_map), Value::Object(base_map)) = (value, base) else {
        return (value != base).then(|| value.clone());
    };

    let mut changed = serde_json::Map::new();
    for (key, value) in value_map {
        if let Some(change) = difference(value, base_map.get(key).unwrap_or(&Value::Null)) {
            changed.insert(key.clone(), change);
        }
    }
    (!changed.is_empty()).then_some(Value::Object(changed))
}
