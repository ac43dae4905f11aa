//! Accounts and their grants: who may do what, in which tenants, and on which streams.

use anyhow::anyhow;
use serde::{Deserialize, Serialize};
use skald_logql::Dialect;
use skald_model::{Selector, TenantId};

/// Stands for every tenant except the audit log's. A grant must name that tenant explicitly, and can only allow
/// reading it.
pub(super) const WILDCARD: &str = "*";

/// What a [`Grant`] allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Push entries.
    Write,
    /// Import entries from another store, bypassing most limits. Also requires [`Self::Write`].
    Import,
    /// Run queries.
    Read,
    /// Store and delete rule groups and saved searches, and test channels. Also requires [`Self::Read`], because rules run queries.
    Rules,
    /// Create, list and cancel delete requests.
    Delete,
    /// Cancel a tenant's queries and flush it. Implies [`Self::Rules`] and [`Self::Delete`].
    Admin,
    /// Inspect and control the cluster. Implies [`Self::Metrics`].
    Operate,
    /// Read `/metrics`.
    Metrics,
}

/// Permissions in some tenants, optionally limited to some of their streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Whether the grant lists [`WILDCARD`].
    all_tenants: bool,
    tenants: Vec<TenantId>,
    permissions: Vec<Permission>,
    /// The grant covers the streams that match any of these, or all streams if there are none.
    selectors: Vec<Selector>,
}

/// How an account authenticates. Names are unique only within a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccountKind {
    /// A name and password from the users file.
    User,
    /// A static bearer token from the users file.
    Token,
    /// A token signed by an OpenID Connect provider.
    Oidc,
}

/// An authenticated identity. It may do whatever one of its grants allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    name: String,
    kind: AccountKind,
    grants: Vec<Grant>,
    pub(crate) membership: Membership,
}

/// The claims from which an account of the identity provider has its grants. Other accounts have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Membership {
    pub(crate) groups: Vec<String>,
    pub(crate) tenants: Vec<String>,
}

impl Account {
    /// Creates an account. Without grants, it has no permissions.
    pub fn new(name: String, kind: AccountKind, grants: Vec<Grant>) -> Self {
        Self { name, kind, grants, membership: Membership::default() }
    }

    pub(super) fn has_selectors(&self) -> bool {
        self.grants.iter().any(Grant::has_selectors)
    }

    pub(super) fn has_grants(&self) -> bool {
        !self.grants.is_empty()
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns how the account authenticates.
    pub fn kind(&self) -> AccountKind {
        self.kind
    }

    /// Returns `true` if the account has `permission` in any tenant, or for the cluster.
    pub fn has_permission(&self, permission: Permission) -> bool {
        self.grants_with(permission).next().is_some()
    }

    /// Returns `true` if the account has `permission` in `tenant`. For `a|b`, it must have it in both.
    pub fn may(&self, tenant: &TenantId, permission: Permission) -> bool {
        tenant.tenants().all(|tenant| self.grants.iter().any(|grant| grant.allows(&tenant, permission)))
    }

    /// Returns the selectors that limit `permission` in a single tenant, or `None` if it covers all streams.
    ///
    /// A stream is covered if it matches any selector. Without the permission, the list is empty.
    pub fn selectors(&self, tenant: &TenantId, permission: Permission) -> Option<Vec<Selector>> {
        selector_union(self.grants.iter().filter(|grant| grant.allows(tenant, permission)))
    }

    /// Like [`Self::selectors`], for the tenants that the account's grants do not name.
    pub(super) fn wildcard_selectors(&self, permission: Permission) -> Option<Vec<Selector>> {
        selector_union(self.grants_with(permission).filter(|grant| grant.all_tenants))
    }

    /// Returns `true` if the account has `permission` in tenants that its grants do not name.
    pub fn has_all_tenants(&self, permission: Permission) -> bool {
        self.grants_with(permission).any(|grant| grant.all_tenants)
    }

    /// Returns the named tenants in which the account has `permission`, sorted.
    pub fn tenants(&self, permission: Permission) -> Vec<TenantId> {
        let mut tenants = Vec::new();
        for grant in &self.grants {
            let allowed = grant.tenants.iter().filter(|tenant| grant.allows(tenant, permission));
            tenants.extend(allowed.cloned());
        }

        tenants.sort();
        tenants.dedup();
        tenants
    }

    /// Returns `true` if a grant names `tenant`, whatever its permissions.
    pub(crate) fn names_tenant(&self, tenant: &TenantId) -> bool {
        self.grants.iter().any(|grant| grant.tenants.contains(tenant))
    }

    /// Returns the tenant of a request that names none: the only one with `permission`. The audit log counts only if
    /// there is no other.
    pub(super) fn sole_tenant(&self, permission: Permission) -> Option<TenantId> {
        let mut tenants = self.tenants(permission);
        if tenants.is_empty() {
            // An operator needs no permission in the tenant that it flushes.
            tenants = self.tenants(Permission::Operate);
        }
        if tenants.len() > 1 {
            tenants.retain(|tenant| !tenant.is_audit());
        }

        if tenants.len() == 1 && !self.has_all_tenants(permission) { tenants.pop() } else { None }
    }

    fn grants_with(&self, permission: Permission) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(move |grant| grant.gives(permission))
    }
}

