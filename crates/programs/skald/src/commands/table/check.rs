//! `skald table check` and `skald table repair`: find, report and fix corruption.
//!
//! A check covers a table's Delta log, its blocks, and its list of delete requests. Each generation of that
//! list is stored in two copies.

use std::sync::Arc;

use anyhow::{Result, ensure};
use clap::Args;
use prometheus::Registry;
use skald_model::rfc3339;
use skald_model::time::SECOND;
use skald_model::{Labels, Retention, TenantId, TenantLimits as _};
use skald_removal::{DELETE_LIST_CODEC, RemovalRules};
use skald_runtime::{Clock as _, SystemClock};
use skald_server_config::{Config, Overrides};
use skald_storage::purpose::Purpose;
use skald_storage::table::check::{CheckReport, CorruptBlock, Recoverable, Remedy};
use skald_storage::table::{self, BlockEntry, Catalog, QUARANTINE_DIR, RepairOptions, VerifyDepth};

use super::TableArgs;
use crate::stores::{self, Access};

/// How many times a repair restarts after conflicting with a concurrent commit.
const MAX_CONFLICT_RETRIES: usize = 4;

/// Flags that control how thoroughly blocks are verified.
#[derive(Debug, Args)]
pub(crate) struct DepthArgs {
    /// Also decode every row and verify it against the digests and field columns.
    #[arg(long)]
    rows: bool,
    /// Read only block footers. Does not detect corruption in the rest of a block.
    #[arg(long, conflicts_with = "rows")]
    quick: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Check,
    DryRun,
    Repair,
}

pub(super) async fn run(args: &TableArgs, depth: &DepthArgs, mode: Mode) -> Result<()> {
    let mut config = args.config.load()?.config;
    let access = if mode == Mode::Repair { Access::Write } else { Access::Read };
    let catalog = stores::open(&config, &config.common.storage, access).await?;
    if Purpose::read(&catalog).await? != Some(Purpose::Live) {
        config.compactor.removal.retention_enabled = false;
    }

    let depth = match depth {
        DepthArgs { rows: true, .. } => VerifyDepth::Rows(skald_logql::field_readers()),
        DepthArgs { quick: true, .. } => VerifyDepth::Footer,
        _ => VerifyDepth::Checksum,
    };
    let tenants = match &args.tenant {
        Some(name) => vec![TenantId::new(name).map_err(|e| anyhow::anyhow!("--tenant: {e}"))?],
        None => catalog.tenants().await?,
    };

    let mut tables = 0;
    let mut problems = 0;
    let mut errors = 0;
    for tenant in &tenants {
        match Box::pin(process_table(&config, &catalog, tenant, depth, mode)).await {
            Ok(None) => continue,
            // Skip a table that another application wrote, unless the user asked for it by name.
            Err(error @ table::Error::Foreign { .. }) if args.tenant.is_none() => {
                outln!("skipped: {error}");
                continue;
            }
            Ok(Some(count)) => problems += count,
            Err(error) => {
                outln!("error: {error}");
                errors += 1;
            }
        }
        tables += 1;
    }
    if mode == Mode::Repair && tables > 0 {
        skald_storage::announcements::announce(catalog.store()).await?;
    }
    let corrupt_rules = crate::backup::check_rules(&config, &catalog, args.tenant.as_slice()).await?;

    let for_tenant = args.tenant.as_ref().map_or_default(|tenant| format!(" for tenant {tenant}"));
    ensure!(tables > 0, "no table found{for_tenant} in {}", config.common.storage.location());
    ensure!(errors == 0, "failed to process {errors} of {tables} tables");

    match mode {
        Mode::Check => ensure!(
            problems == 0,
            "found {problems} problems; run `skald table repair --dry-run` to see the repair plan"
        ),
        Mode::DryRun => outln!("dry run: nothing was changed"),
        Mode::Repair => outln!("repaired {problems} problems"),
    }
    ensure!(corrupt_rules == 0, "{corrupt_rules} rule groups are corrupt");
    Ok(())
}

