//! Builds HTTP clients and credentials from an [`HttpConfig`].

use std::time::Duration;

use http::HeaderMap;
use skald_http_client::settings::{CredentialSettings, SettingsError};
use skald_http_client::{Authorization, HttpClient};
use url::Url;

use crate::config::HttpConfig;

impl HttpConfig {
    /// Creates a client. `timeout` limits the wait for the response and for each chunk of its body.
    pub(crate) fn client(&self, headers: HeaderMap, timeout: Duration) -> Result<HttpClient, SettingsError> {
        HttpClient::from_settings(headers, &self.tls_config, &self.proxy_url, timeout)
    }

    /// Returns the credentials for `url`. At most one method may be set, including user info in the URL.
    pub(crate) fn authorization(
        &self,
        url: &Url,
        timeout: Duration,
    ) -> Result<Option<Authorization>, SettingsError> {
        self.credentials().authorization(url, timeout)
    }

    /// Returns the authentication settings.
    pub(crate) fn credentials(&self) -> CredentialSettings<'_> {
        CredentialSettings {
            basic_auth: self.basic_auth.as_ref(),
            authorization: self.authorization.as_ref(),
            oauth2: self.oauth2.as_ref(),
            bearer_token: Some(&self.bearer_token),
            bearer_token_file: self.bearer_token_file.as_deref(),
        }
    }
}
