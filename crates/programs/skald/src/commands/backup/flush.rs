//! Flushes the servers before a backup.
//!
//! A backup copies the tables, but not the write-ahead logs (WALs) of the ingesters. It therefore includes an
//! acknowledged entry only if an ingester has flushed that entry to a table.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use skald_cluster::quorum::Guarantee;
use skald_cluster::ring::RingMember;
use skald_cluster::view_builder::{Connector, LocalServices, ViewBuilder, ViewPlan};
use skald_cluster::{AbsentIngester, View};
use skald_ingester::Instance;
use skald_model::TenantId;
use skald_rpc::Ingester;
use skald_runtime::env_var;
use skald_runtime::tls::ClientTls;
use skald_server_config::{CLIENT_TLS, Config};
use skald_storage::presence;
use skald_storage::registry::{Registration, Registry};
use skald_storage::table::Catalog;

use super::BackupArgs;
use crate::commands::health;
use crate::last_start::LastStart;
use crate::node::{STANDALONE_IDENTITY, load_tokens};

const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);

/// Flushes the servers that write to `source`.
///
/// # Errors
/// Fails if some acknowledged entries may still be missing from the tables.
pub(super) async fn flush_servers(config: &Config, args: &BackupArgs, source: &Catalog) -> Result<()> {
    // The ingesters of a cluster register in the store, so they are found even without a cluster configuration.
    let registered = Registry::new(source.store().clone()).list().await?;
    if !registered.is_empty() {
        flush_cluster(&connect(config, registered)?, &args.tenants).await?;
    }
    if config.is_clustered() {
        return Ok(());
    }

    // A standalone server records its HTTP address in its data directory.
    if let Some(last_start) = LastStart::read(config) {
        return flush_local_server(config, args, &last_start);
    }

    // This data directory has no such record. A standalone server that uses another data directory cannot be
    // flushed from here, but its heartbeat in the store reveals it.
    let identities = presence::identities(source.store()).await?;
    ensure!(
        !identities.iter().any(|identity| identity == STANDALONE_IDENTITY),
        "a server uses the store, but not the data directory {}; run the command with that server's --data",
        config.common.path_prefix.display()
    );
    Ok(())
}

/// Returns gRPC clients for the registered ingesters, which authenticate as a member of the cluster.
fn connect(config: &Config, registered: Vec<Registration>) -> Result<View> {
    let mut guarantees = BTreeMap::new();
    let mut plan = ViewPlan::default();
    for Registration { name, zone, address, written_factor, spans_zones, .. } in registered {
        // If the factor is unknown, assume that no other ingester has a copy of the entries.
        guarantees
            .insert(name.clone(), Guarantee { written_factor: written_factor.or(Some(1)), spans_zones });
        if address.is_empty() {
            plan.absent.push(AbsentIngester { name, zone });
        } else {
            plan.ingesters.push((RingMember { name, zone, tokens: Vec::new() }, address));
        }
    }

    let client = &config.ingester_client;
    let tls = ClientTls::load(CLIENT_TLS, &client.grpc_client_config)?;
    let connector =
        Connector { config: client.rpc.clone(), tls, tokens: load_tokens(config)?, ..Connector::default() };
    let view =
        ViewBuilder::new(connector, config.common.replication_factor).build(&plan, &LocalServices::default());
    Ok(view.with_guarantees(guarantees))
}

/// Flushes a read quorum of ingesters, which holds every acknowledged entry.
async fn flush_cluster(view: &View, tenants: &[String]) -> Result<()> {
    let results =
        join_all(view.ingesters().iter().map(|member| flush_ingester(&*member.service, tenants))).await;

    let mut missing = Vec::new();
    let mut names: Vec<_> = view.absent().iter().map(|absent| absent.name.as_str()).collect();
    for (index, result) in results.into_iter().enumerate() {
        if let Err(error) = result {
            let name = &*view.ingesters()[index].name;
            outln!("warning: failed to flush ingester {name}: {error:#}");
            missing.push(index);
            names.push(name);
        }
    }

    ensure!(view.has_read_quorum_without(missing), "these ingesters were not flushed: {}", names.join(", "));
    Ok(())
}

/// Flushes `tenants`, or all tenants if it is empty.
async fn flush_ingester(ingester: &dyn Ingester, tenants: &[String]) -> Result<()> {
    if tenants.is_empty() {
        ingester.flush(None).await?;
    }
    for tenant in tenants {
        ingester.flush(Some(TenantId::new(tenant)?)).await?;
    }
    Ok(())
}

/// Flushes the standalone server that uses this data directory.
fn flush_local_server(config: &Config, args: &BackupArgs, last_start: &LastStart) -> Result<()> {
    let wal = &config.ingester.wal;
    let is_running = Instance::is_running(&wal.dir);

    // The WAL shows whether there is anything to flush.
    if wal.enabled {
        let unflushed = skald_ingester::wal::count_unflushed(&wal.dir);
        if matches!(unflushed, Ok(0)) {
            return Ok(());
        }

        // Counting can fail while a running server changes the files, so the error only matters for a stopped one.
        if !is_running {
            let pushes = unflushed?;
            bail!(
                "{pushes} pushes are only in the write-ahead log ({}), and the server is not running",
                wal.dir.display()
            );
        }
    }

    let address = connectable_address(last_start.address);

    // A certificate rarely names the loopback address, so verification would fail. Skipping it is safe while the
    // server is running, because no other process can then listen on the server's port.
    let tls = if is_running && address.ip().is_loopback() {
        args.tls.without_verification()
    } else {
        args.tls.clone()
    };
    let scheme = if config.server.http_tls_config.is_enabled() { "https" } else { "http" };
    let url = format!("{scheme}://{address}{}/flush", config.server.http_path_prefix);

    let authorization = args.credentials.header(env_var)?;
    health::request("POST", &url.into(), authorization.as_ref(), &tls, FLUSH_TIMEOUT)
        .context("failed to flush the server")
}

/// Returns the loopback address for a server that listens on all interfaces.
fn connectable_address(listening: SocketAddr) -> SocketAddr {
    if !listening.ip().is_unspecified() {
        return listening;
    }
    let loopback = if listening.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    SocketAddr::new(loopback, listening.port())
}