/// Checks or repairs one table. Returns the number of problems, or `None` if the tenant has no table.
async fn process_table(
    config: &Config,
    catalog: &Catalog,
    tenant: &TenantId,
    depth: VerifyDepth,
    mode: Mode,
) -> table::Result<Option<usize>> {
    let compaction = &config.compactor.compaction;
    let now = SystemClock.now() / SECOND;
    let options =
        RepairOptions { fields: compaction.field_options(), memory_bytes: compaction.memory_budget, now };

    // A broken configuration must not prevent a repair.
    let expiry = expiry_rules(config, tenant).unwrap_or_else(|error| {
        outln!("warning: expired entries may be reported as missing: {error:#}");
        RemovalRules::default()
    });

    let mut conflicts = 0;
    loop {
        match process_table_once(catalog, tenant, depth, mode, &expiry, &options).await {
            Err(table::Error::Conflict { .. }) if conflicts < MAX_CONFLICT_RETRIES => conflicts += 1,
            result => return result,
        }
    }
}

/// Returns the rules by which the entries of `tenant` have expired by now.
fn expiry_rules(config: &Config, tenant: &TenantId) -> Result<RemovalRules> {
    if !config.compactor.removal.retention_enabled {
        return Ok(RemovalRules::default());
    }

    let overrides = Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())?;
    let retention = Retention::from_limits(&overrides.for_tenant(tenant))?;
    Ok(RemovalRules::new(0, Arc::default(), &retention, SystemClock.now()))
}

/// Makes one attempt of [`process_table`].
async fn process_table_once(
    catalog: &Catalog,
    tenant: &TenantId,
    depth: VerifyDepth,
    mode: Mode,
    expiry: &RemovalRules,
    options: &RepairOptions,
) -> table::Result<Option<usize>> {
    // The futures of the check and the repair are boxed because they are large.
    let Some(report) = Box::pin(catalog.check(tenant, depth, DELETE_LIST_CODEC, expiry)).await? else {
        return Ok(None);
    };

    print_report(tenant, &report, mode);
    if mode == Mode::Repair {
        Box::pin(catalog.repair(tenant, &report, options)).await?;
    }
    if report.outdated > 0 {
        let outdated = table::Error::Outdated { tenant: tenant.clone() };
        // A repair of the log must be able to precede the migration.
        if mode == Mode::Check {
            return Err(outdated);
        }
        outln!("{outdated}");
    }
    Ok(Some(report.problem_count()))
}

/// A problem of a table, described for the user.
struct Problem<'a> {
    /// Relative to the table.
    path: &'a str,
    description: String,
    remedy: String,
}

/// Prints each problem and a summary of the table. Unless `mode` is `Check`, also prints each remedy.
fn print_report(tenant: &TenantId, report: &CheckReport, mode: Mode) {
    for Problem { path, description, remedy } in
        log_problems(report).into_iter().chain(block_problems(report))
    {
        outln!("{tenant}/{path}: {description}");
        if mode != Mode::Check {
            outln!("  repair: {remedy}");
        }
    }

    let blocks = &report.snapshot().blocks;
    outln!(
        "table of tenant {tenant} at version {}: {} blocks, {} rows, {} bytes; {} problems",
        report.snapshot().version,
        blocks.len(),
        blocks.iter().map(|block| block.summary.rows).sum::<u64>(),
        blocks.iter().map(|block| block.size()).sum::<u64>(),
        report.problem_count()
    );

    if !report.obsolete.is_empty() {
        let bytes: u64 = report.obsolete.iter().map(|file| file.size).sum();
        outln!("{} obsolete files ({bytes} bytes) await vacuum", report.obsolete.len());
    }
}

