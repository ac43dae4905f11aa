//! Pushes that are small on the wire and large behind it, or that never end.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use skald_harness::server::Answer;

use super::Attack;
use super::target::{ATTACKER, Target, expect_refusal};

/// The attacks of this module.
pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "push-labels", config: "", run: many_labels },
    Attack { name: "push-inflated", config: "", run: inflated },
    Attack { name: "push-window", config: "", run: large_windows },
    Attack { name: "push-copied", config: "", run: copied_attributes },
    Attack { name: "push-stalled", config: "", run: stalled_uploads },
    Attack { name: "form-stalled", config: "", run: stalled_forms },
];

/// Number of requests at a time.
const AT_A_TIME: usize = 8;

const JSON: &str = "application/json";

/// Streams with 60,000 labels.
fn many_labels(target: &Target) -> Result<()> {
    let (mut object, mut text) = (String::new(), String::new());
    for i in 0..60_000 {
        let comma = if i > 0 { "," } else { "" };
        write!(object, "{comma}\"label_{i}\":\"x\"").context("a string takes everything")?;
        write!(text, "{comma}label_{i}=\\\"x\\\"").context("a string takes everything")?;
    }
    let v1 = gzip(format!(r#"{{"streams":[{{"stream":{{{object}}},"values":[["1","x"]]}}]}}"#).as_bytes())?;
    let legacy =
        gzip(format!(r#"{{"streams":[{{"labels":"{{{text}}}","entries":[{{"line":"x"}}]}}]}}"#).as_bytes())?;
    together(3 * AT_A_TIME, |i| {
        let (path, body) = if i % 2 == 0 { ("/loki/api/v1/push", &v1) } else { ("/api/prom/push", &legacy) };
        loop {
            let answer = send(target, path, JSON, "gzip", body)?;
            // While others have the memory, the attacker tries again.
            if answer.status != 429 {
                return expect_refusal(&answer, "max_label_names_per_series");
            }
        }
    })
}

/// 255 KB that become 250 MB, and say at their end that they are one byte.
fn inflated(target: &Target) -> Result<()> {
    let body = [gzip(&vec![b' '; 250 << 20])?, gzip(b" ")?].concat();
    together(3 * AT_A_TIME, |i| {
        let path = ["/loki/api/v1/push", "/otlp/v1/logs", "/insert/jsonline"][i % 3];
        expect_refusal(&send(target, path, JSON, "gzip", &body)?, "inflight_bytes_max")
    })
}

/// Frames of Zstandard for which the decoder has to keep 128 MB.
fn large_windows(target: &Target) -> Result<()> {
    // The magic number, no flags, the window, and a block that repeats one byte 128 KiB times.
    let frame = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 17 << 3][..], &[0x02, 0x00, 0x10, b' '].repeat(100)].concat();
    together(3 * AT_A_TIME, |_| {
        expect_refusal(&send(target, "/otlp/v1/logs", JSON, "zstd", &frame)?, "inflight_bytes_max")
    })
}

/// Attributes of a resource, which each of its records gets.
fn copied_attributes(target: &Target) -> Result<()> {
    let records = vec![r#"{"body":{"stringValue":"x"}}"#; 20_000].join(",");
    let attribute = format!(r#"{{"key":"a","value":{{"stringValue":"{}"}}}}"#, "x".repeat(60_000));
    let body = format!(
        r#"{{"resourceLogs":[{{"resource":{{"attributes":[{attribute}]}},"scopeLogs":[{{"logRecords":[{records}]}}]}}]}}"#
    );
    let body = gzip(body.as_bytes())?;
    together(3 * AT_A_TIME, |_| {
        expect_refusal(&send(target, "/otlp/v1/logs", JSON, "gzip", &body)?, "inflight_bytes_max")
    })
}

/// Uploads that stop shortly before their end, while another large one wants its turn.
fn stalled_uploads(target: &Target) -> Result<()> {
    let part = vec![b' '; 15 << 20];
    let stalled = (0..4)
        .map(|_| begin(target, "/loki/api/v1/push", JSON, 16 << 20, &part))
        .collect::<Result<Vec<_>>>()?;
    let lines = vec!["x".repeat(200_000); 20];
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    let start = Instant::now();
    // Like every client, this one tries again when it is told to.
    while let Err(error) = target.push(&lines) {
        if start.elapsed() > Duration::from_secs(10) {
            return Err(error);
        }
        sleep(Duration::from_millis(500));
    }
    drop(stalled);
    Ok(())
}

/// Forms that stop somewhere, while others ask queries by form.
fn stalled_forms(target: &Target) -> Result<()> {
    const FORM: &str = "application/x-www-form-urlencoded";
    let part = [&b"query="[..], &vec![b'x'; 2 << 20]].concat();
    let mut stalled = Vec::new();
    for _ in 0..50 {
        stalled.push(begin(target, "/loki/api/v1/query", FORM, 10 << 20, &part)?);
    }
    let answer = send(target, "/loki/api/v1/query", FORM, "", b"query=vector(1)")?;
    if answer.status != 200 {
        bail!("a query by form got status {}: {}", answer.status, answer.text());
    }
    Ok(())
}

/// Sends the head of a request and a part of its body. The server may break it off.
fn begin(target: &Target, path: &str, media_type: &str, length: usize, part: &[u8]) -> Result<TcpStream> {
    let mut stream = target.connect()?;
    stream.set_write_timeout(Some(Duration::from_millis(100))).context("failed to set a timeout")?;
    let head = head(path, media_type, "", length);
    stream.write_all(head.as_bytes()).context("failed to send a head")?;
    let _ = stream.write_all(part);
    Ok(stream)
}

fn head(path: &str, media_type: &str, encoding: &str, length: usize) -> String {
    let encoding =
        if encoding.is_empty() { String::new() } else { format!("Content-Encoding: {encoding}\r\n") };
    format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nX-Scope-OrgID: {ATTACKER}\r\nContent-Type: {media_type}\r\n\
         {encoding}Content-Length: {length}\r\nConnection: close\r\n\r\n"
    )
}

/// Sends a request with a compressed body.
fn send(target: &Target, path: &str, media_type: &str, encoding: &str, body: &[u8]) -> Result<Answer> {
    let mut stream = target.connect()?;
    stream
        .write_all(head(path, media_type, encoding, body.len()).as_bytes())
        .context("failed to send a head")?;
    stream.write_all(body).context("failed to send a body")?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).context("no complete answer")?;
    // Refusals of OTLP are protobuf with a text inside.
    let text = String::from_utf8_lossy(&bytes);
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok(Answer {
        status: status.context("an answer without a status")?,
        body: body.into(),
        ..Answer::default()
    })
}

/// Makes `count` calls, some of them at a time. Returns the first error.
fn together(count: usize, call: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let call = &call;
        let threads: Vec<_> = (0..AT_A_TIME)
            .map(|first| scope.spawn(move || (first..count).step_by(AT_A_TIME).try_for_each(call)))
            .collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("the thread does not panic"))
    })
}

fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes).context("memory takes everything")?;
    encoder.finish().context("memory takes everything")
}
