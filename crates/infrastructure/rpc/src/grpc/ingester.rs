//! gRPC client and server for the ingester. [`Ingester`] documents the methods and their arguments.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use prost::Message as _;
use skald_model::{Error, GroupVolume, PushStamp, Result, StreamId, TenantId, TimeRange};
use skald_runtime::grpc::MessageLimits;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response};

use super::chunks::{self, ChunkStream};
use super::error::to_status;
use super::ingester_name::{AttachIngesterName, VerifyIngesterName};
use super::proto::ingester_client::IngesterClient as Generated;
use super::proto::ingester_server::{self, IngesterServer};
use super::tasks::IngesterTask;
use super::{
    Channel, Connection, Reply, check_push_size, convert, decode, proto, rejections, request_with_deadline,
    tail, tasks, volumes,
};
use crate::batch::CompressedBatch;
use crate::ingester::{
    ArrivalReport, Arrivals, FlushProgress, ImportsTask, IngesterPush, IngesterStreams, MemorySource,
    ReceiveTimes, StreamArrival, StreamSpan, WriteQuorum,
};
use crate::tail::{TailStream, TailTask};
use crate::tasks::{
    EntryKey, EntryKeysTask, LogResult, LogTask, MetricResult, MetricTask, StreamsTask, VolumesTask,
};
use crate::{Ingester, Rejections};

/// The deadline of a flush request.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(600);

/// A gRPC client for a remote ingester.
#[derive(Clone, Debug)]
pub struct IngesterClient {
    connection: Connection,
    client: Generated<InterceptedService<Channel, AttachIngesterName>>,
}

impl IngesterClient {
    /// Creates a client for the ingester `name`. Calls fail if `connection` leads to a different ingester, or to one whose
    /// WAL does not descend from `incarnation`, unless that is empty.
    pub fn new(connection: Connection, name: &str, incarnation: &str) -> Self {
        let attach = AttachIngesterName { name: name.to_owned(), incarnation: incarnation.to_owned() };
        let channel = InterceptedService::new(connection.channel(), attach);
        let client = Generated::new(channel)
            .max_decoding_message_size(connection.limits.receive)
            .max_encoding_message_size(connection.limits.send);
        Self { connection, client }
    }

    fn client(&self) -> Generated<InterceptedService<Channel, AttachIngesterName>> {
        self.client.clone()
    }
}

#[async_trait]
impl Ingester for IngesterClient {
    async fn push(&self, push: IngesterPush) -> Result<Rejections> {
        let write_through = push.write_through;
        let message = push_to_proto(&push);
        check_push_size(message.encoded_len(), self.connection.limits.send)?;

        let deadline = self.connection.config.remote_timeout;
        let req = request_with_deadline(message, deadline);
        let response = self.connection.call("push", deadline, self.client().push(req)).await?.into_inner();

        // `write_through` asks the ingester to commit the entries to the table before it responds. An older
        // ingester ignores the flag, which the client detects because `written` is unset.
        if write_through && !response.written {
            return Err(Error::unavailable("ingester version does not support write-through"));
        }
        rejections::from_proto(response.rejections)
    }

