//! Derives the memory budgets of a process from its memory limit.
//!
//! The default budgets of the roles that the process runs are scaled by one factor, so that they fit beside the budgets that the
//! user has set.

use std::path::Path;

use serde_json::Value;
use skald_cluster::Role;
use skald_runtime::units::{format_bytes, parse_bytes};

const MIB: u64 = 1 << 20;
/// Memory outside of all budgets: the program, connections, and fragmentation (docs/security.md).
const OVERHEAD_BYTES: u64 = 150 * MIB;
/// With less, ordinary pushes and queries are refused.
const MIN_FACTOR: f64 = 0.125;
const MAX_FACTOR: f64 = 8.0;

const READERS: &[Role] = &[Role::Querier, Role::QueryFrontend, Role::Ingester];

/// The keys of the budgets, each with the roles that use it.
const BUDGETS: [(&str, &[Role]); 17] = [
    ("server.form_bytes_max", &Role::ALL),
    ("server.head_bytes_max", &Role::ALL),
    ("server.answer_bytes_max", &Role::ALL),
    ("table.snapshots_bytes_max", &Role::ALL),
    ("distributor.inflight_bytes_max", &[Role::Distributor]),
    ("distributor.background_bytes_max", &[Role::Distributor]),
    ("distributor.stream_cache_bytes", &[Role::Distributor]),
    ("ingester.memory_budget", &[Role::Ingester]),
    ("ingester.wal.queue_bytes", &[Role::Ingester]),
    ("pattern_ingester.max_bytes", &[Role::Ingester]),
    ("querier.query_memory_budget", READERS),
    ("querier.fetch_bytes_max", &[Role::Querier]),
    ("querier.block_cache_bytes", &[Role::Querier]),
    ("query_range.results_cache.cache.embedded_cache.max_size_mb", &[Role::Querier]),
    ("chunk_store_config.chunk_cache_config.embedded_cache.max_size_mb", &[Role::Querier]),
    ("frontend.metadata_cache_bytes", &[Role::QueryFrontend]),
    (COMPACTOR_BUDGET, &[Role::Compactor]),
];
const COMPACTOR_BUDGET: &str = "compactor.memory_budget";

/// Limits within a budget. They scale with it, but take no memory of their own.
const PARTS: [(&str, &str); 2] = [
    ("querier.query_memory_max", "querier.query_memory_budget"),
    ("ingester.segment_target_bytes", "ingester.memory_budget"),
];

/// The memory that a process may use, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    /// `common.memory_limit`. Budgets may grow to use it.
    Configured(u64),
    /// That of the cgroup, which other processes may share. Budgets only shrink.
    Detected(u64),
}

/// Returns new values for the budgets of `roles` in the configuration `tree`, except for those that `is_set` reports as the user's.
pub(super) fn derive(
    limit: Limit,
    roles: &[Role],
    tree: &Value,
    is_set: impl Fn(&str) -> bool,
) -> Vec<(&'static str, Value)> {
    let (limit, max_factor) = match limit {
        Limit::Configured(bytes) => (bytes, MAX_FACTOR),
        Limit::Detected(bytes) => (bytes, 1.0),
    };
    let (fixed, mut scaled): (Vec<_>, Vec<_>) = budgets(roles).partition(|key| is_set(key));
    let sum = |keys: &[&str]| keys.iter().map(|key| bytes(tree, key)).fold(0, u64::saturating_add);
    let available = limit.saturating_sub(OVERHEAD_BYTES).saturating_sub(sum(&fixed));
    let factor = (available as f64 / sum(&scaled).max(1) as f64).clamp(MIN_FACTOR, max_factor);

    let parts = PARTS.iter().filter(|(part, budget)| scaled.contains(budget) && !is_set(part));
    scaled.extend(parts.map(|(part, _)| *part).collect::<Vec<_>>());
    let scale = |key: &'static str| {
        let mut mib = (bytes(tree, key) as f64 * factor) as u64 / MIB;
        if key == COMPACTOR_BUDGET {
            mib = mib.max(
                tree["compactor"]["max_compaction_parallelism"].as_u64().unwrap_or(1).saturating_mul(32),
            );
        }
        (key, if key.ends_with("_mb") { mib.into() } else { format_bytes(mib.saturating_mul(MIB)).into() })
    };
    scaled.into_iter().map(scale).collect()
}

/// Returns the bytes that a process with `roles` uses if all its budgets are full.
pub(super) fn peak_bytes(roles: &[Role], tree: &Value) -> u64 {
    budgets(roles).map(|key| bytes(tree, key)).fold(OVERHEAD_BYTES, u64::saturating_add)
}

