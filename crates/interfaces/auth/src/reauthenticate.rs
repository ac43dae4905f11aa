//! Ends long requests whose credentials have expired or been revoked.

use std::sync::Arc;

use http::{Extensions, HeaderMap, StatusCode};
use skald_http::error::ApiError;
use skald_runtime::http::PeerAddress;

use super::{Account, Auth};

/// Checks the credentials of a running request again. Live tails and exports do so as they go.
#[derive(Clone, Default)]
pub struct Reauthenticator(Option<Arc<Admitted>>);

/// A request as it was when it was authenticated.
struct Admitted {
    auth: Arc<Auth>,
    headers: HeaderMap,
    peer: Option<PeerAddress>,
    account: Arc<Account>,
}

impl Reauthenticator {
    pub(super) fn new(
        auth: &Arc<Auth>,
        headers: &HeaderMap,
        peer: Option<PeerAddress>,
        account: &Arc<Account>,
    ) -> Self {
        let admitted =
            Admitted { auth: auth.clone(), headers: headers.clone(), peer, account: account.clone() };
        Self(Some(Arc::new(admitted)))
    }

    /// Returns the reauthenticator of a request. If authentication is disabled, its check always succeeds.
    pub fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// Returns the request's headers with its credentials, for further requests on the caller's behalf. `None` if
    /// authentication is disabled.
    pub fn original_headers(&self) -> Option<&HeaderMap> {
        self.0.as_deref().map(|admitted| &admitted.headers)
    }

    /// Fails unless the credentials still yield the same account with the same grants.
    pub async fn check(&self) -> Result<(), ApiError> {
        let Some(Admitted { auth, headers, peer, account }) = self.0.as_deref() else { return Ok(()) };
        if auth.authenticate(headers, *peer).await? == *account {
            return Ok(());
        }

        let message = format!("the permissions of account {} have changed", account.name());
        Err(ApiError::new(StatusCode::FORBIDDEN, message))
    }
}
