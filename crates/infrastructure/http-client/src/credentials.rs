//! Static credentials for the `Authorization` header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use http::header::InvalidHeaderValue;
use url::Url;

/// Returns the value of the `Authorization` header for basic authentication (RFC 7617).
pub fn basic_authorization(username: &str, password: &str) -> HeaderValue {
    let token = STANDARD.encode(format!("{username}:{password}"));
    authorization_header("Basic", &token).expect("Base64 is valid in a header")
}

/// Returns the value of the `Authorization` header for a `scheme` such as `Bearer`. It is marked as sensitive.
///
/// # Errors
/// Fails if `scheme` or `token` has characters that are not allowed in a header.
pub fn authorization_header(scheme: &str, token: &str) -> Result<HeaderValue, InvalidHeaderValue> {
    let mut value = HeaderValue::from_str(&format!("{scheme} {token}"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Removes the user name and the password from `url`.
pub fn strip_userinfo(url: &mut Url) {
    // This fails only for URLs that cannot have credentials.
    let _ = url.set_username("").and_then(|()| url.set_password(None));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_sensitive_header() {
        let basic = basic_authorization("me", "secret");
        assert_eq!(basic, "Basic bWU6c2VjcmV0");
        assert!(!format!("{basic:?}").contains("bWU6"));
        assert_eq!(authorization_header("Bearer", "abc").unwrap(), "Bearer abc");
        assert!(authorization_header("Bearer", "a\nb").is_err());
    }
}
