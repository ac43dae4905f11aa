//! The catalog of all tenants' tables, with an in-memory snapshot cache.
//!
//! A *standalone* process runs without a cluster, and expects to be the only writer of the tables.
//!
//! A *view* is one version of a table, and loads its blocks on demand. A *snapshot* has them loaded already.
//!
//! Methods with large futures return a [`BoxFuture`]. An `async fn` would be compiled again in every crate
//! that awaits it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use object_store::path::Path;
use object_store::{ObjectStore, PutOptions};
use prometheus::Registry;
use skald_cache::{Cache, Policy};
use skald_model::TenantId;
use skald_runtime::LogThrottle;
use tokio::time::Instant;

use super::commit::{
    AppendCommit, Commit, CommitReceipt, ConditionalCommit, DeletesAppliedCommit, DeletesCommit,
    IngestCommit, ProtectCommit, RestoreCommit, RewriteCommit,
};
use super::config::CatalogConfig;
use super::delete_lists::DeleteListCodec;
use super::entry::BlockEntry;
use super::error::{Error, Result};
use super::metrics::{ObjectKind, TableMetrics};
use super::paths::commit_path;
use super::replay::Replay;
use super::snapshot::{NO_VERSION, Snapshot};
use super::state::TableState;
use super::tenant::{DayCache, MaintenanceReport, TenantTable, Tombstones, new_day_cache};
use super::view::TableView;
use crate::block::{self, BlockMeta, PushList};
use crate::day_index::DayIndexCache;
use crate::purpose::Knowledge;
use crate::reader::BlockReader;
use crate::store::read_if_exists;
use crate::store::retry::{RetryPolicy, RetryState};
use crate::store::{is_full, put_object_with};

/// How long a standalone process serves queries from a cached snapshot without checking for external commits.
const STANDALONE_MAX_STALENESS: Duration = Duration::from_secs(30);
/// Memory per cached table, including its cache entry but excluding its snapshot.
const TABLE_OVERHEAD_BYTES: u64 = 1024;

/// The Delta tables of all tenants under one root path of an object store. Create one per process and share
/// it in an `Arc`.
///
/// * [`view`](Self::view) includes every commit that any process acknowledged before the call.
/// * [`commit_after`](Self::commit_after) adds the blocks of a flush atomically and exactly once per application ID and
///   version. After it returns, every snapshot from this catalog includes them.
/// * [`commit_rewrite`](Self::commit_rewrite) replaces blocks. At most one rewrite of a block succeeds.
///
/// All three are cancellation safe. A canceled commit is either fully applied or not at all; retry it to
/// determine the outcome.
#[derive(Debug)]
pub struct Catalog {
    pub(super) config: CatalogConfig,
    pub(super) store: Arc<dyn ObjectStore>,
    reader: BlockReader,
    root: Path,
    pub(super) metrics: TableMetrics,
    upload_failures: LogThrottle,
    /// Set in standalone mode, in which corrupt Delta logs are repaired automatically.
    pub(super) standalone: Option<DeleteListCodec>,
    /// True while a standalone process detects another process on the same store.
    is_shared: AtomicBool,
    /// See [`Self::set_protecting`].
    protects: Arc<AtomicBool>,
    /// When `is_shared` was last cleared. A snapshot from before then may lack the other process's last commit.
    shared_until: parking_lot::Mutex<Option<Instant>>,
    /// See [`Self::note_announcement`].
    announced_at: parking_lot::Mutex<Option<Instant>>,
    corrupt_block_found_at: parking_lot::Mutex<Option<Instant>>,
    /// Tenants for which this process has already attempted an automatic repair.
    pub(super) repaired: tokio::sync::Mutex<BTreeSet<TenantId>>,
    tables: Cache<TenantId, Arc<TenantTable>>,
    day_cache: DayCache,
    pub(crate) day_indexes: DayIndexCache,
    pub(crate) purpose: parking_lot::Mutex<Knowledge>,
}

