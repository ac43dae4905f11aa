//! Parsing of the `Authorization` header, and password verification.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, StatusCode, header};
use sha2::{Digest as _, Sha256};
use skald_cache::{Cache, Policy};
use skald_http::error::ApiError;
use skald_model::Error;
use skald_runtime::FairQueue;
use skald_runtime::http::PeerAddress;

use super::account::Account;
use super::secrets::PasswordHash;
use super::users::Users;

/// A valid password is evicted from the cache after this long without use.
const VALID_CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an invalid password is cached. Agents with an outdated password send it on every request.
const INVALID_CACHE_TTL: Duration = Duration::from_secs(60);
/// Capacity of each of the two password caches, in entries.
const MAX_CACHED_PASSWORDS: u64 = 10_000;
/// Maximum number of queued verifications per user and client address. Further requests get 429.
const MAX_QUEUED_VERIFICATIONS: usize = 1_000;
/// Verified in place of an unknown user's hash, so that response times do not reveal which users exist.
pub(super) const DUMMY_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$c2thbGQtbm9ib2R5$GD9pfBKRzXYDfgjBHtGNXCWSTnpWhlzmEV1G1sbQ7gs";

/// The credentials of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Credentials {
    /// `Authorization: Bearer …`
    Token(String),
    /// `Authorization: Basic …`
    Basic { user: String, password: String },
}

impl Credentials {
    /// Parses the `Authorization` header. Returns `None` if it is missing or malformed.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let authorization = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, value) = authorization.split_once(' ')?;
        let value = value.trim();

        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Self::Token(value.to_owned()));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }

        let decoded = String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok()?;
        let (user, password) = decoded.split_once(':')?;
        Some(Self::Basic { user: user.to_owned(), password: password.to_owned() })
    }
}

/// Verifies passwords with bounded concurrency and caches the results, because Argon2 is deliberately slow.
///
/// Verifications wait in a fair queue keyed by user and client address, so a flood of invalid passwords
/// delays only that user at that address.
pub(super) struct PasswordVerifier {
    valid: FingerprintCache,
    invalid: FingerprintCache,
    /// Random key mixed into the fingerprints, so that leaked fingerprints cannot be brute-forced.
    secret: [u8; 32],
    queue: FairQueue<QueueKey>,
    /// Maximum number of concurrent verifications.
    max_concurrency: usize,
}

/// Keyed by a hash of user name, password and stored hash, so changing a password invalidates its entries.
type FingerprintCache = Cache<[u8; 32], ()>;

/// Verifications with the same key wait behind each other.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct QueueKey {
    peer: Option<PeerAddress>,
    /// The claimed user name. All unknown names map to `None`, because their number is unbounded.
    user: Option<String>,
}

impl PasswordVerifier {
    pub(super) fn new() -> Self {
        let secret = crate::secrets::random_key();
        // Password verification may use at most half of the cores.
        let max_concurrency = skald_runtime::threads::cores().div_ceil(2);

        Self {
            valid: Cache::new(Policy::new(MAX_CACHED_PASSWORDS).time_to_idle(VALID_CACHE_IDLE_TIMEOUT)),
            invalid: Cache::new(Policy::new(MAX_CACHED_PASSWORDS).time_to_live(INVALID_CACHE_TTL)),
            secret,
            queue: FairQueue::new(MAX_QUEUED_VERIFICATIONS),
            max_concurrency,
        }
    }

    /// Makes a test independent of the number of cores.
    #[cfg(test)]
    pub(super) fn set_max_concurrency(&mut self, max_concurrency: usize) {
        self.max_concurrency = max_concurrency;
    }

    /// Returns the account of `user` if the password is valid. `peer` is the client's address.
    pub(super) async fn verify(
        &self,
        users: &Users,
        name: &str,
        password: String,
        peer: Option<PeerAddress>,
    ) -> Result<Option<Arc<Account>>, ApiError> {
        let user = users.by_name(name);
        let account = user.map(|user| user.account.clone());
        let hash = user.map_or_else(dummy_hash, |user| user.password.clone());

        let fingerprint = self.fingerprint(name, &password, &hash);
        if self.valid.get(&fingerprint).is_some() {
            return Ok(account);
        }
        if self.invalid.get(&fingerprint).is_some() {
            return Ok(None);
        }

        let queue_key = QueueKey { peer, user: user.map(|user| user.account.name().to_owned()) };
        let is_match = self.hash_and_compare(&queue_key, password, hash).await?;
        if is_match && account.is_some() {
            self.valid.insert(fingerprint, ());
            Ok(account)
        } else {
            self.invalid.insert(fingerprint, ());
            Ok(None)
        }
    }

    /// Waits in the queue, and then returns `true` if `password` matches `hash`.
    async fn hash_and_compare(
        &self,
        queue_key: &QueueKey,
        password: String,
        hash: PasswordHash,
    ) -> Result<bool, ApiError> {
        let permit = self.queue.acquire(queue_key, self.max_concurrency).await.map_err(|_| {
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too many pending password verifications")
        })?;

        // The blocking task owns the permit, so it is held until hashing ends, even on cancellation.
        let comparison = skald_runtime::blocking(move || {
            let _permit = permit;
            hash.matches(&password)
        });
        comparison.await.map_err(|_| Error::internal("failed to verify password; see the server log").into())
    }

    fn fingerprint(&self, user: &str, password: &str, hash: &PasswordHash) -> [u8; 32] {
        let mut hasher = Sha256::new();
        hasher.update(self.secret);
        for part in [user, password, hash.as_str()] {
            hasher.update((part.len() as u64).to_le_bytes());
            hasher.update(part.as_bytes());
        }
        hasher.finalize().into()
    }
}

fn dummy_hash() -> PasswordHash {
    PasswordHash::parse(DUMMY_HASH).expect("dummy hash should be valid")
}
