//! Reads the layers of the configuration, merges them, and derives the settings that none of them sets.

use std::path::{Path, PathBuf};

use anyhow::{Error, Result, anyhow, bail};
use figment::Figment;
use figment::providers::Serialized;
use serde_json::{Map, Value};
use skald_config::yaml;
use skald_runtime::format_error_chain;

use super::file::{ConfigFile, Reading};
use super::layer::{Layer, PREFIX_POINTER};
use super::memory::{self, MemoryLimit};
use super::{Config, LoadedConfig, Sources, Storage, adjust, loki_file, to_tree, warnings};
use crate::target;

impl Config {
    /// Reads, merges and validates `sources`.
    ///
    /// # Errors
    /// Fails if a file cannot be read, a key is unknown, or a value is invalid or conflicts with another. The
    /// message names the key and the file, variable or flag that set it.
    pub fn load(sources: &Sources) -> Result<LoadedConfig> {
        read_and_merge(sources).map_err(|error| {
            // An unexpanded `${VARIABLE}` can cause any kind of error, so look for one in the message.
            let quotes_reference = format_error_chain(error.as_ref()).contains("${");
            if quotes_reference && !sources.expand_env {
                with_hint(&error, "variables in the file are only expanded with -config.expand-env=true")
            } else {
                error
            }
        })
    }
}

fn read_and_merge(sources: &Sources) -> Result<LoadedConfig> {
    let defaults = to_tree(&Config::default());
    let path = first_existing(&sources.files)?;
    let file = path.as_ref().map(|path| ConfigFile::read(path, sources, Reading::Verbatim)).transpose()?;
    let layers = Layers::read(sources, file.as_ref(), &defaults)?;

    let mut loaded = layers.merge(sources, defaults.clone()).map_err(|error| match &file {
        Some(file) => layers.locate(&error, file),
        None => error,
    })?;

    let former = path.as_ref().and_then(|path| read_former(path, sources, defaults));
    if let (Some(file), Some(former)) = (&file, former.filter(|former| *former != loaded.config)) {
        refuse_changed_rules(file, &former, &loaded.config)?;
        loaded.warnings.extend(respelled_locations(&former, &loaded.config));
        loaded.config.common.former = Some(Box::new(former));
    }
    Ok(LoadedConfig { file: path, ..loaded })
}

/// Returns the configuration as version 0.4 read it, unless that version refused it.
fn read_former(path: &Path, sources: &Sources, defaults: Value) -> Option<Config> {
    let file = ConfigFile::read(path, sources, Reading::Former).ok()?;
    let layers = Layers::read(sources, Some(&file), &defaults).ok()?;
    Some(layers.merge(sources, defaults).ok()?.config)
}

/// Returns a warning for each place of stored lines that has another name than in `former`.
fn respelled_locations(former: &Config, config: &Config) -> Vec<String> {
    let places = |config: &Config| {
        [
            ("common.storage", config.common.storage.location()),
            ("compactor.archive", config.compactor.archive().map_or_default(Storage::location)),
            ("ruler_storage", config.ruler_storage.bucket().map_or_default(Storage::location)),
            ("no_auth_tenant", config.no_auth_tenant.clone()),
        ]
    };
    let changed = places(former).into_iter().zip(places(config)).filter(|(before, now)| before != now);
    let warnings = changed.map(|((key, before), (_, now))| {
        format!("{key} is {now}, but Skald 0.4 read it as {before}; write the one that you mean in quotes, with $$ for a dollar")
    });
    warnings.collect()
}

/// Fails if a retention rule or a mask depends on a `$NAME`. As text, it would expire or leak lines that it used to protect.
fn refuse_changed_rules(file: &ConfigFile, former: &Config, config: &Config) -> Result<()> {
    let former = &former.limits_config.limits;
    let limits = &config.limits_config.limits;
    let has_changed = former.retention_stream != limits.retention_stream
        || former.ingestion_rules != limits.ingestion_rules;
    if has_changed && file.braceless_line.is_some() {
        bail!(
            "{}: retention_stream or ingestion_rules has a $NAME, which is not expanded; write ${{NAME}} to expand it, \
             or $$ for a dollar",
            file.name
        );
    }
    Ok(())
}

fn first_existing(files: &[PathBuf]) -> Result<Option<PathBuf>> {
    match files.iter().find(|file| file.exists()) {
        Some(file) => Ok(Some(file.clone())),
        None if files.is_empty() => Ok(None),
        None => {
            let candidates: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
            bail!("configuration file {} does not exist", candidates.join(" or "))
        }
    }
}

/// The layers of a configuration, in increasing precedence.
struct Layers {
    default_environment: Layer,
    file: Option<Layer>,
    environment: Layer,
    flags: Layer,
}

impl Layers {
    fn read(sources: &Sources, file: Option<&ConfigFile>, defaults: &Value) -> Result<Self> {
        Ok(Self {
            default_environment: Layer::from_default_environment(&sources.environment, defaults)?,
            file: file.map(|file| Layer::from_file(file, defaults)).transpose()?,
            environment: Layer::from_environment(&sources.environment, defaults)?,
            flags: Layer::from_flags(&sources.flags, defaults)?,
        })
    }

