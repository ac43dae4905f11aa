//! A temporary in-process server for rule unit tests.

use std::sync::Arc;

use anyhow::Result;
use skald_cli::{Client, Connection, Session};
use skald_ruler::FrontendQueryClient;
use skald_server_config::{Config, Flag, Sources};

use crate::node;

/// Relaxes the limits, so that the server accepts entries of any age.
const SETTINGS: [(&str, &str); 9] = [
    ("target", "distributor,ingester,querier,query-frontend"),
    ("auth_enabled", "true"),
    ("server.http_listen_port", "0"),
    ("ingester.wal.enabled", "false"),
    ("limits_config.reject_old_samples", "false"),
    ("limits_config.creation_grace_period", "24h"),
    ("limits_config.max_query_series", "100000"),
    ("query_range.cache_results", "false"),
    ("server.ui_enabled", "false"),
];

/// The ways into a running server.
pub(super) struct Server {
    pub(super) client: Client,
    /// Queries it as the ruler does.
    pub(super) queries: Arc<FrontendQueryClient>,
}

/// Runs `callback` with a server in a temporary directory, which is deleted afterward.
pub(super) async fn with_server<T>(callback: impl AsyncFnOnce(Server) -> Result<T>) -> Result<T> {
    let temp_dir = crate::commands::temp_dir("skald-rules-")?;
    let data = temp_dir.path().display().to_string();
    let settings = SETTINGS.into_iter().chain([("common.path_prefix", data.as_str())]);
    let flags = settings.map(|(key, value)| Flag::for_key(key, key, value)).collect();

    let sources = Sources { flags, ..Sources::default() };
    let mut loaded = Config::load(&sources)?;
    // The input of a rule on events is events.
    Arc::make_mut(&mut loaded.config.limits_config.limits).allows_events = true;

    let on_ready = async |address, topology| {
        let client = Session::new(&Connection::for_local_server(address))?.client;
        callback(Server { client, queries: Arc::new(FrontendQueryClient::new(topology)) }).await
    };
    node::run_with(loaded, on_ready).await?
}
