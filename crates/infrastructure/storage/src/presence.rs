//! Detects processes that claim the same identity on one store: two standalone servers, or two ingesters with
//! one name. Also tells commands whether any server uses the store.
//!
//! Each process refreshes a heartbeat object, `_skald/processes/<identity>/<incarnation>.alive`. The *identity*
//! is the name that must be unique. Only modification times set by the store are compared, so the clocks of the
//! processes do not matter.
//!
//! In a bucket, a process that is alone *rests*: it refreshes its heartbeat only after an [announcement](crate::announcements).
//!
//! An ingester's heartbeat contains the Unix second from which its entries may be unflushed. If it stops with such
//! entries, it leaves that second in `_skald/unflushed/<identity>/<incarnation>`. A successor with another WAL can thus
//! tell what was lost. A standalone one records that as a [lost period](crate::registry).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, Result};
use serde::{Deserialize, Serialize};
use skald_model::TimeRange;
use skald_model::time::{SECOND, TimestampExt as _};
use tokio::time::Instant;

use crate::announcements::announce;
use crate::layout::Content;
use crate::registry::{MIN_FLOOR_AGE, Registry};
use crate::store::{delete_if_exists, read_if_exists};

/// The identity of a process that is not part of a cluster.
pub const STANDALONE_IDENTITY: &str = "standalone";
const DIRECTORY: &str = Content::Heartbeats.path();
const UNFLUSHED_DIRECTORY: &str = Content::UnflushedMarkers.path();
const SUFFIX: &str = ".alive";
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(30);
/// A process that is awake refreshes its heartbeat within this time.
pub const EXPIRY: Duration = Duration::from_secs(75);

/// The heartbeat of one process.
#[derive(Debug)]
pub struct Presence {
    store: Arc<dyn ObjectStore>,
    identity: String,
    incarnation: String,
    directory: Path,
    path: Path,
    unflushed_since: Option<i64>,
    /// Earlier incarnations whose heartbeats are still to be deleted.
    predecessors: Vec<String>,
    /// All earlier incarnations on this volume.
    lineage: Vec<String>,
    /// `None` until [`Self::claim_identity`].
    silent: Option<Vec<ObjectMeta>>,
    last_refresh: Option<Instant>,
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
    /// The Unix second from which the entries that it received may be unflushed, if it is known.
    pub unflushed_since: Option<i64>,
    /// The Unix second by which it had stopped.
    pub stopped_by: i64,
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
        let directory = Path::from(DIRECTORY).join(identity);
        Self {
            store,
            identity: identity.to_owned(),
            incarnation: incarnation.to_owned(),
            unflushed_since: None,
            path: directory.clone().join(format!("{incarnation}{SUFFIX}")),
            directory,
            lineage: predecessors.clone(),
            predecessors,
            silent: None,
            last_refresh: None,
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
        Process { identity: self.identity.clone(), incarnation: self.incarnation.clone() }
    }

