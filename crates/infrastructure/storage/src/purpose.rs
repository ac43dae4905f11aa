//! What a store is for. All entries of an archive have expired, so retention must never apply to one.

use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutMode};
use skald_model::{Error, Kind, Result};

use crate::layout::Content;
use crate::store::read_if_exists;
use crate::table::{ARCHIVE_APP_ID, Catalog, INGESTER_APP_PREFIX};

/// The object that holds the word `live` or `archive`.
pub const PATH: &str = Content::Purpose.path();

/// The purpose of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Ingesters flush to it.
    Live,
    /// It receives the expired entries of another store.
    Archive,
}

impl Purpose {
    /// Returns the recorded purpose of a store, or else what its tables show.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn read(catalog: &Catalog) -> Result<Self> {
        match Self::recorded(catalog).await? {
            Some(purpose) => Ok(purpose),
            None => Self::infer(catalog).await,
        }
    }

    /// Like [`Self::read`], and records the result, because later commits can change what the tables show.
    ///
    /// # Errors
    /// Fails if the store cannot be read. One that cannot be written, such as a full disk, must still serve queries.
    pub async fn settle(catalog: &Catalog) -> Result<Self> {
        if let Some(purpose) = Self::recorded(catalog).await? {
            return Ok(purpose);
        }

        let purpose = Self::infer(catalog).await?;
        let path = Path::from(PATH);
        match catalog.store().put_opts(&path, purpose.word().into(), PutMode::Create.into()).await {
            Ok(_) => Ok(purpose),
            Err(object_store::Error::AlreadyExists { .. }) => Self::read(catalog).await,
            Err(error) => {
                tracing::debug!(%error, "failed to record the purpose of the store");
                Ok(purpose)
            }
        }
    }

    /// Records that a store is an archive, whatever it was before.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn record_archive(catalog: &Catalog) -> Result<()> {
        if Self::recorded(catalog).await? != Some(Self::Archive) {
            let written = catalog.store().put(&Path::from(PATH), Self::Archive.word().into()).await;
            written.map_err(|error| Error::unavailable(format!("failed to write {PATH}: {error}")))?;
        }
        Ok(())
    }

    /// Anything but the word `live` counts as an archive, because that mistake erases nothing.
    async fn recorded(catalog: &Catalog) -> Result<Option<Self>> {
        let file = read_if_exists(catalog.store(), &Path::from(PATH)).await;
        let file = file.map_err(|error| Error::unavailable(format!("failed to read {PATH}: {error}")))?;
        let is_live = |text: &[u8]| text.trim_ascii() == Self::Live.word().trim().as_bytes();
        Ok(file.map(|text| if is_live(&text) { Self::Live } else { Self::Archive }))
    }

    /// Only a compactor commits to an archive, so its tables have entries, but no transaction of an ingester. A live table also
    /// has one of the archive, if it has handed entries over.
    async fn infer(catalog: &Catalog) -> Result<Self> {
        let mut purpose = Self::Live;
        // A server that only reads an archive still writes its audit log there.
        for tenant in catalog.tenants().await?.iter().filter(|tenant| !tenant.is_audit()) {
            let table = match catalog.view(tenant).await {
                Ok(table) => table,
                Err(error) if error.kind() == Kind::Unavailable => return Err(error.into()),
                Err(_) => continue,
            };
            if table.txns.keys().any(|id| id.starts_with(INGESTER_APP_PREFIX) || id == ARCHIVE_APP_ID) {
                return Ok(Self::Live);
            }
            if !table.dates(skald_model::TimeRange::ALL).is_empty() {
                purpose = Self::Archive;
            }
        }
        Ok(purpose)
    }

    fn word(self) -> &'static str {
        match self {
            Self::Live => "live\n",
            Self::Archive => "archive\n",
        }
    }
}
