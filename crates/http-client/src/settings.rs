//! HTTP client settings in the format of Prometheus' `http_config`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, SupportedProtocolVersion, version};
use serde::{Deserialize, Serialize};
use skald_runtime::tls::{Identity, Pem, Trust, client_config_for_versions, system_roots};
use skald_secret::{Secret, SecretUrl};
use url::Url;

use crate::authorization::{self, OAuth2Settings, SecretSource};
use crate::{HttpClient, HttpSettings};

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
    fn to_client_config(&self) -> Result<ClientConfig, String> {
        let roots = match load_pem("ca", &self.ca, &self.ca_file)? {
            None => system_roots(),
            Some(ca) => {
                let mut roots = rustls::RootCertStore::empty();
                ca.add_to(&mut roots).map_err(|e| e.to_string())?;
                roots
            }
        };
        let trust = match self.server_name.as_str() {
            _ if self.insecure_skip_verify => Trust::SkipVerification,
            "" => Trust::SignedBy(roots),
            name => {
                let name = ServerName::try_from(name.to_owned());
                Trust::SignedForName(roots, name.map_err(|e| format!("tls_config.server_name: {e}"))?)
            }
        };
        let certificate = load_pem("cert", &self.cert, &self.cert_file)?;
        let identity = match (certificate, load_pem("key", self.key.expose(), &self.key_file)?) {
            (None, None) => None,
            (Some(cert), Some(key)) => Some(Identity::new(&cert, &key).map_err(|e| e.to_string())?),
            _ => return Err("tls_config: certificate and key must be set together".into()),
        };
        client_config_for_versions(trust, identity, &tls_versions(&self.min_version, &self.max_version)?)
            .map_err(|e| e.to_string())
    }
}

/// Returns the supported TLS versions from `min` to `max`, which are Prometheus' names or empty.
///
/// # Errors
/// Fails if a name is unknown, or if the range includes neither TLS 1.2 nor 1.3.
pub fn tls_versions(min: &str, max: &str) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let bound = |name, default| match name {
        "" => Ok(default),
        "TLS10" | "TLS11" | "TLS12" | "TLS13" => Ok(name),
        _ => Err(format!("tls_config: unknown TLS version {name:?}, expected TLS12 or TLS13")),
    };
    let range = bound(min, "TLS12")?..=bound(max, "TLS13")?;
    let supported = [("TLS13", &version::TLS13), ("TLS12", &version::TLS12)].into_iter();
    let versions: Vec<_> =
        supported.filter(|(name, _)| range.contains(name)).map(|(_, version)| version).collect();
    if versions.is_empty() {
        return Err("tls_config: min_version and max_version must allow TLS12 or TLS13".into());
    }
    Ok(versions)
}

/// Returns the inline PEM value if it is set, and otherwise reads `file`.
fn load_pem(setting: &str, inline: &str, file: &Path) -> Result<Option<Pem>, String> {
    let setting = format!("tls_config.{setting}");
    match (inline, file.as_os_str().is_empty()) {
        ("", true) => Ok(None),
        ("", false) => Pem::read(&format!("{setting}_file"), file).map(Some).map_err(|e| e.to_string()),
        (inline, _) => Ok(Some(Pem::inline(&setting, inline.into()))),
    }
}

/// Parses the value of the setting `name`. The result is not redacted, so pass it only to an [`HttpClient`].
///
/// # Errors
/// Fails if `url` is invalid. The error names the setting and redacts the URL.
pub fn parse_url(name: &str, url: &SecretUrl) -> Result<Url, String> {
    url.expose().parse().map_err(|e| format!("invalid {name} {url}: {e}"))
}

/// Converts a `headers` setting. The values are marked as sensitive, which keeps them out of errors.
///
/// # Errors
/// Fails if a name or value is not allowed in an HTTP header.
pub fn parse_headers(headers: &BTreeMap<String, Secret>) -> Result<HeaderMap, String> {
    let parse = |(name, value): (&String, &Secret)| {
        // In YAML, `{name:value}` is a name without a value.
        let name = HeaderName::try_from(name).map_err(|e| format!("headers: {e}"))?;
        let mut value = HeaderValue::from_str(value.expose()).map_err(|e| format!("header {name}: {e}"))?;
        value.set_sensitive(true);
        Ok((name, value))
    };
    headers.iter().map(parse).collect()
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
    ) -> Result<Self, String> {
        let proxy = (!proxy.is_empty()).then(|| parse_url("proxy_url", proxy)).transpose()?;
        let settings = HttpSettings { headers, tls: tls.to_client_config()?, accept_gzip: false, timeout };
        Self::with_proxy(settings, proxy.as_ref())
            .map_err(|e| format!("failed to set up the HTTP client: {e}"))
    }
}

