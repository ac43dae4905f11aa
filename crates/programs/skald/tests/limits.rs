//! Per-tenant limits and multi-tenancy, tested against a server process with a runtime overrides file.

use serde_json::{Value, json};

use crate::support::{Server, assert_contains, now, poll_until, replace_file, url_encode};

/// Returns the JSON body of a push to one stream.
fn push_body(labels: &Value, entries: &[(i64, &str)]) -> String {
    let values: Vec<_> = entries.iter().map(|(t, line)| json!([t.to_string(), line])).collect();
    json!({"streams": [{"stream": labels, "values": values}]}).to_string()
}

fn start(config: &str, overrides: &str) -> (tempfile::TempDir, Server) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("overrides.yaml");
    std::fs::write(&file, overrides).unwrap();
    let path = dir.path().join("skald.yaml");
    let runtime = format!("runtime_config: {{file: {}, period: 50ms}}\n", file.display());
    std::fs::write(&path, format!("auth_enabled: true\n{runtime}{config}")).unwrap();
    let server = Server::start(&dir.path().join("data"), &["--config.file", path.to_str().unwrap()]);
    (dir, server)
}

/// Runs an instant query and returns the labels and value of each series, sorted.
fn instant_query(server: &Server, tenant: &str, query: &str) -> Vec<(String, String)> {
    let encoded = url_encode(query);
    let (status, body, _) =
        server.tenant_request(tenant, &format!("/loki/api/v1/query?query={encoded}"), None);
    assert_eq!(status, 200, "{body}");
    let response: Value = serde_json::from_str(&body).unwrap();
    let series = response["data"]["result"].as_array().unwrap().iter();
    let mut out: Vec<_> =
        series.map(|s| (s["metric"].to_string(), s["value"][1].as_str().unwrap().to_owned())).collect();
    out.sort();
    out
}

const PUSH_PATH: &str = "/loki/api/v1/push";

