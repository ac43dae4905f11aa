//! Helpers that write, read or delete an entire object.

use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, Error, MultipartUpload, ObjectStore, ObjectStoreExt as _, PutMultipartOptions,
    PutOptions, Result,
};

/// How many objects are deleted at once.
pub const MAX_CONCURRENT_DELETES: usize = 16;

/// Larger objects use a multipart upload.
const MAX_SINGLE_PUT_BYTES: usize = 32 << 20;
const PART_BYTES: usize = 16 << 20;
const MAX_CONCURRENT_PARTS: usize = 4;

/// Durably writes or replaces an object, using a multipart upload above 32 MiB.
///
/// # Errors
/// Fails if the object store fails. The object is never left partially written.
pub async fn put_object(store: &dyn ObjectStore, path: &Path, bytes: &Bytes) -> Result<()> {
    put_object_with(store, path, bytes, PutOptions::default()).await
}

/// Like [`put_object`], but passes the attributes and extensions of `options` to the store.
pub async fn put_object_with(
    store: &dyn ObjectStore,
    path: &Path,
    bytes: &Bytes,
    options: PutOptions,
) -> Result<()> {
    if bytes.len() <= MAX_SINGLE_PUT_BYTES {
        store.put_opts(path, bytes.clone().into(), options).await?;
        return Ok(());
    }

    let PutOptions { attributes, extensions, .. } = options;
    let options = PutMultipartOptions { attributes, extensions, ..Default::default() };
    let mut upload = store.put_multipart_opts(path, options).await?;
    let result = upload_parts(&mut *upload, bytes).await;
    if result.is_err()
        && let Err(e) = upload.abort().await
    {
        tracing::debug!(%path, error = %e, "failed to abort multipart upload");
    }
    result
}

/// Returns the attributes that give a new object a storage `class`, or else the bucket's default.
pub fn class_attributes(class: Option<&'static str>) -> Attributes {
    class.into_iter().map(|class| (Attribute::StorageClass, class)).collect()
}

/// Sends `bytes` in parts, and completes the upload.
async fn upload_parts(upload: &mut dyn MultipartUpload, bytes: &Bytes) -> Result<()> {
    let mut parts = Vec::new();
    for part in bytes.chunks(PART_BYTES) {
        parts.push(Ok(upload.put_part(bytes.slice_ref(part).into())));
    }

    futures::stream::iter(parts).try_for_each_concurrent(MAX_CONCURRENT_PARTS, |part| part).await?;
    upload.complete().await?;
    Ok(())
}

/// Reads an object. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if the object store fails.
pub async fn read_if_exists(store: &dyn ObjectStore, path: &Path) -> Result<Option<Bytes>> {
    let read = async { store.get(path).await?.bytes().await };
    match read.await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes an object. A missing object is not an error.
///
/// # Errors
/// Fails if the object store fails.
pub async fn delete_if_exists(store: &dyn ObjectStore, path: &Path) -> Result<()> {
    match store.delete(path).await {
        Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads `range` of an object, up to the object's end. Returns `None` if it does not exist or ends before `range`.
///
/// # Errors
/// Fails if the object store fails.
pub async fn read_range_if_exists(
    store: &dyn ObjectStore,
    path: &Path,
    range: Range<u64>,
) -> Result<Option<Bytes>> {
    let start = range.start;
    match store.get_range(path, range).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(Error::NotFound { .. }) => Ok(None),
        // The stores have no common error for an unsatisfiable range.
        Err(_) if store.head(path).await.is_ok_and(|object| object.size <= start) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes all objects under `directory`.
///
/// # Errors
/// Fails if the store fails.
pub async fn delete_all(store: &dyn ObjectStore, directory: &Path) -> Result<()> {
    let objects = store.list(Some(directory));
    let deletes = objects.map(|object| async move { delete_if_exists(store, &object?.location).await });
    deletes.buffer_unordered(MAX_CONCURRENT_DELETES).try_collect().await
}
