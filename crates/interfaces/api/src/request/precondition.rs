//! Reads the headers of a conditional request.

use http::HeaderMap;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use skald_http::error::ApiError;
use skald_rpc::Precondition;

/// Returns what `If-Match` or `If-None-Match: *` demand.
///
/// # Errors
/// 400 for any other form of these headers. To ignore it would overwrite what the client means to protect.
pub(crate) fn precondition(headers: &HeaderMap) -> Result<Precondition, ApiError> {
    let unsupported =
        || ApiError::bad_request("expected either If-Match with one version, or If-None-Match: *");
    match (headers.get(IF_MATCH), headers.get(IF_NONE_MATCH)) {
        (None, None) => Ok(Precondition::None),
        (None, Some(any)) if any == "*" => Ok(Precondition::Absent),
        (Some(tag), None) => {
            // A proxy that compresses a response marks its tag as weak.
            let version = tag.to_str().map_err(|_| unsupported())?.trim_start_matches("W/").trim_matches('"');
            let is_one_version = version.bytes().all(|byte| byte.is_ascii_alphanumeric());
            if is_one_version { Ok(Precondition::Version(version.to_owned())) } else { Err(unsupported()) }
        }
        _ => Err(unsupported()),
    }
}
