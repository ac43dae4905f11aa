//! The Delta Lake implementation of [`Table`]: encodes memtables as Parquet blocks and commits them.
//!
//! Commits record how far the WAL is flushed as a Delta transaction (`txn`) version. The application ID
//! includes the incarnation ([`Lineage`]). With replication, a commit also carries a [`PushList`].

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use skald_cluster::{Role, Topology};
use skald_model::{Error, Kind, Result, TenantId};
use skald_removal::{DeleteRequest, FlushRules};
use skald_storage::block::{self, BlockOptions, BlockWriter, FieldOptions, FinishedBlock, PushList};
use skald_storage::table::{
    self, AppendCommit, BlockOrigin, Catalog, CommitReceipt, FlushCommit, INGESTER_APP_PREFIX, IngestCommit,
    NewBlock, TableHeader, TableView, block_path,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use crate::deletes::FlushDeletes;
use crate::deletes::apply_deletes;
use crate::instance::Instance;
use crate::lineage::Lineage;
use crate::memtable::{DayRows, Memtable};
use crate::push_lists::PushListCache;
use crate::table::{FlushPart, PartWatermark, Table, TableWatermark};
use crate::wal::Lsn;

/// Maximum number of push lists that one call reads from the object store concurrently.
const MAX_CONCURRENT_LIST_READS: usize = 4;
/// After losing this many races, a flush commits without checking for duplicates, so that it cannot starve.
const MAX_COMMIT_RACES: usize = 16;
/// Logs usually compress by at least this factor. Used to preallocate the buffer of a block.
const EXPECTED_COMPRESSION_RATIO: u64 = 5;
/// The bytes that are preallocated for a block in addition to its compressed lines.
const BLOCK_OVERHEAD_BYTES: usize = 4096;

/// Writes one ingester's memtables to the tenants' Delta tables in a [`Catalog`].
pub struct DeltaTable {
    catalog: Arc<Catalog>,
    options: BlockOptions,
    fields: Option<FieldOptions>,
    /// The ingester's instance ID.
    writer: String,
    lineage: Lineage,
    deletes: Option<FlushDeletes>,
    /// Used to check whether a compactor is available to checkpoint the tables.
    topology: Option<Arc<Topology>>,
}

/// An encoded block that has not been uploaded yet.
#[derive(Debug)]
struct BuiltBlock {
    meta: NewBlock,
    bytes: Bytes,
}

impl DeltaTable {
    /// Creates a writer that commits to the tables in `catalog` as `instance`.
    pub fn new(catalog: Arc<Catalog>, options: BlockOptions, instance: &Instance) -> Self {
        let writer = instance.id.clone();
        let lineage = instance.lineage.clone();
        Self { catalog, options, fields: None, writer, lineage, deletes: None, topology: None }
    }

    /// Applies delete requests to flushed entries.
    #[must_use]
    pub fn with_deletes(self, deletes: FlushDeletes) -> Self {
        Self { deletes: Some(deletes), ..self }
    }

    /// Adds field columns to flushed blocks, unless `fields` is `None`. A field column stores a value that
    /// the `json` or `logfmt` stage would extract, so that queries need not parse the lines.
    #[must_use]
    pub fn with_fields(self, fields: Option<FieldOptions>) -> Self {
        Self { fields, ..self }
    }

    /// Leaves Delta checkpoints to the compactors while `topology` has an active one.
    #[must_use]
    pub fn with_topology(self, topology: Arc<Topology>) -> Self {
        Self { topology: Some(topology), ..self }
    }

    /// Encodes the blocks of `part` on the blocking thread pool.
    async fn build_blocks(&self, tenant: &TenantId, part: &FlushPart) -> Result<Vec<BuiltBlock>> {
        let rules = match &self.deletes {
            Some(deletes) => deletes.flush_rules(tenant).await?,
            None => None,
        };

        // Clones of a WAL volume may assign the same LSNs to different entries. The fingerprint is part of
        // the block names, so mixing the incarnation into it keeps the clones' names distinct.
        let last_lsn = part.memtable.lsn_range().unwrap_or_default().max;
        let incarnation = self.lineage.incarnation_at(last_lsn);
        let fingerprint = xxh3_64_with_seed(incarnation.as_bytes(), part.fingerprint);
        let part = FlushPart { fingerprint, ..part.clone() };

        let options = self.options;
        let fields = self.fields.clone();
        let writer = self.writer.clone();
        skald_runtime::blocking(move || {
            encode_blocks(&part, rules.as_ref(), &options, fields.as_ref(), &writer)
        })
        .await
        .map_err(|e| Error::internal(format!("block builder panicked: {e}")))?
        .map_err(|e| Error::internal(format!("failed to build block: {e}")))
    }

    async fn upload(&self, tenant: &TenantId, built: Vec<BuiltBlock>) -> Result<Vec<NewBlock>> {
        let mut blocks = Vec::with_capacity(built.len());
        for block in built {
            self.catalog.put_block(tenant, &block.meta.path, block.bytes).await?;
            blocks.push(block.meta);
        }
        Ok(blocks)
    }

    /// Adds to `lists` the uncached push lists of blocks with entries received in or after the second `since`.
    async fn read_new_lists(
        &self,
        tenant: &TenantId,
        table: &TableView,
        lists: &mut PushListCache,
        since: i64,
    ) -> Result<()> {
        lists.version = Some(table.version);
        let snapshot = table.load(table.dates_received_since(since)).await?;
        let unread: Vec<_> = snapshot
            .blocks
            .iter()
            .filter(|block| block.origin.pushes.is_some() && block.origin.max_received >= since)
            .filter(|block| !lists.contains(&block.path))
            .cloned()
            .collect();

        let reads = unread.into_iter().map(|block| async move {
            let list = self.catalog.read_push_list(tenant, &block).await;
            (block, list)
        });
        let mut reads = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_LIST_READS);
        while let Some((block, list)) = reads.next().await {
            let list = match list {
                // Treat a corrupt block as holding no pushes, so that this replica flushes its own copy.
                Err(table::Error::Unreadable { .. }) => PushList::default(),
                list => list?,
            };
            lists.insert(&block.path, block.origin.max_received, list);
        }
        Ok(())
    }

    /// Commits the blocks of `part`, unless another replica has committed one of its pushes since the part was
    /// selected. Skald's queries would deduplicate the copies, but other readers of the Delta table would not.
    ///
    /// The check is optimistic: it reads the push lists of one table version, commits on condition that this
    /// version is still the latest, and starts over if another writer won the race.
    async fn commit_once(
        &self,
        tenant: &TenantId,
        part: &FlushPart,
        commit: &IngestCommit,
    ) -> Result<CommitReceipt> {
        let Some(pushes) = &part.pushes else {
            // Without replication, no other ingester has these pushes, so the commit is unconditional.
            return Ok(self.catalog.commit_after(tenant, commit, None).await?);
        };
        let since = part.memtable.received_range().unwrap_or_default().min;

        // `lists` holds only the lists of blocks that have not been checked against this part yet.
        let mut lists = part.known_lists.for_later_blocks();
        for _ in 0..MAX_COMMIT_RACES {
            // The cached view is recent enough, because the catalog refreshes it when a commit conflicts.
            let table = match self.catalog.cached(tenant) {
                Some(table) => table,
                None => self.catalog.view(tenant).await?,
            };
            self.read_new_lists(tenant, &table, &mut lists, since).await?;
            if lists.iter_from(0).any(|list| pushes.overlaps(list)) {
                return Err(Error::new(Kind::SnapshotTooOld, "another replica has flushed the same pushes"));
            }

            match self.catalog.commit_after(tenant, commit, Some(table.version)).await {
                Err(table::Error::Conflict { .. }) => lists = lists.for_later_blocks(),
                receipt => return Ok(receipt?),
            }
        }
        Ok(self.catalog.commit_after(tenant, commit, None).await?)
    }

    fn app_id(&self, incarnation: &str) -> String {
        format!("{INGESTER_APP_PREFIX}{}-{incarnation}", self.writer)
    }

    fn watermark_at(&self, snapshot: &TableHeader) -> TableWatermark {
        let flushed_lsn = self.lineage.flushed_lsn(|incarnation| {
            let app_version = snapshot.txn(&self.app_id(incarnation))?;
            Lsn::try_from(app_version).ok()
        });
        TableWatermark { version: snapshot.version, flushed_lsn }
    }

    /// Checkpoints the table if there is no active compactor to do so. A failure does not affect the
    /// preceding commit.
    async fn maintain(&self, tenant: &TenantId) {
        if self.topology.as_ref().is_some_and(|topology| !topology.view().active(Role::Compactor).is_empty())
        {
            return;
        }
        if let Err(error) = self.catalog.maintain(tenant).await {
            tracing::warn!(%tenant, %error, "failed to checkpoint table, will retry after the next flush");
        }
    }
}

