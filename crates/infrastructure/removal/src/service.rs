//! The service that accepts, lists and cancels delete requests.
//!
//! A request is *due* on a block that may have matching entries and has not been rewritten for it yet. A
//! request that fails to compile or exceeds a limit when it is loaded is *quarantined*: it matches no entry and
//! makes no progress.
//!
//! A request must delete only entries that were received before it, although the clocks of the servers differ.
//! It therefore applies to the pushes that are stamped up to its fence. The fence is chosen to cover
//! every acknowledged push. Ingesters then accept only pushes that are stamped after it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use prometheus::Registry;
use skald_cluster::Topology;
use skald_model::time::{DAY, SECOND, TimestampExt as _};
use skald_model::{Error, Result, TenantId, TimeRange, Timestamp, rfc3339};
use skald_rpc::deletes::{DeleteProgress, DeleteRequests, DeleteStatus, NewDeleteRequest};
use skald_runtime::Clock;
use skald_storage::table::{ARCHIVE_APP_ID, Catalog, TableView};

use crate::delete::CompiledDelete;
use crate::fence;
use crate::lists::{CompiledList, DeleteLists};
use crate::metrics::Metrics;
use crate::query_cache::CompiledQueryCache;
use crate::requests::{DeleteRequest, MAX_QUERY_BYTES};

/// How far a request's fence may be ahead of the clock. Later pushes are stamped after the fence, and the final
/// compaction of their blocks waits until the clock has passed it.
const MAX_FENCE_LEAD_SECONDS: i64 = 24 * 3600;

/// Accepts, lists and cancels delete requests.
pub struct Service {
    lists: Arc<DeleteLists>,
    clock: Arc<dyn Clock>,
    topology: Arc<Topology>,
    cancel_period: Duration,
    metrics: Metrics,
    archive: Option<Arc<Catalog>>,
}

impl Service {
    /// Creates the service. Clients can cancel a request for `cancel_period`.
    ///
    /// # Errors
    /// Fails if its metrics are already registered.
    pub fn new(
        lists: Arc<DeleteLists>,
        clock: Arc<dyn Clock>,
        topology: Arc<Topology>,
        cancel_period: Duration,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        Ok(Self { lists, clock, topology, cancel_period, metrics: Metrics::new(registry)?, archive: None })
    }

    /// Sets the archive, the second store that receives expired entries. The service searches it to compute
    /// [`DeleteStatus::is_in_archive`]. Without it, the flag is set on all requests of a table that has ever
    /// been archived.
    #[must_use]
    pub fn with_archive(self, archive: Option<Arc<Catalog>>) -> Self {
        Self { archive, ..self }
    }

    /// Returns a Unix second that is not before the stamp of any acknowledged push with entries in `range`.
    async fn choose_fence(&self, tenant: &TenantId, range: TimeRange, now: i64) -> Result<i64> {
        // Entries move from the ingesters to the table, so reading in this order misses none.
        let unflushed = fence::after_unflushed(&self.topology.view(), tenant, now).await?;
        let flushed = self.lists.catalog().view(tenant).await?.max_received_in(range);

        let fence = unflushed.max(flushed);
        if fence > now + MAX_FENCE_LEAD_SECONDS {
            return Err(Error::invalid(format!(
                "some entries were received at {}, over a day ahead of this server's clock; correct the clock, or \
                 leave the days of those entries out of the request",
                rfc3339::format_seconds(fence.saturating_mul(SECOND))
            )));
        }
        Ok(fence)
    }

    /// Sleeps until the Unix time `second` has passed, but for at most one second. Pushes that follow a request are
    /// stamped after its fence, so a quick series of requests would otherwise drive the stamps ahead of the clocks.
    async fn sleep_until_next_second(&self, second: i64) {
        let remaining = second.saturating_add(1).saturating_mul(SECOND).since(self.clock.now());
        tokio::time::sleep(remaining.min(Duration::from_secs(1))).await;
    }

    /// Returns the size of the archived blocks that each request may match, or `None` if there is no readable archive.
    async fn archived_bytes(&self, tenant: &TenantId, compiled: &CompiledList) -> Option<Vec<MatchedBytes>> {
        let table = self.archive.as_ref()?.view(tenant).await.ok()?;
        matched_bytes(compiled, &table, |_| true).await.ok()
    }
}

