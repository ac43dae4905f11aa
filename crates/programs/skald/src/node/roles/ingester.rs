//! Wires up the ingester, which buffers entries until they are flushed to the tables.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use skald_ingester::delta::{DeltaTable, FlushDeletes};
use skald_ingester::takeover::{ReplicaOrder, RingOrder};
use skald_ingester::{Config, Ingester, Instance};
use skald_model::TenantId;
use skald_rpc::health::Condition;
use skald_server_config::CompactorSection;
use skald_storage::block::BlockOptions;
use skald_storage::notice::DeletedTenant;

use super::{RoleHandles, RunningRole};
use crate::node::context::NodeContext;

/// Timeout for the ingester to sync its WAL or flush its entries at shutdown.
pub(in crate::node) const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The WAL's target size is at most an eighth of its disk.
const WAL_DISK_DIVISOR: u64 = 8;
/// A segment file is at most a quarter of the WAL's share of the disk.
const SEGMENT_DISK_DIVISOR: u64 = 4 * WAL_DISK_DIVISOR;

/// Starts the ingester, which opens and replays its WAL.
pub(super) async fn create(
    config: &Config,
    compactor: &CompactorSection,
    context: &NodeContext,
) -> Result<Arc<Ingester>> {
    let mut config = config.clone();
    config.instance_id = context.ingester_name.clone().unwrap_or_default();
    fit_wal_to_disk(&mut config);

    // A block can store JSON and logfmt fields in columns of their own, so that queries need not parse lines.
    // Flushes choose these fields with the compactor's settings.
    let fields = if config.field_columns { compactor.compaction.field_options() } else { None };

    let starting = Ingester::start(
        config,
        context.query_memory.clone(),
        context.clock.clone(),
        context.limits.clone(),
        &context.registry,
        |instance| Arc::new(open_table(instance, compactor, context).with_fields(fields.clone())),
        |instance| replica_order(instance, context),
    );
    // The future is boxed because it is large.
    let ingester = Box::pin(starting).await?;
    ingester.set_topology(context.topology.clone());
    Ok(ingester)
}

/// Caps the WAL on small disks. A full disk would block the flush that truncates the WAL.
fn fit_wal_to_disk(config: &mut Config) {
    let wal = &mut config.wal;
    if let Ok(disk) = skald_storage::store::disk_space(&wal.dir)
        && disk.total_bytes > 0
    {
        wal.size_target_bytes = wal.size_target_bytes.min(disk.total_bytes / WAL_DISK_DIVISOR);
        wal.segment_bytes = wal.segment_bytes.min(disk.total_bytes / SEGMENT_DISK_DIVISOR);
    }
}

fn open_table(instance: &Instance, compactor: &CompactorSection, context: &NodeContext) -> DeltaTable {
    // A flush omits the entries of delete requests that can no longer be canceled.
    let deletes = FlushDeletes {
        lists: context.delete_lists.clone(),
        limits: context.limits.clone(),
        clock: context.clock.clone(),
        cancel_period: compactor.removal.delete_request_cancel_period,
    };
    DeltaTable::new(context.catalog.clone(), BlockOptions::default(), instance)
        .with_deletes(deletes)
        .with_topology(context.topology.clone())
}

/// With replication, several ingesters hold each stream. They are ordered by the hash ring: the first
/// one flushes the stream, and the others take over if it does not.
///
/// Every member of a cluster must expect replicas, because a distributor's replication factor may be higher
/// than its own.
fn replica_order(instance: &Instance, context: &NodeContext) -> Option<Arc<dyn ReplicaOrder>> {
    let cluster = context.cluster.as_ref()?;
    Some(Arc::new(RingOrder {
        topology: cluster.topology.clone(),
        limits: context.limits.clone(),
        name: instance.id.clone(),
    }))
}

#[async_trait]
impl RunningRole for Ingester {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        handles.services.ingester = Some(self.clone());
        handles.ingester = Some(self);
    }

    fn conditions(&self) -> Vec<Condition> {
        Ingester::conditions(self)
    }

    fn close_streams(&self) {
        self.close_tails();
    }

    async fn erase_tenant(&self, tenant: &TenantId, deleted: &DeletedTenant) -> skald_model::Result<()> {
        Ingester::erase_tenant(self, tenant, deleted.deleted_at, deleted.fence).await
    }

    async fn stop(&self) {
        tracing::debug!("stopping ingester");
        if tokio::time::timeout(STOP_TIMEOUT, self.shutdown()).await.is_err() {
            tracing::error!(timeout = ?STOP_TIMEOUT, "ingester shutdown timed out; the WAL will be replayed at the next start");
        }
    }
}
