//! gRPC client and server for the querier. [`Querier`] documents the methods and their arguments.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Error, GroupVolume, Result, TenantId};
use skald_runtime::grpc::MessageLimits;
use tonic::{Request, Response};

use super::chunks::{self, ChunkStream};
use super::error::to_status;
use super::proto::querier_client::QuerierClient as Generated;
use super::proto::querier_server::{self, QuerierServer};
use super::tasks::QuerierTask;
use super::{Channel, Connection, Reply, decode, proto, tasks, volumes};
use crate::Querier;
use crate::querier::BlockRef;
use crate::tasks::{
    EntryKey, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats,
    StreamsTask, VolumesTask,
};

/// A gRPC client for a remote querier.
#[derive(Clone, Debug)]
pub struct QuerierClient(Connection);

impl QuerierClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        Self(connection)
    }

    fn client(&self) -> Generated<Channel> {
        Generated::new(self.0.channel())
            .max_decoding_message_size(self.0.limits.receive)
            .max_encoding_message_size(self.0.limits.send)
    }
}

#[async_trait]
impl Querier for QuerierClient {
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
        let message =
            proto::LogTask { blocks: tasks::blocks_to_proto(blocks), ..tasks::log_task_to_proto(task) };
        let req = self.0.query_request(message);
        self.0.query("log task", self.client().query_logs(req), chunks::receive_logs).await
    }

    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        others: Vec<BlockRef>,
    ) -> Result<MetricResult> {
        let req = self.0.query_request(proto::BlockMetricRequest {
            task: Some(tasks::metric_task_to_proto(task)),
            blocks: tasks::blocks_to_proto(blocks),
            others: tasks::blocks_to_proto(others),
        });
        self.0.query("metric task", self.client().aggregate(req), chunks::receive_metric).await
    }

    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        let req = self.0.query_request(tasks::querier_streams_to_proto(task, blocks));
        self.0.query("block streams", self.client().streams(req), chunks::receive_streams).await
    }

    async fn find_entries(&self, task: FindEntriesTask, blocks: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        let req = self.0.query_request(tasks::find_entries_to_proto(task, blocks));
        self.0.query("find entries", self.client().find_entries(req), chunks::receive_entry_keys).await
    }

    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        let req = self.0.query_request(volumes::querier_volumes_to_proto(task, blocks));
        self.0.query("block volumes", self.client().volumes(req), chunks::receive_volumes).await
    }

    async fn field_columns(&self, tenant: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats> {
        let deadline = self.0.config.query_timeout;
        let tenant = tenant.as_str().to_owned();
        let blocks = tasks::blocks_to_proto(blocks);
        let req = self.0.query_request(proto::FieldColumnsRequest { tenant, blocks });
        let response = self.0.call("field columns", deadline, self.client().field_columns(req)).await?;
        Ok(volumes::columns_from_proto(response.into_inner()))
    }
}

pub(super) fn server(service: Arc<dyn Querier>, limits: MessageLimits) -> QuerierServer<Adapter> {
    QuerierServer::new(Adapter(service))
        .max_decoding_message_size(limits.receive)
        .max_encoding_message_size(limits.send)
}

pub(super) struct Adapter(Arc<dyn Querier>);

#[async_trait]
impl querier_server::Querier for Adapter {
    type QueryLogsStream = ChunkStream<proto::LogChunk>;
    type AggregateStream = ChunkStream<proto::MetricChunk>;
    type StreamsStream = ChunkStream<proto::StreamChunk>;
    type FindEntriesStream = ChunkStream<proto::EntryKeyChunk>;
    type VolumesStream = ChunkStream<proto::VolumeChunk>;

    async fn query_logs(&self, req: Request<proto::LogTask>) -> Reply<Self::QueryLogsStream> {
        let blocks = tasks::blocks_from_proto(&req.get_ref().blocks);
        let task = decode(req, tasks::log_task_from_proto)?;
        chunks::send(self.0.query_logs(task, blocks).await, chunks::chunk_logs)
    }

    /// Serves [`Querier::query_metric`].
    async fn aggregate(&self, req: Request<proto::BlockMetricRequest>) -> Reply<Self::AggregateStream> {
        let proto::BlockMetricRequest { task, blocks, others } = req.into_inner();
        let task = task.ok_or_else(|| Error::invalid("request is missing the task"));
        let task = task.and_then(tasks::metric_task_from_proto).map_err(to_status)?;
        let blocks = tasks::blocks_from_proto(&blocks);
        let others = tasks::blocks_from_proto(&others);
        chunks::send(self.0.query_metric(task, blocks, others).await, chunks::chunk_metric)
    }

    async fn streams(&self, req: Request<proto::BlockStreamsRequest>) -> Reply<Self::StreamsStream> {
        let QuerierTask { task, blocks } = decode(req, tasks::querier_streams_from_proto)?;
        chunks::send(self.0.streams(task, blocks).await, chunks::chunk_streams)
    }

    async fn find_entries(&self, req: Request<proto::FindEntriesRequest>) -> Reply<Self::FindEntriesStream> {
        let QuerierTask { task, blocks } = decode(req, tasks::find_entries_from_proto)?;
        chunks::send(self.0.find_entries(task, blocks).await, chunks::chunk_entry_keys)
    }

    async fn volumes(&self, req: Request<proto::BlockVolumesRequest>) -> Reply<Self::VolumesStream> {
        let QuerierTask { task, blocks } = decode(req, volumes::querier_volumes_from_proto)?;
        chunks::send(self.0.volumes(task, blocks).await, chunks::chunk_volumes)
    }

    async fn field_columns(&self, req: Request<proto::FieldColumnsRequest>) -> Reply<proto::FieldColumns> {
        let proto::FieldColumnsRequest { tenant, blocks } = req.into_inner();
        let tenant = TenantId::new(&tenant).map_err(to_status)?;
        let columns =
            self.0.field_columns(tenant, tasks::blocks_from_proto(&blocks)).await.map_err(to_status)?;
        Ok(Response::new(volumes::columns_to_proto(columns)))
    }
}
