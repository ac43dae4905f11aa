//! Wires up the query frontend, which plans queries and merges their results.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use skald_model::TenantId;
use skald_query_frontend::{Config, Frontend};
use skald_server_config::{FrontendSection, QuerierSection, QueryRangeSection};

use super::{DeletedTenant, RoleHandles, RunningRole};
use crate::node::context::NodeContext;

pub(super) async fn create(
    section: &FrontendSection,
    querier: &QuerierSection,
    query_range: &QueryRangeSection,
    zone: &str,
    context: &NodeContext,
) -> Result<Arc<Frontend>> {
    let FrontendSection {
        // The HTTP API applies compression.
        compress_responses: _,
        metadata_cache_bytes,
        ingester_timeout,
        max_outstanding_per_tenant,
    } = *section;
    let config = Config {
        metadata_cache_bytes,
        tail_max_duration: querier.tail_max_duration,
        tail_buffer_bytes: querier.tail_buffer_bytes,
        ingester_timeout,
        max_outstanding_per_tenant,
        retention_enabled: context.retention_enabled,
        results_cache_bytes: query_range.results_cache_bytes(),
    };

    let frontend = Frontend::new(
        &config,
        context.query_memory.clone(),
        context.clock.clone(),
        context.limits.clone(),
        context.catalog.clone(),
        context.topology.clone(),
        &context.registry,
    )?
    .with_zone(zone)
    .with_clock_guard(context.clock_guard.clone());

    frontend.start(&context.tasks);
    Ok(Arc::new(frontend))
}

#[async_trait]
impl RunningRole for Frontend {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        handles.services.frontend = Some(self);
    }

    async fn erase_tenant(&self, _: &TenantId, _: &DeletedTenant) -> skald_model::Result<()> {
        self.finish_writes().await;
        Ok(())
    }
}