fn budgets(roles: &[Role]) -> impl Iterator<Item = &'static str> {
    BUDGETS.iter().filter(|(_, users)| users.iter().any(|role| roles.contains(role))).map(|(key, _)| *key)
}

fn bytes(tree: &Value, key: &str) -> u64 {
    match key.split('.').fold(tree, |tree, name| &tree[name]) {
        Value::String(size) => parse_bytes(size).unwrap_or(0),
        mib => mib.as_u64().unwrap_or(0).saturating_mul(MIB),
    }
}

/// Returns the lowest memory limit, in bytes, of this process's cgroup and its ancestors; `None` without cgroups.
pub(crate) fn cgroup_limit() -> Option<u64> {
    lowest_limit(&std::fs::read_to_string("/proc/self/cgroup").ok()?, Path::new("/sys/fs/cgroup"))
}

/// `memberships` has lines `ID:CONTROLLERS:PATH` (cgroups(7)). A container may see its own group at the root of the mount, which
/// is an ancestor of every path.
fn lowest_limit(memberships: &str, mount: &Path) -> Option<u64> {
    let groups = memberships.lines().filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
        ("", path) => Some((mount.to_owned(), Path::new(path), "memory.max")),
        ("memory", path) => Some((mount.join("memory"), Path::new(path), "memory.limit_in_bytes")),
        _ => None,
    });
    let files =
        groups.flat_map(|(root, path, file)| path.ancestors().map(move |group| root.join(group).join(file)));
    files.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, LoadedConfig, Sources, as_tree};

    fn load(cgroup_limit: Option<u64>, variables: &[(&str, &str)]) -> LoadedConfig {
        let environment =
            variables.iter().map(|(name, value)| (format!("SKALD_{name}"), (*value).to_owned())).collect();
        Config::load(&Sources { environment, cgroup_limit, ..Sources::default() }).unwrap()
    }

    #[test]
    fn every_key_is_a_size_in_the_configuration() {
        let tree = as_tree(&Config::default());
        for key in budgets(&Role::ALL).chain(PARTS.map(|(part, _)| part)) {
            assert!(bytes(&tree, key) >= 8 * MIB, "{key}");
        }
    }

    #[test]
    fn budgets_fill_the_limit_for_every_target() {
        for target in crate::node::target_names() {
            for limit in [512 * MIB, 1024 * MIB, 3072 * MIB] {
                let config =
                    load(None, &[("TARGET", target), ("COMMON__MEMORY_LIMIT", &limit.to_string())]).config;
                let peak = config.peak_memory_bytes();
                assert!((limit - 20 * MIB..=limit).contains(&peak), "{target}: {peak} of {limit}");
            }
        }
    }

    #[test]
    fn a_cgroup_limit_only_lowers_budgets() {
        assert_eq!(load(Some(64 << 30), &[]).config, load(None, &[]).config);
        let LoadedConfig { config, memory_limit, .. } = load(Some(1 << 30), &[]);
        assert!(config.peak_memory_bytes() <= 1 << 30);
        assert!(config.querier.query_memory_max < config.querier.query_memory_budget);
        assert_eq!(memory_limit, Some(1 << 30));
    }

    #[test]
    fn a_budget_that_is_set_stays_and_the_others_make_room() {
        let config = load(Some(1 << 30), &[("INGESTER__MEMORY_BUDGET", "500MB")]).config;
        assert_eq!(bytes(&as_tree(&config), "ingester.memory_budget"), 500 * MIB);
        assert!(config.peak_memory_bytes() <= 1 << 30);
    }

    #[test]
    fn a_tiny_limit_still_gives_a_valid_configuration() {
        let config = load(Some(MIB), &[("COMPACTOR__MAX_COMPACTION_PARALLELISM", "4")]).config;
        assert_eq!(config.compactor.compaction.memory_budget, 128 * MIB);
    }

    #[test]
    fn the_lowest_limit_among_the_ancestors_counts() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/b/memory.max", "max\n"),
            ("a/memory.max", "500\n"),
            ("memory/memory.limit_in_bytes", "300\n"),
        ] {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        assert_eq!(lowest_limit("0::/a/b\n", mount.path()), Some(500));
        assert_eq!(lowest_limit("4:memory:/docker/id\n1:cpu:/a\n", mount.path()), Some(300));
        assert_eq!(lowest_limit("0::/\n", mount.path()), None);
    }
}
