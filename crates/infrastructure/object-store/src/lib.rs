//! The object store stack.
//!
//! Each layer implements `ObjectStore` and wraps the previous one. From the inside out: the backend (a
//! durable local directory, S3, GCS or Azure), [`instrumented`] for
//! per-request metrics, and [`retry`] for retries and hedging. Callers see only an `Arc<dyn ObjectStore>`.
//!
//! # Non-goals
//! This crate does not know what the objects are. Services use it through `skald_storage::store`.
//!
//! # Example
//! ```no_run
//! # async fn example() -> skald_object_store::Result<()> {
//! let config = skald_object_store::StoreConfig::default();
//! let is_data_file = |_directory: &str, name: &str| name.ends_with(".parquet");
//! let store = skald_object_store::open(&config, &prometheus::Registry::new(), is_data_file).await?;
//! # Ok(())
//! # }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod cloud;
mod conceal;
mod config;
mod error;
mod hedge;
pub mod instrumented;
mod local;
mod objects;
mod open;
pub mod retry;
mod service_error;
mod space;
mod update;

pub use config::{
    AzureConfig, EncryptionConfig, FilesystemConfig, GcsConfig, S3Config, S3TlsConfig, StoreConfig,
};
pub use error::{Error, Result, is_full};
pub use hedge::HedgingConfig;
pub use local::IsDataFile;
pub use objects::{
    MAX_CONCURRENT_DELETES, class_attributes, delete_all, delete_if_exists, put_object, put_object_with,
    read_if_exists, read_range_if_exists,
};
pub use open::{MeteredStore, open, open_when_usable};
pub use space::{DiskSpace, disk_space, is_nearly_full, use_reserve};
pub use update::{Observed, put_if_unchanged, read_for_update};

#[cfg(test)]
mod tests;
