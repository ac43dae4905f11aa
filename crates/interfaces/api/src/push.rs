//! Push handlers: decode an HTTP request with [`skald_formats`], and pass it to [`skald_rpc::Distributor::push`].
//!
//! All formats go through the same steps: read, decompress, decode. Each step reserves memory from
//! `distributor.max_inflight_bytes` before allocating it. Large bodies are decompressed and decoded on a work
//! pool.

mod decompress;
pub(crate) mod documents;
pub(crate) mod elasticsearch;
pub(crate) mod loki;
pub mod otlp;
pub(crate) mod rejections;
mod report;
pub(crate) mod state;
pub(crate) mod text;
pub(crate) mod unauthorized;
