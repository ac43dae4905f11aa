//! Tests TLS authentication, reloading and validation with real connections and generated certificates.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use prometheus::Registry;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use skald_testkit::{Authority, SignedCertificate};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::DropGuard;

use super::*;
use crate::http::{ConnectionLimits, Server, ServerMetrics};
use crate::{CancellationToken, Tasks};

const ENCRYPTED_KEY: &str =
    "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMA==\n-----END ENCRYPTED PRIVATE KEY-----\n";
const SECTION: &str = "server.http_tls_config";

/// A CA and the certificate files of one server.
struct Fixture {
    dir: TempDir,
    authority: Authority,
    config: ServerTlsConfig,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("own");
        let (cert_file, key_file) = authority.sign().write(dir.path(), "server");
        let config = ServerTlsConfig { cert_file, key_file, ..ServerTlsConfig::default() };
        Self { dir, authority, config }
    }

    /// Enables mutual TLS with this fixture's CA.
    fn with_client_auth(mut self, client_auth_type: ClientAuth) -> Self {
        self.config.client_ca_file = self.authority.write(self.dir.path(), "clients.pem");
        self.config.client_auth_type = client_auth_type;
        self
    }

    fn load(&self, policy: &TlsPolicy) -> Result<ServerTls, TlsError> {
        ServerTls::load(SECTION, &self.config, policy).map(Option::unwrap)
    }

    #[track_caller]
    fn assert_load_error(&self, fragments: &[&str]) {
        let error = self.load(&TlsPolicy::default()).err().unwrap().to_string();
        for fragment in fragments {
            assert!(error.contains(fragment), "{fragment:?} is not in {error:?}");
        }
    }

    async fn serve(&self) -> TestServer {
        serve(self.load(&TlsPolicy::default()).unwrap(), ConnectionLimits::default()).await
    }

    /// Returns a client configuration that trusts the CA and presents `identity`.
    fn client(&self, identity: Option<&SignedCertificate>) -> Arc<rustls::ClientConfig> {
        client(&self.authority, self.dir.path(), identity)
    }
}

fn client(
    authority: &Authority,
    dir: &Path,
    identity: Option<&SignedCertificate>,
) -> Arc<rustls::ClientConfig> {
    let mut roots = RootCertStore::empty();
    Pem::read("ca", &authority.write(dir, "trusted.pem")).unwrap().add_to(&mut roots).unwrap();
    let identity = identity.map(|signed| {
        let (certificate, key) = signed.write(dir, "client");
        Identity::new(&Pem::read("cert", &certificate).unwrap(), &Pem::read("key", &key).unwrap()).unwrap()
    });
    Arc::new(client_config(Trust::SignedBy(roots), identity).unwrap())
}

struct TestServer {
    address: SocketAddr,
    failed_handshakes: Box<dyn Fn() -> u64>,
    _stop: DropGuard,
}

async fn serve(tls: ServerTls, limits: ConnectionLimits) -> TestServer {
    let server = Server::bind("http", "127.0.0.1", 0, "--listen").await.unwrap().with_tls(Some(tls));
    let address = server.address();
    let stop = CancellationToken::new();
    let registry = Registry::new();
    let metrics = ServerMetrics::new(&registry).unwrap();
    let router = Router::new().route("/", get(|| async { "fine" }));
    tokio::spawn(server.serve(router, limits, metrics, stop.clone(), Duration::from_secs(5)));
    let failed_handshakes = move || {
        let families = registry.gather();
        let family = families.iter().find(|f| f.name() == "skald_tls_handshakes_failed_total").unwrap();
        family.get_metric()[0].get_counter().get_value() as u64
    };
    TestServer { address, failed_handshakes: Box::new(failed_handshakes), _stop: stop.drop_guard() }
}

async fn connect(
    address: SocketAddr,
    config: &Arc<rustls::ClientConfig>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    TlsConnector::from(config.clone()).connect(ServerName::from(address.ip()), stream).await
}

/// Sends a request and returns the response. With TLS 1.3, a rejection arrives only after the client has
/// completed its side of the handshake.
async fn https_get(address: SocketAddr, config: &Arc<rustls::ClientConfig>) -> std::io::Result<String> {
    let mut stream = connect(address, config).await?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[track_caller]
fn assert_ok(response: &std::io::Result<String>) {
    assert!(
        matches!(response, Ok(text) if text.starts_with("HTTP/1.1 200") && text.ends_with("fine")),
        "{response:?}"
    );
}

#[track_caller]
fn assert_rejected(response: &std::io::Result<String>, reason: &str) {
    let error = response.as_ref().expect_err("connection should be rejected").to_string();
    assert!(error.contains(reason), "{reason:?} is not in {error:?}");
}

#[tokio::test]
async fn serves_requests_over_tls() {
    let fixture = Fixture::new();
    let server = fixture.serve().await;
    assert_ok(&https_get(server.address, &fixture.client(None)).await);
    let insecure = Arc::new(client_config(Trust::SkipVerification, None).unwrap());
    assert_ok(&https_get(server.address, &insecure).await);
}

#[tokio::test]
async fn negotiates_http1_and_http2() {
    let fixture = Fixture::new();
    let server = fixture.serve().await;
    for protocol in ["h2", "http/1.1"] {
        let mut config = (*fixture.client(None)).clone();
        config.alpn_protocols = vec![protocol.into()];
        let stream = connect(server.address, &Arc::new(config)).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
    }
}

#[tokio::test]
async fn plaintext_request_gets_400() {
    let server = Fixture::new().serve().await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("use https://"), "{response}");
    assert_eq!((server.failed_handshakes)(), 1);
}

