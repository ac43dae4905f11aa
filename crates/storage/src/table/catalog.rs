//! The tables of all tenants.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use object_store::path::Path;
use object_store::{Extensions, ObjectStore};
use prometheus::Registry;
use skald_model::TenantId;
use skald_runtime::Repeats;

use super::commit::{
    AppliedCommit, Commit, CommitReceipt, CopiesCommit, DeletesCommit, FlushCommit, RewriteCommit,
};
use super::config::CatalogConfig;
use super::delete_lists::DeleteListCodec;
use super::entry::BlockEntry;
use super::error::{Error, Result};
use super::metrics::{ObjectKind, TableMetrics};
use super::snapshot::{NO_VERSION, Snapshot};
use super::tenant::{Maintenance, TenantTable, Tombstones};
use crate::block::{self, BlockMeta, PushList};
use crate::reader::BlockReader;
use crate::store::retry::{Retries, RetryPolicy};
use crate::store::{is_full, put_whole_with};

/// The time for which the only user of the tables believes that nobody else has committed.
const ONLY_USER_TRUST: Duration = Duration::from_secs(30);
/// Bytes that a table takes in memory without its snapshot, its place in the cache included.
const TABLE_BYTES: usize = 1024;

/// The tables of all tenants below one root of a store. Share it by `Arc`; there should be one in a process.
///
/// * [`snapshot`](Self::snapshot) sees every commit that was acknowledged anywhere before it was called.
/// * [`commit_flush`](Self::commit_flush) adds all its blocks or none, exactly once per application id and
///   version, and when it returns, every snapshot taken through this catalog has them.
/// * [`commit_rewrite`](Self::commit_rewrite) replaces blocks; of rewrites with the same base one wins.
///
/// All of them may be dropped at any point: a dropped commit has happened or not, and asking again settles it.
#[derive(Debug)]
pub struct Catalog {
    pub(super) config: CatalogConfig,
    pub(super) store: Arc<dyn ObjectStore>,
    reader: BlockReader,
    root: Path,
    pub(super) metrics: TableMetrics,
    upload_failures: Repeats,
    /// Set in a standalone process, which repairs corrupt Delta logs by itself.
    pub(super) standalone: Option<DeleteListCodec>,
    /// True while a standalone process sees another one on the same store.
    is_shared: AtomicBool,
    /// The tenants whose tables this process has tried to repair.
    pub(super) repaired: tokio::sync::Mutex<BTreeSet<TenantId>>,
    tables: moka::sync::Cache<TenantId, Arc<TenantTable>>,
}

impl Catalog {
    /// A catalog of the tables below `root` (may be empty) of `store`, with its metrics in `registry`. Nothing
    /// is read yet.
    pub fn new(
        config: &CatalogConfig,
        store: Arc<dyn ObjectStore>,
        root: &str,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let config = config.checked();
        let tables = moka::sync::Cache::builder()
            .max_capacity(config.snapshots_bytes_max)
            .weigher(|_, table: &Arc<TenantTable>| {
                let bytes = table.known().map_or(0, |s| s.memory_bytes()) + TABLE_BYTES;
                u32::try_from(bytes).unwrap_or(u32::MAX)
            })
            .build();
        Ok(Self {
            config,
            reader: BlockReader::new(Arc::clone(&store)),
            store,
            root: Path::from(root),
            metrics: TableMetrics::new(registry)?,
            upload_failures: Repeats::default(),
            standalone: None,
            is_shared: AtomicBool::new(false),
            repaired: Default::default(),
            tables,
        })
    }

    /// Configures the catalog for a process that uses the tables alone: queries trust cached snapshots, and a corrupt Delta log
    /// is repaired when it is first read.
    #[must_use]
    pub fn for_only_user(self, codec: DeleteListCodec) -> Self {
        Self { standalone: Some(codec), ..self }
    }

