//! The configuration: defaults, then the file, then the environment, then flags.
//!
//! Keys are Loki's where Loki has the thing, and a file for Loki means what it means there. Loki's keys and flags without
//! effect in Skald are named once, by what the user loses; those that nobody knows are an error. Each crate owns its `Config`;
//! this module composes them.

mod expand;
mod flags;
mod keys;
mod layer;
mod limits;
mod loki_file;
mod memory;
mod overrides;
mod rule_storage;
mod s3_url;
mod secrets;
mod sections;
mod storage;
#[cfg(test)]
mod tests;
mod unused;
mod yaml;

use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skald_runtime::tls::TlsError;

pub(crate) use flags::is_known as is_flag;
use layer::Layer;
pub(crate) use limits::LimitsSection;
pub(crate) use memory::cgroup_limit;
pub(crate) use overrides::{LimitsView, Overrides};
pub(crate) use sections::{
    ChunkStoreSection, Common, CompactorSection, DistributorSection, FrontendSection, IngesterClientSection,
    QuerierSection, QueryRangeSection, RulerStorage, RuntimeConfig, Server, Storage, StorageSection,
};
pub(crate) use unused::{Losses, Unused};

use crate::node::target_roles;

/// The sections about TLS, as errors name them.
pub(crate) const HTTP_TLS: &str = "server.http_tls_config";
pub(crate) const GRPC_TLS: &str = "server.grpc_tls_config";
pub(crate) const CLIENT_TLS: &str = "ingester_client.grpc_client_config";

/// Returns the environment variables of the process.
#[expect(clippy::disallowed_methods, reason = "they are a layer of the configuration")]
pub(crate) fn environment() -> Vec<(String, String)> {
    std::env::vars().collect()
}

/// The whole configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Config {
    /// The roles of this process: `all`, or a list of roles with commas.
    pub(crate) target: String,
    /// Requires requests to name their tenant in `X-Scope-OrgID`. Loki's default is `true`; Skald's is `false`, so that
    /// everything works without a file.
    pub(crate) auth_enabled: bool,
    /// The tenant of all requests when `auth_enabled` is off.
    pub(crate) no_auth_tenant: String,
    /// The users and their rights.
    pub(crate) auth: skald_api::auth::AuthConfig,
    pub(crate) server: Server,
    pub(crate) common: Common,
    pub(crate) memberlist: skald_cluster::MemberlistConfig,
    pub(crate) limits_config: LimitsSection,
    pub(crate) runtime_config: RuntimeConfig,
    pub(crate) distributor: DistributorSection,
    pub(crate) ingester: skald_ingester::Config,
    pub(crate) ingester_client: IngesterClientSection,
    pub(crate) pattern_ingester: skald_ingester::patterns::Config,
    pub(crate) querier: QuerierSection,
    pub(crate) query_range: QueryRangeSection,
    pub(crate) storage_config: StorageSection,
    pub(crate) chunk_store_config: ChunkStoreSection,
    pub(crate) frontend: FrontendSection,
    pub(crate) compactor: CompactorSection,
    pub(crate) ruler: skald_ruler::Config,
    pub(crate) ruler_storage: RulerStorage,
    /// The settings of tables.
    pub(crate) table: skald_storage::table::CatalogConfig,
    pub(crate) tracing: skald_runtime::telemetry::TracingConfig,
}

impl Default for Config {
    fn default() -> Self {
        let mut ingester = skald_ingester::Config::default();
        // This path follows from `common.path_prefix` unless it is set.
        ingester.wal.dir = PathBuf::new();
        Self {
            target: "all".into(),
            auth_enabled: false,
            no_auth_tenant: "fake".into(),
            auth: skald_api::auth::AuthConfig::default(),
            server: Server::default(),
            common: Common::default(),
            memberlist: skald_cluster::MemberlistConfig::default(),
            limits_config: LimitsSection::default(),
            runtime_config: RuntimeConfig::default(),
            distributor: DistributorSection::default(),
            ingester,
            ingester_client: IngesterClientSection::default(),
            pattern_ingester: skald_ingester::patterns::Config::default(),
            querier: QuerierSection::default(),
            query_range: QueryRangeSection::default(),
            storage_config: StorageSection::default(),
            chunk_store_config: ChunkStoreSection::default(),
            frontend: FrontendSection::default(),
            compactor: CompactorSection::default(),
            ruler: skald_ruler::Config::default(),
            ruler_storage: RulerStorage::default(),
            table: skald_storage::table::CatalogConfig::default(),
            tracing: skald_runtime::telemetry::TracingConfig::default(),
        }
    }
}

