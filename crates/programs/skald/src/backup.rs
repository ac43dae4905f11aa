//! Backup and restore: copies tables, delete requests, rules, saved searches and lost periods between two stores.
//!
//! A backup has the layout of a live store, plus a manifest. The manifest marks the location as a backup,
//! from which Skald may delete obsolete files, and lets a restore detect a missing table or a corrupt rule. A
//! server that starts on a backup promotes it to a live store by deleting the manifest.

mod manifest;
mod merge;
mod purpose;
mod restore;
mod rules;
mod searches;
mod tables;

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use futures::TryStreamExt as _;
use object_store::path::Path;
use skald_model::TenantId;
use skald_query_frontend::SearchStore;
use skald_removal::DeleteList;
use skald_server_config::{Config, Storage};
use skald_storage::layout;
use skald_storage::purpose::Purpose;
use skald_storage::registry::Registry;
use skald_storage::table::{Catalog, MirrorMode, NO_VERSION, Shrinkage};

use self::manifest::{Manifest, ManifestState};
use self::rules::{RuleGroups, back_up_rules, is_selected_rule, open_rule_store, read_rules};
use self::tables::{CopyOutcome, TableCopy, select_tenants};
use crate::stores::{self, Access, default_rule_store};

pub(crate) use self::manifest::{has_manifest, is_restoring, take_over};
pub(crate) use self::purpose::{Expiry, ExpiryArgs};
pub(crate) use self::restore::{RestoreOutcome, copy_store, has_data, merge_tenants};
pub(crate) use self::rules::{check_rules, delete_rules, find_missing_rule, has_rules};

/// The scope of a backup run, and how it treats what earlier runs copied.
pub(crate) struct Options<'a> {
    /// The tenants to copy, or none for all.
    pub(crate) tenants: &'a [String],
    /// Also verifies the blocks that earlier runs copied, and replaces corrupt ones.
    pub(crate) verify: bool,
    /// Copies a table even if it has lost half of its rows or more since the last run.
    pub(crate) allow_shrink: bool,
}

/// Creates or updates the backup of `source` in `storage` and prints progress. Returns the number of errors that it
/// has printed.
pub(crate) async fn update(
    config: &Config,
    source: &Catalog,
    storage: &Storage,
    options: &Options<'_>,
) -> Result<usize> {
    let Selection { tenants, skipped, mut rules } = Selection::read(config, source, options.tenants).await?;
    let mut backup = Backup::begin(config, storage, options).await?;
    backup.failures += skipped;
    backup.copy_tables(source, &tenants).await;

    for content in layout::Content::ALL {
        match content.backup() {
            layout::Backup::WithTable | layout::Backup::Omitted => {}
            layout::Backup::AsRules => backup.copy_rules(rules.take()).await?,
            layout::Backup::AsSearches => backup.copy_searches(source).await?,
            layout::Backup::AsLostPeriods => copy_lost_periods(source, &backup.target).await?,
            layout::Backup::AsPurpose => Purpose::copy(source, &backup.target).await?,
        }
    }
    backup.finish().await
}

/// What a backup copies.
struct Selection {
    tenants: BTreeSet<String>,
    /// The number of selected tables that cannot be copied, and were printed as errors.
    skipped: usize,
    /// `None` if there is no rule store.
    rules: Option<RuleGroups>,
}

impl Selection {
    /// Finds the tables and rules of the `selected` tenants (all if empty). Fails if there are none.
    async fn read(config: &Config, source: &Catalog, selected: &[String]) -> Result<Self> {
        let stores::Tables { readable, mut foreign } = stores::list_tables(source).await?;
        foreign.retain(|tenant, _| selected.is_empty() || selected.contains(tenant));
        for (tenant, error) in &foreign {
            outln!(
                "error: skipped {tenant}: {error}; if it is not Skald's, select the other tables with --tenant"
            );
        }

        let rules = match open_rule_store(config, source, Access::Read).await? {
            Some(store) => Some(read_rules(&store, selected).await?),
            None => None,
        };
        let tenants = select_tenants(readable.into_keys().collect(), selected)?;

        let has_rules = rules.as_ref().is_some_and(|rules| !rules.is_empty());
        ensure!(
            !tenants.is_empty() || has_rules,
            "nothing to back up in {}",
            config.common.storage.location()
        );
        Ok(Self { tenants, skipped: foreign.len(), rules })
    }
}

/// A backup that is being created or updated.
struct Backup<'a> {
    options: &'a Options<'a>,
    target: Catalog,
    manifest: Manifest,
    /// The tenants whose table is missing from the source or has failed to copy. The source may have lost their
    /// rules too, so their rules in the backup are left unchanged.
    frozen_tenants: Vec<String>,
    /// The number of errors that were printed so far.
    failures: usize,
}

impl<'a> Backup<'a> {
    /// Opens `storage`, which must be a backup or unused, and marks it as a backup.
    async fn begin(config: &Config, storage: &Storage, options: &'a Options<'a>) -> Result<Self> {
        let target = stores::open(config, storage, Access::Write).await?;
        let manifest = match Manifest::read(&target).await? {
            Some(manifest) if manifest.state != ManifestState::Restoring => manifest,
            _ => {
                ensure_unused(&target, &storage.location()).await?;
                Manifest::default()
            }
        };

        manifest.write(&target).await?;
        Ok(Self { options, target, manifest, frozen_tenants: Vec::new(), failures: 0 })
    }

