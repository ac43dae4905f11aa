//! Serves the web UI: static assets built from `ui/` and embedded in the binary.
//!
//! The web UI is an ordinary API client, so this module runs no queries. `GET /` serves it only to clients
//! that accept HTML. Others, except for Elasticsearch clients, get 404 as they do from Loki.

use std::borrow::Cow;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use percent_encoding::{NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde_json::json;
use skald_http::browser_guard::accepts_html;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::json_response;
use skald_logql::{Dialect, Expr, canonical, parse_with_budget};
use skald_regex::RegexBudget;

use crate::push::elasticsearch;
use crate::request::context::RequestContext;

/// Restricts the web UI to same-origin requests and scripts, and forbids embedding it in frames.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                                       connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const GZIP_TRAILER_BYTES: usize = 8;

/// Holds `index.html`, rewritten for the configured path prefix.
#[derive(Clone)]
pub(crate) struct UiState(Arc<Asset>);

impl UiState {
    /// `index.html` uses relative asset URLs, which work behind proxies that strip a prefix. If the server
    /// itself has a `prefix`, such as `/logs`, the page's path has no trailing slash, and a browser would
    /// resolve `ui/app.js` outside the prefix. The URLs are then rewritten to absolute paths.
    pub(crate) fn new(prefix: &str) -> std::io::Result<Self> {
        let [index, ..] = &ASSETS;
        let gzipped = match prefix {
            "" => index.gzipped.clone(),
            prefix => index.with_absolute_urls(prefix)?.into(),
        };
        Ok(Self(Arc::new(Asset { gzipped, ..*index })))
    }
}

/// A static file embedded in the binary.
struct Asset {
    name: &'static str,
    content_type: &'static str,
    gzipped: Cow<'static, [u8]>,
}

macro_rules! asset {
    ($name:literal, $content_type:literal) => {
        Asset {
            name: $name,
            content_type: $content_type,
            gzipped: Cow::Borrowed(include_bytes!(concat!("../../../../../ui/dist/", $name, ".gz"))),
        }
    };
}

/// All assets. `index.html` must come first.
static ASSETS: [Asset; 6] = [
    asset!("index.html", "text/html; charset=utf-8"),
    asset!("app.js", "text/javascript; charset=utf-8"),
    asset!("common.js", "text/javascript; charset=utf-8"),
    asset!("editor.js", "text/javascript; charset=utf-8"),
    asset!("app.css", "text/css; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
];

/// `/`: serves the web UI to browsers.
pub(crate) async fn root(UiState(index): UiState, request: RequestContext) -> HandlerResult {
    if accepts_html(&request.parts.headers) && matches!(request.parts.method, Method::GET | Method::HEAD) {
        Ok(index.respond(&request.parts.headers))
    } else {
        Ok(elasticsearch::root((), request).await)
    }
}

/// `/explore`: redirects Grafana Explore URLs, which alerts link to, to the web UI. A metric query with a time
/// range opens the comparison of its lines in that range with the period before.
pub(crate) async fn explore(_: UiState, request: RequestContext) -> HandlerResult {
    // Grafana's `left` parameter holds the state of the left Explore pane, as JSON.
    let left = request.params.first("left").to_owned();
    request.compute(move |_| redirect_to_view(&left)).await?
}

fn redirect_to_view(left: &str) -> HandlerResult {
    let pane: serde_json::Value = serde_json::from_str(left).unwrap_or_default();
    let query = pane["queries"][0]["expr"].as_str().unwrap_or_default();
    let from = pane["range"]["from"].as_str().map(encode);
    let to = pane["range"]["to"].as_str().map(encode);

    let view = match from.zip(to) {
        Some((from, to)) => match inner_log_query(query) {
            Some(log) => format!("query={}&from={from}&to={to}&tab=compare", encode(&log)),
            None => format!("query={}&from={from}&to={to}", encode(query)),
        },
        None => format!("query={}", encode(query)),
    };
    redirect(&format!("./?{view}"))
}

/// `/runs/{id}`: redirects to the page of the run with that ID or alias. Parameters such as `tenant` and `from` are passed on.
pub(crate) async fn run(_: UiState, request: RequestContext) -> HandlerResult {
    let uri = &request.parts.uri;
    // A relative address also works behind a proxy that strips a prefix.
    let root = "../".repeat(uri.path().matches('/').count() - 1);
    let given = uri.query().map_or_default(|query| format!("{query}&"));
    // The web UI expects `KEY=ID`, in which the key may be empty.
    redirect(&format!("{root}?{given}tab=runs&run=={}&from=now-30d&to=now", encode(request.path_param("id"))))
}

fn redirect(location: &str) -> HandlerResult {
    let location = HeaderValue::from_bytes(location.as_bytes())
        .map_err(|_| ApiError::bad_request("failed to encode query in redirect URL"))?;
    Ok((StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response())
}

fn encode(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

/// Returns the log query of the first range aggregation in a metric query.
fn inner_log_query(query: &str) -> Option<String> {
    let expr = parse_with_budget(query, Dialect::Extended, &mut RegexBudget::for_inline()).ok()?;
    let Expr::Metric(metric) = expr else { return None };
    let range = metric.ranges().next()?;
    Some(canonical(&Expr::Log(range.log.clone())))
}

/// `/ui/{name}`: serves a static asset, or the settings of the web UI.
pub(crate) async fn asset(_: UiState, request: RequestContext) -> HandlerResult {
    if request.path_param("name") == "settings" {
        return Ok(json_response(&json!({"field_links": request.shared.config.ui_field_links})));
    }

    let [_index_html, other_assets @ ..] = &ASSETS;
    match other_assets.iter().find(|asset| asset.name == request.path_param("name")) {
        Some(asset) => Ok(asset.respond(&request.parts.headers)),
        None => Ok(ApiError::not_found().into_response()),
    }
}

impl Asset {
    /// Serves the asset with an `ETag`. Browsers cache it, but revalidate it on every use.
    fn respond(&self, request_headers: &HeaderMap) -> Response {
        let etag = self.etag();
        let headers = [
            (header::CONTENT_TYPE, self.content_type),
            (header::ETAG, etag.as_str()),
            (header::CACHE_CONTROL, "no-cache"),
            (header::VARY, "accept, accept-encoding"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ];

        if header_contains(request_headers, header::IF_NONE_MATCH, &etag) {
            (StatusCode::NOT_MODIFIED, headers).into_response()
        } else if header_contains(request_headers, header::ACCEPT_ENCODING, "gzip") {
            let body = Body::from(Bytes::copy_from_slice(&self.gzipped));
            (headers, [(header::CONTENT_ENCODING, "gzip")], body).into_response()
        } else {
            (headers, Body::from(self.decompress())).into_response()
        }
    }

    /// Returns the gzipped HTML with `prefix` before its relative URLs.
    fn with_absolute_urls(&self, prefix: &str) -> std::io::Result<Vec<u8>> {
        let mut html = String::from_utf8_lossy(&self.decompress()).into_owned();
        for directory in ["ui", "api"] {
            html = html.replace(&format!("=\"{directory}/"), &format!("=\"{prefix}/{directory}/"));
        }

        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(html.as_bytes())?;
        encoder.finish()
    }

    /// Derives the `ETag` from the gzip trailer, which holds the CRC-32 and length of the content (RFC 1952).
    fn etag(&self) -> String {
        let trailer = &self.gzipped[self.gzipped.len().saturating_sub(GZIP_TRAILER_BYTES)..];
        format!("\"{}\"", hex::encode(trailer))
    }

    fn decompress(&self) -> Vec<u8> {
        let mut content = Vec::new();
        GzDecoder::new(&*self.gzipped)
            .read_to_end(&mut content)
            .expect("embedded assets should be valid gzip");
        content
    }
}

fn header_contains(headers: &HeaderMap, name: HeaderName, needle: &str) -> bool {
    headers.get_all(name).iter().any(|value| value.to_str().is_ok_and(|value| value.contains(needle)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_assets_are_valid_and_small() {
        for asset in &ASSETS {
            assert!(!asset.decompress().is_empty(), "{}", asset.name);
        }
        let bytes: usize = ASSETS.iter().map(|asset| asset.gzipped.len()).sum();
        assert!(bytes < 250_000, "{bytes}");
    }
}
