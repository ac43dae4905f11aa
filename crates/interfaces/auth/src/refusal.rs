//! The response to a request that is not authenticated or not authorized.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use skald_http::error::ApiError;

use crate::oidc::TokenError;

const BASIC_CHALLENGE: &str = "Basic realm=\"skald\", charset=\"UTF-8\"";
const BEARER_CHALLENGE: &str = "Bearer realm=\"skald\"";

/// Why a request does not reach its handler.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// Its bearer token was not accepted as one of the OpenID Connect provider.
    Token(TokenError),
    /// Any other reason, such as missing credentials or a missing permission.
    Other(ApiError),
}

impl Refusal {
    /// Returns the values of `WWW-Authenticate` for a 401: the token's fault (RFC 6750, section 3), or else
    /// the supported schemes.
    fn challenges(&self) -> Vec<HeaderValue> {
        if let Self::Token(error) = self {
            let challenge =
                format!(r#"{BEARER_CHALLENGE}, error="invalid_token", error_description="{error}""#);
            if let Ok(challenge) = HeaderValue::try_from(challenge) {
                return vec![challenge];
            }
        }
        vec![HeaderValue::from_static(BASIC_CHALLENGE), HeaderValue::from_static(BEARER_CHALLENGE)]
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let challenges = self.challenges();
        let mut response = ApiError::from(self).into_response();

        if response.status() == StatusCode::UNAUTHORIZED {
            for challenge in challenges {
                response.headers_mut().append(header::WWW_AUTHENTICATE, challenge);
            }
        }
        response
    }
}

impl From<TokenError> for Refusal {
    fn from(error: TokenError) -> Self {
        Self::Token(error)
    }
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        Self::Other(error)
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Token(error) => error.into(),
            Refusal::Other(error) => error,
        }
    }
}
