//! Builds a [`View`], this process's snapshot of the cluster, in two steps: a pure plan of the reachable
//! members, then the clients for them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use prometheus::{IntCounter, IntCounterVec};
use skald_rpc::grpc::{
    ClientConfig, Connection, DistributorClient, ForwardClient, IngesterClient, QuerierClient,
    QueryFrontendClient, Services,
};
use skald_rpc::{Ingester, Querier, QueryFrontend};
use skald_runtime::grpc::MessageLimits;
use skald_runtime::tls::ClientTls;

use crate::calls::Recipient;
use crate::identity::ClusterId;
use crate::member::{MemberInfo, Role, State};
use crate::ring::{RingMember, generate_tokens};
use crate::topology::{AbsentIngester, Member, View};
use crate::transport::PeerTokens;

/// A member's name and gRPC address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    name: String,
    address: String,
}

impl Endpoint {
    fn new(name: &str, address: &str) -> Self {
        Self { name: name.to_owned(), address: address.to_owned() }
    }
}

/// The contents of a [`View`], with addresses instead of clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ViewPlan {
    /// All reachable ingesters, with their ring tokens and gRPC addresses. Joining and leaving ingesters have
    /// no tokens.
    pub ingesters: Vec<(RingMember, String)>,
    /// Unreachable ingesters that may hold unflushed entries.
    pub absent: Vec<AbsentIngester>,
    /// The incarnation that each ingester has registered, by name. An ingester whose WAL does not descend from it refuses the view's calls.
    pub incarnations: BTreeMap<String, String>,
    /// The availability zone of each member that has one, by name.
    pub zones: BTreeMap<String, String>,
    /// The active queriers.
    pub queriers: Vec<Endpoint>,
    /// The active query frontends.
    pub frontends: Vec<Endpoint>,
    /// The active members that serve requests.
    pub recipients: Vec<MemberInfo>,
    /// Names of the active members, by role.
    pub active: BTreeMap<Role, Vec<String>>,
}

impl ViewPlan {
    /// Plans a view of `members`. `registered` lists the ingesters that may hold unflushed entries.
    ///
    /// A member is left out of a role that is [impaired](crate::readiness) on it, unless that is so on all members.
    pub fn new(members: &[MemberInfo], registered: &[AbsentIngester]) -> Self {
        let mut plan = Self::default();
        let has_stand_in = |role: Role| members.iter().any(|member| member.can_take_over(role));

        for info in members.iter().filter(|member| member.state.is_running()) {
            let roles =
                info.roles.iter().copied().filter(|role| !(info.is_impaired(*role) && has_stand_in(*role)));
            plan.add_member(&MemberInfo { roles: roles.collect(), ..info.clone() });
        }

        plan.absent =
            registered.iter().filter(|ingester| !plan.has_ingester(&ingester.name)).cloned().collect();
        plan
    }

    fn add_member(&mut self, info: &MemberInfo) {
        if !info.zone.is_empty() {
            self.zones.insert(info.name.clone(), info.zone.clone());
        }
        let is_active = info.state == State::Active;
        if is_active {
            for role in &info.roles {
                self.active.entry(*role).or_default().push(info.name.clone());
            }
        }

        let serves_requests = !info.grpc_addr.is_empty();
        if !serves_requests {
            return;
        }

        if info.has_role(Role::Ingester) {
            let tokens = if is_active { generate_tokens(&info.name, info.num_tokens) } else { Vec::new() };
            let ring_member = RingMember { name: info.name.clone(), zone: info.zone.clone(), tokens };
            self.ingesters.push((ring_member, info.grpc_addr.clone()));
        }
        if is_active {
            self.recipients.push(info.clone());
        }
        if is_active && info.has_role(Role::Querier) {
            self.queriers.push(Endpoint::new(&info.name, &info.grpc_addr));
        }
        if is_active && info.has_role(Role::QueryFrontend) {
            self.frontends.push(Endpoint::new(&info.name, &info.grpc_addr));
        }
    }

