//! Saved searches: named views of the web UI that the users of a tenant share.

use async_trait::async_trait;
use skald_model::{LabelPolicy, Result, TenantId, Timestamp};

use crate::Precondition;

/// A saved search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedSearch {
    /// Unique within the tenant.
    pub name: String,
    /// The URL parameters of the web UI, such as `query=level%3Aerror&from=now-6h`.
    pub view: String,
    /// The account that saved it last, or empty.
    pub author: String,
    /// When it was saved last.
    pub saved_at: Timestamp,
}

impl SavedSearch {
    /// Returns the version for a [`Precondition`].
    pub fn version(&self) -> String {
        format!("{:x}", self.saved_at)
    }
}

/// Stores the saved searches of all tenants.
///
/// The text of a search can be as sensitive as the lines that it finds. Like a rule group, a search therefore keeps the
/// label `policy` of the caller that created it, and is visible only to callers whose policy contains that.
#[async_trait]
pub trait SavedSearches: Send + Sync + 'static {
    /// Returns the searches, sorted by name.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    async fn list(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<Vec<SavedSearch>>;

    /// Creates a search, or replaces the one of the same name. Returns its new version.
    ///
    /// # Errors
    /// `InvalidArgument` if it exceeds a limit, `Blocked(403)` if the search of that name is outside `policy`, and
    /// `Blocked(412)` if `expected` does not hold.
    async fn save(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        search: SavedSearch,
        expected: &Precondition,
    ) -> Result<String>;

    /// Deletes a search.
    ///
    /// # Errors
    /// `NotFound` if it does not exist, and `Blocked(412)` if `expected` does not hold.
    async fn delete(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        name: &str,
        expected: &Precondition,
    ) -> Result<()>;
}
