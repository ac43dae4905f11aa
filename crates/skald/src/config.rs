//! Layered configuration. In increasing precedence: defaults, the file, environment variables, flags.
//!
//! Settings that exist in Loki use Loki's keys, and a Loki configuration file keeps its meaning. Loki keys
//! and flags that Skald ignores are reported once, grouped by reason. Unknown keys are an error. Each crate
//! defines its own `Config`; this module composes them.

mod file;
mod flags;
mod ignored;
mod keys;
mod layer;
mod limits;
mod loki_file;
mod memory;
mod overrides;
mod renamed;
mod rule_storage;
mod s3_url;
mod sections;
mod storage;
#[cfg(test)]
mod tests;
mod warnings;

use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skald_model::TenantId;
use skald_runtime::telemetry::LogLevel;
use skald_runtime::tls::TlsError;

use crate::node::target_roles;
use file::ConfigFile;
use layer::Layer;
use memory::MemoryLimit;

pub(crate) use flags::is_known as is_flag;
pub(crate) use ignored::{IgnoredSetting, IgnoredSummary};
pub(crate) use limits::LimitsSection;
pub(crate) use memory::cgroup_limit;
pub(crate) use overrides::{LimitsView, Overrides};
pub(crate) use sections::{
    ChunkStoreSection, Common, CompactorSection, DistributorSection, FrontendSection, IngesterClientSection,
    LbacSection, OtlpPort, PatternSection, QuerierSection, QueryRangeSection, RulerStorage, RuntimeConfig,
    Server, Storage, StorageSection,
};

/// Names of the TLS sections, for error messages.
pub(crate) const HTTP_TLS: &str = "server.http_tls_config";
pub(crate) const GRPC_TLS: &str = "server.grpc_tls_config";
pub(crate) const CLIENT_TLS: &str = "ingester_client.grpc_client_config";

/// Returns the environment variables of the process, except those that are not valid UTF-8.
#[expect(clippy::disallowed_methods, reason = "the environment is a configuration layer")]
pub(crate) fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the value of the environment variable `name`.
pub(crate) fn env_var(name: &str) -> Option<String> {
    environment().into_iter().find(|(key, _)| key == name).map(|(_, value)| value)
}

/// The root of the configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Config {
    /// Roles that this process runs.
    pub(crate) target: String,
    /// Require the tenant header `X-Scope-OrgID` on every request. Loki defaults to `true`; Skald's default lets it run
    /// without a configuration file.
    pub(crate) auth_enabled: bool,
    /// Tenant of all requests when `auth_enabled` is `false`.
    pub(crate) no_auth_tenant: String,
    /// Users and their permissions.
    pub(crate) auth: skald_auth::AuthConfig,
    pub(crate) audit: skald_auth::audit::AuditConfig,
    pub(crate) lbac: LbacSection,
    pub(crate) server: Server,
    pub(crate) common: Common,
    pub(crate) memberlist: skald_cluster::MemberlistConfig,
    pub(crate) limits_config: LimitsSection,
    pub(crate) runtime_config: RuntimeConfig,
    pub(crate) distributor: DistributorSection,
    pub(crate) ingester: skald_ingester::Config,
    pub(crate) ingester_client: IngesterClientSection,
    pub(crate) pattern_ingester: PatternSection,
    pub(crate) querier: QuerierSection,
    pub(crate) query_range: QueryRangeSection,
    pub(crate) storage_config: StorageSection,
    pub(crate) chunk_store_config: ChunkStoreSection,
    pub(crate) frontend: FrontendSection,
    pub(crate) compactor: CompactorSection,
    pub(crate) ruler: skald_ruler::Config,
    pub(crate) ruler_storage: RulerStorage,
    pub(crate) table: skald_storage::table::CatalogConfig,
    pub(crate) tracing: skald_runtime::telemetry::TracingConfig,
}

