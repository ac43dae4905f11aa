//! Configuration of retention and delete requests. As in Loki, these settings are in the `compactor` section.

use std::time::Duration;

use serde::{Deserialize, Serialize};

skald_config::with_defaults! {
    /// Settings of retention and delete requests.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Config {
        /// Enables retention by age and size. If disabled, `retention_period`, `retention_stream` and
        /// `retention_bytes` have no effect.
        pub retention_enabled: bool = false,
        /// Retention is [paused](failures.md#clock-jumps) if the clock jumps forward by more than this. Downtime counts as
        /// a jump. 0 disables the check.
        #[serde(with = "skald_config::units::duration")]
        pub max_clock_jump: Duration = Duration::from_hours(24),
        /// How long a delete request can be cancelled. Queries hide the matching entries immediately; they are
        /// physically removed after this period.
        #[serde(with = "skald_config::units::duration")]
        pub delete_request_cancel_period: Duration = Duration::from_hours(24),
        /// The upper limit for the `max_interval` parameter of a delete request; 0 means no limit. Loki splits
        /// requests with filters into intervals of this length. Skald does not split requests, and only rejects
        /// larger values.
        #[serde(with = "skald_config::units::duration")]
        pub delete_max_interval: Duration = Duration::from_hours(24),
    }
}
