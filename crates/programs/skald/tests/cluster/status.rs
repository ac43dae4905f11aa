//! Any member says what is wrong with the whole cluster.

use serde_json::{Value, json};

use super::{Cluster, get_json, ring};
use crate::support::{Server, assert_contains, now, poll_for, poll_until, run};
use crate::webhook::Webhook;

/// Returns the exit code and the output of `skald status`.
fn status(server: &Server, flags: &[&str]) -> (Option<i32>, String) {
    let output = run(&[&["status", "--addr", server.address()], flags].concat());
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

/// Waits until the output begins with `start`, and returns the exit code.
fn wait_for_sentence(server: &Server, start: &str) -> Option<i32> {
    let probe = || Some(status(server, &[])).filter(|(_, text)| text.starts_with(start));
    poll_for(probe, || status(server, &[]).1).0
}

#[test]
fn names_a_killed_member_and_a_missing_role_until_they_are_repaired() {
    let cluster = Cluster::new();
    let gateway = cluster.start_with_factor("gateway", "distributor,ingester,query-frontend", 1);
    let querier = cluster.start_with_factor("reader", "querier", 1);
    assert_eq!(wait_for_sentence(&querier, "No compactor is running."), Some(1));

    let compactor = cluster.start_with_factor("merger", "compactor", 1);
    for server in [&gateway, &compactor] {
        assert_eq!(wait_for_sentence(server, "Skald is healthy, and 3 members answer."), Some(0));
    }

    querier.kill();
    assert_eq!(wait_for_sentence(&compactor, "The member reader (querier) is down"), Some(1));
    let series = "skald_health_finding{fault=\"member_down\",member=\"reader\"} 1";
    assert_contains(&gateway.get("/metrics").1, &[series, "skald_health_findings 1"]);

    let successor = cluster.start_with_factor("successor", "querier", 1);
    assert_eq!(wait_for_sentence(&compactor, "Skald is healthy"), Some(0));

    // A member that is forgotten through one member is forgotten for all.
    successor.kill();
    let forget = || gateway.post("/ring", "application/x-www-form-urlencoded", "forget=successor").0;
    poll_until(|| forget() == 200, || gateway.log());
    assert_eq!(wait_for_sentence(&compactor, "No querier is running."), Some(1));
}

#[test]
fn misses_stopped_ingesters_but_not_a_replaced_volume() {
    let cluster = Cluster::new();
    let gateway = cluster.start_with_factor("gateway", "distributor,query-frontend,querier,compactor", 3);
    let start = |name| {
        let ingester = cluster.start_with_factor(name, "ingester", 3);
        ingester.wait_for_status("/ready", 200);
        ingester
    };
    let [a, b, _c] = ["a", "b", "c"].map(start);

    a.kill();
    std::fs::remove_dir_all(cluster.data("a")).unwrap();
    let a = start("a");
    poll_until(|| ring(&gateway).keys().any(|name| name.starts_with("a.lost-")), || gateway.log());
    assert_eq!(wait_for_sentence(&gateway, "Skald is healthy, and 4 members answer."), Some(0));

    a.terminate();
    b.terminate();
    let sentence = "Too few ingesters are running: common.replication_factor is 3, but the cluster has only 1; stopped: a, b.";
    assert_eq!(wait_for_sentence(&gateway, sentence), Some(1));
}

#[test]
fn every_tenant_is_told_of_its_failed_run_by_one_of_two_rulers() {
    const TENANTS: usize = 8;
    let webhook = Webhook::start();
    let cluster = Cluster::new();
    let start = |name, target, port| {
        let settings = [
            "--set=auth_enabled=true",
            "--set=common.replication_factor=1",
            "--set=ruler.run_monitor_interval=100ms",
        ];
        Server::spawn(cluster.command(name, target, port).args(settings).arg(&webhook.flag))
    };
    let server = start("server", "distributor,ingester,querier,query-frontend,compactor", cluster.seed_port);
    let rulers = ["ruler-0", "ruler-1"].map(|name| start(name, "ruler", 0));
    for member in rulers.iter().chain([&server]) {
        assert_eq!(wait_for_sentence(member, "Skald is healthy, and 3 members answer."), Some(0));
        member.wait_for_status("/ready", 200);
    }

    for tenant in 0..TENANTS {
        let values = [[now().to_string(), format!("RuntimeError: bad batch of team {tenant}")]];
        let body = json!({"streams": [{"stream": {"job_id": "7"}, "values": values}]}).to_string();
        let headers = [("X-Scope-OrgID", &*format!("team-{tenant}"))];
        assert_eq!(server.post_with_headers("/loki/api/v1/push", &headers, &body).0, 204);
    }
    for tenant in 0..TENANTS {
        webhook.wait_for_text(&format!("bad batch of team {tenant}"));
    }
}

#[test]
fn rejections_of_all_distributors_are_shown_to_their_tenant_alone() {
    let cluster = Cluster::new();
    let start = |name, port| Server::spawn(cluster.command(name, "all", port).arg("--set=auth_enabled=true"));
    let members = [start("a", cluster.seed_port), start("b", 0)];
    let old =
        json!({"streams": [{"stream": {"app": "backfill"}, "values": [["1", "x"], ["2", "y"]]}]}).to_string();
    for member in &members {
        member.wait_for_status("/ready", 200);
        let count = || get_json(member, "/memberlist")["members"].as_array().unwrap().len();
        poll_until(|| count() == 2, || member.log());
    }
    for member in &members {
        let headers = [("X-Scope-OrgID", "late"), ("User-Agent", "shipper/1")];
        assert_eq!(member.post_with_headers("/loki/api/v1/push", &headers, &old).0, 400);
    }

    let list = |tenant| -> Value {
        serde_json::from_str(&members[0].tenant_request(tenant, "/api/v1/rejections", None).1).unwrap()
    };
    let rejection = &list("late")["rejections"][0];
    assert_eq!(
        json!([rejection["pushes"], rejection["lines"], rejection["sender"], rejection["setting"]]),
        json!([2, 4, "127.0.0.1, shipper/1", "limits_config.reject_old_samples_max_age"])
    );
    assert_eq!(list("other"), json!({"rejections": [], "unknown_distributors": 0}));

    let expected = ["Lines of tenant late are rejected", "Rejected in the last hour: 4 lines in 2 pushes"];
    assert_contains(&status(&members[1], &["--tenant=late"]).1, &expected);

    // The cluster has just formed, so it may have other findings for a moment.
    let for_other = || status(&members[1], &["--tenant=other"]);
    let is_healthy = || {
        let (code, text) = for_other();
        assert!(!text.to_lowercase().contains("rejected"), "{text}");
        code == Some(0)
    };
    poll_until(is_healthy, || for_other().1);
}

#[test]
fn names_an_invalid_file_until_it_is_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("overrides.yaml");
    std::fs::write(&path, "overrides: {}").unwrap();
    let file = format!("--set=runtime_config.file={}", path.display());
    let (_data, server) = Server::start_temp(&[&file, "--set=runtime_config.period=100ms"]);

    std::fs::write(&path, "overrides: {{{").unwrap();
    assert_eq!(wait_for_sentence(&server, "A changed file cannot be loaded"), Some(1));
    std::fs::write(&path, "overrides: {}").unwrap();
    assert_eq!(wait_for_sentence(&server, "Skald is healthy."), Some(0));
}

