//! Opens the TCP connections of gRPC clients, with TLS if it is configured, and counts their bytes.

use std::io;
use std::sync::{Arc, OnceLock};

use hyper_util::rt::TokioIo;
use prometheus::IntCounter;
use skald_runtime::tls::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tokio_util::io::{InspectReader, InspectWriter};
use tonic::codegen::http::Uri;

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) tls: Option<ClientTls>,
    pub(super) traffic: Arc<OnceLock<IntCounter>>,
}

impl Connector {
    /// The connect timeout of the endpoint includes the handshake.
    pub(super) async fn connect(self, uri: Uri) -> io::Result<TokioIo<impl AsyncRead + AsyncWrite>> {
        let host = uri.host().unwrap_or_default();
        let unbracketed = host.trim_start_matches('[').trim_end_matches(']');
        let stream = TcpStream::connect((unbracketed, uri.port_u16().unwrap_or(443))).await?;
        stream.set_nodelay(true)?;

        let stream =
            match &self.tls {
                None => Either::Left(stream),
                Some(tls) => Either::Right(tls.connect(unbracketed, stream).await.map_err(|e| {
                    io::Error::new(e.kind(), format!("TLS handshake with {host} failed: {e}"))
                })?),
            };
        let count = move |bytes: &[u8]| {
            if let Some(counter) = self.traffic.get() {
                counter.inc_by(bytes.len() as u64);
            }
        };
        Ok(TokioIo::new(InspectReader::new(InspectWriter::new(stream, count.clone()), count)))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use prometheus::Registry;
    use skald_model::{Kind, Push, Result, TenantId};
    use skald_runtime::grpc::MessageLimits;
    use skald_runtime::http::{ConnectionLimits, Server, ServerMetrics};
    use skald_runtime::tls::{ClientAuth, ClientTlsConfig, ServerTls, ServerTlsConfig, TlsPolicy};
    use skald_runtime::{CancellationToken, Tasks};
    use skald_testkit::{Authority, SignedCertificate};
    use tokio_util::sync::DropGuard;

    use super::super::{ClientConfig, Connection, DistributorClient, Services};
    use super::*;
    use crate::Distributor;

    const SECTION: &str = "ingester_client.grpc_client_config";

    struct Sink;

    #[async_trait]
    impl Distributor for Sink {
        async fn push(&self, _: &TenantId, _: Push) -> Result<crate::Rejections> {
            Ok(crate::Rejections::default())
        }
    }

    /// Starts a server that requires a client certificate signed by `authority`.
    async fn serve(authority: &Authority, dir: &Path) -> (String, DropGuard) {
        let (cert_file, key_file) = authority.sign().write(dir, "server");
        let config = ServerTlsConfig {
            cert_file,
            key_file,
            client_auth_type: ClientAuth::RequireAndVerifyClientCert,
            client_ca_file: authority.write(dir, "ca.pem"),
        };
        let tls = ServerTls::load("server.grpc_tls_config", &config, &TlsPolicy::default()).unwrap();
        let server = Server::bind("grpc", "127.0.0.1", 0, "x").await.unwrap().with_tls(tls);
        let peer = server.address().to_string();
        let services = Services { distributor: Some(Arc::new(Sink)), ..Services::default() };
        let router = skald_runtime::grpc::router(services.into_routes(MessageLimits::default(), "i"));
        let metrics = ServerMetrics::new(&Registry::new()).unwrap();
        let stop = CancellationToken::new();
        let limits = ConnectionLimits::default();
        tokio::spawn(server.serve(router, limits, metrics, stop.clone(), Duration::ZERO));
        (peer, stop.drop_guard())
    }

    fn config(authority: &Authority, dir: &Path, identity: &SignedCertificate) -> ClientTlsConfig {
        let (tls_cert_path, tls_key_path) = identity.write(dir, "client");
        ClientTlsConfig {
            tls_enabled: true,
            tls_cert_path,
            tls_key_path,
            tls_ca_path: authority.write(dir, "ca.pem"),
            ..ClientTlsConfig::default()
        }
    }

    async fn call(peer: &str, tls: Option<&ClientTls>) -> Result<()> {
        let connection = Connection::new(peer, &ClientConfig::default(), MessageLimits::default(), tls)?;
        DistributorClient::new(connection).report_usage(&[]).await
    }

    async fn assert_rejected(peer: &str, config: &ClientTlsConfig, reason: &str) {
        let tls = ClientTls::load(SECTION, config).unwrap();
        let error = call(peer, tls.as_ref()).await.unwrap_err();
        assert_eq!(error.kind, Kind::Unavailable, "{error}");
        assert!(error.message.contains(peer) && error.message.contains(reason), "{error}");
    }

    #[tokio::test]
    async fn requires_mutual_authentication() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("own");
        let (peer, _server) = serve(&authority, dir.path()).await;
        let trusted = config(&authority, dir.path(), &authority.sign());
        call(&peer, ClientTls::load(SECTION, &trusted).unwrap().as_ref()).await.unwrap();
        let by_name = peer.replace("127.0.0.1", "localhost");
        call(&by_name, ClientTls::load(SECTION, &trusted).unwrap().as_ref()).await.unwrap();

        let wrong_name = ClientTlsConfig { tls_server_name: "ingester.example".into(), ..trusted.clone() };
        assert_rejected(&peer, &wrong_name, "ingester.example").await;
        let skip_verify = ClientTlsConfig { tls_insecure_skip_verify: true, ..wrong_name };
        call(&peer, ClientTls::load(SECTION, &skip_verify).unwrap().as_ref()).await.unwrap();
        let plaintext_error = call(&peer, None).await.unwrap_err();
        assert_eq!(plaintext_error.kind, Kind::Unavailable, "{plaintext_error}");
        let no_client_cert = ClientTlsConfig { tls_cert_path: "".into(), tls_key_path: "".into(), ..trusted };
        assert_rejected(&peer, &no_client_cert, "").await;
    }

    #[tokio::test]
    async fn rejects_server_from_untrusted_ca() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("own");
        let (peer, _server) = serve(&authority, dir.path()).await;
        let other = Authority::new("other");
        let other_dir = tempfile::tempdir().unwrap();
        assert_rejected(&peer, &config(&other, other_dir.path(), &authority.sign()), "UnknownIssuer").await;
    }

    #[tokio::test]
    async fn uses_reloaded_client_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("own");
        let (peer, _server) = serve(&authority, dir.path()).await;
        let config = config(&authority, dir.path(), &Authority::new("other").sign());
        let tls = ClientTls::load(SECTION, &config).unwrap().unwrap();
        let tasks = Tasks::new();
        tls.watch(&tasks, Duration::from_millis(10));
        call(&peer, Some(&tls)).await.unwrap_err();
        authority.sign().write(dir.path(), "client");
        while call(&peer, Some(&tls)).await.is_err() {
            tokio::task::yield_now().await;
        }
        tasks.shutdown(Duration::from_secs(10)).await;
    }
}
