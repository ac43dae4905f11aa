//! gRPC client and server for the query frontend. [`QueryFrontend`] documents the methods.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Error, Result};
use skald_runtime::grpc::MessageLimits;
use tonic::{Request, Response};

use super::chunks::{self, ChunkStream};
use super::error::to_status;
use super::proto::query_frontend_client::QueryFrontendClient as Generated;
use super::proto::query_frontend_server::{self, QueryFrontendServer};
use super::{Channel, Connection, Reply, convert, decode, proto, summary, tail, volumes};
use crate::QueryFrontend;
use crate::frontend::{
    DetectedField, DetectedFieldsQuery, DetectedLabel, IndexStats, InstantQuery, MetadataRequest,
    QueryResponse, RangeQuery, StoredVolumes, SummaryQuery, SummaryResponse, VolumeQuery,
};
use crate::tail::{TailQuery, TailStream};
use crate::tasks::{FieldColumnStats, StreamStats};

/// A gRPC client for a remote query frontend.
#[derive(Clone, Debug)]
pub struct QueryFrontendClient(Connection);

impl QueryFrontendClient {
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
impl QueryFrontend for QueryFrontendClient {
    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse> {
        let req = self.0.query_request(convert::range_query_to_proto(query));
        self.0.query("range query", self.client().query_range(req), chunks::receive_query_response).await
    }

    async fn query(&self, query: InstantQuery) -> Result<QueryResponse> {
        let req = self.0.query_request(convert::instant_query_to_proto(query));
        self.0.query("instant query", self.client().query(req), chunks::receive_query_response).await
    }

    async fn label_names(&self, metadata: MetadataRequest) -> Result<Vec<String>> {
        let req = self.0.query_request(convert::metadata_to_proto(metadata));
        self.0.query("label names", self.client().label_names(req), chunks::receive_strings).await
    }

    async fn label_values(&self, metadata: MetadataRequest, name: &str) -> Result<Vec<String>> {
        let req = self.0.query_request(label_request_to_proto(metadata, name));
        self.0.query("label values", self.client().label_values(req), chunks::receive_strings).await
    }

    async fn series(&self, metadata: MetadataRequest) -> Result<Vec<StreamStats>> {
        let req = self.0.query_request(convert::metadata_to_proto(metadata));
        self.0.query("series", self.client().series(req), chunks::receive_streams).await
    }

    async fn summarize(&self, query: SummaryQuery) -> Result<SummaryResponse> {
        let req = self.0.query_request(summary::query_to_proto(query));
        self.0.query("summary", self.client().summarize(req), summary::receive_summary).await
    }

    async fn tail(&self, query: TailQuery) -> Result<TailStream> {
        let message = tail::request(tail::query_to_proto(query));
        tail::open(&self.0, self.client().tail(message)).await
    }

    async fn index_stats(&self, metadata: MetadataRequest) -> Result<IndexStats> {
        let deadline = self.0.config.query_timeout;
        let req = self.0.query_request(convert::metadata_to_proto(metadata));
        let stats = self.0.call("index statistics", deadline, self.client().index_stats(req)).await?;
        let proto::IndexStatsResponse { streams, chunks, bytes, entries } = stats.into_inner();
        Ok(IndexStats { streams, chunks, bytes, entries })
    }

    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse> {
        let req = self.0.query_request(volumes::volume_query_to_proto(query));
        self.0.query("volume", self.client().volume(req), chunks::receive_query_response).await
    }

    async fn stored_volumes(&self, metadata: MetadataRequest, label: &str) -> Result<StoredVolumes> {
        let req = self.0.query_request(label_request_to_proto(metadata, label));
        self.0
            .query("stored volumes", self.client().stored_volumes(req), chunks::receive_stored_volumes)
            .await
    }

    async fn detected_labels(&self, metadata: MetadataRequest) -> Result<Vec<DetectedLabel>> {
        let req = self.0.query_request(convert::metadata_to_proto(metadata));
        self.0.query("detected labels", self.client().detected_labels(req), chunks::receive_labels).await
    }

    async fn detected_fields(&self, query: DetectedFieldsQuery) -> Result<Vec<DetectedField>> {
        // The message is shared with `detected_field_values`. This call leaves its field name empty.
        let req = self.0.query_request(volumes::fields_query_to_proto(query, ""));
        self.0.query("detected fields", self.client().detected_fields(req), chunks::receive_fields).await
    }

    async fn detected_field_values(&self, query: DetectedFieldsQuery, name: &str) -> Result<Vec<String>> {
        let req = self.0.query_request(volumes::fields_query_to_proto(query, name));
        self.0
            .query("detected field values", self.client().detected_field_values(req), chunks::receive_strings)
            .await
    }

