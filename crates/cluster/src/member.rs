//! The metadata that each member publishes by gossip.
//!
//! A *member* is a process in the cluster. Its name may survive a restart, so the name and the generation
//! together identify one *incarnation*: one start of that process.

use std::net::SocketAddr;

/// A role that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Validates and replicates pushes.
    Distributor,
    /// Buffers and serves unflushed entries.
    Ingester,
    /// Executes the parts of a query that read blocks.
    Querier,
    /// Plans queries and merges their results.
    QueryFrontend,
    /// Merges blocks, and applies retention and delete requests.
    Compactor,
    /// Evaluates rules.
    Ruler,
}

impl Role {
    /// All roles, in the order that status pages list them.
    pub const ALL: [Self; 6] =
        [Self::Distributor, Self::Ingester, Self::Querier, Self::QueryFrontend, Self::Compactor, Self::Ruler];

    /// Returns the name of the role, which matches Loki's `-target` value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Distributor => "distributor",
            Self::Ingester => "ingester",
            Self::Querier => "querier",
            Self::QueryFrontend => "query-frontend",
            Self::Compactor => "compactor",
            Self::Ruler => "ruler",
        }
    }

    /// Returns the role with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// The lifecycle state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Starting up. May already serve reads, but accepts no writes.
    Joining,
    /// Serving reads and writes.
    Active,
    /// Shutting down. Accepts no writes or new work, but still serves the entries that it holds.
    Leaving,
    /// Shut down, possibly with unflushed entries.
    Stopped,
    /// Shut down with no unflushed entries.
    Left,
}

impl State {
    const ALL: [Self; 5] = [Self::Joining, Self::Active, Self::Leaving, Self::Stopped, Self::Left];

    /// Returns the name of the state as shown on ring status pages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Joining => "JOINING",
            Self::Active => "ACTIVE",
            Self::Leaving => "LEAVING",
            Self::Stopped => "STOPPED",
            Self::Left => "LEFT",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.name() == name)
    }

    /// Returns `true` if the process has not shut down.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Joining | Self::Active | Self::Leaving)
    }
}

/// The metadata that a member publishes about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The name, unique in the cluster. An ingester with a WAL keeps its name across restarts.
    pub name: String,
    /// Increases with each restart of the member. It is the start time in nanoseconds since the Unix epoch,
    /// unless an ingester's clock was set back.
    pub generation: u64,
    /// The advertised gossip address.
    pub gossip_addr: SocketAddr,
    /// The roles of the member.
    pub roles: Vec<Role>,
    /// The state of the member.
    pub state: State,
    /// The availability zone, empty when zones are not used.
    pub zone: String,
    /// The gRPC address; empty until the member serves requests.
    pub grpc_addr: String,
    /// The HTTP address.
    pub http_addr: String,
    /// The number of ring tokens that the member owns while it is an active ingester.
    pub num_tokens: usize,
    /// The incarnations of the joining ingesters that this member has discovered. A joining ingester accepts
    /// no writes until every query frontend lists it here, because a frontend reads only from the ingesters
    /// that it knows.
    pub known_ingesters: Vec<String>,
    /// The [written factor](crate::View::written_factor) of an ingester that serves requests.
    pub written_factor: Option<usize>,
}

impl MemberInfo {
    /// Returns `name/generation`, which uniquely identifies this run of the member's process.
    pub fn incarnation(&self) -> String {
        format_incarnation(&self.name, self.generation)
    }

    /// Returns `true` if the member is a running query frontend that has not yet discovered the given
    /// ingester incarnation.
    pub(crate) fn has_not_discovered(&self, incarnation: &str) -> bool {
        let is_known = self.known_ingesters.iter().any(|known| known == incarnation);
        self.has_role(Role::QueryFrontend) && self.state.is_running() && !is_known
    }

