//! Where rules are kept: in a bucket, or in files that somebody else writes.

mod bucket;
mod files;
mod kubernetes;
mod message;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Error, Kind, Result, TenantId};

use crate::rules::RuleGroup;

pub use bucket::BucketRules;
pub use files::FileRules;
pub use kubernetes::KubernetesRules;
pub(crate) use kubernetes::WithKubernetes;
pub use message::decode as decode_group;

/// The groups of a namespace, or the reason why they cannot be read.
pub type NamespaceRules = std::result::Result<Vec<Arc<RuleGroup>>, String>;

/// Keeps the rules of tenants.
#[async_trait]
pub trait RuleStore: Send + Sync + 'static {
    /// Returns the tenants that have rules.
    ///
    /// # Errors
    /// Fails if the store does.
    async fn tenants(&self) -> Result<Vec<TenantId>>;

    /// Returns all groups of a tenant by namespace.
    ///
    /// # Errors
    /// Fails if the store does. What is wrong with one namespace is told in its place.
    async fn groups(&self, tenant: &TenantId) -> Result<BTreeMap<String, NamespaceRules>>;

    /// Returns one group.
    ///
    /// # Errors
    /// `NotFound` if it does not exist.
    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>>;

    /// Stores a group, in place of one of the same name.
    ///
    /// # Errors
    /// Fails if the store does, or takes no changes.
    async fn set(&self, tenant: &TenantId, namespace: &str, group: &RuleGroup) -> Result<()>;

    /// Deletes a group, or a whole namespace.
    ///
    /// # Errors
    /// `NotFound` if it does not exist.
    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()>;
}

/// Returns the error that Grafana takes for a group that does not exist.
pub(crate) fn no_group() -> Error {
    Error::new(Kind::NotFound, "group does not exist")
}

/// Returns the error about a namespace that does not exist.
pub(crate) fn no_namespace() -> Error {
    Error::new(Kind::NotFound, "group namespace does not exist")
}
