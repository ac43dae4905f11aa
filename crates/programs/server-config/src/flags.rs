//! Maps Loki's command-line flags to configuration keys.
//!
//! Most flags differ from their key only in the separators: `-server.http-listen-port`. `loki_flags.txt`
//! lists the exceptions and the flags that Skald ignores.

use std::sync::LazyLock;

use serde_json::Value;

use super::{Flag, keys};

/// The parsed `loki_flags.txt`, whose header describes the format.
static FLAGS: LazyLock<Vec<FlagMapping>> = LazyLock::new(|| parse(include_str!("loki_flags.txt")));

/// One line of `loki_flags.txt`.
struct FlagMapping {
    /// A flag name, or a name prefix if `is_prefix` is set.
    name: &'static str,
    is_prefix: bool,
    /// The key or key prefix. `None` if the flag is ignored.
    key: Option<&'static str>,
}

impl FlagMapping {
    fn parse(line: &'static str) -> Self {
        let (pattern, key) = match line.split_once(' ') {
            Some((pattern, key)) => (pattern, Some(key.trim().trim_end_matches('*'))),
            None => (line, None),
        };
        Self { name: pattern.trim_end_matches('*'), is_prefix: pattern.ends_with('*'), key }
    }

    fn matches(&self, flag: &str) -> bool {
        if self.is_prefix { flag.starts_with(self.name) } else { flag == self.name }
    }

    fn map_to_key(&self, flag: &str) -> Option<String> {
        let rest = flag[self.name.len()..].replace('-', "_");
        Some(format!("{}{rest}", self.key?))
    }
}

fn parse(table: &'static str) -> Vec<FlagMapping> {
    keys::table_lines(table).map(FlagMapping::parse).collect()
}

/// Returns the key that `flag` sets, or `None` for a Loki flag that Skald ignores. The returned key may be
/// unknown. `defaults` is the default configuration as a JSON tree, which defines Skald's keys.
///
/// An exact entry in `loki_flags.txt` takes precedence, then a known key that is spelled like the
/// flag, and then the longest matching prefix entry.
pub(crate) fn resolve_key(flag: &Flag, defaults: &Value) -> Option<String> {
    if let Some(key) = &flag.key {
        return Some(key.clone());
    }

    let name = flag.name.trim_start_matches('-');
    if let Some(exact) = find_exact(name) {
        return exact.map_to_key(name);
    }

    let direct_key = name.replace('-', "_");
    if keys::is_known(&direct_key, defaults) {
        return Some(direct_key);
    }

    let longest_prefix =
        FLAGS.iter().filter(|entry| entry.matches(name)).max_by_key(|entry| entry.name.len());
    match longest_prefix {
        Some(entry) => entry.map_to_key(name),
        None => Some(direct_key),
    }
}

/// Returns `true` if `name` is treated as a Loki flag: it contains a dot, or `loki_flags.txt` lists it.
pub fn is_known(name: &str) -> bool {
    name.contains('.') || find_exact(name).is_some()
}

fn find_exact(name: &str) -> Option<&'static FlagMapping> {
    FLAGS.iter().find(|entry| !entry.is_prefix && entry.name == name)
}

#[cfg(test)]
mod tests {
    use super::super::{Config, to_tree};
    use super::*;

    #[track_caller]
    fn check(name: &str, expected: Option<&str>) {
        let defaults = to_tree(&Config::default());
        let flag = Flag { name: format!("-{name}"), key: None, value: String::new() };
        assert_eq!(resolve_key(&flag, &defaults).as_deref(), expected, "{name}");
        assert!(
            expected.is_none_or(|key| keys::is_known(key, &defaults)),
            "{name}: unknown key {expected:?}"
        );
    }

    #[test]
    fn maps_loki_flags_to_keys() {
        check("server.http-listen-port", Some("server.http_listen_port"));
        check("log.level", Some("server.log_level"));
        check("s3.force-path-style", Some("common.storage.s3.s3forcepathstyle"));
        check("common.storage.s3.url", Some("common.storage.s3.s3"));
        check("validation.max-length-label-name", Some("limits_config.max_label_name_length"));
        check("limits.volume-enabled", Some("limits_config.volume_enabled"));
        check("ingester.client.tls-enabled", Some("ingester_client.grpc_client_config.tls_enabled"));
        check("distributor.replication-factor", Some("common.replication_factor"));
        check("boltdb.shipper.compactor.retention-enabled", Some("compactor.retention_enabled"));
        check("memberlist.nodename", Some("memberlist.node_name"));
    }

    #[test]
    fn recognizes_ignored_flags() {
        for name in [
            "legacy-read-mode",
            "ingester.tokens-file-path",
            "distributor.zone-awareness-enabled",
            "distributor.extend-writes",
            "querier.worker-parallelism",
            "frontend.memcached.addresses",
            "store.index-cache-read.redis.endpoint",
        ] {
            check(name, None);
        }
    }

    #[test]
    fn table_maps_only_to_known_keys() {
        let defaults = to_tree(&Config::default());
        for entry in FLAGS.iter().filter(|entry| !entry.is_prefix) {
            if let Some(key) = entry.key {
                assert!(keys::is_known(key, &defaults), "{}: {key}", entry.name);
            }
        }
    }
}
