//! Streaming block uploads, using multipart uploads for large blocks.

use bytes::{Bytes, BytesMut};
use object_store::path::Path;
use object_store::{MultipartUpload, PutMultipartOptions, PutOptions};
use skald_model::TenantId;

use super::catalog::Catalog;
use super::entry::NewBlock;
use super::error::Result;
use crate::store::{class_attributes, delete_if_exists, use_reserve};

/// Cold storage classes bill a smaller object as if it had this size.
const MIN_BILLED_BYTES: usize = 128 << 10;

/// An in-progress block upload. The object is not visible in the store until [`BlockUpload::finish`] returns.
#[derive(Debug)]
pub struct BlockUpload<'a> {
    catalog: &'a Catalog,
    tenant: TenantId,
    /// What [`Self::finish`] returns.
    path: String,
    location: Path,
    part_bytes: usize,
    storage_class: Option<&'static str>,
    buffer: BytesMut,
    /// Set once the block is too large for a single put.
    multipart: Option<Box<dyn MultipartUpload>>,
}

/// Where the buffered bytes are in the block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// More bytes are known to follow.
    Middle,
    /// The buffered bytes may be the last ones, so the final part is left for [`BlockUpload::finish`].
    MaybeEnd,
}

impl Catalog {
    /// Starts a streaming upload to `path`, which must come from [`block_path`](super::block_path) and be
    /// unique to this writer. A block of up to `2 * part_bytes` is uploaded with a single put, and a larger
    /// one in parts of `part_bytes`.
    ///
    /// A store on a local disk keeps some space in reserve, and this upload may use it. Compaction and
    /// deletion must write new blocks before they can free the old ones, so they could otherwise never free
    /// space on a full disk.
    pub fn start_block_upload(&self, tenant: &TenantId, path: &str, part_bytes: usize) -> BlockUpload<'_> {
        BlockUpload {
            path: path.to_owned(),
            ..self.start_upload(tenant, self.location(tenant, path), part_bytes)
        }
    }

    /// Like [`Self::start_block_upload`], for any object of the store.
    pub(crate) fn start_upload(
        &self,
        tenant: &TenantId,
        location: Path,
        part_bytes: usize,
    ) -> BlockUpload<'_> {
        BlockUpload {
            catalog: self,
            tenant: tenant.clone(),
            path: location.to_string(),
            location,
            part_bytes: part_bytes.max(1),
            storage_class: None,
            buffer: BytesMut::new(),
            multipart: None,
        }
    }

    /// Deletes the files of blocks that will never be committed, because their commit was not attempted or
    /// definitely failed. Best effort: vacuum deletes any files that remain.
    pub async fn discard(&self, tenant: &TenantId, blocks: &[NewBlock]) {
        for block in blocks {
            let location = self.location(tenant, &block.path);
            if let Err(error) = delete_if_exists(&self.store, &location).await {
                tracing::debug!(
                    %tenant,
                    path = block.path,
                    %error,
                    "failed to delete uncommitted block, leaving it for vacuum"
                );
            }
        }
    }
}

