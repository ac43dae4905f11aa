//! `skald backup` and `skald restore`: copy tables, delete requests and rules between two stores.
//!
//! A backup has the layout of a live store, plus a manifest. The manifest marks the location as a backup,
//! from which Skald may delete obsolete files, and lets a restore detect a missing table or a corrupt rule. A
//! server that starts on a backup promotes it to a live store by deleting the manifest.

mod flush;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use serde::{Deserialize, Serialize};
use skald_ingester::Instance;
use skald_model::TenantId;
use skald_ruler::store::decode_group;
use skald_storage::store::{delete_if_exists, read_if_exists};
use skald_storage::table::{self, Catalog, MirrorMode, NO_VERSION, Shrinkage};
use skald_storage::{checksum, presence};

use crate::cli::{BackupArgs, RestoreArgs};
use crate::config::{Config, Storage};
use crate::stores::{self, Access, default_rule_store};

const MANIFEST_PATH: &str = "_skald/backup.json";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Manifest {
    state: ManifestState,
    /// The version of each tenant's table, or [`NO_VERSION`] if its first copy failed.
    tables: BTreeMap<String, i64>,
    /// The CRC-32 of each rule group, by path.
    rules: BTreeMap<String, u32>,
    /// The tenants whose table has shrunk. They stay refused, or new entries would soon outweigh the lost ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    shrunk: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ManifestState {
    /// The first backup to this location has not finished.
    #[default]
    Incomplete,
    Complete,
    /// The location is the target of an unfinished restore.
    Restoring,
}

impl Manifest {
    /// Reads the manifest, or returns an empty one in `state` if there is none.
    async fn read_or(catalog: &Catalog, state: ManifestState) -> Result<Self> {
        Ok(Self::read(catalog).await?.unwrap_or(Self { state, ..Self::default() }))
    }

    async fn read(catalog: &Catalog) -> Result<Option<Self>> {
        let file = read_if_exists(catalog.store(), &Path::from(MANIFEST_PATH)).await?;
        // The checksum also covers a file's version number, which is 0 because the manifest is not versioned.
        let manifest = file.map(|file| checksum::from_json(&file, 0)).transpose();
        manifest.map_err(|e| {
            anyhow!("{MANIFEST_PATH} is corrupt: {e}; delete it to restore or serve the existing tables")
        })
    }

    async fn write(&self, catalog: &Catalog) -> Result<()> {
        catalog.store().put(&Path::from(MANIFEST_PATH), checksum::to_json(self, 0)?.into()).await?;
        Ok(())
    }
}

/// Prepares a store for serving: rejects an unfinished backup or restore, and promotes a complete backup to a
/// live store.
pub(crate) async fn take_over(catalog: &Catalog, location: &str) -> Result<()> {
    let Some(manifest) = Manifest::read(catalog).await? else { return Ok(()) };
    ensure!(
        manifest.state != ManifestState::Restoring,
        "{location} holds an unfinished restore; run `skald restore` again. To abandon it, delete {MANIFEST_PATH} and the directories of these tenants: {}",
        manifest.tables.keys().cloned().collect::<Vec<_>>().join(", ")
    );
    let is_finished = manifest.state == ManifestState::Complete
        && manifest.tables.values().all(|version| *version != NO_VERSION);
    ensure!(is_finished, "{location} holds an unfinished backup; run `skald backup` again");
    tracing::warn!(location, "promoting backup to a live store");
    Ok(delete_if_exists(catalog.store(), &Path::from(MANIFEST_PATH)).await?)
}

