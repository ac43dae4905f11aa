//! The one validator of `skald config check`, `--verify-config` and the start of the server.
//!
//! `Config::load` has checked the values. This module checks what depends on the roles, and on the files that the
//! configuration names. It uses neither stored data nor the network, and writes nothing.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use prometheus::Registry;
use skald_auth::Auth;
use skald_cluster::Role;
use skald_runtime::tls::{ClientTls, ServerTls};
use skald_server_config::target::Targets;
use skald_server_config::{self as config, Config, OtlpPort, Overrides, Storage};
use skald_storage::store::{self, StoreConfig};

use super::{peers, roles};
use crate::stores::absolute_path;

/// Runs the checks of a start, and those of a reload of the overrides.
///
/// # Errors
/// Fails wherever a start would, and also on invalid overrides of one tenant, which must not keep the others' server down.
pub(crate) async fn all(config: &Config) -> Result<()> {
    startup(config).await?;
    Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())
        .and_then(|overrides| overrides.verify())
        .context("runtime_config.file")
}

/// Runs the checks that precede a start. The start then loads the overrides, once it can log what is wrong with them.
pub(super) async fn startup(config: &Config) -> Result<()> {
    let targets = Targets::parse(&config.target)?;
    if !config.is_clustered() {
        targets.check_standalone(&config.target)?;
    }

    Auth::load(&config.auth)?;
    peers::check_protected(config)?;
    peers::load_tokens(config)?;
    check_listeners(config, &targets)?;
    config.tracing.verify()?;

    if let Some(archive) = config.compactor.archive() {
        check_apart(archive, &config.common.storage)?;
    }
    check_store(&config.common.storage).await?;
    if targets.has(Role::Ingester) && config.ingester.wal.enabled {
        check_directory(&config.ingester.wal.dir, "ingester.wal.dir")?;
    }
    if targets.has(Role::Compactor)
        && let Some(archive) = config.compactor.archive()
    {
        check_store(archive).await.context("compactor.archive")?;
    }
    if targets.has(Role::Ruler) {
        roles::verify_kubernetes_rules(&config.ruler.kubernetes, &config.no_auth_tenant)?;
        if let Some(bucket) = config.ruler_storage.bucket() {
            check_store(bucket).await.context("ruler_storage")?;
        }
    }
    Ok(())
}

/// Fails if one location is within the other, however they are spelled. The archive's mark would turn retention off.
fn check_apart(archive: &Storage, store: &Storage) -> Result<()> {
    let archive = resolved_location(archive);
    let store = resolved_location(store);
    ensure!(
        !archive.starts_with(&store) && !store.starts_with(&archive),
        "compactor.archive ({}) must not overlap common.storage ({})",
        archive.display(),
        store.display()
    );
    Ok(())
}

/// Returns a directory with its symbolic links resolved, or the URL of a bucket, whose segments compare as those of a path.
fn resolved_location(storage: &Storage) -> PathBuf {
    storage.directory().map_or_else(|| storage.location().into(), |directory| absolute_path(&directory))
}

fn check_listeners(config: &Config, targets: &Targets) -> Result<()> {
    let server = &config.server;
    ServerTls::load(config::HTTP_TLS, &server.http_tls_config, &server.tls_policy())?;
    ClientTls::load(config::CLIENT_TLS, &config.ingester_client.grpc_client_config)?;

    let mut listeners =
        vec![("server.http_listen_port", &server.http_listen_address, server.http_listen_port)];
    if let OtlpPort::Number(port) = server.otlp_grpc_listen_port
        && super::accepts_pushes(targets)
    {
        listeners.push(("server.otlp_grpc_listen_port", &server.http_listen_address, port));
    }
    if super::has_peers(config, targets) {
        ServerTls::load(config::GRPC_TLS, &server.grpc_tls_config, &server.tls_policy())?;
        listeners.push(("server.grpc_listen_port", &server.grpc_listen_address, server.grpc_listen_port));
    }

    let is_wildcard = |address: &str| matches!(address, "" | "0.0.0.0");
    for (index, (key, address, port)) in listeners.iter().enumerate() {
        for (other_key, other_address, other_port) in &listeners[..index] {
            let overlaps = address == other_address || is_wildcard(address) || is_wildcard(other_address);
            ensure!(*port == 0 || port != other_port || !overlaps, "{other_key} and {key} are both {port}");
        }
    }
    Ok(())
}

/// Opening a bucket for reading loads its certificates and key files, but sends no request.
async fn check_store(storage: &Storage) -> Result<()> {
    if let Some(directory) = storage.directory() {
        return check_directory(&directory, "filesystem.chunks_directory");
    }
    store::open(&StoreConfig { read_only: true, ..storage.store_config() }, &Registry::new()).await?;
    Ok(())
}

/// Whether the directory is writable depends on the user, who need not be the server's.
fn check_directory(directory: &Path, key: &str) -> Result<()> {
    let existing = directory.ancestors().find(|ancestor| ancestor.exists());
    if let Some(file) = existing.filter(|existing| !existing.is_dir()) {
        bail!(
            "cannot use the directory {}: {} is not a directory; see --data and {key}",
            directory.display(),
            file.display()
        );
    }
    Ok(())
}