    async fn query_logs(
        &self,
        task: LogTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<LogResult> {
        let skip = convert::ids_to_proto(skip.iter());
        let req =
            self.connection.query_request(proto::LogTask { version, skip, ..tasks::log_task_to_proto(task) });
        self.connection.query("ingester log query", self.client().query_logs(req), chunks::receive_logs).await
    }

    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult> {
        let req = self.connection.query_request(tasks::ingester_metric_task_to_proto(task, source));
        self.connection
            .query("ingester metric query", self.client().query_metric(req), chunks::receive_metric)
            .await
    }

    async fn streams(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        let req = self.connection.query_request(tasks::ingester_streams_to_proto(task, version));
        self.connection
            .query("ingester streams", self.client().streams(req), chunks::receive_ingester_streams)
            .await
    }

    async fn digests(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        let mut req = self.connection.query_request(tasks::ingester_streams_to_proto(task, version));
        req.get_mut().digests_only = true;
        self.connection
            .query("ingester digests", self.client().streams(req), chunks::receive_ingester_streams)
            .await
    }

    async fn entry_keys(&self, task: EntryKeysTask, version: i64, read_lsn: u64) -> Result<Vec<EntryKey>> {
        let req = self.connection.query_request(tasks::entry_keys_to_proto(task, version, read_lsn));
        self.connection.query("entry keys", self.client().entry_keys(req), chunks::receive_entry_keys).await
    }

    async fn fence(&self, tenant: TenantId, second: Option<i64>) -> Result<ReceiveTimes> {
        let deadline = self.connection.config.remote_timeout;
        let message = proto::FenceRequest { tenant: tenant.as_str().to_owned(), second };
        let req = request_with_deadline(message, deadline);
        let response = self.connection.call("ingester fence", deadline, self.client().fence(req)).await?;
        let proto::FenceResponse { now, latest_stamp } = response.into_inner();
        Ok(ReceiveTimes { now, latest_stamp })
    }

    async fn arrivals(&self, within: Duration) -> Result<ArrivalReport> {
        let deadline = self.connection.config.remote_timeout;
        let message = proto::ArrivalsRequest { within_millis: within.as_millis() as u64 };
        let req = request_with_deadline(message, deadline);
        let response =
            self.connection.call("ingester arrivals", deadline, self.client().arrivals(req)).await?;
        let proto::ArrivalsResponse { tenants, has_gap, next_serial } = response.into_inner();
        Ok(ArrivalReport {
            tenants: tenants.into_iter().map(arrivals_from_proto).collect::<Result<_>>()?,
            has_gap,
            next_serial,
        })
    }

    async fn imports(&self, task: ImportsTask) -> Result<Vec<StreamSpan>> {
        let deadline = self.connection.config.remote_timeout;
        let message = proto::ImportsRequest {
            tenant: task.tenant.as_str().to_owned(),
            version: task.version,
            range: convert::range_to_proto(task.range),
            streams: convert::ids_to_proto(task.streams.iter()),
        };
        let req = request_with_deadline(message, deadline);
        let response = self.connection.call("ingester imports", deadline, self.client().imports(req)).await?;
        let spans =
            response.into_inner().spans.into_iter().map(|proto::StreamSpan { stream, times, is_import }| {
                Ok(StreamSpan {
                    stream: StreamId(stream),
                    times: convert::range_from_proto(times)?,
                    is_import,
                })
            });
        spans.collect()
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        let deadline = self.connection.config.remote_timeout;
        let req = request_with_deadline(proto::FlushProgressRequest {}, deadline);
        // `Holding` is the wire name of this method.
        let response =
            self.connection.call("ingester flush progress", deadline, self.client().holding(req)).await?;
        let proto::FlushProgressResponse { name, oldest_stamp } = response.into_inner();
        Ok(FlushProgress { name, oldest_stamp })
    }

    async fn tail(&self, task: TailTask) -> Result<TailStream> {
        let message = tail::request(tail::task_to_proto(task));
        tail::open(&self.connection, self.client().tail(message)).await
    }

    async fn volumes(
        &self,
        task: VolumesTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        let req = self.connection.query_request(volumes::ingester_volumes_to_proto(task, version, &skip));
        self.connection.query("ingester volumes", self.client().volumes(req), chunks::receive_volumes).await
    }

    async fn flush(&self, tenant: Option<TenantId>) -> Result<()> {
        let tenant = tenant.map_or_default(|t| t.as_str().to_owned());
        let message = request_with_deadline(proto::FlushRequest { tenant }, FLUSH_TIMEOUT);
        self.connection.call("flush", FLUSH_TIMEOUT, self.client().flush(message)).await?;
        Ok(())
    }
}

fn push_to_proto(push: &IngesterPush) -> proto::IngesterPushRequest {
    let IngesterPush { tenant, stamp, batch, write_through, write_quorum, assumed_zone } = push;
    // The stamp is the push's ID and receive time. Its `partial` flag says that the ingester rejected
    // some of the entries, so only the ingester sets it, and it is not sent.
    let PushStamp { origin, sequence, second, partial: _, imported, is_history } = *stamp;
    proto::IngesterPushRequest {
        tenant: tenant.as_str().to_owned(),
        stamp: Some(proto::PushStamp { origin, sequence, second, imported, is_history }),
        batch: batch.bytes().clone(),
        write_through: *write_through,
        write_quorum: u32::try_from(write_quorum.size).unwrap_or(u32::MAX),
        spans_zones: write_quorum.spans_zones,
        assumed_zone: assumed_zone.clone(),
    }
}

fn push_from_proto(message: proto::IngesterPushRequest) -> Result<IngesterPush> {
    let tenant = TenantId::new(&message.tenant)?;
    let batch =
        CompressedBatch::from_bytes(message.batch).map_err(|error| Error::invalid(error.to_string()))?;
    let proto::PushStamp { origin, sequence, second, imported, is_history } =
        message.stamp.ok_or_else(|| Error::invalid("request is missing the stamp"))?;

    Ok(IngesterPush {
        tenant,
        stamp: PushStamp { origin, sequence, second, partial: false, imported, is_history },
        batch,
        write_through: message.write_through,
        write_quorum: WriteQuorum { size: message.write_quorum as usize, spans_zones: message.spans_zones },
        assumed_zone: message.assumed_zone,
    })
}

pub(super) fn server(
    service: Arc<dyn Ingester>,
    limits: MessageLimits,
    name: &str,
    lineage: Vec<String>,
) -> InterceptedService<IngesterServer<Adapter>, VerifyIngesterName> {
    let server = IngesterServer::new(Adapter(service))
        .max_decoding_message_size(limits.receive)
        .max_encoding_message_size(limits.send);
    InterceptedService::new(server, VerifyIngesterName { name: name.to_owned(), lineage: lineage.into() })
}

pub(super) struct Adapter(Arc<dyn Ingester>);

#[async_trait]
impl ingester_server::Ingester for Adapter {
    type QueryLogsStream = ChunkStream<proto::LogChunk>;
    type QueryMetricStream = ChunkStream<proto::MetricChunk>;
    type StreamsStream = ChunkStream<proto::IngesterStreamChunk>;
    type EntryKeysStream = ChunkStream<proto::EntryKeyChunk>;
    type TailStream = tail::TailChunkStream;
    type VolumesStream = ChunkStream<proto::VolumeChunk>;

