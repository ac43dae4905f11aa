//! Wires up the distributor, which validates pushes and replicates them to the ingesters.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use skald_distributor::{Config, Distributor};
use skald_server_config::DistributorSection;

use super::{RoleHandles, RunningRole};
use crate::node::context::NodeContext;

pub(super) async fn create(section: &DistributorSection, context: &NodeContext) -> Result<Arc<Distributor>> {
    let DistributorSection {
        // The HTTP API enforces these limits.
        max_recv_msg_size: _,
        max_decompressed_size: _,
        max_inflight_bytes: _,
        inflight_wait: _,
        stream_cache_bytes,
        hedge_after,
        write_through,
        max_background_bytes,
    } = *section;
    let config = Config { stream_cache_bytes, hedge_after, write_through, max_background_bytes };

    let distributor = Distributor::new(
        &config,
        context.clock.clone(),
        context.limits.clone(),
        context.topology.clone(),
        &context.registry,
    )?;
    let distributor = Arc::new(distributor);
    context.tasks.spawn_cancellable("distributor-usage", distributor.clone().send_usage_reports());
    Ok(distributor)
}

#[async_trait]
impl RunningRole for Distributor {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        handles.services.distributor = Some(self);
    }

    async fn stop(&self) {
        self.shutdown().await;
    }
}
