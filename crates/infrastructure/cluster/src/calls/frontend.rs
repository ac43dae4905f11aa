//! Queries to the query frontends.

use futures::future::BoxFuture;
use skald_model::Result;
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{InstantQuery, QueryResponse, RangeQuery};

use super::call_any;
use crate::topology::{Member, Topology};

/// A log or metric query.
#[derive(Clone, Debug)]
pub enum FrontendQuery {
    /// See [`QueryFrontend::query`].
    Instant(InstantQuery),
    /// See [`QueryFrontend::query_range`].
    Range(RangeQuery),
}

/// Sends `query` to a random query frontend, with [`call_any`].
///
/// `forwarder` is the frontend that hands the query over, if any. Views list an impaired frontend only if no other is
/// better off, so no frontend is called while it is listed.
///
/// # Errors
/// Returns the error of the query, or `Kind::Unavailable` if there is no frontend.
pub fn call_frontend(
    topology: &Topology,
    query: FrontendQuery,
    forwarder: Option<String>,
) -> BoxFuture<'_, Result<QueryResponse>> {
    let offset = skald_runtime::random() as usize;
    let frontends = move || {
        let mut frontends = topology.view().frontends().to_vec();
        if frontends.iter().any(|frontend| Some(&frontend.name) == forwarder.as_ref()) {
            frontends.clear();
        }
        let first = offset % frontends.len().max(1);
        frontends.rotate_left(first);
        frontends
    };
    let send = move |frontend: Member<dyn QueryFrontend>| {
        let query = query.clone();
        async move {
            match query {
                FrontendQuery::Instant(query) => frontend.service.query(query).await,
                FrontendQuery::Range(query) => frontend.service.query_range(query).await,
            }
        }
    };

    Box::pin(
        async move { call_any("query frontend", &topology.view().health().frontends, frontends, send).await },
    )
}
