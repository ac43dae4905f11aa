//! HTTP client settings in the format of Prometheus' `http_config`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion, version};
use serde::{Deserialize, Serialize};
use skald_runtime::tls::{Identity, Pem, TlsError, Trust, client_config_for_versions, system_roots};
use skald_secret::{Secret, SecretUrl};
use url::Url;

use crate::authorization::{self, SecretSource};
use crate::redaction::percent_decode;
use crate::{HttpClient, HttpSettings};

/// An invalid HTTP client setting. The message names the setting and contains no credentials.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(String);

impl From<TlsError> for SettingsError {
    fn from(error: TlsError) -> Self {
        Self(error.to_string())
    }
}

const SEVERAL_METHODS: &str =
    "at most one of basic_auth, oauth2, bearer_token, bearer_token_file & authorization must be configured";

/// The `basic_auth` section.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    /// The username.
    pub username: String,
    /// A file that contains the username.
    pub username_file: Option<PathBuf>,
    /// The password.
    pub password: Secret,
    /// A file that contains the password.
    pub password_file: Option<PathBuf>,
}

/// The `authorization` section: an `Authorization` header with a scheme other than `Basic`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Authorization {
    /// The authentication scheme. Defaults to `Bearer`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The credentials that follow the scheme.
    pub credentials: Secret,
    /// A file that contains the credentials.
    pub credentials_file: Option<PathBuf>,
}

impl Default for Authorization {
    fn default() -> Self {
        Self { kind: "Bearer".into(), credentials: Secret::default(), credentials_file: None }
    }
}

/// The `oauth2` section: the OAuth 2.0 client credentials grant.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct OAuth2 {
    /// The client ID.
    pub client_id: String,
    /// The client secret.
    pub client_secret: Secret,
    /// A file that contains the client secret.
    pub client_secret_file: Option<PathBuf>,
    /// The scopes to request.
    pub scopes: Vec<String>,
    /// The URL of the token endpoint.
    pub token_url: SecretUrl,
    /// Additional form parameters of the token request.
    pub endpoint_params: BTreeMap<String, Secret>,
    /// TLS settings for token requests.
    pub tls_config: TlsConfig,
    /// The proxy for token requests.
    pub proxy_url: SecretUrl,
}

impl OAuth2 {
    fn token_source(&self, timeout: Duration) -> Result<authorization::OAuth2, SettingsError> {
        let parameters =
            self.endpoint_params.iter().map(|(name, value)| (name.clone(), value.expose().to_owned()));
        Ok(authorization::OAuth2 {
            http: HttpClient::from_settings(HeaderMap::new(), &self.tls_config, &self.proxy_url, timeout)?,
            url: parse_url("oauth2.token_url", &self.token_url)?,
            client_id: self.client_id.clone(),
            client_secret: secret_source(self.client_secret.expose(), self.client_secret_file.as_deref()),
            scopes: self.scopes.clone(),
            parameters: parameters.collect(),
            token: Default::default(),
        })
    }
}

/// The `tls_config` section. Certificates and keys are PEM-encoded.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// A file with the trusted CA certificates. Defaults to the system roots.
    pub ca_file: PathBuf,
    /// A file with the client certificate.
    pub cert_file: PathBuf,
    /// A file with the client's private key.
    pub key_file: PathBuf,
    /// Inline CA certificates.
    pub ca: String,
    /// An inline client certificate.
    pub cert: String,
    /// An inline private key.
    pub key: Secret,
    /// The name to verify the server certificate against, instead of the host in the URL.
    pub server_name: String,
    /// Disables verification of the server certificate.
    pub insecure_skip_verify: bool,
    /// The minimum TLS version: `TLS10` to `TLS13`. Versions before 1.2 are never used.
    pub min_version: String,
    /// The maximum TLS version: `TLS12` or `TLS13`.
    pub max_version: String,
}

