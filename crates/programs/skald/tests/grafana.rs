//! Replays Grafana's requests (data source, Explore, Logs Drilldown, dashboards) against a server process,
//! first with all entries in memory and again after a flush.

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use crate::support::{Server, now};

/// Formats a timestamp as Grafana's apps do.
fn rfc3339(nanos: i64) -> String {
    chrono::DateTime::from_timestamp_nanos(nanos).to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

fn url_encode(text: &str) -> String {
    let is_unreserved = |b: u8| b.is_ascii_alphanumeric() || b"-_.~".contains(&b);
    text.bytes()
        .map(|b| if is_unreserved(b) { char::from(b).to_string() } else { format!("%{b:02X}") })
        .collect()
}

struct Grafana {
    server: Server,
    start: i64,
    end: i64,
}

impl Grafana {
    /// Sends a GET request to Loki's API, asserts that it returns 200, and parses the JSON response.
    fn get_json(&self, path: &str, params: &[(&str, &str)], headers: &[(&str, &str)]) -> Value {
        let pairs: Vec<String> = params.iter().map(|(n, v)| format!("{n}={}", url_encode(v))).collect();
        let path = format!("/loki/api/v1/{path}?{}", pairs.join("&"));
        let (status, body) = self.server.get_with_headers(&path, headers);
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap_or_else(|e| panic!("{path}: {e}: {body}"))
    }

    /// Sends a request with the time range in nanoseconds, as the data source does.
    fn explore_request(&self, path: &str, params: &[(&str, &str)], headers: &[(&str, &str)]) -> Value {
        let start = self.start.to_string();
        let end = self.end.to_string();
        let mut all_params = vec![("start", start.as_str()), ("end", end.as_str())];
        all_params.extend(params);
        self.get_json(path, &all_params, headers)
    }

    /// Sends a request with an RFC 3339 time range and a query tag, as Logs Drilldown does.
    fn drilldown_request(&self, path: &str, params: &[(&str, &str)]) -> Value {
        let start = rfc3339(self.start);
        let end = rfc3339(self.end);
        let mut all_params = vec![("start", start.as_str()), ("end", end.as_str())];
        all_params.extend(params);
        self.get_json(path, &all_params, &[("X-Query-Tags", "Source=grafana-lokiexplore-app")])
    }
}

/// Pushes logs for two services, one in JSON with varying levels and one in logfmt. Each gets `lines` lines,
/// one per second.
fn push_services(server: &Server, start: i64, lines: i64) {
    let levels = ["info", "error", "warn"];
    let json: Vec<Value> = (0..lines)
        .map(|i| {
            let time = (start + i * SECOND).to_string();
            let level = levels[i as usize % 3];
            let line = json!({"msg": format!("order {i}"), "req": {"ms": i}}).to_string();
            json!([time, line, {"detected_level": level, "trace_id": format!("t{i}")}])
        })
        .collect();
    let logfmt: Vec<Value> = (0..lines)
        .map(|i| json!([(start + i * SECOND).to_string(), format!("n={i} took={i}ms ok=true"), {"detected_level": "info"}]))
        .collect();
    let streams = json!({"streams": [
        {"stream": {"service_name": "shop", "pod": "shop-0"}, "values": json},
        {"stream": {"service_name": "mail", "pod": "mail-0"}, "values": logfmt},
    ]});
    let response = server.post("/loki/api/v1/push", "application/json", &streams.to_string());
    assert_eq!(response.0, 204, "{response:?}");
}

#[test]
fn serves_grafana_requests() {
    let (_dir, server) = Server::start_temp(&["--set", "limits_config.max_query_series=5"]);
    let start = now() / SECOND * SECOND - 600 * SECOND;
    // Entries on both sides of midnight would be flushed to two blocks, which doubles the chunk count.
    let start = start.min((start / DAY + 1) * DAY - 60 * SECOND);
    push_services(&server, start, 30);
    let grafana = Grafana { server, start, end: start + 60 * SECOND };
    for phase in ["memory", "table"] {
        println!("in {phase}");
        check_data_source(&grafana);
        check_explore(&grafana);
        check_log_context(&grafana);
        check_completion(&grafana);
        check_time_splitting(&grafana);
        check_dashboards(&grafana);
        check_drilldown(&grafana);
        grafana.server.flush();
    }
}

/// Tests "Save & test", the label browser, size hints, and the format button.
fn check_data_source(grafana: &Grafana) {
    let health = grafana.get_json(
        "query",
        &[("query", "vector(1)+vector(1)"), ("direction", "backward"), ("time", "4000000000")],
        &[],
    );
    assert_eq!(health["data"]["resultType"], "vector");
    assert_eq!(health["data"]["result"], json!([{"metric": {}, "value": [4_000_000_000i64, "2"]}]));
    assert!(health["data"]["stats"]["summary"]["execTime"].is_number());

    let data = |response: Value| response["data"].clone();
    assert_eq!(data(grafana.explore_request("labels", &[], &[])), json!(["pod", "service_name"]));
    let values = grafana.explore_request("label/pod/values", &[("query", r#"{service_name="shop"}"#)], &[]);
    assert_eq!(data(values), json!(["shop-0"]));
    let series = grafana.explore_request("series", &[("match[]", r#"{service_name="shop"}"#)], &[]);
    assert_eq!(data(series), json!([{"pod": "shop-0", "service_name": "shop"}]));
    let none = grafana.explore_request("series", &[("match[]", r#"{service_name="none"}"#)], &[]);
    assert_eq!(data(none), json!([]));
    let stats = grafana.explore_request("index/stats", &[("query", r#"{service_name=~".+"}"#)], &[]);
    assert_eq!((&stats["streams"], &stats["entries"]), (&json!(2), &json!(60)), "{stats}");
    assert!(stats["bytes"].as_u64().unwrap() > 1000 && stats["chunks"] == 2, "{stats}");
    let format = grafana.get_json("format_query", &[("query", r#"{a="b"}|="x""#)], &[]);
    assert_eq!(format["data"], r#"{a="b"} |= "x""#);
    let build = grafana.get_json("status/buildinfo", &[], &[]);
    assert!(build["version"].as_str().unwrap().starts_with("3."), "{build}");
}

/// Tests logs with categorized labels, the volume histogram, the log sample of a metric query, and an instant
/// query.
fn check_explore(grafana: &Grafana) {
    let categorize = [("X-Loki-Response-Encoding-Flags", "categorize-labels")];
    let range = [("direction", "backward"), ("limit", "1000"), ("step", "1000ms")];
    let params = [&[("query", r#"{service_name="shop"} | json"#)][..], &range].concat();
    let logs = grafana.explore_request("query_range", &params, &categorize);
    let data = &logs["data"];
    assert_eq!(data["encodingFlags"], json!(["categorize-labels"]));
    assert_eq!(data["result"][0]["stream"], json!({"pod": "shop-0", "service_name": "shop"}));
    let newest = &data["result"][0]["values"][0];
    assert_eq!(newest[0], (grafana.start + 29 * SECOND).to_string());
    let categories = json!({
        "structuredMetadata": {"detected_level": "warn", "trace_id": "t29"},
        "parsed": {"msg": "order 29", "req_ms": "29"},
    });
    assert_eq!(newest[2], categories);
    assert_eq!(data["result"][0]["values"].as_array().unwrap().len(), 30);

    let query =
        r#"sum by (level, detected_level) (count_over_time({service_name="shop"} | drop __error__[10s]))"#;
    let volume = grafana.explore_request(
        "query_range",
        &[("query", query), ("step", "10000ms")],
        &[("X-Query-Tags", "Source=logvolhist")],
    );
    assert_eq!(volume["data"]["resultType"], "matrix");
    let series = volume["data"]["result"].as_array().unwrap();
    let levels: Vec<&str> = series.iter().map(|s| s["metric"]["detected_level"].as_str().unwrap()).collect();
    assert_eq!(levels, ["error", "info", "warn"]);
    let count = |s: &Value| s["values"].as_array().unwrap().iter().map(|v| sample_value(&v[1])).sum::<f64>();
    assert_eq!(series.iter().map(count).collect::<Vec<_>>(), [10.0; 3]);

    // Grafana's grammar rejects `{}`, so it does not add `drop __error__`. No line has a duration in `msg`.
    let query = "sum by (level, detected_level) (count_over_time({} | json | msg > 1s or msg != `` [10s]))";
    let volume = grafana.explore_request(
        "query_range",
        &[("query", query), ("step", "10000ms")],
        &[("X-Query-Tags", "Source=logvolhist")],
    );
    assert!(volume["data"]["result"].as_array().unwrap().iter().map(count).sum::<f64>() >= 30.0);

    let sample = grafana.explore_request(
        "query_range",
        &[("query", r#"{service_name="shop"}"#), ("limit", "10"), ("step", "1000ms")],
        &[("X-Query-Tags", "Source=logsample")],
    );
    let streams = sample["data"]["result"].as_array().unwrap().iter();
    let entries: usize = streams.map(|s| s["values"].as_array().unwrap().len()).sum();
    assert_eq!(entries, 10);
    let time = (grafana.start + 30 * SECOND).to_string();
    let query = r#"sum(count_over_time({service_name="mail"}[1m]))"#;
    let instant = grafana.get_json("query", &[("query", query), ("time", &time)], &[]);
    assert_eq!(instant["data"]["result"][0]["value"][1], "30");
}

fn sample_value(value: &Value) -> f64 {
    value.as_str().unwrap().parse().unwrap()
}

/// Returns the selector for the context of a row: those of its labels that exist at its millisecond.
fn context_selector(grafana: &Grafana, row: i64) -> String {
    let time = row.to_string();
    let names = grafana.get_json("labels", &[("start", &time), ("end", &time)], &[]);
    let known = names["data"].as_array().unwrap();

    let labels = [("pod", "mail-0"), ("service_name", "mail"), ("detected_level", "info")];
    let kept = labels.iter().filter(|(name, _)| known.contains(&json!(name)));
    let matchers: Vec<_> = kept.map(|(name, value)| format!("{name}={value:?}")).collect();
    format!("{{{}}}", matchers.join(","))
}

/// Tests the two context queries for a row: forward (including the row) and backward (excluding it).
fn check_log_context(grafana: &Grafana) {
    let row = grafana.start + 10 * SECOND;
    let selector = context_selector(grafana, row);
    assert_eq!(selector, r#"{pod="mail-0",service_name="mail"}"#);

    let window = 7200 * SECOND;
    let lines = |direction: &str, start: i64, end: i64| {
        let start = start.to_string();
        let end = end.to_string();
        let params = [
            ("query", selector.as_str()),
            ("direction", direction),
            ("limit", "3"),
            ("start", &start),
            ("end", &end),
        ];
        let response = grafana.get_json("query_range", &params, &[("X-Query-Tags", "Source=logscontext")]);
        let values = response["data"]["result"][0]["values"].as_array().unwrap().clone();
        values
            .iter()
            .map(|v| v[1].as_str().unwrap().split(' ').next().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(lines("forward", row, row + window), ["n=10", "n=11", "n=12"]);
    assert_eq!(lines("backward", row - window, row), ["n=9", "n=8", "n=7"]);
}

/// Follows the suggestions of the query editor. Each value that it offers must find lines.
fn check_completion(grafana: &Grafana) {
    let texts = |list: &Value| -> Vec<String> { serde_json::from_value(list.clone()).unwrap() };
    let finds_lines = |query: &str| {
        let response = grafana.explore_request("query_range", &[("query", query), ("limit", "10")], &[]);
        assert_ne!(response["data"]["result"], json!([]), "{query}");
    };

    let name = texts(&grafana.explore_request("labels", &[], &[])["data"]).remove(0);
    for value in texts(&grafana.explore_request(&format!("label/{name}/values"), &[], &[])["data"]) {
        let selector = format!("{{{name}={value:?}}}");
        let params = [("query", selector.as_str()), ("limit", "1000")];
        for field in grafana.explore_request("detected_fields", &params, &[])["fields"].as_array().unwrap() {
            let label = field["label"].as_str().unwrap();
            let parser = field["parsers"][0].as_str().map_or_default(|parser| format!("| {parser}"));
            let values = grafana.explore_request(&format!("detected_field/{label}/values"), &params, &[]);
            finds_lines(&format!("{selector} {parser} | {label}=`{}`", texts(&values["values"])[0]));
        }
    }
}

/// Splits a log query into pieces that share their bounds, newest first. Each asks for the rows that are still missing.
fn check_time_splitting(grafana: &Grafana) {
    let mut times = Vec::new();
    let mut end = grafana.start + 30 * SECOND;
    for _ in 0..3 {
        let start = end - 10 * SECOND;
        let [from, to, limit] = [start, end, 25 - times.len() as i64].map(|number| number.to_string());
        let params = [("query", r#"{pod="mail-0"}"#), ("start", &from), ("end", &to), ("limit", &limit)];
        let piece = grafana.get_json("query_range", &params, &[]);
        times.extend(
            piece["data"]["result"][0]["values"].as_array().unwrap().iter().map(|row| row[0].clone()),
        );
        end = start;
    }

    let expected: Vec<_> = (5..30).rev().map(|n| json!((grafana.start + n * SECOND).to_string())).collect();
    assert_eq!(times, expected);
}

/// Tests template variables and annotations. The latter are plain range queries.
fn check_dashboards(grafana: &Grafana) {
    let names = grafana.explore_request("labels", &[], &[]);
    assert!(names["data"].as_array().unwrap().contains(&json!("pod")), "{names}");
    let values = grafana.explore_request("label/service_name/values", &[], &[]);
    assert_eq!(values["data"], json!(["mail", "shop"]));
    let params = [("query", r#"{service_name="shop"} |= "order 7""#), ("limit", "100"), ("step", "1000ms")];
    let annotations = grafana.explore_request("query_range", &params, &[]);
    let result = annotations["data"]["result"].as_array().unwrap();
    assert_eq!(result.len(), 1, "{annotations}");
    assert_eq!(
        result[0]["stream"]["trace_id"], "t7",
        "without categorize-labels, metadata must be merged into the labels"
    );
}

fn check_drilldown(grafana: &Grafana) {
    let limits = grafana.get_json("drilldown-limits", &[], &[]);
    assert_eq!(limits["limits"]["volume_enabled"], true);
    assert_eq!(limits["limits"]["discover_log_levels"], true);
    assert_eq!(limits["limits"]["max_query_length"], "0s");
    assert_eq!(limits["limits"]["retention_period"], "0s");
    assert!(limits["pattern_ingester_enabled"] == true && limits["version"].is_string(), "{limits}");

    let volume =
        grafana.drilldown_request("index/volume", &[("query", r#"{service_name=~".+"}"#), ("limit", "5000")]);
    assert_eq!(volume["data"]["resultType"], "vector");
    let series = volume["data"]["result"].as_array().unwrap();
    let services: Vec<&str> = series.iter().map(|s| s["metric"]["service_name"].as_str().unwrap()).collect();
    assert_eq!(services, ["shop", "mail"], "largest first");
    assert!(sample_value(&series[0]["value"][1]) > sample_value(&series[1]["value"][1]));

    let labels = grafana.drilldown_request("detected_labels", &[("query", "")]);
    let expected = json!([{"label": "pod", "cardinality": 2}, {"label": "service_name", "cardinality": 2}]);
    assert_eq!(labels["detectedLabels"], expected);

    let query = |service: &str| {
        format!(r#"{{service_name="{service}"}} | json | logfmt | drop __error__, __error_details__"#)
    };
    let fields = grafana.drilldown_request("detected_fields", &[("query", &query("shop"))]);
    let field = |name: &str| {
        let detected = fields["fields"].as_array().unwrap().iter();
        detected.clone().find(|f| f["label"] == name).unwrap_or_else(|| panic!("no {name}: {fields}")).clone()
    };
    assert_eq!(
        field("detected_level"),
        json!({"label": "detected_level", "type": "string", "cardinality": 3, "parsers": null})
    );
    assert_eq!(
        field("req_ms"),
        json!({"label": "req_ms", "type": "int", "cardinality": 30, "parsers": ["json"], "jsonPath": ["req", "ms"]})
    );
    let fields = grafana.drilldown_request("detected_fields", &[("query", &query("mail"))]);
    let fields = fields["fields"].as_array().unwrap().iter();
    let kinds: Vec<_> = fields.map(|f| (f["label"].as_str().unwrap(), f["type"].as_str().unwrap())).collect();
    assert_eq!(kinds, [("detected_level", "string"), ("n", "int"), ("ok", "boolean"), ("took", "duration")]);
    let values =
        grafana.drilldown_request("detected_field/detected_level/values", &[("query", &query("shop"))]);
    assert_eq!(values["values"], json!(["error", "info", "warn"]));

    let by_level =
        r#"sum by (detected_level) (count_over_time({service_name="shop"} | detected_level != "" [10s]))"#;
    let levels = grafana.drilldown_request("query_range", &[("query", by_level), ("step", "10s")]);
    assert_eq!(levels["data"]["result"].as_array().unwrap().len(), 3);
    assert!(levels.get("warnings").is_none());
    // The result exceeds the limit of five series, so it is truncated and carries a warning.
    let by_field = r#"sum by (req_ms) (count_over_time({service_name="shop"} | json | logfmt | drop __error__, __error_details__ [1m]))"#;
    let truncated = grafana.drilldown_request("query_range", &[("query", by_field), ("step", "10s")]);
    assert_eq!(truncated["data"]["result"].as_array().unwrap().len(), 5);
    assert!(
        truncated["warnings"][0].as_str().unwrap().contains("maximum number of series (5)"),
        "{truncated}"
    );
    // Other clients get an error.
    let path = format!(
        "/loki/api/v1/query_range?query={}&start={}&end={}&step=10s",
        url_encode(by_field),
        grafana.start,
        grafana.end
    );
    let (status, body) = grafana.server.get(&path);
    assert_eq!(status, 400, "{body}");
}

#[test]
fn cuts_series_only_for_drilldown_by_default() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() / SECOND * SECOND - 1000 * SECOND;
    push_services(&server, start, 600);
    let grafana = Grafana { server, start, end: start + 600 * SECOND };

    let params =
        [("query", r#"sum by (n) (count_over_time({pod="mail-0"} | logfmt [20m]))"#), ("step", "5m")];
    let cut = grafana.drilldown_request("query_range", &params);
    assert_eq!(cut["data"]["result"].as_array().unwrap().len(), 500);
    assert!(cut["warnings"][0].as_str().unwrap().contains("maximum number of series (500)"));

    let whole = grafana.explore_request("query_range", &params, &[]);
    assert!(whole["data"]["result"].as_array().unwrap().len() > 500);
}
