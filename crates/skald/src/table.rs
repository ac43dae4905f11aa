//! `skald table` works on tables without a server.

mod check;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use prometheus::Registry;
use skald_api::rfc3339;
use skald_model::time::SECOND;
use skald_model::{TenantId, TimeRange, Timestamp};
use skald_removal::Resolver;
use skald_runtime::{Clock as _, SystemClock};
use skald_storage::field_use::FieldUse;
use skald_storage::rewrite::ExportOptions;
use skald_storage::table::Catalog;

use crate::cli::{TableArgs, TableCommand};
use crate::config::{Config, Overrides};
use crate::stores::{self, Access};
use check::Mode;

/// Carries out a command.
///
/// # Errors
/// Fails if the command cannot be carried out, or if a check finds damage.
pub(crate) async fn run(command: TableCommand) -> Result<()> {
    match command {
        TableCommand::Check { tables, depth } => Box::pin(check::run(&tables, &depth, Mode::Check)).await,
        TableCommand::Fields(table) => fields(&table).await,
        TableCommand::Files(table) => files(&table).await,
        TableCommand::Repair { tables, depth, dry_run } => {
            Box::pin(check::run(&tables, &depth, if dry_run { Mode::DryRun } else { Mode::Repair })).await
        }
        TableCommand::Restore { table, version } => restore(&table, version).await,
        TableCommand::Export { table, from, to, into, into_config } => {
            let range = range(from.as_deref(), to.as_deref())?;
            export(&table, range, into, into_config).await
        }
    }
}

/// The tables that a configuration names.
struct Tables {
    config: Config,
    catalog: Catalog,
    tenant: TenantId,
}

impl Tables {
    /// Fails if the tenant has no table, which is mostly a typing error.
    async fn open(args: &TableArgs, access: Access) -> Result<Self> {
        let config = crate::load(&args.config)?.config;
        let catalog = stores::open(&config, &config.common.storage, access).await?;
        let tenant = args.tenant.as_deref().unwrap_or(&config.no_auth_tenant);
        let tenant = TenantId::new(tenant).map_err(|e| anyhow::anyhow!("--tenant: {e}"))?;
        if !catalog.has_log(&tenant).await? {
            bail!("there is no table of tenant {tenant} in {}", config.common.storage.place());
        }
        Ok(Self { config, catalog, tenant })
    }
}

async fn files(args: &TableArgs) -> Result<()> {
    let Tables { config, catalog, tenant } = Tables::open(args, Access::Read).await?;
    for block in catalog.snapshot(&tenant).await?.blocks.iter() {
        println!("{}/{tenant}/{}", config.common.storage.place(), block.path);
    }
    Ok(())
}

/// A field of lines, as `skald table fields` shows it.
#[derive(Default)]
struct ShownField {
    /// The bytes of its columns in all blocks.
    bytes: u64,
    /// The number of blocks that have a column for it.
    blocks: usize,
    /// How much queries look at it.
    used: f64,
}

/// Shows the fields that have columns in the blocks of a table, and those that queries look at.
async fn fields(args: &TableArgs) -> Result<()> {
    let tables = Tables::open(args, Access::Read).await?;
    let snapshot = tables.catalog.snapshot(&tables.tenant).await?;
    let mut fields: BTreeMap<String, ShownField> = BTreeMap::new();
    let uses = FieldUse::new(tables.catalog.store().clone());
    for (name, used) in uses.load(&tables.tenant, SystemClock.now().div_euclid(SECOND)).await? {
        fields.entry(name).or_default().used = used;
    }
    let (mut all_bytes, mut compacted) = (0, 0);
    for block in snapshot.blocks.iter() {
        let meta = tables.catalog.open_block(&tables.tenant, block).await?;
        let meta = meta.with_context(|| format!("failed to read {}", block.path))?;
        all_bytes += block.size();
        compacted += usize::from(block.origin.level > 0);
        for (name, bytes) in meta.field_columns().with_context(|| format!("failed to read {}", block.path))? {
            let field = fields.entry(name.to_owned()).or_default();
            field.bytes += bytes;
            field.blocks += 1;
        }
    }
    println!("{:<32} {:>8} {:>12} {:>9} {:>8}", "field", "use", "bytes", "of table", "blocks");
    let share = |bytes: u64| bytes as f64 * 100.0 / (all_bytes as f64).max(1.0);
    for (name, ShownField { bytes, blocks, used }) in &fields {
        println!("{name:<32} {:>8} {bytes:>12} {:>8.2}% {blocks:>8}", used.ceil(), share(*bytes));
    }
    let bytes: u64 = fields.values().map(|field| field.bytes).sum();
    println!(
        "{} fields have columns, which take {bytes} bytes, {:.2} % of the table. Compaction makes them: {compacted} of {} blocks are \
         compacted.",
        fields.values().filter(|field| field.blocks > 0).count(),
        share(bytes),
        snapshot.blocks.len()
    );
    Ok(())
}

async fn restore(args: &TableArgs, version: i64) -> Result<()> {
    let Tables { config, catalog, tenant } = Tables::open(args, Access::Write).await?;
    let delay =
        i64::try_from(config.compactor.compaction.retention_delete_delay.as_secs()).unwrap_or(i64::MAX / 4);
    let now = SystemClock.now().div_euclid(SECOND);
    let restored = skald_compactor::restore(&catalog, &tenant, version, now, delay).await?;
    println!(
        "table of tenant {tenant} is at version {}: {} blocks came back, {} went",
        restored.version, restored.added, restored.removed
    );
    Ok(())
}

async fn export(
    args: &TableArgs,
    range: TimeRange,
    location: Option<String>,
    file: Option<PathBuf>,
) -> Result<()> {
    let Tables { config, catalog, tenant } = Tables::open(args, Access::Read).await?;
    let storage = stores::resolve(&config, location.as_deref(), file.as_deref())?;
    let (target, place) = (stores::open(&config, &storage, Access::Write).await?, storage.place());
    let limits = Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())
        .context("runtime_config.file")?;
    let (snapshot, catalog) = (catalog.snapshot(&tenant).await?, Arc::new(catalog));
    // Expired entries are exported, because that is how they are archived by hand.
    let rules =
        Resolver::new(catalog.clone(), limits, false).at(&tenant, &snapshot, SystemClock.now()).await?;
    let blocks = snapshot.blocks.iter().map(|block| (block.clone(), rules.block(block))).collect();
    let compaction = &config.compactor.compaction;
    let options = ExportOptions {
        range,
        removal: Arc::new(rules),
        fields: compaction.field_options(),
        memory_bytes: compaction.memory_budget,
    };
    let exported = catalog.export(&tenant, blocks, &target, &options).await?;
    println!(
        "copied {} blocks, {} rows, {} bytes of tenant {tenant} to {place}",
        exported.blocks, exported.rows, exported.bytes
    );
    Ok(())
}

fn range(from: Option<&str>, to: Option<&str>) -> Result<TimeRange> {
    let time = |flag: &str, text: Option<&str>, default: Timestamp| match text {
        None => Ok(default),
        Some(text) => rfc3339::parse(text).with_context(|| {
            format!("{flag} {text}: expected a time as RFC 3339, for example 2026-03-01T12:00:00Z")
        }),
    };
    let range = TimeRange::new(time("--from", from, i64::MIN)?, time("--to", to, i64::MAX)?);
    if range.is_empty() {
        bail!("--from is not before --to");
    }
    Ok(range)
}