/// The places that the configuration comes from.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// The files, of which only the first that exists is read. Without any, no file is read.
    pub(crate) files: Vec<PathBuf>,
    /// Replaces `${NAME}` and `${NAME:-default}` in the file from the environment.
    pub(crate) expand_env: bool,
    /// The environment variables. Those that begin with `SKALD_` set keys.
    pub(crate) environment: Vec<(String, String)>,
    /// The keys that the command line sets. They win over all others.
    pub(crate) flags: Vec<Flag>,
    /// The memory limit of the process's cgroup, in bytes.
    pub(crate) cgroup_limit: Option<u64>,
}

/// A flag that sets a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flag {
    /// The flag as typed, for errors.
    pub(crate) name: String,
    /// The key with dots, or `None` for a flag of Loki, whose name tells the key.
    pub(crate) key: Option<String>,
    /// The value as text.
    pub(crate) value: String,
}

/// A configuration, and notes about its origin.
#[derive(Debug)]
pub(crate) struct LoadedConfig {
    /// The configuration in effect.
    pub(crate) config: Config,
    /// The keys, variables and flags of Loki that were given and have no effect in Skald.
    pub(crate) unused: Vec<Unused>,
    /// The file that was read.
    pub(crate) file: Option<PathBuf>,
    /// The configured or detected memory limit, in bytes.
    pub(crate) memory_limit: Option<u64>,
}

/// The reason why there is no configuration. It names the file or the variable, and the key.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Error(pub(crate) String);

impl Config {
    /// Reads and combines `sources`.
    ///
    /// # Errors
    /// Fails if a file cannot be read, a key is unknown, a value has the wrong type or contradicts another.
    pub(crate) fn load(sources: &Sources) -> Result<LoadedConfig, Error> {
        Self::combine(sources).map_err(|Error(text)| match text.contains("${") && !sources.expand_env {
            true => Error(format!(
                "{text}\nVariables in the file are only replaced with the flag -config.expand-env=true"
            )),
            false => Error(text),
        })
    }

    fn combine(sources: &Sources) -> Result<LoadedConfig, Error> {
        let defaults = as_tree(&Config::default());
        let file = first_existing(&sources.files)?;
        let mut layers = vec![Layer::default_environment(&sources.environment, &defaults)?];
        if let Some(path) = &file {
            layers.push(Layer::file(path, sources.expand_env, &sources.environment, &defaults)?);
        }
        layers.push(Layer::environment(&sources.environment, &defaults)?);
        layers.push(Layer::flags(&sources.flags, &defaults)?);
        let is_overridden = |pointer| layers.iter().any(|(layer, _)| layer.overrides(pointer));
        let shares_loki_store =
            layers.iter().any(|(layer, _)| layer.names_loki_store) && !is_overridden(layer::PREFIX_POINTER);
        let uses_data_flag = sources.flags.iter().any(|flag| flag.name == "--data")
            && !is_overridden("/common/storage/filesystem/chunks_directory");
        let mut unused = Vec::new();
        let mut figment = Figment::from(Serialized::defaults(Config::default()));
        for (layer, without_effect) in &layers {
            figment = figment.merge(layer);
            unused.extend_from_slice(without_effect);
        }
        let extract = |figment: &Figment| figment.extract::<Config>().map_err(|e| Error(layer::explain(e)));
        let mut config = extract(&figment)?;
        let limit = match config.common.memory_limit {
            0 => sources.cgroup_limit.map(memory::Limit::Detected),
            bytes => Some(memory::Limit::Configured(bytes)),
        };
        if let Some(limit) = limit {
            let is_set = |key: &str| layers.iter().any(|(layer, _)| layer.sets(key));
            let budgets = memory::derive(limit, &target_roles(&config.target), &as_tree(&config), is_set);
            config = extract(&budgets.into_iter().fold(figment, |figment, budget| figment.merge(budget)))?;
        }
        let memory_limit =
            limit.map(|(memory::Limit::Configured(bytes) | memory::Limit::Detected(bytes))| bytes);
        if shares_loki_store {
            loki_file::separate_tables(&mut config.common, uses_data_flag);
        }
        config.fill_in();
        config.validate()?;
        Ok(LoadedConfig { config, unused, file, memory_limit })
    }

