//! TLS and mutual TLS for HTTP and gRPC, tested with the client commands against a server process.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Output;

use skald_testkit::Authority;

use crate::support::{Server, expect_failure, run, skald};

/// Starts a server with its data in `dir`, passing each of `settings` with `--set`.
fn start(dir: &Path, settings: &[String]) -> Server {
    let mut command = skald(&["serve", "--listen", "127.0.0.1:0", "--set", "server.tls_reload_period=20ms"]);
    command.arg("--data").arg(dir.join("data"));
    for setting in settings {
        command.args(["--set", setting]);
    }
    let mut server = Server::spawn(&mut command);
    server.wait_for_log("msg=\"ready\"");
    server
}

/// Writes a new certificate. Returns the settings `section.cert_file=…` and `section.key_file=…` for it.
fn write_server_cert(authority: &Authority, dir: &Path, section: &str) -> Vec<String> {
    let (certificate, key) = authority.sign().write(dir, "server");
    let set = |name: &str, path: &Path| format!("{section}.{name}={}", path.display());
    vec![set("cert_file", &certificate), set("key_file", &key)]
}

/// Runs a client command against the server with the given TLS flags.
fn run_client(server: &Server, command: &[&str], tls: &[&str]) -> Output {
    let url = format!("https://{}", server.address());
    run(&[command, &["--addr", &url], tls].concat())
}

#[track_caller]
fn assert_rejected(output: &Output, reason: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(reason), "{output:?}");
}

#[test]
fn pushes_and_queries_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new("own");
    let ca = authority.write(dir.path(), "ca.pem");
    let trust = ["--ca-cert", ca.to_str().unwrap()];
    let settings = write_server_cert(&authority, dir.path(), "server.http_tls_config");
    let mut server = start(dir.path(), &settings);
    assert!(server.wait_for_log("msg=\"listening\"").contains("tls=true"), "{}", server.log());
    assert!(run_client(&server, &["health"], &trust).status.success());
    assert_rejected(&run_client(&server, &["health"], &[]), "UnknownIssuer");

    let file = dir.path().join("lines.txt");
    std::fs::write(&file, "over tls\n").unwrap();
    let push = ["push", "--label", "app=test", file.to_str().unwrap()];
    let pushed = run_client(&server, &push, &trust);
    assert!(pushed.status.success(), "{pushed:?}");
    let query = ["query", "{app=\"test\"}", "--retries", "0", "-o", "raw"];
    let found = run_client(&server, &query, &trust);
    assert_eq!(String::from_utf8_lossy(&found.stdout), "over tls\n", "{found:?}");
    assert!(run_client(&server, &query, &["--tls-skip-verify"]).status.success());
    let other = Authority::new("other").write(dir.path(), "other.pem");
    assert_rejected(&run_client(&server, &query, &["--ca-cert", other.to_str().unwrap()]), "UnknownIssuer");

    let mut backup = skald(&["backup", "--data", "data", "--to", "backup"]);
    backup.args(settings.iter().map(|setting| format!("--set={setting}")));
    let output = String::from_utf8(backup.current_dir(&dir).output().unwrap().stdout).unwrap();
    crate::support::assert_contains(&output, &["1 rows", "is complete"]);

    let mut plain = TcpStream::connect(server.address()).unwrap();
    plain.write_all(b"GET /ready HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
    let mut response = String::new();
    plain.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("TLS"), "{response}");
    assert!(server.terminate().0.success());
}

