//! Tests of the query endpoints: parameter parsing, frontend calls and response formats.
//!
//! The mock frontend records each call as one line of text, with times and durations in nanoseconds, and
//! returns canned results that are defined in `services.rs`. The clock is fixed at 1768456800 in Unix
//! seconds.

use std::sync::Arc;

use axum::body::Body;
use http::Request;
use skald_api::Config;
use skald_model::{Digest, Error, Labels, StreamId};
use skald_rpc::frontend::{QueryData, Series};
use skald_rpc::tasks::StreamStats;

use crate::services::{MockServices, get, send, test_router, test_router_with};

/// Asserts that a request results in `expected`: the single frontend call, or the error status and message.
async fn check(uri: &str, expected: &str) {
    let services = Arc::new(MockServices::default());
    let response = get(&test_router(&services), uri).await;
    let actual = match &services.take_calls()[..] {
        [call] if response.status == 200 => call.clone(),
        _ => format!("{} {}", response.status.as_u16(), response.text()),
    };
    assert_eq!(actual, expected, "{uri}");
}

/// By default, a query covers the last hour. The default step is 1/250 of the range, rounded down to whole
/// seconds and at least one second, which gives 14 s for an hour.
#[tokio::test]
async fn applies_range_query_defaults() {
    check(
        "/loki/api/v1/query_range?query=%7Ba%3D%22b%22%7D",
        "range tenant=fake query={a=\"b\"} start=1768453200000000000 end=1768456800000000000 \
         step=14000000000 interval=0 limit=100 Backward",
    )
    .await;
    check(
        "/loki/api/v1/query_range?query=x&start=1768456790&end=1768456800&limit=&step=&direction=FORWARD&interval=1m",
        "range tenant=fake query=x start=1768456790000000000 end=1768456800000000000 \
         step=1000000000 interval=60000000000 limit=100 Forward",
    )
    .await;
    // `since` is relative to `end`, or to the current time if that is earlier.
    check(
        "/loki/api/v1/query_range?query=x&since=5m&end=4000000000",
        "range tenant=fake query=x start=1768456500000000000 end=4000000000000000000 \
         step=8926174000000000 interval=0 limit=100 Backward",
    )
    .await;
    check("/loki/api/v1/query_range?query=a&query=b&start=1&end=2", "range tenant=fake query=a start=1000000000 end=2000000000 step=1000000000 interval=0 limit=100 Backward").await;
}

#[tokio::test]
async fn returns_plan_only_on_request() {
    let router = test_router(&Arc::new(MockServices::default()));
    for path in ["query", "query_range"] {
        for (parameter, has_plan) in [("", false), ("&explain=false", false), ("&explain=true", true)] {
            let uri = format!("/loki/api/v1/{path}?query=x{parameter}");
            let body: serde_json::Value = serde_json::from_str(get(&router, &uri).await.text()).unwrap();
            assert_eq!(body.pointer("/data/stats/explain").is_some(), has_plan, "{uri}");
        }
    }
}

