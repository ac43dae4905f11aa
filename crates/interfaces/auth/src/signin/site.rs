//! This server as a browser sees it through reverse proxies: its URLs and its cookies. This module does no I/O.

use std::time::Duration;

use axum::response::Response;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, header};
use skald_http::config::Config;
use skald_http::error::ApiError;
use skald_http::forwarded::public_url;
use url::Url;

const CALLBACK_PATH: &str = "auth/callback";
/// Browsers drop a cookie whose name and value exceed 4,096 bytes, so a longer value is split.
const CHUNK_BYTES: usize = 3800;
const MAX_CHUNKS: usize = 4;
/// Bounds the size of a response to a request with very many cookies.
const MAX_REMOVALS: usize = 100;

/// The public address of this server.
pub(super) struct Site {
    /// Includes all path prefixes, and ends with a slash.
    root: Url,
    /// With `server.http_path_prefix`, the start page has no trailing slash.
    has_own_prefix: bool,
}

impl Site {
    /// Takes the address from `redirect_url`, or from the request if that is empty. A forged header affects
    /// only the response to its sender, and the provider redirects only to registered URLs.
    pub(super) fn new(request: &Parts, config: &Config, redirect_url: &str) -> Option<Self> {
        let root = if redirect_url.is_empty() {
            parse_redirect_url(&format!("{}/{CALLBACK_PATH}", public_url(request, config)?))
        } else {
            parse_redirect_url(redirect_url)
        };
        Some(Self { root: root?, has_own_prefix: !config.path_prefix.is_empty() })
    }

    pub(super) fn origin(&self) -> String {
        self.root.origin().ascii_serialization()
    }

    pub(super) fn callback_url(&self) -> Url {
        self.page_url(&format!("/{CALLBACK_PATH}"))
    }

    pub(super) fn login_url(&self, next: &str) -> Url {
        let mut url = self.page_url("/auth/login");
        url.query_pairs_mut().append_pair("next", next);
        url
    }

    /// Resolves a path and query that are relative to the path prefix. The result is always within this site.
    pub(super) fn page_url(&self, target: &str) -> Url {
        let mut url = self.resolve(target).unwrap_or_else(|| self.root.clone());
        if self.has_own_prefix && url.path() == self.root.path() {
            url.set_path(self.path());
        }
        url
    }

    /// Returns `None` if `target` is not an absolute path, or leaves this site.
    fn resolve(&self, target: &str) -> Option<Url> {
        let relative = target.strip_prefix('/')?;
        let url = Url::parse(&format!("{}{relative}", self.root)).ok()?;
        url.as_str().starts_with(self.root.as_str()).then_some(url)
    }

    /// Returns the path prefix without a trailing slash, or `/` if there is none.
    fn path(&self) -> &str {
        self.root.path().strip_suffix('/').filter(|path| !path.is_empty()).unwrap_or("/")
    }
}

/// Returns the root of the site whose callback is at `text`, or `None` if that is not such a URL.
pub(crate) fn parse_redirect_url(text: &str) -> Option<Url> {
    let root = text.strip_suffix(CALLBACK_PATH)?;
    if !root.ends_with('/') {
        return None;
    }

    let url = Url::parse(root).ok()?;
    let is_http = matches!(url.scheme(), "http" | "https");
    // Rules out credentials, a query and a fragment. A semicolon would end the `Path` of a cookie.
    let is_plain = url.as_str() == format!("{}{}", url.origin().ascii_serialization(), url.path());
    (is_http && is_plain && !url.path().contains(';')).then_some(url)
}

/// The cookies of a request, and the changes that its response makes. Reads do not see the changes.
pub(super) struct Cookies<'a> {
    /// Starts the name of each cookie.
    prefix: &'static str,
    attributes: String,
    received: Vec<Cookie<'a>>,
    changes: Vec<HeaderValue>,
}

/// A cookie of the request.
#[derive(Clone, Copy)]
struct Cookie<'a> {
    /// Without the common prefix.
    name: &'a str,
    value: &'a str,
}

