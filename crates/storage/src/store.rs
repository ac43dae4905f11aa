//! The object store stack.
//!
//! An onion of the same trait: the real store at the core (a durable local directory, S3, GCS or Azure), around
//! it [`fault`] in tests, [`instrumented`] (one measurement per request that goes out) and [`retry`]. Callers
//! see an `Arc<dyn ObjectStore>` and can't tell which.

mod buffers;
mod config;
mod error;
pub mod fault;
mod hedge;
pub mod instrumented;
mod local;
mod open;
pub mod retry;
mod space;
mod whole;

pub use config::{
    AzureConfig, EncryptionConfig, FilesystemConfig, GcsConfig, S3Config, S3TlsConfig, Secret, StoreConfig,
};
pub(crate) use error::is_full;
pub use error::{Error, Result};
pub use hedge::HedgingConfig;
pub use open::{open, open_when_usable};
pub(crate) use space::use_reserve;
pub use space::{disk_space, is_nearly_full};
pub(crate) use whole::put_whole_with;
pub use whole::{delete_if_there, put_whole, read_if_there};

#[cfg(test)]
mod tests;
