//! Static credentials for the `Authorization` header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use http::header::InvalidHeaderValue;

/// Static client credentials.
pub enum Credentials {
    /// HTTP Basic authentication (RFC 7617).
    Basic {
        /// The username.
        username: String,
        /// The password.
        password: String,
    },
    /// A bearer token (RFC 6750).
    Bearer(String),
}

impl Credentials {
    /// Returns the `Authorization` header value, marked as sensitive so that debug output redacts it.
    ///
    /// # Errors
    /// Fails if the token contains characters that are invalid in an HTTP header.
    pub fn header(&self) -> Result<HeaderValue, InvalidHeaderValue> {
        let text = match self {
            Self::Basic { username, password } => {
                format!("Basic {}", STANDARD.encode(format!("{username}:{password}")))
            }
            Self::Bearer(token) => format!("Bearer {}", token.trim()),
        };
        let mut value = HeaderValue::from_str(&text)?;
        value.set_sensitive(true);
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_sensitive_header() {
        let basic = Credentials::Basic { username: "me".into(), password: "secret".into() }.header().unwrap();
        assert_eq!(basic, "Basic bWU6c2VjcmV0");
        assert!(!format!("{basic:?}").contains("bWU6"));
        assert_eq!(Credentials::Bearer("abc\n".into()).header().unwrap(), "Bearer abc");
        assert!(Credentials::Bearer("a\nb".into()).header().is_err());
    }
}
