//! Tests of the push endpoints.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use skald_api::{ApiDeps, Config};
use skald_model::push_report::{PUSH_REPORT_MEDIA_TYPE, PushReport};
use skald_model::{Error, Kind, Limits, PushLabels};
use skald_rpc::DiscardReason;

use crate::services::{MockServices, NOW, TestResponse, deps, send, test_router, test_router_with};

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/x-protobuf";
const VALID_JSON: &str = r#"{"streams":[{"stream":{"a":"b"},"values":[["1","x"]]}]}"#;

fn request(headers: &[(&str, &str)], body: impl Into<Body>) -> Request<Body> {
    let mut request = Request::post("/loki/api/v1/push");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(body.into()).unwrap()
}

/// Returns a protobuf push for `{a="b"}` with one entry, `x`, at 1 ns.
fn protobuf_message() -> Vec<u8> {
    // `0x0a` and `0x12` start the length-delimited fields 1 and 2, and `0x10` the integer field 2.
    let entry = [&[0x0a, 2, 0x10, 1][..], &[0x12, 1, b'x']].concat();
    let labels = b"{a=\"b\"}";
    let stream = [&[0x0a, labels.len() as u8][..], labels, &[0x12, entry.len() as u8], &entry].concat();
    [&[0x0a, stream.len() as u8][..], &stream].concat()
}

fn snappy(message: &[u8]) -> Vec<u8> {
    // A Snappy block that consists of a single literal.
    [&[message.len() as u8, ((message.len() - 1) as u8) << 2][..], message].concat()
}

fn gzip(data: &[u8]) -> Vec<u8> {
    use std::io::Write as _;
    let mut e = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    e.write_all(data).unwrap();
    e.finish().unwrap()
}

async fn send_push(headers: &[(&str, &str)], body: impl Into<Body>) -> (TestResponse, Arc<MockServices>) {
    let services = Arc::new(MockServices::default());
    let config = Config {
        auth_enabled: false,
        max_recv_msg_size: 4096,
        max_decompressed_size: 8192,
        ..Config::default()
    };
    let response = send(&test_router_with(&services, config), request(headers, body)).await;
    (response, services)
}

#[tokio::test]
async fn forwards_valid_pushes_to_distributor() {
    let cases: [(&str, &str, Vec<u8>); 5] = [
        (JSON, "", VALID_JSON.into()),
        ("Application/JSON; charset=utf-8", "gzip", gzip(VALID_JSON.as_bytes())),
        (PROTOBUF, "", snappy(&protobuf_message())),
        (PROTOBUF, "snappy", snappy(&protobuf_message())),
        (PROTOBUF, "gzip", gzip(&snappy(&protobuf_message()))),
    ];
    for (content_type, encoding, body) in cases {
        let (response, services) =
            send_push(&[("content-type", content_type), ("content-encoding", encoding)], body).await;
        assert_eq!((response.status.as_u16(), response.text()), (204, ""), "{content_type} {encoding}");
        let pushes = services.pushes.lock().unwrap();
        let [(tenant, push)] = &pushes[..] else { panic!("one push") };
        assert_eq!(tenant.as_str(), "fake");
        assert_eq!(push.entries.line(&push.entries.refs[0]), b"x");
        assert_eq!(push.entries.refs[0].timestamp, 1);
        let labels = match &push.streams[0].labels {
            PushLabels::Text(t) => String::from_utf8(t.to_vec()).unwrap(),
            PushLabels::Set(l) => l.to_string(),
        };
        assert_eq!(labels, r#"{a="b"}"#);
    }
}

/// Request headers, request body, expected status and expected message.
type InvalidCase<'a> = (Vec<(&'a str, &'a str)>, Vec<u8>, u16, &'a str);