impl BlockUpload<'_> {
    /// Says, before the first byte is written, whether the block is *lasting*: no merge is expected to replace it. Such a block
    /// gets the catalog's storage class, unless it is tiny.
    pub(crate) fn set_lasting(&mut self, is_lasting: bool) {
        self.storage_class = if is_lasting { self.catalog.config.storage_class } else { None };
    }

    /// Appends bytes to the block.
    ///
    /// # Errors
    /// Fails, and aborts the upload, if the store fails.
    pub async fn write(&mut self, bytes: Vec<u8>) -> Result<()> {
        let outcome = self.append(Bytes::from(bytes).into()).await;
        self.abort_on_error(outcome).await
    }

    async fn append(&mut self, mut bytes: BytesMut) -> object_store::Result<()> {
        let fits_single_put =
            self.multipart.is_none() && self.buffer.len() + bytes.len() <= 2 * self.part_bytes;
        if !self.buffer.is_empty() && !fits_single_put {
            // Copy only the bytes that complete the current part; the remainder may be large.
            let missing = self.buffer.len().next_multiple_of(self.part_bytes) - self.buffer.len();
            self.buffer.extend_from_slice(&bytes.split_to(missing.min(bytes.len())));
            let position = if bytes.is_empty() { Position::MaybeEnd } else { Position::Middle };
            self.upload_full_parts(position).await?;
        }

        if self.buffer.is_empty() {
            // Avoids a copy in the common case of a small block with a single write.
            self.buffer = bytes;
        } else {
            self.buffer.extend_from_slice(&bytes);
        }
        self.upload_full_parts(Position::MaybeEnd).await
    }

    /// Completes the upload and returns the block's path. The file is durable on return.
    ///
    /// # Errors
    /// Fails, and aborts the upload, if the store fails.
    pub async fn finish(mut self) -> Result<String> {
        let rest = self.buffer.split().freeze();
        let Some(upload) = &mut self.multipart else {
            let class = if rest.len() >= MIN_BILLED_BYTES { self.storage_class } else { None };
            let attributes = class_attributes(class);
            let options = PutOptions { attributes, extensions: use_reserve(), ..Default::default() };
            self.catalog.upload_block(&self.tenant, &self.location, rest, &options).await?;
            return Ok(self.path);
        };

        let outcome = complete(&mut **upload, rest).await;
        self.abort_on_error(outcome).await?;
        Ok(self.path)
    }

    /// Uploads the full parts in the buffer.
    async fn upload_full_parts(&mut self, position: Position) -> object_store::Result<()> {
        let may_be_last = position == Position::MaybeEnd;
        if self.multipart.is_none() {
            if may_be_last && self.buffer.len() <= 2 * self.part_bytes {
                return Ok(());
            }

            let attributes = class_attributes(self.storage_class);
            let options = PutMultipartOptions { attributes, extensions: use_reserve(), ..Default::default() };
            self.multipart = Some(self.catalog.store.put_multipart_opts(&self.location, options).await?);
        }

        let Some(upload) = &mut self.multipart else { return Ok(()) };
        while self.buffer.len() > self.part_bytes || (!may_be_last && self.buffer.len() == self.part_bytes) {
            let part = self.buffer.split_to(self.part_bytes).freeze();
            upload.put_part(part.into()).await?;
        }
        Ok(())
    }

    /// Aborts the upload if `outcome` is an error.
    async fn abort_on_error(&mut self, outcome: object_store::Result<()>) -> Result<()> {
        let Err(e) = outcome else { return Ok(()) };
        self.abort().await;
        Err(self.catalog.table(&self.tenant).store_error("upload a block", e))
    }

    /// Discards the parts uploaded so far.
    pub(crate) async fn abort(&mut self) {
        if let Some(mut upload) = self.multipart.take()
            && let Err(error) = upload.abort().await
        {
            tracing::debug!(tenant = %self.tenant, path = self.path, %error, "failed to abort an upload");
        }
    }
}

async fn complete(upload: &mut dyn MultipartUpload, last_part: Bytes) -> object_store::Result<()> {
    if !last_part.is_empty() {
        upload.put_part(last_part.into()).await?;
    }
    upload.complete().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;
    use prometheus::Registry;
    use proptest::prelude::*;

    use super::*;
    use crate::table::CatalogConfig;

    #[tokio::test]
    async fn only_lasting_blocks_of_billed_size_get_the_class() {
        let config = CatalogConfig { storage_class: Some("COLD"), ..CatalogConfig::default() };
        let catalog = Catalog::new(&config, Arc::new(InMemory::new()), "", &Registry::new()).unwrap();
        let tenant = TenantId::new("t").unwrap();
        let multipart = 3 * MIN_BILLED_BYTES;

        for (is_lasting, bytes, class) in [
            (true, MIN_BILLED_BYTES - 1, None),
            (true, MIN_BILLED_BYTES, Some("COLD")),
            (true, multipart, Some("COLD")),
            (false, MIN_BILLED_BYTES, None),
            (false, multipart, None),
        ] {
            let mut upload = catalog.start_block_upload(&tenant, "date=2026-01-01/x", MIN_BILLED_BYTES);
            upload.set_lasting(is_lasting);
            upload.write(vec![0; bytes]).await.unwrap();
            let path = upload.finish().await.unwrap();

            let object = catalog.store.get(&catalog.location(&tenant, &path)).await.unwrap();
            assert_eq!(object.attributes, class_attributes(class), "{is_lasting}, {bytes} bytes");
        }
    }

    proptest! {
        #[test]
        fn uploaded_file_equals_concatenated_writes(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 0..12),
            part_bytes in 1usize..9,
        ) {
            let store = Arc::new(InMemory::new());
            let catalog =
                Catalog::new(&CatalogConfig::default(), store.clone(), "", &Registry::new()).unwrap();
            let tenant = TenantId::new("t").unwrap();
            let file = futures::executor::block_on(async {
                let mut upload = catalog.start_block_upload(&tenant, "date=2026-01-01/x", part_bytes);
                for chunk in &chunks {
                    upload.write(chunk.clone()).await.unwrap();
                }
                let path = upload.finish().await.unwrap();
                store.get(&catalog.location(&tenant, &path)).await.unwrap().bytes().await.unwrap()
            });
            prop_assert_eq!(&file[..], &chunks.concat()[..]);
        }
    }
}
