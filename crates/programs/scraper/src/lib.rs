//! The per-entry work of the collector: runs *jobs*, the elements of Promtail's `scrape_configs`.
//!
//! ```text
//! files ─────────► FileSource ─┐
//!                              ├─► Feed: Pipeline, batches ─► skald_sender
//! Outbox ─► spool ─► Inbox ────┘                                  │
//!                        Positions, Checkpoint ◄─ acknowledgment ─┘
//! ```
//!
//! A [`Job`] polls its source, which tails files or reads what other sources send to an [`Outbox`]. Its
//! [`Feed`] runs each line through a [`Pipeline`] of stages, and encodes the entries in batches for a
//! [`Sender`](skald_sender::Sender).
//!
//! # Guarantees
//! - A position advances only when every client has finished with the lines before it.
//! - Lines that are read again yield the same entries, so that the server can deduplicate them.
//! - Rotated files are read to the end, even if they were compressed or copied and truncated.
//! - The entry points are not generic, and their futures are boxed. The loops over entries are thus compiled
//!   here, with full optimization, and not in the collector, which is optimized for size.
//!
//! The crate does not read the configuration file, discover targets or use the network.
//!
//! # Example
//! ```
//! use std::sync::Arc;
//!
//! use skald_scraper::{BatchConfig, ClientLabels, Feed, Job, JobMetrics, Pipeline, channel};
//!
//! let metrics = JobMetrics::new(&prometheus::Registry::new())?;
//! let stages = [serde_json::json!({"regex": {"expression": "^(?P<level>[A-Z]+) "}})];
//! let inspect = false;
//! let pipeline = Pipeline::compile(&stages, &metrics, inspect)?;
//!
//! let clients = vec![ClientLabels::default()];
//! let batches = BatchConfig { clients, max_bytes: 1 << 20, ..BatchConfig::default() };
//! let feed = Feed::new(pipeline, Arc::new(batches), None, metrics);
//!
//! // `job.run` delivers the lines that are sent to `outbox`, until that is dropped.
//! let (outbox, inbox) = channel(&Arc::default(), None);
//! let job = Job::for_inbox(inbox, feed);
//! # Ok::<(), anyhow::Error>(())
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the clock directly")
)]

mod decode;
mod dirty;
mod feed;
mod files;
mod inbox;
mod job;
mod metrics;
mod pipeline;
mod source;

pub use decode::{SentEntry, decode_batch, stream_lines};
pub use feed::{BatchConfig, Checkpoint, ClientLabels, FALLBACK_LEVEL, Feed, LineLimit};
pub use files::{
    Decompression, DroppedTarget, FileId, FileProgress, FileSource, FileSourceConfig, FileTarget,
    OWNER_LABEL, Positions, PositionsConfig, RegistrySnapshot, TailedFile, TargetGroup, TargetRegistry,
    find_files,
};
pub use inbox::{
    AckPosition, Inbox, IncomingLine, LineBatch, Orphan, Outbox, ReceiverSpool, SpooledJob, channel,
};
pub use job::{Job, JobContext};
pub use metrics::{BatchMetrics, JobMetrics};
pub use pipeline::{Mistake, Pipeline, REPORT_FILE_LABEL, TimeSource, find_mistakes};
