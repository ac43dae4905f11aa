//! Ingester configuration.
//!
//! An *epoch* is one `flush_interval`. A tenant's pushes of an epoch are buffered in a memtable, which is then
//! sealed and flushed as Parquet blocks.
//!
//! `memory_budget` is split between the flushes and the entries. With the defaults:
//!
//! ```text
//! flushes   2 concurrent flushes × (48 MB memtable / 4 + 6 MB overhead) =  36 MB
//! entries   160 MB - 36 MB                                             = 124 MB
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_cluster::LifecyclerConfig;
use skald_model::Limits;
use skald_model::limits::Enforcement;

use crate::wal::WalConfig;

/// Memory that a flush needs in addition to the compressed block: row group column buffers, the line index,
/// the dictionary of templates and the compressor.
const FLUSH_OVERHEAD_BYTES: u64 = 6 << 20;
/// A conservative estimate of how many times smaller a block is than the memtable that it is built from.
const BLOCK_COMPRESSION_RATIO: u64 = 4;

/// The number of full memtables that must fit into `memory_budget`, so that pushes continue during a flush.
const MEMTABLES_PER_BUDGET: u64 = 3;
/// Replication needs room for one more memtable. Memtable boundaries differ between replicas, so a memtable stays
/// in memory until the replica that flushes it has sealed both the corresponding memtable and the next one.
const REPLICATED_MEMTABLES_PER_BUDGET: u64 = 4;

/// Loki's default of `max_chunk_age`.
const LOKI_MAX_CHUNK_AGE: Duration = Duration::from_hours(2);

skald_config::with_defaults! {
    /// The `ingester` configuration section. Settings with a Loki equivalent use Loki's name.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Config {
        /// Name of this ingester in commits and file names.
        ///
        /// Default: random, stored next to the WAL.
        pub instance_id: String = String::new(),
        /// How the ingester joins and leaves a cluster.
        pub lifecycler: LifecyclerConfig = LifecyclerConfig::default(),
        /// Write-ahead log settings.
        pub wal: WalConfig = WalConfig::default(),
        /// Length of an epoch: how long entries are buffered before they are flushed to the table. A longer interval
        /// produces fewer, larger blocks, at the cost of more memory and a larger WAL.
        #[serde(with = "skald_config::units::duration")]
        pub flush_interval: Duration = Duration::from_mins(5),
        /// How long to wait for late pushes after an epoch ends.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::duration")]
        pub flush_grace: Duration = Duration::from_secs(10),
        /// A tenant with less buffered data is not flushed until a later epoch, for at most `max_flush_delay`.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::bytes")]
        pub min_flush_bytes: u64 = 1 << 20,
        /// Maximum delay of a flush for a tenant with less than 1 MB buffered. A longer delay retains more of the WAL on disk.
        #[serde(with = "skald_config::units::duration")]
        pub max_flush_delay: Duration = Duration::from_mins(30),
        /// Buffered size at which a tenant is flushed before the epoch ends. At most a third of `memory_budget`.
        #[serde(with = "skald_config::units::bytes")]
        pub segment_target_bytes: u64 = 48 << 20,
        /// Memory budget for unflushed entries and for blocks being written. Each of `concurrent_flushes` takes a quarter
        /// of `segment_target_bytes` plus 6 MB, limited to a quarter of the budget. When it is exhausted, pushes wait and
        /// then fail with 429.
        #[serde(with = "skald_config::units::bytes")]
        pub memory_budget: u64 = 160 << 20,
        /// How long a push waits for this budget.
        #[serde(with = "skald_config::units::duration")]
        pub memory_wait: Duration = Duration::from_secs(5),
        /// Maximum concurrent large flushes; eight small flushes count as one. A large flush uses one core and the memory
        /// for the blocks that it writes.
        pub concurrent_flushes: usize = 2,
        /// Maximum backoff between retries of a failed flush.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::duration")]
        pub flush_op_backoff_max: Duration = Duration::from_secs(30),
        /// Write [field columns](internals/block.md#fields) when flushing, not only during compaction. Without them,
        /// flushes use less CPU, but queries on JSON and logfmt fields of recent data parse every line.
        pub field_columns: bool = true,
        /// A flush that cannot be committed within this time is abandoned and written again under a new name. At most a
        /// quarter of `compactor.retention_delete_delay`.
        #[serde(with = "skald_config::units::duration")]
        pub flush_abandon_after: Duration = Duration::from_mins(30),
        /// How long a stream's second replica waits for the first to flush before taking over. The third waits twice as
        /// long. A shorter time recovers from failures sooner, but writes more duplicates when ingesters are slow. No
        /// effect with replication factor 1.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::duration")]
        pub takeover_after: Duration = Duration::from_secs(30),
        /// Minimum interval between `distributor.write_through` flushes. Each writes a block and a commit for one tenant,
        /// in round-robin order. A shorter interval lowers push latency, but causes more object store requests and more
        /// small blocks.
        #[serde(with = "skald_config::units::duration")]
        pub write_through_interval: Duration = Duration::from_millis(500),
        /// How long a write-through push waits for its commit before it fails with 503. Keep it below
        /// `ingester_client.remote_timeout` and your clients' timeout.
        #[serde(with = "skald_config::units::duration")]
        pub write_through_wait: Duration = Duration::from_secs(8),
        /// Twice the out-of-order window: an entry may be older than the newest entry of its stream by half of this value.
        /// 0 disables the window, except with `loki_strict`, where it means `2h`.
        #[serde(with = "skald_config::units::duration")]
        pub max_chunk_age: Duration = Duration::ZERO,
        /// Time without a push after which a stream is no longer active.
        #[serde(with = "skald_config::units::duration")]
        pub chunk_idle_period: Duration = Duration::from_mins(30),
        /// Maximum rejected entries per stream that are listed in an error response.
        pub max_returned_stream_errors: usize = 10,
        /// Buffer size per live tail. If the client is too slow, entries that do not fit are dropped and reported to it.
        #[serde(with = "skald_config::units::bytes")]
        pub tail_buffer_bytes: u64 = 4 << 20,
    }
}