    /// Returns whether two members are in the same zone, or `None` if one has no zone.
    fn share_zone(&self, member: &str, other: &str) -> Option<bool> {
        Some(self.zones.get(member)? == self.zones.get(other)?)
    }

    fn has_ingester(&self, name: &str) -> bool {
        self.ingesters.iter().any(|(member, _)| member.name == name)
    }
}

/// The services of this process, which are called directly instead of over gRPC.
#[derive(Clone, Default)]
pub struct LocalServices {
    /// The member name of this process.
    pub name: String,
    /// The services that this process runs.
    pub services: Services,
}

/// The settings and credentials of connections to other members.
#[derive(Clone, Default)]
pub struct Connector {
    /// Timeouts.
    pub config: ClientConfig,
    /// Message size limits.
    pub limits: MessageLimits,
    /// `None` for plain text.
    pub tls: Option<ClientTls>,
    /// Authenticates the calls.
    pub tokens: PeerTokens,
    /// Lets members of other clusters refuse the calls.
    pub cluster_id: Option<ClusterId>,
}

impl Connector {
    /// Returns a new connection to the member at `address`, which connects on its first call.
    ///
    /// # Errors
    /// Fails if `address` is invalid.
    pub fn connect(&self, address: &str) -> skald_model::Result<Connection> {
        let cluster_id = self.cluster_id.map(|id| id.to_string());
        let connection = Connection::new(address, &self.config, self.limits, self.tls.as_ref())?;
        Ok(connection.with_token(self.tokens.own()).with_cluster_id(cluster_id.as_deref()))
    }
}

/// Builds views. Caches one connection per endpoint, until a plan no longer contains it.
pub struct ViewBuilder {
    connector: Connector,
    replication_factor: usize,
    connections: HashMap<Endpoint, Clients>,
    /// Counts the bytes of the connections by their locality.
    traffic: Option<IntCounterVec>,
}

/// The clients for one member.
#[derive(Clone)]
struct Clients {
    /// An ingester's client is made for each view, because it names the incarnation.
    connection: Connection,
    querier: Arc<dyn Querier>,
    frontend: Arc<dyn QueryFrontend>,
    /// Forwarded requests have a connection of their own, so that slow HTTP clients cannot hold up the other calls.
    forward: Connection,
}

impl Clients {
    fn count_traffic(&self, counter: &IntCounter) {
        self.connection.count_traffic(counter.clone());
        self.forward.count_traffic(counter.clone());
    }
}

impl ViewBuilder {
    /// Creates a builder whose clients connect with `connector`.
    pub fn new(connector: Connector, replication_factor: usize) -> Self {
        Self { connector, replication_factor, connections: HashMap::new(), traffic: None }
    }

    /// Counts the bytes that the clients send and receive in `traffic`. Its one label is `same_zone`, `cross_zone` or `unknown`.
    #[must_use]
    pub fn with_traffic_metric(self, traffic: IntCounterVec) -> Self {
        Self { traffic: Some(traffic), ..self }
    }

    /// Builds the view for `plan`. An ingester with an invalid address counts as absent.
    pub fn build(&mut self, plan: &ViewPlan, local: &LocalServices) -> View {
        self.close_unused_connections(plan);

        let mut absent = plan.absent.clone();
        let mut ingesters = Vec::with_capacity(plan.ingesters.len());
        for (member, address) in &plan.ingesters {
            let incarnation = plan.incarnations.get(&member.name).map_or("", String::as_str);
            match self.ingester(&Endpoint::new(&member.name, address), incarnation, local) {
                Some(service) => ingesters.push((member.clone(), service)),
                None => absent.push(AbsentIngester { name: member.name.clone(), zone: member.zone.clone() }),
            }
        }

        let queriers = plan.queriers.iter().filter_map(|endpoint| self.querier(endpoint, local)).collect();
        let frontends = plan.frontends.iter().filter_map(|endpoint| self.frontend(endpoint, local)).collect();

        let mut view = View::new(ingesters, queriers, self.replication_factor)
            .with_absent(absent)
            .with_frontends(frontends);
        view.peer_distributors = self.peer_distributors(plan, local);
        view.recipients = self.recipients(plan, local);
        for (role, names) in &plan.active {
            view = view.with_active(*role, names.clone());
        }

        if let Some(traffic) = &self.traffic {
            for (endpoint, clients) in &self.connections {
                let locality = match plan.share_zone(&local.name, &endpoint.name) {
                    Some(true) => "same_zone",
                    Some(false) => "cross_zone",
                    None => "unknown",
                };
                clients.count_traffic(&traffic.with_label_values(&[locality]));
            }
        }
        view
    }

