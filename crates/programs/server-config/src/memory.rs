//! Derives the memory budgets of a process from its memory limit.
//!
//! A budget is a setting that bounds the memory of one cache, queue or buffer. The default budgets of the
//! process's roles are scaled by a common factor, so that they fit in the memory left over by explicitly
//! configured budgets.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use skald_cluster::Role;
use skald_config::units::{format_bytes, parse_bytes};

use super::{Config, to_tree};
use crate::precedence::get;
use crate::target;

const MIB: u64 = 1 << 20;
/// Memory that no budget covers: the binary, connections, the buffer pool, fragmentation, and small caches
/// with a fixed cap (docs/limits.md).
const OVERHEAD_BYTES: u64 = 150 * MIB;
/// Below this factor, ordinary pushes and queries would be rejected.
const MIN_FACTOR: f64 = 0.125;
const MAX_FACTOR: f64 = 8.0;
/// The compactor rejects a budget below this many MiB per concurrent merge.
const MIN_MERGE_MIB: u64 = 32;
/// The allocator's pool of freed buffers takes `1 / POOL_DIVISOR` of the peak memory, up to [`MAX_POOL_BYTES`].
const POOL_DIVISOR: u64 = 32;
const MAX_POOL_BYTES: u64 = 48 * MIB;

const QUERY_ROLES: &[Role] = &[Role::Querier, Role::QueryFrontend, Role::Ingester];

/// The keys of the budgets, each with the roles that use it.
const BUDGETS: [(&str, &[Role]); 18] = [
    ("server.max_inflight_form_bytes", &Role::ALL),
    ("server.max_inflight_header_bytes", &Role::ALL),
    ("server.max_response_bytes", &Role::ALL),
    ("table.snapshot_cache_bytes", &Role::ALL),
    ("distributor.max_inflight_bytes", &[Role::Distributor]),
    ("distributor.max_background_bytes", &[Role::Distributor]),
    ("distributor.stream_cache_bytes", &[Role::Distributor]),
    ("ingester.memory_budget", &[Role::Ingester]),
    ("ingester.wal.queue_bytes", &[Role::Ingester]),
    ("querier.query_memory_budget", QUERY_ROLES),
    ("querier.max_fetch_bytes", &[Role::Querier]),
    ("querier.block_cache_bytes", &[Role::Querier]),
    // A process with both roles has two caches of this size.
    (RESULTS_CACHE, &[Role::Querier]),
    (RESULTS_CACHE, &[Role::QueryFrontend]),
    ("chunk_store_config.chunk_cache_config.embedded_cache.max_size_mb", &[Role::Querier]),
    ("frontend.metadata_cache_bytes", &[Role::QueryFrontend]),
    (COMPACTOR_BUDGET, &[Role::Compactor]),
    ("ruler.memory_budget", &[Role::Ruler]),
];
const RESULTS_CACHE: &str = "query_range.results_cache.cache.embedded_cache.max_size_mb";
const COMPACTOR_BUDGET: &str = "compactor.memory_budget";

/// Pairs of a limit and the budget that contains it. The limit scales with its budget but uses no extra memory.
const SUB_LIMITS: [(&str, &str); 2] = [
    ("querier.max_query_memory", "querier.query_memory_budget"),
    ("ingester.segment_target_bytes", "ingester.memory_budget"),
];

/// The memory that a process may use, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MemoryLimit {
    /// `common.memory_limit`. Budgets may grow to use it.
    Configured(u64),
    /// The cgroup's limit, which other processes may share. Budgets only shrink.
    Detected(u64),
}

impl MemoryLimit {
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Self::Configured(bytes) | Self::Detected(bytes) => bytes,
        }
    }

    fn max_factor(self) -> f64 {
        match self {
            Self::Configured(_) => MAX_FACTOR,
            Self::Detected(_) => 1.0,
        }
    }
}

/// Returns scaled values for the budgets of `roles` in the configuration `tree`. Skips keys that the user set
/// explicitly, as reported by `is_set`.
pub(crate) fn derive_budgets(
    limit: MemoryLimit,
    roles: &[Role],
    tree: &Value,
    is_set: impl Fn(&str) -> bool,
) -> BTreeMap<&'static str, Value> {
    let (fixed, mut scaled): (Vec<_>, Vec<_>) = budget_keys(roles).partition(|key| is_set(key));

    let available = limit.bytes().saturating_sub(OVERHEAD_BYTES).saturating_sub(total_bytes(tree, &fixed));
    let wanted = total_bytes(tree, &scaled).max(1);
    let factor = (available as f64 / wanted as f64).clamp(MIN_FACTOR, limit.max_factor());

    for (sub_limit, budget) in SUB_LIMITS {
        if scaled.contains(&budget) && !is_set(sub_limit) {
            scaled.push(sub_limit);
        }
    }
    scaled.into_iter().map(|key| (key, scale_budget(tree, key, factor))).collect()
}

/// Returns the budget `key` times `factor`, in whole MiB and in the format of that key.
fn scale_budget(tree: &Value, key: &str, factor: f64) -> Value {
    let mut mib = (budget_bytes(tree, key) as f64 * factor) as u64 / MIB;
    if key == COMPACTOR_BUDGET {
        let parallelism = tree["compactor"]["max_compaction_parallelism"].as_u64().unwrap_or(1).max(1);
        mib = mib.max(parallelism.saturating_mul(MIN_MERGE_MIB));
    }

    if key.ends_with("_mb") { mib.into() } else { format_bytes(mib.saturating_mul(MIB)).into() }
}

