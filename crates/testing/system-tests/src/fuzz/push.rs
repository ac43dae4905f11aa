//! Generates pushes with invalid headers, encoding, structure or content.

use serde_json::{Value, json};
use skald_harness::clock::now;
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::random::Random;

use super::compressed::gzip;
use super::request::Request;

const PUSH_PATHS: [&str; 2] = ["/loki/api/v1/push", "/api/prom/push"];
const OTLP_PATH: &str = "/otlp/v1/logs";

/// Generates a malformed push.
pub(super) fn generate(random: &mut Random) -> Request {
    let request = match random.within(0..100) {
        0..12 => bad_headers(random),
        12..30 => bad_json_syntax(random),
        30..50 => bad_json_shape(random),
        50..65 => bad_content(random),
        65..82 => bad_protobuf(random),
        82..92 => bad_otlp(random),
        _ => too_large(random),
    };
    // Chunked transfer encoding must not affect the result.
    Request { chunked: random.percent(20), ..request }
}

fn json_push(family: &'static str, body: impl Into<Vec<u8>>) -> Request {
    Request::new(family, "POST", PUSH_PATHS[0]).with_header("Content-Type", "application/json").body(body)
}

/// Returns a valid push, as a base for mutations.
fn valid_push() -> Value {
    json!({"streams": [{"stream": {"a": "b"}, "values": [[now().to_string(), "x", {"k": "v"}]]}]})
}

/// Generates a push whose headers do not match its body.
fn bad_headers(random: &mut Random) -> Request {
    let request = json_push("headers", valid_push().to_string());
    // A wrong `Content-Type` is no error, because the body shows its format.
    match random.within(0..2) {
        0 => request.with_header(
            "Content-Encoding",
            random.pick(&["br", "zstd", "identity, x", "GZIP2", "é", "gzip, gzip"]),
        ),
        _ => request.with_header("Content-Encoding", random.pick(&["gzip", "deflate"])),
    }
}

/// Generates a push whose body is not valid JSON.
fn bad_json_syntax(random: &mut Random) -> Request {
    let text = valid_push().to_string();
    let body = match random.within(0..6) {
        // A truncated object is always invalid. (Trailing data after the object is ignored, as in Loki.)
        0 => text.as_bytes()[..random.index(text.len())].to_vec(),
        1 => format!("{}{text}", random.pick(&["}", "]", ",", "x", ":", "\"", "\0"])).into_bytes(),
        2 => "[".repeat(random.within(1..100_000) as usize).into_bytes(),
        3 => format!("{{\"streams\":{}", "[".repeat(random.within(1..50_000) as usize)).into_bytes(),
        4 => (0..random.within(1..300)).map(|_| random.next() as u8).chain([0x80]).collect(),
        _ => {
            let mut bytes = text.into_bytes();
            // Control characters are tolerated within strings, so replace a separator.
            let separators: Vec<_> = (0..bytes.len()).filter(|i| b"{}[]:,".contains(&bytes[*i])).collect();
            let offset = random.pick(&separators);
            bytes[offset] = random.within(1..9) as u8;
            bytes
        }
    };
    json_push("syntax", body)
}

