//! The label policy of a request: the selectors of its account, narrowed by the `X-Prom-Label-Policy` header.

use std::collections::BTreeMap;

use http::{Extensions, HeaderMap, StatusCode};
use percent_encoding::percent_decode_str;
use skald_http::error::ApiError;
use skald_logql::{Dialect, parse_selector_with_budget};
use skald_model::{Error, LabelPolicy, Selector, TenantId};
use skald_regex::RegexBudget;

use super::caller::{Access, Caller};

const POLICY_HEADER: &str = "x-prom-label-policy";

/// Maximum total size of the header's values. Every task of a query carries the policy.
const MAX_HEADER_BYTES: usize = 32 << 10;

/// Maximum number of tenants in a restricted request. Building and applying its policy takes quadratic time.
const MAX_RESTRICTED_TENANTS: usize = 256;

/// Returns the policy that the middleware has put into a request's `extensions`.
pub fn label_policy(extensions: &Extensions) -> Result<LabelPolicy, ApiError> {
    extensions.get().cloned().ok_or_else(|| Error::internal("request has no label policy").into())
}

/// Builds the policy of an authorized request. It covers the request's tenants, for all the permissions that
/// the route requires and that selectors can limit.
pub(super) fn for_request(
    caller: &Caller,
    access: Access,
    headers: &HeaderMap,
    lbac_enabled: bool,
) -> Result<LabelPolicy, ApiError> {
    let mut policy = LabelPolicy::default();
    let Some(tenants) = &caller.tenant else { return Ok(policy) };
    if !matches!(access, Access::Read | Access::Rules | Access::Delete) {
        return Ok(policy);
    }

    let mut requested = parse_header(headers, lbac_enabled)?;
    let count = tenants.tenants().count();
    for tenant in tenants.tenants() {
        for &permission in access.tenant_permissions() {
            if let Some(account) = &caller.account
                && let Some(selectors) = account.selectors(&tenant, permission)
            {
                policy.restrict(&tenant, selectors);
            }
        }

        if let Some(requested) = &mut requested {
            // A gateway that sets the header means to restrict the request, so an omission must not open a tenant.
            let selectors = requested.remove(&tenant).ok_or_else(|| {
                let message = format!("X-Prom-Label-Policy has no selector for tenant \"{tenant}\"");
                ApiError::new(StatusCode::FORBIDDEN, message)
            })?;
            policy.restrict(&tenant, selectors);
        }

        if count > MAX_RESTRICTED_TENANTS && !policy.is_unrestricted() {
            return Err(ApiError::bad_request(format!(
                "a request that is limited by selectors may name {MAX_RESTRICTED_TENANTS} tenants, not {count}"
            )));
        }
    }
    Ok(policy)
}

/// Returns the header's selectors by tenant, or `None` if it is absent. Each value is a comma-separated list
/// of `tenant:selector`, with the selector URL-encoded.
fn parse_header(
    headers: &HeaderMap,
    lbac_enabled: bool,
) -> Result<Option<BTreeMap<TenantId, Vec<Selector>>>, ApiError> {
    if !headers.contains_key(POLICY_HEADER) {
        return Ok(None);
    }
    if !lbac_enabled {
        return Err(invalid("label policies in headers are disabled (setting lbac.enabled)"));
    }

    let values = headers.get_all(POLICY_HEADER);
    if values.iter().map(|value| value.len()).sum::<usize>() > MAX_HEADER_BYTES {
        return Err(invalid(format!("it is longer than {MAX_HEADER_BYTES} bytes")));
    }

    let mut selectors = BTreeMap::<_, Vec<_>>::new();
    let mut budget = RegexBudget::for_inline();
    let allow_empty = true;
    for value in values {
        for item in value.to_str().map_err(invalid)?.split(',') {
            let (tenant, encoded) =
                item.trim().split_once(':').ok_or_else(|| invalid("expected tenant:selector"))?;
            let selector =
                parse_selector_with_budget(&decode(encoded)?, Dialect::Extended, allow_empty, &mut budget);
            let tenant = TenantId::new(tenant).map_err(invalid)?;
            selectors.entry(tenant).or_default().push(selector.map_err(invalid)?);
        }
    }
    Ok(Some(selectors))
}

