//! Validates configuration keys.
//!
//! Skald's keys are those of the default configuration, which the functions here receive as the JSON tree
//! `defaults`. `loki_keys.txt` lists the keys that only Loki has. Skald either ignores such a key or, if
//! ignoring it would be harmful, rejects a configuration that turns it on.

use std::net::Ipv6Addr;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::ignored::{IgnoreReason, IgnoredSetting};
use super::storage::MovedSection;

/// Loki's URL shorthand for an S3 section. It is expanded into individual keys before they are checked.
const S3_URL: &str = "common.storage.s3.s3";

/// The parsed `loki_keys.txt`, whose header describes the format.
static LOKI_KEYS: LazyLock<LokiKeys> = LazyLock::new(|| LokiKeys::parse(include_str!("loki_keys.txt")));

#[derive(Default)]
struct LokiKeys {
    /// Keys that Skald ignores, with the reason. A trailing `*` is a wildcard.
    ignored: Vec<(&'static str, IgnoreReason)>,
    /// Keys that prevent startup because ignoring them would be harmful, with the error message.
    rejected: Vec<(&'static str, &'static str)>,
}

impl LokiKeys {
    fn parse(table: &'static str) -> Self {
        let mut keys = Self::default();
        for line in table.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')) {
            let key_and_message = || line[1..].split_once(' ').expect("`!` and `?` lines have a message");
            // The first character classifies the key: `!` rejected, `?` unsupported, `~` performance tuning.
            match line.as_bytes()[0] {
                b'!' => keys.rejected.push(key_and_message()),
                b'?' => {
                    let (key, message) = key_and_message();
                    keys.ignored.push((key, IgnoreReason::Unsupported(message)));
                }
                b'~' => keys.ignored.push((&line[1..], IgnoreReason::Tuning)),
                _ => keys.ignored.push((line, IgnoreReason::Unneeded)),
            }
        }
        keys
    }

    /// Returns why `path` is ignored, or `None` if it is not an ignored Loki key. The longest matching
    /// pattern wins.
    fn ignore_reason(&self, path: &str) -> Option<IgnoreReason> {
        let path = &*listed_path(path);
        let matches = |key: &str| match key.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix) || prefix.strip_suffix('.') == Some(path),
            None => key == path,
        };
        let matching = self.ignored.iter().filter(|(key, _)| matches(key));
        matching.max_by_key(|(key, _)| key.len()).map(|(_, reason)| *reason)
    }

    /// Returns the error message if `path` or one of its parent sections is rejected.
    fn rejection_reason(&self, path: &str) -> Option<&'static str> {
        let path = &*listed_path(path);
        let is_within =
            |key: &str| path.strip_prefix(key).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        self.rejected.iter().find(|(key, _)| is_within(key)).map(|(_, reason)| *reason)
    }

    /// Returns `true` if keys under `path` are listed individually, not just as `path.*`.
    fn has_children(&self, path: &str) -> bool {
        let path = &*listed_path(path);
        let is_child =
            |key: &str| key.strip_prefix(path).is_some_and(|rest| rest.starts_with('.') && rest != ".*");
        self.ignored.iter().any(|(key, _)| is_child(key))
    }
}

/// Returns the path under which `loki_keys.txt` lists a key. The rule store has the keys of `common.storage`.
fn listed_path(path: &str) -> String {
    path.strip_prefix("ruler_storage.").map_or_else(|| path.to_owned(), |key| format!("common.storage.{key}"))
}

/// Returns `true` if `value` is empty, zero or false. A section is off if its `enabled` key is, or if all its
/// values are.
pub(super) fn is_off(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(on) => !on,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => matches!(text.trim(), "" | "false" | "0" | "0s"),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.get("enabled").is_some_and(is_off) || map.values().all(is_off),
    }
}

