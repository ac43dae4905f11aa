//! How a command tells the servers on a store that it has changed a tenant, and learns that they have caught up.
//!
//! ```text
//! _skald/notices/latest.json                  the notice, which is announced
//! _skald/notices/replies/<process>.json       what each server has done about it
//! _skald/notices/deleted/<tenant>.json        a deleted tenant, for the servers that missed the notice
//! _skald/notices/unaudited/<time>.json        who has deleted a tenant, until a server has put that into the audit log
//! ```
//!
//! The store is the channel because it reaches every server, and because access to it is the permission to do this.

use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::layout::Content;
use crate::presence::Process;
use crate::store::{delete_all, delete_if_exists, read_if_exists};

const LATEST: &str = Content::Notice.path();
const REPLIES: &str = Content::NoticeReplies.path();
const DELETED: &str = Content::DeletedTenants.path();
const UNAUDITED: &str = Content::UnauditedDeletions.path();

/// Says that the table or the rules of a tenant have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// A random number.
    pub id: u64,
    /// The tenant that has changed.
    pub tenant: String,
    /// Whether it has been deleted, and not restored.
    pub is_deleted: bool,
    /// Whether the command still reads replies.
    pub is_awaited: bool,
}

/// What a server has done about a notice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The ID of the notice.
    pub notice: u64,
    /// The server, as its heartbeat names it.
    pub process: Process,
    /// Its name in the cluster.
    pub member: String,
    /// Whether it has caught up.
    pub is_done: bool,
    /// Why its last attempt failed, if it did. It tries again.
    pub error: Option<String>,
    /// Whether it has no unflushed entries of the tenant.
    pub is_flushed: bool,
}

/// Who has begun to delete a tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnauditedDeletion {
    /// The tenant.
    pub tenant: String,
    /// When, in Unix nanoseconds.
    pub time: i64,
    /// The user and the machine of the command, as `ada@login1`.
    pub user: String,
}

/// The record of a tenant's latest deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedTenant {
    /// The tenant.
    pub tenant: String,
    /// When it was deleted, in Unix seconds.
    pub deleted_at: i64,
    /// The entries with stamps up to this Unix second are deleted.
    pub fence: i64,
}

/// The notices of one store. All methods fail if the store fails, and skip the objects that they cannot parse.
#[derive(Clone, Debug)]
pub struct Notices {
    store: Arc<dyn ObjectStore>,
}

impl Notices {
    /// Creates a handle. Performs no I/O.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store }
    }

    /// Replaces the notice, and deletes the replies to earlier ones.
    pub async fn post(&self, notice: &Notice) -> Result<()> {
        delete_all(&self.store, &Path::from(REPLIES)).await?;
        self.write(&Path::from(LATEST), notice).await?;
        crate::announcements::announce(&self.store).await
    }

    /// Returns the notice, or `None` if there never was one.
    pub async fn latest(&self) -> Result<Option<Notice>> {
        self.read(&Path::from(LATEST)).await
    }

    /// Replaces the reply of a server.
    pub async fn reply(&self, reply: &Reply) -> Result<()> {
        let Process { identity, incarnation } = &reply.process;
        self.write(&Path::from(REPLIES).join(format!("{identity}-{incarnation}.json")), reply).await
    }

    /// Returns the replies to `notice`.
    pub async fn replies(&self, notice: &Notice) -> Result<Vec<Reply>> {
        let mut replies: Vec<Reply> = self.read_all(REPLIES).await?;
        replies.retain(|reply| reply.notice == notice.id);
        Ok(replies)
    }

    /// Returns the time of the store's clock in Unix seconds, by writing an object.
    pub async fn store_time(&self) -> Result<i64> {
        let path = Path::from(REPLIES).join("clock");
        self.write(&path, &()).await?;
        Ok(self.store.head(&path).await?.last_modified.timestamp())
    }

    /// Records a deletion. The servers read it with the next notice.
    pub async fn record_deleted(&self, deleted: &DeletedTenant) -> Result<()> {
        self.write(&deleted_path(&deleted.tenant), deleted).await
    }

    /// Returns the record of the tenant's latest deletion.
    pub async fn deleted_tenant(&self, tenant: &str) -> Result<Option<DeletedTenant>> {
        self.read(&deleted_path(tenant)).await
    }

    /// Returns all tenants that were ever deleted.
    pub async fn deleted_tenants(&self) -> Result<Vec<DeletedTenant>> {
        self.read_all(DELETED).await
    }

    /// Leaves a deletion for the audit log. The servers read it with the next notice.
    pub async fn record_unaudited(&self, deletion: &UnauditedDeletion) -> Result<()> {
        self.write(&unaudited_path(deletion), deletion).await
    }

    /// Returns the deletions that are not in the audit log yet.
    pub async fn unaudited(&self) -> Result<Vec<UnauditedDeletion>> {
        self.read_all(UNAUDITED).await
    }

    /// Notes that a deletion is in the audit log.
    pub async fn mark_audited(&self, deletion: &UnauditedDeletion) -> Result<()> {
        delete_if_exists(&self.store, &unaudited_path(deletion)).await
    }

    async fn write(&self, path: &Path, value: &impl Serialize) -> Result<()> {
        let json = serde_json::to_vec(value);
        let json = json.map_err(|e| object_store::Error::Generic { store: "notices", source: e.into() })?;
        self.store.put(path, json.into()).await?;
        Ok(())
    }

    async fn read<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>> {
        let json = read_if_exists(&self.store, path).await?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    async fn read_all<T: DeserializeOwned>(&self, directory: &str) -> Result<Vec<T>> {
        let objects: Vec<_> = self.store.list(Some(&Path::from(directory))).try_collect().await?;
        let mut values = Vec::new();
        for object in objects {
            values.extend(self.read(&object.location).await?);
        }
        Ok(values)
    }
}

fn unaudited_path(deletion: &UnauditedDeletion) -> Path {
    Path::from(UNAUDITED).join(format!("{}.json", deletion.time))
}

fn deleted_path(tenant: &str) -> Path {
    Path::from(DELETED).join(format!("{tenant}.json"))
}
