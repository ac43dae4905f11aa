//! gRPC client and server for the querier.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{EntryHash, GroupVolume, Result, StreamId, TenantId};
use skald_runtime::grpc::MessageLimits;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::chunks::{self, ChunkStream};
use super::error::to_status;
use super::proto::querier_client::QuerierClient as Generated;
use super::proto::querier_server::{self, QuerierServer};
use super::{Connection, convert, proto, request_with_deadline, tasks, volumes};
use crate::Querier;
use crate::querier::{BlockRef, Shard};
use crate::tasks::{
    FieldColumnStats, IdentitiesTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats, StreamsTask,
    VolumesTask,
};

/// A gRPC client for a remote querier.
#[derive(Clone, Debug)]
pub struct QuerierClient {
    connection: Connection,
    client: Generated<Channel>,
}

impl QuerierClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        let client = Generated::new(connection.channel.clone())
            .max_decoding_message_size(connection.limits.receive)
            .max_encoding_message_size(connection.limits.send);
        Self { connection, client }
    }
}

#[async_trait]
impl Querier for QuerierClient {
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
        let deadline = self.connection.config.query_timeout;
        let mut client = self.client.clone();
        let message =
            proto::LogTask { blocks: tasks::blocks_to_proto(blocks), ..tasks::log_task_to_proto(task) };
        let message = request_with_deadline(message, deadline);
        let response = async { chunks::receive_logs(client.query_logs(message).await?.into_inner()).await };
        self.connection.call("log task", deadline, response).await
    }

    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        shard: Shard,
    ) -> Result<MetricResult> {
        let deadline = self.connection.config.query_timeout;
        let mut client = self.client.clone();
        let message =
            request_with_deadline(tasks::querier_metric_task_to_proto(task, blocks, shard), deadline);
        let response =
            async { chunks::receive_metric(client.query_metric(message).await?.into_inner()).await };
        self.connection.call("metric task", deadline, response).await
    }

    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        let deadline = self.connection.config.query_timeout;
        let mut client = self.client.clone();
        let message = request_with_deadline(tasks::querier_streams_to_proto(task, blocks), deadline);
        let response = async { chunks::receive_streams(client.streams(message).await?.into_inner()).await };
        self.connection.call("block streams", deadline, response).await
    }

    async fn identities(
        &self,
        task: IdentitiesTask,
        blocks: Vec<BlockRef>,
    ) -> Result<Vec<(StreamId, EntryHash)>> {
        let deadline = self.connection.config.query_timeout;
        let mut client = self.client.clone();
        let message = request_with_deadline(tasks::querier_identities_to_proto(task, blocks), deadline);
        let response =
            async { chunks::receive_identities(client.identities(message).await?.into_inner()).await };
        self.connection.call("block identities", deadline, response).await
    }

    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        let deadline = self.connection.config.query_timeout;
        let mut client = self.client.clone();
        let message = request_with_deadline(volumes::querier_volumes_to_proto(task, blocks), deadline);
        let response = async { chunks::receive_volumes(client.volumes(message).await?.into_inner()).await };
        self.connection.call("block volumes", deadline, response).await
    }

    async fn field_columns(&self, tenant: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats> {
        let deadline = self.connection.config.query_timeout;
        let mut client = self.client.clone();
        let (tenant, blocks) = (tenant.as_str().to_owned(), tasks::blocks_to_proto(blocks));
        let message = request_with_deadline(proto::FieldColumnsRequest { tenant, blocks }, deadline);
        let response = self.connection.call("field columns", deadline, client.field_columns(message)).await?;
        Ok(volumes::columns_from_proto(response.into_inner()))
    }
}

pub(super) fn server(service: Arc<dyn Querier>, limits: MessageLimits) -> QuerierServer<Adapter> {
    QuerierServer::new(Adapter(service))
        .max_decoding_message_size(limits.receive)
        .max_encoding_message_size(limits.send)
}

pub(super) struct Adapter(Arc<dyn Querier>);

type GrpcResponse<T> = std::result::Result<Response<T>, Status>;

#[async_trait]
impl querier_server::Querier for Adapter {
    type QueryLogsStream = ChunkStream<proto::LogChunk>;
    type QueryMetricStream = ChunkStream<proto::MetricChunk>;
    type StreamsStream = ChunkStream<proto::StreamChunk>;
    type IdentitiesStream = ChunkStream<proto::IdentityChunk>;
    type VolumesStream = ChunkStream<proto::VolumeChunk>;

    async fn query_logs(&self, request: Request<proto::LogTask>) -> GrpcResponse<Self::QueryLogsStream> {
        let message = request.into_inner();
        let blocks = tasks::blocks_from_proto(&message.blocks);
        let task = tasks::log_task_from_proto(message).map_err(to_status)?;
        chunks::send(self.0.query_logs(task, blocks).await, chunks::chunk_logs)
    }

    async fn query_metric(
        &self,
        request: Request<proto::MetricTask>,
    ) -> GrpcResponse<Self::QueryMetricStream> {
        let message = request.into_inner();
        let blocks = tasks::blocks_from_proto(&message.blocks);
        let shard = tasks::shard_from_proto(&message).map_err(to_status)?;
        let task = tasks::metric_task_from_proto(message).map_err(to_status)?;
        chunks::send(self.0.query_metric(task, blocks, shard).await, chunks::chunk_metric)
    }

    async fn streams(
        &self,
        request: Request<proto::BlockStreamsRequest>,
    ) -> GrpcResponse<Self::StreamsStream> {
        let (task, blocks) = tasks::querier_streams_from_proto(request.into_inner()).map_err(to_status)?;
        chunks::send(self.0.streams(task, blocks).await, chunks::chunk_streams)
    }

    async fn identities(
        &self,
        request: Request<proto::BlockIdentitiesRequest>,
    ) -> GrpcResponse<Self::IdentitiesStream> {
        let (task, blocks) = tasks::querier_identities_from_proto(request.into_inner()).map_err(to_status)?;
        chunks::send(self.0.identities(task, blocks).await, chunks::chunk_identities)
    }

    async fn volumes(
        &self,
        request: Request<proto::BlockVolumesRequest>,
    ) -> GrpcResponse<Self::VolumesStream> {
        let (task, blocks) = volumes::querier_volumes_from_proto(request.into_inner()).map_err(to_status)?;
        chunks::send(self.0.volumes(task, blocks).await, chunks::chunk_volumes)
    }

    async fn field_columns(
        &self,
        request: Request<proto::FieldColumnsRequest>,
    ) -> GrpcResponse<proto::FieldColumns> {
        let proto::FieldColumnsRequest { tenant, blocks } = request.into_inner();
        let tenant = convert::parse_tenant(&tenant).map_err(to_status)?;
        let columns =
            self.0.field_columns(tenant, tasks::blocks_from_proto(&blocks)).await.map_err(to_status)?;
        Ok(Response::new(volumes::columns_to_proto(columns)))
    }
}
