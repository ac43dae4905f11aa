//! Wrapper that lets the ingester run with the write-ahead log (WAL) enabled or disabled.

use std::sync::atomic::{AtomicU64, Ordering};

use skald_model::{Error, PushStamp, Result, TenantId};
use skald_rpc::batch::CompressedBatch;
use skald_runtime::memory::Reservation;

use crate::wal::{Ack, EncodedRecord, Lsn, Wal, WalWatermark, WriteOutcome};

/// The WAL, or an LSN counter if the WAL is disabled.
pub(crate) enum OptionalWal {
    Enabled(Wal),
    /// Holds the next LSN. Unflushed entries do not survive a crash.
    Disabled(AtomicU64),
}

/// An encoded push that holds its reservation in the WAL queue.
pub(crate) struct AdmittedRecord {
    pub(crate) encoded: EncodedRecord,
    reservation: Reservation,
}

/// The result of [`OptionalWal::append`].
pub(crate) struct AppendedRecord {
    pub(crate) lsn: Lsn,
    pub(crate) outcome: WriteOutcome,
    /// Resolves when the record is durable. `None` if the WAL is disabled.
    pub(crate) ack: Option<Ack>,
}

impl OptionalWal {
    /// Encodes a batch and reserves WAL queue capacity for it, applying backpressure while the queue is full.
    /// Returns `None` if the WAL is disabled.
    pub(crate) async fn admit(
        &self,
        tenant: &TenantId,
        stamp: &PushStamp,
        batch: &CompressedBatch,
    ) -> Result<Option<AdmittedRecord>> {
        let OptionalWal::Enabled(wal) = self else { return Ok(None) };

        let encoded = EncodedRecord::new(tenant, stamp, batch)?;
        let reservation = wal.reserve(&encoded).await;
        Ok(Some(AdmittedRecord { encoded, reservation }))
    }

    /// Assigns an LSN and, if the WAL is enabled, queues the record for writing.
    pub(crate) fn append(&self, tenant: &TenantId, record: Option<AdmittedRecord>) -> Result<AppendedRecord> {
        match self {
            OptionalWal::Enabled(wal) => {
                let record = record.ok_or_else(|| Error::internal("push is missing its WAL record"))?;
                let (lsn, ack) = wal.append(tenant, record.encoded, record.reservation)?;
                Ok(AppendedRecord { lsn, outcome: ack.outcome(), ack: Some(ack) })
            }
            OptionalWal::Disabled(next_lsn) => {
                let lsn = next_lsn.fetch_add(1, Ordering::Relaxed);
                Ok(AppendedRecord { lsn, outcome: WriteOutcome::logged(), ack: None })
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
        self.get()?.failure()
    }

    /// Returns the WAL, or `None` if it is disabled.
    pub(crate) fn get(&self) -> Option<&Wal> {
        match self {
            OptionalWal::Enabled(wal) => Some(wal),
            OptionalWal::Disabled(_) => None,
        }
    }
}