impl TlsConfig {
    /// Returns `true` if no field is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Loads the certificates and builds the rustls configuration.
    fn to_client_config(&self) -> Result<ClientConfig, SettingsError> {
        let trust = self.trust()?;
        let identity = self.identity()?;
        let versions = tls_versions(&self.min_version, &self.max_version)?;
        Ok(client_config_for_versions(trust, identity, &versions)?)
    }

    /// Returns how the server's certificate is verified.
    fn trust(&self) -> Result<Trust, SettingsError> {
        let roots = match load_pem("ca", &self.ca, &self.ca_file)? {
            None => system_roots(),
            Some(ca) => {
                let mut roots = RootCertStore::empty();
                ca.add_to(&mut roots)?;
                roots
            }
        };

        if self.insecure_skip_verify {
            return Ok(Trust::SkipVerification);
        }
        if self.server_name.is_empty() {
            return Ok(Trust::SignedBy(roots));
        }
        let name = ServerName::try_from(self.server_name.clone())
            .map_err(|error| SettingsError(format!("tls_config.server_name: {error}")))?;
        Ok(Trust::SignedForName(roots, name))
    }

    /// Loads the client certificate and its key, if they are set.
    fn identity(&self) -> Result<Option<Identity>, SettingsError> {
        let certificate = load_pem("cert", &self.cert, &self.cert_file)?;
        let key = load_pem("key", self.key.expose(), &self.key_file)?;
        match (certificate, key) {
            (None, None) => Ok(None),
            (Some(certificate), Some(key)) => Ok(Some(Identity::new(&certificate, &key)?)),
            _ => Err(SettingsError("tls_config: certificate and key must be set together".to_owned())),
        }
    }
}

/// Returns the supported TLS versions from `min` to `max`, which are Prometheus' names or empty.
///
/// # Errors
/// Fails if a name is unknown, or if the range includes neither TLS 1.2 nor 1.3.
pub fn tls_versions(min: &str, max: &str) -> Result<Vec<&'static SupportedProtocolVersion>, SettingsError> {
    let min = parse_tls_version(min)?.unwrap_or("TLS12");
    let max = parse_tls_version(max)?.unwrap_or("TLS13");

    let versions: Vec<_> = [("TLS13", &version::TLS13), ("TLS12", &version::TLS12)]
        .into_iter()
        .filter(|(name, _)| (min..=max).contains(name))
        .map(|(_, version)| version)
        .collect();
    if versions.is_empty() {
        return Err(SettingsError(
            "tls_config: min_version and max_version must allow TLS12 or TLS13".to_owned(),
        ));
    }
    Ok(versions)
}

/// Checks the name of a TLS version. Valid names sort in the order of their versions.
fn parse_tls_version(name: &str) -> Result<Option<&str>, SettingsError> {
    match name {
        "" => Ok(None),
        "TLS10" | "TLS11" | "TLS12" | "TLS13" => Ok(Some(name)),
        _ => Err(SettingsError(format!("tls_config: unknown TLS version {name:?}, expected TLS12 or TLS13"))),
    }
}

/// Returns the inline PEM value if it is set, and otherwise reads `file`.
fn load_pem(setting: &str, inline: &str, file: &Path) -> Result<Option<Pem>, SettingsError> {
    let setting = format!("tls_config.{setting}");
    if !inline.is_empty() {
        return Ok(Some(Pem::inline(&setting, inline.into())));
    }
    if file.is_empty() {
        return Ok(None);
    }
    Ok(Some(Pem::read(&format!("{setting}_file"), file)?))
}

/// Parses the value of the setting `name`. The result is not redacted, so pass it only to an [`HttpClient`].
///
/// # Errors
/// Fails if `url` is invalid. The error names the setting and redacts the URL.
pub fn parse_url(name: &str, url: &SecretUrl) -> Result<Url, SettingsError> {
    url.expose().parse().map_err(|cause| SettingsError(format!("invalid {name} {url}: {cause}")))
}

