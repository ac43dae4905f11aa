//! Tokens of an OpenID Connect provider, on every kind of connection.

use std::net::TcpStream;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::json;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio_tungstenite::tungstenite::client::{IntoClientRequest as _, client};
use tokio_tungstenite::tungstenite::{Message, WebSocket};

use crate::support::{Server, WAIT_TIMEOUT, assert_contains, now, run};

/// A provider with one key. It goes down when `runtime` is dropped.
struct Provider {
    issuer: String,
    key: KeyPair,
    runtime: Option<Runtime>,
}

impl Provider {
    fn start() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let jwk =
            json!({"kty": "OKP", "crv": "Ed25519", "x": BASE64_URL_SAFE_NO_PAD.encode(key.public_key_raw())});
        // One document serves for discovery and as the key set.
        let document = json!({"issuer": issuer, "jwks_uri": issuer, "keys": [jwk]}).to_string();
        let router = axum::Router::new().fallback(move || async move { document });
        runtime.spawn(async move { axum::serve(listener, router).await });
        Self { issuer, key, runtime: Some(runtime) }
    }

    /// Starts a server without a users file.
    fn start_server(&self) -> (TempDir, Server) {
        let issuer = format!("issuer={}", self.issuer);
        let settings =
            [issuer.as_str(), "audiences=skald", "tenants_claim=tenants", "tenant_permissions=read,write"]
                .map(|setting| format!("--set=auth.oidc.{setting}"));
        let settings = settings.each_ref().map(String::as_str);
        Server::start_temp(&[&settings[..], &["--set=auth.metrics_open=true"]].concat())
    }

    /// Returns a token for the tenant `a` that expires in `seconds`.
    fn token(&self, seconds: i64) -> String {
        let expiry = now() / 1_000_000_000 + seconds;
        let claims =
            json!({"iss": self.issuer, "aud": "skald", "sub": "ada", "exp": expiry, "tenants": ["a"]});
        let message = [json!({"alg": "EdDSA"}), claims]
            .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(self.key.sign(message.as_bytes()).unwrap()))
    }
}

fn push(server: &Server, token: &str) -> u16 {
    let body = json!({"streams": [{"stream": {"app": "a"}, "values": [[now().to_string(), "hello"]]}]});
    let bearer = format!("Bearer {token}");
    server.post_with_headers("/loki/api/v1/push", &[("Authorization", &bearer)], &body.to_string()).0
}

/// Opens a tail with the headers that Grafana forwards. Returns `None` if it is refused.
fn open_tail(server: &Server, id_token: &str) -> Option<WebSocket<TcpStream>> {
    let path = super::url("/loki/api/v1/tail", &[("query", "{app=\"a\"}")]);
    let mut request = format!("ws://{}{path}", server.address()).into_client_request().unwrap();
    request.headers_mut().insert("authorization", "Bearer opaque".parse().unwrap());
    request.headers_mut().insert("x-id-token", id_token.parse().unwrap());
    let stream = TcpStream::connect(server.address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    client(request, stream).ok().map(|(socket, _)| socket)
}

fn next_message(tail: &mut WebSocket<TcpStream>) -> Message {
    std::iter::repeat_with(|| tail.read().unwrap()).find(|message| !message.is_ping()).unwrap()
}

#[test]
fn accepts_tokens_without_users_file_and_during_outage() {
    let mut provider = Provider::start();
    let (_dir, server) = provider.start_server();
    let token = provider.token(3600);
    let expired = provider.token(-3600);
    assert_eq!(server.get_with_headers("/loki/api/v1/labels", &[("X-Scope-OrgID", "a")]).0, 401);
    assert_eq!(push(&server, &expired), 401);
    assert_eq!(push(&server, &token), 204);

    provider.runtime = None;
    let address = format!("http://{}", server.address());
    let query = |token: &str| run(&["query", "{app=\"a\"}", "--addr", &address, "--bearer-token", token]);
    assert_contains(&String::from_utf8_lossy(&query(&provider.token(7200)).stdout), &["hello"]);
    assert_contains(&String::from_utf8_lossy(&query(&expired).stderr), &["the token has expired"]);
    assert_contains(&server.get("/metrics").1, &["skald_oidc_rejected_tokens_total{reason=\"expired\"} 2"]);
    assert!(!server.log().contains(&token) && !server.log().contains(&expired));

    let (_dir, mut restarted) = provider.start_server();
    assert_eq!(push(&restarted, &token), 503);
    restarted.wait_for_log("failed to fetch the OpenID Connect provider's keys");
}

#[test]
fn authenticates_otlp_over_grpc() {
    let provider = Provider::start();
    let (_dir, server) = provider.start_server();
    let export = |token: &str| {
        let bearer = format!("Bearer {token}");
        let headers = [("Authorization", bearer.as_str()), ("Content-Type", "application/grpc")];
        let path = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
        server.send("POST", path, &headers, Some("\0\0\0\0\0"))
    };
    // A successful call responds with a message, and a failed one only with a status.
    assert!(export(&provider.token(3600)).body.starts_with(&[0]));
    assert!(export(&provider.token(-3600)).body.is_empty());
}

#[test]
fn tail_ends_when_forwarded_token_expires() {
    let provider = Provider::start();
    let (_dir, server) = provider.start_server();
    let token = provider.token(3600);
    assert_eq!(push(&server, &token), 204);
    assert_contains(next_message(&mut open_tail(&server, &token).unwrap()).to_text().unwrap(), &["hello"]);

    // The leeway is 30 seconds. On a slow machine, the first tokens expire before the tail opens.
    let mut tail = (0..6).find_map(|i| open_tail(&server, &provider.token((1 << i) - 30))).unwrap();
    let close = std::iter::repeat_with(|| next_message(&mut tail)).find(Message::is_close).unwrap();
    assert_eq!(close.to_text().unwrap(), "invalid token: the token has expired");
}
