//! Skald's service traits, their request and response types, and their gRPC transport.
//!
//! The main traits are [`Distributor`], [`Ingester`], [`Querier`] and [`QueryFrontend`]. Callers hold an
//! `Arc<dyn Trait>`, which is either the service itself or a [`grpc`] client. A single process and a cluster
//! therefore run the same code path. Requests and responses are plain Rust types; generated protobuf types
//! are private to [`grpc`]. Push bodies are reference-counted buffers in both cases.
//!
//! This crate implements no service and does not interpret queries. It carries LogQL as strings and stream
//! selectors as [`skald_model::Selector`].
//!
//! # Examples
//! ```no_run
//! use std::sync::Arc;
//!
//! use skald_rpc::Ingester;
//! use skald_rpc::grpc::{ClientConfig, Connection, IngesterClient};
//! use skald_runtime::grpc::MessageLimits;
//!
//! async fn flush_remote_ingester() -> skald_rpc::Result<()> {
//!     let config = ClientConfig::default();
//!     let connection = Connection::new("10.0.0.7:9095", &config, MessageLimits::default(), None)?;
//!     let ingester: Arc<dyn Ingester> = Arc::new(IngesterClient::new(connection, "ingester-0", ""));
//!     ingester.flush(None).await
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

pub mod batch;
pub mod compaction;
pub mod deletes;
pub mod distributor;
pub mod frontend;
pub mod grpc;
pub mod health;
pub mod ingester;
pub mod memory;
pub mod precondition;
pub mod probe;
pub mod querier;
pub mod rejections;
pub mod rules;
pub mod searches;
pub mod tail;
pub mod tasks;

pub use compaction::Compaction;
pub use deletes::DeleteRequests;
pub use distributor::Distributor;
pub use frontend::QueryFrontend;
pub use ingester::Ingester;
pub use precondition::Precondition;
pub use probe::Probe;
pub use querier::Querier;
pub use rejections::{DiscardReason, Rejections};
pub use rules::Rules;
pub use searches::SavedSearches;
pub use skald_model::error::{Error, Kind, Result};
