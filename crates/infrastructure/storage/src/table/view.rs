//! A version of a table whose blocks are loaded by day.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skald_model::TimeRange;

use super::entry::BlockEntry;
use super::error::Result;
use super::paths::partition_date;
use super::snapshot::{Changes, Snapshot, TableHeader, merge_changes};
use super::state::{DaySummary, TableState};
use super::tenant::TenantTable;

const MAX_CONCURRENT_DAYS: usize = 16;

/// The blocks of one day, sorted by path.
pub type DayBlocks = Arc<[Arc<BlockEntry>]>;

/// An immutable version of a table. It loads blocks on demand, with at most one request per day. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TableView {
    table: Arc<TenantTable>,
    state: Arc<TableState>,
}

impl Deref for TableView {
    type Target = TableState;

    fn deref(&self) -> &TableState {
        &self.state
    }
}

impl TableView {
    pub(super) fn new(table: Arc<TenantTable>, state: Arc<TableState>) -> Self {
        Self { table, state }
    }

    /// Returns the blocks of a day, given in days since the Unix epoch.
    ///
    /// # Errors
    /// Fails if the object store fails, or if the Delta log no longer has an intact record of this version.
    pub fn day(&self, date: i32) -> BoxFuture<'_, Result<DayBlocks>> {
        Box::pin(async move {
            let Some(day) = self.days.get(&date) else { return Ok(DayBlocks::default()) };
            let base = match &day.stored {
                Some(stored) => self.table.read_day(&self.state, date, stored.subfile).await?,
                None => DayBlocks::default(),
            };

            if day.changes.is_empty() {
                return Ok(base);
            }
            Ok(merge_changes(&base, day.changes.iter().map(|(path, block)| (&**path, block.as_ref()))))
        })
    }

    /// Returns a snapshot with the blocks of `dates`, which may be in any order and may repeat.
    ///
    /// # Errors
    /// Same as [`Self::day`].
    pub fn load(&self, dates: impl IntoIterator<Item = i32>) -> BoxFuture<'_, Result<Arc<Snapshot>>> {
        Box::pin(self.load_sorted(dates.into_iter().collect()))
    }

    #[tracing::instrument(name = "TableView::load", level = "trace", skip_all)]
    async fn load_sorted(&self, dates: BTreeSet<i32>) -> Result<Arc<Snapshot>> {
        let loads = stream::iter(dates).map(|date| self.day(date));
        let days: Vec<DayBlocks> = loads.buffered(MAX_CONCURRENT_DAYS).try_collect().await?;
        let blocks = match &days[..] {
            [day] => day.clone(),
            days => days.concat().into(),
        };
        Ok(Arc::new(Snapshot { header: TableHeader::clone(self), blocks }))
    }

    /// Returns a snapshot with all blocks. Its cost grows with the table, so it is meant for tools.
    ///
    /// # Errors
    /// Same as [`Self::day`].
    pub async fn load_all(&self) -> Result<Arc<Snapshot>> {
        self.load(self.dates(TimeRange::ALL)).await
    }

    /// Returns `true` if the table has the block at `path`.
    ///
    /// # Errors
    /// Same as [`Self::day`].
    pub async fn contains(&self, path: &str) -> Result<bool> {
        Ok(self.load(partition_date(path)).await?.block(path).is_some())
    }

    /// Returns the totals of each day that has blocks. Loads only the days that changed since the checkpoint.
    ///
    /// # Errors
    /// Same as [`Self::day`].
    pub async fn day_summaries(&self) -> Result<BTreeMap<i32, DaySummary>> {
        let mut summaries = BTreeMap::new();
        for (date, day) in &self.days {
            let summary = match day.stored {
                Some(stored) if day.changes.is_empty() => stored.summary,
                _ => DaySummary::new(&self.day(*date).await?),
            };
            if summary.blocks > 0 {
                summaries.insert(*date, summary);
            }
        }
        Ok(summaries)
    }

    /// Returns the same version without the blocks at `paths`.
    #[must_use]
    pub fn without_blocks(&self, paths: Vec<String>) -> Self {
        let changes = Changes { version: self.version, removes: paths, ..Changes::default() };
        Self { state: Arc::new(self.state.apply(&[changes])), ..self.clone() }
    }
}
