//! Copies a backup into the configured store.
//!
//! The target has a manifest for as long as the copy is unfinished. The manifest keeps servers from starting
//! there, and lets a later run resume.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use skald_model::TenantId;
use skald_server_config::{Config, Storage};
use skald_storage::layout;
use skald_storage::purpose::Purpose;
use skald_storage::table::{Catalog, MirrorMode, NO_VERSION, Shrinkage};

use super::manifest::{Manifest, ManifestState};
use super::merge::merge_table;
use super::purpose::Expiry;
use super::rules::{RuleGroups, discard_unverified_rules, open_rule_store, read_rules, restore_rules};
use super::searches::restore_searches;
use super::tables::{CopyOutcome, TableCopy};
use crate::commands::table::migrate::migrate_table;
use crate::servers::{self, Change};
use crate::stores::{self, Access, default_rule_store};

/// How a successful [`copy_store`] ended.
pub(crate) enum RestoreOutcome {
    Restored,
    /// The source has neither tables nor rules.
    NothingFound,
}

/// Copies the `selected` tenants (all if empty) from `storage` into the configured store and prints progress.
/// Resumes an interrupted copy.
pub(crate) async fn copy_store(
    config: &Config,
    storage: &Storage,
    selected: &[String],
    expiry: Expiry,
) -> Result<RestoreOutcome> {
    let source = Source::open(config, storage, selected).await?;
    if source.tenants.is_empty() && source.rules.is_empty() {
        return Ok(RestoreOutcome::NothingFound);
    }

    // Validate the source first: once the target is marked as restoring, no server can start on it until the
    // restore completes.
    source.check_tables().await?;

    let location = config.common.storage.location();
    let target = stores::open(config, &config.common.storage, Access::Write).await?;
    let manifest = plan_restore(&target, &source.tenants, &location).await?;
    source.admit_to(&target, &location, expiry).await?;
    manifest.write(&target).await?;
    let failures = source.copy_to(config, &target).await?;
    Manifest::delete(&target).await?;

    ensure!(
        failures == 0,
        "failed to restore the {failures} objects listed above; all others were restored. See \
         `skald table check`"
    );
    outln!("restore to {location} is complete");
    Ok(RestoreOutcome::Restored)
}

/// Adds the entries and rules of the `selected` tenants in `storage` to the configured store, which servers may be
/// using, and prints progress.
pub(crate) async fn merge_tenants(
    config: &Config,
    storage: &Storage,
    selected: &[String],
    expiry: Expiry,
) -> Result<()> {
    let mut source = Source::open(config, storage, selected).await?;
    source.check_tables().await?;

    let location = config.common.storage.location();
    let target = Arc::new(stores::open(config, &config.common.storage, Access::Write).await?);
    ensure!(Manifest::read(&target).await?.is_none(), "cannot restore into {location}: it is a backup");
    source.admit_to(&target, &location, expiry).await?;

    for tenant in &source.tenants {
        merge_table(&source.catalog, &target, &TenantId::new(tenant)?).await?;
    }
    let failures = source.copy_beside_tables(config, &target).await?;
    for tenant in selected {
        servers::notify(config, &target, &TenantId::new(tenant)?, Change::Restored).await?;
    }

    ensure!(failures == 0, "failed to restore the {failures} objects listed above; all else was restored");
    outln!("restore to {location} is complete");
    Ok(())
}

/// The part of a backup that is to be restored.
struct Source<'a> {
    catalog: Arc<Catalog>,
    location: String,
    manifest: Manifest,
    /// The tenants that the user has selected, or none for all.
    selected: &'a [String],
    /// The tenants whose tables are restored.
    tenants: BTreeSet<String>,
    rules: RuleGroups,
}

impl<'a> Source<'a> {
    async fn open(config: &Config, storage: &Storage, selected: &'a [String]) -> Result<Self> {
        let catalog = Arc::new(stores::open(config, storage, Access::Read).await?);
        let location = storage.location();
        let manifest = Manifest::read_or(&catalog, ManifestState::Complete).await?;
        ensure!(manifest.state == ManifestState::Complete, "the copy in {location} is unfinished");

        let mut tenants = BTreeSet::from_iter(stores::list_tables(&catalog).await?.readable.into_keys());
        tenants.extend(manifest.tables.keys().cloned());
        tenants.retain(|tenant| selected.is_empty() || selected.contains(tenant));
        for tenant in selected.iter().filter(|tenant| !tenants.contains(*tenant)) {
            let is_known = super::has_objects_beside_table(&catalog, &TenantId::new(tenant)?).await?;
            ensure!(is_known, "no table found for tenant {tenant}");
        }

        let rules = read_rules(&default_rule_store(&catalog), selected).await?;
        Ok(Self { catalog, location, manifest, selected, tenants, rules })
    }

    async fn check_tables(&self) -> Result<()> {
        for tenant in &self.tenants {
            let min_version = self.manifest.tables.get(tenant).copied().unwrap_or(0);
            check_restorable(&self.catalog, &TenantId::new(tenant)?, min_version).await.with_context(
                || {
                    format!(
                        "the table of tenant {tenant} in {} cannot be restored, and nothing was changed; run \
                     `skald table repair` on a copy of it, or select other tenants with --tenant",
                        self.location
                    )
                },
            )?;
        }
        Ok(())
    }

