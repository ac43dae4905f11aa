//! Opens stores for offline commands and startup checks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail};
use object_store::ObjectStore;
use object_store::prefix::PrefixStore;
use prometheus::Registry;
use skald_model::TenantId;
use skald_runtime::environment;
use skald_server_config::{Config, Sources, Storage};
use skald_storage::layout;
use skald_storage::store::{self, StoreConfig};
use skald_storage::table::{self, Catalog, CatalogConfig, NO_VERSION};

use crate::format_level;

/// How a store is opened. Opening for writing creates a missing directory and runs a write probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The ID and version of a tenant's table.
#[derive(Clone, Debug)]
pub(crate) struct TableVersion {
    pub(crate) tenant: TenantId,
    /// The Delta table ID, or `None` if unknown.
    pub(crate) id: Option<String>,
    pub(crate) version: i64,
}

impl TableVersion {
    /// Reads the version of a tenant's table. Returns `None` if the tenant has no table.
    pub(crate) async fn read(catalog: &Catalog, tenant: &TenantId) -> table::Result<Option<Self>> {
        let table::TableIdentity { id, version } = catalog.identify(tenant).await?;
        Ok((version != NO_VERSION).then(|| Self { tenant: tenant.clone(), id, version }))
    }

    /// Returns `true` if this is the same table as `earlier`, at the same or a later version.
    pub(crate) fn is_same_or_newer(&self, earlier: &Self) -> bool {
        self.version >= earlier.version
            && (earlier.id.is_none() || self.id.is_none() || self.id == earlier.id)
    }
}

/// Opens the tables in `storage`, without exporting metrics.
pub(crate) async fn open(config: &Config, storage: &Storage, access: Access) -> Result<Catalog> {
    let registry = Registry::new();
    let read_only = access == Access::Read;
    if read_only && storage.directory().is_some_and(|directory| !directory.exists()) {
        bail!("no tables found in {}: the directory does not exist", storage.location());
    }

    let store = store::open(&StoreConfig { read_only, ..storage.store_config() }, &registry).await?;
    let formats = format_level::Recorded::load(&*store).await?;
    formats.check()?;
    let catalog = Catalog::new(&catalog_config(config, storage), store, "", &registry)?;
    catalog.set_protecting(!formats.is_behind());
    Ok(catalog)
}

/// Returns the settings of the tables in `storage`.
pub(crate) fn catalog_config(config: &Config, storage: &Storage) -> CatalogConfig {
    let file_retention = config.compactor.compaction.retention_delete_delay;
    CatalogConfig { storage_class: storage.class(), file_retention, ..config.table }
}

/// Returns the rule store to use if `ruler_storage` is unset: the directory `_skald` beside the tables. That
/// name is not a valid tenant ID, so it cannot collide with a table.
pub(crate) fn default_rule_store(catalog: &Catalog) -> Arc<dyn ObjectStore> {
    Arc::new(PrefixStore::new(catalog.store().clone(), layout::ROOT))
}

/// The tables of a store, by tenant.
#[derive(Default)]
pub(crate) struct Tables {
    pub(crate) readable: BTreeMap<String, TableVersion>,
    /// The tables that another Delta writer created, each with the reason why Skald cannot read it.
    pub(crate) foreign: BTreeMap<String, table::Error>,
}

/// Lists the tables in `catalog`.
pub(crate) async fn list_tables(catalog: &Catalog) -> Result<Tables> {
    let mut tables = Tables::default();
    for tenant in catalog.tenants().await? {
        match TableVersion::read(catalog, &tenant).await {
            Err(error @ table::Error::Foreign { .. }) => {
                tables.foreign.insert(tenant.to_string(), error);
            }
            table => tables.readable.extend(table?.map(|table| (tenant.to_string(), table))),
        }
    }
    Ok(tables)
}

/// Resolves the secondary store of a command, such as the destination of a backup.
///
/// The store is either `location` (a directory or URL) or the `common.storage` section of the configuration
/// `file`. A URL takes its endpoint and credentials from `config`, falling back to the environment.
pub(crate) fn resolve(config: &Config, location: Option<&str>, file: Option<&Path>) -> Result<Storage> {
    let primary = &config.common.storage;
    let storage = match (location, file) {
        (Some(location), _) => parse_location(primary, location)?,
        (None, Some(file)) => load_storage(file)?,
        (None, None) => bail!("no location specified"),
    };

    if canonical_location(&storage) == canonical_location(primary) {
        bail!("source and destination are the same location: {}", storage.location());
    }
    Ok(storage)
}

fn load_storage(file: &Path) -> Result<Storage> {
    // Variables such as SKALD_COMMON__STORAGE__… configure the primary store, so ignore them here.
    let environment = environment().into_iter().filter(|(name, _)| !name.starts_with("SKALD_")).collect();
    let sources =
        Sources { files: vec![file.to_owned()], expand_env: true, environment, ..Sources::default() };
    Ok(Config::load(&sources)?.config.common.storage)
}

fn parse_location(primary: &Storage, location: &str) -> Result<Storage> {
    let Some((scheme, rest)) = location.split_once("://") else {
        return Ok(Storage::from_directory(location.into()));
    };
    if scheme == "file" {
        return Ok(Storage::from_directory(rest.into()));
    }

    if rest.contains(['@', '?']) {
        let location = skald_secret::SecretUrl::new(location);
        bail!("invalid location {location}: credentials belong in the configuration or the environment");
    }
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    if bucket.is_empty() {
        bail!("invalid location {location}: missing bucket name");
    }

    let mut storage = Storage { prefix: prefix.trim_matches('/').into(), ..Storage::default() };
    match scheme {
        "s3" => {
            storage.s3 = store::S3Config { bucketnames: bucket.into(), ..primary.s3.clone() };
        }
        "gs" => storage.gcs = store::GcsConfig { bucket_name: bucket.into(), ..primary.gcs.clone() },
        "az" => {
            storage.azure = store::AzureConfig { container_name: bucket.into(), ..primary.azure.clone() };
            storage.azure.inherit_account()?;
        }
        _ => bail!("invalid location {location}: expected a directory or an s3://, gs:// or az:// URL"),
    }
    Ok(storage)
}

/// Returns a credential-free string that is equal for any two configurations of the same location.
pub(crate) fn canonical_location(storage: &Storage) -> String {
    if let Some(directory) = storage.directory() {
        return absolute_path(&directory).display().to_string();
    }

    let hosts = [storage.s3.endpoint.expose(), &storage.azure.account_name];
    let Some(host) = hosts.into_iter().find(|host| !host.is_empty()) else { return storage.location() };
    let without_credentials = host.rsplit('@').next().unwrap_or(host);
    format!("{} at {without_credentials}", storage.location())
}

/// Returns the absolute form of `path`, with symlinks resolved as far as it exists.
pub(crate) fn absolute_path(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |ancestor: &Path| {
        let mut resolved = ancestor.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(ancestor).ok()?);
        Some(resolved)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}
