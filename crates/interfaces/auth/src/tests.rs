//! Tests of the authentication middleware, the password cache and the users file.

use axum::Router;
use axum::body::Body;
use axum::middleware::from_fn_with_state;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::{FutureExt as _, StreamExt as _};
use http_body_util::BodyExt as _;
use tower::ServiceExt as _;

use super::users::Users;
use super::*;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Returns a users file with one user and one token.
fn users_yaml() -> String {
    let password = hash_password("s3cret:with colon").unwrap();
    let token = hash_token(TOKEN).unwrap();
    format!(
        "users:\n\
         - {{name: grafana, password: '{password}', tenants: [a, b], permissions: [read]}}\n\
         tokens:\n\
         - {{name: agent, sha256: {token}, tenants: [a], permissions: [write]}}\n"
    )
}

/// Writes `yaml` to a temporary users file and loads it. The file exists until the directory is dropped.
fn load_auth(yaml: &str) -> (tempfile::TempDir, Arc<Auth>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.yaml");
    std::fs::write(&file, yaml).unwrap();
    let auth = Auth::load(&AuthConfig { file, ..AuthConfig::default() }).unwrap().unwrap();
    (dir, auth)
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

/// Sends a request and returns the status and body. An authorized request gets its tenant as the body.
async fn send(auth: &Arc<Auth>, access: Access, headers: &[(&str, &str)]) -> (u16, String) {
    let echo_tenant = |request: Request| async move {
        assert!(!request.headers().contains_key("authorization"), "credentials must be stripped");
        request.headers().get(TENANT_HEADER).map_or_default(|v| v.to_str().unwrap().to_owned())
    };
    let guard = AuthGuard { auth: Some(auth.clone()), config: Arc::default(), access };
    let router = Router::new().fallback(echo_tenant).layer(from_fn_with_state(guard, require_auth));
    let mut request = Request::builder();
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
    let status = response.status().as_u16();
    let has_challenge = response.headers().contains_key(header::WWW_AUTHENTICATE);
    assert_eq!(has_challenge, status == 401);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap().trim_end().to_owned())
}

#[tokio::test]
async fn enforces_permissions_and_tenants() {
    let (_dir, auth) = load_auth(&users_yaml());
    let token = format!("Bearer {TOKEN}");
    let user = basic("grafana", "s3cret:with colon");
    let unauthenticated = "authentication required";
    for (access, credentials, tenant, expected) in [
        (Access::Open, "", "", (200, "")),
        (Access::Metrics, "", "", (401, unauthenticated)),
        (Access::Metrics, &token, "", (403, "account agent has no permission to read metrics")),
        (Access::Read, "", "a", (401, unauthenticated)),
        (Access::Read, "Bearer nothing", "a", (401, unauthenticated)),
        (Access::Read, "Basic !!!", "a", (401, unauthenticated)),
        (Access::Read, &basic("grafana", "wrong"), "a", (401, unauthenticated)),
        (Access::Read, &basic("nobody", "s3cret:with colon"), "a", (401, unauthenticated)),
        // The tenant defaults to the account's sole tenant. Other tenants are rejected.
        (Access::Write, &token, "", (200, "a")),
        (Access::Write, &token, "a", (200, "a")),
        (
            Access::Write,
            &token,
            "b",
            (403, "account agent has no access to tenant \"b\": no permission to write there"),
        ),
        (Access::Read, &token, "", (403, "account agent has no permission to read")),
        (Access::Read, &user, "b", (200, "b")),
        (Access::Read, &user, "a|b", (200, "a|b")),
        (
            Access::Read,
            &user,
            "a|c",
            (403, "account grafana has no access to tenant \"c\": no permission to read there"),
        ),
        (Access::Read, &user, "", (200, "")),
        (Access::Write, &user, "a", (403, "account grafana has no permission to write")),
        (Access::Admin, &user, "a", (403, "account grafana has no permission to administer")),
        (Access::Authenticated, &user, "a", (200, "")),
        (Access::Authenticated, "", "a", (401, unauthenticated)),
    ] {
        let mut headers = vec![];
        if !credentials.is_empty() {
            headers.push(("authorization", credentials));
        }
        if !tenant.is_empty() {
            headers.push((TENANT_HEADER, tenant));
        }
        let (status, body) = send(&auth, access, &headers).await;
        assert_eq!((status, body.as_str()), expected, "{access:?} {credentials} {tenant}");
    }
}

#[tokio::test]
async fn reload_invalidates_cached_password() {
    let (_dir, auth) = load_auth(&users_yaml());
    let user = basic("grafana", "s3cret:with colon");
    let headers = [("authorization", user.as_str()), (TENANT_HEADER, "a")];
    for _ in 0..50 {
        assert_eq!(send(&auth, Access::Read, &headers).await.0, 200);
    }
    let updated = format!(
        "users: [{{name: grafana, password: '{}', tenants: ['*'], permissions: [read]}}]",
        hash_password("new").unwrap()
    );
    std::fs::write(&auth.config.file, updated).unwrap();
    // A change is applied once two consecutive polls have read it.
    assert!(auth.users.poll().unwrap().is_none() && auth.users.poll().unwrap().is_some());
    assert_eq!(send(&auth, Access::Read, &headers).await.0, 401);
    let user = basic("grafana", "new");
    let headers = [("authorization", user.as_str()), (TENANT_HEADER, "any")];
    assert_eq!(send(&auth, Access::Read, &headers).await, (200, "any".to_owned()));
}