    /// Returns `true` if the member runs `role`.
    pub fn has_role(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// Encodes the metadata as gossip key-values. The name, generation and gossip address are omitted,
    /// because they are part of the node ID in `chitchat`, the gossip library.
    pub(crate) fn to_key_values(&self) -> Vec<(String, String)> {
        let roles: Vec<_> = self.roles.iter().map(|role| role.name()).collect();

        [
            ("roles", roles.join(",")),
            ("state", self.state.name().to_owned()),
            ("zone", self.zone.clone()),
            ("grpc", self.grpc_addr.clone()),
            ("http", self.http_addr.clone()),
            ("tokens", self.num_tokens.to_string()),
            ("factor", self.written_factor.map(|factor| factor.to_string()).unwrap_or_default()),
            ("knows", self.known_ingesters.join(",")),
        ]
        .map(|(key, value)| (key.to_owned(), value))
        .into()
    }

    /// Decodes gossip key-values. Returns `None` until all required keys have arrived. Ignores unknown roles.
    pub(crate) fn from_key_values<'a>(
        id: &chitchat::ChitchatId,
        get: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<Self> {
        Some(Self {
            name: id.node_id.to_string(),
            generation: id.generation_id,
            gossip_addr: id.gossip_advertise_addr,
            roles: get("roles")?.split(',').filter_map(Role::from_name).collect(),
            state: State::from_name(get("state")?)?,
            zone: get("zone")?.to_owned(),
            grpc_addr: get("grpc")?.to_owned(),
            http_addr: get("http")?.to_owned(),
            num_tokens: get("tokens")?.parse().ok()?,
            written_factor: get("factor").and_then(|factor| factor.parse().ok()),
            known_ingesters: parse_list(get("knows").unwrap_or_default()),
        })
    }
}

/// Splits a comma-separated list, which may be empty.
fn parse_list(list: &str) -> Vec<String> {
    list.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// See [`MemberInfo::incarnation`].
pub(crate) fn format_incarnation(name: &str, generation: u64) -> String {
    format!("{name}/{generation}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn member_info_round_trips() {
        let info = MemberInfo {
            name: "a".into(),
            generation: 7,
            gossip_addr: ([10, 0, 0, 1], 7946).into(),
            roles: vec![Role::Ingester, Role::Querier],
            state: State::Leaving,
            zone: "z".into(),
            grpc_addr: "10.0.0.1:9095".into(),
            http_addr: String::new(),
            num_tokens: 128,
            written_factor: Some(3),
            known_ingesters: vec!["b/3".into(), "c/4".into()],
        };
        let id = chitchat::ChitchatId::new("a", 7, info.gossip_addr);
        let mut pairs: BTreeMap<_, _> = info.to_key_values().into_iter().collect();
        let decode = |pairs: &BTreeMap<String, String>| {
            MemberInfo::from_key_values(&id, |key| pairs.get(key).map(String::as_str))
        };
        assert_eq!(decode(&pairs), Some(info.clone()));
        // A newer version may publish a role that this one does not have.
        pairs.insert("roles".into(), "ingester,oracle,querier".into());
        assert_eq!(decode(&pairs), Some(info.clone()), "unknown roles are ignored");
        pairs.remove("grpc");
        assert_eq!(decode(&pairs), None);
    }

    #[test]
    fn frontend_must_acknowledge_joining_ingester() {
        let member = |roles: &[Role], state, known_ingesters: &[&str]| MemberInfo {
            name: "reader".into(),
            generation: 1,
            gossip_addr: ([10, 0, 0, 1], 7946).into(),
            roles: roles.to_vec(),
            state,
            zone: String::new(),
            grpc_addr: String::new(),
            http_addr: String::new(),
            num_tokens: 0,
            written_factor: None,
            known_ingesters: known_ingesters.iter().map(|k| (*k).to_owned()).collect(),
        };
        let frontend = |state, known_ingesters| {
            member(&[Role::Distributor, Role::QueryFrontend], state, known_ingesters)
        };
        assert!(frontend(State::Active, &[]).has_not_discovered("a/2"));
        assert!(frontend(State::Joining, &["a/1"]).has_not_discovered("a/2"), "generations differ");
        assert!(!frontend(State::Active, &["b/1", "a/2"]).has_not_discovered("a/2"));
        assert!(!frontend(State::Left, &[]).has_not_discovered("a/2"));
        assert!(!member(&[Role::Distributor], State::Active, &[]).has_not_discovered("a/2"));
    }
}
