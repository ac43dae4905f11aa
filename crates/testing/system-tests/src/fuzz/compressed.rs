//! Generates invalid compressed pushes. The payload is never a valid push, and the compressed stream is often
//! corrupt, declares a wrong size, or is compressed more than once.

use std::io::Write as _;

use skald_harness::random::Random;

use super::request::Request;

/// A `Content-Encoding` name and its compression function.
type Encoding = (&'static str, fn(&[u8]) -> Vec<u8>);

/// The push routes and the encodings that they accept. All of them accept JSON.
const ROUTES: [(&str, &[Encoding]); 4] = [
    ("/loki/api/v1/push", &[("gzip", gzip), ("deflate", deflate)]),
    ("/api/prom/push", &[("gzip", gzip), ("deflate", deflate)]),
    ("/otlp/v1/logs", &[("gzip", gzip), ("zstd", zstd), ("lz4", lz4)]),
    ("/insert/jsonline", &[("gzip", gzip), ("deflate", deflate), ("zstd", zstd)]),
];

/// Maximum uncompressed payload size. It exceeds the test server's limit.
const MAX_PAYLOAD_BYTES: u64 = 16 << 20;

/// Generates an invalid compressed push.
pub(super) fn generate(random: &mut Random) -> Request {
    let (path, encodings) = random.pick(&ROUTES);
    let (name, compress) = random.pick(encodings);
    // Mostly small, sometimes over the limit.
    let max_length = MAX_PAYLOAD_BYTES >> random.within(0..20);
    let length = random.within(1..max_length.max(2)) as usize;
    let payload = invalid_payload(random, length);
    let mut body = compress(&payload);
    for _ in 0..random.within(0..3) {
        body = mutate(random, body, compress);
    }
    Request::new("compressed", "POST", path)
        .with_header("Content-Type", "application/json")
        .with_header("Content-Encoding", name)
        .body(body)
}

/// Generates a payload that may start like a push but is never complete.
fn invalid_payload(random: &mut Random, length: usize) -> Vec<u8> {
    let prefixes = ["x", "[", "{\"streams\":[", "{\"resourceLogs\":[", "{\"streams\":[{\"values\":["];
    let fillers = ["x", "[", "{},", "[\"1\",\"\"],", "{\"a\":", "{\"stream\":{}},", "\"a\":\"b\","];
    let mut text = random.pick(&prefixes).as_bytes().to_vec();
    let filler = random.pick(&fillers).as_bytes();
    text.extend(filler.iter().cycle().take(length));
    text
}

/// Applies one random mutation to a compressed body.
fn mutate(random: &mut Random, mut body: Vec<u8>, compress: fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let offset = random.index(body.len().max(1));
    match random.within(0..6) {
        0 => body.truncate(offset),
        1 => {
            if let Some(byte) = body.get_mut(offset) {
                *byte ^= 1 << random.within(0..8);
            }
        }
        // Overwrite the last four bytes, which in gzip hold the uncompressed size.
        2 => {
            let end = body.len().saturating_sub(4);
            body[end..].fill(random.next() as u8);
        }
        // Append a second member or frame that declares a tiny size.
        3 => body.extend(compress(b"x")),
        // Corrupt the frame header, whose window or content size determines the decoder's allocation.
        4 => {
            if let Some(byte) = body.get_mut(4 + random.within(0..6) as usize) {
                *byte = random.next() as u8;
            }
        }
        _ => body = compress(&body),
    }
    body
}

pub(super) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("writing to a Vec cannot fail");
    encoder.finish().expect("writing to a Vec cannot fail")
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("writing to a Vec cannot fail");
    encoder.finish().expect("writing to a Vec cannot fail")
}

fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).expect("writing to a Vec cannot fail")
}

fn lz4(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
    encoder.write_all(bytes).expect("writing to a Vec cannot fail");
    encoder.finish().expect("writing to a Vec cannot fail")
}
