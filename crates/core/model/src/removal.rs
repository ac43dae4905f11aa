//! Delete and retention rules as exchanged between services, and the result of evaluating them.
//!
//! This module only defines the types. Delete requests contain LogQL, so `skald-removal` compiles the rules.
//!
//! *Removal* means retention and delete requests together. A *generation* is a version number of a tenant's
//! list of delete requests; every change increments it.

use std::sync::Arc;

use crate::time::{TimeRange, Timestamp};

/// The result of evaluating removal rules on a group of entries, such as a block, a stream or a time range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict<T = ()> {
    /// Keep all entries.
    Keep,
    /// Drop all entries.
    Drop,
    /// Some entries may be dropped. The payload evaluates the rules at a finer granularity, such as per row.
    Check(T),
}

/// The cutoff at which no entry has expired.
pub const NEVER: Timestamp = Timestamp::MIN;

/// A delete request in the form that queries apply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeleteRule {
    /// The generation of the tenant's delete requests that introduced this rule. Each block records the
    /// generation up to which it has been rewritten.
    pub generation: u64,
    /// When the request was accepted, in Unix seconds. Entries received later are not deleted.
    pub accepted: i64,
    /// The time range to delete.
    pub range: TimeRange,
    /// The log query that selects the entries to delete.
    pub query: Arc<str>,
}

/// A retention cutoff for the streams that match a selector.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CutoffRule {
    /// A LogQL stream selector.
    pub selector: Arc<str>,
    /// Entries older than this have expired. [`NEVER`] if none expire.
    pub cutoff: Timestamp,
}

skald_config::with_defaults! {
    /// All of a tenant's removal rules that apply to a query. Every task of the query gets the same spec.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct RemovalSpec {
        /// The generation of the tenant's delete requests.
        pub generation: u64 = 0,
        /// Delete requests.
        pub deletes: Vec<DeleteRule> = Vec::new(),
        /// Per-stream retention cutoffs. The first rule that matches a stream applies.
        pub cutoffs: Vec<CutoffRule> = Vec::new(),
        /// The retention cutoff for all other streams.
        pub cutoff: Timestamp = NEVER,
    }
}
