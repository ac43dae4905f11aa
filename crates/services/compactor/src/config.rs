//! Compactor configuration.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use serde::{Deserialize, Serialize};
use skald_model::time::DAY;
use skald_storage::block::{DEFAULT_COLUMN_BUDGET_PERCENT, FieldOptions};
use skald_storage::day_index::DEFAULT_ID_FILTER_PERCENT;

skald_config::with_defaults! {
    /// The `compactor` configuration section. Settings that also exist in Loki have Loki's names.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Config {
        /// How often each table is checked, which costs one small request. A shorter interval merges small blocks sooner.
        #[serde(with = "skald_config::units::duration")]
        pub compaction_interval: Duration = Duration::from_mins(5),
        /// Maximum concurrent large merges, for one table or several. Small jobs can [run beside
        /// them](internals/compaction.md#scheduling). Each uses one core and an equal share of `memory_budget`. 0 means one
        /// per core, but at most one per 128MB of the budget.
        pub max_compaction_parallelism: usize = 0,
        /// Memory budget for all rewrites in the process; at least 32 MB per concurrent table. A larger budget merges more
        /// blocks per pass, with fewer and larger requests.
        #[serde(with = "skald_config::units::bytes")]
        pub memory_budget: u64 = 256 << 20,
        /// Target size of compacted blocks. A query loads the footer of each block that it reads, about a tenth of the
        /// block. Smaller blocks are cheaper to open; larger blocks mean fewer blocks to consider.
        #[serde(with = "skald_config::units::bytes")]
        pub target_block_bytes: u64 = 128 << 20,
        /// Length of a compaction time window (slice). Each compacted block holds entries of one slice. Shorter slices let
        /// short queries prune more, but produce more blocks. Must divide 24 hours evenly. A day whose slices exceed 10 GB
        /// uncompressed gets shorter ones.
        #[serde(with = "skald_config::units::duration")]
        pub slice_duration: Duration = Duration::from_mins(120),
        /// Minimum target size of the blocks of a completed day. Adjacent slices are merged until their blocks reach it, so
        /// a low-volume day becomes one block. A larger value means fewer blocks, but a query over part of such a day reads
        /// more. 0 never merges slices.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::bytes")]
        pub min_block_bytes: u64 = 8 << 20,
        /// Storage budget for the columns of JSON and logfmt fields, as a percentage of the compressed data. Columns of
        /// preferred fields can use 1.5 times as much in addition. A larger budget lets more field queries avoid reading
        /// lines. 0 disables field columns.
        pub field_columns_percent: u8 = DEFAULT_COLUMN_BUDGET_PERCENT,
        /// Fields that get a column first, named as the `json` and `logfmt` stages extract them. They are followed by the
        /// cheapest, so add a field whose column a query plan reports as missing; see [field columns](internals/block.md#fields).
        pub preferred_field_columns: Vec<String> = DEFAULT_PREFERRED_FIELDS.map(str::to_owned).to_vec(),
        /// Fields that never get a column.
        pub excluded_field_columns: Vec<String> = Vec::new(),
        /// Storage budget for the ID filters of [day indexes](sizing.md#ids), as a percentage of the blocks. Raise it if
        /// most lines have several IDs or a hash.
        pub id_filter_percent: f64 = DEFAULT_ID_FILTER_PERCENT,
        /// Number of flushed blocks that triggers a merge.
        ///
        /// Only for tests.
        pub min_blocks: usize = 8,
        /// Delay before the final compaction of a slice, measured from its end and from the arrival of its last entries. A
        /// longer delay includes more late entries without another rewrite.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::duration")]
        pub close_after: Duration = Duration::from_mins(60),
        /// How long a small number of late entries can remain unmerged with the final blocks of their slice.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::duration")]
        pub late_after: Duration = Duration::from_hours(24),
        /// Delay before files that were removed from a table are deleted. It bounds how far back `skald table rollback` can
        /// go and how long a query can run. A longer delay uses more storage, because compacted entries are stored twice in
        /// the meantime.
        #[serde(with = "skald_config::units::duration")]
        pub retention_delete_delay: Duration = Duration::from_mins(120),
        /// How often a table's files are listed to find unreferenced ones, or an eighth as often while none is due. Capped at a quarter of `retention_delete_delay`,
        /// which is 30 minutes by default.
        #[serde(with = "skald_config::units::duration")]
        pub vacuum_interval: Duration = Duration::from_mins(60),
    }
}

const MIN_TARGET_BLOCK_BYTES: u64 = 1 << 20;
/// A rewrite needs this much memory for its upload parts and a useful fan-in.
const MIN_REWRITE_BUDGET: u64 = 32 << 20;
/// With this much memory, a rewrite merges an entire slice into blocks of the largest size.
const FULL_REWRITE_BUDGET: u64 = 128 << 20;

