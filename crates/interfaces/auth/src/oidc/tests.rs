//! Tests of token verification and of the settings, with a fake provider and a manual clock.

mod accounts;
mod fixture;
mod rotation;

use serde_json::{Value, json};

use self::fixture::{Fixture, NOW, STATIC_TOKEN, Signer, encode, merge};
use super::*;

#[tokio::test]
async fn checks_claims() {
    let fixture = Fixture::start(&json!({"client_id": "ui"})).await;
    let issuer = &fixture.provider.config.issuer;
    for (changes, expected) in [
        (json!({}), Ok(())),
        (json!({"aud": "ui"}), Ok(())),
        (json!({"aud": ["other", "skald"]}), Ok(())),
        (json!({"aud": "other"}), Err(TokenError::Audience)),
        (json!({"aud": "skald other"}), Err(TokenError::Audience)),
        (json!({"aud": []}), Err(TokenError::Audience)),
        (json!({"aud": null}), Err(TokenError::Audience)),
        (json!({"iss": "https://example.com"}), Err(TokenError::Issuer)),
        (json!({"iss": issuer.trim_end_matches('/')}), Err(TokenError::Issuer)),
        (json!({"iss": [issuer]}), Err(TokenError::Issuer)),
        (json!({"iss": null}), Err(TokenError::Issuer)),
        (json!({"exp": NOW - 29}), Ok(())),
        (json!({"exp": NOW as f64 + 0.5}), Ok(())),
        (json!({"exp": u64::MAX}), Ok(())),
        (json!({"exp": NOW - 30}), Err(TokenError::Expired)),
        (json!({"exp": 0}), Err(TokenError::Expired)),
        (json!({"exp": null}), Err(TokenError::NoExpiry)),
        (json!({"exp": "never"}), Err(TokenError::Malformed)),
        (json!({"nbf": NOW + 30}), Ok(())),
        (json!({"nbf": NOW + 31}), Err(TokenError::NotYetValid)),
        (json!({"nbf": u64::MAX}), Err(TokenError::NotYetValid)),
        (json!({"sub": null}), Err(TokenError::NoName)),
        (json!({"sub": ""}), Err(TokenError::NoName)),
        (json!({"sub": "a\nlevel=error"}), Err(TokenError::NoName)),
        (json!({"sub": "a".repeat(256)}), Err(TokenError::NoName)),
        (
            json!({"events": {"http://schemas.openid.net/event/backchannel-logout": {}}}),
            Err(TokenError::Malformed),
        ),
        (json!({"padding": "a".repeat(32 << 10)}), Err(TokenError::TooLarge)),
    ] {
        assert_eq!(fixture.verify(&fixture.token(&changes)).await, expected, "{changes}");
    }
}

#[tokio::test]
async fn empty_audience_does_not_match_unset_client_id() {
    let fixture = Fixture::start(&json!({})).await;
    assert_eq!(fixture.verify(&fixture.token(&json!({"aud": ""}))).await, Err(TokenError::Audience));
}

#[tokio::test]
async fn checks_times_of_cached_token() {
    let fixture = Fixture::start(&json!({})).await;
    let token = fixture.token(&json!({"nbf": NOW + 100}));
    assert_eq!(fixture.verify(&token).await, Err(TokenError::NotYetValid));
    fixture.advance(100);
    let first = fixture.provider.verify(&token).await.unwrap();
    assert!(Arc::ptr_eq(&first, &fixture.provider.verify(&token).await.unwrap()));
    fixture.advance(530);
    assert_eq!(fixture.verify(&token).await, Err(TokenError::Expired));
}

#[tokio::test]
async fn accepts_asymmetric_algorithms_and_skips_unknown_keys() {
    let fixture = Fixture::start(&json!({})).await;
    let signers = ["RS256", "PS256", "ES256", "ES384", "EdDSA"].map(|name| Signer::new(name, name));
    let unknown = [
        json!({"kty": "AKP", "alg": "ML-DSA-44", "pub": "AA"}),
        json!({"kty": "EC", "crv": "secp256k1", "x": "AA", "y": "AA"}),
        json!({"kty": "RSA", "n": "!", "e": "!"}),
        json!(7),
    ];
    fixture.publish(&unknown.iter().chain(signers.iter().map(|signer| &signer.jwk)).collect::<Vec<_>>());
    let claims = fixture.claims(&json!({}));
    for signer in &signers {
        for header in [json!({}), json!({"kid": null}), json!({"typ": "at+jwt"})] {
            let token = signer.sign_with_header(&header, &claims);
            assert_eq!(fixture.verify(&token).await, Ok(()), "{} {header}", signer.header);
        }
    }
}

