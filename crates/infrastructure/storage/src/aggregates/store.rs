//! Reads, writes and expires the stored aggregates of a tenant.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStoreExt;
use object_store::path::Path;
use skald_model::TenantId;

use super::DayAggregates;
use crate::layout::Content;
use crate::store::{delete_if_exists, read_if_exists};
use crate::table::{Catalog, Error, ObjectKind, Result, TableView, format_date, parse_date};

/// Path prefix of the objects. It is not a valid tenant ID.
const DIRECTORY: &str = Content::Aggregates.path();
/// The format version. A later one appends a number.
const SUFFIX: &str = ".aggregate";

/// An object expires this long after it was written. A reader rewrites it after half of that.
pub const MAX_UNUSED: Duration = Duration::from_secs(14 * 86_400);
/// A tenant's objects may take this much, plus [`MAX_TABLE_PERCENT`] of its table.
const BASE_BUDGET_BYTES: u64 = 32 << 20;
const MAX_TABLE_PERCENT: u64 = 2;
/// Bounds the requests of a listing.
const MAX_OBJECTS: usize = 50_000;
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// Identifies a tenant's stored aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AggregateName {
    /// A hash of the leaf, including its label policy.
    pub leaf: u128,
    /// The partition of the blocks, in days since the Unix epoch.
    pub date: i32,
}

/// An object of any format version.
#[derive(Clone, Debug)]
pub struct ListedAggregate {
    /// Its leaf and day.
    pub name: AggregateName,
    path: Path,
    bytes: u64,
    /// In Unix seconds.
    modified: i64,
}

/// The stored aggregates of a tenant. All methods fail if the object store fails.
#[derive(Clone, Copy, Debug)]
pub struct AggregateStore<'a> {
    catalog: &'a Catalog,
    tenant: &'a TenantId,
}

impl AggregateName {
    /// Parses the name of an object of any format version, and that of its directory.
    pub(crate) fn parse(directory: &str, file: &str) -> Option<Self> {
        let (leaf, version) = file.split_once(SUFFIX)?;
        let name = Self { leaf: u128::from_str_radix(leaf, 16).ok()?, date: parse_date(directory)? };
        version.bytes().all(|byte| byte.is_ascii_digit()).then_some(name)
    }
}

impl<'a> AggregateStore<'a> {
    /// Creates a handle to the stored aggregates of `tenant`.
    pub fn new(catalog: &'a Catalog, tenant: &'a TenantId) -> Self {
        Self { catalog, tenant }
    }

    /// Reads an object. One that is missing has no records. Nor has a corrupt one, which is deleted.
    pub async fn read(&self, name: AggregateName) -> Result<DayAggregates> {
        let path = self.path(name);
        let object = read_if_exists(self.catalog.store(), &path)
            .await
            .map_err(|e| self.error("read a stored aggregate", e))?;
        let Some(object) = object else { return Ok(DayAggregates::default()) };
        if let Some(day) = DayAggregates::decode(path.as_ref(), &object) {
            return Ok(day);
        }

        self.catalog.count_corruption(ObjectKind::Aggregate);
        tracing::warn!(tenant = %self.tenant, %path, "deleting a corrupt stored aggregate, which the next query computes again");
        self.delete(&path).await?;
        Ok(DayAggregates::default())
    }

    /// Replaces an object, or deletes it if `day` has no records.
    pub async fn write(&self, name: AggregateName, day: &DayAggregates) -> Result<()> {
        let path = self.path(name);
        if day.blocks.is_empty() {
            return self.delete(&path).await;
        }
        let written = self.catalog.store().put(&path, day.encode(path.as_ref()).into()).await;
        written.map(drop).map_err(|e| self.error("write a stored aggregate", e))
    }

    /// Lists the objects of one day.
    pub async fn list_day(&self, date: i32) -> Result<Vec<ListedAggregate>> {
        self.list(&self.directory().join(format_date(date))).await
    }

    /// Erases the records of `dates` whose blocks are not in `table`. They may have label values from deleted lines.
    pub async fn erase_removed_blocks(&self, table: &TableView, dates: &BTreeSet<i32>) -> Result<()> {
        for date in dates {
            let blocks = &table.day(*date).await?;
            let erasures = stream::iter(self.list_day(*date).await?).map(|object| async move {
                // The records of another format version cannot be told apart.
                if blocks.is_empty() || object.path != self.path(object.name) {
                    return self.delete(&object.path).await;
                }

                let mut day = self.read(object.name).await?;
                if !day.has_other_blocks(blocks) {
                    return Ok(());
                }
                day.retain_blocks(blocks);
                match self.write(object.name, &day).await {
                    Ok(()) => Ok(()),
                    // Vacuum must be able to free a full disk.
                    Err(_) => self.delete(&object.path).await,
                }
            });
            erasures.buffer_unordered(MAX_CONCURRENT_REQUESTS).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Deletes the objects that are unused, and the oldest of those beyond the budget for a table of `table_bytes`. `now` is
    /// in Unix seconds.
    pub async fn expire(&self, table_bytes: u64, now: i64) -> Result<()> {
        let mut objects = self.list(&self.directory()).await?;
        objects.sort_by_key(|object| Reverse(object.modified));

        let budget = BASE_BUDGET_BYTES + table_bytes / 100 * MAX_TABLE_PERCENT;
        let cutoff = now.saturating_sub_unsigned(MAX_UNUSED.as_secs());
        let mut bytes = 0;
        let kept = objects.iter().take(MAX_OBJECTS).take_while(|object| {
            bytes += object.bytes;
            bytes <= budget && object.modified >= cutoff
        });

        let expired = objects.split_off(kept.count());
        let deletions = stream::iter(expired).map(|object| async move { self.delete(&object.path).await });
        deletions.buffer_unordered(MAX_CONCURRENT_REQUESTS).try_collect().await
    }

    async fn list(&self, prefix: &Path) -> Result<Vec<ListedAggregate>> {
        let mut listed = Vec::new();
        let mut objects = self.catalog.store().list(Some(prefix));
        while let Some(object) =
            objects.try_next().await.map_err(|e| self.error("list stored aggregates", e))?
        {
            let mut parts = object.location.as_ref().rsplit('/');
            if let Some((file, directory)) = parts.next().zip(parts.next())
                && let Some(name) = AggregateName::parse(directory, file)
            {
                let modified = object.last_modified.timestamp();
                listed.push(ListedAggregate { name, path: object.location, bytes: object.size, modified });
            }
        }
        Ok(listed)
    }

    async fn delete(&self, path: &Path) -> Result<()> {
        delete_if_exists(self.catalog.store(), path)
            .await
            .map_err(|e| self.error("delete a stored aggregate", e))
    }

    pub(super) fn path(&self, name: AggregateName) -> Path {
        self.directory().join(format_date(name.date)).join(format!("{:032x}{SUFFIX}", name.leaf))
    }

    fn directory(&self) -> Path {
        Path::from(DIRECTORY).join(self.tenant.as_str())
    }

    fn error(&self, operation: &'static str, source: object_store::Error) -> Error {
        Error::Store { operation, tenant: self.tenant.clone(), source: Arc::new(source) }
    }
}
