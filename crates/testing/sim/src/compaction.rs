//! Runs compaction rounds in the simulation. A compactor can be killed at any await point.

use std::sync::Arc;
use std::time::Duration;

use prometheus::Registry;
use skald_cluster::{Ownership, Role};
use skald_compactor::{Compactor, Config, Dependencies, RetentionAndDeletes};
use skald_rpc::Compaction as _;
use skald_runtime::Clock;

use crate::cluster::{CANCEL_PERIOD, Cluster};
use crate::trace::trace_event;

/// Returns how long compactors preserve the push list of a block. A lagging ingester replica reads it to avoid
/// flushing the block's pushes again. The duration is therefore derived from the ingesters' flush timing.
pub fn push_list_retention() -> Duration {
    let config = crate::cluster::ingester_flush_config();
    skald_compactor::push_list_retention(
        config.flush_interval,
        config.max_flush_delay,
        config.flush_grace,
        config.takeover_after,
    )
}

/// Length of a compaction slice.
pub const SLICE_DURATION: Duration = Duration::from_secs(600);

impl Cluster {
    /// Runs one round of a compactor that owns every table, and kills it after `timeout`. Returns `true` if
    /// the round finished in time and without errors.
    pub async fn compact(&self, name: &str, push_list_retention: Duration, timeout: Duration) -> bool {
        trace_event!(self.0.trace, "{name} started compaction with timeout {timeout:?}");
        let registry = Registry::new();
        let catalog = self.catalog_for(name, &registry);
        let clock: Arc<dyn Clock> = Arc::new(self.0.clock.fork());

        let removal = skald_removal::Config {
            delete_request_cancel_period: CANCEL_PERIOD,
            retention_enabled: !self.0.config.retention.is_zero(),
            ..skald_removal::Config::default()
        };
        let limits = Arc::new(self.0.limits.clone());
        let removals =
            RetentionAndDeletes::new(catalog.clone(), limits, clock.clone(), &removal, push_list_retention);
        let dependencies = Dependencies {
            name: name.to_owned(),
            clock,
            catalog,
            ownership: Ownership::sole_owner(Role::Compactor),
            removal_policy: Arc::new(removals),
            archive: None,
            push_list_retention,
        };
        let compactor =
            Compactor::new(&compactor_config(), dependencies, &registry).expect("failed to create compactor");

        let finished = tokio::time::timeout(timeout, compactor.run_round()).await.is_ok();
        let failed = compactor.tables().iter().any(|s| s.last_error.is_some());
        trace_event!(self.0.trace, "{name} finished: {finished}, failed: {failed}");
        finished && !failed
    }
}

/// Returns thresholds far below the defaults, so that even a short run with little data merges blocks.
fn compactor_config() -> Config {
    Config {
        min_blocks: 2,
        memory_budget: 32 << 20,
        target_block_bytes: 8 << 10,
        slice_duration: SLICE_DURATION,
        // A past day keeps its slices, and so has enough blocks for a day index.
        min_block_bytes: 0,
        close_after: Duration::from_secs(20),
        late_after: Duration::from_secs(60),
        ..Config::default()
    }
}
