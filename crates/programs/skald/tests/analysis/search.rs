//! `/api/v1/search`.

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use super::url;
use crate::support::{Server, now};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

fn translate(server: &Server, text: &str) -> String {
    server.get_json(&url("/api/v1/search", &[("text", text)]))["query"].as_str().unwrap().to_owned()
}

#[test]
fn id_is_found_in_every_place_whatever_the_limits() {
    let strict = "limits_config.loki_strict=true";
    let required = "limits_config.required_labels=env";
    let unnamed = "limits_config.discover_service_name=";
    for settings in [&[][..], &[strict, required], &[unnamed], &[strict, unnamed]] {
        let flags: Vec<_> = settings.iter().flat_map(|setting| ["--set", *setting]).collect();
        let (_dir, server) = Server::start_temp(&flags);
        let at = (now() - 60 * SECOND).to_string();
        let streams = json!([
            {"stream": {"app": "a"}, "values": [
                [at, format!("started trace {TRACE}")],
                [at, json!({"traceId": TRACE.to_uppercase()}).to_string()],
                [at, "order failed", {"trace_id": TRACE}],
                [at, "retrying", {"traceparent": format!("00-{TRACE}-b7ad6b7169203331-01")}],
                [at, "another request", {"trace_id": "4bf92f3577b34da6a3ce929d0e0e4736"}],
            ]},
            {"stream": {"app": "b", "trace": TRACE}, "values": [[at, "job done"]]},
        ]);
        let body = json!({ "streams": streams }).to_string();
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
        for _ in ["in memory", "in a block"] {
            let query = translate(&server, TRACE);
            assert_eq!(server.export_lines(&[("query", &query)]).len(), 5, "{query}");
            let count = format!("sum(count_over_time({query} [1h]))");
            let response = server.get_json(&url("/loki/api/v1/query", &[("query", &count)]));
            assert_eq!(response["data"]["result"][0]["value"][1], "5", "{count}");
            server.flush();
        }
    }
}

