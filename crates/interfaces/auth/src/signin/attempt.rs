//! The secrets of one sign-in, between the redirect to the provider and the callback.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use sha2::{Digest as _, Sha256};

use crate::oidc::{Claims, strings};

pub(super) const COOKIE_PREFIX: &str = "login_";
/// Maximum length of the link to return to after signing in. A longer link is replaced by the start page.
const MAX_NEXT_BYTES: usize = 8192;

/// A sign-in in progress. Its state, nonce and code verifier are hashes of one secret, which only the
/// browser's cookie holds. The state and the nonce appear in URLs, but reveal nothing about the code verifier.
pub(super) struct Attempt {
    secret: [u8; 32],
    next: String,
}

impl Attempt {
    pub(super) fn new(next: &str) -> Self {
        let secret = crate::secrets::random_key();
        let next = if next.len() <= MAX_NEXT_BYTES { next } else { "/" };
        Self { secret, next: next.to_owned() }
    }

    /// Returns `None` unless `value` holds the attempt that has `state`.
    pub(super) fn from_cookie(value: &str, state: &str) -> Option<Self> {
        let bytes = BASE64.decode(value).ok()?;
        let (secret, next) = bytes.split_first_chunk()?;
        let attempt = Self { secret: *secret, next: String::from_utf8(next.to_vec()).ok()? };
        (attempt.state() == state).then_some(attempt)
    }

    pub(super) fn to_cookie(&self) -> String {
        BASE64.encode([self.secret.as_slice(), self.next.as_bytes()].concat())
    }

    /// Returns the path and query to return to. They are not validated.
    pub(super) fn next(&self) -> &str {
        &self.next
    }

    pub(super) fn state(&self) -> String {
        self.derive("state")
    }

    pub(super) fn nonce(&self) -> String {
        self.derive("nonce")
    }

    pub(super) fn code_verifier(&self) -> String {
        self.derive("code_verifier")
    }

    /// Returns `true` if the ID token with `claims` was issued for this attempt and client.
    pub(super) fn accepts(&self, claims: &Claims, client_id: &str) -> bool {
        let is_for_client = strings(claims.get("aud")).any(|audience| audience == client_id);
        is_for_client && claims.get("nonce").is_some_and(|nonce| nonce == self.nonce().as_str())
    }

    fn derive(&self, purpose: &str) -> String {
        BASE64.encode(Sha256::new().chain_update(purpose).chain_update(self.secret).finalize())
    }
}

/// Each attempt has its own cookie, so that several tabs can sign in at once.
pub(super) fn cookie_name(state: &str) -> String {
    format!("{COOKIE_PREFIX}{state:.8}")
}

/// The `S256` method of RFC 7636.
pub(super) fn code_challenge(verifier: &str) -> String {
    BASE64.encode(Sha256::digest(verifier))
}
