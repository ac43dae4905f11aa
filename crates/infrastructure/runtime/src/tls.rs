//! TLS for servers and clients, based on rustls, with hot reloading of certificates.
//!
//! An invalid configuration fails at startup with an error that names the setting and the file. A failed
//! reload is logged, and the last valid certificates stay in use. Established connections are unaffected.

mod client;
mod pem;
mod policy;
mod server;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};

pub use client::{ClientTls, ClientTlsConfig, Identity, Trust, client_config, client_config_for_versions};
pub use pem::{Pem, system_roots};
pub use policy::{MinVersion, TlsPolicy};
pub use server::{ClientAuth, ServerTls, ServerTlsConfig};

/// An invalid TLS configuration. The message names the setting and the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

/// Returns the crypto provider for all TLS connections.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}