    async fn copy_tables(&mut self, source: &Catalog, tenants: &BTreeSet<String>) {
        let missing = self.manifest.tables.keys().filter(|tenant| !tenants.contains(*tenant));
        self.frozen_tenants.extend(missing.cloned());
        if self.options.tenants.is_empty() {
            for tenant in &self.frozen_tenants {
                outln!(
                    "error: tenant {tenant}: the store has no readable table any more; its backup is kept"
                );
                self.failures += 1;
            }
        }

        for tenant in tenants {
            if let Err(error) = self.check_replaceable(source, tenant).await {
                outln!("error: tenant {tenant}: {error:#}");
                self.failures += 1;
                self.frozen_tenants.push(tenant.clone());
            } else {
                self.copy_table(source, tenant).await;
            }
        }
    }

    /// Fails if the tenant's backup may hold entries that its table has lost.
    async fn check_replaceable(&self, source: &Catalog, tenant: &str) -> Result<()> {
        if self.options.allow_shrink {
            return Ok(());
        }

        let flags = format!("--tenant {tenant} --allow-shrink");
        if self.manifest.shrunk.contains(tenant) {
            bail!("an earlier run found that the table had shrunk; to replace its backup, pass {flags}");
        }
        if self.predates_deletion(source, tenant).await? {
            bail!(
                "it has been deleted since its backup, which was left unchanged; to replace the backup, pass {flags}"
            );
        }
        Ok(())
    }

    /// Returns `true` if the backup has anything of `tenant` from before `skald tenant delete`.
    async fn predates_deletion(&self, source: &Catalog, tenant: &str) -> Result<bool> {
        let tenant = TenantId::new(tenant)?;
        let generation = source.view(&tenant).await?.delete_generation();
        if generation == 0 {
            return Ok(false);
        }

        let list = DeleteList::parse(&source.read_delete_list(&tenant, generation).await?)?;
        let Some(deleted) = list.tenant_deleted else { return Ok(false) };
        let backup = self.target.snapshot(&tenant).await?;
        if backup.delete_generation() >= deleted {
            return Ok(false);
        }
        Ok(!backup.blocks.is_empty() || has_objects_beside_table(&self.target, &tenant).await?)
    }

    async fn copy_table(&mut self, source: &Catalog, tenant: &str) {
        let mode = if self.options.verify { MirrorMode::VerifiedBackup } else { MirrorMode::Backup };
        let shrinkage = if self.options.allow_shrink { Shrinkage::Allowed } else { Shrinkage::Refused };
        let mut copy = TableCopy { source, target: &self.target, mode, shrinkage, failures: 0 };
        let outcome = copy.run(tenant).await;
        self.failures += copy.failures;

        let recorded_version = self.manifest.tables.entry(tenant.to_owned()).or_insert(NO_VERSION);
        match outcome {
            CopyOutcome::Copied { version } => {
                *recorded_version = version;
                self.manifest.shrunk.remove(tenant);
            }
            CopyOutcome::Shrunk => {
                self.manifest.shrunk.insert(tenant.to_owned());
                self.frozen_tenants.push(tenant.to_owned());
            }
            CopyOutcome::Aborted => self.frozen_tenants.push(tenant.to_owned()),
        }
    }

    async fn copy_rules(&mut self, rules: Option<RuleGroups>) -> Result<()> {
        let Some(rules) = rules else { return Ok(()) };
        let should_update = |path: &str| {
            let is_frozen = !self.frozen_tenants.is_empty() && is_selected_rule(path, &self.frozen_tenants);
            is_selected_rule(path, self.options.tenants) && !is_frozen
        };

        let store = default_rule_store(&self.target);
        self.failures += back_up_rules(rules, &store, should_update, &mut self.manifest).await?;
        Ok(())
    }

    async fn copy_searches(&mut self, source: &Catalog) -> Result<()> {
        let is_among = |tenants: &[String], tenant: &str| tenants.iter().any(|listed| listed == tenant);
        let selected = self.options.tenants;
        let should_update = |tenant: &str| {
            (selected.is_empty() || is_among(selected, tenant)) && !is_among(&self.frozen_tenants, tenant)
        };

        self.failures += searches::back_up_searches(source, &self.target, &should_update).await?;
        Ok(())
    }

    /// Records what the backup now contains. Returns the number of errors.
    async fn finish(mut self) -> Result<usize> {
        self.manifest.state = ManifestState::Complete;
        self.manifest.write(&self.target).await?;
        Ok(self.failures)
    }
}

async fn copy_lost_periods(source: &Catalog, target: &Catalog) -> Result<()> {
    let [source, target] = [source, target].map(|catalog| Registry::new(catalog.store().clone()));
    Ok(source.copy_lost_periods(&target).await?)
}

/// Returns `true` if `backup` has rules or saved searches of `tenant`.
async fn has_objects_beside_table(backup: &Catalog, tenant: &TenantId) -> Result<bool> {
    let rules = read_rules(&default_rule_store(backup), &[tenant.to_string()]).await?;
    Ok(!rules.is_empty() || SearchStore::new(backup.store().clone()).tenants().await?.contains(tenant))
}

/// Returns `true` if the store has any object in `_skald`.
pub(crate) async fn has_server_state(catalog: &Catalog) -> Result<bool> {
    Ok(catalog.store().list(Some(&Path::from(layout::ROOT))).try_next().await?.is_some())
}

async fn ensure_unused(target: &Catalog, location: &str) -> Result<()> {
    ensure!(
        !has_server_state(target).await? && stores::list_tables(target).await?.readable.is_empty(),
        "{location} is or was used by a server and is not a backup; choose another location"
    );
    Ok(())
}
