//! `skald tenant delete`: erases a tenant from the store and from the disks of its servers, while they run.
//!
//! See `docs/internals/deletes.md` for why the steps have this order.

use std::io::IsTerminal as _;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use futures::TryStreamExt as _;
use prometheus::Registry;
use skald_model::limits::DeletionMode;
use skald_model::time::SECOND;
use skald_model::{TenantId, TenantLimits as _};
use skald_removal::{DeleteLists, DeleteRequest};
use skald_runtime::{Clock as _, SystemClock, env_var};
use skald_server_config::{Config, Overrides};
use skald_storage::layout::tenant_directories;
use skald_storage::notice::{DeletedTenant, Notice, Notices, UnauditedDeletion};
use skald_storage::registry::Registry as IngesterRegistry;
use skald_storage::store::delete_all;
use skald_storage::table::{BlockOrigin, Catalog, NO_VERSION};

use super::config_args::ConfigArgs;
use crate::backup::{delete_rules, has_rules};
use crate::servers::{self, Audience, Change};
use crate::stores::{self, Access};

/// A round is repeated if a flush that began before it commits a block. That happens once per ingester at most.
const MAX_ROUNDS: u32 = 10;
/// The clock of this process decides which entries precede the deletion.
const MAX_CLOCK_SKEW_SECONDS: u64 = 120;

#[derive(Debug, Subcommand)]
pub(crate) enum TenantCommand {
    /// Erase all logs, rules, saved searches and delete requests of a tenant, while the servers run.
    ///
    /// This cannot be undone, except from a backup. Stop the tenant's clients first: later pushes start it anew.
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The tenant to delete.
    #[arg(value_name = "TENANT")]
    name: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Delete a tenant that is not found. Its entries may be in the write-ahead log of a server that is down.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

/// Runs a `tenant` subcommand.
pub(crate) async fn run(command: &TenantCommand) -> Result<()> {
    let TenantCommand::Delete(args) = command;
    let config = args.config.load()?.config;
    let tenant = TenantId::new(&args.name)?;
    ensure_deletable(&config, &tenant)?;

    // Opening for reading first keeps a mistyped path from becoming a store.
    let storage = &config.common.storage;
    let summary = describe(&stores::open(&config, storage, Access::Read).await?, &tenant).await?;
    let catalog = Arc::new(stores::open(&config, storage, Access::Write).await?);
    ensure!(
        args.force || Box::pin(exists(&config, &catalog, &tenant)).await?,
        "no tenant {tenant} in {} or on its running servers, so nothing was changed; check the name, or pass --force if \
         its entries are only on a server that is down",
        storage.location()
    );

    outln!("tenant {tenant} in {}: {summary}", storage.location());
    if !args.yes {
        confirm(&tenant)?;
    }

    // The future is boxed because it is large.
    let audience = Box::pin(delete(&config, &catalog, &tenant)).await?;
    report(&catalog, &tenant, audience).await
}

fn ensure_deletable(config: &Config, tenant: &TenantId) -> Result<()> {
    ensure!(!tenant.is_audit(), "the audit log cannot be deleted");

    let limits = Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new());
    let limits = limits.context("runtime_config.file")?;
    limits.verify().context("runtime_config.file")?;
    ensure!(
        limits.for_tenant(tenant).deletion_mode == DeletionMode::FilterAndDelete,
        "the limits of tenant {tenant} do not allow deletion; set its deletion_mode to filter-and-delete"
    );
    Ok(())
}

async fn exists(config: &Config, catalog: &Catalog, tenant: &TenantId) -> Result<bool> {
    if has_objects(catalog, tenant).await? || has_rules(config, catalog, tenant).await? {
        return Ok(true);
    }
    // A server may flush just before it replies.
    Ok(servers::notify(config, catalog, tenant, Change::None).await?.has_unflushed
        || has_objects(catalog, tenant).await?)
}

async fn has_objects(catalog: &Catalog, tenant: &TenantId) -> Result<bool> {
    for directory in &tenant_directories(tenant) {
        if catalog.store().list(Some(directory)).try_next().await?.is_some() {
            return Ok(true);
        }
    }
    catalog.reload(tenant).await?;
    Ok(catalog.snapshot(tenant).await?.version != NO_VERSION)
}

async fn describe(catalog: &Catalog, tenant: &TenantId) -> Result<String> {
    let snapshot = catalog.snapshot(tenant).await?;
    if snapshot.version == NO_VERSION {
        return Ok("none of its entries have been flushed yet".to_owned());
    }

    let rows: u64 = snapshot.blocks.iter().map(|block| block.summary.rows).sum();
    Ok(format!("{rows} entries in {} blocks, and those that are not flushed yet", snapshot.blocks.len()))
}

fn confirm(tenant: &TenantId) -> Result<()> {
    ensure!(std::io::stdin().is_terminal(), "nothing was deleted; to delete the tenant, pass --yes");
    let answer = skald_cli::confirm("This cannot be undone. Type the tenant's name to delete it:")?;
    ensure!(answer == tenant.as_str(), "nothing was deleted");
    Ok(())
}