/// Creates or updates a backup.
pub(crate) async fn backup(args: &BackupArgs) -> Result<()> {
    let config = crate::load_config(&args.config)?.config;
    let storage = stores::resolve(&config, args.to.as_deref(), args.to_config.as_deref())?;
    let source = stores::open(&config, &config.common.storage, Access::Read).await?;
    let location = storage.location();
    // Without a flush, the copy is still better than the previous one.
    let flushed = Box::pin(flush::flush_servers(&config, args, &source)).await;
    if let Err(error) = &flushed {
        println!("warning: the newest entries are not included: {error:#}");
    }

    let tenants = stores::list_tables(&source).await?.into_iter().map(|table| table.tenant.to_string());
    let rules = match open_rule_store(&config, &source, Access::Read).await? {
        Some(store) => Some(read_rules(&store, &args.tenants).await?),
        None => None,
    };
    // An empty `args.tenants` selects all tenants.
    let tenants = select_tenants(tenants.collect(), &args.tenants)?;
    ensure!(
        !tenants.is_empty() || rules.iter().flatten().next().is_some(),
        "nothing to back up in {}",
        config.common.storage.location()
    );

    let target = stores::open(&config, &storage, Access::Write).await?;
    let mut manifest = match Manifest::read(&target).await? {
        Some(manifest) if manifest.state != ManifestState::Restoring => manifest,
        _ => {
            let is_unused = target.store().list(Some(&Path::from("_skald"))).try_next().await?.is_none();
            ensure!(
                is_unused && stores::list_tables(&target).await?.is_empty(),
                "{location} is or was used by a server and is not a backup; choose another location"
            );
            Manifest::default()
        }
    };
    manifest.write(&target).await?;
    let mut failures = 0;
    let mode = if args.verify { MirrorMode::VerifiedBackup } else { MirrorMode::Backup };
    let shrinkage = if args.allow_shrink { Shrinkage::Allowed } else { Shrinkage::Refused };
    // If a table is missing from the source or fails to copy, its tenant's rules may have been lost too. Keep
    // the backed-up rules of those tenants unchanged.
    let mut frozen_tenants: Vec<_> =
        manifest.tables.keys().filter(|tenant| !tenants.contains(*tenant)).cloned().collect();
    for tenant in &tenants {
        if manifest.shrunk.contains(tenant) && !args.allow_shrink {
            println!(
                "error: tenant {tenant}: an earlier run found that the table had shrunk; to replace its backup, pass --tenant {tenant} --allow-shrink"
            );
            failures += 1;
            frozen_tenants.push(tenant.clone());
            continue;
        }

        let copy = TableCopy { source: &source, target: &target, mode, shrinkage };
        let copied = copy.run(tenant, &mut failures).await;
        if copied.is_ok() {
            manifest.shrunk.remove(tenant);
        } else if copied
            .as_ref()
            .is_err_and(|error| matches!(error.downcast_ref(), Some(table::Error::Shrunk { .. })))
        {
            manifest.shrunk.insert(tenant.clone());
        }

        let version = copied.ok();
        let recorded = manifest.tables.entry(tenant.clone()).or_insert(NO_VERSION);
        *recorded = version.unwrap_or(*recorded);
        frozen_tenants.extend(version.is_none().then(|| tenant.clone()));
    }
    if let Some(rules) = rules {
        let should_update = |path: &str| {
            is_selected_rule(path, &args.tenants)
                && (frozen_tenants.is_empty() || !is_selected_rule(path, &frozen_tenants))
        };
        failures += back_up_rules(rules, &default_rule_store(&target), should_update, &mut manifest).await?;
    }
    manifest.state = ManifestState::Complete;
    manifest.write(&target).await?;
    ensure!(failures == 0, "the backup in {location} is incomplete because of the {failures} errors above");
    ensure!(
        flushed.is_ok() || args.allow_unflushed,
        "the backup in {location} was updated, but lacks unflushed entries; remove the cause in the warning above, or pass --allow-unflushed"
    );
    println!(
        "backup in {location} {}",
        if flushed.is_ok() { "is complete" } else { "has all flushed entries" }
    );
    Ok(())
}

/// Copies a backup, or any other store, into the configured store.
pub(crate) async fn restore(args: &RestoreArgs) -> Result<()> {
    let config = crate::load_config(&args.config)?.config;
    let storage = stores::resolve(&config, args.from.as_deref(), args.from_config.as_deref())?;
    Box::pin(ensure_servers_stopped(&config)).await?;
    let was_found = Box::pin(copy_store(&config, &storage, &args.tenants)).await?;
    ensure!(was_found, "no backup found in {}", storage.location());
    Ok(())
}

