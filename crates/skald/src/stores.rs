//! Opens the stores that commands and start-up checks work on.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use object_store::ObjectStore;
use object_store::prefix::PrefixStore;
use prometheus::Registry;
use skald_model::TenantId;
use skald_storage::store::{self, StoreConfig};
use skald_storage::table::{self, Catalog, NO_VERSION};

use crate::config::{Config, Sources, Storage, environment};

/// Whether a store is opened for writing, which creates a missing directory and runs a write probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The identity and the version of a table.
#[derive(Clone, Debug)]
pub(crate) struct TableVersion {
    pub(crate) tenant: TenantId,
    /// `None` if it is not known.
    pub(crate) id: Option<String>,
    pub(crate) version: i64,
}

impl TableVersion {
    /// Reads the version of a tenant's table; `None` if the tenant has no table.
    pub(crate) async fn read(catalog: &Catalog, tenant: &TenantId) -> table::Result<Option<Self>> {
        let (id, version) = catalog.identify(tenant).await?;
        Ok((version != NO_VERSION).then(|| Self { tenant: tenant.clone(), id, version }))
    }

    /// Returns true if this is the table `earlier`, at the same or a later version.
    pub(crate) fn continues(&self, earlier: &Self) -> bool {
        self.version >= earlier.version
            && (earlier.id.is_none() || self.id.is_none() || self.id == earlier.id)
    }
}

/// Opens the tables in `storage`, without exporting metrics.
pub(crate) async fn open(config: &Config, storage: &Storage, access: Access) -> Result<Catalog> {
    let (registry, read_only) = (Registry::new(), access == Access::Read);
    if read_only && storage.directory().is_some_and(|directory| !directory.exists()) {
        bail!("there is no table in {}: the directory does not exist", storage.place());
    }
    let store = store::open(&StoreConfig { read_only, ..storage.store() }, &registry).await?;
    Ok(Catalog::new(&config.table, store, "", &registry)?)
}

/// Returns the location of rules if `ruler_storage` names none. No tenant can have the name of its folder.
pub(crate) fn default_rule_store(tables: &Catalog) -> Arc<dyn ObjectStore> {
    Arc::new(PrefixStore::new(tables.store().clone(), "_skald"))
}

/// Lists Skald's tables in a store.
pub(crate) async fn tables(catalog: &Catalog) -> Result<Vec<TableVersion>> {
    let mut tables = Vec::new();
    for tenant in catalog.tenants().await? {
        match TableVersion::read(catalog, &tenant).await {
            Err(table::Error::Foreign { .. }) => {}
            table => tables.extend(table?),
        }
    }
    Ok(tables)
}

/// Returns the second store of a command: `common.storage` of a configuration `file`, or a `location`, which is a directory
/// or a URL. A URL takes endpoint and credentials from `config`, or else from the environment.
pub(crate) fn resolve(config: &Config, location: Option<&str>, file: Option<&Path>) -> Result<Storage> {
    let own = &config.common.storage;
    let storage = match (location, file) {
        (Some(location), _) => parse_location(own, location)?,
        (None, Some(file)) => {
            // Variables such as SKALD_COMMON__STORAGE__… describe the first store.
            let environment =
                environment().into_iter().filter(|(name, _)| !name.starts_with("SKALD_")).collect();
            let sources =
                Sources { files: vec![file.to_owned()], expand_env: true, environment, ..Sources::default() };
            Config::load(&sources)?.config.common.storage
        }
        (None, None) => bail!("no location is given"),
    };
    if identity(&storage) == identity(own) {
        bail!("{} is where the table lies already", storage.place());
    }
    Ok(storage)
}

fn parse_location(own: &Storage, location: &str) -> Result<Storage> {
    let Some((scheme, rest)) = location.split_once("://") else {
        return Ok(Storage::from_directory(location.into()));
    };
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let variable =
        |wanted: &str| environment().into_iter().find(|(name, _)| name == wanted).map(|(_, value)| value);
    let mut storage = Storage { prefix: prefix.trim_matches('/').into(), ..Storage::default() };
    match scheme {
        "file" => return Ok(Storage::from_directory(rest.into())),
        _ if bucket.is_empty() => bail!("{location} names no bucket"),
        "s3" => {
            storage.s3 = store::S3Config { bucketnames: bucket.into(), ..own.s3.clone() };
            if let Some(endpoint) = variable("AWS_ENDPOINT_URL").filter(|_| own.s3.endpoint.is_empty()) {
                (storage.s3.endpoint, storage.s3.s3forcepathstyle) = (endpoint, true);
            }
        }
        "gs" => storage.gcs = store::GcsConfig { bucket_name: bucket.into(), ..own.gcs.clone() },
        "az" => {
            storage.azure = store::AzureConfig { container_name: bucket.into(), ..own.azure.clone() };
            if own.azure.account_name.is_empty() {
                storage.azure.account_name = variable("AZURE_STORAGE_ACCOUNT_NAME")
                    .context("AZURE_STORAGE_ACCOUNT_NAME is not set")?;
            }
        }
        _ => bail!("{location}: expected a directory, or a URL with s3://, gs:// or az://"),
    }
    Ok(storage)
}

/// Returns a description that is equal for two settings of one location. It has no credentials.
pub(crate) fn identity(storage: &Storage) -> String {
    if let Some(directory) = storage.directory() {
        return absolute(&directory).display().to_string();
    }
    match [&storage.s3.endpoint, &storage.azure.account_name].into_iter().find(|host| !host.is_empty()) {
        Some(host) => format!("{} at {}", storage.place(), host.rsplit('@').next().unwrap_or(host)),
        None => storage.place(),
    }
}

/// Returns the absolute form of `path`, with links resolved if it exists.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.to_owned())
}
