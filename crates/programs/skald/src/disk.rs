//! Disk usage metrics for the data directory.

use std::path::PathBuf;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGauge, Registry};

/// Registers `loki_storage_bytes_used` and `loki_storage_bytes_total` for the file system that contains
/// `directory`.
///
/// # Errors
/// Fails if metrics with these names are already registered.
pub(crate) fn register(registry: &Registry, directory: PathBuf) -> prometheus::Result<()> {
    registry.register(Box::new(DiskUsageCollector {
        directory,
        used: IntGauge::new("loki_storage_bytes_used", "Bytes used on the data disk.")?,
        total: IntGauge::new("loki_storage_bytes_total", "Capacity of the data disk in bytes.")?,
    }))
}

struct DiskUsageCollector {
    directory: PathBuf,
    used: IntGauge,
    total: IntGauge,
}

impl DiskUsageCollector {
    /// Updates the gauges. They keep their previous values if `statvfs` fails.
    fn refresh(&self) {
        let Ok(stats) = rustix::fs::statvfs(&self.directory) else { return };
        let used_blocks = stats.f_blocks.saturating_sub(stats.f_bfree);
        // Exclude the blocks reserved for root, so that used / total is 1 on a full disk, as in `df`.
        let total_blocks = used_blocks.saturating_add(stats.f_bavail);

        self.used.set(to_bytes(used_blocks, stats.f_frsize));
        self.total.set(to_bytes(total_blocks, stats.f_frsize));
    }
}

fn to_bytes(blocks: u64, block_size: u64) -> i64 {
    i64::try_from(blocks.saturating_mul(block_size)).unwrap_or(i64::MAX)
}

impl Collector for DiskUsageCollector {
    fn desc(&self) -> Vec<&Desc> {
        [&self.used, &self.total].into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.refresh();
        [&self.used, &self.total].into_iter().flat_map(Collector::collect).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_bytes_do_not_exceed_total() {
        let registry = Registry::new();
        let directory = tempfile::tempdir().unwrap();
        register(&registry, directory.path().to_owned()).unwrap();
        let families = registry.gather();
        let value = |name: &str| {
            let family = families.iter().find(|family| family.name() == name).unwrap();
            family.get_metric()[0].get_gauge().get_value()
        };
        assert!(value("loki_storage_bytes_used") > 0.0);
        assert!(value("loki_storage_bytes_used") <= value("loki_storage_bytes_total"));
    }
}
