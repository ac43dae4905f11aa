//! Configuration layers: the file, environment variables and flags, each validated against the known keys.

use figment::error::Kind;
use figment::value::{Dict, Map as Profiles};
use figment::{Metadata, Profile, Provider};
use serde_json::{Map, Value};

use super::file::ConfigFile;
use super::ignored::{IgnoreReason, IgnoredSetting};
use super::keys::{Effect, Variable};
use super::{Error, Flag, flags, keys, loki_file, renamed, storage};

/// A tree of keys from a single source. `Config::load` merges the layers in order of precedence.
pub(super) struct Layer {
    /// The source, for error messages.
    origin: Origin,
    tree: Value,
    /// Whether this is a Loki configuration file that sets no prefix for Skald's tables.
    pub(super) shares_loki_store: bool,
    /// Probable mistakes in the source.
    pub(super) warnings: Vec<String>,
}

#[derive(Clone)]
enum Origin {
    File(String),
    /// Environment variables with this prefix.
    Environment(&'static str),
    /// The flags, each with the key that it sets.
    Flags(Vec<(String, String)>),
}

/// The prefix of variables that set keys. A double underscore separates sections.
const VARIABLE_PREFIX: &str = "SKALD_";
/// The prefix of variables with lower precedence than the file, for an image's or package's defaults.
const DEFAULT_PREFIX: &str = "SKALD_DEFAULT_";

/// The JSON pointer of `common.storage.prefix`.
pub(super) const PREFIX_POINTER: &str = "/common/storage/prefix";

/// A layer, and the Loki settings in its source that Skald ignores.
type LayerResult = Result<(Layer, Vec<IgnoredSetting>), Error>;

impl Layer {
    /// Returns `true` if this layer is not the file and sets the key at the JSON `pointer`.
    pub(super) fn overrides(&self, pointer: &str) -> bool {
        !matches!(self.origin, Origin::File(_)) && self.tree.pointer(pointer).is_some()
    }

    /// Returns `true` if this layer sets the dotted `key`.
    pub(super) fn sets(&self, key: &str) -> bool {
        !key.split('.').fold(&self.tree, |tree, name| &tree[name]).is_null()
    }

    /// Converts a file from Loki's layout to Skald's. Here and below, `defaults` is the default
    /// configuration as a JSON tree, which defines the known keys and their types.
    pub(super) fn from_file(file: &ConfigFile, is_expanded: bool, defaults: &Value) -> LayerResult {
        let name = file.name.clone();
        let fail = |message: String| file.locate(&Error(format!("{name}: {message}")), |_| false);
        let mut tree = file.to_tree()?;
        let shares_loki_store = loki_file::is_loki_config(&tree) && tree.pointer(PREFIX_POINTER).is_none();
        renamed::resolve_file(&mut tree).map_err(fail)?;
        let moved = loki_file::normalize(&mut tree).map_err(fail)?;
        let ignored = keys::check(&mut tree, defaults, moved.as_ref()).map_err(fail)?;
        if !is_expanded {
            file.reject_references(&tree)?;
        }
        coerce(&mut tree, defaults, false);
        Ok((
            Self { origin: Origin::File(name), tree, shares_loki_store, warnings: file.warnings.clone() },
            ignored,
        ))
    }

    /// Reads variables such as `SKALD_SERVER__HTTP_LISTEN_PORT`.
    pub(super) fn from_environment(variables: &[(String, String)], defaults: &Value) -> LayerResult {
        let overrides = variables.iter().filter(|(name, _)| !name.starts_with(DEFAULT_PREFIX));
        Self::from_variables(overrides, VARIABLE_PREFIX, defaults)
    }

    /// Like [`Layer::from_environment`], for variables such as `SKALD_DEFAULT_SERVER__HTTP_LISTEN_PORT`.
    pub(super) fn from_default_environment(variables: &[(String, String)], defaults: &Value) -> LayerResult {
        Self::from_variables(variables.iter(), DEFAULT_PREFIX, defaults)
    }

    fn from_variables<'a>(
        variables: impl Iterator<Item = &'a (String, String)>,
        prefix: &'static str,
        defaults: &Value,
    ) -> LayerResult {
        let mut builder = LayerBuilder::default();
        let mut warnings = Vec::new();
        // Kubernetes sets variables such as `SKALD_MEMBERLIST_PORT=udp://10.0.0.1:7946`.
        let variables = variables.filter(|(name, value)| !(name.ends_with("_PORT") && value.contains("://")));
        for (name, value) in variables {
            let Some(rest) = name.strip_prefix(prefix) else { continue };
            let key = match keys::resolve_variable(rest, defaults) {
                Variable::Key(key) => key,
                Variable::Resembles(key) => {
                    let suggestion = key.replace('.', "__").to_ascii_uppercase();
                    warnings.push(format!(
                        "environment variable {name} has no effect; did you mean {prefix}{suggestion}?"
                    ));
                    continue;
                }
                Variable::Unrelated => continue,
            };
            let fail = |e| Error(format!("environment variable {name}: {e}"));
            builder.set(name, &key, value, defaults).map_err(fail)?;
        }
        let (tree, ignored) = builder.finish(defaults).map_err(|e| Error(format!("environment: {e}")))?;
        Ok((Self { origin: Origin::Environment(prefix), tree, shares_loki_store: false, warnings }, ignored))
    }