/// Fails if a server uses the configured store. It would go on from the table version in its cache, and corrupt
/// the Delta log of the restored table.
async fn ensure_servers_stopped(config: &Config) -> Result<()> {
    const REMEDY: &str = "stop all servers before a restore";
    let storage = &config.common.storage;
    ensure!(
        !Instance::is_running(&config.ingester.wal.dir),
        "a server is running on this data directory; {REMEDY}"
    );

    // The lock above covers a lone server. Others could have lost their heartbeats together with the tables.
    let is_private = !config.is_clustered()
        && storage.directory().is_some_and(|directory| directory.starts_with(&config.common.path_prefix));
    if is_private && storage.directory().is_some_and(|directory| !directory.join("_skald").exists()) {
        return Ok(());
    }

    println!("checking that no server uses {}", storage.location());
    let target = stores::open(config, storage, Access::Write).await?;
    let running = presence::find_running(target.store(), crate::node::presence_interval(storage)).await?;
    ensure!(running.is_empty(), "{} servers use the store ({}); {REMEDY}", running.len(), running.join(", "));
    Ok(())
}

/// Returns `true` if `catalog` is the target of an unfinished restore.
pub(crate) async fn is_restoring(catalog: &Catalog) -> Result<bool> {
    Ok(Manifest::read(catalog).await?.is_some_and(|manifest| manifest.state == ManifestState::Restoring))
}

/// Copies the `selected` tenants (all if empty) from `storage` into the configured store and prints progress.
/// Resumes an interrupted copy. Returns `false` if `storage` is empty.
pub(crate) async fn copy_store(config: &Config, storage: &Storage, selected: &[String]) -> Result<bool> {
    let source = stores::open(config, storage, Access::Read).await?;
    let location = config.common.storage.location();
    let manifest = Manifest::read_or(&source, ManifestState::Complete).await?;
    ensure!(manifest.state == ManifestState::Complete, "the copy in {} is unfinished", storage.location());
    let found = stores::list_tables(&source).await?.into_iter().map(|table| table.tenant.to_string());
    let tenants = select_tenants(found.chain(manifest.tables.keys().cloned()).collect(), selected)?;
    let mut rules = read_rules(&default_rule_store(&source), selected).await?;
    if tenants.is_empty() && rules.is_empty() {
        return Ok(false);
    }

    // Validate the source first: once the target is marked as restoring, no server can start on it until the
    // restore completes.
    for tenant in &tenants {
        let min_version = manifest.tables.get(tenant).copied().unwrap_or(0);
        check_restorable(&source, &TenantId::new(tenant)?, min_version).await.with_context(|| {
            format!("the table of tenant {tenant} in {} cannot be restored, and nothing was changed; run `skald table repair` on a copy of it, or select other tenants with --tenant", storage.location())
        })?;
    }
    let target = stores::open(config, &config.common.storage, Access::Write).await?;
    begin_restore(&target, &tenants, &location).await?;
    let mut failures = 0;
    let mut is_finished = true;
    for tenant in &tenants {
        let copy = TableCopy {
            source: &source,
            target: &target,
            mode: MirrorMode::Restore,
            shrinkage: Shrinkage::Allowed,
        };
        is_finished &= copy.run(tenant, &mut failures).await.is_ok();
    }
    // Skip the rule groups that do not match their checksum in the backup's manifest.
    for (path, crc) in manifest.rules.iter().filter(|(path, _)| is_selected_rule(path, selected)) {
        let path = Path::parse(path)?;
        if rules.get(&path).is_none_or(|group| crc32fast::hash(group) != *crc) {
            println!("error: rule group {path} is missing or corrupt");
            rules.remove(&path);
            failures += 1;
        }
    }
    if let Some(store) = open_rule_store(config, &target, Access::Write).await? {
        // A valid group that the target already has is never overwritten, so remove it from `rules`.
        for (path, group) in read_rules(&store, selected).await? {
            if decode_group(&group).is_ok() && rules.remove(&path).is_some_and(|old| old != group) {
                println!("note: keeping rule group {path}, which differs from the backup");
            }
        }
        write_rules(&store, &rules).await?;
    }
    ensure!(
        is_finished,
        "the restore is unfinished; fix the errors above and run it again, or select the other tenants with --tenant"
    );
    delete_if_exists(target.store(), &Path::from(MANIFEST_PATH)).await?;
    ensure!(
        failures == 0,
        "failed to restore the {failures} objects listed above; all others were restored. See `skald table check`"
    );
    println!("restore to {location} is complete");
    Ok(true)
}

