//! Validates configuration keys.
//!
//! Skald's keys are those of the default configuration, which the functions here receive as the JSON tree
//! `defaults`. `loki_keys.txt` lists the keys that only Loki has. Skald either ignores such a key or, if
//! ignoring it would be harmful, rejects a configuration that turns it on.

use std::net::Ipv6Addr;
use std::sync::LazyLock;

use anyhow::{Error, Result, anyhow, bail, ensure};
use serde_json::{Map, Value};

use super::ignored::{IgnoreReason, IgnoredSetting};
use super::precedence::get;

/// Loki's URL shorthand for an S3 section. It is expanded into individual keys before they are checked.
const S3_URL: &str = "common.storage.s3.s3";

/// The similarity above which an unknown key is taken for a misspelling of a known one.
const MIN_KEY_SIMILARITY: f64 = 0.6;
/// The corresponding threshold for environment variables. It is higher, because many are not meant as settings.
const MIN_VARIABLE_SIMILARITY: f64 = 0.72;

/// The parsed `loki_keys.txt`, which has one key per line:
///
/// ```text
/// key            ignored, because Skald does not need it
/// ~key           ignored, because it tunes Loki's performance
/// ?key message   ignored, because the feature is unsupported
/// !key message   rejected
/// ```
static LOKI_KEYS: LazyLock<LokiKeys> = LazyLock::new(|| LokiKeys::parse(include_str!("loki_keys.txt")));

#[derive(Default)]
struct LokiKeys {
    ignored: Vec<IgnoredKey>,
    rejected: Vec<RejectedKey>,
}

/// A key of Loki that has no effect.
struct IgnoredKey {
    /// A leading or trailing `*` is a wildcard.
    pattern: &'static str,
    reason: IgnoreReason,
}

/// A key or section of Loki that prevents startup, because ignoring it would be harmful.
struct RejectedKey {
    key: &'static str,
    reason: &'static str,
}

impl LokiKeys {
    fn parse(table: &'static str) -> Self {
        let mut keys = Self::default();
        for line in table_lines(table) {
            match line.strip_prefix('!') {
                Some(rest) => {
                    let (key, reason) = rest.split_once(' ').expect("`!` lines have a message");
                    keys.rejected.push(RejectedKey { key, reason });
                }
                None => keys.ignored.push(IgnoredKey::parse(line)),
            }
        }
        keys
    }

    /// Returns why `path` is ignored, or `None` if it is not an ignored Loki key. A leading wildcard wins,
    /// and then the longest pattern.
    fn ignore_reason(&self, path: &str) -> Option<IgnoreReason> {
        let path = listed_path(path);
        let matching = self.ignored.iter().filter(|key| key.matches(&path));
        matching.max_by_key(|key| (key.pattern.starts_with('*'), key.pattern.len())).map(|key| key.reason)
    }

    /// Returns the error message if `path` or one of its parent sections is rejected.
    fn rejection_reason(&self, path: &str) -> Option<&'static str> {
        let path = listed_path(path);
        let rejected = self.rejected.iter().find(|rejected| strip_section(&path, rejected.key).is_some())?;
        Some(rejected.reason)
    }

    /// Returns `true` if keys under `path` are listed individually, not just as `path.*`.
    fn has_children(&self, path: &str) -> bool {
        let path = listed_path(path);
        self.ignored
            .iter()
            .filter_map(|key| strip_section(key.pattern, &path))
            .any(|rest| !matches!(rest, "" | ".*"))
    }
}

impl IgnoredKey {
    fn parse(line: &'static str) -> Self {
        if let Some(rest) = line.strip_prefix('?') {
            let (pattern, message) = rest.split_once(' ').expect("`?` lines have a message");
            Self { pattern, reason: IgnoreReason::Unsupported(message) }
        } else if let Some(pattern) = line.strip_prefix('~') {
            Self { pattern, reason: IgnoreReason::Tuning }
        } else {
            Self { pattern: line, reason: IgnoreReason::Unneeded }
        }
    }

    fn matches(&self, path: &str) -> bool {
        match self.pattern.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix) || prefix.strip_suffix('.') == Some(path),
            None => self.pattern.strip_prefix('*').map_or(self.pattern == path, |name| path.ends_with(name)),
        }
    }
}

/// Returns the lines of `loki_keys.txt` or `loki_flags.txt` that are neither blank nor comments.
pub(crate) fn table_lines(table: &str) -> impl Iterator<Item = &str> {
    table.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Returns the path under which `loki_keys.txt` lists a key. The rule store has the keys of `common.storage`.
fn listed_path(path: &str) -> String {
    match path.strip_prefix("ruler_storage.") {
        Some(key) => format!("common.storage.{key}"),
        None => path.to_owned(),
    }
}

/// Returns `true` if `value` is empty, zero or false. A section is off if its `enabled` key is, or if all its
/// values are.
pub(crate) fn is_off(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(on) => !on,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => matches!(text.trim(), "" | "false" | "False" | "FALSE" | "0" | "0s"),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.get("enabled").is_some_and(is_off) || map.values().all(is_off),
    }
}

