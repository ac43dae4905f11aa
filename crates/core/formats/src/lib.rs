//! Decoders for every input that Skald accepts. The server, the collector and the command line share them, so an input
//! yields the same entries wherever it arrives.
//!
//! - Requests: [`loki`] pushes, [`otlp`] exports, and [`documents`] (Elasticsearch, JSON lines and plain text).
//! - Byte streams: [`compression`], [`lines`], [`syslog`], [`utf16`] and [`utf8`] repair.
//! - Timestamps: read from lines by [`line_time`], issued on [`arrival`], and made distinct by [`ties`].
//! - The [`level`] that a line declares, the prefix of its [`launcher`], and whether it is a [`progress_bar`] or part of a [`traceback`].
//! - The [facts](job_facts) that a scheduler has about a job.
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
pub mod documents;
pub mod job_facts;
mod json;
pub mod launcher;
pub mod level;
pub mod line_time;
pub mod lines;
pub mod loki;
mod metadata;
pub mod otlp;
pub mod progress_bar;
mod protobuf;
pub mod syslog;
pub mod terminal;
pub mod ties;
pub mod traceback;
pub mod utf16;
pub mod utf8;