impl Default for Config {
    fn default() -> Self {
        let mut ingester = skald_ingester::Config::default();
        // Empty means unset: `derive_defaults` derives the path from `common.path_prefix`.
        ingester.wal.dir = PathBuf::new();
        Self {
            target: "all".into(),
            auth_enabled: false,
            no_auth_tenant: "fake".into(),
            auth: skald_auth::AuthConfig::default(),
            audit: skald_auth::audit::AuditConfig::default(),
            lbac: LbacSection::default(),
            server: Server::default(),
            common: Common::default(),
            memberlist: skald_cluster::MemberlistConfig::default(),
            limits_config: LimitsSection::default(),
            runtime_config: RuntimeConfig::default(),
            distributor: DistributorSection::default(),
            ingester,
            ingester_client: IngesterClientSection::default(),
            pattern_ingester: PatternSection::default(),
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

/// The inputs from which the configuration is loaded.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// Candidate files. Only the first one that exists is read. If empty, no file is read.
    pub(crate) files: Vec<PathBuf>,
    /// Expands `${NAME}` and `${NAME:-default}` in the file from the environment.
    pub(crate) expand_env: bool,
    /// Environment variables. Those with the prefix `SKALD_` set keys.
    pub(crate) environment: Vec<(String, String)>,
    /// Command-line flags, which have the highest precedence.
    pub(crate) flags: Vec<Flag>,
    /// The memory limit of the process's cgroup, in bytes.
    pub(crate) cgroup_limit: Option<u64>,
}

/// A flag that sets a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flag {
    /// The flag as the user typed it, for error messages.
    pub(crate) name: String,
    /// The dotted key, or `None` for a Loki flag, whose key is derived from its name.
    pub(crate) key: Option<String>,
    pub(crate) value: String,
}

/// A loaded configuration, with details about its sources.
#[derive(Debug)]
pub(crate) struct LoadedConfig {
    pub(crate) config: Config,
    /// Loki keys, variables and flags that were set but have no effect in Skald.
    pub(crate) ignored: Vec<IgnoredSetting>,
    /// Probable mistakes, each with its remedy.
    pub(crate) warnings: Vec<String>,
    /// The file that was read.
    pub(crate) file: Option<PathBuf>,
    /// The configured or detected memory limit, in bytes.
    pub(crate) memory_limit: Option<u64>,
}

/// A configuration error. The message names the key and the file, variable or flag that set it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Error(pub(crate) String);

impl Config {
    /// Reads, merges and validates `sources`.
    ///
    /// # Errors
    /// Fails if a file cannot be read, a key is unknown, or a value is invalid or conflicts with another.
    pub(crate) fn load(sources: &Sources) -> Result<LoadedConfig, Error> {
        Self::read_layers(sources).map_err(|Error(mut message)| {
            if message.contains("${") && !sources.expand_env {
                message += "\nvariables in the file are only expanded with -config.expand-env=true";
            }
            Error(message)
        })
    }

    fn read_layers(sources: &Sources) -> Result<LoadedConfig, Error> {
        let defaults = to_tree(&Config::default());
        let path = first_existing(&sources.files)?;
        let file = path.as_ref().map(|path| ConfigFile::read(path, sources)).transpose()?;
        let mut layers = vec![Layer::from_default_environment(&sources.environment, &defaults)?];
        if let Some(file) = &file {
            layers.push(Layer::from_file(file, sources.expand_env, &defaults)?);
        }
        layers.push(Layer::from_environment(&sources.environment, &defaults)?);
        layers.push(Layer::from_flags(&sources.flags, &defaults)?);

        let loaded = Self::merge_layers(&layers, sources, defaults).map_err(|mut error| {
            let Some(file) = &file else { return error };
            // The last two layers take precedence over the file.
            error = file.locate(&error, |key| layers.iter().rev().take(2).any(|(layer, _)| layer.sets(key)));
            // An unset variable is a likely cause.
            file.warnings.iter().for_each(|warning| error.0 += &format!("\n{warning}"));
            error
        })?;
        Ok(LoadedConfig { file: path, ..loaded })
    }