#[tokio::test]
async fn refuses_forged_tokens() {
    let fixture = Fixture::start(&json!({})).await;
    let claims = fixture.claims(&json!({}));
    let attacker = Signer::new("ES256", "first");
    let message = |alg: &str| {
        format!("{}.{}", encode(json!({"alg": alg, "kid": "first"}).to_string()), encode(claims.to_string()))
    };
    let hmac_key =
        aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, fixture.key.jwk.to_string().as_bytes());
    let hmac = encode(aws_lc_rs::hmac::sign(&hmac_key, message("HS256").as_bytes()));
    let valid = fixture.key.sign(&claims);
    assert_eq!(fixture.verify(&valid).await, Ok(()));
    let other = fixture.token(&json!({"sub": "eve"}));
    let other_signature = other.rsplit('.').next().unwrap();
    for (token, expected) in [
        (format!("{}.", message("none")), TokenError::Algorithm),
        (format!("{}.", message("NoNe")), TokenError::Algorithm),
        (format!("{}.{hmac}", message("HS256")), TokenError::Algorithm),
        (fixture.key.sign_with_header(&json!({"alg": "ES384"}), &claims), TokenError::Algorithm),
        (fixture.key.sign_with_header(&json!({"alg": "RS256"}), &claims), TokenError::Algorithm),
        (format!("{}.", message("ES256")), TokenError::Signature),
        (format!("{}.{}", message("ES256"), encode([0; 64])), TokenError::Signature),
        (format!("{}.{other_signature}", message("ES256")), TokenError::Signature),
        (attacker.sign(&claims), TokenError::Signature),
        (
            attacker.sign_with_header(&json!({"jwk": attacker.jwk, "kid": null}), &claims),
            TokenError::Signature,
        ),
        (
            attacker.sign_with_header(&json!({"jku": "https://a.invalid", "kid": "x"}), &claims),
            TokenError::UnknownKey,
        ),
        (fixture.key.sign_with_header(&json!({"crit": ["x"], "x": 1}), &claims), TokenError::Signature),
        (format!("{valid}.a.b"), TokenError::Malformed),
        (message("ES256"), TokenError::Malformed),
        ("..".to_owned(), TokenError::Malformed),
    ] {
        assert_eq!(fixture.verify(&token).await, Err(expected), "{token}");
    }
}

#[tokio::test]
async fn uses_key_only_for_its_purpose() {
    let fixture = Fixture::start(&json!({})).await;
    let signer = Signer::new("PS256", "rsa");
    let token = signer.sign(&fixture.claims(&json!({})));
    for (changes, expected) in [
        (json!({"use": "sig", "alg": "PS256", "key_ops": ["verify"]}), Ok(())),
        (json!({"use": "enc"}), Err(TokenError::UnknownKey)),
        (json!({"key_ops": ["encrypt"]}), Err(TokenError::UnknownKey)),
        (json!({"alg": "RSA-OAEP"}), Err(TokenError::UnknownKey)),
        (json!({"alg": "RS256"}), Err(TokenError::Algorithm)),
        (json!({"kty": "oct", "k": "c2VjcmV0"}), Err(TokenError::UnknownKey)),
    ] {
        fixture.publish(&[&fixture.key.jwk, &merge(signer.jwk.clone(), &changes)]);
        fixture.provider.refresh().await.unwrap();
        assert_eq!(fixture.verify(&token).await, expected, "{changes}");
    }
}

#[test]
fn validates_settings() {
    let validate = |changes: &Value| {
        let settings = merge(json!({"issuer": "https://id.example.com", "audiences": ["skald"]}), changes);
        serde_json::from_value::<OidcConfig>(settings).unwrap().validate()
    };
    for changes in [
        json!({"issuer": null, "audiences": null}),
        json!({"audiences": null, "client_id": "ui"}),
        json!({"issuer": "http://localhost:8080"}),
        json!({"issuer": "http://[::1]"}),
        json!({"issuer": "http://keycloak", "insecure_allow_http": true}),
    ] {
        assert!(validate(&changes).is_ok(), "{changes}");
    }
    for (changes, expected) in [
        (json!({"issuer": null}), "issuer is required"),
        (json!({"issuer": "id.example.com"}), "issuer is not a valid URL"),
        (json!({"issuer": "http://localhost.example.com"}), "issuer must use https"),
        (json!({"issuer": "https://me:hunter2@example.com"}), "issuer must not contain credentials"),
        (json!({"issuer": "https://example.com?key=hunter2"}), "issuer must not have a query"),
        (json!({"audiences": null}), "audiences or auth.oidc.client_id is required"),
        (json!({"audiences": [""]}), "audiences must not"),
        (json!({"client_secret": "hunter2", "client_secret_file": "f"}), "client_secret and"),
        (json!({"scopes": ["email"]}), "scopes must"),
        (json!({"keys_refresh_period": "0s"}), "keys_refresh_period must"),
        (json!({"tenant_permissions": ["read", "operate"]}), "tenant_permissions must"),
    ] {
        let error = validate(&changes).unwrap_err().to_string();
        assert!(error.starts_with(&format!("auth.oidc.{expected}")) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn reads_files_of_settings() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    let load = |setting: &str| {
        let settings = json!({"issuer": "https://id.example.com", "client_id": "ui", setting: file});
        Provider::new(&serde_json::from_value(settings).unwrap(), Arc::new(skald_runtime::SystemClock))
    };
    assert!(
        load("client_secret_file").err().unwrap().to_string().starts_with("auth.oidc.client_secret_file")
    );
    std::fs::write(&file, "hunter2\n").unwrap();
    assert_eq!(load("client_secret_file").unwrap().unwrap().client_secret(), Some(&Secret::new("hunter2")));
    assert!(load("ca_file").err().unwrap().to_string().contains("auth.oidc.ca_file"));
}