/// Converts a `headers` setting. The values are marked as sensitive, which keeps them out of errors.
///
/// # Errors
/// Fails if a name or value is not allowed in an HTTP header.
pub fn parse_headers(headers: &BTreeMap<String, Secret>) -> Result<HeaderMap, SettingsError> {
    let mut parsed = HeaderMap::new();
    for (name, value) in headers {
        // A missing space, as in `{name:secret}`, makes the secret part of the YAML key. The error must
        // therefore not quote an invalid name.
        let name = HeaderName::try_from(name).map_err(|error| SettingsError(format!("headers: {error}")))?;
        let mut value = HeaderValue::from_bytes(value.expose().as_bytes())
            .map_err(|error| SettingsError(format!("header {name}: {error}")))?;
        value.set_sensitive(true);
        parsed.append(name, value);
    }
    Ok(parsed)
}

impl HttpClient {
    /// Creates a client that sends `headers` with every request. An empty `proxy` means no explicit proxy.
    ///
    /// # Errors
    /// Fails if the TLS settings or the proxy URL are invalid. The error names the setting.
    pub fn from_settings(
        headers: HeaderMap,
        tls: &TlsConfig,
        proxy: &SecretUrl,
        timeout: Duration,
    ) -> Result<Self, SettingsError> {
        let proxy = if proxy.is_empty() { None } else { Some(parse_url("proxy_url", proxy)?) };
        let settings = HttpSettings { headers, tls: tls.to_client_config()?, accept_gzip: false, timeout };
        Self::with_proxy(settings, proxy.as_ref())
            .map_err(|error| SettingsError(format!("failed to set up the HTTP client: {error}")))
    }
}

/// The mutually exclusive authentication settings of an HTTP client.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CredentialSettings<'a> {
    /// The `basic_auth` section.
    pub basic_auth: Option<&'a BasicAuth>,
    /// The `authorization` section.
    pub authorization: Option<&'a Authorization>,
    /// The `oauth2` section.
    pub oauth2: Option<&'a OAuth2>,
    /// The `bearer_token` setting. An empty token counts as unset.
    pub bearer_token: Option<&'a Secret>,
    /// The `bearer_token_file` setting. It takes precedence over `bearer_token`.
    pub bearer_token_file: Option<&'a Path>,
}

impl CredentialSettings<'_> {
    /// Checks that no two settings conflict, as Prometheus does. Does not read files.
    ///
    /// # Errors
    /// Fails if several methods are configured, or if a secret is given both inline and as a file.
    pub fn validate(&self) -> Result<(), SettingsError> {
        check_single_source("bearer_token", self.inline_token(), self.bearer_token_file)?;
        if let Some(basic) = self.basic_auth {
            check_single_source("username", &basic.username, basic.username_file.as_deref())?;
            check_single_source("password", basic.password.expose(), basic.password_file.as_deref())?;
        }
        if let Some(Authorization { credentials, credentials_file, .. }) = self.authorization {
            check_single_source("credentials", credentials.expose(), credentials_file.as_deref())?;
        }
        if let Some(OAuth2 { client_secret, client_secret_file, .. }) = self.oauth2 {
            check_single_source("client_secret", client_secret.expose(), client_secret_file.as_deref())?;
        }

        let methods = [
            self.basic_auth.is_some(),
            self.authorization.is_some(),
            self.oauth2.is_some(),
            self.has_bearer_token(),
        ];
        if methods.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err(SettingsError(SEVERAL_METHODS.to_owned()));
        }
        Ok(())
    }

    /// Returns the configured credentials, falling back to the userinfo of `url`. `timeout` applies to OAuth
    /// 2.0 token requests.
    ///
    /// # Errors
    /// Fails if more than one authentication method is configured, or if the `oauth2` section is invalid.
    pub fn authorization(
        &self,
        url: &Url,
        timeout: Duration,
    ) -> Result<Option<authorization::Authorization>, SettingsError> {
        use authorization::Authorization as Source;

        let mut sources = vec![];
        if let Some(basic) = self.basic_auth {
            let username = secret_source(&basic.username, basic.username_file.as_deref());
            let password = secret_source(basic.password.expose(), basic.password_file.as_deref());
            sources.push(Source::Basic { username, password });
        }
        if let Some(custom) = self.authorization {
            let token = secret_source(custom.credentials.expose(), custom.credentials_file.as_deref());
            sources.push(Source::Token { scheme: custom.kind.clone(), token });
        }
        if self.has_bearer_token() {
            let token = secret_source(self.inline_token(), self.bearer_token_file);
            sources.push(Source::Token { scheme: "Bearer".into(), token });
        }
        if let Some(oauth2) = self.oauth2 {
            sources.push(Source::OAuth2(Box::new(oauth2.token_source(timeout)?)));
        }

        if sources.len() > 1 {
            return Err(SettingsError(SEVERAL_METHODS.to_owned()));
        }
        Ok(sources.pop().or_else(|| credentials_from_url(url)))
    }

    fn has_bearer_token(&self) -> bool {
        !self.inline_token().is_empty() || self.bearer_token_file.is_some()
    }

    fn inline_token(&self) -> &str {
        self.bearer_token.map_or("", Secret::expose)
    }
}

