//! A [Model Context Protocol](https://modelcontextprotocol.io) server with read-only tools for investigating logs.
//!
//! The tools only call the public HTTP API, through a [`Backend`] that carries the caller's credentials. Accounts, label
//! policies, budgets and the audit log therefore apply as they do to any client. The crate keeps no state between calls.
//!
//! Every response fits a token budget, says what it omits, and quotes whatever came from logs.
//!
//! ```no_run
//! # async fn example(backend: std::sync::Arc<dyn skald_mcp::Backend>) -> anyhow::Result<()> {
//! skald_mcp::Server::new(backend).serve_stdio().await
//! # }
//! ```

mod api;
mod error;
mod lines;
mod metric;
mod no_match;
mod response;
mod selection;
mod server;
mod tokens;
mod tools;

pub use api::{Backend, BackendError, MAX_RESPONSE_BYTES, Reply};
pub use server::Server;
