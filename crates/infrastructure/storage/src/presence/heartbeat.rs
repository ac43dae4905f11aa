//! Writes the heartbeat of this process, and the note that may replace it.

use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, Result};
use parking_lot::Mutex;
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{DIRECTORY, Process, SUFFIX, UNFLUSHED_DIRECTORY};
use crate::announcements::announce;
use crate::store::delete_if_exists;

/// Which entries of an ingester may be unflushed. It is the content of a heartbeat or a note, with a line for each field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unflushed {
    /// The Unix second from which it has received them, if that is known.
    pub since: Option<i64>,
    /// None of them has a timestamp below this, as with the [floor](crate::registry::Registration::floor) of a
    /// registration. Without a floor, they can have any age.
    pub floor: Option<Timestamp>,
}

/// The heartbeat of this process.
#[derive(Debug)]
pub struct Heartbeat {
    store: Arc<dyn ObjectStore>,
    path: Path,
    note_path: Path,
    unflushed: Mutex<Unflushed>,
    written_at: Mutex<Option<Instant>>,
    /// Serializes writes, so that none brings back an older floor or a withdrawn heartbeat.
    write_lock: Semaphore,
}

impl Unflushed {
    /// What is missing or malformed is unknown.
    pub(super) fn parse(text: &str) -> Self {
        let field = |index| text.lines().nth(index)?.parse().ok();
        Self { since: field(0), floor: field(1) }
    }

    pub(super) fn period(self, noticed_at: Timestamp) -> TimeRange {
        TimeRange::new(self.floor.unwrap_or(0), noticed_at.saturating_add(SECOND))
    }

    fn encode(self) -> String {
        let line = |field: Option<i64>| field.map_or_else(|| "\n".to_owned(), |value| format!("{value}\n"));
        line(self.since) + &line(self.floor)
    }
}

impl Heartbeat {
    pub(super) fn new(store: Arc<dyn ObjectStore>, process: &Process) -> Self {
        let Process { identity, incarnation } = process;
        Self {
            store,
            path: Path::from(DIRECTORY).join(identity.as_str()).join(format!("{incarnation}{SUFFIX}")),
            note_path: Path::from(UNFLUSHED_DIRECTORY).join(identity.as_str()).join(incarnation.as_str()),
            unflushed: Mutex::default(),
            written_at: Mutex::default(),
            write_lock: Semaphore::new(1),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the time since the last write, or `None` before the first.
    pub fn age(&self) -> Option<Duration> {
        self.written_at.lock().map(|at| at.elapsed())
    }

    /// Sets [`Unflushed::since`] for the next writes.
    pub fn set_unflushed_since(&self, second: i64) {
        self.unflushed.lock().since = Some(second);
    }

    /// Sets [`Unflushed::floor`] for the next writes.
    pub fn set_floor(&self, floor: Option<Timestamp>) {
        self.unflushed.lock().floor = floor;
    }

    /// Writes the heartbeat. After [`Self::withdraw`], it never returns.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn write(&self) -> Result<()> {
        let Ok(_guard) = self.write_lock.acquire().await else { return std::future::pending().await };
        let content = self.unflushed.lock().encode();
        self.store.put(&self.path, content.into()).await?;
        *self.written_at.lock() = Some(Instant::now());
        Ok(())
    }

    /// Waits for a write that is under way, deletes the heartbeat, and announces that. Leaves a note if the entries that were
    /// received from the Unix second `unflushed_since` on are unflushed.
    ///
    /// # Errors
    /// Fails if the store fails, which may leave the heartbeat behind.
    pub async fn withdraw(&self, unflushed_since: Option<i64>) -> Result<()> {
        let _guard = self.write_lock.acquire().await;
        self.write_lock.close();

        if unflushed_since.is_some() {
            let note = Unflushed { since: unflushed_since, ..*self.unflushed.lock() };
            self.store.put(&self.note_path, note.encode().into()).await?;
        }
        delete_if_exists(&self.store, &self.path).await?;
        announce(&self.store).await
    }
}
