//! The object in the store from which all members of a cluster derive its [`ClusterId`].
//!
//! The first member creates it. Backups omit it, so a cluster on a restored store is a new one.

use std::sync::Arc;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, PutMode, Result};
use skald_cluster::ClusterId;
use skald_storage::layout::Content;
use skald_storage::store::read_if_exists;

const PATH: &str = Content::ClusterId.path();
/// A write can succeed although it reports an error, so each attempt begins with a read.
const CREATE_ATTEMPTS: usize = 3;

/// The identity of this process's cluster, and the store that it comes from.
pub(super) struct StoredIdentity {
    store: Arc<dyn ObjectStore>,
    /// `None` if the object did not exist and could not be created.
    content: Option<Bytes>,
}

impl StoredIdentity {
    /// Reads the object, or creates it. A member with read-only credentials may have to run without an ID.
    pub(super) async fn load(store: Arc<dyn ObjectStore>) -> Result<Self> {
        let mut content = read_if_exists(&store, &Path::from(PATH)).await?;
        for _ in 0..CREATE_ATTEMPTS {
            if content.is_some() {
                break;
            }
            create(&*store, format!("{:016x}\n", skald_runtime::random()).into()).await;
            content = read_if_exists(&store, &Path::from(PATH)).await?;
        }

        if content.is_none() {
            tracing::warn!(
                "failed to create {PATH} in the store; this member cannot tell other clusters from its own"
            );
        }
        Ok(Self { store, content })
    }

    pub(super) fn id(&self) -> Option<ClusterId> {
        self.content.as_deref().map(ClusterId::from_content)
    }

    /// Reads the object again, and restores it if it was deleted. The next member to start would otherwise found a new
    /// cluster.
    pub(super) async fn verify(&self) -> Result<()> {
        match (read_if_exists(&self.store, &Path::from(PATH)).await?, &self.content) {
            (None, Some(own)) => create(&*self.store, own.clone()).await,
            (Some(stored), Some(own)) if stored != *own => {
                tracing::error!(
                    "{PATH} in the store has changed; restart this member, or it refuses all newer ones"
                );
            }
            _ => {}
        }
        Ok(())
    }
}

async fn create(store: &dyn ObjectStore, content: Bytes) {
    if let Err(error) = store.put_opts(&Path::from(PATH), content.into(), PutMode::Create.into()).await {
        tracing::debug!(%error, "failed to create {PATH}");
    }
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn id_follows_store_and_survives_deletion() {
        let load = async |store: &Arc<InMemory>| StoredIdentity::load(store.clone()).await.unwrap();
        let store = Arc::new(InMemory::new());
        let first = load(&store).await;
        assert_ne!(load(&Arc::new(InMemory::new())).await.id(), first.id());

        store.delete(&Path::from(PATH)).await.unwrap();
        first.verify().await.unwrap();
        assert_eq!(load(&store).await.id(), first.id());
    }
}