/// Returns `true` if `value` is true in any of YAML's spellings.
pub(crate) fn is_true(value: &Value) -> bool {
    skald_config::yaml::from_json(value) == Ok(true)
}

/// The original and new path of a relocated section, so that messages can use the path that the user wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MovedSection {
    pub(crate) from: String,
    pub(crate) to: String,
}

/// Validates the keys of a file, then removes and returns the ignored ones. `moved` maps a relocated section
/// back to its original path for messages.
///
/// # Errors
/// Fails if any key is unknown or rejected. The error lists all such keys and suggests the closest
/// match for unknown ones.
pub(crate) fn check(
    tree: &mut Value,
    defaults: &Value,
    moved: Option<&MovedSection>,
) -> Result<Vec<IgnoredSetting>> {
    let mut checker = KeyChecker { root: defaults, moved, ignored: Vec::new(), errors: Vec::new() };
    if let Value::Object(map) = tree {
        checker.walk(map, defaults, "");
    }

    let KeyChecker { ignored, errors, .. } = checker;
    ensure!(errors.is_empty(), "{}", errors.iter().map(Error::to_string).collect::<Vec<_>>().join("\n"));
    Ok(ignored)
}

/// The effect of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Skald uses the key.
    Applied,
    /// Only Loki uses the key.
    Ignored(IgnoreReason),
}

/// Returns the effect of setting the dotted `key` to the unparsed `value`.
///
/// # Errors
/// Fails if the key is unknown, names a section, or enables a rejected setting, or if a list has brackets.
pub(crate) fn effect(key: &str, value: &str, defaults: &Value) -> Result<Effect> {
    match key.split('.').try_fold(defaults, |node, part| node.get(part)) {
        Some(Value::Object(_)) => bail!("{key} is a section, not a key"),
        Some(Value::Array(_)) if has_list_brackets(value) => {
            bail!("{key} takes a comma-separated list without brackets, such as a,b")
        }
        Some(_) => Ok(Effect::Applied),
        None if key == S3_URL => Ok(Effect::Applied),
        None => check_loki_key(key, value, defaults).map(Effect::Ignored),
    }
}

/// Returns why a key that Skald lacks may be ignored.
fn check_loki_key(key: &str, value: &str, defaults: &Value) -> Result<IgnoreReason> {
    match LOKI_KEYS.rejection_reason(key) {
        Some(_) if is_off(&value.into()) => Ok(IgnoreReason::Unneeded),
        Some(reason) => bail!("{key}: {reason}"),
        None => LOKI_KEYS.ignore_reason(key).ok_or_else(|| unknown_key(key, defaults)),
    }
}

/// Returns `true` if `value` starts with a bracket, other than that of an IPv6 address as in `[::1]:7946`.
fn has_list_brackets(value: &str) -> bool {
    let first = value.trim_start().strip_prefix('[').and_then(|rest| rest.split([']', '%']).next());
    first.is_some_and(|first| first.parse::<Ipv6Addr>().is_err())
}

/// Returns `true` if the dotted `key` is a Skald or Loki key.
pub(crate) fn is_known(key: &str, defaults: &Value) -> bool {
    effect(key, "", defaults).is_ok()
}

/// What an environment variable means.
pub(crate) enum Variable {
    /// It sets this dotted key, which may be unknown.
    Key(String),
    /// It was probably meant to set this key.
    Resembles(String),
    /// It is for the command line or for another program.
    Unrelated,
}

/// Resolves the `name` of a variable without its prefix. Double underscores separate sections, as in
/// `SERVER__LOG_LEVEL`. `SERVER_LOG_LEVEL` is accepted too, provided that it matches only one key.
pub(crate) fn resolve_variable(name: &str, defaults: &Value) -> Variable {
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
    if let [key] = matching[..] {
        return Variable::Key(key.clone());
    }
    if dotted.contains('.') {
        return Variable::Key(dotted);
    }

    match most_similar(keys, MIN_VARIABLE_SIMILARITY, |key| variable_similarity(&name, key)) {
        Some(key) => Variable::Resembles(key),
        None => Variable::Unrelated,
    }
}

