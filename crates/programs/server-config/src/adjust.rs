//! Resolves conflicts between a setting that Loki has and the default of one that only Skald has. A Loki file cannot
//! know of the latter, so it must not be refused for it.

use skald_logql::units::format_prometheus_duration;
use skald_model::time::nanos;

use super::Config;

/// The default failure timeout is at least this many gossip intervals.
const FAILURE_INTERVALS: u32 = 5;

/// Changes `config` to resolve such conflicts, and returns a warning for each. `is_set` tells whether the user has set a key.
pub(crate) fn to_loki_settings(config: &mut Config, is_set: impl Fn(&str) -> bool) -> Vec<String> {
    let mut warnings = Vec::new();

    let memberlist = &mut config.memberlist;
    let failure_timeout = memberlist.gossip_interval.saturating_mul(FAILURE_INTERVALS);
    if memberlist.failure_timeout < failure_timeout && !is_set("memberlist.failure_timeout") {
        memberlist.failure_timeout = failure_timeout;
        warnings.push(format!(
            "memberlist.gossip_interval is long, so a failed member is noticed only after {}; remove that key for \
             faster failover",
            format_prometheus_duration(nanos(failure_timeout))
        ));
    }

    // Shortening the flush instead would be unsafe, because the ingesters may have another file than the compactor.
    let min_delay = Config::default().compactor.compaction.retention_delete_delay;
    let delay = &mut config.compactor.compaction.retention_delete_delay;
    if *delay < min_delay && !is_set("ingester.flush_abandon_after") && !is_set("table.commit_timeout") {
        *delay = min_delay;
        warnings.push(format!(
            "compactor.retention_delete_delay is raised to {}, because it also protects running flushes and merges; \
             for a shorter delay, set ingester.flush_abandon_after to a quarter of it on all members",
            format_prometheus_duration(nanos(min_delay))
        ));
    }
    warnings
}
