//! JSON Web Tokens (RFC 7519): their claims, and the reasons to reject them. This module does no I/O.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, AlgorithmFamily};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};

use super::OidcConfig;
use super::keys::KeySet;

/// A token that lists 200 groups by UUID has about 11 KiB.
const MAX_TOKEN_BYTES: usize = 32 << 10;
/// OpenID Connect limits `sub` to this length.
const MAX_NAME_BYTES: usize = 255;
/// Tolerated difference between the provider's clock and ours.
const LEEWAY: Duration = Duration::from_secs(30);

/// The claims of a token.
pub type Claims = Map<String, Value>;

/// Why a token was not accepted. The messages are constant, so they cannot disclose any part of the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is too large.
    #[error("the token is larger than 32 KiB")]
    TooLarge,
    /// The token is opaque, encrypted or malformed, or is not meant for authentication.
    #[error("the token is unknown or malformed")]
    Malformed,
    /// The token is unsigned, or its algorithm is symmetric, unsupported or not that of its key.
    #[error("the token is unsigned, or its signing algorithm is not allowed")]
    Algorithm,
    /// The token is from another provider.
    #[error("the token's issuer is not auth.oidc.issuer")]
    Issuer,
    /// The token is for another service.
    #[error("the token's audience is not in auth.oidc.audiences")]
    Audience,
    /// The provider does not publish the token's key.
    #[error("the token's signing key is unknown")]
    UnknownKey,
    /// The signature does not match.
    #[error("the token's signature is invalid")]
    Signature,
    /// The token has no `exp` claim.
    #[error("the token has no expiry")]
    NoExpiry,
    /// The time in `exp` has passed.
    #[error("the token has expired")]
    Expired,
    /// The time in `nbf` has not come.
    #[error("the token is not valid yet")]
    NotYetValid,
    /// The token does not name its account.
    #[error("the token has no valid claim for auth.oidc.name_claim")]
    NoName,
    /// The configuration relies on an email address that the user may have made up.
    #[error("the token's email address is not verified")]
    UnverifiedEmail,
    /// The provider has not responded since startup, so the token may well be valid.
    #[error("the keys of the OpenID Connect provider are unavailable; see the server log")]
    Unavailable,
}

impl TokenError {
    /// Returns the value of the metric label `reason`.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::TooLarge | Self::Malformed => "malformed",
            Self::Algorithm => "algorithm",
            Self::Issuer => "issuer",
            Self::Audience => "audience",
            Self::UnknownKey => "unknown_key",
            Self::Signature => "signature",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::NoExpiry | Self::NoName | Self::UnverifiedEmail => "claims",
            Self::Unavailable => "unavailable",
        }
    }
}

/// What a verified token says about its bearer.
#[derive(Debug)]
pub struct Identity {
    /// The value of `auth.oidc.name_claim`.
    pub name: String,
    /// The values of `auth.oidc.groups_claim`.
    pub groups: Vec<String>,
    /// The values of `auth.oidc.tenants_claim`. They may not be valid tenant IDs.
    pub tenants: Vec<String>,
    /// When the token ceases to be accepted: its `exp` claim plus the leeway.
    pub expires_at: Timestamp,
    /// All claims.
    pub claims: Claims,
    not_before: Timestamp,
}

/// A token that claims to be from the provider and for this service.
pub(super) struct UnverifiedToken<'a> {
    pub(super) text: &'a str,
    pub(super) algorithm: Algorithm,
    pub(super) key_id: Option<String>,
    claims: Claims,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

