//! Bounds on the size of every parameter and header that a handler can read.
//!
//! A parameter that is not listed here gets the default bound, so a new one cannot be unbounded.

use std::collections::BTreeMap;

use http::HeaderMap;
use skald_http::error::{ApiError, invalid};
use skald_logql::syntax::MAX_INPUT_BYTES;

/// The parameters that hold a query, or a URL with one.
const QUERY_PARAMS: [&str; 9] =
    ["query", "match", "match[]", "baseline", "regexp", "text", "group", "left", "next"];
/// Maximum total size of the values of any other parameter, in bytes.
const MAX_TEXT_BYTES: usize = 16 << 10;
/// How often a parameter may be repeated.
const MAX_VALUES: usize = 1000;
/// The parameters that hold a comma-separated list of label names.
const LIST_PARAMS: [&str; 3] = ["targetLabels", "label_fields", "_stream_fields"];
const MAX_LIST_ITEMS: usize = 100;
const MAX_TENANTS: usize = 1024;
const LIST_HEADERS: [ListHeader; 3] = [
    ListHeader { name: "X-Scope-OrgID", separator: b'|', max_items: MAX_TENANTS },
    ListHeader { name: "X-Loki-Response-Encoding-Flags", separator: b',', max_items: MAX_LIST_ITEMS },
    ListHeader { name: "X-Loki-Query-Limits", separator: b',', max_items: MAX_LIST_ITEMS },
];

/// A header that holds a list.
struct ListHeader {
    name: &'static str,
    separator: u8,
    max_items: usize,
}

#[derive(Default)]
struct Size {
    values: usize,
    bytes: usize,
}

/// Checks the names and values of a request's parameters.
///
/// # Errors
/// 400 with the name of a parameter that exceeds its bound.
pub(super) fn check_params<'a>(params: impl Iterator<Item = (&'a str, &'a str)>) -> Result<(), ApiError> {
    let mut sizes: BTreeMap<&str, Size> = BTreeMap::new();
    for (name, value) in params {
        let size = sizes.entry(name).or_default();
        size.values += 1;
        size.bytes += value.len();

        let max_bytes = if QUERY_PARAMS.contains(&name) { MAX_INPUT_BYTES } else { MAX_TEXT_BYTES };
        if size.bytes > max_bytes {
            return Err(invalid(name, format!("input size too long ({} > {max_bytes})", size.bytes)));
        }
        if size.values > MAX_VALUES {
            return Err(invalid(name, format!("it is given more than {MAX_VALUES} times")));
        }
        if LIST_PARAMS.contains(&name) && value.split(',').count() > MAX_LIST_ITEMS {
            return Err(invalid(name, format!("it lists more than {MAX_LIST_ITEMS} names")));
        }
    }
    Ok(())
}

/// Checks the headers that hold lists. The server bounds the total size of all headers.
///
/// # Errors
/// 400 with the name of a header that has too many items.
pub(super) fn check_headers(headers: &HeaderMap) -> Result<(), ApiError> {
    for ListHeader { name, separator, max_items } in LIST_HEADERS {
        let Some(value) = headers.get(name) else { continue };
        if value.as_bytes().split(|byte| *byte == separator).count() > max_items {
            return Err(ApiError::bad_request(format!(
                "invalid header '{name}': it has more than {max_items} items"
            )));
        }
    }
    Ok(())
}