#[tokio::test]
async fn client_rejects_untrusted_and_expired_certificates() {
    let mut fixture = Fixture::new();
    let server = fixture.serve().await;
    let other_ca_client = client(&Authority::new("other"), fixture.dir.path(), None);
    assert_rejected(&https_get(server.address, &other_ca_client).await, "UnknownIssuer");
    let (cert_file, key_file) = fixture.authority.sign_expired().write(fixture.dir.path(), "old");
    fixture.config = ServerTlsConfig { cert_file, key_file, ..fixture.config };
    let server = fixture.serve().await;
    assert_rejected(&https_get(server.address, &fixture.client(None)).await, "expired");
}

#[tokio::test]
async fn mutual_tls_requires_trusted_certificate() {
    let fixture = Fixture::new().with_client_auth(ClientAuth::RequireAndVerifyClientCert);
    let server = fixture.serve().await;
    assert_ok(&https_get(server.address, &fixture.client(Some(&fixture.authority.sign()))).await);
    assert_rejected(&https_get(server.address, &fixture.client(None)).await, "CertificateRequired");
    let untrusted = Authority::new("other").sign();
    assert_rejected(&https_get(server.address, &fixture.client(Some(&untrusted))).await, "UnknownCA");
    let expired = fixture.authority.sign_expired();
    assert_rejected(&https_get(server.address, &fixture.client(Some(&expired))).await, "CertificateExpired");
    assert_eq!((server.failed_handshakes)(), 3);
}

#[tokio::test]
async fn verifies_optional_client_certificate() {
    let fixture = Fixture::new().with_client_auth(ClientAuth::VerifyClientCertIfGiven);
    let server = fixture.serve().await;
    assert_ok(&https_get(server.address, &fixture.client(None)).await);
    let untrusted = Authority::new("other").sign();
    assert_rejected(&https_get(server.address, &fixture.client(Some(&untrusted))).await, "UnknownCA");
}

#[tokio::test]
async fn slow_handshake_times_out_without_blocking_others() {
    /// The start of a TLS record that is never completed.
    const PARTIAL_RECORD_HEADER: [u8; 3] = [22, 3, 1];
    let fixture = Fixture::new();
    let server = fixture.serve().await;
    let mut slow = TcpStream::connect(server.address).await.unwrap();
    slow.write_all(&PARTIAL_RECORD_HEADER).await.unwrap();
    assert_ok(&https_get(server.address, &fixture.client(None)).await);

    let limits =
        ConnectionLimits { handshake_timeout: Duration::from_millis(20), ..ConnectionLimits::default() };
    let server = serve(fixture.load(&TlsPolicy::default()).unwrap(), limits).await;
    let mut slow = TcpStream::connect(server.address).await.unwrap();
    slow.write_all(&PARTIAL_RECORD_HEADER).await.unwrap();
    assert_eq!(slow.read(&mut [0; 1]).await.unwrap(), 0);
    assert_eq!((server.failed_handshakes)(), 1);
}

#[tokio::test]
async fn closes_connection_idle_after_handshake() {
    let fixture = Fixture::new();
    let limits =
        ConnectionLimits { first_byte_timeout: Duration::from_millis(500), ..ConnectionLimits::default() };
    let server = serve(fixture.load(&TlsPolicy::default()).unwrap(), limits).await;
    let mut silent = connect(server.address, &fixture.client(None)).await.unwrap();
    let result = silent.read(&mut [0; 1]).await;
    assert!(!matches!(result, Ok(1)), "{result:?}");
}

#[tokio::test]
async fn reloads_only_valid_certificates() {
    let fixture = Fixture::new();
    let tls = fixture.load(&TlsPolicy::default()).unwrap();
    let tasks = Tasks::new();
    tls.watch(&tasks, Duration::from_millis(10));
    let server = serve(tls, ConnectionLimits::default()).await;
    let old_client = fixture.client(None);
    let other = Authority::new("other");

    std::fs::write(&fixture.config.cert_file, "nothing").unwrap();
    let next = other.sign();
    // A key without its certificate, as between the two writes of a rotation.
    std::fs::write(&fixture.config.key_file, &next.key).unwrap();
    fixture.assert_load_error(&["cert_file"]);
    assert_ok(&https_get(server.address, &old_client).await);

    std::fs::write(&fixture.config.cert_file, &next.certificate).unwrap();
    let new_client = client(&other, fixture.dir.path(), None);
    while https_get(server.address, &new_client).await.is_err() {
        tokio::task::yield_now().await;
    }
    assert_rejected(&https_get(server.address, &old_client).await, "UnknownIssuer");
    tasks.shutdown(Duration::from_secs(10)).await;
}

