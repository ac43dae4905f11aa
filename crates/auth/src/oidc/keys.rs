//! The provider's public keys (RFC 7517), and the verification of signatures.

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::token::{TokenError, UnverifiedToken};

/// Bounds the work for a token without a key ID, which any key may have signed.
const MAX_KEYS_PER_TOKEN: usize = 8;

/// A JSON Web Key Set. Its keys are parsed one by one, so that an unknown type does not invalidate the rest.
#[derive(Deserialize)]
pub(super) struct KeySetDocument {
    keys: Vec<Value>,
}

/// The keys that may sign tokens.
pub(super) struct KeySet(Vec<Key>);

struct Key {
    id: Option<String>,
    /// The algorithms that match the key's type, curve and `alg`.
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
}

impl KeySet {
    pub(super) fn new(document: &KeySetDocument) -> Self {
        Self(document.keys.iter().filter_map(Key::parse).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks that a key of this set signed `token`. Keys that the token itself offers, in the headers `jwk`,
    /// `jku`, `x5c` and `x5u`, are never used.
    pub(super) fn verify(&self, token: &UnverifiedToken<'_>) -> Result<(), TokenError> {
        // The library would check the claims against the system clock, so `token` checks them instead.
        let mut signature_only = Validation::new(token.algorithm);
        signature_only.required_spec_claims.clear();
        signature_only.validate_exp = false;
        signature_only.validate_aud = false;

        let named = || self.0.iter().filter(|key| token.key_id.is_none() || key.id == token.key_id);
        let suitable = || named().filter(|key| key.algorithms.contains(&token.algorithm));
        let has_signed =
            |key: &Key| jsonwebtoken::decode::<IgnoredAny>(token.text, &key.public, &signature_only).is_ok();
        if suitable().take(MAX_KEYS_PER_TOKEN).any(has_signed) {
            Ok(())
        } else if suitable().next().is_some() {
            Err(TokenError::Signature)
        } else if named().next().is_some() {
            Err(TokenError::Algorithm)
        } else {
            Err(TokenError::UnknownKey)
        }
    }
}

impl Key {
    /// Returns `None` unless `value` is a supported public key for signatures.
    fn parse(value: &Value) -> Option<Self> {
        let jwk = Jwk::deserialize(value).ok()?;
        let common = &jwk.common;
        if common.public_key_use.as_ref().is_some_and(|usage| *usage != PublicKeyUse::Signature)
            || common.key_operations.as_ref().is_some_and(|all| !all.contains(&KeyOperations::Verify))
        {
            return None;
        }
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => AlgorithmFamily::Rsa.algorithms().to_vec(),
            AlgorithmParameters::EllipticCurve(key) => match key.curve {
                EllipticCurve::P256 => vec![Algorithm::ES256],
                EllipticCurve::P384 => vec![Algorithm::ES384],
                _ => return None,
            },
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
                vec![Algorithm::EdDSA]
            }
            // This includes symmetric keys: anyone who can fetch the set could sign with them.
            _ => return None,
        };
        if let Some(only) = common.key_algorithm {
            let only = Algorithm::try_from(only).ok()?;
            algorithms.retain(|algorithm| *algorithm == only);
        }
        Some(Self { id: common.key_id.clone(), algorithms, public: DecodingKey::from_jwk(&jwk).ok()? })
    }
}
