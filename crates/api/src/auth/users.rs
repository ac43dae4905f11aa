//! The users file: YAML that lists users and tokens with their tenants and permissions.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use serde::Deserialize;
use skald_model::TenantId;
use skald_runtime::reload::FileSource;

use super::Permission;
use super::secrets::{PasswordHash, TokenHash};

/// Grants access to all tenants.
const WILDCARD: &str = "*";

/// The users file is unreadable or invalid. The message names the file and the offending entry.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", file.display())]
pub struct UsersFileError {
    file: PathBuf,
    reason: String,
}

/// A user or token with its tenants and permissions.
#[derive(Debug)]
pub(super) struct Account {
    name: String,
    /// The tenants that the account may access; `None` means all.
    tenants: Option<Vec<String>>,
    permissions: Vec<Permission>,
}

/// All accounts, indexed by user name and by token hash.
pub(super) struct Users {
    users: HashMap<String, (PasswordHash, Arc<Account>)>,
    tokens: HashMap<TokenHash, Arc<Account>>,
}

/// The reloadable source of [`Users`].
pub(super) struct UsersFile(pub(super) PathBuf);

impl UsersFile {
    fn error(&self, reason: String) -> UsersFileError {
        UsersFileError { file: self.0.clone(), reason }
    }
}

impl FileSource for UsersFile {
    type Files = String;
    type Value = Users;
    type Error = UsersFileError;

    fn setting(&self) -> &str {
        "auth.file"
    }

    fn read(&self) -> Result<String, UsersFileError> {
        std::fs::read_to_string(&self.0).map_err(|e| self.error(format!("failed to read file: {e}")))
    }

    fn build(&self, yaml: &String) -> Result<Users, UsersFileError> {
        Users::parse(yaml).map_err(|reason| self.error(reason))
    }

    fn summary(&self, users: &Users) -> String {
        format!("{} accounts", users.len())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    users: Vec<UserEntry>,
    #[serde(default)]
    tokens: Vec<TokenEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UserEntry {
    name: String,
    password: String,
    tenants: Vec<String>,
    #[serde(alias = "rights")]
    permissions: Vec<Permission>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenEntry {
    name: String,
    sha256: String,
    tenants: Vec<String>,
    #[serde(alias = "rights")]
    permissions: Vec<Permission>,
}

impl Account {
    fn new(name: String, tenants: Vec<String>, permissions: Vec<Permission>) -> Result<Arc<Self>, String> {
        if tenants.is_empty() || permissions.is_empty() {
            return Err(format!(
                "account {name} has no tenants or no permissions; use \"*\" for all tenants"
            ));
        }
        let has_wildcard = tenants.iter().any(|t| t == WILDCARD);
        for tenant in tenants.iter().filter(|t| *t != WILDCARD) {
            TenantId::new(tenant).map_err(|e| format!("{name}: {e}"))?;
        }
        Ok(Arc::new(Self { name, tenants: (!has_wildcard).then_some(tenants), permissions }))
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn has_permission(&self, permission: Permission) -> bool {
        self.permissions.contains(&permission)
    }

    pub(super) fn can_access_tenant(&self, tenant: &str) -> bool {
        self.tenants.as_ref().is_none_or(|allowed| allowed.iter().any(|t| t == tenant))
    }

    pub(super) fn sole_tenant(&self) -> Option<&str> {
        match self.tenants.as_deref() {
            Some([tenant]) => Some(tenant),
            _ => None,
        }
    }
}

impl Users {
    pub(super) fn parse(yaml: &str) -> Result<Self, String> {
        let file: File = serde_yaml_ng::from_str(yaml).map_err(|e| e.to_string())?;
        let mut names = HashSet::new();
        let mut users = HashMap::new();
        let mut tokens = HashMap::new();
        let mut check_unique = |name: &str| {
            if names.insert(name.to_owned()) { Ok(()) } else { Err(format!("duplicate account name {name}")) }
        };
        for UserEntry { name, password, tenants, permissions } in file.users {
            check_unique(&name)?;
            let hash = PasswordHash::parse(&password).map_err(|e| {
                format!("invalid password of {name}: expected a hash from `skald auth hash`: {e}")
            })?;
            users.insert(name.clone(), (hash, Account::new(name, tenants, permissions)?));
        }
        for TokenEntry { name, sha256, tenants, permissions } in file.tokens {
            check_unique(&name)?;
            let hash = TokenHash::parse(&sha256).ok_or_else(|| {
                format!("invalid sha256 of {name}: expected a hash from `skald auth hash --token`")
            })?;
            tokens.insert(hash, Account::new(name, tenants, permissions)?);
        }
        Ok(Self { users, tokens })
    }

    pub(super) fn len(&self) -> usize {
        self.users.len() + self.tokens.len()
    }

    /// Returns the account of a token. The lookup is by hash, so its timing leaks nothing about valid tokens.
    pub(super) fn by_token(&self, token: &str) -> Option<Arc<Account>> {
        self.tokens.get(&TokenHash::from_token(token)).cloned()
    }

    /// Returns a user's password hash and account.
    pub(super) fn by_name(&self, name: &str) -> Option<(PasswordHash, Arc<Account>)> {
        self.users.get(name).cloned()
    }
}