#[async_trait]
impl Table for DeltaTable {
    async fn watermark(&self, tenant: &TenantId) -> Result<TableWatermark> {
        Ok(self.watermark_at(&*self.catalog.view(tenant).await?))
    }

    async fn is_reachable(&self) -> bool {
        self.catalog.is_reachable().await
    }

    async fn delete_fence(&self, tenant: &TenantId) -> Result<i64> {
        let Some(deletes) = &self.deletes else { return Ok(0) };
        let table = self.catalog.view(tenant).await?;
        let compiled = deletes.lists.for_snapshot(tenant, &table).await?.unwrap_or_default();
        Ok(compiled.list.requests.iter().map(DeleteRequest::accepted).max().unwrap_or(0))
    }

    async fn delete_horizon(&self, tenant: &TenantId) -> Result<i64> {
        match &self.deletes {
            Some(deletes) => deletes.delete_horizon(tenant).await,
            None => Ok(0),
        }
    }

    async fn read_push_lists(
        &self,
        tenant: &TenantId,
        lists: &mut PushListCache,
        since: i64,
    ) -> Result<TableWatermark> {
        let table = self.catalog.view(tenant).await?;
        self.read_new_lists(tenant, &table, lists, since).await?;
        Ok(self.watermark_at(&table))
    }

