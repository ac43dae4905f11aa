//! `skald table migrate`: converts the blocks of earlier format versions.

use anyhow::{Context as _, Result, ensure};
use skald_model::TenantId;
use skald_server_config::Config;
use skald_storage::announcements::announce;
use skald_storage::table::{Catalog, Migration, UnreadableFile};

use super::TableArgs;
use crate::backup::{has_data, has_manifest};
use crate::stores::{self, Access};

/// Migrates the tables of the store, and those of its archive.
pub(super) async fn run(args: &TableArgs) -> Result<()> {
    let config = args.config.load()?.config;
    let selected = args.tenant.as_deref().map(TenantId::new).transpose().context("--tenant")?;

    let mut tables = 0;
    let mut failures = 0;
    for storage in [Some(&config.common.storage), config.compactor.archive()].into_iter().flatten() {
        if storage.directory().is_some_and(|directory| !directory.exists()) {
            continue;
        }
        let location = storage.location();
        let catalog = stores::open(&config, storage, Access::Write).await?;
        ensure!(
            !has_manifest(&catalog).await?,
            "{location} is a backup; `skald restore` migrates what it restores"
        );

        for tenant in catalog.tenants().await? {
            if selected.as_ref().is_some_and(|selected| *selected != tenant)
                || !has_data(&catalog, &tenant).await?
            {
                continue;
            }
            tables += 1;
            match Box::pin(migrate_table(&config, &catalog, &tenant)).await {
                Ok(migration) if migration.is_log_broken || !migration.failed.is_empty() => failures += 1,
                Ok(_) => outln!("tenant {tenant} in {location} is up to date"),
                Err(error) => {
                    outln!("error: {error:#}");
                    failures += 1;
                }
            }
        }
        announce(catalog.store()).await?;
    }

    let for_tenant = selected.map_or_default(|tenant| format!(" for tenant {tenant}"));
    ensure!(tables > 0, "no table found{for_tenant} in {}", config.common.storage.location());
    ensure!(
        failures == 0,
        "failed to migrate {failures} of {tables} tables; mend the errors above, and run this command again"
    );
    Ok(())
}

/// Migrates one table. Prints what it converts, and the blocks that it cannot read.
pub(crate) async fn migrate_table(
    config: &Config,
    catalog: &Catalog,
    tenant: &TenantId,
) -> Result<Migration> {
    let report = |done: &Migration| {
        outln!("tenant {tenant}: migrated {} blocks, {} rows", done.blocks, done.rows);
    };
    let migration = catalog.migrate(tenant, config.compactor.compaction.field_options(), report).await?;
    for UnreadableFile { path, reason } in &migration.failed {
        outln!("error: {tenant}/{path}: {reason}; restore that file, or run `skald table repair`");
    }
    if migration.uncommitted > 0 {
        outln!("tenant {tenant}: migrated {} uncommitted files", migration.uncommitted);
    }
    if migration.is_log_broken {
        outln!("error: the Delta log of tenant {tenant} is damaged; run `skald table repair`");
    } else {
        catalog.protect(tenant).await?;
    }
    Ok(migration)
}