    /// Gives an empty `target` the purpose of this store. Fails if archived entries would come under retention.
    async fn admit_to(&self, target: &Catalog, location: &str, expiry: Expiry) -> Result<()> {
        let Some(purpose) = Box::pin(Purpose::read(&self.catalog)).await? else { return Ok(()) };
        let expiry = if self.continues_in(target).await? { Expiry::Allowed } else { expiry };

        let certainty = if purpose == Purpose::Archive { "is" } else { "may be" };
        let what = format!("the entries of {}, which {certainty} an archive", self.location);
        expiry.admit(&what, purpose, target, location).await
    }

    /// Returns `true` if all tables are backups of those in `target`, so that their entries only return to where they were.
    async fn continues_in(&self, target: &Catalog) -> Result<bool> {
        for tenant in &self.tenants {
            let tenant = TenantId::new(tenant)?;
            let id = self.catalog.identify(&tenant).await?.id;
            if id.is_none() || !target.identify(&tenant).await.is_ok_and(|table| table.id == id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies the tables and rules. Returns the number of single objects that failed.
    ///
    /// # Errors
    /// Fails if the copy of a table was aborted, so that the restore has to be resumed.
    async fn copy_to(mut self, config: &Config, target: &Catalog) -> Result<usize> {
        let mut copy = TableCopy {
            source: &self.catalog,
            target,
            mode: MirrorMode::Restore,
            shrinkage: Shrinkage::Allowed,
            failures: 0,
        };
        let mut is_finished = true;
        for tenant in &self.tenants {
            match copy.run(tenant).await {
                CopyOutcome::Copied { .. } => {}
                CopyOutcome::Shrunk | CopyOutcome::Aborted => is_finished = false,
            }
        }

        let mut failed_files = copy.failures;
        if is_finished && failed_files == 0 {
            for tenant in &self.tenants {
                failed_files +=
                    Box::pin(migrate_table(config, target, &TenantId::new(tenant)?)).await?.failed.len();
            }
        }
        let failed_rules = self.copy_beside_tables(config, target).await?;
        ensure!(
            is_finished,
            "the restore is unfinished; fix the errors above and run it again, or select the other tenants \
             with --tenant"
        );
        Ok(failed_files + failed_rules)
    }

    /// Copies what is not part of a table. Returns the number of objects that are missing or corrupt.
    async fn copy_beside_tables(&mut self, config: &Config, target: &Catalog) -> Result<usize> {
        let mut failures = 0;
        for content in layout::Content::ALL {
            failures += match content.backup() {
                layout::Backup::WithTable | layout::Backup::AsPurpose | layout::Backup::Omitted => 0,
                layout::Backup::AsRules => self.copy_rules(config, target).await?,
                layout::Backup::AsSearches => restore_searches(&self.catalog, target, self.selected).await?,
                layout::Backup::AsLostPeriods => {
                    super::copy_lost_periods(&self.catalog, target).await.map(|()| 0)?
                }
            };
        }
        Ok(failures)
    }

    async fn copy_rules(&mut self, config: &Config, target: &Catalog) -> Result<usize> {
        let failures = discard_unverified_rules(&mut self.rules, &self.manifest, self.selected)?;
        if let Some(store) = open_rule_store(config, target, Access::Write).await? {
            restore_rules(std::mem::take(&mut self.rules), &store, self.selected).await?;
        }
        Ok(failures)
    }
}

/// Fails if a table's Delta log or delete requests are unreadable, or if its version is below `min_version`.
async fn check_restorable(source: &Catalog, tenant: &TenantId, min_version: i64) -> Result<()> {
    let snapshot = source.snapshot(tenant).await?;
    let version = snapshot.version;
    ensure!(version != NO_VERSION, "the table is missing");
    ensure!(version >= min_version, "the table is at version {version}, expected {min_version}");

    // Generation 0 means that the tenant has no list of delete requests.
    if snapshot.delete_generation() > 0 {
        source.read_delete_list(tenant, snapshot.delete_generation()).await?;
    }
    Ok(())
}

/// Returns the manifest that marks `target` as restoring. Fails if the restore would overwrite data, unless an
/// interrupted restore wrote that data.
async fn plan_restore(target: &Catalog, tenants: &BTreeSet<String>, location: &str) -> Result<Manifest> {
    let mut manifest = Manifest::read_or(target, ManifestState::Restoring).await?;
    ensure!(manifest.state == ManifestState::Restoring, "cannot restore into {location}: it is a backup");

    for name in tenants {
        let tenant = TenantId::new(name)?;
        // The manifest of a restore lists the tenants that it may have written to. Their versions are unused.
        let is_resumed = manifest.tables.insert(name.clone(), 0).is_some();
        if !is_resumed && has_data(target, &tenant).await? {
            bail!(
                "{location} already has data for tenant {tenant}; to add the backup to it, pass --tenant {tenant}; \
                 otherwise restore to another location"
            );
        }
    }
    Ok(manifest)
}

/// Returns `true` if the tenant has a Delta log or a block.
pub(crate) async fn has_data(catalog: &Catalog, tenant: &TenantId) -> Result<bool> {
    Ok(catalog.has_delta_log(tenant).await? || !catalog.data_files(tenant).await?.is_empty())
}
