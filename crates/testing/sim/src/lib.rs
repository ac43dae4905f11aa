//! Deterministic simulation testing: runs a Skald cluster in one process, on simulated time, with fault
//! injection.
//!
//! The services are the production code: distributors, ingesters with their WALs on disk, a query frontend, a
//! querier and compactors, on top of an in-memory object store. Their environment is simulated: clocks, the
//! network ([`NetworkFaults`]), object store latency and errors, and the propagation of cluster views (each
//! process's snapshot of the membership). Everything runs on one thread and all randomness derives from the
//! seed, so a seed reproduces its run event by event.
//!
//! [`run`](run::run) generates a random workload and fault schedule from a seed. It records the client
//! operations in a [`history`], and checks query results and the table against the [`invariants`]. The
//! scenarios in `tests/` drive a [`Cluster`] by hand inside [`simulate`], each targeting one safety
//! mechanism.
//!
//! [`runs`] adds rulers, receivers, and jobs and services whose fate is known. It checks that every acknowledged kind of error
//! and every failed run reaches every healthy receiver.
//!
//! The membership protocol (gossip and ingester registration) is not simulated. Instead, each process
//! receives the new cluster view after a random delay, within the bounds that the protocol must guarantee.
//!
//! # Example
//!
//! ```no_run
//! let outcome = skald_sim::run::run(42, false);
//! assert!(outcome.violations.is_empty(), "{:#?}", outcome.violations);
//! ```

mod client;
mod clock;
mod cluster;
pub mod compaction;
pub mod history;
mod ingesters;
pub mod invariants;
mod link;
mod losses;
mod network;
mod rng;
pub mod run;
pub mod runs;
mod store;
mod table;
mod trace;

pub use client::{NO_LIMIT, QueryCounts};
pub use clock::SimClock;
pub use cluster::{Cluster, ClusterConfig};
pub use ingesters::Volume;
pub use network::NetworkFaults;
pub use table::ReadError;
pub use trace::TraceDigest;

use skald_runtime::Deterministic;

/// Runs `scenario` on a single-threaded runtime with simulated time, deriving all randomness from `seed`.
pub fn simulate<T, F: Future<Output = T>>(seed: u64, scenario: impl FnOnce() -> F) -> T {
    // Multiplying by 2^64 divided by the golden ratio spreads consecutive seeds over the RNG's state space.
    let _deterministic = Deterministic::enter(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("failed to build the simulation runtime");
    runtime.block_on(async { scenario().await })
}
