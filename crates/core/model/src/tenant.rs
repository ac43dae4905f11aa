//! Tenant IDs and their validation.

use std::fmt;
use std::sync::Arc;

use crate::error::{Error, Kind, Result};

/// Maximum length of a tenant ID in bytes, as in Loki.
pub const MAX_TENANT_ID_BYTES: usize = 150;

/// The directory for cluster-wide objects. It is next to the tenant directories, so its name is reserved.
const RESERVED: &str = "_skald";

/// The tenant of the audit log.
const AUDIT: &str = "_audit";

/// A validated tenant ID that is safe to use as a directory name: up to 150 bytes of `0-9A-Za-z!-_.*'()`,
/// excluding `.`, `..`, `_skald`, and other spellings of `_skald` and `_audit`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantId(Arc<str>);

impl TenantId {
    /// Validates a single tenant ID.
    ///
    /// # Errors
    /// `Unauthenticated` if `id` is empty and `InvalidArgument` if it is invalid, with Loki's messages.
    pub fn new(id: &str) -> Result<Self> {
        if id.is_empty() {
            return Err(Error::new(Kind::Unauthenticated, "no org id"));
        }
        if id.len() > MAX_TENANT_ID_BYTES {
            return Err(Error::invalid("tenant ID is too long: max 150 characters"));
        }
        if id == "." || id == ".." {
            return Err(Error::invalid("tenant ID is '.' or '..'"));
        }
        if is_reserved(id) {
            return Err(Error::invalid(format!("tenant ID '{id}' is not allowed")));
        }
        if let Some(bad) = id.chars().find(|c| !is_supported_char(*c)) {
            return Err(Error::invalid(format!("tenant ID '{id}' contains unsupported character '{bad}'")));
        }

        Ok(Self(id.into()))
    }

    /// Returns the tenant that holds the audit log. Clients can read it, but never change it.
    pub fn audit() -> Self {
        Self(AUDIT.into())
    }

    /// Returns `true` if this is the tenant that holds the audit log.
    pub fn is_audit(&self) -> bool {
        self.as_str() == AUDIT
    }

    /// Builds the ID for a multi-tenant query: the distinct IDs, sorted and joined by `|`. Returns `None` if
    /// `tenants` is empty. Multi-tenant IDs are used only for queries; no data is stored under them.
    pub fn from_tenants(mut tenants: Vec<TenantId>) -> Option<Self> {
        tenants.sort();
        tenants.dedup();
        match &tenants[..] {
            [] => None,
            [one] => Some(one.clone()),
            many => Some(Self(many.iter().map(TenantId::as_str).collect::<Vec<_>>().join("|").into())),
        }
    }

    /// Parses one or more tenant IDs separated by `|`, such as `a|b`.
    ///
    /// # Errors
    /// Fails like [`TenantId::new`] if any of the IDs is invalid.
    pub fn parse_multi(ids: &str) -> Result<Self> {
        let tenants = ids.split('|').map(Self::new).collect::<Result<Vec<_>>>()?;
        Self::from_tenants(tenants).ok_or_else(|| Error::new(Kind::Unauthenticated, "no org id"))
    }

    /// Iterates over the individual tenants in this ID.
    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.0.split('|').map(|id| TenantId(id.into()))
    }

    /// Returns `true` if this ID contains more than one tenant.
    pub fn is_multi_tenant(&self) -> bool {
        self.0.contains('|')
    }

    /// Returns the ID as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TenantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TenantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_reserved(id: &str) -> bool {
    // Some file systems ignore case and trailing dots, so that these would name the same directories.
    let directory = id.trim_end_matches('.');
    directory.eq_ignore_ascii_case(RESERVED) || (directory.eq_ignore_ascii_case(AUDIT) && id != AUDIT)
}

fn is_supported_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "!-_.*'()".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_multi_tenant_ids() {
        let multi = TenantId::parse_multi("b|a|b").unwrap();
        assert_eq!((multi.as_str(), multi.is_multi_tenant()), ("a|b", true));
        assert_eq!(multi.tenants().map(|t| t.to_string()).collect::<Vec<_>>(), ["a", "b"]);
        let one = TenantId::parse_multi("a|a").unwrap();
        assert_eq!((one.as_str(), one.is_multi_tenant()), ("a", false));
        for invalid in ["", "|", "a|", "a|b/c"] {
            assert!(TenantId::parse_multi(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn rejects_other_spellings_of_reserved_names() {
        assert!(TenantId::new("_audit").unwrap().is_audit());
        assert!(!TenantId::new("_audit2").unwrap().is_audit());
        for id in ["_AUDIT", "_Audit", "_audit.", "_skald", "_SKALD", "_skald.."] {
            assert!(TenantId::new(id).is_err(), "{id}");
        }
    }

    #[test]
    fn validation_matches_loki() {
        for id in ["fake", "team-a", "a.b", "x_(1)!*'", &"a".repeat(150)] {
            assert!(TenantId::new(id).is_ok(), "{id}");
        }
        for id in ["", ".", "..", "a/b", "a|b", "ü", "a b", &"a".repeat(151)] {
            assert!(TenantId::new(id).is_err(), "{id}");
        }
    }
}
