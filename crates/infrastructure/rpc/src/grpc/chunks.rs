//! Splits responses into streams of bounded chunks, and reassembles them.
//!
//! A chunk here is one message of a gRPC response stream, not a Loki chunk. Each `chunk_*` function runs on
//! the server, and its `receive_*` counterpart on the client.
//!
//! If a response has statistics, only its last chunk carries them, so they also mark the response as complete.

use skald_model::{Error, GroupVolume, LogEntry, Result};
use tonic::{Response, Streaming};

use super::entries::{CHUNK_BYTES, EntryReader, EntryWriter};
use super::error::to_status;
use super::proto::{self, DetectedFieldChunk, DetectedLabelChunk, QueryChunk, ResultKind};
use super::{GrpcResult, Reply, convert, volumes};
use crate::frontend::{DetectedField, DetectedLabel, QueryData, QueryResponse, Series, StoredVolumes};
use crate::ingester::IngesterStreams;
use crate::tasks::{EntryKey, LogResult, MetricResult, StreamStats};

// Rough encoded sizes of the items of a response, without their labels or strings.
const STREAM_BYTES: usize = 48;
const VOLUME_STEP_BYTES: usize = 16;
const DETECTED_LABEL_BYTES: usize = 8;
const DETECTED_FIELD_BYTES: usize = 32;
const STRING_FRAMING_BYTES: usize = 4;
const SAMPLE_BYTES: usize = 14;

/// A response stream whose chunks are built lazily.
pub(super) type ChunkStream<T> = tokio_stream::Iter<Box<dyn Iterator<Item = GrpcResult<T>> + Send>>;

/// Streams `value` as the chunks that `into_chunks` produces, or returns its error as a status.
pub(super) fn send<V, T, I>(value: Result<V>, into_chunks: impl FnOnce(V) -> I) -> Reply<ChunkStream<T>>
where
    I: Iterator<Item = T> + Send + 'static,
    T: 'static,
{
    let chunks = into_chunks(value.map_err(to_status)?);
    let boxed: Box<dyn Iterator<Item = GrpcResult<T>> + Send> = Box::new(chunks.map(Ok));
    Ok(Response::new(tokio_stream::iter(boxed)))
}

/// Concatenates the items that `decode` extracts from each chunk of a response.
async fn receive_list<C, T>(
    mut stream: Streaming<C>,
    decode: impl Fn(C) -> Result<Vec<T>>,
) -> GrpcResult<Vec<T>> {
    let mut items = Vec::new();
    while let Some(chunk) = stream.message().await? {
        items.extend(decode(chunk).map_err(to_status)?);
    }
    Ok(items)
}

/// Yields the chunks that `next` builds, up to and including the last one.
fn until_last<T>(mut next: impl FnMut() -> T, is_last: fn(&T) -> bool) -> impl Iterator<Item = T> {
    let mut is_done = false;
    std::iter::from_fn(move || {
        if is_done {
            return None;
        }
        let chunk = next();
        is_done = is_last(&chunk);
        Some(chunk)
    })
}

/// Splits `items` into parts of about [`CHUNK_BYTES`]. An empty list yields no parts.
///
/// `item_bytes` only needs to be a rough estimate of an item's encoded size.
pub(super) fn split_by_size<T: Send + 'static>(
    items: Vec<T>,
    item_bytes: impl Fn(&T) -> usize + Send + 'static,
) -> impl Iterator<Item = Vec<T>> + Send {
    let mut items = items.into_iter();
    std::iter::from_fn(move || {
        let mut part = Vec::new();
        let mut size = 0;
        while size < CHUNK_BYTES {
            let Some(item) = items.next() else { break };
            size += item_bytes(&item);
            part.push(item);
        }
        (!part.is_empty()).then_some(part)
    })
}

pub(super) fn chunk_logs(result: LogResult) -> impl Iterator<Item = proto::LogChunk> + Send {
    let LogResult { entries, stats } = result;
    let mut writer = EntryWriter::new(entries);
    until_last(
        move || {
            let entries = Some(writer.next_chunk());
            let stats = writer.is_finished().then(|| convert::stats_to_proto(&stats));
            proto::LogChunk { entries, stats }
        },
        |chunk| chunk.stats.is_some(),
    )
}

pub(super) async fn receive_logs(mut stream: Streaming<proto::LogChunk>) -> GrpcResult<LogResult> {
    let mut reader = EntryReader::default();
    let mut stats = None;
    while let Some(chunk) = stream.message().await? {
        stats = chunk.stats;
        if let Some(entries) = chunk.entries {
            reader.add(entries).map_err(to_status)?;
        }
    }
    Ok(LogResult { entries: reader.finish(), stats: require_stats(stats)? })
}

pub(super) fn chunk_metric(result: MetricResult) -> impl Iterator<Item = proto::MetricChunk> + Send {
    let MetricResult { mut partials, stats } = result;
    until_last(
        move || {
            let part = partials.split_to(partials.len().min(CHUNK_BYTES));
            let stats = partials.is_empty().then(|| convert::stats_to_proto(&stats));
            proto::MetricChunk { partials: part, stats }
        },
        |chunk| chunk.stats.is_some(),
    )
}

