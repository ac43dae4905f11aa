//! `/api/v1/errors`.

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use super::url;
use crate::support::{Server, now};

fn python(function: &str, exception: &str) -> String {
    format!(
        "ERROR request failed\nTraceback (most recent call last):\n  File \"shop.py\", line 7, in {function}\n    go()\n{exception}"
    )
}

/// Returns the signature, count and novelty of each kind.
fn kinds(report: &Value) -> Value {
    report["kinds"]
        .as_array()
        .unwrap()
        .iter()
        .map(|kind| json!([kind["signature"], kind["count"], kind["is_new"]]))
        .collect()
}

/// Returns the number of lines that the search of a `kind` finds.
fn count_lines(server: &Server, kind: &Value) -> u64 {
    let search = ["search", "exact_term"].map(|name| kind[name].as_str().unwrap()).join(" ");
    let translation = server.get_json(&url("/api/v1/search", &[("text", &search)]));
    server.export_lines(&[("query", translation["query"].as_str().unwrap())]).len() as u64
}

#[test]
fn a_trace_counts_once_however_it_is_stored() {
    let (_dir, server) = Server::start_temp(&[]);
    let java = "WARN request failed\nshop.SaveException: no\n\tat shop.Cart.buy(Cart.java:1)\n\
                Caused by: java.io.IOException: full\n\tat shop.Cart.save(Cart.java:7)";
    let records = (0..1000).map(|i| match i % 10 {
        0..4 => python("pay", &format!("KeyError: {i}")),
        4..7 => java.to_owned(),
        7..9 => format!("ERROR request {i} timed out"),
        _ => python("refund", &format!("KeyError: {i}")),
    });
    let records: Vec<_> = records.flat_map(|record| [record, "INFO served".to_owned()]).collect();

    for (app, separator) in [("whole", '\0'), ("loose", '\n')] {
        for (age, records) in [(DAY, &records[..2]), (600 * SECOND, &records)] {
            let lines = records.iter().flat_map(|record| record.split(separator)).map(str::to_owned);
            server.push_lines(&json!({"app": app}), now() - age, SECOND / 100, lines);
        }

        for stages in ["", r#"|= "request" or "Save""#] {
            let report =
                server.get_json(&url("/api/v1/errors", &[("query", &format!("{{app={app:?}}} {stages}"))]));
            let expected = json!([
                ["IOException: full in shop.Cart.save (Cart.java)", 300, true],
                ["request … timed out", 200, true],
                ["KeyError in refund (shop.py)", 100, true],
                ["KeyError in pay (shop.py)", 400, false],
            ]);
            assert_eq!(kinds(&report), expected, "{app} {stages}");
            assert_eq!(report["is_sampled"], false);
            assert_eq!(report["kinds"][0]["example"], java);

            for kind in report["kinds"].as_array().unwrap() {
                let found = count_lines(&server, kind);
                let count = kind["count"].as_u64().unwrap();
                assert!(found == count || (app == "loose" && found > count), "{found}: {kind}");
            }
            assert_eq!(server.post("/flush", "text/plain", "").0, 204);
        }
    }
}

#[test]
fn each_kind_leads_to_as_many_lines_as_it_counts() {
    let (_dir, server) = Server::start_temp(&[]);
    let messages = [
        "用户42余额不足",
        "磁盘2已满",
        "S3UploadFailed",
        "Http2StreamReset",
        "csr-462tb: gone",
        "csr-bwgh8: gone",
        "Failed; disk full",
        "Failed; no route",
    ];
    server.push_lines(
        &json!({"app": "a"}),
        now() - 60 * SECOND,
        SECOND,
        messages.into_iter().map(|text| format!("ERROR {text}")),
    );

    let report = server.get_json(&url("/api/v1/errors", &[("query", r#"{app="a"}"#)]));
    assert_eq!(report["errors"], messages.len());
    for kind in report["kinds"].as_array().unwrap() {
        assert_eq!(kind["count"], count_lines(&server, kind), "{kind}");
    }
}

#[test]
fn a_rare_new_kind_survives_the_limit() {
    let (_dir, server) = Server::start_temp(&[]);
    let push = |age: i64, messages: &[&str]| {
        let lines = messages.iter().map(|text| format!("ERROR {text}"));
        server.push_lines(&json!({"app": "a"}), now() - age, SECOND, lines);
    };
    push(3 * DAY, &["no route"]);
    push(DAY / 2, &["busy"]);
    push(60 * SECOND, &["corrupt", "busy", "busy", "busy", "no route", "no route"]);

    let list = |limit| kinds(&server.get_json(&url("/api/v1/errors", &[("query", "{}"), ("limit", limit)])));
    assert_eq!(list("1"), json!([["corrupt", 1, true]]));
    assert_eq!(list("3"), json!([["corrupt", 1, true], ["busy", 3, false], ["no route", 2, false]]));
}

#[test]
fn a_flood_hides_no_rare_error() {
    let (_dir, server) = Server::start_temp(&[]);
    let mut text = python("pay", "MemoryError: ledger");
    text.extend((0..15_000).map(|i| format!("\n{}", python("pay", &format!("KeyError: {i}")))));
    server.push_lines(&json!({"app": "a"}), now() - 600 * SECOND, 1000, text.lines().map(str::to_owned));
    server.push_lines(
        &json!({"app": "a"}),
        now() - 300 * SECOND,
        1000,
        (0..50_000).map(|i| format!("ERROR busy {i}")),
    );

    let report = server.get_json(&url("/api/v1/errors", &[("query", r#"{app="a"}"#)]));
    let expected = json!([
        ["busy …", 50_000, null],
        ["KeyError in pay (shop.py)", 15_000, null],
        ["MemoryError: ledger in pay (shop.py)", 1, null]
    ]);
    assert_eq!(kinds(&report), expected);
    assert_eq!(report["is_sampled"], true);
}

#[test]
fn readers_warn_if_the_tenant_has_no_levels() {
    let (_dir, server) = Server::start_temp(&[
        "--set=limits_config.allow_structured_metadata=false",
        "--set=ruler.notify_url=http://127.0.0.1:9",
    ]);
    let lines = (0..3000).map(|step| format!("step={step} loss=0.5"));
    server.push_lines(&json!({ "job_id": "7" }), now() - 60 * SECOND, 1, lines);
    let errors = r#"{job_id="7"} | detected_level="error""#;
    let rule = json!({ "alert": "Errors", "expr": format!("sum(count_over_time({errors} [5m])) > 0") });
    let group = json!({ "name": "g", "rules": [rule] }).to_string();
    assert_eq!(server.post("/loki/api/v1/rules/n", "application/yaml", &group).0, 202);

    let warnings = |path: &str| server.get(path).1.matches("limits_config.allow_structured_metadata").count();
    for path in [
        url("/api/v1/errors", &[("query", "{}")]),
        url("/api/v1/search", &[("text", "level:error")]),
        url("/api/v1/patterns", &[("query", errors)]),
        url("/loki/api/v1/query_range", &[("query", errors)]),
        url("/api/v1/runs", &[("query", "{}")]),
    ] {
        assert_eq!(warnings(&path), 1, "{path}");
    }
    crate::support::poll_until(|| warnings("/prometheus/api/v1/rules") == 1, || server.log());
    assert_eq!(warnings(&url("/api/v1/search", &[("text", "timeout")])), 0);
}
