//! Day indexes: the streams of a day that is over, in one small object.
//!
//! A day has several blocks, and most of them have the same streams. Whoever asks for the series of a month would open all of them. So the
//! compactor writes an index for each day, `_skald/days/<tenant>/<date>-<hash of its blocks>`. It is about compacted blocks only. If one of
//! these is rewritten or removed, the index is not found any more, and the blocks are asked until there is a new one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _, PutPayload};
use skald_model::{Labels, StreamId, TenantId};
use xxhash_rust::xxh3::Xxh3;

use crate::block::{self, BuiltStream, StreamIndex, StreamIndexBuilder};
use crate::store::{delete_if_there, read_if_there};
use crate::table::{BlockEntry, Catalog, Error, Result, date_text};

/// The folder of the indexes. No tenant can have this name.
const FOLDER: &str = "_skald/days";
/// Fewer blocks are opened as quickly.
const BLOCKS_MIN: usize = 3;
/// A day with more streams gets no index. They would take much memory at once.
const STREAMS_MAX: usize = 100_000;

/// A day with more rows gets none either, because a stream index has room for those of one block.
const ROWS_MAX: u64 = u32::MAX as u64;

/// The name of a day's index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DayIndexName(String);

impl DayIndexName {
    /// Returns the name of the index of a day whose blocks are `blocks`; `None` if the day has too few that are compacted.
    pub fn of(blocks: &[Arc<BlockEntry>]) -> Option<Self> {
        let (mut date, mut count, mut hash) = (0, 0, Xxh3::new());
        for block in blocks.iter().filter(|block| is_indexed(block)) {
            (date, count) = (block.date, count + 1);
            hash.update(block.path.as_bytes());
            hash.update(&block.origin.deletes.to_le_bytes());
        }
        (count >= BLOCKS_MIN).then(|| Self(format!("{}-{:032x}", date_text(date), hash.digest128())))
    }
}

/// Returns true if a day's index is about the block, too.
pub fn is_indexed(block: &BlockEntry) -> bool {
    block.origin.level > 0
}

/// The day indexes of a tenant.
#[derive(Clone, Copy, Debug)]
pub struct DayIndexes<'a> {
    catalog: &'a Catalog,
    tenant: &'a TenantId,
}

impl<'a> DayIndexes<'a> {
    /// The day indexes of `tenant`.
    pub fn new(catalog: &'a Catalog, tenant: &'a TenantId) -> Self {
        Self { catalog, tenant }
    }

    /// Reads an index, if it is there.
    ///
    /// # Errors
    /// Fails if the store does. A damaged index counts as none.
    pub async fn read(&self, name: &DayIndexName) -> Result<Option<StreamIndex>> {
        let at = self.place(name);
        let read = read_if_there(self.catalog.store(), &at).await;
        let read = read.map_err(|e| self.failed("read a day index", e))?;
        Ok(read.and_then(|object| {
            let index = open(object);
            if index.is_none() {
                tracing::warn!(%at, "a day index is damaged; the blocks of the day are read instead");
            }
            index
        }))
    }

    /// Writes the index of a day's blocks. The day gets none if it has very many streams.
    ///
    /// # Errors
    /// Fails if the store does, or if a block is damaged.
    pub async fn write(&self, name: &DayIndexName, blocks: &[Arc<BlockEntry>]) -> Result<()> {
        let mut streams: BTreeMap<(Labels, StreamId), BuiltStream> = BTreeMap::new();
        for block in blocks.iter().filter(|block| is_indexed(block)) {
            let end =
                self.catalog.read_end(self.tenant, &block.path, block.size(), block.summary.tail_offset);
            let unreadable = |e: block::Error| {
                let (tenant, path) = (self.tenant.clone(), block.path.clone());
                Error::Unreadable { tenant, path, reason: e.to_string() }
            };
            let meta = end.await?.map_err(unreadable)?;
            let add = move || add_streams(&mut streams, meta.streams()).map(|()| streams);
            let added = skald_runtime::blocking(add).await;
            streams = added.map_err(|e| self.failed("make a day index", e.into()))?.map_err(unreadable)?;
            if streams.len() > STREAMS_MAX {
                return Ok(());
            }
        }
        let mut index = StreamIndexBuilder::default();
        let built =
            streams.into_values().try_for_each(|stream| index.add(stream)).and_then(|()| index.finish(0));
        let Some((section, _)) = built.ok().filter(|(_, totals)| totals.rows <= ROWS_MAX) else {
            return Ok(());
        };
        let crc = Bytes::copy_from_slice(&crc32fast::hash(&section).to_le_bytes());
        let payload: PutPayload = [crc, section.into()].into_iter().collect();
        let written = self.catalog.store().put(&self.place(name), payload).await;
        written.map(drop).map_err(|e| self.failed("write a day index", e))
    }

