//! Kubernetes client setup and watches for the collector and the ruler, built on [`kube`].
//!
//! Callers define their own [`Object`] types with only the fields that they read, which keeps large lists
//! small in memory and tolerates fields that an API version omits.
//!
//! ```no_run
//! use skald_kubernetes::{Change, Metadata, Object, Selection, Watch};
//!
//! #[derive(Clone, Debug, serde::Deserialize)]
//! struct Pod {
//!     metadata: Metadata,
//! }
//!
//! impl Object for Pod {
//!     fn metadata(&self) -> &Metadata {
//!         &self.metadata
//!     }
//! }
//!
//! # async fn example() -> Result<(), skald_kubernetes::Error> {
//! let client = skald_kubernetes::connect(None)?;
//! let mut pods = Watch::<Pod>::new(client, &Selection::new("v1", "pods"));
//! if let Change::All(pods) = pods.next().await {
//!     assert!(pods.iter().all(|pod| !pod.metadata.name.is_empty()));
//! }
//! # Ok(())
//! # }
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the clock"))]

mod client;
mod exec;
mod object;
mod watch;

pub use client::{Error, connect, with_timeout};
pub use object::{Metadata, Object, Owner, or_default};
pub use watch::{Change, Selection, Watch};
