//! Tests of discovery, key rotation and outages.

use futures::FutureExt as _;
use futures::future::join_all;

use super::*;

#[tokio::test]
async fn new_key_is_accepted_at_once_and_removed_key_is_refused() {
    // The second provider reuses its key ID.
    for (id, expected) in [("second", TokenError::UnknownKey), ("first", TokenError::Signature)] {
        let fixture = Fixture::start(&json!({})).await;
        let old = fixture.token(&json!({}));
        let second = Signer::new("ES256", id);
        assert_eq!(fixture.verify(&old).await, Ok(()));
        fixture.publish(&[&second.jwk]);
        assert_eq!(fixture.verify(&second.sign(&fixture.claims(&json!({})))).await, Ok(()));
        assert_eq!(fixture.verify(&old).await, Err(expected));
    }
}

#[tokio::test]
async fn periodic_refresh_revokes_cached_token() {
    let fixture = Fixture::start(&json!({"keys_refresh_period": "1s"})).await;
    let token = fixture.token(&json!({}));
    assert_eq!(fixture.verify(&token).await, Ok(()));
    fixture.publish(&[]);
    let mut state = fixture.provider.state.subscribe();
    state.wait_for(|state| state.snapshot.as_ref().unwrap().keys.is_empty()).await.unwrap();
    assert_eq!(fixture.verify(&token).await, Err(TokenError::UnknownKey));
}

#[tokio::test]
async fn bad_tokens_cause_one_fetch_per_interval() {
    let fixture = Fixture::start(&json!({})).await;
    let claims = fixture.claims(&json!({}));
    let with_key_id = |id: u32| fixture.key.sign_with_header(&json!({"kid": id.to_string()}), &claims);
    let tokens: Vec<_> = (0..50).map(with_key_id).collect();
    for (seconds, expected_fetches) in [(0, 2), (4, 2), (1, 3), (-3600, 4)] {
        fixture.advance(seconds);
        let results = join_all(tokens.iter().map(|token| fixture.verify(token))).await;
        assert!(results.iter().all(|result| *result == Err(TokenError::UnknownKey)), "{results:?}");
        assert_eq!(fixture.served.lock().key_fetches, expected_fetches);
    }
}

#[tokio::test]
async fn only_tokens_with_unknown_keys_wait_for_provider() {
    let fixture = Fixture::start(&json!({})).await;
    let second = Signer::new("ES256", "second");
    fixture.publish(&[&fixture.key.jwk, &second.jwk]);
    let gate = fixture.gate.lock().await;
    let new = second.sign(&fixture.claims(&json!({})));
    // This request starts a refresh, and disconnects.
    assert_eq!(fixture.verify(&new).now_or_never(), None);
    assert_eq!(fixture.verify(&fixture.token(&json!({}))).now_or_never(), Some(Ok(())));
    let foreign = second.sign(&fixture.claims(&json!({"aud": "other"})));
    assert_eq!(fixture.verify(&foreign).now_or_never(), Some(Err(TokenError::Audience)));
    drop(gate);
    assert_eq!(fixture.verify(&new).await, Ok(()));
    assert_eq!(fixture.served.lock().key_fetches, 2);
}

#[tokio::test]
async fn keeps_keys_while_provider_fails() {
    type Fault = fn(&mut fixture::Served);
    let faults: [(Fault, &str); 7] = [
        (|served| served.is_down = true, "502"),
        (|served| served.redirects = true, "302"),
        (|served| served.key_set = "<html>".into(), "key set: invalid response"),
        (|served| served.key_set = "{}".into(), "key set: invalid response"),
        (|served| served.key_set += &" ".repeat(1 << 20), "larger than"),
        (|served| served.discovery["issuer"] = json!("https://example.com"), "auth.oidc.issuer is"),
        (|served| served.discovery["token_endpoint"] = json!("http://example.com"), "must use https"),
    ];
    for (fault, expected) in faults {
        let fixture = Fixture::start(&json!({})).await;
        let second = Signer::new("ES256", "second");
        fixture.publish(&[&second.jwk]);
        fault(&mut fixture.served.lock());
        let error = fixture.provider.refresh().await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(fixture.provider.metrics.refresh_failures.get(), 1);
        let new = second.sign(&fixture.claims(&json!({})));
        assert_eq!(fixture.verify(&new).await, Err(TokenError::UnknownKey));
        assert_eq!(fixture.verify(&fixture.token(&json!({}))).await, Ok(()));
    }
}

#[tokio::test]
async fn starts_while_provider_is_down() {
    let fixture = Fixture::new(&json!({})).await;
    fixture.served.lock().is_down = true;
    fixture.watch();
    let token = fixture.token(&json!({}));
    assert_eq!(fixture.query(&token, &[]).await.0, 503);
    assert_eq!(fixture.query("opaque", &[]).await.0, 401);
    assert_eq!(fixture.query(STATIC_TOKEN, &[]).await, (200, "static".to_owned()));
    fixture.served.lock().is_down = false;
    fixture.advance(5);
    assert_eq!(fixture.query(&token, &[]).await, (200, "a".to_owned()));
}