    /// Returns the bytes of memory that this process uses if all its budgets are full.
    pub(crate) fn peak_memory_bytes(&self) -> u64 {
        memory::peak_bytes(&target_roles(&self.target), &as_tree(self))
    }

    /// Returns the configuration as YAML, with secrets masked.
    pub(crate) fn to_yaml(&self) -> String {
        yaml_of(&secrets::masked(as_tree(self)))
    }

    /// Returns the keys that differ from the defaults as YAML.
    pub(crate) fn diff_to_yaml(&self) -> String {
        yaml_of(&self.diff())
    }

    /// Returns the keys that differ from the defaults as `key=value` pairs, separated by commas, for the log.
    pub(crate) fn diff_to_line(&self) -> String {
        let mut pairs = Vec::new();
        pairs_of(&self.diff(), "", &mut pairs);
        pairs.join(", ")
    }

    fn diff(&self) -> Value {
        let mut defaults = Config::default();
        defaults.fill_in();
        let changed = difference(&as_tree(self), &as_tree(&defaults));
        secrets::masked(changed.unwrap_or_else(|| Value::Object(serde_json::Map::new())))
    }

    /// Returns true if this process is one of several: it names members to join, or it leaves roles to others and has
    /// settings of `memberlist`. The first process of a cluster may name itself.
    pub(crate) fn is_clustered(&self) -> bool {
        !self.memberlist.join_members.is_empty()
            || (self.memberlist != skald_cluster::MemberlistConfig::default()
                && !crate::node::is_all(&self.target))
    }

    /// Sets keys that follow from others: paths lie below `common.path_prefix`, and a cluster keeps three copies.
    pub(crate) fn fill_in(&mut self) {
        if self.common.replication_factor == 0 {
            self.common.replication_factor = if self.is_clustered() { 3 } else { 1 };
        }
        let prefix = &self.common.path_prefix;
        if self.ingester.wal.dir.as_os_str().is_empty() {
            self.ingester.wal.dir = prefix.join("wal");
        }
        if self.ruler.wal.dir.as_os_str().is_empty() {
            self.ruler.wal.dir = prefix.join("ruler-wal");
        }
        let cache = &mut self.chunk_store_config.chunk_cache_config.disk_cache.directory;
        if cache.as_os_str().is_empty() {
            *cache = prefix.join("cache");
        }
        secrets::take_credentials(&mut self.common.storage.s3);
        let tables = &mut self.common.storage.filesystem.chunks_directory;
        if tables.as_os_str().is_empty() {
            *tables = prefix.join("tables");
        }
    }

