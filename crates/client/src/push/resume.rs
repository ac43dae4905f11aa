//! Builds the command that sends a spool later.

use std::path::Path;

use super::extent::shell_quote;
use crate::connection::{Connection, Settings};

/// Returns a message with the command that sends the spool in `dir` to the same server and tenant.
///
/// The message may end up in a job's log, so it names the flags that hold secrets but omits their values.
pub(super) fn instructions(
    dir: &Path,
    connection: &Connection,
    settings: &Settings,
    is_import: bool,
) -> String {
    let mut address = settings.address.clone();
    let has_user_info = !address.username().is_empty() || address.password().is_some();
    let _ = address.set_username("").and_then(|()| address.set_password(None));
    let is_public = skald_secret::SecretUrl::new(address.as_str()).is_public();
    let tenant = settings.headers.get("x-scope-orgid").and_then(|tenant| tenant.to_str().ok());
    let path = |path: Option<&Path>| Some(std::path::absolute(path?).ok()?.display().to_string());
    let tls = &settings.tls;
    let flags = [
        ("resume", path(Some(dir))),
        ("addr", is_public.then(|| address.to_string())),
        ("tenant", tenant.map(str::to_owned)),
        ("username", connection.credentials.username.clone()),
        ("bearer-token-file", path(connection.credentials.bearer_token_file.as_deref())),
        ("ca-cert", path(tls.ca_cert.as_deref())),
        ("cert", path(tls.cert.as_deref())),
        ("key", path(tls.key.as_deref())),
    ];
    let flags =
        flags.into_iter().filter_map(|(name, value)| Some(format!(" --{name} {}", shell_quote(&value?))));
    let switches =
        set_names(&[(" --tls-skip-verify", tls.tls_skip_verify), (" --timestamps line", is_import)]);
    let secrets = set_names(&[
        ("--password", connection.credentials.password.is_some()),
        ("--bearer-token", connection.credentials.bearer_token.is_some()),
        ("--header", !connection.headers.is_empty()),
        ("--addr", !is_public),
        ("the credentials in --addr", is_public && has_user_info),
    ]);
    let note = if secrets.is_empty() { String::new() } else { format!(", adding {}", secrets.join(" and ")) };
    format!(
        "to send the spooled entries, run this{note}:\nskald push{}{}",
        flags.collect::<String>(),
        switches.concat()
    )
}

fn set_names(flags: &[(&'static str, bool)]) -> Vec<&'static str> {
    flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| *name).collect()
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
            instructions(Path::new("/tmp/a b"), &connection, &settings, false),
            "to send the spooled entries, run this, adding --password:\n\
             skald push --resume '/tmp/a b' --addr 'http://127.0.0.1:3100/' --tenant 'team' --username 'me'"
        );
    }
}
