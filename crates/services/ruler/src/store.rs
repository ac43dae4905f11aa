//! Rule stores: an object store bucket, read-only local files, or Kubernetes objects.

mod all;
mod bucket;
mod files;
mod kubernetes;
mod personal;
mod proto;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::Precondition;

use crate::rules::RuleGroup;

pub(crate) use all::{AllRules, limit_to_owner};
pub use bucket::BucketRuleStore;
pub use files::LocalRuleStore;
pub use kubernetes::KubernetesRuleWatcher;
pub use personal::PersonalRuleStore;
pub use proto::decode as decode_group;

/// The rule groups of a namespace, or the error that prevented loading them.
pub type NamespaceRules = std::result::Result<Vec<Arc<RuleGroup>>, NamespaceError>;

/// Tells the author of a namespace why it cannot be loaded. The API and Kubernetes events show the message, which
/// can quote the rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct NamespaceError {
    message: String,
}

impl NamespaceError {
    fn new(message: impl Display) -> Self {
        Self { message: format!("{message}") }
    }
}

/// Which changes a read must include.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AsOf {
    /// All.
    Now,
    /// Those before the last call of [`RuleStore::tenants`], which saves a listing for each tenant.
    LastListing,
}

/// Stores rule groups by tenant, namespace and name.
#[async_trait]
pub trait RuleStore: Send + Sync + 'static {
    /// Returns the tenants that have rules.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    async fn tenants(&self) -> Result<Vec<TenantId>>;

    /// Describes each rule file that the last call of [`Self::tenants`] has found in a place where it has no effect, and a rule
    /// directory that it has found gone.
    fn misplaced(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns all groups of a tenant by namespace. With `as_of`, it may answer for an earlier time.
    ///
    /// # Errors
    /// Fails if the store is unavailable. An invalid namespace is reported in its own map entry instead.
    async fn groups_as_of(&self, tenant: &TenantId, as_of: AsOf) -> Result<BTreeMap<String, NamespaceRules>>;

    /// Returns one group.
    ///
    /// # Errors
    /// Returns `NotFound` if the group does not exist.
    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>>;

    /// Creates or replaces a group.
    ///
    /// # Errors
    /// Fails if the store is unavailable or read-only, or if the stored group is not as `expected`.
    async fn set(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: &RuleGroup,
        expected: &Precondition,
    ) -> Result<()>;

    /// Deletes a group, or the entire namespace if `group` is `None`.
    ///
    /// # Errors
    /// Returns `NotFound` if the group or namespace does not exist.
    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()>;
}

/// Checks that the `stored` group of `name`, or its absence, is as `expected`.
pub(crate) fn check_version(name: &str, stored: Option<&RuleGroup>, expected: &Precondition) -> Result<()> {
    expected.check(&format!("rule group {name:?}"), stored.map(RuleGroup::version).as_deref())
}

/// Grafana matches this exact message to detect a missing group.
pub(crate) fn group_not_found() -> Error {
    Error::new(Kind::NotFound, "group does not exist")
}

pub(crate) fn namespace_not_found() -> Error {
    Error::new(Kind::NotFound, "group namespace does not exist")
}
