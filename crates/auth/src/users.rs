//! The users file: YAML that lists users, tokens and groups with their grants.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use prometheus::IntGauge;
use serde::{Deserialize, Deserializer};
use skald_runtime::reload::FileSource;

use super::account::{Account, AccountKind, Grant, Permission};
use super::secrets::{PasswordHash, TokenHash};

/// The users file is unreadable or invalid. The message names the file and the offending entry.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", file.display())]
pub struct UsersFileError {
    file: PathBuf,
    reason: String,
}

/// All accounts, indexed by user name and by token hash, and the grants of each group.
pub(super) struct Users {
    users: HashMap<String, (PasswordHash, Arc<Account>)>,
    tokens: HashMap<TokenHash, Arc<Account>>,
    groups: HashMap<String, Vec<Grant>>,
}

/// The reloadable source of [`Users`]. An empty path stands for a file without entries.
pub(super) struct UsersFile {
    path: PathBuf,
    pub(super) last_reload_successful: IntGauge,
}

impl UsersFile {
    pub(super) fn new(path: PathBuf) -> Self {
        let gauge = IntGauge::new(
            "skald_auth_file_last_reload_successful",
            "0 while auth.file is unreadable or invalid, and its previous version applies.",
        );
        Self { path, last_reload_successful: gauge.expect("the metric's name is valid") }
    }

    fn error(&self, reason: String) -> UsersFileError {
        UsersFileError { file: self.path.clone(), reason }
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
        if self.path.as_os_str().is_empty() {
            return Ok("{}".to_owned());
        }
        std::fs::read_to_string(&self.path).map_err(|e| self.error(format!("failed to read file: {e}")))
    }

    fn build(&self, yaml: &String) -> Result<Users, UsersFileError> {
        Users::parse(yaml).map_err(|reason| self.error(reason))
    }

    fn summary(&self, users: &Users) -> String {
        format!("{} accounts", users.len())
    }

    fn on_poll(&self, is_valid: bool) {
        self.last_reload_successful.set(i64::from(is_valid));
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    users: Vec<Entry>,
    tokens: Vec<Entry>,
    groups: Vec<Entry>,
}

/// A user, token or group. It has the keys of one grant inline, or a list of grants.
// The keys are repeated because `flatten` would disable `deny_unknown_fields`, and a misspelled `selectors`
// must not grant all streams.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    password: Option<String>,
    sha256: Option<String>,
    tenants: Option<Vec<String>>,
    #[serde(default, alias = "rights")]
    permissions: Option<Vec<Permission>>,
    #[serde(default, deserialize_with = "deserialize_selectors")]
    selectors: Option<Vec<String>>,
    grants: Option<Vec<GrantEntry>>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrantEntry {
    tenants: Option<Vec<String>>,
    #[serde(alias = "rights")]
    permissions: Option<Vec<Permission>>,
    #[serde(deserialize_with = "deserialize_selectors")]
    selectors: Option<Vec<String>>,
}

/// Refuses a key without a value, which remains when the last selector is removed and would grant all streams.
fn deserialize_selectors<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    Option::<Vec<String>>::deserialize(deserializer)?
        .map(Some)
        .ok_or_else(|| serde::de::Error::custom("selectors has no value; omit the key to grant all streams"))
}

impl GrantEntry {
    /// An empty list allows nothing. It is not an error, because a failed reload would keep the wider grant in effect.
    fn to_grant(&self) -> Result<Grant, String> {
        let mut permissions = self.permissions.clone().ok_or("no permissions")?;
        if self.tenants.is_none() && permissions.iter().any(|permission| *permission != Permission::Operate) {
            return Err("no tenants; use \"*\" for all tenants".to_owned());
        }

        if self.selectors.as_ref().is_some_and(Vec::is_empty) {
            // Selectors never limit these.
            permissions.retain(|permission| {
                matches!(permission, Permission::Write | Permission::Import | Permission::Operate)
            });
        }
        Grant::new(
            self.tenants.as_deref().unwrap_or_default(),
            permissions,
            self.selectors.as_deref().unwrap_or_default(),
        )
    }
}

impl Entry {
    fn grants(&self) -> Result<Vec<Grant>, String> {
        let inline = GrantEntry {
            tenants: self.tenants.clone(),
            permissions: self.permissions.clone(),
            selectors: self.selectors.clone(),
        };
        let grants = match &self.grants {
            None => inline.to_grant().map(|grant| vec![grant]),
            Some(grants) if inline == GrantEntry::default() => {
                grants.iter().map(GrantEntry::to_grant).collect()
            }
            Some(_) => {
                Err("both grants and its own tenants, permissions or selectors; move them into grants"
                    .to_owned())
            }
        };
        grants.map_err(|reason| format!("{} has {reason}", self.name))
    }

    fn account(&self, kind: AccountKind) -> Result<Arc<Account>, String> {
        Ok(Arc::new(Account::new(self.name.clone(), kind, self.grants()?)))
    }
}

impl Users {
    pub(super) fn has_selectors(&self) -> bool {
        let mut accounts = self.users.values().map(|(_, account)| account).chain(self.tokens.values());
        accounts.any(|account| account.has_selectors())
            || self.groups.values().flatten().any(Grant::has_selectors)
    }

    pub(super) fn parse(yaml: &str) -> Result<Self, String> {
        let file: File = skald_config::yaml::from_str(yaml).map_err(|e| e.to_string())?;
        let mut names = HashSet::new();
        if let Some(entry) = file.users.iter().chain(&file.tokens).find(|entry| !names.insert(&entry.name)) {
            return Err(format!("duplicate account name {}", entry.name));
        }
        let mut users = HashMap::new();
        let mut tokens = HashMap::new();
        let mut groups = HashMap::new();
        for entry in &file.users {
            let Entry { name, password: Some(password), sha256: None, .. } = entry else {
                return Err(format!("user {} must have a password and no sha256", entry.name));
            };
            let hash = PasswordHash::parse(password).map_err(|e| {
                format!("invalid password of {name}: expected a hash from `skald auth hash`: {e}")
            })?;
            users.insert(name.clone(), (hash, entry.account(AccountKind::User)?));
        }
        for entry in &file.tokens {
            let Entry { name, password: None, sha256: Some(sha256), .. } = entry else {
                return Err(format!("token {} must have a sha256 and no password", entry.name));
            };
            let hash = TokenHash::parse(sha256).ok_or_else(|| {
                format!("invalid sha256 of {name}: expected a hash from `skald auth hash --token`")
            })?;
            if let Some(first) = tokens.insert(hash, entry.account(AccountKind::Token)?) {
                return Err(format!(
                    "tokens {} and {name} have the same sha256; give each its own token",
                    first.name()
                ));
            }
        }
        for entry in &file.groups {
            let Entry { name, password: None, sha256: None, .. } = entry else {
                return Err(format!("group {} must have no password and no sha256", entry.name));
            };
            if groups.insert(name.clone(), entry.grants()?).is_some() {
                return Err(format!("duplicate group name {name}"));
            }
        }
        Ok(Self { users, tokens, groups })
    }

    /// Returns the grants of a group, or none if it is unknown.
    pub(super) fn group(&self, name: &str) -> &[Grant] {
        self.groups.get(name).map_or(&[], Vec::as_slice)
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
