//! The metadata that each member publishes by gossip.
//!
//! A *member* is a process in the cluster. Its name may survive a restart, so the name and the generation
//! together identify one *incarnation*: one start of that process.

use std::net::SocketAddr;

use crate::identity::ClusterId;
use crate::quorum::Guarantee;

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
    /// The cluster that the member belongs to, if it knows.
    pub cluster_id: Option<ClusterId>,
    /// Whether the member has become active, and waits for the others to acknowledge that before it is ready.
    pub is_announcing: bool,
    /// The [announcements](Self::announcement) of other members that are part of this member's view.
    pub acknowledged: Vec<String>,
    /// What an ingester that serves requests promises about its entries.
    pub guarantee: Guarantee,
    /// The roles that are [impaired](crate::readiness).
    pub impaired: Vec<Role>,
    /// The number of changes to rules through this member. Rulers sync with each new view, and so whenever this grows.
    pub rule_edits: u64,
    /// The highest format level that its release reads.
    pub read_level: u32,
}

impl MemberInfo {
    /// Returns the change that the member waits for others to acknowledge, if any. There are two in each incarnation:
    ///
    /// - A joining ingester accepts no writes until every query frontend reads from it.
    /// - An active member is not ready until the others call it.
    pub fn announcement(&self) -> Option<String> {
        let Self { name, generation, .. } = self;
        match self.state {
            State::Joining if self.has_role(Role::Ingester) && !self.grpc_addr.is_empty() => {
                Some(format_announcement(name, *generation, State::Joining))
            }
            State::Active if self.is_announcing => {
                Some(format_announcement(name, *generation, State::Active))
            }
            _ => None,
        }
    }

    /// Returns `true` if the member is running, and has not yet acknowledged `announcement`.
    pub(crate) fn has_not_acknowledged(&self, announcement: &str) -> bool {
        self.state.is_running() && !self.acknowledged.iter().any(|known| known == announcement)
    }

    /// Returns `true` if the member says that `role` is impaired on it.
    pub fn is_impaired(&self, role: Role) -> bool {
        self.impaired.contains(&role)
    }

    /// Returns `true` if the member takes over the work in `role` of members that stand down.
    pub(crate) fn can_take_over(&self, role: Role) -> bool {
        self.state == State::Active && self.has_role(role) && !self.is_impaired(role)
    }

    /// Returns `true` if the member runs `role`.
    pub fn has_role(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// Encodes the metadata as gossip key-values. The name, generation and gossip address are omitted,
    /// because they are part of the node ID in `chitchat`, the gossip library.
    pub(crate) fn to_key_values(&self) -> Vec<(String, String)> {
        [
            ("roles", format_roles(&self.roles)),
            ("state", self.state.name().to_owned()),
            ("zone", self.zone.clone()),
            ("grpc", self.grpc_addr.clone()),
            ("http", self.http_addr.clone()),
            ("tokens", self.num_tokens.to_string()),
            ("cluster", self.cluster_id.map_or_default(|id| id.to_string())),
            ("announcing", self.is_announcing.to_string()),
            ("impaired", format_roles(&self.impaired)),
            ("spans_zones", self.guarantee.spans_zones.to_string()),
            ("factor", self.guarantee.written_factor.map_or_default(|factor| factor.to_string())),
            ("reads", self.read_level.to_string()),
            ("rule_edits", self.rule_edits.to_string()),
            ("knows", self.acknowledged.join(",")),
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
            roles: parse_roles(get("roles")?),
            state: State::from_name(get("state")?)?,
            zone: get("zone")?.to_owned(),
            grpc_addr: get("grpc")?.to_owned(),
            http_addr: get("http")?.to_owned(),
            num_tokens: get("tokens")?.parse().ok()?,
            cluster_id: get("cluster").and_then(ClusterId::parse),
            is_announcing: get("announcing") == Some("true"),
            acknowledged: parse_list(get("knows").unwrap_or_default()),
            guarantee: Guarantee {
                written_factor: get("factor").and_then(|factor| factor.parse().ok()),
                spans_zones: get("spans_zones") == Some("true"),
            },
            impaired: parse_roles(get("impaired")?),
            read_level: get("reads")?.parse().ok()?,
            rule_edits: get("rule_edits").and_then(|count| count.parse().ok()).unwrap_or(0),
        })
    }

    /// Creates the metadata of a member that has just started, and has no addresses but that of gossip.
    pub fn new(name: &str, generation: u64, gossip_addr: SocketAddr, roles: &[Role]) -> Self {
        Self {
            name: name.to_owned(),
            generation,
            gossip_addr,
            roles: roles.to_vec(),
            state: State::Joining,
            zone: String::new(),
            grpc_addr: String::new(),
            http_addr: String::new(),
            num_tokens: 0,
            cluster_id: None,
            is_announcing: false,
            acknowledged: Vec::new(),
            guarantee: Guarantee::default(),
            impaired: Vec::new(),
            rule_edits: 0,
            read_level: 1,
        }
    }

    #[cfg(test)]
    pub(crate) fn for_test(name: &str, roles: &[Role]) -> Self {
        Self { state: State::Active, ..Self::new(name, 1, ([127, 0, 0, 1], 7946).into(), roles) }
    }
}

/// Splits a comma-separated list, which may be empty.
fn parse_list(list: &str) -> Vec<String> {
    list.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

pub(crate) fn format_roles(roles: &[Role]) -> String {
    roles.iter().map(|role| role.name()).collect::<Vec<_>>().join(",")
}

fn parse_roles(list: &str) -> Vec<Role> {
    list.split(',').filter_map(Role::from_name).collect()
}

/// See [`MemberInfo::announcement`].
pub(crate) fn format_announcement(name: &str, generation: u64, state: State) -> String {
    if state == State::Joining {
        format!("{name}/{generation}")
    } else {
        format!("{name}/{generation}/active")
    }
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
            cluster_id: Some(ClusterId(7)),
            is_announcing: true,
            guarantee: Guarantee { written_factor: Some(3), spans_zones: true },
            impaired: vec![Role::Querier],
            rule_edits: 2,
            read_level: 3,
            acknowledged: vec!["b/3".into(), "c/4".into()],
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
    fn each_incarnation_and_state_is_acknowledged_separately() {
        let active = MemberInfo { grpc_addr: "a:1".into(), ..MemberInfo::for_test("a", &[Role::Ingester]) };
        assert_eq!(active.announcement(), None);

        let joining = MemberInfo { state: State::Joining, ..active.clone() };
        let restarted = MemberInfo { generation: 2, ..joining.clone() };
        let announcing = MemberInfo { is_announcing: true, ..active };
        let frontend = MemberInfo {
            acknowledged: vec!["a/1".into()],
            ..MemberInfo::for_test("f", &[Role::QueryFrontend])
        };
        let is_pending = |member: MemberInfo| frontend.has_not_acknowledged(&member.announcement().unwrap());
        assert_eq!([joining, restarted, announcing].map(is_pending), [false, true, true]);
    }
}
