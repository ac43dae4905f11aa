//! The object store stack.
//!
//! Each layer implements `ObjectStore` and wraps the previous one. From the inside out: the backend (a
//! durable local directory, S3, GCS or Azure), [`fault`] injection (tests only), [`instrumented`] for
//! per-request metrics, and [`retry`] for retries and hedging. Callers see only an `Arc<dyn ObjectStore>`.

mod cloud;
mod config;
mod error;
pub mod fault;
mod hedge;
pub mod instrumented;
mod local;
mod objects;
mod open;
pub mod retry;
mod service_error;
mod space;

pub use config::{
    AzureConfig, EncryptionConfig, FilesystemConfig, GcsConfig, S3Config, S3TlsConfig, StoreConfig,
};
pub(crate) use error::is_full;
pub use error::{Error, Result};
pub use hedge::HedgingConfig;
pub(crate) use objects::MAX_CONCURRENT_DELETES;
pub(crate) use objects::put_object_with;
pub use objects::{delete_all, delete_if_exists, put_object, read_if_exists, read_range_if_exists};
pub use open::{MeteredStore, open, open_when_usable};
pub(crate) use space::use_reserve;
pub use space::{DiskSpace, disk_space, is_nearly_full};

#[cfg(test)]
mod tests;
