//! Refuses an upgrade that skips a release, and a rollback that goes too far.
//!
//! A *format level* numbers a set of stored and wire formats. One release learns to read a level, and only the
//! next one writes it, so adjacent releases understand each other. Servers record their levels as empty objects
//! in the store, and every process checks those before it touches a table or joins a cluster.
//! `docs/compatibility.md` states the policy.

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};
use skald_storage::layout::Content;
use skald_storage::store::delete_if_exists;

/// The levels of this release. `writes` must not exceed the `reads` of the previous release.
///
/// Levels 1 to 3 have the same formats, and existing stores have markers of all three. The next new format has level 4.
pub(crate) const RELEASE: Levels = Levels { reads: 3, writes: 1 };

const DIRECTORY: &str = Content::FormatLevels.path();

/// The format levels of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Levels {
    /// The highest level that it reads. It also reads all lower ones.
    pub(crate) reads: u32,
    pub(crate) writes: u32,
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
        "this release writes format level {writes}, but a server of this store reads only up to level {readable}; \
         upgrade all servers, one release at a time (docs/upgrade.md)"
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

    /// Returns what a starting member of `release` may record. It does not know yet whether all others read as much.
    pub(crate) fn at_most_known(&self, release: Levels) -> Levels {
        let known = self.reads.iter().max().map_or(release.reads, |known| release.reads.min(*known));
        Levels { reads: known, ..release }
    }

    /// Records the levels that all servers read, and that one writes. Makes no request if nothing changes.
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
}

fn marker(kind: &str, level: u32) -> Path {
    Path::from(format!("{DIRECTORY}/{kind}-{level}"))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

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

    #[tokio::test]
    async fn starting_member_does_not_speak_for_the_others() {
        let store = InMemory::new();
        for release in [FIRST, SECOND] {
            let recorded = Recorded::load(&store).await.unwrap();
            recorded.update(&store, recorded.at_most_known(release)).await.unwrap();
        }
        let refusal = Err(Incompatible::TooNew { writes: 2, readable: 1 });
        assert_eq!(Recorded::load(&store).await.unwrap().check(THIRD), refusal);
    }

    #[tokio::test]
    async fn refuses_second_rollback() {
        let refusal = Err(Incompatible::TooOld { written: 2, reads: 1 });
        assert_eq!(start_in_turn(&[FIRST, SECOND, THIRD, SECOND, FIRST]).await, refusal);
    }
}