/// Where a request has two invalid parameters, the error must be about the one that Loki checks first.
#[tokio::test]
async fn validates_parameters_in_loki_order() {
    const RANGE_URI: &str = "/loki/api/v1/query_range?query=x&start=1768438800&end=1768442400";
    for (uri, expected) in [
        (
            format!("{RANGE_URI}&since=x&limit=abc"),
            "400 could not parse 'since' parameter: not a valid duration string: \"x\"",
        ),
        (format!("{RANGE_URI}&limit=abc&step=abc"), "400 strconv.Atoi: parsing \"abc\": invalid syntax"),
        (format!("{RANGE_URI}&limit=-1"), "400 limit must be a positive value"),
        (
            format!("{RANGE_URI}&limit=4294967296"),
            "400 limit value 4294967296 is out of range [0, 4294967295]",
        ),
        (format!("{RANGE_URI}&direction=up&step=0"), "400 invalid direction 'up'"),
        (
            format!("{RANGE_URI}&step=0&interval=x"),
            "400 zero or negative query resolution step widths are not accepted. Try a positive integer",
        ),
        (
            format!("{RANGE_URI}&step=1ms&interval=x"),
            "400 exceeded maximum resolution of 11,000 points per time series. Try increasing the value of the step parameter",
        ),
        (format!("{RANGE_URI}&interval=-1"), "400 interval must be >= 0"),
        (
            "/loki/api/v1/query_range?start=2&end=1&limit=abc".to_owned(),
            "400 end timestamp must not be before or equal to start time",
        ),
        (
            "/loki/api/v1/query_range?start=x&end=y".to_owned(),
            "400 could not parse 'end' parameter: strconv.ParseInt: parsing \"y\": invalid syntax",
        ),
        (
            "/loki/api/v1/query?time=abc&direction=up".to_owned(),
            "400 strconv.ParseInt: parsing \"abc\": invalid syntax",
        ),
        ("/loki/api/v1/query?limit=0&time=abc".to_owned(), "400 limit must be a positive value"),
        ("/loki/api/v1/labels?start=%zz".to_owned(), "400 invalid URL escape \"%zz\""),
    ] {
        check(&uri, expected).await;
    }
}

#[tokio::test]
async fn forwards_instant_label_and_series_queries() {
    const RANGE: &str = "start=1768438800&end=1768442400";
    const TENANT_AND_RANGE: &str = "tenant=fake start=1768438800000000000 end=1768442400000000000";
    check(
        "/loki/api/v1/query?query=vector(1)%2Bvector(1)&direction=backward&time=4000000000",
        "instant tenant=fake query=vector(1)+vector(1) time=4000000000000000000 limit=100 Backward",
    )
    .await;
    for (uri, expected) in [
        (format!("/loki/api/v1/labels?{RANGE}"), format!("names {TENANT_AND_RANGE} selectors=[]")),
        (
            format!("/loki/api/v1/label?{RANGE}&query=%7Ba%3D%22b%22%7D"),
            format!("names {TENANT_AND_RANGE} selectors=[\"{{a=\\\"b\\\"}}\"]"),
        ),
        (
            format!("/loki/api/v1/label/a-b/values?{RANGE}"),
            format!("values of a-b {TENANT_AND_RANGE} selectors=[]"),
        ),
        (
            format!("/loki/api/v1/label/a%2Fb/values?{RANGE}"),
            format!("values of a/b {TENANT_AND_RANGE} selectors=[]"),
        ),
        (format!("/loki/api/v1/series?{RANGE}"), format!("series {TENANT_AND_RANGE} selectors=[]")),
        (
            format!("/loki/api/v1/series?{RANGE}&match=%7B+%7D"),
            format!("series {TENANT_AND_RANGE} selectors=[]"),
        ),
        (
            format!("/loki/api/v1/series?{RANGE}&match[]=b&match=c&match[]=a&match[]=b"),
            format!("series {TENANT_AND_RANGE} selectors=[\"a\", \"b\", \"c\"]"),
        ),
        (format!("/api/prom/label?{RANGE}"), format!("names {TENANT_AND_RANGE} selectors=[]")),
        (format!("/api/prom/label/a/values?{RANGE}"), format!("values of a {TENANT_AND_RANGE} selectors=[]")),
        (format!("/api/prom/series?{RANGE}"), format!("series {TENANT_AND_RANGE} selectors=[]")),
    ] {
        check(&uri, &expected).await;
    }
}

#[tokio::test]
async fn form_takes_precedence_over_url() {
    let services = Arc::new(MockServices::default());
    let request = Request::post("/loki/api/v1/query?limit=3&time=1768442400")
        .header("content-type", "application/x-www-form-urlencoded")
        .body(Body::from("query=a+%7B&limit=1"))
        .unwrap();
    assert_eq!(send(&test_router(&services), request).await.status, 200);
    assert_eq!(
        services.take_calls(),
        ["instant tenant=fake query=a { time=1768442400000000000 limit=1 Backward"]
    );
}

