//! Retention and delete requests: which entries stay, and which go.
//!
//! This crate owns the question "does this entry stay?". Retention rules and delete requests, compiled, are
//! [`RemovalRules`], which give a [`Verdict`](skald_model::Verdict) on a block by its summary and on a stream by its labels
//! and times; a [`RowSieve`] tries single rows where that is needed. Queries, flushes and rewrites all ask the same types, so
//! that they cannot disagree. The crate also owns the requests of a tenant and how they change ([`requests`]), where they lie
//! in the store ([`DeleteLists`]), and the service that takes, lists and cancels them ([`Service`]).
//!
//! It never reads or writes a row, and it decides nothing by itself: whoever holds entries asks.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests start tasks and tell the time as they like")
)]

mod blocks;
mod cache;
mod clock_guard;
mod config;
mod delete;
mod filters;
mod flush;
mod lists;
mod metrics;
pub mod plan;
mod ranges;
pub mod requests;
mod resolve;
mod rewrite;
mod rows;
mod rules;
mod service;
mod sieve;
mod source;

pub use cache::RulesCache;
pub use clock_guard::ClockGuard;
pub use config::Config;
pub use delete::CompiledDelete;
pub use flush::FlushRules;
pub use lists::{CompiledList, DELETE_LIST_CODEC, DeleteLists};
pub use requests::{DeleteList, DeleteRequest};
pub use resolve::Resolver;
pub use rewrite::{RewriteReason, RewriteRules};
pub use rows::{RowRules, estimate};
pub use rules::RemovalRules;
pub use service::Service;
pub use sieve::{Entry, RowSieve};
pub use source::EntrySource;
