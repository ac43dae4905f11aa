//! Serves the page for people: static files, built from the sources in `ui/` and embedded in the binary.
//!
//! The page uses the API as any client does, so nothing here knows about logs. `GET /` shows it to browsers; a client that
//! does not ask for HTML gets the answer of a path that does not exist, as from Loki.

use std::borrow::Cow;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::error::{ApiError, HandlerResult};
use crate::query::params::Params;
use crate::router::not_found;

/// The page asks this server alone, runs no script but its own, and cannot be shown inside of another page.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                                       connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The document, as it is served below a prefix.
#[derive(Clone)]
pub(crate) struct PageState(Arc<File>);

impl PageState {
    /// The document names its files relative to its own path, which works behind proxies that cut a prefix off. Below a prefix of
    /// this server, it has no slash at its end, so there the names begin with the prefix.
    pub(crate) fn new(prefix: &str) -> std::io::Result<Self> {
        let [document, ..] = &FILES;
        let zipped = match prefix {
            "" => document.zipped.clone(),
            prefix => {
                let text = String::from_utf8_lossy(&document.content()).into_owned();
                let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
                encoder.write_all(text.replace("=\"ui/", &format!("=\"{prefix}/ui/")).as_bytes())?;
                encoder.finish()?.into()
            }
        };
        Ok(Self(Arc::new(File { zipped, ..*document })))
    }
}

/// An embedded file.
struct File {
    name: &'static str,
    content_type: &'static str,
    /// The content, compressed by gzip.
    zipped: Cow<'static, [u8]>,
}

macro_rules! file {
    ($name:literal, $content_type:literal) => {
        File {
            name: $name,
            content_type: $content_type,
            zipped: Cow::Borrowed(include_bytes!(concat!("../../../ui/dist/", $name, ".gz"))),
        }
    };
}

/// The files, the document itself first.
static FILES: [File; 6] = [
    file!("index.html", "text/html; charset=utf-8"),
    file!("app.js", "text/javascript; charset=utf-8"),
    file!("common.js", "text/javascript; charset=utf-8"),
    file!("editor.js", "text/javascript; charset=utf-8"),
    file!("app.css", "text/css; charset=utf-8"),
    file!("icon.svg", "image/svg+xml"),
];

/// `/`: the page for browsers, and nothing for others.
pub(crate) async fn root(
    State(PageState(document)): State<PageState>,
    method: Method,
    headers: HeaderMap,
) -> HandlerResult {
    let accepts_html = |value: &HeaderValue| value.to_str().is_ok_and(|text| text.contains("text/html"));
    let is_browser = headers.get_all(header::ACCEPT).iter().any(accepts_html);
    match is_browser && matches!(method, Method::GET | Method::HEAD) {
        true => document.answer(&headers),
        false => Ok(not_found().await.into_response()),
    }
}

/// `/explore`: the address of Grafana's page for queries, which links of alerts have. It leads to the same query on this page.
pub(crate) async fn explore(request: Request) -> HandlerResult {
    let left = Params::of_url(request.uri())?.first("left").to_owned();
    let left: serde_json::Value = serde_json::from_str(&left).unwrap_or_default();
    let query = left["queries"][0]["expr"].as_str().unwrap_or_default();
    let encoded = percent_encoding::utf8_percent_encode(query, percent_encoding::NON_ALPHANUMERIC);
    let location = HeaderValue::from_str(&format!("./?query={encoded}"));
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SEE_OTHER;
    response.headers_mut().insert(
        header::LOCATION,
        location.map_err(|_| ApiError::bad_request("the query cannot stand in an address"))?,
    );
    Ok(response)
}

/// `/ui/{name}`: a file that the page needs.
pub(crate) async fn file(Path(name): Path<String>, headers: HeaderMap) -> HandlerResult {
    match FILES[1..].iter().find(|file| file.name == name) {
        Some(file) => file.answer(&headers),
        None => Ok(not_found().await.into_response()),
    }
}

impl File {
    /// Browsers keep the file, and ask each time whether it is still the same.
    fn answer(&self, request: &HeaderMap) -> HandlerResult {
        let tag = self.tag();
        let mut response = Response::new(Body::empty());
        let mut set = |name, value: &str| {
            let value =
                HeaderValue::from_str(value).map_err(|_| ApiError::bad_request("malformed header"))?;
            response.headers_mut().insert(name, value);
            Ok::<_, ApiError>(())
        };
        set(header::CONTENT_TYPE, self.content_type)?;
        set(header::ETAG, &tag)?;
        set(header::CACHE_CONTROL, "no-cache")?;
        set(header::VARY, "accept, accept-encoding")?;
        set(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)?;
        set(header::X_CONTENT_TYPE_OPTIONS, "nosniff")?;
        set(header::REFERRER_POLICY, "no-referrer")?;
        let lists = |name, text: &str| {
            request.get_all(name).iter().any(|value| value.to_str().is_ok_and(|value| value.contains(text)))
        };
        if lists(header::IF_NONE_MATCH, &tag) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        } else if lists(header::ACCEPT_ENCODING, "gzip") {
            set(header::CONTENT_ENCODING, "gzip")?;
            *response.body_mut() = Bytes::copy_from_slice(&self.zipped).into();
        } else {
            *response.body_mut() = self.content().into();
        }
        Ok(response)
    }

    /// Returns the checksum and the length of the content, with which each gzip file ends.
    fn tag(&self) -> String {
        let end = &self.zipped[self.zipped.len().saturating_sub(8)..];
        let digits: String = end.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("\"{digits}\"")
    }

    fn content(&self) -> Vec<u8> {
        let mut content = Vec::new();
        GzDecoder::new(&*self.zipped).read_to_end(&mut content).expect("the embedded files are whole");
        content
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_embedded_files_are_whole_and_small() {
        for file in &FILES {
            assert!(!file.content().is_empty(), "{}", file.name);
        }
        let bytes: usize = FILES.iter().map(|file| file.zipped.len()).sum();
        assert!(bytes < 250_000, "{bytes}");
    }
}
