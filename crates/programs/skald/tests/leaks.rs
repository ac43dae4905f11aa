//! With default settings, a credential that a sender has logged reaches no message, error text or metric. Errors also show a
//! tenant nothing of the store.

use serde_json::{Value, json};

use crate::support::{Server, now, poll_until, url_encode};
use crate::webhook::Webhook;

const SECOND: i64 = 1_000_000_000;
const PUSH: &str = "/loki/api/v1/push";
const JSON: &str = "application/json";
/// The secret part of the planted credentials. No eight characters of it may leak.
const SECRET: &str = "QwErTyUiOpAsDfGhJkLzXcVbNmPoIuYtRe";

/// Returns a made-up token, which is also a valid name of a label.
fn token() -> String {
    format!("hf_{SECRET}")
}

#[track_caller]
fn assert_no_secret(place: &str, text: &str) {
    for start in 0..=SECRET.len() - 8 {
        assert!(!text.contains(&SECRET[start..start + 8]), "{place} has the credential: {text}");
    }
}

fn stream(labels: &Value, time: i64, lines: &[&str]) -> Value {
    let values: Vec<_> =
        (time..).zip(lines).map(|(time, line)| json!([time.to_string(), line, {"env": token()}])).collect();
    json!({"stream": labels, "values": values})
}

fn body(streams: &[Value]) -> String {
    json!({ "streams": streams }).to_string()
}

/// Pushes a failed run with the credential in each label, line and string of its report. The exception is so long that every
/// excerpt cuts it, and has the credential wherever a cut can fall.
fn push_failed_run(server: &Server) {
    let token = token();
    let mut labels = json!({"app": "planted"});
    for name in ["job_id", "service_name", "namespace", "pod", "host", "filename", "user"] {
        labels[name] = format!("{name} {token}").into();
    }
    let error = format!("ConnectionError: {}", format!("postgres://ada:{SECRET}@db ").repeat(60));
    let frame = format!("  File \"{token}.py\", line 3, in {token}");
    let lines = stream(&labels, now() - 2 * SECOND, &["Traceback (most recent call last):", &frame, &error]);

    let mut report =
        json!({"state": "failed", "exit_code": 1, "links": {"MLflow": format!("https://ml/?token={token}")}});
    for name in
        ["id", "platform", "reason", "message", "name", "schedule", "owner", "account", "nodes", "down_nodes"]
    {
        report[name] = token.clone().into();
    }
    labels["stream"] = "run_state".into();
    let report = stream(&labels, now() - SECOND, &[&report.to_string()]);
    assert_eq!(server.post(PUSH, JSON, &body(&[lines, report])), (204, String::new()));
}