#[test]
fn logql_is_recognized_and_validated() {
    let (_dir, server) = Server::start_temp(&[]);
    let response = server.get_json(&url("/api/v1/search", &[("text", r#" {app="a"} "#)]));
    assert_eq!(response, json!({"query": r#"{app="a"}"#, "is_logql": true, "selector": r#"{app="a"}"#}));
    let (status, body) = server.get(&url("/api/v1/search", &[("text", "{app=a}")]));
    assert!(status == 400 && body.contains("invalid parameter 'text': parse error"), "{body}");
}

fn push(server: &Server, labels: &Value, age_nanos: i64, lines: &[&str]) {
    let at = now() - age_nanos;
    let values: Vec<_> = lines.iter().zip(at..).map(|(line, at)| json!([at.to_string(), line])).collect();
    let body = json!({"streams": [{"stream": labels, "values": values}]}).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
}

#[test]
fn colon_selects_streams_and_still_searches_those_without_the_label() {
    let (_dir, server) = Server::start_temp(&[]);
    push(&server, &json!({"app": "API"}), 60 * SECOND, &["own line"]);
    push(&server, &json!({"app": "proxy"}), 60 * SECOND, &["to app=api", "job=7"]);
    assert_eq!(translate(&server, "app:api"), r#"{app="API"}"#);
    assert_eq!(translate(&server, "service:pro*"), r#"{service_name=~"(?i)pro.*"}"#);

    push(&server, &json!({"job": "kernel"}), 60 * SECOND, &["killed app=api", "other"]);
    for (text, count) in
        [("app:api", 2), ("-app:api", 3), ("app=api", 3), ("job:7", 1), ("app:(api OR proxy)", 4)]
    {
        let query = translate(&server, text);
        assert_eq!(server.export_lines(&[("query", &query)]).len(), count, "{text}: {query}");
    }
}

#[test]
fn empty_result_is_explained() {
    let (_dir, server) = Server::start_temp(&[]);
    let explain = |text: &str| {
        let response =
            server.get_json(&url("/api/v1/search/explanation", &[("text", text), ("since", "1h")]));
        let reasons = response["reasons"].as_array().unwrap().iter();
        Vec::from_iter(reasons.map(|reason| json!([reason["kind"], reason["search"]])))
    };

    assert_eq!(explain(""), [json!(["no_logs", null])]);
    push(&server, &json!({"app": "api"}), 2 * DAY, &["disk full"]);
    assert_eq!(explain(""), [json!(["empty_range", null])]);

    push(&server, &json!({"app": "api"}), 60 * SECOND, &["timeout", "refused"]);
    for (text, expected) in [
        ("timeout", vec![]),
        ("app:api tiemout", vec![json!(["term", "app:api"])]),
        ("app:aip", vec![json!(["spelling", "app:api"]), json!(["term", ""])]),
        (r#"{app="aip"}"#, vec![json!(["spelling", r#"{app="api"}"#]), json!(["term", null])]),
        ("deploy/api", vec![json!(["spelling", "service:api"]), json!(["term", ""])]),
        (r#"{job="api"}"#, vec![json!(["spelling", r#"{service_name="api"}"#]), json!(["term", null])]),
        ("timeout refused", vec![json!(["term", "timeout"])]),
        ("disk", vec![json!(["outside_range", null]), json!(["term", ""])]),
        ("timeout|refused", vec![json!(["spelling", "/timeout|refused/"]), json!(["term", ""])]),
        (r#"{app="api"} |= "time" |= "x""#, vec![json!(["term", r#"{app="api"} |= "time""#])]),
    ] {
        assert_eq!(explain(text), expected, "{text}");
    }
}

#[test]
fn an_entry_leads_to_its_whole_record() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 60 * SECOND;
    let frames = ["\tat shop.Cart.save(Cart.java:7)"; 400];
    let lines = [
        &["INFO before", "ERROR failed", "java.io.IOException: full"][..],
        &frames,
        &["\t... 3 more", "INFO after"],
    ]
    .concat();
    let values: Vec<_> =
        lines.iter().zip(start..).map(|(line, time)| json!([time.to_string(), line])).collect();
    let streams = json!([
        {"stream": {"app": "a"}, "values": values},
        {"stream": {"app": "a", "pod": "b"}, "values": [[(start + 9).to_string(), "INFO another stream"]]},
    ]);
    assert_eq!(
        server.post("/loki/api/v1/push", "application/json", &json!({ "streams": streams }).to_string()).0,
        204
    );

    for text in ["failed", "Cart", "3 more"] {
        let response =
            server.get_json(&url("/api/v1/records", &[("query", &format!("{{app=\"a\"}} |= \"{text}\""))]));
        let [record] = &response["records"].as_array().unwrap()[..] else { panic!("{response}") };
        assert_eq!(record["values"], json!(values[1..values.len() - 1]));
        assert_eq!(record["signature"], "IOException: full in shop.Cart.save (Cart.java)");
    }
}

#[test]
fn rejects_an_unknown_purpose() {
    let (_dir, server) = Server::start_temp(&[]);
    assert_eq!(server.get("/api/v1/search?text=a&for=other").0, 400);
}

#[test]
fn a_search_for_a_delete_prefers_a_label_to_a_field() {
    let (_dir, server) = Server::start_temp(&[]);
    let time = (now() - SECOND).to_string();
    let streams = json!([
        {"stream": {"app": "a", "team": "ml"}, "values": [[time, "by label"]]},
        {"stream": {"app": "b"}, "values": [[time, "team=ml by field"]]},
    ]);
    let push = json!({ "streams": streams }).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &push).0, 204);

    let count = |purpose| {
        let translation = server.get_json(&url("/api/v1/search", &[("text", "team:ml"), ("for", purpose)]));
        server.count_lines(&translation["query"])
    };
    assert_eq!((count(""), count("delete")), (2, 1));
}
