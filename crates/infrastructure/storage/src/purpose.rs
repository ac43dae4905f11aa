//! What a store is for. All entries of an archive have expired, so retention must never apply to one.
//!
//! An empty store has no purpose. It gets one from whoever first adds entries, before they are committed. So a purpose that
//! is read after a version of a table holds for all blocks of that version.

use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutMode};
use skald_model::time::SECOND;
use skald_model::{Error, Kind, Result, TenantId, TimeRange, Timestamp};

use crate::announcements::announce;
use crate::layout::Content;
use crate::store::read_if_exists;
use crate::table::{self, ARCHIVE_APP_ID, BlockEntry, Catalog, INGESTER_APP_PREFIX, TableView};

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

/// What a catalog knows of the purpose of its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Knowledge {
    /// Nobody has called [`Catalog::follow_purpose`].
    #[default]
    Ignored,
    Empty,
    Known(Purpose),
}

impl Knowledge {
    fn allows_retention(self) -> bool {
        !matches!(self, Self::Known(Purpose::Archive | Purpose::Unknown))
    }
}

impl Catalog {
    /// Makes the purpose of the store decide [`Self::allows_retention`], and the first flush to an empty store record it.
    ///
    /// # Errors
    /// Fails if the store cannot be read. One that cannot be written, such as a full disk, must still serve queries.
    pub async fn follow_purpose(&self) -> Result<()> {
        *self.purpose.lock() = Knowledge::Empty;
        self.refresh_purpose().await
    }

    /// Returns the [followed](Self::follow_purpose) purpose as it was last read, if the store had one.
    pub fn purpose(&self) -> Option<Purpose> {
        match *self.purpose.lock() {
            Knowledge::Known(purpose) => Some(purpose),
            Knowledge::Ignored | Knowledge::Empty => None,
        }
    }

    /// Returns `false` once the store was found to be an archive, or possibly one.
    pub fn allows_retention(&self) -> bool {
        self.purpose.lock().allows_retention()
    }

    /// Reads the [followed](Self::follow_purpose) purpose again, unless that has already ended retention.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn refresh_purpose(&self) -> Result<()> {
        let known = *self.purpose.lock();
        let purpose = match known {
            Knowledge::Empty => Box::pin(Purpose::settle(self)).await?,
            Knowledge::Known(Purpose::Live) => Purpose::recorded(self).await?,
            Knowledge::Known(_) | Knowledge::Ignored => None,
        };
        if let Some(purpose) = purpose {
            self.learn_purpose(purpose);
        }
        Ok(())
    }

    /// Reads the purpose again if `table` shows that the store is no longer empty.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn refresh_purpose_for(&self, tenant: &TenantId, table: &TableView) -> Result<()> {
        if self.awaits_purpose_from(tenant) && !table.day_summaries().await?.is_empty() {
            self.refresh_purpose().await?;
        }
        Ok(())
    }

    /// Precedes the commit of a flush. Makes the store live if it is still empty.
    pub(crate) async fn claim_purpose(&self, tenant: &TenantId) -> Result<()> {
        if self.awaits_purpose_from(tenant) {
            let purpose = Purpose::read(self).await?.unwrap_or(Purpose::Live);
            self.learn_purpose(purpose.record_first(self).await?);
        }
        Ok(())
    }

    fn awaits_purpose_from(&self, tenant: &TenantId) -> bool {
        *self.purpose.lock() == Knowledge::Empty && shows_purpose(tenant)
    }

    fn learn_purpose(&self, purpose: Purpose) {
        let mut known = self.purpose.lock();
        // A slow read must not undo a later one.
        if known.allows_retention() {
            *known = Knowledge::Known(purpose);
        }
    }
}

impl Purpose {
    /// Returns the recorded purpose of a store, or else what its tables show, or `None` if they have no entries.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn read(catalog: &Catalog) -> Result<Option<Self>> {
        match Self::recorded(catalog).await? {
            Some(purpose) => Ok(Some(purpose)),
            None => Self::infer(catalog).await,
        }
    }

    /// Like [`Self::read`], and tries to record the result, because later commits can change what the tables show.
    pub(crate) async fn settle(catalog: &Catalog) -> Result<Option<Self>> {
        if let Some(purpose) = Self::recorded(catalog).await? {
            return Ok(Some(purpose));
        }

        let Some(purpose) = Self::infer(catalog).await? else { return Ok(None) };
        match purpose.record_first(catalog).await {
            Ok(recorded) => Ok(Some(recorded)),
            Err(error) => {
                tracing::debug!(%error, "failed to record the purpose of the store");
                Ok(Self::recorded(catalog).await?.or(Some(purpose)))
            }
        }
    }

    /// Records this purpose unless the store has recorded one. Returns the one that it has now.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn record_first(self, catalog: &Catalog) -> Result<Self> {
        match catalog.store().put_opts(&Path::from(PATH), self.word().into(), PutMode::Create.into()).await {
            Ok(_) => Ok(self),
            Err(error) => Self::recorded(catalog).await?.ok_or_else(|| write_error(&error)),
        }
    }

    /// Records that a store is an archive, whatever it was before, and tells the servers that took it for live.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn record_archive(catalog: &Catalog) -> Result<()> {
        if Self::Archive.record(catalog).await? == Some(Self::Live) {
            announce(catalog.store()).await.map_err(|error| write_error(&error))?;
        }
        Ok(())
    }

    /// Gives `target`, which holds only copies of the tables of `source`, the purpose of that store.
    ///
    /// # Errors
    /// Fails if a store is unavailable.
    pub async fn copy(source: &Catalog, target: &Catalog) -> Result<()> {
        if let Some(purpose) = Self::read(source).await? {
            purpose.record(target).await?;
        }
        Ok(())
    }

    /// Returns what was recorded before.
    async fn record(self, catalog: &Catalog) -> Result<Option<Self>> {
        let previous = Self::recorded(catalog).await?;
        if previous != Some(self) {
            let written = catalog.store().put(&Path::from(PATH), self.word().into()).await;
            written.map_err(|error| write_error(&error))?;
        }
        Ok(previous)
    }

    async fn recorded(catalog: &Catalog) -> Result<Option<Self>> {
        let file = read_if_exists(catalog.store(), &Path::from(PATH)).await;
        let file = file.map_err(|error| Error::unavailable(format!("failed to read {PATH}: {error}")))?;
        Ok(file.map(|text| Self::from_word(&text)))
    }

    /// A store has a known purpose only if all its tables with entries prove the same one.
    async fn infer(catalog: &Catalog) -> Result<Option<Self>> {
        let mut agreed = None;
        for tenant in catalog.tenants().await?.iter().filter(|tenant| shows_purpose(tenant)) {
            let purpose = match Self::infer_from_table(catalog, tenant).await {
                Ok(Some(purpose)) => purpose,
                Ok(None) | Err(table::Error::Foreign { .. }) => continue,
                Err(error) if error.kind() == Kind::Unavailable => return Err(error.into()),
                Err(_) => Self::Unknown,
            };
            if purpose != *agreed.get_or_insert(purpose) {
                return Ok(Some(Self::Unknown));
            }
        }
        Ok(agreed)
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
        if !table.txns.keys().any(is_ingester) {
            return Ok(Some(Self::Unknown));
        }
        let Some(created) = table.created_at() else { return Ok(Some(Self::Unknown)) };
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

/// A server that only reads an archive still writes its audit log there.
fn shows_purpose(tenant: &TenantId) -> bool {
    !tenant.is_audit()
}

fn write_error(error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to write {PATH}: {error}"))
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