    async fn push(&self, req: Request<proto::IngesterPushRequest>) -> Reply<proto::IngesterPushResponse> {
        let push = decode(req, push_from_proto)?;
        let written = push.write_through;

        let rejections = self.0.push(push).await.map_err(to_status)?;
        let rejections = Some(rejections::to_proto(&rejections));
        Ok(Response::new(proto::IngesterPushResponse { written, rejections }))
    }

    async fn query_logs(&self, req: Request<proto::LogTask>) -> Reply<Self::QueryLogsStream> {
        let version = req.get_ref().version;
        let skip = Arc::new(convert::ids_from_proto(&req.get_ref().skip));
        let task = decode(req, tasks::log_task_from_proto)?;
        chunks::send(self.0.query_logs(task, version, skip).await, chunks::chunk_logs)
    }

    async fn query_metric(&self, req: Request<proto::MetricTask>) -> Reply<Self::QueryMetricStream> {
        let source = tasks::memory_source_from_proto(req.get_ref()).map_err(to_status)?;
        let task = decode(req, tasks::metric_task_from_proto)?;
        chunks::send(self.0.query_metric(task, source).await, chunks::chunk_metric)
    }

    async fn streams(&self, req: Request<proto::IngesterStreamsRequest>) -> Reply<Self::StreamsStream> {
        let digests_only = req.get_ref().digests_only;
        let IngesterTask { task, version } = decode(req, tasks::ingester_streams_from_proto)?;
        let listing =
            if digests_only { self.0.digests(task, version) } else { self.0.streams(task, version) };
        chunks::send(listing.await, chunks::chunk_ingester_streams)
    }

    async fn entry_keys(&self, req: Request<proto::EntryKeysRequest>) -> Reply<Self::EntryKeysStream> {
        let proto::EntryKeysRequest { version, read_lsn, .. } = *req.get_ref();
        let task = decode(req, tasks::entry_keys_from_proto)?;
        chunks::send(self.0.entry_keys(task, version, read_lsn).await, chunks::chunk_entry_keys)
    }

    /// Serves [`Ingester::flush_progress`].
    async fn holding(&self, _: Request<proto::FlushProgressRequest>) -> Reply<proto::FlushProgressResponse> {
        let FlushProgress { name, oldest_stamp } = self.0.flush_progress().await.map_err(to_status)?;
        Ok(Response::new(proto::FlushProgressResponse { name, oldest_stamp }))
    }

    async fn arrivals(&self, req: Request<proto::ArrivalsRequest>) -> Reply<proto::ArrivalsResponse> {
        let within = Duration::from_millis(req.into_inner().within_millis);
        let arrivals = self.0.arrivals(within).await.map_err(to_status)?;
        Ok(Response::new(proto::ArrivalsResponse {
            has_gap: arrivals.has_gap,
            next_serial: arrivals.next_serial,
            tenants: arrivals.tenants.into_iter().map(arrivals_to_proto).collect(),
        }))
    }

