//! Protobuf conversions and chunking for summaries.

use skald_model::{Result, SummarySpec};
use tonic::Streaming;

use super::convert::Scope;
use super::entries::CHUNK_BYTES;
use super::{GrpcResult, convert, proto};
use crate::frontend::{SummaryQuery, SummaryResponse};

pub(super) fn spec_to_proto(spec: SummarySpec) -> proto::SummarySpec {
    let SummarySpec { group_by, shapes, step, sample } = spec;
    proto::SummarySpec { group_by, shapes, step, sample }
}

pub(super) fn spec_from_proto(spec: proto::SummarySpec) -> SummarySpec {
    let proto::SummarySpec { group_by, shapes, step, sample } = spec;
    SummarySpec { group_by, shapes, step, sample }
}

pub(super) fn query_to_proto(query: SummaryQuery) -> proto::SummaryRequest {
    let SummaryQuery { tenant, policy, query, range, spec, requester } = query;
    let requester = Some(convert::requester_to_proto(requester));
    let range = convert::range_to_proto(range);
    let spec = Some(spec_to_proto(spec));
    proto::SummaryRequest { tenant: convert::scope_to_proto(&tenant, &policy), query, range, spec, requester }
}

pub(super) fn query_from_proto(request: proto::SummaryRequest) -> Result<SummaryQuery> {
    let proto::SummaryRequest { tenant, query, range, spec, requester } = request;
    let Scope { tenant, policy } = convert::scope_from_proto(&tenant)?;
    let range = convert::range_from_proto(range)?;
    Ok(SummaryQuery {
        tenant,
        policy,
        query,
        range,
        spec: spec_from_proto(spec.unwrap_or_default()),
        requester: convert::requester_from_proto(requester),
    })
}

/// Yields at least one chunk. The first one carries the warnings.
pub(super) fn chunk_summary(response: SummaryResponse) -> impl Iterator<Item = proto::SummaryChunk> + Send {
    let SummaryResponse { aggregate, mut warnings, memory } = response;
    (0..aggregate.len().max(1)).step_by(CHUNK_BYTES).map(move |start| {
        let _held_until_sent = &memory;
        let aggregate = aggregate.slice(start..aggregate.len().min(start + CHUNK_BYTES));
        proto::SummaryChunk { aggregate, warnings: std::mem::take(&mut warnings) }
    })
}

pub(super) async fn receive_summary(
    mut stream: Streaming<proto::SummaryChunk>,
) -> GrpcResult<SummaryResponse> {
    let mut parts = Vec::new();
    let mut warnings = Vec::new();
    while let Some(chunk) = stream.message().await? {
        parts.push(chunk.aggregate);
        warnings.extend(chunk.warnings);
    }
    Ok(SummaryResponse { aggregate: parts.concat().into(), warnings, memory: None })
}
