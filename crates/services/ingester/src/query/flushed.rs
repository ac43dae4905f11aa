//! Hides the pushes that another replica has flushed from queries that count entries.
//!
//! Replicas seal a full memtable at different pushes, so each holds a different part of what the table already has. If
//! queries saw that part, no two digests would agree, and the frontend would look up every entry in the table.
//!
//! A query first reads the new push lists, and marks the pushes that they name with the table version. Marks are
//! never removed, so what a query sees at one version can only shrink from one of its calls to the next. They release no
//! memory, and flushes ignore them.

use std::sync::Arc;
use std::time::Duration;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{Result, StreamId, TenantId};
use skald_rpc::memory::QueryReservation;
use skald_storage::block::PushList;

use crate::core::Core;
use crate::memtable::{Memtable, StreamRows};
use crate::tenant::Tenant;
use crate::wal::Lsn;

/// How long a query waits for push lists. Without them, a metric query is slower, and a volume may count entries twice.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The memtables that a query reads beside one table version, oldest first.
pub(crate) struct MarkedMemtables {
    memtables: Vec<Arc<Memtable>>,
    version: i64,
}

impl MarkedMemtables {
    /// Like [`Core::visible_at`], but also finds out which pushes are in the table.
    pub(crate) async fn load(core: &Core, id: &TenantId, version: i64) -> Result<Self> {
        let marked = Self { memtables: core.visible_at(id, version).await?, version };
        if core.is_replicated()
            && let Some(tenant) = core.get_tenant(id)
        {
            marked.read_lists(core, &tenant).await;
        }
        Ok(marked)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.memtables.is_empty()
    }

    /// Returns the memtables without their flushed pushes, as of `read_lsn`. They may lack the streams that are not wanted.
    ///
    /// This may hash entries of partly flushed streams, so it belongs on the work pool. It fails if
    /// `reservation` cannot grow by their rows.
    pub(crate) fn unflushed(
        mut self,
        read_lsn: Lsn,
        reservation: &mut QueryReservation,
        is_wanted: impl Fn(&StreamRows) -> bool,
    ) -> Result<Vec<Arc<Memtable>>> {
        for memtable in &mut self.memtables {
            let flushed = flushed_batches(memtable, self.version);
            if flushed.is_empty() {
                continue;
            }

            let mut rest = memtable.without_streams();
            for stream in memtable.streams().iter().filter(|stream| is_wanted(stream)) {
                let Some(batches) = flushed.get(&stream.id) else {
                    rest.add_stream(stream);
                    continue;
                };

                let mut rows = Vec::with_capacity(stream.rows.len());
                let mut hidden = Vec::new();
                for run in stream.rows.chunk_by(|a, b| a.batch == b.batch) {
                    if batches.binary_search(&run[0].batch).is_err() {
                        rows.extend_from_slice(run);
                        continue;
                    }
                    for row in run {
                        // A delete request may remove the first copy of an entry from the table, and spare a later one.
                        let latest = memtable.batches().latest_batch(row, read_lsn);
                        if latest == row.batch || batches.binary_search(&latest).is_ok() {
                            hidden.push(*row);
                        } else {
                            rows.push(*row);
                        }
                    }
                }

                rows.shrink_to_fit();
                reservation.grow_to(reservation.bytes() + size_of_val(&rows[..]))?;
                rest.add_remaining_rows(stream, rows, &hidden);
            }
            *memtable = Arc::new(rest);
        }
        Ok(self.memtables)
    }

    async fn read_lists(&self, core: &Core, tenant: &Tenant) {
        let received = self.memtables.iter().filter_map(|memtable| memtable.received_range());
        let Some(since) = received.map(|range| range.min).min() else { return };

        let mut lists = tenant.query_lists.lock().await;
        if lists.attempted_version >= Some(self.version) {
            return;
        }

        lists.cache.evict_before(since);
        let read = core.table.read_push_lists(&tenant.id, &mut lists.cache, since);
        match tokio::time::timeout(LIST_TIMEOUT, read).await {
            Ok(Ok(table)) => self.mark(&lists.cache.take_pushes(), table.version),
            outcome => {
                tracing::warn!(tenant = %tenant.id, ?outcome, "failed to read push lists; recent volumes may be too high");
            }
        }
        lists.attempted_version = Some(self.version);
    }

    /// Marks the pushes of `lists`, all of which are in table `version`.
    fn mark(&self, lists: &[PushList], version: i64) {
        let batches = || self.memtables.iter().flat_map(|memtable| memtable.batches().iter());
        let held: FxHashSet<_> = batches().filter_map(|batch| batch.stamp.push_id()).collect();

        let mut flushed = FxHashSet::default();
        for (stream, pushes) in lists.iter().flat_map(PushList::streams) {
            flushed.extend(pushes.filter(|push| held.contains(push)).map(|push| (push, stream)));
        }

        for batch in batches() {
            if let Some(push) = batch.stamp.push_id() {
                batch.mark_flushed(version, |stream| flushed.contains(&(push, stream)));
            }
        }
    }
}

/// Returns, for each stream, the sorted indexes of the batches whose entries are known to be in table `version`.
fn flushed_batches(memtable: &Memtable, version: i64) -> FxHashMap<StreamId, Vec<u32>> {
    let mut flushed: FxHashMap<StreamId, Vec<u32>> = FxHashMap::default();
    for (index, batch) in (0..).zip(memtable.batches().iter()) {
        for stream in batch.flushed_streams(version) {
            flushed.entry(stream).or_default().push(index);
        }
    }
    flushed
}