    async fn field_columns(&self, metadata: MetadataRequest) -> Result<FieldColumnStats> {
        let deadline = self.0.config.query_timeout;
        let req = self.0.query_request(convert::metadata_to_proto(metadata));
        let response = self.0.call("field columns", deadline, self.client().field_columns(req)).await?;
        Ok(volumes::columns_from_proto(response.into_inner()))
    }
}

fn label_request_to_proto(metadata: MetadataRequest, name: &str) -> proto::LabelValuesRequest {
    proto::LabelValuesRequest { request: Some(convert::metadata_to_proto(metadata)), name: name.to_owned() }
}

fn label_metadata_from_proto(message: proto::LabelValuesRequest) -> Result<MetadataRequest> {
    let request = message.request.ok_or_else(|| Error::invalid("request is missing the time range"))?;
    convert::metadata_from_proto(request)
}

pub(super) fn server(service: Arc<dyn QueryFrontend>, limits: MessageLimits) -> QueryFrontendServer<Adapter> {
    QueryFrontendServer::new(Adapter(service))
        .max_decoding_message_size(limits.receive)
        .max_encoding_message_size(limits.send)
}

pub(super) struct Adapter(Arc<dyn QueryFrontend>);

#[async_trait]
impl query_frontend_server::QueryFrontend for Adapter {
    type QueryRangeStream = ChunkStream<proto::QueryChunk>;
    type QueryStream = ChunkStream<proto::QueryChunk>;
    type LabelNamesStream = ChunkStream<proto::StringChunk>;
    type LabelValuesStream = ChunkStream<proto::StringChunk>;
    type SeriesStream = ChunkStream<proto::StreamChunk>;
    type SummarizeStream = ChunkStream<proto::SummaryChunk>;
    type TailStream = tail::TailChunkStream;
    type VolumeStream = ChunkStream<proto::QueryChunk>;
    type StoredVolumesStream = ChunkStream<proto::VolumeChunk>;
    type DetectedLabelsStream = ChunkStream<proto::DetectedLabelChunk>;
    type DetectedFieldsStream = ChunkStream<proto::DetectedFieldChunk>;
    type DetectedFieldValuesStream = ChunkStream<proto::StringChunk>;

    async fn query_range(&self, req: Request<proto::RangeQueryRequest>) -> Reply<Self::QueryRangeStream> {
        let query = decode(req, convert::range_query_from_proto)?;
        chunks::send(self.0.query_range(query).await, chunks::chunk_query_response)
    }

    async fn query(&self, req: Request<proto::InstantQueryRequest>) -> Reply<Self::QueryStream> {
        let query = decode(req, convert::instant_query_from_proto)?;
        chunks::send(self.0.query(query).await, chunks::chunk_query_response)
    }

    async fn label_names(&self, req: Request<proto::MetadataRequest>) -> Reply<Self::LabelNamesStream> {
        let metadata = decode(req, convert::metadata_from_proto)?;
        chunks::send(self.0.label_names(metadata).await, chunks::chunk_strings)
    }

    async fn label_values(&self, req: Request<proto::LabelValuesRequest>) -> Reply<Self::LabelValuesStream> {
        let name = req.get_ref().name.clone();
        let metadata = decode(req, label_metadata_from_proto)?;
        chunks::send(self.0.label_values(metadata, &name).await, chunks::chunk_strings)
    }

    async fn series(&self, req: Request<proto::MetadataRequest>) -> Reply<Self::SeriesStream> {
        let metadata = decode(req, convert::metadata_from_proto)?;
        chunks::send(self.0.series(metadata).await, chunks::chunk_streams)
    }

    async fn summarize(&self, req: Request<proto::SummaryRequest>) -> Reply<Self::SummarizeStream> {
        let query = decode(req, summary::query_from_proto)?;
        chunks::send(self.0.summarize(query).await, summary::chunk_summary)
    }

    async fn tail(&self, req: Request<proto::TailRequest>) -> Reply<Self::TailStream> {
        let query = decode(req, tail::query_from_proto)?;
        tail::send(self.0.tail(query).await)
    }

    async fn index_stats(&self, req: Request<proto::MetadataRequest>) -> Reply<proto::IndexStatsResponse> {
        let metadata = decode(req, convert::metadata_from_proto)?;
        let IndexStats { streams, chunks, bytes, entries } =
            self.0.index_stats(metadata).await.map_err(to_status)?;
        Ok(Response::new(proto::IndexStatsResponse { streams, chunks, bytes, entries }))
    }

    async fn volume(&self, req: Request<proto::VolumeRequest>) -> Reply<Self::VolumeStream> {
        let query = decode(req, volumes::volume_query_from_proto)?;
        chunks::send(self.0.volume(query).await, chunks::chunk_query_response)
    }

    async fn stored_volumes(
        &self,
        req: Request<proto::LabelValuesRequest>,
    ) -> Reply<Self::StoredVolumesStream> {
        let label = req.get_ref().name.clone();
        let metadata = decode(req, label_metadata_from_proto)?;
        chunks::send(self.0.stored_volumes(metadata, &label).await, chunks::chunk_stored_volumes)
    }

    async fn detected_labels(
        &self,
        req: Request<proto::MetadataRequest>,
    ) -> Reply<Self::DetectedLabelsStream> {
        let metadata = decode(req, convert::metadata_from_proto)?;
        chunks::send(self.0.detected_labels(metadata).await, chunks::chunk_labels)
    }

    async fn detected_fields(
        &self,
        req: Request<proto::DetectedFieldsRequest>,
    ) -> Reply<Self::DetectedFieldsStream> {
        let query = decode(req, volumes::fields_query_from_proto)?;
        chunks::send(self.0.detected_fields(query).await, chunks::chunk_fields)
    }

    async fn detected_field_values(
        &self,
        req: Request<proto::DetectedFieldsRequest>,
    ) -> Reply<Self::DetectedFieldValuesStream> {
        let name = req.get_ref().name.clone();
        let query = decode(req, volumes::fields_query_from_proto)?;
        chunks::send(self.0.detected_field_values(query, &name).await, chunks::chunk_strings)
    }

    async fn field_columns(&self, req: Request<proto::MetadataRequest>) -> Reply<proto::FieldColumns> {
        let metadata = decode(req, convert::metadata_from_proto)?;
        let columns = self.0.field_columns(metadata).await.map_err(to_status)?;
        Ok(Response::new(volumes::columns_to_proto(columns)))
    }
}
