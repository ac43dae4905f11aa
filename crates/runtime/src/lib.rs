//! The ground that every process of Skald stands on: clock, tasks, heavy work, fair queues, random numbers, budgets of
//! memory, backoff, telemetry, TLS, and the servers for HTTP and gRPC.
//!
//! Services take these as arguments. Global state is only the tracing subscriber, the panic hook, and whether a thread is
//! deterministic. This crate knows no route, no service and no setting of a service: it runs what it is given.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests start tasks and tell the time as they like")
)]

pub mod backoff;
mod causes;
pub mod clock;
pub mod deterministic;
mod file;
pub mod grpc;
pub mod http;
mod instruments;
pub mod memory;
pub mod metrics;
pub mod patience;
pub mod pool;
pub mod reload;
mod repeats;
pub mod tasks;
pub mod telemetry;
pub mod tls;
mod turns;
pub mod units;

pub use backoff::Backoff;
pub use causes::with_causes;
pub use clock::{Clock, SystemClock};
pub use deterministic::{Deterministic, blocking, random};
pub use file::replace_file;
pub use instruments::Instruments;
pub use repeats::Repeats;
pub use tasks::Tasks;
pub use tokio_util::sync::CancellationToken;
pub use turns::{FairQueue, Slot};

/// Returns the name of this machine, as `uname -n` prints it.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
