//! Password and token hashing.

use anyhow::bail;
use argon2::Argon2;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _, phc};
use sha2::{Digest as _, Sha256};

/// Minimum length of a token, in bytes. Tokens are stored under a fast hash, so they need high entropy.
pub const MIN_TOKEN_BYTES: usize = 32;

/// A salted Argon2id password hash (RFC 9106).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PasswordHash(String);

/// The SHA-256 hash of a token. Tokens are long and random, so they do not need a slow hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct TokenHash([u8; 32]);

impl PasswordHash {
    pub(super) fn parse(encoded: &str) -> anyhow::Result<Self> {
        let hash = phc::PasswordHash::new(encoded).map_err(anyhow::Error::msg)?;
        if hash.algorithm != argon2::ARGON2ID_IDENT {
            bail!("unsupported algorithm: expected argon2id, got {}", hash.algorithm);
        }
        Ok(Self(encoded.to_owned()))
    }

    /// Returns the hash in the PHC string format used by the users file.
    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` if `password` matches this hash. Blocks for tens of milliseconds.
    pub(super) fn matches(&self, password: &str) -> bool {
        Argon2::default().verify_password(password.as_bytes(), self.as_str()).is_ok()
    }
}

impl TokenHash {
    pub(super) fn from_token(token: &str) -> Self {
        Self(Sha256::digest(token.as_bytes()).into())
    }

    pub(super) fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// Parses a hash in hexadecimal.
    pub(super) fn parse(encoded: &str) -> Option<Self> {
        let mut hash = [0; 32];
        if encoded.len() != 2 * hash.len() || !encoded.is_ascii() {
            return None;
        }

        for (i, byte) in hash.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&encoded[2 * i..2 * i + 2], 16).ok()?;
        }
        Some(Self(hash))
    }
}

/// Hashes a password for the users file. Returns an Argon2id hash with a random salt, in PHC string format.
///
/// # Errors
/// Fails if the password is empty or cannot be hashed.
pub fn hash_password(password: &str) -> anyhow::Result<String> {
    if password.is_empty() {
        bail!("password is empty");
    }

    let hash = Argon2::default().hash_password(password.as_bytes()).map_err(anyhow::Error::msg)?;
    Ok(hash.to_string())
}

/// Hashes a token for the users file. Returns its SHA-256 hash in hexadecimal.
///
/// # Errors
/// Fails if the token is shorter than [`MIN_TOKEN_BYTES`], or has a character that a header cannot carry.
pub fn hash_token(token: &str) -> anyhow::Result<String> {
    if token.len() < MIN_TOKEN_BYTES {
        bail!(
            "token too short: expected at least {MIN_TOKEN_BYTES} random bytes, got {}; generate one with \
             `openssl rand -hex 32`",
            token.len()
        );
    }
    if token.contains(|c: char| !c.is_ascii() || c.is_ascii_control()) {
        bail!("invalid token: a header can carry only printable ASCII characters");
    }

    Ok(hex::encode(Sha256::digest(token)))
}

/// Returns a key from the operating system's source of randomness.
pub(crate) fn random_key() -> [u8; 32] {
    let mut key = [0; 32];
    getrandom::fill(&mut key).expect("the operating system has a source of randomness");
    key
}
