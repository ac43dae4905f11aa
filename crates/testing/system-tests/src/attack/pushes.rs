//! Push attacks: decompression bombs, memory amplification and stalled uploads.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use skald_harness::server::Response;

use super::Attack;
use super::target::{ATTACKER, Target, expect_rejection, parse_response};
use super::tenants::FORM;

pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "push-labels", config: "", run: many_labels },
    Attack { name: "push-inflated", config: "", run: gzip_bomb },
    Attack { name: "push-window", config: "", run: large_windows },
    Attack { name: "push-copied", config: "", run: copied_attributes },
    Attack { name: "push-stalled", config: "", run: stalled_uploads },
    Attack { name: "form-stalled", config: "", run: stalled_forms },
];

/// Number of concurrent requests.
const CONCURRENCY: usize = 8;

const JSON: &str = "application/json";

/// Streams with 60,000 labels.
fn many_labels(target: &Target) -> Result<()> {
    let mut object = String::new();
    let mut text = String::new();
    for i in 0..60_000 {
        let comma = if i > 0 { "," } else { "" };
        write!(object, "{comma}\"label_{i}\":\"x\"").context("failed to format a label")?;
        write!(text, "{comma}label_{i}=\\\"x\\\"").context("failed to format a label")?;
    }
    let v1 = gzip(format!(r#"{{"streams":[{{"stream":{{{object}}},"values":[["1","x"]]}}]}}"#).as_bytes())?;
    let legacy =
        gzip(format!(r#"{{"streams":[{{"labels":"{{{text}}}","entries":[{{"line":"x"}}]}}]}}"#).as_bytes())?;
    run_concurrently(3 * CONCURRENCY, |i| {
        let (path, body) = if i % 2 == 0 { ("/loki/api/v1/push", &v1) } else { ("/api/prom/push", &legacy) };
        loop {
            let response = send(target, path, JSON, "gzip", body)?;
            // Retry while other requests hold the in-flight memory budget.
            if response.status != 429 {
                return expect_rejection(&response, "max_label_names_per_series");
            }
        }
    })
}

/// A 255 KB gzip body that expands to 250 MB, although its trailer declares a size of one byte.
fn gzip_bomb(target: &Target) -> Result<()> {
    let body = [gzip(&vec![b' '; 250 << 20])?, gzip(b" ")?].concat();
    run_concurrently(3 * CONCURRENCY, |i| {
        let path = ["/loki/api/v1/push", "/otlp/v1/logs", "/insert/lines"][i % 3];
        expect_rejection(&send(target, path, JSON, "gzip", &body)?, "max_inflight_bytes")
    })
}

/// Zstandard frames that require a 128 MB decoder window.
fn large_windows(target: &Target) -> Result<()> {
    // Magic number, no flags, window descriptor, then RLE blocks of 128 KiB each.
    let frame = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 17 << 3][..], &[0x02, 0x00, 0x10, b' '].repeat(100)].concat();
    run_concurrently(3 * CONCURRENCY, |_| {
        expect_rejection(&send(target, "/otlp/v1/logs", JSON, "zstd", &frame)?, "max_inflight_bytes")
    })
}

/// A large OTLP resource attribute, which is copied into each of 20,000 records.
fn copied_attributes(target: &Target) -> Result<()> {
    let records = vec![r#"{"body":{"stringValue":"x"}}"#; 20_000].join(",");
    let attribute = format!(r#"{{"key":"a","value":{{"stringValue":"{}"}}}}"#, "x".repeat(60_000));
    let body = format!(
        r#"{{"resourceLogs":[{{"resource":{{"attributes":[{attribute}]}},"scopeLogs":[{{"logRecords":[{records}]}}]}}]}}"#
    );
    let body = gzip(body.as_bytes())?;
    run_concurrently(3 * CONCURRENCY, |_| {
        expect_rejection(&send(target, "/otlp/v1/logs", JSON, "gzip", &body)?, "max_inflight_bytes")
    })
}

/// Uploads that stall just before completion must not block another large push.
fn stalled_uploads(target: &Target) -> Result<()> {
    let partial_body = vec![b' '; 15 << 20];
    let stalled = (0..4)
        .map(|_| send_partial(target, "/loki/api/v1/push", JSON, 16 << 20, &partial_body))
        .collect::<Result<Vec<_>>>()?;
    let lines = vec!["x".repeat(200_000); 20];
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    let start = Instant::now();
    // Retry rejected pushes, as any real client does.
    while let Err(error) = target.push(&lines) {
        if start.elapsed() > Duration::from_secs(10) {
            return Err(error);
        }
        sleep(Duration::from_millis(500));
    }
    drop(stalled);
    Ok(())
}

/// Stalled form uploads must not block other form-encoded queries.
fn stalled_forms(target: &Target) -> Result<()> {
    let partial_body = [&b"query="[..], &vec![b'x'; 2 << 20]].concat();
    let mut stalled = Vec::new();
    for _ in 0..50 {
        stalled.push(send_partial(target, "/loki/api/v1/query", FORM, 10 << 20, &partial_body)?);
    }
    let response = send(target, "/loki/api/v1/query", FORM, "", b"query=vector(1)")?;
    if response.status != 200 {
        bail!("form-encoded query returned status {}: {}", response.status, response.text());
    }
    Ok(())
}

/// Sends the request headers and part of the body. The server may close the connection early.
fn send_partial(
    target: &Target,
    path: &str,
    media_type: &str,
    length: usize,
    partial_body: &[u8],
) -> Result<TcpStream> {
    let mut stream = target.connect()?;
    stream.set_write_timeout(Some(Duration::from_millis(100))).context("failed to set a timeout")?;
    let headers = request_headers(path, media_type, "", length);
    stream.write_all(headers.as_bytes()).context("failed to send the headers")?;
    let _ = stream.write_all(partial_body);
    Ok(stream)
}

fn request_headers(path: &str, media_type: &str, encoding: &str, length: usize) -> String {
    let encoding =
        if encoding.is_empty() { String::new() } else { format!("Content-Encoding: {encoding}\r\n") };
    format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nX-Scope-OrgID: {ATTACKER}\r\nContent-Type: {media_type}\r\n\
         {encoding}Content-Length: {length}\r\nConnection: close\r\n\r\n"
    )
}

/// Sends a request with a compressed body.
fn send(target: &Target, path: &str, media_type: &str, encoding: &str, body: &[u8]) -> Result<Response> {
    let mut stream = target.connect()?;
    let headers = request_headers(path, media_type, encoding, body.len());
    stream.write_all(headers.as_bytes()).context("failed to send the headers")?;
    stream.write_all(body).context("failed to send the body")?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).context("failed to read the response")?;
    parse_response(&String::from_utf8_lossy(&bytes))
}

/// Makes `count` calls on [`CONCURRENCY`] threads. Returns the first error.
fn run_concurrently(count: usize, call: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let call = &call;
        let threads: Vec<_> = (0..CONCURRENCY)
            .map(|first| scope.spawn(move || (first..count).step_by(CONCURRENCY).try_for_each(call)))
            .collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("thread panicked"))
    })
}

fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes).context("failed to compress")?;
    encoder.finish().context("failed to compress")
}
