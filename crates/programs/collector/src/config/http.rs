//! HTTP client settings shared by push clients and service discovery: credentials, TLS and proxies.

use std::time::Duration;

use http::HeaderMap;
use skald_http_client::HttpClient;
use skald_http_client::settings::{CredentialSettings, SettingsError};
use skald_secret::SecretUrl;

pub(crate) use skald_http_client::settings::{Authorization, BasicAuth, OAuth2, TlsConfig};

/// Authentication, TLS and proxy settings of an HTTP client.
#[derive(PartialEq)]
pub(crate) struct HttpConfig<'a> {
    pub(crate) credentials: CredentialSettings<'a>,
    pub(crate) tls_config: &'a TlsConfig,
    pub(crate) proxy_url: &'a SecretUrl,
}

impl HttpConfig<'_> {
    /// Creates a client. `timeout` limits the wait for the response and for each chunk of its body.
    pub(crate) fn client(&self, headers: HeaderMap, timeout: Duration) -> Result<HttpClient, SettingsError> {
        HttpClient::from_settings(headers, self.tls_config, self.proxy_url, timeout)
    }
}

/// Like `with_defaults`, for a config struct that has the [`HttpConfig`] fields inlined next to its own, as in
/// Promtail's schema.
macro_rules! with_http {
    ($(#[$attr:meta])* pub(crate) struct $name:ident { $($(#[$meta:meta])* $field:ident: $ty:ty = $default:expr,)* }) => {
        $crate::config::defaults::with_defaults! {
            $(#[$attr])*
            pub(crate) struct $name {
                $($(#[$meta])* $field: $ty = $default,)*
                #[serde(skip_serializing_if = "Option::is_none")]
                basic_auth: Option<$crate::config::http::BasicAuth> = None,
                #[serde(skip_serializing_if = "Option::is_none")]
                authorization: Option<$crate::config::http::Authorization> = None,
                #[serde(skip_serializing_if = "Option::is_none")]
                oauth2: Option<$crate::config::http::OAuth2> = None,
                #[serde(skip_serializing_if = "skald_secret::Secret::is_empty")]
                bearer_token: skald_secret::Secret = Default::default(),
                #[serde(skip_serializing_if = "Option::is_none")]
                bearer_token_file: Option<std::path::PathBuf> = None,
                #[serde(skip_serializing_if = "crate::config::TlsConfig::is_default")]
                tls_config: $crate::config::TlsConfig = Default::default(),
                #[serde(skip_serializing_if = "skald_secret::SecretUrl::is_empty")]
                proxy_url: skald_secret::SecretUrl = Default::default(),
                #[serde(skip_serializing_if = "String::is_empty")]
                no_proxy: String = String::new(),
                proxy_from_environment: bool = false,
                #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
                proxy_connect_header: std::collections::BTreeMap<String, Vec<skald_secret::Secret>> = Default::default(),
                follow_redirects: bool = true,
                enable_http2: bool = true,
                #[serde(skip_serializing_if = "Option::is_none")]
                http_headers: Option<$crate::config::ignored::Ignored> = None,
            }
        }

        impl $name {
            /// Returns the HTTP settings that differ from their defaults but have no effect.
            pub(super) fn ignored_settings(&self) -> impl Iterator<Item = &'static str> {
                [
                    ("no_proxy", !self.no_proxy.is_empty()),
                    ("proxy_connect_header", !self.proxy_connect_header.is_empty()),
                    ("follow_redirects", !self.follow_redirects),
                    ("enable_http2", !self.enable_http2),
                    ("http_headers", self.http_headers.is_some()),
                ]
                .into_iter()
                .filter_map(|(setting, is_set)| is_set.then_some(setting))
            }

            /// Returns the HTTP client settings.
            pub(crate) fn http(&self) -> $crate::config::HttpConfig<'_> {
                let credentials = skald_http_client::settings::CredentialSettings {
                    basic_auth: self.basic_auth.as_ref(),
                    authorization: self.authorization.as_ref(),
                    oauth2: self.oauth2.as_ref(),
                    bearer_token: Some(&self.bearer_token),
                    bearer_token_file: self.bearer_token_file.as_deref(),
                };
                $crate::config::HttpConfig { credentials, tls_config: &self.tls_config, proxy_url: &self.proxy_url }
            }
        }
    };
}
pub(super) use with_http;
