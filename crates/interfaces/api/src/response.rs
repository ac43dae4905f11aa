//! Encoders of query results.

pub(crate) mod chunks;
pub(crate) mod json;
pub(crate) mod legacy;
pub(crate) mod parquet;
pub(crate) mod query;
pub(crate) mod responder;
pub(crate) mod stats;
pub(crate) mod streams;