#[tokio::test]
async fn metrics_token_reads_only_metrics() {
    let (dir, auth) = load_auth("{}");
    let metrics_token_file = dir.path().join("token");
    std::fs::write(&metrics_token_file, format!("{TOKEN}\n")).unwrap();
    let auth = Auth::load(&AuthConfig { metrics_token_file, ..auth.config.clone() }).unwrap().unwrap();

    let bearer = format!("Bearer {TOKEN}");
    for (access, status) in [(Access::Metrics, 200), (Access::Operate, 403), (Access::Read, 403)] {
        assert_eq!(send(&auth, access, &[("authorization", &bearer)]).await.0, status, "{access:?}");
    }
    assert_eq!(send(&auth, Access::Metrics, &[("authorization", "Bearer other")]).await.0, 401);
}

#[tokio::test]
async fn invalid_file_keeps_no_revoked_account() {
    let valid = users_yaml();
    let (_dir, auth) = load_auth(&valid);
    let user = basic("grafana", "s3cret:with colon");
    let bearer = format!("Bearer {TOKEN}");
    let without_token = valid.split("tokens:").next().unwrap();

    for (yaml, expected) in [
        (Some(format!("{without_token}tokens:\n- {{nme: ")), [200, 401]),
        (Some(valid.replace("[write]", "[wrte]")), [200, 503]),
        (None, [503, 503]),
        (Some(valid.clone()), [200, 200]),
    ] {
        match &yaml {
            Some(yaml) => std::fs::write(&auth.config.file, yaml).unwrap(),
            None => std::fs::remove_file(&auth.config.file).unwrap(),
        }
        // A change applies once two polls have read it.
        auth.users.poll().unwrap();
        assert_eq!(auth.users.poll().is_ok(), expected == [200, 200]);

        let mut statuses = Vec::new();
        for credentials in [&user, &bearer] {
            statuses.push(send(&auth, Access::Authenticated, &[("authorization", credentials)]).await.0);
        }
        assert_eq!(statuses, expected, "{yaml:?}");
    }
}

#[tokio::test]
async fn invalid_password_flood_does_not_starve_other_clients() {
    let (_dir, mut auth) = load_auth(&users_yaml());
    Arc::get_mut(&mut auth).unwrap().verifier.set_max_concurrency(1);
    let log_in = |host: u8, user: &str, password: String| {
        let value = HeaderValue::from_str(&basic(user, &password)).unwrap();
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value)]);
        let auth = auth.clone();
        let peer = PeerAddress([10, 0, 0, host].into());
        async move { auth.authenticate(&headers, Some(peer)).await.is_ok() }
    };
    // One address floods the verifier. A valid login from another must overtake most of its attempts.
    let mut attempts = futures::stream::FuturesUnordered::new();
    for i in 0..20 {
        attempts.push(log_in(1, "grafana", format!("wrong {i}")).boxed());
        attempts.push(log_in(1, &format!("nobody {i}"), "wrong".into()).boxed());
    }
    // Make sure that all invalid attempts are queued before the valid one.
    for _ in 0..attempts.len() {
        tokio::task::yield_now().await;
        assert_ne!(attempts.next().now_or_never(), Some(Some(true)));
    }
    let queued = attempts.len();
    attempts.push(log_in(2, "grafana", "s3cret:with colon".into()).boxed());
    let mut completed_first = 0;
    while attempts.next().await == Some(false) {
        completed_first += 1;
    }
    assert!(completed_first < queued / 2, "{completed_first} of {queued} invalid attempts completed first");
}

fn account_with(keys: &str) -> Arc<Account> {
    let yaml = format!("tokens: [{{name: n, sha256: '{}', {keys}}}]", hash_token(TOKEN).unwrap());
    Users::parse(&yaml).unwrap().by_token(TOKEN).unwrap()
}

#[test]
fn empty_list_allows_nothing() {
    for keys in [
        "tenants: ['*'], permissions: [read, admin], selectors: []",
        "grants: [{tenants: [a], permissions: [read, delete], selectors: []}]",
        "tenants: [], permissions: [read, admin]",
        "tenants: [a], permissions: []",
        "grants: []",
    ] {
        for permission in [Permission::Read, Permission::Rules, Permission::Delete, Permission::Operate] {
            assert!(!account_with(keys).has_permission(permission), "{keys}: {permission:?}");
        }
    }
}

