//! Retention and delete requests.
//!
//! [`RemovalRules`] are a tenant's compiled retention rules and delete requests. They return a
//! [`Verdict`](skald_model::Verdict) (keep, drop or check) for a block from its statistics in the Delta log,
//! and for a stream from its labels and time range. Where that is inconclusive, a [`DeleteFilter`] evaluates
//! individual rows. Queries, flushes and rewrites all use these types, so they agree on which entries are
//! removed.
//!
//! The crate also defines the list of a tenant's delete requests ([`requests`]), its persistence in the
//! object store ([`DeleteLists`]), and the [`Service`] that accepts, lists and cancels requests.
//!
//! Apart from the dry run in [`plan`], it does not read or write rows.
//! Callers apply the verdicts to the entries that they hold.
//!
//! # Example
//!
//! ```
//! use skald_model::{Result, TenantId, Timestamp, Verdict};
//! use skald_removal::Resolver;
//! use skald_storage::table::TableView;
//!
//! /// Counts the blocks that a query can prune because all their entries are deleted or expired.
//! async fn count_pruned(
//!     resolver: &Resolver,
//!     tenant: &TenantId,
//!     table: &TableView,
//!     now: Timestamp,
//! ) -> Result<usize> {
//!     let rules = resolver.query_rules(tenant, table, now).await?;
//!     let snapshot = table.load_all().await?;
//!     Ok(snapshot.blocks.iter().filter(|b| rules.block_verdict(b) == Verdict::Drop).count())
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod blocks;
mod cache;
mod clock_guard;
mod config;
mod delete;
mod delete_filter;
mod expiry;
mod fence;
mod flush;
mod lists;
mod metrics;
pub mod plan;
mod query_cache;
mod quotes;
mod ranges;
pub mod requests;
mod resolve;
mod rewrite;
mod rows;
mod rules;
mod service;
mod source;

pub use cache::RulesCache;
pub use clock_guard::ClockGuard;
pub use config::Config;
pub use delete::CompiledDelete;
pub use delete_filter::{DeleteFilter, Entry};
pub use expiry::has_expired_stream;
pub use flush::FlushRules;
pub use lists::{CompiledList, DELETE_LIST_CODEC, DeleteLists};
pub use quotes::{EventLabels, list_mixed_labels, matches_logs, select_events};
pub use requests::{DeleteList, DeleteRequest};
pub use resolve::Resolver;
pub use rewrite::{RewriteReason, RewriteRules};
pub use rows::{RowRules, estimate_remaining};
pub use rules::RemovalRules;
pub use service::Service;
pub use source::EntrySource;