#[tokio::test]
async fn rejects_invalid_pushes() {
    let json = ("content-type", JSON);
    let proto = ("content-type", PROTOBUF);
    let oversized = format!(r#"{{"streams":[{{"values":[["1","{}"]]}}]}}"#, "x".repeat(8192));
    let no_streams = "error at least one valid stream is required for ingestion";
    let br = ("content-encoding", "br");
    // This body is below the 4096-byte limit when compressed, but far above the 8192-byte limit when
    // decompressed.
    let bomb = gzip(&vec![b' '; 256 << 10]);
    let truncated = protobuf_message()[..8].to_vec();
    let cases: Vec<InvalidCase<'_>> = vec![
        (vec![], VALID_JSON.into(), 400, "mime: no media type"),
        (vec![("content-type", "garbage/;;")], VALID_JSON.into(), 400, "mime: expected token after slash"),
        (vec![("content-type", "text/plain")], VALID_JSON.into(), 400, "snappy: corrupt input"),
        (vec![json, br], VALID_JSON.into(), 400, "Content-Encoding \"br\" not supported"),
        (vec![json, ("content-encoding", "gzip")], VALID_JSON.into(), 400, "gzip: invalid header"),
        (vec![json, ("content-encoding", "deflate")], b"x\x9c".to_vec(), 400, "EOF"),
        (vec![proto], vec![], 400, "snappy: corrupt input"),
        (vec![proto], protobuf_message(), 400, "snappy: corrupt input"),
        (vec![proto], snappy(&truncated), 400, "unexpected EOF"),
        // The low three bits of a protobuf tag are the wire type, and type 7 does not exist.
        (vec![proto], snappy(&[0xff, 0x07]), 400, "proto: illegal wireType 7"),
        // A single zero byte is the Snappy encoding of an empty message.
        (vec![proto], vec![0], 422, no_streams),
        (vec![json], vec![], 400, "EOF"),
        (vec![json], b"not json".to_vec(), 400, "malformed JSON at byte 0: expected a value"),
        (vec![json], br#"{"streams":[]}"#.to_vec(), 422, no_streams),
        (vec![json], b"null".to_vec(), 422, no_streams),
        (
            vec![json],
            br#"{"streams":[{"values":[[1,"x"]]}]}"#.to_vec(),
            400,
            "malformed JSON at byte 24: expected a timestamp string in nanoseconds",
        ),
        (
            vec![json],
            br#"{"streams":[{"values":[["x","x"]]}]}"#.to_vec(),
            400,
            "malformed JSON at byte 25: expected a timestamp string in nanoseconds",
        ),
        (
            vec![json],
            oversized.clone().into(),
            413,
            "received message larger than max (8227 vs 4096), see the setting distributor.max_recv_msg_size",
        ),
        (
            vec![json, ("content-encoding", "gzip")],
            bomb,
            413,
            "received message larger than max (8193 vs 8192), see the setting distributor.max_decompressed_size",
        ),
        (
            vec![proto],
            // The header declares 2^31 bytes, but no data follows.
            vec![0x80, 0x80, 0x80, 0x80, 0x08],
            400,
            "snappy: corrupt input",
        ),
    ];
    for (headers, body, status, text) in cases {
        let (response, services) = send_push(&headers, body).await;
        assert_eq!((response.status.as_u16(), response.text()), (status, text), "{headers:?}");
        assert_eq!(response.header("content-type"), "text/plain; charset=utf-8");
        assert_eq!(response.header("x-content-type-options"), "nosniff");
        assert!(services.pushes.lock().unwrap().is_empty(), "{headers:?}");
    }
}

#[tokio::test]
async fn limits_body_without_content_length() {
    let frames =
        futures::stream::iter((0..9).map(|_| Ok::<_, std::io::Error>(Bytes::from(vec![b' '; 1000]))));
    let (response, services) = send_push(&[("content-type", JSON)], Body::from_stream(frames)).await;
    assert_eq!(response.status, 413);
    assert!(services.pushes.lock().unwrap().is_empty());
    let frames = VALID_JSON.as_bytes().chunks(7).map(|c| Ok::<_, std::io::Error>(Bytes::from_static(c)));
    let frames: Vec<_> = frames.collect();
    let (response, _) =
        send_push(&[("content-type", JSON)], Body::from_stream(futures::stream::iter(frames))).await;
    assert_eq!(response.status, 204);
}

#[tokio::test]
async fn reads_tenant_from_header() {
    let services = Arc::new(MockServices::default());
    let router = test_router_with(&services, Config::default());
    let json = ("content-type", JSON);
    for (headers, status, text) in [
        (vec![json], 401, "no org id"),
        (vec![json, ("X-Scope-OrgID", "a|b")], 400, "tenant ID 'a|b' contains unsupported character '|'"),
        (vec![json, ("x-scope-orgid", "team-a")], 204, ""),
    ] {
        let response = send(&router, request(&headers, VALID_JSON)).await;
        assert_eq!((response.status.as_u16(), response.text()), (status, text));
    }
    let pushes = services.pushes.lock().unwrap();
    assert_eq!(pushes.iter().map(|(t, _)| t.as_str()).collect::<Vec<_>>(), ["team-a"]);
}

#[tokio::test]
async fn propagates_distributor_errors() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    let cases = [
        (Error::invalid("bad entry"), 400, ""),
        (Error::limit("slow down", Duration::from_millis(1500)), 429, "2"),
        (Error::unavailable("no quorum"), 503, "1"),
        (Error::new(Kind::TooLarge, "too large"), 413, ""),
        (Error::internal("oops"), 500, ""),
    ];
    for (error, status, retry_after) in cases {
        *services.error.lock().unwrap() = Some(error.clone());
        let response = send(&router, request(&[("content-type", JSON)], VALID_JSON)).await;
        assert_eq!((response.status.as_u16(), response.text()), (status, error.message.as_str()));
        assert_eq!(response.header("retry-after"), retry_after);
    }
}