/// Returns the problems of the Delta log, and of the delete requests to which it refers.
fn log_problems(report: &CheckReport) -> Vec<Problem<'_>> {
    let mut problems = Vec::new();
    for error in report.log_errors() {
        problems.push(Problem {
            path: "_delta_log",
            description: error.to_string(),
            remedy: "write a checkpoint from Skald's intact commits and blocks".to_owned(),
        });
    }

    if let Some(list) = &report.delete_list {
        let remedy = match list.reverts_to {
            None => "restore them from the redundant copy".to_owned(),
            Some(generation) => format!(
                "revert to generation {generation}. LOST: later delete requests. Entries that they deleted but \
                 that are still stored become visible; resubmit the requests"
            ),
        };
        let description = "the delete requests are missing or corrupt".to_owned();
        problems.push(Problem { path: &list.path, description, remedy });
    }
    problems
}

fn block_problems(report: &CheckReport) -> Vec<Problem<'_>> {
    let mut problems = Vec::new();
    for Recoverable { block, missing, .. } in &report.recoverable {
        let mut extent = describe_extent(block);
        let mut remedy = "add the block to the table".to_owned();
        if missing.count < block.summary.rows {
            extent = format!("{} of its {extent}", missing.count);
            remedy = "copy the missing entries to a new block".to_owned();
        }
        problems.push(Problem {
            path: &block.path,
            description: format!("unreferenced, but contains entries missing from the table ({extent})"),
            remedy,
        });
    }

    for corrupt in &report.corrupt {
        problems.push(Problem {
            path: &corrupt.block.path,
            description: corrupt.reason.to_string(),
            remedy: describe_remedy(corrupt, report),
        });
    }

    for file in &report.unreadable {
        problems.push(Problem {
            path: &file.path,
            description: format!("unreferenced and unreadable: {}", file.reason),
            remedy: format!(
                "move the file to {QUARANTINE_DIR}. LOST: its entries, unless other blocks contain them"
            ),
        });
    }
    problems
}

fn describe_remedy(corrupt: &CorruptBlock, report: &CheckReport) -> String {
    match &corrupt.remedy {
        Remedy::Rewrite(_) => "rewrite the block from its rows, which are intact".to_owned(),
        Remedy::Replace => "remove the block; the added blocks contain all its entries".to_owned(),
        Remedy::Discard(streams) => {
            let bound = if may_have_copies(&corrupt.block, report) { "at most " } else { "" };
            let extent = describe_extent(&corrupt.block);
            let streams = describe_streams(&corrupt.block, streams);
            format!("discard the block. LOST: {bound}{extent}, in {streams}")
        }
    }
}

/// Returns `true` if an overlapping block may hold some entries of `block`, or if the Delta log is too corrupt
/// to tell.
fn may_have_copies(block: &BlockEntry, report: &CheckReport) -> bool {
    let mut others = report.recoverable.iter().map(|found| &found.block).chain(&*report.snapshot().blocks);
    !report.log_errors().is_empty() || others.any(|other| other.path != block.path && other.overlaps(block))
}

fn describe_extent(block: &BlockEntry) -> String {
    let summary = &block.summary;
    let from = rfc3339::format(summary.min_ts);
    let to = rfc3339::format(summary.max_ts);
    format!("{} rows from {from} to {to}", summary.rows)
}

/// Lists the streams of a lost block. If its footer is unreadable too, lists the label values recorded in the
/// Delta log.
fn describe_streams(block: &BlockEntry, streams: &[Labels]) -> String {
    let count = block.summary.streams;
    if !streams.is_empty() {
        let lines: Vec<_> = streams.iter().map(ToString::to_string).collect();
        return format!("{count} streams:\n    {}", lines.join("\n    "));
    }

    let summary = &block.summary.label_values;
    let labels = summary.names().map(|name| match summary.values(name) {
        Some(values) => {
            let values: Vec<_> = values.map(|value| format!("{value:?}")).collect();
            format!("{name}={}", values.join(" or "))
        }
        None => format!("{name}: too many values to record"),
    });
    format!("{count} streams with these labels:\n    {}", labels.collect::<Vec<_>>().join("\n    "))
}
