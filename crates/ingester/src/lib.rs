//! The ingester: takes entries in durably, shows them at once, and brings them into the table.
//!
//! It owns the write-ahead log ([`wal`]), the entries in memory ([`segment`]: one growing and some sealed segments for
//! each tenant), and the flush of sealed segments to the tenant's table ([`table`]).
//!
//! It promises:
//! * A push that was acknowledged is on disk (as far as the configuration lets it sync). From then on every query finds
//!   it: in memory until the table has it, and in the table afterwards. An ingester that keeps its streams alone never
//!   shows an entry that the query's version of the table has.
//! * What it wrote to the table is not written again, even after a crash in the middle of a commit.
//! * Its memory stays inside a budget. When flushes can't keep up, pushes wait and are then refused.
//!
//! It never decides who keeps a stream, never reads blocks, and never deletes what the table holds.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests start tasks and tell the time as they like")
)]

mod config;
mod core;
mod deletes;
pub mod delta;
mod flush;
mod housekeeping;
mod instance;
mod lineage;
mod log;
pub mod metrics;
pub mod patterns;
pub mod push_lists;
mod quarantine;
mod query;
mod replay;
#[cfg(test)]
mod samples;
pub mod segment;
mod service;
pub mod table;
mod tail;
mod tenant;
mod unusable;
pub mod wal;
mod write_through;
pub mod writers;

#[cfg(test)]
mod tests;

pub use config::Config;
pub use instance::Instance;
pub use lineage::Lineage;
pub use service::{Ingester, StartError, Status};
