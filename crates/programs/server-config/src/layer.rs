//! Configuration layers: the file, environment variables and flags, each validated against the known keys.

use std::collections::HashMap;

use anyhow::{Result, anyhow};
use serde_json::{Map, Value};

use super::file::ConfigFile;
use super::ignored::{IgnoreReason, IgnoredSetting};
use super::keys::{Effect, Variable};
use super::precedence::{Precedence, get, slot};
use super::{Flag, flags, keys, loki_file, storage};

/// A tree of keys from a single source. `Config::load` merges the layers in order of precedence.
pub(crate) struct Layer {
    /// The source, for error messages.
    origin: Origin,
    pub(crate) tree: Value,
    /// Whether this is a Loki configuration file that sets no prefix for Skald's tables.
    pub(crate) shares_loki_store: bool,
    /// The Loki settings in the source that Skald ignores.
    pub(crate) ignored: Vec<IgnoredSetting>,
    /// Probable mistakes in the source.
    pub(crate) warnings: Vec<String>,
}

enum Origin {
    File(String),
    /// Environment variables with this prefix.
    Environment(&'static str),
    /// The last flag that sets each key, by key.
    Flags(HashMap<String, String>),
}

/// The prefix of variables that set keys. A double underscore separates sections.
const VARIABLE_PREFIX: &str = "SKALD_";
/// The prefix of variables with lower precedence than the file, for an image's or package's defaults.
const DEFAULT_PREFIX: &str = "SKALD_DEFAULT_";

/// The JSON pointer of `common.storage.prefix`.
pub(crate) const PREFIX_POINTER: &str = "/common/storage/prefix";

impl Layer {
    /// Returns `true` if this layer is not the file and sets the key at the JSON `pointer`.
    pub(crate) fn overrides(&self, pointer: &str) -> bool {
        !matches!(self.origin, Origin::File(_)) && self.tree.pointer(pointer).is_some()
    }

    /// Returns `true` if this layer sets the dotted `key`.
    pub(crate) fn sets(&self, key: &str) -> bool {
        !get(&self.tree, key).is_null()
    }

    /// Names the key at `path`, and the file, variable or flag with which this layer sets it. Returns `None` if it does not.
    pub(crate) fn describe(&self, path: &[String]) -> Option<String> {
        // A path leaves out the indexes of lists.
        path.iter()
            .try_fold(&self.tree, |value, key| if value.is_array() { Some(value) } else { value.get(key) })?;
        Some(self.origin.describe(path))
    }

    /// Converts a file from Loki's layout to Skald's. Here and below, `defaults` is the default
    /// configuration as a JSON tree, which defines the known keys and their types.
    pub(crate) fn from_file(file: &ConfigFile, defaults: &Value) -> Result<Self> {
        let mut tree = file.to_tree()?;
        let shares_loki_store = loki_file::is_loki_config(&tree) && tree.pointer(PREFIX_POINTER).is_none();

        let mut precedence = Precedence::default();
        let moved = loki_file::normalize(&mut tree, &mut precedence).map_err(|error| file.error(error))?;
        let ignored = keys::check(&mut tree, defaults, moved.as_ref()).map_err(|error| file.error(error))?;
        if !file.is_expanded {
            file.reject_references(&tree)?;
        }

        let origin = Origin::File(file.name.clone());
        let warnings = [file.warnings.clone(), precedence.warnings].concat();
        Ok(Self { origin, tree, shares_loki_store, ignored, warnings })
    }

    /// Reads variables such as `SKALD_SERVER__HTTP_LISTEN_PORT`.
    pub(crate) fn from_environment(variables: &[(String, String)], defaults: &Value) -> Result<Self> {
        let overrides = variables.iter().filter(|(name, _)| !name.starts_with(DEFAULT_PREFIX));
        Self::from_variables(overrides, VARIABLE_PREFIX, defaults)
    }

    /// Like [`Layer::from_environment`], for variables such as `SKALD_DEFAULT_SERVER__HTTP_LISTEN_PORT`.
    pub(crate) fn from_default_environment(variables: &[(String, String)], defaults: &Value) -> Result<Self> {
        Self::from_variables(variables.iter(), DEFAULT_PREFIX, defaults)
    }

