//! gRPC client and server for probes.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::Result;
use tonic::{Request, Response};

use super::error::to_status;
use super::proto::probe_client::ProbeClient as Generated;
use super::proto::probe_server::{self, ProbeServer};
use super::proto::{DescribeRequest, DescribeResponse, MemberProperty};
use super::{Connection, Reply, request_with_deadline};
use crate::probe::{Description, Probe};

/// A gRPC client that probes a remote member.
#[derive(Clone, Debug)]
pub struct ProbeClient(Connection);

impl ProbeClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        Self(connection)
    }
}

#[async_trait]
impl Probe for ProbeClient {
    async fn describe(&self) -> Result<Description> {
        let deadline = self.0.config.remote_timeout;
        let mut client = Generated::new(self.0.channel());
        let response = client.describe(request_with_deadline(DescribeRequest {}, deadline));
        let response = self.0.call("probe", deadline, response).await?;

        let DescribeResponse { name, generation, properties } = response.into_inner();
        let properties = properties.into_iter().map(|MemberProperty { key, value }| (key, value)).collect();
        Ok(Description { name, generation, properties })
    }
}

pub(super) fn server(service: Arc<dyn Probe>) -> ProbeServer<Adapter> {
    ProbeServer::new(Adapter(service))
}

pub(super) struct Adapter(Arc<dyn Probe>);

#[async_trait]
impl probe_server::Probe for Adapter {
    async fn describe(&self, _: Request<DescribeRequest>) -> Reply<DescribeResponse> {
        let Description { name, generation, properties } = self.0.describe().await.map_err(to_status)?;
        let properties = properties.into_iter().map(|(key, value)| MemberProperty { key, value }).collect();
        Ok(Response::new(DescribeResponse { name, generation, properties }))
    }
}
