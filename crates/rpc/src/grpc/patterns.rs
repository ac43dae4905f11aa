//! Protobuf conversions and chunking for log patterns.

use skald_model::{Result, StreamId};
use tonic::Streaming;

use super::chunks::{receive_list, split_by_size};
use super::tasks::parse_selector;
use super::{GrpcResult, convert, proto};
use crate::patterns::{PatternSeries, PatternsQuery, PatternsTask};

pub(super) fn task_to_proto(task: PatternsTask) -> proto::PatternsRequest {
    let PatternsTask { tenant, selector, range, step, exclude } = task;
    proto::PatternsRequest {
        tenant: tenant.as_str().to_owned(),
        selector: selector.to_string(),
        range: convert::range_to_proto(range),
        step,
        exclude: convert::ids_to_proto(exclude.iter()),
    }
}

pub(super) fn task_from_proto(request: proto::PatternsRequest) -> Result<PatternsTask> {
    let proto::PatternsRequest { tenant, selector, range, step, exclude } = request;
    Ok(PatternsTask {
        tenant: convert::parse_tenant(&tenant)?,
        selector: parse_selector(&selector)?,
        range: convert::range_from_proto(range)?,
        step,
        exclude: convert::ids_from_proto(&exclude),
    })
}

pub(super) fn query_to_proto(query: PatternsQuery) -> proto::PatternsQuery {
    let PatternsQuery { tenant, query, start, end, step } = query;
    proto::PatternsQuery { tenant: tenant.as_str().to_owned(), query, start, end, step }
}

pub(super) fn query_from_proto(query: proto::PatternsQuery) -> Result<PatternsQuery> {
    let proto::PatternsQuery { tenant, query, start, end, step } = query;
    Ok(PatternsQuery { tenant: convert::parse_tenants(&tenant)?, query, start, end, step })
}

pub(super) fn chunk_patterns(series: Vec<PatternSeries>) -> impl Iterator<Item = proto::PatternChunk> + Send {
    let series_to_proto = |s: PatternSeries| {
        let (seconds, counts) = s.samples.into_iter().unzip();
        proto::PatternSeries { pattern: s.pattern, level: s.level, seconds, counts }
    };
    // The constants roughly estimate the encoded bytes per sample and per series.
    split_by_size(series, |s: &PatternSeries| s.pattern.len() + s.samples.len() * 12 + 16)
        .map(move |part| proto::PatternChunk { series: part.into_iter().map(series_to_proto).collect() })
}

pub(super) async fn receive_patterns(
    stream: Streaming<proto::PatternChunk>,
) -> GrpcResult<Vec<PatternSeries>> {
    let decode = |s: proto::PatternSeries| {
        let samples = s.seconds.into_iter().zip(s.counts).collect();
        PatternSeries { pattern: s.pattern, level: s.level, samples }
    };
    receive_list(stream, |chunk| Ok(chunk.series.into_iter().map(decode).collect())).await
}

/// Splits a list of streams, each with the number of its lines that an ingester has counted toward patterns,
/// into response messages. A stream takes about 12 bytes.
pub(super) fn chunk_stream_counts(
    counts: Vec<(StreamId, u64)>,
) -> impl Iterator<Item = proto::PatternStreams> + Send {
    split_by_size(counts, |_| 12).map(|part| {
        let (streams, counts) = part.into_iter().map(|(stream, count)| (stream.0, count)).unzip();
        proto::PatternStreams { streams, counts }
    })
}

pub(super) async fn receive_stream_counts(
    stream: Streaming<proto::PatternStreams>,
) -> GrpcResult<Vec<(StreamId, u64)>> {
    receive_list(stream, |c| Ok(c.streams.into_iter().map(StreamId).zip(c.counts).collect())).await
}
