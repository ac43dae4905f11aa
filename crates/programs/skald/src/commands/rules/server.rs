//! A temporary in-process server for rule unit tests.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use skald_cli::Client;
use skald_model::TenantId;
use skald_server_config::{Config, Flag, Sources};

use crate::commands::view::token::Token;
use crate::node;

/// The server takes a free port, and accepts entries of any age.
const SETTINGS: [(&str, &str); 9] = [
    ("target", "distributor,ingester,querier,query-frontend"),
    ("auth_enabled", "true"),
    ("server.http_listen_port", "0"),
    ("server.otlp_grpc_listen_port", "off"),
    ("server.ui_enabled", "false"),
    ("ingester.wal.enabled", "false"),
    ("limits_config.reject_old_samples", "false"),
    ("limits_config.max_query_series", "100000"),
    ("query_range.cache_results", "false"),
];

/// A running server, which only this process can use.
pub(super) struct Server {
    address: SocketAddr,
    token: Token,
}

impl Server {
    pub(super) fn client(&self, tenant: &TenantId) -> Result<Client> {
        Client::for_local_server(self.address, self.token.secret(), tenant.as_str())
    }
}

/// Runs `callback` with a server in a temporary directory, which is deleted afterward.
pub(super) async fn with_server<T>(callback: impl AsyncFnOnce(Server) -> Result<T>) -> Result<T> {
    let temp_dir = crate::commands::temp_dir("skald-rules-")?;
    let data = temp_dir.path().display().to_string();
    let settings = SETTINGS.into_iter().chain([("common.path_prefix", data.as_str())]);
    let flags = settings.map(|(key, value)| Flag::for_key(key, key, value)).collect();

    let mut loaded = Config::load(&Sources { flags, ..Sources::default() })?;
    // The input of a rule on events is events.
    Arc::make_mut(&mut loaded.config.limits_config.limits).allows_events = true;

    let token = Token::generate().context("failed to generate a token")?;
    let guard = |router, address| token.guard(router, address);
    let on_ready = async |address| {
        tokio::select! {
            result = callback(Server { address, token: token.clone() }) => result,
            Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted"),
        }
    };
    node::run_guarded(loaded, &guard, on_ready).await?
}
