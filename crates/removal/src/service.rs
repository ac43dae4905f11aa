//! The service that accepts, lists and cancels delete requests.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use prometheus::Registry;
use skald_model::time::SECOND;
use skald_model::{Error, Result, TenantId};
use skald_rpc::deletes::{DeleteProgress, DeleteRequests, DeleteStatus, NewDelete};
use skald_runtime::Clock;
use skald_storage::table::{ARCHIVE_APP, Catalog, Snapshot};

use crate::delete::CompiledDelete;
use crate::filters::DeleteFilters;
use crate::lists::{CompiledList, DeleteLists};
use crate::metrics::Metrics;
use crate::requests::{DeleteRequest, QUERY_BYTES_MAX, nanos};

/// Accepts, lists and cancels delete requests.
pub struct Service {
    lists: Arc<DeleteLists>,
    clock: Arc<dyn Clock>,
    cancel_period: Duration,
    metrics: Metrics,
    archive: Option<Arc<Catalog>>,
}

impl Service {
    /// A service over `lists`. Clients can cancel requests for `cancel_period`.
    ///
    /// # Errors
    /// If the registry has metrics of the same names already.
    pub fn new(
        lists: Arc<DeleteLists>,
        clock: Arc<dyn Clock>,
        cancel_period: Duration,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        Ok(Self { lists, clock, cancel_period, metrics: Metrics::new(registry)?, archive: None })
    }

    /// Reports which requests match blocks of `archive`. Without it, all requests of a table that was ever archived are reported.
    #[must_use]
    pub fn with_archive(self, archive: Option<Arc<Catalog>>) -> Self {
        Self { archive, ..self }
    }

    /// Waits until `second` is over. A request concerns all that is received in its second, so whoever gets the answer
    /// earlier and pushes at once would lose these entries.
    async fn until_next_second(&self, second: i64) {
        let left = second.saturating_add(1).saturating_mul(SECOND).saturating_sub(self.clock.now());
        tokio::time::sleep(Duration::from_nanos(left.clamp(0, SECOND) as u64)).await;
    }
}

#[async_trait]
impl DeleteRequests for Service {
    async fn add(&self, request: NewDelete) -> Result<String> {
        let NewDelete { tenant, query, start, end } = request;
        if query.len() > QUERY_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the query of a delete request has {} bytes; the limit is {QUERY_BYTES_MAX}",
                query.len()
            )));
        }
        if start > end {
            return Err(Error::invalid("start time can't be greater than end time"));
        }
        let id = format!("{:016x}", skald_runtime::random());
        // Whoever does not wait for the answer may ask again. So a request is never about what came after its begin.
        let created = self.clock.now();
        let request =
            DeleteRequest { id: id.clone(), query, start, end, created, generation: 0, processed: None };
        // Reports an error in the query before anything is written.
        let new = CompiledDelete::compile(request.rule())?;
        self.lists
            .update(&tenant, |compiled, _| {
                DeleteFilters::check_room(&compiled.deletes, &new)?;
                Ok((compiled.list.with(request.clone(), created)?, ()))
            })
            .await?;
        self.until_next_second(request.accepted()).await;
        self.metrics.received.with_label_values(&[tenant.as_str()]).inc();
        // The query may quote the deleted text, and this log is often collected into Skald.
        tracing::info!(%tenant, delete_request_id = id, start, end, "delete request added");
        Ok(id)
    }

    async fn list(&self, tenant: &TenantId) -> Result<Vec<DeleteStatus>> {
        let snapshot = self.lists.catalog().snapshot(tenant).await?;
        let compiled = self.lists.at(tenant, &snapshot).await?.unwrap_or_default();
        let now = self.clock.now();
        let archived = match &self.archive {
            Some(archive) => archive.snapshot(tenant).await.ok(),
            None => None,
        };
        let status = |(request, delete): (&DeleteRequest, &Arc<CompiledDelete>)| DeleteStatus {
            id: request.id.clone(),
            start: request.start,
            end: request.end,
            query: request.query.clone(),
            progress: progress(request, delete, &snapshot, now, self.cancel_period),
            created: request.created,
            is_in_archive: match &archived {
                Some(archived) => archived.blocks.iter().any(|block| delete.is_about(block)),
                None => snapshot.txn(ARCHIVE_APP).is_some(),
            },
        };
        let mut all: Vec<_> = compiled.list.requests.iter().zip(&*compiled.deletes).map(status).collect();
        all.sort_by_key(|s| s.created);
        Ok(all)
    }

    async fn cancel(&self, tenant: &TenantId, id: &str, force: bool) -> Result<()> {
        let now = self.clock.now();
        let mut tried = false;
        let change = |compiled: &CompiledList, snapshot: &Snapshot| {
            // The request has disappeared after an earlier try: that try has succeeded.
            if std::mem::replace(&mut tried, true) && compiled.list.find(id).is_none() {
                return Ok((None, ()));
            }
            let is_begun = |request: &DeleteRequest| {
                let delete = compiled.deletes.iter().find(|d| d.rule().generation == request.generation);
                delete.is_some_and(|d| {
                    progress(request, d, snapshot, now, self.cancel_period) != DeleteProgress::Received
                })
            };
            Ok((Some(compiled.list.without(id, force, now, is_begun)?), ()))
        };
        self.lists.update(tenant, change).await?;
        self.metrics.cancelled.with_label_values(&[tenant.as_str()]).inc();
        tracing::info!(%tenant, delete_request_id = id, "delete request cancelled");
        Ok(())
    }

    async fn newest(&self, tenant: &TenantId) -> Result<Option<i64>> {
        let snapshot = self.lists.catalog().snapshot_for_query(tenant).await?;
        let compiled = self.lists.at(tenant, &snapshot).await?.unwrap_or_default();
        Ok(compiled.list.requests.iter().map(|request| request.created).max())
    }

    async fn generation(&self, tenant: &TenantId) -> Result<u64> {
        Ok(self.lists.catalog().snapshot(tenant).await?.deletes())
    }
}

