//! The users file: YAML that lists users, tokens and groups with their grants.

mod salvage;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use prometheus::IntGauge;
use serde::{Deserialize, Deserializer};
use skald_runtime::reload::FileSource;

use super::account::{Account, AccountKind, Grant, Permission};
use super::credentials::Credentials;
use super::secrets::{PasswordHash, TokenHash};

/// All accounts, indexed by user name and by token hash, and the grants of each group.
#[derive(Default)]
pub(super) struct Users {
    users: HashMap<String, User>,
    tokens: HashMap<TokenHash, Arc<Account>>,
    groups: HashMap<String, Vec<Grant>>,
    /// The accounts whose entries in an invalid file have changed, or cannot be read.
    suspended_users: HashSet<String>,
    suspended_tokens: HashSet<TokenHash>,
}

/// An account that authenticates with a password.
#[derive(Clone, PartialEq)]
pub(super) struct User {
    pub(super) password: PasswordHash,
    pub(super) account: Arc<Account>,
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
            "0 while auth.file is unreadable or invalid, and only its unchanged accounts apply.",
        );
        Self { path, last_reload_successful: gauge.expect("the metric's name is valid") }
    }

    /// Prefixes `reason` with the name of the file.
    fn error(&self, reason: &anyhow::Error) -> anyhow::Error {
        anyhow!("{}: {reason}", self.path.display())
    }
}

/// The text of the file. One that cannot be read may revoke accounts too, so that is a content, and no error of the read.
#[derive(PartialEq)]
pub(super) enum Contents {
    Text(String),
    Unreadable(String),
}

impl FileSource for UsersFile {
    type Files = Contents;
    type Value = Users;
    type Error = anyhow::Error;

    fn setting(&self) -> &str {
        "auth.file"
    }

    fn read(&self) -> anyhow::Result<Contents> {
        if self.path.is_empty() {
            return Ok(Contents::Text("{}".to_owned()));
        }
        Ok(match std::fs::read_to_string(&self.path) {
            Ok(yaml) => Contents::Text(yaml),
            Err(error) => Contents::Unreadable(error.to_string()),
        })
    }

    fn build(&self, contents: &Contents) -> anyhow::Result<Users> {
        match contents {
            Contents::Text(yaml) => Users::parse(yaml).map_err(|reason| self.error(&reason)),
            Contents::Unreadable(error) => Err(self.error(&anyhow!("failed to read file: {error}"))),
        }
    }

    fn degrade(&self, contents: &Contents, last_valid: &Users) -> Option<Users> {
        Some(match contents {
            Contents::Text(yaml) => last_valid.confirmed_by(yaml),
            Contents::Unreadable(_) => last_valid.all_suspended(),
        })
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
    permissions: Option<Vec<Permission>>,
    #[serde(default, deserialize_with = "deserialize_selectors")]
    selectors: Option<Vec<String>>,
    grants: Option<Vec<GrantEntry>>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrantEntry {
    tenants: Option<Vec<String>>,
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
    /// Builds the grant. An empty list of tenants, permissions or selectors allows nothing. Such a list is not an
    /// error, because a script that removes the last item means to revoke the access.
    fn to_grant(&self) -> anyhow::Result<Grant> {
        let mut permissions = self.permissions.clone().ok_or_else(|| anyhow!("no permissions"))?;
        if self.tenants.is_none() && permissions.iter().any(|permission| !permission.is_for_cluster()) {
            bail!("no tenants; use \"*\" for all tenants");
        }

        if self.selectors.as_ref().is_some_and(Vec::is_empty) {
            // No stream is covered, so only the permissions that selectors do not limit remain.
            permissions.retain(|permission| {
                matches!(permission, Permission::Write | Permission::Import) || permission.is_for_cluster()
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
    fn grants(&self) -> anyhow::Result<Vec<Grant>> {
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
            Some(_) => bail!(
                "{} has both grants and its own tenants, permissions or selectors; move them into grants",
                self.name
            ),
        };
        grants.map_err(|error| anyhow!("{} has {error}", self.name))
    }

    fn account(&self, kind: AccountKind) -> anyhow::Result<Arc<Account>> {
        Ok(Arc::new(Account::new(self.name.clone(), kind, self.grants()?)))
    }
}

impl Users {
    pub(super) fn parse(yaml: &str) -> anyhow::Result<Self> {
        let file: File = skald_config::yaml::from_str(yaml)?;

        let mut names = HashSet::new();
        for entry in file.users.iter().chain(&file.tokens) {
            if !names.insert(&entry.name) {
                bail!("duplicate account name {}", entry.name);
            }
        }

        let mut users = Self::default();
        for entry in &file.users {
            users.add_user(entry)?;
        }
        for entry in &file.tokens {
            users.add_token(entry)?;
        }
        for entry in &file.groups {
            users.add_group(entry)?;
        }
        Ok(users)
    }

    pub(super) fn token_by_name(&self, name: &str) -> Option<&Arc<Account>> {
        self.tokens.values().find(|account| account.name() == name)
    }

    fn add_user(&mut self, entry: &Entry) -> anyhow::Result<()> {
        let Entry { name, password: Some(password), sha256: None, .. } = entry else {
            bail!("user {} must have a password and no sha256", entry.name);
        };

        let password = PasswordHash::parse(password).map_err(|error| {
            anyhow!("invalid password of {name}: expected a hash from `skald auth hash`: {error}")
        })?;
        let account = entry.account(AccountKind::User)?;
        self.users.insert(name.clone(), User { password, account });
        Ok(())
    }

    fn add_token(&mut self, entry: &Entry) -> anyhow::Result<()> {
        let Entry { name, password: None, sha256: Some(sha256), .. } = entry else {
            bail!("token {} must have a sha256 and no password", entry.name);
        };

        let hash = TokenHash::parse(sha256).ok_or_else(|| {
            anyhow!("invalid sha256 of {name}: expected a hash from `skald auth hash --token`")
        })?;
        let account = entry.account(AccountKind::Token)?;
        if let Some(first) = self.tokens.insert(hash, account) {
            bail!("tokens {} and {name} have the same sha256; give each its own token", first.name());
        }
        Ok(())
    }

    fn add_group(&mut self, entry: &Entry) -> anyhow::Result<()> {
        let Entry { name, password: None, sha256: None, .. } = entry else {
            bail!("group {} must have no password and no sha256", entry.name);
        };

        if self.groups.insert(name.clone(), entry.grants()?).is_some() {
            bail!("duplicate group name {name}");
        }
        Ok(())
    }

    pub(super) fn has_selectors(&self) -> bool {
        self.users.values().any(|user| user.account.has_selectors())
            || self.tokens.values().any(|account| account.has_selectors())
            || self.groups.values().flatten().any(Grant::has_selectors)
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

    pub(super) fn is_suspended(&self, credentials: &Credentials) -> bool {
        match credentials {
            Credentials::Basic { user, .. } => self.suspended_users.contains(user),
            Credentials::Token(_) if self.suspended_tokens.is_empty() => false,
            Credentials::Token(token) => self.suspended_tokens.contains(&TokenHash::from_token(token)),
        }
    }

    pub(super) fn by_name(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }
}