#[async_trait]
impl DeleteRequests for Service {
    async fn add(&self, request: NewDeleteRequest) -> Result<String> {
        let NewDeleteRequest { tenant, query, start, end } = request;
        if query.len() > MAX_QUERY_BYTES {
            return Err(Error::invalid(format!(
                "the query of a delete request has {} bytes; the limit is {MAX_QUERY_BYTES}",
                query.len()
            )));
        }
        if end.is_some_and(|end| start > end) {
            return Err(Error::invalid("start time can't be greater than end time"));
        }
        let id = format!("{:016x}", skald_runtime::random());

        // Choose the fence before writing. A client may time out and carry on pushing while this call is
        // still writing the request, and the request must not cover those entries.
        let created = self.clock.now();
        // An open-ended request reaches into the future, so the fence must also consider the next day's blocks.
        let range = TimeRange::inclusive(start, end.unwrap_or(created + DAY));
        let fence = self.choose_fence(&tenant, range, created.div_euclid(SECOND)).await?;
        let request = DeleteRequest {
            id: id.clone(),
            query,
            start,
            end: end.unwrap_or(created),
            is_open_ended: end.is_none(),
            created,
            fence: Some(fence),
            // The list assigns the generation when it adds the request.
            generation: 0,
            processed: None,
        };

        // Validate the query before writing anything.
        let mut new = vec![CompiledDelete::compile(request.rule())?];
        // A companion beyond the budget would be quarantined, and leave the events that quote deleted lines.
        if let Some(companion) = request.companion() {
            new.push(CompiledDelete::compile(companion.rule())?);
        }
        self.lists
            .update(&tenant, |compiled| {
                CompiledQueryCache::check_regex_budget(&compiled.deletes, &new)?;
                compiled.list.with_client_request(&request, created)
            })
            .await?;
        self.metrics.received.with_label_values(&[tenant.as_str()]).inc();
        // Do not log the query: it may quote the deleted text, and this log is often collected into Skald.
        tracing::info!(%tenant, delete_request_id = id, start, end, "delete request added");

        fence::raise(&self.topology.view(), &tenant, fence)
            .await
            .map_err(|error| error.context(&format!("delete request {id} is in effect")))?;
        self.sleep_until_next_second(fence).await;
        Ok(id)
    }

    async fn list(&self, tenant: &TenantId) -> Result<Vec<DeleteStatus>> {
        let table = self.lists.catalog().view(tenant).await?;
        let compiled = self.lists.for_snapshot(tenant, &table).await?.unwrap_or_default();
        let progress = progress(&compiled, &table, self.clock.now(), self.cancel_period).await?;
        let archived = self.archived_bytes(tenant, &compiled).await;

        let mut statuses = Vec::<DeleteStatus>::new();
        for (index, (request, progress)) in compiled.list.requests.iter().zip(progress).enumerate() {
            if request.is_companion() {
                if let Some(status) = statuses.last_mut().filter(|status| request.id.starts_with(&status.id))
                    && status.progress == DeleteProgress::Processed
                {
                    status.progress = progress;
                }
                continue;
            }

            statuses.push(DeleteStatus {
                id: request.id.clone(),
                start: request.start,
                end: request.end,
                query: request.query.clone(),
                progress,
                created: request.created,
                is_in_archive: match &archived {
                    Some(archived) => archived[index].total > 0,
                    None => table.txn(ARCHIVE_APP_ID).is_some(),
                },
            });
        }
        statuses.sort_by_key(|s| s.created);
        Ok(statuses)
    }

    async fn cancel(&self, tenant: &TenantId, id: &str, force: bool) -> Result<()> {
        let now = self.clock.now();
        let statuses = self.list(tenant).await?;
        let has_started =
            statuses.iter().any(|status| status.id == id && status.progress != DeleteProgress::Received);

        let mut is_retry = false;
        self.lists
            .update(tenant, |compiled| {
                // `update` calls this closure again after a write conflict. If the request is gone by then, the
                // cancellation has already been stored, and there is nothing to change.
                if is_retry && compiled.list.find(id).is_none() {
                    return Ok(None);
                }
                is_retry = true;
                compiled.list.without_request(id, force, now, |_| has_started).map(Some)
            })
            .await?;

        self.metrics.cancelled.with_label_values(&[tenant.as_str()]).inc();
        tracing::info!(%tenant, delete_request_id = id, "delete request cancelled");
        Ok(())
    }

