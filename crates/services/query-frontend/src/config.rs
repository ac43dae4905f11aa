//! Query frontend configuration.

use std::time::Duration;

use serde::{Deserialize, Serialize};

skald_config::with_defaults! {
    /// Query frontend configuration.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Config {
        /// Capacity in bytes of the cache for label, series and volume results. A larger cache speeds up
        /// dashboard variables and label browsers. Results are keyed by the immutable blocks they came from, so
        /// they are never stale.
        pub metadata_cache_bytes: u64 = 16 << 20,
        /// Maximum duration of a live tail. The client must then reconnect, possibly to another member.
        #[serde(with = "skald_config::units::duration")]
        pub tail_max_duration: Duration = Duration::from_secs(3600),
        /// Maximum bytes that a live tail with `delay_for` buffers. Beyond this limit, entries are sent early.
        #[serde(with = "skald_config::units::bytes")]
        pub tail_buffer_bytes: u64 = 4 << 20,
        /// How long a query waits for an ingester that is not needed for the read quorum. A higher value
        /// tolerates latency spikes. A lower value speeds up queries while an ingester hangs.
        #[serde(with = "skald_config::units::duration")]
        pub ingester_timeout: Duration = Duration::from_secs(10),
        /// Maximum number of queued tasks per tenant. Further tasks are rejected with HTTP 429.
        pub max_outstanding_per_tenant: usize = 2048,
        /// Whether queries hide entries that have expired under age-based or size-based retention.
        pub retention_enabled: bool = false,
        /// Capacity in bytes of the cache of partial aggregates. 0 disables it, and also the stored aggregates.
        pub results_cache_bytes: u64 = 32 << 20,
    }
}
