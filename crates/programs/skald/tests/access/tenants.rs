//! What the users and the operator of several tenants see.

use serde_json::{Value, json};

use super::url;
use crate::support::{Server, now, poll_until};

const ACCOUNTS: [(&str, &str); 4] = [
    ("a", "tenants: [a], permissions: [read, write, admin]"),
    ("b", "tenants: [b], permissions: [read, write, admin]"),
    ("both", "tenants: [a, b], permissions: [read]"),
    ("operator", "permissions: [operate]"),
];
const RULES: &str = "name: g\ninterval: 1s\nrules: [{alert: OOMKilled, expr: 'count_over_time({app=~\".+\"} |= \"OOMKilled\" [5m])'}]";

fn get_both(server: &Server, endpoint: &str, parameters: &[(&str, &str)]) -> Value {
    let path = url(&format!("/loki/api/v1/{endpoint}"), parameters);
    let (status, body) = server.send_as("both", "GET", &path, &[("X-Scope-OrgID", "a|b")], None);
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

#[test]
fn discovery_has_tenants_and_numeric_labels_of_the_time_range() {
    let (_dir, server) =
        Server::with_accounts(&ACCOUNTS, &["--set=querier.multi_tenant_queries_enabled=true"]);
    let push = |account, rank| server.push_as(account, &json!({"app": "x", "rank": rank}), "line");
    push("a", "0");
    push("b", "1");
    let start = now().to_string();
    push("a", "2");
    let end = now().to_string();
    push("a", "0");
    assert_eq!(server.send_as("operator", "POST", "/flush", &[], None).0, 204);

    assert_eq!(
        get_both(&server, "label/rank/values", &[("start", &start), ("end", &end)])["data"],
        json!(["2"])
    );
    let series = get_both(&server, "series", &[("start", &start), ("end", &end)]);
    assert_eq!(series["data"].as_array().unwrap().len(), 1, "{series}");
    let detected = get_both(&server, "detected_labels", &[]);
    assert!(
        detected["detectedLabels"].as_array().unwrap().contains(&json!({"label": "rank", "cardinality": 3}))
    );

    for (query, target) in [(r#"{__tenant_id__=~".+"}"#, ""), (r#"{app="x"}"#, "__tenant_id__")] {
        let volumes = get_both(&server, "index/volume", &[("query", query), ("targetLabels", target)]);
        let groups: Value = volumes["data"]["result"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["metric"].clone())
            .collect();
        assert_eq!(groups, json!([{"__tenant_id__": "a"}, {"__tenant_id__": "b"}]));
    }
}

#[test]
fn operator_lists_all_rules_and_the_process_log_quotes_none() {
    let (_dir, server) = Server::with_accounts(&ACCOUNTS, &[]);
    for account in ["a", "b"] {
        assert_eq!(server.send_as(account, "POST", "/loki/api/v1/rules/ns", &[], Some(RULES)).0, 202);
    }
    let all: Value =
        skald_config::yaml::from_str(&server.get_as("operator", "/ruler/rule_groups").1).unwrap();
    assert_eq!([&all["a"]["ns"][0]["name"], &all["b"]["ns"][0]["name"]], ["g", "g"]);

    poll_until(
        || server.get_as("a", "/prometheus/api/v1/rules").1.contains(r#""health":"ok""#),
        || server.log(),
    );
    assert_eq!(
        server.get_as("a", &url("/loki/api/v1/query_range", &[("query", r#"{app="x"} |= "OOMKilled""#)])).0,
        200
    );
    let log = server.terminate().1;
    assert!(log.contains("query done") && !log.contains("OOMKilled"), "{log}");
}

#[test]
fn accepts_parallel_delete_requests() {
    let (_dir, server) = Server::with_accounts(&ACCOUNTS, &[]);
    std::thread::scope(|scope| {
        for user in 0..64 {
            let path = url(
                "/loki/api/v1/delete",
                &[("query", &format!("{{user=`{user}`}}")), ("start", "1700000000")],
            );
            let server = &server;
            scope.spawn(move || {
                assert_eq!(server.send_as("a", "POST", &path, &[], None), (204, String::new()));
            });
        }
    });
    assert_eq!(server.get_as("a", "/loki/api/v1/delete").1.matches("request_id").count(), 64);
}
