//! Who sees and cancels running requests, and how they end when their account is removed.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::{IntoClientRequest as _, client};

use super::{token, url, users_path, users_yaml};
use crate::support::{Server, WAIT_TIMEOUT, now, poll_until, replace_file};

const QUERY: &str = "{app=\"payroll\"}";
const ACCOUNTS: [(&str, &str); 3] = [
    ("owner-b", "tenants: [b], permissions: [read, write, admin]"),
    ("owner-a", "tenants: [a], permissions: [read, write, admin]"),
    ("reader", "tenants: [b], permissions: [read]"),
];
/// Ends a chunked response that is complete.
const LAST_CHUNK: &[u8] = b"\r\n0\r\n\r\n";

/// Gives tenant `b` more data than the buffers of a connection hold.
fn push_large_tenant(server: &Server) {
    let line = "x".repeat(20_000);
    let start = now() - 1_000_000;
    for batch in 0..20 {
        let values: Vec<_> = (0..100).map(|i| json!([(start + batch * 100 + i).to_string(), line])).collect();
        let body = json!({ "streams": [{ "stream": { "app": "payroll" }, "values": values }] }).to_string();
        let headers = [("Content-Type", "application/json"), ("X-Scope-OrgID", "b")];
        assert_eq!(server.send_as("owner-b", "POST", "/loki/api/v1/push", &headers, Some(&body)).0, 204);
    }
}

fn connect(server: &Server) -> TcpStream {
    let stream = TcpStream::connect(server.address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// Starts an export and reads only its status, so that it keeps running.
fn start_export(server: &Server, account: &str) -> TcpStream {
    let mut stream = connect(server);
    let path = url("/api/v1/entries", &[("query", QUERY)]);
    let headers = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {}", token(account));
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nX-Scope-OrgID: b\r\n{headers}\r\n\r\n").as_bytes())
        .unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    stream
}

fn is_complete(mut export: TcpStream) -> bool {
    let mut body = Vec::new();
    export.read_to_end(&mut body).is_ok() && body.ends_with(LAST_CHUNK)
}

fn remove_reader(dir: &TempDir, server: &Server) {
    replace_file(&users_path(dir), &users_yaml(&ACCOUNTS[..2]));
    poll_until(|| server.get_as("reader", "/loki/api/v1/labels").0 == 401, || server.log());
}

#[test]
fn export_ends_when_it_is_cancelled_or_its_account_is_removed() {
    let (dir, server) = Server::with_accounts(&ACCOUNTS, &["--set=auth.reload_period=20ms"]);
    push_large_tenant(&server);
    let cancelled = start_export(&server, "reader");
    let listed: Value = serde_json::from_str(&server.get_as("owner-b", "/api/v1/active-queries").1).unwrap();
    let path = format!("/api/v1/active-queries/{}", listed["queries"][0]["id"].as_str().unwrap());
    assert_eq!(server.send_as("reader", "DELETE", &path, &[], None).0, 403);
    assert_eq!(server.get_as("owner-a", "/api/v1/active-queries").1, "{\"queries\":[]}");
    let foreign = server.send_as("owner-a", "DELETE", &path, &[], None);
    assert_eq!(server.send_as("owner-b", "DELETE", &path, &[], None).0, 204);
    let unknown = server.send_as("owner-a", "DELETE", &path, &[], None);
    assert_eq!((foreign.0, &foreign.1), (404, &unknown.1));
    assert!(!is_complete(cancelled));

    let revoked = start_export(&server, "reader");
    let unaffected = start_export(&server, "owner-b");
    remove_reader(&dir, &server);
    assert!(!is_complete(revoked));
    assert!(is_complete(unaffected));
}

#[test]
fn tenant_header_of_a_proxy_limits_listing_and_cancelling() {
    let (_dir, server) = Server::start_temp(&["--set=auth_enabled=true"]);
    push_large_tenant(&server);
    let export = start_export(&server, "reader");
    let list = |headers: &[(&str, &str)]| server.get_with_headers("/api/v1/active-queries/all", headers).1;
    let [a, b, invalid] = ["a", "b", "a/b"].map(|tenant| [("X-Scope-OrgID", tenant)]);
    assert_eq!(list(&a), "{\"queries\":[]}");
    assert!(list(&b).contains("payroll"));
    let listed: Value = serde_json::from_str(&list(&[])).unwrap();
    let path = format!("/api/v1/active-queries/{}", listed["queries"][0]["id"].as_str().unwrap());
    for (headers, status) in [(invalid, 400), (a, 404), (b, 204)] {
        assert_eq!(server.send("DELETE", &path, &headers, None).status, status, "{headers:?}");
    }
    assert!(!is_complete(export));
}

#[test]
fn tail_ends_when_its_account_is_removed() {
    let (dir, server) = Server::with_accounts(&ACCOUNTS, &["--set=auth.reload_period=20ms"]);
    let address = format!("ws://{}{}", server.address(), url("/loki/api/v1/tail", &[("query", QUERY)]));
    let mut request = address.into_client_request().unwrap();
    request.headers_mut().insert("authorization", format!("Bearer {}", token("reader")).parse().unwrap());
    let (mut socket, _) = client(request, connect(&server)).unwrap();
    assert!(socket.read().unwrap().is_ping());
    remove_reader(&dir, &server);
    // Pings arrive once a second, so this bounds the wait.
    let last = (0..60).map(|_| socket.read().unwrap()).find(|message| !message.is_ping());
    let reason = match &last {
        Some(Message::Close(Some(frame))) => frame.reason.as_str(),
        _ => "",
    };
    assert_eq!(reason, "authentication required", "{last:?}");
}
