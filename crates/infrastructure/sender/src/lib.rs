//! Client for Loki's HTTP push API, with retries.
//!
//! - [`Batch`] accumulates entries in the protobuf wire format.
//! - [`Sender`] delivers batches to several [`Destination`]s. It splits and retries them, and buffers them in
//!   memory and in a [`Spool`]. It drops only what a server rejects as invalid, unless a budget is exhausted.
//! - [`PushClient`] sends a batch.
//!
//! This crate does not print, read configuration files or spawn tasks. For at-least-once delivery, the caller
//! must retain its input until the batch is accepted or its [`Receipt`] completes.
//!
//! # Example
//! ```
//! use skald_model::Labels;
//! use skald_sender::{Batch, Entry, PushClient};
//!
//! async fn push_line(client: &PushClient, timestamp: i64, line: &str) -> Result<(), Box<dyn std::error::Error>> {
//!     let mut batch = Batch::default();
//!     batch.add(&Labels::from_pairs([("app", "shop")]), Entry { timestamp, line, metadata: &[] });
//!     let encoded = batch.encode()?;
//!     Ok(client.push(&encoded, |error, delay| eprintln!("retrying in {delay:?}: {error}")).await?)
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod batch;
mod client;
mod response;
mod sender;
mod split;
mod spool;

pub use batch::{Batch, BatchTooLarge, Compressor, EncodedBatch, EncodedEntries, Entry};
pub use client::{PUSH_PATH, PushClient, is_batch_rejection};
pub use response::PushResponse;
pub use sender::{
    Destination, DropReason, Dropped, Event, InputKind, Producer, Receipt, SendSettings, Sender, Unsent,
    Worker,
};
pub use split::Push;
pub use spool::{RecordId, Spool};
