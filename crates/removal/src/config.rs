//! Settings of retention and delete requests. In the configuration file they are in Loki's section `compactor`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Settings of retention and delete requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Enables retention by age and size. If it is off, `retention_period` and the like have no effect.
    pub retention_enabled: bool,
    /// The largest forward jump of the clock that retention follows at once. Downtime counts as a jump. 0 trusts any clock.
    #[serde(with = "skald_runtime::units::duration")]
    pub max_clock_jump: Duration,
    /// The time in which a delete request can be cancelled. Queries apply a request at once; the entries that it names are
    /// removed after this time.
    #[serde(with = "skald_runtime::units::duration")]
    pub delete_request_cancel_period: Duration,
    /// The longest `max_interval` of a delete request; 0 is no limit. Loki cuts requests with filters into pieces of this
    /// length. Skald only refuses requests with a longer one.
    #[serde(with = "skald_runtime::units::duration")]
    pub delete_max_interval: Duration,
}

impl Default for Config {
    fn default() -> Self {
        let day = Duration::from_secs(24 * 3600);
        Self {
            retention_enabled: false,
            max_clock_jump: Duration::from_secs(24 * 3600),
            delete_request_cancel_period: day,
            delete_max_interval: day,
        }
    }
}
