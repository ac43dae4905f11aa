//! Forwarding of an HTTP request to any member of a role.

use axum::extract::Request;
use axum::response::Response;
use skald_model::{Error, Result};
use skald_rpc::grpc::{ForwardClient, ForwardError};

use super::any::MAX_ATTEMPTS;
use crate::health::Standing;
use crate::member::Role;
use crate::topology::View;

/// An active member, to which requests can be forwarded.
pub(crate) struct Recipient {
    pub(crate) name: String,
    /// Without those that it leaves to other members.
    pub(crate) roles: Vec<Role>,
    pub(crate) is_in_own_zone: bool,
    pub(crate) client: ForwardClient,
}

/// Forwards `request` to a random member of `role`. Prefers healthy members, and among them those in the own zone.
///
/// A request is never hedged. It fails over only if it was not sent or changes nothing.
///
/// # Errors
/// `Kind::Unavailable` with the name of the role, if no member has responded. `Kind::InvalidArgument` if the client has
/// broken off its upload.
pub async fn forward(view: &View, role: Role, request: &mut Request) -> Result<Response> {
    let health = &view.health().recipients;
    let mut untried: Vec<_> = view.recipients.iter().filter(|member| member.roles.contains(&role)).collect();
    untried.sort_by_cached_key(|member| (!member.is_in_own_zone, skald_runtime::random()));

    let mut reason = "no active member has this role; see /memberlist".to_owned();
    for _ in 0..untried.len().min(MAX_ATTEMPTS) {
        let admitted = untried.iter().position(|member| health.admit(&member.name) != Standing::Suspect);
        let member = untried.remove(admitted.unwrap_or(0));

        match member.client.forward(role.name(), request).await {
            Ok(response) => {
                health.record_success(&member.name);
                return Ok(response);
            }
            Err(ForwardError::Upload(error)) => return Err(error),
            Err(ForwardError::Member { error, can_repeat }) => {
                health.record_failure(&member.name);
                reason = error.message;
                if !can_repeat {
                    break;
                }
            }
        }
    }
    Err(Error::unavailable(format!("no {} is available: {reason}", role.name())))
}