/// Fails if a table's Delta log or delete requests are unreadable, or if its version is below `min_version`.
async fn check_restorable(source: &Catalog, tenant: &TenantId, min_version: i64) -> Result<()> {
    let snapshot = source.snapshot(tenant).await?;
    let version = snapshot.version;
    ensure!(version != NO_VERSION, "the table is missing");
    ensure!(version >= min_version, "the table is at version {version}, expected {min_version}");
    // The delete generation is the version of the tenant's list of delete requests; 0 means no list.
    if snapshot.delete_generation() > 0 {
        source.read_delete_list(tenant, snapshot.delete_generation()).await?;
    }
    Ok(())
}

/// Marks `target` as restoring. Fails if the restore would overwrite data, unless an interrupted restore
/// wrote that data.
async fn begin_restore(target: &Catalog, tenants: &BTreeSet<String>, location: &str) -> Result<()> {
    let mut manifest = Manifest::read_or(target, ManifestState::Restoring).await?;
    ensure!(manifest.state == ManifestState::Restoring, "cannot restore into {location}: it is a backup");
    for name in tenants {
        let tenant = TenantId::new(name)?;
        // The manifest of a restore lists the tenants that it may have written to. Their versions are unused.
        let is_resumed = manifest.tables.insert(name.clone(), 0).is_some();
        ensure!(
            is_resumed
                || !target.has_delta_log(&tenant).await? && target.data_files(&tenant).await?.is_empty(),
            "{location} already has data for tenant {tenant}; move the tenant's directory out of the store or restore to another location"
        );
    }
    manifest.write(target).await
}

/// Returns the `selected` tenants, or `all` if none are selected.
fn select_tenants(all: BTreeSet<String>, selected: &[String]) -> Result<BTreeSet<String>> {
    if let Some(unknown) = selected.iter().find(|tenant| !all.contains(*tenant)) {
        bail!("no table found for tenant {unknown}");
    }
    Ok(if selected.is_empty() { all } else { selected.iter().cloned().collect() })
}

/// Copies tables from one store to another, for a backup or a restore.
struct TableCopy<'a> {
    source: &'a Catalog,
    target: &'a Catalog,
    mode: MirrorMode,
    shrinkage: Shrinkage,
}

impl TableCopy<'_> {
    /// Copies a table, prints any errors and adds them to `failures`. Returns the copied version, or the
    /// error that aborted the copy.
    async fn run(&self, tenant: &str, failures: &mut usize) -> Result<i64> {
        let copied = Box::pin(self.try_run(tenant, failures)).await;
        *failures += usize::from(copied.is_err());
        copied.inspect_err(|error| println!("error: tenant {tenant}: {error}"))
    }

    async fn try_run(&self, tenant: &str, failures: &mut usize) -> Result<i64> {
        let tenant = TenantId::new(tenant)?;
        let template = "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";
        let style = ProgressStyle::with_template(template)?.progress_chars("=> ");
        let bar = ProgressBar::new(0).with_style(style).with_message(format!("tenant {tenant}"));
        let progress = |done: u64, total: u64| {
            // Without a terminal, print one line per 10% of progress.
            if bar.is_hidden() && done * 10 / total.max(1) > bar.position() * 10 / total.max(1) {
                println!("tenant {tenant}: {} of {}", HumanBytes(done), HumanBytes(total));
            }
            bar.set_length(total);
            bar.set_position(done);
        };
        let report = self.source.mirror(&tenant, self.target, self.mode, self.shrinkage, progress).await;
        bar.finish_and_clear();
        let report = report?;
        for file in &report.failed {
            println!("error: {tenant}/{}: {}", file.path, file.reason);
        }
        *failures += report.failed.len();
        let blocks = &report.snapshot.blocks;
        println!(
            "tenant {tenant}: version {}, {} blocks, {} rows; copied and verified {} blocks ({})",
            report.snapshot.version,
            blocks.len(),
            blocks.iter().map(|block| block.summary.rows).sum::<u64>(),
            report.copied_blocks,
            HumanBytes(report.copied_bytes)
        );
        Ok(report.snapshot.version)
    }
}

