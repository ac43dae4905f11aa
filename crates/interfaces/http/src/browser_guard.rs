//! Protection against cross-site request forgery (CSRF) and DNS rebinding, and CORS configuration.
//!
//! A malicious site can make a browser send requests to servers on the same machine or network. The
//! same-origin policy hides the responses from the site unless CORS allows its origin. That leaves three
//! attacks:
//!
//! - Cross-origin writes and WebSockets. Any request other than a plain read must come from this server's
//!   origin or an allowed one. Non-browser clients, including Grafana's proxy, send no `Origin` and are not
//!   affected.
//! - `GET` routes with side effects. Browsers must use `POST` for these.
//! - DNS rebinding. An attacker points their own domain at this server, which makes their site same-origin. A
//!   server without authentication therefore accepts from browsers only the host names that an attacker cannot
//!   register, those that the operator lists, and those that an ingress has routed.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use crate::config::{Config, HostCheck};
use crate::error::ApiError;

/// The original host, added by proxies that rewrite `Host`. A cross-origin script cannot set it without
/// passing a CORS preflight.
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// Fetch metadata header. Browsers send it, and scripts cannot change it.
pub const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const ANY_ORIGIN: &str = "*";
const ANY_HOST: &str = "*";
/// Domains that are not in the public DNS.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".internal", ".svc", ".cluster.local"];

/// Middleware state for validating the `Host` and `Origin` headers.
#[derive(Clone)]
pub struct BrowserGuard(Arc<Config>);

impl BrowserGuard {
    /// Creates a guard for the hosts and origins that `config` allows.
    pub fn new(config: &Arc<Config>) -> Self {
        Self(config.clone())
    }

    fn validate(&self, request: &Request) -> Result<(), ApiError> {
        if let Some(host) = request_host(request)
            && self.needs_trusted_host(request, host)
            && !self.is_trusted_host(strip_port(host))
        {
            return Err(forbidden(format!(
                "host {host:?} is not allowed (DNS rebinding protection); if it is a name of this server, add it to \
                 server.http_allowed_hosts"
            )));
        }

        let Some(origin) = header_str(request.headers(), &header::ORIGIN) else { return Ok(()) };
        if is_plain_read(request) || is_same_origin(request, origin) || self.is_allowed_origin(origin) {
            return Ok(());
        }
        Err(forbidden(format!(
            "cross-origin request from {origin:?} is not allowed; to allow it, add the origin to \
             server.http_allowed_origins"
        )))
    }

    fn needs_trusted_host(&self, request: &Request, host: &str) -> bool {
        match self.0.host_check {
            HostCheck::Off => false,
            // An operator who lists host names has listed those of the ingress too.
            HostCheck::Browsers if self.0.allowed_hosts.is_empty() && is_from_ingress(request, host) => false,
            HostCheck::Browsers => may_be_browser(request.headers()),
            HostCheck::All => true,
        }
    }

    fn is_allowed_origin(&self, origin: &str) -> bool {
        self.0.allowed_origins.iter().any(|allowed| allowed == ANY_ORIGIN || allowed == origin)
    }

    /// Returns `true` for allowed hosts and for names that an attacker cannot register: IP addresses,
    /// single-label names, and names with one of the [`PRIVATE_SUFFIXES`].
    fn is_trusted_host(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let is_listed =
            |listed: &String| listed == ANY_HOST || strip_port(listed).eq_ignore_ascii_case(&name);
        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || !name.contains('.')
            || PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            || self.0.allowed_hosts.iter().any(is_listed)
    }
}

/// Returns `true` if a proxy has received the request on port 80 or 443. A script can forge the proxy's headers, but not
/// the port in `Host`: a site that calls a published port directly must name it.
fn is_from_ingress(request: &Request, host: &str) -> bool {
    let has_port = strip_port(host) != host;
    let proxy_headers = [X_FORWARDED_FOR, X_FORWARDED_HOST, header::FORWARDED];
    !has_port && proxy_headers.iter().any(|name| request.headers().contains_key(name))
}

