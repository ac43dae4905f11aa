//! The ruler service, which stores and evaluates rules.
//!
//! Rules and their state are passed as YAML and JSON documents, because only external clients consume them.

use async_trait::async_trait;
use skald_model::{LabelPolicy, Result, TenantId};

use crate::Precondition;

/// The namespace of the groups that people create for themselves, as with the web UI's *Notify me*.
pub const PERSONAL_NAMESPACE: &str = "notifications";

/// The account on whose access a rule group depends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// The name of the account.
    pub name: String,
    /// What [`Accounts`] needs to find its grants again.
    pub identity: String,
}

/// Tells what the owners of rule groups may read now.
pub trait Accounts: Send + Sync + 'static {
    /// Returns the streams of `tenant` that `owner` may read, or `None` if it is gone or may not read the tenant.
    fn read_policy(&self, owner: &Owner, tenant: &TenantId) -> Option<LabelPolicy>;
}

/// The circumstances of a change to a rule group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// What the group must be like before.
    pub expected: Precondition,
    /// The owner of the group, if the change creates it.
    pub owner: Option<Owner>,
}

/// A stored rule group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDocument {
    /// The definition as YAML.
    pub yaml: String,
    /// The same as JSON.
    pub json: String,
    /// The version for a [`Precondition`].
    pub version: String,
}

/// The type of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleKind {
    /// A rule that fires alerts.
    Alerting,
    /// A rule whose results are written as series.
    Recording,
}

/// Filters the rules returned by [`Rules::group_states`]. An empty list matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleFilter {
    /// Only rules of this kind.
    pub kind: Option<RuleKind>,
    /// Only rules with one of these names.
    pub names: Vec<String>,
    /// Only groups with one of these names.
    pub groups: Vec<String>,
    /// Only groups in one of these namespaces.
    pub namespaces: Vec<String>,
    /// Only rules whose labels match one of these selectors.
    pub selectors: Vec<String>,
    /// Omits each rule's alerts.
    pub exclude_alerts: bool,
}

/// Filters the stored groups returned by [`Rules::groups`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupFilter {
    /// Only groups in this namespace.
    pub namespace: Option<String>,
    /// Only rules that have one of these labels. An empty list matches everything.
    pub labels: Vec<(String, String)>,
}

/// Stores and evaluates the rules of all tenants, and reports their state.
///
/// `policy` is the caller's label policy, which restricts the streams that it may see. A group is evaluated under the
/// policy of the caller that stored it. It is visible only to callers whose policy
/// [contains](LabelPolicy::contains) the group's policy.
#[async_trait]
pub trait Rules: Send + Sync + 'static {
    /// Returns the tenants that may have stored groups.
    ///
    /// # Errors
    /// Fails if the rule store cannot be listed.
    async fn tenants(&self) -> Result<Vec<TenantId>>;

    /// Returns the stored groups by namespace, as YAML.
    ///
    /// # Errors
    /// `NotFound` if there are none.
    async fn groups(&self, tenant: &TenantId, policy: &LabelPolicy, filter: &GroupFilter) -> Result<String>;

    /// Returns one group.
    ///
    /// # Errors
    /// `NotFound` if it does not exist.
    async fn group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        name: &str,
    ) -> Result<GroupDocument>;

    /// Creates a group, or replaces the group of the same name. Returns that name.
    ///
    /// # Errors
    /// `InvalidArgument` if `yaml` is not a valid group, or if the tenant would exceed its limits.
    /// `Blocked(403)` if the group of that name is outside `policy`, and `Blocked(412)` if it is not as expected.
    async fn set_group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        yaml: &str,
        change: &Change,
    ) -> Result<String>;

    /// Deletes a group, or the entire namespace if `group` is `None`.
    ///
    /// # Errors
    /// `NotFound` if it does not exist, and `Blocked(412)` if the group is not as `expected`.
    async fn delete(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        group: Option<&str>,
        expected: &Precondition,
    ) -> Result<()>;

    /// Returns the groups under evaluation, with the state of their rules, as a JSON array.
    ///
    /// # Errors
    /// Fails if the state of any group cannot be read.
    async fn group_states(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        filter: &RuleFilter,
    ) -> Result<String>;

    /// Returns the pending and firing alerts as a JSON array.
    ///
    /// # Errors
    /// Fails if the state of any group cannot be read.
    async fn alerts(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<String>;

    /// Returns the tenant's channels and the groups' recent notifications as a JSON object.
    ///
    /// # Errors
    /// Fails if the state of any group cannot be read.
    async fn notifications(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<String>;

    /// Sends a test message to a channel, on behalf of the account `sender`, which may be empty.
    ///
    /// # Errors
    /// `NotFound` if the tenant has no such channel, and `Blocked(502)` if the message is not accepted.
    async fn test_channel(&self, tenant: &TenantId, channel: &str, sender: &str) -> Result<()>;
}