impl Grant {
    /// Parses a grant. `tenants` may contain `"*"`, and `selectors` are LogQL stream selectors.
    ///
    /// # Errors
    /// Fails if a tenant or selector is invalid.
    pub fn new(
        tenants: &[String],
        mut permissions: Vec<Permission>,
        selectors: &[String],
    ) -> anyhow::Result<Self> {
        if tenants.is_empty() {
            permissions.retain(|permission| permission.is_for_cluster());
        }

        let named = tenants.iter().filter(|tenant| *tenant != WILDCARD);
        Ok(Self {
            all_tenants: tenants.iter().any(|tenant| tenant == WILDCARD),
            tenants: named.map(|id| parse_tenant(id)).collect::<Result<_, _>>()?,
            permissions,
            selectors: selectors.iter().map(|text| parse_selector(text)).collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn has_selectors(&self) -> bool {
        !self.selectors.is_empty()
    }

    fn allows(&self, tenant: &TenantId, permission: Permission) -> bool {
        let covers_tenant = if tenant.is_audit() {
            permission == Permission::Read && self.tenants.contains(tenant)
        } else {
            self.all_tenants || self.tenants.contains(tenant)
        };
        covers_tenant && self.gives(permission)
    }

    fn gives(&self, permission: Permission) -> bool {
        let implied_by_admin = match permission {
            Permission::Rules | Permission::Delete => true,
            // An administrator of all streams of all tenants already controls all data, so `operate` adds no risk.
            Permission::Operate => self.all_tenants && self.selectors.is_empty(),
            Permission::Metrics if self.gives(Permission::Operate) => return true,
            Permission::Write
            | Permission::Import
            | Permission::Read
            | Permission::Admin
            | Permission::Metrics => false,
        };
        self.permissions.contains(&permission)
            || (implied_by_admin && self.permissions.contains(&Permission::Admin))
    }
}

fn selector_union<'a>(grants: impl Iterator<Item = &'a Grant>) -> Option<Vec<Selector>> {
    let mut selectors = Vec::new();
    for grant in grants {
        if grant.selectors.is_empty() {
            return None;
        }
        selectors.extend_from_slice(&grant.selectors);
    }
    Some(selectors)
}

fn parse_tenant(id: &str) -> anyhow::Result<TenantId> {
    TenantId::new(id).map_err(|error| anyhow!("an invalid tenant {id:?}: {error}"))
}

fn parse_selector(text: &str) -> anyhow::Result<Selector> {
    let allow_empty = false;
    match skald_logql::parse_selector(text, Dialect::Extended, allow_empty) {
        Ok(selector) if selector.matchers.is_empty() => {
            Err(anyhow!("an empty selector; omit selectors to grant all streams"))
        }
        Ok(selector) => Ok(selector),
        Err(error) => Err(anyhow!("an invalid selector {text:?}: {error}")),
    }
}

impl Permission {
    /// Returns `true` if it applies to no tenant.
    pub(super) fn is_for_cluster(self) -> bool {
        matches!(self, Self::Operate | Self::Metrics)
    }

    /// Completes the sentence "… has no permission to".
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Import => "import",
            Self::Read => "read",
            Self::Rules => "change rules",
            Self::Delete => "delete",
            Self::Admin => "administer",
            Self::Operate => "operate the cluster",
            Self::Metrics => "read metrics",
        }
    }
}
