//! What a client may destroy on a server that has no accounts.

use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use skald_http::config::Config;
use skald_http::error::ApiError;

use crate::{Access, Caller, Route};

/// `auth.admin_open`: whether clients without an account may use the destructive routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminOpen {
    /// Only if the server listens on loopback.
    #[serde(rename = "auto")]
    Auto,
    /// Like [`Self::Auto`], but delete requests follow `compactor.retention_enabled`, without which Loki has no deletion API.
    #[serde(rename = "loki")]
    Loki,
    /// Always.
    #[serde(rename = "true", alias = "yes", alias = "on")]
    Always,
    /// Never.
    #[serde(rename = "false", alias = "no", alias = "off")]
    Never,
}

/// The facts about a server on which [`AdminOpen`] depends.
#[derive(Clone, Copy, Debug)]
pub struct Exposure {
    /// Whether only its own machine can reach it.
    pub is_loopback: bool,
    /// `compactor.retention_enabled`
    pub has_retention: bool,
}

impl AdminOpen {
    /// Returns `true` if every client may create and cancel delete requests.
    pub fn opens_deletes(self, exposure: Exposure) -> bool {
        match self {
            Self::Loki => exposure.has_retention,
            Self::Auto | Self::Always | Self::Never => self.opens_operations(exposure),
        }
    }

    /// Returns `true` if every client may use the other destructive routes.
    pub fn opens_operations(self, exposure: Exposure) -> bool {
        match self {
            Self::Auto | Self::Loki => exposure.is_loopback,
            Self::Always => true,
            Self::Never => false,
        }
    }
}

impl Caller {
    /// Checks that this caller may send a request with `method` to `route`, as far as that is destructive.
    ///
    /// # Errors
    /// 403 if it has no account, and `config` does not open the route to everyone.
    pub fn check_destructive(&self, route: &Route, method: &Method, config: &Config) -> Result<(), ApiError> {
        let (is_open, subject) = match route.access {
            Access::Delete => (config.deletes_open, "delete requests need"),
            _ => (config.operations_open, "this operation needs"),
        };
        if is_open || self.account.is_some() || !route.is_destructive(method) {
            return Ok(());
        }

        let message = format!(
            "{subject} an account, and this server has none; define accounts in auth.file, or set auth.admin_open \
             to true to allow it to every client that reaches the server"
        );
        Err(ApiError::new(StatusCode::FORBIDDEN, message))
    }
}