    /// Makes queries refresh their snapshot while another process unexpectedly writes to the tables.
    pub fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::Relaxed);
    }

    /// The same catalog, whose blocks queries read by `reader`.
    #[must_use]
    pub fn with_reader(self, reader: BlockReader) -> Self {
        Self { reader, ..self }
    }

    /// The newest version of the tenant's table: at least as new as when this was called. Empty, with version
    /// -1, while there is no table.
    ///
    /// Costs one small request when there is nothing new.
    pub async fn snapshot(&self, tenant: &TenantId) -> Result<Arc<Snapshot>> {
        self.snapshot_trusting(tenant, Duration::ZERO).await
    }

    /// The same, but if somebody else has got a snapshot meanwhile, it may be so old.
    async fn snapshot_trusting(&self, tenant: &TenantId, trust: Duration) -> Result<Arc<Snapshot>> {
        let table = self.table(tenant);
        let before = table.known();
        let mut refreshed = table.refresh_trusting(trust).await;
        let may_be_corrupt = match &refreshed {
            Ok(snapshot) => snapshot.version == NO_VERSION && before.is_none(),
            Err(error) => matches!(error, Error::Damaged { .. }),
        };
        if let Some(codec) = self.standalone.filter(|_| may_be_corrupt)
            && (refreshed.is_err() || !self.data_files(tenant).await?.is_empty())
        {
            self.repair_log_once(tenant, codec).boxed().await;
            refreshed = table.refresh().await;
        }
        let snapshot = refreshed?;
        self.weigh_again(&table, before.as_ref(), &snapshot);
        Ok(snapshot)
    }

    /// The newest version of the tenant's table for a query: every commit that this process knows of is in it, and every commit of others
    /// if they use the tables, too.
    ///
    /// Costs no request while this process is the only user. What a tool commits meanwhile is seen within half a minute.
    pub async fn snapshot_for_query(&self, tenant: &TenantId) -> Result<Arc<Snapshot>> {
        if self.standalone.is_none() || self.is_shared.load(Ordering::Relaxed) {
            return self.snapshot(tenant).await;
        }
        match self.table(tenant).confirmed_within(ONLY_USER_TRUST) {
            Some(known) => Ok(known),
            None => self.snapshot_trusting(tenant, ONLY_USER_TRUST).await,
        }
    }

    /// The newest version that this process has seen, its own commits included, without a request; `None` if it
    /// has seen none lately.
    pub fn cached(&self, tenant: &TenantId) -> Option<Arc<Snapshot>> {
        self.tables.get(tenant)?.known()
    }

    /// The newest committed version of application `app_id` in the tenant's table.
    pub async fn txn_version(&self, tenant: &TenantId, app_id: &str) -> Result<Option<i64>> {
        Ok(self.snapshot(tenant).await?.txn(app_id))
    }

    /// Uploads the file of a block to `path`, made by [`block_path`](super::block_path). Durable when it
    /// returns; not part of the table before a commit names it.
    ///
    /// A file that an earlier try left at `path` is replaced, because one name stands for one content; but a block that
    /// the table has already is left alone.
    pub async fn put_block(&self, tenant: &TenantId, path: &str, bytes: Bytes) -> Result<()> {
        if self.table(tenant).known_or_load().await?.block(path).is_some() {
            return Ok(());
        }
        self.upload_block(tenant, path, bytes, &Extensions::new()).await
    }

    /// Uploads the file of a block with retries, replacing any file at `path`.
    pub(super) async fn upload_block(
        &self,
        tenant: &TenantId,
        path: &str,
        bytes: Bytes,
        extensions: &Extensions,
    ) -> Result<()> {
        let table = self.table(tenant);
        let location = self.location(tenant, path);
        let policy = RetryPolicy { elapsed_max: self.config.commit_timeout, ..Default::default() };
        let mut retries = Retries::new(policy);
        loop {
            match put_whole_with(&self.store, &location, &bytes, extensions).await {
                Ok(()) => {
                    self.reader.keep(&location, &bytes);
                    return Ok(());
                }
                Err(e) => {
                    if let Some(failures) = self.upload_failures.count() {
                        tracing::warn!(%tenant, path, error = %e, failures, "failed to upload a block; it is tried again");
                    }
                    if is_full(&e) || !retries.pause().await {
                        return Err(table.failed("upload a block", e));
                    }
                }
            }
        }
    }

    /// Adds the blocks of a flush to the tenant's table, which is made if it is not there. The files must lie in
    /// place.
    ///
    /// Flushes of one application id must come in order of their version: if a version that is not older is
    /// committed already, nothing is done and [`CommitReceipt::already`] is set.
    pub async fn commit_flush(&self, tenant: &TenantId, commit: &FlushCommit) -> Result<CommitReceipt> {
        self.commit(tenant, commit).await
    }

    /// Adds blocks that one of several replicas has written. The files must lie in place.
    ///
    /// If the table has them all, nothing is done and [`CommitReceipt::already`] is set.
    pub async fn commit_copies(&self, tenant: &TenantId, commit: &CopiesCommit) -> Result<CommitReceipt> {
        self.commit(tenant, commit).await
    }

    /// The pushes that the entries of a block came with; empty if it does not tell.
    pub async fn pushes(&self, tenant: &TenantId, block: &BlockEntry) -> Result<PushList> {
        let Some(place) = &block.origin.pushes else { return Ok(PushList::default()) };
        let range = place.offset..place.offset.saturating_add(place.length);
        let bytes = self.read_range(tenant, &block.path, range).await?;
        PushList::read(&bytes, place).map_err(|e| Error::unreadable(tenant, &block.path, e))
    }

    /// Reads the end of a block's file of `size` bytes, with its line index: from `from` on, or from an earlier position if the
    /// end begins there. The inner error describes a fault of the block.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn read_end(
        &self,
        tenant: &TenantId,
        path: &str,
        size: u64,
        from: u64,
    ) -> Result<block::Result<BlockMeta>> {
        self.read_end_by(&self.reader, tenant, path, size, from).await
    }

    /// The same, but it reads what the store has, whatever is cached.
    pub(super) async fn read_stored_end(
        &self,
        tenant: &TenantId,
        path: &str,
        size: u64,
        from: u64,
    ) -> Result<block::Result<BlockMeta>> {
        self.read_end_by(&self.reader.without_caches(), tenant, path, size, from).await
    }

    async fn read_end_by(
        &self,
        reader: &BlockReader,
        tenant: &TenantId,
        path: &str,
        size: u64,
        from: u64,
    ) -> Result<block::Result<BlockMeta>> {
        let (location, mut from) = (self.location(tenant, path), from.min(size));
        loop {
            let tail = match reader.read_end(&location, from..size).await {
                Ok(tail) => tail,
                Err(e) => return Err(self.read_error(tenant, path, size, e).await),
            };
            if tail.len() as u64 != size - from {
                let detail = format!("it has fewer than the {size} bytes that the table says");
                return Ok(Err(block::Error::Corrupt { what: "file", detail }));
            }
            match BlockMeta::parse(&tail, size) {
                Err(block::Error::NeedTail { offset }) if offset < from => from = offset,
                parsed => return Ok(parsed),
            }
        }
    }

    /// Replaces blocks of the tenant's table by others, or removes them.
    ///
    /// [`Error::Conflict`] means that another rewrite came between `base` and now.
    pub async fn commit_rewrite(&self, tenant: &TenantId, commit: &RewriteCommit) -> Result<CommitReceipt> {
        self.commit(tenant, commit).await
    }

    /// Notes that more delete requests have been applied to blocks. Other engines see no change.
    ///
    /// [`Error::Conflict`] as for [`Catalog::commit_rewrite`].
    pub async fn commit_applied(&self, tenant: &TenantId, commit: &AppliedCommit) -> Result<CommitReceipt> {
        self.commit(tenant, commit).await
    }

    /// Makes `generation` of the tenant's delete requests the one that counts, in place of `base`: snapshots from then on tell
    /// it ([`Snapshot::deletes`]). A tenant without a table gets one.
    ///
    /// [`Error::Conflict`] means that another generation counts by now.
    pub async fn commit_deletes(
        &self,
        tenant: &TenantId,
        base: u64,
        generation: u64,
    ) -> Result<CommitReceipt> {
        let number = |generation| i64::try_from(generation).unwrap_or(i64::MAX);
        let commit = DeletesCommit { base: number(base), generation: number(generation) };
        self.commit(tenant, &commit).await
    }

    /// The tenant's table without the rewrites (compaction, retention, deletion, restore) after `version`: all blocks of that
    /// version, and those that were flushed since. `None` if the log does not reach back so far. Reads the log anew.
    pub async fn without_rewrites_since(&self, tenant: &TenantId, version: i64) -> Result<Option<Snapshot>> {
        self.table(tenant).without_rewrites_since(version).await
    }

    /// Returns true if the tenant's folder is a copy of another tenant's table, to which this tenant has never committed.
    pub async fn is_copy(&self, tenant: &TenantId) -> Result<bool> {
        self.table(tenant).is_copy().await
    }

    /// Returns true if the tenant's table has a log, readable or not.
    pub async fn has_log(&self, tenant: &TenantId) -> Result<bool> {
        Ok(!self.table(tenant).list(None).await?.is_empty())
    }

    /// Writes a checkpoint of the tenant's table if enough was committed since the last, and then removes from
    /// the log what is older than its retention. To be called now and then by one process per tenant.
    pub async fn maintain(&self, tenant: &TenantId) -> Result<Maintenance> {
        self.table(tenant).maintain().await
    }

    /// Verifies the Delta log, writes a checkpoint if the log is corrupt or has been idle, and deletes expired log files.
    /// Returns the tombstones, by which vacuum knows obsolete files.
    pub async fn vacuum_log(&self, tenant: &TenantId) -> Result<Tombstones> {
        self.table(tenant).vacuum_log().await
    }

    /// Counts a missing or corrupt object in `skald_storage_corruptions_total`.
    pub fn count_corruption(&self, kind: ObjectKind) {
        self.metrics.count_corruption(kind);
    }

    /// Returns the top-level folders whose names are valid tenant ids, in order. In a shared store some are not Skald's.
    pub async fn tenants(&self) -> Result<Vec<TenantId>> {
        let root = (!self.root.as_ref().is_empty()).then_some(&self.root);
        let listing = self.store.list_with_delimiter(root).await;
        let listing = listing.map_err(|e| Error::Listing { source: Arc::new(e) })?;
        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        let mut tenants: Vec<_> = names.filter_map(|name| TenantId::new(name).ok()).collect();
        tenants.sort();
        Ok(tenants)
    }

    /// The place of the block at `path` of the tenant's table in the [`store`](Self::store).
    pub fn location(&self, tenant: &TenantId, path: &str) -> Path {
        path.split('/').fold(self.folder(tenant), |folder, part| folder.join(part))
    }

    /// The reader of blocks for queries.
    pub fn reader(&self) -> &BlockReader {
        &self.reader
    }

    /// Returns true if the store answers and has the place of the tables.
    pub async fn is_reachable(&self) -> bool {
        self.store.list_with_delimiter(Some(&self.root.clone().join(".skald-probe"))).await.is_ok()
    }

    /// The store that the tables are in.
    pub fn store(&self) -> &Arc<dyn ObjectStore> {
        &self.store
    }

    pub(super) fn table(&self, tenant: &TenantId) -> Arc<TenantTable> {
        self.tables.get_with_by_ref(tenant, || {
            let (path, store) = (self.folder(tenant), Arc::clone(&self.store));
            Arc::new(TenantTable::new(self.config, tenant.clone(), store, path, self.metrics.clone()))
        })
    }

    async fn commit(&self, tenant: &TenantId, commit: &impl Commit) -> Result<CommitReceipt> {
        let table = self.table(tenant);
        let before = table.known();
        let committed = table.commit(commit).await?;
        self.weigh_again(&table, before.as_ref(), &committed.snapshot);
        Ok(committed)
    }

    /// Tells the cache that a table has grown or shrunk.
    pub(super) fn weigh_again(
        &self,
        table: &Arc<TenantTable>,
        before: Option<&Arc<Snapshot>>,
        after: &Arc<Snapshot>,
    ) {
        if before.is_none_or(|b| b.version != after.version) {
            self.tables.insert(table.tenant.clone(), Arc::clone(table));
        }
    }

    pub(super) fn folder(&self, tenant: &TenantId) -> Path {
        // As it is: every character of a tenant id is allowed in a path, even those that `join` would escape.
        let root = self.root.as_ref();
        let text = if root.is_empty() { tenant.to_string() } else { format!("{root}/{tenant}") };
        Path::parse(&text).unwrap_or_else(|_| self.root.clone().join(tenant.as_str()))
    }
}
