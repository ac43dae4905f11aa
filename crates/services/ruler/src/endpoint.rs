//! What the HTTP clients of Alertmanagers and of remote write endpoints have in common.

use anyhow::anyhow;
use http::header::{HeaderName, HeaderValue};

/// The header that names the tenant.
pub(crate) const ORG_ID: HeaderName = HeaderName::from_static("x-scope-orgid");

/// Returns the value of the [`ORG_ID`] header.
pub(crate) fn org_id(tenant: &str) -> anyhow::Result<HeaderValue> {
    HeaderValue::from_str(tenant).map_err(|cause| anyhow!("tenant {tenant}: {cause}"))
}