impl<'a> Cookie<'a> {
    /// Parses `name=value`. Returns `None` unless the name starts with `prefix`.
    fn parse(pair: &'a [u8], prefix: &str) -> Option<Self> {
        let pair = str::from_utf8(pair).ok()?.trim();
        let (name, value) = pair.strip_prefix(prefix)?.split_once('=')?;
        Some(Self { name, value })
    }
}

impl<'a> Cookies<'a> {
    pub(super) fn new(site: &Site, headers: &'a HeaderMap) -> Self {
        let is_secure = site.root.scheme() == "https";
        // `__Host-` keeps sibling subdomains from planting a session. Browsers allow it only with `Path=/`.
        let prefix = if is_secure && site.path() == "/" { "__Host-skald_" } else { "skald_" };
        let secure = if is_secure { "; Secure" } else { "" };
        let attributes = format!("Path={}; HttpOnly; SameSite=Lax{secure}", site.path());

        let mut received = Vec::new();
        for line in headers.get_all(header::COOKIE) {
            // The cookies of other applications on the same host may not be ASCII.
            let pairs = line.as_bytes().split(|&byte| byte == b';');
            received.extend(pairs.filter_map(|pair| Cookie::parse(pair, prefix)));
        }

        Self { prefix, attributes, received, changes: Vec::new() }
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        let value: String = chunk_names(name).map_while(|name| self.chunk(&name)).collect();
        (!value.is_empty()).then_some(value)
    }

    /// Stores a value of URL-safe characters. Without `max_age`, it lasts until the browser is closed.
    pub(super) fn set(&mut self, name: &str, value: &str, max_age: Option<Duration>) -> Result<(), ApiError> {
        let limit = CHUNK_BYTES * MAX_CHUNKS;
        if value.len() > limit {
            return Err(ApiError::bad_request(format!("{} bytes exceed the limit of {limit}", value.len())));
        }

        let mut chunks = value.as_bytes().chunks(CHUNK_BYTES);
        for name in chunk_names(name) {
            match chunks.next() {
                Some(chunk) => self.write(&name, &String::from_utf8_lossy(chunk), max_age),
                None if self.chunk(&name).is_some() => self.expire(&name),
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) {
        for name in chunk_names(name) {
            if self.chunk(&name).is_some() {
                self.expire(&name);
            }
        }
    }

    /// Removes the cookies whose names start with `prefix`, if together they exceed `max_bytes`.
    pub(super) fn limit(&mut self, prefix: &str, max_bytes: usize) {
        let mut matching = self.received.clone();
        matching.retain(|cookie| cookie.name.starts_with(prefix));

        let bytes: usize = matching.iter().map(|cookie| cookie.name.len() + cookie.value.len()).sum();
        if bytes > max_bytes {
            for cookie in matching.iter().take(MAX_REMOVALS) {
                self.expire(cookie.name);
            }
        }
    }

    /// Adds the changes to `response`.
    pub(super) fn apply(self, mut response: Response) -> Response {
        for change in self.changes {
            response.headers_mut().append(header::SET_COOKIE, change);
        }
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    fn chunk(&self, name: &str) -> Option<&'a str> {
        self.received.iter().find(|cookie| cookie.name == name).map(|cookie| cookie.value)
    }

    fn expire(&mut self, name: &str) {
        self.write(name, "", Some(Duration::ZERO));
    }

    fn write(&mut self, name: &str, value: &str, max_age: Option<Duration>) {
        let mut cookie = format!("{}{name}={value}; {}", self.prefix, self.attributes);
        if let Some(max_age) = max_age {
            cookie += &format!("; Max-Age={}", max_age.as_secs());
        }
        self.changes.extend(HeaderValue::try_from(cookie));
    }
}

/// Returns `name`, `name.1`, and so on.
fn chunk_names(name: &str) -> impl Iterator<Item = String> {
    (0..MAX_CHUNKS).map(move |index| if index == 0 { name.to_owned() } else { format!("{name}.{index}") })
}
