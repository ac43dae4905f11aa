//! Copies and checks the rule groups that were set through the API. Each group is one object.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use skald_model::TenantId;
use skald_ruler::store::decode_group;
use skald_server_config::Config;
use skald_storage::layout::RULES_DIRECTORY;
use skald_storage::store::{delete_all, delete_if_exists, read_if_exists};
use skald_storage::table::Catalog;

use super::manifest::Manifest;
use crate::stores::{self, Access, default_rule_store};

/// Encoded rule groups, by path.
pub(super) type RuleGroups = BTreeMap<Path, Bytes>;

/// Opens the store for rules that were set through the API. Returns `None` if the directory to read does not exist.
pub(super) async fn open_rule_store(
    config: &Config,
    catalog: &Catalog,
    access: Access,
) -> Result<Option<Arc<dyn ObjectStore>>> {
    if let Some(directory) = config.ruler_storage.local_directory() {
        outln!("note: skipping the rules in {}, because they are configuration files", directory.display());
        return Ok(Some(default_rule_store(catalog)));
    }
    let Some(storage) = config.ruler_storage.bucket() else { return Ok(Some(default_rule_store(catalog))) };

    if access == Access::Read && storage.directory().is_some_and(|directory| !directory.exists()) {
        return Ok(None);
    }
    let dedicated = stores::open(config, storage, access).await.context("ruler_storage")?;
    Ok(Some(dedicated.store().clone()))
}

/// Returns `true` if `path` is `rules/<tenant>/<namespace>/<group>` for one of `tenants` (any if empty).
pub(super) fn is_selected_rule(path: &str, tenants: &[String]) -> bool {
    let [_, rule_tenant, _, _] = path.split('/').collect::<Vec<_>>()[..] else { return false };
    tenants.is_empty() || tenants.iter().any(|tenant| Path::from(tenant.as_str()).as_ref() == rule_tenant)
}

/// Reads the rule groups of `tenants` (all if empty).
pub(super) async fn read_rules(store: &dyn ObjectStore, tenants: &[String]) -> Result<RuleGroups> {
    let objects: Vec<_> = store.list(Some(&Path::from(RULES_DIRECTORY))).try_collect().await?;

    let mut groups = BTreeMap::new();
    for object in objects.into_iter().filter(|object| is_selected_rule(object.location.as_ref(), tenants)) {
        if let Some(group) = read_if_exists(store, &object.location).await? {
            groups.insert(object.location, group);
        }
    }
    Ok(groups)
}

/// Mirrors the rule groups selected by `should_update`. A corrupt group keeps its previous backup. Returns
/// the number of corrupt groups.
pub(super) async fn back_up_rules(
    mut groups: RuleGroups,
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

/// Removes the groups that do not match their checksum in a backup's `manifest`. Prints and counts them, and
/// the groups of `tenants` (all if empty) that are missing.
pub(super) fn discard_unverified_rules(
    groups: &mut RuleGroups,
    manifest: &Manifest,
    tenants: &[String],
) -> Result<usize> {
    let mut failures = 0;
    for (path, crc) in manifest.rules.iter().filter(|(path, _)| is_selected_rule(path, tenants)) {
        let path = Path::parse(path)?;
        if groups.get(&path).is_none_or(|group| crc32fast::hash(group) != *crc) {
            outln!("error: rule group {path} is missing or corrupt");
            groups.remove(&path);
            failures += 1;
        }
    }
    Ok(failures)
}

/// Writes the `groups` of `tenants` to `target`. A valid group that it already has is never overwritten.
pub(super) async fn restore_rules(
    mut groups: RuleGroups,
    target: &dyn ObjectStore,
    tenants: &[String],
) -> Result<()> {
    for (path, existing) in read_rules(target, tenants).await? {
        if decode_group(&existing).is_err() {
            continue;
        }

        let backed_up = groups.remove(&path);
        if backed_up.is_some_and(|group| group != existing) {
            outln!("note: keeping rule group {path}, which differs from the backup");
        }
    }
    write_rules(target, &groups).await
}

/// Deletes the rule groups of `tenant`.
pub(crate) async fn delete_rules(config: &Config, catalog: &Catalog, tenant: &TenantId) -> Result<()> {
    let Some(store) = open_rule_store(config, catalog, Access::Write).await? else { return Ok(()) };
    Ok(delete_all(&store, &Path::from(RULES_DIRECTORY).join(tenant.as_str())).await?)
}

/// Returns `true` if `tenant` has rules that were set through the API.
pub(crate) async fn has_rules(config: &Config, catalog: &Catalog, tenant: &TenantId) -> Result<bool> {
    let Some(store) = open_rule_store(config, catalog, Access::Read).await? else { return Ok(false) };
    Ok(!read_rules(&store, &[tenant.to_string()]).await?.is_empty())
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

fn discard_corrupt_rules(groups: &mut RuleGroups) -> usize {
    let count = groups.len();
    groups.retain(|path, group| {
        let Err(error) = decode_group(group) else { return true };
        outln!("error: rule group {path} is corrupt: {error}; set it again or delete it through the API");
        false
    });
    count - groups.len()
}

async fn write_rules(store: &dyn ObjectStore, groups: &RuleGroups) -> Result<()> {
    for (path, group) in groups {
        if read_if_exists(store, path).await?.as_ref() != Some(group) {
            store.put(path, group.clone().into()).await?;
            let is_intact = read_if_exists(store, path).await?.as_ref() == Some(group);
            ensure!(is_intact, "failed to verify {path}: content differs from what was written");
        }
    }

    outln!("rules: {} groups", groups.len());
    Ok(())
}
