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
        let mut candidates: Vec<&Key> = self.0.iter().collect();
        if token.key_id.is_some() {
            candidates.retain(|key| key.id == token.key_id);
        }
        if candidates.is_empty() {
            return Err(TokenError::UnknownKey);
        }

        candidates.retain(|key| key.algorithms.contains(&token.algorithm));
        if candidates.is_empty() {
            return Err(TokenError::Algorithm);
        }

        let is_signed = candidates.iter().take(MAX_KEYS_PER_TOKEN).any(|key| key.has_signed(token));
        if is_signed { Ok(()) } else { Err(TokenError::Signature) }
    }
}

impl Key {
    /// Returns `None` unless `value` is a supported public key for signatures.
    fn parse(value: &Value) -> Option<Self> {
        let jwk = Jwk::deserialize(value).ok()?;
        if !is_for_signatures(&jwk) {
            return None;
        }

        let mut algorithms = supported_algorithms(&jwk.algorithm)?.to_vec();
        if let Some(declared) = jwk.common.key_algorithm {
            let declared = Algorithm::try_from(declared).ok()?;
            algorithms.retain(|algorithm| *algorithm == declared);
        }

        let public = DecodingKey::from_jwk(&jwk).ok()?;
        Some(Self { id: jwk.common.key_id, algorithms, public })
    }

    fn has_signed(&self, token: &UnverifiedToken<'_>) -> bool {
        // The library would check the claims against the system clock, so `token` checks them instead.
        let mut signature_only = Validation::new(token.algorithm);
        signature_only.required_spec_claims.clear();
        signature_only.validate_exp = false;
        signature_only.validate_aud = false;

        jsonwebtoken::decode::<IgnoredAny>(token.text, &self.public, &signature_only).is_ok()
    }
}

/// Returns `false` if `use` or `key_ops` reserves the key for another purpose.
fn is_for_signatures(jwk: &Jwk) -> bool {
    let usage = jwk.common.public_key_use.as_ref();
    let operations = jwk.common.key_operations.as_ref();
    usage.is_none_or(|usage| *usage == PublicKeyUse::Signature)
        && operations.is_none_or(|operations| operations.contains(&KeyOperations::Verify))
}

/// Returns the algorithms that match a key's type and curve.
fn supported_algorithms(parameters: &AlgorithmParameters) -> Option<&'static [Algorithm]> {
    match parameters {
        AlgorithmParameters::RSA(_) => Some(AlgorithmFamily::Rsa.algorithms()),
        AlgorithmParameters::EllipticCurve(key) => match key.curve {
            EllipticCurve::P256 => Some(&[Algorithm::ES256]),
            EllipticCurve::P384 => Some(&[Algorithm::ES384]),
            _ => None,
        },
        AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
            Some(&[Algorithm::EdDSA])
        }
        // This includes symmetric keys: anyone who can fetch the set could sign with them.
        _ => None,
    }
}
