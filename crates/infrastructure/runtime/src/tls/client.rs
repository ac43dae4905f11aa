//! TLS for outgoing connections.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Pem, TlsError, provider, system_roots};
use crate::Tasks;
use crate::reload::{FileSource, FileWatcher};

/// TLS settings for gRPC clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientTlsConfig {
    /// Use TLS.
    pub tls_enabled: bool,
    /// Client certificate.
    pub tls_cert_path: PathBuf,
    /// Private key of the client certificate.
    pub tls_key_path: PathBuf,
    /// CA certificates for verifying servers.
    ///
    /// Default: system roots.
    pub tls_ca_path: PathBuf,
    /// Name expected in the server's certificate.
    ///
    /// Default: the target host.
    pub tls_server_name: String,
    /// Skip certificate verification. This allows man-in-the-middle attacks.
    pub tls_insecure_skip_verify: bool,
}

impl ClientTlsConfig {
    /// Validates the settings without reading any files. `section` prefixes setting names in errors.
    ///
    /// # Errors
    /// Fails if only one of certificate and key is set, or if the server name is invalid.
    pub fn validate(&self, section: &str) -> Result<(), TlsError> {
        if !self.tls_enabled {
            return Ok(());
        }
        self.server_name(section)?;

        let has_certificate = !self.tls_cert_path.is_empty();
        let has_key = !self.tls_key_path.is_empty();
        if has_certificate == has_key {
            return Ok(());
        }
        let missing = if has_key { "tls_cert_path" } else { "tls_key_path" };
        Err(TlsError(format!("{section}.{missing} is not set; certificate and key must be set together")))
    }

    fn server_name(&self, section: &str) -> Result<Option<ServerName<'static>>, TlsError> {
        let name = &self.tls_server_name;
        if name.is_empty() {
            return Ok(None);
        }

        match ServerName::try_from(name.clone()) {
            Ok(parsed) => Ok(Some(parsed)),
            Err(_) => Err(TlsError(format!("{section}.tls_server_name: invalid server name {name:?}"))),
        }
    }
}

/// A TLS connector with reloadable certificates.
#[derive(Clone)]
pub struct ClientTls {
    watcher: Arc<FileWatcher<ClientTlsSource>>,
    server_name: Option<ServerName<'static>>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Loads the certificates. Returns `None` if TLS is disabled.
    ///
    /// # Errors
    /// Fails if the settings or a file are invalid.
    pub fn load(section: &'static str, config: &ClientTlsConfig) -> Result<Option<Self>, TlsError> {
        config.validate(section)?;
        if !config.tls_enabled {
            return Ok(None);
        }

        let server_name = config.server_name(section)?;
        let watcher = Arc::new(FileWatcher::load(ClientTlsSource { section, config: config.clone() })?);
        Ok(Some(Self { watcher, server_name }))
    }

    /// Spawns a task that reloads the certificates within `period` of a change.
    pub fn watch(&self, tasks: &Tasks, period: Duration) {
        self.watcher.clone().watch(tasks, period);
    }

    /// Performs the TLS handshake with `host` on `stream`. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if the server certificate is untrusted, or if the server rejects the client certificate.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => {
                let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
                ServerName::try_from(host).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?
            }
        };
        TlsConnector::from(self.watcher.current()).connect(name, stream).await
    }
}

struct ClientTlsSource {
    section: &'static str,
    config: ClientTlsConfig,
}

impl ClientTlsSource {
    /// Reads the file that the setting `key` names, unless it is unset.
    fn read_if_set(&self, key: &str, file: &Path) -> Result<Option<Pem>, TlsError> {
        if file.is_empty() {
            return Ok(None);
        }
        Pem::read(&format!("{}.{key}", self.section), file).map(Some)
    }

    fn trust(&self, ca: Option<&Pem>) -> Result<Trust, TlsError> {
        if self.config.tls_insecure_skip_verify {
            return Ok(Trust::SkipVerification);
        }
        let Some(ca) = ca else { return Ok(Trust::SignedBy(system_roots())) };

        let mut roots = RootCertStore::empty();
        ca.add_to(&mut roots)?;
        Ok(Trust::SignedBy(roots))
    }
}

