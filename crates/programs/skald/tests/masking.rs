//! Ingestion rules: what they mask or drop reaches no file, log or metric, whatever the protocol.

use serde_json::json;

use crate::support::{
    Server, assert_contains, files_containing, now, poll_until, replace_file, run, url_encode,
};

const JSON: &str = "application/json";

/// Returns a made-up Hugging Face token. It is built here, so that secret scanners do not report this file.
fn token() -> String {
    format!("hf_{}", "QwErTyUiOpAsDfGhJkLzXcVbNmPoIuYtRe")
}

fn all_entries(server: &Server) -> String {
    let (status, body) = server.get(&format!("/api/v1/entries?query={}", url_encode("{}")));
    assert_eq!(status, 200, "{body}");
    body.replace(r"\u003c", "<").replace(r"\u003e", ">")
}

#[test]
fn masks_lines_and_metadata_of_every_protocol_before_the_wal() {
    let (dir, server) = Server::start_temp(&["--set=limits_config.mask_credentials=true"]);
    let token = token();
    let time = now().to_string();
    let line = |protocol: &str| format!("{protocol} uses {token}");

    let loki =
        json!({"streams": [{"stream": {"app": "a"}, "values": [[time, line("loki"), {"env": token}]]}]});
    let attribute = json!({"key": "env", "value": {"stringValue": token}});
    let record =
        json!({"timeUnixNano": time, "body": {"stringValue": line("otlp")}, "attributes": [attribute]});
    let otlp = json!({"resourceLogs": [{"scopeLogs": [{"logRecords": [record]}]}]});
    let pushes = [
        ("/loki/api/v1/push", JSON, loki.to_string()),
        // A client repeats a push whose response it has missed.
        ("/loki/api/v1/push", JSON, loki.to_string()),
        ("/otlp/v1/logs", JSON, otlp.to_string()),
        ("/insert/lines", "text/plain", line("text")),
        ("/insert/jsonline", JSON, json!({"message": line("jsonline")}).to_string()),
        ("/_bulk", JSON, format!("{}\n{}\n", json!({"create": {"_id": token}}), json!({"m": line("bulk")}))),
    ];
    for (path, media_type, body) in pushes {
        let (status, text) = server.post(path, media_type, &body);
        assert!((200..300).contains(&status), "{path}: {text}");
    }

    let too_old = json!({"streams": [{"stream": {"app": "a"}, "values": [["1", line("rejected")]]}]});
    assert_eq!(server.post("/loki/api/v1/push", JSON, &too_old.to_string()).0, 400);

    let entries = all_entries(&server);
    assert_contains(&entries, &["loki uses <masked>", "otlp uses <masked>", "text uses <masked>"]);
    assert_contains(&entries, &["jsonline uses <masked>", "bulk uses <masked>"]);
    assert_eq!(entries.lines().count(), 5, "{entries}");

    let metrics = server.get("/metrics").1;
    assert_contains(&metrics, &["skald_ingestion_rule_entries_total{"]);
    for text in [entries, metrics, server.get("/api/v1/rejections").1, server.log()] {
        assert!(!text.contains(&token[3..]), "{text}");
    }
    assert!(!files_containing(dir.path(), "text uses").is_empty());
    assert_eq!(files_containing(dir.path(), &token[3..]), [""; 0]);
}

#[test]
fn previews_rules_and_reloads_them_with_the_limits() {
    let dir = tempfile::tempdir().unwrap();
    let overrides = dir.path().join("overrides.yaml");
    replace_file(&overrides, "overrides: {}");
    let file = format!("--set=runtime_config.file={}", overrides.display());
    let server = Server::start(&dir.path().join("data"), &[&file, "--set=runtime_config.period=100ms"]);
    server.push(&[(now(), "GET /health"), (now(), "card 4111")]);

    let rules = json!([
        {"name": "health", "query": r#"{app="test"} |= "/health""#, "action": "drop"},
        {"name": "cards", "query": "{}", "action": "mask", "regex": r"card (\d+)"},
    ]);
    let draft = dir.path().join("rules.yaml");
    replace_file(&draft, &json!({"ingestion_rules": rules}).to_string());
    let address = format!("--addr=http://{}", server.address());
    let preview = run(&["ingestion", "preview", draft.to_str().unwrap(), &address]);
    assert!(preview.status.success(), "{preview:?}");
    assert_contains(
        &String::from_utf8_lossy(&preview.stdout),
        &["health: would discard 1 of 1", "card <masked>"],
    );

    replace_file(&overrides, &json!({"overrides": {"fake": {"ingestion_rules": rules}}}).to_string());
    poll_until(|| server.get("/runtime_config").1.contains("cards"), || server.log());
    server.push(&[(now(), "GET /health"), (now(), "card 4222")]);
    assert_eq!(server.lines(), ["GET /health", "card 4111", "card <masked>"]);
}

#[test]
fn invalid_overrides_with_masks_reject_pushes_instead_of_storing_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let overrides = dir.path().join("overrides.yaml");
    replace_file(&overrides, "overrides: {fake: {ingestion_rate_mb: oops, mask_credentials: true}}");
    let file = format!("--set=runtime_config.file={}", overrides.display());
    let server = Server::start(&dir.path().join("data"), &[&file]);

    let push = json!({"streams": [{"stream": {"app": "a"}, "values": [[now().to_string(), token()]]}]});
    assert_eq!(server.post("/loki/api/v1/push", JSON, &push.to_string()).0, 503);
}

#[test]
fn preview_keeps_what_a_dropping_rule_cannot_evaluate() {
    let (dir, server) = Server::start_temp(&[]);
    server.push(&[(now(), r#"{"level": "debug"}"#), (now(), r#"{"level": "error"}"#), (now(), "no JSON")]);
    let rule =
        json!({"name": "noise", "query": r#"{app="test"} | json | level != "error""#, "action": "drop"});
    let draft = dir.path().join("rules.yaml");
    replace_file(&draft, &json!({"ingestion_rules": [rule]}).to_string());

    let address = format!("--addr=http://{}", server.address());
    let preview = run(&["ingestion", "preview", draft.to_str().unwrap(), &address]);
    let text = String::from_utf8_lossy(&preview.stdout);
    assert!(text.starts_with("noise: would discard 1 of 2 ") && !text.contains("no JSON"), "{preview:?}");
}
