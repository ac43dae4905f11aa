//! Day index: the merged stream index of one completed day, stored as one small object.
//!
//! The blocks of a day mostly contain the same streams, and a series query over a month would have to open
//! all of them. To avoid that, the compactor writes `_skald/days/<tenant>/<date>-<hash of the blocks>`. It
//! covers compacted blocks only. Rewriting or removing one of them changes the hash, so queries fall back to
//! the blocks until a new index is written.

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
use crate::store::{delete_if_exists, read_if_exists};
use crate::table::{BlockEntry, Catalog, Error, Result, format_date};

/// Path prefix of the indexes. It is not a valid tenant ID.
const DIRECTORY: &str = "_skald/days";
/// With fewer blocks, opening them directly is just as fast.
const MIN_BLOCKS: usize = 3;
/// Days with more streams are not indexed, to bound memory usage.
const MAX_STREAMS: usize = 100_000;

/// Days with more rows are not indexed, because a stream index uses 32-bit row numbers.
const MAX_ROWS: u64 = u32::MAX as u64;

/// The object name of a day index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DayIndexName(String);

impl DayIndexName {
    /// Derives the name from a day's `blocks`. Returns `None` if fewer than three of them are compacted.
    pub fn for_blocks(blocks: &[Arc<BlockEntry>]) -> Option<Self> {
        let mut date = 0;
        let mut count = 0;
        let mut hash = Xxh3::new();
        for block in blocks.iter().filter(|block| is_indexed(block)) {
            date = block.date;
            count += 1;
            hash.update(block.path.as_bytes());
            // The delete generation tells which delete requests have been applied to the block.
            hash.update(&block.origin.delete_generation.to_le_bytes());
        }
        (count >= MIN_BLOCKS).then(|| Self(format!("{}-{:032x}", format_date(date), hash.digest128())))
    }
}

/// Returns `true` if the day index covers `block`, i.e. if the block is compacted.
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
    /// Creates a handle to the day indexes of `tenant`.
    pub fn new(catalog: &'a Catalog, tenant: &'a TenantId) -> Self {
        Self { catalog, tenant }
    }

    /// Reads an index. Returns `None` if it is missing or corrupt.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn read(&self, name: &DayIndexName) -> Result<Option<StreamIndex>> {
        let path = self.path(name);
        let result = read_if_exists(self.catalog.store(), &path).await;
        let result = result.map_err(|e| self.store_error("read day index", e))?;
        Ok(result.and_then(|object| {
            let index = decode(object);
            if index.is_none() {
                tracing::warn!(%path, "corrupt day index, falling back to blocks");
            }
            index
        }))
    }

    /// Builds and writes a day's index. Writes nothing above 100,000 streams or `u32::MAX` rows.
    ///
    /// # Errors
    /// Fails if the object store fails or a block is corrupt.
    pub async fn write(&self, name: &DayIndexName, blocks: &[Arc<BlockEntry>]) -> Result<()> {
        let mut streams: BTreeMap<(Labels, StreamId), BuiltStream> = BTreeMap::new();
        for block in blocks.iter().filter(|block| is_indexed(block)) {
            // The block's stream index and footer lie between this offset and the end of the file.
            let from = block.summary.tail_offset;
            let footer = self.catalog.read_block_meta(self.tenant, &block.path, block.size(), from);
            let unreadable = |e: block::Error| {
                let (tenant, path) = (self.tenant.clone(), block.path.clone());
                Error::Unreadable { tenant, path, reason: e.to_string() }
            };
            let meta = footer.await?.map_err(unreadable)?;
            let add = move || add_streams(&mut streams, meta.streams()).map(|()| streams);
            let result = skald_runtime::blocking(add).await;
            streams =
                result.map_err(|e| self.store_error("build day index", e.into()))?.map_err(unreadable)?;
            if streams.len() > MAX_STREAMS {
                return Ok(());
            }
        }
        let mut index = StreamIndexBuilder::default();
        // The argument of `finish` is the total size of the structured metadata, which a day index omits.
        let built =
            streams.into_values().try_for_each(|stream| index.add(stream)).and_then(|()| index.finish(0));
        let Some((section, _)) = built.ok().filter(|(_, totals)| totals.rows <= MAX_ROWS) else {
            return Ok(());
        };
        let crc = Bytes::copy_from_slice(&crc32fast::hash(&section).to_le_bytes());
        let payload: PutPayload = [crc, section.into()].into_iter().collect();
        let result = self.catalog.store().put(&self.path(name), payload).await;
        result.map(drop).map_err(|e| self.store_error("write day index", e))
    }

    /// Lists the names of the tenant's indexes.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn list(&self) -> Result<Vec<DayIndexName>> {
        let listing = self.catalog.store().list(Some(&self.directory())).try_collect::<Vec<_>>().await;
        let objects = listing.map_err(|e| self.store_error("list day indexes", e))?;
        Ok(objects
            .iter()
            .filter_map(|o| o.location.filename())
            .filter(|name| {
                // `YYYY-MM-DD`, then 128 bits in hexadecimal.
                name.rsplit_once('-').is_some_and(|(date, hash)| date.len() == 10 && hash.len() == 32)
            })
            .map(|name| DayIndexName(name.to_owned()))
            .collect())
    }

    /// Deletes an index if it exists.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn remove(&self, name: &DayIndexName) -> Result<()> {
        let result = delete_if_exists(self.catalog.store(), &self.path(name)).await;
        result.map_err(|e| self.store_error("delete day index", e))
    }

    fn store_error(&self, action: &'static str, source: object_store::Error) -> Error {
        Error::Store { operation: action, tenant: self.tenant.clone(), source: Arc::new(source) }
    }

    fn directory(&self) -> Path {
        Path::from(DIRECTORY).join(self.tenant.as_str())
    }

    fn path(&self, name: &DayIndexName) -> Path {
        self.directory().join(name.0.as_str())
    }
}

