//! Detects processes that claim the same identity on one store: two standalone servers, or two ingesters with
//! one name. Also tells commands whether any server uses the store.
//!
//! Each process refreshes a heartbeat object, `_skald/processes/<identity>/<incarnation>.alive`. The *identity*
//! is the name that must be unique. Only modification times set by the store are compared, so the clocks of the
//! processes do not matter.
//!
//! In a bucket, a process that is alone *rests*: it refreshes its heartbeat only after an [announcement](crate::announcements).
//!
//! An ingester's heartbeat says which of its entries may be unflushed. If it stops with such entries, it leaves the same
//! text as a *note* in `_skald/unflushed/<identity>/<incarnation>`. A successor with another WAL can thus tell what was
//! lost. A standalone one records that as a [lost period](crate::registry). A cluster reads what standalone processes have
//! left through [`StandaloneWals`].

mod heartbeat;
mod standalone;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, Result};
use serde::{Deserialize, Serialize};
use skald_model::{TimeRange, Timestamp};

pub use self::heartbeat::{Heartbeat, Unflushed};
pub use self::standalone::StandaloneWals;
use crate::announcements::announce;
use crate::layout::Content;
use crate::registry::Registry;
use crate::store::{delete_if_exists, read_if_exists};

/// The identity of a process that is not part of a cluster.
pub const STANDALONE_IDENTITY: &str = "standalone";
const DIRECTORY: &str = Content::Heartbeats.path();
const UNFLUSHED_DIRECTORY: &str = Content::UnflushedMarkers.path();
const SUFFIX: &str = ".alive";
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(30);
/// A process that is awake refreshes its heartbeat within this time.
pub const EXPIRY: Duration = Duration::from_secs(75);

/// The heartbeat of one process, and what that process knows of the others with its identity.
#[derive(Debug)]
pub struct Presence {
    store: Arc<dyn ObjectStore>,
    process: Process,
    heartbeat: Arc<Heartbeat>,
    /// Earlier incarnations whose heartbeats are still to be deleted.
    predecessors: Vec<String>,
    /// All earlier incarnations on this volume.
    lineage: Vec<String>,
    /// `None` until [`Self::claim_identity`].
    silent: Option<Vec<ObjectMeta>>,
    has_announced: bool,
    max_rest: Duration,
}

/// One run of a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Process {
    /// `standalone`, `ingester-<name>`, or `member` for a process without an ingester.
    pub identity: String,
    /// Differs for each start.
    pub incarnation: String,
}

/// A process that has stopped without flushing, and whose WAL this process lacks.
#[derive(Debug, PartialEq, Eq)]
pub struct LostWal {
    /// Its identity, unless this process has taken that over. Another may yet return with its WAL.
    pub other_identity: Option<String>,
    /// Which of its entries may be unflushed.
    pub unflushed: Unflushed,
    /// The heartbeat or the note that says so.
    evidence: Path,
}

impl LostWal {
    /// Returns the timestamps of the entries that may be lost, if the loss was noticed at `noticed_at`.
    ///
    /// The time of the last heartbeat is no bound, because a process accepts pushes while the store is down.
    pub fn period(&self, noticed_at: Timestamp) -> TimeRange {
        self.unflushed.period(noticed_at)
    }
}

impl Presence {
    /// Creates the heartbeat of `incarnation`.
    ///
    /// `predecessors` are the incarnations that ran earlier on the same data volume. They are presumed dead,
    /// so the first poll deletes their heartbeats. If the volume is a clone and the original process still
    /// runs, that process writes its heartbeat again, and a later poll reports it.
    pub fn new(
        store: Arc<dyn ObjectStore>,
        identity: &str,
        incarnation: &str,
        predecessors: Vec<String>,
    ) -> Self {
        let process = Process { identity: identity.to_owned(), incarnation: incarnation.to_owned() };
        Self {
            heartbeat: Arc::new(Heartbeat::new(store.clone(), &process)),
            store,
            process,
            lineage: predecessors.clone(),
            predecessors,
            silent: None,
            has_announced: false,
            max_rest: Duration::ZERO,
        }
    }