#[tokio::test]
async fn enforces_version_and_cipher_policy() {
    let fixture = Fixture::new();
    let policy = TlsPolicy {
        min_version: MinVersion::Tls12,
        cipher_suites: "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".into(),
    };
    let server = serve(fixture.load(&policy).unwrap(), ConnectionLimits::default()).await;
    let mut roots = RootCertStore::empty();
    Pem::read("ca", &fixture.authority.write(fixture.dir.path(), "ca.pem"))
        .unwrap()
        .add_to(&mut roots)
        .unwrap();
    let tls12_client = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tls12_client = Arc::new(tls12_client);
    let stream = connect(server.address, &tls12_client).await.unwrap();
    let suite = stream.get_ref().1.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(suite, rustls::CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256);
    assert_ok(&https_get(server.address, &fixture.client(None)).await);

    let policy = TlsPolicy { min_version: MinVersion::Tls13, cipher_suites: String::new() };
    let server = serve(fixture.load(&policy).unwrap(), ConnectionLimits::default()).await;
    assert_rejected(&https_get(server.address, &tls12_client).await, "ProtocolVersion");
    let unknown = TlsPolicy { cipher_suites: "TLS_RSA_WITH_RC4_128_SHA".into(), ..policy };
    let error = unknown.validate().unwrap_err().to_string();
    assert!(error.contains("server.tls_cipher_suites") && error.contains("AES_128_GCM"), "{error}");
}

#[test]
fn errors_name_setting_and_file() {
    let mut fixture = Fixture::new();
    let other = fixture.authority.sign();
    std::fs::write(&fixture.config.key_file, &other.key).unwrap();
    fixture.assert_load_error(&["server.http_tls_config.key_file", "server.key", "does not match"]);
    std::fs::write(&fixture.config.key_file, ENCRYPTED_KEY).unwrap();
    fixture.assert_load_error(&["server.http_tls_config.key_file", "server.key", "encrypted"]);
    std::fs::write(&fixture.config.cert_file, "").unwrap();
    fixture.assert_load_error(&["server.http_tls_config.cert_file", "server.pem", "no certificate"]);
    fixture.config.cert_file = "/no/such.pem".into();
    fixture.assert_load_error(&["server.http_tls_config.cert_file", "/no/such.pem"]);
    fixture.config.key_file = "".into();
    fixture.assert_load_error(&["server.http_tls_config.key_file is not set"]);
    let off = ServerTls::load(SECTION, &ServerTlsConfig::default(), &TlsPolicy::default());
    assert!(matches!(off, Ok(None)));
}

#[test]
fn rejects_insecure_client_auth_settings() {
    let mut fixture = Fixture::new().with_client_auth(ClientAuth::RequireAnyClientCert);
    fixture.assert_load_error(&["client_auth_type", "RequireAnyClientCert", "does not verify"]);
    fixture.config.client_auth_type = ClientAuth::RequestClientCert;
    fixture.assert_load_error(&["client_auth_type", "RequestClientCert", "does not verify"]);
    fixture.config.client_auth_type = ClientAuth::NoClientCert;
    fixture.assert_load_error(&["client_auth_type", "accepts all clients"]);
    let mut fixture = Fixture::new();
    fixture.config.client_auth_type = ClientAuth::RequireAndVerifyClientCert;
    fixture.assert_load_error(&["client_auth_type", "requires client_ca_file"]);
}

#[test]
fn validates_client_settings() {
    let fixture = Fixture::new();
    let section = "ingester_client.grpc_client_config";
    let mut config = ClientTlsConfig {
        tls_enabled: true,
        tls_cert_path: fixture.config.cert_file.clone(),
        ..ClientTlsConfig::default()
    };
    let error = ClientTls::load(section, &config).unwrap_err().to_string();
    assert!(error.contains("ingester_client.grpc_client_config.tls_key_path is not set"), "{error}");
    config.tls_key_path = fixture.config.key_file.clone();
    config.tls_ca_path = fixture.dir.path().join("no.pem");
    let error = ClientTls::load(section, &config).unwrap_err().to_string();
    assert!(error.contains("tls_ca_path") && error.contains("no.pem"), "{error}");
    config.tls_server_name = "not a name".into();
    let error = ClientTls::load(section, &config).unwrap_err().to_string();
    assert!(error.contains("tls_server_name"), "{error}");
    config.tls_enabled = false;
    assert!(matches!(ClientTls::load(section, &config), Ok(None)));
}