    fn close_unused_connections(&mut self, plan: &ViewPlan) {
        let ingesters = plan.ingesters.iter().map(|(member, address)| Endpoint::new(&member.name, address));
        let active = plan.recipients.iter().map(|member| Endpoint::new(&member.name, &member.grpc_addr));
        let in_use: HashSet<Endpoint> = ingesters.chain(active).collect();
        self.connections.retain(|endpoint, _| in_use.contains(endpoint));
    }

    fn ingester(
        &mut self,
        endpoint: &Endpoint,
        incarnation: &str,
        local: &LocalServices,
    ) -> Option<Arc<dyn Ingester>> {
        match &local.services.ingester {
            Some(service) if endpoint.name == local.name => Some(service.clone()),
            _ => {
                let connection = self.get_or_connect(endpoint)?.connection;
                Some(Arc::new(IngesterClient::new(connection, &endpoint.name, incarnation)))
            }
        }
    }

    fn querier(&mut self, endpoint: &Endpoint, local: &LocalServices) -> Option<Member<dyn Querier>> {
        let service = match &local.services.querier {
            Some(service) if endpoint.name == local.name => service.clone(),
            _ => self.get_or_connect(endpoint)?.querier,
        };
        Some(Member { name: endpoint.name.clone(), service })
    }

    fn frontend(&mut self, endpoint: &Endpoint, local: &LocalServices) -> Option<Member<dyn QueryFrontend>> {
        let service = match &local.services.frontend {
            Some(service) if endpoint.name == local.name => service.clone(),
            _ => self.get_or_connect(endpoint)?.frontend,
        };
        Some(Member { name: endpoint.name.clone(), service })
    }

    fn peer_distributors(&mut self, plan: &ViewPlan, local: &LocalServices) -> Vec<DistributorClient> {
        let is_peer = |member: &&MemberInfo| member.has_role(Role::Distributor) && member.name != local.name;
        let connect =
            |member: &MemberInfo| self.get_or_connect(&Endpoint::new(&member.name, &member.grpc_addr));
        plan.recipients
            .iter()
            .filter(is_peer)
            .filter_map(connect)
            .map(|clients| DistributorClient::new(clients.connection))
            .collect()
    }

    fn recipients(&mut self, plan: &ViewPlan, local: &LocalServices) -> Vec<Recipient> {
        let connect = |member: &MemberInfo| {
            Some(Recipient {
                name: member.name.clone(),
                roles: member.roles.clone(),
                is_in_own_zone: plan.share_zone(&local.name, &member.name) == Some(true),
                client: ForwardClient::new(
                    self.get_or_connect(&Endpoint::new(&member.name, &member.grpc_addr))?.forward,
                ),
            })
        };
        plan.recipients.iter().filter_map(connect).collect()
    }

    fn get_or_connect(&mut self, endpoint: &Endpoint) -> Option<Clients> {
        if let Some(cached) = self.connections.get(endpoint) {
            return Some(cached.clone());
        }

        let address = &endpoint.address;
        let connection = match self.connector.connect(address) {
            Ok(connection) => connection,
            Err(error) => {
                tracing::error!(address, %error, "member advertises an invalid gRPC address");
                return None;
            }
        };

        let clients = Clients {
            connection: connection.clone(),
            querier: Arc::new(QuerierClient::new(connection.clone())),
            frontend: Arc::new(QueryFrontendClient::new(connection)),
            forward: self.connector.connect(address).ok()?,
        };
        self.connections.insert(endpoint.clone(), clients.clone());
        Some(clients)
    }
}

#[cfg(test)]
mod tests;