/// Decodes a selector that was encoded either as a query parameter or as a path segment. In a query parameter, `+`
/// means a space. In a path segment, it is a literal plus, as in `.+`. Only a query parameter escapes `=` as `%3D`,
/// which tells the two apart.
fn decode(encoded: &str) -> Result<String, ApiError> {
    let is_parameter = encoded.contains("%3D") || encoded.contains("%3d");
    // A selector with only `!~` has no `=` to tell by, and a wrong guess could widen it.
    if !is_parameter && !encoded.contains('=') && encoded.contains('+') {
        return Err(invalid("'+' is ambiguous; write %2B for a plus sign and %20 for a space"));
    }

    let encoded = if is_parameter { encoded.replace('+', " ") } else { encoded.to_owned() };
    Ok(percent_decode_str(&encoded).decode_utf8().map_err(invalid)?.into_owned())
}

fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid X-Prom-Label-Policy: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Permission;
    use crate::account::{Account, AccountKind, Grant};

    /// Returns the policy or the status for an account that may read `{ns="x"}` in `a`, and all of `b`.
    fn policy(tenant: &str, access: Access, values: &[&str], lbac_enabled: bool) -> Result<String, u16> {
        let grant = |tenant: &str, selectors: &[String]| {
            Grant::new(&[tenant.to_owned()], vec![Permission::Read], selectors).unwrap()
        };
        let grants = vec![grant("a", &[r#"{ns="x"}"#.to_owned()]), grant("b", &[])];
        let account = Some(Arc::new(Account::new("n".to_owned(), AccountKind::Token, grants)));
        let caller = Caller { account, tenant: TenantId::parse_multi(tenant).ok() };
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(POLICY_HEADER, value.parse().unwrap());
        }
        for_request(&caller, access, &headers, lbac_enabled)
            .map(|p| p.to_string())
            .map_err(|e| e.status.as_u16())
    }

    #[test]
    fn header_only_narrows() {
        let y = "%7Bns%3D%22y%22%7D";
        let z = "%7Bns%3D%22z%22%7D";
        let read = |tenant, values: &[&str]| policy(tenant, Access::Read, values, true).unwrap();
        assert_eq!(read("a|b", &[]), "a\t{ns=\"x\"}");
        assert_eq!(read("a|b", &["a:%7B%7D, b:%7B%7D"]), "a\t{ns=\"x\"}");
        assert_eq!(read("a", &[&format!("a:{y},b:{z}")]), "a\t{ns=\"x\"}\na\t{ns=\"y\"}");
        assert_eq!(read("b", &[&format!("b:{y}"), &format!("b:{z}")]), "b\t{ns=\"y\"}\t{ns=\"z\"}");
    }

    #[test]
    fn limits_tenants_of_restricted_request() {
        let others: Vec<_> = (0..MAX_RESTRICTED_TENANTS).map(|index| format!("t{index}")).collect();
        let read =
            |count: usize| policy(&format!("a|{}", others[..count].join("|")), Access::Read, &[], false);
        assert_eq!(read(MAX_RESTRICTED_TENANTS - 1).err(), None);
        assert_eq!(read(MAX_RESTRICTED_TENANTS), Err(400));
    }

    #[test]
    fn decodes_plus_as_the_encoder_meant_it() {
        assert_eq!(decode("%7Ba%3D%22x+y%22%2C+b%3D~%22.%2B%22%7D").unwrap(), r#"{a="x y", b=~".+"}"#);
        assert_eq!(decode("%7Ba=~%22.+%22%7D").unwrap(), r#"{a=~".+"}"#);
        assert!(decode("%7Ba%21~%22x+y%22%7D").is_err());
    }

    #[test]
    fn refuses_headers_that_it_cannot_enforce() {
        let long = format!("b:{{a=\"{}\"}}", "x".repeat(MAX_HEADER_BYTES));
        let large = r#"b:{a=~`\pL{500}`}"#;
        for value in ["", "b", "b:", ":{}", "b|a:{}", "b:{},", "b:{a}", "b:%ff", "b:{} |= `x`", &long, large]
        {
            assert_eq!(policy("b", Access::Read, &[value], true), Err(400), "{value}");
        }
        assert_eq!(policy("b", Access::Read, &["b:{}"], false), Err(400));
        assert_eq!(policy("a|b", Access::Read, &["a:{}"], true), Err(403));
        assert_eq!(policy("a", Access::Write, &["b"], false), Ok(String::new()));
    }
}