/// The mutually exclusive authentication settings of an HTTP client.
#[derive(Clone, Copy, Debug, Default)]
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
    pub fn validate(&self) -> Result<(), String> {
        let has_token = self.bearer_token.is_some_and(|token| !token.is_empty());
        let has_token_file = self.bearer_token_file.is_some();
        let basic = self.basic_auth;
        let custom = self.authorization;
        let oauth2 = self.oauth2;
        for (name, has_both) in [
            ("bearer_token", has_token && has_token_file),
            ("username", basic.is_some_and(|b| !b.username.is_empty() && b.username_file.is_some())),
            ("password", basic.is_some_and(|b| !b.password.is_empty() && b.password_file.is_some())),
            (
                "credentials",
                custom.is_some_and(|c| !c.credentials.is_empty() && c.credentials_file.is_some()),
            ),
            (
                "client_secret",
                oauth2.is_some_and(|o| !o.client_secret.is_empty() && o.client_secret_file.is_some()),
            ),
        ] {
            if has_both {
                return Err(format!("at most one of {name} & {name}_file must be configured"));
            }
        }
        let methods = [basic.is_some(), custom.is_some(), oauth2.is_some(), has_token || has_token_file];
        if methods.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err(SEVERAL_METHODS.into());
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
    ) -> Result<Option<authorization::Authorization>, String> {
        use authorization::Authorization as Source;
        let mut sources = vec![];
        if let Some(basic) = self.basic_auth {
            let username = match &basic.username_file {
                Some(file) => SecretSource::File(file.clone()),
                None => SecretSource::Inline(basic.username.clone()),
            };
            let password = secret_source(&basic.password, basic.password_file.as_deref());
            sources.push(Source::Basic { username, password });
        }
        if let Some(custom) = self.authorization {
            let token = secret_source(&custom.credentials, custom.credentials_file.as_deref());
            sources.push(Source::Token { scheme: custom.kind.clone(), token });
        }
        let bearer_token = self.bearer_token.filter(|token| !token.is_empty());
        if bearer_token.is_some() || self.bearer_token_file.is_some() {
            let token = secret_source(bearer_token.unwrap_or(&Secret::default()), self.bearer_token_file);
            sources.push(Source::Token { scheme: "Bearer".into(), token });
        }
        if let Some(oauth2) = self.oauth2 {
            let http =
                HttpClient::from_settings(HeaderMap::new(), &oauth2.tls_config, &oauth2.proxy_url, timeout)?;
            sources.push(Source::OAuth2(Box::new(authorization::OAuth2::new(OAuth2Settings {
                http,
                url: parse_url("oauth2.token_url", &oauth2.token_url)?,
                client_id: oauth2.client_id.clone(),
                client_secret: secret_source(&oauth2.client_secret, oauth2.client_secret_file.as_deref()),
                scopes: oauth2.scopes.clone(),
                parameters: oauth2
                    .endpoint_params
                    .iter()
                    .map(|(name, value)| (name.clone(), value.expose().to_owned()))
                    .collect(),
            }))));
        }
        if sources.len() > 1 {
            return Err(SEVERAL_METHODS.into());
        }
        Ok(sources.pop().or_else(|| credentials_from_url(url)))
    }
}

/// Returns Basic credentials from the userinfo of `url`, if any.
fn credentials_from_url(url: &Url) -> Option<authorization::Authorization> {
    let decode = |text: &str| SecretSource::Inline(percent_decode_str(text).decode_utf8_lossy().into_owned());
    (!url.username().is_empty()).then(|| authorization::Authorization::Basic {
        username: decode(url.username()),
        password: decode(url.password().unwrap_or_default()),
    })
}

fn secret_source(inline: &Secret, file: Option<&Path>) -> SecretSource {
    file.map_or_else(
        || SecretSource::Inline(inline.expose().to_owned()),
        |file| SecretSource::File(file.to_owned()),
    )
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
        let error = |config: TlsConfig| config.to_client_config().unwrap_err();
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
