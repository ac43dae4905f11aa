//! TLS for incoming connections.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::{Pem, TlsError, TlsPolicy};
use crate::Tasks;
use crate::reload::{FileSource, FileWatcher};

/// The first byte of every TLS connection.
const HANDSHAKE_RECORD_TYPE: u8 = 22;
/// gRPC requires `h2`.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// Sent to a client that uses HTTP/1 without TLS.
const PLAINTEXT_HTTP1_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\n\
    connection: close\r\n\r\nthis port requires TLS; use https://\n";
/// The start of the HTTP/2 connection preface, which gRPC clients also send.
const HTTP2_PREFACE_PREFIX: &[u8] = b"PRI ";
/// Sent to a client that uses HTTP/2 without TLS: an empty SETTINGS frame, then GOAWAY with
/// `INADEQUATE_SECURITY`.
const PLAINTEXT_HTTP2_RESPONSE: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0c";

/// TLS settings of a server. TLS is disabled if none of them is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerTlsConfig {
    /// Server certificate in PEM format, followed by any intermediate certificates.
    pub cert_file: PathBuf,
    /// Unencrypted private key in PEM format.
    pub key_file: PathBuf,
    /// `RequireAndVerifyClientCert` requires a client certificate signed by the client CA. `VerifyClientCertIfGiven`
    /// makes it optional. `RequestClientCert` and `RequireAnyClientCert` are rejected because they do not verify the
    /// certificate.
    pub client_auth_type: ClientAuth,
    /// CA certificates for verifying client certificates.
    pub client_ca_file: PathBuf,
}

/// The policy for client certificates, named as in Go's `tls.ClientAuthType`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAuth {
    /// No client certificate is requested.
    #[default]
    #[serde(alias = "")]
    NoClientCert,
    /// A certificate is optional and unverified. Skald rejects this setting, because it provides no security.
    RequestClientCert,
    /// A certificate is required but unverified. Skald rejects this setting, because anyone can create one.
    RequireAnyClientCert,
    /// A certificate is optional, but must be signed by the client CA if presented.
    VerifyClientCertIfGiven,
    /// A certificate signed by the client CA is required.
    RequireAndVerifyClientCert,
}

impl ServerTlsConfig {
    /// Returns `true` if TLS is enabled.
    pub fn is_enabled(&self) -> bool {
        *self != Self::default()
    }

    /// Returns `true` if clients must present a verified certificate.
    pub fn requires_client_cert(&self) -> bool {
        self.client_auth_type == ClientAuth::RequireAndVerifyClientCert
    }

    /// Validates the settings without reading any files. `section` prefixes setting names in errors.
    ///
    /// # Errors
    /// Fails if a required setting is missing, or if settings conflict.
    pub fn validate(&self, section: &str) -> Result<(), TlsError> {
        let Self { cert_file, key_file, client_auth_type, client_ca_file } = self;
        if !self.is_enabled() {
            return Ok(());
        }

        for (key, file) in [("cert_file", cert_file), ("key_file", key_file)] {
            if file.is_empty() {
                return Err(TlsError(format!(
                    "{section}.{key} is not set; TLS requires a certificate and a key"
                )));
            }
        }

        let has_client_ca = !client_ca_file.is_empty();
        let reason = match client_auth_type {
            ClientAuth::RequestClientCert | ClientAuth::RequireAnyClientCert => {
                "does not verify client certificates; use VerifyClientCertIfGiven or RequireAndVerifyClientCert"
            }
            ClientAuth::NoClientCert if has_client_ca => {
                "accepts all clients although client_ca_file is set; use RequireAndVerifyClientCert, or remove client_ca_file"
            }
            ClientAuth::VerifyClientCertIfGiven | ClientAuth::RequireAndVerifyClientCert
                if !has_client_ca =>
            {
                "requires client_ca_file, the CA that signs client certificates"
            }
            _ => return Ok(()),
        };
        Err(TlsError(format!("{section}.client_auth_type: {client_auth_type:?} {reason}")))
    }
}

/// A TLS acceptor with reloadable certificates.
pub struct ServerTls(Arc<FileWatcher<ServerTlsSource>>);

