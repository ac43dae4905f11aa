//! Live tailing over WebSocket, tested against a server process.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::TcpStream;

use serde_json::Value;
use tokio_tungstenite::tungstenite::client::client;
use tokio_tungstenite::tungstenite::handshake::HandshakeError;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message, WebSocket};

use crate::support::{Server, WAIT_TIMEOUT, now, poll_until};

const TAIL_PATH: &str = "/loki/api/v1/tail?query=%7Bapp%3D%22test%22%7D";

struct TailClient(WebSocket<TcpStream>);

impl TailClient {
    fn open(server: &Server, path: &str) -> Self {
        Self::try_open(server, path).unwrap_or_else(|(status, body)| panic!("{status}: {body}"))
    }

    /// Opens a tail. Returns the HTTP status and body if the server rejects the upgrade.
    fn try_open(server: &Server, path: &str) -> Result<Self, (u16, String)> {
        let stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        match client(format!("ws://{}{path}", server.address()), stream) {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(HandshakeError::Failure(Error::Http(response))) => {
                let body = response.body().clone().unwrap_or_default();
                Err((response.status().as_u16(), String::from_utf8(body).unwrap()))
            }
            Err(e) => panic!("{e}"),
        }
    }

    /// Returns the next text frame as JSON, skipping pings.
    fn next_frame(&mut self) -> Value {
        loop {
            match self.0.read().unwrap() {
                Message::Text(text) => return serde_json::from_str(&text).unwrap(),
                Message::Ping(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns the lines of all frames up to and including the one that contains `last`.
    fn read_until(&mut self, last: &str) -> Vec<String> {
        let mut lines = Vec::new();
        while !lines.iter().any(|l| l == last) {
            let frame = self.next_frame();
            assert!(frame.get("dropped_entries").is_none(), "{frame}");
            let new_lines = frame_lines(&frame);
            assert!((1..=100).contains(&new_lines.len()), "{frame}");
            lines.extend(new_lines);
        }
        lines
    }

    /// Waits for the server's close frame and returns its code and reason.
    fn wait_for_close(&mut self) -> (CloseCode, String) {
        loop {
            match self.0.read().unwrap() {
                Message::Close(frame) => {
                    let frame = frame.unwrap();
                    return (frame.code, frame.reason.to_string());
                }
                Message::Ping(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

fn frame_lines(frame: &Value) -> Vec<String> {
    let streams = frame["streams"].as_array().unwrap().iter();
    streams
        .flat_map(|s| s["values"].as_array().unwrap())
        .map(|v| {
            assert_eq!(v.as_array().unwrap().len(), 2, "{frame}");
            v[1].as_str().unwrap().to_owned()
        })
        .collect()
}

fn metric(server: &Server, name: &str) -> f64 {
    let metrics = server.get("/metrics").1;
    let line = metrics.lines().find(|l| l.starts_with(&format!("{name} ")));
    line.and_then(|l| l.split(' ').nth(1)).map_or(0.0, |v| v.parse().unwrap())
}

fn wait_for_metric(server: &Server, name: &str, predicate: impl Fn(f64) -> bool) {
    poll_until(|| predicate(metric(server, name)), || format!("{name} is {}", metric(server, name)));
}

#[test]
fn sends_history_then_live_entries() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now();
    server.push(&[(start, "one"), (start + 1, "two"), (start + 2, "three")]);
    let mut tail = TailClient::open(&server, &format!("{TAIL_PATH}&limit=2"));
    let frame = tail.next_frame();
    assert_eq!(frame_lines(&frame), ["two", "three"]);
    assert_eq!(frame["streams"][0]["stream"]["app"], "test");
    assert_eq!(frame["streams"][0]["values"][1][0], (start + 2).to_string());
    // Appends the line filter `|="v"`.
    let mut filtered =
        TailClient::open(&server, &format!("{TAIL_PATH}%7C%3D%22v%22&delay_for=1&start={start}"));
    server.push(&[(start + 3, "four")]);
    server.push(&[(start + 4, "five")]);
    // A retried push is deduplicated.
    server.push(&[(start + 4, "five")]);
    server.push(&[(start + 5, "six")]);
    assert_eq!(tail.read_until("six"), ["four", "five", "six"]);
    assert_eq!(filtered.read_until("five"), ["five"]);
    let mut legacy = TailClient::open(&server, "/api/prom/tail?query=%7Bapp%3D%22test%22%7D&regexp=f..r");
    let frame = legacy.next_frame();
    assert_eq!(frame["streams"][0]["entries"][0]["line"], "four");
    assert!(frame["streams"][0]["labels"].as_str().unwrap().starts_with(r#"{app="test", "#), "{frame}");
    // Shutdown does not wait for tail clients. It sends no close frame, so that Grafana reconnects.
    let (status, log) = server.terminate();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(!log.contains("level=warn") && !log.contains("level=error"), "{log}");
    let error = loop {
        match tail.0.read() {
            Ok(message) => assert!(message.is_ping(), "{message:?}"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Protocol(_) | Error::Io(_)), "{error}");
}

/// Eight tails open while lines are pushed and flushed. Each must get every line once, either as history or
/// live.
#[test]
fn delivers_concurrent_pushes_exactly_once() {
    const LINES: usize = 400;
    let (_dir, server) = Server::start_temp(&[]);
    let (start_tx, start_rx) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let server = &server;
        scope.spawn(move || {
            for i in 0..LINES {
                server.push(&[(now(), &i.to_string())]);
                if i % 50 == 20 {
                    start_tx.send(()).unwrap();
                }
                if i == LINES / 2 {
                    server.flush();
                }
            }
        });
        for () in start_rx {
            scope.spawn(|| {
                let mut tail = TailClient::open(server, &format!("{TAIL_PATH}&limit=5000"));
                let mut counts = BTreeMap::new();
                while counts.len() < LINES {
                    for line in frame_lines(&tail.next_frame()) {
                        *counts.entry(line.parse::<usize>().unwrap()).or_insert(0) += 1;
                    }
                }
                assert!(counts.values().all(|n| *n == 1), "{counts:?}");
                assert_eq!(counts.keys().copied().collect::<Vec<_>>(), (0..LINES).collect::<Vec<_>>());
            });
        }
    });
}

#[test]
fn reports_dropped_entries_and_releases_permits_on_disconnect() {
    let (_dir, server) = Server::start_temp(&[]);
    // This client reads nothing until the ingester has dropped entries for it.
    let mut slow = TailClient::open(&server, TAIL_PATH);
    let line = "x".repeat(100_000);
    let mut pushed = 0;
    while metric(&server, "skald_ingester_tail_dropped_entries_total") == 0.0 {
        assert!(pushed < 2_000, "no entries were dropped");
        let entries: Vec<_> = (0..20).map(|i| (now() + i, line.as_str())).collect();
        server.push(&entries);
        pushed += entries.len();
    }
    let mut seen = 0;
    let frame = loop {
        let frame = slow.next_frame();
        seen += frame_lines(&frame).len();
        if frame.get("dropped_entries").is_some() {
            break frame;
        }
    };
    assert!(seen < pushed);
    let dropped = frame["dropped_entries"].as_array().unwrap();
    assert!((1..=10).contains(&dropped.len()), "{dropped:?}");
    assert_eq!(dropped[0]["labels"]["app"], "test");
    assert!(dropped[0]["timestamp"].as_str().unwrap().parse::<i64>().unwrap() > 0);

    // Nine more tails reach the default limit of ten.
    let mut others: Vec<_> = (0..9).map(|_| TailClient::open(&server, TAIL_PATH)).collect();
    wait_for_metric(&server, "loki_ingester_tailers", |n| n == 10.0);
    wait_for_metric(&server, "loki_querier_tail_active", |n| n == 10.0);
    let text = "max concurrent tail requests limit exceeded, count > limit (11 > 10)";
    assert_eq!(TailClient::open(&server, TAIL_PATH).wait_for_close(), (CloseCode::Error, text.to_owned()));
    // One client sends a close frame and the others just disconnect, the slow one while entries are still
    // queued for it.
    others[0].0.close(None).unwrap();
    let _ = others[0].0.get_mut().read_to_end(&mut Vec::new());
    drop((slow, others));
    wait_for_metric(&server, "loki_ingester_tailers", |n| n == 0.0);
    wait_for_metric(&server, "loki_querier_tail_active", |n| n == 0.0);
}

#[test]
fn reports_errors_before_and_after_upgrade() {
    let (_dir, server) = Server::start_temp(&["--set", "querier.tail_max_duration=1s"]);
    let rejection = |path: &str| TailClient::try_open(&server, path).err().unwrap();
    let (status, text) = rejection("/loki/api/v1/tail?query=%7B");
    assert_eq!(status, 400);
    assert!(text.starts_with("parse error at line 1, col 2"), "{text}");
    let text = "delay_for can't be greater than 5\n".to_owned();
    assert_eq!(rejection(&format!("{TAIL_PATH}&delay_for=6")), (400, text));
    assert_eq!(
        rejection(&format!("{TAIL_PATH}&limit=0")),
        (400, "limit must be a positive value\n".to_owned())
    );
    let (status, body) = server.get(TAIL_PATH);
    assert!(status == 400 && body.contains("WebSocket"), "{status} {body}");
    let mut metric_tail =
        TailClient::open(&server, "/loki/api/v1/tail?query=rate(%7Bapp%3D%22test%22%7D%5B1m%5D)");
    assert_eq!(metric_tail.wait_for_close(), (CloseCode::Error, "only log selector is supported".to_owned()));
    let mut expiring = TailClient::open(&server, TAIL_PATH);
    assert_eq!(expiring.wait_for_close(), (CloseCode::Error, "reached tail max duration limit".to_owned()));
}

#[test]
fn requires_tenant_id() {
    let (_dir, server) = Server::start_temp(&["--set", "auth_enabled=true"]);
    assert_eq!(TailClient::try_open(&server, TAIL_PATH).err().unwrap(), (401, "no org id\n".to_owned()));
}
