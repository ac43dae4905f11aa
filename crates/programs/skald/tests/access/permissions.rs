//! The permissions of tenants and of operators.

use serde_json::json;

use super::{token, url};
use crate::support::{Server, assert_contains, run};

#[test]
fn tenant_admin_controls_only_its_tenant() {
    let accounts = [
        ("admin-a", "tenants: [a], permissions: [read, write, admin]"),
        ("admin-b", "tenants: [b], permissions: [read, write, admin]"),
        ("operator", "permissions: [operate]"),
    ];
    let (_dir, server) = Server::with_accounts(&accounts, &[]);
    server.push_as("admin-b", &json!({ "app": "payroll" }), "salary");
    let export = url("/api/v1/entries", &[("query", "{app=\"payroll\"}")]);
    assert!(server.get_as("admin-b", &export).1.contains("salary"));
    assert_eq!(server.get_as("admin-a", &export), (200, String::new()));
    assert_eq!(server.get_as("operator", &export).0, 403);

    assert_eq!(server.send_as("admin-a", "POST", "/flush/tenant", &[], None).0, 204);
    assert_eq!(server.send_as("admin-a", "POST", "/flush/tenant", &[("X-Scope-OrgID", "b")], None).0, 403);
    assert_eq!(server.send_as("admin-a", "POST", "/ingester/shutdown", &[], None).0, 403);
    for path in ["/config", "/runtime_config", "/api/v1/active-queries/all", "/compactor/status"] {
        assert_eq!(server.get_as("admin-a", path).0, 403, "{path}");
        assert_eq!(server.get_as("operator", path).0, 200, "{path}");
    }
}

#[test]
fn backup_flushes_with_the_credentials_of_an_operator() {
    let (dir, server) =
        Server::with_accounts(&[("root", "tenants: [a], permissions: [write, operate]")], &[]);
    server.push_as("root", &json!({ "app": "a" }), "unflushed");
    let [data, to] = ["data", "backup"].map(|name| dir.path().join(name).display().to_string());
    let backup = |account: &str| {
        let output = run(&["backup", "--data", &data, "--to", &to, "--bearer-token", &token(account)]);
        String::from_utf8(output.stdout).unwrap()
    };
    assert_contains(&backup("nobody"), &["newest entries are not included", "401"]);
    assert_contains(&backup("root"), &["1 blocks, 1 rows", "is complete"]);
}
