//! Lists, reads and deletes a table's data files, whether or not a commit references them.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _};
use skald_model::TenantId;

use super::catalog::Catalog;
use super::error::{Error, Result};
use super::paths::partition_date;
use crate::block::{self, BlockMeta, FetchedBytes};
use crate::day_index::DayIndexes;
use crate::store::delete_if_exists;

/// Bytes fetched from the end of a file in the first attempt to read its footer.
const FOOTER_PREFETCH_BYTES: u64 = 64 << 10;

/// Maximum number of requests for a footer and the sections that it references: an ample dozen, plus one per part
/// of the line indexes.
const MAX_FOOTER_REQUESTS: usize = 12 + block::MAX_INDEX_PARTS;

/// A data file in a table's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFile {
    /// The path relative to the table root, as used in commits.
    pub path: String,
    /// The file size in bytes.
    pub size: u64,
    /// The modification time in Unix seconds.
    pub modified: i64,
}

impl DataFile {
    /// Returns `None` unless `object` is in a partition of the table at `root`.
    pub(super) fn from_object(object: &ObjectMeta, root: &Path) -> Option<Self> {
        let parts: Vec<String> =
            object.location.prefix_match(root)?.map(|part| part.as_ref().to_owned()).collect();
        let path = parts.join("/");
        partition_date(&path)?;
        Some(Self { path, size: object.size, modified: object.last_modified.timestamp() })
    }
}

/// The result of [`Catalog::read_footer`].
pub(crate) struct Footer {
    pub(crate) meta: BlockMeta,
    pub(crate) bytes_read: u64,
}

impl Catalog {
    /// Lists the `date=YYYY-MM-DD/*.parquet` files in a tenant's directory, sorted by path. Includes files
    /// from other writers.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn data_files(&self, tenant: &TenantId) -> Result<Vec<DataFile>> {
        let table = self.table(tenant);
        let listed = self.list_data_files(&self.table_root(tenant)).await;
        listed.map_err(|e| table.store_error("list the files", e))
    }

    async fn list_data_files(&self, root: &Path) -> object_store::Result<Vec<DataFile>> {
        // Check the top level first: another application's directory may contain millions of files.
        let top = self.store.list_with_delimiter(Some(root)).await?;
        if !top.common_prefixes.iter().filter_map(Path::filename).any(|name| name.starts_with("date=")) {
            return Ok(Vec::new());
        }

        let mut files = Vec::new();
        let mut listing = self.store.list(Some(root));
        while let Some(object) = listing.try_next().await? {
            files.extend(DataFile::from_object(&object, root));
        }
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(files)
    }

    /// Evicts blocks that no longer exist in the store from the disk cache, so that deleted entries do not
    /// persist there.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn purge_disk_cache(&self) -> Result<()> {
        if !self.reader().has_pages_on_disk() {
            return Ok(());
        }

        let mut live = Vec::new();
        for tenant in self.tenants().await? {
            let files = self.data_files(&tenant).await?;
            live.extend(files.iter().map(|file| self.location(&tenant, &file.path)));

            let indexes = DayIndexes::new(self, &tenant);
            live.extend(indexes.list(Duration::ZERO).await?.names().map(|name| indexes.path(name)));
        }

        self.reader().erase_except(&live).await;
        Ok(())
    }

    /// Lists a subdirectory of the table root, non-recursively.
    pub(super) async fn list_dir(&self, tenant: &TenantId, dir: &str) -> Result<Vec<ObjectMeta>> {
        let listing = self.store.list_with_delimiter(Some(&self.location(tenant, dir))).await;
        Ok(listing.map_err(|e| self.table(tenant).store_error("list the files", e))?.objects)
    }

    /// Returns the size of a file in bytes; `None` if it is missing.
    pub(crate) async fn file_size(&self, tenant: &TenantId, path: &str) -> Result<Option<u64>> {
        match self.store.head(&self.location(tenant, path)).await {
            Ok(meta) => Ok(Some(meta.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(e) => Err(self.table(tenant).store_error("look up a file", e)),
        }
    }

    /// Classifies a failed read of a block up to offset `end`. A missing or truncated file is
    /// [`Error::Unreadable`], which is not retryable; anything else is [`Error::Store`].
    pub async fn read_error(
        &self,
        tenant: &TenantId,
        path: &str,
        end: u64,
        error: object_store::Error,
    ) -> Error {
        match self.file_size(tenant, path).await {
            Ok(None) => Error::unreadable(tenant, path, "the file is missing"),
            Ok(Some(size)) if size < end => {
                Error::unreadable(tenant, path, format!("the file is truncated to {size} bytes"))
            }
            _ => self.table(tenant).store_error("read a block", error),
        }
    }

    /// Reads byte ranges of a block, bypassing caches.
    pub(crate) async fn fetch(
        &self,
        tenant: &TenantId,
        path: &str,
        ranges: &[Range<u64>],
    ) -> Result<FetchedBytes> {
        let buffers = match self.store.get_ranges(&self.location(tenant, path), ranges).await {
            Ok(buffers) => buffers,
            Err(e) => {
                let end = ranges.iter().map(|range| range.end).max().unwrap_or(0);
                return Err(self.read_error(tenant, path, end, e).await);
            }
        };

        let mut fetched = FetchedBytes::new();
        for (range, bytes) in ranges.iter().zip(buffers) {
            if range.start + (bytes.len() as u64) < range.end {
                return Err(Error::unreadable(tenant, path, "the file is truncated"));
            }
            fetched.insert(range.start, bytes);
        }
        Ok(fetched)
    }

    /// Reads one byte range of a block, bypassing caches.
    ///
    /// # Errors
    /// As classified by [`Catalog::read_error`].
    pub async fn read_range(&self, tenant: &TenantId, path: &str, range: Range<u64>) -> Result<Bytes> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let fetched = self.fetch(tenant, path, std::slice::from_ref(&range)).await?;
        Ok(fetched.get_bytes(&range).unwrap_or_default())
    }

    /// Parses the footer of a file of `size` bytes, fetching the byte ranges that `parse` requests.
    pub(crate) async fn read_footer(
        &self,
        tenant: &TenantId,
        path: &str,
        size: u64,
        parse: impl Fn(&FetchedBytes, u64) -> block::Result<BlockMeta>,
    ) -> Result<Footer> {
        let mut fetched = FetchedBytes::new();
        let mut range = size.saturating_sub(FOOTER_PREFETCH_BYTES)..size;
        for _ in 0..MAX_FOOTER_REQUESTS {
            fetched.insert(range.start, self.read_range(tenant, path, range).await?);
            match parse(&fetched, size) {
                Ok(meta) => return Ok(Footer { meta, bytes_read: fetched.len() as u64 }),
                Err(block::Error::NotFetched { start, end }) => range = start..end,
                Err(e) => return Err(Error::unreadable(tenant, path, e)),
            }
        }
        Err(Error::unreadable(tenant, path, "the footer has invalid offsets"))
    }

    /// Permanently deletes a file. The caller must ensure that no retained table version and no in-flight
    /// commit references it.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn remove_file(&self, tenant: &TenantId, path: &str) -> Result<()> {
        let removed = delete_if_exists(&self.store, &self.location(tenant, path)).await;
        removed.map_err(|e| self.table(tenant).store_error("remove a file", e))
    }
}