/// Opens the store for rules that were set through the API. Returns `None` if rules are loaded from files, or
/// if the directory to read does not exist.
async fn open_rule_store(
    config: &Config,
    catalog: &Catalog,
    access: Access,
) -> Result<Option<Arc<dyn ObjectStore>>> {
    if let Some(directory) = config.ruler_storage.local_directory() {
        println!("note: skipping rules, because they are configuration files in {}", directory.display());
        return Ok(None);
    }
    Ok(Some(match config.ruler_storage.bucket() {
        Some(storage) if access == Access::Read && storage.directory().is_some_and(|dir| !dir.exists()) => {
            return Ok(None);
        }
        Some(bucket) => stores::open(config, bucket, access).await.context("ruler_storage")?.store().clone(),
        None => default_rule_store(catalog),
    }))
}

/// Returns `true` if `path` is `rules/<tenant>/<namespace>/<group>` for one of `tenants` (any if empty).
fn is_selected_rule(path: &str, tenants: &[String]) -> bool {
    let [_, rule_tenant, _, _] = path.split('/').collect::<Vec<_>>()[..] else { return false };
    tenants.is_empty() || tenants.iter().any(|tenant| Path::from(tenant.as_str()).as_ref() == rule_tenant)
}

async fn read_rules(store: &dyn ObjectStore, tenants: &[String]) -> Result<BTreeMap<Path, Bytes>> {
    let objects: Vec<_> = store.list(Some(&Path::from("rules"))).try_collect().await?;
    let mut groups = BTreeMap::new();
    for object in objects.into_iter().filter(|object| is_selected_rule(object.location.as_ref(), tenants)) {
        groups.extend(read_if_exists(store, &object.location).await?.map(|group| (object.location, group)));
    }
    Ok(groups)
}

/// Mirrors the rule groups selected by `should_update`. A corrupt group keeps its previous backup. Returns
/// the number of corrupt groups.
async fn back_up_rules(
    mut groups: BTreeMap<Path, Bytes>,
    target: &dyn ObjectStore,
    should_update: impl Fn(&str) -> bool,
    manifest: &mut Manifest,
) -> Result<usize> {
    groups.retain(|path, _| should_update(path.as_ref()));
    let previous = read_rules(target, &[]).await?;
    for path in previous.keys().filter(|path| should_update(path.as_ref()) && !groups.contains_key(*path)) {
        delete_if_exists(target, path).await?;
    }
    manifest.rules.retain(|old, _| !should_update(old) || groups.keys().any(|path| path.as_ref() == old));
    let corrupt = discard_corrupt_rules(&mut groups);
    write_rules(target, &groups).await?;
    manifest.rules.extend(groups.iter().map(|(path, group)| (path.to_string(), crc32fast::hash(group))));
    Ok(corrupt)
}

/// Returns the path of a rule group that the default rule store of `previous` has and `current` lacks.
pub(crate) async fn find_missing_rule(previous: &Catalog, current: &Catalog) -> Result<Option<Path>> {
    let current = read_rules(&default_rule_store(current), &[]).await?;
    let previous = read_rules(&default_rule_store(previous), &[]).await?;
    Ok(previous.into_keys().find(|path| !current.contains_key(path)))
}

/// Prints and counts the corrupt rule groups of `tenants` (all if empty).
pub(crate) async fn check_rules(config: &Config, catalog: &Catalog, tenants: &[String]) -> Result<usize> {
    let Some(store) = open_rule_store(config, catalog, Access::Read).await? else { return Ok(0) };
    Ok(discard_corrupt_rules(&mut read_rules(&store, tenants).await?))
}

fn discard_corrupt_rules(groups: &mut BTreeMap<Path, Bytes>) -> usize {
    let count = groups.len();
    groups.retain(|path, group| {
        let Err(error) = decode_group(group) else { return true };
        println!("error: rule group {path} is corrupt: {error}; set it again or delete it through the API");
        false
    });
    count - groups.len()
}

async fn write_rules(store: &dyn ObjectStore, groups: &BTreeMap<Path, Bytes>) -> Result<()> {
    for (path, group) in groups {
        if read_if_exists(store, path).await?.as_ref() != Some(group) {
            store.put(path, group.clone().into()).await?;
            let is_intact = read_if_exists(store, path).await?.as_ref() == Some(group);
            ensure!(is_intact, "failed to verify {path}: content differs from what was written");
        }
    }
    println!("rules: {} groups", groups.len());
    Ok(())
}