    fn validate(&self) -> Result<(), Error> {
        let fail = |text: String| Err(Error(text));
        if let Err(e) = skald_model::TenantId::new(&self.no_auth_tenant) {
            return fail(format!("no_auth_tenant: {e}"));
        }
        if let Err(e) = skald_runtime::telemetry::LogLevel::new(&self.server.log_level) {
            return fail(format!("server.log_level: {e}"));
        }
        let prefix = &self.server.http_path_prefix;
        if !prefix.is_empty() && (!prefix.starts_with('/') || prefix.ends_with('/')) {
            return fail(format!(
                "server.http_path_prefix is {prefix:?}; it begins with / and does not end with it"
            ));
        }
        if self.ingester.flush_interval.is_zero() {
            return fail("ingester.flush_interval is 0; it must be longer".into());
        }
        if self.ingester.memory_budget < 1 << 20 {
            return fail("ingester.memory_budget is below 1MB".into());
        }
        if !(0.0..=1.0).contains(&self.tracing.sample_ratio) {
            return fail(format!(
                "tracing.sample_ratio is {}; it lies between 0 and 1",
                self.tracing.sample_ratio
            ));
        }
        self.validate_compactor()?;
        self.ruler.validate().map_err(Error)?;
        self.ruler_storage.validate().map_err(Error)?;
        self.validate_tls().map_err(|e| Error(e.to_string()))?;
        self.memberlist.validate().map_err(Error)?;
        self.common.storage.validate("common.storage").map_err(Error)
    }

    fn validate_compactor(&self) -> Result<(), Error> {
        self.compactor.compaction.validate().map_err(Error)?;
        if let Some(archive) = self.compactor.archive() {
            archive.validate("compactor.archive").map_err(Error)?;
            let (place, tables) = (archive.place(), self.common.storage.place());
            let within = |a: &str, b: &str| {
                a.strip_prefix(b).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            };
            if within(&place, &tables) || within(&tables, &place) {
                return Err(Error(format!(
                    "compactor.archive is {place}, and the tables lie in {tables} (common.storage); an archive needs another \
                     place"
                )));
            }
        }
        let (delay, abandon) =
            (self.compactor.compaction.retention_delete_delay, self.ingester.flush_abandon_after);
        if abandon * 4 > delay {
            return Err(Error(format!(
                "compactor.retention_delete_delay is {delay:?}; it must be at least four times \
                 ingester.flush_abandon_after ({abandon:?}), because a flush may commit a file for that long"
            )));
        }
        let commit = self.table.commit_timeout;
        if (abandon + commit * 2) * 2 > delay {
            return Err(Error(format!(
                "compactor.retention_delete_delay is {delay:?}; it must be at least twice \
                 ingester.flush_abandon_after ({abandon:?}) and four times table.commit_timeout ({commit:?}) together"
            )));
        }
        Ok(())
    }

    /// Checks the settings of TLS without looking at files, so that a configuration can be checked on another machine.
    fn validate_tls(&self) -> Result<(), TlsError> {
        self.server.http_tls_config.validate(HTTP_TLS)?;
        self.server.grpc_tls_config.validate(GRPC_TLS)?;
        self.server.tls_policy().validate()?;
        self.ingester_client.grpc_client_config.validate(CLIENT_TLS)
    }
}

/// Returns the configuration as a tree, which shows all keys.
fn as_tree(config: &Config) -> Value {
    serde_json::to_value(config).expect("a configuration is plain data")
}

fn yaml_of(tree: &Value) -> String {
    serde_yaml_ng::to_string(tree).expect("a tree of JSON is YAML")
}

fn pairs_of(tree: &Value, parent: &str, out: &mut Vec<String>) {
    match tree {
        Value::Object(map) => {
            for (key, value) in map {
                let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };
                pairs_of(value, &path, out);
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
    let changed: serde_json::Map<_, _> = value_map
        .iter()
        .filter_map(|(key, v)| Some((key.clone(), difference(v, base_map.get(key).unwrap_or(&Value::Null))?)))
        .collect();
    (!changed.is_empty()).then_some(Value::Object(changed))
}

fn first_existing(files: &[PathBuf]) -> Result<Option<PathBuf>, Error> {
    match files.iter().find(|f| f.exists()) {
        Some(file) => Ok(Some(file.clone())),
        None if files.is_empty() => Ok(None),
        None => {
            let names: Vec<_> = files.iter().map(|f| f.display().to_string()).collect();
            Err(Error(format!("configuration file {} does not exist", names.join(" or "))))
        }
    }
}

fn read(path: &Path) -> Result<String, Error> {
    std::fs::read_to_string(path).map_err(|e| Error(format!("failed to read {}: {e}", path.display())))
}
