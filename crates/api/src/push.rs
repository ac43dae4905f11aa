//! Push handlers: decode an HTTP request and pass it to [`skald_rpc::Distributor::push`].
//!
//! All formats go through the same steps: read, decompress, decode. Each step reserves memory from
//! `distributor.max_inflight_bytes` before allocating it. Large bodies are decompressed and decoded on a work
//! pool.

pub mod arrival;
pub mod decode_budget;
pub(crate) mod decompress;
pub(crate) mod documents;
pub mod encoding;
pub mod json;
pub(crate) mod loki;
pub mod malformed;
mod metadata;
pub mod otlp;
pub mod protobuf;
mod report;
pub(crate) mod state;
mod utf8;
