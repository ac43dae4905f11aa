//! A parsed configuration file, which knows the line of each key.

use std::fmt::Display;
use std::path::Path;

use anyhow::{Error, Result, anyhow, ensure};
use serde::Deserialize as _;
use serde_json::{Map, Value};
use skald_config::expand::{Dialect, Expanded, Reference, expand, find_references};
use skald_config::yaml::{self, Node, Options, Schema};

use super::Sources;

/// It does not quote the name, which may be a part of a password.
const BRACELESS_ADVICE: &str =
    "a variable without braces is not expanded; write ${NAME} to expand it, or $$ for a dollar";

/// A configuration file or a file of per-tenant overrides.
pub(crate) struct ConfigFile {
    pub(crate) name: String,
    root: Node,
    /// Whether references to environment variables were replaced.
    pub(crate) is_expanded: bool,
    /// Warnings from the expansion of environment variables.
    pub(crate) warnings: Vec<String>,
    /// The first line with a `$NAME` that was not expanded, although that variable is set.
    pub(crate) braceless_line: Option<usize>,
}

/// The rules for a `$NAME` without braces, and for text that looks like a number.
#[derive(Clone, Copy)]
pub(crate) enum Reading {
    /// Both stay as they were typed.
    Verbatim,
    /// As in version 0.4, `$NAME` is expanded, and `2024.10` becomes `2024.1`.
    Former,
}

impl ConfigFile {
    /// Reads and parses a file. Expands variables if `sources` asks for that.
    pub(crate) fn read(path: &Path, sources: &Sources, reading: Reading) -> Result<Self> {
        let (dialect, schema) = match reading {
            Reading::Verbatim => (Dialect::Server, Schema::Core),
            Reading::Former => (Dialect::Braceless, Schema::Lossy),
        };
        let text = read_file(path)?;
        if !sources.expand_env {
            return Self::parse_with(path, &text, schema);
        }

        let environment = &sources.environment;
        let expanded = expand(&text, dialect, &|name| {
            environment.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone())
        });
        let Expanded { text, mut warnings, braceless_line } =
            expanded.map_err(|error| anyhow!("{}: {error}", path.display()))?;
        warnings.extend(braceless_line.map(|line| format!("line {line}: {BRACELESS_ADVICE}")));
        Ok(Self { is_expanded: true, warnings, braceless_line, ..Self::parse_with(path, &text, schema)? })
    }

    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self> {
        Self::parse_with(path, text, Schema::Core)
    }

    fn parse_with(path: &Path, text: &str, schema: Schema) -> Result<Self> {
        let name = path.display().to_string();
        let options = Options { schema, ..Options::default() };
        let root = yaml::parse(text, options).map_err(|error| anyhow!("{name}: {error}"))?;
        Ok(Self { name, root, is_expanded: false, warnings: Vec::new(), braceless_line: None })
    }

    /// Returns the top-level mapping, without the keys whose value is null.
    pub(crate) fn to_tree(&self) -> Result<Value> {
        let map = Map::deserialize(&self.root).map_err(|error| anyhow!("{}: {error}", self.name))?;
        let mut tree = Value::Object(map);
        remove_nulls(&mut tree);
        Ok(tree)
    }

    /// Returns `problem` as an error in this file, with the line of each key that it names.
    pub(crate) fn error(&self, problem: impl Display) -> Error {
        self.locate(format_args!("{}: {problem}", self.name), |_| false)
    }

    /// Adds the file name and line number to each line of `error` that names a key of this file. Skips the dotted keys
    /// that satisfy `is_overridden`.
    ///
    /// Settings are validated after the file, the environment and the flags are merged, by crates that do not know
    /// where a value came from. The key in the text of a message is therefore the only link back to the file.
    pub(crate) fn locate(&self, error: impl Display, is_overridden: impl Fn(&str) -> bool) -> Error {
        let prefix = format!("{}: ", self.name);
        let text = error.to_string();

        let lines = text.lines().map(|line| {
            let message = line.trim_prefix(&prefix);
            match self.find_key(message) {
                Some(key) if line.starts_with(&prefix) || !is_overridden(&key.path.join(".")) => {
                    format!("{prefix}line {}: {message}", key.line)
                }
                _ => line.to_owned(),
            }
        });
        Error::msg(lines.collect::<Vec<_>>().join("\n"))
    }

    /// Returns the key of this file that `message` is about, such as `server.log_level` for
    /// "server.log_level: unknown level". If the message names several keys, the most deeply nested one wins.
    fn find_key<'a>(&self, message: &'a str) -> Option<Key<'a>> {
        // What follows a semicolon is advice, which names other keys.
        let statement = message.split(';').next()?;
        let words: Vec<_> =
            statement.split(|c| " .:,()".contains(c)).filter(|word| !word.is_empty()).collect();

        // `max_by_key` returns the last of equal items, so searching backwards breaks ties in favor of the first key.
        let keys = (0..words.len()).rev().map(|start| self.descend(&words[start..]));
        keys.max_by_key(|key| key.path.len()).filter(|key| !key.path.is_empty())
    }

    /// Follows `words` from the root for as long as they are keys.
    fn descend<'a>(&self, words: &[&'a str]) -> Key<'a> {
        let mut found = Key { path: Vec::new(), line: 0 };
        let mut node = &self.root;
        for word in words {
            let Some((key, value)) = node.pairs().iter().find(|(key, _)| key.as_str() == Some(word)) else {
                break;
            };
            found.path.push(word);
            found.line = key.line();
            node = value;
        }
        found
    }

    /// Fails if a value in `applied`, the part of the file that has an effect, refers to an environment variable.
    pub(crate) fn reject_references(&self, applied: &Value) -> Result<()> {
        let applied = applied.to_string();
        for Reference { name, line } in find_references(&self.root) {
            let is_applied = applied.contains(&format!("${{{name}"));
            ensure!(!is_applied, "{}: line {line}: unexpanded variable ${{{name}}}", self.name);
        }
        Ok(())
    }
}

/// A key of the file, with the sections that contain it.
struct Key<'a> {
    path: Vec<&'a str>,
    line: usize,
}

pub(crate) fn read_file(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).map_err(|error| anyhow!("failed to read {}: {error}", path.display()))
}

fn remove_nulls(tree: &mut Value) {
    match tree {
        Value::Object(map) => {
            map.retain(|_, value| !value.is_null());
            map.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
