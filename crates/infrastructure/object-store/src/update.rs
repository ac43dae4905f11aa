//! Replaces a small object only if nobody else has changed it since it was read.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, Result, UpdateVersion};
use tokio::sync::Mutex;

use crate::objects::read_if_exists;

/// Orders this process's updates in stores that cannot replace an object conditionally.
static UPDATES: Mutex<()> = Mutex::const_new(());

/// An object as it was read.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The content.
    pub bytes: Bytes,
    version: UpdateVersion,
}

/// Reads an object for [`put_if_unchanged`], or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the object store fails.
pub async fn read_for_update(store: &dyn ObjectStore, path: &Path) -> Result<Option<Observed>> {
    let response = match store.get(path).await {
        Err(Error::NotFound { .. }) => return Ok(None),
        response => response?,
    };
    let version =
        UpdateVersion { e_tag: response.meta.e_tag.clone(), version: response.meta.version.clone() };
    Ok(Some(Observed { bytes: response.bytes().await?, version }))
}

/// Writes an object if it is still as `previous`, where `None` means absent. Returns `false` if it is not.
///
/// A local directory has no conditional replacement. There, only the writers of this process exclude each other.
///
/// # Errors
/// Fails if the object store fails. The object may have been written nevertheless.
pub async fn put_if_unchanged(
    store: &dyn ObjectStore,
    path: &Path,
    bytes: Bytes,
    previous: Option<&Observed>,
) -> Result<bool> {
    let mode = previous.map_or(PutMode::Create, |previous| PutMode::Update(previous.version.clone()));
    match store.put_opts(path, bytes.clone().into(), mode.into()).await {
        Ok(_) => return Ok(true),
        Err(Error::AlreadyExists { .. } | Error::Precondition { .. } | Error::NotFound { .. }) => {
            return Ok(false);
        }
        Err(Error::NotImplemented { .. }) => {}
        Err(error) => return Err(error),
    }

    let _guard = UPDATES.lock().await;
    if read_if_exists(store, path).await?.as_ref() != previous.map(|previous| &previous.bytes) {
        return Ok(false);
    }
    store.put(path, bytes.into()).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use object_store::local::LocalFileSystem;
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn second_of_two_writers_loses() {
        let directory = tempfile::tempdir().unwrap();
        let local = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
        for store in [&InMemory::new() as &dyn ObjectStore, &local] {
            let path = Path::from("a");
            assert!(put_if_unchanged(store, &path, "1".into(), None).await.unwrap());
            assert!(!put_if_unchanged(store, &path, "2".into(), None).await.unwrap());

            let seen = read_for_update(store, &path).await.unwrap();
            assert!(put_if_unchanged(store, &path, "3".into(), seen.as_ref()).await.unwrap());
            assert!(!put_if_unchanged(store, &path, "4".into(), seen.as_ref()).await.unwrap());
            assert_eq!(read_if_exists(store, &path).await.unwrap().unwrap(), "3");
        }
    }
}