    async fn commit(&self, tenant: &TenantId, part: &FlushPart) -> Result<i64> {
        let built = self.build_blocks(tenant, part).await?;
        let blocks = self.upload(tenant, built).await?;

        // A `Complete` part finishes the oldest memtable and advances the flushed LSN. A `Partial` part leaves
        // that LSN unchanged, because earlier or other entries are still unflushed.
        //
        // Both kinds of commit are idempotent. The catalog recognizes a repeated complete part by its last
        // LSN (a Delta transaction version), even after its blocks were compacted. It recognizes a repeated
        // partial part by its block names.
        let commit = match part.watermark {
            PartWatermark::Complete(last_lsn) => {
                let app_id = self.app_id(self.lineage.incarnation_at(last_lsn));
                let app_version = i64::try_from(last_lsn)
                    .map_err(|_| Error::internal("LSN overflows the Delta transaction version"))?;
                IngestCommit::Flush(FlushCommit { blocks, app_id, app_version })
            }
            PartWatermark::Partial(flushed_lsn) => {
                // If nothing is flushed yet, `Lsn::MAX` selects the running incarnation.
                let app_id = self.app_id(self.lineage.incarnation_at(flushed_lsn.unwrap_or(Lsn::MAX)));
                let app_version = flushed_lsn.and_then(|lsn| i64::try_from(lsn).ok());
                IngestCommit::Append(AppendCommit { blocks, app_id, app_version })
            }
        };

        let committed = self.commit_once(tenant, part, &commit).await?;
        self.maintain(tenant).await;
        Ok(committed.table.version)
    }
}