    /// Reads command-line flags.
    pub(super) fn from_flags(given: &[Flag], defaults: &Value) -> LayerResult {
        let mut builder = LayerBuilder::default();
        let mut flag_keys = Vec::new();
        for flag in given {
            let fail = |e| Error(format!("flag {}: {e}", flag.name));
            match flags::resolve_key(flag, defaults) {
                Some(key) => {
                    builder.set(&flag.name, &key, &flag.value, defaults).map_err(fail)?;
                    flag_keys.push((flag.name.clone(), key));
                }
                None => builder
                    .ignored
                    .push(IgnoredSetting { name: flag.name.clone(), reason: IgnoreReason::Unneeded }),
            }
        }
        let (tree, ignored) = builder.finish(defaults).map_err(|e| Error(format!("flags: {e}")))?;
        Ok((
            Self { origin: Origin::Flags(flag_keys), tree, shares_loki_store: false, warnings: Vec::new() },
            ignored,
        ))
    }
}

/// Builds a layer's tree from individual keys with string values.
struct LayerBuilder {
    tree: Value,
    ignored: Vec<IgnoredSetting>,
}

impl Default for LayerBuilder {
    fn default() -> Self {
        Self { tree: Value::Object(Map::new()), ignored: Vec::new() }
    }
}

impl LayerBuilder {
    fn set(&mut self, name: &str, key: &str, value: &str, defaults: &Value) -> Result<(), String> {
        let key = &renamed::resolve_key(key);
        match keys::effect(key, value, defaults)? {
            Effect::Applied => insert(&mut self.tree, key, Value::String(value.to_owned())),
            Effect::Ignored(reason) => self.ignored.push(IgnoredSetting { name: name.to_owned(), reason }),
        }
        Ok(())
    }

    fn finish(mut self, defaults: &Value) -> Result<(Value, Vec<IgnoredSetting>), String> {
        if let Some(Value::Object(s3)) = self.tree.pointer_mut("/common/storage/s3") {
            storage::normalize_keys("s3", s3)?;
        }
        coerce(&mut self.tree, defaults, true);
        Ok((self.tree, self.ignored))
    }
}

impl Provider for Layer {
    fn metadata(&self) -> Metadata {
        let origin = self.origin.clone();
        Metadata::named("configuration").interpolater(move |_, path| {
            let key = path.join(".");
            match &origin {
                Origin::File(name) => format!("{name}: {key}"),
                Origin::Environment(prefix) => {
                    let variable = path.join("__").to_ascii_uppercase();
                    format!("environment variable {prefix}{variable}: {key}")
                }
                Origin::Flags(flags) => {
                    let flag = flags.iter().rfind(|(_, flag_key)| *flag_key == key);
                    let flag = flag.map_or("", |(name, _)| name.as_str());
                    format!("flag {flag}: {key}")
                }
            }
        })
    }

    fn data(&self) -> figment::Result<Profiles<Profile, Dict>> {
        let value = figment::value::Value::serialize(&self.tree)?;
        let dict = value.into_dict().unwrap_or_default();
        Ok(Profiles::from([(Profile::Default, dict)]))
    }
}

/// Formats one line per invalid value, prefixed with its source.
pub(super) fn format_errors(errors: figment::Error) -> String {
    let lines = errors.into_iter().map(|error| {
        let path: Vec<&str> = error.path.iter().map(String::as_str).collect();
        let source = match &error.metadata {
            Some(metadata) => metadata.interpolate(&Profile::Default, &path),
            None => path.join("."),
        };
        match &error.kind {
            // A scalar in place of a section or list was meant for one of its keys, which may be a secret.
            Kind::InvalidType(_, expected)
                if expected.starts_with("struct ")
                    || expected.ends_with("map")
                    || expected.ends_with("sequence") =>
            {
                let expected = if expected.ends_with("sequence") { "a list" } else { "a map" };
                format!("{source}: expected {expected}")
            }
            Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
                format!("{source}: expected {expected}, found {found}")
            }
            Kind::UnknownVariant(found, expected) => {
                format!("{source}: expected one of {}, found {found:?}", expected.join(", "))
            }
            Kind::Message(message) => format!("{source}: {message}"),
            other => format!("{source}: {other}"),
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Sets the dotted `key` to `value`, creating parent sections as needed.
fn insert(tree: &mut Value, key: &str, value: Value) {
    let mut node = tree;
    for part in key.split('.') {
        if !node.is_object() {
            *node = Value::Object(Map::new());
        }
        node = &mut node[part];
    }
    *node = value;
}

/// Coerces scalars to the type of their default, so that `region: 1` becomes a string. With `parse_strings`,
/// also parses numbers, booleans and comma-separated lists from strings.
fn coerce(tree: &mut Value, defaults: &Value, parse_strings: bool) {
    match (&mut *tree, defaults) {
        (Value::Object(map), Value::Object(defaults)) => {
            for (key, value) in map {
                if let Some(default) = defaults.get(key) {
                    coerce(value, default, parse_strings);
                }
            }
        }
        (Value::Number(n), Value::String(_)) => *tree = n.to_string().into(),
        (Value::Bool(b), Value::String(_)) => *tree = b.to_string().into(),
        (Value::String(text), Value::Array(_)) if parse_strings => {
            let parts = text.split(',').map(str::trim).filter(|p| !p.is_empty());
            *tree = parts.map(Value::from).collect();
        }
        (Value::String(text), Value::Number(_) | Value::Bool(_)) if parse_strings => {
            if let Ok(value @ (Value::Number(_) | Value::Bool(_))) = serde_json::from_str(text.trim()) {
                *tree = value;
            }
        }
        // Loki parses YAML 1.1, in which these are booleans.
        (Value::String(text), Value::Bool(_)) => match text.to_ascii_lowercase().as_str() {
            "yes" | "on" | "true" => *tree = true.into(),
            "no" | "off" | "false" => *tree = false.into(),
            _ => {}
        },
        _ => {}
    }
}