#[tokio::test]
async fn rejects_query_without_tenant() {
    let services = Arc::new(MockServices::default());
    let router = test_router_with(&services, Config::default());
    for uri in ["/loki/api/v1/query_range", "/loki/api/v1/labels?start=x", "/loki/api/v1/series"] {
        let response = get(&router, uri).await;
        assert_eq!((response.status.as_u16(), response.text()), (401, "no org id"));
    }
    let request =
        Request::get("/loki/api/v1/labels").header("x-scope-orgid", "t").body(Body::empty()).unwrap();
    assert_eq!(send(&router, request).await.status, 200);
    assert!(services.take_calls()[0].starts_with("names tenant=t "));
}

#[tokio::test]
async fn encodes_label_and_series_responses() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    assert_eq!(get(&router, "/loki/api/v1/labels").await.text(), r#"{"status":"success"}"#);
    assert_eq!(get(&router, "/api/prom/label").await.text(), "{}");
    assert_eq!(get(&router, "/loki/api/v1/series").await.text(), r#"{"status":"success","data":[]}"#);
    *services.names.lock().unwrap() = vec!["a".to_owned(), "\"b\"".to_owned()];
    let stream = |pairs: &[(&str, &str)]| StreamStats {
        id: StreamId(0),
        labels: Labels::from_pairs(pairs.iter().copied()),
        min_ts: 0,
        max_ts: 0,
        entries: 0,
        bytes: 0,
        digest: Digest::default(),
    };
    *services.series.lock().unwrap() = vec![stream(&[("b", "2"), ("a", "1")]), stream(&[])];
    let response = get(&router, "/loki/api/v1/label/x/values").await;
    assert_eq!(response.text(), r#"{"status":"success","data":["a","\"b\""]}"#);
    assert_eq!(response.header("content-type"), "application/json; charset=UTF-8");
    assert_eq!(get(&router, "/api/prom/label/x/values").await.text(), r#"{"values":["a","\"b\""]}"#);
    assert_eq!(
        get(&router, "/loki/api/v1/series").await.text(),
        r#"{"status":"success","data":[{"a":"1","b":"2"},{}]}"#
    );
}

#[tokio::test]
async fn legacy_query_appends_regexp_filter() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    let response = get(&router, "/api/prom/query?query=%7Ba%3D%22b%22%7D&regexp=x%22y&start=1&end=2").await;
    assert!(response.text().starts_with(r#"{"streams":[],"stats":{"#), "{}", response.text());
    assert!(services.take_calls()[0].starts_with(r#"range tenant=fake query={a="b"} |~ "x\"y" start="#));
    *services.data.lock().unwrap() = Some(QueryData::Vector(vec![]));
    let response = get(&router, "/api/prom/query?query=x&start=1&end=2").await;
    assert_eq!(
        (response.status.as_u16(), response.text()),
        (400, "legacy endpoints only support streams result type")
    );
}

#[tokio::test]
async fn propagates_frontend_errors() {
    let services = Arc::new(MockServices::default());
    *services.error.lock().unwrap() = Some(Error::invalid("parse error : syntax error: unexpected $end"));
    let response = get(&test_router(&services), "/loki/api/v1/query_range").await;
    assert_eq!(
        (response.status.as_u16(), response.text()),
        (400, "parse error : syntax error: unexpected $end")
    );
    assert_eq!(response.header("content-type"), "text/plain; charset=utf-8");
}

#[tokio::test]
async fn compresses_large_responses_if_accepted() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    let series = (0..50).map(|i| Series {
        labels: Labels::from_pairs([("pod", format!("pod-{i}").as_str())]),
        samples: vec![(1_768_442_400_000_000_000, f64::from(i))],
    });
    *services.data.lock().unwrap() = Some(QueryData::Vector(series.collect()));
    let request = |accept: &str| {
        Request::get("/loki/api/v1/query?query=x")
            .header("accept-encoding", accept)
            .body(Body::empty())
            .unwrap()
    };
    assert_eq!(send(&router, request("gzip, deflate")).await.header("content-encoding"), "gzip");
    assert_eq!(send(&router, request("identity")).await.header("content-encoding"), "");
    *services.names.lock().unwrap() = vec!["app".to_owned()];
    let labels =
        Request::get("/loki/api/v1/labels").header("accept-encoding", "gzip").body(Body::empty()).unwrap();
    assert_eq!(send(&router, labels).await.header("content-encoding"), "");
}

#[tokio::test]
async fn applies_metadata_query_defaults() {
    const HOUR: &str = "start=1768453200000000000 end=1768456800000000000";
    for (uri, expected) in [
        ("index/stats?query=%7B%7D", format!("stats tenant=fake {HOUR} selectors=[\"{{}}\"]")),
        ("index/stats", format!("stats tenant=fake {HOUR} selectors=[\"\"]")),
        (
            "index/volume?query=x",
            format!("volume tenant=fake query=x {HOUR} step=0 limit=0 labels=[] by_name=false"),
        ),
        (
            "index/volume?query=x&targetLabels=a,b&aggregateBy=labels&limit=7",
            format!("volume tenant=fake query=x {HOUR} step=0 limit=7 labels=[\"a\", \"b\"] by_name=true"),
        ),
        (
            "index/volume_range?query=x&step=60s",
            format!("volume tenant=fake query=x {HOUR} step=60000000000 limit=0 labels=[] by_name=false"),
        ),
        ("detected_labels?query=", format!("labels tenant=fake {HOUR} selectors=[]")),
        (
            "detected_fields?query=x&field_limit=5",
            format!("fields tenant=fake query=x {HOUR} line_limit=100 limit=5"),
        ),
        (
            "detected_field/a/values?query=x&line_limit=9",
            format!("values of a tenant=fake query=x {HOUR} line_limit=9 limit=1000"),
        ),
        ("index/volume?limit=-1", "400 limit must be a positive value\n".to_owned()),
        ("index/volume?aggregateBy=x", "400 invalid aggregation option\n".to_owned()),
        ("detected_fields?line_limit=0", "400 limit must be a positive value\n".to_owned()),
    ] {
        check(&format!("/loki/api/v1/{uri}"), expected.trim_end()).await;
    }
}

#[tokio::test]
async fn metadata_responses_match_loki_format() {
    let services = Arc::new(MockServices::default());
    let get_text = async |path: &str| {
        let response = get(&test_router(&services), &format!("/loki/api/v1/{path}")).await;
        response.text().to_owned()
    };
    assert_eq!(get_text("index/stats?query=x").await, r#"{"bytes":3,"chunks":2,"entries":4,"streams":1}"#);
    let shards = get_text("index/shards?query=x").await;
    assert!(shards.contains(r#""bounds":{"max":18446744073709551615,"min":0}"#), "{shards}");
    for path in ["detected_labels", "detected_fields", "detected_field/a/values"] {
        assert_eq!(get_text(path).await, "{}");
    }
    *services.names.lock().unwrap() = vec!["a".into(), "b".into()];
    assert_eq!(
        get_text("detected_labels").await,
        r#"{"detectedLabels":[{"cardinality":2,"label":"a"},{"cardinality":2,"label":"b"}]}"#
    );
    assert_eq!(
        get_text("detected_fields").await,
        concat!(
            r#"{"fields":[{"cardinality":7,"label":"a","parsers":null,"type":"int"},"#,
            r#"{"cardinality":7,"jsonPath":["b","x"],"label":"b","parsers":["json"],"type":"int"}],"limit":1000}"#
        )
    );
    assert_eq!(get_text("detected_field/a/values").await, r#"{"values":["a","b"],"limit":1000}"#);
    let columns = get(&test_router(&services), "/api/v1/field-columns").await;
    assert_eq!(columns.text(), r#"{"fields":{"level":1.0,"status":0.25}}"#);
}
