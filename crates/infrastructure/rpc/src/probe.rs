//! The probe service, with which a member checks that another one answers calls.

use async_trait::async_trait;
use skald_model::Result;

/// What a member publishes about itself by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The name of the member.
    pub name: String,
    /// Increases with each restart of the member.
    pub generation: u64,
    /// The keys of its gossip state, with their values.
    pub properties: Vec<(String, String)>,
}

/// Runs on every member of a cluster.
#[async_trait]
pub trait Probe: Send + Sync + 'static {
    /// Describes the member. It does no I/O, so a slow response means a slow network or a stalled process.
    ///
    /// # Errors
    /// Fails if the member cannot be reached, or refuses the credentials of the caller.
    async fn describe(&self) -> Result<Description>;
}