/// Returns `true` if a browser may have sent the request itself, even one whose script disguises it.
///
/// A script can replace `User-Agent` and omit `Referer`. It cannot remove `Accept-Language` or `Connection`. Grafana's
/// proxy passes on the first of these two, and sends no `Connection: keep-alive`. Node.js sends both, and is exempt by
/// its `Sec-Fetch-Mode`, which a script cannot set and which browsers send only together with `Sec-Fetch-Site`.
fn may_be_browser(headers: &HeaderMap) -> bool {
    let is_node = headers.contains_key("sec-fetch-mode") && !headers.contains_key(SEC_FETCH_SITE);
    let is_keep_alive = header_str(headers, &header::CONNECTION)
        .is_some_and(|value| value.eq_ignore_ascii_case("keep-alive"));

    headers.contains_key(header::ORIGIN)
        || has_browser_agent(headers)
        || (headers.contains_key(header::ACCEPT_LANGUAGE) && is_keep_alive && !is_node)
}

fn has_browser_agent(headers: &HeaderMap) -> bool {
    header_str(headers, &header::USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"))
}

/// Middleware that rejects requests with a disallowed `Host` or `Origin` with 403.
pub async fn check(State(guard): State<BrowserGuard>, request: Request, next: Next) -> Response {
    match guard.validate(&request) {
        Ok(()) => next.run(request).await,
        Err(rejection) => rejection.into_response(),
    }
}

/// Middleware for routes whose `GET` has side effects. Rejects browser requests other than `POST` with 403.
pub async fn reject_browser_get(request: Request, next: Next) -> Response {
    if is_browser(request.headers()) && request.method() != Method::POST {
        let path = request.uri().path();
        return forbidden(format!("GET {path} has side effects and is not allowed from browsers; use POST"))
            .into_response();
    }
    next.run(request).await
}

/// Returns `true` if the request has a header that is typical of browsers.
pub fn is_browser(headers: &HeaderMap) -> bool {
    [header::ORIGIN, header::REFERER, header::COOKIE, SEC_FETCH_SITE]
        .iter()
        .any(|name| headers.contains_key(name))
        || has_browser_agent(headers)
}

/// Returns `true` if `Accept` lists HTML.
pub fn accepts_html(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::ACCEPT)
        .iter()
        .any(|value| value.to_str().is_ok_and(|text| text.contains("text/html")))
}

/// Returns the CORS layer for the allowed origins, or `None` if none are configured.
pub fn cors(config: &Config) -> Option<CorsLayer> {
    let origins = &config.allowed_origins;
    if origins.is_empty() {
        return None;
    }

    let allowed = if origins.iter().any(|origin| origin == ANY_ORIGIN) {
        AllowOrigin::any()
    } else {
        AllowOrigin::list(origins.iter().filter_map(|origin| HeaderValue::from_str(origin).ok()))
    };
    let layer = CorsLayer::new()
        .allow_origin(allowed)
        .allow_methods([Method::GET, Method::POST, Method::PUT, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request());
    Some(layer)
}

/// Returns `true` for a read whose response the same-origin policy hides. A WebSocket handshake is a `GET` too, but
/// does not count, because the policy does not hide its messages.
fn is_plain_read(request: &Request) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS)
        && !request.headers().contains_key(header::SEC_WEBSOCKET_KEY)
}

/// Returns `true` if `origin` names this server, or the proxy in front of it.
fn is_same_origin(request: &Request, origin: &str) -> bool {
    let Some((_, authority)) = origin.split_once("://") else { return false };
    let forwarded_host = header_str(request.headers(), &X_FORWARDED_HOST);
    request_host(request) == Some(authority) || forwarded_host == Some(authority)
}

fn forbidden(message: String) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, message)
}

/// Returns the `host[:port]` from the request URI, falling back to the `Host` header.
fn request_host(request: &Request) -> Option<&str> {
    match request.uri().authority() {
        Some(authority) => Some(authority.as_str()),
        None => header_str(request.headers(), &header::HOST),
    }
}

fn strip_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        // The last colon may also be part of an IPv6 address, as in `::1`.
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    }
}

