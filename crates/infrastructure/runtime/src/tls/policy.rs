//! TLS versions and cipher suites that servers accept.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{SupportedCipherSuite, SupportedProtocolVersion, version};
use serde::{Deserialize, Serialize};

use super::{TlsError, provider};

static TLS13_ONLY: [&SupportedProtocolVersion; 1] = [&version::TLS13];

/// The TLS versions and cipher suites for all servers of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsPolicy {
    /// The minimum TLS version.
    pub min_version: MinVersion,
    /// Comma-separated TLS 1.2 cipher suites, named as in Go's `crypto/tls`. Empty allows all.
    pub cipher_suites: String,
}

/// The minimum TLS version, named as in Go's `crypto/tls`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MinVersion {
    /// TLS 1.2. Also used if an older version is configured.
    #[default]
    #[serde(rename = "VersionTLS12", alias = "VersionTLS10", alias = "VersionTLS11", alias = "")]
    Tls12,
    /// TLS 1.3.
    #[serde(rename = "VersionTLS13")]
    Tls13,
}

impl MinVersion {
    pub(super) fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::Tls12 => rustls::ALL_VERSIONS,
            Self::Tls13 => &TLS13_ONLY,
        }
    }
}

impl TlsPolicy {
    /// Validates the cipher suite names.
    ///
    /// # Errors
    /// Fails if a cipher suite is not supported.
    pub fn validate(&self) -> Result<(), TlsError> {
        self.provider().map(drop)
    }

    /// Returns a crypto provider restricted to the allowed cipher suites. As in Go, TLS 1.3 suites are fixed.
    pub(super) fn provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let requested: Vec<&str> =
            self.cipher_suites.split(',').map(str::trim).filter(|n| !n.is_empty()).collect();
        let default_provider = provider();
        if requested.is_empty() {
            return Ok(default_provider);
        }

        let supported: Vec<String> = default_provider.cipher_suites.iter().map(go_name).collect();
        if let Some(unknown) = requested.iter().find(|name| !supported.iter().any(|suite| suite == *name)) {
            return Err(TlsError(format!(
                "server.tls_cipher_suites: unsupported cipher suite {unknown:?}, expected one of: {}",
                supported.join(", ")
            )));
        }

        let mut restricted = (*default_provider).clone();
        restricted
            .cipher_suites
            .retain(|suite| suite.tls13().is_some() || requested.contains(&go_name(suite).as_str()));
        Ok(Arc::new(restricted))
    }
}

/// Returns Go's name for a cipher suite, such as `TLS_AES_128_GCM_SHA256` for rustls'
/// `TLS13_AES_128_GCM_SHA256`.
fn go_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}
