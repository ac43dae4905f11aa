//! What the HTTP clients of Alertmanagers and of remote write endpoints have in common.

use http::header::{HeaderName, HeaderValue, InvalidHeaderValue};
use skald_http_client::settings::SettingsError;
use skald_relabel::RelabelError;
use url::Url;

/// The header that names the tenant.
pub(crate) const ORG_ID: HeaderName = HeaderName::from_static("x-scope-orgid");

/// Why no client can be created for an endpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndpointError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    Relabeling(#[from] RelabelError),
    #[error("tenant {tenant}: {cause}")]
    InvalidTenant { tenant: String, cause: InvalidHeaderValue },
}

/// Returns the value of the [`ORG_ID`] header.
pub(crate) fn org_id(tenant: &str) -> Result<HeaderValue, EndpointError> {
    HeaderValue::from_str(tenant)
        .map_err(|cause| EndpointError::InvalidTenant { tenant: tenant.to_owned(), cause })
}

/// Removes the credentials from `url`. The caller sends them in the `Authorization` header.
pub(crate) fn strip_userinfo(url: &mut Url) {
    // This fails only for URLs that cannot have credentials.
    let _ = url.set_username("").and_then(|()| url.set_password(None));
}
