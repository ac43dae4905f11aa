//! The ingester: persists pushed entries, serves them from memory, and flushes them to Delta tables.
//!
//! An [`Ingester`] owns the write-ahead log ([`wal`]), the memtables ([`memtable`]; one active and
//! any number of sealed memtables per tenant), and the workers that flush sealed memtables to the tenant's
//! [`table`]. It also serves live tails.
//!
//! # Guarantees
//! * An acknowledged push is durable, unless the WAL or `fsync` is disabled. Every later query sees it: in
//!   memory until it is flushed, and in the table afterwards.
//! * Without replication, the ingester never returns an entry that the query's table version also contains.
//! * Flushes are idempotent: committed entries are not written again, even after a crash during a commit.
//! * Memory use stays within [`Config::memory_budget`]. When flushes fall behind, the ingester applies
//!   backpressure: pushes wait for memory and are rejected after a timeout. A tenant whose flushes fail or
//!   hang is rejected first.
//!
//! # Non-goals
//! The ingester does not assign streams to replicas, read entries from blocks, or delete data from a table.
//!
//! # Example
//! ```
//! use std::sync::Arc;
//!
//! use skald_ingester::table::Table;
//! use skald_ingester::{Config, Ingester};
//! use skald_model::TenantLimits;
//! use skald_rpc::Ingester as _;
//! use skald_rpc::ingester::IngesterPush;
//! use skald_runtime::Clock;
//!
//! async fn ingest(
//!     push: IngesterPush,
//!     table: Arc<dyn Table>,
//!     clock: Arc<dyn Clock>,
//!     limits: Arc<dyn TenantLimits>,
//! ) -> Result<(), Box<dyn std::error::Error>> {
//!     let config = Config::default();
//!     let query_memory = Default::default();
//!     let registry = prometheus::Registry::new();
//!     let ingester =
//!         Ingester::start(config, query_memory, clock, limits, &registry, |_| table, |_| None).await?;
//!     ingester.push(push).await?.into_result()?; // Durable in the WAL and visible to queries.
//!     ingester.flush(None).await?; // Committed to the table.
//!     ingester.shutdown().await;
//!     Ok(())
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the clock directly")
)]

mod arrivals;
mod config;
mod core;
mod deletes;
pub mod delta;
mod erase;
mod fence;
mod floor;
mod flush;
mod housekeeping;
mod instance;
mod lineage;
pub mod memtable;
pub mod metrics;
mod optional_wal;
pub mod push_lists;
mod quarantine;
mod query;
mod replay;
mod service;
mod stalled;
pub mod table;
mod tail;
pub mod takeover;
mod tenant;
#[cfg(test)]
mod test_util;
mod unusable;
pub mod wal;
mod write_through;

#[cfg(test)]
mod tests;

pub use config::Config;
pub use instance::Instance;
pub use lineage::Lineage;
pub use service::Ingester;