/// Applies delete requests to `part` and encodes one block per UTC day. If a delete request that can still be
/// canceled was accepted while the memtable was filling, the entries received before and after it may go to
/// separate blocks, because the request applies only to the earlier ones.
///
/// Block names are deterministic: the same part and rules produce the same names.
fn encode_blocks(
    part: &FlushPart,
    rules: Option<&FlushRules>,
    options: &BlockOptions,
    fields: Option<&FieldOptions>,
    writer: &str,
) -> block::Result<Vec<BuiltBlock>> {
    let plans = plan_blocks(part, rules, writer);

    let mut blocks = Vec::with_capacity(plans.len());
    for BlockPlan { path, date, memtable, streams, pushes } in plans {
        let FinishedBlock { output, summary, pushes } =
            encode_block(&memtable, &streams, pushes, options, fields)?;

        let received = memtable.received_range().unwrap_or_default();
        let arrivals = memtable.arrivals(&streams);
        // `level` and `sorted_run` describe the compaction that wrote a block, and are 0 for a flushed block.
        let origin = BlockOrigin {
            level: 0,
            min_received: received.min,
            max_received: received.max,
            part: part.attempt,
            writer: writer.to_owned(),
            pushes,
            delete_generation: rules.map_or(0, |rules| rules.applied.generation()),
            sorted_run: 0,
            imports: memtable.listed_imports(&streams, &arrivals),
            arrivals,
        };
        let ids = streams.iter().map(|day| memtable.streams()[day.stream].id.0 as i64);
        let stream_ids = ids.clone().min().zip(ids.max());

        let meta = NewBlock { path, date, summary, origin, stream_ids };
        blocks.push(BuiltBlock { meta, bytes: output.into() });
    }
    Ok(blocks)
}

/// The location and contents of a block that has yet to be encoded.
struct BlockPlan {
    path: String,
    date: i32,
    memtable: Arc<Memtable>,
    streams: Vec<DayRows>,
    pushes: Option<PushList>,
}

fn plan_blocks(part: &FlushPart, rules: Option<&FlushRules>, writer: &str) -> Vec<BlockPlan> {
    let name = block_name(part, rules, writer);

    let mut plans = Vec::new();
    for (split_index, memtable) in apply_deletes(&part.memtable, rules).into_iter().enumerate() {
        for (date, streams) in memtable.rows_by_day() {
            let path = match split_index {
                0 => block_path(date, &name),
                _ => block_path(date, &format!("{name}-p{split_index}")),
            };
            plans.push(BlockPlan { path, date, memtable: memtable.clone(), streams, pushes: None });
        }
    }

    // The push list describes the whole part. All blocks of the part become visible in one commit, so it is
    // enough to store the list in one of them.
    if let Some(last) = plans.last_mut() {
        last.pushes.clone_from(&part.pushes);
    }
    plans
}

/// Returns the file name, without an extension. Its `-d` suffix identifies the version of the delete requests,
/// because different requests give the same part different contents.
fn block_name(part: &FlushPart, rules: Option<&FlushRules>, writer: &str) -> String {
    let FlushPart { memtable, attempt, fingerprint, .. } = part;
    let lsns = memtable.lsn_range().unwrap_or_default();
    let first_second = memtable.received_range().unwrap_or_default().min;

    let mut name = format!("{first_second}-{writer}-{}-{}-{attempt}-{fingerprint:016x}", lsns.min, lsns.max);
    if let Some(rules) = rules {
        name += &format!("-d{}-{}", rules.generation, rules.applied.generation());
    }
    name
}

fn encode_block(
    memtable: &Memtable,
    streams: &[DayRows],
    pushes: Option<PushList>,
    options: &BlockOptions,
    fields: Option<&FieldOptions>,
) -> block::Result<FinishedBlock<Vec<u8>>> {
    let line_bytes: u64 = streams.iter().map(|day| memtable.streams()[day.stream].bytes).sum();
    let output =
        Vec::with_capacity((line_bytes / EXPECTED_COMPRESSION_RATIO) as usize + BLOCK_OVERHEAD_BYTES);
    let mut writer = BlockWriter::with_output(output, options)?;
    if let Some(fields) = fields {
        writer.enable_field_columns(fields.clone());
    }
    if let Some(pushes) = pushes {
        writer.set_pushes(pushes);
    }

    let batches = memtable.batches();
    for day in streams {
        let stream = &memtable.streams()[day.stream];
        writer.begin_stream(&stream.labels, stream.id)?;
        for row in &stream.rows[day.rows.clone()] {
            writer.add_row(row.timestamp, batches.line(row), batches.metadata(row))?;
        }
    }

    writer.finish()
}
