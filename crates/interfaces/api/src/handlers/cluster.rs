//! Cluster endpoints: ring and member status, and ingester shutdown.
//!
//! A member is a process that has joined the cluster by gossip (an instance in Loki). Its roles are the
//! services that it runs (targets in Loki).

mod html;
mod member;

use std::sync::Arc;

use async_trait::async_trait;
use axum::response::{Html, IntoResponse as _, Response};
use http::{HeaderMap, Method, StatusCode, header};
use serde_json::{Value, json};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_http::response::json_response;
use skald_model::{Error, Result, rfc3339};
use skald_rpc::health::{Inquiry, Report};

use crate::headers::header_text;
use crate::request::context::RequestContext;

pub use self::member::MemberStatus;

/// How far this process has come in joining its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Startup {
    /// It has only just started, and does not know the other members yet.
    Discovering,
    /// It has not been ready yet, because it lacks a member or cannot join.
    Waiting,
    /// It has been ready.
    Finished,
}

/// Cluster membership, as needed by the status endpoints.
#[async_trait]
pub trait Members: Send + Sync + 'static {
    /// Returns all known members sorted by name, including those that failed or left.
    fn members(&self) -> Vec<MemberStatus>;

    /// Returns how far this process has come in joining the cluster.
    fn startup(&self) -> Startup {
        Startup::Finished
    }

    /// Returns the members that failed or left so long ago that [`Self::members`] no longer lists them.
    fn forgotten(&self) -> Vec<MemberStatus> {
        Vec::new()
    }

    /// Asks another member for its report.
    ///
    /// # Errors
    /// Fails if the member cannot be reached.
    async fn report(&self, member: &MemberStatus, _inquiry: &Inquiry) -> Result<Report> {
        Err(Error::unavailable(format!("{} is not a member of a cluster with this process", member.name)))
    }

    /// Removes a dead ingester from the registry. Entries that only this ingester held are lost. A dead member of
    /// any role also stops being a finding.
    ///
    /// # Errors
    /// `Kind::NotFound` if no ingester and no dead member has that name, `Kind::InvalidArgument` if it is alive.
    async fn forget(&self, name: &str) -> Result<()>;
}

/// Controls the shutdown of this process's ingester.
#[async_trait]
pub trait Lifecycle: Send + Sync + 'static {
    /// Returns `true` if the next shutdown is marked as permanent.
    fn is_shutdown_prepared(&self) -> bool;

    /// Marks or unmarks the next shutdown as permanent. On a permanent shutdown, the ingester flushes all
    /// entries and is removed from the cluster. The mark survives restarts.
    async fn prepare_shutdown(&self, prepared: bool) -> Result<()>;

    /// Takes the ingester out of service.
    async fn shutdown(&self, options: ShutdownOptions) -> Result<()>;
}

/// The parameters of `/ingester/shutdown`.
#[derive(Clone, Copy, Debug)]
pub struct ShutdownOptions {
    /// Flushes all entries first.
    pub flush: bool,
    /// Exits the process afterward.
    pub terminate: bool,
}

/// `GET /ring`: lists the ingesters on the ring. `POST /ring` with the form `forget=NAME` removes a dead one.
pub(crate) async fn ring(cluster: Arc<dyn Members>, request: RequestContext) -> HandlerResult {
    if request.parts.method == Method::POST {
        return forget(&*cluster, &request).await;
    }

    let mut members = cluster.members();
    members.retain(|member| member.is_registered() || member.has_role("ingester"));
    Ok(ring_response(html::RING, &members, &request))
}

/// Lists the members of a ring: as JSON if the client accepts it, and otherwise as a page with this `title`.
pub(crate) fn ring_response(title: &str, members: &[MemberStatus], request: &RequestContext) -> Response {
    let now = request.now;
    if !accepts_json(&request.parts.headers) {
        return Html(html::render(title, members, now)).into_response();
    }
    let shards: Vec<Value> = members.iter().map(shard_json).collect();
    json_response(&json!({ "shards": shards, "now": rfc3339::format(now) }))
}

/// Removes a dead ingester, and redirects back to the ring.
async fn forget(cluster: &dyn Members, request: &RequestContext) -> HandlerResult {
    let name = request.params.first("forget");
    if name.is_empty() {
        return Err(ApiError::bad_request("missing form field \"forget\": expected an ingester name"));
    }

    cluster.forget(name).await?;
    Ok((StatusCode::FOUND, [(header::LOCATION, request.parts.uri.path())]).into_response())
}

/// `GET /memberlist`: lists all cluster members.
pub(crate) async fn memberlist(cluster: Arc<dyn Members>, request: RequestContext) -> Response {
    let statuses = cluster.members();
    let now = request.now;
    if !accepts_json(&request.parts.headers) {
        return Html(html::render("Members", &statuses, now)).into_response();
    }
    let members: Vec<Value> = statuses.iter().map(member_json).collect();
    json_response(&json!({ "members": members, "now": rfc3339::format(now) }))
}

/// `/ingester/prepare_shutdown`: `POST` marks the next shutdown as permanent, `DELETE` clears the mark, and
/// `GET` returns `set` or `unset`.
pub(crate) async fn prepare_shutdown(
    lifecycle: Arc<dyn Lifecycle>,
    request: RequestContext,
) -> HandlerResult {
    let method = request.parts.method;
    if matches!(method, Method::GET | Method::HEAD) {
        let status = if lifecycle.is_shutdown_prepared() { "set" } else { "unset" };
        return Ok(format!("{status}\n").into_response());
    }
    lifecycle.prepare_shutdown(method == Method::POST).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `GET` and `POST /ingester/shutdown`: returns 204 once the ingester is out of service. Ring tokens are
/// derived from the member name, so `delete_ring_tokens` has no effect.
pub(crate) async fn shutdown(lifecycle: Arc<dyn Lifecycle>, request: RequestContext) -> HandlerResult {
    let flush = bool_param(&request.params, "flush")?.unwrap_or(true);
    let terminate = bool_param(&request.params, "terminate")?.unwrap_or(true);

    skald_auth::audit::omit_outcome(&request.parts.extensions);
    lifecycle.shutdown(ShutdownOptions { flush, terminate }).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn bool_param(params: &Params, name: &str) -> std::result::Result<Option<bool>, ApiError> {
    match params.first(name) {
        "" => Ok(None),
        "true" | "1" => Ok(Some(true)),
        "false" | "0" => Ok(Some(false)),
        other => Err(ApiError::bad_request(format!("invalid {name}: expected true or false, got {other:?}"))),
    }
}

fn accepts_json(headers: &HeaderMap) -> bool {
    header_text(headers, header::ACCEPT).contains("application/json")
}

/// Returns a `/ring` entry with Loki's field names, plus values that Loki shows only in HTML.
fn shard_json(member: &MemberStatus) -> Value {
    json!({
        "id": member.name,
        "state": member.state,
        "address": member.grpc,
        "timestamp": rfc3339::format(member.last_heartbeat),
        "registered_timestamp": rfc3339::format(member.registered_at),
        "read_only": false,
        "zone": member.zone,
        "tokens": member.tokens,
        "ownership": member.ownership,
    })
}

fn member_json(member: &MemberStatus) -> Value {
    json!({
        "name": member.name,
        "roles": member.roles,
        "state": member.state,
        "alive": member.is_alive,
        "zone": member.zone,
        "grpc": member.grpc,
        "http": member.http,
        "tokens": member.tokens.len(),
        "ownership": member.ownership,
        "last_heartbeat": rfc3339::format(member.last_heartbeat),
    })
}
