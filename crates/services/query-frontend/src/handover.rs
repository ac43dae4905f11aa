//! Ends the running queries of a frontend that has [stood down](skald_cluster::readiness), so that clients retry them on
//! another one. If it only lacks the object store, it forwards log and metric queries itself.

use skald_cluster::calls::{FrontendQuery, call_frontend};
use skald_cluster::readiness::{Handover, Impairment};
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::frontend::QueryResponse;

use crate::Frontend;

impl Frontend {
    /// Returns the error that ends the queries of `tenant`, once there is one.
    pub(crate) async fn handover_begun(&self, tenant: &TenantId) -> Error {
        let can_go_on =
            |cause| cause == Impairment::Ingesters && self.limits.for_tenant(tenant).query_partial_data;
        let mut handover = self.topology.frontend_handover();
        loop {
            if let Some(Handover { cause, .. }) = *handover.borrow_and_update()
                && !can_go_on(cause)
            {
                return Error::unavailable(format!(
                    "this query frontend is not ready: {cause}; retry the query"
                ));
            }
            // This frontend keeps the topology alive, so the channel stays open.
            let _ = handover.changed().await;
        }
    }

    /// Returns this member's name if a query that ended with `result` should be forwarded.
    pub(crate) fn forwarder<T>(&self, result: &Result<T>) -> Option<String> {
        result.as_ref().err().filter(|error| error.kind == Kind::Unavailable)?;
        let Handover { member, cause } = self.topology.frontend_handover().borrow().clone()?;
        (cause == Impairment::Store).then_some(member)
    }

    /// Sends `query` to another frontend, unless this one turns out to have lost its peers as well.
    pub(crate) async fn forward(&self, query: FrontendQuery, forwarder: String) -> Result<QueryResponse> {
        let mut handover = self.topology.frontend_handover();
        let lacks_peers =
            handover.wait_for(|handover| handover.as_ref().is_some_and(|h| h.cause != Impairment::Store));
        tokio::select! {
            biased;
            response = call_frontend(&self.topology, query, Some(forwarder)) => response,
            _ = lacks_peers => Err(Error::unavailable("this query frontend is cut off from the cluster; retry the query")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skald_cluster::View;
    use skald_cluster::topology::Member;
    use skald_model::{Direction, LabelPolicy};
    use skald_rpc::QueryFrontend;
    use skald_rpc::frontend::InstantQuery;

    use super::*;
    use crate::fakes::{cluster, tenant};

    #[tokio::test]
    async fn forwards_to_peer_but_never_to_itself() {
        let (sick, _) = cluster(&[], &[], 1).await;
        let (healthy, _) = cluster(&[], &[], 1).await;
        sick.topology
            .set_frontend_handover(Some(Handover { member: "sick".into(), cause: Impairment::Store }));

        let ask_with_member = async |name: &str, frontend: &Frontend| {
            let member =
                Member { name: name.into(), service: Arc::new(frontend.clone()) as Arc<dyn QueryFrontend> };
            sick.topology.publish(View::new(Vec::new(), Vec::new(), 1).with_frontends(vec![member]));
            let query = InstantQuery {
                tenant: tenant(),
                policy: LabelPolicy::default(),
                query: r#"count_over_time({app="a"}[1m])"#.into(),
                time: 0,
                limit: 1,
                direction: Direction::Backward,
                requester: Default::default(),
            };
            sick.query(query).await.map(drop).map_err(|error| error.kind)
        };
        assert_eq!(ask_with_member("healthy", &healthy).await, Ok(()));
        assert_eq!(ask_with_member("sick", &sick).await, Err(Kind::Unavailable));
    }
}