/// Commonly queried fields.
const DEFAULT_PREFERRED_FIELDS: [&str; 12] = [
    "level",
    "severity",
    "status",
    "status_code",
    "code",
    "method",
    "path",
    "duration",
    "duration_ms",
    "latency",
    "latency_ms",
    "error",
];

impl Config {
    /// Returns the options for selecting field columns, without query statistics; `None` if field columns are
    /// disabled.
    pub fn field_options(&self) -> Option<FieldOptions> {
        let percent = self.field_columns_percent;
        (percent > 0).then(|| FieldOptions {
            readers: skald_logql::field_readers(),
            budget_percent: percent,
            preferred: self.preferred_field_columns.clone().into(),
            retained: Arc::default(),
            excluded: self.excluded_field_columns.clone().into(),
        })
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> anyhow::Result<()> {
        if self.compaction_interval.is_zero() {
            bail!("compactor.compaction_interval is 0; it must be greater than 0");
        }

        let parallelism = self.parallelism();
        let budget_per_rewrite = self.memory_budget / parallelism as u64;
        if budget_per_rewrite < MIN_REWRITE_BUDGET {
            bail!(
                "compactor.memory_budget is {} bytes with compactor.max_compaction_parallelism of {parallelism}; \
                 it must be at least 32MB per concurrent compaction",
                self.memory_budget
            );
        }
        if self.target_block_bytes < MIN_TARGET_BLOCK_BYTES {
            bail!(
                "compactor.target_block_bytes is {} bytes; it must be at least 1MB",
                self.target_block_bytes
            );
        }

        let slice_nanos = self.slice_duration.as_nanos();
        if slice_nanos == 0 || !(DAY as u128).is_multiple_of(slice_nanos) {
            bail!(
                "compactor.slice_duration is {:?}; it must divide 24h evenly, such as 1h, 4h or 6h",
                self.slice_duration
            );
        }

        if !(0.0..=100.0).contains(&self.id_filter_percent) {
            bail!("compactor.id_filter_percent is {}; it must be between 0 and 100", self.id_filter_percent);
        }
        if self.min_blocks < 2 {
            bail!("compactor.min_blocks is {}; it must be at least 2", self.min_blocks);
        }
        if self.vacuum_interval.is_zero() {
            bail!("compactor.vacuum_interval is 0; it must be greater than 0");
        }
        Ok(())
    }

    /// Returns how long an uploaded file may stay uncommitted. Vacuum may mistake an older one for an orphan.
    /// A quarter of the deletion delay leaves a wide safety margin.
    pub(crate) fn commit_timeout(&self) -> Duration {
        self.retention_delete_delay / 4
    }

    /// Returns the time between two passes over a table with large merges, whose flushed blocks pile up quickly.
    pub(crate) fn busy_interval(&self) -> Duration {
        const PASSES_PER_INTERVAL: u32 = 6;
        const MIN_INTERVAL: Duration = Duration::from_millis(100);
        (self.compaction_interval / PASSES_PER_INTERVAL).max(MIN_INTERVAL)
    }

    /// Returns the number of large tasks that run concurrently.
    pub(crate) fn parallelism(&self) -> usize {
        match self.max_compaction_parallelism {
            0 => ((self.memory_budget / FULL_REWRITE_BUDGET) as usize)
                .clamp(1, skald_runtime::threads::cores()),
            configured => configured,
        }
    }

    /// Returns the memory budget of one large task: three quarters of its share of `memory_budget`. The rest is
    /// for concurrent small tasks, and for what the allocator and the object store client hold.
    pub(crate) fn rewrite_memory_bytes(&self) -> u64 {
        self.memory_budget / self.parallelism() as u64 / 4 * 3
    }
}

/// Converts a setting for arithmetic with Unix seconds. A value beyond `i64` becomes one far enough below the
/// maximum that adding a timestamp cannot overflow.
pub(crate) fn whole_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_rewrites_share_the_budget() {
        let config = Config { memory_budget: 512 << 20, max_compaction_parallelism: 2, ..Config::default() };
        assert_eq!(config.rewrite_memory_bytes() >> 20, 192);
        assert_eq!(Config { memory_budget: 255 << 20, ..Config::default() }.parallelism(), 1);
    }

    #[test]
    fn validation_errors_name_the_setting() {
        assert!(Config::default().validate().is_ok());
        let check = |expected: &str, change: fn(&mut Config)| {
            let mut config = Config::default();
            change(&mut config);
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        check("compactor.compaction_interval", |c| c.compaction_interval = Duration::ZERO);

        check("compactor.memory_budget is 1 bytes", |c| c.memory_budget = 1);
        check("compactor.target_block_bytes", |c| c.target_block_bytes = 0);
        check("compactor.slice_duration is 25200s", |c| c.slice_duration = Duration::from_secs(7 * 3600));
        check("compactor.id_filter_percent is NaN", |c| c.id_filter_percent = f64::NAN);
        check("compactor.min_blocks is 1", |c| c.min_blocks = 1);
        check("compactor.vacuum_interval", |c| c.vacuum_interval = Duration::ZERO);
    }
}
