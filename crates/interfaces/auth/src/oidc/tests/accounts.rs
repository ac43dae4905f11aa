//! Tests of the mapping from claims to accounts, and of the middleware's responses.

use skald_http::tenant::TENANT_HEADER;

use super::*;

#[tokio::test]
async fn finds_groups_in_claims_of_common_shapes() {
    let service_account = "system:serviceaccount:a:agent";
    let kubernetes = json!({"sub": service_account, "aud": ["skald"], "kubernetes.io": {"namespace": "a"}});
    for (path, claims, expected) in [
        ("groups", json!({"groups": ["a", 1, ["c"], "b"]}), &["a", "b"][..]),
        ("groups", json!({"groups": "a, b"}), &["a, b"]),
        ("groups", json!({"groups": {"a": true}}), &[]),
        ("roles", json!({"roles": ["a"]}), &["a"]),
        ("realm_access.roles", json!({"realm_access": {"roles": ["a"]}}), &["a"]),
        ("realm_access.roles", json!({"realm_access": "a"}), &[]),
        ("resource_access.my.app.roles", json!({"resource_access": {"my.app": {"roles": ["a"]}}}), &["a"]),
        ("https://example.com/groups", json!({"https://example.com/groups": ["a"]}), &["a"]),
        ("kubernetes.io.namespace", kubernetes.clone(), &["a"]),
        ("sub", kubernetes, &[service_account]),
        ("", json!({"": ["a"]}), &[]),
    ] {
        let fixture = Fixture::start(&json!({"groups_claim": path})).await;
        let identity = fixture.provider.verify(&fixture.token(&claims)).await.unwrap();
        assert_eq!(identity.groups, expected, "{path} {claims}");
    }
}

#[tokio::test]
async fn refuses_unverified_email_as_name() {
    let fixture = Fixture::start(&json!({"name_claim": "email"})).await;
    for (flag, expected) in [
        (json!(null), Ok("a@example.com".to_owned())),
        (json!(true), Ok("a@example.com".to_owned())),
        (json!(false), Err(TokenError::UnverifiedEmail)),
        (json!("false"), Err(TokenError::UnverifiedEmail)),
    ] {
        let token = fixture.token(&json!({"email": "a@example.com", "email_verified": flag}));
        assert_eq!(fixture.provider.verify(&token).await.map(|identity| identity.name.clone()), expected);
    }
}

#[tokio::test]
async fn changes_to_groups_apply_to_cached_token() {
    let fixture = Fixture::start(&json!({})).await;
    let token = fixture.token(&json!({"groups": ["team-a", "team-b"]}));
    assert_eq!(fixture.query(&token, &[]).await, (200, "a".to_owned()));
    assert_eq!(fixture.query(&token, &[(TENANT_HEADER, "b")]).await.0, 403);
    fixture.set_groups("{name: team-b, tenants: [b], permissions: [read]}");
    assert_eq!(fixture.query(&token, &[]).await, (200, "b".to_owned()));
    assert_eq!(fixture.query(&token, &[(TENANT_HEADER, "a")]).await.0, 403);
}

#[tokio::test]
async fn name_of_static_account_grants_nothing() {
    let fixture = Fixture::start(&json!({})).await;
    let token = fixture.token(&json!({"sub": "agent", "groups": ["agent", "*", "TEAM-A"]}));
    let (status, body) = fixture.query(&token, &[(TENANT_HEADER, "static")]).await;
    assert_eq!(status, 403);
    assert!(body.starts_with("account oidc:agent has no grants"), "{body}");
}

#[tokio::test]
async fn tenants_claim_yields_only_ordinary_tenants() {
    let fixture = Fixture::start(&json!({"tenants_claim": "tenants"})).await;
    let token = fixture.token(&json!({"groups": null, "tenants": ["*", "_audit", "c|d", "..", "", "b"]}));
    assert_eq!(fixture.query(&token, &[]).await, (200, "b".to_owned()));
    for tenant in ["a", "c", "c|d", "_audit"] {
        assert_eq!(fixture.query(&token, &[(TENANT_HEADER, tenant)]).await.0, 403, "{tenant}");
    }
}

#[tokio::test]
async fn bad_token_gets_401_with_reason() {
    let fixture = Fixture::start(&json!({})).await;
    let token = fixture.token(&json!({"exp": NOW - 60}));
    assert_eq!(fixture.query(&token, &[]).await, (401, "invalid token: the token has expired".to_owned()));
    let response = fixture.send(&token, &[]).await;
    assert_eq!(
        response.headers().get_all("www-authenticate").iter().collect::<Vec<_>>(),
        [r#"Bearer realm="skald", error="invalid_token", error_description="the token has expired""#]
    );
    assert_eq!(fixture.provider.metrics.rejected.with_label_values(&["expired"]).get(), 2);
}

#[tokio::test]
async fn uses_forwarded_id_token_unless_access_token_has_grants() {
    let fixture =
        Fixture::start(&json!({"audiences": ["skald", "grafana"], "tenants_claim": "tenants"})).await;
    let id = fixture.token(&json!({"aud": "grafana", "groups": null, "tenants": "b"}));
    let [valid, foreign, without_grants, expired] =
        [json!({}), json!({"aud": "graph"}), json!({"groups": null}), json!({"exp": 1})]
            .map(|c| fixture.token(&c));
    for (access_token, id_token, expected) in [
        ("opaque", id.as_str(), (200, "b")),
        (&foreign, &id, (200, "b")),
        (&without_grants, &id, (200, "b")),
        (&valid, &id, (200, "a")),
        (&valid, &expired, (200, "a")),
        (STATIC_TOKEN, &id, (200, "static")),
        (&without_grants, &expired, (403, "no grants")),
        ("opaque", &expired, (401, "expired")),
        (&expired, "opaque", (401, "expired")),
        ("opaque", &foreign, (401, "audience")),
    ] {
        let (status, body) = fixture.query(access_token, &[(ID_TOKEN_HEADER, id_token)]).await;
        let matches = if status == 200 { body == expected.1 } else { body.contains(expected.1) };
        assert!(status == expected.0 && matches, "{status} {body}, expected {expected:?}");
    }
}
