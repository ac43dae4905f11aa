//! Why a tool call failed, and what the caller can do about it.

use http::StatusCode;

use crate::api::BackendError;
use crate::response::{Budget, Response};

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("invalid argument {name}: {reason}")]
    Argument { name: String, reason: String },
    #[error("invalid arguments: {0}")]
    Arguments(serde_json::Error),
    #[error("{0}")]
    Query(Box<Error>),
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("unexpected response from the server: {0}")]
    Response(#[from] serde_json::Error),
}

impl Error {
    pub(crate) fn argument(name: &str, reason: impl std::fmt::Display) -> Self {
        Self::Argument { name: name.to_owned(), reason: reason.to_string() }
    }

    /// Returns `true` if the server refused a parameter, possibly because of a limit of the tenant.
    pub(crate) fn is_bad_request(&self) -> bool {
        matches!(self, Self::Backend(BackendError::Refused { status: StatusCode::BAD_REQUEST, .. }))
    }

    /// Returns the tool's result. The message is quoted, because it can contain label values and lines.
    pub(crate) fn to_response(&self) -> Response {
        let mut response = Response::new(Budget::SMALLEST);
        response.note("The call failed:");
        response.row(&self.to_string());
        if let Some(remedy) = self.remedy() {
            response.note(remedy);
        }
        response
    }

    fn remedy(&self) -> Option<&'static str> {
        const NARROW: &str =
            "Ask for less: a shorter time range, a stream selector, fewer lines or fewer groups.";

        match self {
            Self::Query(_) => Some(
                r#"A query is either words (timeout app=api level=error -health) or LogQL ({app="api"} |~ "timeout|refused" | json | status>=500)."#,
            ),
            Self::Backend(BackendError::TooLarge) => Some(NARROW),
            Self::Backend(BackendError::Unreachable(_)) => {
                Some("Ask the user to check that Skald is running, and its address (--addr or SKALD_ADDR).")
            }
            Self::Backend(BackendError::Refused { status, .. }) => match *status {
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    Some("Ask the user to check the credentials and the tenant of this MCP server.")
                }
                StatusCode::GATEWAY_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Some(NARROW),
                _ => None,
            },
            Self::Argument { .. } | Self::Arguments(_) | Self::Response(_) => None,
        }
    }
}
