//! Authentication and authorization with passwords and bearer tokens.

use std::io::Write as _;
use std::process::Stdio;

use crate::support::{Server, assert_contains, expect_failure, now, replace_file, skald};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Returns the hash that `skald auth hash` prints for a secret.
fn hash_secret(arguments: &[&str], secret: &str) -> String {
    let mut command = skald(&[&["auth", "hash"], arguments].concat());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    writeln!(child.stdin.take().unwrap(), "{secret}").unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

fn push(server: &Server, headers: &[(&str, &str)]) -> u16 {
    let body =
        serde_json::json!({"streams": [{"stream": {"app": "a"}, "values": [[now().to_string(), "one"]]}]});
    server.post_with_headers("/loki/api/v1/push", headers, &body.to_string()).0
}

#[test]
fn enforces_and_reloads_auth_file() {
    let dir = tempfile::tempdir().unwrap();
    let users = dir.path().join("users.yaml");
    let token = hash_secret(&["--token"], TOKEN);
    let password = hash_secret(&[], "pass word");
    let agent = format!("tokens: [{{name: agent, {token}, tenants: [a], permissions: [write]}}]\n");
    let reader = format!("users: [{{name: reader, {password}, tenants: [a, b], permissions: [read]}}]\n");
    std::fs::write(&users, &agent).unwrap();
    let file = format!("auth.file={}", users.display());
    let mut server = Server::start(
        &dir.path().join("data"),
        &["--set", &file, "--set", "auth.reload_period=20ms", "--listen", "0.0.0.0:0"],
    );
    assert!(!server.log().contains("authentication is disabled"), "{}", server.log());

    let bearer = format!("Bearer {TOKEN}");
    let labels = "/loki/api/v1/labels";
    assert_eq!(push(&server, &[]), 401);
    assert_eq!(push(&server, &[("Authorization", &bearer), ("X-Scope-OrgID", "b")]), 403);
    assert_eq!(push(&server, &[("Authorization", &bearer)]), 204);
    assert_eq!(server.get_with_headers(labels, &[("Authorization", &bearer)]).0, 403);
    assert_eq!(server.get("/metrics").0, 401);
    assert_eq!(server.get("/config").0, 401);

    // reader:pass word
    let basic = [("Authorization", "Basic cmVhZGVyOnBhc3Mgd29yZA=="), ("X-Scope-OrgID", "a")];
    assert_eq!(server.get_with_headers(labels, &basic).0, 401);
    replace_file(&users, &format!("{agent}{reader}"));
    server.wait_for_log("reloaded changed files");
    let (status, body) = server.get_with_headers(labels, &basic);
    assert_eq!(status, 200, "{body}");
    assert!(body.contains("service_name"), "{body}");
    // Tenant `b` has no data.
    let other_tenant = [basic[0], ("X-Scope-OrgID", "b")];
    assert_eq!(
        server.get_with_headers(labels, &other_tenant),
        (200, "{\"status\":\"success\"}\n".to_owned())
    );

    replace_file(&users, &format!("{reader}tokens: nobody"));
    server.wait_for_log("failed to reload files");
    assert_eq!(server.get_with_headers(labels, &basic).0, 200, "an unchanged account must go on working");
    assert_eq!(push(&server, &[("Authorization", &bearer)]), 401, "a removed account must not");
}

#[test]
fn reports_invalid_auth_file_and_unauthenticated_listener() {
    let dir = tempfile::tempdir().unwrap();
    let users = dir.path().join("users.yaml");
    std::fs::write(&users, "tokens: [{name: a, sha256: x, tenants: [t], permissions: [read]}]").unwrap();
    let data = dir.path().join("data");
    let file = format!("auth.file={}", users.display());
    let data_dir = data.to_str().unwrap();
    let error = expect_failure(&["serve", "--listen", "127.0.0.1:0", "--data", data_dir, "--set", &file]);
    assert_contains(&error, &["auth.file", "users.yaml", "sha256 of a"]);
    let mut server = Server::start(&data, &["--listen", "0.0.0.0:0"]);
    let warning = server.wait_for_log("authentication is disabled");
    assert!(warning.contains("level=warn") && warning.contains("auth.file"), "{warning}");
}