/// Generates a push whose JSON has the wrong structure.
fn bad_json_shape(random: &mut Random) -> Request {
    let timestamp = now().to_string();
    let wrong_type: Value = match random.within(0..6) {
        0 => json!(7),
        1 => json!(-1.5e300),
        2 => json!("text"),
        3 => json!([[[]]]),
        4 => json!(true),
        _ => json!({"a": {"b": {}}}),
    };
    let number = json!(random.next() as i64);

    // Non-string values of labels, lines and metadata are converted, and the line is optional: not tested.
    let body = match random.within(0..12) {
        0 => json!({"streams": wrong_type}),
        1 => json!({"streams": [[wrong_type]]}),
        2 => json!({"streams": [{"stream": number, "values": [[timestamp, "x"]]}]}),
        3 => json!({"streams": [{"stream": [number], "values": [[timestamp, "x"]]}]}),
        4 => json!({"streams": [{"stream": {"a": "b"}, "values": number}]}),
        5 => json!({"streams": [{"stream": {"a": "b"}, "values": [number]}]}),
        6 => json!({"streams": [{"stream": {"a": "b"}, "values": [{"ts": timestamp, "line": "x"}]}]}),
        7 => json!({"streams": [{"stream": {"a": "b"}, "values": [[[now()], "x"]]}]}),
        8 => json!({"streams": [{"stream": {"a": "b"}, "values": [[timestamp, null]]}]}),
        9 => json!({"streams": [{"stream": {"a": "b"}, "values": [[timestamp, "x", "metadata"]]}]}),
        10 => json!({"streams": [{"stream": {"a": "b"}, "values": [[timestamp, "x", [number]]]}]}),
        _ => json!({"streams": []}),
    };
    json_push("shape", body.to_string())
}

/// Generates a well-formed push whose labels, timestamp, line or metadata fail validation.
fn bad_content(random: &mut Random) -> Request {
    let labels = json!({"a": "b"});
    let timestamp = now().to_string();

    // The lengths and counts below exceed the default limits.
    let body = match random.within(1..10) {
        // Invalid characters in a name are converted, so only its length can be wrong.
        1 => push_body(json!({filler(1025): "b"}), json!([timestamp, "x"])),
        2 => push_body(json!({"a": filler(16_385)}), json!([timestamp, "x"])),
        3 => {
            let many: serde_json::Map<_, _> =
                (0..random.within(129..400)).map(|n| (format!("l{n}"), json!("x"))).collect();
            push_body(Value::Object(many), json!([timestamp, "x"]))
        }
        4 => {
            let timestamps =
                ["x", "1.5", "1e3", "99999999999999999999", "-99999999999999999999", "0x10", " 1", "1 "];
            push_body(labels, json!([random.pick(&timestamps), "x"]))
        }
        5 => push_body(
            labels,
            json!([random.within(0..now() as u64 - 30 * 86_400_000_000_000).to_string(), "x"]),
        ),
        6 => push_body(labels, json!([(now() + 3_600_000_000_000).to_string(), "x"])),
        7 => push_body(labels, json!([timestamp, filler(random.within(262_145..600_000) as usize)])),
        8 => {
            let many: serde_json::Map<_, _> =
                (0..random.within(1025..3000)).map(|n| (format!("m{n}"), json!("x"))).collect();
            push_body(labels, json!([timestamp, "x", many]))
        }
        _ => push_body(
            labels,
            json!([timestamp, "x", {"m": filler(random.within(262_145..600_000) as usize)}]),
        ),
    };
    json_push("content", body.to_string())
}

fn push_body(labels: Value, entry: Value) -> Value {
    let stream = Value::from_iter([("stream", labels), ("values", Value::Array(vec![entry]))]);
    json!({"streams": [stream]})
}

fn filler(length: usize) -> String {
    "x".repeat(length)
}

fn snappy(bytes: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(bytes).expect("input is below Snappy's size limit")
}

