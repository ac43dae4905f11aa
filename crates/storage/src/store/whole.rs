//! Objects that are there as a whole: written from memory, read into it, or deleted.

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{
    Error, Extensions, ObjectStore, ObjectStoreExt as _, PutMultipartOptions, PutOptions, Result,
};

/// Objects longer than this are uploaded in parts.
const SINGLE_PUT_BYTES_MAX: usize = 32 << 20;
const PART_BYTES: usize = 16 << 20;
/// Parts of one object under way at a time.
const PARTS_MAX: usize = 4;

/// Writes an object, in parts if it is large. It is durable when this returns, and replaces what was there.
///
/// # Errors
/// If the store fails. Then the object is as it was.
pub async fn put_whole(store: &dyn ObjectStore, path: &Path, bytes: &Bytes) -> Result<()> {
    put_whole_with(store, path, bytes, &Extensions::new()).await
}

/// Like [`put_whole`], with `extensions` for the store.
pub(crate) async fn put_whole_with(
    store: &dyn ObjectStore,
    path: &Path,
    bytes: &Bytes,
    extensions: &Extensions,
) -> Result<()> {
    let extensions = extensions.clone();
    if bytes.len() <= SINGLE_PUT_BYTES_MAX {
        return store
            .put_opts(path, bytes.clone().into(), PutOptions { extensions, ..Default::default() })
            .await
            .map(drop);
    }
    let mut upload =
        store.put_multipart_opts(path, PutMultipartOptions { extensions, ..Default::default() }).await?;
    let parts: Vec<_> = (0..bytes.len())
        .step_by(PART_BYTES)
        .map(|at| upload.put_part(bytes.slice(at..bytes.len().min(at + PART_BYTES)).into()))
        .collect();
    let sent =
        futures::stream::iter(parts.into_iter().map(Ok)).try_for_each_concurrent(PARTS_MAX, |part| part);
    let ended = match sent.await {
        Ok(()) => upload.complete().await.map(drop),
        Err(e) => Err(e),
    };
    if ended.is_err()
        && let Err(e) = upload.abort().await
    {
        tracing::debug!(%path, error = %e, "failed to abort an upload");
    }
    ended
}

/// The content of an object, if it is there.
///
/// # Errors
/// If the store fails.
pub async fn read_if_there(store: &dyn ObjectStore, path: &Path) -> Result<Option<Bytes>> {
    let read = async { store.get(path).await?.bytes().await };
    match read.await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes an object; nothing happens if it is not there.
///
/// # Errors
/// If the store fails.
pub async fn delete_if_there(store: &dyn ObjectStore, path: &Path) -> Result<()> {
    match store.delete(path).await {
        Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
