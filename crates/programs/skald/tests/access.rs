//! Tests of access control against the real binary.

mod anonymous;
mod audit;
mod deletes;
mod labels;
mod lookback;
mod oidc;
mod peers;
mod permissions;
mod rules;
mod running;
mod secrets;
mod tenants;

use std::path::PathBuf;

use serde_json::{Value, json};
use skald_auth::hash_token;
use tempfile::TempDir;

use crate::support::{Server, now, url_encode};

/// Returns the bearer token of the account `name`.
pub(crate) fn token(name: &str) -> String {
    format!("{name:-<32}")
}

/// Returns a users file with one token per account. An account is a name and the other keys of its entry, such
/// as `("reader", "tenants: [a], permissions: [read]")`.
pub(crate) fn users_yaml(accounts: &[(&str, &str)]) -> String {
    let entry = |(name, keys): &(&str, &str)| {
        format!("- {{name: {name}, sha256: '{}', {keys}}}\n", hash_token(&token(name)).unwrap())
    };
    format!("tokens:\n{}", accounts.iter().map(entry).collect::<String>())
}

fn users_path(dir: &TempDir) -> PathBuf {
    dir.path().join("users.yaml")
}

/// Returns `path` with a query string.
fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    let pairs: Vec<_> =
        parameters.iter().map(|(name, value)| format!("{name}={}", url_encode(value))).collect();
    format!("{path}?{}", pairs.join("&"))
}

impl Server {
    /// Starts a server in a new temporary directory, with the [`users_yaml`] of `accounts` at [`users_path`].
    fn with_accounts(accounts: &[(&str, &str)], arguments: &[&str]) -> (TempDir, Self) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(users_path(&dir), users_yaml(accounts)).unwrap();
        let file = format!("auth.file={}", users_path(&dir).display());
        let server = Self::start(&dir.path().join("data"), &[&["--set", &file], arguments].concat());
        (dir, server)
    }

    /// Sends a request with the token of `account`, and returns the status and body.
    fn send_as(
        &self,
        account: &str,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> (u16, String) {
        let bearer = format!("Bearer {}", token(account));
        let response =
            self.send(method, path, &[&[("Authorization", bearer.as_str())], headers].concat(), body);
        (response.status, String::from_utf8_lossy(&response.body).into_owned())
    }

    fn get_as(&self, account: &str, path: &str) -> (u16, String) {
        self.send_as(account, "GET", path, &[], None)
    }

    /// Pushes `line` at the current time to the sole tenant of `account`, and asserts that it is acknowledged.
    fn push_as(&self, account: &str, labels: &Value, line: &str) {
        let body = json!({ "streams": [{ "stream": labels, "values": [[now().to_string(), line]] }] });
        let headers = [("Content-Type", "application/json")];
        let (status, text) =
            self.send_as(account, "POST", "/loki/api/v1/push", &headers, Some(&body.to_string()));
        assert_eq!(status, 204, "{text}");
    }
}
