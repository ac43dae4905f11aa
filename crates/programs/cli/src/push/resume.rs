//! Builds the `skald push --resume` command for the spool with the entries that a push failed to send.

use std::path::Path;

use skald_http_client::strip_userinfo;
use skald_secret::SecretUrl;

use super::extent::shell_quote;
use crate::connection::{Connection, Settings};
use crate::http::IMPORT_HEADER;

/// Returns a message with the command that sends the spool in `dir` to the same server and tenant.
///
/// The message may end up in a job's log, so it names the flags that hold secrets but omits their values.
pub(super) fn instructions(dir: &Path, connection: &Connection, settings: &Settings) -> String {
    let command = command(dir, connection, settings);
    let secrets = omitted_secrets(connection, settings);

    let note = if secrets.is_empty() { String::new() } else { format!(", adding {}", secrets.join(" and ")) };
    format!("to send the spooled entries, run this{note}:\n{command}")
}

fn command(dir: &Path, connection: &Connection, settings: &Settings) -> String {
    let tenant = settings.headers.get("x-scope-orgid").and_then(|tenant| tenant.to_str().ok());
    let tls = &settings.tls;
    let flags = [
        ("resume", absolute(dir)),
        ("addr", public_address(settings)),
        ("tenant", tenant.map(str::to_owned)),
        ("username", connection.credentials.username.clone()),
        ("bearer-token-file", connection.credentials.bearer_token_file.as_deref().and_then(absolute)),
        ("ca-cert", tls.ca_cert.as_deref().and_then(absolute)),
        ("cert", tls.cert.as_deref().and_then(absolute)),
        ("key", tls.key.as_deref().and_then(absolute)),
    ];

    let mut command = "skald push".to_owned();
    for (name, value) in flags {
        if let Some(value) = value {
            command += &format!(" --{name} {}", shell_quote(&value));
        }
    }
    if tls.tls_skip_verify {
        command += " --tls-skip-verify";
    }
    if settings.headers.contains_key(IMPORT_HEADER) {
        command += " --timestamps line";
    }
    command
}

/// Names what the user must add to the command.
fn omitted_secrets(connection: &Connection, settings: &Settings) -> Vec<&'static str> {
    let mut secrets = Vec::new();
    if connection.credentials.password.is_some() {
        secrets.push("--password");
    }
    if connection.credentials.bearer_token.is_some() {
        secrets.push("--bearer-token");
    }
    if !connection.headers.is_empty() {
        secrets.push("--header");
    }

    if public_address(settings).is_none() {
        secrets.push("--addr");
    } else if !settings.address.username().is_empty() || settings.address.password().is_some() {
        secrets.push("the credentials in --addr");
    }
    secrets
}

/// Returns the server's URL without its userinfo, or `None` if the rest may hold a secret too.
fn public_address(settings: &Settings) -> Option<String> {
    let mut address = settings.address.clone();
    strip_userinfo(&mut address);
    SecretUrl::new(address.as_str()).is_public().then(|| address.to_string())
}

fn absolute(path: &Path) -> Option<String> {
    let path = std::path::absolute(path).ok()?;
    Some(path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_connection_without_secrets() {
        let connection = Connection {
            credentials: crate::CredentialFlags {
                username: Some("me".into()),
                password: Some("hush".into()),
                ..Default::default()
            },
            ..Connection::default()
        };
        let settings = connection.resolve(|name| (name == "SKALD_ORG_ID").then(|| "team".into())).unwrap();
        assert_eq!(
            instructions(Path::new("/tmp/a b"), &connection, &settings),
            "to send the spooled entries, run this, adding --password:\n\
             skald push --resume '/tmp/a b' --addr 'http://127.0.0.1:3100/' --tenant 'team' --username 'me'"
        );
    }
}
