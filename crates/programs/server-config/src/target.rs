//! Parses the `target` setting into the set of roles that a process runs.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use skald_cluster::Role;

/// Each target name and the roles that it selects.
const TARGETS: [(&str, &[Role]); 10] = [
    ("all", &Role::ALL),
    ("write", &[Role::Distributor, Role::Ingester]),
    ("read", &[Role::Querier, Role::QueryFrontend]),
    ("backend", &[Role::Compactor, Role::Ruler]),
    ("distributor", &[Role::Distributor]),
    ("ingester", &[Role::Ingester]),
    ("querier", &[Role::Querier]),
    ("query-frontend", &[Role::QueryFrontend]),
    ("compactor", &[Role::Compactor]),
    ("ruler", &[Role::Ruler]),
];

/// The roles required to serve pushes and queries.
const SERVING_ROLES: [Role; 4] = [Role::Distributor, Role::Ingester, Role::Querier, Role::QueryFrontend];

/// Loki targets that have no equivalent in Skald.
const LOKI_ONLY_TARGETS: [&str; 9] = [
    "query-scheduler",
    "index-gateway",
    "pattern-ingester",
    "overrides-exporter",
    "table-manager",
    "bloom-planner",
    "bloom-builder",
    "bloom-gateway",
    "ingester-querier",
];

/// Each role and the roles that it requires, either in the same process or elsewhere in the cluster.
const ROLE_DEPENDENCIES: [(Role, &[Role]); 3] = [
    (Role::Distributor, &[Role::Ingester]),
    (Role::QueryFrontend, &[Role::Ingester, Role::Querier]),
    (Role::Ruler, &[Role::QueryFrontend]),
];

/// Returns the names of all targets.
pub fn names() -> Vec<&'static str> {
    TARGETS.iter().map(|(name, _)| *name).collect()
}

/// Returns `true` if `target` is valid and includes all roles required to serve pushes and queries.
pub fn is_all(target: &str) -> bool {
    Targets::parse(target).is_ok_and(|targets| targets.is_all())
}

/// Returns the roles of `target`, or none if it is invalid. Startup reports that error.
pub fn roles(target: &str) -> Vec<Role> {
    Targets::parse(target).map_or_default(|targets| targets.roles())
}

/// The roles of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets(BTreeSet<Role>);

impl Targets {
    /// Parses a comma-separated list of target names.
    pub fn parse(text: &str) -> Result<Self> {
        let mut roles = BTreeSet::new();
        for name in text.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            match TARGETS.iter().find(|(target, _)| *target == name) {
                Some((_, target_roles)) => roles.extend(target_roles.iter().copied()),
                None if LOKI_ONLY_TARGETS.contains(&name) => {
                    bail!("target {name} is a Loki component that Skald does not have; do not start it")
                }
                None => bail!("unknown target {name:?}; expected {}", names().join(", ")),
            }
        }

        if roles.is_empty() {
            bail!("target is empty; expected {}", names().join(", "));
        }
        Ok(Self(roles))
    }

    /// Fails if a role depends on one that this process does not run.
    pub fn check_standalone(&self, target: &str) -> Result<()> {
        for (role, dependencies) in ROLE_DEPENDENCIES.iter().filter(|(role, _)| self.has(*role)) {
            if let Some(needed) = dependencies.iter().find(|dependency| !self.has(**dependency)) {
                let role = role.name();
                let needed = needed.name();
                bail!(
                    "target {target}: {role} needs {needed}, which does not run in this process; set \
                     memberlist.join_members to join a cluster (the first process may list itself), or run all \
                     roles with --target all"
                );
            }
        }
        Ok(())
    }

    /// Returns the roles in sorted order.
    pub fn roles(&self) -> Vec<Role> {
        self.0.iter().copied().collect()
    }

    /// Returns `true` if the process runs `role`.
    pub fn has(&self, role: Role) -> bool {
        self.0.contains(&role)
    }

    /// Returns `true` if this process runs a role that other processes can call over gRPC.
    pub fn has_services(&self) -> bool {
        SERVING_ROLES.iter().any(|role| self.has(*role))
    }

    /// Returns `true` if this process runs all roles required to serve pushes and queries.
    pub fn is_all(&self) -> bool {
        SERVING_ROLES.iter().all(|role| self.has(*role))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_error(text: &str, fragment: &str) {
        let error = Targets::parse(text).unwrap_err().to_string();
        assert!(error.contains(fragment), "{error}");
    }

    #[test]
    fn parses_target_lists() {
        assert!(Targets::parse("all").unwrap().is_all());
        assert!(Targets::parse("all").unwrap().has(Role::Compactor));
        let serving = Targets::parse("read, write").unwrap();
        assert!(serving.is_all() && !serving.has(Role::Compactor));
        let write = Targets::parse("write").unwrap();
        assert!(write.has(Role::Ingester) && !write.has(Role::Querier) && !write.is_all());
        check_error("", "target is empty");
        check_error("al", "unknown target \"al\"; expected all, write");
        check_error("all,index-gateway", "index-gateway is a Loki component");
    }

    #[test]
    fn standalone_requires_role_dependencies() {
        let check = |target: &str| Targets::parse(target).unwrap().check_standalone(target);
        assert!(check("all").is_ok() && check("write").is_ok() && check("ingester").is_ok());
        assert!(check("compactor").is_ok());
        for (target, needed) in [
            ("distributor", "ingester"),
            ("read", "ingester"),
            ("write,query-frontend", "querier"),
            ("ruler", "query-frontend"),
        ] {
            let error = check(target).unwrap_err().to_string();
            assert!(error.contains(&format!("needs {needed}")) && error.contains("memberlist.join_members"));
        }
    }
}
