//! Conversions between common domain types and their protobuf messages.

use bytes::{Buf as _, BufMut as _};
use skald_model::explain::Rejection;
use skald_model::{
    CacheStats, Digest, Direction, EntryHash, Error, Explain, LabelPolicy, Labels, QueryStats, Result, Step,
    StepStats, StreamId, TenantId, TimeRange,
};
use skald_regex::RegexBudget;

use super::proto;
use crate::frontend::{InstantQuery, MetadataRequest, RangeQuery, Requester, Series};
use crate::tasks::{EntryKey, StreamStats};

/// The data that a request to a query frontend may read.
pub(super) struct Scope {
    pub(super) tenant: TenantId,
    pub(super) policy: LabelPolicy,
}

/// Encodes the `tenant` field of a request to a query frontend. It also carries the label policy, so that a
/// member that does not know about policies rejects a restricted request.
pub(super) fn scope_to_proto(tenant: &TenantId, policy: &LabelPolicy) -> String {
    policy.prefix() + tenant.as_str()
}

/// The inverse of [`scope_to_proto`]. The tenant ID may list several tenants separated by `|`.
pub(super) fn scope_from_proto(scope: &str) -> Result<Scope> {
    let (policy, id) = LabelPolicy::split_prefix(scope, &mut RegexBudget::standalone())?;
    let tenant = TenantId::parse_multi(id).map_err(|e| e.context("malformed request"))?;
    Ok(Scope { tenant, policy })
}

pub(super) fn range_to_proto(range: TimeRange) -> Option<proto::TimeRange> {
    Some(proto::TimeRange { start: range.start, end: range.end })
}

pub(super) fn range_from_proto(range: Option<proto::TimeRange>) -> Result<TimeRange> {
    let range = range.ok_or_else(|| Error::invalid("request is missing the time range"))?;
    Ok(TimeRange::new(range.start, range.end))
}

pub(super) fn direction_to_proto(direction: Direction) -> i32 {
    match direction {
        Direction::Forward => proto::Direction::Forward.into(),
        Direction::Backward => proto::Direction::Backward.into(),
    }
}

pub(super) fn direction_from_proto(direction: proto::Direction) -> Direction {
    match direction {
        proto::Direction::Forward => Direction::Forward,
        proto::Direction::Backward => Direction::Backward,
    }
}

/// The encoded size of an [`EntryKey`]: stream ID (8 bytes), timestamp (8) and hash (16), little-endian.
pub(super) const ENTRY_KEY_BYTES: usize = 32;

pub(super) fn encode_entry_keys<'a>(keys: impl ExactSizeIterator<Item = &'a EntryKey>) -> bytes::Bytes {
    let mut out = Vec::with_capacity(keys.len() * ENTRY_KEY_BYTES);
    for EntryKey { stream, timestamp, hash } in keys {
        out.put_u64_le(stream.0);
        out.put_i64_le(*timestamp);
        out.put_u128_le(hash.0);
    }
    out.into()
}

pub(super) fn decode_entry_keys<C: FromIterator<EntryKey>>(bytes: &[u8]) -> Result<C> {
    if !bytes.len().is_multiple_of(ENTRY_KEY_BYTES) {
        return Err(Error::invalid("truncated list of entry keys"));
    }
    let keys = bytes.chunks(ENTRY_KEY_BYTES).map(|mut key| EntryKey {
        stream: StreamId(key.get_u64_le()),
        timestamp: key.get_i64_le(),
        hash: EntryHash(key.get_u128_le()),
    });
    Ok(keys.collect())
}

pub(super) fn ids_to_proto<'a>(ids: impl Iterator<Item = &'a StreamId>) -> Vec<u64> {
    ids.map(|id| id.0).collect()
}

pub(super) fn ids_from_proto<C: FromIterator<StreamId>>(ids: &[u64]) -> C {
    ids.iter().copied().map(StreamId).collect()
}

/// Encodes a digest, which summarizes a set of entries so that two sources can be compared. The encoding is
/// the entry count (8 bytes) and the sum of the entry hashes (16), little-endian. The digest of an empty set
/// takes no bytes.
fn encode_digest(digest: &Digest) -> bytes::Bytes {
    match digest.count {
        0 => bytes::Bytes::new(),
        count => [&count.to_le_bytes()[..], &digest.sum.to_le_bytes()].concat().into(),
    }
}

fn decode_digest(mut bytes: &[u8]) -> Result<Digest> {
    const DIGEST_BYTES: usize = size_of::<u64>() + size_of::<u128>();
    match bytes.len() {
        0 => Ok(Digest::default()),
        DIGEST_BYTES => Ok(Digest { count: bytes.get_u64_le(), sum: bytes.get_u128_le() }),
        _ => Err(Error::internal("peer sent a digest with an invalid length")),
    }
}

