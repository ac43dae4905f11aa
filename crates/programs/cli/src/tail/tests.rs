//! Reconnect tests against a mock server that drops its connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use axum::routing::get;
use http::{StatusCode, Uri};
use serde_json::json;
use tokio::sync::mpsc;

use super::*;
use crate::http::Client;
use crate::reporter::Reporter;

#[derive(Clone)]
struct ServerState {
    /// Records the endpoint and `start` parameter of each request.
    requests: mpsc::UnboundedSender<(&'static str, i64)>,
    /// Number of tail connections so far.
    connections: Arc<AtomicUsize>,
}

const BASE_SECONDS: i64 = 1_700_000_000;

fn streams(entries: &[(i64, &str)]) -> serde_json::Value {
    let values: Vec<_> = entries
        .iter()
        .map(|(second, line)| json!([((BASE_SECONDS + second) * SECOND).to_string(), line]))
        .collect();
    json!([{"stream": {"app": "x"}, "values": values}])
}

fn start_parameter(uri: &Uri) -> i64 {
    let parameters = url::form_urlencoded::parse(uri.query().unwrap().as_bytes());
    let start = parameters.into_iter().find(|(name, _)| name == "start").unwrap().1;
    start.parse().unwrap()
}

async fn tail(State(state): State<ServerState>, uri: Uri, upgrade: WebSocketUpgrade) -> Response {
    state.requests.send(("tail", start_parameter(&uri))).unwrap();
    let connection = state.connections.fetch_add(1, Ordering::SeqCst);
    upgrade.on_upgrade(move |mut socket: WebSocket| async move {
        let frames = match connection {
            0 => vec![json!({"streams": streams(&[(0, "a"), (420, "b")])})],
            // The reconnect overlaps the previous connection, so this frame contains duplicates.
            1 => vec![json!({
                "streams": streams(&[(420, "b"), (421, "c"), (422, "d")]),
                "dropped_entries": [{"timestamp": "1", "labels": {"app": "x"}}]
            })],
            _ => vec![json!({"streams": streams(&[(422, "d"), (430, "e")])})],
        };
        for frame in frames {
            socket.send(Message::Text(frame.to_string().into())).await.unwrap();
        }
        if connection == 1 {
            // Close gracefully, as Loki does after one hour.
            let frame = CloseFrame { code: 1000, reason: "reached tail max duration limit".into() };
            socket.send(Message::Close(Some(frame))).await.unwrap();
        }
    })
}

async fn query_range(State(state): State<ServerState>, uri: Uri) -> String {
    state.requests.send(("query_range", start_parameter(&uri))).unwrap();
    // Entry "c" arrived while the client was disconnected.
    let is_first_reconnect = state.connections.load(Ordering::SeqCst) == 1;
    let result = if is_first_reconnect { streams(&[(420, "b"), (421, "c")]) } else { json!([]) };
    json!({"data": {"resultType": "streams", "result": result}}).to_string()
}

async fn serve(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });
    address
}

fn client(address: String) -> Client {
    let connection = Connection {
        addr: Some(address.into()),
        timeout: Duration::from_secs(60),
        retries: 5,
        ..Connection::default()
    };
    Client::new(connection.resolve(|_| None).unwrap(), Reporter::new(true)).unwrap()
}

fn tailer(address: String) -> Tailer {
    Tailer {
        client: client(address),
        reporter: Reporter::new(true),
        query: r#"{app="x"}"#.into(),
        limit: 100,
        delay_for: Duration::ZERO,
        start: BASE_SECONDS * SECOND,
        recent: RecentEntries::default(),
        failures: 0,
    }
}

#[tokio::test]
async fn reconnects_without_loss_or_duplicates() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let router = Router::new()
        .route("/loki/api/v1/tail", get(tail))
        .route("/loki/api/v1/query_range", get(query_range))
        .with_state(ServerState { requests: sender, connections: Arc::default() });
    let address = serve(router).await;
    let mut emitted = Vec::new();
    let result = tailer(address)
        .run(|entries: &[Entry]| {
            emitted.extend(entries.iter().map(|entry| entry.line.clone()));
            // End the test by simulating a closed stdout.
            if emitted.iter().any(|line| line == "e") {
                Err(std::io::ErrorKind::BrokenPipe.into())
            } else {
                Ok(())
            }
        })
        .await;
    assert!(crate::session::is_broken_pipe(&result.unwrap_err()));
    assert_eq!(emitted, ["a", "b", "c", "d", "e"]);
    let second = |s: i64| (BASE_SECONDS + s) * SECOND;
    let calls: Vec<_> = std::iter::from_fn(|| requests.try_recv().ok()).collect();
    let expected = [
        ("tail", second(0)),
        // The backfill reaches back five minutes from the newest entry, for late arrivals.
        ("query_range", second(120)),
        ("tail", second(121)),
        ("query_range", second(122)),
        ("tail", second(122)),
    ];
    assert_eq!(calls, expected);
}

#[tokio::test]
async fn fails_on_permanent_rejection() {
    let reject = get(|| async { (StatusCode::BAD_REQUEST, "parse error at line 1\n") });
    let address = serve(Router::new().route("/loki/api/v1/tail", reject)).await;
    let error = tailer(address).run(|_: &[Entry]| Ok(())).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "/loki/api/v1/tail: server returned 400 Bad Request: parse error at line 1"
    );
}
