//! Enforces the allowed dependencies between workspace crates.

use super::packages::Package;

/// Each crate and the crates it may depend on. Services interact only through the traits in `rpc`.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("allocator", &[]),
    ("build-info", &[]),
    ("harness", &[]),
    ("supervisor", &[]),
    ("testkit", &[]),
    ("cancellation", &[]),
    ("regex", &["cancellation"]),
    ("secret", &[]),
    ("model", &["regex", "cancellation", "secret"]),
    ("cache", &["model"]),
    ("relabel", &["model", "regex"]),
    ("http-client", &["config", "runtime", "secret", "testkit"]),
    ("literals", &[]),
    ("gotext", &["literals"]),
    ("config", &["literals"]),
    ("formats", &["model", "regex", "testkit"]),
    ("patterns", &["model", "regex"]),
    ("diagnosis", &["model", "formats", "patterns"]),
    ("logql", &["model", "gotext", "literals", "patterns", "regex"]),
    ("ingestion-rules", &["model", "logql", "regex"]),
    ("runtime", &["model", "secret", "testkit"]),
    ("rpc", &["model", "config", "runtime", "regex", "testkit"]),
    ("object-store", &["model", "config", "runtime", "secret"]),
    ("storage", &["model", "cache", "config", "object-store", "runtime", "regex", "secret"]),
    ("removal", &["model", "cache", "config", "logql", "rpc", "storage", "cluster", "runtime", "regex"]),
    ("cluster", &["model", "config", "runtime", "rpc"]),
    (
        "analysis",
        &["model", "config", "diagnosis", "formats", "logql", "patterns", "rpc", "runtime", "regex"],
    ),
    ("http", &["model"]),
    ("auth", &["model", "cache", "config", "http", "logql", "rpc", "runtime", "regex", "secret"]),
    (
        "api",
        &[
            "model",
            "config",
            "analysis",
            "auth",
            "formats",
            "http",
            "ingestion-rules",
            "logql",
            "mcp",
            "rpc",
            "runtime",
            "regex",
        ],
    ),
    ("distributor", &["model", "config", "formats", "ingestion-rules", "rpc", "cluster", "runtime"]),
    (
        "ingester",
        &["model", "config", "logql", "rpc", "storage", "removal", "cluster", "runtime", "regex", "testkit"],
    ),
    (
        "querier",
        &[
            "model",
            "cache",
            "logql",
            "rpc",
            "storage",
            "removal",
            "cluster",
            "runtime",
            "regex",
            "query-oracle",
        ],
    ),
    ("query-oracle", &["model", "logql", "querier", "rpc", "storage"]),
    (
        "query-frontend",
        &["model", "cache", "config", "logql", "rpc", "cluster", "runtime", "storage", "removal", "regex"],
    ),
    ("compactor", &["model", "cache", "config", "logql", "rpc", "storage", "removal", "cluster", "runtime"]),
    (
        "ruler",
        &[
            "model",
            "config",
            "logql",
            "gotext",
            "literals",
            "rpc",
            "cluster",
            "storage",
            "kubernetes",
            "runtime",
            "regex",
            "relabel",
            "secret",
            "http-client",
            "testkit",
        ],
    ),
    ("monitor", &["model", "analysis", "cluster", "diagnosis", "formats", "rpc", "runtime", "storage"]),
    ("sender", &["model", "config", "runtime", "http-client", "testkit"]),
    ("kubernetes", &["model", "runtime", "secret", "testkit"]),
    (
        "scraper",
        &[
            "model", "config", "formats", "logql", "gotext", "literals", "sender", "runtime", "regex",
            "relabel",
        ],
    ),
    (
        "collector",
        &[
            "allocator",
            "build-info",
            "model",
            "config",
            "formats",
            "gotext",
            "scraper",
            "sender",
            "kubernetes",
            "runtime",
            "secret",
            "http-client",
            "relabel",
            "testkit",
        ],
    ),
    (
        "cli",
        &[
            "model",
            "config",
            "diagnosis",
            "formats",
            "ingestion-rules",
            "logql",
            "mcp",
            "sender",
            "supervisor",
            "runtime",
            "secret",
            "http-client",
        ],
    ),
    ("mcp", &["model", "config", "diagnosis", "logql"]),
    (
        "server-config",
        &[
            "model",
            "config",
            "api",
            "auth",
            "cluster",
            "compactor",
            "distributor",
            "query-frontend",
            "ingester",
            "ingestion-rules",
            "logql",
            "querier",
            "regex",
            "removal",
            "rpc",
            "ruler",
            "runtime",
            "secret",
            "storage",
        ],
    ),
];

/// Packages that may depend on any crate, and that no other crate may depend on.
const TOP_LEVEL_PACKAGES: [&str; 4] = ["skald", "skald-sim", "skald-system-tests", "xtask"];

/// Returns a finding for each disallowed dependency, and for each crate that is missing from the table.
pub(crate) fn check(packages: &[Package]) -> Vec<String> {
    packages.iter().flat_map(check_package).collect()
}

fn check_package(package: &Package) -> Vec<String> {
    if TOP_LEVEL_PACKAGES.contains(&package.name.as_str()) {
        return Vec::new();
    }
    let name = short_name(&package.name);
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(listed, _)| *listed == name) else {
        return vec![format!("{}: not listed in xtask/src/tidy/dependencies.rs", package.name)];
    };
    let disallowed =
        package.dependencies.iter().filter(|dependency| !allowed.contains(&short_name(dependency)));
    disallowed.map(|dependency| format!("{} may not depend on {dependency}", package.name)).collect()
}

fn short_name(name: &str) -> &str {
    name.strip_prefix("skald-").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(name: &str, dependencies: &[&str]) -> usize {
        let package = Package {
            name: name.to_owned(),
            manifest: "Cargo.toml".into(),
            license: None,
            dependencies: dependencies.iter().map(|name| (*name).to_owned()).collect(),
        };
        check(&[package]).len()
    }

    #[test]
    fn reports_disallowed_dependencies() {
        assert_eq!(findings("skald-logql", &["skald-model"]), 0);
        assert_eq!(findings("skald-logql", &["skald-model", "skald-storage"]), 1);
        assert_eq!(findings("skald-model", &["skald"]), 1);
        assert_eq!(findings("skald-unheard-of", &[]), 1);
        assert_eq!(findings("skald", &["skald-storage", "skald-api", "regex", "secret", "http-client"]), 0);
    }
}
