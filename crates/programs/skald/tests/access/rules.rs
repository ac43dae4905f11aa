//! Rules and alerts under label policies.

use serde_json::json;

use crate::support::{Server, assert_contains, poll_until, replace_file, url_encode};
use crate::webhook::Webhook;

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

    // The policy is stored with the group, so it holds even if the account may then read more.
    server.terminate();
    let widened = ACCOUNTS.map(|(name, _)| (name, ACCOUNTS[0].1));
    std::fs::write(super::users_path(&dir), super::users_yaml(&widened)).unwrap();
    let file = format!("--set=auth.file={}", super::users_path(&dir).display());
    let server = Server::start(&dir.path().join("data"), &[&file]);
    server.push_as("admin", &json!({ "app": "app-of-b", "team": "b" }), "new-line-of-b");
    server.push_as("admin", &json!({ "app": "app-of-a", "team": "a" }), "new-line-of-a");
    let alerts = || server.get_as("admin", ALERTS).1;
    poll_until(|| alerts().matches("new-line-of-a").count() == 3, alerts);
    assert!(!alerts().contains("-of-b"), "{}", alerts());
}

#[test]
fn group_follows_its_owner_when_access_is_reduced_and_removed() {
    let webhook = Webhook::start();
    let (dir, server) = start(&["--set=auth.reload_period=50ms", &webhook.flag]);
    let grant_alice = |grant: &str| {
        replace_file(
            &super::users_path(&dir),
            &super::users_yaml(&[ACCOUNTS[0], ("alice", grant), ACCOUNTS[2]]),
        );
    };
    let sent = |account: &str| server.get_as(account, "/api/v1/notifications").1;

    grant_alice(r#"tenants: [t], permissions: [read, rules], selectors: ['{team="a"}', '{team="b"}']"#);
    poll_until(
        || server.get_as("alice", "/loki/api/v1/label/team/values").1.contains(r#""b""#),
        || server.log(),
    );
    assert_eq!(set_group(&server, "alice", "OfAlice", &[]), 202);
    assert_contains(&webhook.wait_for_alert("OfAlice").to_string(), &["line-of-a", "line-of-b"]);
    assert!(sent("alice").contains("value 2") && !sent("bob").contains("OfAlice"));

    grant_alice(ACCOUNTS[1].1);
    poll_until(|| sent("alice").contains("value 1"), || sent("admin"));
    assert!(!sent("admin").contains("value 2") && !wait_for_alerts(&server, "admin", 1).contains("-of-b"));

    grant_alice("tenants: [other], permissions: [read]");
    let rules = |account: &str| server.get_as(account, "/prometheus/api/v1/rules").1;
    poll_until(|| rules("admin").contains("may no longer read the tenant"), || rules("admin"));
    assert!(!rules("admin").contains("line-of") && !rules("bob").contains("OfAlice"));
}

#[test]
fn second_of_two_editors_is_refused() {
    let (_dir, server) = start(&[]);
    assert_eq!(set_group(&server, "alice", "G", &[("If-None-Match", "*")]), 202);
    assert_eq!(set_group(&server, "alice", "G", &[("If-None-Match", "*")]), 412);

    let bearer = format!("Bearer {}", super::token("alice"));
    let response = server.send("GET", &format!("{NAMESPACE}/G"), &[("Authorization", &bearer)], None);
    let seen = [("If-Match", response.headers["etag"].to_str().unwrap())];
    let edited = json!({"name": "G", "rules": [{"alert": "Edited", "expr": "vector(1)"}]}).to_string();
    assert_eq!(server.send_as("carol", "POST", NAMESPACE, &seen, Some(&edited)).0, 202);
    assert_eq!(set_group(&server, "alice", "G", &seen), 412);
    assert_eq!(server.send_as("alice", "DELETE", &format!("{NAMESPACE}/G"), &seen, None).0, 412);
    assert_contains(&server.get_as("alice", NAMESPACE).1, &["Edited"]);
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
