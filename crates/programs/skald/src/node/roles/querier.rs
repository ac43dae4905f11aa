//! Wires up the querier, which scans blocks for query frontends.

use std::sync::Arc;

use anyhow::Result;
use skald_querier::Querier;
use skald_server_config::{QuerierSection, QueryRangeSection};

use super::{RoleHandles, RunningRole};
use crate::node::context::NodeContext;

pub(super) async fn create(
    section: &QuerierSection,
    query_range: &QueryRangeSection,
    context: &NodeContext,
) -> Result<Arc<Querier>> {
    let memory = context.query_memory.clone();
    let catalog = context.catalog.clone();
    let config = section.clone().into_config(query_range);
    Ok(Arc::new(Querier::new(&config, memory, catalog, &context.caches, &context.registry)?))
}

impl RunningRole for Querier {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        handles.services.querier = Some(self);
    }
}
