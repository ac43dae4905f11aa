//! A Promtail-compatible log shipper.
//!
//! The collector discovers targets, tails files and other sources, runs each line through a pipeline of
//! stages, and pushes batches to Skald or Loki. Settings, errors and metrics match Promtail's, so Promtail
//! configurations run unchanged.
//!
//! # Guarantees
//! - Delivery is at least once. Lines that are sent again keep their timestamps, so Skald deduplicates them.
//! - A file's position advances when every client has sent, dropped or spooled the batch. A client drops only
//!   what its server rejects as invalid, unless it is configured otherwise, or is down with a full spool while
//!   another client works.
//! - A failing client, tenant or stream does not delay the others: its batches go to a disk spool.
//! - Rotated files are read to the end, even if they were compressed or copied and truncated.
//! - If all clients are down, the collector applies backpressure and stops reading files. It spools their lines
//!   only if a file with unsent lines was rotated or deleted.
//!
//! The crate is optimized for size, and leaves tailing, stages and batching to [`skald_scraper`]. It is not a
//! library for pushing logs (see [`skald_sender`]). Its only entry point is [`run`].
//!
//! # Example
//! ```no_run
//! let arguments = ["-config.file=promtail.yaml".to_owned()];
//! let exit_code = skald_collector::run(arguments, |name| std::env::var(name).ok());
//! assert_eq!(exit_code, std::process::ExitCode::SUCCESS);
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the clock directly")
)]

mod app;
mod cli;
mod clients;
mod config;
mod discovery;
mod http_server;
mod kubernetes;
mod listeners;
mod meta_labels;
mod metrics;
mod service;
mod sources;
mod status;

pub use app::{EnvLookup, run};
