//! gRPC client and server for the calls between distributors. A push reaches a distributor through the HTTP API, or is
//! [forwarded](super::ForwardClient) to it.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Result, TenantId};
use skald_runtime::grpc::MessageLimits;
use tonic::{Request, Response};

use super::error::to_status;
use super::proto::distributor_client::DistributorClient as Generated;
use super::proto::distributor_server::{self, DistributorServer};
use super::proto::{ReportUsageRequest, ReportUsageResponse, TenantUsage};
use super::{Connection, Reply, request_with_deadline};
use crate::Distributor;
use crate::distributor::Usage;

/// A gRPC client for a remote distributor.
#[derive(Clone, Debug)]
pub struct DistributorClient(Connection);

impl DistributorClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        Self(connection)
    }

    /// Calls [`Distributor::report_usage`].
    ///
    /// # Errors
    /// Fails if the distributor cannot be reached.
    pub async fn report_usage(&self, report: &[Usage]) -> Result<()> {
        let encode = |usage: &Usage| TenantUsage { tenant: usage.tenant.to_string(), bytes: usage.bytes };
        let message = ReportUsageRequest { tenants: report.iter().map(encode).collect() };

        let deadline = self.0.config.remote_timeout;
        let mut client = Generated::new(self.0.channel())
            .max_decoding_message_size(self.0.limits.receive)
            .max_encoding_message_size(self.0.limits.send);
        let response = client.report_usage(request_with_deadline(message, deadline));
        self.0.call("report usage", deadline, response).await.map(drop)
    }
}

pub(super) fn server(service: Arc<dyn Distributor>, limits: MessageLimits) -> DistributorServer<Adapter> {
    DistributorServer::new(Adapter(service))
        .max_decoding_message_size(limits.receive)
        .max_encoding_message_size(limits.send)
}

pub(super) struct Adapter(Arc<dyn Distributor>);

#[async_trait]
impl distributor_server::Distributor for Adapter {
    async fn report_usage(&self, request: Request<ReportUsageRequest>) -> Reply<ReportUsageResponse> {
        let mut report = Vec::new();
        for TenantUsage { tenant, bytes } in request.into_inner().tenants {
            report.push(Usage { tenant: TenantId::new(&tenant).map_err(to_status)?, bytes });
        }
        self.0.report_usage(&report).await.map_err(to_status)?;
        Ok(Response::new(ReportUsageResponse {}))
    }
}