#[test]
fn no_message_has_a_credential() {
    let (channel, alertmanager) = (Webhook::start(), Webhook::start());
    let flag = format!("--set=ruler.alertmanager_url={}", alertmanager.url);
    let (_dir, server) =
        Server::start_temp(&["--set=ruler.run_monitor_interval=100ms", &channel.flag, &flag]);

    let annotations = json!({"summary": "{{ $labels.pod }}", "lines": "{{ samples 5 | printf \"%.120s\" }}"});
    let count = r#"count_over_time({app="planted", stream=""}[1h])"#;
    let rules = json!([
        {"alert": "Counted", "expr": count, "annotations": annotations},
        {"alert": "Followed", "expr": r#"{app="planted"} |= "ConnectionError""#, "annotations": {"skald_subscription": "all"}},
        {"alert": "Broken", "expr": r#"count_over_time({app="planted"} | json [1h])"#},
    ]);
    let group = json!({"name": "g", "interval": "1s", "rules": rules}).to_string();
    assert_eq!(server.post("/loki/api/v1/rules/n", "application/yaml", &group).0, 202);
    push_failed_run(&server);

    for receiver in [&channel, &alertmanager] {
        receiver.wait_for_text("Counted");
        receiver.wait_for_text("Followed");
    }
    channel.wait_for_text("has failed");
    let rules = || server.get_json("/prometheus/api/v1/rules?rule_name[]=Broken").to_string();
    poll_until(|| rules().contains("JSONParserErr"), rules);

    assert_no_secret("the error of a rule", &rules());
    assert_no_secret("a message", &channel.text());
    assert_no_secret("an alert", &alertmanager.text());
    for path in ["/metrics", "/api/v1/status"] {
        assert_no_secret(path, &server.get(path).1);
    }
    assert_no_secret("the log", &server.log());
}

/// Returns the path and the body of pushes that are rejected for different reasons.
fn invalid_pushes() -> Vec<(String, String)> {
    let token = token();
    let labels = json!({"app": token, &token: "a"});
    let many_labels: Value = (0..200).map(|index| (format!("l{index}"), token.clone())).collect();
    let report = json!({"id": "7", "state": token}).to_string();
    let loki = [
        body(&[stream(&labels, 1, &[&token])]),
        body(&[stream(&labels, now() + 86_400 * SECOND, &[&token])]),
        body(&[stream(&labels, now(), &[&token.repeat(100_000)])]),
        body(&[stream(&many_labels, now(), &["a"])]),
        body(&[stream(&json!({"app": format!("{token} ").repeat(1000)}), now(), &["a"])]),
        body(&[stream(&json!({"stream": "run_state"}), now(), &[&report])]),
        body(&[json!({"stream": labels, "values": [[token, token]]})]),
        body(&[json!({"stream": token, "values": token})]),
        body(&[json!({"labels": format!("{{app={token}"), "entries": [{"ts": token, "line": token}]})]),
        format!(r#"{{"streams": [{{"stream": {{"app": {token}"#),
    ];

    let attribute = json!({"key": "service.name", "value": {"stringValue": token}});
    let otlp = [json!({"timeUnixNano": "1"}), json!({"timeUnixNano": token})].map(|record| {
        json!({"resourceLogs": [{"resource": {"attributes": [attribute]}, "scopeLogs": [{"logRecords": [record]}]}]}).to_string()
    });

    let mut pushes = Vec::from_iter(loki.map(|body| (PUSH.to_owned(), body)));
    pushes.extend(otlp.map(|body| ("/otlp/v1/logs".to_owned(), body)));
    pushes.push((format!("/insert/lines?labels={}", url_encode(&format!("{{app={token}"))), "a".to_owned()));

    let old = json!({"@timestamp": 1, "app": token}).to_string();
    let cut = format!(r#"{{"app": "{token}"#);
    let bad_labels = format!("labels={}", url_encode(&format!("{{app={token}")));
    for (parameters, document) in [("label_fields=app", &old), ("", &cut), (&bad_labels, &old)] {
        for path in ["/insert/jsonline", "/logs/_doc", "/elasticsearch/logs/_create/1"] {
            pushes.push((format!("{path}?{parameters}"), document.clone()));
        }
        pushes.push((format!("/_bulk?{parameters}"), format!("{{\"create\":{{}}}}\n{document}\n")));
    }
    pushes.push((format!("/{token}/_doc"), old));
    pushes.push((format!("/_{token}"), "a".to_owned()));
    pushes.push((format!("/{token}"), "a".to_owned()));
    pushes
}

#[test]
fn no_error_text_or_metric_has_a_credential() {
    let (_dir, server) = Server::start_temp(&[]);
    let token = token();
    let agent = format!("{} {token}", "a".repeat(60));
    let check = |path: &str, headers: &[(&str, &str)], body: &str| {
        let response = server.send("POST", path, &[headers, &[("User-Agent", &agent)]].concat(), Some(body));
        let text = String::from_utf8_lossy(&response.body);
        let is_partial = text.contains("errorMessage") || text.contains(r#""errors":true"#);
        assert!(response.status >= 400 || is_partial, "{path} has accepted {body:.200}");
        assert_no_secret("a response", &text);
        assert_no_secret("the rejections", &server.get("/api/v1/rejections").1);
    };

    for (path, body) in invalid_pushes() {
        check(&path, &[("Content-Type", JSON)], &body);
        check(
            &path,
            &[("Content-Type", JSON), ("Accept", skald_model::push_report::PUSH_REPORT_MEDIA_TYPE)],
            &body,
        );
    }
    for header in ["Content-Type", "Content-Encoding"] {
        for path in [PUSH, "/_bulk"] {
            check(path, &[(header, &token)], "a");
        }
    }

    push_failed_run(&server);
    let query = url_encode(r#"count_over_time({app="planted"} | json [1h])"#);
    let (status, text) = server.get(&format!("/loki/api/v1/query?query={query}"));
    assert_eq!(status, 400);
    assert_no_secret("the error of a query", &text);

    for path in ["/metrics", "/api/v1/status"] {
        assert_no_secret(path, &server.get(path).1);
    }
    assert_no_secret("the log", &server.log());
}

#[test]
fn masks_of_the_tenant_cover_the_examples_of_rejected_pushes() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("skald.yaml");
    let rule = json!({"name": "mail", "query": r#"{app="web"}"#, "action": "mask", "regex": r"\w+@example"});
    std::fs::write(&file, json!({"limits_config": {"ingestion_rules": [rule]}}).to_string()).unwrap();
    let server = Server::start(&dir.path().join("data"), &["--config.file", file.to_str().unwrap()]);

    let push = body(&[stream(&json!({"user": "ada@example"}), 1, &["a"])]);
    assert_eq!(server.post(PUSH, JSON, &push).0, 400);
    for text in [server.get("/api/v1/rejections").1, server.get("/api/v1/status").1, server.log()] {
        assert!(text.contains("too old") && !text.contains("ada@"), "{text}");
    }
}

#[test]
fn error_of_the_store_is_shown_only_to_its_operator() {
    for (setting, is_shown) in [("--set=auth_enabled=false", true), ("--set=auth_enabled=true", false)] {
        let (dir, mut server) = Server::start_temp(&[setting]);
        let place = dir.path().join("tables/_skald/searches");
        std::fs::write(&place, "not a directory").unwrap();

        let (status, text, _) = server.tenant_request("a", "/api/v1/searches", None);
        let place = place.to_str().unwrap();
        assert_eq!((status, text.contains(place)), (503, is_shown), "{text}");
        if !is_shown {
            server.wait_for_log(place);
        }
    }
}
