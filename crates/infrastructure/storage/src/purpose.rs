//! What a store is for. All entries of an archive have expired, so retention must never apply to one.

use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutMode};
use skald_model::time::SECOND;
use skald_model::{Error, Kind, Result, TenantId, TimeRange, Timestamp};

use crate::layout::Content;
use crate::store::read_if_exists;
use crate::table::{self, ARCHIVE_APP_ID, BlockEntry, Catalog, INGESTER_APP_PREFIX};

/// The object that holds the word `live`, `archive` or `unknown`.
pub const PATH: &str = Content::Purpose.path();

/// Tells an operator what [`Purpose::Unknown`] means, and how to end it.
pub const SUSPENDED: &str = "retention is suspended, because this store may be an archive; write the word live or archive \
                             into its _skald/purpose, and restart the servers";

/// The first flush creates a live table within this time after its entries were logged. It is twelve default flush intervals,
/// and far less than a usual retention period.
const MAX_FLUSH_DELAY_SECONDS: i64 = 3600;

/// The purpose of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Ingesters flush to it.
    Live,
    /// It receives the expired entries of another store.
    Archive,
    /// It was never recorded, and the tables prove neither. Nothing expires until an operator decides.
    Unknown,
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
        Self::Archive.record(catalog).await
    }

    /// Gives `target`, which holds only copies of the tables of `source`, the recorded purpose of that store.
    ///
    /// # Errors
    /// Fails if a store is unavailable.
    pub async fn copy(source: &Catalog, target: &Catalog) -> Result<()> {
        match Self::recorded(source).await? {
            Some(purpose) => purpose.record(target).await,
            None => Ok(()),
        }
    }

    async fn record(self, catalog: &Catalog) -> Result<()> {
        if Self::recorded(catalog).await? != Some(self) {
            let written = catalog.store().put(&Path::from(PATH), self.word().into()).await;
            written.map_err(|error| Error::unavailable(format!("failed to write {PATH}: {error}")))?;
        }
        Ok(())
    }

    async fn recorded(catalog: &Catalog) -> Result<Option<Self>> {
        let file = read_if_exists(catalog.store(), &Path::from(PATH)).await;
        let file = file.map_err(|error| Error::unavailable(format!("failed to read {PATH}: {error}")))?;
        Ok(file.map(|text| Self::from_word(&text)))
    }

    /// A store has a known purpose only if all its tables with entries prove the same one.
    async fn infer(catalog: &Catalog) -> Result<Self> {
        let mut agreed = None;
        // A server that only reads an archive still writes its audit log there.
        for tenant in catalog.tenants().await?.iter().filter(|tenant| !tenant.is_audit()) {
            let purpose = match Self::infer_from_table(catalog, tenant).await {
                Ok(Some(purpose)) => purpose,
                Ok(None) | Err(table::Error::Foreign { .. }) => continue,
                Err(error) if error.kind() == Kind::Unavailable => return Err(error.into()),
                Err(_) => Self::Unknown,
            };
            if purpose != *agreed.get_or_insert(purpose) {
                return Ok(Self::Unknown);
            }
        }
        Ok(agreed.unwrap_or(Self::Live))
    }

    /// Returns what one table proves, or `None` if it has no entries.
    async fn infer_from_table(catalog: &Catalog, tenant: &TenantId) -> table::Result<Option<Self>> {
        let table = catalog.view(tenant).await?;
        if table.day_summaries().await?.is_empty() {
            return Ok(None);
        }
        if table.txn(ARCHIVE_APP_ID).is_some() {
            return Ok(Some(Self::Live));
        }

        // The commits to an archive have no transaction identifier.
        match catalog.first_append_app_ids(tenant).await? {
            Some(ids) if ids.is_empty() => return Ok(Some(Self::Archive)),
            Some(ids) if ids.iter().any(is_ingester) => return Ok(Some(Self::Live)),
            _ => {}
        }

        // The first commit is deleted a day after a checkpoint. A flush alone proves nothing, because a server that read an
        // archive may have taken a push. But an archive still has the entries of its first commit.
        let has_flush = table.txns.keys().any(is_ingester);
        let Some(created) = table.created_at().filter(|_| has_flush) else { return Ok(Some(Self::Unknown)) };
        for date in table.dates(TimeRange::new(Timestamp::MIN, created.saturating_mul(SECOND))) {
            if table.day(date).await?.iter().any(|block| may_have_begun_archive(block, created)) {
                return Ok(Some(Self::Unknown));
            }
        }
        Ok(Some(Self::Live))
    }

    fn from_word(text: &[u8]) -> Self {
        let is_named = |purpose: &Self| text.trim_ascii() == purpose.word().trim().as_bytes();
        [Self::Live, Self::Archive].into_iter().find(is_named).unwrap_or(Self::Unknown)
    }

    fn word(self) -> &'static str {
        match self {
            Self::Live => "live\n",
            Self::Archive => "archive\n",
            Self::Unknown => "unknown\n",
        }
    }
}

fn is_ingester(app_id: impl AsRef<str>) -> bool {
    app_id.as_ref().starts_with(INGESTER_APP_PREFIX)
}

/// Returns `true` if `block` may have entries that had arrived, and expired, before the Unix second `created`.
fn may_have_begun_archive(block: &BlockEntry, created: i64) -> bool {
    // Here the margin allows for a difference between the clocks of the ingester and the compactor.
    let had_arrived = block.origin.min_received <= created + MAX_FLUSH_DELAY_SECONDS;
    had_arrived && block.summary.min_ts / SECOND < created - MAX_FLUSH_DELAY_SECONDS
}