#[test]
fn requires_client_cert_and_reloads_server_cert() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new("own");
    let ca = authority.write(dir.path(), "ca.pem");
    let mut settings = write_server_cert(&authority, dir.path(), "server.http_tls_config");
    settings.push("server.http_tls_config.client_auth_type=RequireAndVerifyClientCert".into());
    settings.push(format!("server.http_tls_config.client_ca_file={}", ca.display()));
    let mut server = start(dir.path(), &settings);
    let (cert, key) = authority.sign().write(dir.path(), "client");
    let trust = ["--ca-cert", ca.to_str().unwrap()];
    let with_cert =
        [&trust[..], &["--cert", cert.to_str().unwrap(), "--key", key.to_str().unwrap()]].concat();
    let labels = ["labels", "--retries", "0"];
    assert!(run_client(&server, &labels, &with_cert).status.success());
    assert!(run_client(&server, &["health"], &with_cert).status.success());
    // In TLS 1.3, the server's alert follows the client's handshake. The HTTP client loses the reason if the alert
    // arrives before it has sent its request, whereas `health` reads the socket itself.
    assert!(!run_client(&server, &labels, &trust).status.success());
    assert_rejected(&run_client(&server, &["health"], &trust), "CertificateRequired");

    // Rotate the server certificate to a new CA. The client CA is unchanged.
    let next = Authority::new("next");
    next.sign().write(dir.path(), "server");
    server.wait_for_log("reloaded changed files");
    assert_rejected(&run_client(&server, &labels, &with_cert), "UnknownIssuer");
    std::fs::write(dir.path().join("server.pem"), "broken").unwrap();
    server.wait_for_log("failed to reload files");
    next.write(dir.path(), "trusted.pem");
    let trust_next = dir.path().join("trusted.pem");
    let with_cert =
        ["--ca-cert", trust_next.to_str().unwrap(), with_cert[2], with_cert[3], with_cert[4], with_cert[5]];
    assert!(
        run_client(&server, &labels, &with_cert).status.success(),
        "last valid certificate must stay in effect"
    );
}

#[test]
fn reports_invalid_tls_files_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new("own");
    let data = dir.path().join("data");
    let (certificate, _) = authority.sign().write(dir.path(), "server");
    let set = |key: &str, path: &Path| format!("server.http_tls_config.{key}={}", path.display());
    let cert = set("cert_file", &certificate);
    let key = set("key_file", &dir.path().join("no.key"));
    let serve = ["serve", "--listen", "127.0.0.1:0", "--data", data.to_str().unwrap()];
    let error = expect_failure(&[&serve[..], &["--set", &cert, "--set", &key]].concat());
    assert!(error.contains("server.http_tls_config.key_file") && error.contains("no.key"), "{error}");
    let error = expect_failure(&[&serve[..], &["--set", &cert]].concat());
    assert!(error.contains("server.http_tls_config.key_file is not set"), "{error}");
    assert!(!data.exists());
}

#[test]
fn serves_grpc_over_mutual_tls() {
    use skald_rpc::grpc::{ClientConfig, Connection, DistributorClient};
    use skald_runtime::grpc::MessageLimits;
    use skald_runtime::tls::{ClientTls, ClientTlsConfig};

    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new("own");
    let ca = authority.write(dir.path(), "ca.pem");
    let mut settings = write_server_cert(&authority, dir.path(), "server.grpc_tls_config");
    settings.push("server.grpc_tls_config.client_auth_type=RequireAndVerifyClientCert".into());
    settings.push(format!("server.grpc_tls_config.client_ca_file={}", ca.display()));
    settings.extend(["target=write".to_owned(), "server.grpc_listen_port=0".to_owned()]);
    let mut server = start(dir.path(), &settings);
    let peer = server.wait_for_log("protocol=grpc").split("address=").nth(1).unwrap().to_owned();
    let (tls_cert_path, tls_key_path) = authority.sign().write(dir.path(), "client");
    let config = ClientTlsConfig {
        tls_enabled: true,
        tls_cert_path,
        tls_key_path,
        tls_ca_path: ca,
        ..Default::default()
    };
    let tls = ClientTls::load("ingester_client.grpc_client_config", &config).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connect =
            |tls| Connection::new(&peer, &ClientConfig::default(), MessageLimits::default(), tls).unwrap();
        DistributorClient::new(connect(tls.as_ref())).report_usage(&[]).await.unwrap();
        let error = DistributorClient::new(connect(None)).report_usage(&[]).await.unwrap_err();
        assert_eq!(error.kind, skald_model::Kind::Unavailable, "{error}");
    });
    drop(runtime);
    assert!(server.terminate().0.success());
}
