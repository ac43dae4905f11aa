//! Makes compressed pushes that must be refused: what they have inside is no push, and often they are damaged, lie about their
//! size, or are compressed more than once.

use std::io::Write as _;

use skald_harness::random::Random;

use super::pick;
use super::request::Request;

/// An encoding: its name in `Content-Encoding`, and how it is written.
type Encoding = (&'static str, fn(&[u8]) -> Vec<u8>);

/// The routes with the encodings that they take. All of them want JSON.
const ROUTES: [(&str, &[Encoding]); 4] = [
    ("/loki/api/v1/push", &[("gzip", gzip), ("deflate", deflate)]),
    ("/api/prom/push", &[("gzip", gzip), ("deflate", deflate)]),
    ("/otlp/v1/logs", &[("gzip", gzip), ("zstd", zstd), ("lz4", lz4)]),
    ("/insert/jsonline", &[("gzip", gzip), ("deflate", deflate), ("zstd", zstd)]),
];

/// The longest body before it is compressed, in bytes. The server of the test takes less.
const INSIDE_MAX: u64 = 16 << 20;

/// Makes a push.
pub(super) fn generate(random: &mut Random) -> Request {
    let (path, encodings) = ROUTES[random.within(0..ROUTES.len() as u64) as usize];
    let (name, compress) = encodings[random.within(0..encodings.len() as u64) as usize];
    // Mostly small, sometimes larger than allowed.
    let most = INSIDE_MAX >> random.within(0..20);
    let length = random.within(1..most.max(2)) as usize;
    let inside = inside(random, length);
    let mut body = compress(&inside);
    for _ in 0..random.within(0..3) {
        body = change(random, body, compress);
    }
    Request::new("compressed", "POST", path)
        .with("Content-Type", "application/json")
        .with("Content-Encoding", name)
        .body(body)
}

/// Makes text that begins like a push or like nothing, and never ends like one.
fn inside(random: &mut Random, length: usize) -> Vec<u8> {
    let beginnings = ["x", "[", "{\"streams\":[", "{\"resourceLogs\":[", "{\"streams\":[{\"values\":["];
    let pieces = ["x", "[", "{},", "[\"1\",\"\"],", "{\"a\":", "{\"stream\":{}},", "\"a\":\"b\","];
    let mut text = pick(random, &beginnings).as_bytes().to_vec();
    let piece = pick(random, &pieces).as_bytes();
    text.extend(piece.iter().cycle().take(length));
    text
}

/// Damages a compressed body, or makes it lie.
fn change(random: &mut Random, mut body: Vec<u8>, compress: fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let at = random.within(0..body.len().max(1) as u64) as usize;
    match random.within(0..6) {
        0 => body.truncate(at),
        1 => {
            if let Some(byte) = body.get_mut(at) {
                *byte ^= 1 << random.within(0..8);
            }
        }
        // The length at the end of gzip, and nothing in particular in the others.
        2 => {
            let end = body.len().saturating_sub(4);
            body[end..].fill(random.next() as u8);
        }
        // Another part behind, which says that there is little.
        3 => body.extend(compress(b"x")),
        // The head of a frame names the window or the size of the content, which the decoder may have to keep.
        4 => {
            if let Some(byte) = body.get_mut(4 + random.within(0..6) as usize) {
                *byte = random.next() as u8;
            }
        }
        _ => body = compress(&body),
    }
    body
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("memory takes everything");
    encoder.finish().expect("memory takes everything")
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("memory takes everything");
    encoder.finish().expect("memory takes everything")
}

fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).expect("memory takes everything")
}

fn lz4(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
    encoder.write_all(bytes).expect("memory takes everything");
    encoder.finish().expect("memory takes everything")
}
