//! Reads request headers.

use http::HeaderMap;
use http::header::AsHeaderName;

/// Returns the first value of a header. It is empty if the header is missing or not visible ASCII.
pub(crate) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