    /// Returns the names of all indexes.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn names(&self) -> Result<Vec<DayIndexName>> {
        let listing = self.catalog.store().list(Some(&self.folder())).try_collect::<Vec<_>>().await;
        let objects = listing.map_err(|e| self.failed("list day indexes", e))?;
        Ok(objects
            .iter()
            .filter_map(|o| o.location.filename())
            .filter(|name| {
                name.rsplit_once('-').is_some_and(|(date, hash)| date.len() == 10 && hash.len() == 32)
            })
            .map(|name| DayIndexName(name.to_owned()))
            .collect())
    }

    /// Removes an index.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn remove(&self, name: &DayIndexName) -> Result<()> {
        let removed = delete_if_there(self.catalog.store(), &self.place(name)).await;
        removed.map_err(|e| self.failed("remove a day index", e))
    }

    fn failed(&self, what: &'static str, source: object_store::Error) -> Error {
        Error::Store { what, tenant: self.tenant.clone(), source: Arc::new(source) }
    }

    fn folder(&self) -> Path {
        Path::from(FOLDER).join(self.tenant.as_str())
    }

    fn place(&self, name: &DayIndexName) -> Path {
        self.folder().join(name.0.as_str())
    }
}

/// Opens an index: a checksum and the stream index of a block without rows.
fn open(mut object: Bytes) -> Option<StreamIndex> {
    let crc = (object.len() > 4).then(|| object.get_u32_le())?;
    (crc32fast::hash(&object) == crc).then(|| StreamIndex::open(object).ok())?
}

/// Adds the streams of a block to those of other blocks of the day.
fn add_streams(
    all: &mut BTreeMap<(Labels, StreamId), BuiltStream>,
    index: &StreamIndex,
) -> crate::block::Result<()> {
    for ordinal in 0..index.len() as u32 {
        let s = index.get(ordinal)?;
        let rows = s.rows.end - s.rows.start;
        match all.entry((s.labels.clone(), s.id)) {
            Entry::Occupied(known) => {
                let known = known.into_mut();
                (known.min_ts, known.max_ts) = (known.min_ts.min(s.min_ts), known.max_ts.max(s.max_ts));
                known.rows = known.rows.saturating_add(rows);
                known.bytes += s.bytes;
                known.digest.merge(&s.digest);
            }
            Entry::Vacant(new) => {
                let (min_ts, max_ts, bytes, digest) = (s.min_ts, s.max_ts, s.bytes, s.digest);
                new.insert(BuiltStream { labels: s.labels, id: s.id, rows, min_ts, max_ts, bytes, digest });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use prometheus::Registry;
    use skald_model::time::DAY;
    use skald_model::{LabelsRef, Selector, TimeRange};

    use super::*;
    use crate::block::{BlockOptions, BlockWriter};
    use crate::table::{BlockOrigin, CatalogConfig, FlushCommit, NewBlock, block_path};

    const DATE: i32 = 20_000;

    /// Writes a compacted block that has a row of each of `apps`.
    async fn add_block(catalog: &Catalog, tenant: &TenantId, number: i64, apps: &[&str]) {
        let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
        for app in apps {
            let labels = Labels::from_pairs([("app", *app)]);
            writer.begin_stream(&labels, StreamId::of(tenant, labels.as_ref())).unwrap();
            writer.row(i64::from(DATE) * DAY + number, b"line", LabelsRef::EMPTY).unwrap();
        }
        let finished = writer.finish().unwrap();
        let path = block_path(DATE, &format!("c-{number}"));
        catalog.put_block(tenant, &path, finished.output.into()).await.unwrap();
        let origin = BlockOrigin { level: 1, ..BlockOrigin::default() };
        let new = NewBlock { path, date: DATE, summary: finished.summary, origin, stream_ids: None };
        let commit = FlushCommit { blocks: vec![new], app_id: "i".into(), app_version: number };
        catalog.commit_flush(tenant, &commit).await.unwrap();
    }

    #[tokio::test]
    async fn an_index_has_the_streams_of_all_blocks_of_a_day() {
        let store = Arc::new(InMemory::new());
        let catalog = Catalog::new(&CatalogConfig::default(), store.clone(), "", &Registry::new()).unwrap();
        let tenant = TenantId::new("t").unwrap();
        let indexes = DayIndexes::new(&catalog, &tenant);
        add_block(&catalog, &tenant, 1, &["a", "b"]).await;
        add_block(&catalog, &tenant, 2, &["b"]).await;
        let few = catalog.snapshot(&tenant).await.unwrap();
        assert_eq!(DayIndexName::of(few.of_day(DATE)), None, "two blocks are opened as quickly");
        add_block(&catalog, &tenant, 3, &["b", "c"]).await;
        let snapshot = catalog.snapshot(&tenant).await.unwrap();
        let blocks = snapshot.of_day(DATE);
        let name = DayIndexName::of(blocks).unwrap();
        assert!(indexes.read(&name).await.unwrap().is_none());
        indexes.write(&name, blocks).await.unwrap();
        assert_eq!(indexes.names().await.unwrap(), std::slice::from_ref(&name));
        let index = indexes.read(&name).await.unwrap().unwrap();
        let streams = index.select(&Selector::default(), TimeRange::ALL).unwrap().into_iter();
        let streams = streams.map(|n| index.get(n).unwrap()).map(|s| (s.labels.to_string(), s.rows.len()));
        let expected = [(r#"{app="a"}"#, 1), (r#"{app="b"}"#, 3), (r#"{app="c"}"#, 1)];
        assert_eq!(streams.collect::<Vec<_>>(), expected.map(|(labels, rows)| (labels.to_owned(), rows)));
        store.put(&indexes.place(&name), "damaged".into()).await.unwrap();
        assert!(indexes.read(&name).await.unwrap().is_none());
        indexes.remove(&name).await.unwrap();
        assert!(indexes.names().await.unwrap().is_empty());
    }
}
