//! Protobuf conversions and chunking for log patterns.

use skald_model::{Result, StreamId};
use tonic::Streaming;

use super::chunks::{receive, split_by_size};
use super::tasks::parse_selector;
use super::{convert, proto};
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
    Ok(PatternsQuery { tenant: convert::parse_tenant(&tenant)?, query, start, end, step })
}

pub(super) fn chunk_patterns(series: Vec<PatternSeries>) -> impl Iterator<Item = proto::PatternChunk> + Send {
    let series_to_proto = |s: PatternSeries| {
        let (seconds, counts) = s.samples.into_iter().unzip();
        proto::PatternSeries { pattern: s.pattern, level: s.level, seconds, counts }
    };
    split_by_size(series, |s: &PatternSeries| s.pattern.len() + s.samples.len() * 12 + 16)
        .map(move |part| proto::PatternChunk { series: part.into_iter().map(series_to_proto).collect() })
}

pub(super) async fn receive_patterns(
    stream: Streaming<proto::PatternChunk>,
) -> std::result::Result<Vec<PatternSeries>, tonic::Status> {
    let mut patterns = Vec::new();
    receive(stream, |chunk| {
        patterns.extend(chunk.series.into_iter().map(|s| PatternSeries {
            pattern: s.pattern,
            level: s.level,
            samples: s.seconds.into_iter().zip(s.counts).collect(),
        }));
        Ok(())
    })
    .await?;
    Ok(patterns)
}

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
) -> std::result::Result<Vec<(StreamId, u64)>, tonic::Status> {
    let mut counts = Vec::new();
    receive(stream, |chunk| {
        counts.extend(chunk.streams.into_iter().map(StreamId).zip(chunk.counts));
        Ok(())
    })
    .await?;
    Ok(counts)
}
