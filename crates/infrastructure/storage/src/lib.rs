//! Storage layer: Parquet blocks in Delta Lake tables on an object store.
//!
//! - [`store`] opens a local directory, S3, GCS or Azure as an `ObjectStore` with metrics and retries.
//! - [`block`] writes and scans one Parquet file.
//! - [`table`] maintains each tenant's Delta table, which lists the live blocks.
//! - [`rewrite`] merges blocks and drops deleted or expired rows.
//! - [`reader`] fetches and caches pages for queries; [`cache`] is the size-bounded in-memory cache.
//! - [`registry`] lists the ingesters that may hold unflushed entries.
//! - [`purpose`] tells an archive from a live store.
//! - [`day_index`] answers for many blocks of a day at once.
//! - [`aggregates`] stores the partial aggregates of repeated queries.
//! - [`response`] encodes query responses as Parquet files.
//!
//! # Guarantees
//! An acknowledged commit is durable and is applied exactly once. Tables and blocks are readable by other
//! Delta and Parquet readers. A data file is never deleted while a table may still reference it.
//!
//! # Non-goals
//! This crate does not parse LogQL (predicates are `skald-model` types) or communicate with other nodes.
//!
//! # Example
//! ```no_run
//! use skald_model::TenantId;
//! use skald_storage::store::{self, StoreConfig};
//! use skald_storage::table::{Catalog, CatalogConfig};
//!
//! async fn count_rows(tenant: &TenantId) -> Result<u64, Box<dyn std::error::Error>> {
//!     let registry = prometheus::Registry::new();
//!     let store = store::open(&StoreConfig::default(), &registry).await?;
//!     let catalog = Catalog::new(&CatalogConfig::default(), store, "", &registry)?;
//!     let snapshot = catalog.snapshot(tenant).await?;
//!     Ok(snapshot.blocks.iter().map(|block| block.summary.rows).sum())
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

pub mod aggregates;
pub mod announcements;
pub mod block;
pub mod cache;
pub mod checksum;
pub mod day_index;
pub mod layout;
pub mod notice;
pub mod presence;
pub mod purpose;
pub mod reader;
pub mod registry;
pub mod response;
pub mod rewrite;
pub mod store;
pub mod table;