    /// Sets for how long the processes on this store may rest.
    #[must_use]
    pub fn with_max_rest(self, max_rest: Duration) -> Self {
        Self { max_rest, ..self }
    }

    /// Returns the process that the heartbeat stands for.
    pub fn process(&self) -> Process {
        self.process.clone()
    }

    /// Returns the heartbeat, which can be changed while a poll is under way.
    pub fn heartbeat(&self) -> &Arc<Heartbeat> {
        &self.heartbeat
    }

    /// Starts to tell running processes from stopped ones, and returns the [notes](Self::notes). The heartbeats that exist
    /// now are *silent* until they change, and [`Self::poll`] omits them. From now on, this process refreshes its own
    /// whenever it sees another.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn claim_identity(&mut self) -> Result<Vec<LostWal>> {
        let (mut heartbeats, notes) = futures::try_join!(self.list(), self.notes())?;
        heartbeats.retain(|object| object.location != *self.heartbeat.path());
        self.silent = Some(heartbeats);
        Ok(notes)
    }

    /// Returns `true` if a heartbeat is still silent.
    pub fn has_silent(&self) -> bool {
        self.silent.as_ref().is_some_and(|silent| !silent.is_empty())
    }

    /// Returns what the silent heartbeats of other WALs say. Their processes have stopped, unless they have yet to poll.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn silent_wals(&self) -> Result<Vec<LostWal>> {
        self.read_other_wals(self.silent.as_deref().unwrap_or_default()).await
    }

    /// Returns what the notes of other WALs say.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn notes(&self) -> Result<Vec<LostWal>> {
        self.read_other_wals(&self.list_notes().await?).await
    }

    /// Deletes the notes of this WAL. Call it once the heartbeat is written, which then stands for their entries. In a
    /// cluster, only a registration can stand for those of a standalone process; see [`StandaloneWals::adopt`].
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn discard_own_notes(&self) -> Result<()> {
        let is_standalone = self.process.identity == STANDALONE_IDENTITY;
        for note in self.list_notes().await? {
            let Some(process) = parse_process(&note.location) else { continue };
            if self.is_on_this_wal(&process) && (is_standalone || process.identity != STANDALONE_IDENTITY) {
                delete_if_exists(&self.store, &note.location).await?;
            }
        }
        Ok(())
    }

    /// Gives up on a WAL of this identity, and deletes its heartbeat or note. A standalone process first records the lost
    /// period. In a cluster, the other replicas may have the entries.
    ///
    /// # Errors
    /// Fails if the store fails, in which case the call can be repeated.
    pub async fn give_up(&mut self, lost: &LostWal, noticed_at: Timestamp) -> Result<()> {
        if self.process.identity == STANDALONE_IDENTITY {
            self.record_loss(lost.period(noticed_at)).await?;
        }
        delete_if_exists(&self.store, &lost.evidence).await?;
        if let Some(silent) = &mut self.silent {
            silent.retain(|object| object.location != lost.evidence);
        }
        Ok(())
    }

    /// Records a lost period, and announces it.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn record_loss(&self, period: TimeRange) -> Result<()> {
        Registry::new(self.store.clone()).announce_loss(period).await
    }

    async fn read_other_wals(&self, objects: &[ObjectMeta]) -> Result<Vec<LostWal>> {
        let mut wals = Vec::new();
        for ObjectMeta { location, .. } in objects {
            let Some(process) = parse_process(location) else { continue };
            if self.is_on_this_wal(&process) {
                continue;
            }
            // Its process may have withdrawn it since the listing.
            let Some(content) = read_if_exists(&self.store, location).await? else { continue };
            wals.push(LostWal {
                other_identity: (process.identity != self.process.identity).then_some(process.identity),
                unflushed: Unflushed::parse(&String::from_utf8_lossy(&content)),
                evidence: location.clone(),
            });
        }
        Ok(wals)
    }

    fn is_on_this_wal(&self, process: &Process) -> bool {
        self.lineage.contains(&process.incarnation)
    }

    /// Refreshes the heartbeat if necessary, and returns the incarnations of the other live processes.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn poll(&mut self) -> Result<Vec<String>> {
        let path = self.heartbeat.path().clone();
        let has_claimed = self.silent.is_some();
        let mut objects = self.list().await?;
        let is_fresh = self.heartbeat.age().is_some_and(|age| age < HEARTBEAT_PERIOD);
        let is_challenged = has_claimed && objects.len() > 1;
        if !is_fresh || is_challenged || objects.iter().all(|object| object.location != path) {
            self.heartbeat.write().await?;
            objects = self.list().await?;
        }
        if has_claimed && !self.has_announced {
            announce(&self.store).await?;
            self.has_announced = true;
        }

        let own = objects.iter().find(|object| object.location == path);
        let now = own.map_or(0, |own| own.last_modified.timestamp());
        // Processes that claim one identity keep each other awake.
        let expiry = if has_claimed { EXPIRY } else { EXPIRY + self.max_rest };
        let expired_before = now - expiry.as_secs() as i64;

        let mut others = Vec::new();
        let mut silent = Vec::new();
        for object in objects.iter().filter(|object| object.location != path) {
            let Some(process) = parse_process(&object.location) else { continue };
            let is_expired = object.last_modified.timestamp() < expired_before;
            // A duplicate that has died may have left unflushed entries behind, so its heartbeat falls silent instead.
            let is_obsolete = is_expired && (!has_claimed || self.is_on_this_wal(&process));
            if is_obsolete || self.predecessors.contains(&process.incarnation) {
                delete_if_exists(&self.store, &object.location).await?;
            } else if is_expired || self.silent.iter().flatten().any(|silent| silent == object) {
                silent.push(object.clone());
            } else {
                others.push(process.incarnation);
            }
        }

        self.predecessors.clear();
        self.silent = has_claimed.then_some(silent);
        Ok(others)
    }

    async fn list(&self) -> Result<Vec<ObjectMeta>> {
        let directory = Path::from(DIRECTORY).join(self.process.identity.as_str());
        self.store.list(Some(&directory)).try_collect().await
    }

    async fn list_notes(&self) -> Result<Vec<ObjectMeta>> {
        self.store.list(Some(&Path::from(UNFLUSHED_DIRECTORY))).try_collect().await
    }
}