/// Returns the progress of a request, in stored bytes of the blocks that the request is about. Clients see it as processed once
/// it is due on no block. Queries apply it until it is marked as carried out, because ingesters may still hold entries that it
/// names: a flush leaves them out, and if the flush did not know of the request yet, a rewrite does.
pub(crate) fn progress(
    request: &DeleteRequest,
    delete: &CompiledDelete,
    snapshot: &Snapshot,
    now: i64,
    cancel_period: Duration,
) -> DeleteProgress {
    if request.processed.is_some() {
        return DeleteProgress::Processed;
    }
    if delete.is_set_aside || !request.is_final(now, cancel_period) {
        return DeleteProgress::Received;
    }
    let (mut done, mut all) = (0u128, 0u128);
    for block in snapshot.blocks.iter().filter(|b| delete.is_about(b)) {
        let size = u128::from(block.size().max(1));
        all += size;
        done += if delete.is_due(block) { 0 } else { size };
    }
    match (done * 100).checked_div(all) {
        Some(0) => DeleteProgress::Received,
        None | Some(100) => DeleteProgress::Processed,
        Some(percent) => DeleteProgress::Percent(percent as u8),
    }
}

/// Returns the ids of the requests that are completely carried out at `now`: clients can no longer cancel them, they are due on no
/// block of the table, and since they became final the time `settle` has passed, in which flushes under way have ended.
///
/// `snapshot` must have been taken at `now` or later.
pub(crate) fn completed(
    compiled: &CompiledList,
    snapshot: &Snapshot,
    now: i64,
    cancel_period: Duration,
    settle: Duration,
) -> Vec<String> {
    let (ready, _) = compiled.list.ready(now, cancel_period);
    let done = |(request, delete): &(&DeleteRequest, &Arc<CompiledDelete>)| {
        request.processed.is_none()
            && !delete.is_set_aside
            && now >= request.final_at(cancel_period).saturating_add(nanos(settle))
            && !snapshot.blocks.iter().any(|b| delete.is_due(b))
    };
    ready.iter().zip(&*compiled.deletes).filter(done).map(|(request, _)| request.id.clone()).collect()
}

#[cfg(test)]
mod tests;