/// Validates the keys of a file, then removes and returns the ignored ones. `moved` maps a relocated section
/// back to its original path for messages.
///
/// # Errors
/// Fails if any key is unknown or rejected. The error lists all such keys and suggests the closest match for
/// unknown ones.
pub(super) fn check(
    tree: &mut Value,
    defaults: &Value,
    moved: Option<&MovedSection>,
) -> Result<Vec<IgnoredSetting>, String> {
    let mut checker = KeyChecker { root: defaults, moved, ignored: Vec::new(), errors: Vec::new() };
    if let Value::Object(map) = tree {
        checker.walk(map, defaults, "");
    }
    let KeyChecker { ignored, errors, .. } = checker;
    if errors.is_empty() { Ok(ignored) } else { Err(errors.join("\n")) }
}

/// The effect of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Skald uses the key.
    Applied,
    /// Only Loki uses the key.
    Ignored(IgnoreReason),
}

/// Returns the effect of setting the dotted `key` to the unparsed `value`.
///
/// # Errors
/// Fails if the key is unknown, names a section, or enables a rejected setting, or if a list has brackets.
pub(super) fn effect(key: &str, value: &str, defaults: &Value) -> Result<Effect, String> {
    match key.split('.').try_fold(defaults, |node, part| node.get(part)) {
        Some(Value::Object(_)) => Err(format!("{key} is a section, not a key")),
        Some(Value::Array(_)) if has_list_brackets(value) => {
            Err(format!("{key} takes a comma-separated list without brackets, such as a,b"))
        }
        Some(_) => Ok(Effect::Applied),
        None if key == S3_URL => Ok(Effect::Applied),
        None => match (LOKI_KEYS.rejection_reason(key), LOKI_KEYS.ignore_reason(key)) {
            (Some(reason), _) if !is_off(&value.into()) => Err(format!("{key}: {reason}")),
            (Some(_), _) => Ok(Effect::Ignored(IgnoreReason::Unneeded)),
            (None, Some(reason)) => Ok(Effect::Ignored(reason)),
            (None, None) => Err(unknown_key_message(key, defaults)),
        },
    }
}

/// Returns `true` if `value` starts with a bracket, other than that of an IPv6 address as in `[::1]:7946`.
fn has_list_brackets(value: &str) -> bool {
    let first = value.trim_start().strip_prefix('[').and_then(|rest| rest.split([']', '%']).next());
    first.is_some_and(|first| first.parse::<Ipv6Addr>().is_err())
}

/// Returns `true` if the dotted `key` is a Skald or Loki key.
pub(super) fn is_known(key: &str, defaults: &Value) -> bool {
    effect(key, "", defaults).is_ok()
}

/// What an environment variable means.
pub(super) enum Variable {
    /// It sets this dotted key, which may be unknown.
    Key(String),
    /// It was probably meant to set this key.
    Resembles(String),
    /// It is for the command line or for another program.
    Unrelated,
}

/// Resolves the `name` of a variable without its prefix. Single underscores may separate sections if only one key fits.
pub(super) fn resolve_variable(name: &str, defaults: &Value) -> Variable {
    let name = name.to_ascii_lowercase();
    let dotted = name.replace("__", ".");
    if is_injected_by_kubernetes(&name) {
        return Variable::Unrelated;
    }

    let mut keys = Vec::new();
    collect_paths(defaults, "", &mut keys);
    keys.retain(|key| is_known(key, defaults));
    let flat = dotted.replace('.', "_");
    let matching: Vec<_> = keys.iter().filter(|key| key.replace('.', "_") == flat).collect();
    match matching[..] {
        [key] => return Variable::Key(key.clone()),
        _ if dotted.contains('.') => return Variable::Key(dotted),
        _ => {}
    }

    // The name either has a typo, or lacks its section.
    let scores = keys.into_iter().map(|key| {
        let flat_key = key.replace('.', "_");
        let is_suffix =
            name.contains('_') && flat_key.ends_with(&format!("_{name}")) && may_suggest(&key, &name);
        (strsim::normalized_damerau_levenshtein(&flat_key, &name) + f64::from(is_suffix), key)
    });
    match scores.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((score, key)) if score > 0.72 => Variable::Resembles(key),
        _ => Variable::Unrelated,
    }
}

/// Kubernetes describes a service named `skald` or `skald-querier` in variables such as `SKALD_SERVICE_HOST`.
fn is_injected_by_kubernetes(name: &str) -> bool {
    name.ends_with("service_host") || ["service_port", "_tcp", "_udp"].iter().any(|part| name.contains(part))
}