pub(super) async fn receive_metric(mut stream: Streaming<proto::MetricChunk>) -> GrpcResult<MetricResult> {
    let mut parts = Vec::new();
    let mut stats = None;
    while let Some(chunk) = stream.message().await? {
        stats = chunk.stats;
        parts.push(chunk.partials);
    }

    // Avoid a copy in the common case of a single chunk.
    let partials = if parts.len() == 1 { parts.swap_remove(0) } else { parts.concat().into() };
    Ok(MetricResult { partials, stats: require_stats(stats)? })
}

pub(super) fn chunk_streams(streams: Vec<StreamStats>) -> impl Iterator<Item = proto::StreamChunk> + Send {
    split_by_size(streams, |s| s.labels.packed().len() + STREAM_BYTES)
        .map(|part| proto::StreamChunk { streams: part.iter().map(convert::stream_to_proto).collect() })
}

/// Yields at least one chunk, so that the WAL position [`IngesterStreams::read_lsn`] is sent even if there
/// are no streams.
pub(super) fn chunk_ingester_streams(
    result: IngesterStreams,
) -> impl Iterator<Item = proto::IngesterStreamChunk> + Send {
    let IngesterStreams { read_lsn, streams } = result;
    std::iter::once(proto::StreamChunk::default())
        .chain(chunk_streams(streams))
        .map(move |chunk| proto::IngesterStreamChunk { streams: chunk.streams, read_lsn })
}

pub(super) async fn receive_ingester_streams(
    mut stream: Streaming<proto::IngesterStreamChunk>,
) -> GrpcResult<IngesterStreams> {
    let mut result = IngesterStreams::default();
    while let Some(chunk) = stream.message().await? {
        result.read_lsn = chunk.read_lsn;
        result.streams.reserve(chunk.streams.len());
        for info in &chunk.streams {
            result.streams.push(convert::stream_from_proto(info).map_err(to_status)?);
        }
    }
    Ok(result)
}

pub(super) fn chunk_entry_keys(keys: Vec<EntryKey>) -> impl Iterator<Item = proto::EntryKeyChunk> + Send {
    split_by_size(keys, |_| convert::ENTRY_KEY_BYTES)
        .map(|part| proto::EntryKeyChunk { keys: convert::encode_entry_keys(part.iter()) })
}

pub(super) async fn receive_entry_keys(stream: Streaming<proto::EntryKeyChunk>) -> GrpcResult<Vec<EntryKey>> {
    receive_list(stream, |chunk| convert::decode_entry_keys(&chunk.keys)).await
}

pub(super) async fn receive_streams(stream: Streaming<proto::StreamChunk>) -> GrpcResult<Vec<StreamStats>> {
    receive_list(stream, |chunk| chunk.streams.iter().map(convert::stream_from_proto).collect()).await
}

pub(super) fn chunk_volumes(groups: Vec<GroupVolume>) -> impl Iterator<Item = proto::VolumeChunk> + Send {
    split_by_size(groups, |g| g.labels.packed().len() + VOLUME_STEP_BYTES * g.steps.len()).map(|part| {
        proto::VolumeChunk {
            groups: part.iter().map(volumes::group_to_proto).collect(),
            warnings: Vec::new(),
        }
    })
}

pub(super) async fn receive_volumes(stream: Streaming<proto::VolumeChunk>) -> GrpcResult<Vec<GroupVolume>> {
    receive_list(stream, |chunk| chunk.groups.iter().map(volumes::group_from_proto).collect()).await
}

pub(super) fn chunk_stored_volumes(
    volumes: StoredVolumes,
) -> impl Iterator<Item = proto::VolumeChunk> + Send {
    let StoredVolumes { groups, warnings } = volumes;
    chunk_volumes(groups).chain([proto::VolumeChunk { groups: Vec::new(), warnings }])
}

pub(super) async fn receive_stored_volumes(
    mut stream: Streaming<proto::VolumeChunk>,
) -> GrpcResult<StoredVolumes> {
    let mut result = StoredVolumes::default();
    while let Some(chunk) = stream.message().await? {
        for group in &chunk.groups {
            result.groups.push(volumes::group_from_proto(group).map_err(to_status)?);
        }
        result.warnings.extend(chunk.warnings);
    }
    Ok(result)
}

pub(super) fn chunk_labels(labels: Vec<DetectedLabel>) -> impl Iterator<Item = DetectedLabelChunk> + Send {
    let encode = |DetectedLabel { name, cardinality }| proto::DetectedLabel { name, cardinality };
    split_by_size(labels, |l| l.name.len() + DETECTED_LABEL_BYTES)
        .map(move |part| DetectedLabelChunk { labels: part.into_iter().map(encode).collect() })
}

pub(super) async fn receive_labels(stream: Streaming<DetectedLabelChunk>) -> GrpcResult<Vec<DetectedLabel>> {
    let decode = |proto::DetectedLabel { name, cardinality }| DetectedLabel { name, cardinality };
    receive_list(stream, |c| Ok(c.labels.into_iter().map(decode).collect())).await
}

