//! Loading of PEM certificates and private keys.

use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::TlsError;

/// Unparsed PEM data. It may contain a private key.
#[derive(PartialEq, Eq)]
pub struct Pem {
    /// The setting and path, for error messages.
    origin: String,
    contents: Vec<u8>,
}

impl Pem {
    /// Reads `path`. `setting` identifies it in error messages.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read(setting: &str, path: &Path) -> Result<Self, TlsError> {
        let contents = std::fs::read(path)
            .map_err(|e| TlsError(format!("{setting}: failed to read {}: {e}", path.display())))?;
        Ok(Self { origin: format!("{setting}: {}", path.display()), contents })
    }

    /// Wraps PEM data that is given inline in `setting`.
    pub fn inline(setting: &str, contents: Vec<u8>) -> Self {
        Self { origin: setting.to_owned(), contents }
    }

    /// Parses all certificates.
    ///
    /// # Errors
    /// Fails if the data is malformed or contains no certificate.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let parsed: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(&self.contents).collect();
        let certificates = parsed.map_err(|e| self.error(&format!("invalid PEM: {e}")))?;
        if certificates.is_empty() {
            return Err(self.error("no certificate in PEM form"));
        }
        Ok(certificates)
    }

    /// Parses the private key.
    ///
    /// # Errors
    /// Fails if the data is malformed or contains no unencrypted key.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        match PrivateKeyDer::from_pem_slice(&self.contents) {
            Ok(key) => Ok(key),
            Err(pem::Error::NoItemsFound) if self.is_encrypted() => {
                Err(self.error("encrypted private keys are not supported; store the key unencrypted"))
            }
            Err(pem::Error::NoItemsFound) => Err(self.error("no private key in PEM form")),
            Err(e) => Err(self.error(&format!("invalid PEM: {e}"))),
        }
    }

    /// Adds all certificates to `roots`.
    ///
    /// # Errors
    /// Fails if there is no certificate, or if rustls rejects one.
    pub fn add_to(&self, roots: &mut RootCertStore) -> Result<(), TlsError> {
        for certificate in self.certificates()? {
            roots.add(certificate).map_err(|e| self.error(&format!("invalid certificate: {e}")))?;
        }
        Ok(())
    }

    fn is_encrypted(&self) -> bool {
        // Both PKCS #8 and legacy OpenSSL encrypted keys have this word in a header line.
        String::from_utf8_lossy(&self.contents).contains("ENCRYPTED")
    }

    /// Creates an error prefixed with the setting and path.
    pub(super) fn error(&self, reason: &str) -> TlsError {
        TlsError(format!("{}: {reason}", self.origin))
    }
}

/// Returns the system's root certificates.
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    // Skip certificates that rustls cannot parse. Servers that depend on them will fail verification.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}
