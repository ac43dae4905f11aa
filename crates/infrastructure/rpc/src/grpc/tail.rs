//! gRPC streaming for live tails. Only opening a tail has a deadline; the stream then lasts until dropped.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use skald_model::{Result, TenantId};
use tonic::{Response, Streaming};

use super::convert::Scope;
use super::entries::{EntryReader, EntryWriter};
use super::error::{from_status, to_status};
use super::{Connection, GrpcResult, Reply, convert, proto};
use crate::tail::{DroppedEntries, DroppedEntry, TailBatch, TailQuery, TailStream, TailTask};

pub(super) use super::request_without_deadline as request;

/// The response stream of a tail, with one message per batch.
pub(super) type TailChunkStream = BoxStream<'static, GrpcResult<proto::TailChunk>>;

pub(super) fn send(tail: Result<TailStream>) -> Reply<TailChunkStream> {
    let chunks = tail.map_err(to_status)?.map(|batch| batch.map(batch_to_proto).map_err(to_status));
    Ok(Response::new(chunks.boxed()))
}

/// Waits until the peer has registered the tail, and returns the stream of batches.
pub(super) async fn open(
    connection: &Connection,
    response: impl Future<Output = Reply<Streaming<proto::TailChunk>>>,
) -> Result<TailStream> {
    let response = connection.call("tail", connection.config.remote_timeout, response).await?;
    let peer = connection.peer.clone();
    let batches = response.into_inner().map(move |chunk| match chunk {
        Ok(chunk) => batch_from_proto(chunk),
        Err(status) => Err(from_status(&status, &peer)),
    });
    Ok(batches.boxed())
}

fn batch_to_proto(batch: TailBatch) -> proto::TailChunk {
    let TailBatch { entries, dropped: DroppedEntries { count: dropped_entries, samples } } = batch;
    let mut chunks = Vec::new();
    let mut writer = EntryWriter::new(entries);
    while !writer.is_finished() {
        chunks.push(writer.next_chunk());
    }

    let dropped = samples.iter().map(dropped_to_proto).collect();
    proto::TailChunk { entries: chunks, dropped_entries, dropped }
}

fn batch_from_proto(chunk: proto::TailChunk) -> Result<TailBatch> {
    let proto::TailChunk { entries, dropped_entries, dropped } = chunk;
    let mut reader = EntryReader::default();
    for chunk in entries {
        reader.add(chunk)?;
    }

    let samples = dropped.iter().map(dropped_from_proto).collect::<Result<_>>()?;
    Ok(TailBatch { entries: reader.finish(), dropped: DroppedEntries { count: dropped_entries, samples } })
}

fn dropped_to_proto(entry: &DroppedEntry) -> proto::DroppedEntry {
    proto::DroppedEntry { timestamp: entry.timestamp, labels: convert::encode_labels(&entry.labels) }
}

fn dropped_from_proto(entry: &proto::DroppedEntry) -> Result<DroppedEntry> {
    Ok(DroppedEntry { timestamp: entry.timestamp, labels: convert::decode_labels(&entry.labels)? })
}

pub(super) fn task_to_proto(task: TailTask) -> proto::TailTask {
    let TailTask { tenant, query } = task;
    proto::TailTask { tenant: tenant.as_str().to_owned(), query: query.to_string() }
}

pub(super) fn task_from_proto(task: proto::TailTask) -> Result<TailTask> {
    let proto::TailTask { tenant, query } = task;
    Ok(TailTask { tenant: TenantId::new(&tenant)?, query: Arc::from(query) })
}

pub(super) fn query_to_proto(query: TailQuery) -> proto::TailRequest {
    let TailQuery { tenant, policy, query, start, limit, delay } = query;
    let delay_nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
    let tenant = convert::scope_to_proto(&tenant, &policy);
    proto::TailRequest { tenant, query, start, limit: limit as u64, delay_nanos }
}

pub(super) fn query_from_proto(request: proto::TailRequest) -> Result<TailQuery> {
    let proto::TailRequest { tenant, query, start, limit, delay_nanos } = request;
    let Scope { tenant, policy } = convert::scope_from_proto(&tenant)?;
    let limit = limit as usize;
    Ok(TailQuery { tenant, policy, query, start, limit, delay: Duration::from_nanos(delay_nanos) })
}