    async fn imports(&self, req: Request<proto::ImportsRequest>) -> Reply<proto::ImportsResponse> {
        let proto::ImportsRequest { tenant, version, range, streams } = req.into_inner();
        let task = ImportsTask {
            tenant: TenantId::new(&tenant).map_err(to_status)?,
            version,
            range: convert::range_from_proto(range).map_err(to_status)?,
            streams: convert::ids_from_proto(&streams),
        };
        let spans =
            self.0.imports(task).await.map_err(to_status)?.into_iter().map(|span| proto::StreamSpan {
                stream: span.stream.0,
                times: convert::range_to_proto(span.times),
                is_import: span.is_import,
            });
        Ok(Response::new(proto::ImportsResponse { spans: spans.collect() }))
    }

    async fn fence(&self, req: Request<proto::FenceRequest>) -> Reply<proto::FenceResponse> {
        let proto::FenceRequest { tenant, second } = req.into_inner();
        let tenant = TenantId::new(&tenant).map_err(to_status)?;
        let ReceiveTimes { now, latest_stamp } = self.0.fence(tenant, second).await.map_err(to_status)?;
        Ok(Response::new(proto::FenceResponse { now, latest_stamp }))
    }

    async fn tail(&self, req: Request<proto::TailTask>) -> Reply<Self::TailStream> {
        let task = decode(req, tail::task_from_proto)?;
        tail::send(self.0.tail(task).await)
    }

    async fn volumes(&self, req: Request<proto::IngesterVolumesRequest>) -> Reply<Self::VolumesStream> {
        let skip = convert::ids_from_proto(&req.get_ref().skip);
        let IngesterTask { task, version } = decode(req, volumes::ingester_volumes_from_proto)?;
        chunks::send(self.0.volumes(task, version, Arc::new(skip)).await, chunks::chunk_volumes)
    }

    async fn flush(&self, req: Request<proto::FlushRequest>) -> Reply<proto::FlushResponse> {
        let proto::FlushRequest { tenant } = req.into_inner();
        let tenant = match tenant.as_str() {
            "" => None,
            id => Some(TenantId::new(id).map_err(to_status)?),
        };
        self.0.flush(tenant).await.map_err(to_status)?;
        Ok(Response::new(proto::FlushResponse {}))
    }
}

fn arrivals_to_proto(arrivals: Arrivals) -> proto::TenantArrivals {
    let encode = |ranges: Vec<TimeRange>| ranges.into_iter().filter_map(convert::range_to_proto).collect();
    proto::TenantArrivals {
        tenant: arrivals.tenant.as_str().to_owned(),
        ranges: encode(arrivals.ranges),
        streams: arrivals.streams.iter().map(stream_arrival_to_proto).collect(),
        alarms: arrivals.alarms.iter().map(stream_arrival_to_proto).collect(),
        event_ranges: encode(arrivals.event_ranges),
        history_ranges: encode(arrivals.history_ranges),
    }
}

fn arrivals_from_proto(arrivals: proto::TenantArrivals) -> Result<Arrivals> {
    let decode = |ranges: Vec<proto::TimeRange>| -> Result<_> {
        ranges.into_iter().map(|range| convert::range_from_proto(Some(range))).collect()
    };
    Ok(Arrivals {
        tenant: TenantId::new(&arrivals.tenant)?,
        ranges: decode(arrivals.ranges)?,
        streams: arrivals.streams.iter().map(stream_arrival_from_proto).collect::<Result<_>>()?,
        alarms: arrivals.alarms.iter().map(stream_arrival_from_proto).collect::<Result<_>>()?,
        event_ranges: decode(arrivals.event_ranges)?,
        history_ranges: decode(arrivals.history_ranges)?,
    })
}

fn stream_arrival_to_proto(stream: &StreamArrival) -> proto::StreamArrival {
    proto::StreamArrival {
        labels: convert::encode_labels(&stream.labels),
        substream: (stream.substream != stream.labels).then(|| convert::encode_labels(&stream.substream)),
        times: convert::range_to_proto(stream.times),
        has_step: stream.has_step,
        ends_with_step: stream.ends_with_step,
        has_alarm: stream.has_alarm,
        is_history: stream.is_history,
        lateness_millis: stream.lateness.as_millis() as u64,
        late_at: stream.late_at,
        serial: stream.serial,
    }
}

fn stream_arrival_from_proto(stream: &proto::StreamArrival) -> Result<StreamArrival> {
    Ok(StreamArrival {
        labels: convert::decode_labels(&stream.labels)?,
        substream: convert::decode_labels(stream.substream.as_ref().unwrap_or(&stream.labels))?,
        times: convert::range_from_proto(stream.times)?,
        has_step: stream.has_step,
        ends_with_step: stream.ends_with_step,
        has_alarm: stream.has_alarm,
        is_history: stream.is_history,
        lateness: Duration::from_millis(stream.lateness_millis),
        late_at: stream.late_at,
        serial: stream.serial,
    })
}