#[test]
fn detects_and_aggregates_log_levels() {
    let (_dir, server) = start("", "");
    let t = now();
    let entries = [(t, "level=warn a"), (t + 1, "ERROR b"), (t + 2, "c"), (t + 3, "WARN d")];
    let body = push_body(&json!({"app": "x"}), &entries);
    assert_eq!(server.tenant_request("a", PUSH_PATH, Some(&body)).0, 204);
    let query = r#"sum by (detected_level) (count_over_time({app="x"}[5m]))"#;
    let expected = [("error", "1"), ("unknown", "1"), ("warn", "2")]
        .map(|(level, n)| (format!(r#"{{"detected_level":"{level}"}}"#), n.to_owned()));
    assert_eq!(instant_query(&server, "a", query), expected);
    assert_eq!(server.tenant_request("a", "/flush", Some("")).0, 204);
    assert_eq!(instant_query(&server, "a", query), expected, "after flush");
}

#[test]
fn reloads_tenant_limits_at_runtime() {
    let overrides =
        "overrides: {small: {ingestion_rate_mb: 0.001, ingestion_burst_size_mb: 0.001, loki_strict: true}}";
    let (dir, server) = start("", overrides);
    let line = "x".repeat(20_000);
    let push = |tenant: &str| {
        server.tenant_request(tenant, PUSH_PATH, Some(&push_body(&json!({"app": "x"}), &[(now(), &line)])))
    };
    assert_eq!(push("large").0, 204);
    let (status, text, retry_after) = push("small");
    assert_eq!(status, 429, "{text}");
    assert!(
        text.starts_with("ingestion rate limit exceeded for user small (limit: 1048 bytes/sec)"),
        "{text}"
    );
    assert!(retry_after.is_some());
    let metrics = server.get("/metrics").1;
    let discarded_metric =
        r#"loki_discarded_samples_total{component="distributor",reason="rate_limited",tenant="small"} 1"#;
    assert!(metrics.contains(discarded_metric), "{metrics}");
    let limits = server.tenant_request("small", "/config/tenant/v1/limits", None).1;
    assert_contains(&limits, &["ingestion_rate_mb: 0.001\n", "query_timeout: 1m\n"]);

    // An invalid file is rejected, and the previous limits stay in effect.
    let file = dir.path().join("overrides.yaml");
    replace_file(&file, "overrides: {small: {ingestion_rate: 1}}");
    let wait_until = |condition: &dyn Fn() -> bool| poll_until(condition, || server.log());
    wait_until(&|| server.get("/metrics").1.contains("loki_runtime_config_last_reload_successful 0"));
    assert_eq!(push("small").0, 429);
    replace_file(&file, "overrides: {small: {per_stream_rate_limit: 10, per_stream_rate_limit_burst: 10}}");
    wait_until(&|| server.get("/runtime_config?mode=diff").1.contains("per_stream_rate_limit: 10"));
    // Without `loki_strict`, a push above the burst size is accepted, and the next one pays for it.
    assert_eq!(push("small").0, 204);
    let (status, text, _) = push("small");
    assert_eq!(status, 429);
    assert!(text.contains("Per stream rate limit exceeded (limit: 10 B/sec)"), "{text}");
}

#[test]
fn defaults_accept_what_loki_strict_rejects() {
    let (_dir, server) = start("", "overrides: {strict: {loki_strict: true}}");
    let t = now();
    let hour = 3_600_000_000_000;
    let line = "x".repeat(200_000);
    let large: Vec<_> = (0..40).map(|i| (t + i, line.as_str())).collect();
    let file = |i| json!({"stream": {"app": "files", "filename": format!("{i}.log")}, "values": [[t.to_string(), "x"]]});
    let pod: serde_json::Map<_, _> =
        (0..40).map(|i| (format!("label_{i}"), json!("v".repeat(3000)))).collect();
    for (body, strict_status) in [
        (push_body(&json!({"app": "late"}), &[(t, "new"), (t - 100 * hour, "late")]), 400),
        (push_body(&Value::Object(pod), &[(t, "x")]), 400),
        (push_body(&json!({"app": "large"}), &large), 429),
        (json!({"streams": (0..5200).map(file).collect::<Vec<_>>()}).to_string(), 429),
    ] {
        assert_eq!(server.tenant_request("strict", PUSH_PATH, Some(&body)).0, strict_status);
        // The second push is a resend after a flush.
        for _ in 0..2 {
            let (status, text, _) = server.tenant_request("a", PUSH_PATH, Some(&body));
            assert_eq!(status, 204, "{text}");
            assert_eq!(server.tenant_request("a", "/flush", Some("")).0, 204);
        }
    }
    let counts = instant_query(&server, "a", r#"sum by (app) (count_over_time({app=~".+"}[7d]))"#);
    let expected = [("files", "5200"), ("large", "40"), ("late", "2")];
    assert_eq!(counts, expected.map(|(app, n)| (format!(r#"{{"app":"{app}"}}"#), n.to_owned())));
}

#[test]
fn blocks_ingestion_and_enforces_labels() {
    let overrides = "\
overrides:
  closed: {block_ingestion_until: 2200-01-01T00:00:00Z}
  silent: {block_ingestion_until: 2200-01-01T00:00:00Z, block_ingestion_status_code: 200}
  strict: {enforced_labels: [team]}
";
    let (_dir, server) = start("", overrides);
    let push = |tenant: &str, labels: Value| {
        let (status, text, _) =
            server.tenant_request(tenant, PUSH_PATH, Some(&push_body(&labels, &[(now(), "x")])));
        (status, text)
    };
    let text = "ingestion blocked for user closed until '2200-01-01T00:00:00Z' with status code '260'\n";
    assert_eq!(push("closed", json!({"app": "x"})), (260, text.to_owned()));
    assert_eq!(push("silent", json!({"app": "x"})).0, 204);
    let (status, text) = push("strict", json!({"app": "x"}));
    assert_eq!(status, 400);
    assert!(text.starts_with("missing required labels team for user strict for stream {app=\"x\""), "{text}");
    assert_eq!(push("strict", json!({"team": "x"})).0, 204);
}

#[test]
fn serves_multi_tenant_queries() {
    let (_dir, server) = start("querier: {multi_tenant_queries_enabled: true}\n", "");
    let t = now();
    for (tenant, lines) in [("a", 1), ("b", 2)] {
        let lines: Vec<_> = (0..lines).map(|i| (t + i, "line")).collect();
        let response =
            server.tenant_request(tenant, PUSH_PATH, Some(&push_body(&json!({"app": "x"}), &lines)));
        assert_eq!(response.0, 204);
    }
    let count = r#"count_over_time({app="x"}[5m])"#;
    let per_tenant = format!("sum by (__tenant_id__) ({count})");
    let series = |t: &str, n: &str| (format!(r#"{{"__tenant_id__":"{t}"}}"#), n.to_owned());
    for flushed in [false, true] {
        if flushed {
            assert_eq!(server.tenant_request("a", "/flush", Some("")).0, 204);
        }
        assert_eq!(
            instant_query(&server, "a|b", &format!("sum({count})")),
            [("{}".to_owned(), "3".to_owned())]
        );
        assert_eq!(instant_query(&server, "a|b", &per_tenant), [series("a", "1"), series("b", "2")]);
        let one = r#"sum by (__tenant_id__) (count_over_time({app="x", __tenant_id__=~"b|c"}[5m]))"#;
        assert_eq!(instant_query(&server, "a|b", one), [series("b", "2")]);
        let (status, body, _) =
            server.tenant_request("a|b", "/loki/api/v1/query_range?query=%7Bapp%3D%22x%22%7D&limit=2", None);
        assert_eq!(status, 200, "{body}");
        let response: Value = serde_json::from_str(&body).unwrap();
        let streams = response["data"]["result"].as_array().unwrap();
        assert!(streams.iter().all(|s| s["stream"]["__tenant_id__"].is_string()), "{body}");
        assert_eq!(streams.iter().map(|s| s["values"].as_array().unwrap().len()).sum::<usize>(), 2, "{body}");
    }
    let values = server.tenant_request("a|b", "/loki/api/v1/label/__tenant_id__/values", None).1;
    assert!(values.contains(r#"["a","b"]"#), "{values}");
    let series = server.tenant_request("a|b", "/loki/api/v1/series", None).1;
    assert_contains(&series, &[r#""__tenant_id__":"a""#, r#""__tenant_id__":"b""#]);
    // `{app="x"}` and `{app="x",__tenant_id__="b"}`, URL-encoded.
    let all = "%7Bapp%3D%22x%22%7D";
    let only_b = "%7Bapp%3D%22x%22%2C__tenant_id__%3D%22b%22%7D";
    let get_json = |path: &str, query: &str| {
        let (status, body, _) =
            server.tenant_request("a|b", &format!("/loki/api/v1/{path}?query={query}&since=1h"), None);
        assert_eq!(status, 200, "{path} {query}: {body}");
        serde_json::from_str::<Value>(&body).unwrap()
    };
    for (query, streams, entries, group) in
        [(all, 2, 3, json!({"app": "x"})), (only_b, 1, 2, json!({"app": "x", "__tenant_id__": "b"}))]
    {
        let stats = get_json("index/stats", query);
        assert_eq!((&stats["streams"], &stats["entries"]), (&json!(streams), &json!(entries)), "{stats}");
        let volume = get_json("index/volume", query);
        let result = volume["data"]["result"].as_array().unwrap();
        assert_eq!((result.len(), &result[0]["metric"]), (1, &group), "{volume}");
        get_json("patterns", query);
        get_json("index/volume_range", query);
        get_json("detected_fields", query);
    }
    let labels = get_json("detected_labels", all);
    let tenants = json!({"label": "__tenant_id__", "cardinality": 2});
    assert!(labels["detectedLabels"].as_array().unwrap().contains(&tenants), "{labels}");
    let (status, text, _) =
        server.tenant_request("a|b", PUSH_PATH, Some(&push_body(&json!({"app": "x"}), &[(t, "x")])));
    assert_eq!((status, text.as_str()), (400, "multiple org IDs present\n"));
    assert_eq!(server.tenant_request("a|", "/loki/api/v1/labels", None).0, 401);
}

#[test]
fn byte_limit_counts_only_bytes_read() {
    let (_dir, server) = start("", "overrides: {t: {max_querier_bytes_read: 100B}}");
    let body = push_body(&json!({"app": "x"}), &[(now(), &"y".repeat(200))]);
    assert_eq!(server.tenant_request("t", PUSH_PATH, Some(&body)).0, 204);
    assert_eq!(server.tenant_request("t", "/flush", Some("")).0, 204);
    let search = |query: &str| {
        server.tenant_request("t", &format!("/loki/api/v1/query_range?query={}", url_encode(query)), None)
    };

    assert_eq!(search(r#"{app="x"} |= "missing""#).0, 200, "the term index prunes the block");
    let (status, text, _) = search(r#"{app="x"}"#);
    assert!(status == 400 && text.contains("limits_config.max_querier_bytes_read"), "{text}");
}

#[test]
fn enforces_query_limits_before_execution() {
    let overrides = r#"
overrides:
  t:
    required_labels: [app]
    max_query_range: 1h
    max_querier_bytes_read: 100B
    loki_strict: true
    blocked_queries: [{pattern: ".*secret.*", regex: true}]
"#;
    let (_dir, server) = start("", overrides);
    let line = "y".repeat(200);
    let response =
        server.tenant_request("t", PUSH_PATH, Some(&push_body(&json!({"app": "x"}), &[(now(), &line)])));
    assert_eq!(response.0, 204);
    let assert_rejected = |query: &str, message: &str| {
        let encoded = url_encode(query);
        let (status, text, _) =
            server.tenant_request("t", &format!("/loki/api/v1/query_range?query={encoded}"), None);
        assert_eq!(status, 400, "{text}");
        assert!(text.contains(message), "{text}");
    };
    assert_rejected(
        r#"{env="x"}"#,
        "missing required matchers [app], labels present in the query were [env]",
    );
    assert_rejected(r#"rate({app="x"}[2h])"#, "[interval] value exceeds limit: [2h] > [1h]");
    assert_rejected(r#"{app="x"} |= "secret""#, "query blocked by policy");
    assert_rejected(r#"rate({app="x"}[1m])"#, "query too large to execute on a single querier");
    assert_eq!(server.tenant_request("t", "/flush", Some("")).0, 204);
    assert_rejected(r#"{app="x"}"#, "query too large to execute on a single querier");
}

#[test]
fn stores_repeated_lines_and_reports_each_bulk_item() {
    let (_dir, server) = start("", "overrides: {a: {max_global_streams_per_user: 2}}");
    let lines = "/insert/lines?labels=%7Bapp%3D%22l%22%7D";
    for _ in 0..2 {
        assert_eq!(server.tenant_request("a", lines, Some("retrying\nretrying\n\n")).0, 204);
    }
    let item = |index: &str, message: &str| {
        format!(
            "{}\n{}\n",
            json!({"create": {"_index": index}}),
            json!({"@timestamp": now() / 1_000_000_000, "m": message})
        )
    };
    let bulk = [item("a", "x").repeat(2), item("a", &"x".repeat(300_000)), item("b", "x")].concat();
    for _ in 0..2 {
        let response: Value =
            serde_json::from_str(&server.tenant_request("a", "/_bulk", Some(&bulk)).1).unwrap();
        assert_eq!(
            [0, 1, 2, 3].map(|i| response["items"][i]["create"]["status"].clone()),
            [201, 201, 400, 429]
        );
    }
    let count =
        |selector: &str| instant_query(&server, "a", &format!("sum(count_over_time({selector}[5m]))"));
    assert_eq!(count(r#"{app="l"}"#)[0].1, "6");
    assert_eq!(count(r#"{index="a"}"#)[0].1, "2");
}

#[test]
fn ingests_elasticsearch_bulk_and_line_formats() {
    let (_dir, server) = start("", "");
    let bulk = "{\"create\":{\"_index\":\"web\"}}\n{\"message\":\"hello\",\"status\":500}\n";
    let (status, body, _) = server.tenant_request("a", "/elasticsearch/_bulk", Some(bulk));
    assert_eq!(status, 200, "{body}");
    assert!(body.contains(r#""errors":false"#) && body.contains(r#""status":201"#), "{body}");
    let response = server.tenant_request("a", "/insert/lines?labels=%7Bapp%3D%22l%22%7D", Some("one\ntwo\n"));
    assert_eq!(response.0, 204);
    let response =
        server.tenant_request("a", "/insert/jsonline?label_fields=app", Some("{\"app\":\"j\",\"n\":1}"));
    assert_eq!(response.0, 204);
    let count =
        |selector: &str| instant_query(&server, "a", &format!("sum(count_over_time({selector}[5m]))"));
    let expected = |n: &str| vec![("{}".to_owned(), n.to_owned())];
    assert_eq!(count(r#"{index="web"} | json | status = 500 "#), expected("1"));
    assert_eq!(count(r#"{app="l"}"#), expected("2"));
    assert_eq!(count(r#"{app="j"} | json | n = 1 "#), expected("1"));
    assert_eq!(server.tenant_request("a", "/_bulk", Some("x")).0, 400);
    assert_eq!(server.get("/elasticsearch").0, 200);
}

#[test]
fn export_continues_when_lines_get_longer() {
    let (_dir, server) = Server::start_temp(&["--set=querier.max_query_memory=32MB"]);
    let start = now() - 60 * 1_000_000_000;
    let lengths = std::iter::repeat_n(10, 3000).chain(std::iter::repeat_n(16 << 10, 3000));
    let lines: Vec<_> = lengths.map(|length| "x".repeat(length)).collect();
    let entries: Vec<_> = (start..).zip(lines.iter().map(String::as_str)).collect();
    for chunk in entries.chunks(100) {
        server.push(chunk);
    }

    let (status, body) = server.flush().get("/api/v1/entries?direction=forward&query=%7B%7D");
    assert_eq!((status, body.lines().count()), (200, lines.len()));
}
