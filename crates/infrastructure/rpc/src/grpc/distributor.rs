//! gRPC client and server for the distributor.

use std::sync::Arc;

use async_trait::async_trait;
use prost::Message as _;
use skald_model::batch::DecodeError;
use skald_model::{Error, Push, Result, TenantId};
use skald_runtime::grpc::MessageLimits;
use skald_runtime::memory::{MemoryBudget, Reservation};
use tonic::{Request, Response};

use super::error::to_status;
use super::proto::distributor_client::DistributorClient as Generated;
use super::proto::distributor_server::{self, DistributorServer};
use super::proto::{PushRequest, PushResponse, ReportUsageRequest, ReportUsageResponse, TenantUsage};
use super::{Channel, Connection, Reply, check_push_size, convert, rejections, request_with_deadline};
use crate::batch::CompressedBatch;
use crate::distributor::Usage;
use crate::{Distributor, Rejections};

/// A gRPC client for a remote distributor.
#[derive(Clone, Debug)]
pub struct DistributorClient {
    connection: Connection,
    client: Generated<Channel>,
}

impl DistributorClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        let client = Generated::new(connection.channel())
            .max_decoding_message_size(connection.limits.receive)
            .max_encoding_message_size(connection.limits.send);
        Self { connection, client }
    }
}

#[async_trait]
impl Distributor for DistributorClient {
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<Rejections> {
        let message = PushRequest {
            tenant: tenant.as_str().to_owned(),
            push: CompressedBatch::new(&push.encode()).bytes().clone(),
            imported: push.imported,
            is_history: push.is_history,
        };
        check_push_size(message.encoded_len(), self.connection.limits.send)?;

        let deadline = self.connection.config.remote_timeout;
        let mut client = self.client.clone();
        let request = request_with_deadline(message, deadline);
        let response = self.connection.call("push", deadline, client.push(request)).await?;
        rejections::from_proto(response.into_inner().rejections)
    }

    async fn report_usage(&self, report: &[Usage]) -> Result<()> {
        let encode = |usage: &Usage| TenantUsage { tenant: usage.tenant.to_string(), bytes: usage.bytes };
        let message = ReportUsageRequest { tenants: report.iter().map(encode).collect() };

        let deadline = self.connection.config.remote_timeout;
        let mut client = self.client.clone();
        let response = client.report_usage(request_with_deadline(message, deadline));
        self.connection.call("report usage", deadline, response).await.map(drop)
    }
}

pub(super) fn server(service: Arc<dyn Distributor>, limits: MessageLimits) -> DistributorServer<Adapter> {
    DistributorServer::new(Adapter { service, memory: MemoryBudget::new(limits.receive) })
        .max_decoding_message_size(limits.receive)
        .max_encoding_message_size(limits.send)
}

pub(super) struct Adapter {
    service: Arc<dyn Distributor>,
    /// Bounds the decompressed size of the pushes in progress.
    memory: MemoryBudget,
}

impl Adapter {
    async fn decompress(&self, bytes: bytes::Bytes) -> Result<(Push, Reservation)> {
        let invalid = |error: DecodeError| Error::invalid(error.to_string());
        let push = CompressedBatch::from_bytes(bytes).map_err(invalid)?;
        check_push_size(push.size().bytes, self.memory.total())?;

        let reservation = self.memory.reserve_clamped(push.size().bytes).await;
        let decoded = skald_runtime::blocking(move || push.decompress_push()).await;
        Ok((decoded.map_err(|error| Error::internal(error.to_string()))?.map_err(invalid)?, reservation))
    }
}

#[async_trait]
impl distributor_server::Distributor for Adapter {
    async fn push(&self, request: Request<PushRequest>) -> Reply<PushResponse> {
        let PushRequest { tenant, push, imported, is_history } = request.into_inner();
        let tenant = convert::parse_tenant(&tenant).map_err(to_status)?;
        let (push, _reservation) = self.decompress(push).await.map_err(to_status)?;

        let rejections =
            self.service.push(&tenant, Push { imported, is_history, ..push }).await.map_err(to_status)?;
        Ok(Response::new(PushResponse { rejections: Some(rejections::to_proto(&rejections)) }))
    }

    async fn report_usage(&self, request: Request<ReportUsageRequest>) -> Reply<ReportUsageResponse> {
        let mut report = Vec::new();
        for TenantUsage { tenant, bytes } in request.into_inner().tenants {
            report.push(Usage { tenant: convert::parse_tenant(&tenant).map_err(to_status)?, bytes });
        }
        self.service.report_usage(&report).await.map_err(to_status)?;
        Ok(Response::new(ReportUsageResponse {}))
    }
}
