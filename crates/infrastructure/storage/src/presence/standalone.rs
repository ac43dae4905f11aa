//! What standalone processes have left in a store that a cluster now uses.

use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore, Result};
use skald_model::{TimeRange, Timestamp};

use super::{DIRECTORY, STANDALONE_IDENTITY, UNFLUSHED_DIRECTORY, Unflushed, parse_process};
use crate::announcements::announce;
use crate::registry::Registry;
use crate::store::{delete_if_exists, read_if_exists};

/// The WALs for which a heartbeat or a note of a standalone process stands. A cluster lacks their entries until one of its
/// ingesters starts on such a WAL, which may happen at any time. Their periods are therefore never recorded as lost.
#[derive(Debug)]
pub struct StandaloneWals {
    store: Arc<dyn ObjectStore>,
    /// When the periods end.
    noticed_at: Timestamp,
}

/// A heartbeat or a note.
struct Evidence {
    path: Path,
    period: TimeRange,
}

impl StandaloneWals {
    /// Creates a reader for a member that has started at `noticed_at`.
    pub fn new(store: Arc<dyn ObjectStore>, noticed_at: Timestamp) -> Self {
        Self { store, noticed_at }
    }

    /// Returns the timestamps that the unflushed entries of each WAL may have.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn periods(&self) -> Result<Vec<TimeRange>> {
        Ok(self.read().await?.into_iter().map(|evidence| evidence.period).collect())
    }

    /// Deletes the evidence of the incarnations in `lineage`. Call it once the ingester on that WAL is registered. If the WAL
    /// `has_lost_records`, their periods are recorded first.
    ///
    /// # Errors
    /// Fails if the store fails, in which case the call can be repeated.
    pub async fn adopt(&self, lineage: &[&str], has_lost_records: bool) -> Result<()> {
        for Evidence { path, period } in self.read().await? {
            if !parse_process(&path).is_some_and(|process| lineage.contains(&process.incarnation.as_str())) {
                continue;
            }
            if has_lost_records {
                Registry::new(self.store.clone()).announce_loss(period).await?;
            }
            delete_if_exists(&self.store, &path).await?;
            announce(&self.store).await?;
        }
        Ok(())
    }

    async fn read(&self) -> Result<Vec<Evidence>> {
        let mut found = Vec::new();
        // A process writes its note before it deletes its heartbeat, so this order cannot miss both.
        for directory in [DIRECTORY, UNFLUSHED_DIRECTORY] {
            let directory = Path::from(directory).join(STANDALONE_IDENTITY);
            let objects: Vec<_> = self.store.list(Some(&directory)).try_collect().await?;
            for object in objects {
                let Some(content) = read_if_exists(&self.store, &object.location).await? else { continue };
                let period = Unflushed::parse(&String::from_utf8_lossy(&content)).period(self.noticed_at);
                found.push(Evidence { path: object.location, period });
            }
        }
        Ok(found)
    }
}