pub(super) fn chunk_fields(fields: Vec<DetectedField>) -> impl Iterator<Item = DetectedFieldChunk> + Send {
    split_by_size(fields, |f| f.name.len() + DETECTED_FIELD_BYTES)
        .map(|part| DetectedFieldChunk { fields: part.into_iter().map(volumes::field_to_proto).collect() })
}

pub(super) async fn receive_fields(stream: Streaming<DetectedFieldChunk>) -> GrpcResult<Vec<DetectedField>> {
    receive_list(stream, |c| Ok(c.fields.into_iter().map(volumes::field_from_proto).collect())).await
}

pub(super) fn chunk_strings(strings: Vec<String>) -> impl Iterator<Item = proto::StringChunk> + Send {
    split_by_size(strings, |t| t.len() + STRING_FRAMING_BYTES).map(|strings| proto::StringChunk { strings })
}

pub(super) async fn receive_strings(stream: Streaming<proto::StringChunk>) -> GrpcResult<Vec<String>> {
    receive_list(stream, |chunk| Ok(chunk.strings)).await
}

pub(super) fn chunk_query_response(response: QueryResponse) -> Box<dyn Iterator<Item = QueryChunk> + Send> {
    let QueryResponse { data, stats, warnings, memory } = response;
    // The statistics and warnings are only sent with the last chunk.
    let trailer = QueryChunk { stats: Some(convert::stats_to_proto(&stats)), warnings, ..Default::default() };
    let chunks = match data {
        QueryData::Streams(entries) => chunk_entries(entries, trailer),
        QueryData::Matrix(series) => chunk_series(ResultKind::Matrix, series, trailer),
        QueryData::Vector(series) => chunk_series(ResultKind::Vector, series, trailer),
        QueryData::Scalar(time, value) => {
            let labels = skald_model::Labels::empty();
            chunk_series(ResultKind::Scalar, vec![Series { labels, samples: vec![(time, value)] }], trailer)
        }
    };

    // Move the response's memory reservation into the iterator, so that the memory stays accounted for until
    // the response has been sent.
    Box::new(chunks.inspect(move |_| {
        let _held_until_sent = &memory;
    }))
}

/// Splits `entries` into chunks, the last of which also has the fields of `trailer`.
fn chunk_entries(
    entries: Vec<LogEntry>,
    mut trailer: QueryChunk,
) -> Box<dyn Iterator<Item = QueryChunk> + Send> {
    let mut writer = EntryWriter::new(entries);
    Box::new(until_last(
        move || {
            let entries = Some(writer.next_chunk());
            let rest =
                if writer.is_finished() { std::mem::take(&mut trailer) } else { QueryChunk::default() };
            QueryChunk { kind: ResultKind::Streams.into(), entries, ..rest }
        },
        |chunk| chunk.stats.is_some(),
    ))
}

/// Splits `series` into chunks, followed by `trailer`. A single series is never split, because it has at most
/// a few tens of thousands of samples.
fn chunk_series(
    kind: ResultKind,
    series: Vec<Series>,
    trailer: QueryChunk,
) -> Box<dyn Iterator<Item = QueryChunk> + Send> {
    let kind = kind.into();
    let chunks = split_by_size(series, |s| s.labels.packed().len() + s.samples.len() * SAMPLE_BYTES).map(
        move |part| {
            let series = part.iter().map(convert::series_to_proto).collect();
            QueryChunk { kind, series, ..Default::default() }
        },
    );
    Box::new(chunks.chain(std::iter::once(QueryChunk { kind, ..trailer })))
}

pub(super) async fn receive_query_response(mut stream: Streaming<QueryChunk>) -> GrpcResult<QueryResponse> {
    let mut reader = EntryReader::default();
    let mut series = Vec::new();
    let mut kind = ResultKind::Streams;
    let mut stats = None;
    let mut warnings = Vec::new();

    while let Some(chunk) = stream.message().await? {
        kind = chunk.kind();
        stats = chunk.stats;
        warnings.extend(chunk.warnings);
        for encoded in &chunk.series {
            series.push(convert::series_from_proto(encoded).map_err(to_status)?);
        }
        if let Some(entries) = chunk.entries {
            reader.add(entries).map_err(to_status)?;
        }
    }

    let data = match kind {
        ResultKind::Streams => QueryData::Streams(reader.finish()),
        ResultKind::Matrix => QueryData::Matrix(series),
        ResultKind::Vector => QueryData::Vector(series),
        ResultKind::Scalar => {
            let sample = series.first().and_then(|s| s.samples.first());
            let (time, value) =
                sample.ok_or_else(|| to_status(Error::internal("peer sent a scalar without a value")))?;
            QueryData::Scalar(*time, *value)
        }
    };
    Ok(QueryResponse { warnings, ..QueryResponse::new(data, require_stats(stats)?) })
}

/// Detects a truncated response: only the last chunk carries the stats.
fn require_stats(stats: Option<proto::QueryStats>) -> GrpcResult<skald_model::QueryStats> {
    let stats = stats.ok_or_else(|| to_status(Error::unavailable("peer sent a truncated response")))?;
    Ok(convert::stats_from_proto(&stats))
}