impl<'a> UnverifiedToken<'a> {
    /// Makes the checks that need no key, so that a token for another service never waits for the provider.
    pub(super) fn parse(text: &'a str, config: &OidcConfig) -> Result<Self, TokenError> {
        if text.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::TooLarge);
        }

        // A token has exactly three parts. Splitting off a fourth is enough to detect that there are more.
        let parts: Vec<_> = text.splitn(4, '.').collect();
        let [header, claims, _signature] = parts[..] else {
            return Err(TokenError::Malformed);
        };
        let header: Header = decode_part(header)?;
        let claims: Claims = decode_part(claims)?;

        let algorithm: Algorithm = header.alg.parse().map_err(|_| TokenError::Algorithm)?;
        if algorithm.family() == AlgorithmFamily::Hmac {
            return Err(TokenError::Algorithm);
        }

        if claims.get("iss").and_then(Value::as_str) != Some(&config.issuer) {
            return Err(TokenError::Issuer);
        }
        if !strings(claims.get("aud")).any(|audience| config.accepts_audience(audience)) {
            return Err(TokenError::Audience);
        }
        // Logout tokens and other security events (RFC 8417) have the issuer and audience of an ID token.
        if claims.contains_key("events") {
            return Err(TokenError::Malformed);
        }

        Ok(Self { text, algorithm, key_id: header.kid, claims })
    }

    /// Checks the signature and reads the claims. The caller must call [`Identity::check_time`].
    pub(super) fn verify(&self, keys: &KeySet, config: &OidcConfig) -> Result<Identity, TokenError> {
        keys.verify(self)?;

        let claims = &self.claims;
        if relies_on_unverified_email(claims, config) {
            return Err(TokenError::UnverifiedEmail);
        }

        let name = find_claim(claims, &config.name_claim).and_then(Value::as_str).unwrap_or_default();
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
            return Err(TokenError::NoName);
        }

        let expiry = time_claim(claims, "exp")?.ok_or(TokenError::NoExpiry)?;
        let not_before = time_claim(claims, "nbf")?.unwrap_or(0);
        Ok(Identity {
            name: name.to_owned(),
            groups: list_claim(claims, &config.groups_claim),
            tenants: list_claim(claims, &config.tenants_claim),
            expires_at: expiry.plus(LEEWAY),
            not_before: not_before.minus(LEEWAY),
            claims: claims.clone(),
        })
    }
}

impl Identity {
    pub(super) fn check_time(&self, now: Timestamp) -> Result<(), TokenError> {
        if now >= self.expires_at {
            Err(TokenError::Expired)
        } else if now < self.not_before {
            Err(TokenError::NotYetValid)
        } else {
            Ok(())
        }
    }
}

fn decode_part<T: DeserializeOwned>(part: &str) -> Result<T, TokenError> {
    let json = BASE64_URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)?;
    serde_json::from_slice(&json).map_err(|_| TokenError::Malformed)
}

fn relies_on_unverified_email(claims: &Claims, config: &OidcConfig) -> bool {
    let used_claims = [&config.name_claim, &config.groups_claim, &config.tenants_claim];
    let uses_email = used_claims.into_iter().any(|name| name == "email");
    // Some providers send the flag as a string.
    let is_unverified = claims.get("email_verified").is_some_and(|flag| flag != true && flag != "true");
    uses_email && is_unverified
}

fn list_claim(claims: &Claims, path: &str) -> Vec<String> {
    strings(find_claim(claims, path)).map(str::to_owned).collect()
}

/// Reads a claim in seconds since the Unix epoch. A value that is out of range saturates.
fn time_claim(claims: &Claims, name: &str) -> Result<Option<Timestamp>, TokenError> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().ok_or(TokenError::Malformed)? as Timestamp;
    Ok(Some(seconds.saturating_mul(SECOND)))
}

/// Finds the claim at `path`, in which a dot either descends into an object or is part of a name, as in
/// `realm_access.roles`, `https://example.com/groups` and `kubernetes.io.namespace`. Longer names win.
fn find_claim<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    if path.is_empty() {
        return None;
    }
    if let Some(claim) = claims.get(path) {
        return Some(claim);
    }

    path.rmatch_indices('.').find_map(|(dot, _)| {
        let nested = claims.get(&path[..dot])?.as_object()?;
        find_claim(nested, &path[dot + 1..])
    })
}

/// Returns the strings of a claim that is a string or an array.
pub(crate) fn strings(claim: Option<&Value>) -> impl Iterator<Item = &str> {
    let values = match claim {
        Some(Value::Array(values)) => values.as_slice(),
        Some(value) => std::slice::from_ref(value),
        None => &[],
    };
    values.iter().filter_map(Value::as_str)
}
