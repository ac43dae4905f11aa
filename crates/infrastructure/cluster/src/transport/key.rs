//! The cluster's shared keys, which authenticate gossip packets and gRPC calls.

use std::path::Path;

use anyhow::{anyhow, bail};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;

use super::admission::RejectReason;

/// The length of an HMAC-SHA256 signature, in bytes.
const SIGNATURE_BYTES: usize = 32;
/// The minimum key length. An attacker can brute-force a short key offline from a captured packet.
const MIN_KEY_BYTES: usize = 16;
/// A token is the signature of this text. It is not a valid packet, so no captured packet reveals a token.
const TOKEN_MESSAGE: &[u8] = b"skald grpc token";

/// A key that is too short to be safe.
#[derive(Debug, thiserror::Error)]
#[error(
    "key on line {line_number} has {bytes} bytes, expected at least {MIN_KEY_BYTES} random bytes; \
     generate one with `openssl rand -hex 32`"
)]
pub struct ShortKeyError {
    line_number: usize,
    bytes: usize,
}

/// The cluster's shared keys. The first key signs and all keys verify, which allows a rolling key rotation.
/// Without keys, packets are unsigned.
#[derive(Debug, Default)]
pub(crate) struct Keys(Vec<hmac::Key>);

impl Keys {
    /// Loads a file with one key per line. An empty path yields no keys.
    pub(crate) fn load(file: &Path) -> anyhow::Result<Self> {
        if file.is_empty() {
            return Ok(Self::default());
        }

        let contents = std::fs::read_to_string(file)
            .map_err(|error| anyhow!("failed to read {}: {error}", file.display()))?;
        let keys = Self::parse(&contents).map_err(|error| anyhow!("{}: {error}", file.display()))?;
        if keys.0.is_empty() {
            bail!("{}: file contains no key", file.display());
        }
        Ok(keys)
    }

    pub(super) fn parse(contents: &str) -> Result<Self, ShortKeyError> {
        let mut keys = Vec::new();
        for (index, line) in contents.lines().map(str::trim).enumerate() {
            if line.is_empty() {
                continue;
            }
            if line.len() < MIN_KEY_BYTES {
                return Err(ShortKeyError { line_number: index + 1, bytes: line.len() });
            }
            keys.push(hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes()));
        }
        Ok(Self(keys))
    }

    /// Appends the signature to `packet`.
    pub(super) fn sign(&self, packet: &mut Vec<u8>) {
        if let Some(key) = self.0.first() {
            let signature = hmac::sign(key, packet);
            packet.extend_from_slice(signature.as_ref());
        }
    }

    /// Verifies the signature and returns the length of the packet without it.
    pub(super) fn verify(&self, packet: &[u8]) -> Result<usize, RejectReason> {
        if self.0.is_empty() {
            return Ok(packet.len());
        }

        let (payload, signature) =
            packet.split_last_chunk::<SIGNATURE_BYTES>().ok_or(RejectReason::NotSigned)?;
        let valid = self.0.iter().any(|key| hmac::verify(key, payload, signature).is_ok());
        if valid { Ok(payload.len()) } else { Err(RejectReason::NotSigned) }
    }
}

/// The bearer tokens of gRPC calls between members, one per key. A token does not reveal its key.
#[derive(Clone, Default)]
pub struct PeerTokens(Vec<String>);

impl PeerTokens {
    /// Derives the tokens from a file with one key per line. An empty path yields no tokens.
    ///
    /// # Errors
    /// Fails if the file is unreadable or empty, or if a key is too short.
    pub fn load(file: &Path) -> anyhow::Result<Self> {
        let keys = Keys::load(file)?;
        Ok(Self(keys.0.iter().map(derive_token).collect()))
    }

    /// Returns the token that this process sends.
    pub fn own(&self) -> Option<&str> {
        self.0.first().map(String::as_str)
    }

    /// Returns `true` if a call with `token` is allowed. Without keys, every call is.
    pub fn accepts(&self, token: Option<&[u8]>) -> bool {
        let token = token.unwrap_or_default();
        self.0.is_empty() || self.0.iter().any(|own| verify_slices_are_equal(own.as_bytes(), token).is_ok())
    }
}

fn derive_token(key: &hmac::Key) -> String {
    hex::encode(hmac::sign(key, TOKEN_MESSAGE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_key_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("gossip.key");
        let load = |contents: &str| {
            std::fs::write(&file, contents).unwrap();
            Keys::load(&file).map(|keys| keys.0.len()).map_err(|error| error.to_string())
        };
        assert_eq!(load("0123456789abcdef\n\n fedcba9876543210 \n"), Ok(2));
        assert!(
            load("0123456789abcdef\nshort").unwrap_err().contains("gossip.key: key on line 2 has 5 bytes")
        );
        assert!(load("\n").unwrap_err().contains("no key"));
        let error = Keys::load(&dir.path().join("missing")).unwrap_err().to_string();
        assert!(error.starts_with("failed to read ") && error.contains("missing: "), "{error}");
        assert_eq!(
            Keys::load(Path::new("")).map(|keys| keys.0.len()).map_err(|error| error.to_string()),
            Ok(0)
        );
    }
}
