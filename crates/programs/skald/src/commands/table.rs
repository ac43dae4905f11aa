//! `skald table`: table maintenance commands that access the store directly, without a server.

mod check;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use check::{DepthArgs, Mode};
use clap::{Args, Subcommand};
use prometheus::Registry;
use skald_model::rfc3339;
use skald_model::time::SECOND;
use skald_model::{TenantId, TimeRange, Timestamp};
use skald_removal::Resolver;
use skald_runtime::{Clock as _, SystemClock};
use skald_server_config::{Config, Overrides};
use skald_storage::rewrite::ExportOptions;
use skald_storage::table::{Catalog, Snapshot};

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
    /// List the JSON and logfmt fields that have field columns, with their storage cost.
    /// Queries on these fields do not need to read lines.
    Fields(TableArgs),
    /// List the Parquet files of the latest version, for engines that cannot read a Delta log.
    Files(TableArgs),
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
    /// Copy a time range to another directory or bucket, as a standalone Delta table.
    Export {
        #[command(flatten)]
        table: TableArgs,
        /// Start of the range (inclusive), as for `query`. Unbounded by default.
        #[arg(long, value_name = "TIME")]
        from: Option<String>,
        /// End of the range (exclusive), as for `query`. Unbounded by default.
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// The destination directory or bucket URL. The table is written to a subdirectory named after the
        /// tenant.
        #[arg(
            long,
            value_name = "DIR",
            required_unless_present = "into_config",
            conflicts_with = "into_config"
        )]
        into: Option<String>,
        /// A configuration file whose common.storage is the destination.
        #[arg(long, value_name = "FILE")]
        into_config: Option<PathBuf>,
    },
}

/// Flags that select tables.
#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    /// The tenant. Defaults to all tenants for `check` and `repair`, and to no_auth_tenant for other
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
        TableCommand::Fields(table) => list_fields(&table).await,
        TableCommand::Files(table) => list_files(&table).await,
        TableCommand::Repair { tables, depth, dry_run } => {
            let mode = if dry_run { Mode::DryRun } else { Mode::Repair };
            Box::pin(check::run(&tables, &depth, mode)).await
        }
        TableCommand::Rollback { table, version } => roll_back(&table, version).await,
        TableCommand::Export { table, from, to, into, into_config } => {
            let range = parse_range(from.as_deref(), to.as_deref())?;
            Box::pin(export(&table, range, into.as_deref(), into_config.as_deref())).await
        }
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

/// One row of the output of `skald table fields`.
#[derive(Default)]
struct FieldStats {
    /// The total size of the field's columns across all blocks.
    bytes: u64,
    /// The number of blocks that have a column for the field.
    blocks: usize,
}

/// Prints the JSON and logfmt fields whose values blocks store in a column of their own.
async fn list_fields(args: &TableArgs) -> Result<()> {
    let table = TableContext::open(args, Access::Read).await?;
    let snapshot = table.catalog.snapshot(&table.tenant).await?;

    let mut fields: BTreeMap<String, FieldStats> = BTreeMap::new();
    for block in snapshot.blocks.iter() {
        let meta = table.catalog.open_block(&table.tenant, block).await?;
        let meta = meta.with_context(|| format!("failed to read {}", block.path))?;
        for (name, bytes) in meta.field_columns().with_context(|| format!("failed to read {}", block.path))? {
            let field = fields.entry(name.to_owned()).or_default();
            field.bytes += bytes;
            field.blocks += 1;
        }
    }

    print_fields(&fields, &snapshot);
    Ok(())
}

fn print_fields(fields: &BTreeMap<String, FieldStats>, snapshot: &Snapshot) {
    let table_bytes = snapshot.blocks.iter().map(|block| block.size()).sum();

    outln!("{:<32} {:>12} {:>9} {:>8}", "field", "bytes", "of table", "blocks");
    for (name, FieldStats { bytes, blocks }) in fields {
        let percent = percentage(*bytes, table_bytes);
        outln!("{name:<32} {bytes:>12} {percent:>8.2}% {blocks:>8}");
    }

    let bytes = fields.values().map(|field| field.bytes).sum();
    let percent = percentage(bytes, table_bytes);
    outln!("{} fields have columns, using {bytes} bytes ({percent:.2}% of the table).", fields.len());
}

fn percentage(part: u64, total: u64) -> f64 {
    part as f64 * 100.0 / total.max(1) as f64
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

async fn export(
    args: &TableArgs,
    range: TimeRange,
    into: Option<&str>,
    into_config: Option<&Path>,
) -> Result<()> {
    let TableContext { config, catalog, tenant } = TableContext::open(args, Access::Read).await?;
    let storage = stores::resolve(&config, into, into_config)?;
    let target = stores::open(&config, &storage, Access::Write).await?;
    let destination = storage.location();

    let limits = Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())
        .context("runtime_config.file")?;
    let view = catalog.view(&tenant).await?;
    let snapshot = view.load_all().await?;
    let catalog = Arc::new(catalog);

    // Only delete requests remove entries from the export. Retention does not apply, because operators use exports
    // to archive expired entries manually.
    let retention_enabled = false;
    let resolver = Resolver::new(catalog.clone(), limits, retention_enabled);
    let rules = resolver.query_rules(&tenant, &view, SystemClock.now()).await?;
    // Pair each block with the effect of the delete requests on it, so that deleted entries are not exported.
    let blocks = snapshot.blocks.iter().map(|block| (block.clone(), rules.block_verdict(block))).collect();

    let compaction = &config.compactor.compaction;
    let options = ExportOptions {
        range,
        removal: Arc::new(rules),
        fields: compaction.field_options(),
        memory_bytes: compaction.memory_budget,
    };

    let exported = catalog.export(&tenant, blocks, &target, &options).await?;
    outln!(
        "copied {} blocks, {} rows, {} bytes of tenant {tenant} to {destination}",
        exported.blocks,
        exported.rows,
        exported.bytes
    );
    Ok(())
}

fn parse_range(from: Option<&str>, to: Option<&str>) -> Result<TimeRange> {
    let start = parse_time("--from", from)?.unwrap_or(Timestamp::MIN);
    let end = parse_time("--to", to)?.unwrap_or(Timestamp::MAX);
    if start >= end {
        bail!("--from must be before --to");
    }
    Ok(TimeRange::new(start, end))
}

fn parse_time(flag: &str, text: Option<&str>) -> Result<Option<Timestamp>> {
    let Some(text) = text else { return Ok(None) };
    // A year such as 9999 is a common way to write "no bound".
    if let Some(time) = rfc3339::parse_saturating(text) {
        return Ok(Some(time));
    }

    let time =
        skald_config::time::parse_time(text, &chrono::Local, SystemClock.now()).context(flag.to_owned())?;
    Ok(Some(time))
}
