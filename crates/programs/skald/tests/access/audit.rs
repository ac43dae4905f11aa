//! The audit log: storage, access to it, and the process log.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};

use super::{url, users_path};
use crate::support::{Server, assert_contains, expect_failure, now, poll_until};

const ACCOUNTS: [(&str, &str); 4] = [
    ("ann", "tenants: [a], permissions: [read, admin]"),
    ("root", "tenants: ['*'], permissions: [read, write, admin]"),
    ("auditor", "tenants: [_audit], permissions: [read]"),
    ("team-a", "tenants: [_audit], permissions: [read], selectors: ['{tenant=\"a\"}']"),
];
const ENABLED: &str = "--set=audit.enabled=true";
const AUDIT: [(&str, &str); 1] = [("X-Scope-OrgID", "_audit")];
const RULES: &str = "name: errors\nrules: [{record: r, expr: 'rate({app=\"x\"}[1m])'}]";

fn delete_url() -> String {
    url("/loki/api/v1/delete", &[("query", "{app=\"x\"}"), ("start", "1700000000")])
}

/// Returns the stored events that match `query`, as `account` sees them. Empty if the query fails.
fn events(server: &Server, account: &str, query: &str) -> Vec<Value> {
    let path = url("/api/v1/entries", &[("query", query), ("direction", "forward")]);
    let (status, body) = server.send_as(account, "GET", &path, &AUDIT, None);
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    body.lines().filter(|_| status == 200).map(|row| parse(parse(row)["line"].as_str().unwrap())).collect()
}

fn wait_for_event(server: &Server, query: &str) -> Value {
    let is_stored = || !events(server, "auditor", query).is_empty();
    poll_until(is_stored, || format!("an event for {query}\n{}", server.log()));
    events(server, "auditor", query).remove(0)
}

