//! A distributor for the entries that the process itself writes, whichever roles it runs.

use std::sync::Arc;

use anyhow::Result;
use prometheus::Registry;
use skald_cluster::Topology;
use skald_distributor::{Config, Distributor};
use skald_model::TenantLimits;
use skald_runtime::Clock;
use skald_server_config::DistributorSection;

pub(super) fn create(
    section: &DistributorSection,
    clock: &Arc<dyn Clock>,
    limits: &Arc<dyn TenantLimits>,
    topology: &Arc<Topology>,
) -> Result<Distributor> {
    let config = Config {
        stream_cache_bytes: 1 << 20,
        hedge_after: section.hedge_after,
        write_through: section.write_through,
        max_background_bytes: 4 << 20,
    };
    // The metrics are not exported, because their names would collide with those of the distributor role.
    Ok(Distributor::new(&config, clock.clone(), limits.clone(), topology.clone(), &Registry::new())?)
}
