//! TLS client configuration, shared by HTTP requests and WebSockets.

use std::path::PathBuf;

use anyhow::{Result, bail};
use rustls::ClientConfig;
use skald_runtime::tls::{Identity, Pem, Trust, client_config, system_roots};

use crate::environment::{flag_or_env, prefixed_env_var};

/// TLS flags. Each falls back to a `SKALD_…` environment variable, then to logcli's `LOKI_…`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TlsFlags {
    /// CA certificates (PEM) to trust in addition to the system roots [env: SKALD_CA_CERT_PATH,
    /// LOKI_CA_CERT_PATH]
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_cert: Option<PathBuf>,
    /// Client certificate (PEM) for mutual TLS [env: SKALD_CLIENT_CERT_PATH, LOKI_CLIENT_CERT_PATH]
    #[arg(long, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate [env: SKALD_CLIENT_KEY_PATH, LOKI_CLIENT_KEY_PATH]
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Skip server certificate verification. Insecure: allows man-in-the-middle attacks
    #[arg(long)]
    pub(crate) tls_skip_verify: bool,
}

impl TlsFlags {
    /// Builds the rustls configuration from the flags and the environment variables that `env` looks up.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid, or if only one of certificate and key is set.
    pub fn config(&self, env: impl Fn(&str) -> Option<String>) -> Result<ClientConfig> {
        self.with_env_fallback(env).into_config()
    }

    /// Returns a copy that accepts any server certificate, for a server that is identified by other means.
    #[must_use]
    pub fn without_verification(&self) -> Self {
        Self { tls_skip_verify: true, ..self.clone() }
    }

    /// Returns a copy in which unset flags are filled from environment variables.
    pub(crate) fn with_env_fallback(&self, env: impl Fn(&str) -> Option<String>) -> Self {
        let env_skips_verify =
            matches!(prefixed_env_var(&env, "TLS_SKIP_VERIFY").as_deref(), Some("true" | "1"));
        Self {
            ca_cert: flag_or_env(self.ca_cert.as_ref(), &env, "CA_CERT_PATH"),
            cert: flag_or_env(self.cert.as_ref(), &env, "CLIENT_CERT_PATH"),
            key: flag_or_env(self.key.as_ref(), &env, "CLIENT_KEY_PATH"),
            tls_skip_verify: self.tls_skip_verify || env_skips_verify,
        }
    }

    /// The result trusts the system roots and `ca_cert`, or any server if `tls_skip_verify` is set.
    pub(crate) fn into_config(self) -> Result<ClientConfig> {
        let Self { ca_cert, cert, key, tls_skip_verify } = self;
        let identity = match (&cert, &key) {
            (Some(cert), Some(key)) => {
                Some(Identity::new(&Pem::read("--cert", cert)?, &Pem::read("--key", key)?)?)
            }
            (None, None) => None,
            (Some(_), None) => bail!("--cert requires --key (the certificate's private key)"),
            (None, Some(_)) => bail!("--key requires --cert (the matching certificate)"),
        };

        if tls_skip_verify {
            return Ok(client_config(Trust::SkipVerification, identity)?);
        }

        let mut roots = system_roots();
        if let Some(path) = &ca_cert {
            Pem::read("--ca-cert", path)?.add_to(&mut roots)?;
        }
        Ok(client_config(Trust::SignedBy(roots), identity)?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn rejects_ca_file_without_certificates() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "no certificate").unwrap();
        let flags = |path: &Path| TlsFlags { ca_cert: Some(path.to_owned()), ..TlsFlags::default() };
        let error = flags(file.path()).into_config().unwrap_err().to_string();
        assert!(error.contains("--ca-cert") && error.contains("no certificate in PEM form"), "{error}");
        assert!(flags(Path::new("/nowhere/ca.pem")).into_config().is_err());
    }

    #[test]
    fn builds_with_system_roots_or_skip_verify() {
        let skip = TlsFlags { tls_skip_verify: true, ..TlsFlags::default() };
        assert!(TlsFlags::default().into_config().is_ok() && skip.into_config().is_ok());
    }

    #[test]
    fn cert_requires_key_from_flag_or_env() {
        let flags = TlsFlags { cert: Some("c.pem".into()), ..TlsFlags::default() };
        assert!(flags.clone().into_config().unwrap_err().to_string().contains("--key"));
        let both = flags.with_env_fallback(|name| (name == "LOKI_CLIENT_KEY_PATH").then(|| "k.pem".into()));
        assert_eq!((both.cert, both.key), (Some("c.pem".into()), Some("k.pem".into())));
    }
}
