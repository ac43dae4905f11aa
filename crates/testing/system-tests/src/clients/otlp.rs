//! Tests OTLP over HTTP and gRPC with OpenTelemetry's Python SDK, with and without authentication.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use skald_harness::server::{Setup, free_port};
use skald_harness::workspace;

use super::Runtime;

pub(super) const NAME: &str = "OpenTelemetry SDK for Python (OTLP over HTTP and gRPC, authentication)";

const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// The SHA-256 hash of [`TOKEN`].
const TOKEN_HASH: &str = "3eb1bd439947eb762998e566ccc2e099c791118b2f40579cc4f7da2b5061b7f9";

/// Runs the script against one server without authentication and one with it.
pub(super) fn run(python: &Runtime, binary: &Path) -> Result<()> {
    for token in [None, Some(TOKEN)] {
        let directory = crate::temp_dir("skald-otlp-")?;
        let port = free_port()?;
        let mut config = format!("server: {{otlp_grpc_listen_port: {port}}}\n");
        if token.is_some() {
            let users = directory.path().join("users.yaml");
            let account =
                format!("{{name: sdk, sha256: {TOKEN_HASH}, tenants: [a], permissions: [read, write]}}");
            std::fs::write(&users, format!("tokens: [{account}]\n")).context("failed to write the users")?;
            config += &format!("auth: {{file: {users:?}}}\n");
        }
        let setup = Setup::new(binary, directory.path(), &config)?;
        let server = setup.start()?;
        let mut command = Command::new(&python.interpreter);
        command.arg(python.scripts.join("opentelemetry_transports.py"));
        workspace::output(
            command.arg(setup.base_url()).arg(format!("http://{}:{port}", setup.host)).args(token),
        )?;
        server.stop()?;
    }
    println!("clients: {NAME}: passed");
    Ok(())
}
