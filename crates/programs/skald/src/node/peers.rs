//! Authentication between the processes of a cluster.
//!
//! Accounts apply only to the HTTP API. The gRPC services trust their callers, and gossip decides whom this
//! process calls, so access to either bypasses all permissions. The cluster's shared key protects both.

use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use skald_cluster::{ClusterId, PeerTokens};
use skald_rpc::grpc::{CLUSTER_ID_KEY, TOKEN_KEY};
use skald_server_config::Config;
use skald_server_config::target::Targets;

/// A gRPC response with the status `UNAUTHENTICATED`.
const WRONG_TOKEN: [(&str, &str); 3] = [
    ("content-type", "application/grpc"),
    ("grpc-status", "16"),
    ("grpc-message", "the caller lacks the key in memberlist.gossip_key_file"),
];
/// A gRPC response with the status `UNAVAILABLE`, because the member that the caller wants is not here.
const WRONG_CLUSTER: [(&str, &str); 3] = [
    ("content-type", "application/grpc"),
    ("grpc-status", "14"),
    ("grpc-message", "this address belongs to another cluster, which uses a different object store"),
];

/// Fails if authentication is enabled, but a process without credentials could use gossip or gRPC.
///
/// Loopback addresses are no exception: authentication also applies to the other users of the machine.
pub(super) fn check_protected(config: &Config) -> Result<()> {
    const OR_ALLOW: &str = "If only Skald's processes can reach it, set auth.cluster_open: true instead";

    let has_key = !config.memberlist.gossip_key_file.is_empty();
    if !config.auth.is_enabled() || config.auth.cluster_open || has_key {
        return Ok(());
    }

    if config.is_clustered() {
        bail!(
            "authentication is enabled, but any process that reaches the gossip port can join the cluster and \
             bypass it. Generate a key with `openssl rand -hex 32 > gossip.key` and set \
             memberlist.gossip_key_file to this file on every member; the key also protects gRPC. {OR_ALLOW}"
        );
    }

    let targets = Targets::parse(&config.target)?;
    if !targets.is_all() && targets.has_services() && !config.server.grpc_tls_config.requires_client_cert() {
        bail!(
            "authentication is enabled, but target {} serves gRPC, and any process that reaches that port can \
             bypass it. Run --target all, which does not open the port, or set memberlist.gossip_key_file to a \
             file generated with `openssl rand -hex 32`, or require client certificates in \
             server.grpc_tls_config. {OR_ALLOW}",
            config.target
        );
    }
    Ok(())
}

/// Derives the gRPC tokens from the cluster's keys.
pub(crate) fn load_tokens(config: &Config) -> Result<PeerTokens> {
    PeerTokens::load(&config.memberlist.gossip_key_file)
        .map_err(|reason| anyhow!("memberlist.gossip_key_file: {reason}"))
}

/// Makes `router` reject calls from another cluster, and those without one of `tokens` if there are any, before it reads
/// their bodies.
pub(super) fn require_membership(
    router: Router,
    tokens: PeerTokens,
    cluster_id: Option<ClusterId>,
) -> Router {
    let expected = Credentials { tokens, cluster_id: cluster_id.map(|id| id.to_string()) };
    router.layer(from_fn_with_state(Arc::new(expected), check_credentials))
}

struct Credentials {
    tokens: PeerTokens,
    cluster_id: Option<String>,
}

async fn check_credentials(
    State(expected): State<Arc<Credentials>>,
    request: Request,
    next: Next,
) -> Response {
    let [token, cluster_id] =
        [TOKEN_KEY, CLUSTER_ID_KEY].map(|key| request.headers().get(key).map(http::HeaderValue::as_bytes));
    if !expected.tokens.accepts(token) {
        return WRONG_TOKEN.into_response();
    }
    if cluster_id.zip(expected.cluster_id.as_ref()).is_some_and(|(theirs, own)| theirs != own.as_bytes()) {
        return WRONG_CLUSTER.into_response();
    }
    next.run(request).await
}
