//! Delete requests under label policies.

use serde_json::{Value, json};

use super::url;
use crate::support::{Server, now};

const DELETE: &str = "/loki/api/v1/delete";

fn start() -> (tempfile::TempDir, Server) {
    let accounts = [
        ("admin", "tenants: [t], permissions: [read, write, admin]"),
        ("alice", r#"tenants: [t], permissions: [delete], selectors: ['{team="a"}', '{team=~"c.*"}']"#),
        ("bob", r#"tenants: [t], permissions: [delete], selectors: ['{team="b"}']"#),
    ];
    Server::with_accounts(&accounts, &[])
}

fn delete(server: &Server, account: &str, query: &str) -> u16 {
    let start = (now() / 1_000_000_000 - 3600).to_string();
    server.send_as(account, "POST", &url(DELETE, &[("query", query), ("start", &start)]), &[], None).0
}

fn list(server: &Server, account: &str) -> Vec<Value> {
    serde_json::from_str(&server.get_as(account, DELETE).1).unwrap()
}

#[test]
fn deletes_only_from_streams_within_policy() {
    let (_dir, server) = start();
    for team in ["a", "b", "c"] {
        for line in ["secret", "other"] {
            server.push_as("admin", &json!({ "app": "x", "team": team }), &format!("{line}-of-{team}"));
        }
    }
    assert_eq!(delete(&server, "alice", r#"{team="b"}"#), 403);
    assert_eq!(delete(&server, "alice", r#"{app="x"} |= "secret""#), 204);
    let (_, body) = server.get_as("admin", &url("/loki/api/v1/query_range", &[("query", r#"{app="x"}"#)]));
    let lines = ["secret-of-a", "secret-of-b", "secret-of-c", "other-of-a", "other-of-b", "other-of-c"];
    assert_eq!(lines.map(|line| body.contains(line)), [false, true, false, true, true, true], "{body}");
}

#[test]
fn lists_and_cancels_only_requests_within_policy() {
    let (_dir, server) = start();
    for account in ["admin", "bob"] {
        assert_eq!(delete(&server, account, r#"{app="x"} |= "secret""#), 204);
    }
    assert!(list(&server, "alice").is_empty());
    let all = list(&server, "admin");
    let own = list(&server, "bob");
    assert_eq!((all.len(), own.len()), (2, 1));
    assert_eq!(own[0]["query"], r#"{app="x", team="b"} |= "secret""#);

    let cancel = |account: &str, id: &Value| {
        let path = url(DELETE, &[("request_id", id.as_str().unwrap()), ("force", "true")]);
        server.send_as(account, "DELETE", &path, &[], None)
    };
    let unknown = cancel("admin", &json!("unknown"));
    assert_eq!(unknown.0, 404);
    assert_eq!(cancel("bob", &all[0]["request_id"]), unknown);
    assert_eq!(cancel("alice", &own[0]["request_id"]), unknown);
    assert_eq!(cancel("bob", &own[0]["request_id"]).0, 204);
    assert_eq!(list(&server, "admin").len(), 1);
}