    /// Starts to tell running processes from stopped ones. The heartbeats that exist now are *silent* until they
    /// change, and [`Self::poll`] omits them. From now on, this process refreshes its own whenever it sees another.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn claim_identity(&mut self) -> Result<()> {
        self.silent = Some(self.list().await?);
        Ok(())
    }

    /// Returns `true` if a heartbeat is still silent.
    pub fn has_silent(&self) -> bool {
        self.silent.as_ref().is_some_and(|silent| !silent.is_empty())
    }

    /// Returns what the notes of other WALs say, and deletes those of this identity or this WAL.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn take_notes(&self) -> Result<Vec<LostWal>> {
        let notes: Vec<_> = self.store.list(Some(&Path::from(UNFLUSHED_DIRECTORY))).try_collect().await?;
        let mut lost = Vec::new();
        let mut obsolete = Vec::new();

        for note in notes {
            let Some(Process { identity, incarnation }) = parse_process(&note.location) else { continue };
            let other_identity = (identity != self.identity).then_some(identity);
            // A predecessor had another identity if it was standalone and this process is not.
            let is_replayed = self.lineage.contains(&incarnation);
            if is_replayed || other_identity.is_none() {
                obsolete.push(note.clone());
            }
            if !is_replayed {
                let unflushed_since = self.read_second(&note).await?;
                lost.push(LostWal {
                    other_identity,
                    unflushed_since,
                    stopped_by: note.last_modified.timestamp(),
                });
            }
        }

        self.record(&lost).await?;
        self.discard(&obsolete).await;
        Ok(lost)
    }

    /// Deletes the silent heartbeats, and returns what they say. Call it once a running process has had time to poll.
    /// `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails if the store fails, in which case the call can be repeated.
    pub async fn take_silent(&mut self, now: i64) -> Result<Vec<LostWal>> {
        let mut lost = Vec::new();
        for heartbeat in self.silent.iter().flatten() {
            lost.push(LostWal {
                other_identity: None,
                unflushed_since: self.read_second(heartbeat).await?,
                stopped_by: (heartbeat.last_modified.timestamp() + (EXPIRY + self.max_rest).as_secs() as i64)
                    .min(now),
            });
        }

        self.record(&lost).await?;
        let silent = self.silent.replace(Vec::new()).unwrap_or_default();
        self.discard(&silent).await;
        Ok(lost)
    }

    /// Records the periods of the standalone processes that this one has replaced. In a cluster, the other replicas may
    /// have the entries. Call it before the evidence is deleted.
    async fn record(&self, lost_wals: &[LostWal]) -> Result<()> {
        let is_replaced =
            |lost: &&LostWal| self.identity == STANDALONE_IDENTITY && lost.other_identity.is_none();
        for lost in lost_wals.iter().filter(is_replaced) {
            // Entries can be older than their push. This is the floor that an ingester of a cluster would have had.
            let start = lost.unflushed_since.unwrap_or(0).saturating_mul(SECOND).minus(MIN_FLOOR_AGE).max(0);
            let end = (lost.stopped_by + 1).saturating_mul(SECOND);
            Registry::new(self.store.clone()).record_period(TimeRange::new(start, end)).await?;
            announce(&self.store).await?;
        }
        Ok(())
    }

    async fn read_second(&self, object: &ObjectMeta) -> Result<Option<i64>> {
        let content = read_if_exists(&self.store, &object.location).await?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&content).trim().parse().ok())
    }

    async fn discard(&self, objects: &[ObjectMeta]) {
        for object in objects {
            // What is left behind is reported once more, by the next process.
            let _ = delete_if_exists(&self.store, &object.location).await;
        }
    }

    /// Sets the Unix second from which this process's entries may be unflushed, for the next heartbeats and for
    /// [`Self::withdraw`].
    pub fn set_unflushed_since(&mut self, second: Option<i64>) {
        self.unflushed_since = second;
    }

    /// Refreshes the heartbeat if necessary, and returns the incarnations of the other live processes.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn poll(&mut self) -> Result<Vec<String>> {
        let mut objects = self.list().await?;
        let is_fresh = self.last_refresh.is_some_and(|at| at.elapsed() < HEARTBEAT_PERIOD);
        let is_challenged = self.silent.is_some() && objects.len() > 1;
        if !is_fresh || is_challenged || objects.iter().all(|object| object.location != self.path) {
            self.store.put(&self.path, self.content().into()).await?;
            objects = self.list().await?;
            if self.last_refresh.is_none() && self.silent.is_some() {
                announce(&self.store).await?;
            }
            self.last_refresh = Some(Instant::now());
        }

        let own = objects.iter().find(|object| object.location == self.path);
        let now = own.map_or(0, |own| own.last_modified.timestamp());
        // Processes that claim one identity keep each other awake.
        let expiry = if self.silent.is_some() { EXPIRY } else { EXPIRY + self.max_rest };
        let expired_before = now - expiry.as_secs() as i64;

        let mut others = Vec::new();
        let mut still_silent = Vec::new();
        for object in objects.iter().filter(|object| object.location != self.path) {
            let Some(name) = object.location.filename().and_then(|name| name.strip_suffix(SUFFIX)) else {
                continue;
            };
            let is_predecessor = self.predecessors.iter().any(|predecessor| predecessor == name);
            if !is_predecessor && self.silent.iter().flatten().any(|silent| silent == object) {
                still_silent.push(object.clone());
            } else if is_predecessor || object.last_modified.timestamp() < expired_before {
                delete_if_exists(&self.store, &object.location).await?;
            } else {
                others.push(name.to_owned());
            }
        }

        self.predecessors.clear();
        self.silent = self.silent.as_ref().map(|_| still_silent);
        Ok(others)
    }

    /// Deletes the heartbeat, and leaves a note if there are unflushed entries.
    ///
    /// # Errors
    /// Fails if the store fails; the heartbeat then expires.
    pub async fn withdraw(self) -> Result<()> {
        if self.unflushed_since.is_some() {
            self.store.put(&self.note_path(&self.incarnation), self.content().into()).await?;
        }
        delete_if_exists(&self.store, &self.path).await
    }

    fn content(&self) -> String {
        self.unflushed_since.map_or_else(|| "\n".to_owned(), |second| format!("{second}\n"))
    }

    fn note_path(&self, incarnation: &str) -> Path {
        Path::from(UNFLUSHED_DIRECTORY).join(self.identity.as_str()).join(incarnation)
    }

    async fn list(&self) -> Result<Vec<ObjectMeta>> {
        self.store.list(Some(&self.directory)).try_collect().await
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

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn successor_without_wal_learns_what_was_unflushed() {
        let store = Arc::new(InMemory::new());
        let start = |incarnation: &str, predecessors: &[&str]| {
            Presence::new(
                store.clone(),
                "standalone",
                incarnation,
                predecessors.iter().map(|p| (*p).into()).collect(),
            )
        };
        for (incarnation, unflushed_since) in
            [("killed", Some(1)), ("stopped", Some(2)), ("flushed", None), ("own", Some(3))]
        {
            let mut earlier = start(incarnation, &[]);
            earlier.set_unflushed_since(unflushed_since);
            earlier.poll().await.unwrap();
            if incarnation != "killed" {
                earlier.withdraw().await.unwrap();
            }
        }

        let mut running = start("running", &[]);
        running.poll().await.unwrap();
        let mut successor = start("new", &["own"]);
        successor.claim_identity().await.unwrap();
        assert!(successor.poll().await.unwrap().is_empty());

        running.claim_identity().await.unwrap();
        running.poll().await.unwrap();
        assert_eq!(successor.poll().await.unwrap(), ["running"]);
        let killed = LostWal { other_identity: None, unflushed_since: Some(1), stopped_by: 9 };
        let lost_periods = async || Registry::new(store.clone()).list_all().await.unwrap().lost_periods;
        assert_eq!(lost_periods().await, []);
        assert_eq!(successor.take_silent(9).await.unwrap(), [killed]);
        assert_eq!(successor.take_silent(9).await.unwrap(), []);

        let stranger = Presence::new(successor.store.clone(), "another", "first", Vec::new());
        let seen = stranger.take_notes().await.unwrap();
        assert!(seen.iter().any(|lost| lost.other_identity.is_some() && lost.unflushed_since == Some(2)));
        assert_eq!(lost_periods().await, [TimeRange::new(0, 10 * SECOND)]);
        let notes = successor.take_notes().await.unwrap();
        assert_eq!(lost_periods().await.len(), 2);
        assert!(
            matches!(notes[..], [LostWal { other_identity: None, unflushed_since: Some(2), .. }]),
            "{notes:?}"
        );
        assert_eq!(successor.take_notes().await.unwrap(), []);
    }

    #[tokio::test]
    async fn detects_running_clone_but_not_restart() {
        let store = Arc::new(InMemory::new());
        let mut original = Presence::new(store.clone(), "standalone", "a", Vec::new());
        assert!(original.poll().await.unwrap().is_empty());
        let mut clone = Presence::new(store, "standalone", "b", vec!["a".into()]);
        assert!(clone.poll().await.unwrap().is_empty());
        assert_eq!(original.poll().await.unwrap(), ["b"]);
        assert_eq!(clone.poll().await.unwrap(), ["a"]);
        clone.withdraw().await.unwrap();
        assert!(original.poll().await.unwrap().is_empty());
    }
}