/// Returns the memory usage, in bytes, of a process with `roles` when all its budgets are exhausted.
fn peak_bytes(roles: &[Role], tree: &Value) -> u64 {
    budget_keys(roles).map(|key| budget_bytes(tree, key)).fold(OVERHEAD_BYTES, u64::saturating_add)
}

impl Config {
    /// Returns the memory usage of this process, in bytes, when all its budgets are exhausted.
    pub fn peak_memory_bytes(&self) -> u64 {
        peak_bytes(&target::roles(&self.target), &to_tree(self))
    }

    /// Returns the size of the allocator's pool of freed buffers. It is smaller in a process with smaller budgets.
    pub fn buffer_pool_bytes(&self) -> usize {
        (self.peak_memory_bytes() / POOL_DIVISOR).min(MAX_POOL_BYTES) as usize
    }
}

fn budget_keys(roles: &[Role]) -> impl Iterator<Item = &'static str> {
    BUDGETS.iter().filter(|(_, users)| users.iter().any(|role| roles.contains(role))).map(|(key, _)| *key)
}

fn total_bytes(tree: &Value, keys: &[&str]) -> u64 {
    keys.iter().map(|key| budget_bytes(tree, key)).fold(0, u64::saturating_add)
}

/// Returns the value of the budget `key`, which is either a size with a unit or a number of MiB.
fn budget_bytes(tree: &Value, key: &str) -> u64 {
    match get(tree, key) {
        Value::String(size) => parse_bytes(size).unwrap_or(0),
        mib => mib.as_u64().unwrap_or(0).saturating_mul(MIB),
    }
}

/// Returns the lowest memory limit, in bytes, of this process's cgroup and its ancestors; `None` without cgroups.
pub fn cgroup_limit() -> Option<u64> {
    let memberships = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(&memberships, Path::new("/sys/fs/cgroup"))
}

fn lowest_limit(memberships: &str, mount: &Path) -> Option<u64> {
    memberships.lines().filter_map(|membership| membership_limit(membership, mount)).min()
}

/// Returns the limit of a `membership`, which has the form `ID:CONTROLLERS:PATH` (cgroups(7)).
fn membership_limit(membership: &str, mount: &Path) -> Option<u64> {
    let (_id, rest) = membership.split_once(':')?;
    let (controllers, group) = rest.split_once(":/")?;
    let limit_file = match controllers {
        // Version 2 has a single hierarchy, which names no controllers.
        "" => "memory.max",
        "memory" => "memory.limit_in_bytes",
        _ => return None,
    };

    // A container may see its own group at the root of the mount, which is an ancestor of every path.
    let root = mount.join(controllers);
    Path::new(group).ancestors().filter_map(|group| read_limit(&root.join(group).join(limit_file))).min()
}

/// Returns `None` if the file is missing, or sets no limit.
fn read_limit(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LoadedConfig, Sources};

    fn load(cgroup_limit: Option<u64>, variables: &[(&str, &str)]) -> LoadedConfig {
        let environment =
            variables.iter().map(|(name, value)| (format!("SKALD_{name}"), (*value).to_owned())).collect();
        Config::load(&Sources { environment, cgroup_limit, ..Sources::default() }).unwrap()
    }

    #[test]
    fn budget_keys_exist() {
        let tree = to_tree(&Config::default());
        for key in budget_keys(&Role::ALL).chain(SUB_LIMITS.map(|(sub_limit, _)| sub_limit)) {
            assert!(budget_bytes(&tree, key) >= 8 * MIB, "{key}");
        }
    }

    #[test]
    fn budgets_fill_limit_for_every_target() {
        for target in target::names() {
            for limit in [512 * MIB, 1024 * MIB, 3072 * MIB] {
                let config =
                    load(None, &[("TARGET", target), ("COMMON__MEMORY_LIMIT", &limit.to_string())]).config;
                let peak = config.peak_memory_bytes();
                assert!((limit - 20 * MIB..=limit).contains(&peak), "{target}: {peak} of {limit}");
            }
        }
    }

    #[test]
    fn cgroup_limit_only_lowers_budgets() {
        assert_eq!(load(Some(64 << 30), &[]).config, load(None, &[]).config);
        let LoadedConfig { config, memory_limit, .. } = load(Some(1 << 30), &[]);
        assert!(config.peak_memory_bytes() <= 1 << 30);
        assert!(config.querier.max_query_memory < config.querier.query_memory_budget);
        assert_eq!(memory_limit, Some(1 << 30));
    }

    #[test]
    fn keeps_explicit_budget_and_shrinks_others() {
        let config = load(Some(1 << 30), &[("INGESTER__MEMORY_BUDGET", "500MB")]).config;
        assert_eq!(budget_bytes(&to_tree(&config), "ingester.memory_budget"), 500 * MIB);
        assert!(config.peak_memory_bytes() <= 1 << 30);
    }

    #[test]
    fn counts_each_results_cache() {
        let peak = |target, size| {
            let key = "QUERY_RANGE__RESULTS_CACHE__CACHE__EMBEDDED_CACHE__MAX_SIZE_MB";
            load(None, &[("TARGET", target), (key, size)]).config.peak_memory_bytes()
        };
        for (target, caches) in [("querier", 1), ("query-frontend", 1), ("all", 2)] {
            assert_eq!(peak(target, "11") - peak(target, "10"), caches * MIB, "{target}");
        }
    }

    #[test]
    fn tiny_limit_yields_valid_config() {
        let config = load(Some(MIB), &[("COMPACTOR__MAX_COMPACTION_PARALLELISM", "4")]).config;
        assert_eq!(config.compactor.compaction.memory_budget, 128 * MIB);
    }

    #[test]
    fn uses_lowest_ancestor_cgroup_limit() {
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
