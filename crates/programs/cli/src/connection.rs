//! Connection settings: server address, tenant and credentials. Flags take precedence over the environment.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use skald_config::units::parse_duration;
use skald_http_client::{authorization_header, basic_authorization};
use skald_secret::{Secret, SecretUrl};
use url::Url;

use crate::environment::flag_or_env;
use crate::tls::TlsFlags;

/// The default listen address of Skald and Loki.
const DEFAULT_ADDRESS: &str = "http://127.0.0.1:3100";

/// Connection flags shared by all subcommands. Most fall back to `SKALD_…` variables, then to logcli's
/// `LOKI_…`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Connection")]
pub struct Connection {
    /// Server URL, including any path prefix [env: SKALD_ADDR, LOKI_ADDR] [default: http://127.0.0.1:3100]
    #[arg(long, value_name = "URL")]
    pub(crate) addr: Option<SecretUrl>,
    /// Tenant ID [env: SKALD_ORG_ID, LOKI_ORG_ID]
    #[arg(long, visible_alias = "org-id", value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    #[command(flatten)]
    pub(crate) credentials: CredentialFlags,
    #[command(flatten)]
    pub(crate) tls: TlsFlags,
    /// Additional request header; may be repeated
    #[arg(long = "header", value_name = "NAME: VALUE")]
    pub(crate) headers: Vec<Secret>,
    /// Request gzip-compressed responses
    #[arg(long)]
    pub(crate) compress: bool,
    /// Maximum number of retries after a 429, a 5xx or a broken connection
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub(crate) retries: u32,
    /// Timeout for the response and for each chunk of its body
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Print only results and errors
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// The flags for basic authentication or a bearer token.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct CredentialFlags {
    /// Username for basic authentication [env: SKALD_USERNAME, LOKI_USERNAME]
    #[arg(long, value_name = "NAME")]
    pub(crate) username: Option<String>,
    /// Password for basic authentication; prefer the environment variable [env: SKALD_PASSWORD,
    /// LOKI_PASSWORD]
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) password: Option<Secret>,
    /// Bearer token; prefer the environment variable [env: SKALD_BEARER_TOKEN, LOKI_BEARER_TOKEN]
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    pub(crate) bearer_token: Option<Secret>,
    /// File containing the bearer token [env: SKALD_BEARER_TOKEN_FILE, LOKI_BEARER_TOKEN_FILE]
    #[arg(long, value_name = "FILE")]
    pub(crate) bearer_token_file: Option<PathBuf>,
}

/// Connection settings resolved from flags and environment variables.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Base URL of the server.
    pub(crate) address: Url,
    /// Headers sent with every request: tenant, authorization and any `--header` values.
    pub(crate) headers: HeaderMap,
    pub(crate) tls: TlsFlags,
    /// Whether to request gzip-compressed responses.
    pub(crate) compress: bool,
    /// Maximum number of retries per request.
    pub(crate) retries: u32,
    /// Timeout for the response and for each chunk of its body.
    pub(crate) timeout: Duration,
}

impl Connection {
    /// Returns quiet, plain-HTTP flags without retries, for a server that the caller started locally.
    pub(crate) fn for_local_server(address: std::net::SocketAddr) -> Self {
        let timeout = Duration::from_secs(60);
        Self { addr: Some(format!("http://{address}").into()), timeout, quiet: true, ..Self::default() }
    }

    /// Merges the flags with the environment variables that `env` looks up.
    pub(crate) fn resolve(&self, env: impl Fn(&str) -> Option<String>) -> Result<Settings> {
        let headers = self.resolve_headers(&env)?;
        let address = flag_or_env(self.addr.as_ref(), &env, "ADDR").unwrap_or_else(|| DEFAULT_ADDRESS.into());

        Ok(Settings {
            address: parse_address(&address)?,
            headers,
            tls: self.tls.with_env_fallback(&env),
            compress: self.compress,
            retries: self.retries,
            timeout: self.timeout,
        })
    }

    /// Returns the server and the tenant as one text, even if the settings are invalid.
    pub(crate) fn destination(&self, env: impl Fn(&str) -> Option<String>) -> String {
        let address = flag_or_env(self.addr.as_ref(), &env, "ADDR").unwrap_or_else(|| DEFAULT_ADDRESS.into());
        let tenant = flag_or_env(self.tenant.as_ref(), &env, "ORG_ID").unwrap_or_default();
        let address = address.expose().trim_end_matches('/');
        format!("{} {tenant}", address.rsplit_once('@').map_or(address, |(_, after_password)| after_password))
    }

    fn resolve_headers(&self, env: impl Fn(&str) -> Option<String>) -> Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        if let Some(tenant) = flag_or_env(self.tenant.as_ref(), &env, "ORG_ID") {
            headers.insert("x-scope-orgid", header_value("tenant", &tenant)?);
        }
        if let Some(value) = self.credentials.header(&env)? {
            headers.insert(AUTHORIZATION, value);
        }

        for header in &self.headers {
            let (name, text) =
                header.expose().split_once(':').context("invalid --header: expected NAME: VALUE")?;
            let name: HeaderName = name.trim().parse().context("invalid --header: invalid header name")?;
            let mut value = header_value("--header", text.trim())?;
            value.set_sensitive(true);
            headers.append(name, value);
        }
        Ok(headers)
    }
}