impl Catalog {
    /// Creates a catalog of the tables under `root` (may be empty) in `store`. Performs no I/O.
    ///
    /// # Errors
    /// Fails if the metrics cannot be registered in `registry`.
    pub fn new(
        config: &CatalogConfig,
        store: Arc<dyn ObjectStore>,
        root: &str,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let config = config.clamped();
        // Table states get 3/8 of the budget, loaded days 4/8, and the headers of day indexes 1/8.
        let capacity_bytes = config.snapshot_cache_bytes / 8 * 3;
        let tables = Cache::weighted(Policy::new(capacity_bytes), move |table: &Arc<TenantTable>| {
            table_weight(table, capacity_bytes)
        });

        Ok(Self {
            config,
            reader: BlockReader::new(Arc::clone(&store)),
            store,
            root: Path::from(root),
            metrics: TableMetrics::register(registry)?,
            upload_failures: LogThrottle::default(),
            standalone: None,
            is_shared: AtomicBool::new(false),
            protects: Arc::new(AtomicBool::new(true)),
            shared_until: Default::default(),
            announced_at: Default::default(),
            corrupt_block_found_at: Default::default(),
            repaired: Default::default(),
            tables,
            day_cache: new_day_cache(config.snapshot_cache_bytes / 2),
            day_indexes: DayIndexCache::new(config.snapshot_cache_bytes / 8),
            purpose: Default::default(),
        })
    }

    /// Configures the catalog for a process that is the only writer: queries use cached snapshots, and a
    /// corrupt Delta log is repaired on first read.
    #[must_use]
    pub fn into_standalone(self, codec: DeleteListCodec) -> Self {
        Self { standalone: Some(codec), ..self }
    }

    /// Decides whether tables become *protected*, as they do by default: they then require a Delta writer feature that only
    /// Skald has, so that other engines can only read them. A protected table stays so.
    pub fn set_protecting(&self, protects: bool) {
        self.protects.store(protects, Ordering::Relaxed);
    }

    /// Returns whether tables become [protected](Self::set_protecting).
    pub fn is_protecting(&self) -> bool {
        self.protects.load(Ordering::Relaxed)
    }