/// Generates a push with a corrupt Snappy or protobuf encoding.
fn bad_protobuf(random: &mut Random) -> Request {
    let entries = ["x", "y"].map(|line| Entry {
        timestamp: now(),
        line: line.into(),
        metadata: vec![("k".into(), "v".into())],
    });
    let stream = Stream::new(&[("a", "b")], entries.into());
    let valid = encode_protobuf(&[stream]).expect("input is below Snappy's size limit").bytes;
    let plain = snap::raw::Decoder::new().decompress_vec(&valid).expect("input was just compressed");

    let body = match random.within(0..8) {
        0 => valid[..random.index(valid.len())].to_vec(),
        // The body is a single length-delimited field, so any truncation is invalid.
        1 => snappy(&plain[..random.within(1..plain.len() as u64) as usize]),
        // Declares a decompressed length of 4 GB.
        2 => [&[0xff, 0xff, 0xff, 0xff, 0x0f][..], &valid].concat(),
        // Snappy's framing format, which the push API does not accept.
        3 => [&b"\xff\x06\x00\x00sNaPpY"[..], &valid].concat(),
        4 => plain[..plain.len() - 1].to_vec(),
        // Invalid label strings.
        5 => {
            let invalid = ["{", "}", "1", "{a}", "{a=}", "{a=\"b\"", "{a=\"b\",a=\"c\"}", "{a=~\"b\"}"];
            let text = random.pick(&invalid);
            // A stream with these labels (field 1) and one empty entry (field 2), as field 1 of the request.
            let inner = [&[0x0a, text.len() as u8][..], text.as_bytes(), &[0x12, 0x00]].concat();
            snappy(&[&[0x0a, inner.len() as u8][..], &inner].concat())
        }
        // Invalid tags: wire types 6 and 7, an unmatched end-group tag, and field number 0.
        6 => {
            snappy(&[random.pick(&[&[0x0e_u8, 1][..], &[0x0f, 1], &[0x0c], &[0x00, 0x00]]), b"abc"].concat())
        }
        _ => snappy(&[0xff; 300]),
    };

    let content_type =
        random.pick(&["application/x-protobuf", "application/x-protobuf; charset=utf-8", "text/plain"]);
    Request::new("protobuf", "POST", random.pick(&PUSH_PATHS))
        .with_header("Content-Type", content_type)
        .body(body)
}

fn bad_otlp(random: &mut Random) -> Request {
    let record = json!({"timeUnixNano": now().to_string(), "body": {"stringValue": "x"}});
    let valid = json!({"resourceLogs": [{"scopeLogs": [{"logRecords": [record]}]}]}).to_string();
    let request = Request::new("otlp", "POST", OTLP_PATH).with_header("Content-Type", "application/json");

    match random.within(0..7) {
        0 => request.body(&valid.as_bytes()[..1 + random.index(valid.len() - 1)]),
        1 => request.body(json!({"resourceLogs": 7}).to_string()),
        2 => request.body(format!("[{valid}]")),
        3 => {
            let body = vec![0xff; random.within(1..300) as usize];
            request.with_header("Content-Type", "application/x-protobuf").body(body)
        }
        4 => request
            .with_header("Content-Type", random.pick(&["text/plain", "application/xml", "x/y"]))
            .body("<logs/>"),
        5 => request.with_header("Content-Encoding", random.pick(&["gzip", "zstd", "lz4", "br"])).body(valid),
        _ => request.body(format!("{{\"resourceLogs\":{}", "[".repeat(random.within(1..50_000) as usize))),
    }
}

/// Generates a push whose body exceeds the size limit, before or after decompression.
fn too_large(random: &mut Random) -> Request {
    match random.within(0..4) {
        0 => json_push("size", padded_push(random.within(1 << 20..3 << 20) as usize)),
        1 => Request::new("size", "POST", random.pick(&PUSH_PATHS))
            .with_header("Content-Type", "application/x-protobuf")
            .body(snappy(&vec![0x0a; 9 << 20])),
        2 => {
            let bomb = gzip(padded_push(9 << 20).as_bytes());
            json_push("size", bomb).with_header("Content-Encoding", "gzip")
        }
        // A truncated gzip stream.
        _ => {
            let compressed = gzip(valid_push().to_string().as_bytes());
            let length = random.index(compressed.len());
            json_push("size", &compressed[..length]).with_header("Content-Encoding", "gzip")
        }
    }
}

/// Returns a push without streams that has `length` bytes in an unknown field.
fn padded_push(length: usize) -> String {
    format!("{{\"streams\":[],\"x\":\"{}\"}}", filler(length))
}