/// Returns a header as text. An unreadable value becomes `?`, so that it is not mistaken for a missing header.
fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn guard(hosts: &[&str], origins: &[&str]) -> BrowserGuard {
        let owned = |values: &[&str]| values.iter().map(ToString::to_string).collect();
        BrowserGuard(Arc::new(Config {
            host_check: HostCheck::All,
            allowed_hosts: owned(hosts),
            allowed_origins: owned(origins),
            ..Config::default()
        }))
    }

    fn request(method: &Method, headers: &[(&str, &str)]) -> Request {
        let mut request = Request::builder().method(method).uri("/loki/api/v1/push");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn rejects_untrusted_host() {
        let guard = guard(&["logs.example.com"], &[]);
        let validate_host = |host| guard.validate(&request(&Method::GET, &[("host", host)]));
        for trusted in [
            "127.0.0.1:3100",
            "localhost:3100",
            "LOCALHOST",
            "a.localhost.",
            "[::1]:3100",
            "[::1]",
            "10.0.0.1",
            "skald",
            "host.docker.internal:3100",
            "logs.example.com",
            "Logs.Example.com:8080",
        ] {
            assert!(validate_host(trusted).is_ok(), "{trusted}");
        }
        for untrusted in
            ["evil.example:3100", "127.0.0.1.evil.example", "localhost.evil.example", "example.com", "a.b:x"]
        {
            let rejection = validate_host(untrusted).unwrap_err();
            assert!(rejection.message.contains("server.http_allowed_hosts"), "{untrusted}: {rejection:?}");
        }
        assert!(guard.validate(&request(&Method::GET, &[])).is_ok(), "HTTP/1.0 clients may omit Host");
    }

    #[test]
    fn exposed_server_rejects_only_browsers_with_untrusted_host() {
        let is_allowed = |hosts: &[&str], host: &str, headers: &[(&str, &str)]| {
            let config = Config { host_check: HostCheck::Browsers, ..Config::clone(&guard(hosts, &[]).0) };
            let request = request(&Method::GET, &[&[("host", host)], headers].concat());
            BrowserGuard(Arc::new(config)).validate(&request).is_ok()
        };
        let browser = ("user-agent", "Mozilla/5.0");
        let grafana = ("user-agent", "Grafana/12.0.0");
        let language = ("accept-language", "en");
        let keep_alive = ("connection", "keep-alive");
        let proxy = ("x-forwarded-for", "10.0.0.1");

        let attacks: [&[_]; 5] = [
            &[browser],
            &[browser, proxy],
            &[browser, ("x-forwarded-host", "localhost")],
            &[("origin", "http://evil.example:3100")],
            &[grafana, proxy, language, keep_alive],
        ];
        for headers in attacks {
            assert!(!is_allowed(&[], "evil.example:3100", headers), "{headers:?}");
            assert!(is_allowed(&["*"], "evil.example:3100", headers), "{headers:?}");
        }
        assert!(!is_allowed(&[], "evil.example", &[browser]));

        let node = [language, keep_alive, ("sec-fetch-mode", "cors")];
        for headers in [&[keep_alive][..], &[grafana, proxy, language], &node] {
            assert!(is_allowed(&["logs.example.com"], "skald.logging:3100", headers), "{headers:?}");
        }
        for service in ["skald:3100", "skald.logging.svc:3100", "skald.logging.svc.cluster.local.:3100"] {
            assert!(is_allowed(&[], service, &[browser]), "{service}");
        }
        assert!(is_allowed(&[], "logs.example.com", &[browser, proxy]));
        assert!(!is_allowed(&["logs.example.com"], "evil.example", &[browser, proxy]));
    }

    #[test]
    fn rejects_cross_origin_writes_and_websockets() {
        let guard = guard(&[], &["https://grafana.example.com"]);
        let host = ("host", "localhost:3100");
        let websocket = ("sec-websocket-key", "x");
        for (method, headers, is_allowed) in [
            (Method::POST, vec![host], true),
            (Method::POST, vec![host, ("origin", "http://localhost:3100")], true),
            (Method::POST, vec![host, ("origin", "https://grafana.example.com")], true),
            (Method::POST, vec![host, ("x-forwarded-host", "a.com"), ("origin", "https://a.com")], true),
            (Method::POST, vec![host, ("origin", "http://localhost:3000")], false),
            (Method::POST, vec![host, ("origin", "null")], false),
            (Method::DELETE, vec![host, ("origin", "https://evil.example")], false),
            (Method::GET, vec![host, ("origin", "https://evil.example")], true),
            (Method::GET, vec![host, websocket, ("origin", "https://evil.example")], false),
            (Method::GET, vec![host, websocket], true),
        ] {
            let result = guard.validate(&request(&method, &headers));
            assert_eq!(result.is_ok(), is_allowed, "{method} {headers:?}");
        }
    }
}