#[test]
fn only_tenant_is_the_default() {
    for (keys, permission, expected) in [
        ("tenants: [a, _audit], permissions: [read]", Permission::Read, Some("a")),
        ("tenants: [_audit], permissions: [read]", Permission::Read, Some("_audit")),
        ("tenants: [a], permissions: [operate]", Permission::Admin, Some("a")),
        ("tenants: [a, b], permissions: [read]", Permission::Read, None),
        ("tenants: [a, '*'], permissions: [read]", Permission::Read, None),
    ] {
        let tenant = account_with(keys).sole_tenant(permission);
        assert_eq!(tenant.as_ref().map(TenantId::as_str), expected, "{keys}");
    }
}

#[test]
fn metric_reports_failed_reload() {
    let (_dir, auth) = load_auth("{}");
    for (yaml, expected) in [("users: 1", 0), ("users: []", 1)] {
        std::fs::write(&auth.config.file, yaml).unwrap();
        // A change applies once two polls have read it.
        auth.users.poll().unwrap();
        assert_eq!(auth.users.poll().is_ok(), expected == 1);
        assert_eq!(auth.users.source().last_reload_successful.get(), expected);
    }
}

#[test]
fn rejects_invalid_users_file() {
    let password = hash_password("x").unwrap();
    let token = hash_token(TOKEN).unwrap();
    for (yaml, fragment) in [
        (
            "users: [{name: a, password: plain, tenants: [t], permissions: [read]}]".to_owned(),
            "invalid password of a",
        ),
        (format!("users: [{{name: a, password: '{password}', permissions: [read]}}]"), "a has no tenants"),
        (format!("users: [{{name: a, password: '{password}', tenants: [a/b], permissions: [read]}}]"), "a/b"),
        (format!("users: [{{name: a, password: '{password}', tenants: [t], permissions: [fly]}}]"), "fly"),
        ("tokens: [{name: a, sha256: abc, tenants: [t], permissions: [read]}]".to_owned(), "sha256 of a"),
        (
            format!("tokens: [&x {{name: a, sha256: {token}, tenants: [t], permissions: [read]}}, *x]"),
            "duplicate account name a",
        ),
        (
            format!(
                "tokens: [{{name: a, sha256: {token}, permissions: [operate]}}, \
                 {{name: b, sha256: {token}, permissions: [operate]}}]"
            ),
            "tokens a and b have the same sha256",
        ),
        ("user: []".to_owned(), "user"),
        // A mistake in a restriction must not leave the account unrestricted.
        (
            "groups: [{name: g, tenants: [t], permissions: [read], selector: ['{a=\"b\"}']}]".to_owned(),
            "selector",
        ),
        (
            "groups: [{name: g, grants: [{tenants: [t], permissions: [read], labels: []}]}]".to_owned(),
            "labels",
        ),
        (
            "groups: [{name: g, tenants: [t], permissions: [read], selectors: ['{}']}]".to_owned(),
            "empty selector",
        ),
        (
            "groups: [{name: g, tenants: [t], permissions: [read], selectors: ['{a=\"b\"} |= \"c\"']}]"
                .to_owned(),
            "g has an invalid selector",
        ),
        (
            "groups: [{name: g, selectors: ['{a=\"b\"}'], grants: [{tenants: [t], permissions: [read]}]}]"
                .to_owned(),
            "g has both grants",
        ),
        (
            "groups:\n- name: g\n  tenants: [t]\n  permissions: [read]\n  selectors:\n".to_owned(),
            "has no value",
        ),
        ("groups: [&g {name: g, permissions: [operate]}, *g]".to_owned(), "duplicate group name g"),
        (format!("users: [{{name: a, sha256: {token}, permissions: [operate]}}]"), "must have a password"),
    ] {
        let error = Users::parse(&yaml).err().map_or_default(|error| error.to_string());
        assert!(error.contains(fragment), "{yaml}: {error}");
    }
    assert!(hash_token("short").unwrap_err().to_string().contains("32"));
    assert!(hash_token(&"ü".repeat(32)).unwrap_err().to_string().contains("ASCII"));
    assert!(hash_password("").is_err());
}

#[test]
fn file_is_optional_and_named_in_errors() {
    assert!(Auth::load(&AuthConfig::default()).unwrap().is_none());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("users.yaml");
    let load = || Auth::load(&AuthConfig { file: path.clone(), ..AuthConfig::default() });
    let error = || load().err().unwrap().to_string();
    assert!(error().contains("users.yaml: failed to read file"), "{}", error());
    std::fs::write(&path, "nonsense").unwrap();
    assert!(error().contains("users.yaml: line 1: invalid value"), "{}", error());
    std::fs::write(&path, users_yaml()).unwrap();
    assert_eq!(load().unwrap().unwrap().users.current().len(), 2);
}

#[test]
fn dummy_hash_is_well_formed() {
    let hash = secrets::PasswordHash::parse(credentials::DUMMY_HASH).unwrap();
    assert!(!hash.matches("") && !hash.matches("nobody"));
}
