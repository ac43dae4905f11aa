//! Turns the tokens of a request into an [`Account`].

use std::sync::Arc;

use http::{HeaderValue, StatusCode};
use skald_http::error::ApiError;
use skald_model::TenantId;

use super::{Identity, TokenError};
use crate::account::{Membership, WILDCARD};
use crate::{Account, AccountKind, Auth, Grant};

/// The header in which Grafana forwards the user's ID token.
pub(crate) const ID_TOKEN_HEADER: &str = "x-id-token";

/// Prefixes the name of every account from the provider. Users may be able to choose their names there, and must not
/// be mistaken for a local account.
const NAME_PREFIX: &str = "oidc:";

impl Auth {
    /// Returns the account of a verified token. Its grants come from the current users file.
    pub fn oidc_account(&self, identity: &Identity) -> Account {
        let users = self.users.current();
        let membership = Membership {
            groups: identity.groups.iter().filter(|name| !users.group(name).is_empty()).cloned().collect(),
            tenants: identity.tenants.iter().filter(|id| is_ordinary_tenant(id)).cloned().collect(),
        };

        let mut account = identity.to_account(self.member_grants(&membership));
        account.membership = membership;
        account
    }

    pub(crate) fn member_grants(&self, Membership { groups, tenants }: &Membership) -> Vec<Grant> {
        let users = self.users.current();
        let mut grants: Vec<_> = groups.iter().flat_map(|group| users.group(group)).cloned().collect();
        if !tenants.is_empty() {
            grants.extend(Grant::new(tenants, self.config.oidc.tenant_permissions.clone(), &[]));
        }
        grants
    }

    /// Returns the account of a bearer token, or `None` if no provider is configured.
    ///
    /// Grafana forwards an access token that may be opaque, be for another audience, or lack the groups. Its
    /// ID token is therefore used unless the bearer token has grants. The two are never combined.
    pub(crate) async fn authenticate_oidc(
        &self,
        bearer_token: &str,
        id_token: Option<&HeaderValue>,
    ) -> Result<Option<Arc<Account>>, TokenError> {
        let Some(provider) = &self.oidc else { return Ok(None) };

        let mut result = provider.verify(bearer_token).await.map(|identity| self.oidc_account(&identity));
        let has_grants = result.as_ref().is_ok_and(Account::has_grants);
        if !has_grants && let Some(id_token) = id_token {
            let id_result = provider.verify(id_token.to_str().unwrap_or_default()).await;
            result = match (result, id_result) {
                (_, Ok(identity)) => Ok(self.oidc_account(&identity)),
                // The bearer token was not meant for us, so the ID token's error is the useful one.
                (Err(TokenError::Malformed | TokenError::Issuer | TokenError::Audience), Err(e)) => Err(e),
                (bearer, Err(_)) => bearer,
            };
        }

        let account = result.inspect_err(|error| provider.record_rejection(*error))?;
        Ok(Some(Arc::new(account)))
    }
}

/// A claim can grant neither all tenants nor the audit log.
fn is_ordinary_tenant(id: &str) -> bool {
    id != WILDCARD && TenantId::new(id).is_ok_and(|tenant| !tenant.is_audit())
}

impl Identity {
    pub(crate) fn to_account(&self, grants: Vec<Grant>) -> Account {
        Account::new(format!("{NAME_PREFIX}{}", self.name), AccountKind::Oidc, grants)
    }
}

impl From<TokenError> for ApiError {
    fn from(error: TokenError) -> Self {
        match error {
            // Log agents retry after 503, but drop their entries after 401.
            TokenError::Unavailable => Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            _ => Self::new(StatusCode::UNAUTHORIZED, format!("invalid token: {error}")),
        }
    }
}
