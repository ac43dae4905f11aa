//! The roles that a process takes on.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
pub(super) use skald_cluster::Role;

/// The names of targets, with their roles.
const NAMES: [(&str, &[Role]); 10] = [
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

/// The roles that pushes and queries need.
const SERVING: [Role; 4] = [Role::Distributor, Role::Ingester, Role::Querier, Role::QueryFrontend];

/// Loki's targets that are no roles of Skald.
const LOKIS_OWN: [&str; 9] = [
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

/// Roles with the roles that they cannot work without. Those may run in the same process or in others of the cluster.
const NEEDS: [(Role, &[Role]); 3] = [
    (Role::Distributor, &[Role::Ingester]),
    (Role::QueryFrontend, &[Role::Ingester, Role::Querier]),
    (Role::Ruler, &[Role::QueryFrontend]),
];

/// Returns the names of all targets.
pub(crate) fn names() -> Vec<&'static str> {
    NAMES.iter().map(|(name, _)| *name).collect()
}

/// Returns true if a target leaves no role that pushes and queries need to other processes. An unknown target does.
pub(crate) fn is_all(target: &str) -> bool {
    Targets::parse(target).is_ok_and(|t| t.is_all())
}

/// Returns the roles of a target; none if it is invalid, which the start reports.
pub(crate) fn roles(target: &str) -> Vec<Role> {
    Targets::parse(target).map(|targets| targets.roles()).unwrap_or_default()
}

/// The roles of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Targets(BTreeSet<Role>);

impl Targets {
    /// Reads a list separated by commas.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut roles = BTreeSet::new();
        for name in text.split(',').map(str::trim).filter(|n| !n.is_empty()) {
            match NAMES.iter().find(|(n, _)| *n == name) {
                Some((_, of_name)) => roles.extend(of_name.iter().copied()),
                None if LOKIS_OWN.contains(&name) => {
                    bail!("target {name} is a component of Loki's that Skald does not have; do not start it")
                }
                None => bail!("unknown target {name:?}; expected {}", names().join(", ")),
            }
        }
        if roles.is_empty() {
            bail!("target is empty; expected {}", names().join(", "));
        }
        Ok(Self(roles))
    }

    /// Fails if a role needs one that this process does not have.
    pub(super) fn check_alone(&self, target: &str) -> Result<()> {
        for (role, needs) in NEEDS.iter().filter(|(role, _)| self.has(*role)) {
            if let Some(needed) = needs.iter().find(|n| !self.has(**n)) {
                let (role, needed) = (role.name(), needed.name());
                bail!(
                    "target {target}: {role} needs {needed}, which is not in this process; set \
                     memberlist.join_members to find one in another (the first process may name itself), or run all \
                     roles with --target all"
                );
            }
        }
        Ok(())
    }

    /// Returns the roles in their order.
    pub(super) fn roles(&self) -> Vec<Role> {
        self.0.iter().copied().collect()
    }

    pub(super) fn has(&self, role: Role) -> bool {
        self.0.contains(&role)
    }

    /// Returns true if this process has all roles that pushes and queries need.
    pub(super) fn is_all(&self) -> bool {
        SERVING.iter().all(|r| self.has(*r))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_error(text: &str, part: &str) {
        let error = Targets::parse(text).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }

    #[test]
    fn lists_of_roles() {
        assert!(Targets::parse("all").unwrap().is_all());
        assert!(Targets::parse("all").unwrap().has(Role::Compactor));
        let serving = Targets::parse("read, write").unwrap();
        assert!(serving.is_all() && !serving.has(Role::Compactor));
        let write = Targets::parse("write").unwrap();
        assert!(write.has(Role::Ingester) && !write.has(Role::Querier) && !write.is_all());
        check_error("", "target is empty");
        check_error("al", "unknown target \"al\"; expected all, write");
        check_error("all,index-gateway", "index-gateway is a component of Loki's");
    }

    #[test]
    fn alone_a_role_needs_those_that_it_calls() {
        let alone = |target: &str| Targets::parse(target).unwrap().check_alone(target);
        assert!(alone("all").is_ok() && alone("write").is_ok() && alone("ingester").is_ok());
        assert!(alone("compactor").is_ok());
        for (target, needed) in [
            ("distributor", "ingester"),
            ("read", "ingester"),
            ("write,query-frontend", "querier"),
            ("ruler", "query-frontend"),
        ] {
            let error = alone(target).unwrap_err().to_string();
            assert!(error.contains(&format!("needs {needed}")) && error.contains("memberlist.join_members"));
        }
    }
}