/// Walks the tree of a file beside the defaults, and collects ignored keys and errors.
struct KeyChecker<'a> {
    /// The complete defaults, which are searched for suggestions.
    root: &'a Value,
    moved: Option<&'a MovedSection>,
    ignored: Vec<IgnoredSetting>,
    errors: Vec<String>,
}

impl KeyChecker<'_> {
    fn walk(&mut self, map: &mut Map<String, Value>, defaults: &Value, parent: &str) {
        map.retain(|key, value| {
            let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };
            if let Some(reason) = LOKI_KEYS.rejection_reason(&path) {
                if !is_off(value) {
                    self.errors.push(format!("{}: {reason}", self.original_path(&path)));
                }
                return false;
            }
            match (defaults.get(key), value) {
                // An empty default marks a map with user-defined keys.
                (Some(Value::Object(default)), _) if default.is_empty() => true,
                (Some(default @ Value::Object(_)), Value::Object(inner)) => {
                    self.walk(inner, default, &path);
                    true
                }
                (Some(_), _) => true,
                (None, value) => {
                    self.check_non_skald_key(&path, value);
                    false
                }
            }
        });
    }

    /// Checks a key that the defaults lack. It may be a Loki section whose keys are listed individually.
    fn check_non_skald_key(&mut self, path: &str, value: &mut Value) {
        match value {
            Value::Object(map) if LOKI_KEYS.has_children(path) => self.walk(map, &Value::Null, path),
            value => match LOKI_KEYS.ignore_reason(path) {
                Some(_) if is_off(value) => {}
                Some(reason) => self.ignored.push(IgnoredSetting { name: self.original_path(path), reason }),
                None => self.errors.push(unknown_key_message(&self.original_path(path), self.root)),
            },
        }
    }

    /// Returns `path` as the user wrote it, before its section was moved.
    fn original_path(&self, path: &str) -> String {
        let moved = self.moved.and_then(|MovedSection { from, to }| {
            let rest =
                path.strip_prefix(to.as_str()).filter(|rest| rest.is_empty() || rest.starts_with('.'))?;
            Some(format!("{from}{rest}"))
        });
        moved.unwrap_or_else(|| path.to_owned())
    }
}

/// Formats the error for an unknown key and suggests the closest known key, if any is close enough.
fn unknown_key_message(path: &str, defaults: &Value) -> String {
    let mut known = Vec::new();
    collect_paths(defaults, "", &mut known);
    known.extend(LOKI_KEYS.ignored.iter().map(|(key, _)| key.trim_end_matches(['*', '.', '_']).to_owned()));
    known.retain(|key| may_suggest(key, path));
    let nearest = known.iter().map(|k| (similarity(path, k), k)).max_by(|a, b| a.0.total_cmp(&b.0));
    match nearest {
        Some((score, nearest)) if score > 0.6 => format!("unknown key {path}; did you mean {nearest}?"),
        _ => format!("unknown key {path}; run `skald config show` to list all keys"),
    }
}

/// A misplaced `retention_period` is meant for the logs, not for the audit log.
fn may_suggest(key: &str, given: &str) -> bool {
    key != "audit.retention_period" || given.starts_with("audit")
}

/// Scores similarity from 0 to 1. A key in the wrong section scores almost as high as one with a typo.
fn similarity(a: &str, b: &str) -> f64 {
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
    let path_score = strsim::normalized_damerau_levenshtein(a, b);
    let name_score = strsim::normalized_damerau_levenshtein(&last(a), &last(b));
    // The full path breaks ties between equally similar names.
    path_score.max(0.9 * name_score + 0.05 * path_score)
}

fn collect_paths(tree: &Value, parent: &str, out: &mut Vec<String>) {
    let Value::Object(map) = tree else { return };
    for (key, value) in map {
        let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };
        collect_paths(value, &path, out);
        out.push(path);
    }
}

/// Returns the section `key`, creating it if it is missing or not an object.
pub(super) fn ensure_object<'a>(tree: &'a mut Value, key: &str) -> &'a mut Value {
    let slot = &mut tree[key];
    if !slot.is_object() {
        *slot = Value::Object(Map::new());
    }
    slot
}
