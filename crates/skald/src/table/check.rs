//! `skald table check` and `skald table repair`.

use anyhow::{Result, ensure};
use skald_api::rfc3339;
use skald_model::time::SECOND;
use skald_model::{Labels, TenantId};
use skald_removal::DELETE_LIST_CODEC;
use skald_runtime::{Clock as _, SystemClock};
use skald_storage::table::check::{CheckReport, Remedy};
use skald_storage::table::{self, BlockEntry, Catalog, Depth, QUARANTINE_FOLDER, RepairOptions};

use crate::cli::{DepthArgs, TableArgs};
use crate::config::Config;
use crate::stores::{self, Access};

/// The most times that a repair starts over because a server committed to the table meanwhile.
const CONFLICTS_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Check,
    DryRun,
    Repair,
}

pub(super) async fn run(args: &TableArgs, depth: &DepthArgs, mode: Mode) -> Result<()> {
    let config = crate::load(&args.config)?.config;
    let access = if mode == Mode::Repair { Access::Write } else { Access::Read };
    let catalog = stores::open(&config, &config.common.storage, access).await?;
    let depth = match depth {
        DepthArgs { rows: true, .. } => Depth::Rows(skald_logql::field_readers()),
        DepthArgs { quick: true, .. } => Depth::Footer,
        _ => Depth::Checksum,
    };
    let tenants = match &args.tenant {
        Some(name) => vec![TenantId::new(name).map_err(|e| anyhow::anyhow!("--tenant: {e}"))?],
        None => catalog.tenants().await?,
    };
    let (mut tables, mut problems, mut errors) = (0, 0, 0);
    for tenant in &tenants {
        match Box::pin(process(&config, &catalog, tenant, depth, mode)).await {
            Ok(None) => continue,
            Err(table::Error::Foreign { .. }) if args.tenant.is_none() => continue,
            Ok(Some(found)) => problems += found,
            Err(error) => {
                println!("error: {error}");
                errors += 1;
            }
        }
        tables += 1;
    }
    let corrupt_rules = crate::backup::check_rules(&config, &catalog, args.tenant.as_slice()).await?;
    let owner = args.tenant.as_ref().map(|tenant| format!(" of tenant {tenant}")).unwrap_or_default();
    ensure!(tables > 0, "there is no table{owner} in {}", config.common.storage.place());
    ensure!(errors == 0, "{errors} of {tables} tables could not be processed");
    match mode {
        Mode::Check => ensure!(
            problems == 0,
            "found {problems} problems; `skald table repair --dry-run` shows the remedy"
        ),
        Mode::DryRun => println!("dry run: nothing was changed"),
        Mode::Repair => println!("repaired {problems} problems"),
    }
    ensure!(corrupt_rules == 0, "{corrupt_rules} rule groups are corrupt");
    Ok(())
}

/// Checks or repairs one table. Returns the number of problems; `None` if there is no table.
async fn process(
    config: &Config,
    catalog: &Catalog,
    tenant: &TenantId,
    depth: Depth,
    mode: Mode,
) -> table::Result<Option<usize>> {
    let compaction = &config.compactor.compaction;
    let now = SystemClock.now() / SECOND;
    let options =
        RepairOptions { fields: compaction.field_options(), memory_bytes: compaction.memory_budget, now };
    let mut conflicts = 0;
    loop {
        let attempt = async {
            let Some(report) = Box::pin(catalog.check(tenant, depth, DELETE_LIST_CODEC)).await? else {
                return Ok(None);
            };
            print(tenant, &report, mode);
            if mode == Mode::Repair {
                Box::pin(catalog.repair(tenant, &report, &options)).await?;
            }
            Ok(Some(report.problems()))
        };
        match attempt.await {
            Err(table::Error::Conflict { .. }) if conflicts < CONFLICTS_MAX => conflicts += 1,
            outcome => return outcome,
        }
    }
}

fn print(tenant: &TenantId, report: &CheckReport, mode: Mode) {
    let problem = |path: &str, fault: &str, remedy: &str| {
        println!("{tenant}/{path}: {fault}");
        if mode != Mode::Check {
            println!("  repair: {remedy}");
        }
    };
    for fault in report.log_faults() {
        problem("_delta_log", fault, "write a checkpoint from Skald's intact commits and blocks");
    }
    if let Some(list) = &report.delete_list {
        let remedy = list.reverts_to.map_or_else(
            || "restore them from the second copy".to_owned(),
            |generation| format!(
                "revert to generation {generation}. LOST: later delete requests. Entries that they hid and that are still stored \
                 become visible; submit the requests again"
            ),
        );
        problem(&list.path, "the delete requests are missing or corrupt", &remedy);
    }
    for block in &report.recoverable {
        let fault = format!("not in the table, but holds entries that the table lacks ({})", extent(block));
        problem(&block.path, &fault, "add the block to the table");
    }
    for corrupt in &report.corrupt {
        let remedy = match &corrupt.remedy {
            Remedy::Rewrite(_) => "rewrite the block from its rows, which are intact".to_owned(),
            Remedy::Replace => "remove the block; the added blocks hold all its entries".to_owned(),
            Remedy::GiveUp(streams) => {
                let may_be_elsewhere = !report.log_faults().is_empty()
                    || report
                        .recoverable
                        .iter()
                        .chain(&*report.snapshot().blocks)
                        .any(|b| b.path != corrupt.block.path && b.overlaps(&corrupt.block));
                let bound = if may_be_elsewhere { "at most " } else { "" };
                format!(
                    "give up the block. LOST: {bound}{}, in {}",
                    extent(&corrupt.block),
                    describe_streams(&corrupt.block, streams)
                )
            }
        };
        problem(&corrupt.block.path, &corrupt.reason, &remedy);
    }
    for (path, reason) in &report.unreadable {
        let remedy =
            format!("move the file to {QUARANTINE_FOLDER}. LOST: its entries, unless other blocks have them");
        problem(path, &format!("not in the table, and unreadable: {reason}"), &remedy);
    }
    let blocks = &report.snapshot().blocks;
    println!(
        "table of tenant {tenant} at version {}: {} blocks, {} rows, {} bytes; {} problems",
        report.snapshot().version,
        blocks.len(),
        blocks.iter().map(|block| block.summary.rows).sum::<u64>(),
        blocks.iter().map(|block| block.size()).sum::<u64>(),
        report.problems()
    );
    if !report.obsolete.is_empty() {
        let bytes: u64 = report.obsolete.iter().map(|file| file.size).sum();
        println!("{} obsolete files ({bytes} bytes) await vacuum", report.obsolete.len());
    }
}

fn extent(block: &BlockEntry) -> String {
    let summary = &block.summary;
    format!(
        "{} rows from {} to {}",
        summary.rows,
        rfc3339::format(summary.min_ts),
        rfc3339::format(summary.max_ts)
    )
}

/// Lists the streams of a lost block, or its label values from the Delta log if its footer is lost too.
fn describe_streams(block: &BlockEntry, streams: &[Labels]) -> String {
    let count = block.summary.streams;
    if !streams.is_empty() {
        let lines: Vec<_> = streams.iter().map(ToString::to_string).collect();
        return format!("{count} streams:\n    {}", lines.join("\n    "));
    }
    let labels = block.summary.label_values.iter().map(|(name, values)| match values {
        Some(values) => format!(
            "{name}={}",
            values.iter().map(|value| format!("{value:?}")).collect::<Vec<_>>().join(" or ")
        ),
        None => format!("{name}: too many values to record"),
    });
    format!("{count} streams with these labels:\n    {}", labels.collect::<Vec<_>>().join("\n    "))
}
