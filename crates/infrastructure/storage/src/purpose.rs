//! What a store is for. All entries of an archive have expired, so retention must never apply to one.

use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutMode};
use skald_model::{Error, Kind, Result, TenantId, TimeRange};

use crate::layout::Content;
use crate::store::read_if_exists;
use crate::table::{self, ARCHIVE_APP_ID, Catalog, INGESTER_APP_PREFIX};

/// The object that holds the word `live` or `archive`.
pub const PATH: &str = Content::Purpose.path();

/// The first flush creates a live table within this time after its entries arrived. An archive is created when they expire.
const MAX_FLUSH_DELAY_SECONDS: i64 = 20 * 3600;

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

    /// Only a compactor commits to an archive, so its tables have entries, but no transaction of an ingester. A server that read
    /// an archive may have taken a push since, so a sign of an archive outranks a flush.
    async fn infer(catalog: &Catalog) -> Result<Self> {
        let mut has_entries = false;
        let mut has_flush = false;
        let mut has_archived_table = false;
        // A server that only reads an archive still writes its audit log there.
        for tenant in catalog.tenants().await?.iter().filter(|tenant| !tenant.is_audit()) {
            match Signs::read(catalog, tenant).await {
                Ok(signs) if signs.has_handed_over => return Ok(Self::Live),
                Ok(signs) => {
                    has_entries |= signs.has_entries;
                    has_flush |= signs.has_flush;
                    has_archived_table |= signs.began_as_archive;
                }
                Err(error) if error.kind() == Kind::Unavailable => return Err(error.into()),
                Err(_) => {}
            }
        }
        Ok(if has_archived_table || (has_entries && !has_flush) { Self::Archive } else { Self::Live })
    }

    fn word(self) -> &'static str {
        match self {
            Self::Live => "live\n",
            Self::Archive => "archive\n",
        }
    }
}

/// What one table shows of the purpose of its store.
struct Signs {
    has_entries: bool,
    has_flush: bool,
    /// Whether it has moved entries to an archive.
    has_handed_over: bool,
    began_as_archive: bool,
}

impl Signs {
    async fn read(catalog: &Catalog, tenant: &TenantId) -> table::Result<Self> {
        let table = catalog.view(tenant).await?;
        let oldest = table.load(table.dates(TimeRange::ALL).into_iter().min()).await?;
        let has_entries = !oldest.blocks.is_empty();
        let has_flush = table.txns.keys().any(|id| id.starts_with(INGESTER_APP_PREFIX));
        let began_without_flush = catalog.began_without_txn(tenant).await?;

        // The first commit is deleted a day after a checkpoint. The times of receipt remain.
        let began_as_archive = table.original_creation().is_some_and(|created| {
            // The time of receipt is zero if it is unknown.
            let too_early = 1..created - MAX_FLUSH_DELAY_SECONDS;
            began_without_flush
                || oldest
                    .blocks
                    .iter()
                    .any(|block| !has_flush || too_early.contains(&block.origin.max_received))
        });
        Ok(Self {
            has_entries,
            has_flush,
            has_handed_over: table.txn(ARCHIVE_APP_ID).is_some(),
            began_as_archive,
        })
    }
}