    /// Makes the tenant's table [protected](Self::set_protecting), if tables become so.
    ///
    /// # Errors
    /// Fails if the store fails, or the Delta log is unreadable.
    pub fn protect<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let commit = ProtectCommit { file_retention: self.config.file_retention };
            let table = match self.cached(tenant) {
                Some(table) => table,
                None => self.view(tenant).await?,
            };
            if self.is_protecting() && commit.change(&table).is_some() {
                self.commit(tenant, &commit).await?;
            }
            Ok(())
        })
    }

    /// Tells a standalone catalog whether another process has been detected on the same store. While that is
    /// the case, every query refreshes its snapshot instead of trusting the cached one. So does the next query of each tenant.
    pub fn set_shared(&self, is_shared: bool) {
        let mut shared_until = self.shared_until.lock();
        if self.is_shared.swap(is_shared, Ordering::Relaxed) {
            *shared_until = Some(Instant::now());
        }
    }

    /// Tells a standalone catalog that a command may have committed. It trusts what it reads from now on until the next call.
    pub fn note_announcement(&self) {
        *self.announced_at.lock() = Some(Instant::now());
    }

    /// Sets the reader that queries use for blocks.
    #[must_use]
    pub fn with_reader(self, reader: BlockReader) -> Self {
        Self { reader, ..self }
    }

    /// Returns a version of the tenant's table that includes every commit acknowledged before the call. If
    /// the table does not exist, it is empty and has version [`NO_VERSION`].
    ///
    /// Costs one small request if there are no new commits.
    ///
    /// # Errors
    /// Fails if the store fails, or if the Delta log is corrupt or incompatible.
    pub async fn view(&self, tenant: &TenantId) -> Result<TableView> {
        self.view_with_max_staleness(tenant, Duration::ZERO).await
    }

    /// Like [`Self::view`], with all blocks loaded. Its cost grows with the table, so it is meant for tools.
    ///
    /// # Errors
    /// Same as [`Self::view`].
    pub async fn snapshot(&self, tenant: &TenantId) -> Result<Arc<Snapshot>> {
        self.view(tenant).await?.load_all().await
    }

    /// Like [`Self::view`], but accepts a cached version that was validated within `max_staleness`.
    fn view_with_max_staleness<'a>(
        &'a self,
        tenant: &'a TenantId,
        max_staleness: Duration,
    ) -> BoxFuture<'a, Result<TableView>> {
        Box::pin(async move {
            let table = self.table(tenant);
            let before = table.cached();
            let mut refreshed = table.refresh_with_max_staleness(max_staleness).await;

            // If the first load finds no log, the table is either new or has lost its log. The listing below
            // tells these cases apart, because a new table has no data files.
            let may_be_corrupt = match &refreshed {
                Ok(snapshot) => snapshot.version == NO_VERSION && before.is_none(),
                Err(error) => matches!(error, Error::Corrupt { .. }),
            };
            if may_be_corrupt
                && let Some(codec) = self.standalone
                && (refreshed.is_err() || !self.data_files(tenant).await?.is_empty())
            {
                self.repair_log_once(tenant, codec).boxed().await;
                refreshed = table.refresh().await;
            }

            let state = refreshed?;
            self.update_cache_weight(&table, before.as_deref(), &state);
            Ok(table.view(state))
        })
    }

    /// Returns a version for a query. It includes all commits of this process and, unless the process is
    /// standalone, all commits of other processes.
    ///
    /// In standalone mode the snapshot usually comes from the cache, and external commits become visible
    /// within 30 seconds, if they are [announced](Self::note_announcement).
    ///
    /// # Errors
    /// Same as [`Self::view`].
    pub async fn view_for_query(&self, tenant: &TenantId) -> Result<TableView> {
        if self.standalone.is_none() || self.is_shared.load(Ordering::Relaxed) {
            return self.view(tenant).await;
        }
        let table = self.table(tenant);
        let quiet_time = self.announced_at.lock().map_or_default(|at| at.elapsed());
        let time_alone = self.shared_until.lock().map_or(Duration::MAX, |at| at.elapsed());
        match table.validated_within(STANDALONE_MAX_STALENESS.max(quiet_time).min(time_alone)) {
            Some(state) => Ok(table.view(state)),
            None => self.view_with_max_staleness(tenant, STANDALONE_MAX_STALENESS.min(time_alone)).await,
        }
    }

    /// Returns the cached version without I/O; it includes this process's own commits. Returns `None` if none
    /// is cached or it is stale.
    pub fn cached(&self, tenant: &TenantId) -> Option<TableView> {
        let table = self.tables.get(tenant)?;
        Some(table.view(table.cached()?))
    }

    /// Uploads a block to `path`, which must come from [`block_path`](super::block_path). The file is durable
    /// on return, but is not part of the table until a commit adds it.
    ///
    /// A file from an earlier attempt is overwritten, which is safe because the name determines the content.
    /// The upload is skipped if the block is already committed.
    ///
    /// # Errors
    /// Fails if the table cannot be read, the store is full, or retries fail for `commit_timeout`.
    pub async fn put_block(&self, tenant: &TenantId, path: &str, bytes: Bytes) -> Result<()> {
        let table = self.table(tenant);
        if table.view(table.cached_or_load().await?).contains(path).await? {
            return Ok(());
        }
        self.upload_block(tenant, &self.location(tenant, path), bytes, &PutOptions::default()).await
    }

    /// Uploads a block with retries, overwriting any file at `location`.
    pub(super) async fn upload_block(
        &self,
        tenant: &TenantId,
        location: &Path,
        bytes: Bytes,
        options: &PutOptions,
    ) -> Result<()> {
        let table = self.table(tenant);
        let policy = RetryPolicy { max_elapsed: self.config.commit_timeout, ..Default::default() };
        let mut retries = RetryState::new(policy);

        loop {
            let Err(error) = put_object_with(&self.store, location, &bytes, options.clone()).await else {
                self.reader.cache_block(location, &bytes);
                return Ok(());
            };

            if let Some(failures) = self.upload_failures.record() {
                tracing::warn!(
                    %tenant,
                    path = %location,
                    %error,
                    failures,
                    "failed to upload block, retrying"
                );
            }
            if is_full(&error) || !retries.backoff().await {
                return Err(table.store_error("upload a block", error));
            }
        }
    }

    /// Adds the blocks not yet in the table, deduplicating by path. The files must already be uploaded.
    ///
    /// If the table has all of them, the call is a no-op and sets [`CommitReceipt::already_committed`].
    ///
    /// # Errors
    /// [`Error::Unconfirmed`] if the outcome is unknown. Also fails if a block or the Delta log is invalid.
    pub fn commit_append<'a>(
        &'a self,
        tenant: &'a TenantId,
        commit: &'a AppendCommit,
    ) -> BoxFuture<'a, Result<CommitReceipt>> {
        Box::pin(async move { self.commit(tenant, commit).await })
    }

    /// Adds uploaded blocks to the tenant's table, creating the table if necessary. With a `base`, the commit must directly follow
    /// that version.
    ///
    /// Flushes of one application ID must be committed in version order. If the table already has this
    /// version or a later one, the call is a no-op and sets [`CommitReceipt::already_committed`].
    ///
    /// # Errors
    /// [`Error::Conflict`] if another commit follows `base`. Otherwise the same as [`Self::commit_append`].
    pub fn commit_after<'a>(
        &'a self,
        tenant: &'a TenantId,
        commit: &'a IngestCommit,
        base: Option<i64>,
    ) -> BoxFuture<'a, Result<CommitReceipt>> {
        let commit: &(dyn Commit + Sync) = match commit {
            IngestCommit::Flush(commit) => commit,
            IngestCommit::Append(commit) => commit,
        };
        Box::pin(async move {
            Box::pin(self.claim_purpose(tenant)).await.map_err(|error| {
                let source = object_store::Error::Generic { store: "purpose", source: error.into() };
                self.table(tenant).store_error("prepare the first flush", source)
            })?;
            self.commit(tenant, &ConditionalCommit { commit, base }).await
        })
    }

    /// Reads the list of pushes that a block's entries came from. It is empty if the block has no push list.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the block is missing or corrupt; [`Error::Store`] if the store fails.
    pub async fn read_push_list(&self, tenant: &TenantId, block: &BlockEntry) -> Result<PushList> {
        let Some(section) = &block.origin.pushes else { return Ok(PushList::default()) };
        let range = section.offset..section.offset.saturating_add(section.length);
        let bytes = self.read_range(tenant, &block.path, range).await?;
        PushList::read(&bytes, section).map_err(|e| Error::unreadable(tenant, &block.path, e))
    }

    /// Reads the footer and stream index of a block of `size` bytes. The first read starts at offset `from` and
    /// is extended backward if the footer starts earlier. The inner error indicates a corrupt block.
    ///
    /// # Errors
    /// As classified by [`Catalog::read_error`].
    pub fn read_block_meta<'a>(
        &'a self,
        tenant: &'a TenantId,
        path: &'a str,
        size: u64,
        from: u64,
    ) -> BoxFuture<'a, Result<block::Result<BlockMeta>>> {
        Box::pin(async move { self.read_block_meta_with(&self.reader, tenant, path, size, from).await })
    }

    pub(super) async fn read_block_meta_with(
        &self,
        reader: &BlockReader,
        tenant: &TenantId,
        path: &str,
        size: u64,
        from: u64,
    ) -> Result<block::Result<BlockMeta>> {
        let location = self.location(tenant, path);
        let mut from = from.min(size);
        loop {
            let tail = match reader.read_footer(&location, from..size).await {
                Ok(tail) => tail,
                Err(e) => return Err(self.read_error(tenant, path, size, e).await),
            };
            if tail.len() as u64 != size - from {
                let detail = format!("shorter than the {size} bytes recorded in the Delta log");
                return Ok(Err(block::Error::Corrupt { what: "file", detail }));
            }

            match BlockMeta::parse(&tail, size) {
                Err(block::Error::NeedTail { offset }) if offset < from => from = offset,
                parsed => return Ok(parsed),
            }
        }
    }

    /// Atomically replaces or removes blocks in the tenant's table.
    ///
    /// # Errors
    /// [`Error::Conflict`] if another rewrite has removed or changed one of the blocks since the base snapshot.
    pub fn commit_rewrite<'a>(
        &'a self,
        tenant: &'a TenantId,
        commit: &'a RewriteCommit,
    ) -> BoxFuture<'a, Result<CommitReceipt>> {
        Box::pin(async move { self.commit(tenant, commit).await })
    }

    /// Like [`Self::commit_rewrite`], for a commit that adds blocks which other commits may add too.
    ///
    /// # Errors
    /// [`Error::Conflict`] if any other rewrite was committed after the base snapshot.
    pub fn commit_restore<'a>(
        &'a self,
        tenant: &'a TenantId,
        commit: &'a RewriteCommit,
    ) -> BoxFuture<'a, Result<CommitReceipt>> {
        Box::pin(async move { self.commit(tenant, &RestoreCommit(commit)).await })
    }

    /// Records that further delete requests have been applied to blocks without changing their data.
    ///
    /// # Errors
    /// [`Error::Conflict`], as for [`Catalog::commit_rewrite`].
    pub fn commit_deletes_applied<'a>(
        &'a self,
        tenant: &'a TenantId,
        commit: &'a DeletesAppliedCommit,
    ) -> BoxFuture<'a, Result<CommitReceipt>> {
        Box::pin(async move { self.commit(tenant, commit).await })
    }

    /// Advances the tenant's delete request generation from `base` to `generation`, creating the table if
    /// necessary. The generation is the version number of the list of delete requests. Later snapshots report
    /// it as [`delete_generation`](super::TableHeader::delete_generation).
    ///
    /// # Errors
    /// [`Error::Conflict`] if the current generation is neither `base` nor `generation`.
    pub fn commit_deletes<'a>(
        &'a self,
        tenant: &'a TenantId,
        base: u64,
        generation: u64,
    ) -> BoxFuture<'a, Result<CommitReceipt>> {
        Box::pin(async move {
            let commit = DeletesCommit {
                base: i64::try_from(base).unwrap_or(i64::MAX),
                generation: i64::try_from(generation).unwrap_or(i64::MAX),
            };
            self.commit(tenant, &commit).await
        })
    }

    /// Replays the Delta log, skipping all rewrites (compaction, retention, deletion, restore) after
    /// `version`. The result has the blocks of that version plus those flushed since. Returns `None` if the
    /// log no longer covers `version`.
    ///
    /// # Errors
    /// Same as [`Self::view`].
    pub async fn without_rewrites_since(&self, tenant: &TenantId, version: i64) -> Result<Option<Snapshot>> {
        self.table(tenant).without_rewrites_since(version).await
    }

    /// Returns true if the tenant's directory is a copy of another tenant's table and this tenant has never
    /// committed to it.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn is_copy(&self, tenant: &TenantId) -> Result<bool> {
        self.table(tenant).is_copy().await
    }

    /// Returns true if the tenant's table has a Delta log, even an unreadable one.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn has_delta_log(&self, tenant: &TenantId) -> Result<bool> {
        Ok(!self.table(tenant).list_log_files(None).await?.is_empty())
    }

    /// Returns the application IDs of the table's first commit, if that still exists and has added blocks.
    pub(crate) async fn first_append_app_ids(&self, tenant: &TenantId) -> Result<Option<Vec<String>>> {
        let commit = read_if_exists(self.store(), &commit_path(&self.table_root(tenant), 0)).await;
        let commit = commit.map_err(|e| self.table(tenant).store_error("read the first commit", e))?;
        let replay = commit.and_then(|commit| Replay::from_commit(0, &commit).ok());
        let append = replay.filter(|replay| !replay.changes.adds.is_empty());
        Ok(append.map(|replay| replay.changes.txns.into_iter().map(|(id, _)| id).collect()))
    }

    /// Writes a checkpoint if the checkpoint interval is reached, deletes expired log files, and [protects](Self::protect) the
    /// table. One process per tenant should call this periodically.
    ///
    /// # Errors
    /// Fails if the store fails, or if the Delta log is corrupt or incompatible.
    pub fn maintain<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<MaintenanceReport>> {
        Box::pin(async move {
            let report = self.table(tenant).maintain().await?;
            self.protect(tenant).await?;
            Ok(report)
        })
    }

    /// Verifies the Delta log, writes a checkpoint if the log is corrupt or has been idle, and deletes
    /// expired log files. Returns at least the tombstones of the partitions `dates`, which vacuum uses to identify
    /// obsolete data files.
    ///
    /// # Errors
    /// Fails if the table cannot be loaded, or has lost commits.
    pub fn vacuum_log<'a>(
        &'a self,
        tenant: &'a TenantId,
        dates: &'a BTreeSet<i32>,
    ) -> BoxFuture<'a, Result<Tombstones>> {
        Box::pin(async move { self.table(tenant).vacuum_log(dates).await })
    }

    /// Counts a missing or corrupt object in `skald_storage_corruptions_total`.
    pub fn count_corruption(&self, kind: ObjectKind) {
        self.metrics.count_corruption(kind);
        if kind == ObjectKind::Block {
            *self.corrupt_block_found_at.lock() = Some(Instant::now());
        }
    }

    /// Returns how long ago this process last met a missing or corrupt block, if it has.
    pub fn since_corrupt_block(&self) -> Option<Duration> {
        self.corrupt_block_found_at.lock().map(|found_at| found_at.elapsed())
    }

    /// Lists the top-level directories whose names are valid tenant IDs, sorted. In a shared store, some may
    /// not be Skald tables.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn tenants(&self) -> Result<Vec<TenantId>> {
        let root = if self.root.as_ref().is_empty() { None } else { Some(&self.root) };
        let listing = self.store.list_with_delimiter(root).await;
        let listing = listing.map_err(|e| Error::Listing { source: Arc::new(e) })?;

        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        let mut tenants: Vec<_> = names.filter_map(|name| TenantId::new(name).ok()).collect();
        tenants.sort();
        Ok(tenants)
    }

    /// Resolves `path`, which is relative to the tenant's table, to a location in the [`store`](Self::store).
    pub fn location(&self, tenant: &TenantId, path: &str) -> Path {
        path.split('/').fold(self.table_root(tenant), |parent, part| parent.join(part))
    }

    /// Returns the block reader for queries.
    pub fn reader(&self) -> &BlockReader {
        &self.reader
    }

    /// Returns true if the store is reachable and the catalog's root can be listed.
    pub async fn is_reachable(&self) -> bool {
        self.store.list_with_delimiter(Some(&self.root.clone().join(".skald-probe"))).await.is_ok()
    }

    /// Returns the object store that holds the tables.
    pub fn store(&self) -> &Arc<dyn ObjectStore> {
        &self.store
    }

    pub(super) fn table(&self, tenant: &TenantId) -> Arc<TenantTable> {
        self.tables.get_or_insert_with(tenant, || {
            let path = self.table_root(tenant);
            let store = Arc::clone(&self.store);
            Arc::new(TenantTable::new(
                self.config,
                tenant.clone(),
                store,
                path,
                self.metrics.clone(),
                self.day_cache.clone(),
                self.protects.clone(),
            ))
        })
    }

    pub(super) async fn commit(&self, tenant: &TenantId, commit: &impl Commit) -> Result<CommitReceipt> {
        let table = self.table(tenant);
        let before = table.cached();
        let committed = table.commit(commit).await?;
        self.update_cache_weight(&table, before.as_deref(), &committed.table);
        Ok(committed)
    }

    /// Reinserts a table whose snapshot has changed, so that the cache recomputes its weight.
    pub(super) fn update_cache_weight(
        &self,
        table: &Arc<TenantTable>,
        before: Option<&TableState>,
        after: &TableState,
    ) {
        let is_unchanged = before
            .is_some_and(|before| before.version == after.version && before.checkpoint == after.checkpoint);
        if !is_unchanged {
            self.tables.insert(table.tenant.clone(), Arc::clone(table));
        }
    }

    pub(super) fn table_root(&self, tenant: &TenantId) -> Path {
        // Use the tenant ID verbatim: all its characters are valid in a path, but `join` would escape some.
        let root = self.root.as_ref();
        let path = if root.is_empty() { tenant.to_string() } else { format!("{root}/{tenant}") };
        Path::parse(&path).unwrap_or_else(|_| self.root.clone().join(tenant.as_str()))
    }
}

/// Returns the bytes that `table` is charged in a cache of `capacity_bytes`.
fn table_weight(table: &TenantTable, capacity_bytes: u64) -> usize {
    let bytes = table.cached().map_or(0, |state| state.memory_bytes()) as u64;
    // The charge is capped at a quarter of the cache, so that a very large state stays cached. Evicting it would save
    // no memory, because every flush and query would load it again. It shrinks with its next checkpoint.
    (bytes.min(capacity_bytes / 4) + TABLE_OVERHEAD_BYTES) as usize
}
