//! Wires up the query frontend, which plans queries and merges their results.

use std::sync::Arc;

use anyhow::Result;
use skald_frontend::{Config, Frontend};

use super::compactor::sanitize_file_name;
use super::{RoleHandles, RunningRole};
use crate::config::{FrontendSection, QuerierSection};
use crate::node::context::NodeContext;

pub(super) async fn create(
    section: &FrontendSection,
    querier: &QuerierSection,
    removal: &skald_removal::Config,
    context: &NodeContext,
) -> Result<Arc<Frontend>> {
    let FrontendSection {
        // The HTTP API applies compression.
        compress_responses: _,
        metadata_cache_bytes,
        ingester_timeout,
        max_outstanding_per_tenant,
        max_tasks_per_querier,
    } = *section;
    let config = Config {
        metadata_cache_bytes,
        tail_max_duration: querier.tail_max_duration,
        tail_buffer_bytes: querier.tail_buffer_bytes,
        ingester_timeout,
        max_outstanding_per_tenant,
        max_tasks_per_querier,
        retention_enabled: removal.retention_enabled,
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
    .with_clock_guard(context.clock_guard.clone());

    // Persist which JSON and logfmt fields queries use, so that the compactor gives them columns.
    let usage_saver = frontend.clone();
    let name = sanitize_file_name(context.member_name());
    context.tasks.spawn("field-usage", move |token| usage_saver.run_field_usage_saver(name, token));
    Ok(Arc::new(frontend))
}

impl RunningRole for Frontend {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        handles.services.frontend = Some(self);
    }
}