/// Returns the process of each heartbeat in `store`, with the Unix second of its last refresh. A process
/// that was killed leaves its heartbeat behind.
///
/// # Errors
/// Fails if the store fails.
pub async fn processes(store: &dyn ObjectStore) -> Result<BTreeMap<Process, i64>> {
    let heartbeats = list_all(store).await?;
    let parse =
        |object: &ObjectMeta| Some((parse_process(&object.location)?, object.last_modified.timestamp()));
    Ok(heartbeats.iter().filter_map(parse).collect())
}

/// Returns the identities of [`processes`].
///
/// # Errors
/// Fails if the store fails.
pub async fn identities(store: &dyn ObjectStore) -> Result<Vec<String>> {
    Ok(processes(store).await?.into_keys().map(|process| process.identity).collect())
}

fn parse_process(heartbeat: &Path) -> Option<Process> {
    let identity = heartbeat.parts().nth(DIRECTORY.split('/').count())?;
    let incarnation = heartbeat.filename()?.trim_end_matches(SUFFIX);
    Some(Process { identity: identity.as_ref().to_owned(), incarnation: incarnation.to_owned() })
}

/// Returns the identities of the running processes, which look for announcements every `poll_interval`. Deletes all
/// heartbeats, and waits for two intervals, in which each running process writes its heartbeat again.
///
/// # Errors
/// Fails if the store fails.
pub async fn find_running(store: &dyn ObjectStore, poll_interval: Duration) -> Result<Vec<String>> {
    for object in list_all(store).await? {
        delete_if_exists(store, &object.location).await?;
    }
    announce(store).await?;
    tokio::time::sleep(poll_interval * 2).await;

    let running = identities(store).await?;
    if running.is_empty() {
        // An unused store must not look used.
        delete_if_exists(store, &Path::from(Content::Announcement.path())).await?;
    }
    Ok(running)
}

async fn list_all(store: &dyn ObjectStore) -> Result<Vec<ObjectMeta>> {
    store.list(Some(&Path::from(DIRECTORY))).try_collect().await
}