/// Scores a variable's `name` against `key`. A typo scores at most 1. A name that only lacks its section, such
/// as `log_level` for `server.log_level`, scores above 1.
fn variable_similarity(name: &str, key: &str) -> f64 {
    let flat_key = key.replace('.', "_");
    let score = strsim::normalized_damerau_levenshtein(&flat_key, name);

    let lacks_section =
        name.contains('_') && flat_key.ends_with(&format!("_{name}")) && may_suggest(key, name);
    if lacks_section { score + 1.0 } else { score }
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
    errors: Vec<Error>,
}

impl KeyChecker<'_> {
    /// Checks the section `map` at the path `parent`, and keeps only Skald's keys in it.
    fn walk(&mut self, map: &mut Map<String, Value>, defaults: &Value, parent: &str) {
        map.retain(|key, value| {
            let path = child_path(parent, key);
            if let Some(reason) = LOKI_KEYS.rejection_reason(&path) {
                if !is_off(value) {
                    self.errors.push(anyhow!("{}: {reason}", self.original_path(&path)));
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
                Some(reason) => self.ignore(path, value, reason),
                None => self.errors.push(unknown_key(&self.original_path(path), self.root)),
            },
        }
    }

    /// Reports a key, or a section and those of its keys that have an explanation of their own.
    fn ignore(&mut self, path: &str, value: &Value, reason: IgnoreReason) {
        self.ignored.push(IgnoredSetting { name: self.original_path(path), reason });

        let mut keys = Vec::new();
        collect_paths(value, "", &mut keys);
        for key in keys.iter().filter(|key| !is_off(get(value, key))) {
            let name = child_path(path, key);
            if let Some(own) = LOKI_KEYS.ignore_reason(&name).filter(|own| *own != reason) {
                self.ignored.push(IgnoredSetting { name, reason: own });
            }
        }
    }

    /// Returns `path` as the user wrote it, before its section was moved.
    fn original_path(&self, path: &str) -> String {
        if let Some(MovedSection { from, to }) = self.moved
            && let Some(rest) = strip_section(path, to)
        {
            return format!("{from}{rest}");
        }
        path.to_owned()
    }
}

/// Returns the error for an unknown key, which suggests the closest known key if any is close enough.
fn unknown_key(path: &str, defaults: &Value) -> Error {
    let mut known = Vec::new();
    collect_paths(defaults, "", &mut known);
    known
        .extend(LOKI_KEYS.ignored.iter().map(|key| key.pattern.trim_end_matches(['*', '.', '_']).to_owned()));
    known.retain(|key| may_suggest(key, path));

    match most_similar(known, MIN_KEY_SIMILARITY, |key| similarity(path, key)) {
        Some(suggestion) => anyhow!("unknown key {path}; did you mean {suggestion}?"),
        None => anyhow!("unknown key {path}; run `skald config show` to list all keys"),
    }
}

/// Returns the key with the highest `score`, if that exceeds `threshold`.
fn most_similar(keys: Vec<String>, threshold: f64, score: impl Fn(&str) -> f64) -> Option<String> {
    let scored = keys.into_iter().map(|key| (score(&key), key));
    let (best_score, key) = scored.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (best_score > threshold).then_some(key)
}

/// Returns `true` if `key` may be suggested in place of `given`. A user who misplaces `retention_period` almost
/// always means the retention of logs, so the audit log's key of the same name is not suggested.
fn may_suggest(key: &str, given: &str) -> bool {
    key != "audit.retention_period" || given.starts_with("audit")
}

/// Scores similarity from 0 to 1. A key in the wrong section scores almost as high as one with a typo.
fn similarity(given: &str, key: &str) -> f64 {
    const NAME_WEIGHT: f64 = 0.9;
    const TIE_BREAK_WEIGHT: f64 = 0.05;

    let path_score = strsim::normalized_damerau_levenshtein(given, key);
    let name_score = strsim::normalized_damerau_levenshtein(last_name(given), last_name(key));
    // The full path breaks ties between equally similar names.
    path_score.max(NAME_WEIGHT * name_score + TIE_BREAK_WEIGHT * path_score)
}

fn collect_paths(tree: &Value, parent: &str, out: &mut Vec<String>) {
    let Value::Object(map) = tree else { return };
    for (key, value) in map {
        let path = child_path(parent, key);
        collect_paths(value, &path, out);
        out.push(path);
    }
}

/// Returns the dotted path of `key` in the section `parent`, which is empty at the top level.
pub(crate) fn child_path(parent: &str, key: &str) -> String {
    if parent.is_empty() { key.to_owned() } else { format!("{parent}.{key}") }
}

/// Returns the rest of `path`, with its leading dot, if `path` is `section` or lies within it.
fn strip_section<'a>(path: &'a str, section: &str) -> Option<&'a str> {
    path.strip_prefix(section).filter(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn last_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or_default()
}
