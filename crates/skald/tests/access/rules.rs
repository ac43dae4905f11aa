//! Rules and alerts under label policies.

use serde_json::json;

use crate::support::{Server, poll_until, url_encode};

const NAMESPACE: &str = "/loki/api/v1/rules/shared";
const ALERTS: &str = "/prometheus/api/v1/alerts";

const ACCOUNTS: [(&str, &str); 4] = [
    ("admin", "tenants: [t], permissions: [read, write, admin]"),
    ("alice", r#"tenants: [t], permissions: [read, rules], selectors: ['{team="a"}']"#),
    ("bob", r#"tenants: [t], permissions: [read, rules], selectors: ['{team="b"}']"#),
    (
        "carol",
        r#"grants: [{tenants: [t], permissions: [rules]}, {tenants: [t], permissions: [read], selectors: ['{team="a"}']}]"#,
    ),
];

fn start(arguments: &[&str]) -> (tempfile::TempDir, Server) {
    let (dir, server) = Server::with_accounts(&ACCOUNTS, arguments);
    for team in ["a", "b"] {
        server.push_as(
            "admin",
            &json!({ "app": format!("app-of-{team}"), "team": team }),
            &format!("line-of-{team}"),
        );
    }
    (dir, server)
}

/// Stores a group that tries to read every stream through its query, its sample lines and a template.
fn set_group(server: &Server, account: &str, name: &str, headers: &[(&str, &str)]) -> u16 {
    let template = r#"{{ range query "count_over_time({app=~\".+\"}[1h])" }}{{ .Labels.app }} {{ end }}"#;
    let annotations = json!({ "lines": "{{ samples 10 }}", "apps": template });
    let rule = json!({ "alert": name, "expr": r#"sum(count_over_time({app=~".+"}[1h]))"#, "annotations": annotations });
    let group = json!({ "name": name, "interval": "200ms", "policy": "", "rules": [rule] });
    server.send_as(account, "POST", NAMESPACE, headers, Some(&group.to_string())).0
}

/// Returns the alerts that `account` sees, once there are `count` of them.
fn wait_for_alerts(server: &Server, account: &str, count: usize) -> String {
    let alerts = || server.get_as(account, ALERTS).1;
    poll_until(|| alerts().matches("activeAt").count() == count, alerts);
    alerts()
}

#[test]
fn group_reads_only_what_its_author_may_read() {
    let (dir, server) = start(&["--set=lbac.enabled=true"]);
    let header = format!("t:{}", url_encode(r#"{team="a"}"#));
    assert_eq!(set_group(&server, "alice", "ByGrant", &[]), 202);
    assert_eq!(set_group(&server, "carol", "ByReadGrant", &[]), 202);
    assert_eq!(set_group(&server, "admin", "ByHeader", &[("X-Prom-Label-Policy", &header)]), 202);
    let check = |server: &Server| {
        let alerts = wait_for_alerts(server, "admin", 3);
        assert!(
            alerts.contains("line-of-a") && alerts.contains("app-of-a") && !alerts.contains("-of-b"),
            "{alerts}"
        );
        assert_eq!(alerts.matches(r#""value":"1e+00""#).count(), 3, "{alerts}");
    };
    check(&server);

    // The policy is stored with the group, so it holds even if the account is gone.
    server.terminate();
    std::fs::write(super::users_path(&dir), super::users_yaml(&ACCOUNTS[..1])).unwrap();
    let file = format!("--set=auth.file={}", super::users_path(&dir).display());
    let server = Server::start(&dir.path().join("data"), &[&file]);
    server.push_as("admin", &json!({ "app": "app-of-b", "team": "b" }), "new-line-of-b");
    server.push_as("admin", &json!({ "app": "app-of-a", "team": "a" }), "new-line-of-a");
    let alerts = || server.get_as("admin", ALERTS).1;
    poll_until(|| alerts().matches("new-line-of-a").count() == 3, alerts);
    assert!(!alerts().contains("-of-b"), "{}", alerts());
}

#[test]
fn every_route_hides_groups_outside_policy() {
    let (_dir, server) = start(&[]);
    for (account, name) in [("alice", "OfAlice"), ("bob", "OfBob"), ("admin", "OfAdmin")] {
        assert_eq!(set_group(&server, account, name, &[]), 202);
    }
    wait_for_alerts(&server, "admin", 3);
    let lists = [
        "/loki/api/v1/rules",
        NAMESPACE,
        "/api/prom/rules",
        "/api/prom/rules/shared",
        "/prometheus/api/v1/rules",
        ALERTS,
    ];
    for path in lists {
        let (_, body) = server.get_as("alice", path);
        assert!(body.contains("OfAlice"), "{path}: {body}");
        assert!(["OfBob", "OfAdmin", "-of-b"].iter().all(|hidden| !body.contains(hidden)), "{path}: {body}");
    }
    for name in ["OfBob", "OfAdmin"] {
        for method in ["GET", "DELETE"] {
            assert_eq!(server.send_as("alice", method, &format!("{NAMESPACE}/{name}"), &[], None).0, 404);
        }
        assert_eq!(set_group(&server, "alice", name, &[]), 403);
    }
    assert_eq!(server.send_as("alice", "DELETE", NAMESPACE, &[], None).0, 202);
    let (_, remaining) = server.get_as("admin", NAMESPACE);
    assert!(
        !remaining.contains("OfAlice") && remaining.contains("OfBob") && remaining.contains("OfAdmin"),
        "{remaining}"
    );
}
