//! The object store that holds the tables. See [`skald_object_store`] for its layers.

use std::sync::Arc;

use object_store::ObjectStore;
use prometheus::Registry;
pub use skald_object_store::*;

use crate::aggregates::AggregateName;
use crate::day_index::DayIndexName;
use crate::table::BlockOrigin;

/// Opens the configured store.
///
/// # Errors
/// See [`skald_object_store::open`].
pub async fn open(config: &StoreConfig, registry: &Registry) -> Result<Arc<dyn ObjectStore>> {
    skald_object_store::open(config, registry, is_data_file).await
}

/// Like [`open()`], but retries while the bucket is unavailable.
///
/// # Errors
/// See [`skald_object_store::open_when_usable`].
pub async fn open_when_usable(
    config: &StoreConfig,
    registry: &Registry,
    on_failure: impl Fn(&Error),
) -> Result<MeteredStore> {
    skald_object_store::open_when_usable(config, registry, is_data_file, on_failure).await
}

/// Returns `true` for a block, a day index or a stored aggregate.
fn is_data_file(partition: &str, name: &str) -> bool {
    BlockOrigin::from_path(&format!("{partition}/{name}")).is_some()
        || DayIndexName::parse(name).is_some()
        || AggregateName::parse(partition, name).is_some()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn deletes_stale_staging_files() {
        let temp = tempfile::tempdir().unwrap();
        let partition = temp.path().join("t/date=2026-01-01");
        std::fs::create_dir_all(&partition).unwrap();
        let block = "1-i-1-1-0-0123456789abcdef.parquet";
        let files =
            [(format!("{block}#1"), 7200), (format!("{block}#2"), 0), ("foreign.parquet#1".into(), 7200)];
        for (name, age_seconds) in &files {
            let file = std::fs::File::create(partition.join(name)).unwrap();
            file.set_modified(std::time::SystemTime::now() - Duration::from_secs(*age_seconds)).unwrap();
        }
        let filesystem = Some(FilesystemConfig { directory: temp.path().to_owned() });
        let store =
            open(&StoreConfig { filesystem, ..StoreConfig::default() }, &Registry::new()).await.unwrap();
        assert_eq!(files.map(|(name, _)| partition.join(name).exists()), [false, true, true]);
        assert_eq!(store.list(Some(&"t".into())).count().await, 0);
    }
}
