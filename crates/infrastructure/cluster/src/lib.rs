//! Cluster membership and routing: which members exist, and which of them to call.
//!
//! - [`Membership`] discovers members by gossip and detects failures.
//! - [`view_builder`] turns the member list into an immutable [`View`] with service clients.
//! - [`Topology`] holds the current view and swaps it atomically. A single process builds one view from its
//!   local services.
//! - [`Ownership`] shards the work of a role across its members.
//! - [`quorum`] decides which ingesters suffice for a push and for a read.
//! - [`calls`] and [`health`] route around members that are slow or fail, and [`readiness`] lets such a member stand down.
//!
//! Views are eventually consistent: two processes may briefly disagree, and there is no consensus or leader
//! election. This crate stores no log data, and starts no service. The only call that it makes by itself is the [probe](prober).
//!
//! # Examples
//! ```
//! use skald_cluster::{Ownership, Role, Topology, View};
//!
//! let compactors = vec!["a".to_owned(), "b".to_owned()];
//! let view = View::new(Vec::new(), Vec::new(), 1).with_active(Role::Compactor, compactors);
//! let topology = Topology::new(view);
//!
//! // Within one view, each tenant has exactly one owner.
//! let a = Ownership::new(topology.clone(), Role::Compactor, "a".to_owned());
//! let b = Ownership::new(topology, Role::Compactor, "b".to_owned());
//! assert_ne!(a.owns("team-a"), b.owns("team-a"));
//! ```

mod addresses;
pub mod calls;
pub mod config;
pub mod health;
mod identity;
pub mod member;
pub mod membership;
mod metrics;
pub mod ownership;
pub mod prober;
pub mod quorum;
pub mod readiness;
pub mod rendezvous;
pub mod ring;
pub mod topology;
mod transport;
pub mod view_builder;
mod watcher;

pub use config::{LifecyclerConfig, MemberlistConfig};
pub use identity::ClusterId;
pub use member::{MemberInfo, Role, State};
pub use membership::Membership;
pub use ownership::Ownership;
pub use topology::{AbsentIngester, Topology, View};
pub use transport::{PeerTokens, ShortKeyError};
pub use watcher::KnownMember;
