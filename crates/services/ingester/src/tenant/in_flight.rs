//! Queue of a tenant's pushes whose WAL write is in flight.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::memtable::BufferedBatch;
use crate::wal::WriteOutcome;

/// Pushes that have an LSN but are not in a memtable yet, in LSN order.
#[derive(Debug, Default)]
pub(crate) struct InFlightPushes(VecDeque<InFlightPush>);

#[derive(Debug)]
struct InFlightPush {
    batch: Arc<BufferedBatch>,
    outcome: WriteOutcome,
}

impl InFlightPushes {
    /// Enqueues a push. Its LSN must exceed those of all queued pushes.
    pub(crate) fn push(&mut self, batch: Arc<BufferedBatch>, outcome: WriteOutcome) {
        self.0.push_back(InFlightPush { batch, outcome });
    }

    /// Dequeues the next logged push, discarding any whose WAL write failed. Returns `None` if the queue is
    /// empty or the oldest write is still in flight.
    pub(crate) fn pop_logged(&mut self) -> Option<Arc<BufferedBatch>> {
        loop {
            let is_logged = self.0.front()?.outcome.is_logged()?;
            let push = self.0.pop_front()?;
            if is_logged {
                return Some(push.batch);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the receive time of the oldest push, in Unix seconds.
    pub(super) fn oldest_second(&self) -> Option<i64> {
        self.0.iter().map(|push| push.batch.stamp.second).min()
    }
}
