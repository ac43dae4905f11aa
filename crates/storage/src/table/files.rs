//! The data files of a table as the store has them, whether a commit names them or not.

use std::ops::Range;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _};
use skald_model::TenantId;

use super::catalog::Catalog;
use super::error::{Error, Result};
use super::paths::date_of_path;
use crate::block::{self, BlockMeta, FetchedBytes};
use crate::store::delete_if_there;

/// Bytes at the end of a file that are read first to find its footer.
const FOOTER_GUESS: u64 = 64 << 10;

/// The most requests for the footer and the sections that it names.
const FOOTER_ROUNDS: usize = 12;

/// A data file in the folder of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFile {
    /// Path below the tenant's folder, as commits name it.
    pub path: String,
    /// Bytes.
    pub size: u64,
    /// The time of its last change, seconds since the Unix epoch.
    pub modified: i64,
}

impl Catalog {
    /// Lists the files `date=YYYY-MM-DD/*.parquet` in a tenant's folder, sorted by path. Skald need not have written them.
    pub async fn data_files(&self, tenant: &TenantId) -> Result<Vec<DataFile>> {
        let folder = self.folder(tenant);
        let table = self.table(tenant);
        // The folder may be another program's, with millions of files.
        let top = self
            .store
            .list_with_delimiter(Some(&folder))
            .await
            .map_err(|e| table.failed("list the files", e))?;
        if !top.common_prefixes.iter().filter_map(|p| p.filename()).any(|name| name.starts_with("date=")) {
            return Ok(Vec::new());
        }
        let listing = self.store.list(Some(&folder)).try_filter_map(|object| {
            let path = object.location.prefix_match(&folder).map(|parts| {
                let parts: Vec<String> = parts.map(|p| p.as_ref().to_owned()).collect();
                parts.join("/")
            });
            let file = path.filter(|path| date_of_path(path).is_some()).map(|path| DataFile {
                path,
                size: object.size,
                modified: object.last_modified.timestamp(),
            });
            std::future::ready(Ok(file))
        });
        let mut files: Vec<DataFile> =
            listing.try_collect().await.map_err(|e| table.failed("list the files", e))?;
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(files)
    }

    /// Erases the blocks that no longer exist in the store from the disk cache, so that deleted entries do not outlive them.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn purge_disk_cache(&self) -> Result<()> {
        if self.reader().has_pages_on_disk() {
            let mut live = Vec::new();
            for tenant in self.tenants().await? {
                live.extend(
                    self.data_files(&tenant).await?.iter().map(|file| self.location(&tenant, &file.path)),
                );
            }
            self.reader().erase_except(&live).await;
        }
        Ok(())
    }

    /// Lists the objects directly in a subfolder of a tenant's folder.
    pub(super) async fn list_folder(&self, tenant: &TenantId, folder: &str) -> Result<Vec<ObjectMeta>> {
        let listing = self.store.list_with_delimiter(Some(&self.location(tenant, folder))).await;
        Ok(listing.map_err(|e| self.table(tenant).failed("list the files", e))?.objects)
    }

    /// Returns the size of a file in bytes; `None` if it is missing.
    pub(super) async fn file_size(&self, tenant: &TenantId, path: &str) -> Result<Option<u64>> {
        match self.store.head(&self.location(tenant, path)).await {
            Ok(meta) => Ok(Some(meta.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(e) => Err(self.table(tenant).failed("look up a file", e)),
        }
    }

    /// Classifies a failed read of a block up to offset `end`. A missing or truncated file is [`Error::Unreadable`], which
    /// no retry can fix; anything else is [`Error::Store`].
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
            _ => self.table(tenant).failed("read a block", error),
        }
    }

    /// Reads byte ranges of a block, bypassing caches.
    pub(crate) async fn fetch(
        &self,
        tenant: &TenantId,
        path: &str,
        ranges: &[Range<u64>],
    ) -> Result<FetchedBytes> {
        let pieces = match self.store.get_ranges(&self.location(tenant, path), ranges).await {
            Ok(pieces) => pieces,
            Err(e) => {
                let end = ranges.iter().map(|range| range.end).max().unwrap_or(0);
                return Err(self.read_error(tenant, path, end, e).await);
            }
        };
        let mut fetched = FetchedBytes::new();
        for (range, bytes) in ranges.iter().zip(pieces) {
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
        Ok(self.fetch(tenant, path, std::slice::from_ref(&range)).await?.bytes(&range).unwrap_or_default())
    }

    /// Reads the parts of a file of `size` bytes that `parse` requests. Returns its result and the number of bytes read.
    pub(crate) async fn read_footer(
        &self,
        tenant: &TenantId,
        path: &str,
        size: u64,
        parse: impl Fn(&FetchedBytes, u64) -> block::Result<BlockMeta>,
    ) -> Result<(BlockMeta, u64)> {
        let mut pieces = FetchedBytes::new();
        let mut wanted = size.saturating_sub(FOOTER_GUESS)..size;
        for _ in 0..FOOTER_ROUNDS {
            pieces.insert(wanted.start, self.read_range(tenant, path, wanted).await?);
            match parse(&pieces, size) {
                Ok(meta) => return Ok((meta, pieces.len() as u64)),
                Err(block::Error::NotFetched { start, end }) => wanted = start..end,
                Err(e) => return Err(Error::unreadable(tenant, path, e)),
            }
        }
        Err(Error::unreadable(tenant, path, "the footer has invalid offsets"))
    }

    /// Removes a data file for good. The caller knows that no version of the table that anybody needs names it, and that
    /// no commit under way will.
    pub async fn remove_file(&self, tenant: &TenantId, path: &str) -> Result<()> {
        let removed = delete_if_there(&self.store, &self.location(tenant, path)).await;
        removed.map_err(|e| self.table(tenant).failed("remove a file", e))
    }
}