#[test]
fn names_a_rule_file_that_does_not_load_until_it_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("fake")).unwrap();
    std::fs::write(dir.path().join("fake/alerts.yaml"), "groups: [").unwrap();
    let directory = format!("--set=ruler_storage.local.directory={}", dir.path().display());
    let (_data, server) = Server::start_temp(&[&directory, "--set=ruler.poll_interval=100ms"]);

    let sentence = format!(
        "Rules of tenant fake cannot be loaded: error parsing {}/fake/alerts.yaml",
        dir.path().display()
    );
    assert_eq!(wait_for_sentence(&server, &sentence), Some(1));
    std::fs::remove_dir_all(dir.path().join("fake")).unwrap();
    assert_eq!(wait_for_sentence(&server, "Skald is healthy."), Some(0));
}

#[test]
fn names_a_failing_remote_write() {
    let (_other_data, without_endpoint) = Server::start_temp(&[]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("skald.yaml");
    let client = json!({"url": format!("http://{}/missing", without_endpoint.address()), "queue_config": {"batch_send_deadline": "10ms"}});
    let config = json!({"auth_enabled": false, "ruler": {"remote_write": {"enabled": true, "clients": {"main": client}}}});
    std::fs::write(&file, config.to_string()).unwrap();
    let (_data, server) = Server::start_temp(&["--config.file", file.to_str().unwrap()]);

    let group = json!({"name": "g", "interval": "1s", "rules": [{"record": "one", "expr": "vector(1)"}]});
    let causes =
        [(&server, "client main: /<secret>: server returned 404"), (&without_endpoint, "no endpoint")];
    for (server, cause) in causes {
        assert_eq!(server.post("/loki/api/v1/rules/test", "application/yaml", &group.to_string()).0, 202);
        let sentence = format!("Remote write of the recording rules of tenant fake fails: {cause}");
        assert_eq!(wait_for_sentence(server, &sentence), Some(1));
    }
}

#[test]
fn names_unauthorized_pushes_without_a_word_of_theirs() {
    let (_data, server) = Server::start_temp(&["--set=auth_enabled=true"]);
    let headers = [("Authorization", "Bearer canary"), ("User-Agent", "canary")];
    // Without a tenant, these get 401 too. Only a push counts.
    assert_eq!(server.get_with_headers("/loki/api/v1/labels", &headers).0, 401);
    for path in ["/loki/api/v1/push?canary", "/v1/logs", "/insert/lines"] {
        assert_eq!(server.post_with_headers(path, &headers, r#"{"streams": [], "canary": 1}"#).0, 401);
    }

    let (code, text) = status(&server, &[]);
    let sentence =
        "Pushes are refused as unauthorized (401 or 403): 3 so far; the last came from 127.0.0.1 and got 401";
    assert!(code == Some(1) && text.starts_with(sentence) && !text.contains("canary"), "{text}");
    let (code, text) = status(&server, &["--tenant=team"]);
    assert!(code == Some(1) && !text.contains("127.0.0.1"), "{text}");
}

#[test]
fn names_a_failing_rule() {
    let (_data, server) = Server::start_temp(&[]);
    server.push(&[(now() - 1_000_000_000, "size=large")]);
    let expr = r#"sum_over_time({app="test"} | logfmt | unwrap size [1h]) > 0"#;
    let group = json!({"name": "sizes", "interval": "1s", "rules": [{"alert": "Large", "expr": expr}]});
    assert_eq!(server.post("/loki/api/v1/rules/test", "application/yaml", &group.to_string()).0, 202);

    assert_eq!(
        wait_for_sentence(&server, "A rule of tenant fake cannot be evaluated: group sizes."),
        Some(1)
    );
}

#[test]
fn server_that_does_not_answer_is_not_healthy() {
    let output = run(&["status", "--addr=127.0.0.1:1", "-o", "json"]);
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["findings"], Value::Null);
}
