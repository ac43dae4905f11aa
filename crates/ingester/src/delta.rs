//! Writes segments as blocks of the tenant's Delta table.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use skald_cluster::{Role, Topology};
use skald_model::limits::DeletionMode;
use skald_model::{Error, Result, TenantId};
use skald_removal::{CompiledDelete, FlushRules};
use skald_storage::block::{
    self, BlockOptions, BlockSummary, BlockWriter, FieldOptions, PushList, PushesPlace,
};
use skald_storage::table::{
    self, BlockEntry, BlockOrigin, Catalog, CopiesCommit, FlushCommit, INGESTER_APP_PREFIX, NewBlock,
    Snapshot, block_path,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use crate::deletes::FlushDeletes;
use crate::deletes::split;
use crate::instance::Instance;
use crate::lineage::Lineage;
use crate::push_lists::PushLists;
use crate::segment::{DayRows, Segment};
use crate::table::{FlushPart, PartCoverage, Table, TableCoverage};
use crate::wal::Lsn;

/// The number of lists of pushes that are read at a time.
const LISTS_READ_AT_ONCE: usize = 4;

/// The tables of all tenants in a catalog, as one ingester writes to them.
pub struct DeltaTable {
    catalog: Arc<Catalog>,
    options: BlockOptions,
    fields: Option<FieldOptions>,
    writer: String,
    lineage: Lineage,
    deletes: Option<FlushDeletes>,
    /// The members whose compactors checkpoint the tables.
    members: Option<Arc<Topology>>,
}

/// A block in memory, which is not uploaded yet.
#[derive(Debug)]
struct BuiltBlock {
    new: NewBlock,
    bytes: Bytes,
}

impl DeltaTable {
    /// Returns the tables in `catalog`, for commits in the name of `instance`.
    pub fn new(catalog: Arc<Catalog>, options: BlockOptions, instance: &Instance) -> Self {
        let (writer, lineage) = (instance.id.clone(), instance.lineage.clone());
        Self { catalog, options, fields: None, writer, lineage, deletes: None, members: None }
    }

    /// Returns the same tables, which carry out delete requests on what is written.
    #[must_use]
    pub fn with_deletes(self, deletes: FlushDeletes) -> Self {
        Self { deletes: Some(deletes), ..self }
    }

    /// Returns the same tables, whose blocks get columns for the fields of lines.
    #[must_use]
    pub fn with_fields(self, fields: Option<FieldOptions>) -> Self {
        Self { fields, ..self }
    }

    /// Returns the same tables, whose checkpoints are left to the compactors among `members` as long as there are any.
    #[must_use]
    pub fn with_compactors_of(mut self, members: Arc<Topology>) -> Self {
        self.members = Some(members);
        self
    }

    /// Builds the blocks of a part on a thread for heavy work.
    async fn build(&self, tenant: &TenantId, part: &FlushPart) -> Result<Vec<BuiltBlock>> {
        let at = match &self.deletes {
            Some(deletes) => deletes.at(tenant).await?,
            None => None,
        };
        // Copies of a volume may give the same LSNs to different entries.
        let incarnation = self.lineage.writer(part.segment.lsns().unwrap_or_default().1);
        let part = FlushPart { name: xxh3_64_with_seed(incarnation.as_bytes(), part.name), ..part.clone() };
        let (options, fields) = (self.options, self.fields.clone());
        let writer = self.writer.clone();
        let build = move || build(&part, at.as_ref(), (&options, fields.as_ref()), &writer);
        let built = skald_runtime::blocking(build).await;
        let built = built.map_err(|e| Error::internal(format!("building a block panicked: {e}")))?;
        built.map_err(|e| Error::internal(format!("failed to build a block: {e}")))
    }

    async fn upload(&self, tenant: &TenantId, built: Vec<BuiltBlock>) -> Result<Vec<NewBlock>> {
        let mut blocks = Vec::with_capacity(built.len());
        for block in built {
            self.catalog.put_block(tenant, &block.new.path, block.bytes).await?;
            blocks.push(block.new);
        }
        Ok(blocks)
    }

    fn app_id(&self, incarnation: &str) -> String {
        format!("{INGESTER_APP_PREFIX}{}-{incarnation}", self.writer)
    }

    fn coverage_at(&self, snapshot: &Snapshot) -> TableCoverage {
        let covered = self.lineage.covered(|id| Lsn::try_from(snapshot.txn(&self.app_id(id))?).ok());
        TableCoverage { version: snapshot.version, covered }
    }

    /// Checkpoints the table, which nobody else does while there is no compactor. A failure does not undo the commit.
    async fn maintain(&self, tenant: &TenantId) {
        if self.members.as_ref().is_some_and(|m| !m.view().active(Role::Compactor).is_empty()) {
            return;
        }
        if let Err(error) = self.catalog.maintain(tenant).await {
            tracing::warn!(%tenant, %error, "failed to checkpoint the table; the next flush tries again");
        }
    }
}

#[async_trait]
impl Table for DeltaTable {
    async fn coverage(&self, tenant: &TenantId) -> Result<TableCoverage> {
        Ok(self.coverage_at(&*self.catalog.snapshot(tenant).await?))
    }

    async fn delete_requests(&self, tenant: &TenantId) -> Result<Arc<[Arc<CompiledDelete>]>> {
        let deletes =
            self.deletes.as_ref().filter(|d| d.limits.of(tenant).deletion_mode != DeletionMode::Disabled);
        let Some(deletes) = deletes else { return Ok(Arc::default()) };
        let snapshot = self.catalog.snapshot_for_query(tenant).await?;
        Ok(deletes.lists.at(tenant, &snapshot).await?.unwrap_or_default().deletes.clone())
    }

    async fn is_reachable(&self) -> bool {
        self.catalog.is_reachable().await
    }

    async fn forgotten(&self, tenant: &TenantId) -> Result<i64> {
        match &self.deletes {
            Some(deletes) => deletes.forgotten(tenant).await,
            None => Ok(0),
        }
    }

    async fn read_lists(
        &self,
        tenant: &TenantId,
        lists: &mut PushLists,
        since: i64,
    ) -> Result<TableCoverage> {
        let snapshot = self.catalog.snapshot(tenant).await?;
        let is_unread = |b: &&Arc<BlockEntry>| {
            b.origin.pushes.is_some() && b.origin.received_max >= since && !lists.contains(&b.path)
        };
        let unread: Vec<_> = snapshot.blocks.iter().filter(is_unread).cloned().collect();
        let reads = unread.into_iter().map(|block| async move {
            let list = self.catalog.pushes(tenant, &block).await;
            (block, list)
        });
        let mut reads = stream::iter(reads).buffer_unordered(LISTS_READ_AT_ONCE);
        while let Some((block, list)) = reads.next().await {
            let list = match list {
                // A corrupt block covers nothing, so this replica writes its own copy.
                Err(table::Error::Unreadable { .. }) => PushList::default(),
                list => list?,
            };
            lists.add(&block.path, block.origin.received_max, list);
        }
        Ok(self.coverage_at(&snapshot))
    }

    async fn commit(&self, tenant: &TenantId, part: &FlushPart) -> Result<i64> {
        let built = self.build(tenant, part).await?;
        let blocks = self.upload(tenant, built).await?;
        // The table's log recognises a part that completes the coverage by its last record, even when its blocks have been
        // merged since. It recognises others by the names of their blocks.
        let committed = match part.coverage {
            PartCoverage::Complete(last) => {
                let app_id = self.app_id(self.lineage.writer(last));
                let app_version =
                    i64::try_from(last).map_err(|_| Error::internal("the log has run out of numbers"))?;
                self.catalog.commit_flush(tenant, &FlushCommit { blocks, app_id, app_version }).await?
            }
            PartCoverage::Partial(covered) => {
                let app_id = self.app_id(self.lineage.writer(covered.unwrap_or(Lsn::MAX)));
                let covered = covered.and_then(|lsn| i64::try_from(lsn).ok());
                self.catalog.commit_copies(tenant, &CopiesCommit { blocks, app_id, covered }).await?
            }
        };
        self.maintain(tenant).await;
        Ok(committed.snapshot.version)
    }
}

/// Builds one block for each day that the part touches, without what delete requests take away; where requests came while
/// the segment was gathered perhaps more than one. Equal parts at equal requests give equal names.
fn build(
    part: &FlushPart,
    at: Option<&FlushRules>,
    options: (&BlockOptions, Option<&FieldOptions>),
    writer: &str,
) -> block::Result<Vec<BuiltBlock>> {
    let (first, last) = part.segment.lsns().unwrap_or_default();
    let (first_second, _) = part.segment.seconds().unwrap_or_default();
    let FlushPart { attempt, name, .. } = part;
    let mut name = format!("{first_second}-{writer}-{first}-{last}-{attempt}-{name:016x}");
    if let Some(at) = at {
        name += &format!("-d{}-{}", at.generation, at.applied.generation());
    }
    let mut days = Vec::new();
    for (number, segment) in split(&part.segment, at).into_iter().enumerate() {
        days.extend(
            segment.days().into_iter().map(|(date, streams)| (number, segment.clone(), date, streams)),
        );
    }
    // Of several blocks only the last tells the pushes: a commit has all of its blocks or none.
    let count = days.len();
    days.into_iter()
        .enumerate()
        .map(|(at_day, (number, segment, date, streams))| {
            let list = part.pushes.as_ref().filter(|_| at_day + 1 == count).cloned();
            let (bytes, summary, pushes) = build_day(&segment, &streams, list, options)?;
            let (received_min, received_max) = segment.seconds().unwrap_or_default();
            let origin = BlockOrigin {
                level: 0,
                received_min,
                received_max,
                part: part.attempt,
                writer: writer.to_owned(),
                pushes,
                deletes: at.map_or(0, |at| at.applied.generation()),
                run: 0,
            };
            let ids = streams.iter().map(|s| segment.streams()[s.stream].id.0 as i64);
            let stream_ids = ids.clone().min().zip(ids.max());
            let path = match number {
                0 => block_path(date, &name),
                _ => block_path(date, &format!("{name}-p{number}")),
            };
            let new = NewBlock { path, date, summary, origin, stream_ids };
            Ok(BuiltBlock { new, bytes })
        })
        .collect()
}

fn build_day(
    segment: &Segment,
    streams: &[DayRows],
    pushes: Option<PushList>,
    (options, fields): (&BlockOptions, Option<&FieldOptions>),
) -> block::Result<(Bytes, BlockSummary, Option<PushesPlace>)> {
    let raw: u64 = streams.iter().map(|s| segment.streams()[s.stream].bytes).sum();
    // Logs shrink to a fifth or less; a guess that is not far off spares the doubling of a large buffer.
    let output = Vec::with_capacity((raw / 5) as usize + 4096);
    let mut writer = BlockWriter::to(output, options)?;
    if let Some(fields) = fields {
        writer.find_fields(fields.clone());
        writer.count_rows();
    }
    if let Some(pushes) = pushes {
        writer.set_pushes(pushes);
    }
    let batches = segment.batches();
    for day in streams {
        let stream = &segment.streams()[day.stream];
        writer.begin_stream(&stream.labels, stream.id)?;
        for row in &stream.rows[day.rows.clone()] {
            writer.row(row.timestamp, batches.line(row), batches.metadata(row))?;
        }
    }
    let finished = writer.finish()?;
    Ok((finished.output.into(), finished.summary, finished.pushes))
}
