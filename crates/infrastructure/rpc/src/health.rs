//! The reporter service, with which a member tells another one what it knows to be wrong.
//!
//! A *condition* is a fault as one member sees it. The member that is asked for the health of the cluster gathers the
//! conditions of all members, and turns them into [findings](skald_model::health::Finding).

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skald_model::health::Rejection;
use skald_model::{Result, Timestamp};

/// A kind of fault. The order is that of causes before their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The disk of the WAL or of the tables is full, or nearly so.
    DiskFull,
    /// The WAL rejects writes.
    WalFailing,
    /// The object store refuses the credentials.
    StoreRefusing,
    /// The object store fails, or is slow.
    StoreUnavailable,
    /// A member does not answer in time.
    MemberHanging,
    /// A member that should be running is not.
    MemberDown,
    /// Two processes that do not know of each other hold unflushed entries under one name.
    DuplicateProcess,
    /// The clock of a member is wrong.
    ClockSkew,
    /// No member runs a role.
    RoleMissing,
    /// Fewer ingesters, or ingesters in fewer zones, are running than replication needs.
    IngestersMissing,
    /// An ingester cannot flush.
    FlushFailing,
    /// A compactor cannot finish its passes over a table.
    CompactionFailing,
    /// A role lacks the members that it depends on.
    StandingDown,
    /// Pushes fail for a reason that lies with Skald.
    PushesFailing,
    /// A block of a table is missing or corrupt.
    BlockDamaged,
    /// Acknowledged entries may have been lost with a WAL.
    EntriesLost,
    /// A file that is reloaded while the process runs has become invalid.
    FileInvalid,
    /// A rule file, a Kubernetes object with rules or a stored rule group cannot be loaded.
    RulesNotLoaded,
    /// The monitor of runs is behind, or keeps failing.
    MonitorLagging,
    /// A channel or an Alertmanager does not accept messages.
    ReceiverFailing,
    /// The last evaluation of a rule has failed.
    RuleFailing,
    /// The samples of recording rules do not reach their endpoint.
    RemoteWriteFailing,
    /// A tenant sends more than its limits allow.
    RateLimited,
    /// A tenant sends lines that will never be accepted.
    PushesRejected,
    /// Pushes get 401 or 403 before their tenant is known.
    PushesUnauthorized,
    /// Retention is enabled, but the store may be an archive.
    RetentionSuspended,
    /// A fault that only a later release knows.
    #[serde(other)]
    Other,
}

/// A fault that a member has found in itself, or in what it calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The kind of fault.
    pub fault: Fault,
    /// The tenant, if only one is affected.
    pub tenant: Option<String>,
    /// The error or the measurement that shows the fault.
    pub detail: String,
    /// When the fault began, if that is known.
    pub since: Option<Timestamp>,
}

/// What a member is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Inquiry {
    /// One condition for each fault. A healthy member sends no request to the object store for it.
    Faults,
    /// All conditions. The member first sends one request to the object store.
    Conditions,
    /// The rejections of these tenants.
    Rejections(Vec<String>),
}

/// A member's answer to an [`Inquiry`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The name of the member.
    pub name: String,
    /// The time on its clock.
    pub now: Timestamp,
    /// The replication factor with which it sends or stores pushes. 0 if it does neither, or is not part of a cluster.
    pub replication_factor: usize,
    /// Its conditions, if they were asked for.
    pub conditions: Vec<Condition>,
    /// The dead members that an operator has told it to forget.
    pub dismissed: Vec<String>,
    /// Its recent rejections, if they were asked for.
    pub rejections: Vec<Rejection>,
}

/// Runs on every member.
#[async_trait]
pub trait Reporter: Send + Sync + 'static {
    /// Answers `inquiry`.
    ///
    /// # Errors
    /// Fails if the member cannot be reached, or refuses the credentials of the caller.
    async fn report(&self, inquiry: &Inquiry) -> Result<Report>;
}

impl Condition {
    /// Creates a condition that affects all tenants, and whose beginning is unknown.
    pub fn new(fault: Fault, detail: impl Into<String>) -> Self {
        Self { fault, tenant: None, detail: detail.into(), since: None }
    }

    /// Creates a condition that has affected `tenant` from `since` on.
    pub fn for_tenant(fault: Fault, tenant: &str, detail: impl Into<String>, since: Timestamp) -> Self {
        Self { fault, tenant: Some(tenant.to_owned()), detail: detail.into(), since: Some(since) }
    }
}

impl Fault {
    /// Returns the name that findings and metrics use, such as `disk_full`.
    pub fn name(self) -> String {
        serde_json::to_string(&self).expect("a fault is a string in JSON").replace('"', "")
    }
}
