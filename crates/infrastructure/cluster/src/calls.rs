//! The ways to call peers. All avoid suspects and record the outcome in [`Health`](crate::health::Health).
//!
//! - [`call_any`] needs one response from interchangeable peers: queriers, or query frontends.
//! - [`call_quorum`] needs the responses of a read quorum of ingesters.
//! - [`forward()`] hands a client's HTTP request to one member of a role.

mod any;
mod forward;
mod frontend;
mod quorum;

pub use any::call_any;
pub(crate) use forward::Recipient;
pub use forward::forward;
pub use frontend::{FrontendQuery, call_frontend};
pub use quorum::{QuorumOptions, call_quorum, is_unreachable, timeout_error};
