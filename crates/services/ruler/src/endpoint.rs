//! What the HTTP clients of Alertmanagers and of remote write endpoints have in common.

use anyhow::anyhow;
use http::header::{HeaderName, HeaderValue};
use url::Url;

/// The header that names the tenant.
pub(crate) const ORG_ID: HeaderName = HeaderName::from_static("x-scope-orgid");

/// Returns the value of the [`ORG_ID`] header.
pub(crate) fn org_id(tenant: &str) -> anyhow::Result<HeaderValue> {
    HeaderValue::from_str(tenant).map_err(|cause| anyhow!("tenant {tenant}: {cause}"))
}

/// Removes the credentials from `url`. The caller sends them in the `Authorization` header.
pub(crate) fn strip_userinfo(url: &mut Url) {
    // This fails only for URLs that cannot have credentials.
    let _ = url.set_username("").and_then(|()| url.set_password(None));
}
