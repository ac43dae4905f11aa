//! Shards work across the members of a role, for example tenants across compactors.

use std::sync::Arc;

use tokio::sync::watch;

use crate::member::Role;
use crate::rendezvous::choose;
use crate::topology::{Topology, View};

/// Decides which of a role's work belongs to one member.
///
/// Keys are assigned to the role's active members by rendezvous hashing, so only a departing member's keys
/// move. Ownership is not a lock: each member decides from its own [`View`] of the cluster, and views
/// converge asynchronously, so two members may briefly own the same key. Callers need their own mutual
/// exclusion, and must check ownership again before each unit of work.
#[derive(Clone)]
pub struct Ownership {
    topology: Arc<Topology>,
    role: Role,
    name: String,
}

impl Ownership {
    /// Creates the ownership of the member `name` in `topology`.
    pub fn new(topology: Arc<Topology>, role: Role, name: String) -> Self {
        Self { topology, role, name }
    }

    /// Creates the ownership of a role's only member, which owns every key.
    pub fn sole_owner(role: Role) -> Self {
        let name = "local".to_owned();
        let view = View::new(Vec::new(), Vec::new(), 1).with_active(role, vec![name.clone()]);
        Self::new(Topology::new(view), role, name)
    }

    /// Returns a receiver that is notified when ownership may have changed.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.topology.subscribe()
    }

    /// Returns the number of other active members, or 0 if this member is not active itself.
    pub fn peers(&self) -> usize {
        let view = self.topology.view();
        let members = view.active(self.role);
        if members.contains(&self.name) { members.len() - 1 } else { 0 }
    }

    /// Waits until this member owns `key`, or no longer does if `owned` is `false`.
    pub async fn wait_until(&self, key: &str, owned: bool) {
        // The topology outlives this call, so the channel stays open.
        let _ = self.subscribe().wait_for(|()| self.owns(key) == owned).await;
    }

    /// Returns `true` if this member is cut off from another one of the role, which may own the same keys.
    pub fn is_contested(&self) -> bool {
        self.topology.view().is_cut_off_from(self.role)
    }

    /// Returns `true` if this member owns `key`, for example a tenant ID.
    pub fn owns(&self, key: &str) -> bool {
        let view = self.topology.view();
        let members = view.active(self.role);
        choose(key, members.iter().map(String::as_str)).is_some_and(|i| members[i] == self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(compactors: &[&str], key: &str) -> Vec<String> {
        let names = || compactors.iter().map(|n| (*n).to_owned());
        let view = View::new(vec![], vec![], 1).with_active(Role::Compactor, names().collect());
        let topology = Topology::new(view);
        let owns = |name: &String| Ownership::new(topology.clone(), Role::Compactor, name.clone()).owns(key);
        names().filter(owns).collect()
    }

    #[test]
    fn assigns_one_owner_and_moves_only_departed_keys() {
        let mut seen = std::collections::BTreeSet::new();
        for n in 0..50 {
            let tenant = format!("t{n}");
            let with_three = owners(&["a", "b", "c"], &tenant);
            assert_eq!(with_three.len(), 1);
            let with_two = owners(&["a", "b"], &tenant);
            assert!(with_three[0] == "c" || with_two == with_three);
            seen.extend(with_three);
        }
        assert_eq!(seen.len(), 3);
        assert!(owners(&[], "t").is_empty());
        assert!(Ownership::sole_owner(Role::Compactor).owns("t"));
    }
}
