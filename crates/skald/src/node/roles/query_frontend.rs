//! The role that answers queries.

use std::sync::Arc;

use anyhow::Result;
use skald_frontend::{Config, Frontend};

use super::compactor::file_name;
use super::{Offers, RunningRole};
use crate::config::{FrontendSection, QuerierSection};
use crate::node::foundation::Foundation;

pub(super) async fn create(
    section: &FrontendSection,
    querier: &QuerierSection,
    removal: &skald_removal::Config,
    base: &Foundation,
) -> Result<Arc<Frontend>> {
    let FrontendSection {
        // The HTTP surface compresses.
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
    let (clock, limits, memory) = (base.clock.clone(), base.limits.clone(), base.query_memory.clone());
    let (catalog, topology) = (base.catalog.clone(), base.topology.clone());
    let frontend = Frontend::new(&config, memory, clock, limits, catalog, topology, &base.registry)?;
    let frontend = frontend.with_clock_guard(base.clock_guard.clone());
    let (counting, name) = (frontend.clone(), file_name(base.member_name()));
    base.tasks.spawn("field-use", move |token| counting.keep_field_use(name, token));
    Ok(Arc::new(frontend))
}

impl RunningRole for Frontend {
    fn offer(self: Arc<Self>, offers: &mut Offers) {
        offers.services.frontend = Some(self);
    }
}