#[test]
fn stores_events_whatever_the_tenant_limits() {
    let limits = ["ingestion_rate_mb=0", "max_line_size=10B", "max_global_streams_per_user=1"];
    let limits = limits.map(|limit| format!("--set=limits_config.{limit}"));
    let arguments: Vec<_> = limits.iter().map(String::as_str).chain([ENABLED]).collect();
    let (_dir, server) = Server::with_accounts(&ACCOUNTS, &arguments);
    assert_eq!(server.send_as("ann", "POST", &delete_url(), &[], None).0, 204);
    assert_eq!(server.send_as("ann", "POST", "/loki/api/v1/rules/ns", &[], Some(RULES)).0, 202);
    assert_eq!(server.send_as("ann", "GET", "/loki/api/v1/labels", &[("X-Scope-OrgID", "b")], None).0, 403);

    let delete =
        wait_for_event(&server, r#"{tenant="a", action="delete"} | json | account="ann" | status < 300"#);
    assert_eq!((&delete["query"], &delete["client"]), (&"{app=\"x\"}".into(), &"127.0.0.1".into()));
    assert_contains(
        &server.get_as("ann", "/loki/api/v1/delete").1,
        &[delete["delete_request_id"].as_str().unwrap()],
    );
    let rules = wait_for_event(&server, r#"{action="set_rules"} | json | status < 300"#);
    assert_eq!((&rules["rule_namespace"], &rules["rule_group"]), (&"ns".into(), &"errors".into()));
    assert_eq!(rules["query"], RULES);
    assert_eq!(wait_for_event(&server, r#"{action="refused"}"#)["requested_tenant"], "b");
}

#[test]
fn logs_a_long_query_once_for_all_tenants() {
    let (_dir, mut server) =
        Server::with_accounts(&ACCOUNTS, &[ENABLED, "--set=querier.multi_tenant_queries_enabled=true"]);
    let query = format!("{{app=\"{}\"}}", "x".repeat(2000));
    let path = url("/loki/api/v1/query_range", &[("query", query.as_str())]);
    assert_eq!(server.send_as("root", "GET", &path, &[("X-Scope-OrgID", "a|second")], None).0, 200);
    server.wait_for_log(r#"\"tenant\":\"second\""#);
    let log = server.log();
    assert_eq!(log.lines().filter(|line| line.contains("action=query") && line.len() > 2000).count(), 1);
    assert_eq!(wait_for_event(&server, r#"{tenant="second"}"#)["query"], query.as_str());
}

#[test]
fn closes_metrics_that_reveal_hidden_streams_or_warns() {
    for (accounts, setting, status, warns) in [
        (&ACCOUNTS[..], "--set=auth.metrics_open=true", 200, true),
        (&ACCOUNTS[..], "--set=auth.metrics_open=auto", 401, false),
        (&ACCOUNTS[..3], "--set=auth.metrics_open=false", 401, false),
        (&ACCOUNTS[..3], "--set=lbac.enabled=true", 401, false),
        (&ACCOUNTS[..3], "--set=lbac.enabled=false", 401, false),
        (&ACCOUNTS[..3], "--set=auth.metrics_open=true", 200, false),
    ] {
        let (_dir, mut server) = Server::with_accounts(accounts, &[setting]);
        assert_eq!(server.send_as("root", "POST", "/flush", &[], None).0, 204);
        server.wait_for_log("action=operate");
        assert_eq!(server.log().contains("/metrics is open"), warns, "{setting}");
        assert_eq!(server.get("/metrics").0, status, "{setting}");
        assert_eq!(server.get_as("root", "/metrics").0, 200, "{setting}");
    }
}

#[test]
fn policies_from_a_gateway_close_metrics_without_authentication() {
    for (settings, status) in [
        (&["--set=lbac.enabled=true"][..], 403),
        (&["--set=lbac.enabled=true", "--set=auth.metrics_open=true"][..], 200),
        (&["--set=auth.metrics_open=false"][..], 200),
    ] {
        let (_dir, server) = Server::start_temp(settings);
        assert_eq!(server.get("/metrics").0, status, "{settings:?}");
    }
}

#[test]
fn team_reads_only_its_own_trail() {
    let (_dir, server) = Server::with_accounts(&ACCOUNTS, &[ENABLED]);
    for tenant in ["a", "b"] {
        assert_eq!(server.send_as("root", "POST", &delete_url(), &[("X-Scope-OrgID", tenant)], None).0, 204);
    }
    wait_for_event(&server, r#"{tenant="b"}"#);
    let visible = events(&server, "team-a", r#"{action=~".+"} |= `pending`"#);
    assert_eq!(visible.iter().map(|event| &event["tenant"]).collect::<Vec<_>>(), ["a"]);
    let read = wait_for_event(&server, r#"{tenant="_audit"} | json | account="team-a""#);
    assert_eq!(read["label_policy"], "_audit\t{tenant=\"a\"}");
    assert_eq!(server.send_as("root", "GET", "/loki/api/v1/labels", &AUDIT, None).0, 403);
}

#[test]
fn stores_the_last_events_before_a_shutdown_and_ignores_the_log_level() {
    let (dir, mut server) = Server::with_accounts(&ACCOUNTS, &[ENABLED]);
    assert_eq!(server.send_as("root", "POST", "/log_level?log_level=error", &[], None).0, 200);
    assert_eq!(server.get_as("ann", "/loki/api/v1/labels").0, 200);
    assert_contains(&server.wait_for_log("action=query"), &["account=ann"]);
    assert!(server.terminate().0.success());

    let file = format!("--set=auth.file={}", users_path(&dir).display());
    let start = || Server::start(&dir.path().join("data"), &[&file, ENABLED]);
    let server = start();
    assert_eq!(server.send_as("root", "POST", "/ingester/shutdown?terminate=false", &[], None).0, 204);
    server.kill();

    let events = events(&start(), "auditor", r#"{action=~"query|operate"}"#);
    let paths: Vec<_> = events.iter().map(|event| &event["path"]).collect();
    assert_eq!(paths, ["/log_level", "/log_level", "/loki/api/v1/labels", "/ingester/shutdown"]);
}

#[test]
fn names_accounts_in_the_process_log_when_disabled() {
    let (_dir, mut server) = Server::with_accounts(&ACCOUNTS, &[]);
    let start = now();
    for _ in 0..100 {
        assert_eq!(server.get_as("ann", "/config").0, 403);
    }
    let max_lines = 21 + ((now() - start) / 1_000_000_000) as usize;
    assert_eq!(server.send_as("ann", "POST", &delete_url(), &[], None).0, 204);
    assert_eq!(server.send_as("ann", "POST", "/loki/api/v1/rules/ns", &[], Some(RULES)).0, 202);
    assert_eq!(server.send_as("root", "POST", "/flush", &[], None).0, 204);
    for needle in ["delete request added", "action=set_rules", "action=refused"] {
        assert_contains(&server.wait_for_log(needle), &["account=ann"]);
    }
    assert_contains(&server.wait_for_log("action=operate"), &["account=root"]);
    assert!(server.log().matches("action=refused").count() <= max_lines);
    assert_eq!(events(&server, "auditor", r#"{action=~".+"}"#), [Value::Null; 0]);
}

#[test]
fn is_readable_but_not_writable_without_authentication() {
    let (dir, server) = Server::start_temp(&[ENABLED]);
    assert_eq!(server.tenant_request("_audit", "/insert/lines", Some("forged")).0, 403);
    assert_eq!(wait_for_event(&server, r#"{action="refused"}"#)["path"], "/insert/lines");
    let data = dir.path().to_str().unwrap();
    for tenant in ["--set=no_auth_tenant=_audit", "--set=no_auth_tenant=_Audit"] {
        assert_contains(&expect_failure(&["serve", "--data", data, tenant]), &["no_auth_tenant"]);
    }
}

/// Sends a request as a browser does, and returns the response with its headers. Follows no redirects.
fn browse(server: &Server, method: &str, path: &str, cookie: &str) -> String {
    let mut stream = TcpStream::connect(server.address()).unwrap();
    let headers = format!("Host: localhost\r\nConnection: close\r\nAccept: text/html\r\nCookie: {cookie}");
    stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn records_sign_in_and_sign_out_without_their_secrets() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let document = json!({
        "issuer": issuer, "jwks_uri": issuer, "authorization_endpoint": issuer, "token_endpoint": issuer,
        "keys": [{"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(key.public_key_raw())}],
    });
    // One document serves every endpoint. The ID token is the authorization code itself.
    let provider = axum::Router::new().fallback(move |form: String| {
        let mut document = document.clone();
        document["id_token"] = json!(form.split('&').find_map(|pair| pair.strip_prefix("code=")));
        std::future::ready(document.to_string())
    });
    runtime.spawn(async move { axum::serve(listener, provider).await });
    let setting = format!("--set=auth.oidc.issuer={issuer}");
    let (_dir, server) =
        Server::with_accounts(&ACCOUNTS, &[ENABLED, &setting, "--set=auth.oidc.client_id=ui"]);

    let login = browse(&server, "GET", "/auth/login", "");
    let after = |prefix: &str| login.split_once(prefix).unwrap().1.split(['&', ';']).next().unwrap();
    let expiry = now() / 1_000_000_000 + 3600;
    let claims = json!({"iss": issuer, "aud": "ui", "sub": "ada", "exp": expiry, "nonce": after("nonce=")});
    let message = [json!({"alg": "EdDSA"}), claims].map(|part| BASE64.encode(part.to_string())).join(".");
    let signature = BASE64.encode(key.sign(message.as_bytes()).unwrap());
    let callback = format!("/auth/callback?state={}&code={message}.{signature}", after("state="));
    let attempt = format!("skald_login_{}", after("skald_login_"));
    assert_contains(&browse(&server, "GET", &callback, ""), &["HTTP/1.1 400"]);
    assert_contains(&browse(&server, "GET", &callback, &attempt), &["HTTP/1.1 303"]);
    assert_contains(&browse(&server, "GET", "/config", "skald_session=forged"), &["HTTP/1.1 303"]);
    browse(&server, "POST", "/auth/logout", &format!("skald_session={message}.{signature}"));

    for query in [r#"{action="sign_out"}"#, r#"{action="sign_in"}"#] {
        assert_eq!(wait_for_event(&server, query)["account"], "oidc:ada");
    }
    let refusals = events(&server, "auditor", r#"{action="refused"} | json | reason != """#);
    assert_eq!(
        refusals.iter().map(|event| &event["path"]).collect::<Vec<_>>(),
        ["/auth/callback", "/config"]
    );
    assert!(!server.log().contains(&signature) && !server.log().contains(after("state=")));
}
