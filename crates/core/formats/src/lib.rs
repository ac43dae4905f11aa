//! Decoders for every input that Skald accepts. The server, the collector and the command line share them, so an input
//! yields the same entries wherever it arrives.
//!
//! - Requests: [`loki`] pushes, [`otlp`] exports, plain [`text`], and [`documents`] (Elasticsearch and JSON lines).
//! - Byte streams: [`compression`], [`lines`], [`syslog`], [`utf16`], and the repair of [`utf8`] and [`surrogates`].
//! - Timestamps: issued on [`arrival`], and made distinct by [`ties`].
//! - The [level](detected_level) of each entry, as [`skald_records`] reads it.
//! - The [reports](state_report) in which a platform gives the state of a run.
//!
//! It also makes log text safe for a [`terminal`] and for a spreadsheet ([`csv`]).
//!
//! A malformed record affects only itself, and a request is decoded within a memory [`budget`].
//!
//! The crate opens no file or socket, and never reads the clock. Tenant limits are enforced by the distributor.

pub mod arrival;
pub mod budget;
pub mod compression;
pub mod csv;
pub mod detected_level;
pub mod documents;
mod json;
pub mod lines;
pub mod loki;
mod metadata;
pub mod otlp;
mod protobuf;
pub mod state_report;
pub mod surrogates;
pub mod syslog;
pub mod terminal;
pub mod text;
pub mod ties;
pub mod utf16;
pub mod utf8;
