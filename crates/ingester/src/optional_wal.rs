//! Wrapper that lets the ingester run with the write-ahead log (WAL) enabled or disabled.

use std::sync::atomic::{AtomicU64, Ordering};

use skald_model::{Batch, PushStamp, Result, TenantId};
use skald_runtime::memory::Reservation;

use crate::wal::{Ack, EncodedRecord, Lsn, Wal, WalWatermark, WriteOutcome};

/// The WAL, or an LSN counter if the WAL is disabled.
#[derive(Debug)]
pub(crate) enum OptionalWal {
    Enabled(Wal),
    /// Holds the next LSN. Unflushed entries do not survive a crash.
    Disabled(AtomicU64),
}

impl OptionalWal {
    /// Encodes a batch and reserves WAL queue capacity for it, applying backpressure while the queue is full.
    /// Returns `None` if the WAL is disabled.
    pub(crate) async fn admit(
        &self,
        tenant: &TenantId,
        stamp: &PushStamp,
        batch: &Batch,
    ) -> Result<Option<(EncodedRecord, Reservation)>> {
        let OptionalWal::Enabled(wal) = self else { return Ok(None) };
        let record = EncodedRecord::new(tenant, stamp, batch)?;
        let reservation = wal.reserve(&record).await;
        Ok(Some((record, reservation)))
    }

    /// Appends a record. Returns its LSN, its write outcome and, with a WAL, an acknowledgement to await.
    pub(crate) fn append(
        &self,
        tenant: &TenantId,
        record: Option<(EncodedRecord, Reservation)>,
    ) -> Result<(Lsn, WriteOutcome, Option<Ack>)> {
        match (self, record) {
            (OptionalWal::Enabled(wal), Some((record, reservation))) => {
                let (lsn, ack) = wal.append(tenant, record, reservation)?;
                Ok((lsn, ack.outcome(), Some(ack)))
            }
            (OptionalWal::Enabled(_), None) => {
                Err(skald_model::Error::internal("push is missing its WAL record"))
            }
            (OptionalWal::Disabled(next_lsn), _) => {
                Ok((next_lsn.fetch_add(1, Ordering::Relaxed), WriteOutcome::logged(), None))
            }
        }
    }

    /// Records that the tenant is flushed up to `watermark`.
    pub(crate) fn mark_flushed(&self, tenant: &TenantId, watermark: WalWatermark) {
        if let OptionalWal::Enabled(wal) = self {
            wal.mark_flushed(tenant, watermark);
        }
    }

    /// Returns the failure reason if the WAL has failed and rejects writes.
    pub(crate) fn failure(&self) -> Option<String> {
        match self {
            OptionalWal::Enabled(wal) => wal.failure(),
            OptionalWal::Disabled(_) => None,
        }
    }

    /// Returns the WAL, or `None` if it is disabled.
    pub(crate) fn get(&self) -> Option<&Wal> {
        match self {
            OptionalWal::Enabled(wal) => Some(wal),
            OptionalWal::Disabled(_) => None,
        }
    }
}
