//! Keeps an older release away from a store that it cannot use.
//!
//! A *format level* numbers a set of stored and wire formats. Before a server writes a new level, it records that level as an
//! empty object in the store. Every process checks those objects before it touches a table or joins a cluster.
//! `docs/compatibility.md` states the policy.

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};
use skald_storage::layout::Content;

/// The level of this release, which also reads all lower ones. Level 4 has protected tables.
pub(crate) const LEVEL: u32 = 4;

const DIRECTORY: &str = Content::FormatLevels.path();
const MARKER_PREFIX: &str = "writes-";

/// A store that this release must not use.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a newer release has written format level {0} to this store, and this one reads up to level {LEVEL}; \
     use that release, or restore an earlier backup (docs/upgrade.md)"
)]
pub(crate) struct TooOld(u32);

/// The highest level that is recorded in a store, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Recorded(Option<u32>);

impl Recorded {
    pub(crate) async fn load(store: &dyn ObjectStore) -> object_store::Result<Self> {
        // Unlike a streamed listing, this request is retried.
        let markers = store.list_with_delimiter(Some(&Path::from(DIRECTORY))).await?;
        let names = markers.objects.iter().filter_map(|marker| marker.location.filename());
        Ok(Self(names.filter_map(|name| name.strip_prefix(MARKER_PREFIX)?.parse().ok()).max()))
    }

    /// Checks that this release can read the store.
    pub(crate) fn check(self) -> Result<(), TooOld> {
        match self.0 {
            Some(written) if written > LEVEL => Err(TooOld(written)),
            _ => Ok(()),
        }
    }

    /// Returns `true` if servers of an older release may still be using the store.
    pub(crate) fn is_behind(self) -> bool {
        self.0.is_some_and(|written| written < LEVEL)
    }

    /// Returns `true` if the store has the level of this release.
    pub(crate) fn is_current(self) -> bool {
        self.0 >= Some(LEVEL)
    }

    /// Records the level of this release, after which older ones refuse to start.
    pub(crate) async fn raise(self, store: &dyn ObjectStore) -> object_store::Result<()> {
        if !self.is_current() {
            store.put(&marker(LEVEL), PutPayload::new()).await?;
        }
        Ok(())
    }
}

fn marker(level: u32) -> Path {
    Path::from(format!("{DIRECTORY}/{MARKER_PREFIX}{level}"))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    async fn store_at(levels: &[u32]) -> (InMemory, Recorded) {
        let store = InMemory::new();
        for level in levels {
            store.put(&marker(*level), PutPayload::new()).await.unwrap();
        }
        let recorded = Recorded::load(&store).await.unwrap();
        (store, recorded)
    }

    #[tokio::test]
    async fn opens_and_raises_every_earlier_level() {
        for levels in [&[][..], &[1], &[1, 3], &[1, LEVEL]] {
            let (store, recorded) = store_at(levels).await;
            assert_eq!(recorded.check(), Ok(()));
            assert_eq!(recorded.is_behind(), levels.last().is_some_and(|level| *level < LEVEL));

            recorded.raise(&store).await.unwrap();
            assert_eq!(Recorded::load(&store).await.unwrap(), Recorded(Some(LEVEL)));
        }
    }

    #[tokio::test]
    async fn refuses_a_later_level() {
        assert_eq!(store_at(&[1, 10]).await.1.check(), Err(TooOld(10)));
    }
}