    fn merge_layers(
        layers: &[(Layer, Vec<IgnoredSetting>)],
        sources: &Sources,
        defaults: Value,
    ) -> Result<LoadedConfig, Error> {
        // A Loki configuration file points at the store that holds Loki's own data. In that case,
        // `separate_tables` below moves Skald's tables to a location of their own, unless the user has chosen
        // a storage prefix. If Loki's store is a local directory, `--data` provides that location.
        let is_overridden = |pointer: &str| layers.iter().any(|(layer, _)| layer.overrides(pointer));
        let shares_loki_store =
            layers.iter().any(|(layer, _)| layer.shares_loki_store) && !is_overridden(layer::PREFIX_POINTER);
        let has_data_flag = sources.flags.iter().any(|flag| flag.name == "--data");
        let mut ignored = Vec::new();
        let mut base = defaults;
        // `LimitsSection` fills in its own defaults, because they depend on which keys are set.
        base["limits_config"] = Value::Object(serde_json::Map::new());
        let mut figment = Figment::from(Serialized::defaults(base));
        for (layer, layer_ignored) in layers {
            figment = figment.merge(layer);
            ignored.extend_from_slice(layer_ignored);
        }
        let extract =
            |figment: &Figment| figment.extract::<Config>().map_err(|e| Error(layer::format_errors(e)));
        let mut config = extract(&figment)?;
        let limit = match config.common.memory_limit {
            0 => sources.cgroup_limit.map(MemoryLimit::Detected),
            bytes => Some(MemoryLimit::Configured(bytes)),
        };
        // Scale the memory budgets that no layer sets to the memory limit, and merge them as a last layer.
        if let Some(limit) = limit {
            let is_set = |key: &str| layers.iter().any(|(layer, _)| layer.sets(key));
            let budgets =
                memory::derive_budgets(limit, &target_roles(&config.target), &to_tree(&config), is_set);
            config = extract(&budgets.into_iter().fold(figment, |figment, budget| figment.merge(budget)))?;
        }
        let memory_limit = limit.map(|(MemoryLimit::Configured(bytes) | MemoryLimit::Detected(bytes))| bytes);
        if shares_loki_store {
            let follows_data_flag = |pointer: &str| has_data_flag && !is_overridden(pointer);
            let moves_tables = follows_data_flag("/common/storage/filesystem/chunks_directory");
            loki_file::separate_tables(&mut config.common, moves_tables);
            // The file's WAL directories are Loki's too. `derive_defaults` replaces the cleared paths.
            for (pointer, dir) in [
                ("/ingester/wal/dir", &mut config.ingester.wal.dir),
                ("/ruler/wal/dir", &mut config.ruler.wal.dir),
            ] {
                if follows_data_flag(pointer) {
                    *dir = PathBuf::new();
                }
            }
        }
        config.derive_defaults();
        config.validate()?;

        let mut warnings: Vec<_> = layers.iter().flat_map(|(layer, _)| layer.warnings.clone()).collect();
        warnings.extend(warnings::ineffective_settings(&config));
        Ok(LoadedConfig { config, ignored, warnings, file: None, memory_limit })
    }

    /// Returns the memory usage of this process, in bytes, when all its budgets are exhausted.
    pub(crate) fn peak_memory_bytes(&self) -> u64 {
        memory::peak_bytes(&target_roles(&self.target), &to_tree(self))
    }

    /// Returns the configuration as YAML, with secrets redacted.
    pub(crate) fn to_yaml(&self) -> String {
        tree_to_yaml(&to_tree(self))
    }

    /// Returns the keys that differ from the defaults as YAML.
    pub(crate) fn diff_to_yaml(&self) -> String {
        tree_to_yaml(&self.diff())
    }

    /// Returns the keys that differ from the defaults as `key=value` pairs, separated by commas, for the log.
    pub(crate) fn diff_to_line(&self) -> String {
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
    pub(crate) fn is_clustered(&self) -> bool {
        !self.memberlist.join_members.is_empty()
            || (self.memberlist != skald_cluster::MemberlistConfig::default()
                && !crate::node::is_all(&self.target))
    }

    /// Fills in defaults that depend on other keys: paths under `common.path_prefix`, the replication factor
    /// (3 in a cluster), and S3 credentials from the endpoint URL.
    pub(crate) fn derive_defaults(&mut self) {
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
            if dir.as_os_str().is_empty() {
                *dir = prefix.join(name);
            }
        }
        for storage in [&mut self.common.storage, &mut self.ruler_storage.bucket, &mut self.compactor.archive]
        {
            s3_url::extract_credentials(&mut storage.s3);
        }
    }