#[tokio::test]
async fn reports_rejections_on_request() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    let body =
        r#"{"streams":[{"values":[["1","a"],["1","bb"]]},{"values":[]},{"values":[["1","ccc"],["1","d"]]}]}"#;
    let accept = format!("text/plain, {PUSH_REPORT_MEDIA_TYPE};q=1");
    let headers = [("content-type", JSON), ("accept", &accept)];
    assert_eq!(send(&router, request(&headers, body)).await.status, 204);

    let reject = |range, reason, error| {
        let mut rejections = services.rejections.lock().unwrap();
        rejections.reject(range, reason);
        rejections.set_error(error);
    };
    reject(1..3, DiscardReason::LineTooLong, Error::invalid("too long"));
    let response = send(&router, request(&headers, body)).await;
    assert_eq!((response.status.as_u16(), response.header("content-type")), (400, PUSH_REPORT_MEDIA_TYPE));
    let expected = PushReport {
        message: "too long".into(),
        invalid_entries: 2,
        invalid_bytes: 5,
        throttled_streams: vec![],
    };
    assert_eq!(serde_json::from_slice::<PushReport>(&response.body).unwrap(), expected);

    reject(3..4, DiscardReason::StreamLimit, Error::limit("wait", Duration::from_secs(7)));
    let response = send(&router, request(&headers, body)).await;
    assert_eq!((response.status.as_u16(), response.header("retry-after")), (429, "7"));
    let expected = PushReport {
        message: "wait".into(),
        invalid_entries: 1,
        invalid_bytes: 2,
        throttled_streams: vec![2],
    };
    assert_eq!(serde_json::from_slice::<PushReport>(&response.body).unwrap(), expected);
    let response = send(&router, request(&headers[..1], body)).await;
    assert_eq!((response.status.as_u16(), response.text()), (429, "wait"));

    *services.error.lock().unwrap() = Some(Error::limit("whole push", Duration::from_secs(1)));
    assert_eq!(send(&router, request(&headers, body)).await.text(), "whole push");
}

#[tokio::test]
async fn stores_and_reports_push_with_malformed_records() {
    let services = Arc::new(MockServices::default());
    let config = Config { auth_enabled: false, ..Config::default() };
    let lenient = ApiDeps { limits: Arc::new(Arc::new(Limits::default())), ..deps(&services, config, None) };
    let router = skald_api::router(lenient).unwrap();
    let body = r#"{"streams":[{"values":[["x","a"],[null,"b"],[null,"b"]]},5,{"values":[7,["1","c"]]}]}"#;
    let response = send(&router, request(&[("content-type", JSON)], body)).await;
    assert_eq!(response.status, 400);
    assert!(response.text().starts_with("3 errors: malformed JSON at byte 25: "), "{}", response.text());
    let (_, push) = services.pushes.lock().unwrap().pop().unwrap();
    assert_eq!(push.entries.refs.iter().map(|e| e.timestamp).collect::<Vec<_>>(), [NOW, NOW + 1, 1]);

    services.rejections.lock().unwrap().reject(2..3, DiscardReason::StreamLimit);
    let response =
        send(&router, request(&[("content-type", JSON), ("accept", PUSH_REPORT_MEDIA_TYPE)], body)).await;
    let report: PushReport = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(
        (response.status.as_u16(), report.invalid_entries, report.throttled_streams),
        (429, 1, vec![2])
    );
}

