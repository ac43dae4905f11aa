//! TLS by rustls for servers and clients. It is set up from files that a section of the configuration names, and again when
//! these files change.
//!
//! A section that cannot be used is an error at start, which names the key and the file. Later a wrong file is logged, and
//! the last good files count. Open connections keep the certificates that they began with.

#[cfg(test)]
mod authority;
mod client;
mod pem;
mod policy;
mod server;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};

pub use client::{ClientTls, ClientTlsConfig, Identity, Trust, client_config};
pub use pem::{Pem, system_roots};
pub use policy::{MinVersion, TlsPolicy};
pub use server::{ClientAuth, ServerTls, ServerTlsConfig};

/// The reason why TLS cannot be set up. It names the setting and the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

/// Returns the cryptography that the whole process uses.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}
