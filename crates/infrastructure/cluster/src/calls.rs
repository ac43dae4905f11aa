//! The two ways to read from peers. Both avoid suspects and record the outcome in [`Health`](crate::health::Health).
//!
//! - [`call_any`] needs one response from interchangeable peers: queriers, or query frontends.
//! - [`call_quorum`] needs the responses of a read quorum of ingesters.

mod any;
mod frontend;
mod quorum;

pub use any::call_any;
pub use frontend::{FrontendQuery, call_frontend};
pub use quorum::{QuorumOptions, call_quorum, is_unreachable, timeout_error};
