//! Push decoding benchmark. Reports uncompressed line bytes per CPU second on one core, using the same
//! allocator as the `skald` binary.
#![allow(missing_docs, reason = "criterion macros generate undocumented items")]

use std::fmt::Write as _;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use prost::Message;
use skald_formats::budget::{DecodeBudget, SizeLimit};
use skald_formats::compression::snappy;
use skald_formats::loki::{json, protobuf};
use skald_testkit::CpuTime;

#[derive(Clone, PartialEq, Message)]
struct PushRequest {
    #[prost(message, repeated, tag = "1")]
    streams: Vec<Stream>,
}
#[derive(Clone, PartialEq, Message)]
struct Stream {
    #[prost(string, tag = "1")]
    labels: String,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<Entry>,
}
#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(message, optional, tag = "1")]
    timestamp: Option<Time>,
    #[prost(string, tag = "2")]
    line: String,
}
#[derive(Clone, Copy, PartialEq, Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns a push with about 1 MB of typical service logs (repeated words, random IDs and numbers), and the
/// total size of its lines in bytes.
fn sample_request() -> (PushRequest, u64) {
    // Xorshift64 with a fixed seed, so that every run decodes the same push.
    let mut seed = 7u64;
    let mut random = move || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed
    };
    let mut line_bytes = 0;
    let streams = (0..10)
        .map(|s| {
            let entries = (0..700)
                .map(|i| {
                    let mut line = String::new();
                    let _ = write!(
                        line,
                        "level=info ts=2026-01-15T01:{:02}:{:02}Z caller=handler.go:{} msg=\"request done\" \
                         trace_id={:016x} path=/api/v1/items/{} status=200 duration={}ms",
                        i / 60 % 60,
                        i % 60,
                        random() % 400,
                        random(),
                        random() % 10_000,
                        random() % 900
                    );
                    line_bytes += line.len() as u64;
                    Entry {
                        timestamp: Some(Time {
                            seconds: 1_768_438_800 + i,
                            nanos: (random() % 1_000_000_000) as i32,
                        }),
                        line,
                    }
                })
                .collect();
            Stream { labels: format!("{{app=\"shop\", pod=\"shop-{s}\"}}"), entries }
        })
        .collect();
    (PushRequest { streams }, line_bytes)
}

fn to_json(request: &PushRequest) -> Vec<u8> {
    let streams: Vec<_> = request
        .streams
        .iter()
        .map(|s| {
            let values: Vec<_> = s
                .entries
                .iter()
                .map(|e| {
                    let t = e.timestamp.unwrap_or_default();
                    serde_json::json!([format!("{}{:09}", t.seconds, t.nanos), e.line])
                })
                .collect();
            serde_json::json!({"stream": {"app": "shop", "pod": s.labels}, "values": values})
        })
        .collect();
    serde_json::json!({ "streams": streams }).to_string().into_bytes()
}

fn benches(c: &mut Criterion<CpuTime>) {
    let (request, line_bytes) = sample_request();
    let message = Bytes::from(request.encode_to_vec());
    let compressed = Bytes::from(snap::raw::Encoder::new().compress_vec(&message).expect("fits"));
    let json = Bytes::from(to_json(&request));
    let default_budget = DecodeBudget::default();

    let mut group = c.benchmark_group("decode");
    group.throughput(Throughput::Bytes(line_bytes));
    group.bench_function("snappy", |b| {
        b.iter(|| snappy::decompress(&compressed, SizeLimit::ENTRY_OFFSETS).expect("valid"));
    });
    group.bench_function("protobuf", |b| {
        b.iter(|| protobuf::decode(message.clone(), None, default_budget).expect("valid"));
    });
    group.bench_function("snappy protobuf", |b| {
        b.iter(|| {
            protobuf::decode_snappy(&compressed, SizeLimit::ENTRY_OFFSETS, None, default_budget)
                .expect("valid")
        });
    });
    group.bench_function("prost", |b| b.iter(|| PushRequest::decode(&message[..]).expect("valid")));
    group.bench_function("json", |b| {
        b.iter(|| json::decode(&json, json::ApiVersion::V1, None, default_budget).expect("valid"));
    });
    group.bench_function("calibration: utf-8 check", |b| {
        b.iter(|| simdutf8::basic::from_utf8(&json).map(str::len).unwrap_or(0));
    });
    group.finish();
}

criterion_group! {
    name = decoding;
    config = Criterion::default().with_measurement(CpuTime::Thread);
    targets = benches
}
criterion_main!(decoding);