#[derive(PartialEq)]
struct PemFiles {
    ca: Option<Pem>,
    certificate: Option<Pem>,
    key: Option<Pem>,
}

impl FileSource for ClientTlsSource {
    type Files = PemFiles;
    type Value = ClientConfig;
    type Error = TlsError;

    fn setting(&self) -> &str {
        self.section
    }

    fn summary(&self, _: &ClientConfig) -> String {
        "certificates".to_owned()
    }

    fn read(&self) -> Result<PemFiles, TlsError> {
        Ok(PemFiles {
            certificate: self.read_if_set("tls_cert_path", &self.config.tls_cert_path)?,
            key: self.read_if_set("tls_key_path", &self.config.tls_key_path)?,
            ca: self.read_if_set("tls_ca_path", &self.config.tls_ca_path)?,
        })
    }

    fn build(&self, files: &PemFiles) -> Result<ClientConfig, TlsError> {
        let trust = self.trust(files.ca.as_ref())?;
        let identity = match (&files.certificate, &files.key) {
            (Some(certificate), Some(key)) => Some(Identity::new(certificate, key)?),
            _ => None,
        };

        let mut config = client_config(trust, identity)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// How a client verifies server certificates.
pub enum Trust {
    /// Accept any certificate. This is insecure.
    SkipVerification,
    /// Require a certificate for the server's host name, signed by one of these CAs.
    SignedBy(RootCertStore),
    /// Require a certificate for the given name, signed by one of these CAs, whatever the server's address.
    SignedForName(RootCertStore, ServerName<'static>),
}

/// A client certificate chain and its private key.
pub struct Identity {
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Parses the certificate chain and the key.
    ///
    /// # Errors
    /// Fails if either is missing or malformed.
    pub fn new(certificate: &Pem, key: &Pem) -> Result<Self, TlsError> {
        Ok(Self { certificates: certificate.certificates()?, key: key.private_key()? })
    }
}

/// Builds a rustls client configuration.
///
/// # Errors
/// Fails if the key does not match the certificate, or if the verifier cannot be built.
pub fn client_config(trust: Trust, identity: Option<Identity>) -> Result<ClientConfig, TlsError> {
    client_config_for_versions(trust, identity, rustls::DEFAULT_VERSIONS)
}

/// Like [`client_config`], but offers only the given TLS versions.
///
/// # Errors
/// Same as [`client_config`]. Also fails if `versions` is empty.
pub fn client_config_for_versions(
    trust: Trust,
    identity: Option<Identity>,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Result<ClientConfig, TlsError> {
    let provider = provider();
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(versions)
        .map_err(|e| TlsError(format!("no usable TLS version: {e}")))?;

    let custom = |check| Arc::new(CustomVerifier { check, provider: provider.clone() });
    let builder = match trust {
        Trust::SkipVerification => builder.dangerous().with_custom_certificate_verifier(custom(Check::Skip)),
        Trust::SignedBy(roots) => builder.with_root_certificates(roots),
        Trust::SignedForName(roots, name) => {
            let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
                .build()
                .map_err(|e| TlsError(format!("failed to build certificate verifier: {e}")))?;
            builder.dangerous().with_custom_certificate_verifier(custom(Check::ForName(verifier, name)))
        }
    };

    match identity {
        None => Ok(builder.with_no_client_auth()),
        Some(Identity { certificates, key }) => builder
            .with_client_auth_cert(certificates, key)
            .map_err(|e| TlsError(format!("client key does not match the certificate: {e}"))),
    }
}

/// Replaces the check of the server's certificate. Handshake signatures are always verified, so the server must hold the
/// certificate's key.
#[derive(Debug)]
struct CustomVerifier {
    check: Check,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug)]
enum Check {
    /// Accepts any certificate.
    Skip,
    /// Verifies it against a fixed name instead of the server's address.
    ForName(Arc<WebPkiServerVerifier>, ServerName<'static>),
}

impl ServerCertVerifier for CustomVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match &self.check {
            Check::Skip => Ok(ServerCertVerified::assertion()),
            Check::ForName(verifier, name) => {
                verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
