//! The constraints on a configuration that its types do not enforce.
//!
//! Nothing here reads a file, so that a command on another machine can load the configuration.

use std::net::IpAddr;

use anyhow::{Result, anyhow, ensure};
use skald_model::TenantId;
use skald_runtime::telemetry::LogLevel;
use skald_runtime::tls::TlsError;

use super::{CLIENT_TLS, Config, GRPC_TLS, HTTP_TLS};

impl Config {
    /// Fails with the first invalid setting. The message names its key.
    pub(crate) fn validate(&self) -> Result<()> {
        self.validate_default_tenant()?;
        self.validate_server()?;
        self.validate_hosts()?;
        self.validate_ingester()?;
        self.validate_tracing()?;
        self.auth.oidc.validate()?;

        self.compactor.compaction.validate()?;
        self.validate_archive()?;
        self.validate_delete_delay()?;

        self.ruler.validate()?;
        self.ruler_storage.validate()?;

        self.validate_tls()?;
        self.memberlist.validate()?;
        self.common.storage.validate("common.storage")
    }

    fn validate_default_tenant(&self) -> Result<()> {
        let tenant =
            TenantId::new(&self.no_auth_tenant).map_err(|error| anyhow!("no_auth_tenant: {error}"))?;
        ensure!(!tenant.is_audit(), "no_auth_tenant: tenant _audit is reserved for the audit log");
        Ok(())
    }

    fn validate_server(&self) -> Result<()> {
        LogLevel::new(&self.server.log_level).map_err(|error| anyhow!("server.log_level: {error}"))?;

        let prefix = &self.server.http_path_prefix;
        ensure!(
            prefix.is_empty() || (prefix.starts_with('/') && !prefix.ends_with('/')),
            "invalid server.http_path_prefix {prefix:?}: must start with / and must not end with /"
        );

        ensure!(
            !prefix.contains(['{', '}']) && !prefix.contains("/*") && !prefix.contains("/:"),
            "invalid server.http_path_prefix {prefix:?}: must have no braces, and no segment that starts with * or :"
        );

        for (name, template) in &self.server.ui_field_links {
            ensure!(
                (template.starts_with("https://") || template.starts_with("http://"))
                    && template.contains("{value}"),
                "invalid server.ui_field_links.{name}: expected an HTTP URL that contains {{value}}"
            );
        }
        Ok(())
    }

    fn validate_hosts(&self) -> Result<()> {
        let hosts = [
            ("server.http_listen_address", &self.server.http_listen_address),
            ("server.grpc_listen_address", &self.server.grpc_listen_address),
            ("common.instance_addr", &self.common.instance_addr),
            ("memberlist.advertise_addr", &self.memberlist.advertise_addr),
        ];
        let bound = self.memberlist.bind_addr.iter().map(|host| ("memberlist.bind_addr", host));
        for (key, host) in hosts.into_iter().chain(bound) {
            ensure!(
                is_host(host),
                "invalid {key} {host:?}: expected an IP address or a host name, without a port"
            );
        }
        Ok(())
    }

    fn validate_ingester(&self) -> Result<()> {
        ensure!(!self.ingester.flush_interval.is_zero(), "ingester.flush_interval must be greater than 0");
        ensure!(self.ingester.memory_budget >= 1 << 20, "ingester.memory_budget must be at least 1MB");
        Ok(())
    }

    fn validate_tracing(&self) -> Result<()> {
        let ratio = self.tracing.sample_ratio;
        ensure!(
            (0.0..=1.0).contains(&ratio),
            "invalid tracing.sample_ratio: expected a value between 0 and 1, got {ratio}"
        );
        Ok(())
    }

    fn validate_archive(&self) -> Result<()> {
        self.compactor.archive().map_or(Ok(()), |storage| storage.validate("compactor.archive"))
    }

    /// The vacuum deletes a file that stays unreferenced for the delay. An uploaded block is unreferenced
    /// until its flush commits, so the delay must exceed the longest flush by a safe margin.
    fn validate_delete_delay(&self) -> Result<()> {
        let delay = self.compactor.compaction.retention_delete_delay;
        let abandon_after = self.ingester.flush_abandon_after;
        ensure!(
            delay >= abandon_after * 4,
            "compactor.retention_delete_delay ({delay:?}) must be at least 4 * ingester.flush_abandon_after \
             ({abandon_after:?}), because a flush may take that long to commit a file"
        );

        // The last attempt to commit a block may start just before `abandon_after` and is then retried for up
        // to `commit_timeout`, so the delay must also leave a margin for those retries.
        let commit_timeout = self.table.commit_timeout;
        ensure!(
            delay >= abandon_after * 2 + commit_timeout * 4,
            "compactor.retention_delete_delay ({delay:?}) must be at least 2 * ingester.flush_abandon_after \
             ({abandon_after:?}) + 4 * table.commit_timeout ({commit_timeout:?})"
        );
        Ok(())
    }

    fn validate_tls(&self) -> Result<(), TlsError> {
        self.server.http_tls_config.validate(HTTP_TLS)?;
        self.server.grpc_tls_config.validate(GRPC_TLS)?;
        self.server.tls_policy().validate()?;
        self.ingester_client.grpc_client_config.validate(CLIENT_TLS)
    }
}

/// Returns `true` if `text` is empty, or has the form of an IP address or a host name.
fn is_host(text: &str) -> bool {
    let address = text.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
    let is_name = text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let is_dotted_quad =
        text.split('.').count() >= 4 && text.split('.').all(|part| part.parse::<u32>().is_ok());
    address.parse::<IpAddr>().is_ok() || (is_name && !is_dotted_quad)
}
