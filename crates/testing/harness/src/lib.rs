//! Black-box test harness for integration tests and system tests.
//!
//! [`server::Setup`] starts a real Skald process, [`server::Client`] sends it HTTP requests, and
//! [`cluster::members::Members`] runs a local cluster with fault injection.
//!
//! The harness depends on no other Skald crate, so tests observe only what a client can. It kills only
//! processes that it started.
//!
//! ```no_run
//! use std::path::Path;
//!
//! use skald_harness::server::Setup;
//!
//! # fn main() -> anyhow::Result<()> {
//! let setup = Setup::new(Path::new("target/debug/skald"), Path::new("target/example"), "auth_enabled: false")?;
//! let server = setup.start()?;
//! assert_eq!(setup.client().get("/ready", &[])?.status, 200);
//! server.stop()?;
//! # Ok(())
//! # }
//! ```

#![expect(clippy::disallowed_methods, reason = "tests use real threads and the real clock")]

pub mod clock;
pub mod cluster;
pub mod deployment;
pub mod process;
pub mod push;
pub mod pusher;
pub mod python;
pub mod random;
pub mod response;
pub mod seaweed;
pub mod server;
pub mod usage;
pub mod workspace;