/// Decodes a little-endian CRC-32 followed by a stream index section. Returns `None` if it is corrupt.
fn decode(mut object: Bytes) -> Option<StreamIndex> {
    let crc = (object.len() > 4).then(|| object.get_u32_le())?;
    (crc32fast::hash(&object) == crc).then(|| StreamIndex::open(object).ok())?
}

/// Merges the streams of one block into `streams`.
fn add_streams(
    streams: &mut BTreeMap<(Labels, StreamId), BuiltStream>,
    index: &StreamIndex,
) -> crate::block::Result<()> {
    for ordinal in 0..index.len() as u32 {
        let s = index.get(ordinal)?;
        let rows = s.rows.end - s.rows.start;
        match streams.entry((s.labels.clone(), s.id)) {
            Entry::Occupied(stream) => {
                let stream = stream.into_mut();
                (stream.min_ts, stream.max_ts) = (stream.min_ts.min(s.min_ts), stream.max_ts.max(s.max_ts));
                stream.rows = stream.rows.saturating_add(rows);
                stream.bytes += s.bytes;
                stream.digest.merge(&s.digest);
            }
            Entry::Vacant(entry) => {
                let (min_ts, max_ts, bytes, digest) = (s.min_ts, s.max_ts, s.bytes, s.digest);
                entry.insert(BuiltStream { labels: s.labels, id: s.id, rows, min_ts, max_ts, bytes, digest });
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

    /// Commits a compacted block with one row per app.
    async fn add_block(catalog: &Catalog, tenant: &TenantId, sequence: i64, apps: &[&str]) {
        let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
        for app in apps {
            let labels = Labels::from_pairs([("app", *app)]);
            writer.begin_stream(&labels, StreamId::new(tenant, labels.as_ref())).unwrap();
            writer.add_row(i64::from(DATE) * DAY + sequence, b"line", LabelsRef::EMPTY).unwrap();
        }
        let finished = writer.finish().unwrap();
        let path = block_path(DATE, &format!("c-{sequence}"));
        catalog.put_block(tenant, &path, finished.output.into()).await.unwrap();
        let origin = BlockOrigin { level: 1, ..BlockOrigin::default() };
        let block = NewBlock { path, date: DATE, summary: finished.summary, origin, stream_ids: None };
        let commit = FlushCommit { blocks: vec![block], app_id: "i".into(), app_version: sequence };
        catalog.commit_flush(tenant, &commit).await.unwrap();
    }

    #[tokio::test]
    async fn merges_streams_of_all_blocks() {
        let store = Arc::new(InMemory::new());
        let catalog = Catalog::new(&CatalogConfig::default(), store.clone(), "", &Registry::new()).unwrap();
        let tenant = TenantId::new("t").unwrap();
        let indexes = DayIndexes::new(&catalog, &tenant);
        add_block(&catalog, &tenant, 1, &["a", "b"]).await;
        add_block(&catalog, &tenant, 2, &["b"]).await;
        let two_blocks = catalog.snapshot(&tenant).await.unwrap();
        assert_eq!(DayIndexName::for_blocks(two_blocks.blocks_for_date(DATE)), None, "too few blocks");
        add_block(&catalog, &tenant, 3, &["b", "c"]).await;
        let snapshot = catalog.snapshot(&tenant).await.unwrap();
        let blocks = snapshot.blocks_for_date(DATE);
        let name = DayIndexName::for_blocks(blocks).unwrap();
        assert!(indexes.read(&name).await.unwrap().is_none());
        indexes.write(&name, blocks).await.unwrap();
        assert_eq!(indexes.list().await.unwrap(), std::slice::from_ref(&name));
        let index = indexes.read(&name).await.unwrap().unwrap();
        let streams = index.select(&Selector::default(), TimeRange::ALL).unwrap().into_iter();
        let streams = streams.map(|n| index.get(n).unwrap()).map(|s| (s.labels.to_string(), s.rows.len()));
        let expected = [(r#"{app="a"}"#, 1), (r#"{app="b"}"#, 3), (r#"{app="c"}"#, 1)];
        assert_eq!(streams.collect::<Vec<_>>(), expected.map(|(labels, rows)| (labels.to_owned(), rows)));
        store.put(&indexes.path(&name), "damaged".into()).await.unwrap();
        assert!(indexes.read(&name).await.unwrap().is_none());
        indexes.remove(&name).await.unwrap();
        assert!(indexes.list().await.unwrap().is_empty());
    }
}
