//! Saves the cursor and the state of a tenant in one conditional write.
//!
//! Each checkpoint creates the object after the one that its writer knows, so a second ruler of the tenant notices the first.

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use serde::{Deserialize, Serialize};
use skald_model::{Error, Result, TenantId};
use skald_removal::EventLabels;
use skald_runs::events::Progress;
use skald_storage::layout::Content;

use crate::Backlogs;
use crate::tracker::Tracker;

/// What the monitor needs in order to resume. It has labels, but no text of any line.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Checkpoint {
    /// Its `seen_until` is the cursor.
    pub(crate) progress: Progress,
    #[serde(flatten)]
    pub(crate) backlogs: Backlogs,
    pub(crate) has_events: bool,
    pub(crate) event_labels: Option<EventLabels>,
    pub(crate) runs: Vec<Tracker>,
}

/// The checkpoints of one tenant.
pub(crate) struct Checkpoints {
    directory: Path,
    /// The number of the one that was last read or written, or 0.
    generation: u64,
}

impl Checkpoints {
    pub(crate) fn new(tenant: &TenantId) -> Self {
        Self { directory: Path::from(Content::MonitorState.path()).join(tenant.as_str()), generation: 0 }
    }

    /// Returns the latest checkpoint. Without one that can be read, the monitor starts from the tables.
    pub(crate) async fn load(&mut self, store: &dyn ObjectStore) -> Result<Option<Checkpoint>> {
        let objects: Vec<_> = store.list(Some(&self.directory)).try_collect().await.map_err(unavailable)?;
        let numbers = objects
            .iter()
            .filter_map(|object| object.location.filename()?.strip_suffix(".json")?.parse().ok());
        let mut numbers: Vec<u64> = numbers.collect();
        numbers.sort_unstable();

        self.generation = numbers.pop().unwrap_or(0);
        if self.generation == 0 {
            return Ok(None);
        }
        for obsolete in numbers {
            self.delete(store, obsolete).await;
        }
        let bytes = store
            .get(&self.path(self.generation))
            .await
            .map_err(unavailable)?
            .bytes()
            .await
            .map_err(unavailable)?;
        Ok(serde_json::from_slice(&bytes)
            .inspect_err(|error| tracing::warn!(%error, "ignoring a corrupt checkpoint of the monitor"))
            .ok())
    }

    /// Returns `true` if none was read or written.
    pub(crate) fn is_empty(&self) -> bool {
        self.generation == 0
    }

    /// Returns `false` if another ruler has written a checkpoint, or the tenant was deleted.
    pub(crate) async fn is_current(&self, store: &dyn ObjectStore) -> Result<bool> {
        match store.head(&self.path(self.generation)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(self.generation == 0),
            Err(error) => Err(unavailable(error)),
        }
    }

    /// Returns `false`, and writes nothing, unless the last checkpoint [is current](Self::is_current).
    pub(crate) async fn save(&mut self, store: &dyn ObjectStore, checkpoint: &Checkpoint) -> Result<bool> {
        if !self.is_current(store).await? {
            return Ok(false);
        }
        let bytes = serde_json::to_vec(checkpoint).expect("strings and numbers are serializable");
        match store.put_opts(&self.path(self.generation + 1), bytes.into(), PutMode::Create.into()).await {
            Ok(_) => self.generation += 1,
            Err(object_store::Error::AlreadyExists { .. }) => return Ok(false),
            Err(error) => return Err(unavailable(error)),
        }

        self.delete(store, self.generation - 1).await;
        Ok(true)
    }

    /// After a failure, the next load deletes it.
    async fn delete(&self, store: &dyn ObjectStore, generation: u64) {
        let _ = store.delete(&self.path(generation)).await;
    }

    fn path(&self, generation: u64) -> Path {
        self.directory.clone().join(format!("{generation:020}.json"))
    }
}

fn unavailable(error: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("failed to access the checkpoint of the monitor: {error}"))
}
