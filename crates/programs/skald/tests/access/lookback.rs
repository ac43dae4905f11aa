//! `max_query_lookback` and `max_query_length` hold for every kind of read.

use serde_json::json;
use skald_model::time::SECOND;

use super::url;
use crate::support::{Server, now};

const ALL: &str = "{app=~\".+\"}";

fn push(server: &Server, labels: &serde_json::Value, timestamp: i64, line: &str) {
    let body = json!({ "streams": [{ "stream": labels, "values": [[timestamp.to_string(), line]] }] });
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body.to_string()).0, 204);
}

#[test]
fn no_read_sees_entries_beyond_the_lookback() {
    let (_dir, server) = Server::start_temp(&["--set", "limits_config.max_query_lookback=1h"]);
    let old = now() - 2 * 3600 * SECOND;
    push(&server, &json!({ "app": "hidden", "hidden": "1" }), old, "hidden=1");
    push(&server, &json!({ "app": "visible" }), old, "hidden=1");
    push(&server, &json!({ "app": "visible" }), now() - SECOND, "visible=1");

    let count = |range: &str| format!("count_over_time({ALL} | logfmt {range})");
    let trailing = format!("{ALL}[5h]");
    let old_time = (old + SECOND).to_string();
    let reads = [
        ("/loki/api/v1/query", count("[5h]")),
        ("/loki/api/v1/query", format!("{} or {}", count("[1h] offset 90m"), count("[5m]"))),
        ("/loki/api/v1/query_range", count("[5h]")),
        ("/loki/api/v1/query_range", count("[10m]")),
        ("/loki/api/v1/query_range", ALL.to_owned()),
        ("/loki/api/v1/query_range", trailing),
        ("/loki/api/v1/label/app/values", ALL.to_owned()),
        ("/loki/api/v1/series", ALL.to_owned()),
        ("/loki/api/v1/index/volume", ALL.to_owned()),
        ("/loki/api/v1/detected_fields", ALL.to_owned()),
        ("/api/v1/entries", ALL.to_owned()),
        ("/api/v1/patterns", ALL.to_owned()),
    ];
    for is_flushed in [false, true] {
        if is_flushed {
            server.flush();
        }
        let get = |path: &str, query: &str, time: &str| {
            let parameters = [("query", query), ("match[]", ALL), ("since", "5h"), ("time", time)];
            let (status, body) = server.get(&url(path, &parameters));
            assert_eq!(status, 200, "{path} {query}: {body}");
            assert!(!body.contains("hidden"), "{path} {query}, flushed: {is_flushed}: {body}");
            body
        };
        for (path, query) in &reads {
            let body = get(path, query, "");
            assert!(body.contains("visible"), "{path} {query}, flushed: {is_flushed}: {body}");
        }
        get("/loki/api/v1/query", &count("[5m]"), &old_time);
        get("/loki/api/v1/labels", "", "");
        get("/loki/api/v1/detected_labels", "", "");
    }
}

#[test]
fn field_columns_omit_blocks_that_start_beyond_the_lookback() {
    for (lookback, is_listed) in [("3h", true), ("1h", false)] {
        let (_dir, server) =
            Server::start_temp(&["--set", &format!("limits_config.max_query_lookback={lookback}")]);
        let labels = json!({ "app": "a" });
        let old = now() - 2 * 3600 * SECOND;
        for step in 0..30 {
            push(&server, &labels, old + step, &format!("loss=7 step={step}"));
        }
        push(&server, &labels, now() - SECOND, "recent");
        server.flush();
        let (status, body) = server.get(&url("/api/v1/field-columns", &[("query", ALL), ("since", "5h")]));
        assert_eq!((status, body.contains("loss")), (200, is_listed), "{lookback}: {body}");
    }
}

#[test]
fn range_selectors_are_subject_to_the_maximum_length() {
    let (_dir, server) = Server::start_temp(&["--set", "limits_config.max_query_length=1h"]);
    for path in ["/loki/api/v1/query", "/loki/api/v1/query_range"] {
        let get = |range: &str| {
            server.get(&url(path, &[("query", &format!("count_over_time({ALL}{range})")), ("since", "1h")]))
        };
        assert_eq!(get("[1h]").0, 200, "{path}");
        let message = "the query time range exceeds the limit (query length: 5h0m0s, limit: 1h) (limits_config.max_query_length)";
        let (status, body) = get("[5h]");
        assert_eq!((status, body.trim_end()), (400, message), "{path}");
    }
}