/// Fails if the secret `name` is given both inline and as a file.
fn check_single_source(name: &str, inline: &str, file: Option<&Path>) -> Result<(), SettingsError> {
    if !inline.is_empty() && file.is_some() {
        return Err(SettingsError(format!("at most one of {name} & {name}_file must be configured")));
    }
    Ok(())
}

/// Returns Basic credentials from the userinfo of `url`, if any.
fn credentials_from_url(url: &Url) -> Option<authorization::Authorization> {
    if url.username().is_empty() {
        return None;
    }
    Some(authorization::Authorization::Basic {
        username: SecretSource::Inline(percent_decode(url.username())),
        password: SecretSource::Inline(percent_decode(url.password().unwrap_or_default())),
    })
}

fn secret_source(inline: &str, file: Option<&Path>) -> SecretSource {
    match file {
        Some(file) => SecretSource::File(file.to_owned()),
        None => SecretSource::Inline(inline.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn settings_override_url_credentials() {
        let url: Url = "http://u%40x:p%2Fq@host/".parse().unwrap();
        let header = |settings: CredentialSettings<'_>| {
            let source = settings.authorization(&url, TIMEOUT).unwrap().unwrap();
            async move { source.header().await.unwrap().to_str().unwrap().to_owned() }
        };
        assert_eq!(header(CredentialSettings::default()).await, "Basic dUB4OnAvcQ==");
        let token = Secret::new("t");
        let settings = CredentialSettings { bearer_token: Some(&token), ..CredentialSettings::default() };
        assert_eq!(header(settings).await, "Bearer t");
    }

    #[test]
    fn tls_errors_name_setting() {
        let error = |config: TlsConfig| config.to_client_config().unwrap_err().to_string();
        let invalid_name = error(TlsConfig { server_name: "not a name".into(), ..TlsConfig::default() });
        assert!(invalid_name.starts_with("tls_config.server_name: "), "{invalid_name}");
        let without_key = error(TlsConfig { cert: "-".into(), ..TlsConfig::default() });
        assert_eq!(without_key, "tls_config: certificate and key must be set together");
    }

    #[test]
    fn restricts_tls_versions() {
        assert_eq!(tls_versions("TLS10", "").unwrap().len(), 2);
        assert_eq!(tls_versions("TLS13", "").unwrap(), [&version::TLS13]);
        assert_eq!(tls_versions("", "TLS12").unwrap(), [&version::TLS12]);
        for (min, max) in [("TLS13", "TLS12"), ("", "TLS11"), ("1.2", "")] {
            assert!(tls_versions(min, max).is_err(), "{min} {max}");
        }
    }

    #[test]
    fn rejects_multiple_auth_methods() {
        let url: Url = "http://host/".parse().unwrap();
        let basic = BasicAuth::default();
        let custom = Authorization::default();
        let settings = CredentialSettings {
            basic_auth: Some(&basic),
            authorization: Some(&custom),
            ..CredentialSettings::default()
        };
        assert!(settings.authorization(&url, TIMEOUT).is_err());
        assert!(CredentialSettings::default().authorization(&url, TIMEOUT).unwrap().is_none());
    }
}