impl Config {
    /// Returns `true` if shutdown must flush all buffered entries.
    pub fn should_flush_on_shutdown(&self) -> bool {
        self.wal.flush_on_shutdown || !self.wal.enabled
    }

    /// Returns a tenant's out-of-order window: how far an entry may lag behind the newest entry of its stream.
    /// `None` means unlimited.
    pub(crate) fn out_of_order_window(&self, limits: &Limits) -> Option<Duration> {
        if !limits.unordered_writes {
            return Some(Duration::ZERO);
        }
        if limits.shard_streams.time_sharding_enabled {
            return None;
        }

        let configured = Some(self.max_chunk_age).filter(|age| !age.is_zero());
        let age = match limits.behavior.enforcement {
            Enforcement::Skald => configured?,
            Enforcement::Loki => configured.unwrap_or(LOKI_MAX_CHUNK_AGE),
        };
        Some(age / 2)
    }

    /// Returns the size at which a memtable is sealed before its epoch ends, without replication.
    pub(crate) fn max_memtable_bytes(&self) -> u64 {
        self.segment_target_bytes.min(self.memory_budget / MEMTABLES_PER_BUDGET)
    }

    /// Returns the size at which a memtable is sealed before its epoch ends.
    pub(crate) fn seal_threshold_bytes(&self, is_replicated: bool) -> usize {
        let bytes = if is_replicated {
            self.segment_target_bytes.min(self.memory_budget / REPLICATED_MEMTABLES_PER_BUDGET)
        } else {
            self.max_memtable_bytes()
        };
        bytes as usize
    }

    /// Returns the part of `memory_budget` available to entries, in bytes.
    pub(crate) fn entries_budget(&self) -> usize {
        (self.memory_budget - self.flush_reserve_bytes()) as usize
    }

    /// Returns the part of `memory_budget` that is reserved for the blocks being built. The reserve is capped,
    /// so that even a small budget is mostly available to entries.
    fn flush_reserve_bytes(&self) -> u64 {
        let per_flush = self.max_memtable_bytes() / BLOCK_COMPRESSION_RATIO + FLUSH_OVERHEAD_BYTES;
        let all_flushes = per_flush.saturating_mul(self.concurrent_flushes.max(1) as u64);
        let quarter_of_budget = self.memory_budget / 4;
        all_flushes.min(quarter_of_budget)
    }

    /// Returns the memory usage at which WAL replay flushes all tenants. The threshold leaves part of the budget
    /// free, so that replay can continue during these flushes.
    pub(crate) fn replay_threshold_bytes(&self) -> usize {
        let three_quarters_of_budget = self.entries_budget() as u64 / 4 * 3;
        self.wal.replay_memory_ceiling.min(three_quarters_of_budget) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_units_and_round_trips() {
        let json = r#"{"flush_interval":"1m30s","memory_budget":"64MB","wal":{"fsync":false,"corrupt_action":"skip"}}"#;
        let config: Config = serde_json::from_str(json).unwrap();
        assert_eq!(config.flush_interval, Duration::from_secs(90));
        assert!(!config.wal.fsync);
        assert!(config.seal_threshold_bytes(false) < config.memory_budget as usize / 2);
        let round_tripped: Config = serde_json::from_str(&serde_json::to_string(&config).unwrap()).unwrap();
        assert_eq!(round_tripped, config);
    }

    #[test]
    fn out_of_order_window_applies_only_on_request() {
        let explicit = Config { max_chunk_age: Duration::from_nanos(10), ..Config::default() };
        assert_eq!(Config::default().out_of_order_window(&Limits::default()), None);
        assert_eq!(Config::default().out_of_order_window(&Limits::loki()), Some(Duration::from_secs(3600)));
        for mut limits in [Limits::default(), Limits::loki()] {
            assert_eq!(explicit.out_of_order_window(&limits), Some(Duration::from_nanos(5)));
            limits.shard_streams.time_sharding_enabled = true;
            assert_eq!(explicit.out_of_order_window(&limits), None);
            limits.unordered_writes = false;
            assert_eq!(explicit.out_of_order_window(&limits), Some(Duration::ZERO));
        }
    }
}
