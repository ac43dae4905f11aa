//! The delete requests that a flush must respect.
//!
//! A flush applies the requests that can no longer be cancelled, by omitting the matching entries. The other
//! requests are *pending*, and queries apply them instead.
//!
//! A request must delete only entries that were received before it, but queries decide this for a whole
//! block, by the block's earliest receive time. A flush therefore writes a separate block for the entries
//! that were received after a pending request and match its selector and time range.

use std::sync::Arc;
use std::time::Duration;

use skald_model::limits::DeletionMode;
use skald_model::{Limits, Timestamp};

use crate::delete::CompiledDelete;
use crate::lists::CompiledList;
use crate::requests::FinalPrefix;
use crate::rules::RemovalRules;

/// The delete requests of a tenant, for one flush.
#[derive(Clone, Debug)]
pub struct FlushRules {
    /// The generation of the tenant's list of delete requests.
    pub generation: u64,
    /// The requests that the flush applies. They include all requests up to `applied.generation()`.
    pub applied: RemovalRules,
    /// The requests that can still be cancelled.
    pub pending: Vec<Arc<CompiledDelete>>,
}

impl FlushRules {
    /// Partitions the requests of a list by whether they can still be cancelled at `now`.
    pub fn new(compiled: &CompiledList, limits: &Limits, now: Timestamp, cancel_period: Duration) -> Self {
        let FinalPrefix { requests, generation } = match limits.deletion_mode {
            DeletionMode::FilterAndDelete => compiled.list.final_prefix(now, cancel_period),
            // No request is applied now, but all take effect if the tenant's mode changes.
            DeletionMode::Disabled | DeletionMode::FilterOnly => FinalPrefix::default(),
        };

        let (applied, pending) = compiled.deletes.split_at(requests.len());
        let applied = RemovalRules { generation, deletes: applied.into(), ..RemovalRules::default() };
        Self { generation: compiled.list.generation, applied, pending: pending.to_vec() }
    }

    /// Returns the pending requests that were accepted in `first..last` (Unix seconds). The caller passes the
    /// earliest and the latest receive time of the entries that it flushes, so each returned request has
    /// entries on both sides of it.
    pub fn pending_between(&self, first: i64, last: i64) -> Vec<&CompiledDelete> {
        self.pending
            .iter()
            .map(Arc::as_ref)
            .filter(|delete| (first..last).contains(&delete.rule.accepted))
            .collect()
    }
}
