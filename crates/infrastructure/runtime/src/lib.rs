//! Shared runtime infrastructure for all Skald processes.
//!
//! - Time and retries: [`Clock`], [`Backoff`].
//! - Concurrency: [`Tasks`] for background tasks, [`pool::WorkPool`] for CPU-bound work, and [`FairQueue`]
//!   for fair scheduling between tenants.
//! - Backpressure: [`memory::MemoryBudget`], and slow-client eviction in [`slow_clients`].
//! - Networking: [`http::Server`] for HTTP and gRPC, and [`tls`].
//! - Observability: [`telemetry`] for logs and traces, [`metrics!`] to declare Prometheus metrics, and
//!   [`mod@metrics`] for those of the process.
//! - Shared machines: [`threads`] for the limit on processes, [`fd_limit`] for that on open files, and [`PrivateDir`] for temporary files.
//! - Other programs: [`process::Process`].
//! - Deterministic simulation: [`deterministic`].
//!
//! Services receive these as arguments. The only global state is the tracing subscriber, the panic hook and
//! the thread-local deterministic mode. This crate defines no routes, services or service settings.
//!
//! # Example
//! ```
//! use std::time::Duration;
//!
//! use skald_runtime::Tasks;
//!
//! async fn run() {
//!     let tasks = Tasks::new();
//!     tasks.spawn("worker", |token| async move { token.cancelled().await });
//!     let aborted = tasks.shutdown(Duration::from_secs(5)).await;
//!     assert!(aborted.is_empty());
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

pub mod backoff;
mod blocking_thread;
pub mod clock;
pub mod deterministic;
mod error_chain;
mod fair_queue;
pub mod fd_limit;
mod file;
pub mod grpc;
pub mod http;
mod log_throttle;
pub mod memory;
pub mod metrics;
pub mod pool;
mod private_dir;
pub mod process;
pub mod reload;
pub mod slow_clients;
pub mod tasks;
pub mod telemetry;
pub mod threads;
pub mod tls;

pub use backoff::Backoff;
pub use blocking_thread::BlockingThread;
pub use clock::{Clock, SystemClock};
pub use deterministic::{Deterministic, blocking, random};
pub use error_chain::format_error_chain;
pub use fair_queue::{FairQueue, Permit};
pub use file::{
    create_dir_durably, is_group_directory, replace_file, sanitize_file_name, segment_numbers, sync_dir,
};
pub use log_throttle::{KeyedLogThrottle, LogThrottle};
pub use metrics::declaration::{Instrument, Metric};
pub use private_dir::PrivateDir;
pub use tasks::Tasks;
pub use tokio_util::sync::CancellationToken;

/// Returns the host name, as printed by `uname -n`.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the environment variables of the process, except those that are not valid UTF-8.
#[expect(clippy::disallowed_methods, reason = "this reads the environment for all crates")]
pub fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the value of the environment variable `name`, unless it is unset or not valid UTF-8.
#[expect(clippy::disallowed_methods, reason = "this reads the environment for all crates")]
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}