    fn validate(&self) -> Result<(), Error> {
        let fail = |message: String| Err(Error(message));
        if TenantId::new(&self.no_auth_tenant).map_err(|e| Error(format!("no_auth_tenant: {e}")))?.is_audit()
        {
            return fail("no_auth_tenant: tenant _audit is reserved for the audit log".into());
        }
        LogLevel::new(&self.server.log_level).map_err(|e| Error(format!("server.log_level: {e}")))?;
        let prefix = &self.server.http_path_prefix;
        if !prefix.is_empty() && (!prefix.starts_with('/') || prefix.ends_with('/')) {
            return fail(format!(
                "invalid server.http_path_prefix {prefix:?}: must start with / and must not end with /"
            ));
        }
        if self.ingester.flush_interval.is_zero() {
            return fail("ingester.flush_interval must be greater than 0".into());
        }
        if self.ingester.memory_budget < 1 << 20 {
            return fail("ingester.memory_budget must be at least 1MB".into());
        }
        let ratio = self.tracing.sample_ratio;
        if !(0.0..=1.0).contains(&ratio) {
            return fail(format!(
                "invalid tracing.sample_ratio: expected a value between 0 and 1, got {ratio}"
            ));
        }
        self.auth.oidc.validate().map_err(Error)?;
        self.validate_compactor()?;
        self.ruler.validate().map_err(|e| Error(e.to_string()))?;
        self.ruler_storage.validate().map_err(Error)?;
        self.validate_tls().map_err(|e| Error(e.to_string()))?;
        self.memberlist.validate().map_err(|e| Error(e.to_string()))?;
        self.common.storage.validate("common.storage").map_err(Error)
    }

    fn validate_compactor(&self) -> Result<(), Error> {
        self.compactor.compaction.validate().map_err(|error| Error(error.to_string()))?;
        if let Some(archive) = self.compactor.archive() {
            archive.validate("compactor.archive").map_err(Error)?;
            let archive_location = archive.location();
            let tables = self.common.storage.location();
            let is_within = |a: &str, b: &str| {
                a.strip_prefix(b).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            };
            if is_within(&archive_location, &tables) || is_within(&tables, &archive_location) {
                return Err(Error(format!(
                    "compactor.archive ({archive_location}) must not overlap common.storage ({tables})"
                )));
            }
        }
        // The vacuum deletes a file that stays unreferenced for `delay`. An uploaded block is unreferenced
        // until its flush commits, so the delay must exceed the longest flush by a safe margin.
        let delay = self.compactor.compaction.retention_delete_delay;
        let abandon_after = self.ingester.flush_abandon_after;
        if abandon_after * 4 > delay {
            return Err(Error(format!(
                "compactor.retention_delete_delay ({delay:?}) must be at least 4 * ingester.flush_abandon_after \
                 ({abandon_after:?}), because a flush may take that long to commit a file"
            )));
        }
        // The last attempt to commit a block may start just before `abandon_after` and is then retried for up
        // to `commit_timeout`, so the delay must also leave a margin for those retries.
        let commit_timeout = self.table.commit_timeout;
        if (abandon_after + commit_timeout * 2) * 2 > delay {
            return Err(Error(format!(
                "compactor.retention_delete_delay ({delay:?}) must be at least 2 * ingester.flush_abandon_after \
                 ({abandon_after:?}) + 4 * table.commit_timeout ({commit_timeout:?})"
            )));
        }
        Ok(())
    }

    /// Validates the TLS settings without reading files, so that they can be checked on another machine.
    fn validate_tls(&self) -> Result<(), TlsError> {
        self.server.http_tls_config.validate(HTTP_TLS)?;
        self.server.grpc_tls_config.validate(GRPC_TLS)?;
        self.server.tls_policy().validate()?;
        self.ingester_client.grpc_client_config.validate(CLIENT_TLS)
    }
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
                let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };
                collect_pairs(value, &path, out);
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

fn read_file(path: &Path) -> Result<String, Error> {
    std::fs::read_to_string(path).map_err(|e| Error(format!("failed to read {}: {e}", path.display())))
}