    fn merge(&self, sources: &Sources, mut defaults: Value) -> Result<LoadedConfig> {
        // `LimitsSection` fills in its own defaults, because they depend on which keys are set.
        defaults["limits_config"] = Value::Object(Map::new());
        let layers = self.iter().map(|layer| Serialized::defaults(&layer.tree));
        let figment = layers.fold(Figment::from(Serialized::defaults(defaults)), Figment::merge);
        let mut config = self.extract(&figment)?;

        let memory_limit = match config.common.memory_limit {
            0 => sources.cgroup_limit.map(MemoryLimit::Detected),
            bytes => Some(MemoryLimit::Configured(bytes)),
        };
        if let Some(limit) = memory_limit {
            config = self.scale_budgets(figment, &config, limit)?;
        }

        if self.shares_loki_store() {
            self.separate_from_loki(&mut config, sources);
        }
        config.derive_defaults();
        let adjustments = adjust::to_loki_settings(&mut config, |key| self.sets(key));
        config.validate()?;

        let ignored = self.iter().flat_map(|layer| layer.ignored.clone()).collect();
        let mut warnings: Vec<_> = self.iter().flat_map(|layer| layer.warnings.clone()).collect();
        warnings.extend(adjustments);
        warnings.extend(warnings::ineffective_settings(&config));
        Ok(LoadedConfig {
            config,
            ignored,
            warnings,
            file: None,
            memory_limit: memory_limit.map(MemoryLimit::bytes),
        })
    }

    /// Scales the memory budgets that no layer sets to `limit`, and merges them as a last layer.
    fn scale_budgets(&self, figment: Figment, config: &Config, limit: MemoryLimit) -> Result<Config> {
        let roles = target::roles(&config.target);
        let budgets = memory::derive_budgets(limit, &roles, &to_tree(config), |key| self.sets(key));
        self.extract(&budgets.into_iter().fold(figment, Figment::merge))
    }

    /// Converts the merged layers, in which the type of each setting decides how a scalar is read. An error names the key
    /// and its source.
    fn extract(&self, figment: &Figment) -> Result<Config> {
        let tree: &Value = &figment.extract()?;
        yaml::from_json(tree).map_err(|error| {
            let mut sources: Vec<_> = self.iter().filter_map(|layer| layer.describe(&error.path)).collect();
            // A section may have keys from several layers, whereas the last layer decides any other value.
            if sources.len() > 1 && error.path.iter().fold(tree, |value, key| &value[key]).is_object() {
                sources.clear();
            }
            let source = sources.pop().unwrap_or_else(|| error.path.join("."));
            anyhow!("{source}: {}", error.to_string().trim_prefix("invalid value: "))
        })
    }

    /// Returns `true` if the file points at the store of Loki's own data, and no layer chooses a prefix in it.
    fn shares_loki_store(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.shares_loki_store) && !self.overrides(PREFIX_POINTER)
    }

    /// Configures locations for Skald's tables and WALs that differ from Loki's. If `--data` is given, it replaces
    /// the local directories that the Loki file names.
    fn separate_from_loki(&self, config: &mut Config, sources: &Sources) {
        let has_data_flag = sources.flags.iter().any(|flag| flag.name == "--data");
        let moves_tables = has_data_flag && !self.overrides("/common/storage/filesystem/chunks_directory");
        loki_file::separate_tables(&mut config.common, moves_tables);

        // The file's WAL directories are Loki's too. `derive_defaults` replaces the cleared paths.
        if has_data_flag && !self.overrides("/ingester/wal/dir") {
            config.ingester.wal.dir.clear();
        }
        if has_data_flag && !self.overrides("/ruler/wal/dir") {
            config.ruler.wal.dir.clear();
        }
    }

    /// Adds to `error` the lines of the keys whose values come from `file`.
    fn locate(&self, error: &Error, file: &ConfigFile) -> Error {
        let message = format_error_chain(error.as_ref());
        let located = file.locate(message, |key| self.environment.sets(key) || self.flags.sets(key));
        // The file's warnings report unset environment variables, which are a likely cause of an invalid value.
        file.warnings.iter().fold(located, |error, warning| with_hint(&error, warning))
    }

    fn sets(&self, key: &str) -> bool {
        self.iter().any(|layer| layer.sets(key))
    }

    fn overrides(&self, pointer: &str) -> bool {
        self.iter().any(|layer| layer.overrides(pointer))
    }

    fn iter(&self) -> impl Iterator<Item = &Layer> {
        std::iter::once(&self.default_environment).chain(&self.file).chain([&self.environment, &self.flags])
    }
}

/// Appends `hint` to the message of `error`, as a line of its own.
fn with_hint(error: &Error, hint: &str) -> Error {
    anyhow!("{}\n{hint}", format_error_chain(error.as_ref()))
}
