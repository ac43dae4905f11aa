//! The address of this server as a client sees it through reverse proxies.

use http::request::Parts;
use http::uri::Authority;

use crate::config::Config;

/// Returns the scheme, host and all path prefixes under which `request` reached this server, without a trailing slash.
///
/// The client can forge the result, so use it only in the response to that client.
pub fn public_url(request: &Parts, config: &Config) -> Option<String> {
    let host = first_value(request, "x-forwarded-host")
        .or(request.uri.authority().map(Authority::as_str))
        .or_else(|| first_value(request, "host"))?;

    let is_tls = match first_value(request, "x-forwarded-proto") {
        Some(scheme) => matches!(scheme, "https" | "wss"),
        None => config.is_tls,
    };
    let scheme = if is_tls { "https" } else { "http" };

    let proxy_prefix = first_value(request, "x-forwarded-prefix").filter(|prefix| prefix.starts_with('/'));
    let proxy_prefix = proxy_prefix.unwrap_or_default().trim_end_matches('/');
    Some(format!("{scheme}://{host}{proxy_prefix}{}", config.path_prefix))
}

/// Each proxy may append a value to a header. The first is closest to the client.
fn first_value<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    let values = request.headers.get(name)?.to_str().ok()?;
    values.split(',').next().map(str::trim)
}
