//! `auth.metrics_token_file`: a token for Prometheus that needs no entry in the users file.
//!
//! A deployment tool can generate it and give it to both sides, although somebody else maintains the accounts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow};
use skald_runtime::reload::{FileSource, FileWatcher};

use crate::secrets::{TokenHash, hash_token};
use crate::{Account, AccountKind, Grant, Permission};

const SETTING: &str = "auth.metrics_token_file";

/// The reloadable source of a [`MetricsToken`].
pub(super) struct MetricsTokenFile(PathBuf);

/// The token, and its account. The hash is `None` while the file has no valid token.
pub(super) struct MetricsToken {
    hash: Option<TokenHash>,
    account: Arc<Account>,
}

impl MetricsTokenFile {
    /// Returns `None` if `path` is empty.
    pub(super) fn load(path: &Path) -> Result<Option<FileWatcher<Self>>> {
        if path.is_empty() {
            return Ok(None);
        }
        FileWatcher::load(Self(path.to_owned())).map(Some).map_err(|error| anyhow!("{SETTING}: {error}"))
    }
}

impl FileSource for MetricsTokenFile {
    type Files = String;
    type Value = MetricsToken;
    type Error = anyhow::Error;

    fn setting(&self) -> &str {
        SETTING
    }

    fn read(&self) -> Result<String> {
        std::fs::read_to_string(&self.0)
            .map_err(|error| anyhow!("{}: failed to read file: {error}", self.0.display()))
    }

    fn build(&self, text: &String) -> Result<MetricsToken> {
        let token = text.trim();
        hash_token(token).map_err(|error| anyhow!("{}: {error}", self.0.display()))?;

        let grant = Grant::new(&[], vec![Permission::Metrics], &[])?;
        let account = Account::new(SETTING.to_owned(), AccountKind::Token, vec![grant]);
        Ok(MetricsToken { hash: Some(TokenHash::from_token(token)), account: Arc::new(account) })
    }

    fn degrade(&self, _: &String, last_valid: &MetricsToken) -> Option<MetricsToken> {
        Some(MetricsToken { hash: None, account: last_valid.account.clone() })
    }

    fn summary(&self, _: &MetricsToken) -> String {
        "one token".to_owned()
    }
}

impl MetricsToken {
    /// Returns the account if `token` is this one. It compares hashes, so its timing leaks nothing.
    pub(super) fn account(&self, token: &str) -> Option<Arc<Account>> {
        (self.hash == Some(TokenHash::from_token(token))).then(|| self.account.clone())
    }
}
