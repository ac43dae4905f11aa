//! Settings that are valid, but have no effect because of another one.

use std::path::Path;

use serde_json::Value;

use super::file::{ConfigFile, read_file};
use super::keys::is_off;
use super::precedence::{Precedence, get};
use super::{Config, storage_class, to_tree};

pub(crate) const RETENTION_LIMITS: [&str; 3] = ["retention_period", "retention_stream", "retention_bytes"];

/// Pairs of Skald's own keys, of which the second is only a fallback for the first.
const FALLBACKS: [(&str, &str); 5] = [
    ("memberlist.advertise_addr", "common.instance_addr"),
    ("ingester.instance_id", "memberlist.node_name"),
    ("common.storage.azure.connection_string", "common.storage.azure.account_key"),
    ("common.storage.azure.connection_string", "common.storage.azure.client_secret"),
    ("common.storage.azure.account_key", "common.storage.azure.client_secret"),
];

/// Returns one message for each such setting.
pub(crate) fn ineffective_settings(config: &Config) -> Vec<String> {
    let tree = to_tree(config);
    let mut precedence = Precedence::default();
    for (winner, loser) in FALLBACKS {
        if !is_off(get(&tree, winner)) && !is_off(get(&tree, loser)) {
            precedence.report(winner, loser);
        }
    }
    let directory = &config.common.storage.filesystem.chunks_directory;
    if config.common.storage.directory().is_none() && *directory != config.common.path_prefix.join("tables") {
        precedence.report("the bucket in common.storage", "common.storage.filesystem.chunks_directory");
    }

    let mut warnings = precedence.warnings;
    warnings.extend(storage_class::warnings(config));
    if !config.compactor.removal.retention_enabled {
        for name in retention_settings(config, &tree) {
            warnings.push(format!(
                "{name} has no effect, and logs are kept forever; set compactor.retention_enabled to true"
            ));
        }
    }

    if config.common.replication_factor > 1 && !config.is_clustered() {
        warnings.push(
            "common.replication_factor has no effect, because a standalone process stores a single replica; set \
             memberlist.join_members"
                .to_owned(),
        );
    }

    let remote_write = &config.ruler.remote_write;
    if !remote_write.enabled && !remote_write.clients.is_empty() {
        warnings.push(
            "ruler.remote_write.clients has no effect, and recorded samples are discarded; set \
             ruler.remote_write.enabled to true"
                .to_owned(),
        );
    }
    warnings
}

/// Returns the names of the settings that ask for retention.
fn retention_settings(config: &Config, tree: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for section in ["limits_config", "audit"] {
        names.extend(retention_limits(&tree[section]).map(|key| format!("{section}.{key}")));
    }
    if config.compactor.archive().is_some() {
        names.push("compactor.archive".to_owned());
    }

    for path in config.runtime_config.paths() {
        if let Some(key) = first_retention_override(&path) {
            names.push(format!("{key} in {}", path.display()));
        }
    }
    names
}

/// Returns a retention limit that a file of overrides sets for any tenant.
fn first_retention_override(path: &Path) -> Option<&'static str> {
    // Loading the overrides reports a file that is missing or invalid.
    let text = read_file(path).ok()?;
    let tree = ConfigFile::parse(path, &text).ok()?.to_tree().ok()?;

    tree["overrides"].as_object()?.values().flat_map(retention_limits).next()
}

fn retention_limits(section: &Value) -> impl Iterator<Item = &'static str> {
    RETENTION_LIMITS.into_iter().filter(|key| !is_off(&section[key]))
}