impl CredentialFlags {
    /// Returns the `Authorization` header for the flags and the environment variables that `env` looks up.
    ///
    /// # Errors
    /// Fails if the token file is unreadable, or if the credentials are invalid or of both kinds.
    pub fn header(&self, env: impl Fn(&str) -> Option<String>) -> Result<Option<HeaderValue>> {
        let token = self.resolve_token(&env)?;
        let username = flag_or_env(self.username.as_ref(), &env, "USERNAME");

        match (username, token) {
            (Some(_), Some(_)) => bail!("basic authentication and a bearer token are mutually exclusive"),
            (Some(username), None) => {
                let password = flag_or_env(self.password.as_ref(), &env, "PASSWORD").unwrap_or_default();
                Ok(Some(basic_authorization(&username, password.expose())))
            }
            (None, Some(token)) => authorization_header("Bearer", token.trim())
                .map(Some)
                .with_context(|| invalid_header_message("credentials")),
            (None, None) => Ok(None),
        }
    }

    /// Returns the bearer token. An inline token takes precedence over a file.
    fn resolve_token(&self, env: impl Fn(&str) -> Option<String>) -> Result<Option<String>> {
        if let Some(token) = flag_or_env(self.bearer_token.as_ref(), &env, "BEARER_TOKEN") {
            return Ok(Some(token.expose().to_owned()));
        }
        let Some(path) = flag_or_env(self.bearer_token_file.as_ref(), &env, "BEARER_TOKEN_FILE") else {
            return Ok(None);
        };

        let token = std::fs::read_to_string(&path)
            .with_context(|| format!("failed to read the bearer token from {}", path.display()))?;
        Ok(Some(token))
    }
}

fn header_value(source: &str, text: &str) -> Result<HeaderValue> {
    HeaderValue::from_bytes(text.as_bytes()).with_context(|| invalid_header_message(source))
}

fn invalid_header_message(source: &str) -> String {
    format!("invalid {source}: contains characters that are not allowed in an HTTP header")
}

/// Returns the URL of a server's `address`, whose scheme is `http` unless it has one.
pub fn with_scheme(address: &SecretUrl) -> SecretUrl {
    if address.expose().contains("://") {
        address.clone()
    } else {
        format!("http://{}", address.expose()).into()
    }
}

fn parse_address(text: &SecretUrl) -> Result<Url> {
    match Url::parse(with_scheme(text).expose()) {
        Ok(url) if matches!(url.scheme(), "http" | "https") && url.has_host() => Ok(url),
        _ => bail!("invalid server address {text}: expected a URL such as {DEFAULT_ADDRESS}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(args: &Connection, env: &[(&str, &str)]) -> Result<Settings> {
        args.resolve(|name| env.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned()))
    }

    #[test]
    fn flags_override_skald_env_over_loki_env() {
        let loki = ("LOKI_ADDR", "http://loki:1");
        let skald = ("SKALD_ADDR", "http://skald:2");
        let flag = Connection { addr: Some("http://flag:3/prefix".into()), ..Connection::default() };
        let address =
            |args: &Connection, env: &[(&str, &str)]| settings(args, env).unwrap().address.to_string();
        let defaults = Connection::default();
        assert_eq!(address(&defaults, &[]), "http://127.0.0.1:3100/");
        assert_eq!(address(&defaults, &[loki]), "http://loki:1/");
        assert_eq!(address(&defaults, &[loki, skald]), "http://skald:2/");
        assert_eq!(address(&flag, &[loki, skald]), "http://flag:3/prefix");
    }

    #[test]
    fn sets_tenant_and_auth_headers() {
        let basic = settings(
            &Connection::default(),
            &[("LOKI_ORG_ID", "team"), ("LOKI_USERNAME", "me"), ("LOKI_PASSWORD", "secret")],
        )
        .unwrap();
        assert_eq!(basic.headers["x-scope-orgid"], "team");
        assert_eq!(basic.headers["authorization"], "Basic bWU6c2VjcmV0");
        assert!(!format!("{basic:?}").contains("bWU6"), "credentials leaked into debug output");
        let args = Connection { headers: vec!["X-Query-Tags: a=b".into()], ..Connection::default() };
        let bearer = settings(&args, &[("LOKI_BEARER_TOKEN", "abc\n")]).unwrap();
        assert_eq!(bearer.headers["authorization"], "Bearer abc");
        assert_eq!(bearer.headers["x-query-tags"], "a=b");
    }

    #[test]
    fn rejects_invalid_settings() {
        let address = |text: &str| Connection { addr: Some(text.into()), ..Connection::default() };
        assert_eq!(
            settings(&address("localhost:3100"), &[]).unwrap().address.as_str(),
            "http://localhost:3100/"
        );
        assert!(settings(&address("ftp://x"), &[]).is_err());
        let both = [("LOKI_USERNAME", "me"), ("LOKI_BEARER_TOKEN", "abc")];
        assert!(settings(&Connection::default(), &both).is_err());
        let header = Connection { headers: vec!["nothing".into()], ..Connection::default() };
        assert!(settings(&header, &[]).is_err());
    }
}
