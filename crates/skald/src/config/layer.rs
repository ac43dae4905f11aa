//! The layers of the configuration: the file, the environment, the flags. Each is checked against the known keys.

use std::path::Path;

use figment::error::Kind;
use figment::value::{Dict, Map as Profiles};
use figment::{Metadata, Profile, Provider};
use serde_json::{Map, Value};

use super::keys::Effect;
use super::unused::{Loss, Unused};
use super::{Error, Flag, expand, flags, keys, loki_file, read, storage, yaml};

/// One layer: a tree of keys, and its origin.
pub(super) struct Layer {
    /// The origin of a key, for errors.
    origin: Origin,
    tree: Value,
    /// True for a file of Loki's that does not choose a prefix for Skald's tables.
    pub(super) names_loki_store: bool,
}

#[derive(Clone)]
enum Origin {
    File(String),
    /// Variables that begin like this.
    Environment(&'static str),
    /// The flags, each with the key that it sets.
    Flags(Vec<(String, String)>),
}

/// The beginning of the name of a variable that sets a key. Two underscores separate sections.
const VARIABLE_PREFIX: &str = "SKALD_";
/// The same for variables that are weaker than the file: the defaults of an image or a package.
const DEFAULT_PREFIX: &str = "SKALD_DEFAULT_";

/// The JSON pointer of `common.storage.prefix`.
pub(super) const PREFIX_POINTER: &str = "/common/storage/prefix";

impl Layer {
    /// Returns true if this layer is not the file and sets the key at a JSON pointer.
    pub(super) fn overrides(&self, pointer: &str) -> bool {
        !matches!(self.origin, Origin::File(_)) && self.tree.pointer(pointer).is_some()
    }

    /// Returns true if this layer sets a key with dots.
    pub(super) fn sets(&self, key: &str) -> bool {
        !key.split('.').fold(&self.tree, |tree, name| &tree[name]).is_null()
    }

    /// Reads a file. Returns the layer and the keys of Loki that have no effect.
    pub(super) fn file(
        path: &Path,
        expand_env: bool,
        environment: &[(String, String)],
        defaults: &Value,
    ) -> Result<(Self, Vec<Unused>), Error> {
        let name = path.display().to_string();
        let fail = |text: String| Error(format!("{name}: {text}"));
        let mut text = read(path)?;
        if expand_env {
            text = expand::expand(&text, environment).map_err(|e| fail(e.0))?;
        }
        let mut tree = yaml::parse(&text).map_err(fail)?;
        let names_loki_store = loki_file::is_for_loki(&tree) && tree.pointer(PREFIX_POINTER).is_none();
        let moved = loki_file::adopt(&mut tree).map_err(fail)?;
        let unused = keys::check(&mut tree, defaults, moved.as_ref()).map_err(fail)?;
        coerce(&mut tree, defaults, false);
        Ok((Self { origin: Origin::File(name), tree, names_loki_store }, unused))
    }

    /// Reads variables such as `SKALD_SERVER__HTTP_LISTEN_PORT`. Returns the layer and the variables without effect.
    ///
    /// It ignores variables without two underscores that name no key at the top, because Kubernetes sets some
    /// (`SKALD_SERVICE_HOST`) beside every service of that name.
    pub(super) fn environment(
        variables: &[(String, String)],
        defaults: &Value,
    ) -> Result<(Self, Vec<Unused>), Error> {
        let ours = variables.iter().filter(|(name, _)| !name.starts_with(DEFAULT_PREFIX));
        Self::variables(ours, VARIABLE_PREFIX, defaults)
    }

    /// Reads variables such as `SKALD_DEFAULT_SERVER__HTTP_LISTEN_PORT`, as [`Layer::environment`] does.
    pub(super) fn default_environment(
        variables: &[(String, String)],
        defaults: &Value,
    ) -> Result<(Self, Vec<Unused>), Error> {
        Self::variables(variables.iter(), DEFAULT_PREFIX, defaults)
    }

    fn variables<'a>(
        variables: impl Iterator<Item = &'a (String, String)>,
        prefix: &'static str,
        defaults: &Value,
    ) -> Result<(Self, Vec<Unused>), Error> {
        let mut texts = Texts::default();
        for (name, value) in variables {
            let Some(rest) = name.strip_prefix(prefix) else { continue };
            let key = rest.to_ascii_lowercase().replace("__", ".");
            if !rest.contains("__") && defaults.get(&key).is_none_or(Value::is_object) {
                continue;
            }
            let fail = |e| Error(format!("environment variable {name}: {e}"));
            texts.set(name, &key, value, defaults).map_err(fail)?;
        }
        let (tree, unused) = texts.finish(defaults).map_err(|e| Error(format!("environment: {e}")))?;
        Ok((Self { origin: Origin::Environment(prefix), tree, names_loki_store: false }, unused))
    }