    fn from_variables<'a>(
        variables: impl Iterator<Item = &'a (String, String)>,
        prefix: &'static str,
        defaults: &Value,
    ) -> Result<Self> {
        let mut builder = LayerBuilder::default();
        for (name, value) in variables {
            let Some(rest) = name.strip_prefix(prefix) else { continue };
            // Kubernetes sets variables such as `SKALD_MEMBERLIST_PORT=udp://10.0.0.1:7946`.
            if name.ends_with("_PORT") && value.contains("://") {
                continue;
            }

            match keys::resolve_variable(rest, defaults) {
                Variable::Key(key) => builder
                    .set(name, &key, value, defaults)
                    .map_err(|error| anyhow!("environment variable {name}: {error}"))?,
                Variable::Resembles(key) => {
                    let suggestion = key.replace('.', "__").to_ascii_uppercase();
                    builder.warnings.push(format!(
                        "environment variable {name} has no effect; did you mean {prefix}{suggestion}?"
                    ));
                }
                Variable::Unrelated => {}
            }
        }

        builder.finish(Origin::Environment(prefix), defaults).map_err(|error| anyhow!("environment: {error}"))
    }

    /// Reads command-line flags.
    pub(crate) fn from_flags(given: &[Flag], defaults: &Value) -> Result<Self> {
        let mut builder = LayerBuilder::default();
        let mut names = HashMap::new();
        for flag in given {
            let Some(key) = flags::resolve_key(flag, defaults) else {
                builder.ignore(&flag.name, IgnoreReason::Unneeded);
                continue;
            };

            builder
                .set(&flag.name, &key, &flag.value, defaults)
                .map_err(|error| anyhow!("flag {}: {error}", flag.name))?;
            names.insert(key, flag.name.clone());
        }

        builder.finish(Origin::Flags(names), defaults).map_err(|error| anyhow!("flags: {error}"))
    }
}

/// Builds a layer's tree from individual keys with string values.
struct LayerBuilder {
    tree: Value,
    ignored: Vec<IgnoredSetting>,
    warnings: Vec<String>,
}

impl Default for LayerBuilder {
    fn default() -> Self {
        Self { tree: Value::Object(Map::new()), ignored: Vec::new(), warnings: Vec::new() }
    }
}

impl LayerBuilder {
    /// Sets `key` on behalf of the variable or flag `name`.
    fn set(&mut self, name: &str, key: &str, value: &str, defaults: &Value) -> Result<()> {
        match keys::effect(key, value, defaults)? {
            Effect::Applied => *slot(&mut self.tree, key) = value.into(),
            Effect::Ignored(reason) => self.ignore(name, reason),
        }
        Ok(())
    }

    fn ignore(&mut self, name: &str, reason: IgnoreReason) {
        self.ignored.push(IgnoredSetting { name: name.to_owned(), reason });
    }

    fn finish(self, origin: Origin, defaults: &Value) -> Result<Layer> {
        let Self { mut tree, ignored, mut warnings } = self;
        if let Some(s3) = tree.pointer_mut("/common/storage/s3") {
            let mut precedence = Precedence::default();
            storage::normalize_keys("s3", "common.storage.s3", s3, &mut precedence)?;
            warnings.extend(precedence.warnings);
        }
        split_lists(&mut tree, defaults);
        Ok(Layer { origin, tree, shares_loki_store: false, ignored, warnings })
    }
}

impl Origin {
    /// Names the key at `path`, and the file, variable or flag that sets it.
    fn describe(&self, path: &[String]) -> String {
        let key = path.join(".");
        match self {
            Self::File(name) => format!("{name}: {key}"),
            Self::Environment(prefix) => {
                let variable = path.join("__").to_ascii_uppercase();
                format!("environment variable {prefix}{variable}: {key}")
            }
            Self::Flags(names) => {
                // An error of a whole section has no single flag.
                names.get(&key).map_or(format!("flags: {key}"), |flag| format!("flag {flag}: {key}"))
            }
        }
    }
}

/// Splits the values of variables and flags at commas, where the default is a list.
fn split_lists(tree: &mut Value, defaults: &Value) {
    match (&mut *tree, defaults) {
        (Value::Object(map), _) => {
            for (key, value) in map {
                split_lists(value, &defaults[key]);
            }
        }
        (Value::String(text), Value::Array(_)) => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            *tree = parts.map(Value::from).collect();
        }
        _ => {}
    }
}