#[tokio::test]
async fn stores_valid_otlp_record_beside_a_malformed_one() {
    // With this tag, the message is one of OTLP: a record with only a severity, and the malformed record `x`.
    let mut body = protobuf_message();
    body[13] = 0x12;
    let mut request = request(&[("content-type", PROTOBUF)], body);
    *request.uri_mut() = "/otlp/v1/logs".parse().unwrap();

    let services = Arc::new(MockServices::default());
    assert_eq!(send(&test_router(&services), request).await.status, 400);
    let (_, push) = services.pushes.lock().unwrap().pop().unwrap();
    assert_eq!(push.entries.refs.len(), 1);
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(0),
        ..proptest::prelude::ProptestConfig::with_cases(2000)
    })]

    /// On all three routes, any request either succeeds or gets a 4xx status with a message. Only OTLP then stores a part.
    #[test]
    fn accepts_or_cleanly_rejects_any_push(
        path in proptest::sample::select(vec!["/loki/api/v1/push", "/api/prom/push", "/otlp/v1/logs"]),
        content_type in proptest::sample::select(vec![JSON, PROTOBUF, "text/plain", "", "a/b; c"]),
        encoding in proptest::sample::select(vec!["", "gzip", "deflate", "snappy", "zstd", "br"]),
        seed in proptest::sample::select(vec![0, 1, 2, 3, 4]),
        mutations in proptest::collection::vec((proptest::prelude::any::<proptest::sample::Index>(), proptest::prelude::any::<u8>()), 0..3),
    ) {
        let mut body = match seed {
            0 => VALID_JSON.as_bytes().to_vec(),
            1 => snappy(&protobuf_message()),
            2 => gzip(VALID_JSON.as_bytes()),
            3 => protobuf_message(),
            _ => br#"{"resourceLogs":[{"scopeLogs":[{"logRecords":[{"body":{"stringValue":"x"}}]}]}]}"#.to_vec(),
        };
        for (index, byte) in mutations {
            let index = index.index(body.len());
            body[index] = byte;
        }
        let mut request = request(&[("content-type", content_type), ("content-encoding", encoding)], body);
        *request.uri_mut() = path.parse().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let services = Arc::new(MockServices::default());
        let response = runtime.block_on(send(&test_router(&services), request));
        let status = response.status.as_u16();
        let stored = services.pushes.lock().unwrap().len();
        let may_store = status == 204 || (status == 400 && path == "/otlp/v1/logs");
        proptest::prop_assert!(may_store && stored <= 1 || matches!(status, 400 | 413 | 422) && stored == 0, "{status}");
        proptest::prop_assert!(status == 204 || !response.body.is_empty());
    }
}

#[tokio::test]
async fn lists_rejections_of_each_format_for_their_tenant() {
    let services = Arc::new(MockServices::default());
    let router = test_router_with(&services, Config::default());
    let post = async |tenant: &str, path: &str, body: &'static str| {
        let request = Request::post(path).header("x-scope-orgid", tenant).header("content-type", JSON);
        send(&router, request.body(body.into()).unwrap()).await;
    };
    let list = async |tenant: &str| {
        let request = Request::get("/api/v1/rejections").header("x-scope-orgid", tenant);
        let response = send(&router, request.body(Body::empty()).unwrap()).await;
        let list: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        let describe =
            |item: &serde_json::Value| format!("{} {} {}", item["reason"], item["pushes"], item["example"]);
        list["rejections"].as_array().unwrap().iter().map(describe).collect::<Vec<_>>()
    };

    post("clean", "/loki/api/v1/push", VALID_JSON).await;
    post("clean", "/_unknown", "").await;
    assert_eq!(list("clean").await, [""; 0]);

    post("broken", "/loki/api/v1/push", "{").await;
    post("broken", "/v1/logs", "{").await;
    post("broken", "/insert/jsonline", "{").await;
    post("broken", "/_bulk", "{\"delete\":{}}\n{\"create\":{}}\n{}\n").await;
    assert_eq!(
        list("broken").await,
        [r#""malformed" 4 "logs are append-only; use the action index or create""#]
    );

    services.rejections.lock().unwrap().reject(0..1, DiscardReason::LineTooLong);
    services.rejections.lock().unwrap().set_error(Error::invalid("too long"));
    post("limited", "/loki/api/v1/push", VALID_JSON).await;
    post("limited", "/insert/lines", "x").await;
    post("limited", "/_bulk", "{\"create\":{}}\n{}\n").await;
    post(
        "limited",
        "/v1/logs",
        r#"{"resourceLogs":[{"scopeLogs":[{"logRecords":[{"body":{"stringValue":"x"}}]}]}]}"#,
    )
    .await;
    *services.error.lock().unwrap() = Some(Error::unavailable("no quorum"));
    post("limited", "/index/_doc", "{}").await;
    assert_eq!(list("limited").await, [r#""line_too_long" 4 "too long""#, r#""unavailable" 1 "no quorum""#]);
}

#[tokio::test]
async fn push_to_an_unknown_route_lists_the_push_endpoints() {
    let router = test_router(&Arc::new(MockServices::default()));
    for (method, path) in [("POST", "/services/collector"), ("PUT", "/insert/other")] {
        let request = Request::builder().method(method).uri(path).body(Body::from("{}")).unwrap();
        let response = send(&router, request).await;
        assert_eq!(response.status, 404, "{path}");
        assert!(response.text().contains("/v1/logs (OTLP), /insert/lines"), "{}", response.text());
    }
}
