//! Refuses an upgrade that skips a release, and a rollback that goes too far.
//!
//! A *format level* numbers a set of stored and wire formats. One release learns to read a level, and only the
//! next one writes it, so adjacent releases understand each other. Servers record their levels as empty objects
//! in the store, and every process checks those before it touches a table or joins a cluster.
//! `docs/compatibility.md` states the policy.

use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};
use skald_storage::store::delete_if_exists;

/// The levels of this release. `writes` must not exceed the `reads` of the previous release.
pub(crate) const RELEASE: Levels = Levels { reads: 1, writes: 1 };

const DIRECTORY: &str = "_skald/formats";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The format levels of a release.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Levels {
    /// The highest level that it reads. It also reads all lower ones.
    reads: u32,
    writes: u32,
}

/// Why a release must not use a store.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Incompatible {
    #[error(
        "a newer release has written format level {written} to this store, and this one reads up to level {reads}; \
         roll back by one release only, or restore a backup (docs/upgrade.md)"
    )]
    TooOld { written: u32, reads: u32 },
    #[error(
        "this release writes format level {writes}, but the release that uses this store reads up to level {readable}; \
         upgrade one release at a time (docs/upgrade.md)"
    )]
    TooNew { writes: u32, readable: u32 },
}

/// The levels that are recorded in a store.
#[derive(Debug, Default)]
pub(crate) struct Recorded {
    reads: Vec<u32>,
    writes: Vec<u32>,
}

impl Recorded {
    pub(crate) async fn load(store: &dyn ObjectStore) -> object_store::Result<Self> {
        let mut recorded = Self::default();
        // Unlike a streamed listing, this request is retried.
        let markers = store.list_with_delimiter(Some(&Path::from(DIRECTORY))).await?;
        for marker in markers.objects {
            match marker.location.filename().and_then(|name| name.split_once('-')) {
                Some(("reads", level)) => recorded.reads.extend(level.parse::<u32>()),
                Some(("writes", level)) => recorded.writes.extend(level.parse::<u32>()),
                _ => {}
            }
        }
        Ok(recorded)
    }

    /// Checks that `release` can read the store, and that the release before it can read what it writes.
    pub(crate) fn check(&self, release: Levels) -> Result<(), Incompatible> {
        let Levels { reads, writes } = release;
        if let Some(&written) = self.writes.iter().max()
            && written > reads
        {
            return Err(Incompatible::TooOld { written, reads });
        }
        if let Some(&readable) = self.reads.iter().max()
            && writes > readable
        {
            return Err(Incompatible::TooNew { writes, readable });
        }
        Ok(())
    }

    /// Records that `release` uses the store. Makes no request if nothing changes.
    pub(crate) async fn update(&self, store: &dyn ObjectStore, release: Levels) -> object_store::Result<()> {
        if !self.reads.contains(&release.reads) {
            store.put(&marker("reads", release.reads), PutPayload::new()).await?;
        }
        if !self.writes.contains(&release.writes) {
            store.put(&marker("writes", release.writes), PutPayload::new()).await?;
        }

        // After a rollback, higher levels are no longer readable. What was written stays written.
        for level in self.reads.iter().filter(|level| **level > release.reads) {
            delete_if_exists(store, &marker("reads", *level)).await?;
        }
        Ok(())
    }

    /// Repeats a failed [`Self::update`] until it succeeds.
    pub(crate) async fn retry_update(self, store: Arc<dyn ObjectStore>, release: Levels) {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if self.update(&store, release).await.is_ok() {
                return;
            }
        }
    }
}

fn marker(kind: &str, level: u32) -> Path {
    Path::from(format!("{DIRECTORY}/{kind}-{level}"))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use skald_storage::store::fault::{Fault, FaultConfig, FaultStore, Request};

    use super::*;

    const FIRST: Levels = Levels { reads: 1, writes: 1 };
    const SECOND: Levels = Levels { reads: 2, writes: 1 };
    const THIRD: Levels = Levels { reads: 2, writes: 2 };

    async fn start_in_turn(releases: &[Levels]) -> Result<(), Incompatible> {
        let store = InMemory::new();
        for release in releases {
            let recorded = Recorded::load(&store).await.unwrap();
            recorded.check(*release)?;
            recorded.update(&store, *release).await.unwrap();
        }
        Ok(())
    }

    #[tokio::test]
    async fn allows_steps_of_one_release() {
        assert_eq!(start_in_turn(&[FIRST, SECOND, FIRST, SECOND, THIRD, SECOND, THIRD]).await, Ok(()));
        assert_eq!(start_in_turn(&[THIRD, SECOND]).await, Ok(()));
    }

    #[tokio::test]
    async fn refuses_skipped_release() {
        let refusal = Err(Incompatible::TooNew { writes: 2, readable: 1 });
        assert_eq!(start_in_turn(&[FIRST, THIRD]).await, refusal);
        assert_eq!(start_in_turn(&[FIRST, SECOND, FIRST, THIRD]).await, refusal);
    }

    #[tokio::test(start_paused = true)]
    async fn records_levels_once_store_accepts_writes() {
        let store = Arc::new(FaultStore::new(InMemory::new(), FaultConfig::default()));
        store.handle().arm(Request::Put, "writes-2", Fault::Error);
        Recorded::default().retry_update(store.clone(), THIRD).await;

        assert_eq!(store.handle().counts().error, 1);
        assert_eq!(Recorded::load(&*store).await.unwrap().writes, [2]);
    }

    #[tokio::test]
    async fn refuses_second_rollback() {
        let refusal = Err(Incompatible::TooOld { written: 2, reads: 1 });
        assert_eq!(start_in_turn(&[FIRST, SECOND, THIRD, SECOND, FIRST]).await, refusal);
    }
}
