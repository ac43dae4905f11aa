//! Keeps an upgrade from hiding lines that version 0.4 has stored under another spelling.
//!
//! That version read `2024.10` as `2024.1`, and expanded a `$NAME` without braces. If that gave a store, a write-ahead log
//! or the tenant another name, and there are lines under that name, the server refuses to start.

use std::collections::BTreeMap;
use std::fmt::Display;

use anyhow::{Error, Result, anyhow};
use skald_ingester::{Ingester, wal};
use skald_model::TenantId;
use skald_server_config::{Config, Storage};

use crate::stores::{self, Access, TableVersion};

/// Fails if the former reading of the configuration finds tables or a write-ahead log that this one lacks.
pub(super) async fn check_stores(config: &Config) -> Result<()> {
    let Some(former) = former_reading(config) else { return Ok(()) };

    check_store(config, "common.storage", &former.common.storage, &config.common.storage).await?;
    if let (Some(before), Some(now)) = (former.compactor.archive(), config.compactor.archive()) {
        check_store(config, "compactor.archive", before, now).await?;
    }

    let before = &former.ingester.wal.dir;
    let now = &config.ingester.wal.dir;
    if wal::has_files(before).unwrap_or(false) && !wal::has_files(now)? {
        return Err(refusal("ingester.wal.dir", before.display(), now.display()));
    }

    if let Some(tenant) = former_tenant(config) {
        let tables = list(config, &config.common.storage).await;
        if tables.contains_key(tenant) && !tables.contains_key(&config.no_auth_tenant) {
            return Err(refusal("no_auth_tenant", tenant, &config.no_auth_tenant));
        }
    }
    Ok(())
}

/// Fails if the write-ahead log had entries of the former tenant, which may have no table yet.
pub(super) fn check_replayed(config: &Config, ingester: &Ingester) -> Result<()> {
    match former_tenant(config) {
        Some(tenant) if ingester.has_unflushed(&TenantId::new(tenant)?) => {
            Err(refusal("no_auth_tenant", tenant, &config.no_auth_tenant))
        }
        _ => Ok(()),
    }
}

fn former_reading(config: &Config) -> Option<&Config> {
    if config.common.abandon_previous_storage { None } else { config.common.former.as_deref() }
}

/// Returns the former name of the only tenant, if it differs.
fn former_tenant(config: &Config) -> Option<&str> {
    let tenant = &former_reading(config)?.no_auth_tenant;
    (!config.auth_enabled && *tenant != config.no_auth_tenant).then_some(tenant)
}

async fn check_store(config: &Config, key: &str, before: &Storage, now: &Storage) -> Result<()> {
    let locations = [before, now].map(stores::canonical_location);
    if locations[0] == locations[1] {
        return Ok(());
    }

    let current = list(config, now).await;
    for (tenant, table) in list(config, before).await {
        if !current.get(&tenant).is_some_and(|current| current.is_same_or_newer(&table)) {
            return Err(refusal(key, &locations[0], &locations[1]));
        }
    }
    Ok(())
}

/// Returns the tables by tenant. A store that is missing or unreadable has none.
async fn list(config: &Config, storage: &Storage) -> BTreeMap<String, TableVersion> {
    let listing = async { stores::list_tables(&stores::open(config, storage, Access::Read).await?).await };
    // The future is boxed because it is large.
    Box::pin(listing).await.map_or_default(|tables| tables.readable)
}

fn refusal(key: &str, before: impl Display, now: impl Display) -> Error {
    anyhow!(
        "{key} is {now}, but Skald 0.4 read it as {before}, which has stored lines. It changed text that looks like a \
         number, and expanded $NAME without braces. To keep those lines, write the former value in the configuration file. \
         To start without them, set common.abandon_previous_storage=true"
    )
}