impl ServerTls {
    /// Loads the certificates. Returns `None` if TLS is disabled.
    ///
    /// # Errors
    /// Fails if the settings or a file are invalid.
    pub fn load(
        section: &'static str,
        config: &ServerTlsConfig,
        policy: &TlsPolicy,
    ) -> Result<Option<Self>, TlsError> {
        config.validate(section)?;
        if !config.is_enabled() {
            return Ok(None);
        }

        let source = ServerTlsSource { section, config: config.clone(), policy: policy.clone() };
        Ok(Some(Self(Arc::new(FileWatcher::load(source)?))))
    }

    /// Spawns a task that reloads the certificates within `period` of a change.
    pub fn watch(&self, tasks: &Tasks, period: Duration) {
        self.0.clone().watch(tasks, period);
    }

    /// Performs the TLS handshake on a stream that has not been read from. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if the client does not use TLS or fails client authentication.
    pub async fn handshake(&self, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.0.current()).accept(stream).await
    }

    /// Like [`Self::handshake`], but sends an HTTP error if the peeked `first_byte` is not TLS.
    pub(crate) async fn accept(
        &self,
        mut stream: TcpStream,
        first_byte: u8,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        if first_byte != HANDSHAKE_RECORD_TYPE {
            reject_plaintext(&mut stream).await?;
            return Err(std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                "client did not start a TLS handshake",
            ));
        }
        self.handshake(stream).await
    }
}

/// Tells a client that does not use TLS, in its own version of HTTP, that this port requires it.
async fn reject_plaintext(stream: &mut TcpStream) -> std::io::Result<()> {
    // Closing a socket with unread data sends a TCP reset, which could discard the response.
    let mut buffer = [0; 4096];
    let read = stream.read(&mut buffer).await?;

    let is_http2 = buffer[..read].starts_with(HTTP2_PREFACE_PREFIX);
    let response = if is_http2 { PLAINTEXT_HTTP2_RESPONSE } else { PLAINTEXT_HTTP1_RESPONSE };
    stream.write_all(response).await?;
    stream.shutdown().await
}

struct ServerTlsSource {
    section: &'static str,
    config: ServerTlsConfig,
    policy: TlsPolicy,
}

impl ServerTlsSource {
    /// Reads the file that the setting `key` names.
    fn read_pem(&self, key: &str, file: &Path) -> Result<Pem, TlsError> {
        Pem::read(&format!("{}.{key}", self.section), file)
    }

    fn error(&self, reason: impl std::fmt::Display) -> TlsError {
        TlsError(format!("{}: {reason}", self.section))
    }
}

#[derive(PartialEq)]
struct PemFiles {
    certificate: Pem,
    key: Pem,
    client_ca: Option<Pem>,
}

impl FileSource for ServerTlsSource {
    type Files = PemFiles;
    type Value = ServerConfig;
    type Error = TlsError;

    fn setting(&self) -> &str {
        self.section
    }

    fn summary(&self, _: &ServerConfig) -> String {
        "certificates".to_owned()
    }

    fn read(&self) -> Result<PemFiles, TlsError> {
        let ServerTlsConfig { cert_file, key_file, client_auth_type: _, client_ca_file } = &self.config;
        let client_ca = if client_ca_file.is_empty() {
            None
        } else {
            Some(self.read_pem("client_ca_file", client_ca_file)?)
        };
        Ok(PemFiles {
            certificate: self.read_pem("cert_file", cert_file)?,
            key: self.read_pem("key_file", key_file)?,
            client_ca,
        })
    }

    fn build(&self, files: &PemFiles) -> Result<ServerConfig, TlsError> {
        let PemFiles { certificate, key, client_ca } = files;
        let provider = self.policy.provider()?;
        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(self.policy.min_version.versions())
            .map_err(|e| self.error(e))?;

        let builder = match client_ca {
            None => builder.with_no_client_auth(),
            Some(client_ca) => {
                let mut roots = RootCertStore::empty();
                client_ca.add_to(&mut roots)?;
                let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
                if !self.config.requires_client_cert() {
                    verifier = verifier.allow_unauthenticated();
                }
                builder.with_client_cert_verifier(verifier.build().map_err(|e| self.error(e))?)
            }
        };

        let mut config = builder
            .with_single_cert(certificate.certificates()?, key.private_key()?)
            .map_err(|e| key.error(&format!("key does not match the certificate in cert_file: {e}")))?;
        config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok(config)
    }
}
