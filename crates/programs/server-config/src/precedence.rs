//! Moves values between the keys of a configuration, and reports each setting that loses to another.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::keys::child_path;

/// The conflicts between the settings of one source.
#[derive(Default)]
pub(crate) struct Precedence {
    /// One message for each setting that has lost. They quote no value, which could be a secret.
    pub(crate) warnings: Vec<String>,
    /// The setting that the user wrote, for each key that got its value from another.
    sources: HashMap<String, String>,
}

impl Precedence {
    pub(crate) fn report(&mut self, winner: &str, loser: &str) {
        let winner = self.sources.get(winner).map_or(winner, String::as_str);
        let loser = self.sources.get(loser).map_or(loser, String::as_str);
        self.warnings.push(format!("{winner} takes precedence over {loser}"));
    }

    /// Sets the dotted `key` of `section` on behalf of the setting `source`, which loses if the key has another value
    /// already. `path` is the name of the section, and `source` is a full name.
    pub(crate) fn assign(&mut self, section: &mut Value, path: &str, key: &str, value: Value, source: &str) {
        let slot = slot(section, key);
        if slot.is_null() || slot == "" {
            *slot = value;
            let source = self.sources.get(source).map_or(source, String::as_str).to_owned();
            self.sources.insert(child_path(path, key), source);
        } else if *slot != value && value != "" {
            self.report(&child_path(path, key), source);
        }
    }
}

/// Returns the value of the dotted `key`, and creates the key and its sections as needed.
pub(crate) fn slot<'a>(tree: &'a mut Value, key: &str) -> &'a mut Value {
    key.split('.').fold(tree, |section, name| {
        if !section.is_object() {
            *section = Value::Object(Map::new());
        }
        &mut section[name]
    })
}

/// Returns the value of the dotted `key`, which is null if it is missing.
pub(crate) fn get<'a>(tree: &'a Value, key: &str) -> &'a Value {
    key.split('.').fold(tree, |section, name| &section[name])
}

/// Removes the dotted `key` and returns its value.
pub(crate) fn take(tree: &mut Value, key: &str) -> Option<Value> {
    match key.split_once('.') {
        Some((section, rest)) => take(tree.get_mut(section)?, rest),
        None => tree.as_object_mut()?.remove(key),
    }
}

/// Like [`take`], but leaves a value that is not a map for validation to refuse.
pub(crate) fn take_section(tree: &mut Value, key: &str) -> Option<Value> {
    if get(tree, key).is_object() { take(tree, key) } else { None }
}
