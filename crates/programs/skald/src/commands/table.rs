//! `skald table`: table maintenance commands that access the store directly, without a server.

mod check;
mod export;
pub(crate) mod migrate;

use anyhow::{Result, bail};
use check::{DepthArgs, Mode};
use clap::{Args, Subcommand};
use skald_model::TenantId;
use skald_model::time::SECOND;
use skald_runtime::{Clock as _, SystemClock};
use skald_server_config::Config;
use skald_storage::table::Catalog;

use super::config_args::ConfigArgs;
use crate::stores::{self, Access};

#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// Verify the Delta log, the delete requests and every block's checksum. Exits with 1 if there is a
    /// problem.
    Check {
        #[command(flatten)]
        tables: TableArgs,
        #[command(flatten)]
        depth: DepthArgs,
    },
    /// Copy a time range to another directory or bucket, as a Delta table of its own.
    Export(export::ExportArgs),
    /// List the Parquet files of the latest version, for engines that cannot read a Delta log.
    Files(TableArgs),
    /// Convert the blocks of earlier format versions, in the store and in its archive. Can be interrupted and repeated.
    Migrate(TableArgs),
    /// Fix the problems that `check` finds. Unrecoverable blocks are quarantined, and their streams and time
    /// ranges are reported.
    Repair {
        #[command(flatten)]
        tables: TableArgs,
        #[command(flatten)]
        depth: DepthArgs,
        /// Print the repair plan without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Roll back the compactions, retention and deletions committed after a version. Entries flushed since
    /// then are kept. Delete requests and retention rules that are still in effect are applied again.
    Rollback {
        #[command(flatten)]
        table: TableArgs,
        /// The version to roll back to.
        #[arg(long)]
        version: i64,
    },
}

/// Flags that select tables.
#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    /// The tenant. Defaults to all tenants for `check`, `migrate` and `repair`, and to no_auth_tenant for other
    /// commands.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    #[command(flatten)]
    config: ConfigArgs,
}

/// Runs a `skald table` subcommand.
///
/// # Errors
/// Fails if the command fails or a check finds corruption.
pub(crate) async fn run(command: TableCommand) -> Result<()> {
    // The future of a check is boxed because it is large.
    match command {
        TableCommand::Check { tables, depth } => Box::pin(check::run(&tables, &depth, Mode::Check)).await,
        TableCommand::Export(args) => Box::pin(export::run(&args)).await,
        TableCommand::Files(table) => list_files(&table).await,
        TableCommand::Migrate(tables) => Box::pin(migrate::run(&tables)).await,
        TableCommand::Repair { tables, depth, dry_run } => {
            let mode = if dry_run { Mode::DryRun } else { Mode::Repair };
            Box::pin(check::run(&tables, &depth, mode)).await
        }
        TableCommand::Rollback { table, version } => roll_back(&table, version).await,
    }
}

/// The configuration, catalog and tenant that a command operates on.
struct TableContext {
    config: Config,
    catalog: Catalog,
    tenant: TenantId,
}

impl TableContext {
    /// Fails if the tenant has no table, which usually indicates a typo.
    async fn open(args: &TableArgs, access: Access) -> Result<Self> {
        let config = args.config.load()?.config;
        let catalog = stores::open(&config, &config.common.storage, access).await?;

        let tenant = args.tenant.as_deref().unwrap_or(&config.no_auth_tenant);
        let tenant = TenantId::new(tenant).map_err(|e| anyhow::anyhow!("--tenant: {e}"))?;
        if !catalog.has_delta_log(&tenant).await? {
            bail!("no table found for tenant {tenant} in {}", config.common.storage.location());
        }
        Ok(Self { config, catalog, tenant })
    }
}

async fn list_files(args: &TableArgs) -> Result<()> {
    let TableContext { config, catalog, tenant } = TableContext::open(args, Access::Read).await?;
    for block in catalog.snapshot(&tenant).await?.blocks.iter() {
        outln!("{}/{tenant}/{}", config.common.storage.location(), block.path);
    }
    Ok(())
}

async fn roll_back(args: &TableArgs, version: i64) -> Result<()> {
    let TableContext { config, catalog, tenant } = TableContext::open(args, Access::Write).await?;
    // Vacuum deletes a removed file after this delay, which limits how far back a rollback can go.
    let delay = config.compactor.compaction.retention_delete_delay;
    let now = SystemClock.now().div_euclid(SECOND);
    let outcome = skald_compactor::roll_back(&catalog, &tenant, version, now, delay).await?;
    skald_storage::announcements::announce(catalog.store()).await?;

    outln!(
        "table of tenant {tenant} is at version {}: {} blocks added back, {} removed",
        outcome.version,
        outcome.added,
        outcome.removed
    );
    Ok(())
}