pub(super) fn metadata_to_proto(request: MetadataRequest) -> proto::MetadataRequest {
    let MetadataRequest { tenant, policy, range, selectors } = request;
    proto::MetadataRequest {
        tenant: scope_to_proto(&tenant, &policy),
        range: range_to_proto(range),
        selectors,
    }
}

pub(super) fn metadata_from_proto(request: proto::MetadataRequest) -> Result<MetadataRequest> {
    let proto::MetadataRequest { tenant: id, range, selectors } = request;
    let Scope { tenant, policy } = scope_from_proto(&id)?;
    Ok(MetadataRequest { tenant, policy, range: range_from_proto(range)?, selectors })
}

pub(super) fn requester_to_proto(requester: Requester) -> proto::Requester {
    match requester {
        Requester::Skald => proto::Requester { is_skald: true, tags: String::new() },
        Requester::Client(tags) => proto::Requester { is_skald: false, tags },
    }
}

pub(super) fn requester_from_proto(requester: Option<proto::Requester>) -> Requester {
    let proto::Requester { is_skald, tags } = requester.unwrap_or_default();
    if is_skald { Requester::Skald } else { Requester::Client(tags) }
}

pub(super) fn range_query_to_proto(query: RangeQuery) -> proto::RangeQueryRequest {
    proto::RangeQueryRequest {
        tenant: scope_to_proto(&query.tenant, &query.policy),
        query: query.query,
        start: query.start,
        end: query.end,
        step: query.step,
        interval: query.interval,
        limit: query.limit as u64,
        direction: direction_to_proto(query.direction),
        with_ties: query.with_ties,
        requester: Some(requester_to_proto(query.requester)),
    }
}

pub(super) fn range_query_from_proto(query: proto::RangeQueryRequest) -> Result<RangeQuery> {
    let Scope { tenant, policy } = scope_from_proto(&query.tenant)?;
    Ok(RangeQuery {
        tenant,
        policy,
        direction: direction_from_proto(query.direction()),
        query: query.query,
        start: query.start,
        end: query.end,
        step: query.step,
        interval: query.interval,
        limit: query.limit as usize,
        with_ties: query.with_ties,
        requester: requester_from_proto(query.requester),
    })
}

pub(super) fn instant_query_to_proto(query: InstantQuery) -> proto::InstantQueryRequest {
    let InstantQuery { tenant, policy, query, time, limit, direction, requester } = query;
    proto::InstantQueryRequest {
        tenant: scope_to_proto(&tenant, &policy),
        query,
        time,
        limit: limit as u64,
        direction: direction_to_proto(direction),
        requester: Some(requester_to_proto(requester)),
    }
}

pub(super) fn instant_query_from_proto(query: proto::InstantQueryRequest) -> Result<InstantQuery> {
    let Scope { tenant, policy } = scope_from_proto(&query.tenant)?;
    Ok(InstantQuery {
        tenant,
        policy,
        direction: direction_from_proto(query.direction()),
        query: query.query,
        time: query.time,
        limit: query.limit as usize,
        requester: requester_from_proto(query.requester),
    })
}

pub(super) fn stream_to_proto(stream: &StreamStats) -> proto::StreamInfo {
    let StreamStats { id, labels, min_ts, max_ts, entries, bytes, digest } = stream;
    proto::StreamInfo {
        id: id.0,
        labels: encode_labels(labels),
        min_ts: *min_ts,
        max_ts: *max_ts,
        entries: *entries,
        bytes: *bytes,
        digest: encode_digest(digest),
    }
}

pub(super) fn stream_from_proto(stream: &proto::StreamInfo) -> Result<StreamStats> {
    let proto::StreamInfo { id, labels, min_ts, max_ts, entries, bytes, digest } = stream;
    Ok(StreamStats {
        id: StreamId(*id),
        labels: decode_labels(labels)?,
        min_ts: *min_ts,
        max_ts: *max_ts,
        entries: *entries,
        bytes: *bytes,
        digest: decode_digest(digest)?,
    })
}

pub(super) fn series_to_proto(series: &Series) -> proto::Series {
    proto::Series {
        labels: encode_labels(&series.labels),
        timestamp_deltas: encode_deltas(series.samples.iter().map(|(time, _)| *time)),
        values: series.samples.iter().map(|(_, value)| *value).collect(),
    }
}

pub(super) fn series_from_proto(series: &proto::Series) -> Result<Series> {
    let proto::Series { labels, timestamp_deltas, values } = series;
    if timestamp_deltas.len() != values.len() {
        return Err(Error::internal("peer sent a malformed series"));
    }
    let samples = decode_deltas(timestamp_deltas).zip(values.iter().copied()).collect();
    Ok(Series { labels: decode_labels(labels)?, samples })
}