async fn delete(config: &Config, catalog: &Arc<Catalog>, tenant: &TenantId) -> Result<Audience> {
    let mut tables = vec![catalog.clone()];
    if let Some(archive) = config.compactor.archive() {
        tables
            .push(Arc::new(stores::open(config, archive, Access::Write).await.context("compactor.archive")?));
    }

    let notices = Notices::new(catalog.store().clone());
    let skew = notices.store_time().await?.abs_diff(SystemClock.now() / SECOND);
    ensure!(
        skew <= MAX_CLOCK_SKEW_SECONDS,
        "this machine's clock differs from the store's by {skew} s, and would delete the wrong entries; correct it"
    );

    let deletion =
        UnauditedDeletion { tenant: tenant.to_string(), time: SystemClock.now(), user: current_user() };
    notices.record_unaudited(&deletion).await?;

    delete_rules(config, catalog, tenant).await?;
    let request = add_request(config, catalog, tenant).await?;
    let name = tenant.to_string();
    let deleted = DeletedTenant {
        tenant: name.clone(),
        deleted_at: request.created / SECOND,
        fence: request.accepted(),
    };
    notices.record_deleted(&deleted).await?;
    // Ingesters must learn of the fence even if a later step fails, or they accept pushes that it covers.
    notices
        .post(&Notice { id: skald_runtime::random(), tenant: name, is_deleted: true, is_awaited: false })
        .await?;

    erase_tables(config, &tables, tenant, &|origin| request.covers(origin)).await?;

    catalog.vacuum_delete_lists(tenant, catalog.view(tenant).await?.delete_generation(), i64::MAX).await?;
    for table in &tables {
        for directory in tenant_directories(tenant) {
            delete_all(table.store(), &directory).await?;
        }
    }

    outln!("erased the files; waiting for the servers to purge their caches");
    servers::notify(config, catalog, tenant, Change::Deleted).await
}

fn current_user() -> String {
    let name = ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(env_var);
    let name = name.unwrap_or_else(|| rustix::process::getuid().as_raw().to_string());
    format!("{name}@{}", skald_runtime::host_name())
}

/// Replaces the tenant's delete requests with one for all its entries, which also covers those in any WAL.
async fn add_request(config: &Config, catalog: &Arc<Catalog>, tenant: &TenantId) -> Result<DeleteRequest> {
    let now = SystemClock.now();
    // Ingesters accept stamps that are up to one flush interval ahead of their clocks.
    let latest_stamp = (now / SECOND).saturating_add_unsigned(config.ingester.flush_interval.as_secs());
    let fence = latest_stamp.max(catalog.view(tenant).await?.max_received());

    let id = format!("{:016x}", skald_runtime::random());
    let lists = DeleteLists::new(catalog.clone());
    lists.update(tenant, |compiled| Ok(compiled.list.with_tenant_deleted(&id, fence, now))).await?;

    let table = catalog.view(tenant).await?;
    let compiled = lists.for_snapshot(tenant, &table).await?.unwrap_or_default();
    compiled
        .list
        .tenant_request()
        .cloned()
        .context("the delete requests were changed concurrently; try again")
}

/// Erases the selected blocks from `tables`, of which the first is the one that servers write to.
async fn erase_tables(
    config: &Config,
    tables: &[Arc<Catalog>],
    tenant: &TenantId,
    is_erased: &(dyn Fn(&BlockOrigin) -> bool + Sync),
) -> Result<()> {
    for _ in 0..MAX_ROUNDS {
        let mut drops = Vec::new();
        for table in tables {
            drops.push(table.drop_blocks(tenant, is_erased).await?);
        }

        let blocks: usize = drops.iter().map(|dropped| dropped.blocks).sum();
        outln!("dropped {blocks} blocks; waiting for the servers to erase their write-ahead logs");
        servers::notify(config, &tables[0], tenant, Change::Deleted).await?;

        let mut is_complete = true;
        for (table, dropped) in tables.iter().zip(&drops) {
            is_complete &= table.erase_dropped(tenant, dropped, is_erased).await?;
        }
        if is_complete {
            return Ok(());
        }
    }
    bail!("servers keep adding blocks with deleted entries; check their deletion_mode for tenant {tenant}")
}

/// Prints the outcome, and where text of the tenant may be left.
async fn report(catalog: &Catalog, tenant: &TenantId, audience: Audience) -> Result<()> {
    let Audience { done, silent: mut absent, .. } = audience;
    let registered = IngesterRegistry::new(catalog.store().clone()).list().await?;
    let ingesters = registered.iter().map(|ingester| format!("ingester-{}", ingester.name));
    absent.extend(ingesters.filter(|identity| !done.contains(identity)));

    outln!("deleted tenant {tenant}; servers that have erased their disks: {}", done.len());
    if !absent.is_empty() {
        let names = Vec::from_iter(absent).join(", ");
        outln!("warning: no reply from {names}; a server that is down erases its disk when it starts");
    } else if done.is_empty() {
        outln!("warning: no server is running; a server erases its write-ahead log when it starts");
    }
    if !catalog.snapshot(tenant).await?.blocks.is_empty() {
        outln!("warning: clients still push to this tenant; stop them, and run the command again");
    }
    outln!("backups keep the tenant until `skald backup --tenant {tenant} --allow-shrink`");
    Ok(())
}
