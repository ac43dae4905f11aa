//! What the status pages show of a member.

use skald_model::Timestamp;

/// The status of a cluster member, as reported by `/ring` and `/memberlist`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberStatus {
    /// Member name.
    pub name: String,
    /// Names of the roles that the member runs.
    pub roles: Vec<String>,
    /// Lifecycle state, such as `ACTIVE`, or `Unhealthy` if its heartbeats have stopped.
    pub state: String,
    /// Whether gossip considers the member alive.
    pub is_alive: bool,
    /// Whether the member has ended after it announced its shutdown.
    pub has_stopped: bool,
    /// Whether the member is this process.
    pub is_local: bool,
    /// When its process started, by its own clock, or 0 if that is unknown.
    pub started_at: Timestamp,
    /// Availability zone. Empty if zones are not used.
    pub zone: String,
    /// gRPC address.
    pub grpc: String,
    /// HTTP address.
    pub http: String,
    /// Ring tokens. Empty if the member accepts no writes.
    pub tokens: Vec<u32>,
    /// Fraction of streams, from 0 to 1, for which the member is the first replica on the ring.
    pub ownership: f64,
    /// Timestamp of the last heartbeat, or 0 if none was received.
    pub last_heartbeat: Timestamp,
    /// When the member was added to the ingester registry, or 0 if it is not registered. The registry lists
    /// the ingesters that may hold unflushed entries.
    pub registered_at: Timestamp,
}

impl MemberStatus {
    pub(crate) fn is_registered(&self) -> bool {
        self.registered_at != 0
    }

    pub(crate) fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }
}
