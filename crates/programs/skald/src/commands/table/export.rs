//! `skald table export`: copies a time range into a table of its own.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use prometheus::Registry;
use skald_cli::parse_time_bound;
use skald_model::{TimeRange, Timestamp};
use skald_removal::Resolver;
use skald_runtime::{Clock as _, SystemClock};
use skald_server_config::Overrides;
use skald_storage::purpose::Purpose;
use skald_storage::rewrite::ExportOptions;

use super::{TableArgs, TableContext};
use crate::backup::{ExpiryArgs, has_manifest};
use crate::data_dir::DataDir;
use crate::stores::{self, Access};

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    table: TableArgs,
    /// Start of the range (inclusive), as for `query`. Unbounded by default.
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// End of the range (exclusive), as for `query`. Unbounded by default.
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// The destination directory or bucket URL. The table is written to a subdirectory named after the tenant.
    #[arg(long, value_name = "DIR", required_unless_present = "into_config", conflicts_with = "into_config")]
    into: Option<String>,
    /// A configuration file whose common.storage is the destination.
    #[arg(long, value_name = "FILE")]
    into_config: Option<PathBuf>,
    #[command(flatten)]
    expiry: ExpiryArgs,
}

pub(super) async fn run(args: &ExportArgs) -> Result<()> {
    let now = SystemClock.now();
    let start =
        args.from.as_ref().map_or(Ok(Timestamp::MIN), |text| parse_time_bound("--from", text, now))?;
    let end = args.to.as_ref().map_or(Ok(Timestamp::MAX), |text| parse_time_bound("--to", text, now))?;
    ensure!(start < end, "--from must be before --to");

    let TableContext { config, catalog, tenant } = TableContext::open(&args.table, Access::Read).await?;
    let storage = stores::resolve(&config, args.into.as_deref(), args.into_config.as_deref())?;
    let destination = storage.location();
    if let Err(error) = DataDir::new(&config).protect_copy(&storage) {
        outln!("warning: failed to set who can read {destination}: {error}");
    }
    let target = stores::open(&config, &storage, Access::Write).await?;
    ensure!(!has_manifest(&target).await?, "cannot export into {destination}: it is a backup");
    args.expiry.expiry().admit("an export", Purpose::Archive, &target, &destination).await?;

    let limits = Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())
        .context("runtime_config.file")?;
    let catalog = Arc::new(catalog);
    let view = catalog.view(&tenant).await?;
    // Operators export the entries that are about to be removed, so only delete requests apply.
    let retention_enabled = false;
    let resolver = Resolver::new(catalog.clone(), limits, retention_enabled);
    let rules = resolver.query_rules(&tenant, &view, SystemClock.now()).await?;

    let range = TimeRange::new(start, end);
    let snapshot = view.load(view.dates(range)).await?;
    let inputs: Vec<_> =
        snapshot.blocks.iter().map(|block| (block.clone(), rules.block_verdict(block))).collect();
    let compaction = &config.compactor.compaction;
    let options = ExportOptions {
        range,
        deletes: Arc::new(rules),
        fields: compaction.field_options(),
        memory_bytes: compaction.memory_budget,
    };

    let blocks = catalog.export(&tenant, &inputs, &target, &options).await?;
    let rows: u64 = blocks.iter().map(|block| block.summary.rows).sum();
    let bytes: u64 = blocks.iter().map(|block| block.summary.file_size).sum();
    outln!("copied {} blocks, {rows} rows, {bytes} bytes of tenant {tenant} to {destination}", blocks.len());
    Ok(())
}
