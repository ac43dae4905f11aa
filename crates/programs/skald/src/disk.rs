//! Disk usage metrics for the data directory.

use std::path::Path;

use prometheus::{PullingGauge, Registry};
use rustix::fs::{StatVfs, statvfs};

/// Registers `loki_storage_bytes_used` and `loki_storage_bytes_total` for the file system that contains
/// `directory`. Both are 0 while it cannot be read.
///
/// # Errors
/// Fails if metrics with these names are already registered.
pub(crate) fn register(registry: &Registry, directory: &Path) -> prometheus::Result<()> {
    let register = |name: &str, help: &str, blocks: fn(&StatVfs) -> u64| {
        let directory = directory.to_owned();
        let bytes =
            move || statvfs(&directory).map_or(0.0, |disk| blocks(&disk) as f64 * disk.f_frsize as f64);
        registry.register(Box::new(PullingGauge::new(name, help, Box::new(bytes))?))
    };
    register("loki_storage_bytes_used", "Bytes used on the data disk.", used_blocks)?;
    register("loki_storage_bytes_total", "Capacity of the data disk in bytes.", total_blocks)
}

fn used_blocks(disk: &StatVfs) -> u64 {
    disk.f_blocks.saturating_sub(disk.f_bfree)
}

/// Excludes the blocks reserved for root, so that used / total is 1 on a full disk, as in `df`.
fn total_blocks(disk: &StatVfs) -> u64 {
    used_blocks(disk).saturating_add(disk.f_bavail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_bytes_do_not_exceed_total() {
        let registry = Registry::new();
        let directory = tempfile::tempdir().unwrap();
        register(&registry, directory.path()).unwrap();
        let families = registry.gather();
        let value = |name: &str| {
            let family = families.iter().find(|family| family.name() == name).unwrap();
            family.get_metric()[0].get_gauge().get_value()
        };
        assert!(value("loki_storage_bytes_used") > 0.0);
        assert!(value("loki_storage_bytes_used") <= value("loki_storage_bytes_total"));
    }
}
