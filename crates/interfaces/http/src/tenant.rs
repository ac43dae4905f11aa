//! Resolves the tenant of a request from the `X-Scope-OrgID` header.

use http::HeaderMap;
use skald_model::{Error, Kind, TenantId};

use crate::config::Config;

/// The header that names the tenant.
pub const TENANT_HEADER: &str = "x-scope-orgid";

/// Returns the single tenant in the header, or `no_auth_tenant` if `auth_enabled` is off.
///
/// A header that names the audit tenant always applies, because the audit log would otherwise be unreadable.
pub fn request_tenant(headers: &HeaderMap, config: &Config) -> Result<TenantId, Error> {
    if !config.auth_enabled {
        let named = headers.get(TENANT_HEADER).and_then(|id| TenantId::new(id.to_str().ok()?).ok());
        return match named {
            Some(tenant) if tenant.is_audit() => Ok(tenant),
            _ => TenantId::new(&config.no_auth_tenant),
        };
    }

    let id = required_header(headers)?;
    if config.multi_tenant_queries_enabled && TenantId::parse_multi(id).is_ok_and(|id| id.is_multi_tenant()) {
        return Err(Error::invalid("multiple org IDs present"));
    }
    TenantId::new(id)
}

/// Like [`request_tenant`], but accepts several tenants (`a|b`) if `multi_tenant_queries_enabled` is set.
pub fn query_tenant(headers: &HeaderMap, config: &Config) -> Result<TenantId, Error> {
    if !config.auth_enabled || !config.multi_tenant_queries_enabled {
        return request_tenant(headers, config);
    }
    TenantId::parse_multi(required_header(headers)?)
}

/// Returns the tenant name for logs and spans, or an empty string if it is missing or malformed.
pub fn tenant_name(headers: &HeaderMap, config: &Config) -> String {
    request_tenant(headers, config).map_or_default(|tenant| tenant.to_string())
}

fn required_header(headers: &HeaderMap) -> Result<&str, Error> {
    let value = headers.get(TENANT_HEADER).ok_or_else(|| Error::new(Kind::Unauthenticated, "no org id"))?;
    value.to_str().map_err(|_| Error::invalid("tenant ID contains unsupported characters"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(auth_enabled: bool, header: Option<&str>, expected: Result<&str, &str>) {
        let config = Config { auth_enabled, ..Config::default() };
        let mut headers = HeaderMap::new();
        if let Some(id) = header {
            headers.insert(TENANT_HEADER, id.parse().unwrap());
        }
        let actual = request_tenant(&headers, &config).map(|t| t.to_string()).map_err(|e| e.message);
        assert_eq!(actual, expected.map(str::to_owned).map_err(str::to_owned));
    }

    #[test]
    fn allows_multi_tenant_queries_when_enabled() {
        let mut headers = HeaderMap::new();
        headers.insert(TENANT_HEADER, "b|a".parse().unwrap());
        let multi_tenant = Config { multi_tenant_queries_enabled: true, ..Config::default() };
        assert_eq!(query_tenant(&headers, &multi_tenant).unwrap().as_str(), "a|b");
        assert_eq!(request_tenant(&headers, &multi_tenant).unwrap_err().message, "multiple org IDs present");
        let single_tenant = Config::default();
        assert_eq!(query_tenant(&headers, &single_tenant).unwrap_err().kind, Kind::InvalidArgument);
        let no_auth = Config { auth_enabled: false, ..multi_tenant };
        assert_eq!(query_tenant(&headers, &no_auth).unwrap().as_str(), "fake");
    }

    #[test]
    fn uses_header_only_when_auth_enabled() {
        check(true, Some("team-a"), Ok("team-a"));
        check(true, None, Err("no org id"));
        check(true, Some(""), Err("no org id"));
        check(true, Some("a|b"), Err("tenant ID 'a|b' contains unsupported character '|'"));
        check(false, Some("team-a"), Ok("fake"));
        check(false, Some("a/b"), Ok("fake"));
        check(false, Some("_audit"), Ok("_audit"));
    }
}