    async fn latest_created_at(&self, tenant: &TenantId) -> Result<Option<i64>> {
        let snapshot = self.lists.catalog().view_for_query(tenant).await?;
        let compiled = self.lists.for_snapshot(tenant, &snapshot).await?.unwrap_or_default();
        Ok(compiled.list.requests.iter().map(|request| request.created).max())
    }

    async fn generation(&self, tenant: &TenantId) -> Result<u64> {
        Ok(self.lists.catalog().view(tenant).await?.delete_generation())
    }
}

/// The file size of the blocks that a delete request may match.
#[derive(Clone, Copy, Default)]
struct MatchedBytes {
    total: u128,
    /// The part of `total` in blocks to which the request has been applied.
    done: u128,
}

impl MatchedBytes {
    fn progress(self) -> DeleteProgress {
        match (self.done * 100).checked_div(self.total) {
            Some(0) => DeleteProgress::Received,
            // `None` means that the request matches no block.
            None | Some(100) => DeleteProgress::Processed,
            Some(percent) => DeleteProgress::Percent(percent as u8),
        }
    }
}

/// Returns the matched bytes of each request, in list order. They are 0 for the requests that `is_wanted` rejects.
/// Loads one day of the table at a time.
async fn matched_bytes(
    compiled: &CompiledList,
    table: &TableView,
    is_wanted: impl Fn(&DeleteRequest) -> bool,
) -> Result<Vec<MatchedBytes>> {
    let mut requests_by_date: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    for (index, request) in compiled.list.requests.iter().enumerate() {
        if is_wanted(request) {
            for date in table.dates(compiled.deletes[index].rule().range) {
                requests_by_date.entry(date).or_default().push(index);
            }
        }
    }

    let mut matched = vec![MatchedBytes::default(); compiled.deletes.len()];
    for (date, requests) in requests_by_date {
        let blocks = table.day(date).await?;
        for index in requests {
            let delete = &compiled.deletes[index];
            for block in blocks.iter().filter(|block| delete.may_match_block(block)) {
                let size = u128::from(block.size().max(1));
                matched[index].total += size;
                if !delete.is_due(block) {
                    matched[index].done += size;
                }
            }
        }
    }
    Ok(matched)
}

/// Returns the progress of each request, weighted by the file size of the blocks that it may match.
///
/// Clients see a request as processed as soon as it is due on no block. The stored request is only marked as
/// processed later (see `completed_ids`), and queries keep applying it until then, because ingesters may
/// still hold matching entries in memory. An ingester omits those entries when it flushes them. If it has not
/// seen the request by then, a later rewrite removes them.
pub(crate) async fn progress(
    compiled: &CompiledList,
    table: &TableView,
    now: Timestamp,
    cancel_period: Duration,
) -> Result<Vec<DeleteProgress>> {
    let matched = matched_bytes(compiled, table, |request| {
        request.processed.is_none() && request.is_final(now, cancel_period)
    })
    .await?;

    let mut progress = Vec::with_capacity(matched.len());
    for ((request, delete), bytes) in compiled.list.requests.iter().zip(&*compiled.deletes).zip(matched) {
        progress.push(if request.processed.is_some() {
            DeleteProgress::Processed
        } else if delete.is_quarantined || !request.is_final(now, cancel_period) {
            DeleteProgress::Received
        } else {
            bytes.progress()
        });
    }
    Ok(progress)
}

/// Returns the IDs of the requests that can be marked as processed at `now`. Such a request is final and due
/// on no block, and `flush_drain_time` has passed since it became final, so in-flight flushes have finished.
///
/// `progress` must come from a version of the table that was read at `now` or later.
pub(crate) fn completed_ids(
    compiled: &CompiledList,
    progress: &[DeleteProgress],
    now: Timestamp,
    cancel_period: Duration,
    flush_drain_time: Duration,
) -> Vec<String> {
    let final_requests = compiled.list.final_prefix(now, cancel_period).requests;
    let mut ids = Vec::new();
    for (request, progress) in final_requests.iter().zip(progress) {
        let is_drained = now >= request.final_at(cancel_period).plus(flush_drain_time);
        if request.processed.is_none() && *progress == DeleteProgress::Processed && is_drained {
            ids.push(request.id.clone());
        }
    }
    ids
}

#[cfg(test)]
mod tests;