    /// Reads keys from the command line. Returns the layer and the flags without effect.
    pub(super) fn flags(given: &[Flag], defaults: &Value) -> Result<(Self, Vec<Unused>), Error> {
        let mut texts = Texts::default();
        let mut known = Vec::new();
        for flag in given {
            let fail = |e| Error(format!("flag {}: {e}", flag.name));
            match flags::key_of(flag, defaults) {
                Some(key) => {
                    texts.set(&flag.name, &key, &flag.value, defaults).map_err(fail)?;
                    known.push((flag.name.clone(), key));
                }
                None => texts.unused.push(Unused { name: flag.name.clone(), loss: Loss::Nothing }),
            }
        }
        let (tree, unused) = texts.finish(defaults).map_err(|e| Error(format!("flags: {e}")))?;
        Ok((Self { origin: Origin::Flags(known), tree, names_loki_store: false }, unused))
    }
}

/// Keys that come one by one, with values as text.
struct Texts {
    tree: Value,
    unused: Vec<Unused>,
}

impl Default for Texts {
    fn default() -> Self {
        Self { tree: Value::Object(Map::new()), unused: Vec::new() }
    }
}

impl Texts {
    fn set(&mut self, name: &str, key: &str, value: &str, defaults: &Value) -> Result<(), String> {
        match keys::effect(key, value, defaults)? {
            Effect::Read => insert(&mut self.tree, key, Value::String(value.to_owned())),
            Effect::Unused(loss) => self.unused.push(Unused { name: name.to_owned(), loss }),
        }
        Ok(())
    }

    fn finish(mut self, defaults: &Value) -> Result<(Value, Vec<Unused>), String> {
        if let Some(Value::Object(s3)) = self.tree.pointer_mut("/common/storage/s3") {
            storage::unify("s3", s3)?;
        }
        coerce(&mut self.tree, defaults, true);
        Ok((self.tree, self.unused))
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
                    let flag = flags.iter().rfind(|(_, of)| *of == key).map_or("", |(name, _)| name.as_str());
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

/// Describes each wrong value and its origin, one line per value.
pub(super) fn explain(errors: figment::Error) -> String {
    let explained = errors.into_iter().map(|error| {
        let path: Vec<&str> = error.path.iter().map(String::as_str).collect();
        let place = match &error.metadata {
            Some(metadata) => metadata.interpolate(&Profile::Default, &path),
            None => path.join("."),
        };
        match &error.kind {
            Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
                format!("{place}: expected {expected}, found {found}")
            }
            Kind::UnknownVariant(found, expected) => {
                format!("{place}: expected one of {}, found {found:?}", expected.join(", "))
            }
            Kind::Message(text) => format!("{place}: {text}"),
            other => format!("{place}: {other}"),
        }
    });
    explained.collect::<Vec<_>>().join("\n")
}

/// Sets the key with dots to `value`, and creates the maps on the way.
fn insert(tree: &mut Value, key: &str, value: Value) {
    let mut at = tree;
    for part in key.split('.') {
        if !at.is_object() {
            *at = Value::Object(Map::new());
        }
        at = &mut at[part];
    }
    *at = value;
}

/// Gives scalars the type that the defaults have, where that is meant: `region: 1` is text. With `from_text` all values are
/// text, and numbers, booleans and lists are read from them.
fn coerce(tree: &mut Value, defaults: &Value, from_text: bool) {
    match (&mut *tree, defaults) {
        (Value::Object(map), Value::Object(defaults)) => {
            for (key, value) in map {
                if let Some(default) = defaults.get(key) {
                    coerce(value, default, from_text);
                }
            }
        }
        (Value::Number(n), Value::String(_)) => *tree = n.to_string().into(),
        (Value::Bool(b), Value::String(_)) => *tree = b.to_string().into(),
        (Value::String(text), Value::Array(_)) if from_text => {
            let parts = text.split(',').map(str::trim).filter(|p| !p.is_empty());
            *tree = parts.map(Value::from).collect();
        }
        (Value::String(text), Value::Number(_) | Value::Bool(_)) if from_text => {
            if let Ok(value @ (Value::Number(_) | Value::Bool(_))) = serde_json::from_str(text.trim()) {
                *tree = value;
            }
        }
        // Loki reads YAML 1.1, in which these are truth values.
        (Value::String(text), Value::Bool(_)) => {
            let text = text.to_ascii_lowercase();
            match text.as_str() {
                "yes" | "on" | "true" => *tree = true.into(),
                "no" | "off" | "false" => *tree = false.into(),
                _ => {}
            }
        }
        _ => {}
    }
}
