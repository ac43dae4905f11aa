//! `skald retention plan`: a dry run of retention.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use prometheus::Registry;
use skald_model::{TenantId, TenantLimits as _};
use skald_removal::plan::{RetentionPlan, plan};
use skald_runtime::{Clock as _, SystemClock};
use skald_server_config::{Config, Overrides};
use skald_storage::purpose::Purpose;

use super::config_args::ConfigArgs;
use crate::stores::{self, Access, TableVersion};

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Show how much data retention would remove now, by tenant and rule. Changes nothing.
    Plan {
        /// Restrict to this tenant; may be repeated.
        #[arg(long = "tenant", value_name = "NAME")]
        tenants: Vec<String>,
        #[command(flatten)]
        args: ConfigArgs,
    },
}

pub(crate) async fn run(command: RetentionCommand) -> Result<()> {
    let RetentionCommand::Plan { tenants, args } = command;
    skald_cli::write_stdout(&describe(args.load()?.config, &tenants).await?);
    Ok(())
}

/// Describes what retention under `config` would remove from the tables of `tenants` (all if empty).
///
/// # Errors
/// Fails if a table cannot be read or a tenant ID is invalid.
async fn describe(config: Config, tenants: &[String]) -> Result<String> {
    let registry = Registry::new();
    let limits = Overrides::load(config.limits_config.clone(), &config.runtime_config, &registry)
        .context("runtime_config.file")?;
    let catalog = stores::open(&config, &config.common.storage, Access::Read).await?;
    let purpose = Purpose::read(&catalog).await?;
    if purpose == Some(Purpose::Unknown) {
        return Ok(format!("nothing to remove: {}\n", skald_storage::purpose::SUSPENDED));
    }
    if purpose == Some(Purpose::Archive) {
        let location = config.common.storage.location();
        return Ok(format!(
            "nothing to remove: {location} is an archive, and retention never applies to one\n"
        ));
    }

    let tenants: Vec<TenantId> = match tenants {
        [] => stores::list_tables(&catalog).await?.readable.into_values().map(|table| table.tenant).collect(),
        names => names.iter().map(|name| TenantId::new(name)).collect::<Result<_, _>>()?,
    };

    let now = SystemClock.now();
    let mut out = String::new();
    if !config.compactor.removal.retention_enabled {
        out += "retention is off (compactor.retention_enabled); enabling it would remove the following\n\n";
    }

    if tenants.is_empty() {
        let _ = writeln!(out, "no tenant has flushed entries yet in {}", config.common.storage.location());
    }
    for tenant in tenants {
        let has_table = TableVersion::read(&catalog, &tenant).await?.is_some();
        anyhow::ensure!(
            has_table,
            "tenant {tenant} has no table; the name is wrong, or it has not been flushed yet"
        );

        let tenant_plan = plan(&catalog, &tenant, &limits.for_tenant(&tenant), now).await;
        let tenant_plan =
            tenant_plan.with_context(|| format!("failed to plan retention for tenant {tenant}"))?;
        write_plan(&mut out, &tenant, &tenant_plan);
    }
    Ok(out)
}

fn write_plan(out: &mut String, tenant: &TenantId, plan: &RetentionPlan) {
    // Writing to a string cannot fail.
    let _ = writeln!(out, "tenant {tenant}");
    if plan.by_rule.is_empty() {
        let _ = writeln!(out, "  nothing to remove");
    }

    for expired in &plan.by_rule {
        let rule = &expired.rule;
        let entries = expired.entries;
        let streams = expired.streams;
        let size = format_bytes(expired.bytes);
        let _ = writeln!(out, "  {rule}: {entries} entries in {streams} streams, {size} of lines");
    }

    for (action, blocks, bytes) in [
        ("delete", plan.dropped_blocks, plan.dropped_bytes),
        ("rewrite", plan.rewritten_blocks, plan.rewritten_bytes),
        ("keep", plan.kept_blocks, plan.kept_bytes),
    ] {
        let _ = writeln!(out, "  blocks to {action}: {blocks}, {} stored", format_bytes(bytes));
    }
    out.push('\n');
}

/// Formats a byte count in binary units with one decimal place, such as `22.4MB`.
fn format_bytes(bytes: u64) -> String {
    for (unit, shift) in [("TB", 40), ("GB", 30), ("MB", 20), ("KB", 10)] {
        if bytes >> shift > 0 {
            return format!("{:.1}{unit}", bytes as f64 / (1u64 << shift) as f64);
        }
    }
    format!("{bytes}B")
}