/// Replaces each value with its difference from the previous one, which makes a shorter varint.
pub(super) fn encode_deltas(values: impl Iterator<Item = i64>) -> Vec<i64> {
    let mut previous = 0;
    values
        .map(|value| {
            let delta = value.wrapping_sub(previous);
            previous = value;
            delta
        })
        .collect()
}

pub(super) fn decode_deltas(deltas: &[i64]) -> impl Iterator<Item = i64> {
    let mut value = 0i64;
    deltas.iter().map(move |delta| {
        value = value.wrapping_add(*delta);
        value
    })
}

pub(super) fn encode_labels(labels: &Labels) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(labels.packed())
}

pub(super) fn decode_labels(packed: &[u8]) -> Result<Labels> {
    Labels::from_packed(packed).ok_or_else(|| Error::internal("peer sent malformed labels"))
}

/// Completes a struct expression with the fields of `$stats` that have the same name and type in both forms of [`QueryStats`].
macro_rules! copy_counters {
    ($stats:ident, $($target:ident)::+ { $($others:tt)* }) => {
        $($target)::+ {
            blocks: $stats.blocks,
            blocks_pruned: $stats.blocks_pruned,
            block_bytes: $stats.block_bytes,
            block_lines: $stats.block_lines,
            compressed_bytes: $stats.compressed_bytes,
            head_bytes: $stats.head_bytes,
            head_lines: $stats.head_lines,
            structured_metadata_bytes: $stats.structured_metadata_bytes,
            post_filter_lines: $stats.post_filter_lines,
            duplicates: $stats.duplicates,
            entries_returned: $stats.entries_returned,
            ingesters: $stats.ingesters,
            streams: $stats.streams,
            subqueries: $stats.subqueries,
            exec_seconds: $stats.exec_seconds,
            queue_seconds: $stats.queue_seconds,
            $($others)*
        }
    };
}

pub(super) fn stats_to_proto(stats: &QueryStats) -> proto::QueryStats {
    copy_counters!(
        stats,
        proto::QueryStats {
            results_cache: Some(cache_to_proto(stats.results_cache)),
            section_cache: Some(cache_to_proto(stats.section_cache)),
            page_cache: Some(cache_to_proto(stats.page_cache)),
            steps: stats.explain.steps.iter().map(|(step, stats)| step_to_proto(*step, stats)).collect(),
            rejections: stats.explain.rejections.iter().map(rejection_to_proto).collect(),
        }
    )
}

pub(super) fn stats_from_proto(stats: &proto::QueryStats) -> QueryStats {
    copy_counters!(
        stats,
        QueryStats {
            results_cache: cache_from_proto(stats.results_cache),
            section_cache: cache_from_proto(stats.section_cache),
            page_cache: cache_from_proto(stats.page_cache),
            explain: explain_from_proto(stats),
        }
    )
}

fn cache_to_proto(cache: CacheStats) -> proto::CacheStats {
    let CacheStats { requested, found } = cache;
    proto::CacheStats { requested, found }
}

fn cache_from_proto(cache: Option<proto::CacheStats>) -> CacheStats {
    let proto::CacheStats { requested, found } = cache.unwrap_or_default();
    CacheStats { requested, found }
}

fn step_to_proto(step: Step, stats: &StepStats) -> proto::StepStats {
    let StepStats { blocks, pages, rows, bytes, seconds } = *stats;
    proto::StepStats { step: step.name().to_owned(), blocks, pages, rows, bytes, seconds }
}

fn rejection_to_proto(rejection: &Rejection) -> proto::Rejection {
    let Rejection { step, reason, blocks } = rejection;
    proto::Rejection { step: step.name().to_owned(), reason: reason.clone(), blocks: *blocks }
}

/// Decodes the steps of query execution, as shown by EXPLAIN, and the reasons why a query could not use a step.
/// A newer peer may report steps that this version does not know, and those are skipped.
fn explain_from_proto(stats: &proto::QueryStats) -> Explain {
    let mut explain = Explain::default();
    for &proto::StepStats { ref step, blocks, pages, rows, bytes, seconds } in &stats.steps {
        if let Some(step) = parse_step(step) {
            explain.steps.push((step, StepStats { blocks, pages, rows, bytes, seconds }));
        }
    }
    for proto::Rejection { step, reason, blocks } in &stats.rejections {
        if let Some(step) = parse_step(step) {
            explain.rejections.push(Rejection { step, reason: reason.clone(), blocks: *blocks });
        }
    }
    explain
}

fn parse_step(name: &str) -> Option<Step> {
    Step::ALL.into_iter().find(|step| step.name() == name)
}
