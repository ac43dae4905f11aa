//! The role that keeps what no table has yet.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use skald_ingester::delta::{DeltaTable, FlushDeletes};
use skald_ingester::table::Table;
use skald_ingester::writers::{RingWriters, Writers};
use skald_ingester::{Config, Ingester, Instance, patterns};
use skald_storage::block::BlockOptions;

use super::{Offers, RunningRole};
use crate::config::CompactorSection;
use crate::node::foundation::Foundation;

/// The longest time in which the ingester may bring its log, or its entries, to rest.
pub(in crate::node) const STOP_DEADLINE: Duration = Duration::from_secs(120);

/// Returns the name under which the ingester with these settings has worked or will work. Its log keeps the name.
pub(in crate::node) fn name(config: &Config, node_name: &str) -> Result<String> {
    let configured = if config.instance_id.is_empty() { node_name } else { &config.instance_id };
    if !config.wal.enabled {
        return Ok(Instance::without_log(configured).id);
    }
    // This decides the name for good, if that has not been done, and gives the directory free again.
    Ok(Instance::open(&config.wal.dir, configured)?.id)
}

/// Opens the log and replays it. In a cluster each stream has so many copies.
pub(super) async fn create(
    config: &Config,
    patterns: &patterns::Config,
    copies: usize,
    compactor: &CompactorSection,
    base: &Foundation,
) -> Result<Arc<Ingester>> {
    let mut config = Config { patterns: patterns.clone(), ..config.clone() };
    config.instance_id = base.ingester_name.clone().unwrap_or_default();
    // A log that fills a small disk leaves no room for the flush that would free it.
    if let Ok((_, disk_bytes)) = skald_storage::store::disk_space(&config.wal.dir)
        && disk_bytes > 0
    {
        config.wal.size_target_bytes = config.wal.size_target_bytes.min(disk_bytes / 8);
        config.wal.segment_bytes = config.wal.segment_bytes.min(disk_bytes / 32);
    }
    let fields = compactor.compaction.field_options().filter(|_| config.field_columns);
    let open_table = |instance: &Instance| -> Arc<dyn Table> {
        let deletes = FlushDeletes {
            lists: base.delete_lists.clone(),
            limits: base.limits.clone(),
            clock: base.clock.clone(),
            cancel_period: compactor.removal.delete_request_cancel_period,
        };
        let table = DeltaTable::new(base.catalog.clone(), BlockOptions::default(), instance);
        let table = table.with_fields(fields.clone());
        Arc::new(table.with_deletes(deletes).with_compactors_of(base.topology.clone()))
    };
    // If others keep the same streams, the ring says who writes which.
    let has_copies = base.cluster.is_some() && copies > 1;
    let writers = |instance: &Instance| -> Option<Arc<dyn Writers>> {
        let (topology, limits, name) = (base.topology.clone(), base.limits.clone(), instance.id.clone());
        has_copies.then(|| Arc::new(RingWriters { topology, limits, name }) as Arc<dyn Writers>)
    };
    let (memory, clock, limits) = (base.query_memory.clone(), base.clock.clone(), base.limits.clone());
    let starting = Ingester::start(config, memory, clock, limits, &base.registry, open_table, writers);
    Ok(Box::pin(starting).await?)
}

#[async_trait]
impl RunningRole for Ingester {
    fn offer(self: Arc<Self>, offers: &mut Offers) {
        offers.services.ingester = Some(self.clone());
        offers.ingester = Some(self);
    }

    fn end_streams(&self) {
        self.end_tails();
    }

    async fn stop(&self) {
        tracing::debug!("waiting for the ingester");
        if tokio::time::timeout(STOP_DEADLINE, self.shutdown()).await.is_err() {
            tracing::error!(deadline = ?STOP_DEADLINE, "the ingester did not stop in time; its log is replayed at the next start");
        }
    }
}
